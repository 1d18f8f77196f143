//! `empty.json`: the log position at which each partition was last flushed or found empty on this node.
//!
//! A partition without a file may be empty, or its file may have been lost. Only these records distinguish the two, and
//! they keep the older files of other nodes from bringing flushed keys back. The file is outside `store/`, which a
//! flush empties.

use dcache_base::disk::Disk;
use dcache_cluster::disk_recovery::{FileState, StoredPartition};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::Position;
use dcache_protocol::PartitionId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the file in the data directory.
pub const EMPTY_FILE: &str = "empty.json";

/// The state of a partition when it was flushed or found empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EmptyRecord {
    partition: PartitionId,
    /// The partition count to which the number refers, or `None` for the cluster's initial one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    partitions: Option<u16>,
    generation: u64,
    term: u64,
    seq: u64,
    /// Whether the partition has received keys since.
    is_refilled: bool,
    /// Whether only one database was flushed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partly_flushed: bool,
}

impl EmptyRecord {
    /// Creates the record of a partition that has no keys at `position`.
    pub fn new(metadata: &Metadata, partition: PartitionId, position: Position) -> EmptyRecord {
        EmptyRecord {
            partition,
            partitions: count_after_split(metadata),
            generation: metadata.table[partition.index()].generation,
            term: position.term,
            seq: position.seq,
            is_refilled: false,
            is_partly_flushed: false,
        }
    }

    fn key(&self) -> RecordKey {
        (self.partitions, self.partition)
    }

    fn position(&self) -> (u64, u64, u64) {
        (self.generation, self.term, self.seq)
    }
}

/// The partition count and the number of a record. Records from before a split come first.
type RecordKey = (Option<u16>, PartitionId);

fn count_after_split(metadata: &Metadata) -> Option<u16> {
    (!metadata.splits.is_empty()).then_some(metadata.partitions)
}

/// The records of all partitions.
#[derive(Debug)]
pub struct EmptyRecords {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// LOCK: never held during I/O.
    state: Mutex<EmptyState>,
}

#[derive(Debug, Default)]
struct EmptyState {
    records: BTreeMap<RecordKey, EmptyRecord>,
    /// Whether the records have changed since the file was written.
    is_dirty: bool,
}

impl EmptyRecords {
    /// Creates an empty set of records. Call [`EmptyRecords::load`] to read the file.
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path) -> EmptyRecords {
        EmptyRecords { disk, path: data_dir.join(EMPTY_FILE), state: Mutex::default() }
    }

    /// Reads the file. A corrupt file is logged and ignored. The error is a message for the operator.
    pub fn load(&self) -> Result<(), String> {
        let bytes = self.disk.read(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))?;
        match bytes.map(|bytes| serde_json::from_slice::<Vec<EmptyRecord>>(&bytes)) {
            Some(Ok(records)) => {
                let mut state = self.state.lock();
                for record in records {
                    state.records.entry(record.key()).or_insert(record);
                }
            }
            Some(Err(error)) => tracing::error!("ignoring {}, which is corrupt: {error}", self.path.display()),
            None => {}
        }
        Ok(())
    }

    /// Adds `records`, and marks the partitions in `refilled` as having keys. Does no I/O.
    pub fn update(&self, metadata: &Metadata, records: &[EmptyRecord], refilled: &[PartitionId]) {
        let mut state = self.state.lock();
        let mut has_changed = false;
        for record in records {
            has_changed |= state.records.insert(record.key(), *record) != Some(*record);
        }
        for partition in refilled {
            if let Some(record) = state.records.get_mut(&(count_after_split(metadata), *partition)) {
                has_changed |= !std::mem::replace(&mut record.is_refilled, true);
            }
        }
        state.is_dirty |= has_changed;
    }

    /// Replaces the records from before a split with those of the children. Does no I/O.
    pub fn follow_split(&self, metadata: &Metadata) {
        let partitions = count_after_split(metadata);
        let mut state = self.state.lock();

        while let Some(entry) = state.records.first_entry().filter(|entry| entry.key().0 < partitions) {
            let parent = entry.remove();
            let before = parent.partitions.unwrap_or(metadata.initial_partitions());

            for partition in parent.partition.children(before, metadata.partitions) {
                let inherited = EmptyRecord { partition, partitions, ..parent };
                let own = state.records.entry(inherited.key()).or_insert(inherited);
                if own.position() < inherited.position() {
                    *own = inherited;
                }
            }
            state.is_dirty = true;
        }
    }

    /// Replaces the file durably if the records have changed, or if the last call failed. Calls must not overlap.
    ///
    /// `prepare` runs after the records have been read, and must succeed before they are written.
    pub fn write(&self, prepare: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.is_dirty) {
            return Ok(());
        }
        let records: Vec<EmptyRecord> = state.records.values().copied().collect();
        drop(state);

        let written = prepare().and_then(|()| self.disk.replace(&self.path, "tmp", &serde_json::to_vec(&records)?));
        written.inspect_err(|_| self.state.lock().is_dirty = true)
    }

    /// Returns the records in the form that is reported to the leader.
    pub fn stored(&self, metadata: &Metadata) -> Vec<StoredPartition> {
        let stored = |record: &EmptyRecord| {
            let EmptyRecord { partition, generation, term, seq, is_refilled, is_partly_flushed, .. } = *record;
            let state = if is_refilled { FileState::Refilled } else { FileState::Empty };
            StoredPartition {
                partition,
                generation,
                term,
                seq,
                is_empty: true,
                state,
                is_partly_flushed,
                ..StoredPartition::default()
            }
        };

        let is_current = |record: &&EmptyRecord| record.partitions == count_after_split(metadata);
        self.state.lock().records.values().filter(is_current).map(stored).collect()
    }
}
