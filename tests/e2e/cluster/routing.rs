//! Request routing: any gateway serves any key, the cluster port redirects, and slots become unavailable and return
//! with their node.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, key_of, sized, status, wait_until};
use dcache_protocol::slot_of;

/// Starts three nodes and forms a cluster.
fn three(home: &Home) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    form(home, &nodes, "");
    nodes
}

/// Forms a three-node cluster without replicas. If a node fails, its data is lost and its slots are unserved until it
/// returns.
fn three_without_replicas(home: &Home) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    form(home, &nodes, "replicas: 0\n");
    nodes
}

/// Forms a cluster from running nodes. `spec` holds additional lines for `cluster.yaml`.
fn form(home: &Home, nodes: &[Node], spec: &str) {
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let partitions = sized(16, 1024);
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: {partitions}\n{spec}nodes:\n{list}"));
    nodes[0].ok(home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
}

#[test]
fn any_gateway_serves_any_key_in_request_order() {
    let home = Home::new();
    let nodes = three(&home);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    // One pipeline requests several megabytes, mixing local and forwarded keys.
    let value = "x".repeat(30_000);
    for n in 0..200 {
        assert_eq!(clients[n % 3].request(&["SET", &format!("k{n}"), &format!("{n}:{value}")]), "+OK\r\n");
    }
    for client in &mut clients {
        let requests: Vec<u8> = (0..200).flat_map(|n| request(&["GET", &format!("k{n}")])).collect();
        client.send(&requests);
        for n in 0..200 {
            let expected = format!("{n}:{value}");
            assert_eq!(client.reply(), format!("${}\r\n{expected}\r\n", expected.len()).into_bytes(), "reply {n}");
        }
    }
    let [a, b, c] = &mut clients[..] else { panic!("three clients") };
    assert_eq!(a.request(&["DBSIZE"]), ":200\r\n");
    assert_eq!(b.request(&["MSET", "p", "1", "q", "2", "r", "3"]), "+OK\r\n");
    assert_eq!(c.request(&["MGET", "r", "nosuch", "q", "p"]), "*4\r\n$1\r\n3\r\n$-1\r\n$1\r\n2\r\n$1\r\n1\r\n");
    assert_eq!(a.request(&["DEL", "p", "q", "r", "nosuch"]), ":3\r\n");
    assert_eq!(b.request(&["FLUSHALL"]), "+OK\r\n");
    assert_eq!(c.request(&["DBSIZE"]), ":0\r\n");
}

#[test]
fn half_closed_client_gets_every_reply() {
    let home = Home::new();
    let nodes = three(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let requests: Vec<u8> = (0..1000).flat_map(|n| request(&["SET", &format!("k{n}"), "v"])).collect();
    client.send(&requests);
    client.stream().shutdown(std::net::Shutdown::Write).unwrap();
    for _ in 0..1000 {
        assert_eq!(client.reply(), b"+OK\r\n");
    }
}

#[test]
fn cluster_port_redirects_and_slot_maps_agree() {
    let home = Home::new();
    let nodes = three(&home);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.cluster)).collect();
    let slots: Vec<String> = clients.iter_mut().map(|address| address.request(&["CLUSTER", "SLOTS"])).collect();
    assert!(slots.iter().all(|reply| *reply == slots[0]), "identical bytes");
    let key = key_of(&status(&home, &nodes[0]), "n2", "key:");
    let slot = slot_of(key.as_bytes());
    assert_eq!(clients[0].request(&["SET", &key, "v"]), format!("-MOVED {slot} {}\r\n", nodes[1].cluster));
    assert_eq!(clients[1].request(&["SET", &key, "v"]), "+OK\r\n");
    assert!(
        clients[2].request(&["CLUSTER", "MEET", "127.0.0.1", "1"]).contains("dcache"),
        "the error names the CLI command to use"
    );
}

#[test]
fn lost_node_is_reported_and_regains_its_slots() {
    let home = Home::for_failover();
    let mut nodes = three_without_replicas(&home);
    let before = status(&home, &nodes[0]);
    let (here, there) = (key_of(&before, "n1", "key:"), key_of(&before, "n3", "key:"));
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["SET", &there, "v"]), "+OK\r\n");

    drop(nodes.pop());
    let lost = wait_until("the node is marked down", || {
        let outcome = nodes[0].run(&home, &["cluster", "status", "--check", "-o", "json"]);
        let committed = outcome.json()["nodes"].as_array().unwrap().iter().any(|node| node["state"] == "down");
        committed.then_some(outcome)
    });
    assert_eq!(lost.code, 8);
    let finding = &lost.json()["findings"][0];
    assert_eq!((finding["check"].as_str(), finding["node"].as_str()), (Some("NODE-01"), Some("n3")));
    assert!(!lost.json()["slotsUnserved"].as_array().unwrap().is_empty());
    assert_eq!(client.request(&["SET", &here, "v"]), "+OK\r\n", "the others are served");
    assert_eq!(
        client.request(&["GET", &there]),
        "-CLUSTERDOWN Hash slot not served: node n3 is down (start it, or give up the keys that only it has: dcache \
         cluster forget n3)\r\n"
    );

    // The node restarts on new ports. Only its data directory is the same.
    nodes.push(Node::start(&home, "n3", &[]));
    wait_until("its slots are served again", || (client.request(&["GET", &there]) == "$-1\r\n").then_some(()));
    assert_eq!(client.request(&["SET", &there, "w"]), "+OK\r\n");
    let after = wait_until("the cluster is healthy", || {
        let status = status(&home, &nodes[0]);
        (status["health"] == "healthy").then_some(status)
    });
    let address = after["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n3").unwrap();
    assert_eq!(address["addresses"]["gateway"].as_str(), Some(nodes[2].gateway.as_str()));
}

#[test]
fn new_node_joins_without_slots_and_forwards() {
    let home = Home::new();
    let nodes = three(&home);
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["SET", "a", "1"]), "+OK\r\n");
    let fourth = Node::start(&home, "n4", &["--join", &nodes[1].peers]);
    let mut client = RespClient::connect(&fourth.gateway);
    wait_until("the newcomer serves", || (client.request(&["GET", "a"]) == "$1\r\n1\r\n").then_some(()));
    let joined = wait_until("another node lists it as reachable", || {
        let status = status(&home, &nodes[2]);
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().find(|node| node["name"] == "n4" && node["reachable"] == true).cloned()
    });
    assert_eq!(joined["slots"], 0);
}
