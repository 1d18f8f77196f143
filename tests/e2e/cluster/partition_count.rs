//! Clusters with a single partition, and splitting the partitions of a running cluster.

use dcache_harness::admin::Admin;
use dcache_harness::history::{BOTH_CONSISTENCIES, formed_of, time_to_write, wait_until_healthy};
use dcache_harness::load::{Load, NAMESPACES};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::path::Path;

const KEYS: usize = 200;

fn three(home: &Home, spec: &str) -> Vec<Node> {
    let nodes = (1..=3).map(|number| Node::start(home, &format!("n{number}"), &[])).collect();
    formed_of(home, nodes, spec)
}

fn split(home: &Home, node: &Node, count: u16) -> Outcome {
    node.ok(home, &["rebalance", "--partitions", &count.to_string(), "--yes", "--guard-p99", "off"])
}

fn write_keys(node: &Node) {
    let mut client = RespClient::connect(&node.gateway);
    for number in 0..KEYS {
        assert_eq!(client.request(&["SET", &format!("s:{number}"), "v"]), "+OK\r\n");
    }
}

fn count_keys(node: &Node) -> String {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("s:{number}")).collect();
    let request: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    RespClient::connect(&node.gateway).request(&request)
}

#[test]
fn single_partition_fails_over() {
    let home = Home::for_failover();
    let mut nodes = three(&home, &format!("partitions: 1\nreplicas: 2\n{NAMESPACES}"));
    write_keys(&nodes[0]);

    let primary = busiest(&status(&home, &nodes[0]), &nodes, |_| true);
    send("KILL", nodes.remove(primary).process.id());

    time_to_write(&nodes[0].gateway, "s:probe");
    assert_eq!(count_keys(&nodes[1]), format!(":{KEYS}\r\n"));
}

#[test]
fn splits_are_invisible_to_clients() {
    let home = Home::busy();
    let nodes = three(&home, &format!("partitions: 1\n{NAMESPACES}"));

    let load = Load::new(sized(60, 1200), &nodes);
    load.run(|| {
        split(&home, &nodes[0], 2);
        split(&home, &nodes[1], 8);
    });
    load.must_be_right("splits from 1 to 8 partitions");

    let held = Admin::of(&nodes).held();
    assert!(held.values().all(|(primaries, _)| (2..=3).contains(primaries)), "{held:?}");
}

#[test]
fn persisted_keys_survive_a_split_and_a_full_stop() {
    let home = Home::new();
    let mut nodes = three(&home, &format!("partitions: 2\n{BOTH_CONSISTENCIES}"));
    nodes[0].ok(&home, &["namespace", "set", "default", "--persist", "1s"]);
    write_keys(&nodes[0]);

    let has_files = |node: &Node| {
        node.get("/metrics").1.lines().any(|line| line.starts_with("dcache_disk_partitions ") && !line.ends_with(" 0"))
    };
    wait_until("a node has saved its partitions", || nodes.iter().any(has_files).then_some(()));
    split(&home, &nodes[0], 8);

    for node in &nodes {
        send("TERM", node.process.id());
    }
    for node in &mut nodes {
        assert_eq!(node.process.wait(), 0, "{}", node.log());
    }

    let nodes: Vec<Node> = nodes.iter().map(|node| node.again(&home, Path::new(binary()))).collect();
    wait_until_healthy(&home, &nodes[0]);
    assert_eq!(count_keys(&nodes[0]), format!(":{KEYS}\r\n"));
    assert_eq!(RespClient::connect(&nodes[1].gateway).request(&["DBSIZE"]), format!(":{KEYS}\r\n"));
}

#[test]
fn rebalance_proposes_and_checks_the_count() {
    let home = Home::new();
    let nodes = three(&home, "partitions: 4\n");
    let expect = |args: &[&str], code, text| {
        let outcome = nodes[0].run(&home, &[&["rebalance"], args].concat());
        assert!(outcome.code == code && (outcome.stderr.clone() + outcome.text()).contains(text), "{outcome:?}");
    };

    expect(&["--plan"], 0, "dcache rebalance --partitions 64");
    expect(&["--partitions", "8", "--plan", "--exit-code"], 10, "into 8 partitions");
    expect(&["--partitions", "8"], 2, "cannot be undone");
    expect(&["--partitions", "6", "--yes"], 2, "must be a power of two");
    expect(&["--partitions", "2", "--yes"], 7, "cannot reduce the partition count");
    expect(&["--partitions", "4", "--yes"], 0, "nothing to move");
    assert_eq!(status(&home, &nodes[0])["partitions"], 4);

    expect(&["--partitions", "8", "--yes"], 0, "to 8 partitions done");
    let file = home.path().join("cluster.yaml");
    assert!(nodes[0].ok(&home, &["cluster", "init", "-f", &file.to_string_lossy()]).stderr.contains("nothing to do"));
}
