//! Joining a cluster that has peer TLS. A join token admits a limited number of nodes. A rejected node reports the
//! reason and writes nothing to disk.

use dcache_harness::history::formed_of;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, Outcome, send, status, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

/// Starts a one-node cluster that accepts only encrypted peer connections.
fn secured(home: &Home, name: &str) -> Node {
    formed_of(home, vec![Node::start(home, name, &[])], "partitions: 32\nreplicas: 0\n").remove(0)
}

fn token(home: &Home, node: &Node, name: &str, args: &[&str]) -> PathBuf {
    let made = node.ok(home, &[&["cluster", "token", "create"], args].concat());
    assert!(made.text().starts_with("dcj1-"), "{made:?}");
    home.file(name, made.stdout)
}

/// Starts a node that is expected to be rejected, and asserts that it did not create its data directory.
fn refused(home: &Home, address: &str, token: &Path) -> Outcome {
    let dir = home.path().join("refused");
    let (token, dir_text) = (token.to_string_lossy(), dir.to_string_lossy());
    let addresses = ["--gateway", "--listen", "--control", "--peers"].map(|address| [address, "127.0.0.1:0"]).concat();
    let args =
        ["node", "start", "--name", "refused", "--join", address, "--token-file", &token, "--data-dir", &dir_text];
    let outcome = home.run(&[&args[..], &addresses].concat());
    assert!(!dir.exists(), "{outcome:?}");
    outcome
}

#[test]
fn join_token_admits_only_its_number_of_uses() {
    let home = Home::new();
    let node = Node::start(&home, "alone", &[]);
    let early = node.run(&home, &["cluster", "token", "create"]);
    assert!(early.code == 7 && early.stderr.contains("not in a cluster"), "{early:?}");

    let first = secured(&home, "n1");
    let good = token(&home, &first, "good", &["--uses", "2"]);
    let listed = || first.ok(&home, &["cluster", "token", "list", "--columns", "used", "--no-headers"]);
    assert_eq!(listed().text(), "0/2\n");
    let secret = home.path().join("other.secret");
    let credentials = ["--token-file", good.to_str().unwrap(), "--cluster-secret-file", secret.to_str().unwrap()];
    let flags = [&["--join", &first.peers], &credentials[..]].concat();
    let mut nodes: Vec<Node> = ["n2", "n3"].map(|name| Node::start(&home, name, &flags)).into();
    wait_until("both are members", || {
        let output = status(&home, &first);
        let up = output["nodes"].as_array().unwrap().iter().filter(|node| node["reachable"] == true).count();
        (up == 3).then_some(())
    });
    // Retry, because `cluster add` fails while a node is briefly unreachable.
    wait_until("they are added", || (first.run(&home, &["cluster", "add", "--yes"]).code == 0).then_some(()));
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["SET", "a", "1"]), "+OK\r\n");
    assert_eq!(RespClient::connect(&first.gateway).request(&["GET", "a"]), "$1\r\n1\r\n");

    assert_eq!(listed().text(), "");
    let outcome = refused(&home, &first.peers, &good);
    assert!(outcome.code == 6 && outcome.stderr.contains("the join token has no uses left"), "{outcome:?}");
    let guessed = std::fs::read_to_string(&good).unwrap().trim_end()[..70].to_string() + &"0".repeat(32);
    let outcome = refused(&home, &first.peers, &home.file("guessed", guessed));
    assert!(outcome.code == 6 && outcome.stderr.contains("unknown join token"), "{outcome:?}");
    wait_until("the rejection is audited", || {
        let log = std::fs::read_to_string(home.path().join("data/dcache/n1/audit.log")).ok()?;
        log.contains("invalid join token").then_some(())
    });

    let late = token(&home, &first, "late", &["--for", "1ms"]);
    let outcome = refused(&home, &first.peers, &late);
    assert!(outcome.code == 6 && outcome.stderr.contains("the join token has expired"), "{outcome:?}");
    let other = Home::new();
    let other = token(&other, &secured(&other, "m1"), "other", &[]);
    let text = std::fs::read_to_string(other).unwrap();
    let outcome = refused(&home, &first.peers, &home.file("other", &text));
    assert!(outcome.code == 6 && outcome.stderr.contains("does not match the cluster at"), "{outcome:?}");
    let outcome = refused(&home, &first.peers, &home.file("cut", &text[..40]));
    assert!(outcome.code == 2 && outcome.stderr.contains("truncated"), "{outcome:?}");

    // A member can restart without its token.
    std::fs::remove_file(good).unwrap();
    send("TERM", nodes[0].process.id());
    assert_eq!(nodes[0].process.wait(), 0);
    nodes[0] = nodes[0].again(&home, Path::new(dcache_harness::binary()));
    wait_until("all three serve", || {
        let output = status(&home, &nodes[0]);
        let nodes = output["nodes"].as_array().unwrap();
        (nodes.len() == 3 && nodes.iter().all(|node| node["reachable"] == true && node["restarted"] == false))
            .then_some(())
    });
    nodes[0].wait_until_ready();
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["SET", "a", "2"]), "+OK\r\n");

    // The peer port requires a credential, so it may listen on all interfaces without `--insecure`.
    let check = |name: &str, args: &[&str]| {
        let address = ["node", "start", "--check", "--name", name, "--peers", "0.0.0.0:0", "--announce", "localhost"];
        home.run(&[&address, args].concat()).code
    };
    assert_eq!((check("n1", &[]), check("fresh", &["--join", "localhost:7402"])), (0, 0));

    // A removed node's certificate is no longer accepted, although it has not expired.
    first.ok(&home, &["cluster", "remove", "n3", "--drain", "--yes", "--confirm", "n3"]);
    assert_ne!(nodes[1].process.wait(), 137, "the removed node exits on its own");
    assert_eq!(status(&home, &first)["nodes"].as_array().unwrap().len(), 2);
}

#[test]
fn silent_peer_connections_do_not_block_joins() {
    let home = Home::new();
    let first = secured(&home, "n1");
    // Every second connection starts a TLS handshake and then stalls.
    let mut silent: Vec<TcpStream> = (0..700)
        .map(|number| {
            let mut stream = TcpStream::connect(&first.peers).unwrap();
            if number % 2 == 0 {
                stream.write_all(&[0x16]).unwrap();
            }
            stream
        })
        .collect();
    let good = token(&home, &first, "good", &[]);
    let second = Node::start(&home, "n2", &["--join", &first.peers, "--token-file", &good.to_string_lossy()]);
    wait_until("it is a member", || {
        let output = status(&home, &second);
        let up = output["nodes"].as_array()?.iter().filter(|node| node["reachable"] == true).count();
        (up == 2).then_some(())
    });
    // The oldest connection was closed to make space. A reset also counts as closed.
    let end = silent[0].read(&mut [0]);
    assert!(matches!(end, Ok(0)) || end.is_err(), "{end:?}");
}
