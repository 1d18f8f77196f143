//! Preserves and reports the saved keys that a recovery has left out.

use super::{Load, Outcomes};
use crate::persist::Store;
use dcache_cluster::metadata::Metadata;
use dcache_replication::saving::Omissions;
use dcache_storage::KEPT_DIR;
use dcache_storage::manifest::Fault;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

impl Store {
    /// Ensures that the next save does not destroy the only copy of keys that could not be verified. A failure is
    /// reported, but does not block the other keys.
    pub(super) fn keep_unverified(&self, loads: &[Load], outcomes: &Outcomes) {
        let mut unverified = loads.iter().filter(|load| outcomes.get(&load.partition) == Some(&Omissions::Unverified));

        if let Err(error) = unverified.try_for_each(|load| self.dir.keep_entry(&load.entry)) {
            self.counts.errors.fetch_add(1, Relaxed);
            tracing::error!("cannot keep the files in {KEPT_DIR}/: {error}");
        }
    }

    pub(super) fn handle_omissions(&self, metadata: &Metadata, loads: &[Load], outcomes: &Outcomes) {
        for Load { partition, entry, .. } in loads {
            let slots = partition.slots(metadata.partitions);

            match outcomes.get(partition) {
                Some(Omissions::Outdated) if metadata.saves_only_at_stop() => _ = self.dir.discard(slots, None),
                Some(Omissions::NoMemory) => {
                    let path = self.dir.path_of(entry).unwrap_or_else(|| self.dir.path().into());
                    let why =
                        format!("not enough memory (raise --memory or maxmemory) for the keys of {}", path.display());
                    self.dir.set_fault(slots, entry, Some(Fault::Oversized(why)));
                }
                _ => {}
            }
        }

        for omissions in BTreeSet::from_iter(outcomes.values().copied()) {
            self.report_omissions(omissions);
        }
    }

    fn report_omissions(&self, omissions: Omissions) {
        self.counts.has_omitted_keys.fetch_or(omissions != Omissions::None, Relaxed);

        match omissions {
            Omissions::None => {}
            Omissions::Outdated => tracing::warn!(
                "keys with persist stop were not loaded, because their partitions accepted writes that were never saved"
            ),
            Omissions::Unverified => tracing::warn!(
                "some saved keys may be out of date and were not loaded; their files stay in {} until you delete them or \
                 run FLUSHALL",
                self.data_dir.join(KEPT_DIR).display()
            ),
            Omissions::NoMemory => tracing::error!(
                "saved keys that must not be evicted do not fit in memory; their files are kept, and their partitions \
                 are not served: restart the node with a higher --memory, or maxmemory in redis.conf"
            ),
        }
    }
}
