//! Counts the keys of corrupt files as lost, unless their partitions are recovered from another node.

use super::Store;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::control::LossCause;
use dcache_storage::manifest::Entry;

impl Store {
    /// Removes the damaged entries of partitions that are served again. If they are served without those keys, counts
    /// them, and at least one per file.
    pub(super) fn count_damaged_files(&self, metadata: &Metadata) {
        if self.dir.manifest(|manifest| manifest.entries.values().all(|entry| entry.damage().is_none())) {
            return;
        }

        let owner = metadata.cluster_id.unwrap_or(self.core.config().id);
        for (partition, entry) in self.dir.entries(metadata.partitions) {
            let Some(lost) = entry.damage().and_then(|_| self.lost_keys(metadata, partition, &entry)) else { continue };

            self.core.lost_keys().add(LossCause::Unreadable, if entry.head.cluster == owner { lost } else { 0 });

            // The next checkpoint replaces a part of one state.
            match entry.head.chain {
                Some(_) => self.dir.forget_file(partition.slots(metadata.partitions)),
                None => _ = self.dir.discard(partition.slots(metadata.partitions), None),
            }
        }
    }

    /// Returns the number of keys of a damaged entry that are lost, or `None` if that is not known yet.
    fn lost_keys(&self, metadata: &Metadata, partition: PartitionId, entry: &Entry) -> Option<u64> {
        let config = &metadata.table[partition.index()];
        let sharers = metadata.partitions.checked_div(entry.head.partitions).unwrap_or(1).max(1);
        let keys = entry.head.keys / u64::from(sharers);

        if !metadata.is_formed() {
            // A standalone node keeps the part of a file that it could read.
            let held = config.primary.map(|_| self.core.replicator().savable())?;
            let loaded = held.iter().find(|held| held.partition == partition).map_or(0, |held| held.items);
            return Some(keys.saturating_sub(loaded).max(1));
        }

        if !config.is_in_file_of(entry.head.generation) {
            return Some(keys.max(1));
        }

        // After a full outage, the metadata may still name a primary that is gone.
        let is_served = config.primary.is_some_and(|primary| metadata.registry().is_alive(primary));
        let me = self.core.config().member();
        (is_served && (config.in_sync.contains(&me) || !config.replicas.contains(&me.node))).then_some(0)
    }
}
