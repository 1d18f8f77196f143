//! memcached's flags and CAS IDs across failovers, restarts and snapshots.

use dcache_harness::history::formed_of;
use dcache_harness::memcached::{FLAGS, exchange};
use dcache_harness::resp::RespClient;
use dcache_harness::*;

const KEYS: usize = 40;

fn for_each_key(request: impl Fn(usize) -> String) -> String {
    (0..KEYS).map(request).collect()
}

fn store_items(node: &Node) {
    node.wait_until_ready();
    assert_eq!(exchange(node, &for_each_key(|n| format!("set k{n} {n} 0 1|x|"))), "STORED|".repeat(KEYS));
}

/// Returns the flags and the CAS ID of each key, once all of them are served.
fn metadata(node: &Node) -> String {
    wait_until("all keys are served", || {
        Some(exchange(node, &for_each_key(|n| format!("mg k{n} f c|")))).filter(|replies| !replies.contains("ERROR"))
    })
}

#[test]
fn tokens_survive_a_failover() {
    let home = Home::for_failover();
    let nodes = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &FLAGS));
    let mut nodes = formed_of(&home, nodes.into(), "partitions: 16\nreplicas: 1\n");
    store_items(&nodes[0]);

    let mut redis = RespClient::connect(&nodes[0].gateway);
    for n in 0..KEYS / 2 {
        assert_eq!(redis.request(&["SET", &format!("k{n}"), "x"]), "+OK\r\n");
    }
    let before = metadata(&nodes[0]);

    drop(nodes.pop());
    assert_eq!(metadata(&nodes[0]), before);
}

#[test]
fn tokens_survive_a_restart() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &FLAGS);
    store_items(&node);
    let before = metadata(&node);

    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);

    let node = Node::start(&home, "n1", &FLAGS);
    node.wait_until_ready();
    assert_eq!(metadata(&node), before);
}

#[test]
fn snapshot_restores_flags() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &FLAGS);
    store_items(&node);
    let large = 9 << 20;
    assert_eq!(exchange(&node, &format!("set large 5 0 {large}|{}|", "x".repeat(large))), "STORED|");

    let dir = home.path().join("backup");
    std::fs::create_dir_all(&dir).unwrap();
    let done = node.ok(&home, &["snapshot", "create", "--to", dir.to_str().unwrap(), "-o", "json"]).json();

    assert_eq!(exchange(&node, "flush_all|"), "OK|");
    node.ok(&home, &["snapshot", "restore", done["snapshot"].as_str().unwrap()]);

    assert_eq!(exchange(&node, &for_each_key(|n| format!("mg k{n} f|"))), for_each_key(|n| format!("HD f{n}|")));
    assert_eq!(exchange(&node, "mg large f s|"), format!("HD f5 s{large}|"));
}
