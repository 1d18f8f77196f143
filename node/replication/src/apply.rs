//! Moves data between the replication state machines and the engine: applies replicated effects, and reads chunks for
//! full syncs and moves.
//!
//! Keys are prefetched for many messages at a time, because each replicated write would otherwise stall on cache
//! misses. The state machines decide when an effect or chunk is due.

use super::capacity::protected_namespace;
use super::comparing::Inventory;
use super::prefetch::{prefetch, prefetch_bytes};
use super::staging::Stagings;
use super::write_log::Logging;
use super::{Partition, Replicator, UnreplicatedChunk, WantedChunk, effect, round_records, walk, wire};
use bytes::Bytes;
use dcache_cluster::failover::Member;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Replica, ReplicaOutput};
use dcache_engine::{
    Class, Engine, Guard, NamespaceId, OutOfMemory, Overdraft, Patch, Refused, Spliced, Tags, ValueRef, Writer, charge,
};
use dcache_protocol::{NodeId, PartitionId};
use dcache_state::view::View;
use effect::Effect;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering::Relaxed;

/// Approximate size of the entries in one full-sync chunk.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// Maximum number of full-sync chunks read in one call.
const CHUNKS_PER_STEP: usize = 4;

/// Maximum number of keys per prefetch, and number of messages scanned ahead to find them.
const PREFETCH_MAX: usize = 64;
pub(super) const FRAMES_AHEAD: usize = 32;

/// The result of applying acknowledged effects, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stored {
    All,
    /// A key that may be evicted did not fit in memory.
    LostEvictable,
    /// A key that must not be evicted did not fit, even with an overdraft.
    LostProtected,
}

/// The context for applying effects to one partition.
pub(super) struct Applier<'a> {
    pub engine: &'a Engine,
    pub view: &'a View,
    pub now_ms: u64,
    pub partition: &'a Partition,
    pub me: NodeId,
    /// The partition's partially received values.
    pub stagings: MutexGuard<'a, Stagings>,
    /// Whether the store reflects exactly the effects before the next one. During a full sync or a load from disk, it
    /// may already reflect later ones.
    pub is_exact: bool,
    /// Whether an effect contradicted an exact store.
    pub has_diverged: bool,
}

impl<'a> Applier<'a> {
    /// Locks the partition's partially received values.
    pub fn new(engine: &'a Engine, view: &'a View, now_ms: u64, partition: &'a Partition, me: NodeId) -> Applier<'a> {
        let stagings = partition.stagings.lock();
        Applier { engine, view, now_ms, partition, me, stagings, is_exact: false, has_diverged: false }
    }

    /// Prefetches the keys of a run of effects, so that their cache misses overlap.
    fn prefetch(&self, effects: &[Bytes]) {
        let mut keys = Vec::with_capacity(effects.len());
        keys.extend(effects.iter().filter_map(|effect| place_of(self.engine, effect)));
        self.engine.prefetch(&keys);
    }

    /// Decodes and applies an effect from the log.
    fn apply_bytes(&mut self, bytes: &[u8]) -> Stored {
        if round_records::is_record(bytes) {
            self.partition.receive_record(bytes);
            return Stored::All;
        }

        let (addressee, bytes) = effect::addressed(bytes);
        match effect::decode_tagged(bytes) {
            Some(tagged) if addressee.is_none() => self.apply_replicated(tagged),
            // This key is unreplicated, so the replica is still complete if it does not fit.
            Some(tagged) if addressee == Some(self.me) => {
                // A move scans these keys beside the log, even if the replica is complete.
                let was_exact = std::mem::replace(&mut self.is_exact, false);
                let stored = self.apply_within(Overdraft::Large, tagged);
                self.is_exact = was_exact;

                if stored != Stored::All && tagged.1.ends_value() {
                    self.partition.refused_keys.fetch_add(1, Relaxed);
                }
                Stored::All
            }
            _ => Stored::All,
        }
    }

    /// Applies an effect that this replica has acknowledged.
    pub fn apply_replicated(&mut self, tagged: (Tags<'_>, Effect<'_>)) -> Stored {
        let stored = self.apply_within(Overdraft::Large, tagged);
        if stored == Stored::LostProtected {
            self.partition.missing_keys.fetch_add(1, Relaxed);
        }
        stored
    }

    /// Applies an effect for which no memory is reserved. Returns `false` if the value did not fit, in which case the
    /// key has been removed.
    pub fn apply(&mut self, tagged: (Tags<'_>, Effect<'_>)) -> bool {
        self.apply_within(Overdraft::Small, tagged) == Stored::All
    }

    /// Applies an effect, with `overdraft` if its key must not be evicted. A key that does not fit is removed.
    pub fn apply_within(&mut self, overdraft: Overdraft, tagged: (Tags<'_>, Effect<'_>)) -> Stored {
        match protected_namespace(self.view, &tagged.1) {
            Some(_) if !overdraft.allow(|| self.store(tagged)) => Stored::LostProtected,
            None if !self.store(tagged) => Stored::LostEvictable,
            _ => Stored::All,
        }
    }

    fn store(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> bool {
        if effect.place().is_some_and(|(_, slot, _)| !self.partition.slots().contains(&slot)) {
            return true;
        }

        match self.stagings.notes.may_concern(&effect, self.engine.shares_classes()) {
            true => self.store_with_notes((tags, effect)),
            false => self.store_entry((tags, effect)),
        }
    }

    /// Applies an effect to its entry. Returns `false` if the value did not fit.
    pub(super) fn store_entry(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> bool {
        let Applier { engine, view, now_ms, partition, .. } = *self;
        self.stagings.note(&effect);

        match effect {
            Effect::Part { .. } | Effect::Elements { .. } => self.stagings.apply((tags, effect), engine, view, now_ms),
            Effect::Set { database, slot, key, value, class, expires_at_ms } => {
                let class = class.unwrap_or_else(|| Class::guess(value));
                self.set((database, slot, key), ValueRef::String(value), class, expires_at_ms, tags)
            }
            Effect::Block { database, slot, key, block, expires_at_ms } => {
                self.set((database, slot, key), ValueRef::Packed(block), Class::Data, expires_at_ms, tags)
            }
            Effect::Edit { database, slot, key, ops } => {
                let has_capacity = self.stagings.edit(database, key, ops, engine, now_ms);
                let done = engine.lock(slot).repeat(database, key, ops, now_ms).is_ok();
                if !done {
                    // The edit failed, so the stored value is out of date.
                    let _ = engine.lock(slot).remove(database, key, now_ms);
                }
                has_capacity && done
            }
            Effect::Splice { database, slot, key, at, bytes } => {
                self.stagings.splice(database, key, at, bytes);
                self.splice((database, slot, key), at, bytes)
            }
            Effect::Range { database, slot, key, range } => {
                self.stagings.splice(database, key, range.at, range.bytes);
                let is_stored = engine.write_range(Writer::Replica, (slot, database, key), range, now_ms).is_ok();
                if !is_stored {
                    // The write failed, so the stored value is out of date.
                    let _ = engine.lock(slot).remove(database, key, now_ms);
                }
                is_stored
            }
            Effect::Patch { database, slot, key, patch } => self.patch((database, slot, key), patch),
            Effect::Truncate { database, slot, key, length, class } => {
                self.rewrite((database, slot, key), length, |guard, _| {
                    guard.truncate((database, key), length, class, now_ms)
                })
            }
            Effect::Tags { database, slot, key, tags } => {
                // The key may be missing, because an effect can be replayed on data that already reflects later
                // changes.
                let _ = engine.lock(slot).set_tags_as(database, key, tags, now_ms);
                true
            }
            Effect::Remove { database, slot, key } => {
                // The key may be missing, because an effect can be replayed on data that already reflects it.
                let _ = engine.lock(slot).remove(database, key, now_ms);
                true
            }
            Effect::Expiry { database, slot, key, expires_at_ms } => {
                // The key may be missing, as for `Remove`.
                let _ = engine.lock(slot).set_expiry(database, key, expires_at_ms, now_ms);
                true
            }
            Effect::Clear { database } => {
                engine.clear_slots_of(database, partition.slots());
                true
            }
        }
    }
}

impl Applier<'_> {
    fn set(
        &self,
        (database, slot, key): (u16, u16, &[u8]),
        value: ValueRef<'_>,
        class: Class,
        expires_at_ms: Option<u64>,
        tags: Tags<'_>,
    ) -> bool {
        self.rewrite((database, slot, key), tags.bytes().len() as u64 + value.bytes(), |guard, namespace| {
            match is_broken(Rule::LogicalTimesMatch) && tags != Tags::NONE {
                true => guard.tag(tags.hashes()),
                false => guard.tag_as_received(database, key, tags),
            }
            guard.classify(class);
            guard.set(database, key, value, expires_at_ms, namespace, self.now_ms)
        })
    }

    /// Applies a patch. If it was made from another value than an exact store has, removes the key and returns `false`,
    /// so that the replica neither serves the wrong value nor counts as complete.
    fn patch(&mut self, (database, slot, key): (u16, u16, &[u8]), patch: Patch<'_>) -> bool {
        let mut is_match = true;
        let is_stored = self.rewrite((database, slot, key), patch.block_len(), |guard, _| {
            is_match = guard.patch(database, key, patch, self.now_ms)?;
            Ok(())
        });
        if is_match || !self.is_exact {
            return is_stored;
        }

        self.has_diverged = true;
        let _ = self.engine.lock(slot).remove(database, key, self.now_ms);
        false
    }

    /// Reserves memory for a value of `bytes`, and calls `write`. Returns `false` if either fails.
    #[inline]
    fn rewrite(
        &self,
        (database, slot, key): (u16, u16, &[u8]),
        bytes: u64,
        write: impl FnOnce(&mut Guard<'_>, NamespaceId) -> Result<(), Refused>,
    ) -> bool {
        let Applier { engine, view, now_ms, .. } = *self;
        let namespace = view.namespace_of(database, key);
        let guard = engine.reserve_as(Writer::Replica, slot, namespace, charge(key.len(), bytes), now_ms);

        let stored = guard.is_ok_and(|mut guard| write(&mut guard, namespace).is_ok());
        if !stored {
            // The write failed, so remove the outdated value.
            let _ = engine.lock(slot).remove(database, key, now_ms);
        }
        stored
    }
}

impl Applier<'_> {
    fn splice(&self, (database, slot, key): (u16, u16, &[u8]), at: u64, bytes: &[u8]) -> bool {
        let Applier { engine, view, now_ms, .. } = *self;
        let at = usize::try_from(at).unwrap_or(usize::MAX);
        let mut spliced = engine.lock(slot).splice((database, key), at, bytes, false, now_ms);
        if let Ok(Spliced::NeedsSpace(length)) = spliced {
            let reserve = charge(key.len(), length as u64);
            let guard = engine.reserve_as(Writer::Replica, slot, view.namespace_of(database, key), reserve, now_ms);
            spliced = match guard {
                Ok(mut guard) => guard.splice((database, key), at, bytes, true, now_ms),
                Err(OutOfMemory) => Err(OutOfMemory.into()),
            };
        }
        if spliced.is_err() {
            // The splice failed, so the stored value is out of date.
            let _ = engine.lock(slot).remove(database, key, now_ms);
        }
        spliced.is_ok()
    }
}

/// Returns the slot and key hash of the entry that an encoded effect changes.
fn place_of(engine: &Engine, effect: &[u8]) -> Option<(u16, u64)> {
    let (database, slot, key) = effect::decode_tagged(effect::addressed(effect).1)?.1.place()?;
    Some((slot, engine.hash(database, key)))
}

/// The state that a partition's replication state machine will be in once its pending changes have been applied to the
/// engine.
#[derive(Clone, Copy)]
pub(super) struct After {
    /// The term of the last applied entry.
    pub term: u64,
    pub has_data: bool,
    /// Whether the store was complete before the changes too.
    pub had_data: bool,
}

impl Replicator<'_> {
    /// Applies the state machine's `changes` to the engine.
    pub(super) fn carry_out(
        &self,
        partition: &Partition,
        changes: Vec<ReplicaOutput>,
        after: After,
        inventory: &mut Option<Inventory>,
    ) -> Stored {
        let view = self.view();
        let me = self.config.id;
        let mut applier = Applier::new(self.engine, &view, self.unix_ms(), partition, me);
        applier.stagings.note_term(after.term);
        applier.is_exact = after.had_data && after.has_data;

        let mut stored = Stored::All;
        let mut changes = changes.into_iter().peekable();
        while let Some(change) = changes.next() {
            let Some(change) = Inventory::follow(inventory, self.engine, change, changes.peek()) else { continue };
            match change {
                ReplicaOutput::Apply(effects) => {
                    let is_reported = || effects.iter().any(|effect| effect::addressed(effect).0 == Some(me));
                    let needs_sweep = partition.has_stale.load(Relaxed) || partition.has_leftovers.load(Relaxed);
                    if needs_sweep && is_reported() {
                        self.drop_all_stale(partition);
                    }
                    // The keys of the first group of effects were prefetched when the message arrived.
                    for (index, run) in effects.chunks(PREFETCH_MAX).enumerate() {
                        if index > 0 {
                            applier.prefetch(run);
                        }
                        for effect in run {
                            stored = stored.max(applier.apply_bytes(effect));
                        }
                    }
                }
                ReplicaOutput::Clear => {
                    applier.is_exact = false;
                    applier.stagings.clear();
                    partition.missing_keys.store(0, Relaxed);
                    partition.end_tenure(false);
                    self.drop_everything(partition, changes.peek().is_none() && !after.has_data);
                }
                ReplicaOutput::Load(chunk) => stored = stored.max(applier.load(&chunk, inventory)),
                _ => {}
            }
        }

        debug_assert!(!applier.has_diverged, "a complete replica has the same blocks as its primary");
        stored
    }

    /// Processes replication messages from another node, as framed by its queue. Returns `false` if a frame is
    /// malformed.
    pub fn receive_replication_frames(&self, from: Member, frames: &[&[u8]]) -> bool {
        self.idleness.mark_active(self.lease, self.time);
        self.lease.check(self.engine, self.now());

        for frames in frames.chunks(FRAMES_AHEAD) {
            self.prefetch_frames(frames);
            if !frames.iter().all(|frame| self.receive_replication_frame(from, frame)) {
                return false;
            }
        }

        if self.replication.has_protected.load(Relaxed) {
            self.report_memory();
        }

        // The messages may have requested more chunks.
        self.read_chunks();
        self.read_unreplicated_chunks();
        true
    }

    /// Prefetches the partitions, effects and entries that the messages will use.
    fn prefetch_frames(&self, frames: &[&[u8]]) {
        prefetch(frames.iter().filter_map(|frame| self.replication.of(wire::partition_of(frame)?)));

        let mut effects = 0;
        self.for_due_effects(frames, |effect| {
            prefetch_bytes(effect.as_ptr().addr(), effect.len().min(256));
            effects += 1;
        });

        // The cache misses of a single entry would overlap with nothing.
        if effects > 1 {
            let mut keys = Vec::with_capacity(effects);
            self.for_due_effects(frames, |effect| keys.extend(place_of(self.engine, effect)));
            self.engine.prefetch(&keys);
        }
    }

    /// Visits the first [`PREFETCH_MAX`] effects that each of the messages will cause to be applied.
    fn for_due_effects(&self, frames: &[&[u8]], mut visit: impl FnMut(&Bytes)) {
        for (number, commit) in frames.iter().filter_map(|frame| wire::commit_of(frame)) {
            if let Some(partition) = self.replication.of(number)
                && let Some(replica) = &partition.state.lock().replica
            {
                for effect in replica.due(commit).take(PREFETCH_MAX) {
                    visit(effect);
                }
            }
        }
    }

    /// Reads pending full-sync chunks, as long as their destinations can accept more.
    pub fn read_chunks(&self) {
        for _ in 0..CHUNKS_PER_STEP {
            let Some(chunk) = self.replication.chunks.lock().pop_front() else { return };
            if !self.may_read(chunk.partition, chunk.to.node) {
                self.replication.chunks.lock().push_back(chunk);
                return;
            }
            self.read_chunk(chunk);
        }
    }

    /// Returns `true` if a chunk may be read for node `to` now: its queue has room, and the move rate limit allows it.
    fn may_read(&self, number: PartitionId, to: NodeId) -> bool {
        let is_moving = self.replication.of(number).is_some_and(|partition| partition.is_moving.load(Relaxed));
        let is_open = || !is_moving || self.replication.throttle.is_open(self.now());
        !self.replication.queues.of_partition(to, number).is_busy() && is_open() && self.has_invalidations()
    }

    /// Returns whether this node has all invalidation records, which it may lack without a lease. It could then send
    /// invalidated entries that would be treated as valid at the destination.
    pub(super) fn has_invalidations(&self) -> bool {
        !self.engine.invalidations().are_used() || self.lease.is_held(self.now())
    }

    /// Updates a moving partition's progress, and charges `bytes` to the move rate limit.
    fn note_read(&self, partition: &Partition, next: Option<u64>, bytes: usize, half: u64) {
        if !partition.is_moving.load(Relaxed) {
            return;
        }
        self.replication.throttle.spend(bytes);

        let slots = partition.slots;
        let first = Engine::cursor_of(slots.first.number());
        let end = Engine::cursor_of(slots.last.number() + 1);
        // The cursor's upper bits locate a part within an entry, so mask them off.
        let place = |cursor: u64| cursor & ((1 << 38) - 1);
        let read = next.map_or(100, |next| place(next).saturating_sub(first) * 100 / (end - first).max(1));

        // Unreplicated keys are read in a second pass, which makes up the second half of the progress.
        let percent = if self.replication.has_uncopied() { 50 * half + read / 2 } else { read };
        partition.progress.fetch_max(percent.min(99) as u8, Relaxed);
    }

    /// Appends the unreplicated keys of moving partitions to their logs, as long as the destinations can accept more.
    pub fn read_unreplicated_chunks(&self) {
        for _ in 0..CHUNKS_PER_STEP {
            let Some(rest) = self.replication.unreplicated.lock().pop_front() else { return };
            if !self.may_read(rest.partition, rest.to.node) {
                self.replication.unreplicated.lock().push_back(rest);
                return;
            }
            self.read_unreplicated_chunk(rest);
        }
    }

    fn read_unreplicated_chunk(&self, rest: UnreplicatedChunk) {
        let Some(partition) = self.replication.of(rest.partition) else { return };
        if !partition.state.lock().replica.as_ref().is_some_and(|replica| replica.wants_unreplicated(rest.to)) {
            return;
        }

        let first = partition.slots.first.number();
        let end = partition.slots.last.number() + 1;
        let mut is_reported = true;
        let mut bytes = 0;
        let view = self.view();
        let wanted = |database, key: &[u8]| !self.replication.is_replicated(view.namespace_of(database, key));
        let next = self.replication.has_uncopied().then(|| {
            let cursor = rest.cursor.unwrap_or_else(|| Engine::cursor_of(first));
            walk::walk(self.engine, cursor, end, CHUNK_BYTES, &wanted, &mut |is_dead, tagged| {
                if is_dead {
                    return;
                }
                bytes += tagged.1.len_max();
                let mut time = Default::default();
                let tagged = (tagged.0.or_time(self.engine.invalidations().newest_retired(), &mut time), tagged.1);
                let to = Some(rest.to.node);
                is_reported &=
                    self.replication.append(rest.partition, partition, None, to, Logging::Omitted, tagged).is_some();
            })
        });

        if !is_reported {
            // The partition is briefly not accepting writes. Restart from the beginning, because the receiver discards
            // a value if one of its parts is repeated.
            self.replication.unreplicated.lock().push_back(UnreplicatedChunk { cursor: None, ..rest });
            return;
        }

        self.note_read(partition, next.flatten(), bytes, 1);
        self.step(rest.partition, partition, |replica, _, out| replica.carried(rest.to, next.flatten(), out));
    }

    fn read_chunk(&self, chunk: WantedChunk) {
        let Some(partition) = self.replication.of(chunk.partition) else { return };
        let begins = |replica: &mut Replica| replica.begin_chunk(chunk.to, chunk.attempt);
        {
            // Wait for any flush in progress, which is already in the log but has not been applied.
            let _order = partition.order.lock();
            if !partition.state.lock().replica.as_mut().is_some_and(begins) {
                return;
            }
        }

        let cursor = chunk.cursor.unwrap_or_else(|| Engine::cursor_of(partition.slots.first.number()));
        let end_slot = partition.slots.last.number() + 1;
        let view = self.view();
        let wanted = |database, key: &[u8]| self.replication.is_replicated(view.namespace_of(database, key));

        // LOCK: take the comparison out of `state`, because the stripe locks must be taken before `state`.
        let mut comparison = partition.state.lock().comparing.take_for(&chunk);
        let mut bytes = Vec::new();
        let next = walk::walk(self.engine, cursor, end_slot, CHUNK_BYTES, &wanted, &mut |is_dead, tagged| {
            // Skip invalidated entries, whose records the replica may have discarded.
            if !is_dead && !comparison.as_mut().is_some_and(|comparison| comparison.keeps(tagged)) {
                let retired = self.engine.invalidations().newest_retired();
                let mut time = Default::default();
                effect::push_to_chunk((tagged.0.or_time(retired, &mut time), tagged.1), &mut bytes);
            }
        });

        if chunk.cursor.is_none() {
            partition.state.lock().rounds.push_to_chunk(&mut bytes, |_| true);
        }
        if let Some(comparison) = comparison {
            bytes = comparison.chunk(&bytes, next.is_none());
            partition.state.lock().comparing.comparisons.extend(next.map(|_| comparison));
        }

        self.note_read(partition, next, bytes.len(), 0);
        self.step(chunk.partition, partition, |replica, now, out| {
            replica.send_chunk(now, chunk.to, chunk.attempt, bytes.into(), next, out);
        });
    }
}
