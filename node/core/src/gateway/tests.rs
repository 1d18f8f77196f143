//! Gateway tests on an in-process cluster: requests arrive at one node and run on others.
//!
//! The submodules cover pinned keys, failures, scans, and all-node requests during slot moves.

mod everywhere;
mod lost;
mod pin_rules;
pub(crate) mod pinned;
mod replica_wait;
mod scan;

use super::*;
use crate::gateway::Served;
use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, id, key_of};
use dcache_keyspace::scan::Cursor;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, parse_value};
use dcache_protocol::{Consistency, Match, NamespaceSpec, NodeState, Placement};
use dcache_state::clients::listener_kind::ListenerKind;
use std::collections::BTreeSet;
use std::sync::Arc;

fn value_of(reply: &str) -> Value {
    let (value, length) =
        parse_value(reply.as_bytes(), &Limits::default()).expect("a reply").expect("a complete reply");
    assert_eq!(length, reply.len());
    value
}

/// Returns the cursor and keys of a `SCAN` reply.
fn page_of(reply: &str) -> (u64, Vec<String>) {
    let Value::Array(sub_requests) = value_of(reply) else { panic!("{reply}") };
    let text = |value: &Value| String::from_utf8(value.as_bytes().expect("a string").to_vec()).expect("text");
    (
        text(&sub_requests[0]).parse().expect("a cursor"),
        sub_requests[1].as_slice().expect("keys").iter().map(text).collect(),
    )
}

fn gateway(cluster: &Cluster) -> Caller<'_> {
    cluster.client(0, ListenerKind::Gateway)
}

/// Publishes metadata that marks node `number` as down.
fn take_down(cluster: &Cluster, number: usize) {
    let mut metadata = fixture::metadata(cluster.nodes.len());
    metadata.nodes.get_mut(&id(number)).expect("a member").state = NodeState::Down;
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    cluster.publish(&metadata);
}

/// Sends a request and returns its unfinished pending reply.
fn open(client: &mut Caller<'_>, args: &[&str]) -> PendingReply {
    let mut request = Vec::new();
    encode_request(args, &mut request);
    let mut out = Vec::new();
    match client.session.advance(&client.node, &request, &mut out).step {
        Step::Forward(pending_reply) => *pending_reply,
        other => panic!("{other:?} {}", String::from_utf8_lossy(&out)),
    }
}

/// Returns metadata in which all of node 1's partitions have moved to node `to`.
fn moved(to: usize) -> dcache_cluster::metadata::Metadata {
    let mut metadata = fixture::metadata(3);
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    for partition in metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(1))) {
        *partition = fixture::held_by(to);
    }
    metadata
}

#[test]
fn any_node_serves_any_key() {
    let cluster = Cluster::new(3);
    for n in 0..300 {
        let (key, value) = (format!("k{n}"), format!("v{n}"));
        assert_eq!(cluster.client(n % 3, ListenerKind::Gateway).call(&["SET", &key, &value]), "+OK\r\n");
        let expected = format!("${}\r\n{value}\r\n", value.len());
        for number in 0..3 {
            assert_eq!(cluster.client(number, ListenerKind::Gateway).call(&["GET", &key]), expected);
        }
    }
    let items: Vec<u64> = cluster.nodes.iter().map(|node| node.items()).collect();
    assert_eq!(items.iter().sum::<u64>(), 300);
    assert!(items.iter().all(|items| *items > 50), "{items:?}");
    assert!(cluster.carried.get() > 300);
}

#[test]
fn local_keys_are_not_forwarded() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let keys: Vec<String> = (0..4).map(|salt| key_of(0, 3, salt)).collect();
    assert_eq!(client.call(&["MSET", &keys[0], "a", &keys[1], "b"]), "+OK\r\n");
    assert_eq!(client.call(&["MGET", &keys[1], &keys[2], &keys[0]]), "*3\r\n$1\r\nb\r\n$-1\r\n$1\r\na\r\n");
    assert_eq!(client.call(&["DEL", &keys[0], &keys[1], &keys[3]]), ":2\r\n");
    assert_eq!(cluster.carried.get(), 0);
}

#[test]
fn split_replies_preserve_key_order() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let keys: Vec<String> = (0..12).map(|n| key_of(n * 2 % 3, 3, n)).collect();
    let pairs: Vec<(String, String)> = keys.iter().enumerate().map(|(n, key)| (key.clone(), format!("v{n}"))).collect();
    let mut request = vec!["MSET"];
    request.extend(pairs.iter().flat_map(|(key, value)| [key.as_str(), value.as_str()]));
    assert_eq!(client.call(&request), "+OK\r\n");
    assert_eq!(cluster.carried.get(), 4, "one step and one commit per remote node");

    let mut wanted: Vec<&str> = keys.iter().rev().map(String::as_str).collect();
    wanted.insert(5, "nosuch");
    wanted.push(&keys[3]);
    let mut request = vec!["MGET"];
    request.extend(&wanted);
    let expected = |null: &str| {
        let value = |key: &&str| match pairs.iter().find(|(known, _)| known == key) {
            Some((_, value)) => format!("${}\r\n{value}\r\n", value.len()),
            None => null.to_string(),
        };
        format!("*14\r\n{}", wanted.iter().map(value).collect::<String>())
    };
    assert_eq!(client.call(&request), expected("$-1\r\n"));
    client.call(&["HELLO", "3"]);
    assert_eq!(client.call(&request), expected("_\r\n"));
}

#[test]
fn split_counts_are_summed() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let keys: Vec<String> = (0..9).map(|n| key_of(n % 3, 3, n)).collect();
    for key in &keys[..6] {
        client.call(&["SET", key, "v"]);
    }
    let with = |name: &'static str| std::iter::once(name).chain(keys.iter().map(String::as_str)).collect::<Vec<&str>>();
    assert_eq!(client.call(&with("EXISTS")), ":6\r\n");
    assert_eq!(client.call(&["EXISTS", &keys[0], &keys[0], &keys[1]]), ":3\r\n", "a repeated key is counted each time");
    assert_eq!(client.call(&with("TOUCH")), ":6\r\n");
    assert_eq!(client.call(&["UNLINK", &keys[0], &keys[1]]), ":2\r\n");
    assert_eq!(client.call(&with("DEL")), ":4\r\n");
    assert_eq!(client.call(&with("EXISTS")), ":0\r\n");
}

#[test]
fn mset_with_missing_value_sets_nothing() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let [a, b, c] = [0, 1, 2].map(|n| key_of(n, 3, 0));
    let error = "-ERR wrong number of arguments for 'mset' command\r\n";
    assert_eq!(client.call(&["MSET", &a, "1", &b]), error);
    assert_eq!(client.call(&["MSET", &a, "1", &b, "2", &c]), error);
    assert_eq!(client.call(&["EXISTS", &a, &b, &c]), ":0\r\n");
}

#[test]
fn unsplittable_commands_run_on_any_nodes() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    for number in 0..3 {
        let [a, b] = [0, 1].map(|salt| key_of(number, 3, salt));
        assert_eq!(client.call(&["SET", &a, "v"]), "+OK\r\n");
        assert_eq!(client.call(&["RENAME", &a, &b]), "+OK\r\n");
        assert_eq!(client.call(&["GET", &b]), "$1\r\nv\r\n");
        assert_eq!(client.call(&["MSETNX", &a, "1", &b, "2"]), ":0\r\n");
        let elsewhere = key_of((number + 1) % 3, 3, 5);
        assert!(client.call(&["SMOVE", &b, &elsewhere, "v"]).starts_with("-WRONGTYPE"));
        assert_eq!(client.call(&["MSETNX", &a, "1", &elsewhere, "2"]), ":1\r\n");
    }
}

#[test]
fn selected_database_is_forwarded_to_owner() {
    let cluster = Cluster::new(2);
    let mut client = gateway(&cluster);
    let key = key_of(1, 2, 0);
    client.call(&["SELECT", "7"]);
    client.call(&["SET", &key, "seven"]);
    assert_eq!(client.call(&["GET", &key]), "$5\r\nseven\r\n");
    assert_eq!(client.call(&["DBSIZE"]), ":1\r\n");
    client.call(&["SELECT", "0"]);
    assert_eq!(client.call(&["GET", &key]), "$-1\r\n");
    assert_eq!(client.call(&["DBSIZE"]), ":0\r\n");
    client.call(&["SET", &key, "zero"]);
    assert_eq!(client.call(&["FLUSHDB"]), "+OK\r\n");
    client.call(&["SELECT", "7"]);
    assert_eq!(client.call(&["GET", &key]), "$5\r\nseven\r\n");
    assert_eq!(client.call(&["FLUSHALL"]), "+OK\r\n");
    assert_eq!(client.call(&["GET", &key]), "$-1\r\n");
}

#[test]
fn dbsize_keys_and_flush_cover_whole_cluster() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    assert_eq!(client.call(&["RANDOMKEY"]), "$-1\r\n");
    assert_eq!(client.call(&["KEYS", "*"]), "*0\r\n");
    let keys: BTreeSet<String> = (0..50).map(|n| format!("user:{n}")).collect();
    for key in &keys {
        client.call(&["SET", key, "v"]);
    }
    assert_eq!(client.call(&["DBSIZE"]), ":50\r\n");
    let listed = value_of(&client.call(&["KEYS", "user:*"]));
    let listed: BTreeSet<String> = listed
        .as_slice()
        .expect("an array")
        .iter()
        .map(|key| String::from_utf8(key.as_bytes().expect("a key").to_vec()).expect("text"))
        .collect();
    assert_eq!(listed, keys);
    let random = value_of(&client.call(&["RANDOMKEY"]));
    assert!(keys.contains(std::str::from_utf8(random.as_bytes().expect("a key")).expect("text")));
    assert_eq!(client.call(&["FLUSHDB"]), "+OK\r\n");
    assert_eq!(client.call(&["DBSIZE"]), ":0\r\n");
    assert!(cluster.nodes.iter().all(|node| node.items() == 0));
}

#[test]
fn scan_covers_all_nodes_with_52_bit_cursors() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let keys: BTreeSet<String> = (0..200).map(|n| format!("k{n}")).collect();
    for key in &keys {
        client.call(&["SET", key, "v"]);
    }
    for number in 0..3 {
        let mut client = cluster.client(number, ListenerKind::Gateway);
        let (mut seen, mut cursor, mut pages) = (BTreeSet::new(), 0, 0);
        loop {
            let (next, found) = page_of(&client.call(&["SCAN", &cursor.to_string(), "COUNT", "7"]));
            seen.extend(found);
            pages += 1;
            assert!(next < 1 << 52 && pages < 1000);
            if next == 0 {
                break;
            }
            cursor = next;
        }
        assert_eq!(seen, keys, "through node {number}");
        assert!(pages > 3);
    }
}

#[test]
fn scan_fills_one_page_from_several_nodes() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    let keys: BTreeSet<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
    keys.iter().for_each(|key| drop(client.call(&["SET", key, "v"])));
    for number in 0..3 {
        let (next, found) = page_of(&cluster.client(number, ListenerKind::Gateway).call(&["SCAN", "0"]));
        assert_eq!((next, found.into_iter().collect()), (0, keys.clone()));
    }
    take_down(&cluster, 2);
    let (next, found) = page_of(&client.call(&["SCAN", "0"]));
    assert_eq!(found.len(), 2, "the page has the keys of the preceding slots");
    assert!(client.call(&["SCAN", &next.to_string()]).starts_with("-CLUSTERDOWN "));
}

#[test]
fn unusual_cursors_end_scan_or_are_rejected() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    client.call(&["SET", "k", "v"]);
    for cursor in ["abc", "-1", "", "99999999999999999999999"] {
        assert_eq!(client.call(&["SCAN", cursor]), "-ERR invalid cursor\r\n", "{cursor:?}");
    }
    assert_eq!(page_of(&client.call(&["SCAN", &u64::MAX.to_string()])), (0, vec![]));
    assert_eq!(page_of(&client.call(&["SCAN", "12345"])), (0, vec!["k".to_string()]));
}

#[test]
fn single_destination_commands_work_across_nodes() {
    let cluster = Cluster::new(3);
    let [a, b, c, d, e] = [(0, 0), (1, 0), (2, 0), (0, 1), (1, 1)].map(|(node, salt)| key_of(node, 3, salt));
    for at in 0..3 {
        let mut client = cluster.client(at, ListenerKind::Gateway);
        client.run("FLUSHALL");
        client.run(&format!("SADD {a} 1 2 3"));
        client.run(&format!("SADD {b} 2 3 4"));
        for target in [&c, &d, &e] {
            client.run(&format!("SET {target} old PX 100000"));
            assert_eq!(client.request(&format!("SINTERSTORE {target} {a} {b}")), ":2|", "from {at} to {target}");
            assert_eq!(client.request(&format!("SMISMEMBER {target} 1 2 3 4")), "*4|:0|:1|:1|:0|");
            assert_eq!(client.request(&format!("TTL {target}")), ":-1|");
        }
        assert_eq!(client.request(&format!("SDIFFSTORE {c} {a} {a} {b}")), ":0|");
        assert_eq!(client.request(&format!("EXISTS {c}")), ":0|", "an empty result deletes the destination");
        assert_eq!(client.request(&format!("SINTERCARD 2 {a} {b}")), ":2|");
        client.run(&format!("SET {c} text"));
        assert!(client.request(&format!("SUNIONSTORE {d} {a} {c}")).starts_with("-WRONGTYPE "));
        assert_eq!(client.request(&format!("SCARD {d}")), ":2|", "an error changes nothing");
        assert_eq!(client.request(&format!("BITOP NOT {b} {c}")), ":4|");
        assert_eq!(client.request(&format!("PEXPIRE {c} 5000")), ":1|");
        assert_eq!(client.request(&format!("COPY {c} {b}")), ":0|");
        assert_eq!(client.request(&format!("COPY {c} {b} REPLACE")), ":1|");
        assert_eq!(client.request(&format!("PTTL {b}")), ":5000|");
        assert_eq!(client.request(&format!("LCS {b} {c}")), "$4|text|");
        assert_eq!(client.request(&format!("RENAMENX {c} {b}")), ":0|");
        assert_eq!(client.request(&format!("RENAME {c} {b}")), "+OK|");
        assert_eq!(client.request(&format!("EXISTS {c} {b}")), ":1|");
        assert_eq!(client.request(&format!("RENAMENX {b} {c}")), ":1|");
        assert_eq!(client.request(&format!("GETEX {c} PERSIST")), "$4|text|");
        assert_eq!(client.request(&format!("RENAME {b} {c}")), "-ERR no such key|");
        client.run(&format!("PFADD {d}x 1 2"));
        client.run(&format!("PFADD {e}x 2 3"));
        assert_eq!(client.request(&format!("PFCOUNT {d}x {e}x")), ":3|");
        client.run(&format!("DEL {a} {b} {c}"));
        assert_eq!(client.request(&format!("LMPOP 3 {a} {b} {c} LEFT")), "*-1|");
        client.run(&format!("RPUSH {c} 1 2"));
        assert_eq!(client.request(&format!("LMPOP 3 {a} {b} {c} LEFT")), format!("*2|${}|{c}|*1|$1|1|", c.len()));
        client.run(&format!("ZADD {b} 1 x"));
        assert_eq!(client.request(&format!("ZMPOP 2 {a} {b} MAX")), format!("*2|${}|{b}|*1|*2|$1|x|$1|1|", b.len()));
        client.run(&format!("DEL {c}"));
        client.run(&format!("SADD {a} 1"));
        assert_eq!(client.request(&format!("LMOVE {c} {a} LEFT LEFT")), "$-1|");
        assert_eq!(client.request(&format!("SMOVE {a} {c} 1")), ":1|");
        assert_eq!(client.request(&format!("MSETNX {a} 1 {b} 1 {c} 1")), ":0|");
    }
}

#[test]
fn sort_patterns_read_keys_on_all_nodes() {
    let cluster = Cluster::new(3);
    for at in 0..3 {
        let mut client = cluster.client(at, ListenerKind::Gateway);
        client.run("FLUSHALL");
        client.run("RPUSH list 3 1 2");
        for (element, weight) in [(1, 30), (2, 10), (3, 20)] {
            client.run(&format!("SET weight_{element} {weight}"));
            client.run(&format!("HSET hash_{element} f v{element}"));
        }
        assert_eq!(client.request("SORT list BY weight_*"), "*3|$1|2|$1|3|$1|1|");
        assert_eq!(client.request("SORT_RO list BY weight_* LIMIT 0 1 GET hash_*->f GET #"), "*2|$2|v2|$1|2|");
        assert_eq!(client.request("SORT list GET weight_* DESC STORE stored"), ":3|");
        assert_eq!(client.request("LRANGE stored 0 -1"), "*3|$2|20|$2|10|$2|30|");
        assert_eq!(client.request("SORT none BY weight_*"), "*0|");
        assert_eq!(client.request("SORT list GET constant LIMIT 0 1"), "*1|$-1|");
        // These keys share a prefix with the sorted key, but that does not put them in its slot.
        assert_eq!(client.request("MSET list-1 one list-2 two list-3 three"), "+OK|");
        assert_eq!(client.request("SORT list GET list-*"), "*3|$3|one|$3|two|$5|three|");
        assert!(client.request("SORT weight_1 BY weight_*").starts_with("-WRONGTYPE "));
    }
}

#[test]
fn gateway_slow_log_includes_forwarded_requests() {
    let cluster = Cluster::new(3);
    let mut client = gateway(&cluster);
    client.run("CONFIG SET slowlog-log-slower-than 0");
    let there = key_of(2, 3, 0);
    client.run(&format!("GET {there}"));
    assert!(
        client.request("SLOWLOG GET 10").contains(&format!("*2|$3|GET|${}|{there}|$15|192.0.2.1:40000|", there.len()))
    );
}
