//! Tests of pinned databases and prefixes, which live on one partition and are reachable through every gateway.

use super::*;
use crate::key_moves;
use dcache_cluster::metadata::PinFence;
use dcache_protocol::namespace::Pinning;

/// Returns metadata in which databases 3 and 9 are pinned.
pub(crate) fn pinning() -> dcache_cluster::metadata::Metadata {
    let mut metadata = fixture::metadata(3);
    for number in [3, 9] {
        let name = format!("queues{number}");
        let spec = NamespaceSpec {
            name: name.clone(),
            matches: Some(Match::Database(number)),
            placement: Placement::Pinned,
            ..NamespaceSpec::default_namespace()
        };
        assert_eq!(spec.check(), Ok(()));
        metadata.namespaces.insert(name, spec);
    }
    metadata.epoch = Epoch(metadata.epoch.0 + 10);
    metadata
}

#[test]
fn pinned_database_acts_as_single_server() {
    let cluster = Cluster::new(3);
    cluster.publish(&pinning());
    let keys: Vec<String> = (0..3).map(|number| key_of(number, 3, 0)).collect();
    let [a, b, c] = [&keys[0], &keys[1], &keys[2]].map(String::as_str);
    let mut holders = BTreeSet::new();
    for database in ["3", "9"] {
        for number in 0..3 {
            let mut client = cluster.client(number, ListenerKind::Gateway);
            // Pipeline `SET` behind `SELECT`, so that it is parsed ahead while the previous database is still selected.
            let select = format!("*2\r\n$6\r\nSELECT\r\n$1\r\n{database}\r\n");
            let set = format!("*3\r\n$3\r\nSET\r\n${}\r\n{a}\r\n$1\r\n1\r\n", a.len());
            assert_eq!(client.send(format!("{select}{set}").as_bytes()), b"+OK\r\n+OK\r\n");
            assert_eq!(
                client.call(&["MSETNX", b, "2", c, "3"]),
                ":1\r\n",
                "these keys would span nodes if the database were not pinned"
            );
            assert_eq!(client.call(&["RENAME", a, b]), "+OK\r\n");
            assert_eq!(client.call(&["MGET", a, b, c]), "*3\r\n$-1\r\n$1\r\n1\r\n$1\r\n3\r\n");
            assert_eq!(client.call(&["WATCH", a, c]), "+OK\r\n");
            client.call(&["MULTI"]);
            client.call(&["RPUSH", a, "x", "y"]);
            client.call(&["LMOVE", a, "other", "LEFT", "RIGHT"]);
            assert_eq!(client.call(&["EXEC"]), "*2\r\n:2\r\n$1\r\nx\r\n");
            assert_eq!(client.call(&["DBSIZE"]), ":4\r\n");
            assert_eq!(value_of(&client.call(&["KEYS", "*"])).as_slice().map(<[Value]>::len), Some(4));
            assert!(
                client.call(&["INFO", "keyspace"]).contains(&format!("db{database}:keys="))
                    || number != holder(&cluster, database)
            );
            let list = client.call(&["CLIENT", "LIST"]);
            assert!(list.contains(&format!(" db={database} ")), "{list}");
            assert_eq!(client.call(&["SELECT", "0"]), "+OK\r\n");
            assert_eq!(client.call(&["EXISTS", a, b, c, "other"]), ":0\r\n");
            assert_eq!(client.call(&["SELECT", database]), "+OK\r\n");
            assert_eq!(client.call(&["FLUSHDB"]), "+OK\r\n");
            assert_eq!(client.call(&["DBSIZE"]), ":0\r\n");
        }
        holders.insert(holder(&cluster, database));
    }
    assert_eq!(holders.len(), 2, "pinned databases are spread across nodes");
}

#[test]
fn transaction_can_select_remote_pinned_database() {
    let cluster = Cluster::new(3);
    cluster.publish(&pinning());
    for database in ["3", "9"] {
        for number in 0..3 {
            let mut client = cluster.client(number, ListenerKind::Gateway);
            // In database 0, this key is local to the client's node.
            let key = key_of(number, 3, 0);
            client.call(&["MULTI"]);
            client.call(&["SET", &key, "here"]);
            client.call(&["SELECT", database]);
            client.call(&["SET", &key, "there"]);
            client.call(&["GET", &key]);
            client.call(&["SELECT", "0"]);
            client.call(&["GET", &key]);
            let replies = "*6\r\n+OK\r\n+OK\r\n+OK\r\n$5\r\nthere\r\n+OK\r\n$4\r\nhere\r\n";
            assert_eq!(client.call(&["EXEC"]), replies, "database {database} from node {number}");
            client.call(&["SELECT", database]);
            assert_eq!(client.call(&["GET", &key]), "$5\r\nthere\r\n");
        }
    }
}

#[test]
fn unconfirmed_write_to_pinned_database_closes_connection() {
    let cluster = Cluster::new(3);
    cluster.publish(&pinning());
    let owner = holder(&cluster, "3");
    let mut client = cluster.client((owner + 1) % 3, ListenerKind::Gateway);
    client.call(&["SELECT", "3"]);
    for lost in [ForwardError::LinkLost, ForwardError::TimedOut] {
        cluster.broken.borrow_mut().insert(id(owner), lost);
        assert_eq!(client.call(&["SADD", "jobs", "a"]), "(hung up)");
        assert!(
            client.call(&["GET", "jobs"]).starts_with("-CLUSTERDOWN"),
            "a failed read returns an error because it changed nothing"
        );
    }
    cluster.broken.borrow_mut().insert(id(owner), ForwardError::LinkLost);
    client.call(&["SELECT", "0"]);
    let key = key_of(owner, 3, 0);
    assert!(client.call(&["SADD", &key, "a"]).starts_with("-TIMEOUT the write is not confirmed"));
}

/// Returns the index of the node that holds a pinned database's keys.
fn holder(cluster: &Cluster, database: &str) -> usize {
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SELECT", database]);
    client.call(&["SET", "held", "v"]);
    let inside = database.parse::<u16>().expect("a number") | PINNED;
    let counts: Vec<u64> = cluster.nodes.iter().map(|node| node.engine().count(inside)).collect();
    client.call(&["DEL", "held"]);
    assert_eq!(counts.iter().filter(|count| **count > 0).count(), 1, "{counts:?}");
    counts.iter().position(|count| *count > 0).unwrap_or_default()
}

#[test]
fn pinned_database_wide_commands_reach_only_owner() {
    let cluster = Cluster::new(3);
    cluster.publish(&pinning());
    let owner = holder(&cluster, "3");
    let (requester, other) = ((owner + 1) % 3, (owner + 2) % 3);
    let mut client = cluster.client(requester, ListenerKind::Gateway);
    client.call(&["SELECT", "3"]);
    for key in ["a", "b"] {
        client.call(&["SET", key, "v"]);
    }
    cluster.broken.borrow_mut().insert(id(other), ForwardError::Unreachable);
    for (args, reply) in [
        (&["DBSIZE"][..], ":2|"),
        (&["KEYS", "a*"], "*1|$1|a|"),
        (&["SCAN", "0", "MATCH", "b"], "*2|$1|0|*1|$1|b|"),
        (&["EVAL", "return redis.call('dbsize')", "0"], ":2|"),
        (&["FLUSHDB"], "+OK|"),
        (&["RANDOMKEY"], "$-1|"),
    ] {
        let before = cluster.carried.get();
        assert_eq!(client.call(args).replace("\r\n", "|"), reply, "{args:?}");
        assert_eq!(cluster.carried.get() - before, 1, "{args:?}");
    }
    client.call(&["SELECT", "0"]);
    assert!(client.call(&["DBSIZE"]).starts_with("-CLUSTERDOWN"), "an unpinned database needs all nodes");
}

/// Pins a prefix, or database 0, and removes any other pin.
fn pin(cluster: &Cluster, prefix: Option<&str>) {
    let mut metadata = fixture::metadata(3);
    let spec = NamespaceSpec {
        name: prefix.map_or("default", |_| "queue").into(),
        matches: prefix.map(|prefix| Match::Prefix(prefix.into())),
        placement: Placement::Pinned,
        ..NamespaceSpec::default_namespace()
    };
    assert_eq!(spec.check(), Ok(()));
    metadata.namespaces.insert(spec.name.clone(), spec);
    metadata.epoch = Epoch(cluster.nodes[0].view().epoch().0 + 1);
    cluster.publish(&metadata);
}

#[test]
fn pinned_prefix_is_on_one_node_through_every_port() {
    for prefix in [Some("key:"), None] {
        let (cluster, [a, b, c]) = (Cluster::new(3), [0, 1, 2].map(|number| key_of(number, 3, 0)));
        pin(&cluster, prefix);
        for (number, port) in (0..3).flat_map(|n| [(n, ListenerKind::Gateway), (n, ListenerKind::Cluster)]) {
            let (mut client, mut other) =
                (cluster.client(number, port), cluster.client(number, ListenerKind::Memcached));
            assert_eq!(other.memcached(&format!("set {a} 0 0 1|1|")), "STORED|");
            assert_eq!(client.request(&format!("RENAME {a} {b}\r\nINCR {b}\r\nSET {a} 0")), "+OK|:2|+OK|");
            assert_eq!(client.request(&format!("WATCH {a}\r\nMULTI\r\nINCR {a}\r\nEXEC")), "+OK|+OK|+QUEUED|*1|:1|");
            assert_eq!(client.call(&["EVAL", "return redis.call('rpush', ARGV[1], 1, 2)", "1", &a, &c]), ":2\r\n");
            assert_eq!(client.request(&format!("BRPOPLPUSH {c} {c} 0")), "$1|2|");
            assert_eq!(other.memcached(&format!("get {a} {b}|")), format!("VALUE {a} 0 1|1|VALUE {b} 0 1|2|END|"));
            assert_eq!(cluster.nodes.iter().map(|node| node.items()).max(), Some(3));
            assert_eq!(client.call(&["DEL", &a, &b, &c]), ":3\r\n");
        }
    }
}

#[test]
fn pinned_keys_expire() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    pin(&cluster, Some("q:"));
    client.run("SET q:new 1\r\nSET q:brief 1 PX 100");

    fixture::pass(std::time::Duration::from_secs(5));
    for _ in 0..2000 {
        cluster.nodes.iter().for_each(|node| _ = node.maintain(0, 1));
    }
    assert_eq!(cluster.nodes.iter().map(|node| node.items()).sum::<u64>(), 1);
}

#[test]
fn fence_refuses_every_write_to_a_relocated_key() {
    let cluster = Cluster::new(3);
    let pinning = Pinning { prefixes: ["q:".into()].into(), databases: [3].into(), ..Pinning::default() };
    let mut fenced = fixture::metadata(3);
    fenced.pin_fence = Some(PinFence { node: cluster.nodes[0].config().id, pinning: pinning.clone() });
    fenced.epoch = Epoch(fenced.epoch.0 + 1);
    cluster.publish(&fenced);

    for gateway in 0..3 {
        let mut client = cluster.client(gateway, ListenerKind::Gateway);
        assert_eq!(client.request("SET other 1\r\nGET q:a"), "+OK|$-1|");

        for request in [
            "SET q:a 1",
            "MSET other 2 q:a 1",
            "RENAME other q:a",
            "MOVE other 3",
            "COPY other other DB 3",
            "MULTI\r\nINCR other\r\nRPUSH q:a 1\r\nEXEC",
        ] {
            let reply = client.request(request);
            assert!(reply.contains("TRYAGAIN"), "{request}: {reply}");
        }

        let reply = client.call(&["EVAL", "redis.call('incr', KEYS[1]) redis.call('set', 'q:a', 1)", "1", "other"]);
        assert!(reply.contains("TRYAGAIN"), "{reply}");
        assert_eq!(client.request("GET other"), "$1|1|");

        let reply = cluster.client(gateway, ListenerKind::Memcached).memcached("set q:a 0 0 1|1|");
        assert!(reply.starts_with("SERVER_ERROR"), "{reply}");
    }

    let counts = cluster.nodes.iter().map(|node| key_moves::count(node, &fenced.namespaces, &pinning));
    assert_eq!(counts.map(|moves| moves.relocated).sum::<u64>(), 0);
}
