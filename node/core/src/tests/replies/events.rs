//! Tests of the keyspace notifications that subscribers receive, on the same node and on other nodes.

use crate::tests::fixture::{self, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

#[test]
fn commands_publish_keyspace_events() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut listener = cluster.client(0, ListenerKind::Gateway);

    assert_eq!(client.request("CONFIG SET notify-keyspace-events KEAmn"), "+OK|");
    assert_eq!(client.request("CONFIG GET notify-keyspace-events"), "*2|$22|notify-keyspace-events|$4|AKEm|");
    listener.run("PSUBSCRIBE __keyspace@*");

    for (line, events) in [
        ("SET k 1", "new set"),
        ("SET k 1 EX 100", "set expire"),
        ("SETEX k 100 1", "set expire"),
        ("SETNX k 1", ""),
        ("INCR k", "incrby"),
        ("INCRBYFLOAT k 0.5", "incrbyfloat"),
        ("APPEND k x", "append"),
        ("SETRANGE k 0 y", "setrange"),
        ("GETSET k 1", "set"),
        ("GETEX k PERSIST", ""),
        ("GETEX k EX 5", "expire"),
        ("GETEX k PERSIST", "persist"),
        ("EXPIRE k 100", "expire"),
        ("PERSIST k", "persist"),
        ("COPY k c", "new copy_to"),
        ("RENAME c d", "new rename_from rename_to"),
        ("MOVE d 1", "new move_from move_to"),
        ("GET none", "keymiss"),
        ("EXISTS k none none", "keymiss keymiss"),
        ("TOUCH k none", "keymiss"),
        ("TYPE none", "keymiss"),
        ("TTL none", "keymiss"),
        ("PEXPIRETIME none", "keymiss"),
        ("PTTL k", ""),
        ("COPY none c", "keymiss"),
        ("GETDEL k", "del"),
        ("DEL k", ""),
        ("MSET a 1 b 2", "new set new set"),
        ("EXPIRE a -1", "del"),
        ("UNLINK b", "del"),
    ] {
        client.run(line);
        let pushes = listener.pushes();
        let shown: Vec<&str> = pushes.split("*4|").skip(1).filter_map(|event| event.split('|').nth(7)).collect();
        assert_eq!(shown.join(" "), events, "{line}");
    }

    client.run("CONFIG SET notify-keyspace-events ''");
    client.run("SET k 1");
    assert_eq!(listener.pushes(), "");
    assert!(!client.node.keyspace.events.are_watched());
}

#[test]
fn collection_events_match_redis() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut listener = cluster.client(0, ListenerKind::Gateway);

    client.run("CONFIG SET notify-keyspace-events KAmn");
    listener.run("PSUBSCRIBE __keyspace@*");

    let mut expected = String::new();
    let mut received = String::new();
    for line in include_str!("events.txt").lines().filter(|line| !line.starts_with('#')) {
        if let Some(ms) = line.strip_prefix("~ ") {
            fixture::pass(Duration::from_millis(ms.parse().expect("milliseconds")));
            continue;
        }

        let (request, events) = line.split_once(" =>").expect("request => events");
        client.run(request);
        let pushes = listener.pushes();

        let of = |event: &str| {
            let mut parts = event.split('|').skip(5).step_by(2);
            let channel = parts.next()?;
            let name = parts.next()?;
            let (database, key) = channel.strip_prefix("__keyspace@")?.split_once("__:")?;
            let database = if database == "0" { String::new() } else { format!("{database}:") };
            Some(format!(" {database}{key}:{name}"))
        };

        let published: String = pushes.split("*4|").filter_map(of).collect();
        expected.push_str(&format!("{request} =>{}\n", events.trim_end()));
        received.push_str(&format!("{request} =>{published}\n"));
    }

    let wrong: Vec<_> =
        expected.lines().zip(received.lines()).filter(|(expected, received)| expected != received).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");

    client.run("SADD s a");
    let event = "*4|$8|pmessage|$12|__keyspace@*|$16|__keyspace@0__:s|$4|sadd|";
    assert_eq!(listener.pushes(), event, "exact wire format");
}

#[test]
fn cluster_port_subscribers_get_only_local_events() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET notify-keyspace-events E$");
    cluster.exchange_interests();
    let mut listeners: Vec<_> = (0..3).map(|node| cluster.client(node, ListenerKind::Cluster)).collect();
    for listener in &mut listeners {
        listener.run("PSUBSCRIBE __keyevent@0__:* news");
    }
    cluster.exchange_interests();
    let keys: Vec<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
    for key in &keys {
        client.run(&format!("SET {key} v"));
    }
    client.run("PUBLISH news n");
    cluster.exchange_interests();
    for (own, listener) in listeners.iter_mut().enumerate() {
        let pushes = listener.pushes();
        for (index, key) in keys.iter().enumerate() {
            let events = pushes.matches(&format!("|__keyevent@0__:set|${}|{key}|", key.len())).count();
            assert_eq!(events, usize::from(index == own), "node {own}, key {index}: {pushes}");
        }
        assert!(pushes.contains("|news|$1|n|"), "published messages reach every node: {pushes}");
    }
}

#[test]
fn gateway_subscribers_get_events_from_all_nodes() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut listener = cluster.client(1, ListenerKind::Gateway);
    client.run("CONFIG SET notify-keyspace-events Ex$");
    cluster.exchange_interests();
    assert_eq!(listener.request("CONFIG GET notify-keyspace-events"), "*2|$22|notify-keyspace-events|$3|$xE|");
    listener.run("PSUBSCRIBE __keyevent@0__:*");
    let keys: Vec<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
    for key in &keys {
        client.run(&format!("SET {key} v PX 50"));
    }
    cluster.exchange_interests();
    let pushes = listener.pushes();
    for key in &keys {
        assert!(pushes.contains(&format!("|__keyevent@0__:set|${}|{key}|", key.len())), "{pushes}");
    }
    fixture::pass(Duration::from_millis(1100));
    cluster.exchange_interests();
    let pushes = listener.pushes();
    for key in &keys {
        assert_eq!(pushes.matches(&format!("|__keyevent@0__:expired|${}|{key}|", key.len())).count(), 1, "{pushes}");
    }
}
