//! Eviction of keys with a TTL only.

use super::pubsub::three;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

#[test]
#[cfg(feature = "volume")]
fn keys_without_ttl_survive_pressure_and_failover() {
    let home = Home::for_busy_failover();
    let mut nodes = three(&home, &["--memory", "16MiB"]);
    history::wait_until_healthy(&home, &nodes[0]);
    let (mut client, value) = (RespClient::connect(&nodes[0].gateway), "v".repeat(4000));
    assert_eq!(client.request(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]), "+OK\r\n");
    assert!(client.request(&["INFO", "memory"]).contains("maxmemory_policy:volatile-lru"));
    let kept: Vec<String> = (0..500).map(|number| format!("tags:{number}")).collect();
    kept.iter().for_each(|key| assert_eq!(client.request(&["SADD", key, "a"]), ":1\r\n"));
    assert_eq!(client.request(&["WAIT", "1", "0"]), ":1\r\n");
    for batch in 0..200 {
        (0..50).for_each(|index| client.send(&request(&["SETEX", &format!("{batch}:{index}"), "3600", &value])));
        (0..50).for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
    }
    assert!(!client.request(&["INFO", "stats"]).contains("evicted_keys:0\r"));
    history::wait_until_healthy(&home, &nodes[0]);
    drop(nodes.pop());
    let exists: Vec<&str> = ["EXISTS"].into_iter().chain(kept.iter().map(String::as_str)).collect();
    let count = wait_until("the failover", || Some(client.request(&exists)).filter(|reply| reply.starts_with(':')));
    assert_eq!(count, ":500\r\n");
}
