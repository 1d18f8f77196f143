//! Unix sockets and the Sentinel port.

use super::pubsub::three;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

#[test]
fn unix_sockets_serve_and_replace_only_stale_sockets() {
    let home = Home::new();
    let [redis, memcached] = ["r.sock", "m.sock"].map(|name| home.path().join(name).to_string_lossy().into_owned());
    let file = home.file("node.yaml", format!("socket: {redis}\nsocket-mode: 0660\n"));
    let args = ["-f", file.to_str().unwrap(), "--memcached-socket", &memcached];
    drop(Node::start(&home, "n1", &args));
    let _node = Node::start(&home, "n1", &args);
    let exchange = |path: &str, requests: &str| {
        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(requests.as_bytes()).unwrap();
        read_all(stream)
    };
    assert!(exchange(&redis, "SET a 1\r\nCLIENT INFO\r\nQUIT\r\n").contains(&format!(" addr={redis}:0 ")));
    assert_eq!(exchange(&memcached, "get a\r\nquit\r\n"), "VALUE a 0 1\r\n1\r\nEND\r\n");
    assert_eq!(std::fs::metadata(&redis).unwrap().permissions().mode() & 0o777, 0o660);
    for (path, why) in [(&*redis, "another process"), (args[1], "not a socket")] {
        let ports = ["--gateway=:0", "--listen=:0", "--control=:0", "--peers=:0"];
        let outcome = run(home.dcache().args(["node", "start", "--bind", home.host(), "--socket", path]).args(ports));
        assert!(outcome.stderr.contains(why) && std::fs::exists(path).unwrap(), "{}", outcome.stderr);
    }
}

fn sentinel_of(node: &Node) -> RespClient {
    RespClient::connect(node.log().split("  sentinel  ").nth(1).unwrap().split(' ').next().unwrap())
}

fn master(sentinel: &mut RespClient) -> Option<String> {
    let reply = sentinel.request(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "cache"]);
    Some(format!("{}:{}", reply.lines().nth(2)?, reply.lines().nth(4)?))
}

#[test]
fn sentinels_agree_and_announce_the_next_gateway() {
    for signal in ["TERM", "KILL"] {
        let home = Home::for_failover();
        let nodes = three(&home, &["--sentinel", &format!("{}:0", home.host())]);
        nodes[0].ok(&home, &["config", "set", "sentinel-names=mymaster,cache"]);
        let mut sentinels: Vec<RespClient> = nodes.iter().map(sentinel_of).collect();
        let old = wait_until("all Sentinels agree and know each other", || {
            let first = master(&mut sentinels[0])?;
            let agrees = |sentinel: &mut RespClient| {
                master(sentinel).as_ref() == Some(&first)
                    && sentinel.request(&["SENTINEL", "SENTINELS", "cache"]).starts_with("*2")
            };
            sentinels.iter_mut().all(agrees).then_some(first)
        });
        let victim = nodes.iter().position(|node| node.gateway == old).unwrap();
        let subscriber = &mut sentinels[(victim + 1) % 3];
        subscriber.request(&["SUBSCRIBE", "+switch-master"]);
        send(signal, nodes[victim].process.id());
        let message = String::from_utf8(subscriber.reply()).unwrap();
        let new = wait_until("another gateway", || master(&mut sentinels[(victim + 2) % 3]).filter(|new| *new != old));
        assert!(message.contains(&format!("mymaster {old} {new}").replace(':', " ")), "{message}");
    }
}

#[test]
fn sentinels_name_the_primary_of_one_partition() {
    let home = Home::for_failover();
    let args = ["--sentinel", &format!("{}:0", home.host())];
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(&home, &format!("n{n}"), &args)).collect();
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: 1\nreplicas: 2\nnodes:\n{list}"));
    nodes[0].ok(&home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);

    let primary = || {
        let is_served = |node: &&Node| RespClient::connect(&node.cluster).request(&["EXISTS", "k"]).starts_with(':');
        nodes.iter().find(is_served)
    };
    let is_named =
        |named: &Node| nodes.iter().all(|node| master(&mut sentinel_of(node)) == Some(named.gateway.clone()));
    nodes[0].ok(&home, &["config", "set", "sentinel-names=cache"]);

    let first = wait_until("the Sentinels name the primary", || primary().filter(|node| is_named(node)));
    let name = format!("n{}", nodes.iter().position(|node| node.gateway == first.gateway).unwrap() + 1);
    wait_until("the replicas are in sync", || {
        (nodes[0].ok(&home, &["cluster", "status", "-o", "json"]).json()["partitionsInSync"] == 1).then_some(())
    });
    nodes[0].ok(&home, &["cluster", "failover", &name, "--yes"]);

    wait_until("the Sentinels name its successor", || {
        primary().filter(|node| node.gateway != first.gateway && is_named(node))
    });
}

#[test]
fn sentinel_password_is_required_if_set() {
    let home = Home::new();
    let file = home.file("password", "secret\n");
    let node = Node::start(
        &home,
        "n1",
        &["--sentinel", &home.free_address(), "--sentinel-password-file", file.to_str().unwrap()],
    );
    let mut sentinel = sentinel_of(&node);
    assert!(sentinel.request(&["ROLE"]).starts_with("-NOAUTH"));
    assert!(sentinel.request(&["AUTH", "wrong"]).starts_with("-WRONGPASS"));
    assert_eq!(sentinel.request(&["AUTH", "secret"]), "+OK\r\n");
    assert!(sentinel.request(&["INFO"]).contains(&format!("name=mymaster,status=ok,address={},", node.gateway)));
}

#[test]
fn sentinel_port_records_failed_logins() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--sentinel", &home.free_address(), "--audit", "stderr"]);

    assert!(sentinel_of(&node).request(&["AUTH", "ana", "wrong"]).starts_with("-WRONGPASS"));

    assert!(RespClient::connect(&node.gateway).request(&["ACL", "LOG"]).contains("ana"));
    let is_event = |line: &str| ["login.failed", "sentinel", "ana"].iter().all(|part| line.contains(part));
    wait_until("the failure is audited", || node.log().lines().any(is_event).then_some(()));
}

#[test]
fn failed_login_is_audited_if_client_leaves() {
    let home = Home::new();
    let file = home.file("password", "secret\n");
    let node = Node::start(&home, "n1", &["--password-file", file.to_str().unwrap(), "--audit", "stderr"]);

    // The response to the first request shows that the node has read the second.
    let mut stream = TcpStream::connect(&node.control).unwrap();
    let requests = "GET /healthz HTTP/1.1\r\n\r\nGET /v1/users HTTP/1.1\r\nAuthorization: Basic YW5hOng=\r\n\r\n";
    stream.write_all(requests.as_bytes()).unwrap();
    stream.peek(&mut [0]).unwrap();
    drop(stream);

    wait_until("the failure is audited", || node.log().contains("login.failed").then_some(()));
}

#[test]
fn sentinel_port_shares_the_client_limit() {
    let home = Home::new();
    let file = home.file("redis.conf", format!("maxclients 2\nsave ''\ndir {:?}\n", home.path()));
    let node = Node::start(&home, "n1", &["--sentinel", &home.free_address(), "--redis-conf", file.to_str().unwrap()]);
    let connect_to_both = || [sentinel_of(&node), RespClient::connect(&node.gateway)];

    let mut admitted = connect_to_both();
    for client in &mut admitted {
        assert_eq!(client.request(&["PING"]), "+PONG\r\n");
    }

    for mut client in connect_to_both() {
        assert_eq!(client.reply(), b"-ERR max number of clients reached\r\n");
    }
}
