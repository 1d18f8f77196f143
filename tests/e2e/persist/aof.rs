//! `dcache import` with append-only files, in each of the layouts that Redis writes, and with gzipped files.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, run_with_input};

/// An RDB preamble with `balance`, `gone`, and a `session` that expired long ago.
const BASE: &[u8] = b"REDIS0009\xfe\x00\x00\x07balance\x03100\x00\x04gone\x01x\
    \xfc\x10\x27\0\0\0\0\0\0\x00\x07session\x03ada\xff\0\0\0\0\0\0\0\0";

fn commands(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect()
}

/// Compresses each half of `data` into its own gzip member.
fn gzip(data: &[u8]) -> Vec<u8> {
    let mut members = Vec::new();
    for half in data.chunks(data.len().div_ceil(2)) {
        std::io::copy(&mut flate2::read::GzEncoder::new(half, flate2::Compression::fast()), &mut members).unwrap();
    }
    members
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
    std::fs::create_dir(home.path().join("gz")).unwrap();
    home.file("gz/a.aof.2.incr.aof.gz", gzip(&log));
    let base = home.file("gz/a.aof.2.base.rdb.gz", gzip(BASE));
    expect_replayed(&base);
    expect_replayed(&home.file("gz/a.aof.manifest.gz", gzip(manifest.as_bytes())));
    expect_replayed(&base);
    expect_replayed(&home.path().join("gz"));
}

#[test]
fn input_that_is_not_replayed_fails_the_import() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let log = commands(&["SET a 1", "FLUSHALL", "SET b 2"]);
    for (input, code, message) in [
        (log.clone(), 0, "imported 1 key"),
        (log[..log.len() - 3].to_vec(), 9, "truncated"),
        ([&log[..], &commands(&["JSON.SET j $ 1"])].concat(), 9, "JSON.SET: unknown command"),
        ([&log[..], &commands(&["JSON.SET j $ 1"])].concat(), 9, "BGREWRITEAOF"),
        ([&log[..], &commands(&["MULTI", "SET c 3"])].concat(), 9, "imported 1 key"),
        (commands(&["SET a 1", "BLPOP list 0", "SET b 2"]), 9, "cannot replay BLPOP"),
        ([BASE, &log].concat(), 9, "--format aof"),
        ([BASE, &[b'a'; 40]].concat(), 0, "imported 2 keys"),
        (b"\x1f\x8b\x08\0\0\0\0\0\0\x03".to_vec(), 9, "the gzip data is truncated"),
        (b"\x28\xb5\x2f\xfd".to_vec(), 2, "zstd -dc FILE | "),
        (gzip(&[&[0; 257][..], b"ustar"].concat()), 2, "tar archive"),
        (commands(&["MSETEX 2 a 1 b 2 PXAT 4102444800000", "DELEX a", "SET c 1 IFNE 2"]), 0, "imported 2 keys"),
        (commands(&["XADD s ACKED MAXLEN = 1 LIMIT 9 1-0 f v", "XDELEX s IDS 1 1"]), 0, "imported 1 key"),
    ] {
        let outcome = run_with_input(node.dcache(&home).args(["import", "-"]), &input);
        assert!(outcome.code == code && outcome.stderr.contains(message), "{message}: {outcome:?}");
    }
}

#[test]
fn gzipped_input_is_imported_unless_damaged() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    // Longer than the part that is read to detect the format.
    let value = "v".repeat(0x2000);
    let rdb = [b"REDIS0009\x00\x01k\x60\x00", value.as_bytes(), b"\xff\0\0\0\0\0\0\0\0"].concat();
    let (csv, json) = (format!("key,value\nk,{value}\n"), format!(r#"{{"key":"k","value":"{value}"}}"#));
    for data in [rdb, request(&["SET", "k", &value]), csv.into(), json.into()] {
        let (intact, mut corrupt) = (gzip(&data), gzip(&data));
        corrupt[intact.len() - 6] ^= 1;
        for (input, codes, message, length) in [
            (&intact[..], [0, 0], "imported 1 key", ":8192\r\n"),
            (&intact[..intact.len() - 3], [2, 9], "gzip data is truncated", ":0\r\n"),
            (&corrupt[..], [2, 9], "gzip data is corrupt", ":0\r\n"),
        ] {
            client.request(&["FLUSHALL"]);
            let from_file = node.run(&home, &["import", home.file("input.gz", input).to_str().unwrap()]);
            assert_eq!(client.request(&["STRLEN", "k"]), length, "{from_file:?}");
            let piped = run_with_input(node.dcache(&home).args(["import", "-"]), input);
            for (outcome, code) in [from_file, piped].into_iter().zip(codes) {
                assert!(outcome.code == code && outcome.stderr.contains(message), "{message}: {outcome:?}");
            }
        }
    }
}

#[test]
fn pending_entries_keep_their_delivery_time() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);

    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let claim = format!("XCLAIM s g worker 0 1-1 TIME {} RETRYCOUNT 1 FORCE JUSTID", now.as_millis() - 7_200_000);
    let log = commands(&["XADD s 1-1 f v", "XGROUP CREATE s g 0", &claim, "RENAME s jobs"]);
    node.ok(&home, &["import", home.file("appendonly.aof", log).to_str().unwrap()]);

    let mut idle_hours = |args: &[&str], line: usize| {
        let reply = client.request(args);
        reply.lines().nth(line).unwrap()[1..].parse::<u64>().expect(&reply) / 3_600_000
    };
    assert_eq!(idle_hours(&["XPENDING", "jobs", "g", "-", "+", "1"], 6), 2);
    assert_eq!(idle_hours(&["XINFO", "CONSUMERS", "jobs", "g"], 11), 0);
}

#[cfg(feature = "volume")]
#[test]
fn keys_may_be_larger_than_their_file() {
    let home = Home::new();
    let lines: Vec<String> = (0..100).map(|day| format!("SETBIT day{day} 100000000 1")).collect();
    let file = home.file("appendonly.aof", commands(&lines.iter().map(String::as_str).collect::<Vec<_>>()));

    home.ok(&["import", file.to_str().unwrap(), "--dry-run", "--match", "day99"]);
}
