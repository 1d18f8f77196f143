//! Files that exist but cannot be read at the moment. They are kept, reported to the leader and retried.
//!
//! | cause | effect | once the cause is fixed |
//! |---|---|---|
//! | an I/O error on a partition file | that partition waits | the file is used |
//! | an I/O error on the write log, or on any file if there is a log | all partitions wait | they are loaded |
//! | no key, or an I/O error on a file that all partitions need | the store is *locked* | the node must restart |
//!
//! A locked store neither loads nor writes partitions. Only [`Store::discard_unreadable`] gives the files up.

use super::Store;
use super::dir::StoreDir;
use super::empty::{EMPTY_FILE, EmptyRecords};
use super::invalidation_log::InvalidationLog;
use super::key::KeySource;
use super::seal::{self, KEYS_FILE, SecretKey};
use super::standalone::UNSERVED_FILE;
use dcache_base::disk::{Disk, unless_missing};
use dcache_cluster::disk_recovery::lost;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_replication::saving::Savable;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Interval between attempts to read the key and the unreadable files.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The state that must be read before any partition can be loaded.
#[derive(Default)]
pub(super) struct Unlocked {
    /// The data key, or `None` without encryption at rest.
    pub key: Option<SecretKey>,
    /// The records of the invalidation log, or `None` if it is missing or corrupt.
    pub invalidations: Option<Vec<Vec<u8>>>,
}

/// Reads the data key and the files that all partitions need. The error is a message for the operator.
pub(super) fn unlock(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    dir: &StoreDir,
    empty: &EmptyRecords,
    keys: &[KeySource],
) -> Result<Unlocked, String> {
    // Load both, because a locked store reports their partitions too.
    dir.load_last().and(empty.load())?;
    let manifest = dir.load_manifest()?;
    disk.read(&data_dir.join(UNSERVED_FILE)).map_err(|error| format!("{UNSERVED_FILE}: {error}"))?;

    let masters = keys.iter().map(KeySource::read).collect::<Result<Vec<SecretKey>, String>>()?;
    let is_encrypted = dir.files().values().any(|known| known.head.salt.is_some())
        || manifest.is_some_and(|manifest| manifest.is_encrypted);
    let key = seal::data_key(&**disk, data_dir, &masters, is_encrypted)?;
    let invalidations = InvalidationLog::new(disk.clone(), data_dir, key.clone()).read();
    Ok(Unlocked { key, invalidations: invalidations.map_err(|error| format!("the invalidation log: {error}"))? })
}

impl Store {
    /// Returns the reason why some or all files cannot be read, if so.
    pub fn unreadable(&self) -> Option<String> {
        let files = self.dir.unreadable();
        let is_unlockable = self.is_unlockable.load(Relaxed);
        match (&self.locked, files.values().next()) {
            (Some(why), _) if is_unlockable => Some(format!("{why}; this has been fixed, so restart the node")),
            (Some(why), _) => Some(why.clone()),
            (None, Some(why)) if files.len() > 1 => Some(format!("{why}, and {} more", files.len() - 1)),
            (None, why) => why.cloned().or_else(|| self.unreadable_log()),
        }
    }

    /// Returns the partitions that may be on this disk but cannot be loaded.
    pub(super) fn unreadable_partitions(&self) -> BTreeSet<PartitionId> {
        let mut partitions: BTreeSet<PartitionId> = self.dir.unreadable().into_keys().collect();
        if self.locked.is_some() {
            partitions.extend(self.dir.files().into_keys());
            if let Some(last) = self.dir.last() {
                partitions.extend(last.entries().map(|(_, entry)| entry.partition));
            }
        }

        // The log spans all partitions.
        let is_blocked = self.dir.has_log() && !self.dir.has_member_log() && self.unreadable().is_some();
        if is_blocked || self.awaits_fold() {
            partitions.extend((0..self.file_count(&self.core.view().metadata)).map(PartitionId));
        }
        partitions
    }

    /// Tries the key and the unreadable files again, at most once per [`RETRY_INTERVAL`].
    pub(super) fn retry_unreadable(&self) {
        {
            let now = self.monotonic();
            let mut due = self.retry_at.lock();
            if now < *due {
                return;
            }
            *due = now + RETRY_INTERVAL;
        }

        if self.locked.is_some() {
            if !self.is_unlockable.load(Relaxed) {
                let unlocked = unlock(&self.disk, &self.data_dir, &self.dir, &self.empty, &self.keys);
                self.is_unlockable.store(unlocked.is_ok(), Relaxed);
            }
            return;
        }

        self.retry_log();
        for partition in self.dir.unreadable().into_keys() {
            if let Some(known) = self.dir.retry(partition) {
                tracing::info!("the file of partition {} is readable again", partition.0);
                self.core.invalidator().advance_invalidation_clock(known.head.logical_time);
            }
        }
    }

    /// Returns whether the node should restart by itself to open its files. That is so if they have become readable,
    /// and a restart loses no keys that are only in memory.
    pub fn should_restart(&self, metadata: &Metadata) -> bool {
        if !self.is_unlockable.load(Relaxed) {
            return false;
        }

        let held: Vec<Savable> = self.core.replicator().savable().into_iter().filter(|held| held.items > 0).collect();
        let is_shared =
            |held: &Savable| metadata.table.get(held.partition.index()).is_some_and(|c| c.in_sync.len() > 1);
        // The other holders could be restarting too, so a node with keys takes that risk only if it is waited for.
        let is_awaited = || lost(metadata).any(|(_, config)| config.replicas.contains(&self.core.config().id));
        held.is_empty() || (held.iter().all(is_shared) && is_awaited())
    }

    /// Deletes the files that cannot be read, which are all files if the store is locked. Returns the number of
    /// partitions that are given up.
    pub fn discard_unreadable(&self) -> io::Result<usize> {
        let partitions = self.unreadable_partitions();
        if self.locked.is_some() {
            self.dir.forget(None);
            self.dir.remove_forgotten()?;
            self.invalidations.end()?;
            let is_empty_unreadable = self.empty.load().is_err();
            for name in [KEYS_FILE, UNSERVED_FILE].into_iter().chain(is_empty_unreadable.then_some(EMPTY_FILE)) {
                unless_missing(self.disk.remove_file(&self.data_dir.join(name)))?;
            }
        } else {
            for partition in self.dir.unreadable().into_keys() {
                self.dir.forget(Some(partition));
            }
            self.dir.remove_forgotten()?;
            self.discard_rest_of_log();
        }

        tracing::warn!(partitions = partitions.len(), "discarded the unreadable files at an operator's request");
        Ok(partitions.len())
    }
}
