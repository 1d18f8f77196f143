//! Decides when a partition file may be removed: only if a newer copy is on a disk, or at the operator's request.
//!
//! A lack of disk space or memory, or one start with other settings, must never cause a permanent loss. The manual
//! (`persistence.md`) lists every case. Flushes remove files too; see `recorder.rs`.

use super::Store;
use dcache_cluster::failover::{Change, Configuration};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{NodeId, PartitionId};
use dcache_storage::manifest::{Entry, Manifest};
use dcache_storage::{ALL_SLOTS, KEPT_DIR};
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
            && !self.dir.is_saved(partition.slots(metadata.partitions))
            && self.core.replicator().has_entries(partition)
    }

    /// Reports that the caller has added files to [`KEPT_DIR`], so that they are encrypted like the others.
    pub fn note_kept_files(&self) {
        self.dir.note_kept();
    }

    /// Deletes all saved keys and stops writing. Called when the node has been removed from its cluster.
    pub fn drop_all(&self) {
        self.is_ending.store(true, Relaxed);
        self.abandon_chain();
        self.discard_all();
        self.sweep();
    }

    /// Discards all saved keys if the operator has turned persistence off at run time.
    pub(super) fn drop_if_turned_off(&self, metadata: &Metadata) {
        if (metadata.persists() || metadata.is_formed()) && !self.saves_only_some_keys(metadata) {
            self.is_load_only.store(false, Relaxed);
        }
        if self.is_in_use(metadata) || self.locked.is_some() || self.dir.is_empty() {
            return;
        }

        // Flushes are not recorded while persistence is off, so rule out the files of absent nodes now.
        self.discard_all();
        self.record_flush(metadata, false);
    }

    fn discard_all(&self) {
        self.dir.discard(ALL_SLOTS, None);

        if let Err(error) = self.dir.remove_remains() {
            tracing::warn!("cannot remove the damaged files in {}: {error}", self.dir.path().display());
        }
    }

    /// Preserves the files that were only loaded, if the saves that now begin would leave out some of their keys. No
    /// file may be written until this has succeeded, so the caller holds the `writing` lock.
    pub(super) fn keep_loaded_files(&self, metadata: &Metadata) -> io::Result<()> {
        if !self.is_load_only.load(Relaxed) || !self.saves_only_some_keys(metadata) {
            return Ok(());
        }

        let kept = self.dir.keep();
        kept.map_err(|error| io::Error::other(format!("cannot keep the earlier files in {KEPT_DIR}/: {error}")))?;

        self.is_load_only.store(false, Relaxed);
        tracing::warn!("only some namespaces are saved from now on; the earlier files stay in {KEPT_DIR}/");
        Ok(())
    }

    /// Returns whether this is a standalone node that persists some of its namespaces but not others.
    fn saves_only_some_keys(&self, metadata: &Metadata) -> bool {
        !metadata.is_formed() && self.rules(metadata).is_some_and(|rules| rules.has_off)
    }

    /// Discards the states of partitions that other nodes now hold, or whose data has been given up.
    pub(super) fn drop_superseded(&self, metadata: &Metadata) {
        if !metadata.is_formed() {
            return;
        }

        let me = self.core.config().member();
        let is_superseded = |entry: &Entry, config: &Configuration| {
            let is_holder = config.replicas.contains(&me.node);

            // An unreadable file is obsolete once its partition is served, and this node is in sync or not needed.
            match entry.unreadable() {
                Some(_) => config.primary.is_some() && (config.in_sync.contains(&me) || !is_holder),
                None => entry.fault.is_none() && !(is_holder && config.is_in_file_of(entry.head.generation)),
            }
        };

        for (partition, entry) in self.dir.entries(metadata.partitions) {
            // The node may already hold a partition that `metadata` does not give it.
            if is_superseded(&entry, &metadata.table[partition.index()]) && !self.core.replicator().is_based(partition)
            {
                self.dir.discard(partition.slots(metadata.partitions), None);
            }
        }
    }

    /// Removes the states that do not belong to `cluster`. Those from before the node joined it are preserved, unless the
    /// node had loaded them. It could then join only because they were empty, or because of `--drop-keys`.
    pub(super) fn release_standalone_files(&self, cluster: NodeId) -> io::Result<()> {
        let has_standalone_log = |manifest: &Manifest| manifest.log.as_ref().is_some_and(|chain| !chain.is_of_member);
        let has_others = |manifest: &Manifest| manifest.entries.values().any(|entry| entry.head.cluster != cluster);
        if !self.dir.manifest(|it| has_standalone_log(it) || has_others(it) || it.checkpoint.is_some()) {
            return Ok(());
        }

        let node = self.core.config().id;
        let has_own = self.dir.manifest(|manifest| manifest.entries.values().any(|entry| entry.head.cluster == node));
        if has_own && !self.was_standalone.load(Relaxed) {
            self.dir.keep()?;
            tracing::warn!("the keys that this node saved before it joined the cluster were moved to {KEPT_DIR}/");
        }

        if self.dir.manifest(has_standalone_log) {
            self.abandon_chain();
        }
        self.dir.update(|manifest, _| {
            manifest.entries.retain(|entry| entry.head.cluster == cluster);
            manifest.checkpoint = None;

            if has_standalone_log(manifest) {
                manifest.set_log(None);
            }
        });
        Ok(())
    }
}
