//! `dcache node logs` and `dcache node log-level`: reading and configuring other nodes' logs remotely.

use dcache_harness::history::cluster;
use dcache_harness::*;
use serde_json::Value;

/// Returns each node's name, its log filter, and whether that filter is temporary.
fn filters(home: &Home, node: &Node) -> Vec<(String, String, bool)> {
    let filters = node.ok(home, &["node", "log-level", "-o", "json"]).json();
    let text = |filter: &Value, name: &str| filter[name].as_str().unwrap().to_string();
    let output = |filter: &Value| (text(filter, "node"), text(filter, "filter"), filter["backInMs"].is_u64());
    filters["items"].as_array().unwrap().iter().map(output).collect()
}

#[test]
fn any_node_shows_logs_and_sets_log_levels() {
    let home = Home::new();
    let nodes = cluster(&home);
    for node in &nodes {
        wait_until("the node logs that it is ready", || node.log().contains("node ready in").then_some(()));
    }

    let lines = nodes[0].ok(&home, &["node", "logs", "--limit", "1000", "-o", "json"]).json();
    let lines = lines["items"].as_array().unwrap();
    for node in &nodes {
        let own: Vec<&Value> = lines.iter().filter(|line| line["node"] == *node.name).collect();
        let ready = own.iter().find(|line| line["message"].as_str().unwrap().starts_with("node ready in")).unwrap();
        assert_eq!((&ready["level"], &ready["fields"]["node"]), (&"info".into(), &node.name.as_str().into()));
        let numbers: Vec<u64> = own.iter().map(|line| line["number"].as_u64().unwrap()).collect();
        assert!(numbers.is_sorted() && node.log().contains("node ready in"), "{numbers:?}");
    }
    let one = nodes[0].ok(&home, &["node", "logs", "n2", "--level", "info", "--limit", "2"]);
    assert!(one.text().lines().count() == 2 && one.text().lines().all(|line| line.contains("   n2  ")), "{one:?}");
    let levels = nodes[0].ok(&home, &["node", "logs", "--level", "info", "--limit", "1000", "-o", "json"]).json();
    let is_reported = |line: &Value| ["info", "warn", "error"].contains(&line["level"].as_str().unwrap());
    assert!(levels["items"].as_array().unwrap().iter().all(is_reported), "{levels}");

    let before = filters(&home, &nodes[0]);
    assert!(before.iter().all(|(_, filter, goes_back)| filter.contains("info") && !goes_back), "{before:?}");
    nodes[0].ok(&home, &["node", "log-level", "DEBUG", "--node", "n2"]);
    let changed = filters(&home, &nodes[2]);
    assert!(changed[1].1.contains("dcache_node=debug") && changed[1].2, "{changed:?}");
    assert_eq!([&changed[0], &changed[2]], [&before[0], &before[2]], "only one node is changed");
    nodes[0].ok(&home, &["node", "log-level", "default"]);
    assert_eq!(filters(&home, &nodes[0]), before);

    nodes[1].ok(&home, &["node", "log-level", "error", "--for", "1ms"]);
    wait_until("the filters have reverted", || (filters(&home, &nodes[1]) == before).then_some(()));

    let refused = nodes[0].run(&home, &["node", "log-level", "debgu"]);
    assert!(refused.code == 2 && refused.stderr.contains("use error, warn, info, debug, trace"), "{refused:?}");
    assert_eq!(nodes[0].run(&home, &["node", "log-level", "debug", "--for", "25h"]).code, 2);
    assert_eq!(nodes[0].run(&home, &["node", "logs", "n9"]).code, 3);
}
