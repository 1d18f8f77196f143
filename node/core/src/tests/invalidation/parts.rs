//! Tests the copying of tags from one key to another, on one node and across nodes.

use super::leased;
use crate::tests::fixture::key_of;
use crate::tests::transcript::play;
use dcache_engine::{InvalidationTarget, TagHash};
use dcache_state::clients::listener_kind::ListenerKind;

#[test]
fn page_is_invalidated_by_any_tag_of_its_parts() {
    let [page, nav, product] = [0, 1, 2].map(|owner| key_of(owner, 3, 0));
    for (nodes, gateway) in [(1, 0), (3, 0), (3, 1)] {
        let cluster = leased(nodes);
        let set = format!("SET {page} html TAGSOF 2 {nav} {product} EX 60 TAGS 1 own");
        let transcript = format!(
            "SET {nav} n TAGS 1 menu => +OK
             {set} => $-1
             HSET {product} price 1 => :1
             TAG ADD {product} p42 => :1
             {set} => +OK
             TAG HAS {page} menu p42 own other => :3
             TTL {page} => :60
             INVALIDATE TAG p42 => +OK
             GET {page} => $-1
             {set} => $-1
             SET {product} 2 TAGS 1 p42 => +OK
             {set} => +OK
             {set} NX GET => $4 html
             INVALIDATE TAG menu => +OK
             GET {page} => $-1
             SET {page} html TAGS 3 tagsof 1 x => +OK
             SET {page} html TAGSOF 2 {nav} => -ERR syntax error
             SET {page} html TAGSOF -1 {nav} => -ERR TAGSOF takes 0 to 1024 keys
             SET {page} html TAGDUMP x => -ERR TAGDUMP argument must be a reply from TAG DUMP"
        );
        let mut client = cluster.client(gateway, ListenerKind::Gateway);
        play(&mut client, &transcript);
        // Also run consecutive `SET` requests as a pipeline and in a transaction.
        let pipeline = format!("SET {page} a TAGS 1 t\r\nSET {page} a TAGSOF 1 {product}\r\nTAG HAS {page} p42");
        assert_eq!(client.request(&pipeline), "+OK|+OK|:1|");
        assert!(client.request(&format!("MULTI\r\n{pipeline}\r\nEXEC")).ends_with("*3|+OK|+OK|:1|"));
    }
}

/// Returns two tags whose narrow hashes are equal.
fn colliding_tags() -> (String, String) {
    let mut names = std::collections::BTreeMap::new();
    let collides = |number: u32| {
        let name = format!("t{number}");
        Some((names.insert(TagHash::of(name.as_bytes()).narrow(), name.clone())?, name))
    };

    (0..).find_map(collides).expect("32 bits collide")
}

#[test]
fn only_tags_of_earlier_releases_collide() {
    let (own, other) = colliding_tags();
    let [new, old] = [0, 1].map(|owner| key_of(owner, 3, 0));
    let narrow = TagHash::of(own.as_bytes()).low();

    let transcript = format!(
        "SET {new} v TAGS 1 {own} => +OK
         SET {old} v TAGDUMP 1:{narrow} => +OK
         TAG HAS {new} {own} {other} => :1
         TAG ADD {old} {own} => :0
         INVALIDATE TAG {other} => +OK
         MGET {new} {old} => *2 $1 v $-1
         INVALIDATE TAG {own} => +OK
         GET {new} => $-1"
    );
    for nodes in [1, 3] {
        play(&mut leased(nodes).client(0, ListenerKind::Gateway), &transcript);
    }
}

#[test]
fn tagsof_keys_obey_acl_slot_and_tag_limits() {
    let cluster = leased(1);
    let mut client = cluster.client(0, ListenerKind::Cluster);
    let tags = |from: usize| (from..from + 100).map(|tag| format!(" t{tag}")).collect::<String>();
    for (part, from) in [("a", 0), ("b", 28), ("c", 29)] {
        assert_eq!(client.request(&format!("SET {{p}}{part} v TAGS 100{}", tags(from))), "+OK|");
    }
    play(
        &mut client,
        "SET p v TAGSOF 2 {p}a {p}b => +OK
         SET p v TAGSOF 2 {p}a {p}c => -ERR a key can have at most 128 tags
         SET q v TAGSOF 1 {p}a => -CROSSSLOT Keys in request don't hash to the same slot
         ACL SETUSER ana on nopass +@all ~p %R~{p}a => +OK
         AUTH ana x => +OK
         SET p v TAGSOF 1 {p}a => +OK
         SET p v TAGSOF 1 {p}b => -NOPERM No permissions to access a key",
    );
}

#[test]
fn tag_dump_is_rejected_after_later_invalidation() {
    let (cluster, part) = (leased(3), key_of(2, 3, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    cluster.nodes[2].engine().invalidations().raise(100);
    client.request(&format!("SET {part} v TAGS 1 t"));
    let dump = client.request(&format!("TAG DUMP {part}")).split('|').nth(1).expect("a text").to_owned();
    // Simulate the first round of an invalidation from a node whose clock is behind.
    let (node, targets) = (&cluster.nodes[2], [InvalidationTarget::Tag(TagHash::of(b"t"))]);
    assert_eq!(node.invalidator().record_invalidations(&node.view(), &targets, 2, false), Ok(101));
    node.engine().invalidations().raise(200);
    let between_rounds = client.request(&format!("TAG DUMP {part}"));
    assert_eq!(between_rounds.split('|').nth(1), Some(&*dump), "the dump must predate the second round");
    play(&mut client, &format!("INVALIDATE TAG t => +OK\nSET page v TAGDUMP {dump} => $-1"));
}

#[test]
fn value_keeps_tags_when_moved_between_nodes() {
    let cluster = leased(3);
    let [a, b, c] = [0, 1, 2].map(|owner| key_of(owner, 3, 0));
    let transcript = format!(
        "SET {a} v TAGS 1 t => +OK
         SET {c} v => +OK
         RENAME {a} {b} => +OK
         COPY {b} {c} => :0
         TAG HAS {c} t => :0
         COPY {b} {c} REPLACE => :1
         INVALIDATE TAG t => +OK
         EXISTS {a} {b} {c} => :0
         PFADD {a} x => :1
         PFADD {b} y => :1
         TAG ADD {a} t => :1
         PFMERGE {a} {b} => +OK
         SADD {c} m => :1
         TAG ADD {c} t => :1
         RENAME {c} {b} => +OK
         EXISTS {a} {b} => :2
         INVALIDATE TAG t => +OK
         EXISTS {a} {b} => :0"
    );
    play(&mut cluster.client(0, ListenerKind::Gateway), &transcript);
}
