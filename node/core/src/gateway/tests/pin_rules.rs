//! Tests of pin rules, which keep each queue in one slot although cluster-aware clients compute other slots.

use super::*;
use dcache_protocol::{Slot, slot_of};

/// A script that reads a key which it does not declare.
const READ: &str = "EVAL \"return redis.call('GET', ARGV[1])\"";

/// Replaces the cluster's pin rules.
fn set_rules(cluster: &Cluster, patterns: &[&str]) {
    let mut metadata = (*cluster.nodes[0].view().metadata).clone();
    metadata.pin_rules = patterns.iter().map(ToString::to_string).collect();
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    cluster.publish(&metadata);
}

fn cluster_with_rule() -> Cluster {
    let cluster = Cluster::new(3);
    set_rules(&cluster, &["bull:*:"]);
    cluster.exchange_interests();
    cluster
}

fn owner_of(cluster: &Cluster, slot: Slot) -> usize {
    cluster.nodes.iter().position(|node| node.view().is_mine(slot)).expect("every slot has an owner")
}

/// Returns the node that stores `key`.
fn holder_of(cluster: &Cluster, key: &str) -> usize {
    owner_of(cluster, cluster.nodes[0].view().slot_in(0, key.as_bytes()))
}

/// Returns the key prefix of a queue on node `number`.
fn queue_on(cluster: &Cluster, number: usize) -> String {
    let mut prefixes = (0..).map(|queue| format!("bull:q{queue}:"));
    prefixes.find(|prefix| holder_of(cluster, prefix) == number).expect("queues spread over all nodes")
}

/// Appends a number to `prefix`, such that the key `is_wanted`.
fn find_key(prefix: &str, is_wanted: impl Fn(&str) -> bool) -> String {
    (0..).map(|number| format!("{prefix}{number}")).find(|key| is_wanted(key)).expect("the range is endless")
}

/// Returns a client of every gateway and cluster port.
fn clients_of_all_ports(cluster: &Cluster) -> impl Iterator<Item = Caller<'_>> {
    let kinds = [ListenerKind::Gateway, ListenerKind::Cluster];
    (0..3).flat_map(move |number| kinds.map(|kind| cluster.client(number, kind)))
}

#[test]
fn script_on_a_queue_needs_no_remote_call() {
    let cluster = cluster_with_rule();
    let script = "for job = 1, 20 do redis.call('SET', ARGV[1] .. job, 1) end return 1";

    for number in 0..3 {
        let queue = queue_on(&cluster, number);
        let before = cluster.carried.get();
        let reply = gateway(&cluster).call(&["EVAL", script, "1", &format!("{queue}wait"), &queue]);

        assert_eq!(reply, ":1\r\n");
        assert_eq!(cluster.carried.get() - before, usize::from(number != 0), "only the script is forwarded");
        assert_eq!(cluster.nodes[number].items(), 20);
    }
}

#[test]
fn queue_is_served_through_every_port() {
    let cluster = cluster_with_rule();
    let [a, b, list] = ["a", "b", "list"].map(|name| format!("bull:mail:{name}"));

    for mut client in clients_of_all_ports(&cluster) {
        assert_eq!(client.request(&format!("SET {a} 1\r\nRENAME {a} {b}\r\nMGET {a} {b}")), "+OK|+OK|*2|$-1|$1|1|");
        assert_eq!(client.request(&format!("{READ} 1 {a} {b}")), "$1|1|");

        let transaction = format!("WATCH {b}\r\nMULTI\r\nINCR {a}\r\nINCR {b}\r\nEXEC");
        assert_eq!(client.request(&transaction), "+OK|+OK|+QUEUED|+QUEUED|*2|:1|:2|");

        assert_eq!(client.request(&format!("BLMOVE {list} {list}:active LEFT LEFT 0")), "");
        gateway(&cluster).run(&format!("RPUSH {list} job"));
        cluster.exchange_interests();
        assert_eq!(client.received(), "$3|job|");

        assert_eq!(client.request(&format!("DEL {a} {b} {list}:active")), ":3|");
    }
}

#[test]
fn cluster_port_accepts_keys_of_one_hash_slot() {
    let cluster = cluster_with_rule();

    for (asked, holder) in [(0, 0), (0, 1)] {
        let is_asked = |key: &str| owner_of(&cluster, slot_of(key.as_bytes())) == asked;
        let pinned = find_key(&queue_on(&cluster, holder), is_asked);
        let plain = find_key("plain:", |key| slot_of(key.as_bytes()) == slot_of(pinned.as_bytes()));
        let mut client = cluster.client(asked, ListenerKind::Cluster);

        for [a, b] in [[&pinned, &plain], [&plain, &pinned]] {
            assert_eq!(client.request(&format!("MSET {a} 1 {b} 2\r\nMGET {a} {b}")), "+OK|*2|$1|1|$1|2|");

            let transaction = format!("WATCH {a} {b}\r\nMULTI\r\nINCR {a}\r\nINCR {b}\r\nEXEC");
            assert_eq!(client.request(&transaction), "+OK|+OK|+QUEUED|+QUEUED|*2|:2|:3|");

            let script = "#!lua\nreturn redis.call('GET', KEYS[1]) + redis.call('GET', KEYS[2])";
            assert_eq!(client.call(&["EVAL", script, "2", a, b]), ":5\r\n");
            assert_eq!(client.request(&format!("RENAME {a} {b}\r\nDEL {a} {b}")), "+OK|:1|");

            assert_eq!(client.request(&format!("BLPOP {a} {b} 0")), "");
            gateway(&cluster).run(&format!("RPUSH {b} job"));
            cluster.exchange_interests();
            assert_eq!(client.received(), format!("*2|${}|{b}|$3|job|", b.len()), "{a} {b}, held by {holder}");
            cluster.exchange_interests();
        }
        assert!(client.request(&format!("MGET {pinned} other")).starts_with("-CROSSSLOT"));
    }
}

#[test]
fn cluster_port_reports_the_slots_of_redis() {
    let cluster = cluster_with_rule();
    let key = find_key(&queue_on(&cluster, 1), |key| owner_of(&cluster, slot_of(key.as_bytes())) == 0);
    let mut client = cluster.client(0, ListenerKind::Cluster);

    assert_eq!(client.request(&format!("CLUSTER KEYSLOT {key}")), format!(":{}|", slot_of(key.as_bytes())));
    assert_eq!(client.request(&format!("SPUBLISH {key} message")), ":0|", "a channel is not pinned");

    let tagged = find_key("bull:{", |key| holder_of(&cluster, &format!("{key}}}:wait")) == 1);
    assert!(client.request(&format!("GET {tagged}}}:wait")).starts_with("-MOVED"));

    client.run(&format!("SET {key} 1"));
    let scan = |number| page_of(&cluster.client(number, ListenerKind::Cluster).run("SCAN 0 COUNT 100000")).1;
    assert_eq!([0, 1, 2].map(scan), [vec![], vec![key], vec![]]);
}

#[test]
fn undeclared_reads_of_scripts_are_tracked() {
    let cluster = cluster_with_rule();
    let script = format!("{READ} 1 bull:mail:wait bull:mail:1");

    for request in [script.clone(), format!("MULTI\r\n{script}\r\nEXEC")] {
        for mut reader in clients_of_all_ports(&cluster) {
            reader.run("HELLO 3\r\nCLIENT TRACKING ON");
            assert!(!reader.request(&request).contains('-'), "{request}");
            cluster.exchange_interests();

            gateway(&cluster).run("SET bull:mail:1 job");
            cluster.exchange_interests();
            assert!(reader.pushes().contains("bull:mail:1"), "{request}");
        }
    }
}

#[test]
fn tracked_key_is_invalidated_when_its_slot_moves() {
    let cluster = cluster_with_rule();
    let hashes_to_first_node = |key: &str| owner_of(&cluster, slot_of(key.as_bytes())) == 0;
    let [moving, staying] = [1, 0].map(|number| find_key(&queue_on(&cluster, number), hashes_to_first_node));

    let mut reader = gateway(&cluster);
    reader.run(&format!("HELLO 3\r\nCLIENT TRACKING ON\r\nGET {moving}\r\nGET {staying}"));

    let before = cluster.nodes[0].view().metadata.clone();
    let pin_rules = before.pin_rules.clone();
    cluster.publish(&dcache_cluster::metadata::Metadata { epoch: Epoch(before.epoch.0 + 1), pin_rules, ..moved(2) });
    let pushes = reader.pushes();
    assert!(pushes.contains(&moving) && !pushes.contains(&staying), "{pushes}");

    set_rules(&cluster, &[]);
    assert!(reader.pushes().contains(&staying), "removing the rule loses the key");
}

#[test]
fn parsed_request_follows_a_new_rule() {
    let cluster = Cluster::new(1);
    let mut client = gateway(&cluster);
    let request = b"SET bull:mail:1 job\r\n";

    client.session.read_early(&client.node, request);
    set_rules(&cluster, &["bull:*:"]);

    assert_eq!(client.send(request), b"+OK\r\n");
    assert_eq!(client.request("GET bull:mail:1"), "$3|job|");
}

#[test]
fn sort_finds_keys_whose_hash_tag_wins() {
    let cluster = cluster_with_rule();
    let queue = queue_on(&cluster, 0);
    let element = format!("{{{}}}", key_of(1, 3, 0));

    let mut client = gateway(&cluster);
    client.run(&format!("RPUSH {queue}wait {element}\r\nSET {queue}{element} job"));

    assert_eq!(client.request(&format!("SORT {queue}wait BY nosort GET {queue}*")), "*1|$3|job|");
}
