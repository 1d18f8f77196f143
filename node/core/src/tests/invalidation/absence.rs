//! Tests of nodes that are marked down, isolated or restarted while invalidations complete.

use crate::node::Node;
use crate::tests::fixture::{self, Cluster, id, key_of, pass, record};
use dcache_cluster::metadata::{Command, InvalidationClock, Metadata};
use dcache_protocol::Persist;
use dcache_protocol::control::LostKeys;
use dcache_replication::persistence_hook::PersistenceHook;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const OK: &str = "+OK\r\n";
const HIT: &str = "$1\r\nv\r\n";
const MISS: &str = "$-1\r\n";
const HOUR: Duration = Duration::from_secs(3600);

/// Three voters whose metadata tracks the invalidation clock.
struct Trio {
    cluster: Cluster,
    metadata: Metadata,
}

/// An invalidation log in memory.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Vec<u8>>>>);

impl PersistenceHook for Log {
    fn discard(&self, _: Option<dcache_protocol::SlotRange>, _: Option<u16>) {}

    fn record_invalidation(&self, record: &[u8]) {
        self.0.lock().push(record.to_vec());
    }
}

fn lease(node: &Node, duration: Duration) {
    node.invalidator().set_voters((0..3).map(id));
    node.renew_lease(node.monotonic() + duration);
}

impl Trio {
    fn new() -> Trio {
        let clock = InvalidationClock { end: 1 << 19, ..InvalidationClock::default() };
        let mut metadata = Metadata { invalidation_clock: Some(clock), ..fixture::metadata(3) };
        metadata.namespaces.get_mut("default").expect("always present").persist = Some(Persist::Stop);
        let cluster = Cluster::new(3);
        cluster.publish(&metadata);
        cluster.nodes.iter().for_each(|node| lease(node, HOUR));
        cluster.exchange_interests();
        Trio { cluster, metadata }
    }

    fn run(&self, node: usize, request: &str) -> String {
        self.cluster.client(node, ListenerKind::Gateway).run(request)
    }

    fn commit(&mut self, command: Command, nodes: std::ops::Range<usize>) {
        self.metadata.apply(&command, 0).expect("a change");
        self.cluster.nodes[nodes].iter().for_each(|node| node.publish(Arc::new(self.metadata.clone()), None));
    }

    /// Marks the last node down without its knowledge.
    fn lose_last(&mut self) {
        self.cluster.nodes[2].lease.revoke();
        self.commit(Command::Expire { node: id(2), incarnation: record(2).incarnation }, 0..2);
    }

    fn return_last(&mut self) {
        self.commit(Command::Register { node: record(2) }, 0..3);
        lease(&self.cluster.nodes[2], HOUR);
        self.cluster.exchange_interests();
    }

    fn persist(&self, node: usize) -> Log {
        let (node, log) = (&self.cluster.nodes[node], Log::default());
        node.replication().keep(Box::new(log.clone()));
        node.invalidator().set_invalidations_persisted(true);
        log.record_invalidation(&node.invalidator().encode_all_invalidations());
        log
    }

    fn restart(&mut self, number: usize, log: Option<&Log>) {
        let node = fixture::node(number, &self.metadata);
        if let Some(log) = log {
            assert!(node.invalidator().load_persisted_invalidations(log.0.lock().iter().map(Vec::as_slice)));
        }
        node.publish(Arc::new(self.metadata.clone()), None);
        lease(&node, HOUR);
        self.cluster.nodes[number] = node;
    }

    fn serves(&self, node: usize) -> bool {
        self.cluster.nodes[node].has_lease(self.cluster.nodes[node].monotonic())
    }

    fn lost_keys(&self, node: usize) -> LostKeys {
        self.cluster.nodes[node].maintain(0, 1);
        self.cluster.nodes[node].lost_keys().totals()
    }
}

#[test]
fn record_skips_the_clock_of_a_down_node() {
    let (mut trio, key) = (Trio::new(), key_of(2, 3, 0));
    trio.cluster.nodes[2].engine().invalidations().raise(1000);
    assert_eq!(trio.run(2, &format!("SET {key} v TAGS 1 t")), OK);
    trio.lose_last();
    assert_eq!(trio.run(0, "INVALIDATE TAG t"), OK);
    trio.return_last();
    assert_eq!(trio.run(2, &format!("GET {key}")), MISS);
}

#[test]
fn restart_of_another_node_spares_tagged_keys() {
    let (mut trio, key) = (Trio::new(), key_of(2, 3, 0));
    assert_eq!(trio.run(0, "INVALIDATE TAG other"), OK);
    assert_eq!(trio.run(0, &format!("SET {key} v TAGS 1 t")), OK);
    trio.restart(0, None);
    trio.cluster.exchange_interests();
    trio.lose_last();
    trio.return_last();
    assert_eq!(trio.run(2, &format!("GET {key}")), HIT);
}

#[test]
fn lease_gap_alone_needs_no_catch_up() {
    let trio = Trio::new();
    pass(HOUR * 2);
    lease(&trio.cluster.nodes[0], HOUR);
    assert!(trio.serves(0));
}

#[test]
fn prefix_invalidation_outlasts_an_isolated_node() {
    let (mut trio, key) = (Trio::new(), key_of(2, 3, 0));
    assert_eq!(trio.run(2, &format!("SET {key} v")), OK);
    pass(HOUR);
    trio.cluster.nodes[..2].iter().for_each(|node| lease(node, HOUR));
    trio.lose_last();
    assert_eq!(trio.run(2, &format!("GET {key}")), HIT, "reads outlast the lease");
    assert_eq!(trio.run(0, "INVALIDATE PREFIX key:"), OK);
    assert!(trio.run(2, &format!("GET {key}")).starts_with("-CLUSTERDOWN"));
    pass(Duration::from_secs(2));
    trio.return_last();
    assert_eq!(trio.run(2, &format!("GET {key}")), MISS);
}

#[test]
fn invalidation_needs_a_majority_of_the_voters() {
    let mut trio = Trio::new();
    trio.lose_last();
    trio.commit(Command::Expire { node: id(1), incarnation: record(1).incarnation }, 0..1);
    let refused = "-TIMEOUT the invalidation was not confirmed by a majority of the voters; retry the command\r\n";
    assert_eq!(trio.run(0, "INVALIDATE TAG t"), refused);
}

#[test]
fn majority_of_disks_suffices_after_a_full_restart() {
    let mut trio = Trio::new();
    let logs = [0, 1, 2].map(|node| trio.persist(node));
    trio.lose_last();
    assert_eq!(trio.run(0, "INVALIDATE TAG t"), OK);
    trio.commit(Command::Expire { node: id(1), incarnation: record(1).incarnation }, 0..0);
    trio.commit(Command::Register { node: record(1) }, 0..0);
    trio.commit(Command::Register { node: record(2) }, 0..0);
    trio.commit(Command::Expire { node: id(0), incarnation: record(0).incarnation }, 0..0);
    trio.cluster.broken.borrow_mut().insert(id(0), ForwardError::Unreachable);
    [1, 2].into_iter().for_each(|node| trio.restart(node, Some(&logs[node])));
    trio.cluster.exchange_interests();
    assert!(trio.serves(1) && trio.serves(2));
    let invalidations = trio.cluster.nodes[2].engine().invalidations();
    assert_eq!((invalidations.count().0, invalidations.floors().0), (1, 0));
}

#[test]
fn node_waits_for_the_only_disk_with_the_records() {
    let mut trio = Trio::new();
    let logs = [0, 2].map(|node| trio.persist(node));
    assert_eq!(trio.run(0, "INVALIDATE TAG known"), OK);
    trio.lose_last();
    assert_eq!(trio.run(0, "INVALIDATE TAG missed"), OK);
    trio.commit(Command::Register { node: record(2) }, 0..0);
    trio.commit(Command::Expire { node: id(0), incarnation: record(0).incarnation }, 0..0);
    trio.cluster.broken.borrow_mut().insert(id(0), ForwardError::Unreachable);
    trio.restart(1, None);
    trio.restart(2, Some(&logs[1]));
    for _ in 0..3 {
        trio.cluster.exchange_interests();
        pass(Duration::from_secs(60));
    }
    assert!(!trio.serves(2));
    assert_eq!(trio.cluster.nodes[2].invalidator().awaited_for_invalidations(), ["n1"]);
    trio.cluster.broken.borrow_mut().clear();
    trio.commit(Command::Register { node: record(0) }, 1..3);
    trio.restart(0, Some(&logs[0]));
    trio.cluster.exchange_interests();
    let invalidations = trio.cluster.nodes[2].engine().invalidations();
    assert_eq!((trio.serves(2), invalidations.count().0, invalidations.floors().0), (true, 2, 0));
}

#[test]
fn node_that_missed_the_first_invalidation_waits() {
    let mut trio = Trio::new();
    let log = trio.persist(2);
    trio.lose_last();
    assert_eq!(trio.run(0, "INVALIDATE TAG missed"), OK);
    trio.commit(Command::ExpireAll { members: vec![fixture::member(0), fixture::member(1)] }, 0..0);
    trio.commit(Command::Register { node: record(2) }, 0..0);
    trio.restart(2, Some(&log));
    assert!(!trio.serves(2));
    assert_eq!(trio.cluster.nodes[2].invalidator().awaited_for_invalidations(), ["n1", "n2"]);
}

#[test]
fn late_log_spares_newer_entries() {
    let (mut trio, key) = (Trio::new(), key_of(2, 3, 0));
    let log = trio.persist(0);
    assert_eq!(trio.run(0, "INVALIDATE TAG t"), OK);
    trio.lose_last();
    trio.return_last();
    (0..3).for_each(|node| trio.restart(node, None));
    trio.cluster.exchange_interests();
    assert_eq!(trio.run(2, &format!("SET {key} v TAGS 1 t")), OK);
    trio.restart(0, Some(&log));
    trio.cluster.exchange_interests();
    trio.cluster.broken.borrow_mut().insert(id(1), ForwardError::Unreachable);
    trio.lose_last();
    trio.return_last();
    assert_eq!(trio.run(2, &format!("GET {key}")), HIT);
}

#[test]
fn forced_recovery_drops_and_counts_only_tagged_keys() {
    let (mut trio, [tagged, plain]) = (Trio::new(), [0, 1].map(|salt| key_of(0, 3, salt)));
    assert_eq!(trio.run(0, "INVALIDATE TAG other"), OK);
    assert_eq!(trio.run(0, &format!("SET {tagged} v TAGS 1 t")), OK);
    assert_eq!(trio.run(0, &format!("SET {plain} v")), OK);
    pass(HOUR * 2);
    trio.commit(Command::ExpireAll { members: vec![fixture::member(1), fixture::member(2)] }, 0..1);
    let node = &trio.cluster.nodes[0];
    node.invalidator().distrust_invalidations();
    node.invalidator().set_voters([id(0)]);
    node.renew_lease(node.monotonic() + HOUR);
    assert_eq!([tagged, plain].map(|key| trio.run(0, &format!("GET {key}"))), [MISS, HIT]);
    assert_eq!(trio.lost_keys(0), LostKeys { unverified: 1, ..LostKeys::default() });
}

#[test]
fn invalidation_waits_for_a_larger_clock_range() {
    let mut trio = Trio::new();
    trio.cluster.nodes[0].engine().invalidations().raise(1 << 19);
    assert!(trio.run(0, "INVALIDATE TAG t").starts_with("-TIMEOUT"));
    let extension = trio.metadata.invalidation_clock_extension(1 << 19).expect("the range is exhausted");
    trio.commit(extension, 0..3);
    assert_eq!(trio.metadata.invalidation_clock_extension(1 << 19), None);
    assert_eq!(trio.run(0, "INVALIDATE TAG t"), OK);
}

#[test]
fn joining_node_replies_with_a_retryable_error() {
    let cluster = Cluster::of(vec![fixture::node(0, &Metadata::empty())]);
    let reply = cluster.client(0, ListenerKind::Gateway).run("INVALIDATE TAG t");
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
}

/// The simulator's random faults rarely reach these rules.
#[cfg(debug_assertions)]
#[test]
fn directed_tests_catch_mutants() {
    use dcache_cluster::mutant::{Rule, break_rule};
    let cases: [(Rule, fn()); 4] = [
        (Rule::ClockPassesFailedNodes, record_skips_the_clock_of_a_down_node),
        (Rule::InvalidationsNeedVoterMajority, invalidation_needs_a_majority_of_the_voters),
        (Rule::FirstInvalidationIsAwaited, node_that_missed_the_first_invalidation_waits),
        (Rule::ClockPassesUnreadRecords, late_log_spares_newer_entries),
    ];
    for (rule, test) in cases {
        break_rule(Some(rule));
        assert!(std::panic::catch_unwind(test).is_err(), "not caught: {rule:?}");
    }
}
