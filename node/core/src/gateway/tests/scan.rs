//! Tests of `SCAN` while primaries change, with fragmented ownership, and at protocol level 9.

use super::*;
use dcache_cluster::metadata::Metadata;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The source of terms. Each primary has its own.
static TERMS: AtomicU64 = AtomicU64::new(1);

/// Returns a cluster of three nodes in which node `owner_of(number)` owns each partition, and which stores `keys`.
///
/// Two such clusters stand for one before and after a change of primaries: they have the same keys in other processes.
fn cluster_with(keys: &BTreeSet<String>, owner_of: fn(usize) -> usize) -> Cluster {
    let table = (0..usize::from(fixture::PARTITIONS)).map(|number| fixture::held_by(owner_of(number))).collect();
    let mut metadata = Metadata { table, ..fixture::metadata(3) };
    for partition in metadata.table.iter_mut() {
        partition.term = TERMS.fetch_add(1, Relaxed);
    }

    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());

    store(&cluster, keys);
    cluster
}

fn store(cluster: &Cluster, keys: &BTreeSet<String>) {
    let mut client = gateway(cluster);
    for key in keys {
        assert_eq!(client.call(&["SET", key, "v"]), "+OK\r\n");
    }
}

fn names(prefix: &str, count: usize) -> BTreeSet<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

/// Runs a scan to its end through alternating gateways, and returns all keys. `cluster_of` is called with the number of
/// each call.
fn scan_all<'a>(cluster_of: impl Fn(usize) -> &'a Cluster) -> Vec<String> {
    let mut seen = Vec::new();
    let mut cursor = 0u64;
    for call in 0..1000 {
        let mut client = cluster_of(call).client(call % 3, ListenerKind::Gateway);
        let (next, keys) = page_of(&client.call(&["SCAN", &cursor.to_string()]));
        seen.extend(keys);

        assert!(next < 1 << 52);
        if next == 0 {
            return seen;
        }
        cursor = next;
    }
    panic!("the scan did not end");
}

fn set_of(keys: &[String]) -> BTreeSet<String> {
    keys.iter().cloned().collect()
}

#[test]
fn scan_survives_changes_of_primary() {
    let keys = names("k", 600);
    let clusters = [
        cluster_with(&keys, |number| number / 6),
        cluster_with(&keys, |number| number % 3),
        cluster_with(&keys, |_| 1),
    ];

    for stay in [1, 7, 25] {
        let seen = scan_all(|call| &clusters[call / stay % 3]);
        assert_eq!(set_of(&seen), keys, "{stay}");
        assert!(seen.len() < keys.len() + 20, "{} keys were returned", seen.len());
    }
}

#[test]
fn large_slot_ends_although_its_primary_keeps_changing() {
    let keys = names("{tag}", 3000);
    let clusters = [cluster_with(&keys, |_| 0), cluster_with(&keys, |_| 1)];

    assert_eq!(set_of(&scan_all(|_| &clusters[0])), keys);
    for stay in [1, 20] {
        assert_eq!(set_of(&scan_all(|call| &clusters[call / stay % 2])), keys, "{stay}");
    }
}

#[test]
fn empty_runs_cost_no_round_trips() {
    let keys = names("k", 2);
    let cluster = cluster_with(&keys, |number| 1 + number % 2);
    cluster.carried.set(0);

    let (next, found) = page_of(&gateway(&cluster).call(&["SCAN", "0"]));
    assert_eq!((next, set_of(&found)), (0, keys));
    assert!(cluster.carried.get() <= 4, "one step per node and key");
}

#[test]
fn cluster_port_skips_the_slots_of_other_nodes() {
    let cluster = cluster_with(&names("k", 60), |number| number % 3);

    let (next, found) = page_of(&cluster.client(1, ListenerKind::Cluster).call(&["SCAN", "0", "COUNT", "100"]));
    assert_eq!((next, found.len() as u64), (0, cluster.nodes[1].items()));
}

#[test]
fn other_databases_do_not_use_up_count() {
    let cluster = cluster_with(&names("k", 2000), |number| number / 6);
    let mut client = gateway(&cluster);
    client.run("SELECT 3");
    client.run("MSET a 1 b 1 c 1");

    let (next, found) = page_of(&client.run("SCAN 0"));
    assert_eq!((next, found.len()), (0, 3));
}

#[test]
fn restarted_node_does_not_pass_for_empty() {
    let cluster = Cluster::new(3);
    let mut metadata = fixture::metadata(3);
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    for partition in metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(1))) {
        partition.primary = None;
    }

    // The gateway does not know yet that the node is waiting for its keys.
    cluster.nodes[1].publish(Arc::new(metadata), None);
    let reply = gateway(&cluster).run("SCAN 0");
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
}
