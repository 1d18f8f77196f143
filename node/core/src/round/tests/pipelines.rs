//! Pipelines of transactions, multi-key commands and strong writes, and rounds that serve several clients.

use super::{await_release, keys, pipeline, round_trips};
use crate::Step;
use crate::gateway::PendingReply;
use crate::node::Node;
use crate::tests::fixture::{self, Caller, Cluster, hold, id, key_of};
use dcache_cluster::failover::Configuration;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::{Consistency, slot_of};
use dcache_state::clients::listener_kind::ListenerKind::{self, Gateway};
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

/// A pipeline whose first run is in progress.
pub(super) struct Started<'a> {
    client: Caller<'a>,
    input: String,
    pub pending_reply: Box<PendingReply>,
}

impl<'a> Started<'a> {
    /// Sends `lines` to node 0 on a new connection.
    pub fn new(cluster: &'a Cluster, lines: &str) -> Started<'a> {
        Started::with_client(cluster.client(0, Gateway), lines)
    }

    pub fn with_client(mut client: Caller<'a>, lines: &str) -> Started<'a> {
        let input = lines.replace('|', "\r\n") + "\r\n";
        let advance = client.session.advance(&client.node, input.as_bytes(), &mut Vec::new());
        let Step::Forward(pending_reply) = advance.step else { panic!("{advance:?}") };

        assert_eq!(advance.consumed, 0, "{lines}");
        Started { client, input, pending_reply }
    }

    /// Returns all replies, with `|` for each CRLF.
    pub fn finish(mut self) -> String {
        self.client.finish(*self.pending_reply);

        let replies = String::from_utf8_lossy(&self.client.send(self.input.as_bytes())).replace("\r\n", "|");
        if self.client.closed { replies + "(closed)" } else { replies }
    }
}

fn cluster_of(metadata: &Metadata) -> Cluster {
    Cluster::of((0..3).map(|number| fixture::node(number, metadata)).collect())
}

/// Returns three nodes, each of which replicates its partitions to the next.
pub(super) fn replicated(consistency: Consistency) -> Cluster {
    let mut metadata = fixture::metadata(3);
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").consistency = consistency;
    for partition in metadata.table.iter_mut() {
        let primary = (0..3).find(|node| partition.holder() == Some(id(*node))).expect("a holder");
        let copied = fixture::copied(primary, (primary + 1) % 3);
        *partition = Configuration { generation: 1, term: 1, version: 1, ..copied };
    }

    let cluster = cluster_of(&metadata);
    cluster.publish(&metadata);
    cluster.lease();
    cluster.replicate();
    cluster.replicate();
    cluster
}

/// Repeats `lines` 50 times, with a number for each `#`.
pub(super) fn repeated(lines: &str) -> String {
    let each: Vec<String> = (0..50).map(|n| lines.replace('#', &n.to_string())).collect();
    each.join("|")
}

pub(super) fn on_one_node(lines: &str) -> String {
    pipeline(&mut Cluster::new(1).client(0, Gateway), lines)
}

#[test]
fn compound_units_do_not_end_a_run() {
    for (unit, trips) in [
        ("DEL a# b# c#", 2),
        ("MSET a# 1 b# 2 c# 3|MGET c# b# a#|UNLINK a# x#|EXISTS a# b# c#", 2),
        ("MULTI|INCR a#|EXPIRE a# 60|EXEC", 2),
        ("SET a# x|MULTI|INCR a#|MSET b# 1 c# 2|GET b#|EXEC|INCR c#", 2),
        ("MULTI|GET a#|GET b#|EXEC", 2),
        ("GET a#|MGET a# b# c#|EXISTS b# c#", 1),
        ("PFCOUNT a#|SUNION b#", 1),
        ("PFADD a# x|PFCOUNT a#|SADD b# x|PFCOUNT b#|SINTER b#", 2),
    ] {
        let cluster = Cluster::new(3);
        let lines = repeated(unit);

        assert_eq!(pipeline(&mut cluster.client(0, Gateway), &lines), on_one_node(&lines), "{unit}");
        assert_eq!(round_trips(&cluster), trips, "{unit}");
        assert_eq!(cluster.carried.get() as u64, 2 * trips, "{unit}");
    }
}

#[test]
fn replicated_runs_take_two_round_trips() {
    for (consistency, unit) in [
        (Consistency::Strong, "SET a# 1|INCR a#"),
        (Consistency::Strong, "DEL a# b# c#"),
        (Consistency::Strong, "MULTI|INCR a#|EXPIRE a# 60|EXEC"),
        (Consistency::Eventual, "MULTI|INCR a#|EXPIRE a# 60|EXEC"),
        (Consistency::Eventual, "MULTI|INCR a#|INCR b#|EXEC"),
    ] {
        let cluster = replicated(consistency);
        let lines = repeated(unit);

        let started = Started::new(&cluster, &lines);
        cluster.run_until(|| {
            cluster.replicate();
            started.pending_reply.is_ready()
        });

        assert_eq!(started.finish(), on_one_node(&lines), "{consistency:?} {unit}");
        assert_eq!(round_trips(&cluster), 2, "{consistency:?} {unit}");
    }
}

#[test]
fn unconfirmed_strong_write_is_no_success() {
    let [a, b, c] = keys();
    let cluster = replicated(Consistency::Strong);

    // The fixture releases the replies of other nodes at once, so only the gateway's own write waits for its replica.
    let replies = Started::new(&cluster, &format!("SET {b} 1|SET {a} 1|SET {c} 1")).finish();

    assert!(replies.starts_with("+OK|-TIMEOUT ") && replies.ends_with("|+OK|"), "{replies}");
}

#[test]
fn parked_partition_loses_no_earlier_reply() {
    let [_, b, c] = keys();
    let view = Cluster::new(3).nodes[0].view();
    let partition_of = |key: &str| view.partition_of(slot_of(key.as_bytes()));
    let mut neighbours = (0..).map(|salt| key_of(2, 3, salt));
    let parked = neighbours.find(|key| partition_of(key) != partition_of(&c)).expect("an endless sequence");
    let writes = repeated(&format!("INCR {b}|INCR {c}"));

    for last in ["GET", "INCR"] {
        let cluster = replicated(Consistency::Eventual);
        cluster.nodes[2].replicator().hand_over(partition_of(&parked));

        let replies = Started::new(&cluster, &format!("{writes}|{last} {parked}")).finish();
        assert!(replies.starts_with(&on_one_node(&writes)), "{last}: {replies}");
    }
}

#[test]
fn parked_partition_stops_a_transaction_before_its_flush() {
    let cluster = replicated(Consistency::Eventual);
    let view = cluster.nodes[0].view();
    let key = key_of(0, 3, 0);
    let written = view.partition_of(slot_of(key.as_bytes()));
    let parked =
        view.metadata.partitions_of(id(0)).find(|partition| *partition != written).expect("several partitions");
    cluster.nodes[0].replicator().hand_over(parked);

    let mut client = cluster.client(0, ListenerKind::Cluster);
    assert_eq!(pipeline(&mut client, &format!("MULTI|SET {key} 1|FLUSHDB")), "+OK|+QUEUED|+QUEUED|");

    let mut out = Vec::new();
    client.session.advance(&client.node, b"EXEC\r\n", &mut out);

    assert_eq!(String::from_utf8_lossy(&out), "", "the transaction waits");
    assert_eq!(cluster.client(0, Gateway).request(&format!("EXISTS {key}")), ":0|");
}

#[test]
fn run_resumes_after_an_ordinary_transaction() {
    let cluster = Cluster::new(3);
    let lines = format!("MULTI|PING|EXEC|{}", repeated("MULTI|INCR a#|EXEC"));

    assert_eq!(pipeline(&mut cluster.client(0, Gateway), &lines), on_one_node(&lines));
    assert_eq!(round_trips(&cluster), 2);
}

#[test]
fn irregular_transactions_agree_with_one_node() {
    let [a, b, c] = keys();
    for middle in [
        "MULTI|EXEC".to_string(),
        format!("MULTI|INCR {a}|DISCARD"),
        format!("MULTI|INCR {b}|MULTI|INCR {c}|EXEC"),
        format!("MULTI|INCR {b}|GET|INCR {c}|EXEC"),
        format!("MULTI|INCR {b}|LPUSH {b} x|INCR {c}|EXEC"),
        format!("MULTI|INCR {b}|SELECT 1|INCR {c}|EXEC"),
        format!("WATCH {b}|INCR {b}|MULTI|INCR {a}|INCR {c}|EXEC"),
        "EXEC".into(),
    ] {
        let writes = format!("INCR {a}|INCR {b}|INCR {c}");
        let lines = format!("{writes}|{middle}|{writes}");

        assert_eq!(pipeline(&mut Cluster::new(3).client(0, Gateway), &lines), on_one_node(&lines), "{middle}");
    }
}

#[test]
fn clients_of_one_worker_share_a_round() {
    let cluster = Cluster::new(3);
    let lines = |client: usize| format!("INCRBY x{client} {client}|MULTI|INCR a|INCR b|INCR c|INCR d|EXEC");

    let clients: Vec<Started<'_>> = (0..48).map(|client| Started::new(&cluster, &lines(client))).collect();

    let one_node = Cluster::new(1);
    for (number, client) in clients.into_iter().enumerate() {
        assert_eq!(client.finish(), pipeline(&mut one_node.client(0, Gateway), &lines(number)));
    }
    assert_eq!(round_trips(&cluster), 2);
}

#[test]
fn clients_keep_their_database_and_protocol() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let lines = format!("INCR {a}|GET {b}|INCR {c}");

    let started = ["PING", "SELECT 1", "HELLO 3"].map(|setup| {
        let mut client = cluster.client(0, Gateway);
        client.run(setup);
        Started::with_client(client, &lines)
    });

    assert_eq!(started.map(Started::finish), [":1|$-1|:1|", ":1|$-1|:1|", ":2|_|:2|"]);
}

#[test]
fn conflicting_runs_wait_in_one_round() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let held = hold(&cluster.nodes[0], &a);

    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}|EXEC")));
        cluster.hop();
    }
    drop(held);

    for (client, n) in clients.into_iter().zip(1..) {
        assert!(client.finish().ends_with(&format!("*3|:{n}|:{n}|:{n}|")), "client {n}");
    }

    // The first client's round restarts for the others. It then visits two nodes in turn, and commits.
    assert_eq!(round_trips(&cluster), 3);
    assert_eq!(cluster.nodes[0].stats().worker(0).restarted_rounds.read(), 1);
}

#[test]
fn first_queued_round_allows_for_the_latency() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let held = hold(&cluster.nodes[0], &a);
    let clients = [1, 2].map(|_| Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}|EXEC")));

    for _ in 0..10 {
        cluster.nodes[0].maintain_rounds(0);
        cluster.poll_rounds();
        fixture::pass(Duration::from_millis(20));
        cluster.hop();
    }
    drop(held);

    assert!(clients.into_iter().all(|client| client.finish().contains("*3|")));
    assert_eq!(cluster.nodes[0].stats().totals().separated_runs, 0);
}

#[test]
fn local_transaction_joins_the_hot_slot_queue() {
    let [a, _, c] = keys();
    let cluster = replicated(Consistency::Eventual);
    let view = cluster.nodes[0].view();
    let partition_of = |key: &str| view.partition_of(slot_of(key.as_bytes()));
    let beside = (1..).map(|n| key_of(0, 3, n)).find(|key| partition_of(key) != partition_of(&a)).expect("a key");
    let finish = |started: Started<'_>| {
        cluster.run_until(|| {
            cluster.replicate();
            started.pending_reply.is_ready()
        });
        started.finish()
    };

    let held = hold(&cluster.nodes[0], &a);
    let clients = [1, 2].map(|_| Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {c}|EXEC")));
    while cluster.hop() {}
    drop(held);
    assert!(clients.into_iter().all(|client| finish(client).contains("*2|")));

    let local = Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {beside}|EXEC"));
    assert!(finish(local).ends_with("*2|:3|:1|"));
}

/// Returns a cluster whose transactions need undo data, and in which node 0 has found the slot of `key` to be hot.
fn with_hot_key(key: &str) -> Cluster {
    let cluster = super::refusals::nodes_without_eviction(3);
    let held = hold(&cluster.nodes[1], key);

    let lines = |client| format!("MULTI|INCR {key}|INCR {}|EXEC", key_of(2, 3, client));
    let clients = [1, 2].map(|client| Started::new(&cluster, &lines(client)));
    cluster.hop();
    cluster.hop();
    drop(held);

    for client in clients {
        client.finish();
    }
    await_release(&cluster);
    cluster
}

#[test]
fn round_queues_only_for_a_hot_slot() {
    let [a, b, c] = keys();
    let cluster = with_hot_key(&b);
    let trips = || {
        let before = round_trips(&cluster);
        Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}|EXEC")).finish();
        round_trips(&cluster) - before
    };

    assert_eq!(trips(), 3, "the hot slot, the calls and the commit");

    fixture::pass(Duration::from_secs(1));
    assert_eq!(trips(), 2, "a single client does not keep the slot hot");
}

#[test]
fn conflict_beside_a_hot_slot_is_waited_for() {
    let [_, b, c] = keys();
    let cluster = with_hot_key(&b);
    let held = hold(&cluster.nodes[2], &c);

    let started = Started::new(&cluster, &format!("MULTI|INCR {b}|INCR {c}|EXEC"));
    while cluster.hop() {}
    drop(held);

    assert!(started.finish().ends_with("*2|:3|:1|"));
    assert_eq!(cluster.nodes[0].stats().totals().separated_runs, 0);
}

#[test]
fn queued_round_releases_its_anchor_before_the_outcome() {
    let [a, b, c] = keys();

    for (anchor, other) in [(&a, &c), (&b, &c)] {
        let cluster = replicated(Consistency::Eventual);
        let owner = &cluster.nodes[usize::from(anchor == &b)];
        let is_held = |node: &Node, key: &str| node.locks.are_used_in(slot_of(key.as_bytes()).number());

        let held = hold(owner, anchor);
        let started = Started::new(&cluster, &format!("MULTI|INCR {anchor}|SET {other} 1|EXEC"));
        while cluster.hop() {}
        drop(held);

        for _ in 0..10 {
            let is_stuck = is_held(owner, anchor) && !cluster.hop();
            if is_stuck {
                cluster.replicate();
            }
        }
        assert!(!is_held(owner, anchor) && is_held(&cluster.nodes[2], other), "{anchor}");

        cluster.run_until(|| {
            cluster.replicate();
            started.pending_reply.is_ready()
        });
        assert!(started.finish().ends_with("*2|:1|+OK|"));
    }
}

#[test]
fn concurrent_msets_share_a_round() {
    let cluster = Cluster::new(3);
    let [a, b, c] = keys();
    let mut first = cluster.client(0, Gateway);
    let alone = first.start(&["MSET", "x", "1", "y", "1", "z", "1"]);

    let clients: Vec<_> = (0..20).map(|n| Started::new(&cluster, &format!("MSET {a} {n} {b} {n} {c} {n}"))).collect();
    assert_eq!(first.finish(alone), "+OK|");
    assert!(clients.into_iter().all(|client| client.finish() == "+OK|"));

    assert_eq!(cluster.nodes[0].stats().totals().shared_runs, 20);
    assert_eq!(first.request(&format!("MGET {a} {b} {c}")), "*3|$2|19|$2|19|$2|19|");
}

#[test]
fn held_key_delays_other_clients_only_briefly() {
    for holder in 0..3 {
        let cluster = Cluster::new(3);
        let [a, b, c] = keys();
        let [d, e, f] = [0, 1, 2].map(|node| key_of(node, 3, 1));
        let held = hold(&cluster.nodes[holder], &keys()[holder]);
        let before = cluster.nodes[0].now();

        let blocked = Started::new(&cluster, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}|EXEC"));
        let other = Started::new(&cluster, &format!("INCR {d}|MSET {e} 1 {f} 1|INCR {e}"));

        assert_eq!(other.finish(), ":1|+OK|:2|");
        assert!(cluster.nodes[0].now() - before < Duration::from_millis(50));

        drop(held);
        assert!(blocked.finish().ends_with("*3|:1|:1|:1|"));
        await_release(&cluster);
    }
}

#[test]
fn refused_transaction_fails_no_other_client() {
    let cluster = super::refusals::nodes_without_eviction(3);
    let [a, b, c] = keys();

    let refused = Started::new(&cluster, &format!("INCR {a}|MULTI|INCR {b}|SETRANGE {c} 900000 x|EXEC"));
    let other = Started::new(&cluster, &format!("MULTI|INCR {b}|INCR {c}|EXEC"));
    assert_eq!(other.finish(), "+OK|+QUEUED|+QUEUED|*2|:1|:1|");

    let replies = refused.finish();
    assert!(replies.starts_with(":1|+OK|+QUEUED|+QUEUED|-EXECABORT"), "{replies}");
    assert_eq!(cluster.client(0, Gateway).request(&format!("MGET {a} {b}")), "*2|$1|1|$1|1|");
}

#[test]
fn blocked_client_is_served_between_units() {
    // Without eviction, the transactions run with undo data.
    for cluster in [Cluster::new(3), super::refusals::nodes_without_eviction(3)] {
        let [a, b, c] = keys();
        let mut worker = cluster.client(1, Gateway);
        assert_eq!(worker.request(&format!("BLPOP {b} 0")), "");

        let lines = format!("MULTI|INCR {a}|RPUSH {b} job|EXEC|MULTI|INCR {c}|LPOP {b}|EXEC");
        let replies = pipeline(&mut cluster.client(0, Gateway), &lines);

        assert!(replies.ends_with("*2|:1|$-1|"), "{replies}");
        assert!(worker.received().ends_with("job|"));
    }
}

#[test]
fn large_replies_cut_a_round_between_units() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    cluster.client(1, Gateway).call(&["SET", &b, &"x".repeat(600 << 10)]);
    let unit = format!("MULTI|INCR {a}|MGET {b} {c}|EXEC");

    let clients = [0, 1].map(|_| Started::new(&cluster, &[&unit[..]; 3].join("|")));
    cluster.run_until(|| clients[0].pending_reply.is_ready() && clients[1].pending_reply.is_ready());
    let ran = cluster.client(0, Gateway).request(&format!("GET {a}"));
    assert!(["$1|2|", "$1|4|"].contains(&&*ran), "each round runs two units: {ran}");

    for client in clients {
        assert_eq!(client.finish().matches("|$614400|").count(), 3);
    }
    assert_eq!(cluster.client(0, Gateway).request(&format!("GET {a}")), "$1|6|");
}

#[test]
fn large_compound_read_leaves_its_run() {
    let [a, b, c] = keys();
    let mget = format!("MGET {}{c}", format!("{b} ").repeat(30));

    for lines in [format!("{mget}|GET {c}"), format!("MULTI|INCR {a}|{mget}|EXEC")] {
        for cluster in [Cluster::new(3), super::refusals::nodes_without_eviction(3)] {
            assert_eq!(cluster.client(1, Gateway).call(&["SET", &b, &"x".repeat(40 << 10)]), "+OK\r\n");

            let started = Started::new(&cluster, &lines);
            cluster.run_until(|| started.pending_reply.is_ready());
            let before = round_trips(&cluster);

            assert_eq!(started.finish().matches("|$40960|").count(), 30);
            assert!(round_trips(&cluster) > before, "the read runs as an ordinary request");
        }
    }
}

#[test]
fn lost_reply_to_a_transaction_closes_the_connection() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let started = Started::new(&cluster, &format!("INCR {a}|DEL {b} {c}|MULTI|INCR {c}|EXEC|INCR {a}"));

    cluster.hop();
    cluster.broken.borrow_mut().insert(id(2), ForwardError::LinkLost);

    let replies = started.finish();
    assert!(replies.starts_with(":1|-TIMEOUT ") && replies.ends_with("|+OK|+QUEUED|(closed)"), "{replies}");
}

#[test]
fn repeated_mset_overwrites_no_later_write() {
    let [a, b, c] = keys();
    let cluster = replicated(Consistency::Eventual);
    let started = Started::new(&cluster, &format!("MSET {b} 1 {c} 1|SET {b} 2|SET {a} 2"));

    cluster.hop();
    cluster.broken.borrow_mut().insert(id(2), ForwardError::LinkLost);
    cluster.run_until(|| started.pending_reply.is_ready());
    cluster.broken.borrow_mut().clear();

    let replies = started.finish();
    assert!(replies.starts_with("-TIMEOUT ") && replies.ends_with("|+OK|+OK|"), "{replies}");
    assert_eq!(cluster.client(0, Gateway).request(&format!("GET {b}")), "$1|2|");
}

#[test]
fn pipelined_mget_sees_no_part_of_an_mset() {
    let [_, b, c] = keys();
    let cluster = Cluster::new(3);

    cluster.set_stopped(2, true);
    let reader = Started::new(&cluster, &format!("MGET {b} {c}|GET {b}"));
    cluster.hop();
    cluster.set_stopped(0, true);

    // The batch for node 2 stays in transit until the write has committed.
    let mut writer = cluster.client(1, Gateway);
    let mset = writer.start(&["MSET", &b, "1", &c, "1"]);
    for call in writer.node.poll_rounds(0) {
        cluster.set_stopped(2, false);
        call.settle(cluster.carry(&call.sub_request));
    }
    assert_eq!(writer.finish(mset), "+OK|");

    cluster.set_stopped(0, false);
    assert_eq!(reader.finish(), "*2|$1|1|$1|1|$1|1|");
}

#[test]
fn strong_reads_of_several_nodes_keep_their_order() {
    let [_, first, second] = keys();
    let cluster = replicated(Consistency::Strong);

    // The second read runs before both writes, and the first after them.
    cluster.set_stopped(1, true);
    let reads = Started::new(&cluster, &format!("GET {first}|GET {second}"));
    while cluster.hop() {}
    for (owner, key) in [(2, &second), (1, &first)] {
        assert_eq!(cluster.client(owner, Gateway).request(&format!("SET {key} v")), "+OK|");
        cluster.replicate();
    }
    cluster.set_stopped(1, false);

    assert_eq!(reads.finish(), "$1|v|$1|v|");
}

#[test]
fn strong_reads_without_writes_take_one_round_trip() {
    let cluster = replicated(Consistency::Strong);

    assert_eq!(Started::new(&cluster, &repeated("GET k#")).finish(), "$-1|".repeat(50));
    assert_eq!(round_trips(&cluster), 1);
}

#[test]
fn strong_read_waits_for_an_earlier_one_elsewhere() {
    let [_, first, second] = keys();
    let cluster = replicated(Consistency::Strong);
    let mut client = cluster.client(0, Gateway);
    let mut send =
        |key| client.session.advance(&client.node, format!("GET {key}\r\n").as_bytes(), &mut Vec::new()).step;

    let steps = [send(&first), send(&first), send(&second)];
    assert!(matches!(steps, [Step::Forward(_), Step::Forward(_), Step::Waiting]), "{steps:?}");
}
