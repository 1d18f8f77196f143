//! The cluster-wide `failure-timeout`: setting it, reading it back, and its effect on failover and restarts.

use dcache_harness::history::wait_until_healthy;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Local, Node, key_of, run, send, status, wait_until};
use serde_json::Value;
use std::time::{Duration, Instant};

const VARIABLE: &str = "DCACHE_FAILURE_TIMEOUT";

/// Forms a cluster of three nodes with the maximum failure timeout.
///
/// The maximum equals the harness's deadline, so a test fails if a healthy cluster ever waits out a lease.
pub fn patient_cluster(home: &Home) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    let peers: Vec<&str> = nodes.iter().map(|node| node.peers.as_str()).collect();
    let spec = format!("name: trio\npartitions: 16\nfailure-timeout: 1m\nnodes: [{}]\n", peers.join(", "));
    let file = home.file("cluster.yaml", spec);
    let init = run(nodes[0].dcache(home).env_remove(VARIABLE).args(["cluster", "init", "--yes", "-f"]).arg(file));
    assert_eq!(init.code, 0, "{init:?}");
    wait_until_healthy(home, &nodes[0]);
    nodes
}

pub fn leader(status: &Value, nodes: &[Node]) -> usize {
    nodes.iter().position(|node| status["leader"] == node.name.as_str()).unwrap()
}

#[test]
fn paused_node_keeps_its_partitions() {
    let home = Home::new();
    let nodes = patient_cluster(&home);
    let before = status(&home, &nodes[0]);
    let index = leader(&before, &nodes);
    let (paused, other) = (&nodes[index], &nodes[(index + 1) % 3]);
    let key = key_of(&before, &paused.name, "k");
    let mut client = RespClient::connect(&other.gateway);
    assert_eq!(client.request(&["SET", &key, "v"]), "+OK\r\n");

    send("STOP", paused.process.id());
    let since = Instant::now();
    std::thread::scope(|scope| {
        // Both requests need the paused node. The status request also outlasts the CLI's unscaled timeout of 10 s.
        let read = scope.spawn(|| client.request(&["GET", &key]));
        let during = scope.spawn(|| status(&home, other));
        wait_until("the node has been paused for seven default leases", || {
            assert!(!read.is_finished() && !during.is_finished(), "a request gave up on the paused node");
            (since.elapsed() > Duration::from_secs(11)).then_some(())
        });
        send("CONT", paused.process.id());
        assert_eq!(read.join().unwrap(), "$1\r\nv\r\n");
        during.join().unwrap();
    });

    let after = status(&home, other);
    assert_eq!((&after["epoch"], &after["leader"]), (&before["epoch"], &before["leader"]), "{after}");
}

#[test]
#[cfg(feature = "slow")]
fn joined_and_restarted_nodes_keep_the_value() {
    let home = Home::new();
    let mut nodes = patient_cluster(&home);
    let joined = Node::start(&home, "n4", &["--join", &nodes[0].peers]);
    joined.wait_until_ready();
    nodes.push(joined);

    let index = leader(&status(&home, &nodes[0]), &nodes);
    nodes.swap(0, index);
    for node in &mut nodes {
        send("TERM", node.process.id());
        assert_eq!(node.process.wait(), 0, "{}", node.log());
    }
    let stopped = nodes[0].log();
    assert!(
        stopped.contains("switched over")
            && !stopped.contains("stopping without")
            && !stopped.contains("partial switchover"),
        "{stopped}"
    );

    // Without a quorum, the node knows the value from its data directory alone.
    let binary = home.dcache().get_program().to_owned();
    for node in &mut nodes {
        *node = node.again(&home, binary.as_ref());
        assert_eq!(node.ok(&home, &["config", "get", "failure-timeout"]).text(), "1m\n", "{}", node.name);
    }
    for node in &nodes {
        node.wait_until_ready();
        assert_eq!(status(&home, node)["failureTimeoutMs"], 60_000, "{}", node.name);
    }
}

#[test]
fn value_cannot_change_after_init() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let file = home.file("one.yaml", format!("name: one\npartitions: 16\nnodes: [{}]\n", node.peers));
    let init =
        |value: &str| run(node.dcache(&home).env(VARIABLE, value).args(["cluster", "init", "--yes", "-f"]).arg(&file));
    for _ in 0..2 {
        let outcome = init("15s");
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }
    assert!(node.ok(&home, &["cluster", "status"]).text().contains("failure-timeout: 15s\n"));

    let other = init("20s");
    assert!(other.code != 0 && other.stderr.contains("failure-timeout: 15s -> 20s"), "{other:?}");
    for change in [["config", "set", "failure-timeout=20s"], ["config", "unset", "failure-timeout"]] {
        let refused = node.run(&home, &change);
        assert!(refused.code != 0 && refused.stderr.contains("fixed at cluster init"), "{refused:?}");
    }
}

#[test]
fn local_cluster_rejects_a_different_value() {
    let home = Home::new();
    let _local = Local::start_with(&home, "slow", 1, &["--failure-timeout", "15s"]);
    assert_eq!(home.ok(&["config", "get", "failure-timeout"]).text(), "15s\n");
    let other = home.run(&["cluster", "init", "--local", "1", "--name", "slow", "--failure-timeout", "20s"]);
    assert!(other.code != 0 && other.stderr.contains("failure-timeout: 15s -> 20s"), "{other:?}");
}

#[test]
fn value_out_of_range_is_rejected() {
    let home = Home::new();
    for value in ["1s", "2m"] {
        let outcome = home.run(&["cluster", "init", "--local", "--dry-run", "--failure-timeout", value]);
        assert!(outcome.code == 2 && outcome.stderr.contains("between 1500ms and 1m"), "{outcome:?}");
    }
}
