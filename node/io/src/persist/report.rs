//! Reports each partition's saved state to the leader, and keeps the records of flushed and empty partitions.

use super::Store;
use super::rules::DiskRules;
use super::schedule::WrittenFiles;
use dcache_cluster::disk_recovery::{FileState, StoredPartition};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::PartitionId;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_replication::saving::Savable;
use dcache_storage::manifest::{EmptyRecord, Entry};

impl Store {
    /// Returns what this disk holds of each partition, for the leader. Returns `None` while the leader may know a split
    /// that this node does not.
    pub fn report(&self) -> Option<Vec<StoredPartition>> {
        let metadata = &self.core.view().metadata;
        let count = metadata.partitions;

        // No split completes without the consent of every registered process.
        if !self.is_registered(metadata) || metadata.pending_split.is_some() {
            return None;
        }
        self.place_earlier_entries(metadata);

        // A state counts only once it is sealed, so this comes first.
        let unreadable = self.unreadable_partitions(count);
        let is_folding = self.awaits_seal() && self.unreadable().is_none();
        let (entries, emptied) =
            self.dir.manifest(|it| it.entries.by_partition(count).zip(it.emptied.by_partition(count)))?;

        let now_ms = self.unix_ms();
        let readable = entries.iter().filter(|(partition, _)| !unreadable.contains(partition));
        let mut report: Vec<_> = readable.map(|(partition, entry)| describe(*partition, entry, now_ms)).collect();

        report.extend(
            unreadable.into_iter().map(|it| StoredPartition { is_folding, ..absent(it, FileState::Unreadable) }),
        );
        report.extend(emptied.into_iter().map(|(partition, record)| describe_empty(partition, record)));
        Some(report)
    }

    /// Records that the files of this node's partitions are invalid up to their current positions, on all nodes.
    /// `is_partly_flushed` means that only one database was flushed.
    pub(super) fn record_flush(&self, metadata: &Metadata, is_partly_flushed: bool) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }

        let record = |partition: PartitionId| {
            let position = self.core.replicator().last_position(partition)?;
            Some((partition, EmptyRecord { is_partly_flushed, ..empty_at(metadata, partition, position) }))
        };
        let records: Vec<_> = (0..metadata.partitions).map(PartitionId).filter_map(record).collect();

        // The positions are those of other partitions if there has been a split.
        let view = self.core.view();
        if view.metadata.partitions > metadata.partitions {
            return self.record_flush(&view.metadata, is_partly_flushed);
        }

        self.dir.update(|manifest, _| {
            for (partition, record) in records {
                manifest.emptied.insert(partition.slots(metadata.partitions), record);
            }
        });
    }

    /// Records the partitions that have neither keys nor a file, and marks earlier records as refilled.
    ///
    /// A partition must be empty at the same position in two consecutive calls, because the number of its keys and its
    /// position are not read atomically.
    pub(super) fn record_empty(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        all: &[Savable],
        written: &mut WrittenFiles,
    ) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }

        let before = std::mem::take(&mut written.empty);
        let mut empty = Vec::new();
        let mut refilled = Vec::new();

        self.dir.manifest(|manifest| {
            for Savable { partition, position, items, .. } in all {
                let slots = partition.slots(metadata.partitions);
                let known = manifest.emptied.get(slots);

                if *items > 0 || manifest.entries.get(slots).is_some_and(|entry| !entry.was_empty) {
                    refilled.extend(known.is_some_and(|record| !record.is_refilled).then_some(slots));
                } else if !rules.has_unlogged {
                    // With an unreplicated namespace, the primary may have keys although a replica has none.
                    let record = empty_at(metadata, *partition, *position);
                    let is_new = before.get(partition) == Some(&record) && known != Some(&record);

                    empty.extend(is_new.then_some((slots, record)));
                    written.empty.insert(*partition, record);
                }
            }
        });

        if empty.is_empty() && refilled.is_empty() {
            return;
        }
        self.dir.update(|manifest, _| {
            for (slots, record) in empty {
                manifest.emptied.insert(slots, record);
            }
            for slots in refilled {
                for record in manifest.emptied.values_in(slots) {
                    record.is_refilled = true;
                }
            }
        });
    }
}

/// Returns the report of a partition's entry.
pub(super) fn describe(partition: PartitionId, entry: &Entry, now_ms: u64) -> StoredPartition {
    if entry.fault.is_some() {
        return absent(partition, if entry.damage().is_some() { FileState::Damaged } else { FileState::Unreadable });
    }

    let head = &entry.head;
    StoredPartition {
        partition,
        generation: head.generation,
        term: entry.position.term,
        seq: entry.position.seq,
        written_by: head.written_by,
        is_final: entry.is_final(),
        is_partly_flushed: !entry.flushed.is_empty(),
        is_empty: entry.was_empty,
        age_ms: now_ms.saturating_sub(head.written_unix_ms),
        state: FileState::Intact,
        logged_by: entry.logged_by().to_vec(),
        is_folding: false,
        copy_of: head.copy_of.filter(|_| !entry.was_empty),
        is_of_earlier_release: head.level < SAFE_DEFAULTS && !entry.was_empty,
    }
}

fn describe_empty(partition: PartitionId, record: EmptyRecord) -> StoredPartition {
    let EmptyRecord { generation, position: Position { term, seq }, is_refilled, is_partly_flushed } = record;
    let state = if is_refilled { FileState::Refilled } else { FileState::Empty };

    StoredPartition { generation, term, seq, is_partly_flushed, ..absent(partition, state) }
}

fn absent(partition: PartitionId, state: FileState) -> StoredPartition {
    StoredPartition { partition, is_empty: true, state, ..StoredPartition::default() }
}

fn empty_at(metadata: &Metadata, partition: PartitionId, position: Position) -> EmptyRecord {
    let generation = metadata.table[partition.index()].generation;

    EmptyRecord { generation, position, is_refilled: false, is_partly_flushed: false }
}
