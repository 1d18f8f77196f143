//! Pipelines that span several partitions, while those partitions change their primaries as planned.

use dcache_harness::admin::Admin;
use dcache_harness::history::{formed_of, seed};
use dcache_harness::load::NAMESPACES;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, Rng};
use std::collections::BTreeMap;

/// The number of times that a node gives up its partitions and gets them back.
const CYCLES: usize = 18;

const PIPELINE_LENGTH: usize = 8;
const KEYS_PER_NAMESPACE: u64 = 40;

#[test]
fn planned_changes_fail_no_pipelined_write() {
    let home = Home::for_busy_failover();
    let started = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[]));
    let nodes = formed_of(&home, started.into(), &format!("replicas: 1\npartitions: 8\n{NAMESPACES}"));

    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    let mut counters = BTreeMap::new();
    let mut rng = Rng(seed());

    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for node in nodes.iter().cycle().take(CYCLES) {
                node.ok(&home, &["cluster", "drain", &node.name, "--guard-p99", "off", "--yes"]);
                node.ok(&home, &["cluster", "undrain", &node.name, "--yes"]);
                node.ok(&home, &["rebalance", "--guard-p99", "off", "--yes"]);
                Admin::of(&nodes).wait_healthy();
            }
        });

        while !operator.is_finished() {
            for client in &mut clients {
                increment_counters(client, &mut counters, &mut rng);
            }
        }
    });

    assert_eq!(counters.len() as u64, 2 * KEYS_PER_NAMESPACE, "the clients have used every key");
}

/// Increments random counters of one namespace in a pipeline, and checks each reply.
fn increment_counters(client: &mut RespClient, counters: &mut BTreeMap<String, u64>, rng: &mut Rng) {
    let prefix = if rng.next_u64().is_multiple_of(2) { "s:" } else { "e:" };
    let random_key = |_| format!("{prefix}{}", rng.next_u64() % KEYS_PER_NAMESPACE);
    let keys: Vec<String> = (0..PIPELINE_LENGTH).map(random_key).collect();

    let pipeline: Vec<u8> = keys.iter().flat_map(|key| request(&["INCR", key])).collect();
    client.send(&pipeline);

    for key in keys {
        let count = counters.entry(key.clone()).or_default();
        *count += 1;

        assert_eq!(String::from_utf8_lossy(&client.reply()), format!(":{count}\r\n"), "INCR {key}");
    }
}
