//! Unix sockets and the Sentinel port.

use super::pubsub::three;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::io::Write;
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
