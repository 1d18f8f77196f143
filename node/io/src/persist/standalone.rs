//! Recovery on a standalone node, which has no metadata log to record who last served a partition.
//!
//! A final file is complete only if no later process has served its partition. That is normally the case if the
//! previous process wrote it. A process that could not load a partition does not count, so each process lists the
//! partitions that it has not served yet in `unserved.json`, and removes them from the list before it serves them.

use super::Store;
use super::disk::unless_missing;
use dcache_cluster::disk_recovery::FileState;
use dcache_cluster::failover::{DiskRecovery, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{Incarnation, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

const UNSERVED_FILE: &str = "unserved.json";

/// The contents of `unserved.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnservedFile {
    written_by: Incarnation,
    /// The partitions that the writer has not served, each with the process that served it last.
    partitions: Vec<(PartitionId, Incarnation)>,
}

/// Marks the persisted partitions of a standalone node for recovery, so that they are loaded before they are served.
/// `before` is the incarnation of the previous process.
pub fn recover_standalone(store: &Store, metadata: &mut Metadata, before: Option<Incarnation>) {
    if metadata.is_formed() || !metadata.persists() {
        return;
    }
    // If the list cannot be read, the files count as incomplete, which is safe.
    let bytes = store.disk.read(&store.data_dir.join(UNSERVED_FILE)).ok().flatten();
    let file = bytes.and_then(|bytes| serde_json::from_slice::<UnservedFile>(&bytes).ok());
    let file = file.filter(|file| Some(file.written_by) == before);
    let served_by: BTreeMap<PartitionId, Incarnation> = file.into_iter().flat_map(|file| file.partitions).collect();
    let member = store.core.config().member();
    let stored = store.stored().into_iter();
    for file in stored.filter(|file| matches!(file.state, FileState::Intact | FileState::Unreadable)) {
        if let Some(config) = metadata.table.get_mut(file.partition.index()) {
            let incarnation = served_by.get(&file.partition).copied().or(before).unwrap_or_default();
            config.in_sync = vec![Member { node: member.node, incarnation }];
            // Completeness is decided when the file is read, because it may be unreadable now.
            (config.primary, config.disk_recovery) = (None, Some(DiskRecovery { member, is_complete: false }));
        }
    }
    if let Err(error) = store.record_unserved(metadata, &[]) {
        tracing::warn!("cannot write {UNSERVED_FILE}: {error}");
    }
}

impl Store {
    /// Returns the partitions of a standalone node whose files contain every acknowledged write.
    pub(super) fn complete_standalone(&self, metadata: &Metadata) -> Vec<PartitionId> {
        let stored = self.stored().into_iter().filter(|file| {
            let holder = metadata.table.get(file.partition.index()).and_then(|config| config.in_sync.first());
            file.is_final && holder.is_some_and(|holder| holder.incarnation == file.written_by)
        });
        stored.map(|file| file.partition).collect()
    }

    /// Records the partitions that are still waiting for recovery, except those in `serving`. The partitions in
    /// `serving` must not be served unless this succeeds.
    pub(super) fn record_unserved(&self, metadata: &Metadata, serving: &[PartitionId]) -> io::Result<()> {
        let configs = (0..metadata.partitions).map(PartitionId).zip(metadata.table.iter());
        let waiting = configs.filter(|(number, config)| config.disk_recovery.is_some() && !serving.contains(number));
        let partitions: Vec<_> =
            waiting.filter_map(|(number, config)| Some((number, config.in_sync.first()?.incarnation))).collect();
        let path = self.data_dir.join(UNSERVED_FILE);
        if !partitions.is_empty() {
            let file = UnservedFile { written_by: self.core.config().incarnation, partitions };
            match self.disk.replace(&path, "tmp", &serde_json::to_vec(&file)?) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!("cannot write {}: {error}; removing it", path.display()),
            }
        }
        unless_missing(self.disk.remove_file(&path))?.map_or(Ok(()), |()| self.disk.sync_dir(&self.data_dir))
    }
}
