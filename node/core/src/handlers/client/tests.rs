//! Tests of listing, killing, pausing and monitoring clients, and of client tracking.

use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::atomic::Ordering::Relaxed;

/// Connects three clients and sends `line` from the first. Returns the reply and which clients are still connected.
fn after(line: &str) -> (String, [bool; 3]) {
    let cluster = Cluster::new(1);
    let mut clients = [ListenerKind::Gateway, ListenerKind::Gateway, ListenerKind::Cluster]
        .map(|listener_kind| cluster.client(0, listener_kind));
    let reply = clients[0].run(line);
    let alive = clients.each_mut().map(|client: &mut Caller<'_>| client.send(b"PING\r\n") == b"+PONG\r\n");
    (reply, alive)
}

#[test]
fn clients_are_killed_by_address_id_and_filter() {
    for (line, reply, alive) in [
        ("CLIENT KILL 192.0.2.1:40001", "+OK", [true, false, true]),
        ("CLIENT KILL 192.0.2.1:9", "-ERR No such client", [true; 3]),
        ("CLIENT KILL ID 2", ":1", [true, false, true]),
        ("CLIENT KILL ID 1", ":0", [true; 3]),
        ("CLIENT KILL ID 1 SKIPME no", ":1", [false, true, true]),
        ("CLIENT KILL ID 0", "-ERR client-id should be greater than 0", [true; 3]),
        ("CLIENT KILL ID x", "-ERR client-id should be greater than 0", [true; 3]),
        ("CLIENT KILL TYPE normal", ":2", [true, false, false]),
        ("CLIENT KILL TYPE pubsub SKIPME no", ":0", [true; 3]),
        ("CLIENT KILL TYPE odd SKIPME no", "-ERR Unknown client type 'odd'", [true; 3]),
        ("CLIENT KILL ADDR 192.0.2.1:40002", ":1", [true, true, false]),
        ("CLIENT KILL LADDR 10.0.0.1:7400", ":1", [true, true, false]),
        ("CLIENT KILL USER default LADDR 10.0.0.1:6379", ":1", [true, false, true]),
        ("CLIENT KILL USER nobody ID 2", "-ERR No such user 'nobody'", [true; 3]),
        ("CLIENT KILL SKIPME maybe", "-ERR syntax error", [true; 3]),
        ("CLIENT KILL ID 2 ADDR", "-ERR syntax error", [true; 3]),
        ("CLIENT KILL SKIPME no", ":3", [false; 3]),
    ] {
        let (got, survivors) = after(line);
        assert_eq!((got, survivors), (format!("{reply}\r\n"), alive), "{line}");
    }
}

#[test]
fn killed_client_closes_before_its_next_request() {
    let cluster = Cluster::new(1);
    let mut killer = cluster.client(0, ListenerKind::Gateway);
    let mut victim = cluster.client(0, ListenerKind::Gateway);
    assert!(!victim.session.is_killed());
    killer.run(&format!("CLIENT KILL ID {}", victim.session.id()));
    assert_eq!(victim.woken.load(Relaxed), 1);
    assert!(victim.session.is_killed());
    assert_eq!(victim.run("SET k v"), "");
    assert!(victim.closed);
    assert_eq!(killer.run("DBSIZE"), ":0\r\n");
}

#[test]
fn client_list_applies_filters() {
    let cluster = Cluster::new(1);
    let mut one = cluster.client(0, ListenerKind::Gateway);
    let mut two = cluster.client(0, ListenerKind::Cluster);
    two.run("SUBSCRIBE a");
    let mut ids = |line: &str| -> String {
        let reply = one.run(line);
        reply.lines().filter_map(|line| line.strip_prefix("id=")?.split(' ').next()).collect::<Vec<_>>().join(" ")
    };
    for (line, expected) in [
        ("CLIENT LIST", "1 2"),
        ("CLIENT LIST SKIPME yes", "2"),
        ("CLIENT LIST TYPE pubsub", "2"),
        ("CLIENT LIST TYPE normal", "1"),
        ("CLIENT LIST TYPE replica", ""),
        ("CLIENT LIST ID 1 2 3", "1 2"),
        ("CLIENT LIST ADDR 192.0.2.1:40001", "2"),
        ("CLIENT LIST LADDR 10.0.0.1:6379 USER default", "1"),
        ("CLIENT LIST MAXAGE 10", ""),
    ] {
        assert_eq!(ids(line), expected, "{line}");
    }
}

#[test]
fn pause_delays_requests_until_it_ends() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let begun = client.node.now();
    assert_eq!(client.request("CLIENT PAUSE 100 WRITE"), "+OK|");
    assert_eq!(other.request("GET k"), "$-1|");
    let output = other.request("INFO clients");
    assert!(
        output.contains("|paused_reason:client_pause|paused_actions:write|paused_timeout_milliseconds:100|"),
        "{output}"
    );
    assert_eq!(client.node.now(), begun, "reads are not paused");
    assert_eq!(other.request("SET k v"), "+OK|");
    assert!((client.node.now() - begun).as_millis() >= 100);
    for passed_on in ["PFCOUNT none", "PUBLISH c m"] {
        let begun = client.node.now();
        assert_eq!(client.request("CLIENT PAUSE 20 WRITE"), "+OK|");
        assert_eq!(other.request(passed_on), ":0|");
        assert!((client.node.now() - begun).as_millis() >= 20, "{passed_on}");
    }
    let begun = client.node.now();
    assert_eq!(client.request("CLIENT PAUSE 50"), "+OK|");
    assert_eq!(other.request("GET k"), "$1|v|");
    assert!((client.node.now() - begun).as_millis() >= 50);
    client.run("CLIENT PAUSE 10000");
    let begun = client.node.now();
    assert_eq!(client.request("CLIENT UNPAUSE"), "+OK|");
    assert_eq!(client.request("GET k"), "$1|v|");
    assert_eq!(client.node.now(), begun);
    for (line, reply) in [
        ("CLIENT PAUSE x", "-ERR timeout is not an integer or out of range|"),
        ("CLIENT PAUSE -1", "-ERR timeout is negative|"),
        ("CLIENT PAUSE 1 some", "-ERR CLIENT PAUSE mode must be WRITE or ALL|"),
        ("CLIENT UNBLOCK 5", ":0|"),
        ("CLIENT UNBLOCK 5 x", "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR|"),
    ] {
        assert_eq!(client.request(line), reply, "{line}");
    }
}

/// Returns, for each node, whether it delays writes.
fn paused_nodes(cluster: &Cluster) -> Vec<bool> {
    cluster.nodes.iter().map(|node| node.pause.is_paused(|| true)).collect()
}

#[test]
fn gateway_pauses_clients_of_all_nodes() {
    let cluster = Cluster::new(3);
    let [mut first, mut second, mut third] = [0, 1, 2].map(|node| cluster.client(node, ListenerKind::Gateway));

    assert_eq!(first.request("CLIENT PAUSE 10000"), "+OK|");
    assert_eq!(paused_nodes(&cluster), [true; 3]);
    assert_eq!(second.request("CLIENT UNPAUSE"), "+OK|");
    assert_eq!(paused_nodes(&cluster), [false; 3]);

    let begun = third.node.now();
    assert_eq!(first.request("CLIENT PAUSE 100 WRITE"), "+OK|");
    assert_eq!(third.request("GET k"), "$-1|");
    assert!((third.node.now() - begun).as_millis() < 100, "reads are not paused");
    assert_eq!(third.request("SET k v"), "+OK|");
    assert!((third.node.now() - begun).as_millis() >= 100);

    cluster.broken.borrow_mut().insert(fixture::id(1), dcache_state::sub_request::ForwardError::TimedOut);
    assert!(first.request("CLIENT PAUSE 100 WRITE").starts_with("-TRYAGAIN"));
}

#[test]
fn pause_ends_with_the_node_that_received_it() {
    let cluster = Cluster::new(3);
    assert_eq!(cluster.client(0, ListenerKind::Gateway).request("CLIENT PAUSE 10000 WRITE"), "+OK|");

    let mut metadata = fixture::metadata(3);
    for (stopped, is_paused) in [(1, true), (0, false)] {
        metadata.epoch.0 += 1;
        metadata.nodes.get_mut(&fixture::id(stopped)).expect("a member").state = dcache_protocol::NodeState::Down;
        cluster.publish(&metadata);

        assert_eq!(paused_nodes(&cluster)[2], is_paused);
    }
}

#[test]
fn cluster_port_pauses_only_its_node() {
    let cluster = Cluster::new(3);
    assert_eq!(cluster.client(0, ListenerKind::Cluster).request("CLIENT PAUSE 10000"), "+OK|");
    assert_eq!(paused_nodes(&cluster), [true, false, false]);
}

#[test]
fn write_pause_allows_read_only_transactions_and_scripts() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let begun = client.node.now();
    client.run("CLIENT PAUSE 5000 WRITE");
    other.run("MULTI");
    other.run("GET k");
    assert_eq!(other.request("EXEC"), "*1|$-1|");
    assert_eq!(other.request(r##"EVAL "#!lua flags=no-writes\nreturn 7" 0"##), ":7|");
    assert!((client.node.now() - begun).as_millis() < 5000, "read-only requests did not wait for the pause");
    other.run("MULTI");
    other.run("SET k v");
    assert_eq!(other.request("EXEC"), "*1|+OK|");
    assert!((client.node.now() - begun).as_millis() >= 5000);
}

#[test]
fn waitaof_replies_like_redis_without_aof() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request("WAITAOF 0 0 0"), "*2|:0|:0|");
    assert!(client.request("WAITAOF 1 0 0").starts_with("-ERR WAITAOF cannot be used when numlocal is set"));
}

#[test]
fn monitor_shows_commands_but_not_secrets() {
    let cluster = Cluster::new(1);
    let mut monitor = cluster.client(0, ListenerKind::Gateway);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(monitor.request("MONITOR"), "+OK|");
    client.call(&["SET", "k\n", "a\"b\x01"]);
    client.run("AUTH default secret");
    client.run("CONFIG GET port");
    client.run("SELECT 3");
    client.run("GET k");
    client.call(&["EVAL", "return redis.call('GET', 'k')", "0"]);
    client.run("MULTI");
    client.run("EXEC");
    let shown: Vec<String> =
        monitor.pushes().split('|').map(|line| line.split_once(' ').map_or("", |(_, rest)| rest).into()).collect();
    assert_eq!(
        shown,
        [
            r#"[0 192.0.2.1:40001] "SET" "k\n" "a\"b\x01""#,
            r#"[0 192.0.2.1:40001] "SELECT" "3""#,
            r#"[3 192.0.2.1:40001] "GET" "k""#,
            r#"[3 192.0.2.1:40001] "EVAL" "return redis.call('GET', 'k')" "0""#,
            r#"[3 lua] "GET" "k""#,
            r#"[3 192.0.2.1:40001] "MULTI""#,
            r#"[3 192.0.2.1:40001] "EXEC""#,
            ""
        ]
    );
    assert_eq!(monitor.request("RESET"), "+RESET|");
    assert_eq!(monitor.pushes(), "");
    client.run("GET k");
    assert_eq!(monitor.pushes(), "");
    assert!(!client.node.keyspace.events.are_requests_watched());
}

#[test]
fn monitor_shows_retried_request_once() {
    let cluster = Cluster::new(2);
    let mut metadata = fixture::metadata(2);
    metadata.epoch.0 += 1;
    metadata.table.iter_mut().for_each(|partition| *partition = fixture::copied(0, 1));
    // The node has no lease yet, so the write is retried.
    cluster.publish(&metadata);
    let mut monitor = cluster.client(0, ListenerKind::Gateway);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(monitor.request("MONITOR"), "+OK|");
    assert!(client.request("SET k v").starts_with('-'), "the retries time out");
    assert_eq!(monitor.pushes().matches("\"SET\" \"k\" \"v\"").count(), 1);
}

fn invalidated(key: &str) -> String {
    format!(">2|$10|invalidate|*1|${}|{key}|", key.len())
}

#[test]
fn tracking_invalidates_each_read_key_once() {
    let cluster = Cluster::new(1);
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    let mut writer = cluster.client(0, ListenerKind::Gateway);
    reader.run("HELLO 3");
    assert_eq!(reader.request("CLIENT TRACKINGINFO"), "%3|$5|flags|~1|$3|off|$8|redirect|:-1|$8|prefixes|*0|");
    assert_eq!(reader.request("CLIENT TRACKING ON"), "+OK|");
    assert_eq!(reader.request("CLIENT TRACKINGINFO"), "%3|$5|flags|~1|$2|on|$8|redirect|:0|$8|prefixes|*0|");
    assert_eq!(reader.request("CLIENT GETREDIR"), ":0|");
    reader.run("GET a");
    reader.run("MGET b c");
    writer.run("SET a 1");
    assert_eq!(reader.pushes(), invalidated("a"));
    writer.run("SET a 2");
    assert_eq!(reader.pushes(), "", "the key has not been read since the last invalidation");
    reader.call(&["EVAL", "return redis.call('GET', 'a')", "0"]);
    writer.run("SET a 3");
    assert_eq!(reader.pushes(), invalidated("a"), "reads in a script are tracked");
    reader.call(&["EVAL", "return redis.call('SET', 'named', 1)", "2", "a", "named"]);
    reader.call(&["EVAL_RO", "return redis.call('PING')", "1", "named"]);
    writer.run("MSET a 4 named 2");
    assert_eq!(reader.pushes(), "", "declaring keys for a script does not track them");
    writer.run("SET c 1 NX");
    writer.run("SET c 1 NX");
    assert_eq!(reader.pushes(), invalidated("c"));
    reader.run("GET a");
    assert_eq!(reader.request("DEL a"), ":1|");
    assert_eq!(reader.pushes(), invalidated("a"), "the client's own writes also invalidate");
    reader.run("GET t");
    writer.run("SET t 1 PX 10");
    reader.run("GET t");
    reader.pushes();
    crate::tests::fixture::pass(std::time::Duration::from_millis(20));
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), invalidated("t"), "expiry invalidates the key");
    reader.run("GET b");
    writer.run("FLUSHALL");
    assert_eq!(reader.pushes(), ">2|$10|invalidate|_|");
    reader.run("CLIENT TRACKING OFF");
    reader.run("GET b");
    writer.run("SET b 1");
    assert_eq!(reader.pushes(), "");
    assert!(!reader.node.keyspace.events.are_watched());
}

#[test]
fn transaction_reads_are_tracked_on_any_node() {
    let cluster = Cluster::new(2);
    let [here, there] = [0, 1].map(|node| key_of(node, 2, 0));
    for mode in ["", " OPTIN"] {
        for read in [vec![&here], vec![&there], vec![&here, &there]] {
            let mut reader = cluster.client(0, ListenerKind::Gateway);
            let mut writer = cluster.client(0, ListenerKind::Gateway);
            reader.run("HELLO 3");
            reader.run(&format!("CLIENT TRACKING ON{mode}"));
            if !mode.is_empty() {
                reader.run("CLIENT CACHING YES");
            }
            reader.run("MULTI");
            read.iter().for_each(|key| drop(reader.run(&format!("PTTL {key}"))));
            read.iter().for_each(|key| drop(reader.run(&format!("GET {key}"))));
            reader.run("EXEC");
            cluster.exchange_interests();
            for key in &read {
                writer.run(&format!("SET {key} 1"));
                cluster.exchange_interests();
                assert_eq!(reader.pushes(), invalidated(key), "{mode} {read:?}");
            }
            reader.run(&format!("GET {here}"));
            writer.run(&format!("SET {here} 1"));
            let is_reported = !reader.pushes().is_empty();
            assert_eq!(is_reported, mode.is_empty(), "CLIENT CACHING applies only until the transaction ends");
            if mode.is_empty() {
                continue;
            }
            ["CLIENT CACHING YES", "MULTI", "DISCARD"].iter().for_each(|line| drop(reader.run(line)));
            reader.run(&format!("GET {here}"));
            writer.run(&format!("SET {here} 1"));
            assert_eq!(reader.pushes(), "", "DISCARD also resets CLIENT CACHING");
        }
    }
}

#[test]
fn tracking_modes_match_redis() {
    let cluster = Cluster::new(1);
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    let mut writer = cluster.client(0, ListenerKind::Gateway);
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON OPTIN NOLOOP");
    reader.run("GET a");
    assert_eq!(reader.request("CLIENT CACHING YES"), "+OK|");
    assert!(reader.request("CLIENT TRACKINGINFO").contains("|$2|on|$5|optin|$11|caching-yes|$6|noloop|"));
    reader.run("GET b");
    reader.run("GET c");
    reader.run("CLIENT CACHING YES");
    reader.run("GET d");
    reader.run("SET d 1");
    ["a", "b", "c"].iter().for_each(|key| drop(writer.run(&format!("SET {key} 1"))));
    assert_eq!(reader.pushes(), invalidated("b"));
    reader.run("CLIENT TRACKING OFF");
    reader.run("CLIENT TRACKING ON OPTOUT");
    reader.run("GET a");
    reader.run("CLIENT CACHING NO");
    reader.run("GET b");
    ["a", "b"].iter().for_each(|key| drop(writer.run(&format!("SET {key} 1"))));
    assert_eq!(reader.pushes(), invalidated("a"));
    reader.run("CLIENT TRACKING OFF");
    assert_eq!(reader.request("CLIENT TRACKING ON BCAST PREFIX user: PREFIX item:"), "+OK|");
    writer.run("SET user:1 x");
    writer.run("SET other x");
    assert_eq!(reader.pushes(), invalidated("user:1"));
    writer.run("DEL user:1");
    assert_eq!(reader.pushes(), invalidated("user:1"), "BCAST invalidates keys that were never read");
    writer.run("MSET user:1 x other x item:1 x");
    assert_eq!(reader.pushes(), invalidated("item:1") + &invalidated("user:1"), "one message per prefix");
    writer.run("MSET user:1 1 user:2 1");
    assert_eq!(reader.pushes(), ">2|$10|invalidate|*2|$6|user:1|$6|user:2|", "one message for all keys of a request");
    ["MULTI", "INCR user:1", "INCR user:2", "EXEC"].iter().for_each(|line| drop(writer.run(line)));
    assert_eq!(
        reader.pushes(),
        ">2|$10|invalidate|*2|$6|user:1|$6|user:2|",
        "one message for all keys of a transaction"
    );
    for (line, reply) in [
        (
            "CLIENT TRACKING ON BCAST PREFIX user:1",
            "-ERR Prefix 'user:1' overlaps with an existing prefix 'user:'. Prefixes for a single client must not overlap.|",
        ),
        (
            "CLIENT TRACKING ON BCAST PREFIX a PREFIX ab",
            "-ERR Prefix 'a' overlaps with another provided prefix 'ab'. Prefixes for a single client must not overlap.|",
        ),
        (
            "CLIENT TRACKING ON",
            "-ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.|",
        ),
        ("CLIENT TRACKING ON PREFIX a", "-ERR PREFIX option requires BCAST mode to be enabled|"),
        ("CLIENT TRACKING ON BCAST OPTIN", "-ERR OPTIN and OPTOUT are not compatible with BCAST|"),
        ("CLIENT TRACKING ON REDIRECT 77", "-ERR The client ID you want redirect to does not exist|"),
        ("CLIENT TRACKING maybe", "-ERR syntax error|"),
        (
            "CLIENT CACHING YES",
            "-ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled|",
        ),
    ] {
        assert_eq!(reader.request(line), reply, "{line}");
    }
}

#[test]
fn invalidations_are_redirected_to_resp2_connection() {
    let cluster = Cluster::new(1);
    let mut listener = cluster.client(0, ListenerKind::Gateway);
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    let id = listener.session.id();
    listener.run("SUBSCRIBE __redis__:invalidate");
    assert_eq!(reader.request(&format!("CLIENT TRACKING ON REDIRECT {id}")), "+OK|");
    assert_eq!(reader.request("CLIENT GETREDIR"), format!(":{id}|"));
    reader.run("GET k");
    reader.run("SET k v");
    assert_eq!(listener.pushes(), "*3|$7|message|$20|__redis__:invalidate|*1|$1|k|");
    reader.run("FLUSHALL");
    assert_eq!(listener.pushes(), "*3|$7|message|$20|__redis__:invalidate|$-1|");
    drop(listener);
    reader.run("HELLO 3");
    reader.run("GET k");
    reader.run("SET k v");
    assert_eq!(reader.pushes(), format!(">2|$21|tracking-redir-broken|:{id}|"));
    assert!(reader.request("CLIENT TRACKINGINFO").contains("broken_redirect"));
}

#[test]
fn remote_keys_are_tracked_through_any_gateway() {
    use crate::tests::fixture::{self, key_of};
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    let mut writer = cluster.client(2, ListenerKind::Gateway);
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON");
    let key = key_of(1, 3, 0);
    reader.run(&format!("GET {key}"));
    writer.run(&format!("SET {key} v"));
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), invalidated(&key));
    reader.run(&format!("GET {key}"));
    writer.run("FLUSHALL");
    cluster.exchange_interests();
    assert!(reader.pushes().contains(">2|$10|invalidate|_|"));
    reader.run(&format!("GET {key}"));
    let mut moved = fixture::metadata(3);
    moved.epoch.0 += 1;
    let its = moved.table.iter_mut().filter(|partition| partition.holder() == Some(fixture::id(1)));
    its.for_each(|partition| *partition = fixture::held_by(2));
    cluster.publish(&moved);
    assert_eq!(reader.pushes(), invalidated(&key), "moving the slot invalidates the key");
    cluster.broken.borrow_mut().insert(fixture::id(1), dcache_state::sub_request::ForwardError::TimedOut);
    let mut late = cluster.client(2, ListenerKind::Gateway);
    assert_eq!(late.request("CLIENT TRACKING ON"), "+OK|", "the keys of a silent node are invalidated instead");
}

#[test]
fn forwarded_writes_invalidate_locally_before_owner_reports() {
    use crate::tests::fixture::key_of;
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON");
    let (one, other) = (key_of(1, 3, 0), key_of(2, 3, 0));
    reader.run(&format!("GET {one}"));
    reader.run(&format!("SET {one} v"));
    assert_eq!(reader.pushes(), invalidated(&one), "invalidated by the client's own write");
    reader.run(&format!("MGET {one} {other}"));
    cluster.client(0, ListenerKind::Gateway).run(&format!("MSET {one} v {other} v"));
    let output = reader.pushes();
    assert!(output.contains(&invalidated(&one)) && output.contains(&invalidated(&other)), "{output}");
    // Deliver the owners' pending invalidations for these writes.
    cluster.exchange_interests();
    reader.run("CLIENT TRACKING OFF");
    reader.run("CLIENT TRACKING ON NOLOOP");
    reader.run(&format!("GET {one}"));
    reader.run(&format!("SET {one} v"));
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), "", "NOLOOP suppresses the client's own write");
}

#[test]
fn noloop_suppresses_only_own_writes_across_nodes() {
    use crate::tests::fixture::key_of;
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut other = cluster.client(2, ListenerKind::Gateway);
    other.run("HELLO 3");
    other.run("CLIENT TRACKING ON NOLOOP");
    for (mode, node) in [("", 0), ("", 1), ("BCAST", 0), ("BCAST", 1)] {
        let key = key_of(node, 3, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("HELLO 3");
        client.run(&format!("CLIENT TRACKING ON NOLOOP {mode}"));
        for write in ["SET KEY v", "MSET KEY v elsewhere v", "DEL KEY"] {
            client.run(&format!("GET {key}"));
            client.run(&write.replace("KEY", &key));
            // Read the key again before its owner has reported the write.
            client.run(&format!("GET {key}"));
            cluster.exchange_interests();
            assert_eq!(client.pushes(), "", "{mode} {write} at node {node}");
            other.run(&format!("SET {key} w"));
            cluster.exchange_interests();
            assert_eq!(client.pushes(), invalidated(&key), "{mode} after {write} at node {node}");
        }
    }
}

#[test]
fn lost_invalidation_is_sent_again() {
    use crate::tests::fixture::{self, key_of};
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON");
    let key = key_of(1, 2, 0);
    reader.run(&format!("GET {key}"));
    cluster.broken.borrow_mut().insert(fixture::id(0), dcache_state::sub_request::ForwardError::LinkLost);
    let mut writer = cluster.client(1, ListenerKind::Gateway);
    writer.run(&format!("SET {key} v"));
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), "");
    cluster.broken.borrow_mut().clear();
    fixture::pass(std::time::Duration::from_secs(1));
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), invalidated(&key));
}

#[test]
fn woken_read_tracks_its_key_again() {
    for (owner, mode) in [(0, "ON"), (1, "ON"), (0, "ON OPTIN"), (1, "ON OPTIN")] {
        let cluster = Cluster::new(2);
        cluster.exchange_interests();
        let key = key_of(owner, 2, 0);
        let mut reader = cluster.client(0, ListenerKind::Gateway);
        let mut writer = cluster.client(1, ListenerKind::Gateway);
        reader.run("HELLO 3");
        reader.run(&format!("CLIENT TRACKING {mode}"));
        reader.run("CLIENT CACHING YES");
        assert_eq!(reader.request(&format!("XREAD BLOCK 0 STREAMS {key} 0")), "");

        writer.run(&format!("XADD {key} 1-1 n 1"));
        cluster.exchange_interests();
        assert_eq!(reader.pushes(), invalidated(&key));
        assert!(reader.received().contains("1-1"));

        writer.run(&format!("XADD {key} 1-2 n 2"));
        cluster.exchange_interests();
        assert_eq!(reader.pushes(), invalidated(&key), "{mode} at node {owner}");
    }
}

#[test]
fn only_modified_collections_are_invalidated() {
    let cluster = Cluster::new(1);
    let mut reader = cluster.client(0, ListenerKind::Gateway);
    let mut writer = cluster.client(0, ListenerKind::Gateway);
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON");
    writer.run("SADD s a b");
    writer.run("SET bits a");
    for (request, stale) in [
        ("SADD s a", ""),
        ("SADD s c", "s"),
        ("SUNIONSTORE u s", "u"),
        ("SINTERSTORE none s none", ""),
        ("SMOVE s none c", "s none"),
        ("BITOP NOT u bits", "u"),
        ("SETBIT bits 0 0", ""),
        ("SETBIT bits 0 1", "bits"),
        ("HSET h f v", "h"),
        ("LPOP none", ""),
    ] {
        for key in ["s", "u", "none", "bits", "h"] {
            reader.run(&format!("EXISTS {key}"));
        }
        assert_eq!(reader.pushes(), "", "before {request}");
        writer.run(request);
        let output: String = stale.split_whitespace().map(invalidated).collect();
        assert_eq!(reader.pushes(), output, "{request}");
    }
}

#[test]
fn gateway_lists_and_kills_clients_of_all_nodes() {
    let cluster = Cluster::new(3);
    let [mut admin, mut second, mut third] =
        [0, 1, 2].map(|node| cluster.client_of_host(&format!("192.0.2.{node}"), node, ListenerKind::Gateway));
    assert_eq!(admin.run("CLIENT LIST").matches(" addr=").count(), 3);
    assert_eq!(cluster.client(0, ListenerKind::Cluster).run("CLIENT LIST").matches(" addr=").count(), 2);
    let id = second.session.id();
    second.run(&format!("BLPOP {} 0", crate::tests::fixture::key_of(1, 3, 0)));
    assert_eq!((admin.request(&format!("CLIENT UNBLOCK {id}")), second.received()), (":1|".into(), "*-1|".into()));
    assert_eq!(admin.request(&format!("CLIENT KILL ID {id}")), ":1|");
    assert_eq!([second.request("PING"), third.request("PING")], ["", "+PONG|"]);
    assert_eq!(admin.request("CLIENT KILL 192.0.2.2:1"), "-ERR No such client|");
    assert_eq!([admin.request("CLIENT KILL 192.0.2.2:40000"), third.request("PING")], ["+OK|", ""]);
    cluster.broken.borrow_mut().insert(cluster.nodes[1].config().id, dcache_state::sub_request::ForwardError::TimedOut);
    assert!(admin.run("CLIENT KILL TYPE pubsub").starts_with("-TRYAGAIN"));
}
