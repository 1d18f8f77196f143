//! Restarts and crashes with the default mode, `stop`.

use super::*;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

const VALUE: &str = "of-a-client";

/// Returns a client of a node that serves all partitions.
fn client_of(node: &Node) -> RespClient {
    node.wait_until_ready();
    RespClient::connect(&node.gateway)
}

fn restart_all(home: &Home, nodes: &mut [Node]) {
    nodes.iter_mut().for_each(stop);
    start_all(home, nodes);
    nodes.iter().for_each(Node::wait_until_ready);
}

fn crash_all(home: &Home, nodes: &mut [Node]) {
    kill(nodes);
    start_all(home, nodes);
    nodes.iter().for_each(Node::wait_until_ready);
}

fn cluster(home: &Home, nodes: usize, replicas: u8) -> Vec<Node> {
    let nodes = (1..=nodes).map(|number| Node::start(home, &format!("n{number}"), &[])).collect();
    formed_of(home, nodes, &format!("partitions: 64\nreplicas: {replicas}\n"))
}

/// Changes saved keys in each way that a request can run, kills all nodes, and checks that no old value returns.
fn check_first_writes(home: &Home, nodes: &mut [Node]) {
    let changed: Vec<String> = (0..11).map(|number| format!("k:{number}")).collect();
    fill(&nodes[0].gateway, "k:", VALUE);
    restart_all(home, nodes);

    crash_all(home, nodes);
    assert_eq!(served(&nodes[0].gateway, "k:"), key_count(), "no write has outdated the files");

    let straight = "redis.call('set', KEYS[1], 'new') return redis.call('set', KEYS[2], 'new')";
    let computed = "for n = 8, 9 do redis.call('del', 'k:' .. n) end return 1";
    let mut client = client_of(&nodes[0]);
    for (request, expected) in [
        (&["SET", "k:0", "new"][..], "+OK\r\n"),
        (&["DEL", "k:1"], ":1\r\n"),
        (&["MSET", "k:2", "new", "k:3", "new"], "+OK\r\n"),
        (&["MULTI"], "+OK\r\n"),
        (&["DEL", "k:4"], "+QUEUED\r\n"),
        (&["DEL", "k:5"], "+QUEUED\r\n"),
        (&["EXEC"], "*2\r\n:1\r\n:1\r\n"),
        (&["EVAL", straight, "2", "k:6", "k:7"], "+OK\r\n"),
        (&["EVAL", computed, "0"], ":1\r\n"),
        (&["RENAME", "k:10", "renamed"], "+OK\r\n"),
    ] {
        assert_eq!(client.request(request), expected, "{request:?}");
    }

    crash_all(home, nodes);
    let mut client = client_of(&nodes[0]);
    for key in &changed {
        assert_eq!(client.request(&["GET", key]), "$-1\r\n", "{key}");
    }

    let left = served(&nodes[0].gateway, "k:");
    assert!(left > key_count() / 2, "only {left} keys of the other partitions are left");
    assert!(files(home, "n1").iter().all(|file| !file.iter().any(|part| part == "kept")));
}

#[test]
fn files_of_a_node_are_valid_until_a_write() {
    let home = Home::new();
    check_first_writes(&home, &mut [Node::start(&home, "n1", &[])]);
}

#[test]
fn files_of_a_cluster_are_valid_until_a_write() {
    let home = Home::for_failover();
    check_first_writes(&home, &mut cluster(&home, 3, 1));
}

#[test]
fn memcached_write_outdates_its_file() {
    let home = Home::new();
    let start = || Node::start(&home, "n1", &["--memcached", "127.0.0.1:0"]);
    let mut node = start();
    assert_eq!(client_of(&node).request(&["MSET", "deleted", VALUE, "other", VALUE]), "+OK\r\n");
    stop(&mut node);

    let mut node = start();
    node.wait_until_ready();
    let log = node.log();
    let address = log.rsplit("memcached").find_map(|rest| rest.split_whitespace().next()?.parse::<SocketAddr>().ok());
    let mut stream = TcpStream::connect(address.unwrap()).unwrap();

    let mut reply = [0; 9];
    stream.write_all(b"delete deleted\r\n").unwrap();
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"DELETED\r\n");

    kill(std::slice::from_mut(&mut node));
    let node = start();
    let mut client = client_of(&node);
    assert_eq!(["deleted", "other"].map(|key| client.request(&["EXISTS", key])), [":0\r\n", ":1\r\n"]);
}

#[test]
fn saves_of_other_namespaces_keep_the_keys() {
    let home = Home::new();
    let mut nodes = [Node::start(&home, "n1", &[])];
    fill(&nodes[0].gateway, "{k}:", VALUE);
    restart_all(&home, &mut nodes);

    let read = || listed_files(&home, "n1").pop();
    let before = Some(read().expect("the keys are saved"));
    nodes[0].ok(&home, &["namespace", "set", "other", "--prefix", "other:", "--persist", "1s"]);
    wait_until("the file is rewritten", || read().filter(|file| Some(file) != before.as_ref()));

    crash_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "{k}:"), key_count());
}

#[test]
fn moves_keep_the_saved_keys() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 2, 0);
    fill(&nodes[0].gateway, "k:", VALUE);
    restart_all(&home, &mut nodes);

    nodes[0].ok(&home, &["cluster", "drain", "n2", "--yes"]);
    crash_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "k:"), key_count());
}

#[test]
fn awaited_node_is_named_and_can_be_given_up() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 3, 1);
    fill(&nodes[0].gateway, "k:", VALUE);

    // The last two nodes have the only complete copies of the partitions that they shared with the first.
    stop(&mut nodes[0]);
    fill(&nodes[1].gateway, "k:", "newer");
    nodes[1..].iter_mut().for_each(stop);
    start_all(&home, &mut nodes[..2]);

    let advice = "dcache cluster forget n3";
    wait_until("the status names the node", || {
        let status = nodes[0].run(&home, &["cluster", "status", "-o", "json"]).json();
        let finding = status["findings"].as_array()?.iter().find(|finding| finding["check"] == "COPY-01")?.to_string();
        (finding.contains("waiting for n3") && finding.contains(advice)).then_some(())
    });

    let mut client = RespClient::connect(&nodes[0].gateway);
    wait_until("an error names the node", || {
        (0..64).any(|number| client.request(&["GET", &format!("k:{number}")]).contains(advice)).then_some(())
    });

    nodes[0].ok(&home, &["cluster", "forget", "n3", "--force=last-replica", "--confirm", "n3", "--yes"]);
    let left = served(&nodes[0].gateway, "k:");
    assert!((1..key_count()).contains(&left), "{left}");

    for number in 0..key_count() {
        assert!(!client.request(&["GET", &format!("k:{number}")]).contains(VALUE), "k:{number} is old");
    }
}

#[test]
fn failing_disk_refuses_no_flush_or_invalidation() {
    let home = Home::new();
    let mut nodes = [Node::start(&home, "n1", &[])];
    fill(&nodes[0].gateway, "{k}:", VALUE);
    restart_all(&home, &mut nodes);

    // After this write, a crash would load none of the saved keys.
    let mut client = client_of(&nodes[0]);
    assert_eq!(client.request(&["SET", "{k}:", "1"]), "+OK\r\n");
    let obstacle = dcache_harness::store::obstruct_commits(files(&home, "n1")[0].parent().unwrap());

    let is_accepted = |client: &mut RespClient| client.request(&["FLUSHALL"]) == "+OK\r\n";
    wait_until("the flush is accepted", || is_accepted(&mut client).then_some(()));
    wait_until("the disk is ignored", || (client.request(&["INVALIDATE", "TAG", "t"]) == "+OK\r\n").then_some(()));

    kill(&mut nodes);
    std::fs::remove_dir(&obstacle).unwrap();
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "{k}:"), 0);
}

#[test]
fn defaults_raise_no_finding_about_persistence() {
    let home = Home::for_failover();
    let alone = Node::start(&home, "alone", &[]);
    let nodes = cluster(&home, 1, 0);

    for node in [&alone, &nodes[0]] {
        node.ok(&home, &["namespace", "set", "pages", "--prefix", "page:", "--replicas", "0"]);

        let report = String::from_utf8(node.run(&home, &["doctor"]).stdout).unwrap();
        assert!(["NS-0", "DATA-0", "DISK-02"].iter().all(|check| !report.contains(check)), "{report}");
    }
}
