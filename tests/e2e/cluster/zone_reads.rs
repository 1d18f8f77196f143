//! `--reads zone` on six nodes in three zones, each of which holds every partition.

#![allow(clippy::print_stdout)]

use dcache_harness::history::formed;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

const OK: &str = "+OK\r\n";
const VALUE: &str = "$1\r\nv\r\n";

fn key_count() -> usize {
    sized(40, 600)
}

/// Starts the cluster, and fills the namespaces `any` and `zone`. The first two nodes share a zone.
fn start(home: &Home) -> Vec<Node> {
    let zones = (1..).zip(["a", "a", "b", "b", "c", "c"]);
    let nodes =
        formed(home, zones.map(|(n, zone)| Node::start(home, &format!("n{n}"), &["--zone", zone])).collect(), 2);
    let mut client = RespClient::connect(&nodes[0].gateway);
    for mode in ["any", "zone"] {
        // The long bound keeps a busy machine from affecting the shares, and makes a missed write more likely.
        nodes[0].ok(home, &["namespace", "set", mode, "--prefix", mode, "--reads", mode, "--max-staleness", "30s"]);
        keys(mode).iter().for_each(|key| assert_eq!(client.request(&["SET", key, "v"]), OK));
    }
    assert_eq!(client.request(&["WAIT", "2", "0"]), ":2\r\n");
    wait_until_reads_stay(&nodes);
    nodes
}

fn keys(mode: &str) -> Vec<String> {
    (0..key_count()).map(|n| format!("{mode}:{n}")).collect()
}

/// Sums the samples whose lines satisfy `is_wanted`.
fn sum(nodes: &[Node], is_wanted: impl Fn(&str) -> bool) -> f64 {
    let text: String = nodes.iter().map(|node| node.get("/metrics").1).collect();
    text.lines()
        .filter(|line| is_wanted(line))
        .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

fn total(nodes: &[Node], prefix: &str) -> f64 {
    sum(nodes, |line| line.starts_with(prefix))
}

fn cross_zone_bytes(nodes: &[Node], kind: &str) -> f64 {
    sum(nodes, |line| {
        let labels: Vec<&str> = line.split('"').skip(1).step_by(2).collect();
        line.starts_with("dcache_zone_sent_bytes_total") && labels[0] != labels[1] && labels[2] == kind
    })
}

/// Runs `load` through each gateway. Returns the share of reads that left their zone, and the reply bytes that did.
fn measure(nodes: &[Node], load: impl Fn(&mut RespClient)) -> (f64, f64) {
    let counters = || {
        let reads = total(nodes, "dcache_hits_total") + total(nodes, "dcache_misses_total");
        [total(nodes, "dcache_cross_zone_reads_total"), reads, cross_zone_bytes(nodes, "reply")]
    };
    let before = counters();
    nodes.iter().for_each(|node| load(&mut RespClient::connect(&node.gateway)));
    let after = counters();
    ((after[0] - before[0]) / (after[1] - before[1]), after[2] - before[2])
}

fn pipeline(client: &mut RespClient, requests: &[Vec<&str>]) -> String {
    client.send(&requests.iter().flat_map(|args| request(args)).collect::<Vec<u8>>());
    requests.iter().map(|_| String::from_utf8(client.reply()).unwrap()).collect()
}

fn get_all(client: &mut RespClient) -> String {
    pipeline(client, &keys("zone").iter().map(|key| vec!["GET", key]).collect::<Vec<_>>())
}

fn wait_until_reads_stay(nodes: &[Node]) {
    wait_until("no read leaves its zone", || (measure(nodes, |client| drop(get_all(client))).0 == 0.0).then_some(()));
}

#[test]
#[cfg(feature = "volume")]
fn reads_stay_in_their_zone() {
    let home = Home::busy();
    let nodes = start(&home);
    let mixed = |mode| {
        measure(&nodes, |client| {
            for (n, key) in keys(mode).iter().enumerate() {
                assert_eq!(client.request(&["GET", key]), VALUE);
                // Only every hundredth key is written before its read, so the result does not depend on timing.
                if n % 10 == 0 {
                    let written = if n % 100 == 0 { n + 1 } else { n };
                    assert_eq!(client.request(&["SET", &format!("{mode}:{written}"), "v"]), OK);
                }
            }
        })
    };
    let pipelined = measure(&nodes, |client| assert_eq!(get_all(client), VALUE.repeat(key_count())));
    let mget = measure(&nodes, |client| {
        for keys in keys("zone").chunks(20) {
            let args: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
            assert_eq!(client.request(&args), format!("*20\r\n{}", VALUE.repeat(20)));
        }
    });
    let (zone, any) = (mixed("zone"), mixed("any"));
    println!("share and reply bytes: any {any:?}, zone {zone:?}, pipelined {pipelined:?}, MGET {mget:?}");
    assert!(any.0 > 0.3 && zone.0 < 0.02 && pipelined.0 < 0.02 && mget.0 < 0.02);
    assert!(zone.1 < any.1 / 3.0 && pipelined.1 < any.1 / 10.0 && mget.1 < any.1 / 10.0);
    assert!(cross_zone_bytes(&nodes, "request") > 0.0 && cross_zone_bytes(&nodes, "replication") > 0.0);
}

#[test]
fn zone_reads_see_own_writes_and_invalidations() {
    let home = Home::busy();
    let (nodes, keys) = (start(&home), keys("zone"));
    let [mut writer, mut pooled] = [(); 2].map(|()| RespClient::connect(&nodes[0].gateway));
    for key in &keys {
        let replies = pipeline(&mut writer, &[vec!["GET", key], vec!["SET", key, "w"], vec!["GET", key]]);
        assert_eq!(replies, format!("{VALUE}{OK}$1\r\nw\r\n"));
    }
    for (n, key) in (1000..sized(1080, 2000)).zip(keys.iter().cycle()) {
        assert_eq!(writer.request(&["SET", key, &n.to_string()]), OK);
        let reader = if n % 2 == 0 { &mut pooled } else { &mut writer };
        assert_eq!(reader.request(&["GET", key]), format!("$4\r\n{n}\r\n"));
    }
    let by_key = ["INVALIDATE", "KEY"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    for invalidation in [vec!["INVALIDATE", "TAG", "t"], vec!["INVALIDATE", "PREFIX", "zone:"], by_key] {
        keys.iter().for_each(|key| assert_eq!(writer.request(&["SET", key, "v", "TAGS", "1", "t"]), OK));
        wait_until_reads_stay(&nodes);
        assert!(!writer.request(&invalidation).starts_with('-'));
        for node in nodes.iter().rev() {
            assert_eq!(
                get_all(&mut RespClient::connect(&node.gateway)),
                "$-1\r\n".repeat(key_count()),
                "{}",
                invalidation[1]
            );
        }
    }
}

#[test]
#[cfg(feature = "volume")]
fn primary_serves_reads_when_zone_replica_fails() {
    let home = Home::busy();
    let nodes = start(&home);
    let placement = status(&home, &nodes[0]);
    let keys: Vec<String> =
        (0..60).map(|n| key_of(&placement, &nodes[2 + n % 4].name, &format!("zone:{n}:"))).collect();
    let mut client = RespClient::connect(&nodes[0].gateway);
    keys.iter().for_each(|key| assert_eq!(client.request(&["SET", key, "v"]), OK));
    let unanswered = || total(&nodes[..1], "dcache_zone_read_fallbacks_total{reason=\"no_reply\"}");
    let mut read_without_replica = |signal| {
        wait_until_reads_stay(&nodes[..1]);
        let before = unanswered();
        send(signal, nodes[1].process.id());
        wait_until("a read falls back to its primary", || {
            keys.iter().for_each(|key| assert_eq!(client.request(&["GET", key]), VALUE));
            (unanswered() > before).then_some(())
        });
    };
    read_without_replica("STOP");
    send("CONT", nodes[1].process.id());
    read_without_replica("KILL");
}
