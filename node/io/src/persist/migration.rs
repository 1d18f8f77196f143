//! Completes the conversion of an earlier release's store, once the cluster's metadata and the data key are known.
//!
//! `migration.rs` in `dcache-storage` does the rest when the store is opened.

use super::Store;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_replication::write_log::{EarlierBase, EarlierStarts, FileOrigin};
use dcache_storage::file::FileHead;
use dcache_storage::manifest::{Chain, Entry};
use std::io;

impl Store {
    /// Gives their slots to the converted entries that had only a partition number.
    pub(super) fn place_earlier_entries(&self, metadata: &Metadata) {
        if self.dir.manifest(|manifest| manifest.migration.needs_count()) {
            self.dir.update(|manifest, _| manifest.place(metadata.initial_partitions()));
        }
    }

    /// Links the entries to the log of a cluster member of release 0.3.0, as its start records say.
    pub(super) fn link_earlier_log(&self, metadata: &Metadata) -> io::Result<()> {
        let Some(chain) = self.dir.manifest(|manifest| manifest.log.clone().filter(|_| manifest.migration.lacks_links))
        else {
            return Ok(());
        };

        let mut starts = EarlierStarts::new(metadata.partitions);
        self.dir.forget_cached(&chain)?;
        let read = self.dir.read_chain(&chain, u64::MAX, |start, batch| {
            starts.add(start, batch);
            Ok(())
        });
        if let Err(error) = read {
            self.tolerate(io::Error::other(format!("the write log in {}: {error}", self.dir.path().display())))?;
        }

        let mut entries = self.dir.entries(metadata.partitions);
        let mut linked = Vec::new();
        for partition in (0..metadata.partitions).map(PartitionId) {
            let entry = entries.remove(&partition).filter(|entry| !entry.was_empty);
            let Some(origin) = origin_of(entry.as_ref(), &chain) else { continue };
            let Some(base) = starts.base(partition, origin) else { continue };

            let entry =
                entry.filter(|_| base.has_file).unwrap_or_else(|| self.empty_base(metadata, partition, &chain, base));
            let head = FileHead { generation: base.generation, ..entry.head.clone() };
            linked.push((partition, Entry { head, link: Some(base.link), ..entry }));
        }

        self.dir.update(|manifest, _| {
            for (partition, entry) in linked {
                manifest.entries.insert(partition.slots(metadata.partitions), entry);
            }
            manifest.migration.lacks_links = false;
        });
        Ok(())
    }

    fn empty_base(&self, metadata: &Metadata, partition: PartitionId, chain: &Chain, base: EarlierBase) -> Entry {
        let head = self.head_of(metadata, partition, chain.rules, false);
        let head = FileHead { written_by: chain.writer, logical_time: base.logical_time, copy_of: None, ..head };

        Entry { head, position: base.link.position, ..Entry::default() }
    }
}

/// Returns the relation of an entry to the log, or `None` if the log cannot continue it.
fn origin_of(entry: Option<&Entry>, chain: &Chain) -> Option<FileOrigin> {
    let Some(entry) = entry else { return Some(FileOrigin::Missing) };
    let head = &entry.head;

    match &head.log {
        _ if entry.damage().is_some() => None,
        Some(link) if link.chain == Some(chain.id) => link.save.map(FileOrigin::Saved),
        link if head.written_by == chain.writer && (link.is_none() || head.is_final) => None,
        _ => Some(FileOrigin::Earlier),
    }
}
