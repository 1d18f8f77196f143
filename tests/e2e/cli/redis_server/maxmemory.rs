//! Saved keys are loaded even if they exceed `maxmemory`.

use super::{start, stop};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

const OK: &str = "+OK\r\n";

/// The number of keys of `VALUE_BYTES`. Together they exceed the whole memory of a node with the `LOW` limit.
const KEYS: usize = 600;
const VALUE_BYTES: usize = 100_000;
const LOW: [&str; 2] = ["--maxmemory", "4mb"];

/// Returns the requests that write all keys.
fn writes() -> Vec<u8> {
    let last = (VALUE_BYTES - 1).to_string();
    (0..KEYS).flat_map(|key| request(&["SETRANGE", &key.to_string(), &last, "x"])).collect()
}

fn fill(client: &mut RespClient) {
    client.send(&writes());
    for _ in 0..KEYS {
        assert_eq!(client.reply(), format!(":{VALUE_BYTES}\r\n").as_bytes());
    }
}

fn write_more(client: &mut RespClient) -> String {
    client.request(&["SET", "more", &"x".repeat(3 * VALUE_BYTES)])
}

/// Checks that the server has all keys, serves reads and deletions, and refuses other writes.
fn assert_loaded_and_full(client: &mut RespClient) {
    assert_eq!(client.request(&["DBSIZE"]), format!(":{KEYS}\r\n"));
    assert_eq!(client.request(&["STRLEN", "0"]), format!(":{VALUE_BYTES}\r\n"));
    assert_eq!(client.request(&["DEL", "0"]), ":1\r\n");

    assert!(write_more(client).starts_with("-OOM"));
    assert!(client.request(&["SET", "small", "1"]).starts_with("-OOM"));
}

#[test]
#[cfg(feature = "slow")]
fn own_files_load_above_maxmemory() {
    for (appendonly, policy) in [("no", "noeviction"), ("yes", "volatile-lru")] {
        let home = Home::new();
        let args = ["--appendonly", appendonly, "--maxmemory-policy", policy];
        let (server, mut client) = start(&home, &args);
        fill(&mut client);
        stop(server);

        let (_server, mut client) = start(&home, &[&args[..], &LOW].concat());
        assert_loaded_and_full(&mut client);

        assert_eq!(client.request(&["CONFIG", "SET", "maxmemory", "128mb"]), OK);
        wait_until("writes resume", || (write_more(&mut client) == OK).then_some(()));
    }
}

#[test]
fn append_only_file_loads_above_maxmemory() {
    let home = Home::new();
    home.file("appendonly.aof", writes());

    let (_server, mut client) = start(&home, &[&["--appendonly", "yes"][..], &LOW].concat());
    assert_loaded_and_full(&mut client);

    for key in 1..KEYS - 10 {
        assert_eq!(client.request(&["DEL", &key.to_string()]), ":1\r\n");
    }
    wait_until("writes resume", || (write_more(&mut client) == OK).then_some(()));
}

#[test]
#[cfg(feature = "slow")]
fn evictable_keys_are_evicted_after_the_load() {
    let original = Home::new();
    let (server, mut client) = start(&original, &[]);
    fill(&mut client);
    for key in 10..KEYS {
        client.request(&["EXPIRE", &key.to_string(), "3600"]);
    }

    // This key alone exceeds the limit.
    client.request(&["SETRANGE", "large", "5000000", "x"]);
    client.request(&["EXPIRE", "large", "3600"]);
    stop(server);

    for (policy, protected) in [("volatile-lru", 10), ("allkeys-lru", 0)] {
        let home = Home::new();
        home.file("dump.rdb", std::fs::read(original.path().join("dump.rdb")).unwrap());
        let (_server, mut client) = start(&home, &[&["--maxmemory-policy", policy][..], &LOW].concat());

        wait_until("keys are evicted", || {
            let count: usize = client.request(&["DBSIZE"])[1..].trim_end().parse().unwrap();
            (count < 50).then_some(())
        });
        for key in 0..protected {
            assert_eq!(client.request(&["EXISTS", &key.to_string()]), ":1\r\n");
        }
    }
}
