//! A value of a third of a node's memory moves by `RENAME`, without evicting keys.

use dcache_harness::admin::Admin;
use dcache_harness::history::formed_of;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use dcache_protocol::slot_of;

const FIELDS: usize = 200;
const FIELD_BYTES: usize = 100_000;
const CACHED_KEYS: usize = 200;

fn fill(client: &mut RespClient, key: &str, letter: &str) {
    let value = letter.repeat(FIELD_BYTES);
    for field in 0..FIELDS {
        assert_eq!(client.request(&["HSET", key, &field.to_string(), &value]), ":1\r\n");
    }
}

#[test]
fn rebuilt_hash_replaces_the_old_one() {
    let home = Home::new();
    let start = |number| Node::start(&home, &format!("n{number}"), &["--memory", "64MiB"]);
    let nodes = formed_of(&home, (1..=3).map(start).collect(), "replicas: 1\npartitions: 64\n");
    let admin = Admin::of(&nodes);
    admin.wait_healthy();

    let mut client = RespClient::connect(&nodes[2].gateway);
    for key in 0..CACHED_KEYS {
        assert_eq!(client.request(&["SET", &format!("cached:{key}"), &"v".repeat(10_000)]), "+OK\r\n");
    }

    let status = status(&home, &nodes[0]);
    let target = key_of(&status, "n1", "catalog");
    let partition_of = |key: &str| slot_of(key.as_bytes()).number() / 256;
    let mut neighbours = (0..).map(|number| key_of(&status, "n1", &format!("near{number}:")));
    let near = neighbours.find(|key| partition_of(key) != partition_of(&target)).unwrap();
    fill(&mut client, &target, "a");

    for (source, letter) in [(key_of(&status, "n2", "far"), "b"), (near, "c")] {
        fill(&mut client, &source, letter);

        assert_eq!(client.request(&["RENAME", &source, &target]), "+OK\r\n");
        assert_eq!(client.request(&["HLEN", &target]), format!(":{FIELDS}\r\n"));
        assert!(client.request(&["HGET", &target, "7"]).contains(&letter.repeat(FIELD_BYTES)));
        assert_eq!(client.request(&["DBSIZE"]), format!(":{}\r\n", CACHED_KEYS + 1));
    }

    // The replica has the value too.
    admin.wait_healthy();
    nodes[2].ok(&home, &["cluster", "failover", "n1", "--yes"]);
    assert_eq!(client.request(&["HLEN", &target]), format!(":{FIELDS}\r\n"));
    assert!(client.request(&["HGET", &target, "7"]).contains(&"c".repeat(FIELD_BYTES)));
}

#[test]
fn node_with_source_and_target_evicts_nothing() {
    let home = Home::new();
    let start = |number| Node::start(&home, &format!("n{number}"), &["--memory", "64MiB"]);
    let nodes = formed_of(&home, (1..=2).map(start).collect(), "replicas: 1\npartitions: 64\n");
    Admin::of(&nodes).wait_healthy();

    let status = status(&home, &nodes[0]);
    let source = key_of(&status, "n1", "new");
    let value = "v".repeat(10_000);

    let mut client = RespClient::connect(&nodes[0].gateway);
    for field in 0..2600 {
        assert_eq!(client.request(&["HSET", &source, &field.to_string(), &value]), ":1\r\n");
    }
    for key in 0..500 {
        assert_eq!(client.request(&["SET", &format!("cached:{key}"), &value]), "+OK\r\n");
    }

    assert_eq!(client.request(&["RENAME", &source, &key_of(&status, "n2", "old")]), "+OK\r\n");
    assert_eq!(client.request(&["DBSIZE"]), ":501\r\n");
}
