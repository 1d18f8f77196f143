//! Compares commands whose keys are on several nodes with the same commands on one node.

use super::keys;
use crate::clients::listener_kind::ListenerKind::Gateway;
use crate::tests::fixture::{Caller, Cluster};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::level::LEVEL_OLDEST;
use std::collections::BTreeMap;

/// Requests that run one after the other. `@a`, `@b` and `@c` stand for keys of different nodes.
const WRITES: &str = "
    SET @a 1; RENAME @a @b; RENAME @a @b; SET @a 2 EX 100; RENAME @a @b; RENAMENX @b @c; SET @a 3; RENAMENX @a @c
    COPY @a @b; SET @a 1; COPY @a @b; COPY @a @b; COPY @a @b REPLACE; COPY @a @c DB 1
    LMOVE @a @b LEFT RIGHT; RPUSH @a x y; LMOVE @a @b LEFT RIGHT; SET @c 1; RPOPLPUSH @a @c; RPOPLPUSH @a @b
    SMOVE @a @b x; SADD @a x y; SMOVE @a @b z; SMOVE @a @b x; SADD @b y; SMOVE @a @b y
    MSETNX @a 1 @b 2; MSETNX @b 1 @c 2; MSETEX 2 @b 1 @c 2 NX; MSETEX 2 @b 1 @c 2 EX 100
    SADD @a x; SUNIONSTORE @c @a @b; SUNIONSTORE @c @a @b; SDIFFSTORE @c @a @b @b; SINTERSTORE @c @a @b; SINTER @b @c
    SADD @a x; SADD @b x; SINTERSTORE @a @a @b; SUNION @a @b; SET @c 1; SUNIONSTORE @a @c @b
    SET @a 1; SUNION @a @b; DEL @a; SINTERCARD 2 @a @b LIMIT x
    ZADD @a 1 x; ZUNIONSTORE @c 2 @a @b; ZINTERSTORE @b 2 @a @c; ZDIFFSTORE @c 1 @a; ZRANGESTORE @b @a 0 -1
    GEOADD @a 15 37 x; GEOSEARCHSTORE @b @a FROMLONLAT 15 37 BYRADIUS 1 km
    GEOADD @a 15 37 x; GEORADIUS @a 15 37 1 km STORE @c STOREDIST @c
    SET @a x; BITOP OR @c @a @b; BITOP OR @c @a @b; BITOP NOT @c @b
    PFADD @a x; PFMERGE @c @a @b; PFMERGE @c @a; PFCOUNT @a @b
    RPUSH @a 2 1; SORT @a STORE @b; SORT @a BY weight:* GET name:* LIMIT 0 1 STORE @b; SORT @c STORE @b
    MULTI|SET @a 1|DEL @a|SUNIONSTORE @c @a @b|SADD @b x|RENAME @b @a|EXEC";

/// The visible effects of a request.
#[derive(Debug, PartialEq, Eq)]
struct Effects {
    reply: String,
    /// The events of each keyspace channel, in order.
    events: BTreeMap<String, Vec<String>>,
    misses: u64,
}

/// Replaces the placeholders of keys, and the `|` between pipelined requests.
fn expanded(line: &str) -> String {
    let [a, b, c] = keys();
    line.trim().replace("@a", &a).replace("@b", &b).replace("@c", &c).replace('|', "\r\n")
}

fn stat(cluster: &Cluster, name: &str) -> u64 {
    let info = cluster.client(0, Gateway).request("INFO stats");
    let (_, rest) = info.split_once(&format!("|{name}:")).expect("a field of this section");
    rest.split('|').next().and_then(|count| count.parse().ok()).expect("a count")
}

fn subscribe(cluster: &Cluster) -> Caller<'_> {
    cluster.exchange_interests();
    let mut subscriber = cluster.client(0, Gateway);
    assert_eq!(subscriber.request("CONFIG SET notify-keyspace-events KAmn"), "+OK|");
    cluster.exchange_interests();
    subscriber.request("PSUBSCRIBE __keyspace@*");
    cluster.exchange_interests();
    subscriber
}

/// Runs a request on the subscriber's cluster.
fn effects_of(subscriber: &mut Caller<'_>, line: &str) -> Effects {
    let cluster = subscriber.cluster;
    let misses_before = stat(cluster, "keyspace_misses");
    let reply = cluster.client(0, Gateway).request(&expanded(line));
    cluster.exchange_interests();

    let mut events: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for message in subscriber.pushes().split("*4|").skip(1) {
        let parts: Vec<&str> = message.split('|').collect();
        events.entry(parts[5].to_string()).or_default().push(parts[7].to_string());
    }

    Effects { reply, events, misses: stat(cluster, "keyspace_misses") - misses_before }
}

/// Runs each line of `script` on empty databases, and compares the effects of its requests.
fn assert_same_effects(script: &str) {
    let standalone = Cluster::new(1);
    let cluster = Cluster::new(3);
    let mut expected = subscribe(&standalone);
    let mut found = subscribe(&cluster);

    for line in script.trim().lines() {
        for request in line.split(';').chain(["FLUSHALL"]) {
            assert_eq!(effects_of(&mut found, request), effects_of(&mut expected, request), "{request} in {line}");
        }
    }
}

#[test]
fn events_and_misses_match_one_node() {
    assert_same_effects(WRITES);
}

#[test]
fn only_sources_count_as_hits() {
    for (setup, line, hits) in [
        ("SET @a 1", "RENAME @a @b", 0),
        ("RPUSH @a x", "LMOVE @a @b LEFT LEFT", 0),
        ("SADD @a x", "SMOVE @a @b x", 0),
        ("SADD @a x|SADD @b y|SADD @c z", "SUNIONSTORE @c @a @b", 2),
        ("PFADD @a x|PFADD @b y", "PFMERGE @a @b", 2),
    ] {
        for cluster in [Cluster::new(1), Cluster::new(3)] {
            cluster.client(0, Gateway).request(&expanded(setup));
            cluster.client(0, Gateway).request(&expanded(line));
            assert_eq!(stat(&cluster, "keyspace_hits"), hits, "{line}");
        }
    }
}

#[test]
fn storing_an_equal_value_aborts_watch() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    let mut writer = cluster.client(1, Gateway);
    writer.request(&expanded("SADD @a x|SADD @c x"));

    for (watched, end) in [("WATCH @c", "*-1|"), ("WATCH @a", "*1|:0|")] {
        assert_eq!(client.request(&expanded(watched)), "+OK|");
        assert_eq!(writer.request(&expanded("SUNIONSTORE @c @a @b")), ":1|");
        assert_eq!(client.request(&expanded("MULTI|SCARD @b|EXEC")), format!("+OK|+QUEUED|{end}"));
    }
}

#[test]
fn tracking_invalidates_only_the_destination() {
    let [_, b, c] = keys();
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut writer = cluster.client(0, Gateway);
    writer.request(&expanded("SADD @b x|SADD @c x"));

    let mut reader = cluster.client(0, Gateway);
    reader.request("HELLO 3");
    reader.request("CLIENT TRACKING ON");
    cluster.exchange_interests();
    reader.request(&expanded("SCARD @b|SCARD @c"));

    writer.request(&expanded("SUNIONSTORE @c @b"));
    cluster.exchange_interests();

    let pushes = reader.pushes();
    assert!(pushes.contains(&format!("|{c}|")) && !pushes.contains(&format!("|{b}|")), "{pushes}");
}

#[test]
fn older_nodes_get_no_internal_commands() {
    let cluster = Cluster::new(3);
    let mut subscriber = subscribe(&cluster);

    let metadata = (*cluster.nodes[0].view().metadata).clone();
    cluster.publish(&Metadata { level: LEVEL_OLDEST, ..metadata });
    effects_of(&mut subscriber, "SET @b 1");

    let mut events: Vec<String> = effects_of(&mut subscriber, "RENAME @b @c").events.into_values().flatten().collect();
    events.sort();
    assert_eq!(events, ["del", "new", "restore"]);
}

#[test]
fn clients_cannot_call_internal_commands() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    assert!(client.request("dcache.remove del DEL k").starts_with("-ERR unknown command"));

    let script = "return redis.call('dcache.remove', 'del', 'DEL', 'k')";
    assert!(client.call(&["EVAL", script, "0"]).starts_with("-ERR Unknown Redis command"));
}
