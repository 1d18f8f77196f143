//! Eviction with default settings: cached values go, and data stays.

use super::pubsub::three;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

/// Requests that each create data at the key `$`.
const DATA: [&[&str]; 7] = [
    &["RPUSH", "$", "job"],
    &["HSET", "$", "field", "value"],
    &["XADD", "$", "*", "field", "value"],
    &["INCR", "$"],
    &["APPEND", "$", "text"],
    &["SETBIT", "$", "1", "1"],
    &["PFADD", "$", "visitor"],
];

/// Writes data to many partitions, and returns its keys.
fn write_data(client: &mut RespClient) -> Vec<String> {
    let keys: Vec<String> = (0..10 * DATA.len()).map(|number| format!("data:{number}")).collect();
    for (key, write) in keys.iter().zip(DATA.iter().cycle()) {
        let args: Vec<&str> = write.iter().map(|arg| if *arg == "$" { key } else { *arg }).collect();
        assert!(!client.request(&args).starts_with('-'), "{args:?}");
    }
    keys
}

/// Writes `mebibytes` of strings without a TTL, all of which must be accepted. They look like counters.
fn flood(client: &mut RespClient, prefix: &str, mebibytes: usize) {
    let value = "7".repeat(16 << 10);
    for batch in 0..mebibytes * 4 {
        for index in 0..16 {
            client.send(&request(&["SET", &format!("{prefix}:{batch}:{index}"), &value]));
        }
        for _ in 0..16 {
            assert_eq!(String::from_utf8_lossy(&client.reply()), "+OK\r\n");
        }
    }
}

fn assert_all_exist(client: &mut RespClient, keys: &[String]) {
    let exists: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let count = wait_until("all keys are served", || Some(client.request(&exists)).filter(|it| it.starts_with(':')));
    assert_eq!(count, format!(":{}\r\n", keys.len()));
}

#[test]
fn data_survives_pressure_before_and_after_failover() {
    let home = Home::for_busy_failover();
    let mut nodes = three(&home, &["--memory", "16MiB"]);
    history::wait_until_healthy(&home, &nodes[0]);

    let mut client = RespClient::connect(&nodes[0].gateway);
    let mut keys = write_data(&mut client);
    assert_eq!(client.request(&["SET", "bull:mail:1:lock", "token", "EX", "3600"]), "+OK\r\n");
    keys.push("bull:mail:1:lock".into());

    flood(&mut client, "before", 32);
    assert!(!client.request(&["INFO", "stats"]).contains("evicted_keys:0\r"));
    history::wait_until_healthy(&home, &nodes[0]);

    drop(nodes.pop());
    assert_all_exist(&mut client, &keys);
    wait_until("all partitions take writes", || {
        (0..200).all(|number| client.request(&["SET", &number.to_string(), "v"]) == "+OK\r\n").then_some(())
    });

    flood(&mut client, "after", 32);
    assert_all_exist(&mut client, &keys);
}

#[test]
fn imported_data_survives_pressure() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", "16MiB"]);
    let mut client = RespClient::connect(&node.gateway);
    let mut keys = write_data(&mut client);

    for format in ["rdb", "ndjson", "csv"] {
        let file = home.path().join(format!("keys.{format}"));
        node.ok(&home, &["export", &format!("--{format}"), file.to_str().unwrap()]);
        assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
        node.ok(&home, &["import", file.to_str().unwrap()]);
    }

    let aof = home.file("keys.aof", request(&["APPEND", "replayed", "text"]));
    node.ok(&home, &["import", aof.to_str().unwrap()]);
    keys.push("replayed".into());

    flood(&mut client, "page", 40);
    assert_all_exist(&mut client, &keys);
}

#[test]
fn large_transaction_displaces_no_data() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", "32MiB"]);
    let mut client = RespClient::connect(&node.gateway);
    let keys = write_data(&mut client);
    flood(&mut client, "page", 40);

    let value = "v".repeat(100_000);
    assert_eq!(client.request(&["MULTI"]), "+OK\r\n");
    for _ in 0..100 {
        assert_eq!(client.request(&["ECHO", &value]), "+QUEUED\r\n");
    }

    let mut other = RespClient::connect(&node.gateway);
    flood(&mut other, "more", 16);
    assert_all_exist(&mut other, &keys);
}

#[test]
fn node_full_of_data_names_the_setting() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", "16MiB"]);
    let mut client = RespClient::connect(&node.gateway);
    assert!(client.request(&["INFO", "memory"]).contains("maxmemory_policy:volatile-cached\r"));
    assert_eq!(client.request(&["CONFIG", "SET", "maxmemory-policy", "volatile-cached"]), "+OK\r\n");

    let job = "j".repeat(16 << 10);
    let mut replies = (0..2000).map(|_| client.request(&["RPUSH", "queue", &job])).enumerate();
    let (accepted, refusal) = replies.find(|(_, reply)| reply.starts_with('-')).expect("the node fills up");
    assert!(refusal.starts_with("-OOM command not allowed") && refusal.contains("--evict"), "{refusal}");
    assert_eq!(client.request(&["LLEN", "queue"]), format!(":{accepted}\r\n"));

    node.ok(&home, &["namespace", "set", "default", "--evict", "all", "--yes"]);
    flood(&mut client, "page", 4);
}
