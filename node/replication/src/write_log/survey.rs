//! Finds the records of a finished log that count for each partition.
//!
//! A partition's records begin at its [`Link`], and end with the log or at a stop record. Two kinds in between are void:
//! those of mini-transactions that never ended, and those that a new primary did not have.

use super::record::{self, Record, StreamRecord};
use crate::Replicator;
use crate::effect::{self, Effect};
use dcache_cluster::replication::Position;
use dcache_protocol::{PartitionId, Slot, SlotRange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The place from which a log that is being written continues a saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    /// The offset up to which the state has all changes. It may have later ones too.
    pub from: u64,
    /// The state's position in the replication log.
    pub position: Position,
    /// Whether a replica may have evicted logged keys on its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lossy: bool,
    /// Whether the log's writer has taken the state over, instead of saving it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
}

/// The records of a finished log that continue a saved state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    /// The offset after which the records begin.
    pub from: u64,
    /// The offset at which the last one ends.
    pub to: u64,
    /// The offsets at which the earlier entries beyond a position became void.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cuts: Vec<(u64, Position)>,
}

/// The result of a survey for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Surveyed {
    /// The partition's records, or `None` if it has none.
    pub tail: Option<Tail>,
    /// The position after them. As in a file, the sequence number of a lossy replica is 0.
    pub position: Position,
}

/// A survey in progress.
#[derive(Debug)]
pub struct Survey {
    /// The stream of each partition that has a link.
    streams: Vec<Option<Stream>>,
    /// The mini-transactions that have not ended, each with the positions of its entries.
    open: BTreeMap<u64, Vec<(usize, Position)>>,
}

#[derive(Debug)]
struct Stream {
    link: Link,
    tail: Tail,
    position: Position,
    is_stopped: bool,
}

impl Tail {
    /// Returns whether the entry at `position` that ends at the offset `end` belongs to the tail.
    pub(super) fn contains(&self, end: u64, position: Position) -> bool {
        self.from < end && end <= self.to && !self.cuts.iter().any(|(cut, after)| *cut > end && position > *after)
    }
}

impl Survey {
    /// Starts a survey with the link of each partition, if it has one.
    pub fn new(links: impl Iterator<Item = Option<Link>>) -> Survey {
        let stream = |link: Link| {
            let tail = Tail { from: link.from, to: link.from, cuts: Vec::new() };
            Stream { link, tail, position: link.position, is_stopped: false }
        };

        Survey { streams: links.map(|link| link.map(stream)).collect(), open: BTreeMap::new() }
    }

    /// Returns the result for each partition that has a link, and the mini-transactions that never ended.
    pub fn finish(self) -> (BTreeMap<PartitionId, Surveyed>, BTreeSet<u64>) {
        let mut results = BTreeMap::new();

        for (partition, stream) in (0..).map(PartitionId).zip(self.streams) {
            let Some(Stream { link, tail, position, .. }) = stream else { continue };
            let position = if link.is_lossy { Position { seq: 0, ..position } } else { position };

            results.insert(partition, Surveyed { tail: (tail.to > tail.from).then_some(tail), position });
        }
        (results, self.open.into_keys().collect())
    }

    fn add(&mut self, end: u64, slots: SlotRange, record: StreamRecord<'_>) {
        let mut held = match record {
            StreamRecord::Entry { mini_transaction, .. } => mini_transaction.map(|id| self.open.entry(id).or_default()),
            _ => None,
        };

        for index in indexes_of(slots, self.streams.len()) {
            let Some(stream) = self.streams[index].as_mut().filter(|it| end > it.link.from && !it.is_stopped) else {
                continue;
            };

            match record {
                StreamRecord::Entry { position, .. } => {
                    stream.tail.to = end;
                    match &mut held {
                        Some(held) if position > stream.position => held.push((index, position)),
                        Some(_) => {}
                        None => stream.position = stream.position.max(position),
                    }
                }
                StreamRecord::Cut { after } => {
                    stream.tail.cuts.push((end, after));
                    stream.position = stream.position.min(after).max(stream.link.position);
                }
                StreamRecord::Stop => stream.is_stopped = true,
                StreamRecord::Start(_) | StreamRecord::Empty { .. } => {}
            }
        }
    }

    fn end_mini_transaction(&mut self, id: u64) {
        for (index, position) in self.open.remove(&id).unwrap_or_default() {
            if let Some(stream) = &mut self.streams[index] {
                stream.position = stream.position.max(position);
            }
        }
    }
}

impl Replicator<'_> {
    /// Adds the batch at the offset `start` to `survey`. Returns `false` if it has a record that this release does not
    /// know.
    pub fn survey_batch(&self, survey: &mut Survey, start: u64, batch: &[u8]) -> bool {
        for (end, record) in record::records(start, batch) {
            match record {
                Some(Record::Effect { mini_transaction, bytes }) => {
                    let Some((_, effect)) = effect::decode_tagged(bytes) else { return false };
                    let entry = StreamRecord::Entry { mini_transaction, position: Position::default(), bytes };
                    survey.add(end, slots_of(effect), entry);
                }
                Some(Record::Stream { slots, record }) => survey.add(end, slots, record),
                Some(Record::End { mini_transaction }) => survey.end_mini_transaction(mini_transaction),
                Some(Record::Clock { logical_time }) => self.engine.invalidations().raise(logical_time),
                None => return false,
            }
        }
        true
    }
}

/// Returns the slots that an effect changes.
pub(super) fn slots_of(effect: Effect<'_>) -> SlotRange {
    match effect.place().and_then(|(_, slot, _)| Slot::new(slot)) {
        Some(slot) => SlotRange { first: slot, last: slot },
        None => SlotRange { first: Slot::FIRST, last: Slot::LAST },
    }
}

/// Returns the numbers of those of `count` partitions that have any of `slots`. There are several after a split.
pub(super) fn indexes_of(slots: SlotRange, count: usize) -> RangeInclusive<usize> {
    let index = |slot| PartitionId::of(slot, count as u16).index();

    index(slots.first)..=index(slots.last)
}
