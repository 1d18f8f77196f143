//! Bounds the staleness of this node's replicas, so that they can serve reads that tolerate some lag.
//!
//! ```text
//!  replica's node  ── query sent at t1, by its own clock ──►  primary's node, holding its lease
//!                  ◄── the last position of each log ───────
//!  once the replica has applied that position, it is at least as fresh as the primary was at t1
//! ```
//!
//! Clocks are never compared between nodes, and a delayed response can only make a replica appear staler. Other nodes
//! are polled only while clients are reading from replicas on this node. A replica's staleness becomes unknown when it
//! is cleared, loses an entry, or gets a new primary.
//!
//! A replica also has every write that the primary had acknowledged by t1. This node records, for each slot, when it
//! last saw a forwarded write acknowledged, so that its clients read their own writes.
//!
//! A replica also has the tentative writes of open rounds, and applies the writes of a group one by one. A read that
//! could have seen either is discarded ([`Replication::replica_version`]).
//!
//! `session` decides how much staleness a read tolerates, and `Replicator::replication_stats` reports replica lag in
//! entries.

use super::{Partition, REPLICA, Replication, Replicator, ZONE_REPLICA};
use dcache_cluster::failover::Member;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{NodeId, PartitionId, SLOTS, Slot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::time::Duration;

/// Interval between freshness queries to each node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A query is considered lost if it gets no response within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Polling continues for this long after the last replica read.
const WANTED_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ReplicaFreshness {
    /// Time of the last attempted replica read, encoded by [`micros`].
    wanted_at: AtomicU64,
    /// For each node, the time of the last query and whether it has been answered.
    last_queries: Mutex<BTreeMap<NodeId, (Duration, bool)>>,
    /// For each slot, the time at which the last write that this node forwarded completed, encoded by [`micros`].
    /// Allocated on first use.
    written_at: OnceLock<Box<[AtomicU64]>>,
}

/// The last position of a partition's log on its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Level {
    pub partition: PartitionId,
    pub term: u64,
    pub seq: u64,
}

/// Encodes a time as microseconds plus one, so that an atomic can use 0 for "none".
pub(super) fn micros(moment: Duration) -> u64 {
    u64::try_from(moment.as_micros()).unwrap_or(u64::MAX).saturating_add(1)
}

impl Partition {
    /// Records that this replica has everything that the primary had at `requested_at`.
    pub(super) fn note_fresh(&self, requested_at: u64) {
        self.fresh_at.fetch_max(requested_at, Relaxed);
    }

    /// Records that a step's changes are about to be applied to the engine.
    pub(super) fn begin_applying(&self) {
        let before = self.apply_sequence.fetch_add(1, AcqRel);
        debug_assert!(before.is_multiple_of(2), "steps are applied one at a time");
    }

    /// Records that the engine has all changes of the step.
    pub(super) fn end_applying(&self) {
        let before = self.apply_sequence.fetch_add(1, AcqRel);
        debug_assert!(!before.is_multiple_of(2), "a step was being applied");
    }

    /// Returns the value of the sequence lock, or `None` while a step is being applied.
    fn settled_sequence(&self) -> Option<u64> {
        Some(self.apply_sequence.load(Acquire)).filter(|sequence| sequence.is_multiple_of(2))
    }
}

impl Replication {
    /// Returns a number that increases whenever the local replica changes, or `None` while it may hold a part of an
    /// atomic request. A read is valid if the number is the same before and after it.
    pub fn replica_version(&self, number: PartitionId) -> Option<u64> {
        let sequence = self.of(number)?.settled_sequence()?;
        (!self.is_blocked(number)).then_some(sequence)
    }

    /// Records that a write to `slots`, which this node forwarded to their primary, has just completed.
    pub fn note_forwarded_write(&self, slots: &[u16]) {
        let table = self.freshness.written_at.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        let now = micros((self.clock.monotonic)());
        for slot in slots {
            table[usize::from(*slot)].fetch_max(now, Relaxed);
        }
    }

    /// Returns a time by which every write to `slot` that this node has forwarded and answered had completed.
    pub fn last_forwarded_write(&self, slot: Slot) -> Duration {
        let table = self.freshness.written_at.get();
        Duration::from_micros(table.map_or(0, |table| table[slot.index()].load(Relaxed)))
    }

    /// Returns `true` if the local replica of `partition` has the writes to `slot` that this node forwarded, and all
    /// writes that completed by `until`.
    pub fn has_forwarded_writes(&self, partition: PartitionId, slot: Slot, until: Duration) -> bool {
        let table = self.freshness.written_at.get();
        let written_at = table.map_or(0, |table| table[usize::from(slot.number())].load(Relaxed)).max(micros(until));
        let fresh_at = self.of(partition).map_or(0, |partition| partition.fresh_at.load(Relaxed));
        fresh_at > written_at || is_broken(Rule::ReplicaReadsAreFresh)
    }
}

impl Replicator<'_> {
    /// Returns `true` if the local replica is known to be at most `max_lag` behind its primary. Also keeps freshness
    /// polling active.
    pub fn is_fresh(&self, number: PartitionId, max_lag: Duration, now: Duration) -> bool {
        let Some(partition) = self.replication.of(number) else { return false };
        if partition.role.load(Relaxed) != REPLICA {
            return false;
        }
        self.replication.freshness.wanted_at.store(micros(now), Relaxed);
        if is_broken(Rule::ReplicaReadsAreFresh) {
            return true;
        }
        let fresh_at = partition.fresh_at.load(Relaxed);

        // A node without a lease hides tagged entries, which the primary may still serve.
        fresh_at > partition.stale_until.load(Relaxed)
            && fresh_at >= micros(now.saturating_sub(max_lag))
            && !self.lease.hides_tagged(self.engine, self.views)
    }

    /// Sends the freshness queries that are due. Returns `true` while polling is active.
    pub(super) fn query_freshness(&self) -> bool {
        let freshness = &self.replication.freshness;
        let now = self.now();
        let wanted_at = freshness.wanted_at.load(Relaxed);
        if wanted_at == 0 || micros(now) > wanted_at.saturating_add(micros(WANTED_FOR)) {
            return false;
        }

        let view = self.view();
        let mut last_queries = freshness.last_queries.lock();
        last_queries.retain(|node, _| view.node(*node).is_some());
        for node in view.nodes().iter().filter(|node| node.is_up && node.id != self.config.id) {
            let is_due = last_queries.get(&node.id).is_none_or(|(at, has_response)| {
                now.saturating_sub(*at) >= if *has_response { POLL_INTERVAL } else { RESPONSE_TIMEOUT }
            });
            if is_due {
                last_queries.insert(node.id, (now, false));
                self.replication.queues.of(node.id).push(|out| super::wire::encode_freshness_query(micros(now), out));
            }
        }

        true
    }

    /// Responds to a freshness query with the last log position of each partition that this node serves and for which
    /// `from` is an in-sync replica.
    pub(super) fn report_freshness(&self, from: Member, requested_at: u64) {
        // The serving state and the lease are checked after the query arrived, which proves that no other node had been
        // promoted when it was sent. A leaving node gives up its lease, and can be replaced before that expires.
        let Some(partitions) = self.replication.partitions.get() else { return };

        let mut levels = Vec::new();
        let mut outputs = Vec::new();
        let now = self.now();
        let has_zone_reads = self.replication.kinds.iter().any(|kind| kind.load(Relaxed) & ZONE_REPLICA != 0);

        for (number, partition) in partitions.list.iter().enumerate() {
            if partition.serving.load(Relaxed) == 0 {
                continue;
            }

            let mut state = partition.state.lock();
            let Some(replica) = &mut state.replica else { continue };
            let configuration = replica.configuration();
            if partition.serving.load(Relaxed) == configuration.term && configuration.in_sync.contains(&from) {
                let partition = PartitionId(number as u16);
                let term = configuration.term;
                levels.push(Level { partition, term, seq: replica.last().seq });

                if has_zone_reads {
                    // A replica applies only committed entries, and the writer's reads leave its zone until then.
                    replica.announce_commit(from, now, &mut outputs);
                    self.replication.hand_out(partition, &mut outputs, drop);
                }
            }
        }

        if self.lease.is_held(self.now()) && !self.replication.is_leaving.load(Relaxed) {
            self.replication.queues.of(from.node).push(|out| super::wire::encode_levels(requested_at, &levels, out));
        }
    }

    /// Processes the response to a freshness query.
    pub(super) fn receive_freshness(&self, from: Member, requested_at: u64, levels: &[Level]) {
        if let Some((at, has_response)) = self.replication.freshness.last_queries.lock().get_mut(&from.node) {
            // A timestamp later than the last query comes from an earlier incarnation of this node, and is meaningless.
            if requested_at > micros(*at) {
                return;
            }
            *has_response |= requested_at == micros(*at);
        } else {
            return;
        }
        for level in levels {
            let Some(partition) = self.replication.of(level.partition) else { continue };
            let mut state = partition.state.lock();
            let Some(replica) = &state.replica else { continue };
            let configuration = replica.configuration();
            let is_its_primary = configuration.term == level.term && configuration.primary == Some(from);
            let lacks_keys = replica.is_lossy() || replica.configuration().backfill.is_some();
            if !is_its_primary || !replica.has_data() || lacks_keys {
                continue;
            }
            if replica.applied().seq < level.seq {
                // If the replica is already waiting to apply an earlier log position, keep that one, because it will be
                // reached first.
                state.awaited_level.get_or_insert((requested_at, level.seq));
            } else if partition.settled_sequence().is_some() {
                partition.note_fresh(requested_at);
            }
        }
    }
}
