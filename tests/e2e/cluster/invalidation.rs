//! Invalidations combined with late starts, pauses and crashes: invalidated keys stay gone, and all others are kept.

use dcache_harness::history::{cluster, formed, wait_until_healthy};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

const OK: &str = "+OK\r\n";
const KEYS: usize = 200;

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|n| format!("{prefix}{n}")).collect()
}

fn fill(node: &Node, prefix: &str, options: &[&str]) {
    let mut client = RespClient::connect(&node.gateway);
    let requests: Vec<u8> =
        keys(prefix).iter().flat_map(|key| request(&[&["SET", key, "v"], options].concat())).collect();
    client.send(&requests);
    (0..KEYS).for_each(|_| assert_eq!(client.reply(), OK.as_bytes()));
}

fn on_keys(node: &Node, command: &[&str], prefix: &str) -> String {
    let keys = keys(prefix);
    let args: Vec<&str> = command.iter().copied().chain(keys.iter().map(String::as_str)).collect();
    RespClient::connect(&node.gateway).request(&args)
}

fn count(node: &Node, prefix: &str) -> usize {
    wait_until("all keys are served", || on_keys(node, &["EXISTS"], prefix).trim().strip_prefix(':')?.parse().ok())
}

fn invalidate(node: &Node, kind: &str, name: &str) {
    let mut client = RespClient::connect(&node.gateway);
    wait_until("the invalidation succeeds", || (client.request(&["INVALIDATE", kind, name]) == OK).then_some(()));
}

fn end_all(signal: &str, nodes: &mut [Node]) {
    nodes.iter().for_each(|node| send(signal, node.process.id()));
    nodes.iter_mut().for_each(|node| _ = node.process.wait());
}

fn start(home: &Home, node: &mut Node) {
    *node = node.again(home, binary().as_ref());
}

fn wait_until_down(home: &Home, observer: &Node, index: usize) {
    wait_until("the node is marked down", || {
        let status = observer.run(home, &["cluster", "status", "-o", "json"]);
        (status.code == 0 && status.json()["nodes"][index]["state"] == "down").then_some(())
    });
}

#[test]
#[cfg(feature = "slow")]
fn late_node_costs_no_persisted_keys() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "default", "--persist", "stop"]);
    fill(&nodes[0], "gone:", &["TAGS", "1", "old"]);
    invalidate(&nodes[0], "TAG", "old");
    invalidate(&nodes[0], "PREFIX", "none:");
    fill(&nodes[0], "s:", &[]);
    fill(&nodes[0], "s:tagged:", &["TAGS", "1", "old"]);
    end_all("TERM", &mut nodes);
    nodes[..2].iter_mut().for_each(|node| start(&home, node));
    wait_until_down(&home, &nodes[0], 2);
    invalidate(&nodes[0], "TAG", "while one node is missing");
    start(&home, &mut nodes[2]);
    wait_until_healthy(&home, &nodes[0]);
    assert_eq!(["s:", "s:tagged:", "gone:"].map(|prefix| count(&nodes[0], prefix)), [KEYS, KEYS, 0]);
}

#[test]
#[cfg(feature = "slow")]
fn keys_invalidated_by_name_stay_gone_after_a_crash() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    ["named:", "kept:"].iter().for_each(|prefix| fill(&nodes[0], prefix, &[]));
    nodes[0].ok(&home, &["namespace", "set", "default", "--persist", "15m"]);
    // Each node writes the files of all its partitions in one round.
    wait_until("every node has written its files", || {
        let status = status(&home, &nodes[0]);
        let has_written = |node: &serde_json::Value| {
            let mut jobs = node["report"]["jobs"].as_array().into_iter().flatten();
            jobs.any(|job| job["name"] == "persist" && job["lastSuccessUnixMs"].is_u64())
        };
        status["nodes"].as_array()?.iter().all(has_written).then_some(())
    });
    assert_eq!(on_keys(&nodes[1], &["INVALIDATE", "KEY"], "named:"), OK);
    end_all("KILL", &mut nodes);
    nodes.iter_mut().for_each(|node| start(&home, node));
    wait_until_healthy(&home, &nodes[0]);
    assert_eq!(["named:", "kept:"].map(|prefix| count(&nodes[0], prefix)), [0, KEYS]);
}

#[test]
#[cfg(feature = "slow")]
fn paused_node_keeps_writes_made_after_an_invalidation() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    invalidate(&nodes[0], "TAG", "t");
    send("STOP", nodes[2].process.id());
    // The paused node reads this request only after the keys have been written.
    invalidate(&nodes[0], "TAG", "t");
    fill(&nodes[0], "s:", &["TAGS", "1", "t"]);
    send("CONT", nodes[2].process.id());
    for name in ["n1", "n2"] {
        wait_until_healthy(&home, &nodes[2]);
        nodes[2].ok(&home, &["cluster", "failover", name, "--yes"]);
    }
    assert_eq!(count(&nodes[2], "s:"), KEYS);
}

#[test]
fn cluster_without_replicas_persists_unreplicated_namespaces() {
    let home = Home::new();
    let mut nodes = formed(&home, ["n1", "n2"].iter().map(|name| Node::start(&home, name, &[])).collect(), 0);
    nodes[0].ok(&home, &["namespace", "set", "single", "--prefix", "u:", "--replicas", "0", "--persist", "stop"]);
    wait_until("n2 has the namespace", || (nodes[1].get("/v1/namespaces/single").0 == 200).then_some(()));
    invalidate(&nodes[0], "TAG", "t");
    fill(&nodes[0], "u:", &[]);
    end_all("TERM", &mut nodes[1..]);
    start(&home, &mut nodes[1]);
    wait_until_healthy(&home, &nodes[0]);
    assert_eq!(count(&nodes[0], "u:"), KEYS);
}
