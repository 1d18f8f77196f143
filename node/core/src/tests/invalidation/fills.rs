//! Tests the fill guard, which handles values that are computed before an invalidation and written after it.

use super::leased;
use crate::tests::fixture::{self, Cluster, held_by, key_of, pass};
use crate::tests::transcript::play;
use dcache_cluster::metadata::Metadata;
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

fn metadata(fills_ms: Option<u64>, settle_ms: Option<u64>) -> Metadata {
    let mut metadata = fixture::metadata(3);
    for namespace in metadata.namespaces.values_mut() {
        (namespace.fills_ms, namespace.settle_ms) = (fills_ms, settle_ms);
        namespace.tags = vec!["key:{id}=named".into()];
        assert_eq!(namespace.check(), Ok(()));
    }
    metadata
}

fn cluster(fills_ms: Option<u64>, settle_ms: Option<u64>) -> Cluster {
    let cluster = leased(3);
    cluster.publish(&metadata(fills_ms, settle_ms));
    cluster
}

#[test]
fn fill_is_dropped_if_invalidated_after_its_miss() {
    let ends = ["INVALIDATE TAG t", "INVALIDATE TAG named", "INVALIDATE PREFIX key", "INVALIDATE KEY $", "DEL $"];
    for (fills_ms, left) in [(Some(30_000), "$-1|"), (None, "$3|old|")] {
        // Without the fill guard, only invalidations of tags and prefixes discard a fill.
        let ends = if fills_ms.is_some() { &ends[..] } else { &ends[3..] };
        for (owner, end) in (0..3).flat_map(|owner| ends.iter().map(move |end| (owner, end))) {
            let (cluster, key) = (cluster(fills_ms, None), key_of(owner, 3, 0));
            // Simulate a connection pool with each connection on a different node.
            let [mut reader, mut other, mut writer] = [0, 1, 2].map(|node| cluster.client(node, ListenerKind::Gateway));
            assert_eq!(reader.request(&format!("GET {key}")), "$-1|");
            assert!(!other.request(&end.replace('$', &key)).starts_with('-'));
            assert_eq!(writer.request(&format!("SET {key} old TAGS 1 t")), "+OK|");
            assert_eq!(reader.request(&format!("GET {key}")), left, "{end} at {owner}");
            play(&mut writer, &format!("SET {key} new TAGS 1 t => +OK\nPTTL {key} => :-1"));
        }
    }
}

#[test]
fn fill_guard_covers_every_string_write() {
    let cluster = cluster(Some(30_000), None);
    let script = "EVAL \"return redis.call('set', KEYS[1], 'v')\" 1 k";
    let transaction = "MULTI\r\nSET k v\r\nEXEC";
    let writes = [
        ("SET k v", "+OK|"),
        ("SET k v NX", "$-1|"),
        ("SETEX k 9 v", "+OK|"),
        ("SETNX k v", ":0|"),
        ("MSET k v a b c d", "+OK|"),
        ("MSETNX k v", ":0|"),
        ("MSETEX 1 k v NX", ":0|"),
        ("MSETEX 1 k v", ":1|"),
        (script, "+OK|"),
        (transaction, "+OK|+QUEUED|*1|+OK|"),
    ];
    for node in 0..3 {
        let mut client = cluster.client(node, ListenerKind::Gateway);
        for (write, reply) in writes {
            client.request("MGET k x y z");
            client.request("UNLINK k");
            assert_eq!(client.request(write), reply, "{write}");
            assert_eq!(client.request("EXISTS k"), ":0|", "{write} at {node}");
        }
        let mut memcached = cluster.client(node, ListenerKind::Memcached);
        assert_eq!(memcached.memcached("get k|delete k|set k 5 0 1|v|"), "END|NOT_FOUND|STORED|");
        assert_eq!(memcached.memcached("mg k v|md k|ms k 1|v|"), "EN|NF|HD|");
        assert_eq!(client.request("EXISTS k"), ":0|");
    }
}

#[test]
fn fills_match_by_host_and_suspect_fills_expire_early() {
    let cluster = cluster(Some(30_000), None);
    let [mut slow, mut quick] =
        ["192.0.2.1", "192.0.2.2"].map(|host| cluster.client_of_host(host, 0, ListenerKind::Gateway));
    for key in (0..3).map(|owner| key_of(owner, 3, 0)) {
        play(&mut slow, &format!("GET {key} => $-1\nDEL {key} => :0"));
        play(&mut quick, &format!("GET {key} => $-1\nSET {key} new => +OK\nPTTL {key} => :-1"));
        play(&mut slow, &format!("SET {key} old => +OK\nEXISTS {key} => :0"));
    }
    play(
        &mut slow,
        "GET k => $-1
         INVALIDATE TAG t => +OK
         GET k => $-1
         SET k either EX 600 TAGS 1 t => +OK
         PTTL k => :2000
         EXPIRE k 600 => :1
         PTTL k => :2000
         SET unmissed v TAGS 1 t => +OK
         PTTL unmissed => :2000
         SET unrelated v TAGS 1 u => +OK
         PTTL unrelated => :-1
         ~ 20000
         GET k => $-1
         ~ 11000
         SET k new TAGS 1 t => +OK
         PTTL k => :-1
         SET unmissed v TAGS 1 t => +OK
         PTTL unmissed => :-1",
    );
}

#[test]
fn suspect_collection_gets_short_ttl_and_allows_prior_delete() {
    let cluster = cluster(Some(30_000), None);
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        "LRANGE key:1 0 -1 => *0
         INVALIDATE TAG named => +OK
         RPUSH key:1 a => :1
         RPUSH key:1 b => :2
         EXPIRE key:1 600 => :1
         PTTL key:1 => :2000
         ~ 2000
         LRANGE key:1 0 -1 => *0
         DEL key:1 => :0
         RPUSH key:1 a b => :2
         PTTL key:1 => :-1
         HGETALL h => *0
         INVALIDATE TAG t => +OK
         HSET h f old => :1
         TAG ADD h t => :1
         PTTL h => :2000",
    );
}

#[test]
fn new_primary_limits_ttl_of_fills_without_known_miss() {
    let (cluster, key) = (cluster(Some(30_000), None), key_of(1, 3, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    play(&mut client, &format!("GET {key} => $-1\nDEL {key} => :0"));
    let mut moved = metadata(Some(30_000), None);
    moved.epoch.0 += 1;
    moved.table =
        moved.table.iter().map(|_| dcache_cluster::failover::Configuration { term: 2, ..held_by(2) }).collect();
    cluster.publish(&moved);
    play(&mut client, &format!("SET {key} old => +OK\nPTTL {key} => :2000"));
    pass(Duration::from_secs(2));
    play(&mut client, &format!("GET {key} => $-1\nSET {key} new => +OK\nPTTL {key} => :-1"));
}

#[test]
fn fill_within_source_lag_window_expires_after_lag() {
    for (fills_ms, of_slow_write) in [(None, -1), (Some(30_000), 5000)] {
        for end in ["INVALIDATE TAG t => +OK", "DEL k slow => :0"] {
            let cluster = cluster(fills_ms, Some(5_000));
            let transcript = format!(
                "{end}
                 ~ 4000
                 GET k => $-1
                 GET slow => $-1
                 SET k lagging TAGS 1 t => +OK
                 PTTL k => :5000
                 ~ 5000
                 SET slow lagging TAGS 1 t => +OK
                 PTTL slow => :{of_slow_write}
                 GET k => $-1
                 SET k new TAGS 1 t => +OK
                 PTTL k => :-1"
            );
            play(&mut cluster.client(0, ListenerKind::Gateway), &transcript);
        }
    }
}
