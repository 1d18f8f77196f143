//! Compressed namespaces: the prediction, the reports, and a full cluster whose nodes load their keys again.

use dcache_harness::history::formed_of;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, Rng, binary, send, wait_until};
use std::ops::Range;
use std::path::Path;

fn value(number: u64) -> String {
    let (mut names, mut values) = (Rng(7), Rng(number + 1));
    (0..30).map(|_| format!("\"{:x}{:x}\":{},", names.next_u64(), names.next_u64(), values.next_u64() % 1000)).collect()
}

/// Returns the numbers of the keys that were stored.
fn write(client: &mut RespClient, numbers: Range<u64>) -> Vec<u64> {
    client.send(&numbers.clone().flat_map(|n| request(&["SET", &format!("page:{n}"), &value(n)])).collect::<Vec<_>>());
    let is_stored = |_: &u64| {
        let reply = String::from_utf8(client.reply()).unwrap();
        assert!(reply == "+OK\r\n" || reply.starts_with("-OOM"), "{reply}");
        reply.starts_with('+')
    };
    numbers.filter(is_stored).collect()
}

fn assert_intact(node: &Node, numbers: &[u64], step: &str) {
    let mut client = RespClient::connect(&node.gateway);
    for batch in numbers.chunks(200) {
        client.send(&batch.iter().flat_map(|n| request(&["GET", &format!("page:{n}")])).collect::<Vec<_>>());
        for number in batch {
            let reply = String::from_utf8(client.reply()).unwrap();
            assert_eq!(reply.lines().last(), Some(&*value(*number)), "page:{number} after {step}");
        }
    }
}

#[test]
fn advice_predicts_the_reported_ratio() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let stored = write(&mut RespClient::connect(&node.gateway), 0..5000);
    let advice = node.ok(&home, &["advise", "-o", "json"]).json();
    let command: Vec<&str> = advice["items"][0]["command"].as_str().unwrap().split(' ').skip(1).collect();
    assert_eq!(command, ["namespace", "set", "default", "--compress", "auto"]);
    node.ok(&home, &command);
    let ratio = wait_until("all values are compressed", || {
        let stats = &node.ok(&home, &["namespace", "show", "default", "-o", "json"]).json()["figures"]["compression"];
        stats["ratio"].as_f64().filter(|_| stats["compressedItems"] == 5000)
    });
    let predicted = advice["compression"][0]["ratio"].as_f64().unwrap();
    assert!(ratio > 4.0 && (predicted / ratio - 1.0).abs() < 0.15, "predicted {predicted}, got {ratio}");
    assert!(node.ok(&home, &["namespace", "show", "default"]).text().contains(&format!("auto, ratio {ratio:.2}")));
    assert!(node.get("/metrics").1.contains("dcache_compression_items{namespace=\"default\"} 5000"));
    let off = || node.ok(&home, &["namespace", "set", "default", "--compress", "off"]).stderr;
    assert_eq!([off(), off()].map(|stderr| stderr.contains("loses the keys that no longer fit")), [true, false]);
    assert_intact(&node, &stored, "turning compression off");
}

#[test]
#[cfg(feature = "volume")]
fn full_cluster_keeps_its_keys_when_nodes_reload() {
    let home = Home::busy();
    let nodes = (1..=3).map(|number| Node::start(&home, &format!("n{number}"), &[])).collect();
    let mut nodes = formed_of(&home, nodes, "replicas: 1\npartitions: 64\n");
    nodes[0].ok(
        &home,
        &["namespace", "set", "default", "--compress", "auto", "--eviction", "none", "--memory-max", "4MiB"],
    );
    let mut client = RespClient::connect(&nodes[0].gateway);
    let batches = (0..).map(|batch| write(&mut client, batch * 100..batch * 100 + 100));
    let stored: Vec<u64> = batches.take_while(|stored| !stored.is_empty()).flatten().collect();
    assert!(stored.len() * value(0).len() > 3 * (6 << 20), "only {} keys fit", stored.len());
    for node in &mut nodes {
        send("TERM", node.process.id());
        assert_eq!(node.process.wait(), 0);
        *node = node.again(&home, Path::new(binary()));
        node.wait_until_ready();
    }
    assert_intact(&nodes[0], &stored, "a rolling restart");

    let backups = home.path().join("backups");
    std::fs::create_dir(&backups).unwrap();
    nodes[0].ok(&home, &["snapshot", "create", "--to", backups.to_str().unwrap()]);
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["FLUSHALL"]), "+OK\r\n");
    let snapshot = std::fs::read_dir(backups).unwrap().next().unwrap().unwrap().path();
    nodes[0].ok(&home, &["snapshot", "restore", snapshot.to_str().unwrap(), "--yes"]);
    assert_intact(&nodes[0], &stored, "a restore");
}
