//! Decides when a partition file may be removed: only if a newer copy is on a disk, or at the operator's request.
//!
//! A lack of disk space or memory, or one start with other settings, must never cause a permanent loss. The manual
//! (`persistence.md`) lists every case. Flushes remove files too; see `recorder.rs`.

use super::Store;
use super::dir::{KEPT_DIR, StoreDir};
use super::file::FileSummary;
use dcache_cluster::failover::{Change, Configuration};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{NodeId, PartitionId};
use std::io;
use std::sync::atomic::Ordering::Relaxed;

impl Store {
    /// Returns whether the node saves keys, or at least loads them.
    pub fn is_in_use(&self, metadata: &Metadata) -> bool {
        metadata.persists() || self.is_load_only.load(Relaxed)
    }

    /// Returns whether a proposal must wait, because it would complete a move and thereby release all files of the
    /// partition before this node has written one. The primary repeats its proposals.
    pub fn must_defer(&self, metadata: &Metadata, partition: PartitionId, change: &Change) -> bool {
        let moving = metadata.table.get(partition.index()).and_then(|config| config.moving.as_ref());
        let Some(moving) = moving.filter(|_| *change == Change::Settle) else { return false };

        let keeps_a_holder = moving.from.iter().any(|node| moving.to.contains(node));
        let is_periodic = self.rules(metadata).is_some_and(|rules| rules.every_ms.is_some());

        // A failing disk must not block a move for the sake of keys that the next write would leave unprotected anyway.
        let is_clean = self.core.replicator().is_clean(partition) && !self.is_save_failing.load(Relaxed);

        ((is_periodic && !keeps_a_holder) || (is_clean && self.locked.is_none()))
            && !self.core.replicator().is_based(partition)
            && !self.dir.has_durable_file(partition)
            && self.core.replicator().has_entries(partition)
    }

    /// Reports that the caller has added files to [`KEPT_DIR`], so that they are encrypted like the others.
    pub fn note_kept_files(&self) {
        self.dir.note_kept();
    }

    /// Deletes all partition files and stops writing. Called when the node has been removed from its cluster.
    pub fn drop_all(&self) {
        self.is_ending.store(true, Relaxed);
        self.abandon_chain();
        self.dir.forget(None);
        self.sweep();
    }

    /// Forgets all files if the operator has turned persistence off at run time.
    pub(super) fn drop_if_turned_off(&self, metadata: &Metadata) {
        if (metadata.persists() || metadata.is_formed()) && !self.saves_only_some_keys(metadata) {
            self.is_load_only.store(false, Relaxed);
        }
        if self.is_in_use(metadata) || self.locked.is_some() || self.dir.is_empty() {
            return;
        }

        if self.release_standalone_files(metadata).is_ok() {
            // Flushes are not recorded while persistence is off, so rule out the files of absent nodes now.
            self.record_flush(metadata, false);
            self.dir.forget(None);
        }
    }

    /// Preserves the files that were only loaded, if the saves that now begin would leave out some of their keys. No
    /// file may be written until this has succeeded, so the caller holds the `writing` lock.
    pub(super) fn keep_loaded_files(&self, metadata: &Metadata) -> io::Result<()> {
        if !self.is_load_only.load(Relaxed) || !self.saves_only_some_keys(metadata) {
            return Ok(());
        }

        let kept = match self.dir.has_log() {
            true => self.dir.keep_all(),
            false => self.dir.files().into_keys().try_for_each(|partition| self.dir.keep_copy(partition)),
        };
        kept.map_err(|error| io::Error::other(format!("cannot keep the earlier files in {KEPT_DIR}/: {error}")))?;

        self.is_load_only.store(false, Relaxed);
        tracing::warn!("only some namespaces are saved from now on; the earlier files stay in {KEPT_DIR}/");
        Ok(())
    }

    /// Returns whether this is a standalone node that persists some of its namespaces but not others.
    fn saves_only_some_keys(&self, metadata: &Metadata) -> bool {
        !metadata.is_formed() && self.rules(metadata).is_some_and(|rules| rules.has_off)
    }

    /// Forgets the files of partitions that other nodes now hold, or whose data has been given up.
    pub(super) fn drop_superseded(&self, metadata: &Metadata) -> io::Result<()> {
        self.release_standalone_files(metadata)?;

        let me = self.core.config().member();
        if let Some(cluster) = metadata.cluster_id {
            if self.dir.has_standalone_log() {
                self.abandon_chain();
                self.dir.forget(None);
            }

            for FileSummary { head, .. } in self.dir.files().into_values() {
                let config = metadata.table.get(head.partition.index());
                let is_needed = head.cluster == cluster
                    && config.is_some_and(|config| {
                        config.is_in_file_of(head.generation) && config.replicas.contains(&me.node)
                    });
                // The node may already hold a partition that `metadata` does not give it.
                if !is_needed && !self.core.replicator().is_based(head.partition) {
                    self.dir.forget(Some(head.partition));
                }
            }
        }

        // An unreadable file is obsolete once its partition is served, and this node is in sync or not needed.
        let is_obsolete = |config: &Configuration| {
            config.primary.is_some() && (config.in_sync.contains(&me) || !config.replicas.contains(&me.node))
        };
        for partition in self.dir.unreadable().into_keys() {
            if metadata.table.get(partition.index()).is_some_and(is_obsolete) {
                self.dir.forget(Some(partition));
            }
        }
        Ok(())
    }

    /// Preserves a file with keys that were not loaded. A failure is reported, but does not block the other keys.
    pub(super) fn keep_copy(&self, partition: PartitionId) {
        if let Err(error) = self.dir.keep_copy(partition) {
            self.counts.errors.fetch_add(1, Relaxed);
            tracing::error!("cannot keep the file of partition {} in {KEPT_DIR}/: {error}", partition.0);
        }
    }

    /// Sets aside the files from before the node joined its cluster, unless it had loaded them. In that case it could
    /// join only because they were empty, or because the operator passed `--drop-keys`.
    pub(super) fn release_standalone_files(&self, metadata: &Metadata) -> io::Result<()> {
        match metadata.cluster_id {
            Some(cluster) if !self.was_standalone.load(Relaxed) => keep_standalone_files(&self.dir, cluster, true),
            _ => Ok(()),
        }
    }
}

/// Moves the files that the node wrote before it joined `cluster` to [`KEPT_DIR`].
pub(super) fn keep_standalone_files(dir: &StoreDir, cluster: NodeId, is_member: bool) -> io::Result<()> {
    let has_log = is_member && dir.has_standalone_log();
    if has_log {
        dir.keep_all()?;
        dir.forget(None);
    }

    let mut files = dir.files();
    files.retain(|_, file| file.head.cluster != cluster);

    for partition in files.keys() {
        dir.keep_copy(*partition)?;
        dir.forget(Some(*partition));
    }

    if has_log || !files.is_empty() {
        tracing::warn!("the keys that this node saved before it joined the cluster were moved to {KEPT_DIR}/");
    }
    Ok(())
}
