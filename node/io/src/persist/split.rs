//! Keeps the partition files usable when the partitions are split.
//!
//! The disk thread gives each child a link to its parent's file (`dir/split.rs`), and then replaces the links with files
//! of the children's own. Until the links exist, the files have the old numbers, and none is loaded or written. A node
//! that was stopped in between does the same after its next start.

use super::Store;
use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::control::Job;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

impl Store {
    /// Returns what this disk holds of each partition, for the leader. Returns `None` while the leader may know a split
    /// that this node does not.
    pub fn report(&self) -> Option<Vec<StoredPartition>> {
        let metadata = &self.core.view().metadata;
        // No split completes without the consent of every registered process.
        if !self.is_registered(metadata) || metadata.pending_split.is_some() {
            return None;
        }

        let count = self.file_count(metadata);
        let files = self.stored();
        if count != self.file_count(metadata) || count > metadata.partitions {
            return None;
        }

        let mut report = Vec::new();
        for file in files {
            let children = file.partition.children(count, metadata.partitions);
            report.extend(children.map(|partition| StoredPartition { partition, ..file.clone() }));
        }

        self.empty.follow_split(metadata);
        report.extend(self.empty.stored(metadata));
        Some(report)
    }

    /// Returns the partition count to which the numbers of the files refer.
    pub(super) fn file_count(&self, metadata: &Metadata) -> u16 {
        self.dir.partitions().unwrap_or(metadata.initial_partitions())
    }

    /// Gives the files the partition numbers of `metadata`. They must not be used if this fails.
    pub(super) fn follow_split(&self, metadata: &Metadata) -> io::Result<()> {
        if !metadata.is_formed() {
            return Ok(());
        }

        self.empty.follow_split(metadata);
        let result = self.renumber_files(metadata);

        let was_failing = self.is_split_failing.swap(result.is_err(), Relaxed);
        if let Err(error) = &result {
            let why = format!("cannot renumber the partition files after a split: {error}");
            if !was_failing {
                self.counts.errors.fetch_add(1, Relaxed);
                tracing::error!("{why}; retrying");
            }
            self.core.jobs().record(Job::Persist, self.unix_ms(), Err(why));
        }
        result
    }

    fn renumber_files(&self, metadata: &Metadata) -> io::Result<()> {
        // The disk thread and the shutdown can both get here.
        let mut written = self.writing.lock();
        let count = self.file_count(metadata);
        if count == metadata.partitions {
            return Ok(());
        }
        if count > metadata.partitions {
            return Err(io::Error::other(format!("they are for {count} partitions, but the cluster has fewer")));
        }

        self.release_standalone_files(metadata)?;
        for (partition, file) in self.dir.files() {
            if Some(file.head.cluster) != metadata.cluster_id {
                self.dir.forget(Some(partition));
            }
        }

        self.dir.split(count, metadata.partitions)?;
        *written = Default::default();
        self.split_damaged_files(count, metadata.partitions);
        Ok(())
    }
}
