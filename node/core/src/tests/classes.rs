//! Tests the class that each command gives a string, which decides whether the string may be evicted.

use crate::tests::fixture::{Cluster, key_of};
use dcache_engine::Class;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::slot_of;
use dcache_state::clients::listener_kind::ListenerKind;

/// Requests that write the key `$`, each with the resulting class. The content suggests the other class for some.
const WRITES: [(&str, Class); 17] = [
    ("SET $ text", Class::Cached),
    ("SET $ 7", Class::Cached),
    ("SET $ \"\\x00\\xff\"", Class::Cached),
    ("MSET $ text", Class::Cached),
    ("SETNX $ text", Class::Cached),
    ("INCR $; GETSET $ text", Class::Cached),
    ("SETEX $ 99 text; PERSIST $", Class::Cached),
    ("SET $ 7; INCR $", Class::Data),
    ("INCR $; EXPIRE $ 99; PERSIST $", Class::Data),
    ("INCRBYFLOAT $ 1.5", Class::Data),
    ("APPEND $ text", Class::Data),
    ("SET $ text EX 99; APPEND $ more", Class::Data),
    ("SETRANGE $ 0 text", Class::Data),
    ("SETBIT $ 1 1", Class::Data),
    ("SET source text; BITOP OR $ source", Class::Data),
    ("PFADD $ a", Class::Data),
    ("PFMERGE $ none", Class::Data),
];

fn class_of(cluster: &Cluster, key: &str) -> Option<Class> {
    let slot = slot_of(key.as_bytes()).number();
    let mut nodes = cluster.nodes.iter();
    nodes.find_map(|node| Some(node.engine().lock(slot).peek(0, key.as_bytes(), 0)?.class()))
}

/// Runs each of [`WRITES`] on a new cluster, and passes the key and its expected class to `check`.
fn for_each_write(check: impl Fn(&Cluster, &str, Class, &str)) {
    let cluster = Cluster::new(3);
    let key = key_of(0, 3, 0);
    let mut client = cluster.client(1, ListenerKind::Gateway);

    for (requests, class) in WRITES {
        client.request(&format!("DEL {key}"));
        for request in requests.replace('$', &key).split("; ") {
            assert!(!client.request(request).starts_with('-'), "{request}");
        }
        check(&cluster, &key, class, requests);
    }
}

#[test]
fn only_strings_written_whole_are_cached() {
    for_each_write(|cluster, key, class, requests| assert_eq!(class_of(cluster, key), Some(class), "{requests}"));
}

#[test]
fn memcached_items_are_always_cached() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);

    assert_eq!(client.memcached("set k 0 0 1|7|incr k 1|append k 0 0 1|0|"), "STORED|8|STORED|");
    assert_eq!(class_of(&cluster, "k"), Some(Class::Cached));
}

#[test]
fn copy_and_rename_keep_the_class() {
    for_each_write(|cluster, key, class, requests| {
        let mut client = cluster.client(1, ListenerKind::Gateway);

        // The targets are in the same slot, on the same node, and on another node.
        for target in [format!("{{{key}}}:copy"), key_of(0, 3, 1), key_of(2, 3, 0)] {
            assert_eq!(client.request(&format!("COPY {key} {target} REPLACE")), ":1|");
            assert_eq!(class_of(cluster, &target), Some(class), "{requests}, copied to {target}");

            assert_eq!(client.request(&format!("RENAME {target} {key}")), "+OK|");
            assert_eq!(class_of(cluster, key), Some(class), "{requests}, renamed from {target}");
        }

        assert_eq!(client.request(&format!("MOVE {key} 1\r\nSELECT 1\r\nMOVE {key} 0")), ":1|+OK|:1|");
        assert_eq!(class_of(cluster, key), Some(class), "{requests}, moved");
    });
}

#[test]
fn restore_keeps_the_class_except_of_numbers() {
    for_each_write(|cluster, key, class, requests| {
        let mut client = cluster.client(1, ListenerKind::Gateway);
        let reply = client.send(format!("DUMP {key}\r\n").as_bytes());
        let start = reply.iter().position(|byte| *byte == b'\n').expect("a bulk string") + 1;

        let mut restore = Vec::new();
        encode_request(&[b"RESTORE", key.as_bytes(), b"0", &reply[start..reply.len() - 2], b"REPLACE"], &mut restore);
        assert_eq!(client.send(&restore), b"+OK\r\n");

        let expected = if requests == "SET $ 7" { Class::Data } else { class };
        assert_eq!(class_of(cluster, key), Some(expected), "{requests}");
    });
}

#[test]
fn undone_write_restores_the_class() {
    for write in ["'set', KEYS[1], 'other'", "'append', KEYS[1], 'more'", "'setrange', KEYS[1], 0, 'x'"] {
        for_each_write(|cluster, key, class, requests| {
            let mut client = cluster.client(0, ListenerKind::Gateway);
            let node = &cluster.nodes[0];

            // The second write is refused, which undoes the first.
            let mut metadata = crate::tests::fixture::metadata(3);
            for spec in metadata.namespaces.values_mut() {
                spec.memory_max_bytes = Some(1 << 20);
            }
            node.publish(metadata.into(), None);

            let script = format!("redis.call({write}) redis.call('setrange', KEYS[2], 9000000, 'x')");
            let reply = client.call(&["EVAL", &script, "2", key, &format!("{{{key}}}:large")]);
            assert!(reply.contains("OOM"), "{reply}");
            assert_eq!(class_of(cluster, key), Some(class), "{requests}, then {write}");
        });
    }
}
