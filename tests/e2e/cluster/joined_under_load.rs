//! A node joins while large writes saturate the replication links. No node may stall.

use dcache_harness::history::formed;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, read_all, wait_until};
use std::io::Write;

/// The `node.json` of a node that has never been in a cluster.
const NODE_FILE: &str = r#"{"format":1,"id":"0000000000000001","cluster":null,"standalone":null,"known":{}}"#;

fn health(node: &Node) -> String {
    let mut stream = std::net::TcpStream::connect(&node.control).unwrap();
    write!(stream, "GET /healthz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
    read_all(stream)
}

/// The new node's id sorts first, so it shifts every entry in each node's list of peers.
#[test]
#[cfg(feature = "volume")]
fn join_under_large_writes_stalls_no_node() {
    const WRITERS: usize = 4;
    let home = Home::busy();
    let start = |number| Node::start(&home, &format!("n{number}"), &["--memory", "64MiB", "--workers", "2"]);
    let mut nodes = formed(&home, (1..=3).map(start).collect(), 1);
    let dir = home.path().join("first");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("node.json"), NODE_FILE).unwrap();
    let value = "v".repeat(10_000);
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (address, value) = (nodes[writer % 3].gateway.clone(), &value);
            scope.spawn(move || {
                let mut client = RespClient::connect(&address);
                for batch in 0..400 {
                    for number in 0..16 {
                        client.send(&request(&["SET", &format!("{writer}:{batch}:{number}"), value]));
                    }
                    (0..16).for_each(|_| drop(client.reply()));
                }
            });
        }
        let args = ["--data-dir", &dir.to_string_lossy(), "--memory", "64MiB", "--join", &nodes[0].peers];
        let joined = Node::start(&home, "n4", &args);
        wait_until("the node has joined", || {
            let status = nodes[1].run(&home, &["node", "show", "n4", "-o", "json"]);
            (status.code == 0).then_some(())
        });
        nodes.push(joined);
    });
    for node in &nodes {
        assert_eq!(RespClient::connect(&node.gateway).request(&["PING"]), "+PONG\r\n");
        assert!(health(node).starts_with("HTTP/1.1 200"), "{}: {}", node.name, health(node));
    }
}
