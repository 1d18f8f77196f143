//! Records `FLUSHDB` in the names of partition files, so that the saved keys of other databases survive a crash.
//!
//! ```text
//! 00012.part ─ FLUSHDB in database 3 ─► 00012.flushed-3.part ─ the next save ─► 00012.part
//! ```
//!
//! Loading skips the databases in the name. A rename is atomic, needs neither free space nor the encryption key, and
//! cannot be lost separately from its file. Releases that do not know these names ignore the files, so a downgrade
//! brings no flushed key back either.

use super::dir::split::split_map;
use dcache_protocol::PartitionId;
use dcache_replication::effect::filter_chunk;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The databases that were flushed after a file was started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlushedDatabases(BTreeSet<u16>);

impl FlushedDatabases {
    /// Parses the name of a partition file. Returns `None` for any other name.
    pub fn parse(file_name: &str) -> Option<(PartitionId, FlushedDatabases)> {
        let stem = file_name.strip_suffix(".part")?;
        let (number, list) = stem.split_once(".flushed-").unwrap_or((stem, ""));
        let databases: Result<_, _> = list.split_terminator('-').map(str::parse).collect();

        Some((PartitionId(number.parse().ok()?), FlushedDatabases(databases.ok()?)))
    }

    /// Returns the name of the file of `partition`.
    pub fn file_name(&self, partition: PartitionId) -> String {
        if self.is_empty() {
            return format!("{:05}.part", partition.0);
        }

        let numbers: Vec<String> = self.0.iter().map(u16::to_string).collect();
        format!("{:05}.flushed-{}.part", partition.0, numbers.join("-"))
    }

    /// Returns `true` if the whole file is valid.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns a frame without the keys of these databases. No replica resumes from such a file, so open rounds are undone.
    pub fn filter<'f>(&self, frame: &'f [u8]) -> Cow<'f, [u8]> {
        if self.is_empty() {
            return frame.into();
        }

        filter_chunk(frame, |database, _| !self.0.contains(&database)).into()
    }
}

/// The flushes of every partition that has had a file or a draft. Does no I/O.
#[derive(Debug, Default)]
pub struct Flushes {
    partitions: BTreeMap<PartitionId, PartitionFlushes>,
    /// The partitions whose files must be renamed.
    misnamed: BTreeSet<PartitionId>,
}

#[derive(Clone, Debug, Default)]
struct PartitionFlushes {
    since_file: FlushedDatabases,
    since_draft: FlushedDatabases,
    /// The databases in the file's current name. Follows `since_file`.
    in_name: FlushedDatabases,
}

impl Flushes {
    /// Registers a file that was found at startup.
    pub fn add_file(&mut self, partition: PartitionId, in_name: FlushedDatabases) {
        self.update(partition, |flushes| {
            flushes.since_file = in_name.clone();
            flushes.in_name = in_name;
        });
    }

    /// Records a flush of `database` in one partition, or in all if `only` is `None`.
    pub fn flush(&mut self, only: Option<PartitionId>, database: u16) {
        let partitions = match only {
            Some(partition) => vec![partition],
            None => self.partitions.keys().copied().collect(),
        };

        for partition in partitions {
            self.update(partition, |flushes| {
                flushes.since_file.0.insert(database);
                flushes.since_draft.0.insert(database);
            });
        }
    }

    /// Records the start of a draft, to which earlier flushes do not apply.
    pub fn begin_draft(&mut self, partition: PartitionId) {
        self.update(partition, |flushes| flushes.since_draft.0.clear());
    }

    /// Records that the draft has replaced the file, under the file's name.
    pub fn finish_draft(&mut self, partition: PartitionId) {
        self.update(partition, |flushes| flushes.since_file = flushes.since_draft.clone());
    }

    /// Records that the file has been renamed.
    pub fn set_name(&mut self, partition: PartitionId, in_name: FlushedDatabases) {
        self.update(partition, |flushes| flushes.in_name = in_name);
    }

    /// Returns the databases that must not be loaded from the partition's file.
    pub fn since_file(&self, partition: PartitionId) -> FlushedDatabases {
        self.partitions.get(&partition).map(|flushes| flushes.since_file.clone()).unwrap_or_default()
    }

    /// Returns the current name of the partition's file.
    pub fn file_name(&self, partition: PartitionId) -> String {
        match self.partitions.get(&partition) {
            Some(flushes) => flushes.in_name.file_name(partition),
            None => FlushedDatabases::default().file_name(partition),
        }
    }

    /// Returns the partitions whose files must be renamed.
    pub fn misnamed(&self) -> BTreeSet<PartitionId> {
        self.misnamed.clone()
    }

    /// Gives each of `after` partitions the flushes of its parent among `before`.
    pub fn split(&mut self, before: u16, after: u16) {
        self.partitions = split_map(&self.partitions, before, after);
        self.misnamed = self.misnamed.iter().flat_map(|parent| parent.children(before, after)).collect();
    }

    fn update(&mut self, partition: PartitionId, change: impl FnOnce(&mut PartitionFlushes)) {
        let flushes = self.partitions.entry(partition).or_default();
        change(flushes);

        if flushes.in_name == flushes.since_file {
            self.misnamed.remove(&partition);
        } else {
            self.misnamed.insert(partition);
        }
    }
}
