//! Reads the start records of release 0.3.0, by which a cluster member tied its files to its log.
//!
//! The manifest does that now. This module derives each partition's [`Link`] once, when the store is converted.

use super::Link;
use super::record::{self, Base, Record, Start, StreamRecord};
use super::survey::indexes_of;
use dcache_protocol::PartitionId;
use std::collections::BTreeSet;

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

/// The start records of a log.
#[derive(Debug)]
pub struct EarlierStarts {
    /// The records of each partition, each with the offset of its end.
    starts: Vec<Vec<(u64, Start)>>,
    /// The saves that wrote no file.
    empty: BTreeSet<u64>,
}

/// The saved state that a partition's records continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EarlierBase {
    /// The place from which they do so.
    pub link: Link,
    /// Whether the state is the partition's file. Otherwise it is empty.
    pub has_file: bool,
    /// The partition's generation.
    pub generation: u64,
    /// The invalidation time of the state.
    pub logical_time: u64,
}

impl EarlierStarts {
    /// Starts with no records, for a cluster that now has `partitions`.
    pub fn new(partitions: u16) -> EarlierStarts {
        EarlierStarts { starts: vec![Vec::new(); usize::from(partitions)], empty: BTreeSet::new() }
    }

    /// Adds the batch at the offset `start`.
    pub fn add(&mut self, start: u64, batch: &[u8]) {
        for (end, record) in record::records(start, batch) {
            match record {
                Some(Record::Stream { slots, record: StreamRecord::Start(start) }) => {
                    for index in indexes_of(slots, self.starts.len()) {
                        self.starts[index].push((end, start));
                    }
                }
                Some(Record::Stream { record: StreamRecord::Empty { save }, .. }) => _ = self.empty.insert(save),
                _ => {}
            }
        }
    }

    /// Returns the partition's newest base that is available, if any.
    pub fn base(&self, partition: PartitionId, file: FileOrigin) -> Option<EarlierBase> {
        let is_in_file = |start: &Start| match start.base {
            Base::Saved => file == FileOrigin::Saved(start.save),
            Base::Adopted => file == FileOrigin::Earlier,
        };
        let is_available = |(_, start): &&(u64, Start)| is_in_file(start) || self.empty.contains(&start.save);
        let &(from, start) = self.starts[partition.index()].iter().rfind(is_available)?;

        let is_adopted = start.base == Base::Adopted;
        Some(EarlierBase {
            link: Link { from, position: start.position, is_lossy: start.is_lossy, is_adopted },
            has_file: !self.empty.contains(&start.save),
            generation: start.generation,
            logical_time: start.logical_time,
        })
    }
}
