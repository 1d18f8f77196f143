//! Changing the replica count of a running cluster.

use dcache_harness::admin::Admin;
use dcache_harness::history::formed_of;
use dcache_harness::load::{Load, NAMESPACES};
use dcache_harness::resp::RespClient;
use dcache_harness::*;

/// Enough partitions for a slow operation to be cancelled before it ends.
const PARTITIONS: u16 = 128;

fn three(home: &Home) -> Vec<Node> {
    let nodes = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    formed_of(home, nodes, &format!("partitions: {PARTITIONS}\nreplicas: 1\n{NAMESPACES}"))
}

fn wait_for_count(node: &Node, count: u8) {
    let (admin, replicas) = (Admin::of([node]), u16::from(count) * PARTITIONS);
    wait_until("every partition has its replicas in sync", || {
        let status = admin.status();
        let held = status.nodes.iter().fold((0, 0), |sum, node| (sum.0 + node.backups, sum.1 + node.backups_in_sync));
        (status.replicas == count && held == (replicas, replicas)).then_some(())
    });
}

/// Sets each count in turn, while gateway and cluster clients use strong, eventual and unreplicated namespaces.
fn change_under_load(counts: [u8; 2], flags: &[&str]) {
    let home = Home::busy();
    let nodes = three(&home);
    let load = Load::new(1200, &nodes);
    load.run(|| {
        for count in counts {
            nodes[0].ok(
                &home,
                &[&["cluster", "replicas", &count.to_string(), "--yes", "--guard-p99", "off"], flags].concat(),
            );
            wait_for_count(&nodes[0], count);
        }
    });
    load.must_be_right(&format!("replica counts {counts:?}"));
}

#[test]
#[cfg(feature = "volume")]
fn one_to_two_and_back_is_invisible_to_clients() {
    change_under_load([2, 1], &[]);
}

#[test]
#[cfg(feature = "volume")]
fn one_to_zero_and_back_is_invisible_to_clients() {
    change_under_load([0, 1], &["--force=last-replica"]);
}

#[test]
fn unsafe_counts_are_refused() {
    let home = Home::new();
    let nodes = three(&home);
    let expect = |args: &[&str], code, text| {
        let outcome = nodes[0].run(&home, &[&["cluster", "replicas"], args].concat());
        assert!(outcome.code == code && (outcome.stderr.clone() + outcome.text()).contains(text), "{outcome:?}");
    };
    expect(&["2", "--dry-run"], 0, "would set the replica count to 2");
    expect(&["2"], 2, "from 1 to 2?");
    expect(&["3", "--yes"], 7, "needs 4 nodes");
    expect(&["0", "--dry-run"], 0, "will lose acknowledged writes");
    expect(&["0", "--yes"], 7, "--force=last-replica");
    nodes[0].ok(&home, &["namespace", "set", "strong", "--min-in-sync", "2"]);
    expect(&["0", "--yes", "--force=last-replica"], 7, "min-in-sync 2 rejects every write");
    expect(&["1"], 0, "nothing to do");
}

#[test]
fn cancelled_reduction_rebuilds_the_dropped_replicas() {
    let home = Home::new();
    let nodes = three(&home);
    let slow = ["cluster", "replicas", "0", "--force=last-replica", "--yes", "--rate", "16KiB/s", "--no-wait"];
    let id = nodes[0].ok(&home, &slow).text().trim().parse().unwrap();
    let admin = Admin::of(&nodes[..1]);
    wait_until("a replica is dropped", || (admin.operation(id).moves_done > 0).then_some(()));
    assert!(nodes[0].ok(&home, &["op", "cancel"]).stderr.contains("replicas 0001 to 0 cancelled"));
    wait_for_count(&nodes[0], 1);
}

#[test]
fn existing_keys_are_replicated_with_their_namespace() {
    let home = Home::new();
    let nodes = (1..=2).map(|n| Node::start(&home, &format!("n{n}"), &[])).collect();
    let spec = "partitions: 16\nreplicas: 1\nnamespaces:\n  - {name: u, match: {prefix: 'u:'}, replicas: 0}\n";
    let nodes = formed_of(&home, nodes, spec);
    let admin = Admin::of(&nodes[..1]);

    let mut client = RespClient::connect(&nodes[0].gateway);
    for key in ["u:a:1", "u:a:2", "u:b:1", "u:b:2"] {
        assert_eq!(client.request(&["SET", key, "1"]), "+OK\r\n");
    }

    let shown = nodes[0].ok(&home, &["namespace", "show", "u"]);
    assert!(shown.text().contains("  off (needed by another setting)"), "{shown:?}");

    for change in [["a", "--prefix", "u:a:"], ["u", "--replicas", "none"]] {
        nodes[0].ok(&home, &[&["namespace", "set", "--yes"][..], &change].concat());

        wait_until("both nodes have the namespace's keys", || {
            let status = admin.status();
            let reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
            let namespaces = reports.flat_map(|report| &report.namespaces);
            let complete = namespaces.filter(|stats| stats.name == change[0] && stats.items == 2);
            (complete.count() == 2).then_some(())
        });
    }

    let events = nodes[0].ok(&home, &["events", "-o", "json"]);
    assert!(!events.text().contains("copies-late"), "no replica leaves the in-sync set: {}", events.text());
}
