//! Whoever keeps keys on disk is told at once of what ends them.

#[cfg(test)]
mod tests;

use super::{Replication, effect};
use dcache_cluster::replication::Body;
use dcache_protocol::PartitionId;
use std::sync::OnceLock;

/// Who keeps files, and is told at once of what ends keys in them: what was flushed or invalidated must not come back.
pub trait Keeper: Send + Sync {
    /// The file of a partition is void, or all are.
    fn void(&self, partition: Option<PartitionId>);

    /// Marks were put: a record for [`Node::load_persisted_invalidations`].
    fn record_invalidation(&self, record: &[u8]);
}

#[derive(Default)]
pub(super) struct KeeperSlot(OnceLock<Box<dyn Keeper>>);

impl std::fmt::Debug for KeeperSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Kept").field(&self.0.get().is_some()).finish()
    }
}

impl Replication {
    /// Tells that one from now on; once in the node's life.
    pub fn keep(&self, keeper: Box<dyn Keeper>) {
        // There is no second one.
        let _ = self.keeper.0.set(keeper);
    }

    pub(crate) fn persist_invalidations(&self, record: &[u8]) {
        self.keeper.0.get().into_iter().for_each(|keeper| keeper.record_invalidation(record));
    }

    /// What the disk has of a partition, or of all, is not to be read any more.
    pub(crate) fn void(&self, partition: Option<PartitionId>) {
        self.keeper.0.get().into_iter().for_each(|keeper| keeper.void(partition));
    }
}

/// Whether a copy's file is void once this message has come.
pub(super) fn voids_file(body: &Body) -> bool {
    match body {
        // The flush is answered as soon as it is acknowledged, which is before the copy carries it out.
        Body::Append { entries, .. } => entries.iter().any(|entry| effect::is_clear(&entry.effect)),
        // This node is in sync next, and then its file counts. But what was flushed before the sync began is in no entry that came here.
        Body::Chunk { end, .. } => end.is_some(),
        _ => false,
    }
}
