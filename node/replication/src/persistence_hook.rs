//! The hook that immediately notifies the persistence layer of flushes and invalidations.

#[cfg(test)]
mod tests;

use super::Replication;
use super::effect::{self, Effect};
use bytes::Bytes;
use dcache_cluster::replication::Body;
use dcache_protocol::{PartitionId, SlotRange};
use std::sync::OnceLock;

/// Receives flushes and invalidations as they happen, so that the affected keys do not reappear from disk after a
/// restart.
///
/// The methods are called on worker threads and must not block. They queue their I/O, and report its progress to
/// [`Replication::disk_writes`].
pub trait PersistenceHook: Send + Sync {
    /// Marks the files with the slots of one partition as invalid, or all files if `slots` is `None`. If `database` is
    /// set, only its keys become invalid.
    fn discard(&self, slots: Option<SlotRange>, database: Option<u16>);

    /// Reports that a replica has applied a flush, so that a new file would lack its keys.
    fn flush_applied(&self) {}

    /// Records that the files of a standalone node's clean `partitions` are about to be outdated, and then removes
    /// them from [`Replication::clean`].
    fn mark_dirty(&self, _partitions: &[PartitionId]) {}

    /// Persists new invalidations. `record` is later passed to `Invalidator::load_persisted_invalidations`.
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
        if let Some(persistence_hook) = self.persistence_hook.0.get() {
            persistence_hook.record_invalidation(record);
        }
    }

    pub(super) fn persist_dirty(&self, partitions: &[PartitionId]) {
        if let Some(persistence_hook) = self.persistence_hook.0.get() {
            persistence_hook.mark_dirty(partitions);
        }
    }

    /// Reports that a replica with `slots` has applied the flushes of `databases`, if any.
    pub(super) fn note_applied_flushes(&self, slots: SlotRange, databases: &[Option<u16>]) {
        // A save may have started since the flush entry arrived.
        self.discard(Some(slots), databases);

        if let Some(hook) = self.persistence_hook.0.get().filter(|_| !databases.is_empty()) {
            hook.flush_applied();
        }
    }

    /// Marks the keys of `databases` as invalid in the files with `slots`, or in all files. `None` stands for all
    /// databases.
    pub fn discard(&self, slots: Option<SlotRange>, databases: &[Option<u16>]) {
        for database in databases {
            if let Some(hook) = self.persistence_hook.0.get() {
                hook.discard(slots, *database);
            }
        }
    }
}

/// Returns the databases that the encoded effects flush.
pub(super) fn flushes_in<'e>(effects: impl Iterator<Item = &'e Bytes>) -> Vec<Option<u16>> {
    let mut databases = Vec::new();
    for bytes in effects.filter(|bytes| effect::is_clear(bytes)) {
        if let Some(Effect::Clear { database }) = Effect::decode(bytes) {
            databases.push(database);
        }
    }
    databases
}

/// Returns the databases that receiving this message invalidates in the replica's file.
pub(super) fn discarded_by(body: &Body) -> Vec<Option<u16>> {
    match body {
        // The client gets the flush's reply once replicas acknowledge it, which is before they apply it.
        Body::Append { entries, .. } => flushes_in(entries.iter().map(|entry| &entry.effect)),
        // The replica is about to be in sync, which makes its file eligible for recovery. That file may contain keys
        // that were flushed before the sync began, by a log entry that this node never received.
        Body::Chunk { end: Some(_), .. } => vec![None],
        _ => Vec::new(),
    }
}
