//! Invalidations while one node is cut off from the others, or two nodes are cut off from each other.

use crate::lab::{Lab, Path, cut_while};
use crate::net::{Way, With};
use dcache_harness::history::wait_until_healthy;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::time::Instant;

/// Writes one strong and one eventual key that `node` serves, both tagged `t`, and returns them.
fn tagged_keys(lab: &Lab, node: &Node) -> [String; 2] {
    let status = status(&lab.home, node);
    ["s:", "e:"].map(|prefix| {
        let key = key_of(&status, &node.name, prefix);
        assert_eq!(RespClient::connect(&node.gateway).request(&["SET", &key, "old", "TAGS", "1", "t"]), "+OK\r\n");
        key
    })
}

fn invalidate(node: &Node, what: &str) {
    let (mut client, begun) = (RespClient::connect(&node.gateway), Instant::now());
    wait_until(what, || (client.request(&["INVALIDATE", "TAG", "t"]) == "+OK\r\n").then_some(()));
    println!("{what}: replied after {:?}", begun.elapsed());
}

fn get(node: &Node, key: &str) -> String {
    RespClient::connect(&node.gateway).request(&["GET", key])
}

#[test]
fn isolated_node_serves_no_invalidated_values() {
    let lab = Lab::new(3);
    let nodes = lab.cluster(Path::Direct, 1);
    let [strong, eventual] = tagged_keys(&lab, &nodes[2]);
    cut_while(lab.net(&nodes[2]), &[(With::Peers, Way::In), (With::Peers, Way::Out)], || {
        invalidate(&nodes[0], "an invalidation without one node");
        for key in [&eventual, &strong] {
            let refusal = get(&nodes[2], key);
            assert!(refusal.starts_with("-CLUSTERDOWN"), "{key}: {refusal}");
        }
    });
    wait_until_healthy(&lab.home, &nodes[0]);
    for (node, key) in nodes.iter().flat_map(|node| [(node, &strong), (node, &eventual)]) {
        let reply = wait_until("a successful reply", || Some(get(node, key)).filter(|reply| !reply.starts_with('-')));
        assert_eq!(reply, "$-1\r\n");
    }
}

#[test]
fn isolated_node_honours_prefix_and_key_invalidations() {
    let lab = Lab::new(3);
    let nodes = lab.cluster(Path::Direct, 1);
    let keys = ["page:", "named:"].map(|prefix| key_of(&status(&lab.home, &nodes[2]), &nodes[2].name, prefix));
    let mut client = RespClient::connect(&nodes[2].gateway);
    keys.iter().for_each(|key| assert_eq!(client.request(&["SET", key, "old"]), "+OK\r\n"));
    wait_until("the replicas have both keys", || (client.request(&["WAIT", "1", "1000"]) == ":1\r\n").then_some(()));
    cut_while(lab.net(&nodes[2]), &[(With::Peers, Way::In), (With::Peers, Way::Out)], || {
        let reply = client.request(&["INVALIDATE", "KEY", &keys[1]]);
        assert!(reply.starts_with('-'), "no replica has the deletion: {reply}");
        let mut majority = RespClient::connect(&nodes[0].gateway);
        for request in [["INVALIDATE", "PREFIX", "page:"], ["INVALIDATE", "KEY", &keys[1]]] {
            wait_until("the invalidation succeeds", || (majority.request(&request) == "+OK\r\n").then_some(()));
        }
        keys.iter().for_each(|key| assert!(get(&nodes[2], key).starts_with("-CLUSTERDOWN"), "{key}"));
    });
    wait_until_healthy(&lab.home, &nodes[0]);
    keys.iter().for_each(|key| assert_eq!(get(&nodes[0], key), "$-1\r\n"));
}

#[test]
fn invalidation_is_routed_around_a_cut_link() {
    let lab = Lab::new(3);
    let nodes = lab.cluster(Path::Direct, 1);
    let [_, eventual] = tagged_keys(&lab, &nodes[2]);
    invalidate(&nodes[1], "an invalidation with all links");
    tagged_keys(&lab, &nodes[2]);
    lab.net(&nodes[1]).cut_from(lab.net(&nodes[2]));
    invalidate(&nodes[1], "an invalidation without one link");
    assert_eq!(get(&nodes[2], &eventual), "$-1\r\n");
}
