//! Sends the same commands by every path. Their replies and side effects must not depend on the path.

use super::fixture::{self, Caller, Cluster, PARTITIONS, pass};
use crate::clients::listener_kind::ListenerKind::Gateway;
use dcache_cluster::failover::Configuration;
use dcache_protocol::namespace::{DEFAULT, Reads};
use dcache_protocol::slot_of;
use std::time::Duration;

const GATEWAY: usize = 0;
const REPLICA: usize = 1;
const PRIMARY: usize = 2;

/// The way in which a command reaches its key. A number is the node that the client is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Local,
    Forwarded,
    Pipelined,
    Multi(usize),
    Script(usize),
    Replica,
}

const PATHS: [Path; 8] = [
    Path::Local,
    Path::Forwarded,
    Path::Pipelined,
    Path::Multi(PRIMARY),
    Path::Multi(GATEWAY),
    Path::Script(PRIMARY),
    Path::Script(GATEWAY),
    Path::Replica,
];

/// A command on the key `k`.
struct Case {
    /// The request that creates the key.
    setup: &'static str,
    command: &'static str,
    reply: &'static str,
    events: &'static [&'static str],
    /// The reply to a client that is blocked on the key beforehand, if there is one.
    woken: Option<&'static str>,
}

const POP: Case =
    Case { setup: "RPUSH k a b", command: "BLPOP k 0", reply: "*2|$1|k|$1|a|", events: &["lpop"], woken: None };

const CASES: [Case; 7] = [
    Case { setup: "SET k v", command: "GET k", reply: "$1|v|", events: &[], woken: None },
    Case { setup: "DEL k", command: "GET k", reply: "$-1|", events: &[], woken: None },
    Case { setup: "DEL k", command: "SET k v EX 100", reply: "+OK|", events: &["set", "expire"], woken: None },
    Case { setup: "SET k v", command: "DEL k", reply: ":1|", events: &["del"], woken: None },
    Case {
        setup: "SET k v",
        command: "INCR k",
        reply: "-ERR value is not an integer or out of range|",
        events: &[],
        woken: None,
    },
    Case {
        setup: "DEL k",
        command: "RPUSH k a b",
        reply: ":2|",
        events: &["rpush", "lpop"],
        woken: Some("*2|$1|k|$1|a|"),
    },
    POP,
];

impl Path {
    fn connect(self, cluster: &Cluster) -> Caller<'_> {
        let node = match self {
            Path::Local => PRIMARY,
            Path::Forwarded | Path::Pipelined => GATEWAY,
            Path::Multi(node) | Path::Script(node) => node,
            Path::Replica => REPLICA,
        };

        let mut client = cluster.client(node, Gateway);
        if self == Path::Replica {
            // The first read starts the polling that shows the replica to be fresh.
            client.request("TYPE k");
            cluster.replicate();
        }
        client
    }

    /// Sends `command` and returns its reply, without the replies to the requests around it.
    fn send(self, client: &mut Caller<'_>, command: &str) -> String {
        let (lines, prefix) = match self {
            Path::Local | Path::Forwarded | Path::Replica => (command.to_string(), ""),
            Path::Pipelined => (format!("TYPE other\r\n{command}"), "+none|"),
            Path::Multi(_) => (format!("MULTI\r\n{command}\r\nEXEC"), "+OK|+QUEUED|*1|"),
            Path::Script(_) => (format!("EVAL return(redis.pcall(unpack(ARGV))) 1 k {command}"), ""),
        };

        let replies = client.request(&lines);
        replies.strip_prefix(prefix).unwrap_or(&replies).to_string()
    }
}

/// Returns a cluster with one primary and one replica for all keys, in which `setup` has run. The replica serves reads
/// only if `path` needs it to.
fn cluster_after(path: Path, setup: &str) -> Cluster {
    let mut metadata = fixture::metadata(3);
    if path == Path::Replica {
        metadata.namespaces.get_mut(DEFAULT).expect("it always exists").reads = Reads::Any;
    }
    for partition in metadata.table.iter_mut() {
        *partition = Configuration { generation: 1, term: 1, version: 1, ..fixture::copied(PRIMARY, REPLICA) };
    }

    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());
    cluster.publish(&metadata);
    cluster.lease();
    cluster.replicate();
    cluster.replicate();

    assert!(!cluster.client(PRIMARY, Gateway).request(setup).starts_with('-'), "{setup}");
    cluster.replicate();
    cluster
}

fn subscribe(cluster: &Cluster) -> Caller<'_> {
    let mut subscriber = cluster.client(PRIMARY, Gateway);
    assert_eq!(subscriber.request("CONFIG SET notify-keyspace-events KA"), "+OK|");
    subscriber.request("SUBSCRIBE __keyspace@0__:k");
    cluster.exchange_interests();
    subscriber
}

fn messages(events: &[&str]) -> String {
    events.iter().map(|event| format!("*3|$7|message|$16|__keyspace@0__:k|${}|{event}|", event.len())).collect()
}

/// Returns the number of commands that have run on the partition of `k`, at its primary or its replica.
fn load(cluster: &Cluster) -> u64 {
    let primary = &cluster.nodes[PRIMARY];
    let partition = primary.view().partition_of(slot_of(b"k"));
    primary.stats().partition_ops(PARTITIONS.into())[partition.index()] + replica_reads(cluster)
}

fn replica_reads(cluster: &Cluster) -> u64 {
    cluster.nodes[REPLICA].stats().totals().replica_reads
}

/// Returns the cluster-wide number of calls of a request's command.
fn calls(cluster: &Cluster, request: &str) -> u64 {
    let name = request.split(' ').next().expect("a command").to_lowercase();
    let info = cluster.client(GATEWAY, Gateway).request("INFO commandstats");
    let Some((_, rest)) = info.split_once(&format!("cmdstat_{name}:calls=")) else { return 0 };
    rest.split(',').next().and_then(|count| count.parse().ok()).expect("a count")
}

#[test]
fn replies_events_wakeups_and_counters_agree() {
    let mut differences = Vec::new();
    for case in &CASES {
        for path in PATHS {
            let cluster = cluster_after(path, case.setup);
            let mut subscriber = subscribe(&cluster);
            let mut client = path.connect(&cluster);
            let mut waiter = cluster.client(PRIMARY, Gateway);
            if case.woken.is_some() {
                assert_eq!(waiter.request("BLPOP k 0"), "");
            }
            let load_before = load(&cluster);
            let calls_before = calls(&cluster, case.command);

            let reply = path.send(&mut client, case.command);

            let found = format!(
                "reply {reply} events {} woken {} load {} calls {}",
                subscriber.pushes(),
                waiter.received(),
                load(&cluster) - load_before,
                calls(&cluster, case.command) - calls_before,
            );
            let expected = format!(
                "reply {} events {} woken {} load {} calls 1",
                case.reply,
                messages(case.events),
                case.woken.unwrap_or_default(),
                1 + u64::from(case.woken.is_some()),
            );
            if found != expected {
                differences.push(format!("{} by {path:?}: {found}, expected {expected}", case.command));
            }
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn woken_command_agrees_with_immediate_one() {
    for node in [PRIMARY, GATEWAY] {
        let cluster = cluster_after(Path::Local, "DEL k");
        let mut subscriber = subscribe(&cluster);
        let mut client = cluster.client(node, Gateway);
        assert_eq!(client.request(POP.command), "");
        let load_before = load(&cluster);

        cluster.client(PRIMARY, Gateway).request(POP.setup);
        cluster.exchange_interests();

        assert_eq!(client.received(), POP.reply, "node {node}");
        assert_eq!(subscriber.pushes(), messages(&["rpush"]) + &messages(POP.events), "node {node}");
        assert_eq!(load(&cluster) - load_before, 2, "node {node}");
        assert_eq!(calls(&cluster, POP.command), 1, "node {node}");
    }
}

#[test]
fn denied_command_runs_on_no_path() {
    for case in &CASES {
        for path in PATHS {
            let cluster = cluster_after(path, case.setup);
            let mut client = path.connect(&cluster);
            assert_eq!(client.request("ACL SETUSER ana on nopass +@all ~other"), "+OK|");
            assert_eq!(client.request("AUTH ana any"), "+OK|");
            let load_before = load(&cluster);

            let reply = path.send(&mut client, case.command);

            assert!(reply.contains("-NOPERM "), "{} by {path:?}: {reply}", case.command);
            assert_eq!(load(&cluster), load_before, "{} by {path:?}", case.command);
        }
    }
}

#[test]
fn no_touch_holds_on_every_path() {
    for path in PATHS {
        for (mode, is_touched) in [("on", false), ("off", true)] {
            let cluster = cluster_after(path, "SET k v");
            // Replication keeps running meanwhile, so that the replica needs no new sync.
            for _ in 0..40 {
                pass(Duration::from_millis(250));
                cluster.replicate();
            }
            let mut client = path.connect(&cluster);
            assert_eq!(client.request(&format!("CLIENT NO-TOUCH {mode}")), "+OK|");
            assert_ne!(client.request("OBJECT IDLETIME k"), ":0|", "{path:?}");
            let reads_before = replica_reads(&cluster);

            assert_eq!(path.send(&mut client, "GET k"), "$1|v|", "{path:?}");

            assert_eq!(replica_reads(&cluster) - reads_before, u64::from(path == Path::Replica), "{path:?}");
            let idle = client.request("OBJECT IDLETIME k");
            let seconds: u64 = idle.trim_matches([':', '|']).parse().expect("an integer");
            assert_eq!(seconds < 5, is_touched, "{path:?} with NO-TOUCH {mode}: {idle}");
        }
    }
}
