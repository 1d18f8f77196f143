//! Tests of zone reads. The gateway and the replica share a zone, and the primary of every partition is in another.

use crate::Step;
use crate::tests::fixture::{self, Cluster, id, pass};
use dcache_cluster::failover::Configuration;
use dcache_protocol::namespace::{DEFAULT, Reads};
use dcache_protocol::resp::value::encode_request;
use dcache_replication::commit::message::take_bytes;
use dcache_state::clients::listener_kind::ListenerKind::{Gateway, Memcached};
use dcache_state::sub_request::{ForwardError, SubRequest};
use std::time::Duration;

const GATEWAY: usize = 0;
const REPLICA: usize = 1;
const PRIMARY: usize = 2;

/// Returns a cluster whose replica is fresh, and in which `a` and `b` are 1.
fn cluster_with(reads: Reads, primary_zone: &str) -> Cluster {
    let mut metadata = fixture::metadata(3);
    metadata.nodes.get_mut(&id(PRIMARY)).expect("a member").zone = primary_zone.into();
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").reads = reads;
    let config = Configuration { generation: 1, term: 1, version: 1, ..fixture::copied(PRIMARY, REPLICA) };
    metadata.table.iter_mut().for_each(|partition| *partition = config.clone());
    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());
    cluster.publish(&metadata);
    cluster.nodes.iter().for_each(|node| fixture::lease(node));
    replicate(&cluster);
    replicate(&cluster);
    assert_eq!(cluster.client(PRIMARY, Gateway).request("MSET a 1 b 1"), "+OK|");
    // The first read starts the polling.
    cluster.client(REPLICA, Gateway).request("GET a");
    replicate(&cluster);
    cluster
}

fn cluster() -> Cluster {
    cluster_with(Reads::Zone, "z2")
}

/// Delivers replication messages for 50 ms, which covers two polls but no resend.
fn replicate(cluster: &Cluster) {
    for _ in 0..10 {
        pass(Duration::from_millis(5));
        for (from, to) in [(PRIMARY, REPLICA), (REPLICA, PRIMARY)] {
            let (node, mut bytes) = (&cluster.nodes[from], Vec::new());
            node.replicator().tick_replicas(0, 1, &|| false, &|| false);
            node.replication().flush();
            node.replication().queues.of(id(to)).drain_into(&mut bytes);
            let mut rest = &bytes[..];
            let frames: Vec<&[u8]> = std::iter::from_fn(|| take_bytes(&mut rest)).collect();
            assert!(cluster.nodes[to].replicator().receive_replication_frames(fixture::member(from), &frames));
        }
    }
}

/// Returns the number of requests that the replica served, and of keys that the gateway read in the other zone.
fn near_and_far(cluster: &Cluster) -> (u64, u64) {
    let totals = |number: usize| cluster.nodes[number].stats().totals();
    (totals(REPLICA).replica_reads, totals(GATEWAY).cross_zone_reads)
}

#[test]
fn replica_serves_reads_within_the_bound() {
    let cluster = cluster();
    let mut client = cluster.client(GATEWAY, Gateway);
    cluster.client(PRIMARY, Gateway).request("SET a 2");
    assert_eq!(client.request("GET a\r\nMGET a c\r\nEXISTS a b c"), "$1|1|*2|$1|1|$-1|:2|");
    assert_eq!(near_and_far(&cluster), (3, 0));
    pass(Duration::from_millis(200));
    assert_eq!(client.request("GET a"), "$1|2|");
    assert_eq!(near_and_far(&cluster), (3, 1));
}

#[test]
fn primary_in_the_zone_counts_as_local() {
    let cluster = cluster_with(Reads::Zone, "z1");
    assert_eq!(cluster.client(GATEWAY, Gateway).request("GET a"), "$1|1|");
    assert_eq!(near_and_far(&cluster), (0, 0));
}

#[test]
fn own_write_is_read_at_primary_until_confirmed() {
    let cluster = cluster();
    let mut pooled = cluster.client(GATEWAY, Gateway);
    cluster.client(GATEWAY, Gateway).request("SET a 2");
    assert_eq!(pooled.request("MGET a b"), "*2|$1|2|$1|1|");
    pass(Duration::from_millis(5));
    assert_eq!(pooled.request("GET a"), "$1|2|");
    assert_eq!(near_and_far(&cluster), (1, 2));
    replicate(&cluster);
    assert_eq!(pooled.request("GET a"), "$1|2|");
    assert_eq!(near_and_far(&cluster), (2, 2));
}

#[test]
fn later_write_waits_for_zone_reads() {
    let cluster = cluster();
    for (listener, input) in [(Gateway, "GET a\r\nGET b\r\nDEL a\r\n"), (Memcached, "get a\r\nget b\r\ndelete a\r\n")] {
        let (mut client, mut input) = (cluster.client(GATEWAY, listener), input.as_bytes());
        let steps = [(); 3].map(|()| {
            let advance = client.session.advance(&client.node, input, &mut Vec::new());
            input = &input[advance.consumed..];
            advance.step
        });
        assert!(matches!(steps, [Step::Forward(_), Step::Forward(_), Step::Waiting]), "{steps:?}");
    }
}

#[test]
fn hung_replica_delays_only_one_read() {
    let cluster = cluster();
    let mut client = cluster.client(GATEWAY, Gateway);
    cluster.set_stopped(REPLICA, true);
    let start = client.node.now();
    (0..3).for_each(|_| assert_eq!(client.request("GET a"), "$1|1|"));
    assert_eq!(client.node.now() - start, Duration::from_millis(100));
    cluster.set_stopped(REPLICA, false);
    pass(Duration::from_secs(1));
    replicate(&cluster);
    assert_eq!(client.request("GET a"), "$1|1|");
    assert_eq!(near_and_far(&cluster).1, 3);
}

#[test]
fn unreachable_replica_causes_no_error() {
    for error in [ForwardError::Unreachable, ForwardError::LinkLost, ForwardError::Overloaded] {
        let cluster = cluster();
        cluster.broken.borrow_mut().insert(id(REPLICA), error);
        assert_eq!(cluster.client(GATEWAY, Memcached).memcached("get a c|"), "VALUE a 0 1|1|END|");
    }
}

#[test]
fn local_replica_never_serves_watched_or_tracked_keys() {
    for reads in [Reads::Any, Reads::Zone] {
        let cluster = cluster_with(reads, "z2");
        // Without zone reads, a poll does not announce the last commit, so the replica takes longer to apply it.
        let is_serving = |_| {
            replicate(&cluster);
            cluster.client(REPLICA, Gateway).request("GET a");
            near_and_far(&cluster).0 > 0
        };
        assert!((0..20).any(is_serving), "{reads:?}");
        cluster.client(PRIMARY, Gateway).request("SET a 2");
        for (before, value) in [("PING", "|1|"), ("WATCH a", "|2|"), ("HELLO 3\r\nCLIENT TRACKING ON", "|2|")] {
            let replies = cluster.client(REPLICA, Gateway).request(&format!("{before}\r\nGET a"));
            assert!(replies.ends_with(value), "{reads:?}, {before}: {replies}");
        }
    }
}

#[test]
fn blocking_read_waits_at_the_primary() {
    let cluster = cluster_with(Reads::Any, "z2");
    let is_serving = |_| {
        replicate(&cluster);
        cluster.client(REPLICA, Gateway).request("GET a");
        near_and_far(&cluster).0 > 0
    };
    assert!((0..20).any(is_serving));

    let mut reader = cluster.client(REPLICA, Gateway);
    assert_eq!(reader.request("XREAD BLOCK 0 STREAMS {a}s 0"), "");
    assert!(reader.blocked.is_some());
}

#[test]
fn stateful_reads_stay_on_the_primary() {
    let cluster = cluster();
    for lines in [
        "WATCH a|GET a",
        "MULTI|GET a|EXEC",
        "MULTI|GET a|INFO|PUBLISH c m|EXEC",
        "HELLO 3|CLIENT TRACKING ON|GET a",
        "EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 a",
        "LEASE GET a",
        "HSCAN h 0|TOUCH a|OBJECT IDLETIME a|XREAD STREAMS s 0|SORT_RO l|PFCOUNT p",
    ] {
        for node in [GATEWAY, REPLICA] {
            replicate(&cluster);
            cluster.client(node, Gateway).request(&lines.replace('|', "\r\n"));
            assert_eq!(near_and_far(&cluster).0, 0, "{lines}");
        }
    }
}

#[test]
fn collection_scans_ignore_a_local_replica() {
    let cluster = cluster_with(Reads::Any, "z2");
    let mut client = cluster.client(REPLICA, Gateway);
    let is_serving = |_| {
        replicate(&cluster);
        client.request("GET a");
        near_and_far(&cluster).0 > 0
    };
    assert!((0..20).any(is_serving));
    let before = near_and_far(&cluster).0;

    for request in ["HSCAN h 0", "SSCAN s 0", "ZSCAN z 0"] {
        assert_eq!(client.request(request), "*2|$1|0|*0|");
    }
    assert_eq!(near_and_far(&cluster).0, before);

    client.request("GET a");
    assert_eq!(near_and_far(&cluster).0, before + 1);
}

#[test]
fn replica_serves_the_flags_of_each_value() {
    let cluster = cluster();
    let mut client = cluster.client(GATEWAY, Memcached);
    assert_eq!(client.memcached("set a 7 0 1|2|get a|"), "STORED|VALUE a 7 1|2|END|");
    replicate(&cluster);
    assert_eq!(client.memcached("get a b|mg a f|"), "VALUE a 7 1|2|VALUE b 0 1|1|END|HD f7|");
    assert_eq!(near_and_far(&cluster), (2, 2));

    cluster.client(PRIMARY, Gateway).request("SET a 3");
    replicate(&cluster);
    assert_eq!(client.memcached("get a|"), "VALUE a 0 1|3|END|");
    assert_eq!(near_and_far(&cluster), (3, 2));
}

#[test]
fn replica_has_the_cas_ids_of_its_primary() {
    let cluster = cluster();
    let mut client = cluster.client(GATEWAY, Memcached);
    client.memcached("set a 7 0 1|2|gets b|");
    replicate(&cluster);

    for key in [b"a", b"b"] {
        let slot = dcache_protocol::slot_of(key).number();
        let item = |node: usize| cluster.nodes[node].engine().lock(slot).peek(0, key, 0)?.tags().item();
        assert!(item(PRIMARY).is_some_and(|item| item.id != 0));
        assert_eq!(item(REPLICA), item(PRIMARY));
    }
}

#[test]
fn replica_refuses_anything_but_reads() {
    let cluster = cluster();
    for inner in ["DEL a\r\n", "GET\r\n", "dcache.memcached a delete\r\n", "dcache.memcached\r\n", "*"] {
        let mut request = Vec::new();
        encode_request(&["dcache.read", "200000", inner], &mut request);
        assert_eq!(
            cluster.carry(&SubRequest::new(id(REPLICA), Default::default(), request)),
            Err(ForwardError::NotOwner)
        );
    }
}

#[test]
fn replica_hides_the_writes_of_open_rounds() {
    for reads in [Reads::Any, Reads::Zone] {
        let cluster = cluster_with(reads, "z2");
        let served_by_replica = || {
            replicate(&cluster);
            let mut reader = cluster.client(REPLICA, Gateway);
            let mut reply = Vec::new();
            reader.session.advance(&reader.node, b"GET a\r\n", &mut reply);
            String::from_utf8(reply).expect("text")
        };
        assert!((0..20).any(|_| served_by_replica() == "$1\r\n1\r\n"), "{reads:?}");

        // The round makes its tentative changes in the first poll, and stays open until the next.
        let mut writer = cluster.client(PRIMARY, Gateway);
        writer.request("MULTI\r\nINCR a\r\nINCR b");
        let exec = writer.start(&["EXEC"]);
        cluster.hop();

        let replies: Vec<String> = (0..20).map(|_| served_by_replica()).collect();
        assert!(!replies.contains(&"$1\r\n2\r\n".into()), "{reads:?}: {replies:?}");

        for _ in 0..5 {
            cluster.hop();
            replicate(&cluster);
        }
        assert_eq!(writer.finish(exec), "*2|:2|:2|");
        assert!((0..20).any(|_| served_by_replica() == "$1\r\n2\r\n"), "{reads:?}");
    }
}

#[test]
fn leaving_primary_neither_reads_nor_reports_freshness() {
    let cluster = cluster();
    cluster.nodes[PRIMARY].replication().refuse_requests();
    (0..5).for_each(|_| replicate(&cluster));

    for node in [PRIMARY, REPLICA] {
        let mut reader = cluster.client(node, Gateway);
        let mut reply = Vec::new();
        reader.session.advance(&reader.node, b"GET a\r\n", &mut reply);
        assert_eq!(String::from_utf8_lossy(&reply), "", "node {node} waits for the next primary");
    }
}

#[test]
fn replica_version_changes_only_with_applied_writes() {
    let cluster = cluster();
    let replica = &cluster.nodes[REPLICA];
    let partition = replica.view().partition_of(replica.view().slot_in(0, b"a"));
    let version = || replica.replication().replica_version(partition).expect("no round is open");

    let before = version();
    replicate(&cluster);
    assert_eq!(version(), before);

    cluster.client(PRIMARY, Gateway).request("SET a 2");
    replicate(&cluster);
    assert!(version() > before);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the read and the write must overlap")]
fn concurrent_replica_read_sees_whole_requests() {
    for reads in [Reads::Any, Reads::Zone] {
        let cluster = cluster_with(reads, "z2");
        let nodes = cluster.nodes.clone();
        let now = nodes[PRIMARY].now();

        let writer = std::thread::spawn(move || {
            // Each thread has its own clock.
            pass(now - nodes[PRIMARY].now());

            let cluster = Cluster::of(nodes);
            for value in 0..200 {
                let pairs: Vec<String> = (0..20).map(|key| format!("{{tag}}{key} {value}")).collect();
                let reply = cluster.client(PRIMARY, Gateway).request(&format!("MSET {}", pairs.join(" ")));
                assert_eq!(reply, "+OK|");
                replicate(&cluster);
            }
            cluster.nodes[PRIMARY].now()
        });

        // A read that the replica refuses is forwarded, and has no reply yet.
        let read_first_and_last = || {
            let mut reader = cluster.client(REPLICA, Gateway);
            let mut reply = Vec::new();
            reader.session.advance(&reader.node, b"MGET {tag}0 {tag}19\r\n", &mut reply);
            String::from_utf8(reply).expect("text")
        };
        while !writer.is_finished() {
            let reply = read_first_and_last();
            let lines: Vec<&str> = reply.lines().skip(1).collect();
            let (first, last) = lines.split_at(lines.len() / 2);
            assert_eq!(first, last, "{reads:?}");
        }

        pass(writer.join().expect("all writes succeed") - now);
        let serves_last_write = |_| {
            replicate(&cluster);
            read_first_and_last() == "*2\r\n$3\r\n199\r\n$3\r\n199\r\n"
        };
        assert!((0..20).any(serves_last_write), "{reads:?}");
    }
}
