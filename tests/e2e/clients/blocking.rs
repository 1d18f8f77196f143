//! Blocking commands on real connections, through the gateway and cluster ports and for keys on any node.
//!
//! Covers clients that are served, disconnect or are killed, and failures of the node that has the key.

use crate::clients::pubsub::wire::RawClient;
use dcache_harness::history::{cluster, formed, wait_until_healthy};
use dcache_harness::partitions;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::tls::{self, Authority};
use dcache_harness::{Home, Node, key_of, send, status, wait_until};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

fn trio(home: &Home) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &["--workers", "2"])).collect();
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: {}\nnodes:\n{list}", partitions()));
    nodes[0].ok(home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    nodes
}

fn popped(key: &str, item: &str) -> String {
    format!("*2|${}|{key}|${}|{item}|", key.len(), item.len())
}

/// Returns a field of `INFO clients` for this node only.
fn field(node: &Node, name: &str) -> String {
    let mut client = RawClient::to(&node.cluster);
    client.send("INFO clients|");
    let info = client.reply();
    let line = info.split('|').find(|line| line.starts_with(&format!("{name}:"))).unwrap().to_string();
    line.split_once(':').unwrap().1.to_string()
}

fn until_waiting(node: &Node, count: usize) {
    wait_until("the expected number of clients is blocked", || {
        (field(node, "blocked_clients") == count.to_string()).then_some(())
    });
}

fn until_keys(node: &Node, count: usize) {
    wait_until("the expected number of keys has blocked clients", || {
        (field(node, "total_blocking_keys") == count.to_string()).then_some(())
    });
}

#[test]
fn clients_block_through_any_node_on_any_key() {
    let home = Home::new();
    let nodes = trio(&home);
    let status = status(&home, &nodes[0]);
    for (owner, name) in ["n1", "n2", "n3"].iter().enumerate() {
        let key = key_of(&status, name, "queue");
        for (at, node) in nodes.iter().enumerate() {
            let mut client = RawClient::to(&node.gateway);
            client.send(&format!("BLPOP {key} 0|PING|BRPOP {key} 30|"));
            until_waiting(node, 1);
            let mut pusher = RawClient::to(&nodes[(at + 1) % 3].gateway);
            pusher.request(&format!("RPUSH {key} a"), ":1|");
            client.expect(&(popped(&key, "a") + "+PONG|"), "the blocked command and the next one are served");
            until_waiting(node, 1);
            pusher.request(&format!("RPUSH {key} b"), ":1|");
            client.expect(&popped(&key, "b"), "once more");
            let began = Instant::now();
            client.request(&format!("BZPOPMIN {key} 0.2"), "*-1|");
            assert!(began.elapsed() >= Duration::from_millis(200), "{:?}", began.elapsed());
            until_keys(&nodes[owner], 0);
        }
        let mut direct = RawClient::to(&nodes[owner].cluster);
        direct.send(&format!("BLMOVE {key} {{{key}}}t LEFT RIGHT 0|"));
        until_waiting(&nodes[owner], 1);
        RawClient::to(&nodes[owner].cluster).request(&format!("RPUSH {key} c"), ":1|");
        direct.expect("$1|c|", "on the cluster port");
    }
    // Block on keys of several nodes, as a consumer of several queues does.
    let keys = ["n3", "n1", "n2"].map(|name| key_of(&status, name, "several"));
    let mut client = RawClient::to(&nodes[0].gateway);
    for key in &keys {
        client.send(&format!("BRPOP {} 0|", keys.join(" ")));
        until_waiting(&nodes[0], 1);
        RawClient::to(&nodes[1].gateway).request(&format!("LPUSH {key} x"), ":1|");
        client.expect(&popped(key, "x"), "the first key with an item is served");
    }
    client.request(&format!("BRPOP {} 0.1", keys.join(" ")), "*-1|");
}

#[test]
fn paused_write_of_a_disconnected_client_is_dropped() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut operator = RespClient::connect(&node.gateway);
    assert_eq!(operator.request(&["CLIENT", "PAUSE", "600000", "WRITE"]), "+OK\r\n");

    let mut gone = RespClient::connect(&node.gateway);
    gone.send(b"SET never 1\r\n");
    gone.stream().shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(gone.rest().unwrap(), b"");

    assert_eq!(operator.request(&["CLIENT", "UNPAUSE"]), "+OK\r\n");
    assert_eq!(operator.request(&["EXISTS", "never"]), ":0\r\n");
}

#[test]
fn disconnected_client_pops_nothing() {
    let home = Home::new();
    let nodes = trio(&home);
    let status = status(&home, &nodes[0]);
    let key = key_of(&status, "n2", "queue");
    for node in &nodes {
        let mut gone = RawClient::to(&node.gateway);
        gone.send(&format!("BLPOP {key} 0|SET never 1|"));
        let mut killed = RawClient::to(&node.gateway);
        killed.send("CLIENT ID|");
        let id = killed.integer();
        killed.send(&format!("BLPOP {key} 0|"));
        until_waiting(node, 2);
        until_keys(&nodes[1], 1);
        drop(gone);
        until_waiting(node, 1);
        RawClient::to(&node.gateway).request(&format!("CLIENT KILL ID {id}"), ":1|");
        until_waiting(node, 0);
        assert_eq!(killed.rest(), "");
        until_keys(&nodes[1], 0);
        let mut pusher = RawClient::to(&nodes[0].gateway);
        pusher.request(&format!("RPUSH {key} a"), ":1|");
        pusher.request(&format!("LPOP {key}"), "$1|a|");
        pusher.request("EXISTS never", ":0|");
        let mut client = RawClient::to(&node.gateway);
        client.send("CLIENT ID|");
        let id = client.integer();
        client.send(&format!("BLPOP {key} 0|"));
        until_waiting(node, 1);
        RawClient::to(&node.gateway).request(&format!("CLIENT UNBLOCK {id} ERROR"), ":1|");
        client.expect("-UNBLOCKED client unblocked via CLIENT UNBLOCK|", "unblocked");
    }
}

#[test]
fn each_item_goes_to_exactly_one_client() {
    const CLIENTS: usize = 60;
    let home = Home::new();
    let nodes = trio(&home);
    let key = key_of(&status(&home, &nodes[0]), "n3", "queue");
    let mut clients: Vec<RawClient> = (0..CLIENTS).map(|n| RawClient::to(&nodes[n % 3].gateway)).collect();
    clients.iter_mut().for_each(|client| client.send(&format!("BLPOP {key} 0|")));
    nodes.iter().for_each(|node| until_waiting(node, CLIENTS / 3));
    let mut pushers: Vec<RawClient> = nodes.iter().map(|node| RawClient::to(&node.gateway)).collect();
    for n in (0..CLIENTS).step_by(4) {
        let items: String = (n..n + 4).map(|item| format!(" {item:02}")).collect();
        pushers[n % 3].send(&format!("RPUSH {key}{items}|"));
        pushers[n % 3].integer();
    }
    let head = format!("*2|${}|{key}|$2|", key.len());
    let received = |client: &mut RawClient| {
        client.expect(&head, "served");
        client.line()
    };
    let mut items: Vec<String> = clients.iter_mut().map(received).collect();
    items.sort();
    let expected: Vec<String> = (0..CLIENTS).map(|item| format!("{item:02}")).collect();
    assert_eq!(items, expected, "each once");
    until_keys(&nodes[2], 0);
}

#[test]
fn shutdown_closes_local_waiters_while_remote_ones_resume() {
    let home = Home::new();
    let mut nodes = trio(&home);
    let key = key_of(&status(&home, &nodes[0]), "n2", "queue");
    let mut here = RawClient::to(&nodes[1].gateway);
    here.send(&format!("BLPOP {key} 0|"));
    let mut elsewhere = RawClient::to(&nodes[0].gateway);
    elsewhere.send(&format!("BLPOP {key} 0|"));
    until_waiting(&nodes[1], 1);
    until_waiting(&nodes[0], 1);
    send("TERM", nodes[1].process.id());
    assert_eq!(here.rest(), "", "the connection closes without a reply");
    assert_eq!(nodes[1].process.wait(), 0);
    // The cluster has no replicas, so the key is unavailable until the node restarts. The remote client stays blocked.
    nodes[1] = Node::start(&home, "n2", &["--workers", "2"]);
    let mut pusher = RawClient::to(&nodes[2].gateway);
    wait_until("its keys can be written again", || {
        pusher.send(&format!("RPUSH {key} a|"));
        (pusher.line() == ":1").then_some(())
    });
    elsewhere.expect(&popped(&key, "a"), "served by the next process");
}

#[test]
#[cfg(feature = "slow")]
fn clients_stay_blocked_across_failover() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    for (turn, prefix) in ["e:", "s:"].iter().enumerate() {
        let status = status(&home, &nodes[0]);
        let victim = nodes[turn + 1].name.clone();
        let [one, other, never] = ["a", "b", "c"].map(|name| key_of(&status, &victim, &format!("{prefix}{name}")));
        let mut clients = [0, 2 - turn].map(|at| RawClient::to(&nodes[at].gateway));
        clients[0].send(&format!("BRPOP {one} 0|"));
        until_waiting(&nodes[0], 1);
        clients[1].send(&format!("BRPOP {never} {other} 0|"));
        until_waiting(&nodes[2 - turn], 1);
        send("KILL", nodes[turn + 1].process.id());
        let mut pusher = RawClient::to(&nodes[0].gateway);
        let mut push = |key: &str| {
            wait_until("a replica has been promoted", || {
                pusher.send(&format!("LPUSH {key} x|"));
                pusher.line().starts_with(':').then_some(())
            });
        };
        push(&one);
        clients[0].expect(&popped(&one, "x"), "served by the new primary");
        push(&other);
        clients[1].expect(&popped(&other, "x"), "served by the new primary");
        nodes[turn + 1] = Node::start(&home, &victim, &[]);
        wait_until_healthy(&home, &nodes[0]);
    }
}

#[test]
fn switchover_keeps_gateway_waiters_and_redirects_cluster_clients() {
    let home = Home::new();
    let nodes = cluster(&home);
    let key = key_of(&status(&home, &nodes[0]), "n2", "s:");
    let mut plain = [&nodes[0], &nodes[1], &nodes[2]].map(|node| RawClient::to(&node.gateway));
    for (client, node) in plain.iter_mut().zip(&nodes) {
        client.send(&format!("BLPOP {key} 0|"));
        until_waiting(node, 1);
    }
    let mut direct = RawClient::to(&nodes[1].cluster);
    direct.send(&format!("BLPOP {key} 0|"));
    until_waiting(&nodes[1], 2);
    nodes[0].ok(&home, &["cluster", "failover", "n2", "--yes", "--timeout", "60s"]);
    let moved = direct.line();
    assert!(moved.starts_with("-MOVED "), "{moved}");
    let mut pusher = RawClient::to(&nodes[0].gateway);
    for item in ["a", "b", "c"] {
        pusher.request(&format!("RPUSH {key} {item}"), ":1|");
        wait_until("a client has popped the item", || {
            pusher.send(&format!("LLEN {key}|"));
            (pusher.integer() == 0).then_some(())
        });
    }
    let mut received = plain.map(|mut client| {
        client.expect(&format!("*2|${}|{key}|$1|", key.len()), "each client gets an item");
        client.line()
    });
    received.sort();
    assert_eq!(received, ["a", "b", "c"]);
}

#[test]
fn client_that_left_behind_much_input_takes_nothing() {
    let home = Home::busy();
    let authority = Authority::new(&home, "ca");
    let socket = home.path().join("n1.sock");
    let tls_flags = authority.sign_node(&home, "node").flags();
    let mut flags = vec!["--socket", socket.to_str().unwrap()];
    flags.extend(tls_flags.iter().map(String::as_str));

    let nodes = formed(&home, vec![Node::start(&home, "n1", &flags), Node::start(&home, "n2", &[])], 0);
    let status = status(&home, &nodes[0]);
    let gateway = &nodes[0].gateway;
    let mut producer = RespClient::connect(gateway);

    // The last size exceeds the input that a node buffers, so the node closes the connection itself.
    for (transport, mib) in [("tcp", 8), ("tls", 2), ("unix", 2), ("tcp", 40)] {
        let behind = request(&["SET", "result", &"x".repeat(mib << 20)]);
        for (owner, name) in nodes.iter().zip(["n1", "n2"]) {
            let key = key_of(&status, name, "queue");
            let mut leaving: Box<dyn Write + Send> = match transport {
                "tcp" => Box::new(TcpStream::connect(gateway).unwrap()),
                "tls" => Box::new(tls::connect(gateway, &authority.client(None))),
                _ => Box::new(UnixStream::connect(&socket).unwrap()),
            };
            leaving.write_all(&request(&["BLPOP", &key, "0"])).unwrap();
            leaving.flush().unwrap();
            until_keys(owner, 1);

            let behind = behind.clone();
            std::thread::spawn(move || leaving.write_all(&behind));
            until_keys(owner, 0);

            assert_eq!(producer.request(&["RPUSH", &key, "job"]), ":1\r\n");
            assert_eq!(producer.request(&["LPOP", &key]), "$3\r\njob\r\n", "{transport}, {name}");
        }
    }
}
