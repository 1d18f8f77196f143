//! Tests of the commands and options from Redis 8. `tests/compat/differential/differential_redis8.py` covers their syntax errors.

use super::string::{namespace, with_namespace};
use crate::tests::fixture::{self, Cluster};
use crate::tests::transcript::play;
use dcache_protocol::{Eviction, NamespaceSpec};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use std::time::Duration;

/// Plays a transcript on one node and through a gateway. `<a>`, `<b>` and `<c>` are keys of three different nodes.
fn play_everywhere(transcript: &str) {
    let [a, b, c] = [0, 1, 2].map(|node| fixture::key_of(node, 3, 0));
    let transcript = transcript.replace("<a>", &a).replace("<b>", &b).replace("<c>", &c);
    for nodes in [1, 3] {
        play(&mut Cluster::new(nodes).client(0, Gateway), &transcript);
    }
}

#[test]
fn comparisons_guard_set_and_delex() {
    play_everywhere(
        "SET <b> hello IFNE x => +OK
         DIGEST <b> => $16 9555e8555c62dcfd
         SET <b> x IFNE hello => $-1
         SET <b> x IFDNE 9555e8555c62dcfd => $-1
         SET <b> x IFDEQ 95 GET => -ERR must be exactly 16 hexadecimal characters
         SET <b> x IFDEQ 9555E8555C62DCFD GET => $5 hello
         DELEX <b> IFNE x => :0
         DELEX <b> IFEQ x => :1
         DIGEST <b> => $-1",
    );
}

#[test]
fn increx_rejects_or_saturates_at_bounds() {
    play_everywhere(
        "INCREX <b> BYINT 5 EX 100 ENX => *2 :5 :5
         INCREX <b> BYINT 5 UBOUND 7 EX 9 => *2 :5 :0
         INCREX <b> BYINT 5 UBOUND 7 SATURATE EX 9 ENX => *2 :7 :2
         TTL <b> => :100
         INCREX <b> BYFLOAT -9 LBOUND -0.5 SATURATE PERSIST => *2 $4 -0.5 $4 -7.5
         TTL <b> => :-1",
    );
}

#[test]
fn msetex_writes_all_keys_or_none() {
    play_everywhere(
        "MSETEX 2 <a> 1 <b> 1 NX EX 100 => :1
         MSETEX 2 <c> 2 <b> 2 NX => :0
         MSETEX 2 <a> 2 <c> 2 XX => :0
         MSETEX 2 <a> 2 <c> 2 XX EX 0 => -ERR invalid expire time in 'msetex' command
         MGET <a> <b> <c> => *3 $1 1 $1 1 $-1
         MSETEX 3 <b> 2 <c> 3 <b> 3 KEEPTTL => :1
         MGET <b> <c> => *2 $1 3 $1 3
         TTL <b> => :100
         TTL <c> => :-1",
    );
}

#[test]
fn namespace_limits_apply() {
    let ttls = namespace(Some(60_000), Some(90_000));
    let cluster = with_namespace(NamespaceSpec { eviction: Eviction::None, memory_max_bytes: Some(32 << 10), ..ttls });
    let client = &mut cluster.client(0, Gateway);
    assert!(client.run(&format!("MSETEX 2 a 1 ns:a {}", "x".repeat(40_000))).starts_with("-OOM"));
    play(
        client,
        "MSETEX 2 ns:a 1 a 1 NX EX 500 => :1
         TTL ns:a => :90
         TTL a => :500
         MSETEX 1 ns:b 1 KEEPTTL => :1
         TTL ns:b => :60
         INCREX ns:c => *2 :1 :1
         TTL ns:c => :60
         INCREX ns:c PERSIST => *2 :2 :1
         TTL ns:c => :90",
    );
}

#[test]
fn comparisons_need_read_permission() {
    play_everywhere(
        "COMMAND GETKEYSANDFLAGS DELEX k => *1 *2 $1 k *2 +RM +delete
         COMMAND GETKEYSANDFLAGS DELEX k IFNE x => *1 *2 $1 k *3 +RW +access +delete
         COMMAND GETKEYSANDFLAGS SET k v IFDEQ x => *1 *2 $1 k *3 +RW +access +update",
    );
}

#[test]
fn stream_deletion_respects_consumer_groups() {
    let cluster = Cluster::new(1);
    let client = &mut cluster.client(0, Gateway);
    for id in 1..=5 {
        client.run(&format!("XADD s {id} f v"));
    }
    client.run("XGROUP CREATE s g 0\r\nXREADGROUP GROUP g c COUNT 4 STREAMS s >\r\nXACK s g 3");
    play(
        client,
        "XTRIM s MAXLEN 0 ACKED => :1
         XDELEX s ACKED IDS 3 1 3 5 => *3 :2 :-1 :2
         XACKDEL s g ACKED IDS 2 1 5 => *2 :1 :-1
         XDELEX s KEEPREF IDS 1 2 => *1 :1
         XADD s DELREF MAXLEN 1 6 f v => $3 6-0
         XPENDING s g => *4 :1 $3 2-0 $3 2-0 *1 *2 $1 c $1 1",
    );
}

#[test]
fn claim_delivers_longest_idle_entries_first() {
    let cluster = Cluster::new(3);
    for node in 0..3 {
        let client = &mut cluster.client(node, Gateway);
        client.run("DEL s\r\nXADD s 1 f v\r\nXADD s 2 f v\r\nXGROUP CREATE s g 0");
        client.run("XREADGROUP GROUP g c STREAMS s >");
        play(
            client,
            "XCLAIM s g c 0 2 IDLE 70 JUSTID => *1 $3 2-0
             XREADGROUP GROUP g d CLAIM 0 COUNT 1 STREAMS s > => *1 *2 $1 s *1 *4 $3 2-0 *2 $1 f $1 v :70 :1
             XREADGROUP GROUP g e CLAIM 150 COUNT 1 BLOCK 0 STREAMS s > =>",
        );
        fixture::pass(Duration::from_millis(100));
        assert_eq!(client.received(), "");
        fixture::pass(Duration::from_millis(100));
        assert!(client.received().contains("1-0"));
    }
}
