//! The settings that a cluster or a standalone node has after its upgrade.

use crate::{PREVIOUS, new_build, stop, unsupported, wait_until_whole};
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, run, wait_until};
use serde_json::Value;

/// Returns the consistency, eviction, scope and persistence of a namespace, once it has the current defaults.
fn settings(home: &Home, node: &Node, name: &str) -> String {
    let spec = wait_until("the defaults are adopted", || {
        let spec = node.ok(home, &["namespace", "show", name, "-o", "json"]).json()["spec"].take();
        spec["inherited"].is_array().then_some(spec)
    });

    let value = |field: &str| spec.get(field).and_then(Value::as_str).unwrap_or("unset");
    ["consistency", "eviction", "evict", "persist"].map(value).join(" ")
}

fn set_with_previous(home: &Home, node: &Node, args: &str) {
    let done = run(PREVIOUS.dcache(home).args(["namespace", "set", "--endpoint", &node.control]).args(args.split(' ')));
    assert_eq!(done.code, 0, "{done:?}");
}

#[test]
fn upgraded_cluster_gets_the_safe_defaults() {
    let home = Home::for_busy_failover();
    let mut nodes = PREVIOUS.cluster(&home);
    for args in [
        "jobs --prefix job: --eviction none --persist 15m",
        "mail --prefix job:mail: --default-ttl 1h",
        "pages --prefix page: --reads any --persist off",
        "full --prefix full: --memory-max 4MiB",
    ] {
        set_with_previous(&home, &nodes[0], args);
    }

    let mut client = RespClient::connect(&nodes[0].gateway);
    let value = "x".repeat(10_000);
    for number in 0..450 {
        assert_eq!(client.request(&["RPUSH", &format!("full:{number}"), &value]), ":1\r\n");
    }
    assert_eq!(client.request(&["SET", "greeting", "hello"]), "+OK\r\n");

    for index in 0..nodes.len() {
        stop(&mut nodes[index]);
        nodes[index] = nodes[index].again(&home, &new_build(&home));
        wait_until_whole(&home, &nodes);
    }

    for (name, expected) in [
        ("default", "strong auto cached stop"),
        ("jobs", "strong none cached 15m"),
        ("mail", "strong auto cached stop"),
        ("pages", "eventual auto cached off"),
        ("full", "strong auto all stop"),
    ] {
        assert_eq!(settings(&home, &nodes[1], name), expected, "{name}");
    }
    let advice = nodes[0].run(&home, &["doctor"]);
    assert!(advice.text().contains("namespace set full --evict cached"), "{advice:?}");

    nodes.iter_mut().for_each(stop);
    let nodes: Vec<Node> = nodes.iter().map(|node| node.again(&home, &new_build(&home))).collect();
    wait_until_whole(&home, &nodes);
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["GET", "greeting"]), "$5\r\nhello\r\n");
}

#[test]
fn upgraded_standalone_node_gets_the_safe_defaults() {
    let home = Home::new();
    let mut node = PREVIOUS.start(&home, "n1", &[]);
    set_with_previous(&home, &node, "default --eviction lfu");
    stop(&mut node);

    let mut node = node.again(&home, &new_build(&home));
    assert_eq!(settings(&home, &node, "default"), "strong lfu cached stop");
    stop(&mut node);

    let (code, error) = unsupported::failed_start(&home, &PREVIOUS.binary(), "n1", &[]);
    assert!(code != 0 && error.contains("node.json"), "{error}");
}
