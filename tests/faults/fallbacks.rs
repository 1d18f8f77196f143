//! Faults that make a node fall back on a time limit or a retry. Neither may give up data or hide it.

use crate::lab::{Lab, Path, cut_while, pass};
use crate::net::{Way, With};
use crate::proxy::Fault;
use dcache_harness::history::{formed_of, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::time::Duration;

/// The prefixes of the strong and the eventual namespace.
const PREFIXES: [&str; 2] = ["s:", "e:"];

const FROM_PEERS: [(With, Way); 2] = [(With::Peers, Way::In), (With::Peers, Way::Out)];

fn cluster(lab: &Lab, path: Path, replicas: usize) -> Vec<Node> {
    let nodes = (0..lab.nets.len()).map(|place| lab.start(place, path)).collect();
    let spec = format!(
        "partitions: 16
replicas: {replicas}
namespaces:
  - {{name: strong, match: {{prefix: 's:'}}, consistency: strong}}
  - {{name: eventual, match: {{prefix: 'e:'}}, consistency: eventual}}
"
    );
    formed_of(&lab.home, nodes, &spec)
}

/// Returns a strong and an eventual key whose primary is `node`.
fn keys_of(lab: &Lab, node: &Node) -> [String; 2] {
    let status = status(&lab.home, node);
    PREFIXES.map(|prefix| key_of(&status, &node.name, prefix))
}

fn request(node: &Node, args: &[&str]) -> String {
    RespClient::connect(&node.gateway).request(args)
}

#[test]
fn late_write_is_not_sent_twice() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, Path::Proxy, 1);
    let direction = (lab.nets[0].number, lab.nets[1].number);

    for key in keys_of(&lab, &nodes[1]) {
        let mut client = RespClient::connect(&nodes[0].gateway);
        wait_until("the link is open", || (client.request(&["SET", &key, "old"]) == "+OK\r\n").then_some(()));

        // A second attempt would use a new link, which is not delayed.
        lab.proxy.set(direction, Fault::LateRequests(Duration::from_secs(4)));
        client.send(&resp::request(&["SET", &key, "late"]));
        pass(Duration::from_millis(500), "the request has left");
        lab.proxy.heal();

        let reply = String::from_utf8(client.reply()).unwrap();
        assert!(reply.starts_with("-TIMEOUT"), "{key}: {reply}");
    }
}

#[test]
fn large_write_on_slow_link_keeps_its_replica() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, Path::Proxy, 1);
    for replica in [0, 2] {
        lab.proxy.set((lab.nets[1].number, lab.nets[replica].number), Fault::Slow(2 << 20));
    }

    // Each transfer outlasts the timeouts of a forwarded request and of a write's confirmation.
    let value = "x".repeat(12 << 20);
    let mut client = RespClient::connect(&nodes[0].gateway);
    client.be_patient_for(Duration::from_secs(60));
    for key in keys_of(&lab, &nodes[1]) {
        assert_eq!(client.request(&["SET", &key, &value]), "+OK\r\n", "{key}");
        assert_eq!(client.request(&["WAIT", "1", "30000"]), ":1\r\n", "{key}");
        assert_eq!(client.request(&["DEL", &key]), ":1\r\n", "{key}");
    }

    let events = nodes[0].ok(&lab.home, &["events"]);
    assert!(!events.text().contains("left the in-sync set"), "{}", events.text());
}

#[test]
fn large_value_is_forwarded_over_a_slow_link() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, Path::Direct, 0);
    let [key, _] = keys_of(&lab, &nodes[1]);
    for node in &nodes[..2] {
        lab.net(node).limit_rate("32mbit");
    }

    let value = "x".repeat(16 << 20);
    let mut client = RespClient::connect(&nodes[0].gateway);
    client.be_patient_for(Duration::from_secs(60));
    assert_eq!(client.request(&["SET", &key, &value]), "+OK\r\n");
    assert!(client.request(&["GET", &key]).len() > value.len());
}

#[test]
fn reads_end_behind_a_rejecting_firewall() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, Path::Direct, 1);
    let keys = keys_of(&lab, &nodes[2]);
    for key in &keys {
        assert_eq!(request(&nodes[2], &["SET", key, "old"]), "+OK\r\n");
    }

    lab.net(&nodes[2]).cut(With::Peers, Way::In);
    for other in &lab.nets[..2] {
        lab.net(&nodes[2]).reject_connections_to(other);
    }

    let invalidate = ["INVALIDATE", "PREFIX", PREFIXES[0], PREFIXES[1]];
    wait_until("the invalidation succeeds", || (request(&nodes[0], &invalidate) == "+OK\r\n").then_some(()));
    for key in keys.iter().rev() {
        let reply = request(&nodes[2], &["GET", key]);
        assert!(reply.starts_with("-CLUSTERDOWN"), "{key}: {reply}");
    }
}

#[test]
fn hidden_counters_survive_isolation_without_replicas() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, Path::Direct, 0);
    let keys = keys_of(&lab, &nodes[2]);
    for key in &keys {
        assert_eq!(request(&nodes[2], &["SET", key, "1000", "TAGS", "1", "t"]), "+OK\r\n");
    }

    cut_while(lab.net(&nodes[2]), &FROM_PEERS, || {
        std::thread::scope(|scope| {
            for key in &keys {
                let mut client = RespClient::connect(&nodes[2].gateway);
                scope.spawn(move || {
                    wait_until("the node refuses the key", || {
                        let reply = client.request(&["INCRBY", key, "0"]);
                        assert!(reply == ":1000\r\n" || reply.starts_with("-CLUSTERDOWN"), "{key}: {reply}");
                        reply.starts_with('-').then_some(())
                    });
                });
            }
        });
    });

    wait_until_healthy(&lab.home, &nodes[0]);
    for key in &keys {
        let read = || Some(request(&nodes[0], &["GET", key])).filter(|reply| !reply.starts_with('-'));
        assert_eq!(wait_until("a successful reply", read), "$4\r\n1000\r\n", "{key}");
    }
}
