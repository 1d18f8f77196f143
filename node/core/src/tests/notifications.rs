//! Tests of notifications between nodes: from scripts, and with lost requests, silent nodes and changing members.

use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, id, key_of, pass};
use dcache_cluster::metadata::{InvalidationClock, Metadata};
use dcache_protocol::NodeState;
use dcache_state::clients::listener_kind::ListenerKind::{self, Gateway};
use dcache_state::sub_request::ForwardError;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(100);

fn cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::new(nodes);
    cluster.exchange_interests();
    cluster
}

fn subscriber(cluster: &Cluster, node: usize) -> Caller<'_> {
    let mut client = cluster.client(node, Gateway);
    assert_eq!(client.request("SUBSCRIBE c"), "*3|$9|subscribe|$1|c|:1|");
    client
}

/// Returns a client of `node` that has cached `key`.
fn tracker<'a>(cluster: &'a Cluster, node: usize, key: &str) -> Caller<'a> {
    let mut client = cluster.client(node, Gateway);
    client.run("HELLO 3");
    assert_eq!(client.request("CLIENT TRACKING ON"), "+OK|");
    client.run(&format!("GET {key}"));
    client
}

fn message(text: &str) -> String {
    format!("*3|$7|message|$1|c|${}|{text}|", text.len())
}

fn invalidated(key: &str) -> String {
    format!(">2|$10|invalidate|*1|${}|{key}|", key.len())
}

/// Lets the nodes exchange notifications for `ms` milliseconds.
fn run_for(cluster: &Cluster, ms: u32) {
    for _ in 0..ms / 100 {
        pass(TICK);
        cluster.exchange_interests();
    }
}

fn make_unreachable(cluster: &Cluster, nodes: &[usize]) {
    *cluster.broken.borrow_mut() = nodes.iter().map(|node| (id(*node), ForwardError::TimedOut)).collect();
}

/// Returns the metadata `epochs` versions after the first, in which `node` is marked down.
fn with_down(nodes: usize, node: usize, epochs: u64) -> Metadata {
    let mut metadata = fixture::metadata(nodes);
    metadata.epoch.0 += epochs;
    metadata.nodes.get_mut(&id(node)).expect("a member").state = NodeState::Down;
    metadata
}

#[test]
fn repeated_and_late_batches_deliver_once() {
    let cluster = cluster(2);
    let mut subscriber = subscriber(&cluster, 1);
    let mut publisher = cluster.client(0, Gateway);

    let pending_reply = publisher.start(&["PUBLISH", "c", "1"]);
    let batch = cluster.nodes[0].interest_requests().pop().expect("a batch");
    assert!(cluster.carry(&batch).is_ok());
    cluster.nodes[0].on_interests_reply(id(1), &Err(ForwardError::TimedOut));
    assert!(!pending_reply.is_ready(), "the reply waits for an acknowledgement");
    assert_eq!(publisher.finish(pending_reply), ":1|");

    assert_eq!(publisher.request("PUBLISH c 2"), ":1|");
    assert!(cluster.carry(&batch).is_ok());
    assert_eq!(subscriber.pushes(), message("1") + &message("2"));
    assert!(!subscriber.closed);
}

#[test]
fn silence_invalidates_keys_and_then_disconnects_subscribers() {
    let cluster = cluster(2);
    let key = key_of(1, 2, 0);
    let mut subscriber = subscriber(&cluster, 0);
    let mut tracker = tracker(&cluster, 0, &key);

    run_for(&cluster, 10_000);
    assert_eq!((tracker.pushes(), subscriber.session.is_killed()), (String::new(), false));

    make_unreachable(&cluster, &[0, 1]);
    run_for(&cluster, 3000);
    assert_eq!((tracker.pushes(), subscriber.session.is_killed()), (invalidated(&key), false));

    run_for(&cluster, 3000);
    assert_eq!(subscriber.pushes(), "");
    assert!(subscriber.closed && !tracker.session.is_killed());
}

#[test]
fn skipped_node_disconnects_subscribers_whatever_follows() {
    for is_crash in [false, true] {
        let cluster = cluster(2);
        let mut subscriber = subscriber(&cluster, 1);
        let mut publisher = cluster.client(0, Gateway);

        make_unreachable(&cluster, &[1]);
        assert_eq!(publisher.request("PUBLISH c 1"), ":0|");
        let before = cluster.nodes[0].monotonic();
        assert_eq!(publisher.request("PUBLISH c 2"), ":0|");
        assert_eq!(cluster.nodes[0].monotonic(), before, "only the first message waits");

        if is_crash {
            cluster.nodes[1].publish(Arc::new(with_down(2, 0, 1)), None);
        } else {
            make_unreachable(&cluster, &[]);
            run_for(&cluster, 300);
        }
        assert_eq!(subscriber.pushes(), "");
        assert!(subscriber.closed, "crash: {is_crash}");
    }
}

#[test]
fn crash_disconnects_only_subscribers_to_events() {
    let cluster = cluster(3);
    cluster.client(0, Gateway).run("CONFIG SET notify-keyspace-events KA");
    let subscriber = subscriber(&cluster, 0);
    let mut listener = cluster.client(0, Gateway);
    listener.run("PSUBSCRIBE __keyspace@0__:*");

    make_unreachable(&cluster, &[2]);
    run_for(&cluster, 2000);
    cluster.publish(&with_down(3, 2, 10));
    run_for(&cluster, 10_000);
    assert_eq!((subscriber.session.is_killed(), listener.session.is_killed()), (false, true));
}

#[test]
fn node_that_was_down_disconnects_its_subscribers() {
    let cluster = cluster(2);
    cluster.lease();
    let subscriber = subscriber(&cluster, 1);

    // The node misses the version in which it was down.
    cluster.nodes[1].lease.revoke();
    let mut returned = fixture::metadata(2);
    returned.epoch.0 += 2;
    cluster.nodes[1].publish(Arc::new(returned), None);
    assert!(subscriber.session.is_killed());
}

#[test]
fn stopping_node_disconnects_no_subscribers() {
    let cluster = cluster(2);
    cluster.lease();

    let mut listener = cluster.client(0, Gateway);
    assert_eq!(listener.request("CONFIG SET notify-keyspace-events KA"), "+OK|");
    assert!(listener.request("PSUBSCRIBE __keyspace@0__:*").ends_with(":1|"));

    // The node skips a version after it has given up its lease.
    cluster.nodes[1].lease.revoke();
    let mut metadata = (*cluster.nodes[0].view().metadata).clone();
    metadata.epoch.0 += 2;
    cluster.publish(&metadata);

    run_for(&cluster, 1000);
    assert!(!listener.session.is_killed());
}

#[test]
fn starting_node_disconnects_no_subscribers() {
    let clock = InvalidationClock { end: 1 << 19, ..InvalidationClock::default() };
    let metadata = Metadata { invalidation_clock: Some(clock), ..with_down(2, 1, 0) };
    let cluster = Cluster::of(vec![fixture::node(0, &metadata), fixture::node(1, &Metadata::empty())]);
    fixture::lease(&cluster.nodes[0]);

    let mut listener = cluster.client(0, Gateway);
    assert_eq!(listener.request("CONFIG SET notify-keyspace-events KA"), "+OK|");
    assert!(listener.request("PSUBSCRIBE __keyspace@0__:*").ends_with(":1|"));

    // The node skips a version before its first lease.
    let mut metadata = (*cluster.nodes[0].view().metadata).clone();
    metadata.nodes.get_mut(&id(1)).expect("a member").state = NodeState::Up;
    for epochs in [1, 2] {
        metadata.epoch.0 += epochs;
        cluster.publish(&metadata);
        run_for(&cluster, 100);
    }

    cluster.lease();
    run_for(&cluster, 1000);
    assert!(!listener.session.is_killed());

    assert_eq!(cluster.client(1, Gateway).request(&format!("SET {} v", key_of(1, 2, 0))), "+OK|");
    run_for(&cluster, 100);

    let pushes = listener.pushes();
    assert!(pushes.ends_with("|set|"), "{pushes}");
}

#[test]
fn node_without_lease_confirms_nothing() {
    let cluster = cluster(2);
    cluster.nodes[0].lease.revoke();

    let mut client = cluster.client(0, Gateway);
    for line in ["PUBLISH c 1", "SUBSCRIBE c", "EVAL \"return redis.call('PUBLISH', 'c', 1)\" 0"] {
        assert!(client.request(line).starts_with("-CLUSTERDOWN "), "{line}");
    }
}

#[test]
fn cluster_without_listeners_sends_nothing() {
    let cluster = cluster(3);
    drop(subscriber(&cluster, 0));
    cluster.exchange_interests();

    let before = cluster.carried.get();
    run_for(&cluster, 10_000);
    assert_eq!(cluster.carried.get(), before);
}

#[test]
fn joining_node_learns_of_existing_listeners() {
    let metadata = fixture::metadata(2);
    let cluster = Cluster::of(vec![fixture::node(0, &metadata), fixture::node(1, &Metadata::empty())]);
    let key = key_of(1, 2, 0);
    let mut tracker = tracker(&cluster, 0, &key_of(0, 2, 0));
    cluster.exchange_interests();

    cluster.nodes[1].publish(Arc::new(Metadata::empty()), None);
    cluster.nodes[1].publish(Arc::new(metadata), None);
    run_for(&cluster, 100);

    tracker.run(&format!("GET {key}"));
    cluster.client(1, Gateway).run(&format!("SET {key} v"));
    cluster.exchange_interests();
    assert_eq!(tracker.pushes(), invalidated(&key));
}

#[test]
fn invalidations_are_redirected_to_another_gateway() {
    let cluster = cluster(3);
    let key = key_of(2, 3, 0);
    let mut target = cluster.client(1, Gateway);
    let target_id = target.session.id();
    target.run("SUBSCRIBE __redis__:invalidate");

    let mut reader = cluster.client(0, Gateway);
    reader.run("HELLO 3");
    let refusal = reader.request(&format!("CLIENT TRACKING ON REDIRECT {}", target_id + 1));
    assert_eq!(refusal, "-ERR The client ID you want redirect to does not exist|");
    assert!(reader.request("CLIENT TRACKINGINFO").contains("|off|"));
    assert_eq!(reader.request(&format!("CLIENT TRACKING ON REDIRECT {target_id}")), "+OK|");

    let mut change = || {
        reader.run(&format!("GET {key}"));
        cluster.client(2, Gateway).run(&format!("SET {key} v"));
        cluster.exchange_interests();
        reader.pushes()
    };
    assert_eq!(change(), "");
    assert_eq!(target.pushes(), format!("*3|$7|message|$20|__redis__:invalidate|*1|${}|{key}|", key.len()));

    make_unreachable(&cluster, &[0]);
    run_for(&cluster, 3000);
    assert_eq!(target.pushes(), "*3|$7|message|$20|__redis__:invalidate|$-1|", "the tracking node is silent");

    make_unreachable(&cluster, &[]);
    run_for(&cluster, 1000);
    drop(target);
    assert_eq!(change(), format!(">2|$21|tracking-redir-broken|:{target_id}|"));
}

#[test]
fn redirect_target_is_disconnected_once_tracker_is_down() {
    let cluster = cluster(3);
    // A subscriber could be disconnected for another reason.
    let target = cluster.client(1, Gateway);
    let mut reader = cluster.client(0, Gateway);
    assert_eq!(reader.request(&format!("CLIENT TRACKING ON REDIRECT {}", target.session.id())), "+OK|");

    make_unreachable(&cluster, &[0]);
    run_for(&cluster, 100);
    assert!(!target.session.is_killed());

    cluster.nodes[1].publish(Arc::new(with_down(3, 0, 1)), None);
    run_for(&cluster, 100);
    assert!(target.session.is_killed());
}

#[test]
fn script_publishes_like_a_client() {
    let cluster = cluster(3);
    let mut subscribers = [Gateway, ListenerKind::Cluster].map(|port| cluster.client(1, port));
    for subscriber in &mut subscribers {
        subscriber.run("SUBSCRIBE c");
    }

    let mut client = cluster.client(0, Gateway);
    let script = "redis.call('INCR', KEYS[1]) \
        return {redis.call('PUBLISH', 'c', 'm'), redis.call('PUBSUB', 'NUMSUB', 'c')[2]}";
    for owner in 0..3 {
        assert_eq!(client.call(&["EVAL", script, "1", &key_of(owner, 3, 0)]), "*2\r\n:2\r\n:2\r\n", "node {owner}");
        assert_eq!(subscribers.each_mut().map(Caller::pushes), [message("m"), message("m")], "before the reply");
    }
}

#[test]
fn script_keeps_messages_and_events_in_order() {
    let cluster = cluster(2);
    let mut client = cluster.client(0, Gateway);
    client.run("CONFIG SET notify-keyspace-events EA");
    let mut subscriber = cluster.client(1, Gateway);
    subscriber.run("SUBSCRIBE c __keyevent@0__:set __keyevent@0__:del");

    let script = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'c', 'm') redis.call('DEL', KEYS[1])";
    client.call(&["EVAL", script, "1", &key_of(0, 2, 0)]);
    cluster.exchange_interests();

    let pushes = subscriber.pushes();
    let places = [":set|", "|c|", ":del|"].map(|text| pushes.find(text).expect("a push"));
    assert!(places.is_sorted(), "{pushes}");
}

#[test]
fn transaction_keeps_messages_and_scripts_in_order() {
    let cluster = cluster(3);
    let mut subscriber = subscriber(&cluster, 1);
    let mut client = cluster.client(0, Gateway);

    for owner in 0..3 {
        client.run("MULTI");
        client.run("PUBLISH c first");
        client.call(&["EVAL", "return redis.call('PUBLISH', 'c', 'second')", "1", &key_of(owner, 3, 0)]);
        client.run("PUBLISH c third");

        assert_eq!(client.request("EXEC"), "*3|:1|:1|:1|", "node {owner}");
        assert_eq!(subscriber.pushes(), ["first", "second", "third"].map(message).concat(), "node {owner}");
    }
}

#[test]
fn script_waits_for_earlier_messages() {
    let cluster = cluster(2);
    let _subscriber = subscriber(&cluster, 1);
    let mut client = cluster.client(0, Gateway);

    let lines = ["PUBLISH c 1\r\n", "PUBLISH c 2\r\n", "EVAL return(1) 0\r\n"];
    let steps = lines.map(|line| client.session.advance(&client.node, line.as_bytes(), &mut Vec::new()).step);
    assert!(matches!(steps, [Step::Forward(_), Step::Forward(_), Step::Waiting]), "{steps:?}");
}
