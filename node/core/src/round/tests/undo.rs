//! Runs every write command tentatively on every type and size of value, and undoes it.

use crate::round::participant::Participant;
use crate::round::tasks::RoundContext;
use crate::tests::fixture::{Caller, Cluster};
use crate::transaction::number_of;
use dcache_commands::{self as command, Flags};
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::commit::message::{Call, Locking, Status, Timing, Work};
use dcache_replication::undo::UndoLog;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use dcache_state::locks::Holder;
use dcache_test_size::sized;
use std::collections::BTreeSet;

/// Commands that create the key `K`. They are repeated with a number in place of `#`.
const VALUES: [&str; 11] = [
    "PING",
    "INCR K",
    "APPEND K some-text-#",
    "PFADD K #",
    "RPUSH K #",
    "SADD K #",
    "SADD K # m#",
    "ZADD K # #",
    "HSET K # #",
    "HSETEX K EX 900 FIELDS 1 # #",
    "XADD K #-1 f v",
];

const WRITES: &str = "APPEND a x;BITFIELD a SET u8 0 1;BITOP XOR a a b;BLMOVE a b LEFT RIGHT 0;BLMPOP 0 1 a LEFT;\
    BLPOP a 0;BRPOP a 0;BRPOPLPUSH a b 0;BZMPOP 0 1 a MIN;BZPOPMAX a 0;BZPOPMIN a 0;COPY a c;COPY a b DB 1;DECR a;\
    DECRBY a 2;DEL a b;DELIFEQ a 3;EXPIRE a 5;EXPIRE a 0;EXPIREAT a 1800000000;GEOADD a 1 1 1;\
    GEORADIUS a -179 -85 900 km STOREDIST b;GEORADIUSBYMEMBER a 1 9 km STOREDIST b;\
    GEOSEARCHSTORE b a FROMMEMBER 1 BYRADIUS 9 km;GETDEL a;GETEX a PERSIST;GETSET a x;HDEL a 1;HDEL a 1 2 3;\
    HEXPIRE a 5 FIELDS 1 1;HEXPIREAT a 1 FIELDS 1 1;HGETDEL a FIELDS 1 1;HGETEX a EX 5 FIELDS 1 1;HINCRBY a 1 1;\
    HINCRBYFLOAT a 1 0.5;HMSET a 1 x n y;HPERSIST a FIELDS 1 1;HPEXPIRE a 5 FIELDS 1 2;\
    HPEXPIREAT a 1800000000000 FIELDS 1 1;HSET a 1 x 1 y;HSETEX a EX 5 FIELDS 2 1 x n y;HSETNX a n x;INCR a;INCRBY a 2;\
    INCRBYFLOAT a 0.5;LINSERT a BEFORE 2 x;LMOVE a b LEFT RIGHT;LMOVE a a LEFT RIGHT;LMPOP 1 a RIGHT COUNT 2;LPOP a 2;\
    LPOP a 9999;LPUSH a x y;LPUSHX a x;LREM a 0 2;LSET a 1 x;LTRIM a 1 -2;MOVE a 1;MSET a 1 c 2;MSETNX c 1;PERSIST a;\
    PEXPIRE a 5;PEXPIREAT a 1800000000000;PFADD a x y z;PFMERGE c a b;PSETEX a 5 x;RENAME a b;RENAMENX a c;\
    RESTORE a 0 DUMP REPLACE;RPOP a;RPOPLPUSH a c;RPUSH a x y;RPUSHX a x;SADD a x;SDIFFSTORE a a b;SET a x;\
    SETBIT a 100000 1;SETEX a 5 x;SETNX a x;SETRANGE a 1 x;SETRANGE a 30 overlaps-the-end;SINTERSTORE a a b;SMOVE a c 1;SORT a ALPHA STORE b;SPOP a 2;\
    SPOP a 9999;SREM a 1;SUNIONSTORE a a b;TAG ADD a new;TAG REMOVE a old;UNLINK a;XACK a g 1-1;\
    XADD a MAXLEN 2 9999-1 f v;XADD a * f v;XAUTOCLAIM a g other 0 0;XCLAIM a g other 0 1-1;XDEL a 2-1;\
    XGROUP CREATE a h 0;XGROUP CREATECONSUMER a g other;XGROUP DELCONSUMER a g me;XGROUP DESTROY a g;XGROUP SETID a g 0;\
    XREADGROUP GROUP g other STREAMS a >;XSETID a 9999-1;XTRIM a MAXLEN 1;ZADD a 9 1 9 n;ZDIFFSTORE a 2 a b;\
    ZINCRBY a 5 1;ZINTERSTORE a 2 a b;ZMPOP 1 a MAX;ZPOPMAX a 2;ZPOPMIN a 9999;ZRANGESTORE b a 0 0;ZREM a 1;\
    ZREMRANGEBYLEX a - +;ZREMRANGEBYRANK a 0 1;ZREMRANGEBYSCORE a 2 50;ZUNIONSTORE a 2 a b;STALE a;\
    DELEX a IFNE x;INCREX a EX 5;MSETEX 2 a 1 c 2 EX 5;SET a x IFNE x;XACKDEL a g ACKED IDS 1 2-1;\
    XDELEX a DELREF IDS 1 1-1;XTRIM a MAXLEN 1 DELREF;XREADGROUP GROUP g other CLAIM 0 NOACK STREAMS a >;\
    XTRIM a MAXLEN 0 ACKED";

/// Returns the contents, TTL, tags and `WATCH` fingerprint of the keys. `DUMP` would also show the order of a hash table
/// and the node boundaries of a stream, which an undo does not restore.
fn state(client: &mut Caller<'_>) -> Vec<Vec<u8>> {
    let mut state = vec![client.node.items().to_string().into_bytes()];
    for key in ["a", "b", "c"] {
        state.push(client.send(format!("PTTL {key}\r\nHPTTL {key} FIELDS 3 1 2 n\r\n").as_bytes()));
        let tags =
            client.node.engine().lock(dcache_protocol::slot_of(key.as_bytes()).number()).tags(0, key.as_bytes(), 0);
        state.push(format!("{:?}", Vec::from_iter(dcache_engine::Tags::of_entry(&tags).hashes())).into_bytes());
        state.push(number_of(&client.node, &client.node.view(), 0, key.as_bytes()).to_le_bytes().into());
        let (read, width) = match &client.request(&format!("TYPE {key}"))[..] {
            "+set|" => (format!("SMEMBERS {key}"), 1),
            "+hash|" => (format!("HGETALL {key}"), 2),
            "+zset|" => (format!("ZRANGE {key} 0 -1 WITHSCORES"), 2),
            "+stream|" => {
                let info = client.run(&format!("XINFO STREAM {key} FULL COUNT 0"));
                state.extend(info.split('$').filter(|field| !field.contains("radix-tree")).map(Vec::from));
                continue;
            }
            _ => {
                state.push(client.send(format!("DUMP {key}\r\n").as_bytes()));
                continue;
            }
        };
        let reply = client.run(&read);
        let items: Vec<&str> = reply.split('$').skip(1).collect();
        state.extend(items.chunks(width).map(|item| item.concat().into_bytes()).collect::<BTreeSet<_>>());
    }
    state
}

/// Runs `lines` in one participant and aborts it. Returns whether they changed anything.
fn run_and_undo(client: &mut Caller<'_>, lines: &[&str], dump: &[u8]) -> bool {
    let (node, view, mut work) = (&client.node, client.node.view(), Work::<Vec<u8>>::default());
    for line in lines {
        let args: Vec<&[u8]> = line.split(' ').map(|arg| if arg == "DUMP" { dump } else { arg.as_bytes() }).collect();
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        Call { index: 0, database: 0, request: &request }.encode(&mut work.calls);
    }
    let cx = RoundContext::new(node, &view, 0);
    let mut participant = Participant::new(&cx, Holder::Brief);
    let status =
        participant.step(&cx, DataHeader::default(), (Locking::Try, Timing::Tentative), work.borrow(), &mut vec![]);
    assert!(matches!(status, Some(Status::Ready(_))), "{lines:?}: {status:?}");
    let has_changes = participant.has_changes();
    participant.abort(&cx);
    has_changes
}

#[test]
fn undo_data_follows_the_change() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);
    client.run("SETRANGE a 1000000 x\r\nEXPIRE a 20");

    let memory = cluster.nodes[0].clients().memory();
    for (request, is_whole) in [("APPEND a x", false), ("EXPIRE a 30", false), ("EXPIRE a 10", true)] {
        let mut log = None;
        UndoLog::record(memory, &mut log, || client.run(request));
        assert_eq!(log.expect("a log").bytes() > 1000, is_whole, "{request}");
    }
}

#[test]
fn undo_restores_every_type_after_every_write() {
    let (writes, mut effective) = (WRITES.split(';').collect::<Vec<_>>(), BTreeSet::new());
    for (value, size) in VALUES.into_iter().flat_map(|value| [(value, 3), (value, sized(130, 600))]) {
        let cluster = Cluster::new(1);
        let (mut client, mut subscriber) = (cluster.client(0, Gateway), cluster.client(0, Gateway));
        let dump = client.send(b"SET dumped 1\r\nDUMP dumped\r\n");
        for key in ["a", "b"] {
            (1..=size).for_each(|n| drop(client.run(&value.replace('K', key).replace('#', &n.to_string()))));
        }
        client
            .run("EXPIRE a 1000\r\nTAG ADD a old\r\nXGROUP CREATE a g 0\r\nXREADGROUP GROUP g me COUNT 2 STREAMS a >");
        client.run("CONFIG SET notify-keyspace-events KA");
        subscriber.run("PSUBSCRIBE __key*");
        client.run("WATCH a b c");
        let before = state(&mut client);
        for lines in writes.chunks(1).chain(writes.chunks(7)).chain(writes.rchunks(2).take(1)) {
            if run_and_undo(&mut client, lines, &dump[10..dump.len() - 2]) && lines.len() == 1 {
                effective.insert(lines[0].to_lowercase());
            }
            assert!(state(&mut client) == before, "{lines:?} after {size} times {value}");
            assert_eq!(subscriber.pushes(), "", "{lines:?}");
        }
        client.run("SET a committed");
        assert_ne!(subscriber.pushes(), "");
    }
    let all = command::COMMANDS.iter().flat_map(|command| command.subcommands().iter().chain([command]));
    for command in all.filter(|it| it.is_write() && !it.keys.is_empty() && !it.flags.has(Flags::NOSCRIPT)) {
        let start = format!("{} ", command.name.replace('|', " "));
        assert!(effective.iter().any(|line| line.starts_with(&start)), "no case changes a key with {start}");
    }
}

#[test]
fn undone_late_fill_is_still_late() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);
    assert_eq!(client.request("GET a\r\nINVALIDATE TAG t"), "$-1|+OK|");

    run_and_undo(&mut client, &["SET a old TAGS 1 t"], b"");

    assert_eq!(client.request("SET a old TAGS 1 t\r\nEXISTS a"), "+OK|:0|");
    assert_eq!(client.request("SET a new TAGS 1 t\r\nEXISTS a"), "+OK|:1|");
}
