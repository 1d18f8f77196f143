//! Compares commands whose keys are on several nodes with the same commands on one node.

use super::keys;
use crate::tests::fixture::{Caller, Cluster};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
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

/// Like [`WRITES`], on inputs that are fetched only in part. `#n` stands for `n` members, and `%n` for as many with scores.
const LARGE_INPUTS: &str = "
    SADD @a 5 999 x; SADD @b #900; SINTER @b @a; SDIFF @a @b; SINTERCARD 2 @a @b LIMIT 0; SDIFFSTORE @c @b @a
    SADD @a x; SADD @b #900; SADD @c #500; SINTER @a @b; SINTERSTORE @c @a @b; SINTERSTORE @b @a @c
    SADD @a #200; SADD @b #900; SADD @c #300; SINTERCARD 3 @a @b @c; SINTERCARD 2 @b @c LIMIT 150; SDIFF @a @b @c
    SADD @a #200; SADD @b #900; SINTERSTORE @b @a @b; SCARD @b; SET @c 1; SUNIONSTORE @c @a @b; SINTERCARD 2 @c @a
    SADD @a 1; ZADD @b %900; SINTER @a @b; SDIFF @a @b; ZINTER 2 @a @b WITHSCORES; SET @c 1; ZINTER 3 @a @b @c
    ZADD @a 1 7 2 x; ZADD @b %900; ZDIFF 2 @a @b WITHSCORES; ZINTERSTORE @c 2 @a @b WEIGHTS 2 3; ZSCORE @c 7; ZINTERCARD 2 @a @b
    ZADD @a 1 1; ZADD @b %900; ZADD @c %800; ZINTER 3 @a @b @c WEIGHTS 1 1e16 -1e16 WITHSCORES
    ZADD @a 1 1; ZADD @b %800; ZADD @c %900; ZINTER 3 @a @b @c WEIGHTS 1 -1e16 1e15 WITHSCORES
    ZADD @a 1e16 1; ZADD @b %900; ZADD @c %800; ZINTER 3 @a @b @c WEIGHTS 1 1 -1e16 WITHSCORES
    ZADD @a %900; ZRANGESTORE @b @a 500 509; ZRANGE @b 0 -1 WITHSCORES; ZRANGESTORE @b @a 5 1; ZRANGESTORE @b @a 0 -1
    ZADD @a %900; ZRANGESTORE @b @a 800 (3 BYSCORE REV LIMIT 2 3; ZRANGE @b 0 -1; ZRANGESTORE @b @a 0 1 WITHSCORES
    SADD @a #900; ZRANGESTORE @b @a 0 1; ZRANGESTORE @b @c 0 1
    RPUSH @a #50; MSET w:3 -1 n:3 three n:1 one; SORT @a BY w:* LIMIT 0 2 GET n:* GET #; SORT @a BY nosort DESC LIMIT 46 9 GET n:*";

/// Like [`WRITES`], on values that move in parts.
const LARGE_VALUES: &str = "
    RPUSH @a #9000; RENAME @a @b; RENAME @a @b; SADD @c #900; RENAMENX @b @c; RENAME @b @c; RENAMENX @c @a; LINDEX @a 77
    ZADD @a %900; COPY @a @b; COPY @a @b; COPY @a @b REPLACE; COPY @a @c DB 1; SET @c 1; RENAME @c @b; GET @b
    SETRANGE @a 900 x; MULTI|RENAME @a @b|EXPIRE @b 100|SET @a 1|RENAME @b @c|RENAME @a @c|EXEC";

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
    let listed = |word: &str| match word.split_at_checked(1).map(|(mark, count)| (mark, count.parse::<usize>())) {
        Some(("#", Ok(count))) => (0..count).map(|number| format!("{number} ")).collect(),
        Some(("%", Ok(count))) => (0..count).map(|number| format!("{number} {number} ")).collect(),
        _ => format!("{word} "),
    };

    let line: String = line.split_whitespace().map(listed).collect();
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
fn assert_same_effects(script: &str, part_bytes: Option<usize>) {
    let standalone = Cluster::new(1);
    let cluster = Cluster::new(3);
    for (node, bytes) in cluster.nodes.iter().flat_map(|node| Some(node).zip(part_bytes)) {
        node.set_part_bytes(bytes);
    }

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
    assert_same_effects(WRITES, None);
}

#[test]
fn results_from_samples_match_one_node() {
    assert_same_effects(LARGE_INPUTS, None);
}

/// The scratch node has 16 MiB, so these commands fail if they fetch all of `@b`.
#[test]
fn small_results_do_not_fetch_large_inputs() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    let [_, large, _] = keys();
    let member = |number: usize| format!("{}{number:04}", "0".repeat(3996));
    for number in 0..5000 {
        assert_eq!(client.call(&["ZADD", &large, &number.to_string(), &member(number)]), ":1\r\n");
    }
    client.request(&expanded(&format!("SADD @c x {}", member(4000))));

    assert!(client.request(&expanded("ZUNIONSTORE @a 2 @b @c")).starts_with("-OOM"));
    for request in ["ZINTERSTORE @a 2 @b @c", "ZDIFFSTORE @a 2 @c @b", "ZRANGESTORE @a @b 9 9", "ZUNIONSTORE @b 1 @a"] {
        assert_eq!(client.request(&expanded(request)), ":1|", "{request}");
    }
}

#[test]
fn sort_fetches_only_its_page() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    client.request(&expanded("RPUSH @a #100"));
    for number in 0..100 {
        client.request(&format!("SET title:{number} t"));
    }

    assert_eq!(client.request(&expanded("SORT @a LIMIT 10 2 GET title:*")), "*2|$1|t|$1|t|");
    assert_eq!(stat(&cluster, "keyspace_hits"), 3);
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
fn clients_cannot_call_internal_commands() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    assert!(client.request("dcache.remove del DEL k").starts_with("-ERR unknown command"));

    let script = "return redis.call('dcache.remove', 'del', 'DEL', 'k')";
    assert!(client.call(&["EVAL", script, "0"]).starts_with("-ERR Unknown Redis command"));
}

#[test]
fn values_in_parts_match_one_node() {
    assert_same_effects(LARGE_VALUES, Some(64));
}
