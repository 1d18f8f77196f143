//! The flags of memcached items, which the previous release stores in entries of their own.

use crate::{PREVIOUS, cluster_file, new_build, stop, wait_until_whole};
use dcache_harness::memcached::{FLAGS, exchange};
use dcache_harness::{Home, Node, run, status, wait_until};
use std::path::Path;

const KEYS: usize = 200;

/// Stores items whose flags, some of them 0, depend on `round`. Their values never change.
fn store(node: &Node, round: usize) {
    let sets: String = (0..KEYS).map(|n| format!("set k{n} {} 0 3|{n:03}|", (n + round) % 5)).collect();
    assert_eq!(exchange(node, &sets), "STORED|".repeat(KEYS));
}

fn check(node: &Node, round: usize) {
    let gets: String = (0..KEYS).map(|n| format!("mg k{n} f|")).collect();
    let expected: String = (0..KEYS).map(|n| format!("HD f{}|", (n + round) % 5)).collect();
    assert_eq!(exchange(node, &gets), expected, "round {round}");
}

fn restart(home: &Home, node: &mut Node, binary: &Path) {
    stop(node);

    let addresses = [&node.gateway, &node.cluster, &node.control, &node.peers].map(String::as_str);
    *node = Node::start_at(home, &node.name, home.program(&binary.to_string_lossy()), addresses, &FLAGS);
}

fn set_with_previous(home: &Home, node: &Node, args: &[&str]) {
    let done = run(PREVIOUS.dcache(home).args(args).args(["--endpoint", &node.control]));
    assert_eq!(done.code, 0, "{done:?}");
}

#[test]
fn flags_survive_a_rolling_upgrade_and_rollback() {
    let home = Home::for_busy_failover();
    let mut nodes: Vec<Node> = (1..=3).map(|n| PREVIOUS.start(&home, &format!("n{n}"), &FLAGS)).collect();
    set_with_previous(&home, &nodes[0], &["cluster", "init", "--yes", "-f", &cluster_file(&home, &nodes)]);
    set_with_previous(&home, &nodes[0], &["namespace", "set", "items", "--prefix", "k", "--consistency", "strong"]);
    wait_until_whole(&home, &nodes);

    let new = new_build(&home);
    let old = PREVIOUS.binary();
    let turns = [(0, &new), (1, &new), (0, &old), (2, &new), (1, &old), (1, &new), (0, &new)];
    for (round, (index, binary)) in turns.into_iter().enumerate() {
        store(&nodes[index], round);
        restart(&home, &mut nodes[index], binary);
        wait_until_whole(&home, &nodes);
        check(&nodes[index], round);
    }

    wait_until("the level rises", || (status(&home, &nodes[0])["level"] == dcache_protocol::LEVEL).then_some(()));
    check(&nodes[0], turns.len() - 1);
}

#[test]
fn files_of_the_previous_release_keep_flags() {
    let home = Home::new();
    let mut node = PREVIOUS.start(&home, "n1", &FLAGS);
    set_with_previous(&home, &node, &["namespace", "set", "default", "--persist", "15m"]);
    store(&node, 0);

    let dir = home.path().join("backup");
    std::fs::create_dir_all(&dir).unwrap();
    set_with_previous(&home, &node, &["snapshot", "create", "--to", dir.to_str().unwrap()]);
    store(&node, 1);

    restart(&home, &mut node, &new_build(&home));
    node.wait_until_ready();
    check(&node, 1);

    let list = home.ok(&["snapshot", "list", dir.to_str().unwrap(), "-o", "json"]).json();
    node.ok(&home, &["snapshot", "restore", list["items"][0]["folder"].as_str().unwrap()]);
    check(&node, 0);
}
