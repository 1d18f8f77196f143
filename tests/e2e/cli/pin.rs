//! `dcache pin`: the default rules, refused changes, `dcache apply`, and snapshots across different rules.

use dcache_harness::history::{cluster, formed_of};
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, send, wait_until};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

const DEFAULT_RULES: &str = "bq:*:\nbull:*:\n";

/// The number of queues that [`fill`] creates, and the number of keys in each.
const QUEUES: usize = 12;
const JOBS: usize = 5;

fn rules(home: &Home, node: &Node) -> String {
    node.ok(home, &["pin", "list", "-o", "name"]).text().into()
}

fn one_node_cluster(home: &Home, name: &str) -> Node {
    formed_of(home, vec![Node::start(home, name, &[])], "partitions: 16\nreplicas: 0\n").remove(0)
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
fn change_is_refused_while_its_keys_exist() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    assert_eq!(rules(&home, &node), "", "a standalone node has no remote calls to avoid");

    let mut client = RespClient::connect(&node.gateway);
    client.request(&["MSET", "q/a/1", "1", "q/b/1", "1", "q/{tag}/1", "1", "q/unmatched", "1"]);

    for flags in [&["--dry-run"][..], &["--yes", "--confirm", "q/*/"]] {
        let refused = node.run(&home, &[&["pin", "add", "q/*/"], flags].concat());
        assert!(refused.code == 7 && refused.stderr.contains("3 keys would be lost"), "{refused:?}");
    }
    assert_eq!((rules(&home, &node), client.request(&["DBSIZE"])), ("".into(), ":4\r\n".into()));

    client.request(&["DEL", "q/a/1", "q/b/1", "q/{tag}/1"]);
    node.ok(&home, &["pin", "add", "q/*/"]);
    node.ok(&home, &["pin", "add", "q/*/"]);
    assert_eq!(client.request(&["EXISTS", "q/unmatched"]), ":1\r\n");

    // The second key would keep its slot, but become evictable.
    for key in ["q/a/2", "q/{tag}/2"] {
        client.request(&["SET", key, "1"]);
        let refused = node.run(&home, &["pin", "delete", "q/*/"]);
        assert!(refused.code == 7 && refused.stderr.contains("1 key would be lost"), "{refused:?}");
        client.request(&["DEL", key]);
    }

    node.ok(&home, &["pin", "delete", "q/*/"]);
    assert_eq!(rules(&home, &node), "");
    assert!(node.ok(&home, &["events"]).text().contains("pin rule q/*/ removed"));
}

#[test]
fn pinning_a_namespace_is_refused_while_it_has_keys() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    client.request(&["SELECT", "3"]);

    for (name, matches) in [("mail", ["--prefix", "mail:"]), ("three", ["--database", "3"])] {
        let pin = [&["namespace", "set", name, "--placement", "pinned"][..], &matches].concat();
        let unpin = ["namespace", "set", name, "--placement", "sharded"];

        for change in [&pin[..], &unpin, &pin, &["namespace", "delete", name, "--yes"]] {
            client.request(&["SET", "mail:1", "kept"]);
            assert_eq!(node.run(&home, change).code, 7, "{change:?}");
            assert_eq!(client.request(&["GETDEL", "mail:1"]), "$4\r\nkept\r\n");

            node.ok(&home, change);
        }
    }
}

#[test]
fn old_file_revives_no_key_in_its_former_slot() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1d"]);
    RespClient::connect(&node.gateway).request(&["MSET", "q/a/1", "old", "other", "kept"]);
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);

    let node = Node::start(&home, "n1", &[]);
    node.wait_until_ready();
    assert_eq!(RespClient::connect(&node.gateway).request(&["DEL", "q/a/1"]), ":1\r\n");
    node.ok(&home, &["pin", "add", "q/*/"]);
    drop(node);

    let node = Node::start(&home, "n1", &[]);
    node.wait_until_ready();
    assert_eq!(RespClient::connect(&node.gateway).request(&["KEYS", "*"]), "*1\r\n$5\r\nother\r\n");
}

#[test]
fn write_during_a_change_is_never_lost() {
    let home = Home::busy();
    let nodes = cluster(&home);
    let is_done = AtomicBool::new(false);

    // Each key exists only briefly, so a change often finds none and commits beside the next write.
    let churn = |writer: usize| {
        let mut client = RespClient::connect(&nodes[writer].gateway);
        for number in (0..).take_while(|_| !is_done.load(SeqCst)) {
            let key = format!("q/{writer}/{number}");
            match client.request(&["RPUSH", &key, "job"]).as_str() {
                ":1\r\n" => {}
                reply if reply.starts_with("-TRYAGAIN") => continue,
                reply => panic!("RPUSH {key}: {reply}"),
            }

            let popped = wait_until("the key can be written", || {
                Some(client.request(&["LPOP", &key])).filter(|reply| !reply.starts_with("-TRYAGAIN"))
            });
            assert_eq!(popped, "$3\r\njob\r\n", "{key}");
            client.request(&["BLPOP", "pause", "0.05"]);
        }
    };

    std::thread::scope(|scope| {
        for writer in 0..2 {
            scope.spawn(move || churn(writer));
        }

        let changes = scope.spawn(|| {
            for verb in ["add", "delete", "add", "delete"] {
                wait_until("the change is made", || {
                    (nodes[2].run(&home, &["pin", verb, "q/*/"]).code == 0).then_some(())
                });
            }
        });
        let result = changes.join();
        is_done.store(true, SeqCst);
        result.unwrap();
    });
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["DBSIZE"]), ":0\r\n");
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
    assert!(refused.code != 0 && refused.stderr.contains("60 keys would be lost"), "{refused:?}");
    assert_filled(&node);

    RespClient::connect(&node.gateway).request(&["FLUSHALL"]);
    assert_eq!(apply(&changed, &["--yes"]).text(), "pin/bull:*:\npin/jobs:*:\n");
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
