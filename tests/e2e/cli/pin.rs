//! `dcache pin`: the default rules, changes that lose keys, `dcache apply`, and snapshots across different rules.

use dcache_harness::history::{cluster, formed_of};
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, wait_until};
use std::collections::BTreeSet;

const DEFAULT_RULES: &str = "bq:*:\nbull:*:\n";

/// The number of queues that [`fill`] creates, and the number of keys in each.
const QUEUES: usize = 12;
const JOBS: usize = 5;

fn rules(home: &Home, node: &Node) -> String {
    node.ok(home, &["pin", "list", "-o", "name"]).text().into()
}

fn one_node_cluster(home: &Home, name: &str) -> Node {
    formed_of(home, vec![Node::start(home, name, &[])], "partitions: 16\ncopies: 0\n").remove(0)
}

fn queue_keys() -> impl Iterator<Item = String> {
    (0..QUEUES).flat_map(|queue| (0..JOBS).map(move |job| format!("bull:q{queue}:{job}")))
}

fn fill(node: &Node) {
    let mut client = RespClient::connect(&node.gateway);
    for key in queue_keys() {
        assert_eq!(client.request(&["HSET", &key, "name", &key]), ":1\r\n");
    }
}

fn assert_filled(node: &Node) {
    let mut client = RespClient::connect(&node.gateway);
    for key in queue_keys() {
        assert_eq!(client.request(&["HGET", &key, "name"]), format!("${}\r\n{key}\r\n", key.len()));
    }
}

#[test]
fn new_cluster_keeps_each_queue_on_one_node() {
    let home = Home::new();
    let nodes = cluster(&home);
    assert_eq!(rules(&home, &nodes[1]), DEFAULT_RULES);
    fill(&nodes[0]);

    let listed = nodes[2].ok(&home, &["scan", "--with", "node", "-o", "json"]).json();
    let mut places = BTreeSet::new();
    for item in listed["items"].as_array().unwrap() {
        let (queue, _) = item["key"].as_str().unwrap().rsplit_once(':').unwrap();
        places.insert((queue, item["node"].as_str().unwrap()));
    }

    let owners: BTreeSet<&str> = places.iter().map(|(_, node)| *node).collect();
    assert_eq!(places.len(), QUEUES, "{places:?}");
    assert!(owners.len() > 1, "{places:?}");

    nodes[0].ok(&home, &["cluster", "failover", owners.first().unwrap(), "--yes"]);
    assert_filled(&nodes[1]);
}

#[test]
fn change_that_loses_keys_needs_confirmation() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    assert_eq!(rules(&home, &node), "", "a standalone node has no remote calls to avoid");

    let mut client = RespClient::connect(&node.gateway);
    client.request(&["MSET", "q/a/1", "1", "q/b/1", "1", "q/{tag}/1", "1", "q/unmatched", "1"]);

    let refused = node.run(&home, &["pin", "add", "q/*/", "--yes"]);
    assert!(refused.code != 0 && refused.stderr.contains("2 keys would be LOST"), "{refused:?}");
    let dry_run = node.ok(&home, &["pin", "add", "q/*/", "--dry-run"]);
    assert!(dry_run.stderr.contains("2 keys would be LOST"), "{dry_run:?}");
    assert_eq!(rules(&home, &node), "");

    node.ok(&home, &["pin", "add", "q/*/", "--yes", "--confirm", "q/*/"]);
    node.ok(&home, &["pin", "add", "q/*/"]);
    assert_eq!(client.request(&["EXISTS", "q/a/1", "q/b/1", "q/{tag}/1", "q/unmatched"]), ":2\r\n");
    wait_until("the lost keys are dropped", || (client.request(&["DBSIZE"]) == ":2\r\n").then_some(()));

    client.request(&["SET", "q/a/2", "1"]);
    let refused = node.run(&home, &["pin", "delete", "q/*/"]);
    assert!(refused.code != 0 && refused.stderr.contains("1 key would be LOST"), "{refused:?}");

    client.request(&["DEL", "q/a/2"]);
    node.ok(&home, &["pin", "delete", "q/*/"]);
    assert_eq!(rules(&home, &node), "");
    assert!(node.ok(&home, &["events"]).text().contains("pin rule q/*/ removed"));
}

#[test]
fn invalid_changes_are_explained() {
    let home = Home::new();
    let node = one_node_cluster(&home, "n1");

    for (args, expected) in [
        (["add", "jobs:"], "exactly one `*`"),
        (["add", "bull:*/"], "the same text before `*`"),
        (["delete", "bul:*:"], "bull:*:"),
    ] {
        for flag in ["--dry-run", "--yes"] {
            let refused = node.run(&home, &["pin", args[0], args[1], flag]);
            assert!(refused.code != 0 && refused.stderr.contains(expected), "{refused:?}");
        }
    }
    assert_eq!(rules(&home, &node), DEFAULT_RULES);
}

#[test]
fn apply_replaces_the_list_of_rules() {
    let home = Home::new();
    let node = one_node_cluster(&home, "n1");
    let apply = |text: &str, flags: &[&str]| {
        let file = home.file("pins.yaml", text);
        node.run(&home, &[&["apply", "-f", file.to_str().unwrap(), "-o", "name"], flags].concat())
    };

    let exported = node.ok(&home, &["pin", "list", "-o", "yaml"]).text().to_owned();
    assert_eq!(apply(&exported, &["--dry-run", "--exit-code"]).code, 0);
    assert_eq!(apply("{apiVersion: dcache/v1, kind: Settings, settings: {}}", &["--prune", "--yes"]).code, 0);
    assert_ne!(apply("{apiVersion: dcache/v1, kind: PinRuleList}", &["--yes"]).code, 0);
    assert_eq!(rules(&home, &node), DEFAULT_RULES);

    fill(&node);
    let changed = exported.replace("bull:", "jobs:");
    let refused = apply(&changed, &["--yes"]);
    assert!(refused.code != 0 && refused.stderr.contains("60 keys would be LOST"), "{refused:?}");
    assert_filled(&node);

    assert_eq!(apply(&changed, &["--yes", "--confirm", "pins"]).text(), "pin/bull:*:\npin/jobs:*:\n");
    assert_eq!(rules(&home, &node), "bq:*:\njobs:*:\n");
}

#[test]
fn snapshots_restore_whole_under_other_rules() {
    let home = Home::new();
    let with_rules = one_node_cluster(&home, "with");
    let without_rules = one_node_cluster(&home, "without");
    without_rules.ok(&home, &["pin", "delete", "bull:*:"]);
    fill(&without_rules);

    for (source, target) in [(&without_rules, &with_rules), (&with_rules, &without_rules)] {
        let dir = home.path().join(format!("backup-{}", source.name));
        std::fs::create_dir(&dir).unwrap();
        let done = source.ok(&home, &["snapshot", "create", "--to", dir.to_str().unwrap(), "-o", "json"]).json();

        RespClient::connect(&target.gateway).request(&["FLUSHALL"]);
        target.ok(&home, &["snapshot", "restore", done["snapshot"].as_str().unwrap()]);
        assert_filled(target);
    }
    assert_eq!(rules(&home, &without_rules), "bq:*:\n", "a restore changes no rule");
}
