//! Serializes a partition for a file while it continues to accept writes.
//!
//! ```text
//!  begin ─► changes │ chunk of the store │ changes │ chunk │ … │ changes ─► the partition as of the last step
//! ```
//!
//! As in a full sync, each chunk is read after the preceding changes have been emitted, and effects are idempotent.
//! Replaying the output in order therefore reproduces the partition as of the last step. Concurrent changes are
//! buffered in memory (the *tap*) until they are emitted. The tap is bounded: if the file is written too slowly, the
//! save must start again from scratch. Each save has its own buffer.
//!
//! The last step runs at a barrier (`barrier.rs`), so it splits no request that holds locks on this node. Rounds
//! can still be open in the log of a replica, of a new primary, or at shutdown. The file then ends with their undo. For
//! logged namespaces it ends with their records instead, so that recovery can ask for their outcome.
//!
//! Only namespaces with persistence enabled are included. The caller writes the files and decides how often to save.

use super::apply::CHUNK_BYTES;
use super::barrier::{Barrier, BarrierState};
use super::round_records::RoundRecords;
use super::write_log::PendingBase;
use super::{NOTHING, Partition, Replication, Replicator, SAVED, SAVED_WHILE_RUNNING, effect, walk};
use bytes::Bytes;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::{Position, Replica};
use dcache_engine::{Engine, NamespaceId, Tags};
use dcache_protocol::{PartitionId, SLOTS};
use dcache_state::view::View;
use effect::Effect;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Maximum size of the changes buffered while a partition is being saved.
const TAP_BYTES_MAX: usize = 8 << 20;

/// Memory overhead of each buffered change.
const TAPPED_BYTES: usize = size_of::<Bytes>() + 32;

/// The ID of the next save. IDs are never reused, so an abandoned save cannot take another one's changes.
static NEXT_SAVE: AtomicU64 = AtomicU64::new(0);

/// A function that selects a position of a replica's log, or returns `None` if the replica's data does not qualify.
type PositionOf = fn(&Replica) -> Option<Position>;

/// The buffers of a partition's saves in progress, by the ID of the save.
#[derive(Debug, Default)]
pub(super) struct Tap(BTreeMap<u64, TapBuffer>);

/// The changes to a partition since the last step of one save, in order.
#[derive(Debug, Default)]
struct TapBuffer {
    changes: Vec<Bytes>,
    bytes: usize,
}

/// A partition that this node can save to a file.
#[derive(Clone, Copy, Debug)]
pub struct Savable {
    /// The partition's id.
    pub partition: PartitionId,
    /// The last log position applied to the store. The sequence number is 0 if the partition has no log.
    pub position: Position,
    /// Number of entries in the partition.
    pub items: u64,
    /// Memory used by the partition's entries.
    pub bytes: u64,
}

/// A save of one partition in progress. The caller must finish it with [`Replicator::end_saving`].
#[derive(Debug)]
pub struct Saving {
    id: u64,
    number: PartitionId,
    /// The partition count to which `number` refers.
    partitions: u16,
    generation: u64,
    /// `true` for the save at shutdown: the data no longer changes, and the file must include every acknowledged entry.
    is_final: bool,
    /// The flag that a namespace must have to be saved.
    wanted: u16,
    position_of: PositionOf,
    /// Set if the write log continues the saved state.
    as_base: Option<BaseSave>,
    cursor: Option<u64>,
    barrier: Barrier,
    /// The offset up to which the output so far has the partition's records of the write log.
    log_offset: u64,
}

/// The additional state of a save that starts a stream of the write log.
#[derive(Debug)]
struct BaseSave {
    /// A time after the file's up to which all invalidations were applied to the store, or else 0.
    valid_at: u64,
    /// Set by the last step.
    pending: Option<PendingBase>,
}

/// The effects that one step emits besides its chunk.
struct Pending {
    /// The log position after `changes`.
    position: Position,
    changes: Vec<Bytes>,
    /// The records of rounds. Only the last step has any.
    rounds: RoundRecords,
}

/// The result of one save step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavingStep {
    /// More steps are needed.
    More,
    /// The save is waiting for open requests. Take the next step in about a millisecond, and do nothing slow until then:
    /// other requests may be queued behind the save, but only if this step has appended nothing.
    Waiting,
    /// The save is complete up to this log position. The sequence number is 0 if the partition has no log, or if
    /// the replica is lossy.
    All(Position),
    /// The save was abandoned, because the partition was dropped, cleared, split or locked for too long, or the file was
    /// written too slowly.
    Discarded,
}

/// The saved keys that loading has left out, in order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omissions {
    /// Only keys that were invalidated, are no longer persisted, or may be evicted.
    None,
    /// Keys that are saved only at shutdown, in a partition that has accepted a write since.
    Outdated,
    /// Keys that must not be served, because they may be out of date.
    Unverified,
    /// A key that must not be evicted and does not fit in memory. The partition must not be served.
    NoMemory,
}

impl Saving {
    /// Returns the partition's generation when the save began.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the base of a complete save that was begun with [`Replicator::begin_base`].
    pub fn pending_base(&self) -> Option<PendingBase> {
        self.as_base.as_ref()?.pending
    }

    /// Returns the cluster's partition count when the save began.
    pub fn partitions(&self) -> u16 {
        self.partitions
    }

    /// Returns the offset of the write log up to which a complete save has all changes. It may have later ones too.
    pub fn log_offset(&self) -> u64 {
        self.log_offset
    }
}

impl TapBuffer {
    /// Buffers a change for the save in progress. Returns `false` if the buffer has overflowed.
    fn push(&mut self, change: Bytes) -> bool {
        self.bytes += change.len() + TAPPED_BYTES;
        self.changes.push(change);
        self.bytes <= TAP_BYTES_MAX
    }
}

impl Partition {
    /// Buffers changes for the saves in progress, and abandons a save whose buffer overflows. Must be called in change
    /// order while holding the `state` lock.
    pub(super) fn tap<'c>(tap: &mut Option<Tap>, changes: impl Iterator<Item = &'c Bytes>) {
        let Some(Tap(buffers)) = tap else { return };
        for change in changes.filter(|change| !super::round_records::is_record(change)) {
            buffers.retain(|_, buffer| buffer.push(change.clone()));
        }
        if buffers.is_empty() {
            *tap = None;
        }
    }

    /// Buffers a change that is not in the log for the save in progress, if any.
    pub(super) fn tap_unlogged(&self, (tags, effect): (Tags<'_>, Effect<'_>)) {
        if self.is_tapped.load(Acquire) {
            let mut bytes = Vec::with_capacity(effect.len_max() + effect::tags_len(tags));
            effect::put_tags(tags, &mut bytes);
            effect.encode(&mut bytes);
            Partition::tap(&mut self.state.lock().tap, [bytes.into()].iter());
        }
    }

    fn open_tap(&self, engine: &Engine, save: u64) {
        let _roles = self.roles.lock();
        self.state.lock().tap.get_or_insert_default().0.insert(save, TapBuffer::default());
        self.is_tapped.store(true, Release);

        if self.role.load(Relaxed) == NOTHING {
            self.update_unreplicated_slots(engine);
        }
    }

    /// Stops buffering changes for `save`, or for all saves if that is `None`.
    fn close_tap(&self, engine: &Engine, save: Option<u64>) {
        let _roles = self.roles.lock();
        {
            let mut state = self.state.lock();
            if let Some(Tap(buffers)) = &mut state.tap
                && let Some(save) = save
            {
                buffers.remove(&save);
                if !buffers.is_empty() {
                    return;
                }
            }
            state.tap = None;
        }

        if self.is_tapped.swap(false, Relaxed) && self.role.load(Relaxed) == NOTHING {
            self.update_unreplicated_slots(engine);
        }
    }
}

impl Replication {
    /// Returns `true` if the namespace has the flag `bit`.
    fn is_saved(&self, namespace: NamespaceId, bit: u16) -> bool {
        self.kind(namespace) & bit != 0
    }

    /// Aborts the saves in progress for `partitions`.
    pub(super) fn close_taps<'p>(&self, engine: &Engine, partitions: impl Iterator<Item = &'p Partition>) {
        for partition in partitions {
            partition.close_tap(engine, None);
        }
    }
}

impl Replicator<'_> {
    /// Returns the partitions for which this node has complete data, as either primary or replica.
    pub fn savable(&self) -> Vec<Savable> {
        self.list_savable(applied_if_complete)
    }

    /// Returns the partitions to save at shutdown, or for the write log. These include this node's lossy replicas.
    pub fn savable_with_lossy(&self) -> Vec<Savable> {
        self.list_savable(|replica| replica.final_position().map(|_| replica.applied()))
    }

    fn list_savable(&self, of_replica: PositionOf) -> Vec<Savable> {
        let view = self.view();
        let mut held = vec![(0, 0); usize::from(view.metadata.partitions)];
        for (slot, items, bytes) in self.engine.slot_stats() {
            let number = usize::from(slot / (SLOTS / view.metadata.partitions));
            held[number] = (held[number].0 + items, held[number].1 + bytes);
        }
        let savable = |(number, (items, bytes))| {
            let position = self.position_of(&view.metadata, PartitionId(number), of_replica)?;
            Some(Savable { partition: PartitionId(number), position, items, bytes })
        };
        (0..).zip(held).filter_map(savable).collect()
    }

    /// Returns the last position of a partition's log, or `None` if this node's data is incomplete.
    pub fn last_position(&self, number: PartitionId) -> Option<Position> {
        self.position_of(&self.view().metadata, number, |replica| applied_if_complete(replica).map(|_| replica.last()))
    }

    /// Returns the position of the file that this node writes at shutdown, or `None` if it cannot write one. The file
    /// includes the unapplied log entries, because they may have been acknowledged.
    pub fn final_position(&self, number: PartitionId) -> Option<Position> {
        self.position_of(&self.view().metadata, number, Replica::final_position)
    }

    /// Returns the position of a partition that this node holds. `of_replica` chooses it if the partition has a log.
    fn position_of(&self, metadata: &Metadata, number: PartitionId, of_replica: PositionOf) -> Option<Position> {
        let partition = self.replication.of(number)?;
        let config = metadata.table.get(number.index())?;
        let me = self.config.member();
        if !config.is_replicated() {
            // An unreplicated partition has no log. Its files must not rank below the records from when it had one.
            let (term, last_seq) = partition.state.lock().ended;
            let seq = if term == config.term { last_seq } else { 0 };

            // Its only holder still owns the data while it is marked down.
            return (config.in_sync == [me]).then_some(Position { term: config.term, seq });
        }

        let state = partition.state.lock();
        let replica =
            state.replica.as_ref().filter(|replica| replica.configuration().generation == config.generation)?;
        of_replica(replica)
    }

    /// Starts saving a partition. `is_final` means that this node has stopped serving and nothing else is running.
    /// Returns `None` if this node's data is incomplete.
    pub fn begin_saving(&self, number: PartitionId, is_final: bool) -> Option<Saving> {
        // Without periodic saves, a running node only replaces files that were written at shutdown.
        let is_periodic = self.replication.kinds.iter().any(|kind| kind.load(Relaxed) & SAVED_WHILE_RUNNING != 0);
        let wanted = if is_periodic && !is_final { self.saved_while_running(number) } else { SAVED };

        let position_of = if is_final { Replica::final_position } else { applied_if_complete };
        self.begin_save(number, is_final, wanted, position_of)
    }

    /// Starts a save that the write log continues, for a file with the invalidation time `logical_time`.
    pub fn begin_base(&self, number: PartitionId, logical_time: u64) -> Option<Saving> {
        let settled = self.engine.invalidations().settled_clock();
        let valid_at = if logical_time < settled { settled } else { 0 };
        let saving = self.begin_save(number, false, self.saved_while_running(number), applied_even_if_lossy)?;

        Some(Saving { as_base: Some(BaseSave { valid_at, pending: None }), ..saving })
    }

    /// Returns whether a partition has accepted no write since it was loaded from a complete file.
    pub fn is_clean(&self, number: PartitionId) -> bool {
        self.replication.of(number).is_some_and(|partition| self.replication.clean.contains(partition.slots.first))
    }

    /// Returns the flag of the namespaces that a running node saves. The file of a clean partition must stay complete.
    fn saved_while_running(&self, number: PartitionId) -> u16 {
        if self.is_clean(number) { SAVED } else { SAVED_WHILE_RUNNING }
    }

    /// Returns whether the partition's entries may have changed since the previous call.
    pub fn take_changed(&self, number: PartitionId) -> bool {
        let mut has_changed = false;
        for slot in self.replication.of(number).into_iter().flat_map(Partition::slots) {
            has_changed |= self.engine.take_changed(slot);
        }
        has_changed
    }

    /// Returns whether this node has any entries of the partition.
    pub fn has_entries(&self, number: PartitionId) -> bool {
        let mut slots = self.replication.of(number).into_iter().flat_map(Partition::slots);
        slots.any(|slot| self.engine.count_in_slot_of_all(slot) > 0)
    }

    fn begin_save(&self, number: PartitionId, is_final: bool, wanted: u16, position_of: PositionOf) -> Option<Saving> {
        // A split closes the taps that were opened before it.
        let _configured = self.replication.configured.lock();
        let view = self.view();
        if !self.replication.is_numbered_as(&view) {
            return None;
        }

        self.position_of(&view.metadata, number, position_of)?;
        let partition = self.replication.of(number)?;
        let id = NEXT_SAVE.fetch_add(1, Relaxed);
        if !is_final {
            partition.open_tap(self.engine, id);
        }
        let cursor = Some(Engine::cursor_of(partition.slots.first.number()));
        let generation = view.metadata.table[number.index()].generation;
        let partitions = view.metadata.partitions;
        let barrier = Barrier::default();
        Some(Saving {
            id,
            number,
            partitions,
            generation,
            is_final,
            wanted,
            position_of,
            as_base: None,
            cursor,
            barrier,
            log_offset: 0,
        })
    }

    /// Appends the next part of the save to `out`, in the format of a full-sync chunk.
    pub fn save_on(&self, saving: &mut Saving, out: &mut Vec<u8>) -> SavingStep {
        let Some(partition) = self.replication.of(saving.number) else {
            return SavingStep::Discarded;
        };

        // The claim is held until the last changes have been taken.
        let mut claim = None;
        let mut is_last = saving.cursor.is_none();
        if is_last && !saving.is_final {
            match saving.barrier.poll(&self.replication.locks, partition.slots(), self.now()) {
                BarrierState::Reached(granted) => claim = Some(granted),
                // A round may keep its keys until this save has repaired the log. Its records keep it whole.
                _ if saving.as_base.is_some() && self.replication.write_log.is_halted() => {}
                BarrierState::Queued => return SavingStep::Waiting,
                // Keep emitting the changes, so that the tap does not overflow.
                BarrierState::Paused => is_last = false,
                BarrierState::TimedOut => return SavingStep::Discarded,
            }
        }

        // A change is tapped before it is recorded, so the changes that are taken next include all up to this offset.
        saving.log_offset = self.replication.write_log.end();

        let view = self.view();
        let Some(pending) = self.take_pending(&view.metadata, partition, saving, is_last) else {
            return SavingStep::Discarded;
        };
        drop(claim);

        let wanted = |database, key: &[u8]| self.replication.is_saved(view.namespace_of(database, key), saving.wanted);
        let is_wanted = |effect: Effect<'_>| effect.place().is_none_or(|(database, _, key)| wanted(database, key));
        for change in &pending.changes {
            let Some(tagged) = effect::decode_tagged(effect::addressed(change).1) else { continue };
            if is_wanted(tagged.1) {
                effect::push_to_chunk(tagged, out);
            }
        }
        self.push_rounds(&view, saving, &pending.rounds, out);

        let Some(cursor) = saving.cursor else {
            return if is_last { SavingStep::All(pending.position) } else { SavingStep::Waiting };
        };
        let end_slot = partition.slots.last.number() + 1;
        let valid_at = saving.as_base.as_ref().map_or(0, |base| base.valid_at);
        let next = walk::walk(self.engine, cursor, end_slot, CHUNK_BYTES, &wanted, &mut |is_dead, (tags, effect)| {
            // Skip invalidated entries, which would be treated as valid when the file is loaded.
            if !is_dead {
                let mut time = Default::default();
                effect::push_to_chunk((tags.or_time(valid_at, &mut time), effect), out);
            }
        });

        saving.cursor = next;
        SavingStep::More
    }

    /// Appends the undo of open rounds, or their records where recovery can use those.
    fn push_rounds(&self, view: &View, saving: &Saving, rounds: &RoundRecords, out: &mut Vec<u8>) {
        let has_log = saving.as_base.is_some() || (saving.is_final && self.replication.write_log.is_of_member());
        let namespace_of = |undo: &[u8]| {
            let (database, _, key) = effect::decode_tagged(undo)?.1.place()?;
            Some(view.namespace_of(database, key))
        };
        let is_saved = |undo: &[u8]| namespace_of(undo).is_some_and(|id| self.replication.is_saved(id, saving.wanted));
        let is_logged = |undo: &[u8]| has_log && namespace_of(undo).is_some_and(|id| self.replication.is_logged(id));

        for undo in rounds.undo_of_open().filter(|undo| is_saved(undo) && !is_logged(undo)) {
            effect::push_undo(undo, out);
        }
        if has_log {
            rounds.push_to_chunk(out, is_logged);
        }
    }

    /// Takes the changes since the previous step. Returns `None` if the save must be abandoned.
    fn take_pending(
        &self,
        metadata: &Metadata,
        partition: &Partition,
        saving: &mut Saving,
        is_last: bool,
    ) -> Option<Pending> {
        if metadata.table.get(saving.number.index())?.generation != saving.generation {
            return None;
        }

        // Holding the `order` lock ensures that the buffered changes have been applied to the store, so no chunk that is
        // read later is older than them.
        let _order = partition.order.lock();
        if !self.replication.has_partitions(saving.partitions) {
            return None;
        }

        let position = self.position_of(metadata, saving.number, saving.position_of)?;
        let mut state = partition.state.lock();

        // The client may already have the reply to a flush that is acknowledged but not yet applied, so its keys must
        // not be written to a file.
        let awaits_flush = |replica: &Replica| replica.due(u64::MAX).any(|change| effect::is_clear(change));
        if is_last && !saving.is_final && state.replica.as_ref().is_some_and(awaits_flush) {
            return None;
        }

        let changes: Vec<Bytes> = if !saving.is_final {
            std::mem::take(state.tap.as_mut()?.0.get_mut(&saving.id)?).changes
        } else if is_last {
            // Include the unapplied log entries. They may have been acknowledged, and are only waiting for notice of
            // their commit.
            state.replica.iter().flat_map(|replica| replica.due(u64::MAX)).cloned().collect()
        } else {
            Vec::new()
        };

        if let Some(base) = saving.as_base.as_mut().filter(|_| is_last) {
            base.pending = Some(self.start_stream(partition, &mut state, position, false));
        }

        let rounds = if is_last { state.rounds.after(&changes) } else { RoundRecords::default() };
        Some(Pending { position, changes, rounds })
    }

    /// Returns whether the partition's log has open rounds. Their undo needs a file even if no key is left.
    pub fn has_undo(&self, number: PartitionId) -> bool {
        self.replication.of(number).is_some_and(|partition| partition.state.lock().rounds.has_open())
    }

    /// Ends a save and stops buffering changes for it.
    pub fn end_saving(&self, saving: Saving) {
        let partition = self.replication.of(saving.number);
        let is_tapped = !saving.is_final && self.replication.has_partitions(saving.partitions);

        if let Some(partition) = partition.filter(|_| is_tapped) {
            partition.close_tap(self.engine, Some(saving.id));
        }
    }
}

/// Returns the last applied position of a replica that has every key.
fn applied_if_complete(replica: &Replica) -> Option<Position> {
    (replica.has_data() && !replica.is_lossy()).then(|| replica.applied())
}

/// Like [`applied_if_complete`], but accepts a lossy replica, whose sequence number is then 0.
fn applied_even_if_lossy(replica: &Replica) -> Option<Position> {
    let applied = replica.final_position().map(|_| replica.applied())?;
    Some(if replica.is_lossy() { Position { seq: 0, ..applied } } else { applied })
}
