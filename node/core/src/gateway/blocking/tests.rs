//! Tests of blocking commands on remote keys: fairness, key order, lost messages and slot moves.

use super::*;
use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, held_by, id, key_of};
use dcache_notifications::BlockedClients;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Epoch, NodeState};
use std::sync::Arc;

/// Returns a client of node `number` that is blocked on the command `line`.
fn waiting<'a>(cluster: &'a Cluster, number: usize, line: &str) -> Caller<'a> {
    let mut client = cluster.client(number, ListenerKind::Gateway);
    assert_eq!(client.request(line), "", "{line}");
    assert!(client.blocked.is_some(), "{line}");
    client
}

fn popped(key: &str, item: &str) -> String {
    format!("*2|${}|{key}|${}|{item}|", key.len(), item.len())
}

/// Moves all partitions of node `from` to node `to`.
fn hand_over(cluster: &Cluster, from: usize, to: usize) {
    hand_over_at(cluster, from, to, 1);
}

/// Moves the partitions that node `from` had at first to node `to`, in a view that is `epochs` newer than the first.
fn hand_over_at(cluster: &Cluster, from: usize, to: usize, epochs: u64) {
    let mut metadata = fixture::metadata(cluster.nodes.len());
    for partition in metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(from))) {
        *partition = held_by(to);
    }
    metadata.epoch = Epoch(metadata.epoch.0 + epochs);
    cluster.publish(&metadata);
}

/// Runs maintenance, then returns whether every node is free of waiters.
fn has_no_waiters(cluster: &Cluster) -> bool {
    cluster.exchange_interests();
    fixture::pass(Duration::from_secs(2));
    cluster.nodes.iter().for_each(|node| _ = node.maintain(0, 1));
    cluster.nodes.iter().all(|node| !node.blocking.has_waiters())
}

#[test]
fn client_blocks_on_keys_of_any_node() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    for at in 0..3 {
        for pusher in 0..3 {
            let key = key_of(1, 3, 0);
            let mut client = waiting(&cluster, at, &format!("BLPOP {key} 0"));
            assert!(cluster.nodes[1].blocking.has_waiters(), "the key's owner has registered the waiter");
            assert_eq!(cluster.client(pusher, ListenerKind::Gateway).request(&format!("RPUSH {key} a")), ":1|");
            cluster.exchange_interests();
            assert_eq!(client.received(), popped(&key, "a"), "blocked on node {at}, pushed on node {pusher}");
        }
    }
    let key = key_of(1, 3, 1);
    let mut client = waiting(&cluster, 0, &format!("BZPOPMIN {key} 0"));
    cluster.client(1, ListenerKind::Cluster).run(&format!("ZADD {key} 1 a"));
    cluster.exchange_interests();
    assert_eq!(client.received(), format!("*3|${}|{key}|$1|a|$1|1|", key.len()));
    let mut client = waiting(&cluster, 0, &format!("BLMOVE {key} {{{key}}}t LEFT LEFT 0"));
    let mut linked = waiting(&cluster, 2, &format!("BLMOVE {{{key}}}t {{{key}}}u LEFT LEFT 0"));
    cluster.client(2, ListenerKind::Gateway).run(&format!("RPUSH {key} a"));
    cluster.exchange_interests();
    assert_eq!(client.received(), "$1|a|");
    cluster.exchange_interests();
    assert_eq!(linked.received(), "$1|a|", "the moved element wakes the next client");
    drop((client, linked));
    assert!(has_no_waiters(&cluster));
}

#[test]
fn remote_pop_is_in_slow_log_once_served() {
    let (cluster, key) = (Cluster::new(3), key_of(1, 3, 0));
    cluster.exchange_interests();
    let mut other = cluster.client(0, ListenerKind::Gateway);
    other.run("CONFIG SET slowlog-log-slower-than 0");
    let mut client = waiting(&cluster, 0, &format!("BLPOP {key} 0"));
    assert_eq!(other.request("SLOWLOG GET").matches("BLPOP").count(), 0);
    other.run(&format!("RPUSH {key} a"));
    cluster.exchange_interests();
    assert_eq!(client.received(), popped(&key, "a"));
    assert_eq!(other.request("SLOWLOG GET").matches("BLPOP").count(), 1);
}

#[test]
fn remote_stream_read_waits_for_new_entries() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let mut writer = cluster.client(2, ListenerKind::Gateway);
    writer.run(&format!("XADD {key} 1-1 f old"));
    writer.run(&format!("XGROUP CREATE {key} g $"));
    let mut reader = waiting(&cluster, 0, &format!("XREAD BLOCK 0 STREAMS {key} $"));
    let mut consumer = waiting(&cluster, 2, &format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {key} >"));
    writer.run(&format!("XADD {key} 1-2 f new"));
    cluster.exchange_interests();
    let received = format!("*1|*2|${}|{key}|*1|*2|$3|1-2|*2|$1|f|$3|new|", key.len());
    assert_eq!((reader.received(), consumer.received()), (received.clone(), received));
    assert!(writer.request(&format!("XPENDING {key} g")).starts_with("*4|:1|$3|1-2|$3|1-2|"));
    let mut consumer = waiting(&cluster, 0, &format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {key} >"));
    writer.run(&format!("DEL {key}"));
    cluster.exchange_interests();
    assert!(consumer.received().starts_with("-NOGROUP No such key"));
    assert!(has_no_waiters(&cluster));
    let other = key_of(2, 3, 0);
    assert_eq!(writer.request(&format!("XREAD STREAMS {key} {other} 0 0")), "*-1|");
}

#[test]
fn blocking_on_pinned_database_matches_single_server() {
    let cluster = Cluster::new(3);
    cluster.publish(&crate::gateway::tests::pinned::pinning());
    cluster.exchange_interests();
    // These keys would be on three different nodes if the database were not pinned.
    let [a, b, c] = [0, 1, 2].map(|number| key_of(number, 3, 0));
    for at in 0..3 {
        let mut client = cluster.client(at, ListenerKind::Gateway);
        client.run("SELECT 3");
        assert_eq!(client.request(&format!("BRPOP {a} {b} {c} 0")), "");
        let mut other = cluster.client((at + 1) % 3, ListenerKind::Gateway);
        other.run(&format!("RPUSH {b} of-database-0"));
        other.run("SELECT 3");
        other.run("MULTI");
        other.run(&format!("RPUSH {c} third"));
        other.run(&format!("RPUSH {a} first"));
        assert_eq!(other.request("EXEC"), "*2|:1|:1|");
        cluster.exchange_interests();
        assert_eq!(client.received(), popped(&a, "first"), "the first key wins because both pushes were atomic");
        assert_eq!(other.request(&format!("LRANGE {c} 0 -1")), "*1|$5|third|");
        other.run("FLUSHALL");
    }
    assert!(has_no_waiters(&cluster));
}

#[test]
fn waiters_are_served_in_arrival_order_across_nodes() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let line = format!("BLPOP {key} 0");
    let mut clients = [0, 1, 2, 1].map(|at| waiting(&cluster, at, &line));
    let mut pusher = cluster.client(1, ListenerKind::Gateway);
    pusher.run(&format!("RPUSH {key} a"));
    assert_eq!(clients[1].received(), "", "the element is reserved for the first waiter");
    cluster.exchange_interests();
    assert_eq!(clients[0].received(), popped(&key, "a"));
    pusher.run(&format!("RPUSH {key} b"));
    assert_eq!(clients[1].received(), popped(&key, "b"), "a local waiter is served immediately");
    pusher.run(&format!("RPUSH {key} c d"));
    assert_eq!(clients[3].received(), "", "the first element is reserved for a remote waiter");
    cluster.exchange_interests();
    assert_eq!((clients[2].received(), clients[3].received()), (popped(&key, "c"), popped(&key, "d")));
    assert!(has_no_waiters(&cluster));
}

#[test]
fn waiters_of_one_push_are_notified_together() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let mut clients = [0, 2, 0].map(|at| waiting(&cluster, at, &format!("BLPOP {key} 0")));

    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} a b c"));
    cluster.exchange_interests();

    for (client, element) in clients.iter_mut().zip(["a", "b", "c"]) {
        assert_eq!(client.received(), popped(&key, element));
    }
    assert!(has_no_waiters(&cluster));
}

#[test]
fn later_clients_cannot_take_reserved_elements() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let target = format!("{{{key}}}target");
    let mut pusher = cluster.client(1, ListenerKind::Gateway);
    for (line, push, expected) in [
        (format!("BLPOP {key} 0"), "RPUSH K a b c", ["*2|K|$1|a|", "*2|K|$1|b|", "*2|K|$1|c|"]),
        (format!("BRPOP {key} 0"), "LPUSH K a b c", ["*2|K|$1|a|", "*2|K|$1|b|", "*2|K|$1|c|"]),
        (format!("BLMPOP 0 1 {key} LEFT"), "RPUSH K a b c", ["*2|K|*1|$1|a|", "*2|K|*1|$1|b|", "*2|K|*1|$1|c|"]),
        (format!("BLMOVE {key} {target} LEFT LEFT 0"), "RPUSH K a b c", ["$1|a|", "$1|b|", "$1|c|"]),
        (format!("BRPOPLPUSH {key} {target} 0"), "LPUSH K a b c", ["$1|a|", "$1|b|", "$1|c|"]),
        (format!("BZPOPMIN {key} 0"), "ZADD K 1 a 2 b 3 c", ["*3|K|$1|a|$1|1|", "*3|K|$1|b|$1|2|", "*3|K|$1|c|$1|3|"]),
        (format!("BZPOPMAX {key} 0"), "ZADD K 3 a 2 b 1 c", ["*3|K|$1|a|$1|3|", "*3|K|$1|b|$1|2|", "*3|K|$1|c|$1|1|"]),
    ] {
        let expected = expected.map(|expected| expected.replace('K', &format!("${}|{key}", key.len())));
        let mut first = waiting(&cluster, 0, &line);
        pusher.run(&push.replace('K', &key));
        // The first waiter has been notified but has not retried yet.
        let mut here = waiting(&cluster, 1, &line);
        let mut elsewhere = waiting(&cluster, 2, &line);
        cluster.exchange_interests();
        let received = [first.received(), here.received()];
        cluster.exchange_interests();
        assert_eq!([&received[..], &[elsewhere.received()]].concat(), expected, "{line}");
        assert_eq!(pusher.request(&format!("EXISTS {key}")), ":0|", "{line}");
        pusher.run(&format!("DEL {target}"));
    }
    assert!(has_no_waiters(&cluster));
}

#[test]
fn pop_prefers_the_surplus_of_a_reserved_key() {
    let high = key_of(1, 3, 0);

    for (at, owner_of_low) in [(1, 1), (2, 1), (1, 2), (2, 2), (2, 0)] {
        let low = key_of(owner_of_low, 3, 1);

        for (items, expected) in [("a b", popped(&high, "b")), ("a", popped(&low, "c"))] {
            let cluster = Cluster::new(3);
            cluster.exchange_interests();
            let mut first = waiting(&cluster, 0, &format!("BLPOP {high} 0"));

            let mut pusher = cluster.client(1, ListenerKind::Gateway);
            pusher.run(&format!("RPUSH {low} c"));
            pusher.run(&format!("RPUSH {high} {items}"));

            // The first waiter has been notified but has not retried yet.
            let mut second = cluster.client(at, ListenerKind::Gateway);
            let mut reply = second.request(&format!("BLPOP {high} {low} 0"));
            cluster.exchange_interests();
            assert_eq!(first.received(), popped(&high, "a"));

            cluster.exchange_interests();
            if reply.is_empty() {
                reply = second.received();
            }
            assert_eq!(reply, expected, "{items}, at node {at}, with the later key on node {owner_of_low}");
        }
    }
}

#[test]
fn pop_takes_later_key_if_the_surplus_vanishes() {
    let (high, low) = (key_of(1, 3, 0), key_of(2, 3, 0));
    let cluster = Cluster::new(3);
    cluster.exchange_interests();

    let mut first = waiting(&cluster, 0, &format!("BLMPOP 0 1 {high} LEFT COUNT 2"));
    let mut pusher = cluster.client(1, ListenerKind::Gateway);
    pusher.run(&format!("RPUSH {low} c"));
    pusher.run(&format!("RPUSH {high} a b"));
    let mut second = waiting(&cluster, 2, &format!("BLPOP {high} {low} 0"));

    cluster.exchange_interests();
    assert!(first.received().ends_with("*2|$1|a|$1|b|"));

    fixture::pass(RETRY_INTERVAL);
    assert_eq!(second.received(), popped(&low, "c"));
}

#[test]
fn move_across_nodes_keeps_its_turn_during_its_round() {
    for gateway in [0, 1] {
        let cluster = Cluster::new(3);
        cluster.exchange_interests();
        let key = key_of(1, 3, 0);
        let mut pusher = cluster.client(1, ListenerKind::Gateway);
        let mut mover = waiting(&cluster, gateway, &format!("BRPOPLPUSH {key} {} 0", key_of(2, 3, 0)));
        pusher.run(&format!("LPUSH {key} a b"));

        // The owner accepts the mover's retry, but its round has not locked the source yet.
        let owner = &cluster.nodes[1];
        let (blocked, view) = (mover.blocked.as_ref().expect("a waiter"), owner.view());
        let config = cluster.nodes[gateway].config();
        let requester = Requester { node: config.id, incarnation: config.incarnation, token: blocked.token() };
        let start = |command, args: Args<'_>| move_job(owner, &view, blocked.origin.header(), requester, command, args);
        assert!(with_request(&blocked.request(), start).flatten().is_some());

        let mut later = waiting(&cluster, 1, &format!("BRPOP {key} 0"));
        cluster.exchange_interests();
        assert_eq!(mover.received(), "$1|a|");

        cluster.exchange_interests();
        assert_eq!(later.received(), popped(&key, "b"));
        assert!(has_no_waiters(&cluster));
    }
}

#[test]
fn element_goes_to_next_waiter_after_error() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let target = format!("{{{key}}}target");
    let mut pusher = cluster.client(1, ListenerKind::Gateway);
    pusher.run(&format!("SET {target} no-list"));
    let mut first = waiting(&cluster, 0, &format!("BRPOPLPUSH {key} {target} 0"));
    let mut second = waiting(&cluster, 2, &format!("BRPOP {key} 0"));
    pusher.run(&format!("RPUSH {key} a"));
    cluster.exchange_interests();
    assert_eq!(first.received(), "-WRONGTYPE Operation against a key holding the wrong kind of value|");
    cluster.exchange_interests();
    assert_eq!(second.received(), popped(&key, "a"));
    assert!(has_no_waiters(&cluster));
}

#[test]
fn stream_readers_are_not_woken_without_new_entries() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let key = key_of(1, 2, 0);
    let mut writer = cluster.client(1, ListenerKind::Gateway);
    writer.run(&format!("XADD {key} 1-1 f old"));
    let mut readers = [0, 1, 0].map(|at| waiting(&cluster, at, &format!("XREAD BLOCK 0 STREAMS {key} $")));
    assert!(cluster.nodes[1].interest_requests().is_empty(), "no waiter is woken");
    writer.run(&format!("XADD {key} 1-2 f new"));
    cluster.exchange_interests();
    let received = readers.each_mut().map(Caller::received);
    assert!(received.iter().all(|received| received.contains("new") && !received.contains("old")), "{received:?}");
    assert!(has_no_waiters(&cluster));
}

#[test]
fn nothing_is_popped_for_disconnected_client() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let line = format!("BLPOP {key} 0");
    let first = waiting(&cluster, 0, &line);
    let mut second = waiting(&cluster, 2, &line);
    let mut pusher = cluster.client(1, ListenerKind::Gateway);
    pusher.run(&format!("RPUSH {key} a"));
    drop(first);
    cluster.exchange_interests();
    cluster.exchange_interests();
    assert_eq!(second.received(), popped(&key, "a"), "the first waiter's node reports the disconnect");
    let first = waiting(&cluster, 0, &line);
    let second = waiting(&cluster, 2, &line);
    drop((first, second));
    cluster.exchange_interests();
    pusher.run(&format!("RPUSH {key} b"));
    cluster.exchange_interests();
    assert_eq!(pusher.request(&format!("LLEN {key}")), ":1|");
    assert!(has_no_waiters(&cluster));
}

#[test]
fn unresponsive_waiter_does_not_block_others() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let line = format!("BLPOP {key} 0");
    let mut slow = waiting(&cluster, 0, &line);
    let mut next = waiting(&cluster, 1, &line);
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} a"));
    assert_eq!(next.received(), "");
    fixture::pass(Duration::from_millis(1000));
    cluster.nodes[1].maintain(0, 1);
    assert_eq!(next.received(), popped(&key, "a"));
    cluster.exchange_interests();
    assert_eq!(slow.received(), "", "no element is left for the slow waiter");
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} b"));
    cluster.exchange_interests();
    assert_eq!(slow.received(), popped(&key, "b"), "the slow waiter keeps its place in the queue");
}

#[test]
fn keys_on_several_nodes_are_tried_in_order() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let keys: Vec<String> = [2, 0, 1, 2].iter().zip(0..).map(|(node, salt)| key_of(*node, 3, salt)).collect();
    let mut pusher = cluster.client(2, ListenerKind::Gateway);
    for at in 0..3 {
        for (command, behind) in [("BLPOP", " 0"), ("BLMPOP 0 4", " LEFT")] {
            let line = format!("{command} {}{behind}", keys.join(" "));
            let expected = |key: &String| match behind {
                " 0" => popped(key, "a"),
                _ => format!("*2|${}|{key}|*1|$1|a|", key.len()),
            };
            for key in &keys {
                let mut client = waiting(&cluster, at, &line);
                pusher.run(&format!("RPUSH {key} a"));
                // Two rounds: the owner may first need to learn that the previous waiter has disconnected.
                cluster.exchange_interests();
                cluster.exchange_interests();
                assert_eq!(client.received(), expected(key), "{line} at {at}");
            }
            pusher.run(&format!("RPUSH {} a", keys[3]));
            pusher.run(&format!("RPUSH {} a", keys[1]));
            // Report that the previous client has disconnected.
            cluster.exchange_interests();
            let mut client = cluster.client(at, ListenerKind::Gateway);
            assert_eq!(
                client.request(&line),
                expected(&keys[1]),
                "available data is returned immediately, in key order"
            );
            assert_eq!(client.request(&line), expected(&keys[3]));
            assert_eq!(client.request(&format!("LLEN {}", keys[3])), ":0|");
        }
    }
    assert!(has_no_waiters(&cluster));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (one, other) = (&keys[1], &keys[2]);
    client.run("MULTI");
    client.run(&format!("BLPOP {one} {other} 0"));
    client.run(&format!("BLPOP {other} 0"));
    assert_eq!(
        client.request("EXEC"),
        "*2|*-1|*-1|",
        "blocking commands never block in a transaction, even a split one"
    );
    client.run("MULTI");
    client.run(&format!("BLPOP {other} 0"));
    assert_eq!(client.request("EXEC"), "*1|*-1|");
    assert!(client.blocked.is_none() && has_no_waiters(&cluster));
}

#[test]
fn woken_pop_skips_keys_of_another_type() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let [first, second] = [1, 2].map(|node| key_of(node, 3, 0));
    let mut client = waiting(&cluster, 0, &format!("BLPOP {first} {second} 0"));

    cluster.client(2, ListenerKind::Gateway).run(&format!("RPUSH {second} a"));
    cluster.client(1, ListenerKind::Gateway).run(&format!("SET {first} text"));
    cluster.exchange_interests();

    assert_eq!(client.received(), popped(&second, "a"));
}

#[test]
fn remote_wait_ends_like_local_wait() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let key = key_of(1, 2, 0);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let mut client = waiting(&cluster, 0, &format!("BLPOP {key} 2.5"));
    fixture::pass(Duration::from_millis(2499));
    assert_eq!(client.received(), "");
    fixture::pass(Duration::from_millis(1));
    assert_eq!(client.received(), "*-1|");
    assert_eq!(client.request(&format!("BLPOP {key} x")), "-ERR timeout is not a float or out of range|");
    client.run(&format!("BLPOP {key} 0"));
    assert_eq!(other.request(&format!("CLIENT UNBLOCK {} ERROR", client.session.id())), ":1|");
    assert_eq!(client.received(), "-UNBLOCKED client unblocked via CLIENT UNBLOCK|");
    assert!(has_no_waiters(&cluster));
    other.run(&format!("SET {key} x"));
    assert_eq!(
        client.request(&format!("BLPOP {key} 0")),
        "-WRONGTYPE Operation against a key holding the wrong kind of value|"
    );
    assert!(has_no_waiters(&cluster));
}

#[test]
fn blocking_recovers_from_lost_messages() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let key = key_of(1, 2, 0);
    let line = format!("BLPOP {key} 0");
    let mut client = waiting(&cluster, 0, &line);
    // The wake-up notification is lost.
    cluster.broken.borrow_mut().insert(id(0), ForwardError::LinkLost);
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} a"));
    cluster.exchange_interests();
    assert_eq!(client.received(), "");
    cluster.broken.borrow_mut().clear();
    fixture::pass(Duration::from_millis(300));
    cluster.exchange_interests();
    assert_eq!(client.received(), popped(&key, "a"), "the owner sends the notification again");
    // The waiter's registration is lost.
    client.run(&line);
    fixture::pass(Duration::from_millis(1000));
    let lost = cluster.nodes[0]
        .blocking
        .listing(id(1), cluster.nodes[0].now())
        .expect("the client is registered on the owner");
    let token = u64::from_le_bytes(lost.try_into().expect("one"));
    cluster.nodes[1].blocking.withdraw(id(0), token);
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} b"));
    cluster.exchange_interests();
    assert_eq!(client.received(), "");
    fixture::pass(Duration::from_millis(1000));
    cluster.exchange_interests();
    assert_eq!(client.received(), popped(&key, "b"), "the periodic waiter listing reveals the lost registration");
    // The disconnect notification is lost.
    client.run(&line);
    cluster.nodes[0].blocking.take_gone(id(1));
    drop(client);
    cluster.nodes[0].blocking.take_gone(id(1));
    assert!(cluster.nodes[1].blocking.has_waiters());
    fixture::pass(Duration::from_secs(11));
    cluster.nodes[1].maintain(0, 1);
    assert!(!cluster.nodes[1].blocking.has_waiters());
}

/// Returns a cluster in which node 1 reserves the only element of `key` for a client that has left.
fn cluster_with_departed_waiter(key: &str) -> Cluster {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();

    drop(waiting(&cluster, 0, &format!("BLPOP {key} 0")));
    cluster.nodes[0].blocking.take_gone(id(1));
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} a"));

    assert!(cluster.nodes[1].has_locks(), "the key is held");
    for _ in 0..2 {
        cluster.nodes[1].maintain_waiters(0);
        fixture::pass(Duration::from_millis(250));
    }
    assert!(!cluster.nodes[1].has_locks(), "the hold has expired");
    cluster
}

#[test]
fn later_command_waits_for_woken_remote_waiter() {
    let key = key_of(1, 3, 0);
    let stream = format!("*1|*2|${}|{key}|*1|*2|$3|1-1|*2|$1|f|$1|v|", key.len());

    for (wait, write, reply) in [
        (format!("BLPOP {key} 0"), format!("RPUSH {key} a"), popped(&key, "a")),
        (format!("BLPOP {} {key} 0", key_of(2, 3, 0)), format!("RPUSH {key} a"), popped(&key, "a")),
        (format!("BLMOVE {key} {} LEFT LEFT 0", key_of(2, 3, 0)), format!("RPUSH {key} a"), "$1|a|".into()),
        (format!("XREAD BLOCK 0 STREAMS {key} $"), format!("XADD {key} 1-1 f v"), stream),
    ] {
        let cluster = Cluster::new(3);
        cluster.exchange_interests();
        let mut waiter = waiting(&cluster, 0, &wait);
        let mut writer = cluster.client(1, ListenerKind::Gateway);

        let pipeline = format!("{write}\r\nDEL {key}\r\n");
        let advance = writer.session.advance(&writer.node, pipeline.as_bytes(), &mut Vec::new());
        assert!(matches!(advance.step, Step::Waiting), "{wait}: {:?}", advance.step);

        cluster.exchange_interests();
        assert_eq!(waiter.received(), reply, "{wait}");
    }
}

#[test]
fn departed_waiter_makes_no_other_time_out() {
    let key = key_of(1, 3, 0);
    let requests = [
        (format!("BLPOP {key} 0.1"), popped(&key, "a")),
        (format!("BLPOP {} {key} 0.1", key_of(2, 3, 0)), popped(&key, "a")),
        (format!("BLMOVE {key} {} LEFT LEFT 0.1", key_of(1, 3, 1)), "$1|a|".into()),
        (format!("BLMOVE {key} {} LEFT LEFT 0.1", key_of(2, 3, 0)), "$1|a|".into()),
    ];

    for gateway in [1, 2] {
        for (request, reply) in &requests {
            let cluster = cluster_with_departed_waiter(&key);
            let mut client = waiting(&cluster, gateway, request);

            fixture::pass(Duration::from_millis(50));
            assert_eq!(client.received(), "", "the earlier client may still come");

            fixture::pass(Duration::from_millis(60));
            assert_eq!(client.received(), *reply, "{request} on node {gateway}");
        }
    }
}

#[test]
fn last_attempt_times_out_on_an_empty_key() {
    let key = key_of(1, 3, 0);

    for gateway in [1, 2] {
        let cluster = cluster_with_departed_waiter(&key);
        let mut client = waiting(&cluster, gateway, &format!("BLPOP {key} 0.1"));
        cluster.client(1, ListenerKind::Gateway).run(&format!("LPOP {key}"));

        // The first poll may end with the attempt, and leave the reply to the next one.
        fixture::pass(Duration::from_millis(110));
        assert_eq!(client.received() + &client.received(), "*-1|", "on node {gateway}");
    }
}

#[test]
fn last_attempt_does_not_wait_for_its_own_turn() {
    let key = key_of(1, 3, 0);

    for gateway in [1, 2] {
        let cluster = Cluster::new(3);
        cluster.exchange_interests();
        let mut pusher = cluster.client(1, ListenerKind::Gateway);

        let mut first = waiting(&cluster, 0, &format!("BLPOP {key} 0"));
        pusher.run(&format!("RPUSH {key} a"));
        let mut second = waiting(&cluster, gateway, &format!("BLPOP {} {key} 0.1", key_of(0, 3, 0)));
        cluster.exchange_interests();
        assert_eq!(first.received(), popped(&key, "a"));

        pusher.run(&format!("RPUSH {key} b"));
        assert!(cluster.nodes[1].has_locks(), "the key is held");
        fixture::pass(Duration::from_millis(110));

        let blocked = second.blocked.take().expect("the client is blocked");
        let _attempt = blocked.poll(&second.node);
        cluster.exchange_interests();
        assert!(!cluster.nodes[1].blocking.has_remote_waiter(0, key.as_bytes()), "on node {gateway}");
        assert!(!cluster.nodes[1].has_locks(), "on node {gateway}");
    }
}

#[test]
fn blocked_client_follows_slot_move() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let line = format!("BLPOP {key} 0");
    let mut clients = [0, 1, 2].map(|at| waiting(&cluster, at, &line));
    let mut direct = cluster.client(1, ListenerKind::Cluster);
    assert_eq!(direct.request(&line), "");
    hand_over(&cluster, 1, 2);
    let moved = direct.received();
    assert!(moved.starts_with("-MOVED ") && moved.ends_with(" 10.0.0.3:7400|"), "{moved}");
    assert!(clients.iter_mut().all(|client| client.received().is_empty()));
    assert!(!cluster.nodes[1].blocking.has_waiters(), "the old owner has no waiters");
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    pusher.run(&format!("RPUSH {key} a b c"));
    let mut received = Vec::new();
    // The clients retry one at a time here, so one that is early must try again.
    for _ in 0..3 {
        cluster.exchange_interests();
        received.extend(clients.iter_mut().map(Caller::received).filter(|received| !received.is_empty()));
    }
    received.sort();
    assert_eq!(received, ["a", "b", "c"].map(|item| popped(&key, item)));
    // An element arrives on the new owner before the waiter learns that the slot has moved.
    let mut client = waiting(&cluster, 0, &line);
    hand_over(&cluster, 1, 1);
    cluster.client(1, ListenerKind::Gateway).run(&format!("RPUSH {key} d"));
    cluster.exchange_interests();
    assert_eq!(client.received(), popped(&key, "d"));
}

#[test]
fn waiters_keep_their_order_through_slot_moves() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let items = ["a", "b", "c", "d", "e"];

    let mut clients = Vec::new();
    for (gateway, owner) in [(0, 1), (2, 1), (1, 1), (0, 2), (1, 0)] {
        clients.push(waiting(&cluster, gateway, &format!("BLPOP {key} 0")));
        fixture::pass(Duration::from_millis(5));

        if owner != 1 {
            hand_over_at(&cluster, 1, owner, clients.len() as u64);
        }
        // The newest client reaches the new owner first.
        for client in clients.iter_mut().rev() {
            assert_eq!(client.received(), "");
        }
    }

    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    for (client, item) in clients.iter_mut().zip(items) {
        pusher.run(&format!("RPUSH {key} {item}"));
        cluster.exchange_interests();
        assert_eq!(client.received(), popped(&key, item));
    }
}

#[test]
fn client_stays_blocked_while_slot_is_unserved() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let key = key_of(1, 3, 0);
    let line = format!("BLPOP {key} 0");
    let mut client = waiting(&cluster, 0, &line);
    let mut metadata = fixture::metadata(3);
    metadata.nodes.get_mut(&id(1)).expect("a member").state = NodeState::Down;
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    cluster.nodes[0].publish(Arc::new(metadata), None);
    assert_eq!(client.received(), "");
    assert!(client.blocked.is_some());
    let mut other = cluster.client(0, ListenerKind::Gateway);
    assert!(other.request(&line).starts_with("-CLUSTERDOWN "), "a new request fails immediately");
    hand_over(&cluster, 1, 0);
    cluster.client(2, ListenerKind::Gateway).run(&format!("RPUSH {key} a"));
    fixture::pass(RETRY_AFTER);
    assert_eq!(client.received(), popped(&key, "a"));
    // An unreachable owner is retried later.
    let key = key_of(2, 3, 0);
    client.run(&format!("BLPOP {key} 0"));
    cluster.broken.borrow_mut().insert(id(2), ForwardError::Unreachable);
    hand_over(&cluster, 2, 2);
    cluster.nodes[0].blocking.may_have_turns(id(2));
    assert_eq!(client.received(), "");
    cluster.broken.borrow_mut().clear();
    cluster.client(2, ListenerKind::Gateway).run(&format!("RPUSH {key} b"));
    fixture::pass(RETRY_AFTER);
    assert_eq!(client.received(), popped(&key, "b"));
}

#[test]
fn lost_reply_closes_client_connection() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    let key = key_of(1, 2, 0);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    cluster.broken.borrow_mut().insert(id(1), ForwardError::LinkLost);
    assert_eq!(client.request(&format!("BLPOP {key} 0")), "");
    assert!(client.blocked.is_none());
    client.request("PING");
    assert!(client.closed, "the connection closes as if the server had gone down");
}

#[test]
fn block_peer_command_rejects_clients_and_malformed_requests() {
    let cluster = Cluster::new(2);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert!(client.request("dcache.block 1 2 3 BLPOP k 0").starts_with("-ERR unknown command"));
    let key = key_of(1, 2, 0);
    let node = cluster.nodes[1].config();
    let (me, process) = (node.id.to_string(), node.incarnation.to_string());
    for args in [
        vec!["dcache.block"],
        vec!["dcache.block", "x", &process, "1", "BLPOP", &key, "0"],
        vec!["dcache.block", &me, &process, "1", "GET", &key],
        vec!["dcache.block", &me, &process, "1", "BLPOP", &key],
        vec!["dcache.block", &me, &process, "-1", "BLPOP", &key, "0"],
    ] {
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        let sub_request = dcache_state::sub_request::SubRequest::new(id(1), Default::default(), request);
        let reply = cluster.carry(&sub_request).expect("a reply");
        assert_eq!(reply.first(), Some(&b'-'), "{args:?}");
    }
    assert!(!cluster.nodes[1].blocking.has_waiters());
}

#[test]
fn fragments_keep_command_and_options() {
    for (line, places, fragment) in [
        ("BLPOP a b c 1.5", vec![1], "BLPOP b 1.5"),
        ("BZPOPMAX a b c 0", vec![0, 2], "BZPOPMAX a c 0"),
        ("BLMPOP 0 3 a b c LEFT COUNT 9", vec![0, 1], "BLMPOP 0 2 a b LEFT COUNT 9"),
        ("XREAD COUNT 1 STREAMS a b c 1 2 3", vec![0, 2], "XREAD COUNT 1 STREAMS a c 1 3"),
    ] {
        let mut request = Vec::new();
        encode_request(&line.split(' ').collect::<Vec<_>>(), &mut request);
        let share = Share { owner: id(0), places };
        let part = with_request(&request, |command, args| share.request(command, args)).expect("a command");
        let words = with_args(&part, |args| Vec::from_iter(args.iter()).join(&b' '));
        assert_eq!(words.as_deref(), Some(fragment.as_bytes()), "{line}");
    }
}

/// Returns two streams of nodes 1 and 2 that have the group `g` and no entries.
fn two_streams(cluster: &Cluster) -> [String; 2] {
    cluster.exchange_interests();
    let keys = [1, 2].map(|node| key_of(node, 3, 0));
    for key in &keys {
        let reply = cluster.client(0, ListenerKind::Gateway).request(&format!("XGROUP CREATE {key} g 0 MKSTREAM"));
        assert_eq!(reply, "+OK|");
    }
    keys
}

/// Returns the part of a stream read's reply for a stream with the entry `1-1 f v`.
fn first_entry(key: &str) -> String {
    format!("*2|${}|{key}|*1|*2|$3|1-1|*2|$1|f|$1|v|", key.len())
}

#[test]
fn stream_read_reports_later_error_and_consumes_nothing() {
    for (spoil, read, error) in [
        ("SET BAD 1", "XREADGROUP GROUP g c STREAMS GOOD BAD > >", "-WRONGTYPE "),
        ("XGROUP DESTROY BAD g", "XREADGROUP GROUP g c BLOCK 0 STREAMS GOOD BAD > >", "-NOGROUP "),
        ("PING", "XREADGROUP GROUP g c STREAMS GOOD BAD > x", "-ERR Invalid stream ID"),
        ("SET BAD 1", "XREAD STREAMS GOOD BAD 0 0", "-WRONGTYPE "),
        ("PING", "XREAD STREAMS GOOD BAD 0 x", "-ERR Invalid stream ID"),
    ] {
        for form in ["READ_LINE", "MULTI\r\nREAD_LINE\r\nEXEC", "EVAL return(redis.pcall(unpack(ARGV))) 0 READ_LINE"] {
            for at in 0..3 {
                let cluster = Cluster::new(3);
                let [good, bad] = two_streams(&cluster);
                let with_keys = |line: &str| line.replace("GOOD", &good).replace("BAD", &bad);
                let mut client = cluster.client(at, ListenerKind::Gateway);
                client.run(&with_keys("XADD GOOD 1-1 f v"));
                client.run(&with_keys(spoil));

                let line = with_keys(&form.replace("READ_LINE", read));
                let reply = client.request(&line);

                assert!(reply.contains(error), "{line} at {at}: {reply}");
                assert_eq!(client.request(&with_keys("XINFO CONSUMERS GOOD g")), "*0|", "{line} at {at}");
            }
        }
    }
}

#[test]
fn woken_xreadgroup_reads_all_streams_at_once() {
    for at in 0..3 {
        let cluster = Cluster::new(3);
        let [one, other] = two_streams(&cluster);
        let mut writer = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(writer.request(&format!("XREADGROUP GROUP g c STREAMS {one} {other} > >")), "*-1|");
        let mut consumer = waiting(&cluster, at, &format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {one} {other} > >"));

        writer.run(&format!("MULTI\r\nXADD {one} 1-1 f v\r\nXADD {other} 1-1 f v\r\nEXEC"));
        cluster.exchange_interests();

        assert_eq!(consumer.received(), format!("*2|{}{}", first_entry(&one), first_entry(&other)), "at {at}");
        assert!(has_no_waiters(&cluster));
    }
}

#[test]
fn woken_xreadgroup_consumes_nothing_if_it_fails() {
    for at in 0..3 {
        let cluster = Cluster::new(3);
        let [good, bad] = two_streams(&cluster);
        let mut writer = cluster.client(0, ListenerKind::Gateway);
        let mut consumer = waiting(&cluster, at, &format!("XREADGROUP GROUP g c BLOCK 0 STREAMS {good} {bad} > >"));

        writer.run(&format!("MULTI\r\nXADD {good} 1-1 f v\r\nDEL {bad}\r\nEXEC"));
        cluster.exchange_interests();

        assert!(consumer.received().starts_with("-NOGROUP "), "at {at}");

        cluster.exchange_interests();
        assert!(writer.request(&format!("XPENDING {good} g")).starts_with("*4|:0|"), "at {at}");
    }
}

#[test]
fn blocked_xreadgroup_claims_idle_entries_across_nodes() {
    let cluster = Cluster::new(3);
    let [one, other] = two_streams(&cluster);
    let mut first = cluster.client(0, ListenerKind::Gateway);
    first.run(&format!("XADD {other} 1-1 f v"));
    first.run(&format!("XREADGROUP GROUP g first STREAMS {other} >"));
    let line = format!("XREADGROUP GROUP g second BLOCK 0 CLAIM 5000 STREAMS {one} {other} > >");
    let mut second = waiting(&cluster, 0, &line);

    fixture::pass(Duration::from_secs(1));
    assert_eq!(second.received(), "");

    fixture::pass(Duration::from_secs(5));
    assert!(second.received().contains("|1-1|"));
}
