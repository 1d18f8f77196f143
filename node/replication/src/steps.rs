//! Drives the replication state machines against the engine.
//!
//! This module applies committed configurations, steps each partition's state machine, processes messages from other
//! nodes, starts switchovers, and drops partitions that this node no longer holds.

use super::apply::{After, Applier, Stored};
use super::capacity::Reservations;
use super::comparing::{Comparing, Comparison, Inventory};
use super::disk_recovery::RecoveryStage;
use super::effect::Effect;
use super::persistence_hook;
use super::saving::Tap;
use super::wire::{self, NodeMessage};
use super::write_log::{LogEnd, Logging};
use super::{
    ANY_REPLICA, CONFIRM, LOGGED, MINORITY, NOTHING, PRIMARY, Partition, PartitionState, Partitions, RECORDED, REPLICA,
    REPLICATED, Replicator, SAVED, SAVED_WHILE_RUNNING, STRONG, SYNCED, ZONE_REPLICA, is_settled, wake_committed,
};
use dcache_cluster::failover::{Configuration, Member, Registry};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Body, OnDisk, Replica, ReplicaOutput, SyncState};
use dcache_engine::{NamespaceId, SlotRole, Tags};
use dcache_protocol::control::LossCause;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{Reads, StrongRead, is_explicitly_strong};
use dcache_protocol::{Consistency, NodeId, PartitionId, Persist, Share, Slot};
use dcache_state::view::View;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::Duration;

/// Time without ticks after the replicas have acknowledged a partition's whole log. Only the commit position is then
/// left to send, which the state machine delays for longer than this.
const TICK_PAUSE: Duration = Duration::from_millis(50);

/// The state of a partition's state machine before a step.
struct BeforeStep {
    term: u64,
    commit: u64,
    discarded: u64,
    is_primary: bool,
    is_moving: bool,
    is_lossy: bool,
    has_data: bool,
}

impl BeforeStep {
    fn from_replica(replica: &Replica) -> BeforeStep {
        BeforeStep {
            term: replica.configuration().term,
            commit: replica.commit(),
            discarded: replica.discarded(),
            is_primary: replica.is_primary(),
            is_moving: replica.addressee().is_some(),
            is_lossy: replica.is_lossy(),
            has_data: replica.has_data(),
        }
    }
}

/// Replication operations that need access to the engine.
impl Replicator<'_> {
    /// Applies the replication configuration in `view`. Called before the view is published to the workers.
    pub fn configure_replication(&self, view: &View) {
        let metadata = &view.metadata;
        let change = self.namespace_change(view);
        if let Some(change) = &change {
            self.prepare_replicas_for(change);
        }

        for id in 0..=u8::MAX {
            let spec = view.namespace(NamespaceId(id));
            let persist = metadata.persist_of(spec);
            let is_replicated = spec.replicas != Some(0);
            let strong = if spec.consistency == Consistency::Strong { STRONG } else { 0 };
            let is_logged = metadata.is_logged(spec);
            let also = [
                (CONFIRM, spec.strong_read == StrongRead::Confirm),
                (ANY_REPLICA, spec.reads == Reads::Any || spec.reads_in_zone()),
                (ZONE_REPLICA, spec.reads_in_zone()),
                (MINORITY, spec.minority_writes),
                (SAVED, persist != Persist::Off),
                (SAVED_WHILE_RUNNING, persist.survives_crash()),
                (LOGGED, is_logged),
                (SYNCED, is_logged && is_explicitly_strong(&metadata.namespaces, spec)),
            ];
            let also: u16 = also.iter().filter(|(_, is_so)| *is_so).map(|(bit, _)| bit).sum();
            // A failover drops unreplicated keys, so they are only saved if the cluster has no replicas at all.
            let kind = match (is_replicated, view.has_replicas()) {
                (true, _) => REPLICATED | strong | also,
                (false, false) => also & (SAVED | SAVED_WHILE_RUNNING | LOGGED | SYNCED),
                (false, true) => 0,
            };
            self.replication.kinds[usize::from(id)].store(kind, Relaxed);
        }
        let is_any = |kind: &AtomicU16| kind.load(Relaxed) & ANY_REPLICA != 0;
        self.replication.allows_replica_reads.store(self.replication.kinds.iter().any(is_any), Relaxed);
        let is_strong = |kind: &AtomicU16| kind.load(Relaxed) & STRONG != 0;
        self.replication.has_strong.store(self.replication.kinds.iter().any(is_strong), Relaxed);

        self.replication.reclassification.follow(&self.view(), view);
        self.replication.has_protected.store(view.namespaces().any(|(_, spec)| spec.protects_keys()), Relaxed);
        if let Some(change) = &change {
            self.replication.backpressure.reset();
            self.adapt_replicas_to(change, metadata);
        }

        if !metadata.is_formed() {
            if metadata.nodes.contains_key(&self.config.id) {
                let is_serving = self.replication.standalone.get().is_some();
                let alone = self.replication.standalone.get_or_init(|| Partitions::new(metadata.partitions));
                for (partition, config) in alone.list.iter().zip(&metadata.table) {
                    partition.follow_disk_recovery(config, self.config.member());
                    partition.alone.store(1, Release);
                }
                self.configure_write_log(view, is_serving);
            }
            return;
        }
        if let Some(alone) = self.replication.standalone.get().filter(|_| self.replication.partitions.get().is_none()) {
            self.end_standalone_log();
            self.replication.close_taps(self.engine, alone.list.iter());
        }
        self.replication.throttle.set_rate(metadata.operation().map_or(0, |operation| operation.pace.rate_bytes));

        let mut configured = self.replication.configured.lock();
        let Some(partitions) = self.table_for(metadata) else { return };
        self.configure_write_log(view, false);

        let registry = metadata.registry();
        // Node liveness determines the learners, so a liveness change requires reconfiguring unchanged partitions too.
        let before = configured.as_ref().filter(|before| before.registry() == registry);
        for (number, (partition, config)) in partitions.list.iter().zip(&metadata.table).enumerate() {
            if before.is_none_or(|before| !before.table.is_same(&metadata.table, number)) {
                self.replication.clean.set(partition.slots, config.clean.is_some());
                self.configure_replica(PartitionId(number as u16), partition, config, &registry);
            }
        }
        *configured = Some(metadata.clone());
    }

    /// Returns the table for the partition count in `metadata`, and creates it if necessary. Returns `None` if the count
    /// has decreased, which only a recovery from the loss of the quorum can cause. No replicated key is served then.
    fn table_for(&self, metadata: &Metadata) -> Option<&Partitions> {
        let current = self.replication.partitions.get();
        if let Some(current) = current.filter(|current| current.count() >= metadata.partitions) {
            return (current.count() == metadata.partitions).then_some(current);
        }

        let mut fresh = Partitions::new(metadata.partitions);
        fresh.splits = metadata.splits.clone();
        let table = match current {
            Some(parents) => self.split_partitions(parents, fresh),
            None => self.replication.partitions.install(fresh),
        };

        self.defer_to_files(table);
        Some(table)
    }

    pub(super) fn configure_replica(
        &self,
        number: PartitionId,
        partition: &Partition,
        config: &Configuration,
        registry: &Registry,
    ) {
        let me = self.config.member();
        if self.awaits_file(partition, config) {
            return;
        }

        let recovery = partition.follow_disk_recovery(config, me);
        if config.disk_recovery.is_some_and(|disk_recovery| disk_recovery.member == me) {
            // The data is being recovered from disk rather than from another node.
            if recovery == RecoveryStage::Idle {
                self.drop_replica(partition);
            }
            return;
        }
        if !config.is_replicated() && config.primary == Some(me) {
            self.serve_alone(number, partition, config);
            return;
        }
        let is_alone = recovery == RecoveryStage::Loaded || partition.alone.load(Relaxed) == config.generation;
        let is_alone = is_alone && config.in_sync == [me] && config.primary.is_none_or(|primary| primary == me);
        if !config.is_replicated() && is_alone {
            // This node is marked down and the cluster is waiting for it. Keep its data, which remains authoritative.
            partition.serving.store(0, Release);
            return;
        }
        if !config.is_replicated() || !config.concerns(me) {
            self.drop_replica(partition);
            return;
        }
        {
            let mut state = partition.state.lock();
            if state.replica.is_none() {
                let mut replica = if is_alone {
                    // The local data is authoritative, so continue serving without interruption.
                    partition.serving.store(if config.primary.is_some() { config.term } else { 0 }, Release);
                    let (term, last_seq) = state.ended;
                    Replica::alone(me, config, if term == config.term { last_seq } else { 0 })
                } else {
                    partition.serving.store(0, Release);
                    Replica::new(me, config.clone(), 1)
                };
                // The lease is checked per request, not by each partition's state machine.
                replica.renew(Duration::MAX);
                replica.set_failure_timeout(self.lease.failure_timeout());
                if state.open_groups > 0 {
                    replica.open_group();
                }

                let role = if replica.is_primary() { PRIMARY } else { REPLICA };
                state.replica = Some(replica);
                drop(state);
                self.set_role(partition, role);
                partition.alone.store(0, Release);
            }
        }
        let was_kept = config.moving.is_none() && partition.is_goal.swap(false, Relaxed);
        let mut has_caught_up = false;
        self.step_with_reservations(number, partition, |replica, reservations, now, out| {
            has_caught_up = config.in_sync.contains(&me) && !replica.configuration().in_sync.contains(&me);
            if has_caught_up {
                reservations.on_caught_up();
            }

            let before = &replica.configuration().in_sync;
            let committed = replica.commit();
            let left = before.iter().find(|member| **member != me && !config.in_sync.contains(member)).copied();
            replica.configure(now, config, config.learners(registry), out);
            if let Some(left) = left.filter(|_| replica.commit() > committed) {
                // The commit was waiting for the replica that just left the in-sync set.
                partition.committed_by.store(left.node.0, Relaxed);
            }
        });

        if config.moving.as_ref().is_some_and(|moving| moving.to.first() == Some(&me.node)) {
            partition.is_goal.store(true, Relaxed);
            return;
        }

        // Unreplicated keys remain from an abandoned move, or from a sync whose primary had yet to learn of their namespace.
        let may_have_unreplicated = was_kept || (has_caught_up && self.replication.has_uncopied());
        if may_have_unreplicated && partition.role.load(Relaxed) == REPLICA {
            self.drop_unreplicated(partition, false);
        }
    }

    /// Serves a partition that has no replicas, and therefore needs no log.
    fn serve_alone(&self, number: PartitionId, partition: &Partition, config: &Configuration) {
        // Resolve the pending commit waits: each entry is either committed now or can never be confirmed.
        self.step(number, partition, |replica, now, out| replica.configure(now, config, Vec::new(), out));

        let _order = partition.order.lock();
        self.drop_all_stale(partition);
        partition.is_goal.store(false, Relaxed);
        partition.set_alone(self.engine, config.generation);
        // Nothing is appended to the log after this point.
        self.set_role(partition, NOTHING);

        let mut state = partition.state.lock();
        if let Some(replica) = state.replica.take() {
            state.ended = (replica.configuration().term, replica.commit().max(replica.last().seq));
        }
        state.comparing = Comparing::default();
        state.reservations.release(None, &self.replication.reserved_bytes);
        self.replication.trim(partition, None);
        self.replication.continue_stream_alone(&state.stream);

        partition.in_sync.store(1, Relaxed);
        partition.addressee.store(0, Release);
        partition.is_unsettled.store(false, Release);
        partition.serving.store(config.term, Release);
        for (seq, wake) in std::mem::take(&mut state.waiters) {
            self.replication.wake_when_logged(&state.stream, seq, wake);
        }
    }

    pub(super) fn drop_replica(&self, partition: &Partition) {
        let _order = partition.order.lock();
        partition.is_goal.store(false, Relaxed);
        partition.has_leftovers.store(false, Relaxed);
        partition.set_alone(self.engine, 0);
        partition.addressee.store(0, Release);
        partition.serving.store(0, Release);
        partition.end_tenure(false);

        let mut state = partition.state.lock();
        self.replication.stop_stream(partition, &mut state.stream);
        if let Some(replica) = state.replica.take() {
            // A reply may ask for its entries only after the partition has moved away.
            if replica.is_primary() {
                state.ended = (replica.configuration().term, replica.commit());
            }

            state.comparing = Comparing::default();
            state.reservations.release(None, &self.replication.reserved_bytes);
            self.replication.trim(partition, None);
            partition.fresh_at.store(0, Relaxed);
            for (_, wake) in std::mem::take(&mut state.waiters) {
                wake();
            }
            drop(state);
            partition.stagings.lock().clear();
            self.set_role(partition, NOTHING);
        }
    }

    pub(super) fn set_role(&self, partition: &Partition, role: u8) {
        let _roles = partition.roles.lock();
        if partition.role.swap(role, Relaxed) != role {
            if role == REPLICA {
                partition.end_tenure(true);
            }

            let of_slots = match role {
                PRIMARY => SlotRole::Journaled,
                REPLICA => SlotRole::Kept,
                _ => return partition.update_unreplicated_slots(self.engine),
            };
            for slot in partition.slots() {
                self.engine.set_role(slot, of_slots);
            }
        }
    }

    /// Runs one step of a partition's state machine and carries out its outputs. Returns `None` if the partition has no
    /// state machine.
    pub(super) fn step<R>(
        &self,
        number: PartitionId,
        partition: &Partition,
        step: impl FnOnce(&mut Replica, Duration, &mut Vec<ReplicaOutput>) -> R,
    ) -> Option<R> {
        self.step_with_reservations(number, partition, |replica, _, now, out| step(replica, now, out))
    }

    fn step_with_reservations<R>(
        &self,
        number: PartitionId,
        partition: &Partition,
        step: impl FnOnce(&mut Replica, &mut Reservations, Duration, &mut Vec<ReplicaOutput>) -> R,
    ) -> Option<R> {
        let _order = partition.order.lock();
        let mut state = partition.state.lock();
        let PartitionState {
            replica,
            waiters,
            ended,
            checkpoints,
            awaited_level,
            tap,
            comparing,
            reservations,
            stream,
            ..
        } = &mut *state;
        let replica = replica.as_mut()?;
        let outputs = &mut Vec::new();
        let before = BeforeStep::from_replica(replica);
        replica.drain_before_parking();
        let now = self.now();

        let has_log = self.replication.write_log.is_of_member();
        let is_limited = replica.on_disk() != OnDisk::Unlimited;
        let log_end = (has_log || is_limited).then(|| LogEnd::of(replica));
        if let Some(log_end) = log_end.filter(|_| !is_limited && !before.is_primary) {
            // The step may send an acknowledgement.
            self.follow_replica(partition, (replica, stream), log_end, now, outputs);
        }

        let result = step(replica, reservations, now, outputs);
        if let Some(log_end) = log_end {
            self.follow_replica(partition, (replica, stream), log_end, now, outputs);
        }
        reservations.release(Some(replica), &self.replication.reserved_bytes);

        let is_drained = self.drain_locks(partition, replica, now, outputs);
        if replica.discarded() > before.discarded {
            self.replication.discarded.fetch_add(replica.discarded() - before.discarded, Relaxed);
        }

        let term = replica.configuration().term;
        let serves = replica.serves(Duration::ZERO);
        let is_same = before.term == term && before.is_primary == replica.is_primary();
        if !is_same || !serves {
            // Stop recording changes. Everything recorded so far is in the log, and the step above has taken it into
            // account.
            self.stop_serving(partition);
        }
        if is_drained {
            self.locks.reopen(&partition.slots());
        }

        partition.committed.store(replica.commit(), Release);
        if !is_same && before.is_primary {
            *ended = (before.term, before.commit);
        }
        let fresh_at = take_reached_level(partition, replica, awaited_level, is_same);
        if !is_same {
            checkpoints.clear();
            for (_, wake) in std::mem::take(waiters) {
                wake();
            }
        } else if replica.commit() != before.commit {
            wake_committed(waiters, replica.commit());
        }

        comparing.inventory.take_if(|_| replica.configuration().in_sync.contains(&self.config.member()));
        comparing.tend(self.replication, number, replica, outputs);
        let changes = self.dispatch_outputs(number, outputs, tap);

        let is_primary = replica.is_primary();
        let after = After { term: replica.applied().term, has_data: replica.has_data(), had_data: before.has_data };
        publish_status(partition, replica);
        let is_caught_up = is_same && serves && replica.commit() != before.commit && is_settled(replica);
        let tick_after = if is_caught_up && is_steady(replica) { now + TICK_PAUSE } else { Duration::ZERO };
        partition.tick_after.store(tick_after.as_micros() as u64, Relaxed);
        self.replication.trim(partition, Some(replica));

        let role = if is_primary { PRIMARY } else { REPLICA };
        let is_new_role = partition.role.load(Relaxed) != role;
        if changes.is_empty() && !is_new_role && (!serves || partition.serving.load(Relaxed) == term) {
            if !state.deletions.is_empty() {
                state.review_deletions(self.config.member());
            }
            if let Some(requested_at) = fresh_at {
                partition.note_fresh(requested_at);
            }
            return Some(result);
        }

        partition.begin_applying();
        let mut inventory = comparing.inventory.take();
        // The state machine assumes that the store was cleared, but the inventory still lists the entries that were
        // evicted.
        let keeps_loss = before.is_lossy && inventory.is_some() && changes.iter().any(Inventory::is_needed_by);
        drop(state);

        if is_new_role && role == REPLICA {
            self.set_role(partition, REPLICA);
            // A move has carried the unreplicated keys to the new primary.
            self.drop_unreplicated(partition, before.is_primary && !before.is_moving);
        }
        let stored = self.apply_changes(partition, changes, after, &mut inventory, keeps_loss);
        if is_new_role && role == PRIMARY {
            self.complete_promotion(partition, term);
        }
        self.finish_applying(partition, inventory, stored, fresh_at);
        Some(result)
    }

    /// Drains the partition's locks if a switchover is waiting for them. Returns `true` once they are drained, in
    /// which case the caller must reopen them.
    fn drain_locks(
        &self,
        partition: &Partition,
        replica: &mut Replica,
        now: Duration,
        outputs: &mut Vec<ReplicaOutput>,
    ) -> bool {
        let is_drained =
            replica.is_draining() && (self.locks.drain(partition.slots(), now) || is_broken(Rule::SwitchoversDrain));
        if is_drained {
            debug_assert!(self.locks.are_free(partition.slots()), "no request holds locks at a switchover");
            replica.drained(now, outputs);
        }
        is_drained
    }

    /// Stops serving the partition, and records the time if it was being served.
    fn stop_serving(&self, partition: &Partition) {
        if partition.serving.load(Relaxed) != 0 {
            let now = u64::try_from(self.now().as_nanos()).unwrap_or(u64::MAX);
            partition.ceased_at.store(now, Relaxed);
        }
        partition.serving.store(0, Release);
    }

    /// Dispatches a step's outputs, and returns the changes to apply to the engine. Buffers effects for the saves in
    /// progress; any other change abandons those saves.
    fn dispatch_outputs(
        &self,
        number: PartitionId,
        outputs: &mut Vec<ReplicaOutput>,
        tap: &mut Option<Tap>,
    ) -> Vec<ReplicaOutput> {
        let mut changes = Vec::new();
        self.replication.hand_out(number, outputs, |output| changes.push(output));

        for change in &changes {
            match change {
                ReplicaOutput::Apply(effects) => Partition::tap(tap, effects.iter()),
                _ => *tap = None,
            }
        }
        changes
    }

    /// Applies a step's changes to the engine. Called with the `order` lock held and the `state` lock released.
    fn apply_changes(
        &self,
        partition: &Partition,
        changes: Vec<ReplicaOutput>,
        after: After,
        inventory: &mut Option<Inventory>,
        keeps_loss: bool,
    ) -> Stored {
        if changes.is_empty() {
            return Stored::All;
        }

        let applied = changes
            .iter()
            .filter_map(|change| if let ReplicaOutput::Apply(effects) = change { Some(effects) } else { None });
        let flushes = persistence_hook::flushes_in(applied.flatten());

        let mut stored = self.carry_out(partition, changes, after, inventory);
        if keeps_loss {
            stored = stored.max(Stored::LostEvictable);
        }
        if partition.refused_keys.load(Relaxed) > 0 {
            self.lost_keys.add(LossCause::NoMemory, partition.refused_keys.swap(0, Relaxed));
        }

        self.replication.note_applied_flushes(partition.slots, &flushes);
        stored
    }

    /// Switches the partition to the primary role. Called with the `order` lock held and the `state` lock released.
    fn complete_promotion(&self, partition: &Partition, term: u64) {
        // The old primary will not send the remaining parts, and this node sends whole values to the other replicas
        // from scratch.
        partition.stagings.lock().clear();
        self.drop_all_stale(partition);
        // Term 1 has no previous primary, so it is not a promotion.
        self.replication.taken_over.fetch_add(u64::from(term > 1), Relaxed);
        self.set_role(partition, PRIMARY);
    }

    /// Takes the `state` lock again, reports any loss to the state machine, and starts serving if it allows. Called
    /// with the `order` lock held.
    fn finish_applying(
        &self,
        partition: &Partition,
        inventory: Option<Inventory>,
        stored: Stored,
        fresh_at: Option<u64>,
    ) {
        let mut state = partition.state.lock();
        partition.end_applying();
        state.comparing.inventory = inventory;
        if !state.deletions.is_empty() {
            state.review_deletions(self.config.member());
        }

        if let PartitionState { replica: Some(replica), stream, .. } = &mut *state {
            match (stored, fresh_at) {
                (Stored::All, Some(requested_at)) => partition.note_fresh(requested_at),
                (Stored::All, None) => {}
                (Stored::LostEvictable, _) => replica.note_lossy(),
                (Stored::LostProtected, _) => replica.note_incomplete(),
            }
            if stored != Stored::All {
                partition.fresh_at.store(0, Relaxed);
                partition.raise(&partition.is_busy);
            }
            if replica.serves(Duration::ZERO) {
                self.stop_if_restarted(partition, replica, stream);
                partition.serving.store(replica.configuration().term, Release);
                self.lost_keys.add(LossCause::NoMemory, partition.missing_keys.swap(0, Relaxed));
            }
        }
    }

    pub(super) fn receive_replication_frame(&self, from: Member, frame: &[u8]) -> bool {
        if let Some(logical_time) = wire::logical_time_of(frame) {
            self.engine.invalidations().raise(logical_time);
        }

        let Some((number, message)) = wire::decode(from, frame) else {
            match wire::decode_of_all(frame) {
                Some(NodeMessage::FreshnessQuery { requested_at }) => self.report_freshness(from, requested_at),
                Some(NodeMessage::Levels { requested_at, levels }) => {
                    self.receive_freshness(from, requested_at, &levels)
                }
                Some(NodeMessage::MemoryReport { full_namespaces }) => {
                    self.receive_memory_report(from.node, &full_namespaces)
                }
                None => return self.receive_inventory(from, frame),
            }
            return true;
        };
        let Some(partition) = self.replication.of_term(number, message.term) else { return true };
        if let Body::Chunk { state, end, .. } = &message.body {
            self.replication.syncs.count(state, end.is_some());
        }
        let discarded = persistence_hook::discarded_by(&message.body);
        let is_wanted = partition.admits(&message.body) && !self.is_too_early(partition, &message.body);
        let wanted = is_wanted.then_some(partition);
        let mut is_declined = false;
        let stepped = wanted.and_then(|partition| {
            self.step_with_reservations(number, partition, |replica, reservations, now, out| {
                let has_protected = self.replication.has_protected.load(Relaxed);
                is_declined = has_protected && !self.reserve_for(reservations, replica, &message.body);

                // Discard the file inside the step, so that it happens before the acknowledgement and no save can
                // finish in between. A declined chunk does not complete its sync, so it leaves the file alone.
                if !(is_declined && matches!(message.body, Body::Chunk { .. })) {
                    self.replication.discard(Some(partition.slots), &discarded);
                }
                if is_declined {
                    return replica.decline(&message, out);
                }

                let committed = replica.commit();
                replica.receive(now, message, out);
                // Record this now: waiting writes resume before the step returns, and their slow log entries name this
                // replica.
                if replica.commit() > committed {
                    partition.committed_by.store(from.node.0, Relaxed);
                }
            })
        });

        if is_declined {
            // The message is sent again, and may then turn out to fit.
            self.replication.dead_space.refresh(self.engine, self.config.clock, &self.view());
        }
        if stepped.is_none() {
            self.replication.discard(Some(partition.slots), &discarded);
            if let Some(partition) = wanted {
                partition.note_call(from);
            }
        }
        true
    }

    fn receive_inventory(&self, from: Member, frame: &[u8]) -> bool {
        let Some((number, logical_time, fingerprints)) = wire::decode_inventory(frame) else { return false };
        if let Some(partition) = self.replication.of(number)
            && let PartitionState { replica: Some(replica), comparing, .. } = &mut *partition.state.lock()
        {
            comparing.accept(replica, Comparison::new(from, logical_time, fingerprints));
        }
        true
    }

    /// Returns the replica whose acknowledgement last advanced the commit position of the partition that contains
    /// `slot`.
    pub fn slowest_replica_of(&self, slot: Slot) -> Option<NodeId> {
        let partition = self.replication.of(PartitionId::of(slot, self.view().metadata.partitions))?;
        Some(NodeId(partition.committed_by.load(Relaxed))).filter(|node| node.0 != 0)
    }

    /// Ticks the state machines of this worker's partitions. Returns `true` if any work is pending.
    ///
    /// `compact_step` frees a little dead space, and returns `true` if there may be more.
    pub fn tick_replicas(
        &self,
        worker: usize,
        workers: usize,
        compact_step: &dyn Fn() -> bool,
        is_over: &dyn Fn() -> bool,
    ) -> bool {
        let Some(partitions) = self.replication.partitions.get() else { return false };
        let mut is_busy = false;
        let now = self.now();
        for (number, partition) in
            partitions.due(worker, workers).filter(|(_, partition)| partition.is_busy.load(Relaxed))
        {
            is_busy = true;
            if now >= Duration::from_micros(partition.tick_after.load(Relaxed)) {
                let has_chunk = self.step(number, partition, |replica, now, out| {
                    self.replication.transfers.inform(replica, now);
                    replica.defer_resends(now, |peer| {
                        self.replication.queues.of_partition(peer.node, number).is_congested()
                    });
                    replica.tick(now, out);
                    replica.backfill_chunk().is_some()
                });

                if has_chunk == Some(true) {
                    self.backfill(number, partition, is_over);
                }
            }
        }
        is_busy |= self.drop_some_stale(partitions.due(worker, workers).map(|(_, partition)| partition), is_over);
        self.read_chunks();
        self.read_unreplicated_chunks();
        if worker == 0 {
            self.confirm_logged();
            is_busy |= self.prepare_split();
            is_busy |= self.query_freshness();
            is_busy |= self.maintain_backpressure(compact_step, is_over);
        }
        is_busy
    }

    /// Starts a switchover to an in-sync replica, if a suitable one exists. The partition stops accepting writes, and
    /// the replica is promoted once the whole log is committed.
    pub fn hand_over(&self, number: PartitionId) {
        let Some(partition) = self.replication.of(number) else { return };
        self.idleness.mark_active(self.lease, self.time);

        let me = self.config.member();
        let view = self.view();
        // Avoid nodes that are stopping, draining or in maintenance, because they would only have to switch over again.
        let reluctance = |member: &Member| {
            view.metadata.nodes.get(&member.node).map(|node| {
                let leaves = node.share == Share::Drained || node.maintenance_until_unix_ms > 0;
                (node.is_stopping, leaves)
            })
        };

        self.step(number, partition, |replica, now, out| {
            let others = replica.configuration().in_sync.iter().copied().filter(|member| *member != me);
            let successor =
                others.min_by_key(reluctance).filter(|other| reluctance(other).is_some_and(|(stops, _)| !stops));
            if successor.is_some_and(|successor| replica.park(Duration::ZERO, successor)) {
                replica.tick(now, out);
            }
        });
    }

    /// Clears one database, or all of them, in the replicated partitions that this node serves and on their replicas. A
    /// partition accepts no other writes while it is being cleared.
    pub fn clear_replicated(&self, view: &View, database: Option<u16>) -> Result<(), WireError> {
        let served = view.metadata.partitions_of(self.config.id).filter(|number| view.is_replicated(*number));

        for number in served {
            let Some(partition) = self.replication.of(number) else { continue };
            let _order = partition.order.lock();
            if self.replication.is_blocked(number) || !self.replication.is_numbered_as(view) {
                return Err(WireError::NotServing);
            }
            let effect = (Tags::NONE, Effect::Clear { database });
            let Some(position) = self.replication.append(number, partition, None, None, Logging::Requested, effect)
            else {
                return Err(WireError::NotServing);
            };
            partition.serving.store(0, Release);
            let now_ms = self.unix_ms();
            let mut applier = Applier::new(self.engine, view, now_ms, partition, self.config.id);
            applier.apply(effect);
            let state = partition.state.lock();
            if let Some(replica) = state.replica.as_ref().filter(|replica| replica.serves(Duration::ZERO)) {
                partition.serving.store(replica.configuration().term, Release);
            }
            RECORDED.with_borrow_mut(|recorded| recorded.push((number, position)));
        }
        Ok(())
    }
}

/// Returns the time of the pending freshness query if the replica has now applied the awaited entry. Resets freshness
/// if the replica lacks data, or if `is_same` is `false` because its term or role changed.
fn take_reached_level(
    partition: &Partition,
    replica: &Replica,
    awaited_level: &mut Option<(u64, u64)>,
    is_same: bool,
) -> Option<u64> {
    if !is_same || !replica.has_data() || replica.configuration().backfill.is_some() {
        *awaited_level = None;
        partition.fresh_at.store(0, Relaxed);
    }

    awaited_level.take_if(|(_, seq)| replica.applied().seq >= *seq).map(|(requested_at, _)| requested_at)
}

/// Copies the state machine's status to the partition's atomics, which are read without the `state` lock.
fn publish_status(partition: &Partition, replica: &Replica) {
    if replica.configuration().moving.is_some() != partition.is_moving.load(Relaxed) {
        partition.is_moving.store(replica.configuration().moving.is_some(), Relaxed);
        partition.progress.store(0, Relaxed);
    }
    partition.addressee.store(replica.addressee().map_or(0, |node| node.0), Release);
    partition.is_unsettled.store(!is_settled(replica), Release);
    partition.in_sync.store(replica.configuration().in_sync.len().min(255) as u8, Relaxed);
    match replica.is_idle() {
        true => partition.is_busy.store(false, Relaxed),
        false => partition.raise(&partition.is_busy),
    }
}

/// Returns whether a primary has no move, backfill, switchover or sync to advance.
fn is_steady(replica: &Replica) -> bool {
    replica.configuration().moving.is_none()
        && replica.configuration().backfill.is_none()
        && !replica.is_draining()
        && replica.lags().all(|lag| lag.sync_state == SyncState::InSync)
}
