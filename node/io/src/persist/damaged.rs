//! Counts the keys of corrupt files as lost, unless their partitions are recovered from another node.

use super::Store;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::control::LossCause;

/// A corrupt file whose partition is not served yet.
#[derive(Debug)]
pub(super) struct DamagedFile {
    partition: PartitionId,
    generation: u64,
    /// The number of keys according to the header, or 0 if unknown.
    keys: u64,
}

impl Store {
    /// Counts the keys of the corrupt files whose partitions are now served without them, and at least one per file.
    pub(super) fn count_damaged_files(&self, metadata: &Metadata) {
        let mut pending = self.damaged.lock();
        let owner = metadata.cluster_id.unwrap_or(self.core.config().id);
        for (partition, head) in self.dir.take_casualties() {
            let Some(config) = metadata.table.get(partition.index()) else { continue };
            match head {
                Some(head) if head.cluster != owner => {}
                Some(head) => pending.push(DamagedFile { partition, generation: head.generation, keys: head.keys }),
                None => pending.push(DamagedFile { partition, generation: config.generation, keys: 0 }),
            }
        }
        if pending.is_empty() {
            return;
        }

        let registry = metadata.registry();
        let held = self.core.replicator().savable();
        pending.retain(|DamagedFile { partition, generation, keys }| {
            let Some(config) = metadata.table.get(partition.index()) else { return false };
            if !metadata.is_formed() {
                // A standalone node keeps the part of a file that it could read.
                let loaded = held.iter().find(|held| held.partition == *partition).map_or(0, |held| held.items);
                let is_served = config.primary.is_some();
                let lost = u64::from(is_served) * keys.saturating_sub(loaded).max(1);
                self.core.lost_keys().add(LossCause::Unreadable, lost);
                return !is_served;
            }

            if !config.is_in_file_of(*generation) {
                self.core.lost_keys().add(LossCause::Unreadable, (*keys).max(1));
                return false;
            }

            // After a full outage, the metadata may still name a primary that is gone.
            let is_served = config.primary.is_some_and(|primary| registry.is_alive(primary));
            let is_in_sync = config.in_sync.contains(&self.core.config().member());
            !is_served || (!is_in_sync && config.replicas.contains(&self.core.config().id))
        });
    }

    /// Renumbers the corrupt files after a split from `before` to `after` partitions.
    pub(super) fn split_damaged_files(&self, before: u16, after: u16) {
        let mut pending = self.damaged.lock();

        for DamagedFile { partition, generation, keys } in std::mem::take(&mut *pending) {
            let keys = keys / u64::from(after / before);
            let children = partition.children(before, after);
            pending.extend(children.map(|partition| DamagedFile { partition, generation, keys }));
        }
    }
}
