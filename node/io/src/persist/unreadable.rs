//! Files that exist but cannot be read at the moment. They are kept, reported to the leader and retried.
//!
//! | cause | effect | once the cause is fixed |
//! |---|---|---|
//! | an I/O error on a partition file | that partition waits | the file is used |
//! | an I/O error on the write log, or on any file of a standalone node's state | all partitions wait | they are loaded |
//! | no key, or an I/O error on a file that all partitions need | the store is *locked* | the node must restart |
//!
//! A locked store neither loads nor writes partitions. Only [`Store::discard_unreadable`] gives the files up.

use super::Store;
use dcache_base::disk::{Disk, unless_missing};
use dcache_cluster::disk_recovery::lost;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_replication::saving::Savable;
use dcache_storage::invalidation_log::InvalidationLog;
use dcache_storage::manifest::{Entry, Fault, Manifest};
use dcache_storage::seal::{self, KEYS_FILE, SecretKey};
use dcache_storage::{ALL_SLOTS, Directory, KEPT_DIR, KeySource};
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
    dir: &Directory,
    keys: &[KeySource],
) -> Result<Unlocked, String> {
    if let Some(why) = dir.unread() {
        return Err(why);
    }

    let masters = keys.iter().map(KeySource::read).collect::<Result<Vec<SecretKey>, String>>()?;
    let key = seal::data_key(&**disk, data_dir, &masters, dir.is_encrypted())?;

    let invalidations = InvalidationLog::new(disk.clone(), data_dir, key.clone()).read();
    Ok(Unlocked { key, invalidations: invalidations.map_err(|error| format!("the invalidation log: {error}"))? })
}

impl Store {
    /// Returns the reason why some or all files cannot be read, if so.
    pub fn unreadable(&self) -> Option<String> {
        if let Some(why) = &self.locked {
            let hint = if self.is_unlockable.load(Relaxed) { "; this has been fixed, so restart the node" } else { "" };
            return Some(format!("{why}{hint}"));
        }

        let of_files = self.dir.manifest(|manifest| {
            let mut reasons = manifest.entries.values().filter_map(Entry::unreadable);
            let why = reasons.next()?;

            match reasons.count() {
                0 => Some(why.into()),
                more => Some(format!("{why}, and {more} more")),
            }
        });
        of_files.or_else(|| self.sealing.failure())
    }

    /// Returns those of `count` partitions that may be on this disk but cannot be loaded.
    pub(super) fn unreadable_partitions(&self, count: u16) -> BTreeSet<PartitionId> {
        let is_state_blocked = self.dir.manifest(Manifest::is_one_state) && self.unreadable().is_some();
        if is_state_blocked || self.awaits_seal() || self.dir.unread().is_some() {
            return (0..count).map(PartitionId).collect();
        }

        let mut entries = self.dir.entries(count);
        entries.retain(|_, entry| entry.unreadable().is_some() || (self.locked.is_some() && entry.fault.is_none()));
        entries.into_keys().collect()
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
                let is_read = self.dir.retry().is_ok();
                self.is_unlockable
                    .store(is_read && unlock(&self.disk, &self.data_dir, &self.dir, &self.keys).is_ok(), Relaxed);
            }
            return;
        }

        let count = self.dir.retry_files();
        if count > 0 {
            tracing::info!(files = count, "saved keys are readable again");
        }
    }

    /// Returns whether the node should restart by itself to open its files. That is so if they have become readable,
    /// and a restart loses no keys that are only in memory.
    pub fn should_restart(&self, metadata: &Metadata) -> bool {
        if !self.is_unlockable.load(Relaxed) {
            return false;
        }

        // A replica that is not in sync has no keys that the primary lacks.
        let me = self.core.config().member();
        let is_in_sync =
            |held: &Savable| metadata.table.get(held.partition.index()).is_none_or(|c| c.in_sync.contains(&me));

        let mut held = self.core.replicator().savable();
        held.retain(|held| held.items > 0 && is_in_sync(held));
        let is_shared =
            |held: &Savable| metadata.table.get(held.partition.index()).is_some_and(|c| c.in_sync.len() > 1);
        // The other holders could be restarting too, so a node with keys takes that risk only if it is waited for.
        let is_awaited = || lost(metadata).any(|(_, config)| config.replicas.contains(&self.core.config().id));
        held.is_empty() || (held.iter().all(is_shared) && is_awaited())
    }

    /// Gives up what cannot be read, which is everything if the key or the invalidation log is unavailable. Returns the
    /// number of partitions that were waiting.
    pub fn discard_unreadable(&self) -> io::Result<usize> {
        let partitions = self.unreadable_partitions(self.core.view().metadata.partitions);

        // A cause that has been fixed must cost no keys.
        *self.retry_at.lock() = Duration::ZERO;
        if self.locked.is_some() {
            self.retry_unreadable();
        }

        if self.dir.unread().is_some() {
            self.dir.give_up_unread()?;
        } else if self.is_unlockable.load(Relaxed) {
            return Err(io::Error::other("the files are readable again; restart the node to load them"));
        } else if self.locked.is_some() {
            self.dir.reset()?;
            self.invalidations.end()?;
            unless_missing(self.disk.remove_file(&self.data_dir.join(KEYS_FILE)))?;
        } else {
            self.discard_unreadable_entries()?;
            self.sealing.accept_loss();
        }

        tracing::warn!(partitions = partitions.len(), "discarded the unreadable files at an operator's request");
        Ok(partitions.len())
    }

    /// Removes the entries whose files cannot be read, and the tails that cannot be.
    fn discard_unreadable_entries(&self) -> io::Result<()> {
        let lacks_tails = |entry: &Entry| matches!(entry.fault, Some(Fault::UnreadableTail(_)));

        if self.dir.manifest(|manifest| manifest.entries.values().any(lacks_tails))
            && let Err(error) = self.dir.keep()
        {
            tracing::error!("cannot keep the files in {KEPT_DIR}/: {error}");
        }

        self.dir.update(|manifest, _| {
            for entry in manifest.entries.values_in(ALL_SLOTS).filter(|entry| lacks_tails(entry)) {
                entry.fault = None;
                entry.cut_tails(0);
            }
            manifest.entries.retain(|entry| entry.unreadable().is_none());
        });
        self.dir.commit()
    }
}
