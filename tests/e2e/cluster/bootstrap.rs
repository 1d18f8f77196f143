//! Nodes that are all waiting to join a cluster, as in a StatefulSet. Any of them accepts `cluster init` and rejects
//! other requests.

use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::net::TcpListener;

/// Starts two nodes whose `--join` address accepts connections but never responds.
fn waiting(home: &Home, args: &[&str]) -> ([Node; 2], TcpListener) {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let start = |name| Node::start(home, name, &[&["--join", &*address], args].concat());
    ([start("n1"), start("n2")], silent)
}

fn spec(home: &Home, nodes: &[Node]) -> String {
    let addresses: Vec<String> = nodes.iter().map(|node| format!("'{}'", node.peers)).collect();
    home.file("cluster.yaml", format!("name: c\nnodes: [{}]\n", addresses.join(", "))).to_string_lossy().into_owned()
}

#[test]
fn waiting_nodes_can_form_a_cluster() {
    let home = Home::new();
    let (nodes, _silent) = waiting(&home, &[]);
    let refused = nodes[0].run(&home, &["user", "set", "ana", "on"]);
    assert_ne!(refused.code, 0, "{refused:?}");
    nodes[0].ok(&home, &["cluster", "init", "-f", &spec(&home, &nodes), "--yes"]);
    let mut client = RespClient::connect(&nodes[1].gateway);
    wait_until("it serves", || (client.request(&["SET", "a", "1"]) == "+OK\r\n").then_some(()));
}

#[test]
#[cfg(feature = "slow")]
fn init_of_waiting_nodes_requires_their_password() {
    let home = Home::new();
    let password = home.file("password", "secret words\n");
    let password = password.to_string_lossy();
    let (nodes, _silent) = waiting(&home, &["--password-file", &password]);
    let spec = spec(&home, &nodes);
    let refused = nodes[0].run(&home, &["cluster", "init", "-f", &spec, "--yes"]);
    assert_ne!(refused.code, 0, "{refused:?}");
    let login = ["--user", "default", "--password-file", &password];
    nodes[0].ok(&home, &[&["cluster", "init", "-f", &spec, "--yes"][..], &login].concat());
    let mut client = RespClient::connect(&nodes[1].gateway);
    wait_until("it serves", || client.request(&["AUTH", "secret words"]).starts_with("+OK").then_some(()));
    assert_eq!(client.request(&["SET", "a", "1"]), "+OK\r\n");
}
