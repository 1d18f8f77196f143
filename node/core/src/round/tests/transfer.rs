//! Moves large values between nodes in parts.

use super::refusals::nodes_without_eviction;
use super::{keys, round_trips};
use crate::tests::fixture::{self, Caller, Cluster};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::level::LEVEL_OLDEST;
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::{Consistency, EvictionScope, NamespaceSpec};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use std::collections::BTreeSet;

/// Commands that create the key `K`. They are repeated with a number in place of `#`.
const VALUES: [&str; 8] = [
    "APPEND K some-text-#",
    "SET K #-a-cached-text-that-takes-several-parts-a-cached-text-that-takes-several-parts",
    "LPUSH K #-an-item-that-is-long-enough-for-the-large-encoding",
    "SADD K m#",
    "ZADD K # m#",
    "HSET K # v#",
    "HSETEX K EX 9# FIELDS 1 # v#",
    "XADD K #-1 f v",
];

const STREAM_GROUPS: &str = "XGROUP CREATE K g 0|XGROUP CREATE K h 0|XGROUP CREATE K idle $|XGROUP CREATECONSUMER K h new|\
    XREADGROUP GROUP g one COUNT 300 STREAMS K >|XREADGROUP GROUP g two COUNT 200 STREAMS K >|\
    XREADGROUP GROUP h one COUNT 400 STREAMS K >|XACK K g 7-1|XDEL K 9-1";

/// A script whose second write cannot fit, so that the first is undone.
const RENAME_AND_FAIL: &str = "redis.call('RENAME', KEYS[1], KEYS[2]) redis.call('SETRANGE', KEYS[3], 100000000, 'x')";

/// Returns three nodes of 64 MiB that evict only cached values.
fn cluster_with(configure: impl FnOnce(&mut Metadata)) -> Cluster {
    let mut metadata = fixture::metadata(3);
    default_namespace(&mut metadata).evict = EvictionScope::Cached;
    configure(&mut metadata);

    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());
    cluster.publish(&metadata);
    cluster.lease();
    cluster
}

fn default_namespace(metadata: &mut Metadata) -> &mut NamespaceSpec {
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists")
}

fn cluster_with_small_parts() -> Cluster {
    let cluster = cluster_with(|_| {});
    for node in &cluster.nodes {
        node.set_part_bytes(64);
    }
    cluster
}

fn create(client: &mut Caller<'_>, key: &str, value: &str) {
    let requests: Vec<_> = (1..=600).map(|number| value.replace('#', &number.to_string())).collect();
    let lines = format!("{}|{STREAM_GROUPS}|EXPIRE K 5000|TAG ADD K tag", requests.join("|"));

    client.run(&lines.replace(" K", &format!(" {key}")).replace('|', "\r\n"));
}

/// Returns all that a client can see of a key.
fn state(client: &mut Caller<'_>, key: &str) -> Vec<String> {
    let mut state = Vec::new();
    for line in ["PEXPIRETIME K", "HPEXPIRETIME K FIELDS 2 1 600", "OBJECT ENCODING K", "GET K", "LRANGE K 0 -1"] {
        state.push(client.request(&line.replace('K', key)));
    }
    state.push(client.request(&format!("ZRANGE {key} 0 -1 WITHSCORES")));

    // A tag dump starts with the present invalidation time.
    state.extend(client.request(&format!("TAG DUMP {key}")).split(':').skip(1).map(String::from));

    let stream = client.request(&format!("XINFO STREAM {key} FULL COUNT 0"));
    state.extend(stream.split('$').filter(|field| !field.contains("radix-tree")).map(String::from));

    for (command, width) in [("SMEMBERS", 1), ("HGETALL", 2)] {
        let reply = client.request(&format!("{command} {key}"));
        let items: Vec<&str> = reply.split('$').skip(1).collect();
        state.extend(items.chunks(width).map(<[&str]>::concat).collect::<BTreeSet<_>>());
    }

    let owner = &client.cluster.nodes[keys().iter().position(|known| known == key).expect("one of the keys")];
    let slot = owner.view().slot_in(0, key.as_bytes()).number();
    state.push(format!("{:?}", owner.engine().lock(slot).peek(0, key.as_bytes(), 0).map(|entry| entry.class())));
    state
}

fn fill_hash(client: &mut Caller<'_>, key: &str, megabytes: usize) {
    let value = "v".repeat(100_000);
    for field in 0..10 * megabytes {
        assert_eq!(client.call(&["HSET", key, &field.to_string(), &value]), ":1\r\n");
    }
}

#[test]
fn every_type_keeps_its_state() {
    let [a, b, c] = keys();
    for (value, old) in VALUES.into_iter().zip(VALUES.into_iter().rev()) {
        let cluster = cluster_with_small_parts();
        let mut client = cluster.client(0, Gateway);
        let absent = state(&mut client, &a);
        create(&mut client, &a, value);
        create(&mut client, &b, old);
        let before = state(&mut client, &a);

        assert_eq!(client.request(&format!("RENAME {a} {b}")), "+OK|");
        assert_eq!(state(&mut client, &b), before, "{value}");
        assert_eq!(state(&mut client, &a), absent, "{value}");

        assert_eq!(client.request(&format!("COPY {b} {c}\r\nRENAMENX {c} {a}")), ":1|:1|");
        assert_eq!(state(&mut client, &a), before, "{value}");
        assert_eq!(state(&mut client, &b), before, "{value}");
    }
}

#[test]
fn abort_restores_both_keys() {
    let [a, b, c] = keys();

    for (value, old) in VALUES.into_iter().zip(VALUES.into_iter().rev()) {
        let cluster = cluster_with_small_parts();
        let mut client = cluster.client(0, Gateway);
        let mut watcher = cluster.client(1, Gateway);
        create(&mut client, &a, value);
        create(&mut client, &b, old);
        let before = [state(&mut client, &a), state(&mut client, &b)];
        watcher.run(&format!("WATCH {a} {b}"));

        let reply = client.call(&["EVAL", RENAME_AND_FAIL, "3", &a, &b, &c]);

        assert!(reply.starts_with("-OOM"), "{reply}");
        assert_eq!([state(&mut client, &a), state(&mut client, &b)], before, "{value}");
        assert_eq!(watcher.request("MULTI\r\nEXEC"), "+OK|*0|", "{value}");
    }
}

#[test]
fn large_undo_takes_several_steps() {
    let [a, b, c] = keys();
    let cluster = cluster_with(|metadata| default_namespace(metadata).consistency = Consistency::Strong);
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 5);
    fill_hash(&mut client, &b, 20);
    let before = [state(&mut client, &a), state(&mut client, &b)];

    let reply = client.call(&["EVAL", RENAME_AND_FAIL, "3", &a, &b, &c]);

    assert!(reply.starts_with("-OOM"), "{reply}");
    assert!(cluster.nodes[1].has_locks(), "the undo of the target is still in progress");
    assert!([state(&mut client, &a), state(&mut client, &b)] == before);
}

#[test]
fn small_value_takes_no_further_round_trip() {
    let [a, b, _] = keys();
    let round_trips_at = |level| {
        let cluster = cluster_with(|metadata| metadata.level = level);
        let mut client = cluster.client(0, Gateway);
        client.request(&format!("MSET {a} new {b} old"));

        let before = cluster.carried.get();
        assert_eq!(client.request(&format!("RENAME {a} {b}")), "+OK|");
        (round_trips(&cluster), cluster.carried.get() - before)
    };

    assert_eq!(round_trips_at(fixture::metadata(3).level), round_trips_at(LEVEL_OLDEST));
}

#[test]
fn values_move_whole_beside_the_previous_release() {
    let [a, b, c] = keys();
    let cluster = cluster_with(|metadata| metadata.level = LEVEL_OLDEST);
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 2);
    fill_hash(&mut client, &c, 20);

    let before = round_trips(&cluster);
    assert_eq!(client.request(&format!("RENAME {a} {b}")), "+OK|");
    assert!(round_trips(&cluster) - before <= 3);

    assert!(client.request(&format!("RENAME {c} {b}")).starts_with("-OOM the command would have to fetch"));
    assert_eq!(client.request(&format!("HLEN {b}\r\nHLEN {c}")), ":20|:200|");
}

/// Each key is larger than the limit of the undo data.
#[test]
fn value_replaces_another_on_a_nearly_full_node() {
    let [a, b, _] = keys();
    let cluster = cluster_with(|_| {});
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 50);
    fill_hash(&mut client, &b, 49);
    client.request(&format!("SET {{{b}}}cached text"));

    let reply = client.request(&format!("MULTI\r\nRENAME {a} {b}\r\nHLEN {b}\r\nEXISTS {a} {{{b}}}cached\r\nEXEC"));

    assert!(reply.ends_with("*3|+OK|:500|:1|"), "{reply}");
    assert_eq!(cluster.nodes[0].stats().totals().round_retries, 0);
}

#[test]
fn value_that_cannot_fit_evicts_nothing() {
    let [a, b, _] = keys();
    let cluster = cluster_with(|_| {});
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 35);
    fill_hash(&mut client, &format!("{{{b}}}data"), 35);
    client.request(&format!("SET {b} old\r\nSET {{{b}}}cached text"));

    for command in ["RENAME A B", "COPY A B REPLACE"] {
        let reply = client.request(&command.replace(" A B", &format!(" {a} {b}")));
        assert!(reply.starts_with("-OOM") && reply.contains("nothing was changed"), "{reply}");
    }

    let reply = client.request(&format!("MULTI\r\nDEL {b}\r\nRENAME {a} {b}\r\nEXEC"));
    assert!(reply.contains("nothing was changed"), "{reply}");

    assert_eq!(client.request(&format!("RENAMENX {a} {b}")), ":0|");
    assert_eq!(client.request(&format!("HLEN {a}\r\nGET {b}\r\nGET {{{b}}}cached")), ":350|$3|old|$4|text|");
}

#[test]
fn namespace_maximum_refuses_a_move() {
    let [a, b, _] = keys();
    let cluster = nodes_without_eviction(3);
    let mut client = cluster.client(0, Gateway);
    cluster.nodes[0].set_part_bytes(1000);
    for key in [&a, &format!("{{{b}}}data")] {
        assert_eq!(client.call(&["SET", key, &"v".repeat(150 << 10)]), "+OK\r\n");
    }

    assert!(client.request(&format!("RENAME {a} {b}")).contains("nothing was changed"));
}

#[test]
fn undo_data_must_fit_if_the_machine_is_full() {
    let [a, b, _] = keys();
    let cluster = cluster_with(|_| {});
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 35);
    fill_hash(&mut client, &b, 35);

    cluster.nodes[1].process().set_system_memory(80 << 20);
    assert!(client.request(&format!("RENAME {a} {b}")).contains("nothing was changed"));

    cluster.nodes[1].process().set_system_memory(128 << 20);
    assert_eq!(client.request(&format!("RENAME {a} {b}")), "+OK|");
    assert!(cluster.nodes[1].allowance_bytes() > 30_000_000);

    fixture::pass(std::time::Duration::from_secs(60));
    assert_eq!(cluster.nodes[1].allowance_bytes(), 0);
}

#[test]
fn allowance_lasts_while_its_keys_are_held() {
    let [a, b, _] = keys();
    let cluster = cluster_with(|_| {});
    let mut client = cluster.client(0, Gateway);
    fill_hash(&mut client, &a, 5);
    assert_eq!(client.request(&format!("RENAME {a} {b}")), "+OK|");

    let node = &cluster.nodes[0];
    let allowance_after = |seconds| {
        for _ in 0..seconds {
            fixture::pass(std::time::Duration::from_secs(1));
            node.maintain(0, 1);
        }
        node.allowance_bytes()
    };

    let slow_move = fixture::hold(node, &a);
    assert!(allowance_after(60) > 0);

    drop(slow_move);
    assert!(allowance_after(1) > 0);

    let _later_request = fixture::hold(node, &a);
    assert_eq!(allowance_after(10), 0);
}

#[test]
fn moved_value_gets_no_default_ttl() {
    let [a, b, c] = keys();
    for length in [1, 1 << 20] {
        let cluster = cluster_with(|metadata| default_namespace(metadata).default_ttl_ms = Some(60_000));
        let mut client = cluster.client(0, Gateway);
        client.request(&format!("SETRANGE {a} {length} x\r\nPERSIST {a}"));

        let replies = client.request(&format!("RENAME {a} {b}\r\nCOPY {b} {c}\r\nTTL {b}\r\nTTL {c}"));
        assert_eq!(replies, "+OK|:1|:-1|:-1|", "{length}");
    }
}

#[test]
fn rename_that_cannot_be_undone_is_refused() {
    let [a, b, _] = keys();
    let cluster = cluster_with(|metadata| default_namespace(metadata).consistency = Consistency::Strong);
    let mut client = cluster.client(0, Gateway);
    let large = format!("{{{a}}}large");
    fill_hash(&mut client, &large, 40);
    client.request(&format!("SET {a} value"));

    let reply = client.request(&format!("MULTI\r\nRENAME {a} {b}\r\nDEL {large}\r\nEXEC"));

    assert!(reply.contains("too much data to be undone"), "{reply}");
    assert_eq!(client.request(&format!("EXISTS {a} {large}\r\nEXISTS {b}")), ":2|:0|");
}

#[test]
fn late_fill_keeps_its_large_source() {
    let [a, b, _] = keys();
    let cluster = cluster_with_small_parts();
    let mut client = cluster.client(0, Gateway);
    client.request(&format!("GET {b}\r\nINVALIDATE TAG tag"));
    create(&mut client, &a, VALUES[5]);

    assert!(client.request(&format!("RENAME {a} {b}")).contains("invalidated after the miss"));
    assert_eq!(client.request(&format!("HLEN {a}\r\nEXISTS {b}")), ":600|:0|");
}
