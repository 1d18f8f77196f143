//! Drops a replica's stale entries incrementally, so that one partition never stalls a worker or the control thread.
//!
//! ```text
//! the node becomes a replica    ─► unreplicated keys are dropped, because they do not match the new primary's
//! keys become unreplicated      ─► a replica drops its copies, which the primary no longer updates
//! the replica has caught up     ─► the same, because the sync may have started before the primary knew of that change
//! the state machine is cleared  ─► all keys are dropped; the full sync's first chunk is ignored until they are gone
//! ```
//!
//! The state machine retransmits unacknowledged messages, so ignoring a chunk is equivalent to a network loss. Slots
//! that this node no longer holds at all are dropped in `upkeep.rs`.

use super::{Partition, REPLICA, Replicator, comparing};
use dcache_cluster::replication::{Body, Replica};
use dcache_protocol::control::LossCause;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// A partition with at most this many entries is cleared in a single step.
const FEW: u64 = 1024;

/// The progress of a sweep that drops stale entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct StaleSweep {
    slot: u16,
    /// The position within `slot` at which the sweep resumes.
    from: u8,
    /// `true` to drop all entries, and `false` to drop only unreplicated ones.
    is_all: bool,
    /// Whether the dropped entries count as lost, because no other node has them.
    is_loss: bool,
}

impl Partition {
    fn begin_dropping(&self, is_all: bool, is_loss: bool) {
        let mut stale = self.stale.lock();
        let is_all = is_all || stale.is_some_and(|stale| stale.is_all);
        *stale = Some(StaleSweep { slot: self.slots.first.number(), from: 0, is_all, is_loss: is_loss && !is_all });
        // Set the flag under the lock, or it could race with a step that is finishing the sweep.
        self.raise(&self.has_stale);
    }

    /// Has the partition's `children` carry out its sweep. The caller must hold the `order` lock.
    pub(super) fn pass_on_sweep(&self, children: &[Partition]) {
        for child in children {
            child.has_leftovers.store(self.has_leftovers.load(Relaxed), Relaxed);
        }

        let Some(sweep) = self.stale.lock().take() else { return };
        self.has_stale.store(false, Release);

        for child in children {
            child.begin_dropping(sweep.is_all, sweep.is_loss);
        }
    }

    fn drops_all(&self) -> bool {
        self.has_stale.load(Acquire) && self.stale.lock().is_some_and(|stale| stale.is_all)
    }

    /// Returns `true` if the state machine has discarded its data and is waiting for a full sync. After the first chunk
    /// arrives, the stored entries must be kept.
    fn awaits_all(&self) -> bool {
        self.state.lock().replica.as_ref().is_some_and(Replica::holds_nothing)
    }
}

impl Replicator<'_> {
    /// Starts dropping the partition's unreplicated keys, which do not match the current primary's. The sweep advances
    /// on each tick, and is completed before this node serves again or receives unreplicated keys. `is_loss` means
    /// that they have not been moved to that primary.
    pub(super) fn drop_unreplicated(&self, partition: &Partition, is_loss: bool) {
        partition.begin_dropping(false, is_loss);
    }

    /// Starts dropping the replicas' copies of keys that have just become unreplicated.
    ///
    /// More copies can follow, because entries are applied only once they are committed, and the primary may learn of
    /// the change later. The sweep is therefore repeated in [`Self::drop_all_stale`].
    pub(super) fn drop_leftovers(&self, partitions: &[Partition]) {
        for partition in partitions {
            let _order = partition.order.lock();

            // The destination of a move keeps receiving the writes to unreplicated keys.
            if partition.role.load(Relaxed) == REPLICA && !partition.is_goal.load(Relaxed) {
                partition.has_leftovers.store(true, Relaxed);
                self.drop_unreplicated(partition, false);
            }
        }
    }

    /// Completes the sweeps of unreplicated keys. Call it before any become replicated, or the sweeps would keep them.
    pub(super) fn finish_dropping_unreplicated(&self, partitions: &[Partition]) {
        for partition in partitions {
            let _order = partition.order.lock();

            if !partition.drops_all() {
                self.drop_all_stale(partition);
            }
        }
    }

    /// Drops all of the partition's entries. `is_awaited` means that a full sync is still pending, so a large partition
    /// can be cleared incrementally.
    pub(super) fn drop_everything(&self, partition: &Partition, is_awaited: bool) {
        // The full sync may bring keys that are replicated again, before this node learns of that change.
        partition.has_leftovers.store(false, Relaxed);

        if is_awaited && self.has_many(partition) {
            partition.begin_dropping(true, false);
            return;
        }

        for slot in partition.slots() {
            _ = self.engine.clear_slot(slot);
        }

        let mut stale = partition.stale.lock();
        *stale = None;
        partition.has_stale.store(false, Release);
    }

    fn has_many(&self, partition: &Partition) -> bool {
        let mut items = 0;
        partition.slots().any(|slot| {
            items += self.engine.count_in_slot_of_all(slot);
            items > FEW
        })
    }

    /// Returns `true` if a message must be ignored because a full sync cannot start yet: the old entries have not all
    /// been dropped, or the invalidation records have not arrived.
    pub(super) fn is_too_early(&self, partition: &Partition, body: &Body) -> bool {
        if self.lease.awaits_first_invalidations(self.engine) && partition.awaits_all() {
            return true;
        }
        let is_first = matches!(body, Body::Chunk { index: 0, state, .. } if comparing::split(state).is_none());
        if !is_first || !partition.awaits_all() {
            return false;
        }
        if !partition.drops_all() && self.has_many(partition) {
            partition.begin_dropping(true, false);
        }
        partition.drops_all()
    }

    /// Advances the sweeps of a worker's partitions for one tick. Returns `true` if any partition had stale entries.
    pub(super) fn drop_some_stale<'p>(
        &self,
        partitions: impl Iterator<Item = &'p Partition>,
        is_over: &dyn Fn() -> bool,
    ) -> bool {
        let mut had_some = false;
        for partition in partitions.filter(|partition| partition.has_stale.load(Relaxed)) {
            had_some = true;
            while partition.has_stale.load(Acquire) {
                if is_over() {
                    return true;
                }
                // Skip the partition if its lock is taken, because the holder may be about to load data that must be
                // kept.
                let Some(_order) = partition.order.try_lock() else { break };
                if partition.drops_all() && !partition.awaits_all() {
                    // Cancel the sweep. If this node has given up the partition, background upkeep drops its slots.
                    let mut stale = partition.stale.lock();
                    *stale = None;
                    partition.has_stale.store(false, Release);
                    break;
                }
                self.drop_step(partition);
            }
        }
        had_some
    }

    /// Drops all of the partition's stale entries at once. The caller must hold the `order` lock.
    pub(super) fn drop_all_stale(&self, partition: &Partition) {
        if partition.has_leftovers.swap(false, Relaxed) {
            self.drop_unreplicated(partition, false);
        }

        while partition.has_stale.load(Acquire) {
            self.drop_step(partition);
        }
    }

    fn drop_step(&self, partition: &Partition) {
        let mut stale = partition.stale.lock();
        let Some(StaleSweep { slot, from, is_all, is_loss }) = *stale else { return };
        let goes = |database, key: &[u8], stored| {
            let namespace = || self.replication.reclassification.namespace_of_key(database, key, stored);
            is_all || !self.replication.is_replicated(namespace())
        };

        let before = if is_loss { self.engine.count_in_slot_of_all(slot) } else { 0 };
        let next = match self.engine.clear_slot_step_where(slot, from, &goes) {
            Some(next) => Some((slot, next)),
            None => (slot < partition.slots.last.number()).then(|| (slot + 1, 0)),
        };
        if before > 0 {
            self.lost_keys.add(LossCause::Abandoned, before.saturating_sub(self.engine.count_in_slot_of_all(slot)));
        }
        *stale = next.map(|(slot, from)| StaleSweep { slot, from, is_all, is_loss });
        partition.has_stale.store(stale.is_some(), Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::{self, Effect};
    use crate::fixture::{TestNode, id, member, metadata, node, pass};
    use crate::wire;
    use bytes::Bytes;
    use dcache_cluster::replication::{Message, Position};
    use dcache_engine::{NamespaceId, ValueRef};
    use dcache_protocol::{PartitionId, Slot, slot_of};
    use std::sync::Arc;
    use std::time::Duration;

    /// Returns node 1, which is assigned a replica of node 0's partition 0.
    fn copying() -> TestNode {
        let mut metadata = metadata(2);
        metadata.table[0].replicas = vec![id(0), id(1)];
        let node = node(1, &metadata);
        node.publish(Arc::new(metadata), None);
        node
    }

    /// Delivers a message from node 0 to `node`, and returns the response, if any.
    fn deliver(node: &TestNode, body: Body) -> Option<Message> {
        let message = Message { from: member(0), generation: 1, term: 1, body };
        let mut bytes = Vec::new();
        wire::encode(PartitionId(0), &message, None, &mut bytes);
        assert!(node.replicator().receive_replication_frames(member(0), &[&bytes]));
        node.replication().flush();
        let mut sent = Vec::new();
        node.replication().queues.of(id(0)).drain_into(&mut sent);
        sent.get(4..).and_then(|frame| wire::decode(member(1), frame)).map(|(_, message)| message)
    }

    fn held(node: &TestNode) -> u64 {
        node.engine().count(0)
    }

    #[test]
    fn full_sync_waits_until_old_entries_are_dropped() {
        let node = copying();
        let keys = (0..).map(|number| format!("{{here}}{number}"));
        let tag = (0..)
            .map(|number| format!("{{{number}}}"))
            .find(|tag| slot_of(tag.as_bytes()).number() < 1024)
            .expect("some hash tag maps to partition 0");
        for key in keys.take(5_000).map(|key| key.replace("{here}", &tag)) {
            let mut guard = node.engine().lock(slot_of(key.as_bytes()).number());
            guard
                .set(0, key.as_bytes(), ValueRef::String(b"old"), None, NamespaceId::DEFAULT, 0)
                .expect("the entry fits in memory");
        }
        let start = Position { term: 1, seq: 7 };
        let append = Body::Append { previous: start, entries: Vec::new(), commit: 7, term_start: 0 };
        let Some(Message { body: Body::Behind { attempt, .. }, .. }) = deliver(&node, append) else {
            panic!("an empty replica must report that it is behind")
        };
        let mut payload = Vec::new();
        let key = format!("{tag}new");
        let slot = slot_of(key.as_bytes()).number();
        let new =
            Effect::Set { database: 0, slot, key: key.as_bytes(), value: b"new", class: None, expires_at_ms: None };
        effect::push_to_chunk((dcache_engine::Tags::NONE, new), &mut payload);
        let (state, end) = (Bytes::from(payload), Some(7));
        let chunk = || Body::Chunk { attempt, index: 0, start, as_of: 7, state: state.clone(), end };
        assert_eq!(deliver(&node, chunk()), None, "the chunk is ignored");
        assert_eq!(held(&node), 5_000, "processing a message drops no entries");
        let mut steps = 0;
        while held(&node) > 0 {
            let before = held(&node);
            pass(Duration::ZERO);
            // The clock is frozen, so one tick does all the work. The engine determines the size of each step.
            node.replicator().tick_replicas(0, 1, &|| false, &|| false);
            assert!(held(&node) < before);
            steps += 1;
            assert!(steps <= 5_000 / 256 + 2);
        }
        assert!(deliver(&node, chunk()).is_some_and(|sent| matches!(sent.body, Body::Ack { seq: 7, .. })));
        assert_eq!(held(&node), 1);
        node.replicator().tick_replicas(0, 1, &|| false, &|| false);
        assert_eq!(held(&node), 1, "synced entries are kept");
    }

    #[test]
    fn late_first_chunk_does_not_disturb_running_sync() {
        let node = copying();
        let start = Position { term: 1, seq: 7 };
        let append = Body::Append { previous: start, entries: Vec::new(), commit: 7, term_start: 0 };
        let Some(Message { body: Body::Behind { attempt, .. }, .. }) = deliver(&node, append) else {
            panic!("an empty replica must report that it is behind")
        };
        let mut payload = Vec::new();
        let keys = (0..).map(|number| format!("key:{number}")).filter(|key| slot_of(key.as_bytes()).number() < 1024);
        for key in keys.take(FEW as usize + 1) {
            let slot = slot_of(key.as_bytes()).number();
            let new =
                Effect::Set { database: 0, slot, key: key.as_bytes(), value: b"new", class: None, expires_at_ms: None };
            effect::push_to_chunk((dcache_engine::Tags::NONE, new), &mut payload);
        }
        let state = Bytes::from(payload);
        let chunk = |attempt, index, end| Body::Chunk { attempt, index, start, as_of: 7, state: state.clone(), end };
        assert!(matches!(deliver(&node, chunk(attempt, 0, None)), Some(Message { body: Body::Loaded { .. }, .. })));
        deliver(&node, chunk(attempt.wrapping_sub(1), 0, None));
        deliver(&node, chunk(attempt, 0, None));
        pass(Duration::ZERO);
        node.replicator().tick_replicas(0, 1, &|| false, &|| false);
        assert_eq!(held(&node), FEW + 1, "synced entries are kept");
        assert!(deliver(&node, chunk(attempt, 1, Some(7))).is_some_and(|sent| matches!(sent.body, Body::Ack { .. })));
        assert_eq!(held(&node), FEW + 1);
    }

    #[test]
    fn sole_holder_keeps_keys_while_marked_down() {
        // Test three cases: no replica is ever added, one is added while the node is down, and one is added as it comes
        // back.
        for replicated_from in [3, 1, 2] {
            let mut metadata = metadata(2);
            let node = node(0, &metadata);
            node.publish(Arc::new(metadata.clone()), None);
            node.engine().lock(3).set(0, b"key", ValueRef::String(b"v"), None, NamespaceId::DEFAULT, 0).expect("room");
            for (step, primary) in [(1, None), (2, Some(member(0)))] {
                let config = &mut metadata.table[0];
                (config.primary, config.term, config.version) = (primary, config.term + 1, config.version + 1);
                config.replicas.extend((step == replicated_from).then(|| id(1)));
                metadata.epoch.0 += 1;
                node.publish(Arc::new(metadata.clone()), None);
                assert!(node.view().holds(Slot::new(3).expect("slot 3 is valid")));
                assert_eq!(held(&node), 1, "step {step}, replicated from step {replicated_from}");
            }
            assert_eq!(node.replication().serving(PartitionId(0)), 3);
        }
    }

    #[test]
    fn small_partition_is_cleared_immediately() {
        let node = copying();
        let partition = node.replication().of(PartitionId(0)).expect("partition 0 exists");
        // This slot accepts any key.
        let mut guard = node.engine().lock(257);
        guard
            .set(0, b"key", ValueRef::String(b"old"), None, NamespaceId::DEFAULT, 0)
            .expect("the entry fits in memory");
        drop(guard);
        node.replicator().drop_everything(partition, true);
        assert_eq!(held(&node), 0);
        assert!(!partition.has_stale.load(Acquire));
    }
}
