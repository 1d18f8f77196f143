//! Nodes whose address or identity changes: an address reused by another cluster, a whole cluster that moves, data
//! directories lost one at a time, and permanently lost voters.

use dcache_harness::history::{cluster, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::*;

const OK: &str = "+OK\r\n";

fn kill(node: Node) {
    send("KILL", node.process.id());
    drop(node);
}

#[test]
fn foreign_node_at_a_reused_address_is_ignored() {
    let (home, other) = (Home::for_failover(), Home::for_failover());
    let mut nodes = cluster(&home);
    let before = status(&home, &nodes[0]);
    let keys: Vec<String> = (0..50).map(|n| key_of(&before, "n3", &format!("s:{n}:"))).collect();
    let mut here = RespClient::connect(&nodes[0].gateway);
    assert_eq!(here.request(&["SET", &keys[0], "ours"]), OK);
    let lost = nodes.remove(2);
    let addresses = [&lost.gateway, &lost.cluster, &lost.control, &lost.peers].map(String::clone);
    kill(lost);
    let outsider = Node::start_at(&other, "alone", other.dcache(), addresses.each_ref().map(String::as_str), &[]);
    let mut there = RespClient::connect(&outsider.gateway);
    for key in &keys {
        assert_eq!(there.request(&["SET", key, "theirs"]), OK);
    }
    // This must hold immediately, even before the lost node is marked down.
    for key in &keys {
        let reply = here.request(&["GET", key]);
        assert!(!reply.contains("theirs"), "{reply}");
        here.request(&["SET", key, "written here"]);
    }
    here.request(&["FLUSHALL"]);
    for key in &keys {
        assert_eq!(there.request(&["GET", key]), "$6\r\ntheirs\r\n", "the other cluster's keys are untouched");
    }
    let seen = wait_until("the node is marked down", || {
        let status = status(&home, &nodes[0]);
        let lost = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n3").unwrap().clone();
        (lost["state"] == "down").then_some(lost)
    });
    assert_eq!(seen["reachable"], false);
}

#[test]
#[cfg(feature = "slow")]
fn cluster_reconnects_after_all_addresses_change() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    nodes.push(Node::start(&home, "n4", &["--join", &nodes[0].peers]));
    wait_until("it has joined", || (status(&home, &nodes[0])["nodes"].as_array().unwrap().len() == 4).then_some(()));
    wait_until_healthy(&home, &nodes[0]);
    let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
    // In round 0, every node's `--join` names only a non-voter. In round 1, it names all nodes, including the node
    // itself. The last node in the list starts first.
    for round in 0..2 {
        nodes.drain(..).for_each(kill);
        let addresses: Vec<String> = names.iter().map(|_| home.free_address()).collect();
        let output: Vec<&str> = match round {
            0 => vec!["--join", &addresses[3]],
            _ => addresses.iter().flat_map(|address| ["--join", address.as_str()]).collect(),
        };
        for place in (0..names.len()).rev() {
            let hosts = [home.host(), home.host(), home.host(), &addresses[place]];
            nodes.insert(0, Node::start_at(&home, &names[place], home.dcache(), hosts, &output));
        }
        nodes.iter().for_each(|node| wait_until_healthy(&home, node));
    }
}

#[test]
#[cfg(feature = "slow")]
fn losing_data_directories_in_turn_keeps_quorum() {
    let home = Home::new();
    let mut nodes = cluster(&home);
    for turn in [2, 1, 0] {
        let name = nodes[turn].name.clone();
        send("TERM", nodes[turn].process.id());
        assert_eq!(nodes[turn].process.wait(), 0, "{}", nodes[turn].log());
        let other = nodes[(turn + 1) % 3].peers.clone();
        std::fs::remove_dir_all(data_dir(&home, &name)).unwrap();
        nodes[turn] = Node::start(&home, &name, &["--join", &other]);
        wait_until("the check is green", || {
            (nodes[(turn + 1) % 3].run(&home, &["cluster", "status", "--check"]).code == 0).then_some(())
        });
    }
    let change = nodes[0].run(&home, &["namespace", "set", "changing", "--prefix", "changing:"]);
    assert_eq!(change.code, 0, "{change:?}");
}

/// Finds the default data directory of the node `name` under `home`.
fn data_dir(home: &Home, name: &str) -> std::path::PathBuf {
    let mut found = vec![home.path().to_path_buf()];
    while let Some(dir) = found.pop() {
        for entry in std::fs::read_dir(&dir).unwrap().flatten().filter(|entry| entry.path().is_dir()) {
            if entry.file_name() == name && entry.path().join("node.json").exists() {
                return entry.path();
            }
            found.push(entry.path());
        }
    }
    panic!("{name} has no data directory");
}

#[test]
fn recover_restores_service_after_permanent_quorum_loss() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let key = key_of(&status(&home, &nodes[0]), "n1", "s:");
    assert_eq!(client.request(&["SET", &key, "kept"]), OK);
    let early = nodes[0].run(&home, &["cluster", "recover", "--yes", "--confirm", "trio"]);
    assert_eq!(early.code, 7, "it has a quorum: {early:?}");
    nodes.drain(1..).for_each(kill);
    let recovered = wait_until("the other voters are known to be unreachable", || {
        let outcome = nodes[0].run(&home, &["cluster", "recover", "--yes", "--confirm", "trio"]);
        (outcome.code == 0).then_some(outcome)
    });
    assert!(recovered.stderr.contains("n2, n3"), "{recovered:?}");
    for lost in ["n2", "n3"] {
        wait_until("the node is marked down", || {
            let outcome = nodes[0].run(&home, &["cluster", "forget", lost, "--yes", "--force=last-replica"]);
            let confirmed = ["cluster", "forget", lost, "--yes", "--confirm", lost, "--force=last-replica"];
            (outcome.code == 0 || nodes[0].run(&home, &confirmed).code == 0).then_some(())
        });
    }
    wait_until("the survivor serves its keys", || (client.request(&["GET", &key]) == "$4\r\nkept\r\n").then_some(()));
    let newcomer = Node::start(&home, "n4", &["--join", &nodes[0].peers]);
    wait_until("the cluster grows again", || {
        let status = status(&home, &newcomer);
        (status["quorum"] == true && status["nodes"].as_array().unwrap().len() == 2).then_some(())
    });
}
