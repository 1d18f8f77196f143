//! Applies the write log to the partitions that have been loaded from their files.
//!
//! The log is read twice. The [`Survey`] finds the mini-transactions that never ended, and the keys that are
//! renewed. The [`Replay`] then applies each effect that is newer than its partition's file.

use super::continues_files;
use super::record::{self, Record};
use crate::disk_recovery::{Loader, SavedAs};
use crate::effect::{self, Effect};
use crate::saving::Omissions;
use crate::{Replicator, round_records};
use dcache_engine::Tags;
use dcache_protocol::{Epoch, PartitionId};
use std::collections::BTreeSet;

/// Number of effects whose keys are prefetched together.
const PREFETCHED: usize = 32;

/// The hashes of the keys whose TTL a later effect extends or removes, or whose tags it changes.
///
/// Any other value that has expired or has an invalidated tag is not worth loading. It would take memory until its
/// partition is served.
#[derive(Debug, Default)]
pub struct Renewals(BTreeSet<u64>);

impl Renewals {
    /// Returns whether the key with this hash may be renewed.
    pub fn contains(&self, hash: u64) -> bool {
        self.0.contains(&hash)
    }
}

/// The result of the first pass over the log.
#[derive(Debug, Default)]
pub struct Survey {
    open_mini_transactions: BTreeSet<u64>,
    /// The keys that the log renews.
    pub renewals: Renewals,
}

/// The inputs of the second pass over the log.
#[derive(Clone, Copy, Debug)]
pub struct Replay<'a> {
    /// The result of the first pass.
    pub survey: &'a Survey,
    /// For each partition, the log offset up to which its file has all changes.
    pub offsets: &'a [u64],
    /// The epoch of the log's checkpoint, or `None` if the log is only the window of a save.
    pub checkpoint: Option<Epoch>,
    /// Whether the log has every acknowledged write of the logged namespaces.
    pub is_complete: bool,
}

/// An effect that is due, with the invalidation time at which it was recorded.
type Due<'a> = ((Tags<'a>, Effect<'a>), u64);

impl Replicator<'_> {
    /// Adds the keys that a chunk of a partition file renews.
    pub fn survey_chunk(&self, renewals: &mut Renewals, chunk: &[u8]) {
        for (_, effect) in effect::decode_with_undo(chunk) {
            self.note_renewal(renewals, effect);
        }

        let undo = round_records::records_in(chunk).filter_map(round_records::undo_effect);
        for (_, effect) in undo.filter_map(effect::decode_tagged) {
            self.note_renewal(renewals, effect);
        }
    }

    /// Adds a batch of the log to `survey`. Returns `false` if it has a record that this release does not know.
    pub fn survey_batch(&self, survey: &mut Survey, mut batch: &[u8]) -> bool {
        while !batch.is_empty() {
            match record::take(&mut batch) {
                Some(Record::Effect { mini_transaction, effect: (_, effect) }) => {
                    survey.open_mini_transactions.extend(mini_transaction);
                    self.note_renewal(&mut survey.renewals, effect);
                }
                Some(Record::End { mini_transaction }) => _ = survey.open_mini_transactions.remove(&mini_transaction),
                Some(Record::Clock { logical_time }) => self.engine.invalidations().raise(logical_time),
                Some(Record::Stream { .. }) | None => return false,
            }
        }
        true
    }

    fn note_renewal(&self, renewals: &mut Renewals, effect: Effect<'_>) {
        let (database, key) = match effect {
            Effect::Expiry { database, key, expires_at_ms, .. }
                if !self.has_expired(&self.view(), (database, key), expires_at_ms, self.unix_ms()) =>
            {
                (database, key)
            }
            Effect::Tags { database, key, .. } => (database, key),
            _ => return,
        };

        renewals.0.insert(self.engine.hash(database, key));
    }

    /// Applies the batch of the log that starts at the offset `start`. All partitions must be loading.
    pub fn replay_batch(&self, replay: Replay<'_>, start: u64, batch: &[u8]) -> Omissions {
        let mut rest = batch;
        let mut logical_time = 0;
        let mut due = Vec::with_capacity(PREFETCHED);
        let mut omissions = Omissions::None;

        let view = self.view();
        let continues =
            |effect: Effect<'_>| replay.checkpoint.is_none_or(|at| continues_files(&view.metadata, at, effect));

        while let Some(record) = record::take(&mut rest) {
            let end = start + (batch.len() - rest.len()) as u64;

            match record {
                Record::Clock { logical_time: now } => logical_time = now,
                Record::End { .. } | Record::Stream { .. } => {}
                Record::Effect { mini_transaction: Some(mini_transaction), .. }
                    if replay.survey.open_mini_transactions.contains(&mini_transaction) => {}
                Record::Effect { effect: (_, Effect::Clear { database }), .. } => {
                    omissions = omissions.max(self.apply_due(replay, &mut due));
                    self.clear_loaded(database, |number| replay.offsets[number.index()] < end);
                }
                Record::Effect { effect, .. } => {
                    let partition = effect.1.place().and_then(|(_, slot, _)| self.replication.of_slot(slot));
                    if partition.is_some_and(|(number, _)| replay.offsets[number.index()] < end) && continues(effect.1)
                    {
                        due.push((effect, logical_time));
                    }
                }
            }

            if due.len() == PREFETCHED {
                omissions = omissions.max(self.apply_due(replay, &mut due));
            }
        }

        omissions.max(self.apply_due(replay, &mut due))
    }

    fn apply_due(&self, replay: Replay<'_>, due: &mut Vec<Due<'_>>) -> Omissions {
        let places = due.iter().filter_map(|((_, effect), _)| effect.place());
        let keys: Vec<_> = places.map(|(database, slot, key)| (slot, self.engine.hash(database, key))).collect();
        self.engine.prefetch(&keys);

        let view = self.view();
        let now_ms = self.unix_ms();
        let is_renewed = |hash| replay.survey.renewals.contains(hash);
        let mut omissions = Omissions::None;

        for ((effect, logical_time), (slot, _)) in due.drain(..).zip(keys) {
            let Some((_, partition)) = self.replication.of_slot(slot) else { continue };
            let saved_as = SavedAs {
                logical_time,
                is_complete: false,
                complete_log: replay.checkpoint.filter(|_| replay.is_complete),
                is_of_earlier_release: false,
                unlogged: &[],
                is_renewed: &is_renewed,
            };

            if let Some(mut loader) = Loader::new(*self, &view, now_ms, partition, saved_as) {
                omissions = omissions.max(loader.load(effect));
            }
        }
        omissions
    }

    /// Removes the keys of `database`, or all keys, from the loading partitions for which `is_cleared` is true.
    pub fn clear_loaded(&self, database: Option<u16>, is_cleared: impl Fn(PartitionId) -> bool) {
        let Some(table) = self.replication.table() else { return };

        for (number, partition) in (0..).map(PartitionId).zip(&table.list) {
            if is_cleared(number) && self.has_entries(number) {
                self.engine.clear_slots_of(database, partition.slots());
            }
        }
    }
}
