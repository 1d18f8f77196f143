//! `rename-command` also covers memcached clients and the control API.

use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

#[test]
fn renamed_commands_are_refused_on_every_port() {
    let home = Home::new();
    let conf = home.file("redis.conf", "rename-command FLUSHALL ''\nrename-command DEL x\nrename-command CONFIG y\n");
    let (dir, memcached) = (home.path().join("n1"), home.free_address());
    let flags =
        ["--redis-conf", conf.to_str().unwrap(), "--data-dir", dir.to_str().unwrap(), "--memcached", &memcached];
    let node = Node::start(&home, "n1", &flags);
    node.wait_until_ready();

    let mut stream = BufReader::new(TcpStream::connect(&memcached).unwrap());
    for (request, expected) in [
        ("set a 0 0 1\r\n1", "STORED"),
        ("flush_all", "CLIENT_ERROR rename-command has disabled FLUSHALL"),
        ("delete a", "CLIENT_ERROR rename-command has disabled DEL"),
        ("md a", "CLIENT_ERROR rename-command has disabled DEL"),
        ("cache_memlimit 1", "CLIENT_ERROR rename-command has disabled CONFIG"),
    ] {
        write!(stream.get_mut(), "{request}\r\n").unwrap();
        let mut reply = String::new();
        stream.read_line(&mut reply).unwrap();
        assert_eq!(reply.trim_end(), expected);
    }

    let change = ["config", "set", "timeout", "5m"];
    let refused = node.run(&home, &change);
    assert!(refused.code == 6 && refused.stderr.contains("equivalent of CONFIG"), "{refused:?}");
    assert_eq!(RespClient::connect(&node.gateway).request(&["GET", "a"]), "$1\r\n1\r\n");

    let token = dir.join("admin.token");
    node.ok(&home, &[&change[..], &["--token-file", token.to_str().unwrap()]].concat());
}
