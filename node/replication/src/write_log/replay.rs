//! Applies the tails of one log to the partitions that have been loaded from their files.
//!
//! The records are applied in the order of the log, so memory never holds more than it did when they were written.

use super::Tail;
use super::record::{self, Record, StreamRecord};
use super::survey::{indexes_of, slots_of};
use crate::commit::message::put_bytes;
use crate::disk_recovery::{Loader, SavedAs};
use crate::effect::{self, Effect};
use crate::saving::Omissions;
use crate::{Replicator, round_records};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::Position;
use dcache_engine::Tags;
use dcache_protocol::namespace::PINNED;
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

/// The selection of one log's records.
#[derive(Debug)]
pub struct Replay<'a> {
    /// For each partition, the records to apply, if any.
    pub wanted: Vec<Option<Wanted<'a>>>,
    /// The mini-transactions that never ended.
    pub open: &'a BTreeSet<u64>,
    /// The epoch of the log's checkpoint, or `None` if the log is only the window of a save.
    pub checkpoint: Option<Epoch>,
}

/// The records of one partition.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// Their place in the log.
    pub tail: &'a Tail,
    /// The databases that were flushed after the end of the log.
    pub flushed: &'a BTreeSet<u16>,
}

/// A record that is due for one partition.
#[derive(Clone, Copy)]
pub(super) struct Due<'a> {
    pub partition: PartitionId,
    /// An encoded effect, or the record of a round.
    bytes: &'a [u8],
    /// The effect, or the undo in the record of a round.
    pub effect: Option<(Tags<'a>, Effect<'a>)>,
    /// The invalidation time at which a standalone node logged the effect. A member's entries carry their own.
    logical_time: Option<u64>,
}

impl Renewals {
    /// Returns whether the key with this hash may be renewed.
    pub fn contains(&self, hash: u64) -> bool {
        self.0.contains(&hash)
    }
}

impl Replay<'_> {
    /// Calls `visit` with each wanted record of the batch at the offset `start`.
    pub(super) fn select<'b>(&self, metadata: &Metadata, start: u64, batch: &'b [u8], mut visit: impl FnMut(Due<'b>)) {
        let mut clock = 0;

        for (end, record) in record::records(start, batch) {
            let (slots, mini_transaction, position, bytes) = match record {
                Some(Record::Effect { mini_transaction, bytes }) => {
                    (None, mini_transaction, Position::default(), bytes)
                }
                Some(Record::Stream { slots, record: StreamRecord::Entry { mini_transaction, position, bytes } }) => {
                    (Some(slots), mini_transaction, position, bytes)
                }
                Some(Record::Clock { logical_time }) => {
                    clock = logical_time;
                    continue;
                }
                _ => continue,
            };
            if mini_transaction.is_some_and(|id| self.open.contains(&id)) {
                continue;
            }

            let encoded = if round_records::is_record(bytes) { round_records::undo_effect(bytes) } else { Some(bytes) };
            let effect = encoded.and_then(effect::decode_tagged);
            let place = effect.and_then(|(_, effect)| effect.place());
            if place.is_some_and(|(database, _, key)| !self.continues_files(metadata, database, key)) {
                continue;
            }

            let logical_time = slots.is_none().then_some(clock);
            let own_slots = effect.filter(|_| place.is_some() || slots.is_none()).map(|(_, effect)| slots_of(effect));
            let Some(slots) = own_slots.or(slots) else { continue };

            for index in indexes_of(slots, self.wanted.len()) {
                let Some(Wanted { tail, flushed }) = self.wanted[index] else { continue };

                if tail.contains(end, position) && place.is_none_or(|(database, ..)| !flushed.contains(&database)) {
                    visit(Due { partition: PartitionId(index as u16), bytes, effect, logical_time });
                }
            }
        }
    }

    /// Returns whether a key was logged at the checkpoint. Otherwise its records may edit a value that no file has.
    fn continues_files(&self, metadata: &Metadata, database: u16, key: &[u8]) -> bool {
        self.checkpoint.is_none_or(|epoch| metadata.log_history.continues(epoch, database & !PINNED, key))
    }
}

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

    /// Adds the keys that the batch at the offset `start` renews.
    pub fn survey_renewals(&self, renewals: &mut Renewals, replay: &Replay<'_>, start: u64, batch: &[u8]) {
        replay.select(&self.view().metadata, start, batch, |due| {
            if let Some((_, effect)) = due.effect {
                self.note_renewal(renewals, effect);
            }
        });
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

    /// Applies the batch at the offset `start` to partitions that are being recovered. `loads` has, for each of them,
    /// the facts about its saved state and the keys that have been left out so far.
    pub fn replay_batch(
        &self,
        replay: &Replay<'_>,
        start: u64,
        batch: &[u8],
        loads: &mut [Option<(SavedAs<'_>, Omissions)>],
    ) {
        let mut pending = Vec::with_capacity(PREFETCHED);

        replay.select(&self.view().metadata, start, batch, |due| {
            pending.push(due);
            if pending.len() == PREFETCHED {
                self.apply_due(&mut pending, loads);
            }
        });
        self.apply_due(&mut pending, loads);
    }

    fn apply_due(&self, pending: &mut Vec<Due<'_>>, loads: &mut [Option<(SavedAs<'_>, Omissions)>]) {
        let places = pending.iter().filter_map(|due| due.effect?.1.place());
        let keys: Vec<_> = places.map(|(database, slot, key)| (slot, self.engine.hash(database, key))).collect();
        self.engine.prefetch(&keys);

        let view = self.view();
        let now_ms = self.unix_ms();

        for due in pending.drain(..) {
            let Some((saved_as, omissions)) = &mut loads[due.partition.index()] else { continue };
            let Some(partition) = self.replication.of(due.partition).filter(|_| *omissions != Omissions::NoMemory)
            else {
                continue;
            };

            let saved_as = SavedAs { logical_time: due.logical_time.unwrap_or(saved_as.logical_time), ..*saved_as };
            let Some(mut loader) = Loader::new(*self, &view, now_ms, partition, saved_as) else { continue };

            if round_records::is_record(due.bytes) {
                loader.load_record(due.bytes);
            } else if let Some(effect) = due.effect {
                *omissions = (*omissions).max(loader.load(effect));
            }
        }
    }

    /// Like [`Replicator::replay_batch`], for replicas that return after a restart. `logical_times` has the invalidation
    /// time of each one's file. It is cleared if the loaded keys are of no use.
    pub fn return_batch(&self, replay: &Replay<'_>, start: u64, batch: &[u8], logical_times: &mut [Option<u64>]) {
        let mut chunk = Vec::new();

        replay.select(&self.view().metadata, start, batch, |due| {
            chunk.clear();
            put_bytes(due.bytes, &mut chunk);

            logical_times[due.partition.index()]
                .take_if(|time| !self.load_persisted_chunk(due.partition, *time, &chunk));
        });
    }
}
