//! Undo logs for changes that are made before their round has committed.
//!
//! A tentative change is applied and replicated like any other, and so is its undo. Undo data is a sequence of effects.
//! It is either kept in memory, or *logged* in the partition (`round_records.rs`) so that it survives a failover.

use super::apply::{Applier, Stored};
use super::commit_wait::{CommitState, CommitWait};
use super::effect::{self, Effect};
use super::{Partition, Replication, Replicator};
use crate::commit::message::{put_bytes, take_bytes};
use crate::commit::{Anchor, LaneId, RoundId};
use crate::reply_buffer::ReplyBuffer;
use dcache_engine::{AnsweredMiss, Class, EntryChange, ValueRef, is_taking_part, saves_undo, set_saves_undo};
use dcache_protocol::control::LossCause;
use dcache_protocol::error::WireError;
use dcache_protocol::{PartitionId, Slot};
use dcache_state::clients::memory::{Charge, ClientMemory};
use dcache_state::view::View;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Maximum size of one round's undo data on one node. The parts of a value that moves do not count, because the node has
/// agreed to hold them (`core/src/node/room.rs`).
const BYTES_MAX: u64 = 64 << 20;

/// Size up to which undo data is kept even if the node's memory for clients is exhausted.
const GUARANTEED_BYTES: u64 = 1 << 20;

/// Size up to which undo data is not worth an update of the node's total.
const UNCOUNTED_BYTES: u64 = 4 << 10;

/// Size from which an anchored round is undone in several steps, so that it neither stalls a worker nor outruns the
/// replicas.
const STEP_BYTES: usize = 1 << 20;

/// Maximum time for which such a step waits until the replicas have the previous one.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

thread_local! {
    /// The log that receives this thread's undo data.
    static ACTIVE: RefCell<Option<Box<UndoLog>>> = const { RefCell::new(None) };
}

/// The stamps of the large collections that were saved whole, by key hash. An undo restores them, because `WATCH` would
/// take a new stamp for a change.
type Stamps = BTreeMap<u64, u64>;

/// The undo data of one round on this node.
#[derive(Debug, Default)]
pub struct UndoLog {
    /// The round under which undo data for replicated keys is logged. If `None`, it is kept in memory.
    pub logged_as: Option<(RoundId, Option<Anchor>)>,
    /// The unlogged effects, oldest first, encoded as a chunk.
    effects: Vec<u8>,
    /// The partitions that have records of the round.
    logged: BTreeMap<PartitionId, Records>,
    /// The hashes of the keys that were saved whole. Their later changes need no undo data.
    saved_keys: BTreeSet<u64>,
    stamps: Stamps,
    /// The misses that the changes have answered. An undo opens them again.
    misses: Vec<AnsweredMiss>,
    count: u32,
    bytes: u64,
    /// The limit of `bytes` during the current command.
    bytes_max: u64,
    charge: Option<Charge>,
    /// Whether changes are rejected because of `bytes_max`.
    pub is_full: bool,
    /// Whether to apply such changes without undo data instead.
    is_best_effort: bool,
}

/// A round's records in one partition.
#[derive(Debug)]
struct Records {
    /// The term of the first record, or `None` if the partition had no replicas.
    term: Option<u64>,
    /// Whether the round has logged anything since [`UndoLog::take_waits`].
    has_new_entries: bool,
    progress: UndoProgress,
}

/// The progress of an abort in one partition.
#[derive(Debug, Default)]
struct UndoProgress {
    /// The number of records that have been undone.
    undone: usize,
    /// The end of the previous step in the log, and the time until which the next one waits for it.
    last_step: Option<(CommitWait, Duration)>,
}

impl UndoLog {
    /// Runs commands and saves undo data for their changes in `log`.
    pub fn record<T>(memory: &Arc<ClientMemory>, log: &mut Option<Box<UndoLog>>, run: impl FnOnce() -> T) -> T {
        let mut active = log.take().unwrap_or_default();
        active.bytes_max = active.limit(memory);

        ACTIVE.set(Some(active));
        set_saves_undo(true);
        let result = run();
        set_saves_undo(false);
        *log = ACTIVE.take();

        if let Some(log) = log
            && log.bytes > UNCOUNTED_BYTES
        {
            log.update_charge(memory);
        }

        result
    }

    /// Returns the size that the log may reach. The atomicity of an anchored round must not depend on other clients.
    fn limit(&self, memory: &ClientMemory) -> u64 {
        let bytes = match self.logged_as {
            Some(_) => memory.limit_max() as u64,
            None => (self.charge.as_ref().map_or(0, Charge::bytes) + memory.available()) as u64,
        };
        bytes.clamp(GUARANTEED_BYTES, BYTES_MAX)
    }

    /// Counts the data that has been saved. It exists already, so it counts even if there is no room for it.
    fn update_charge(&mut self, memory: &Arc<ClientMemory>) {
        let charge = self.charge.get_or_insert_with(|| Charge::new(memory, None));
        if charge.try_cover(self.bytes as usize).is_err() {
            charge.set(self.bytes as usize);
        }
    }

    /// Returns the size of the undo data in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether no change has been saved.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the slots in which a failover would keep changes even if the round aborts. They may repeat.
    pub fn unlogged_slots(&self) -> impl Iterator<Item = Slot> {
        let mut chunk = &self.effects[..];
        let effects = std::iter::from_fn(move || take_bytes(&mut chunk));

        effects.filter_map(|effect| Slot::new(effect::decode_tagged(effect)?.1.place()?.1))
    }

    /// Logs that the round uses a partition, so that a new primary waits for its outcome.
    pub fn enlist(&mut self, replication: &Replication, number: PartitionId) -> Result<(), WireError> {
        if let Some(round) = self.logged_as.filter(|_| !self.logged.contains_key(&number)) {
            let wait = replication.log_undo(number, round, 0, &[], false)?;
            self.note_record(number, wait);
        }
        Ok(())
    }

    fn note_record(&mut self, number: PartitionId, wait: Option<CommitWait>) {
        let first =
            Records { term: wait.map(|wait| wait.term), has_new_entries: true, progress: UndoProgress::default() };
        self.logged.entry(number).or_insert(first).has_new_entries = true;
    }

    /// Adds waits that cover the round's records and changes since the last call. A change follows its record in the
    /// log, and may have none of its own.
    pub fn take_waits(&mut self, replication: &Replication, waits: &mut Vec<CommitWait>) -> Result<(), WireError> {
        for (number, records) in &mut self.logged {
            if std::mem::take(&mut records.has_new_entries) {
                waits.extend(replication.wait_for_log(*number)?);
            }
        }
        Ok(())
    }

    /// Logs the undo data that has been kept in memory so far. The round must be set in `logged_as`.
    pub fn log_earlier(&mut self, replication: &Replication, view: &View) -> Result<(), WireError> {
        let Some(round) = self.logged_as else { return Ok(()) };
        debug_assert!(self.logged.is_empty(), "a round starts logging once");

        let earlier = std::mem::take(&mut self.effects);
        let mut chunk = &earlier[..];
        let effects: Vec<&[u8]> = std::iter::from_fn(|| take_bytes(&mut chunk)).collect();

        // Logged changes are undone first. If logging fails midway, they must therefore be a key's later ones.
        let mut result = Ok(());
        let mut kept = Vec::new();
        for (index, effect) in effects.into_iter().enumerate().rev() {
            let partition = replicated_partition_of(replication, view, effect).filter(|_| result.is_ok());
            let Some((number, is_for_disk)) = partition else {
                kept.push(effect);
                continue;
            };

            match replication.log_undo(number, round, index as u32 + 1, effect, is_for_disk) {
                Ok(wait) => self.note_record(number, wait),
                Err(error) => {
                    result = Err(error);
                    kept.push(effect);
                }
            }
        }

        for effect in kept.into_iter().rev() {
            put_bytes(effect, &mut self.effects);
        }
        result
    }

    fn save(&mut self, replication: &Replication, slot: u16, undo: EntryChange<'_>) -> bool {
        if !self.logged.is_empty()
            && let Some((number, _)) = replication.of_slot(slot)
            && let Some(records) = self.logged.get_mut(&number)
        {
            records.has_new_entries = true;
        }

        let (is_whole, bytes) = match undo {
            EntryChange::Set { hash, .. } if self.saved_keys.contains(&hash) => return true,
            EntryChange::Set { value, .. } => (true, value.bytes()),
            EntryChange::Remove { .. } => (true, 0),
            _ => (false, 0),
        };

        let counts = !is_taking_part();
        self.is_full |= counts && self.bytes + bytes > self.bytes_max;
        if self.is_full {
            return self.is_best_effort;
        }

        if let EntryChange::Set { hash, value, .. } = undo
            && let Some(stamp) = value.stamp()
        {
            self.stamps.insert(hash, stamp);
        }

        replication.with_effect(slot, undo, |namespace, hash, tagged| {
            let is_saved = if is_whole { !self.saved_keys.insert(hash) } else { self.saved_keys.contains(&hash) };
            if is_saved {
                return true;
            }

            let start = self.effects.len();
            effect::push_to_chunk(tagged, &mut self.effects);
            if counts {
                self.bytes += (self.effects.len() - start) as u64;
            }
            self.count += 1;

            let Some(round) = self.logged_as.filter(|_| replication.is_replicated(namespace)) else {
                return true;
            };
            let Some((number, partition)) = replication.of_slot(slot) else { return true };
            if !partition.keeps_records() && !self.logged.contains_key(&number) {
                return true;
            }

            let is_for_disk = replication.is_logged(namespace);
            let logged = replication.log_undo(number, round, self.count, &self.effects[start + 4..], is_for_disk);
            self.effects.truncate(start);
            logged.map(|wait| self.note_record(number, wait)).is_ok()
        })
    }

    /// Makes the changes in the anchor's partition final, and returns that partition. Returns `None` unless its log has
    /// the commit record and an in-sync replica, or if an abort would have to undo changes that are not logged.
    pub fn end_in_anchor(&mut self, replication: &Replication, waits: &mut Vec<CommitWait>) -> Option<PartitionId> {
        let (id, Some(anchor)) = self.logged_as? else { return None };
        let number = anchor.partition;

        if !self.effects.is_empty() || replication.in_sync(number) < 2 || !replication.has_commit_record(anchor, id) {
            return None;
        }

        if self.logged.contains_key(&number) {
            waits.extend(replication.log_end(number, id, true).ok()?);
            self.logged.remove(&number);
        }
        Some(number)
    }

    /// Makes the changes final, or undoes them, in the partitions for which `is_held` is true. Fails if one of those
    /// accepts no changes now, or if a large undo has more steps, and must then be called again.
    pub fn end(
        &mut self,
        replicator: Replicator<'_>,
        view: &View,
        ending: Ending,
        is_held: impl Fn(PartitionId) -> bool,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        // The logged changes are the later ones, so they are undone first.
        while let Some((id, anchor)) = self.logged_as
            && let Some(mut first) = self.logged.first_entry()
        {
            let number = *first.key();
            if is_held(number) {
                if ending == Ending::Abort {
                    let bytes_max = if anchor.is_some() { STEP_BYTES } else { usize::MAX };
                    replicator.undo_logged(
                        view,
                        (number, id),
                        &mut first.get_mut().progress,
                        bytes_max,
                        &self.stamps,
                    )?;
                }
                commit_waits.extend(replicator.replication.log_end(number, id, ending == Ending::CommitAlone)?);
            }
            first.remove();
        }

        if ending == Ending::Abort {
            let mut chunk = &self.effects[..];
            let effects: Vec<&[u8]> = std::iter::from_fn(|| take_bytes(&mut chunk)).collect();
            effects.iter().rev().try_for_each(|effect| replicator.undo(view, effect, &self.stamps, &is_held))?;

            for miss in self.misses.drain(..) {
                replicator.engine.reopen_miss(miss, replicator.unix_ms());
            }
        }
        Ok(())
    }
}

/// Returns the partition of an encoded effect if its key belongs in that partition's log, and whether it also belongs
/// in the write log.
fn replicated_partition_of(replication: &Replication, view: &View, effect: &[u8]) -> Option<(PartitionId, bool)> {
    let (database, slot, key) = effect::decode_tagged(effect)?.1.place()?;
    let (number, partition) = replication.of_slot(slot)?;

    let namespace = view.namespace_of(database, key);
    let is_kept = replication.is_replicated(namespace) && partition.keeps_records();
    is_kept.then(|| (number, replication.is_logged(namespace)))
}

/// The way in which a round's tentative changes end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The round has aborted, so they are undone.
    Abort,
    /// The round's deciders have committed it.
    Commit,
    /// The round uses one partition and needs no deciders: it is committed by its end record.
    CommitAlone,
}

pub(super) fn save_miss_of_thread(miss: AnsweredMiss) {
    ACTIVE.with_borrow_mut(|log| {
        if let Some(log) = log {
            log.misses.push(miss);
        }
    });
}

impl Replication {
    pub(super) fn save_undo_of_thread(&self, slot: u16, undo: EntryChange<'_>) -> bool {
        ACTIVE.with_borrow_mut(|log| log.as_mut().is_none_or(|log| log.save(self, slot, undo)))
    }
}

impl Replicator<'_> {
    /// Runs changes, and undoes them if the node refuses one. If `is_logged` is set, they are in one partition, and a
    /// failover keeps all of them or none. The caller holds their locks.
    pub fn all_or_nothing(
        &self,
        is_logged: bool,
        out: &mut ReplyBuffer,
        run: impl FnOnce(&mut ReplyBuffer) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        if saves_undo() {
            return run(out);
        }

        let lane = LaneId { number: u32::MAX, node: self.config.id, incarnation: self.config.incarnation };
        let id = RoundId { lane, seq: self.replication.local_rounds.fetch_add(1, Relaxed) };
        let logged_as = is_logged.then_some((id, None));
        let mut log = Some(Box::new(UndoLog { logged_as, is_best_effort: true, ..UndoLog::default() }));
        let start = out.checkpoint();
        let mut result = UndoLog::record(self.clients.memory(), &mut log, || run(out));

        if let Some(log) = log.as_mut().filter(|log| result.is_err() && !log.is_empty()) {
            let is_undone =
                !log.is_full && log.end(*self, &self.view(), Ending::Abort, |_| true, &mut out.commit_waits).is_ok();
            if !is_undone {
                result = Err(WireError::TryAgain { reason: "a write was refused: part of the request ran".into() });
            }
        }

        for (&number, records) in log.iter().flat_map(|log| &log.logged) {
            let is_same_term = records.term.is_none_or(|term| term == self.replication.serving(number));
            match is_same_term.then(|| self.replication.log_end(number, id, true)) {
                Some(Ok(wait)) => out.commit_waits.extend(wait),
                _ => {
                    self.replication.abandon(number, id);
                    out.rollback(start);
                    result = Err(WireError::NotConfirmed { reason: "the partition's primary changed".into() });
                }
            }
        }

        // No part of the reply is valid unless all of it is.
        out.hold_as_one(start);
        let waits = out.waits_since(start);
        let is_read = waits.iter().all(|wait| wait.is_read);
        for wait in waits {
            wait.is_read = is_read;
        }
        result
    }

    /// Ends a round that an earlier primary has left open. The partition serves no key meanwhile, so this takes one step.
    pub fn end_inherited_round(
        &self,
        view: &View,
        number: PartitionId,
        id: RoundId,
        ending: Ending,
    ) -> Result<(), WireError> {
        if ending == Ending::Abort {
            self.undo_logged(view, (number, id), &mut UndoProgress::default(), usize::MAX, &Stamps::new())?;
        }
        self.replication.log_end(number, id, false).map(drop)
    }

    /// Applies a round's undo records in a partition, up to `bytes_max` of them. Fails if any remain.
    fn undo_logged(
        &self,
        view: &View,
        (number, id): (PartitionId, RoundId),
        progress: &mut UndoProgress,
        bytes_max: usize,
        stamps: &Stamps,
    ) -> Result<(), WireError> {
        if let Some((wait, until)) = &progress.last_step
            && self.now() < *until
            && matches!(self.replication.commit_state(wait), CommitState::Waiting(_))
        {
            return Err(WireError::NotServing);
        }

        let mut bytes = 0;
        for effect in self.replication.logged_undo(number, id).iter().skip(progress.undone) {
            if bytes >= bytes_max {
                progress.last_step = self.replication.wait_for_log(number)?.zip(Some(self.now() + STEP_TIMEOUT));
                return Err(WireError::NotServing);
            }

            self.undo(view, effect, stamps, |_| true)?;
            progress.undone += 1;
            bytes += effect.len();
        }
        Ok(())
    }

    /// Applies one encoded undo effect. If other writes have taken the memory for the old value, an evictable key
    /// is lost.
    fn undo(
        &self,
        view: &View,
        bytes: &[u8],
        stamps: &Stamps,
        is_held: impl Fn(PartitionId) -> bool,
    ) -> Result<(), WireError> {
        let Some((tags, effect)) = effect::decode_tagged(bytes) else { return Ok(()) };
        let Some((database, slot, key)) = effect.place() else { return Ok(()) };
        let Some(number) = Slot::new(slot).map(|slot| view.partition_of(slot)) else { return Ok(()) };
        let unconfigured = self.replication.of(number).is_none().then(|| Partition::new(PartitionId(0).slots(1)));
        let Some(partition) = self.replication.of(number).or(unconfigured.as_ref()) else { return Ok(()) };

        // This lock keeps the partition's role from changing.
        let _order = partition.order.lock();
        if !is_held(number) {
            return Ok(());
        }
        if !self.replication.accepts_changes(number) {
            return Err(WireError::NotServing);
        }

        let engine = self.engine;
        let now_ms = self.unix_ms();
        // A write without a reservation can reuse the entry's place, so it often succeeds even on a full node.
        let overwrite = |value, class, expires_at_ms| {
            let mut guard = engine.lock(slot);
            guard.tag_as_received(database, key, tags);
            guard.classify(class);
            guard.set(database, key, value, expires_at_ms, view.namespace_of(database, key), now_ms).is_ok()
        };
        let is_done = match effect {
            Effect::Edit { ops, .. } => engine.lock(slot).revert(database, key, ops, now_ms).is_ok(),
            Effect::Set { value, class, expires_at_ms, .. } if database != dcache_engine::NOTES_DATABASE => {
                overwrite(ValueRef::String(value), class.unwrap_or_else(|| Class::guess(value)), expires_at_ms)
            }
            Effect::Block { block, expires_at_ms, .. } => {
                overwrite(ValueRef::Packed(block), Class::Data, expires_at_ms)
            }
            Effect::Truncate { length, class, .. } => {
                engine.lock(slot).truncate((database, key), length, class, now_ms).is_ok()
            }
            _ => false,
        };

        let mut applier = Applier::new(engine, view, now_ms, partition, view.me);
        if !is_done && applier.apply_within(dcache_engine::Overdraft::Large, (tags, effect)) != Stored::All {
            self.lost_keys.add(LossCause::NoMemory, 1);
        }

        if effect.ends_value()
            && let Some(stamp) = stamps.get(&engine.hash(database, key))
        {
            engine.lock(slot).restore_stamp(database, key, *stamp);
        }
        Ok(())
    }
}
