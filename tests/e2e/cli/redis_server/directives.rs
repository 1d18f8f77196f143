//! Directives and arguments that packages and deployment tools rely on.

use super::{command, setting, start};
use dcache_harness::tls::{About, Authority, Pair};
use dcache_harness::*;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

#[test]
fn version_line_matches_the_replaced_program() {
    let home = Home::new();
    for (program, start) in [("redis-server", "Redis server v=7."), ("valkey-server", "Valkey server v=7.")] {
        let line = run(command(&home, &["--version"]).arg0(program)).text().to_owned();
        assert!(line.starts_with(start) && line.contains(" dcache="), "{line}");
    }
}

#[test]
fn renamed_commands_do_not_affect_the_import() {
    let home = Home::new();
    home.file("dump.rdb", super::dump(0));
    home.file("redis.conf", "rename-command SET \"\"\nrename-command RESTORE \"\"\nrename-command CONFIG hidden\n");
    let (_server, mut client) = start(&home, &["redis.conf"]);

    assert!(client.request(&["SET", "key", "new"]).starts_with("-ERR unknown command"));
    assert_eq!(client.request(&["GET", "key"]), "$3\r\nold\r\n");

    let settings = client.request(&["hidden", "GET", "*"]);
    let log = std::fs::read_to_string(home.path().join("redis.log")).unwrap();
    assert!(settings.contains("maxmemory") && !settings.contains("hidden") && !log.contains("hidden"));
}

#[test]
fn raised_maxmemory_can_be_used() {
    let home = Home::new();
    let (_server, mut client) = start(&home, &["--save", "", "--maxmemory", "4mb", "--hz", "20"]);
    let mut written = 0;
    let mut fill = |client: &mut resp::RespClient| {
        while written < 120 && client.request(&["SETRANGE", &written.to_string(), "1000000", "x"]).starts_with(':') {
            written += 1;
        }
        written
    };
    assert!(fill(&mut client) < 5);

    assert_eq!(client.request(&["CONFIG", "SET", "maxmemory", "80mb"]), "+OK\r\n");
    assert_eq!([setting(&mut client, "maxmemory"), setting(&mut client, "hz")], ["83886080", "20"]);
    assert!((60..85).contains(&fill(&mut client)));

    assert_eq!(client.request(&["CONFIG", "SET", "maxmemory", "0"]), "+OK\r\n");
    assert_eq!((setting(&mut client, "maxmemory"), fill(&mut client)), ("0".into(), 120));
}

#[test]
fn socket_mode_follows_the_umask_by_default() {
    let home = Home::new();
    let mode = |name: &str| std::fs::metadata(home.path().join(name)).unwrap().permissions().mode() & 0o777;
    let _reference = std::os::unix::net::UnixListener::bind(home.path().join("reference.sock")).unwrap();

    for (permissions, expected) in [("0", mode("reference.sock")), ("660", 0o660)] {
        let _server = start(&home, &["--save", "", "--unixsocket", "redis.sock", "--unixsocketperm", permissions]);
        assert_eq!(mode("redis.sock"), expected);
    }
}

#[test]
fn tls_follows_the_ca_directory_and_protocols() {
    let home = Home::new();
    let trusted = Authority::new(&home, "trusted");
    let unlisted = Authority::new(&home, "unlisted");
    std::fs::copy(&trusted.file, home.path().join("9d66eef0.0")).unwrap();

    let node = trusted.sign_node(&home, "node");
    let port = home.free_port().to_string();
    let files = format!("tls-cert-file {}\ntls-key-file {}\n", node.cert.display(), node.key.display());
    home.file("redis.conf", files + "tls-ca-cert-dir .\ntls-protocols TLSv1.3\nsave \"\"\n");
    let _server = start(&home, &["redis.conf", "--tls-port", &port]);

    let address = format!("{}:{port}", home.host());
    let is_served = |client: &Pair| {
        let mut stream = tls::connect(&address, &trusted.client(Some(client)));
        stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut [0; 7])).is_ok()
    };
    let client = trusted.sign(&home, "client", &[], About::default());
    assert!(is_served(&client));
    assert!(!is_served(&unlisted.sign(&home, "stranger", &[], About::default())));

    let mut old = tls::connect(&address, &trusted.tls12_client(Some(&client)));
    assert!(old.write_all(b"PING\r\n").and_then(|()| old.read_exact(&mut [0; 7])).is_err());
}
