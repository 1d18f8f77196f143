//! The hook that immediately notifies the persistence layer of flushes and invalidations.

#[cfg(test)]
mod tests;

use super::{Replication, effect};
use dcache_cluster::replication::Body;
use dcache_protocol::PartitionId;
use std::sync::OnceLock;

/// Receives flushes and invalidations as they happen, so that the affected keys do not reappear from disk after a
/// restart.
///
/// The methods are called on worker threads and must not block. They queue their I/O, and report its progress to
/// [`Replication::disk_writes`].
pub trait PersistenceHook: Send + Sync {
    /// Marks the file of one partition as invalid, or all files if `partition` is `None`. If `database` is set, only
    /// its keys become invalid.
    fn discard(&self, partition: Option<PartitionId>, database: Option<u16>);

    /// Persists new invalidations. `record` is later passed to [`Node::load_persisted_invalidations`].
    fn record_invalidation(&self, record: &[u8]);
}

#[derive(Default)]
pub(super) struct PersistenceHookSlot(OnceLock<Box<dyn PersistenceHook>>);

impl std::fmt::Debug for PersistenceHookSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PersistenceHookSlot").field(&self.0.get().is_some()).finish()
    }
}

impl Replication {
    /// Installs the persistence hook. Only the first call takes effect.
    pub fn keep(&self, persistence_hook: Box<dyn PersistenceHook>) {
        // A node has only one persistence layer.
        let _ = self.persistence_hook.0.set(persistence_hook);
    }

    pub(crate) fn persist_invalidations(&self, record: &[u8]) {
        self.persistence_hook
            .0
            .get()
            .into_iter()
            .for_each(|persistence_hook| persistence_hook.record_invalidation(record));
    }

    /// Marks the file of one partition, or all files, as invalid so that they are never loaded.
    pub(crate) fn discard(&self, partition: Option<PartitionId>) {
        if let Some(hook) = self.persistence_hook.0.get() {
            hook.discard(partition, None);
        }
    }

    /// Marks the keys of `database` as invalid in all files.
    pub(crate) fn discard_database(&self, database: u16) {
        if let Some(hook) = self.persistence_hook.0.get() {
            hook.discard(None, Some(database));
        }
    }
}

/// Returns `true` if receiving this message invalidates the replica's file.
pub(super) fn discards_file(body: &Body) -> bool {
    match body {
        // The client gets the flush's reply once replicas acknowledge it, which is before they apply it.
        Body::Append { entries, .. } => entries.iter().any(|entry| effect::is_clear(&entry.effect)),
        // The replica is about to be in sync, which makes its file eligible for recovery. That file may contain keys
        // that were flushed before the sync began, by a log entry that this node never received.
        Body::Chunk { end, .. } => end.is_some(),
        _ => false,
    }
}
