//! Loads this node's replicas of partitions that other nodes serve.

use crate::persist::Store;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::text::counted;
use dcache_replication::write_log::Replay;
use dcache_storage::manifest::Entry;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// Number of passes over the log in which the returning replicas are loaded, at most.
const RETURN_PASSES_MAX: usize = 8;

impl Store {
    /// Loads this node's replicas of partitions that other nodes serve, so that only later changes have to be
    /// transferred.
    pub(in crate::persist) fn return_due(&self, metadata: &Metadata) {
        let due: Vec<PartitionId> = self.core.replicator().to_return();
        if due.is_empty() {
            return;
        }

        let begun = Instant::now();
        let mut entries = self.dir.entries(metadata.partitions);
        entries.retain(|_, entry| entry.fault.is_none());

        // The inventories of a batch may exceed their share of the memory, but each batch reads the whole log.
        let has_tails = entries.values().any(|entry| !entry.tails.is_empty());
        let batch_length = if has_tails { entries.len().div_ceil(RETURN_PASSES_MAX) } else { 0 }.max(self.threads());

        let mut returned = 0;
        for batch in due.chunks(batch_length).take_while(|_| self.core.replicator().may_return_more()) {
            returned += self.return_replicas(metadata, batch, &entries);
        }

        self.counts.partitions_read.fetch_add(returned as u64, Relaxed);
        if returned > 0 {
            tracing::info!("read {} from disk in {} ms", counted(returned, "replica"), begun.elapsed().as_millis());
        }
    }

    /// Loads and starts the replicas of `partitions`. Returns the number of those that have a saved state.
    fn return_replicas(
        &self,
        metadata: &Metadata,
        partitions: &[PartitionId],
        entries: &BTreeMap<PartitionId, Entry>,
    ) -> usize {
        let replicator = self.core.replicator();
        let count = metadata.partitions;
        let saved: Vec<(PartitionId, &Entry)> =
            partitions.iter().filter_map(|it| Some((*it, entries.get(it)?))).collect();

        let logical_times = Mutex::new(vec![None; usize::from(count)]);
        self.in_parallel(&saved, |(partition, entry)| {
            let logical_time = entry.head.logical_time;
            let mut is_of_use = true;
            let is_read = self.read_file(partition.slots(count), entry, |frame| {
                is_of_use = is_of_use && replicator.load_persisted_chunk(*partition, logical_time, frame);
            });

            logical_times.lock()[partition.index()] = (is_read && is_of_use).then_some(logical_time);
        });

        let mut logical_times = logical_times.into_inner();
        let replay = |replay: &Replay<'_>, start, batch: &[u8]| {
            replicator.return_batch(replay, start, batch, &mut logical_times)
        };
        if self.read_tails(count, &saved, replay).is_err() {
            logical_times.fill(None);
        }

        // A replica whose state omits some keys cannot resume from the primary's log, and is compared with it instead.
        let rules = self.rules(metadata).filter(|rules| !rules.has_off && !rules.has_unlogged);
        let has_all = |entry: &&Entry| {
            let head = &entry.head;
            let is_by_rules = rules.as_ref().is_some_and(|it| head.rules == it.sum && (head.is_final || !it.has_stop));

            is_by_rules && head.any_chain().is_none() && entry.flushed.is_empty() && entry.position.seq > 0
        };

        self.in_parallel(partitions, |partition| {
            let logical_time = logical_times[partition.index()];
            let as_of = logical_time.and(entries.get(partition)).filter(has_all).map(|entry| entry.position);

            // The partition now equals its file, so loading it does not count as a change.
            if as_of.is_some() {
                replicator.take_changed(*partition);
            }
            replicator.end_returning(*partition, logical_time, as_of);
        });
        logical_times.iter().flatten().count()
    }
}
