//! `dcache exec`, `get` on collections, and `--db`.

use dcache_harness::{Home, Node, Process, wait_until};
use serde_json::json;
use std::process::Stdio;

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn exec_prints_replies_and_maps_errors() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for (line, code, text) in [
        ("exec RPUSH l a -- -c", 0, "2\n"),
        ("exec LRANGE l 0 -1 --no-raw", 0, "1) \"a\"\n2) \"-c\"\n"),
        ("exec HSET h f v", 0, "1\n"),
        ("exec HGETALL h -o jsonpath={.reply.f}", 0, "v"),
        ("exec BLPOP none 0.01 --no-raw", 0, "(nil)\n"),
        ("exec BLPOP none 0 --timeout 3s", 5, ""),
        ("exec INCR l", 1, ""),
        ("exec DEL l --dry-run", 2, ""),
        ("exec MULTI", 2, ""),
        ("set k - --literal --db 3", 0, ""),
        ("get k", 3, ""),
        ("get k --db 3", 0, "-"),
        ("scan --db 3 -o name", 0, "k\n"),
        ("namespace create two --db 2", 0, ""),
        ("del k --db 3 -n two", 2, ""),
        ("exec DEL k --db 3", 0, "1\n"),
    ] {
        let outcome = node.run(&home, &words(line));
        assert_eq!((outcome.code, outcome.text()), (code, text), "{line}: {outcome:?}");
    }
}

#[test]
fn exec_confirms_changes_in_a_protected_context() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    home.ok(&["context", "add", "prod", &node.control, "--protected"]);
    home.ok(&words("exec SET k v --yes --confirm prod"));
    for line in ["exec FLUSHALL --yes", "exec del k", "exec EVAL return 0", "exec CONFIG SET timeout 1"] {
        assert!(home.run(&words(line)).stderr.contains("--confirm prod"), "{line}");
    }
    assert_eq!(home.ok(&words("exec GET k")).text(), "v\n");
    assert_eq!(home.ok(&words("exec CONFIG GET timeout")).text(), "timeout\n0\n");
}

#[test]
fn exec_streams_messages() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let path = home.file("messages", "");
    let stdout = Stdio::from(std::fs::File::create(&path).unwrap());
    let _subscriber =
        Process(node.dcache(&home).args(words("exec SUBSCRIBE news -o json")).stdout(stdout).spawn().unwrap());
    let has = |text: &str| std::fs::read_to_string(&path).unwrap().contains(text).then_some(());
    wait_until("the subscription is confirmed", || has("subscribe"));
    node.ok(&home, &words("exec PUBLISH news hello"));
    wait_until("the message is printed", || has(r#"["message","news","hello"]"#));
}

#[test]
fn get_reads_every_page_of_a_collection() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let script = "for i = 1, 2001 do redis.call('hset', 'hash', i, 'v') redis.call('sadd', 'set', i) \
                  redis.call('rpush', 'list', i) redis.call('zadd', 'zset', i, i) \
                  redis.call('xadd', 'stream', i, 'f', 'v') end";
    node.ok(&home, &["exec", "EVAL", script, "0"]);
    let sizes = node.ok(&home, &words("scan --with size -o jsonpath={.items[*].sizeBytes}"));
    assert_eq!(words(sizes.text()).len(), 5);
    assert!(!node.ok(&home, &words("exec INFO errorstats")).text().contains("WRONGTYPE"));
    for (kind, last) in [
        ("hash", json!("v")),
        ("set", json!("999")),
        ("list", json!("2001")),
        ("zset", json!(["2001", "2001"])),
        ("stream", json!(["2001-0", "f", "v"])),
    ] {
        assert_eq!(node.ok(&home, &["get", kind, "--no-headers"]).text().lines().count(), 2001, "{kind}");
        let entry = node.ok(&home, &["get", kind, "--touch", "1h", "-o", "json"]).json();
        assert_eq!((&entry["type"], entry.pointer("/value/2000")), (&json!(kind), Some(&last)));
        assert!(entry["ttlMs"].is_u64());
    }
}

#[test]
fn structured_output_escapes_unsafe_characters() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let value = "a\u{9b}b\u{202e}";

    for format in ["json", "ndjson", "yaml"] {
        let outcome = node.ok(&home, &["exec", "-o", format, "ECHO", value]);
        assert!(outcome.text().is_ascii() && outcome.text().contains(r"b\u202e"), "{:?}", outcome.text());
    }
}
