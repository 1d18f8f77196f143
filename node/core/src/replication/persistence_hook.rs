//! Whoever keeps keys on disk is told at once of what ends them.

#[cfg(test)]
mod tests;

use super::{Replication, effect};
use dcache_cluster::replication::Body;
use dcache_protocol::PartitionId;
use std::sync::OnceLock;

/// Who keeps files, and is told at once of what ends keys in them: what was flushed or invalidated must not come back.
pub trait PersistenceHook: Send + Sync {
    /// The file of a partition is void, or all are.
    fn discard(&self, partition: Option<PartitionId>);

    /// Marks were put: a record for [`Node::load_persisted_invalidations`].
    fn record_invalidation(&self, record: &[u8]);
}

#[derive(Default)]
pub(super) struct PersistenceHookSlot(OnceLock<Box<dyn PersistenceHook>>);

impl std::fmt::Debug for PersistenceHookSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Kept").field(&self.0.get().is_some()).finish()
    }
}

impl Replication {
    /// Tells that one from now on; once in the node's life.
    pub fn keep(&self, persistence_hook: Box<dyn PersistenceHook>) {
        // There is no second one.
        let _ = self.persistence_hook.0.set(persistence_hook);
    }

    pub(crate) fn persist_invalidations(&self, record: &[u8]) {
        self.persistence_hook
            .0
            .get()
            .into_iter()
            .for_each(|persistence_hook| persistence_hook.record_invalidation(record));
    }

    /// What the disk has of a partition, or of all, is not to be read any more.
    pub(crate) fn discard(&self, partition: Option<PartitionId>) {
        self.persistence_hook.0.get().into_iter().for_each(|persistence_hook| persistence_hook.discard(partition));
    }
}

/// Whether a copy's file is void once this message has come.
pub(super) fn discards_file(body: &Body) -> bool {
    match body {
        // The flush is answered as soon as it is acknowledged, which is before the copy carries it out.
        Body::Append { entries, .. } => entries.iter().any(|entry| effect::is_clear(&entry.effect)),
        // This node is in sync next, and then its file counts. But what was flushed before the sync began is in no entry that came here.
        Body::Chunk { end, .. } => end.is_some(),
        _ => false,
    }
}
