//! `store/last.json`: the shutdown record.
//!
//! Unchanged partitions are not rewritten at shutdown. Instead, this file lists the partitions that were empty or
//! matched their files, which makes those files complete.

use dcache_protocol::{Incarnation, PartitionId};
use serde::{Deserialize, Serialize};

/// The name of the file in `store/`.
pub const LAST_FILE: &str = "last.json";

/// The partitions that a process did not need to write at shutdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Last {
    /// The process that wrote the record.
    pub written_by: Incarnation,
    /// Time of the write, in milliseconds since the Unix epoch.
    pub written_unix_ms: u64,
    /// The partitions that were empty or matched their files.
    pub partitions: Vec<LastPartition>,
    /// The records of earlier processes, for the partitions that no process has held since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Last>,
}

/// The state at shutdown of a partition that was empty or matched its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastPartition {
    /// The partition's ID.
    pub partition: PartitionId,
    /// The partition's generation.
    pub generation: u64,
    /// Term of the partition's last log entry.
    pub term: u64,
    /// Sequence number of the partition's last log entry.
    pub seq: u64,
    /// Whether the partition was empty, in which case it has no file.
    pub is_empty: bool,
}

impl Last {
    /// Iterates over the partitions of this and the earlier records, each with the record that lists it.
    pub fn entries(&self) -> impl Iterator<Item = (&Last, &LastPartition)> {
        let records = self.earlier.iter().chain([self]);
        records.flat_map(|last| last.partitions.iter().map(move |partition| (last, partition)))
    }

    /// Gives each of `after` partitions the entry of its parent among `before`.
    pub fn split(&mut self, before: u16, after: u16) {
        for parent in std::mem::take(&mut self.partitions) {
            let children = parent.partition.children(before, after);
            self.partitions.extend(children.map(|partition| LastPartition { partition, ..parent }));
        }

        for earlier in &mut self.earlier {
            earlier.split(before, after);
        }
    }

    /// Returns the value of `earlier` for the next record, which covers the partitions for which `is_held` is true.
    pub fn into_earlier(mut self, is_held: impl Fn(PartitionId) -> bool) -> Vec<Last> {
        let mut all = std::mem::take(&mut self.earlier);
        all.push(self);

        for last in &mut all {
            last.partitions.retain(|entry| !is_held(entry.partition));
        }
        all.retain(|last| !last.partitions.is_empty());
        all
    }
}
