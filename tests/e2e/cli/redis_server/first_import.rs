//! The first start loads Redis's files as Redis would.

use super::{command, start};
use dcache_harness::resp::request;
use dcache_harness::*;

/// RDB data with strings, a set and a list in database 0, a string in database 1, and a `session` that has expired.
const BASE: &[u8] =
    b"REDIS0009\xfe\x00\x00\x05first\x01f\x00\x07balance\xc0\x64\x00\x04gone\x01x\xf8\x40\x64\x00\x04idle\x01i\
    \x02\x03set\x02\x01a\x01b\x01\x04list\x01\x01a\xfc\x10\x27\0\0\0\0\0\0\x00\x07session\x03ada\
    \xfe\x01\x00\x05other\x01o\x00\x05again\x01a\xff\0\0\0\0\0\0\0\0";

const APPEND_ONLY: [&str; 2] = ["--appendonly", "yes"];

fn commands(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| request(&line.split(' ').collect::<Vec<_>>())).collect()
}

/// Starts a server on `files`, and returns its replies to `lines` and its log.
fn loaded(files: &[(&str, &[u8])], args: &[&str], lines: &[&str]) -> (String, String) {
    let home = home_with(files);
    let (_server, mut client) = start(&home, args);

    let replies: String = lines.iter().map(|line| client.request(&line.split(' ').collect::<Vec<_>>())).collect();
    (replies.replace("\r\n", "|"), std::fs::read_to_string(home.path().join("redis.log")).unwrap())
}

/// Returns the log of a server that must fail to start on `files`.
fn refusal(files: &[(&str, &[u8])], args: &[&str]) -> String {
    let home = home_with(files);
    let outcome = run(command(&home, args).args(["--port", "0", "--unixsocket", "redis.sock"]));

    assert_eq!(outcome.code, 1, "{outcome:?}");
    outcome.stderr
}

fn home_with(files: &[(&str, &[u8])]) -> Home {
    let home = Home::new();
    std::fs::create_dir(home.path().join("appendonlydir")).unwrap();
    for (name, bytes) in files {
        home.file(name, bytes);
    }
    home
}

#[test]
fn dump_keeps_databases_and_idle_times() {
    let lines = ["DBSIZE", "GET balance", "SCARD set", "SELECT 1", "DBSIZE", "SELECT 0", "OBJECT IDLETIME idle"];
    let (replies, log) = loaded(&[("dump.rdb", BASE)], &[], &lines);

    assert!(replies.starts_with(":6|$3|100|:2|+OK|:2|+OK|:1") && log.contains(": 8 keys"), "{replies} {log}");
    assert!(
        refusal(&[("dump.rdb", b"REDIS0009\x00\x01a\x01a\x10\x01h\x03bad\xff\0\0\0\0\0\0\0\0")], &[])
            .contains("only 1 key")
    );
}

#[test]
fn commands_apply_to_the_keys_of_the_preamble() {
    let lines = ["MGET balance gone session idle", "SCARD copy", "LLEN list", "SELECT 1", "DBSIZE"];
    let changes = ["add balance 5", "DEL gone", "PERSIST session", "SUNIONSTORE copy set", "MOVE list 1"];
    let args = [&APPEND_ONLY[..], &["--rename-command", "INCRBY", "add"]].concat();

    for (log, expected) in [
        (&changes[..], "*4|$3|105|$-1|$3|ada|$1|i|:2|:0|+OK|:3|"),
        (&changes[1..], "*4|$3|100|$-1|$3|ada|$1|i|:2|:0|+OK|:3|"),
        (&["FLUSHDB", "SET gone 1"], "*4|$-1|$1|1|$-1|$-1|:0|:0|+OK|:2|"),
        (&["SORT list BY nosort GET * STORE list"], "*4|$3|100|$1|x|$-1|$1|i|:0|:1|+OK|:2|"),
    ] {
        let file = [BASE, &commands(log)].concat();
        assert_eq!(loaded(&[("appendonly.aof", &file)], &args, &lines).0, expected, "{log:?}");
    }
}

#[test]
fn truncated_end_follows_aof_load_truncated() {
    let whole = commands(&["SET a 100", "MULTI", "DECRBY a 30", "EXEC"]);
    let open = commands(&["MULTI", "DECRBY a 30"]);

    for end in [&b"*3\r\n$3\r\nSE"[..], &open] {
        let files = [("appendonly.aof", &[&whole[..], end].concat()[..])];
        let (replies, log) = loaded(&files, &APPEND_ONLY, &["GET a"]);
        assert_eq!(replies, "$2|70|");
        assert!(log.lines().any(|line| line.contains("WARN") && line.contains("truncated")), "{log}");

        assert!(refusal(&files, &["--appendonly", "yes", "--aof-load-truncated", "no"]).contains("truncated"));
    }

    assert_eq!(loaded(&[("appendonly.aof", b"")], &APPEND_ONLY, &["DBSIZE"]).0, ":0|");
}

#[test]
fn damage_before_the_end_stops_the_start() {
    let set = commands(&["SET a 1"]);
    let parts: [(&str, &[u8]); 3] = [
        ("appendonlydir/appendonly.aof.manifest", b"file 1 seq 1 type i\nfile 2 seq 2 type i\n"),
        ("appendonlydir/1", &set[..set.len() - 1]),
        ("appendonlydir/2", &set),
    ];
    assert!(refusal(&parts, &APPEND_ONLY).contains("only in the last file"));

    assert!(refusal(&[("appendonly.aof", &BASE[..30])], &APPEND_ONLY).contains("truncated"));
    assert!(refusal(&[("appendonly.aof", &commands(&["JSON.SET j $ 1"]))], &APPEND_ONLY).contains("BGREWRITEAOF"));
}

#[test]
#[cfg(feature = "slow")]
fn replay_does_not_take_the_memory_of_the_keys() {
    let log: Vec<u8> = (0..220).flat_map(|key| request(&["SETRANGE", &key.to_string(), "1000000", "x"])).collect();
    let args = ["--appendonly", "yes", "--maxmemory", "240mb"];

    assert_eq!(loaded(&[("appendonly.aof", &log)], &args, &["DBSIZE"]).0, ":220|");
}
