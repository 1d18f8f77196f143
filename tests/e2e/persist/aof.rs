//! `dcache import` with append-only files, in each of the layouts that Redis writes.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, run_with_input};

/// An RDB preamble with `balance`, `gone`, and a `session` that expired long ago.
const BASE: &[u8] = b"REDIS0009\xfe\x00\x00\x07balance\x03100\x00\x04gone\x01x\
    \xfc\x10\x27\0\0\0\0\0\0\x00\x07session\x03ada\xff\0\0\0\0\0\0\0\0";

fn commands(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect()
}

#[test]
fn commands_after_the_rdb_data_are_replayed() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let log = commands(&["SELECT 0", "INCRBY balance 5", "DEL gone", "PERSIST session", "SET new 1 EX 1000"]);
    let single = home.file("appendonly.aof", [BASE, &log].concat());
    std::fs::create_dir(home.path().join("dir")).unwrap();
    let base = home.file("dir/a.aof.2.base.rdb", BASE);
    home.file("dir/a.aof.2.incr.aof", &log);
    let mut expect_replayed = |path: &std::path::Path| {
        client.request(&["FLUSHALL"]);
        let report = node.ok(&home, &["import", path.to_str().unwrap(), "-o", "json"]).json();
        assert_eq!((&report["imported"]["string"], &report["commands"]), (&3.into(), &4.into()), "{path:?} {report}");
        let values = client.request(&["MGET", "balance", "gone", "session", "new"]);
        assert_eq!(values, "*4\r\n$3\r\n105\r\n$-1\r\n$3\r\nada\r\n$1\r\n1\r\n", "{path:?}");
        let ttl: u64 = client.request(&["TTL", "new"])[1..].trim().parse().unwrap();
        assert!((900..=1001).contains(&ttl), "{ttl}");
    };
    expect_replayed(&single);
    expect_replayed(&base);
    let manifest = "file a.aof.2.base.rdb seq 2 type b\nfile a.aof.2.incr.aof seq 2 type i\n";
    expect_replayed(&home.file("dir/a.aof.manifest", manifest));
    expect_replayed(&home.path().join("dir"));
}

#[test]
fn input_that_is_not_replayed_fails_the_import() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let log = commands(&["SET a 1", "FLUSHALL", "SET b 2"]);
    for (input, code, message) in [
        (log.clone(), 0, "imported 1 keys"),
        (log[..log.len() - 3].to_vec(), 9, "truncated"),
        ([&log[..], &commands(&["JSON.SET j $ 1"])].concat(), 9, "JSON.SET: unknown command"),
        ([BASE, &log].concat(), 9, "--format aof"),
        ([BASE, &[b'a'; 40]].concat(), 0, "imported 2 keys"),
        (b"\x1f\x8b\x08\0\0\0\0\0\0\x03".to_vec(), 2, "gzip -dc FILE | "),
    ] {
        let outcome = run_with_input(node.dcache(&home).args(["import", "-"]), &input);
        assert!(outcome.code == code && outcome.stderr.contains(message), "{message}: {outcome:?}");
    }
}
