//! Sends the same commands by every path. Their replies and side effects must not depend on the path.

use super::fixture::{self, Caller, Cluster, PARTITIONS, pass};
use dcache_cluster::failover::Configuration;
use dcache_protocol::namespace::{DEFAULT, Reads};
use dcache_protocol::slot_of;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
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

/// A blocking command on the list `k`, and a change of permissions that denies it.
struct Denial {
    command: &'static str,
    /// The `ACL SETUSER` rules that withdraw the permission.
    rules: &'static str,
    reason: &'static str,
}

const KEY_DENIED: &str = "No permissions to access a key";

const DENIALS: [Denial; 4] = [
    Denial { command: "BLPOP k 0", rules: "resetkeys ~other", reason: KEY_DENIED },
    Denial { command: "BLPOP k 0", rules: "-blpop", reason: "User ana has no permissions to run the 'blpop' command" },
    Denial { command: "BLMOVE k target LEFT RIGHT 0", rules: "resetkeys ~other ~target", reason: KEY_DENIED },
    Denial { command: "BLMOVE k target LEFT RIGHT 0", rules: "resetkeys ~other ~k", reason: KEY_DENIED },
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
    cluster.exchange_interests();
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

/// Returns the cluster-wide number of reads that found their key.
fn hits(cluster: &Cluster) -> u64 {
    let info = cluster.client(GATEWAY, Gateway).request("INFO stats");
    let (_, rest) = info.split_once("|keyspace_hits:").expect("a field of this section");
    rest.split('|').next().and_then(|count| count.parse().ok()).expect("a count")
}

/// Applies `rules` to the user `ana`, from another connection.
fn set_rules(cluster: &Cluster, rules: &str) {
    assert_eq!(cluster.client(PRIMARY, Gateway).request(&format!("ACL SETUSER ana {rules}")), "+OK|", "{rules}");
}

/// Creates the user `ana` with access to all commands and keys, and authenticates `client` as that user.
fn log_in(client: &mut Caller<'_>) {
    set_rules(client.cluster, "on nopass +@all ~*");
    assert_eq!(client.request("AUTH ana any"), "+OK|");
}

/// Returns the lengths of the lists `k` and `target`.
fn lengths(cluster: &Cluster) -> String {
    cluster.client(PRIMARY, Gateway).request("LLEN k\r\nLLEN target")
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
fn denied_command_neither_pops_nor_blocks() {
    for Denial { command, rules, reason } in DENIALS {
        for (setup, expected_lengths) in [(POP.setup, ":2|:0|"), ("DEL k", ":0|:0|")] {
            for path in PATHS {
                let cluster = cluster_after(path, setup);
                let mut client = path.connect(&cluster);
                log_in(&mut client);
                set_rules(&cluster, rules);

                let reply = path.send(&mut client, command);

                assert!(reply.contains(reason), "{command} with {rules} by {path:?}: {reply}");
                assert!(client.blocked.is_none(), "{command} with {rules} by {path:?}");
                assert_eq!(lengths(&cluster), expected_lengths, "{command} with {rules} by {path:?}");
            }
        }
    }
}

#[test]
fn denial_while_blocked_agrees_with_immediate_one() {
    for Denial { command, rules, reason } in DENIALS {
        for node in [PRIMARY, GATEWAY] {
            let case = format!("{command} with {rules} on node {node}");
            let cluster = cluster_after(Path::Local, "DEL k");
            let mut subscriber = subscribe(&cluster);
            let mut client = cluster.client(node, Gateway);
            log_in(&mut client);
            assert_eq!(client.request(command), "", "{case}");

            // The elements arrive before the client's connection has noticed the denial.
            set_rules(&cluster, rules);
            cluster.client(PRIMARY, Gateway).request(POP.setup);
            cluster.exchange_interests();

            let reply = client.received();
            assert_eq!(reply, format!("-NOPERM {reason}|"), "{case}");
            assert_eq!(client.request(command), reply, "{case}");

            cluster.exchange_interests();
            assert_eq!(subscriber.pushes(), messages(&["rpush"]), "{case}");
            assert_eq!(lengths(&cluster), ":2|:0|", "{case}");
        }
    }
}

#[test]
fn blocked_client_survives_unrelated_denial() {
    for node in [PRIMARY, GATEWAY] {
        let cluster = cluster_after(Path::Local, "DEL k");
        let mut client = cluster.client(node, Gateway);
        log_in(&mut client);
        assert_eq!(client.request(POP.command), "");

        set_rules(&cluster, "resetkeys ~k -blmove");
        assert_eq!(client.received(), "", "node {node}");

        cluster.client(PRIMARY, Gateway).request(POP.setup);
        cluster.exchange_interests();
        assert_eq!(client.received(), POP.reply, "node {node}");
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

/// The write that wakes a client resets the key's idle time itself, so this test counts hits, which `NO-TOUCH` also
/// suppresses. It uses `XREAD` because the other blocking commands write.
#[test]
fn no_touch_holds_for_woken_read() {
    let add = "XADD k 1-1 f v";
    let entries = "*1|*2|$1|k|*1|*2|$3|1-1|*2|$1|f|$1|v|";

    for (mode, expected_hits) in [("on", 0), ("off", 1)] {
        let no_touch = format!("CLIENT NO-TOUCH {mode}");

        for path in PATHS {
            let cluster = cluster_after(path, add);
            let mut client = path.connect(&cluster);
            assert_eq!(client.request(&no_touch), "+OK|");
            let hits_before = hits(&cluster);

            assert_eq!(path.send(&mut client, "XREAD STREAMS k 0"), entries, "{path:?}");

            assert_eq!(hits(&cluster) - hits_before, expected_hits, "{path:?} with NO-TOUCH {mode}");
        }

        for node in [PRIMARY, GATEWAY] {
            let cluster = cluster_after(Path::Local, "DEL k");
            let mut client = cluster.client(node, Gateway);
            assert_eq!(client.request(&no_touch), "+OK|");
            assert_eq!(client.request("XREAD BLOCK 0 STREAMS k 0"), "");
            let hits_before = hits(&cluster);

            // The writer has the opposite mode, which must not apply to the read that it wakes.
            let mut writer = cluster.client(PRIMARY, Gateway);
            let opposite = if mode == "on" { "off" } else { "on" };
            assert_eq!(writer.request(&format!("CLIENT NO-TOUCH {opposite}")), "+OK|");
            assert_eq!(writer.request(add), "$3|1-1|");
            cluster.exchange_interests();

            assert_eq!(client.received(), entries, "node {node}");
            assert_eq!(hits(&cluster) - hits_before, expected_hits, "node {node} with NO-TOUCH {mode}");
        }
    }
}
