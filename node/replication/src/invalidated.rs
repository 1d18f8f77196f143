//! The effects of invalidations on replicas and partition files.
//!
//! A key is invalidated by deleting it on its primary. The primary then waits until its replicas have the deletion, so
//! that a failover cannot undo it. Until a replica has applied the deletion, it serves no reads of that partition, and
//! dates its files before the key's record.
//!
//! The record drops the key from a file with an earlier date, even if the key has been written again. It is therefore
//! applied only to a file that may lack the deletion: not to a complete file, and not to a replica's file, which is
//! brought up to date by the primary.

use super::apply::Applier;
use super::commit_wait::CommitWait;
use super::effect::Effect;
use super::{PRIMARY, PartitionState, REPLICA, Replication, Replicator};
use dcache_cluster::failover::Member;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{InvalidationTarget, SavedEntry, Tags};
use dcache_protocol::error::WireError;
use dcache_protocol::{PartitionId, Slot};
use dcache_state::view::View;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

/// The sequence number of a deletion that a replica may not have received, because it is not in sync.
const UNKNOWN_SEQ: u64 = u64::MAX;

/// The event for which the primaries of the keys in a [`PeerCommand::Invalidate`] request wait before they confirm it.
///
/// [`PeerCommand::Invalidate`]: dcache_protocol::peer::PeerCommand::Invalidate
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionWait {
    /// Their replicas have the deletions.
    Replicated,
    /// Their write log is synced too. Only sent for logged keys, which older releases cannot have.
    Synced,
}

impl DeletionWait {
    /// Returns the argument that stands for this wait.
    pub fn word(self) -> &'static [u8] {
        match self {
            DeletionWait::Replicated => b"w",
            DeletionWait::Synced => b"W",
        }
    }

    /// Parses the result of [`DeletionWait::word`].
    pub fn from_word(word: &[u8]) -> Option<DeletionWait> {
        [DeletionWait::Replicated, DeletionWait::Synced].into_iter().find(|wait| wait.word() == word)
    }
}

/// A key record whose deletion a replica may not have applied yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct AwaitedDeletion {
    /// The deletion is at or before this position in the log.
    seq: u64,
    logical_time: u64,
}

impl PartitionState {
    /// Notes that the store was loaded from a file with the invalidation time `saved_at`, without applying key records.
    pub(super) fn await_deletions_after(&mut self, saved_at: u64) {
        self.deletions.push(AwaitedDeletion { seq: UNKNOWN_SEQ, logical_time: saved_at + 1 });
    }

    /// Forgets the deletions that have been applied. Returns the end of the log if this node is in sync.
    pub(super) fn review_deletions(&mut self, me: Member) -> Option<u64> {
        let replica = self.replica.as_ref();
        let replica = replica.filter(|replica| replica.has_data() && replica.configuration().in_sync.contains(&me))?;

        let applied = replica.applied().seq;
        let last = replica.last().seq;
        self.deletions.retain_mut(|deletion| {
            deletion.seq = deletion.seq.min(last);
            deletion.seq > applied && !replica.is_primary()
        });

        Some(last)
    }
}

fn slot_of(target: &InvalidationTarget) -> Option<Slot> {
    let InvalidationTarget::Key(hash) = target else { return None };
    Slot::new(hash.slot())
}

impl Replicator<'_> {
    /// Returns the invalidation time for a file of the partition that is about to be started. The file will contain no
    /// entry that a record up to that time invalidates.
    pub fn file_invalidation_time(&self, number: PartitionId) -> u64 {
        self.lease.check(self.engine, self.now());
        let settled = self.engine.invalidations().settled_clock();
        let partition = self.replication.of(number).filter(|partition| partition.role.load(Acquire) == REPLICA);
        let Some(mut state) = partition.map(|partition| partition.state.lock()) else { return settled };
        state.review_deletions(self.config.member());
        state.deletions.iter().map(|deletion| deletion.logical_time.saturating_sub(1)).fold(settled, u64::min)
    }

    /// Returns `true` if a file with the invalidation time `saved_at` must be replaced, because records that apply to
    /// it are about to be discarded.
    pub fn is_file_expiring(&self, number: PartitionId, saved_at: u64) -> bool {
        let oldest = self.engine.invalidations().oldest_safe_file();
        saved_at < oldest && oldest <= self.file_invalidation_time(number)
    }
}

impl Replication {
    /// Returns the log entries whose commit proves that the replicas have this node's deletions of the keys in
    /// `targets`, and a wait for the sync of the write log if `wanted`. Key records do not apply to a log.
    pub fn await_deletions(
        &self,
        view: &View,
        targets: &[InvalidationTarget],
        wanted: DeletionWait,
    ) -> Result<Vec<CommitWait>, WireError> {
        let numbers: BTreeSet<PartitionId> =
            targets.iter().filter_map(slot_of).map(|slot| view.partition_of(slot)).collect();
        let is_primary =
            |number: &PartitionId| self.of(*number).is_some_and(|partition| partition.role.load(Acquire) == PRIMARY);
        let wait = |partition: PartitionId| {
            let term = Some(self.serving(partition)).filter(|term| *term != 0)?;
            let seq = self.confirm(partition, term)?;
            Some(CommitWait { partition, term, seq, start: 0, end: 0, is_read: false, hangs_up: false })
        };
        if is_broken(Rule::DeletionsAreReplicated) {
            return Ok(Vec::new());
        }

        let waits: Option<Vec<CommitWait>> = numbers.into_iter().filter(is_primary).map(wait).collect();
        let mut waits = waits.filter(|_| self.is_numbered_as(view)).ok_or(WireError::NotServing)?;

        let has_own_key = targets.iter().filter_map(slot_of).any(|slot| view.is_mine(slot));
        if has_own_key && wanted == DeletionWait::Synced {
            waits.extend(self.write_log.wait_for_sync());
        }
        Ok(waits)
    }

    /// Notes a record that is about to be stored, if it is for a key that this node may hold as a replica.
    pub(crate) fn note_key_record(&self, me: Member, view: &View, target: &InvalidationTarget, logical_time: u64) {
        let slot = slot_of(target).filter(|slot| view.is_replicated_slot(*slot));
        let Some((_, partition)) = slot.and_then(|slot| self.of_slot(slot.number())) else { return };
        partition
            .stale_until
            .fetch_max(u64::try_from((self.clock.monotonic)().as_micros()).unwrap_or(u64::MAX), Relaxed);
        let mut state = partition.state.lock();
        let seq = state.review_deletions(me).unwrap_or(UNKNOWN_SEQ);
        match state.deletions.last_mut().filter(|last| last.seq == seq) {
            Some(last) => last.logical_time = last.logical_time.min(logical_time),
            None => state.deletions.push(AwaitedDeletion { seq, logical_time }),
        }
    }

    /// Makes every replica on this node sync again, because it may have dropped entries that are valid on its primary.
    pub(crate) fn resync_replicas(&self) {
        for partition in self.partitions.get().into_iter().flat_map(|all| &all.list) {
            let mut state = partition.state.lock();
            if state.is_split {
                drop(state);
                return self.resync_replicas();
            }

            if let Some(replica) = state.replica.as_mut().filter(|replica| replica.has_data() && !replica.is_primary())
            {
                match self.has_protected.load(Relaxed) {
                    true => replica.note_incomplete(),
                    false => replica.note_lossy(),
                }
                partition.fresh_at.store(0, Relaxed);
                partition.raise(&partition.is_busy);
            }
        }
    }
}

/// The outcome of applying an effect from a partition file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loaded {
    /// The effect was applied, or its entry was dropped because it has been invalidated.
    Done,
    /// The change that was read from the file did not fit in memory.
    NoMemory,
    /// The entry was dropped because its validity cannot be verified.
    Unverified,
}

impl Applier<'_> {
    /// Applies an effect from a file that was started at the invalidation time `saved_at`. Key records apply only if
    /// `may_lack_deletions` is set. `may_be_retagged` returns whether a later effect may change the key's tags.
    pub(super) fn apply_saved(
        &mut self,
        (tags, effect): (Tags<'_>, Effect<'_>),
        saved_at: u64,
        may_lack_deletions: bool,
        may_be_retagged: impl FnOnce() -> bool,
    ) -> Loaded {
        let is_value =
            matches!(effect, Effect::Set { .. } | Effect::Block { .. } | Effect::Elements { .. } | Effect::Part { .. });
        let place = effect.place().filter(|(_, slot, _)| self.partition.slots().contains(slot));
        let Some((database, slot, key)) = place.filter(|_| is_value && self.engine.invalidations().are_used()) else {
            return if self.apply((tags, effect)) { Loaded::Done } else { Loaded::NoMemory };
        };
        let may_lack_deletions = may_lack_deletions && !is_broken(Rule::KeyRecordsApplyToFiles);
        let checked = self.engine.lock(slot).check_saved(database, key, tags, saved_at, may_lack_deletions);

        let kept_tags = match &checked {
            SavedEntry::Valid(tags) => Some(tags),
            SavedEntry::TagInvalidated(tags) => may_be_retagged().then_some(tags),
            SavedEntry::Invalidated | SavedEntry::Unverified => None,
        };
        if let Some(tags) = kept_tags {
            return if self.apply((Tags::of_entry(tags), effect)) { Loaded::Done } else { Loaded::NoMemory };
        }

        // Also remove any older value that was loaded earlier from the same file.
        self.apply((Tags::NONE, Effect::Remove { database, slot, key }));
        if checked == SavedEntry::Unverified { Loaded::Unverified } else { Loaded::Done }
    }
}
