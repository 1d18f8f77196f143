//! Extracts each partition's stream from the write log that a cluster member has left behind.
//!
//! The log is read twice. [`StreamSurvey`] finds the start records, and the entries that do not count: those of
//! mini-transactions that never ended, and those that a new primary did not have. A [`Tail`] then collects the entries
//! that follow one base, as chunks to append to that base's file.

use super::continues_files;
use super::record::{self, Base, Record, Start, StreamRecord};
use crate::commit::message::put_bytes;
use crate::effect::Effect;
use crate::{Replicator, effect, round_records};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, PartitionId, SlotRange};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// The result of the first pass over the log.
#[derive(Debug)]
pub struct StreamSurvey {
    open_mini_transactions: BTreeSet<u64>,
    /// The history of each partition, by the numbers after the latest split.
    histories: Vec<History>,
}

/// The records that delimit one partition's streams, each with its offset.
#[derive(Clone, Debug, Default)]
struct History {
    starts: Vec<(u64, Start)>,
    /// The saves that wrote no file.
    empty: BTreeSet<u64>,
    stops: Vec<u64>,
    cuts: Vec<(u64, Position)>,
    /// The offset of the last entry.
    last_entry: u64,
    /// The total size of the entries.
    entry_bytes: u64,
}

/// The relation of a partition's file to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    /// The partition has no file.
    Missing,
    /// The log's writer created the file in the save with this ID.
    Saved(u64),
    /// The file is older than the log.
    Earlier,
}

/// The records that follow one partition's newest base.
#[derive(Debug)]
pub struct Tail {
    start: Start,
    /// Whether the base is the partition's file. Otherwise it is empty.
    pub has_file: bool,
    /// Whether the stream was stopped, so that a later base may have replaced this one.
    pub is_stopped: bool,
    /// An upper bound for the total size of the entries.
    pub bytes_max: u64,
    slots: RangeInclusive<u16>,
    offsets: Range<u64>,
    cuts: Vec<(u64, Position)>,
    position: Position,
    effects: Vec<u8>,
    records: Vec<u8>,
}

impl StreamSurvey {
    /// Starts a survey for a cluster that now has `partitions`.
    pub fn new(partitions: u16) -> StreamSurvey {
        StreamSurvey {
            open_mini_transactions: BTreeSet::new(),
            histories: vec![History::default(); usize::from(partitions)],
        }
    }

    /// Returns the partition's newest stream whose base is available, if any.
    pub fn tail(&self, number: PartitionId, file: FileOrigin) -> Option<Tail> {
        let history = &self.histories[number.index()];
        let is_in_file = |start: &Start| match start.base {
            Base::Saved => file == FileOrigin::Saved(start.save),
            Base::Adopted => file == FileOrigin::Earlier,
        };
        let is_available = |(_, start): &&(u64, Start)| is_in_file(start) || history.empty.contains(&start.save);
        let &(first, start) = history.starts.iter().rfind(is_available)?;

        let stop = history.stops.iter().copied().find(|stop| *stop > first);
        let offsets = first..stop.unwrap_or(u64::MAX).min(history.last_entry + 1);
        let cuts = history.cuts.iter().filter(|(offset, _)| (first..stop.unwrap_or(u64::MAX)).contains(offset));
        let SlotRange { first, last } = number.slots(self.histories.len() as u16);

        Some(Tail {
            start,
            has_file: !history.empty.contains(&start.save),
            is_stopped: stop.is_some(),
            bytes_max: history.entry_bytes,
            slots: first.number()..=last.number(),
            offsets,
            cuts: cuts.copied().collect(),
            position: start.position,
            effects: Vec::new(),
            records: Vec::new(),
        })
    }

    /// Passes the entries of the batch at the offset `start` to those of the `tails` to which they belong. The log's
    /// checkpoint has the epoch `checkpoint`.
    pub fn collect(
        &self,
        metadata: &Metadata,
        checkpoint: Epoch,
        start: u64,
        batch: &[u8],
        tails: &mut BTreeMap<PartitionId, Tail>,
    ) {
        let continues = |effect: Effect<'_>| continues_files(metadata, checkpoint, effect);
        let mut rest = batch;

        while let Some(record) = record::take(&mut rest) {
            let Record::Stream { slots, record: StreamRecord::Entry { mini_transaction, position, bytes } } = record
            else {
                continue;
            };
            if mini_transaction.is_some_and(|mini_transaction| self.open_mini_transactions.contains(&mini_transaction))
            {
                continue;
            }

            let offset = start + (batch.len() - rest.len()) as u64;
            for (_, tail) in tails.range_mut(self.partitions_in(slots)) {
                tail.add(offset, position, bytes, continues);
            }
        }
    }

    /// Returns the partitions into which the one with `slots` has been split, or else that one.
    fn partitions_in(&self, slots: SlotRange) -> RangeInclusive<PartitionId> {
        let count = self.histories.len() as u16;
        PartitionId::of(slots.first, count)..=PartitionId::of(slots.last, count)
    }

    fn note(&mut self, offset: u64, slots: SlotRange, record: StreamRecord<'_>) {
        if let StreamRecord::Entry { mini_transaction, .. } = record {
            self.open_mini_transactions.extend(mini_transaction);
        }

        let numbers = self.partitions_in(slots);
        for history in &mut self.histories[numbers.start().index()..=numbers.end().index()] {
            match record {
                StreamRecord::Entry { bytes, .. } => {
                    history.last_entry = offset;
                    history.entry_bytes += (size_of::<u32>() + bytes.len()) as u64;
                }
                StreamRecord::Cut { after } => history.cuts.push((offset, after)),
                StreamRecord::Start(start) => history.starts.push((offset, start)),
                StreamRecord::Empty { save } => _ = history.empty.insert(save),
                StreamRecord::Stop => history.stops.push(offset),
            }
        }
    }
}

impl Tail {
    /// Returns whether the base is a file that the log's writer has recovered, instead of one that it has saved.
    pub fn is_adopted(&self) -> bool {
        self.start.base == Base::Adopted
    }

    /// Returns the partition's generation at the base.
    pub fn generation(&self) -> u64 {
        self.start.generation
    }

    /// Returns the invalidation time of the base.
    pub fn logical_time(&self) -> u64 {
        self.start.logical_time
    }

    /// Returns whether the log may have entries for this tail.
    pub fn has_entries(&self) -> bool {
        !self.offsets.is_empty()
    }

    /// Returns the position of the last entry so far. As in a file, the sequence number of a lossy replica is 0.
    pub fn position(&self) -> Position {
        if self.start.is_lossy { Position { seq: 0, ..self.position } } else { self.position }
    }

    /// Returns the size of the entries that have been collected and not taken.
    pub fn collected_bytes(&self) -> usize {
        self.effects.len() + self.records.len()
    }

    /// Takes the collected entries, as one chunk.
    pub fn take_chunk(&mut self) -> Vec<u8> {
        let mut chunk = std::mem::take(&mut self.effects);
        chunk.append(&mut self.records);
        chunk
    }

    fn add(&mut self, offset: u64, position: Position, bytes: &[u8], continues: impl Fn(Effect<'_>) -> bool) {
        let is_cut = |(cut, after): &(u64, Position)| *cut > offset && position > *after;
        if !self.offsets.contains(&offset) || self.cuts.iter().any(is_cut) {
            return;
        }

        // Partitions without replicas have no positions.
        self.position = self.position.max(position);

        let is_record = round_records::is_record(bytes);
        let effect = if is_record { round_records::undo_effect(bytes) } else { Some(bytes) };
        let is_own = |effect: Effect<'_>| effect.place().is_none_or(|(_, slot, _)| self.slots.contains(&slot));
        if effect.and_then(effect::decode_tagged).is_none_or(|(_, effect)| is_own(effect) && continues(effect)) {
            put_bytes(bytes, if is_record { &mut self.records } else { &mut self.effects });
        }
    }
}

impl Replicator<'_> {
    /// Adds the batch at the offset `start` to `survey`. Returns `false` if it has a record that this release does not
    /// know.
    pub fn survey_streams(&self, survey: &mut StreamSurvey, start: u64, batch: &[u8]) -> bool {
        let mut rest = batch;

        while !rest.is_empty() {
            match record::take(&mut rest) {
                Some(Record::Stream { slots, record }) => {
                    survey.note(start + (batch.len() - rest.len()) as u64, slots, record);
                }
                Some(Record::End { mini_transaction }) => _ = survey.open_mini_transactions.remove(&mini_transaction),
                Some(Record::Clock { logical_time }) => self.engine.invalidations().raise(logical_time),
                Some(Record::Effect { .. }) | None => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests;
