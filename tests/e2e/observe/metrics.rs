//! `dcache metrics`: nodes export every metric that the alert rules and the Grafana dashboard use.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, send, wait_until};
use std::collections::BTreeSet;

/// Returns the metric family names that occur in `text`.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| word.starts_with("dcache_") || word.starts_with("process_");
    let family = |word: &str| word.trim_end_matches("_bucket").to_string();
    words.filter(is_metric).map(family).collect()
}

#[test]
fn alerts_and_dashboard_use_existing_metrics() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    client.request(&["SET", "a", "1"]);
    client.request(&["GET", "a"]);
    assert!(client.request(&["INCR", "a", "b"]).starts_with("-ERR"));
    let listed = nodes.iter().map(|node| {
        let listed = node.ok(&home, &["metrics", "list", "-o", "json", "--endpoint", &node.control]).json();
        let name = |metric: &serde_json::Value| metric["name"].as_str().unwrap().to_string();
        listed["items"].as_array().unwrap().iter().map(name).collect::<BTreeSet<String>>()
    });
    let listed: Vec<BTreeSet<String>> = listed.collect();
    let leaders = listed.iter().filter(|listed| listed.contains("dcache_health")).count();
    assert_eq!(leaders, 1, "exactly one node exports cluster metrics");
    let there: BTreeSet<String> = listed.into_iter().flatten().collect();
    let (alerts, grafana) = (nodes[0].ok(&home, &["metrics", "alerts"]), nodes[0].ok(&home, &["metrics", "grafana"]));
    // Only nodes with TLS export certificate metrics.
    let missing: Vec<String> = names(&format!("{}{}", alerts.text(), grafana.text()))
        .difference(&there)
        .filter(|name| !name.starts_with("dcache_tls_"))
        .cloned()
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
    for expression in alerts.text().lines().filter(|line| line.contains("expr:")) {
        let keeps_cluster = expression.split(" by (").skip(1).all(|labels| labels.starts_with("cluster"));
        assert!(keeps_cluster && !expression.contains("scalar("), "clusters are mixed: {expression}");
    }
    assert!(grafana.json()["panels"].as_array().unwrap().len() > 10);
    let scrape = nodes[1].ok(&home, &["metrics", "scrape"]);
    assert!(nodes.iter().all(|node| scrape.text().contains(&node.control)), "{scrape:?}");
}

#[test]
fn leader_exports_metrics_for_a_dead_node() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    let matches = |line: &str| {
        let output =
            nodes[..2].iter().map(|node| node.run(&home, &["stats", "--prometheus", "--endpoint", &node.control]));
        output.filter(|output| output.code == 0 && output.text().lines().any(|output| output == line)).count()
    };
    wait_until("all are up", || (matches("dcache_nodes{state=\"up\"} 3") == 1).then_some(()));
    send("KILL", nodes[2].process.id());
    wait_until("the node is reported as down", || (matches("dcache_nodes{state=\"down\"} 1") == 1).then_some(()));
    // The finding is critical until the partitions have failed over, and a warning afterwards.
    let findings = ["check=\"NODE-02\",level=\"warning\"", "check=\"NODE-01\",level=\"critical\""];
    let output = || findings.iter().map(|finding| matches(&format!("dcache_finding{{{finding}}} 1"))).sum::<usize>();
    wait_until("exactly one node exports the finding", || (output() == 1).then_some(()));
}
