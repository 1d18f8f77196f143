//! Checkpoints: the saves of a standalone node that recovers to one point in time.
//!
//! Each partition file is as of its own moment. The write log has the changes since the checkpoint began, and brings all
//! files to the same one.
//!
//! ```text
//! the log is live:  new segment ─► for each batch: write files, sync them and the log, rename them ─► manifest
//! otherwise:        new chain ───► stage all files ─► sync the log ─► manifest ─► rename the files
//! ```
//!
//! The second kind starts the log, or repairs it. It also serves Redis's `save`, for which the log covers only the
//! checkpoint itself. Only the partitions that have changed are written.

mod flushes;

pub(super) use flushes::UnsavedFlushes;

use super::Store;
use super::dir::checkpoint::{FinishedFile, NewFile, Publication, sync_together};
use super::file::{FileHead, FileSummary};
use super::rules::DiskRules;
use super::write_log::manifest::Manifest;
use super::write_log::pacing::Pacer;
use super::write_log::segment::SegmentId;
use super::writing::{SMALL_RESERVE, WrittenFiles};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, PartitionId};
use dcache_replication::saving::Savable;
use dcache_replication::write_log::Durability;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// Combined size of the log and the files below which the log gets no checkpoint. Even small files are costly to replace.
const STORE_BYTES_MIN: u64 = 128 << 20;

/// The lowest possible result of [`Store::log_bytes_max`].
const LOG_BYTES_MIN: u64 = STORE_BYTES_MIN / 2;

/// Number of files that are written before they are synced together, which takes the disk far fewer commits.
pub(super) const FILES_PER_SYNC: usize = 64;

/// Number of attempts to write one partition.
const ATTEMPTS_MAX: usize = 3;

/// The occasion of a checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Occasion {
    /// Whether the node has stopped serving.
    pub is_final: bool,
    pub deadline: Option<Instant>,
}

/// A checkpoint in progress.
struct Checkpoint<'a> {
    store: &'a Store,
    metadata: &'a Metadata,
    rules: &'a DiskRules,
    occasion: Occasion,
    publication: Publication,
    /// The value of [`super::dir::StoreDir::epoch`] at the start.
    epoch: u64,
    /// The epoch of the node's view at the start.
    view_epoch: Epoch,
    /// The first segment that replay needs afterwards.
    first: SegmentId,
    logical_time: u64,
}

impl Store {
    /// Returns whether the node saves by checkpoints, instead of one partition at a time.
    pub(super) fn uses_checkpoints(&self, metadata: &Metadata) -> bool {
        let is_all_served = || metadata.table.iter().all(|config| config.disk_recovery.is_none());
        let has_save_points = || self.core.saves().interval_ms().is_some() && is_all_served();

        !metadata.is_formed() && (self.write_log().is_on() || self.dir.has_log() || has_save_points())
    }

    /// Returns the size of the log that a restart would replay.
    pub(super) fn log_bytes(&self) -> u64 {
        let end = |manifest: &Manifest| if self.is_log_live() { self.write_log().end() } else { manifest.synced };
        self.dir.manifest().map_or(0, |manifest| end(&manifest).saturating_sub(manifest.start))
    }

    /// Returns the size that the log may reach before a checkpoint.
    pub(super) fn log_bytes_max(&self) -> u64 {
        let file_bytes = self.dir.bytes();
        file_bytes.max(STORE_BYTES_MIN.saturating_sub(file_bytes))
    }

    /// Updates the sizes that `INFO` shows.
    pub(super) fn publish_sizes(&self) {
        let log_start = self.dir.manifest().map_or(0, |manifest| manifest.start);
        self.core.saves().set_checkpoint(self.dir.bytes(), log_start);
    }

    /// Returns whether the log needs a checkpoint at once.
    pub(super) fn is_checkpoint_urgent(&self) -> bool {
        if !self.write_log().is_on() {
            return false;
        }

        let log_bytes = self.log_bytes();
        let is_too_long = log_bytes > LOG_BYTES_MIN && log_bytes > self.log_bytes_max();
        !self.is_log_complete() || is_too_long || self.core.saves().is_rewrite_requested()
    }

    /// Takes a checkpoint if one is due.
    pub(super) fn checkpoint_if_due(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
    ) -> io::Result<()> {
        let is_loading = metadata.table.iter().any(|config| config.disk_recovery.is_some());

        // If only some partitions wait for their files, the attempt fails, which refuses the writes to the others.
        if is_loading && (self.unreadable().is_none() || self.dir.has_log()) {
            return Ok(());
        }

        if self.is_checkpoint_urgent() || self.is_checkpoint_due(rules, written) {
            self.checkpoint(metadata, rules, written, Occasion::default())?;
        }
        if let Some(why) = self.write_log().failure() {
            return Err(io::Error::other(why));
        }
        self.record_segment(written)
    }

    /// Records in the manifest that the current segment has records, so that its deletion is noticed.
    pub(super) fn record_segment(&self, written: &mut WrittenFiles) -> io::Result<()> {
        if written.is_segment_recorded || !self.is_log_live() {
            return Ok(());
        }

        let epoch = self.dir.epoch();
        let synced = self.write_log().reached(Durability::Synced);
        if let Some(manifest) = self.dir.manifest().filter(|manifest| synced > manifest.synced) {
            self.dir.write_manifest(epoch, &Manifest { synced, is_closed: false, ..manifest })?;
            written.is_segment_recorded = true;
        }
        Ok(())
    }

    fn is_checkpoint_due(&self, rules: &DiskRules, written: &mut WrittenFiles) -> bool {
        if rules.survives_crash && self.unsaved_flushes.is_checkpoint_overdue() {
            return true;
        }

        let replicator = self.core.replicator();
        let is_outdated = |rules_sum: u32, logical_time: u64| {
            rules_sum != rules.sum || replicator.is_file_expiring(PartitionId(0), logical_time)
        };

        let is_log_outdated =
            |it: Manifest| it.is_live != self.write_log().is_on() || is_outdated(it.rules, it.logical_time);
        let files = self.dir.files();
        if self.dir.manifest().is_some_and(is_log_outdated)
            || files.values().any(|file| is_outdated(file.head.rules, file.head.logical_time))
        {
            return true;
        }

        // The save points decide when the default namespace is saved.
        let has_save_points = rules.default_every_ms == self.core.saves().interval_ms();
        let every_ms = if has_save_points { rules.other_every_ms } else { rules.every_ms };
        let age = self.monotonic().saturating_sub(written.checkpoint_at);
        if every_ms.is_none_or(|every_ms| age.as_millis() < u128::from(every_ms)) {
            return false;
        }

        self.collect_changes(written, &replicator.savable());
        !written.changed.is_empty()
    }

    /// Takes a checkpoint. If it fails, a restart recovers what it would have recovered before.
    pub(super) fn checkpoint(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        occasion: Occasion,
    ) -> io::Result<()> {
        debug_assert!(self.writing.is_locked(), "partition files are written under the `writing` lock");

        // The log follows the node's view, which can be newer than the metadata of the disk thread.
        self.core.replication().disk_writes.set_optional(false);

        let is_logging = self.write_log().is_on();
        if is_logging {
            self.core.saves().begin_rewrite(self.monotonic());
        }

        let result = loop {
            let epoch = self.dir.epoch();
            let result = self.attempt_checkpoint(metadata, rules, written, occasion, epoch);

            // A flush of all keys has taken the directory away.
            if result.is_ok() || self.dir.epoch() == epoch || self.is_ending.load(Relaxed) {
                break result;
            }
        };

        if is_logging {
            self.publish_sizes();
            self.core.saves().end_rewrite(self.monotonic(), result.is_ok());
        }
        match &result {
            Ok(view_epoch) => self.note_checkpoint(written, *view_epoch),
            Err(error) if !self.is_log_live() && self.write_log().is_on() => {
                self.write_log().set_failing(error.to_string());
            }
            Err(_) => {}
        }
        result.map(drop)
    }

    /// Records the end of a checkpoint that began when the node's view had `view_epoch`.
    pub(super) fn note_checkpoint(&self, written: &mut WrittenFiles, view_epoch: Epoch) {
        written.note_checkpoint(self.monotonic());
        self.write_log().note_checkpoint(view_epoch);
    }

    /// Returns the epoch that the node's view had at the start.
    fn attempt_checkpoint(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        occasion: Occasion,
        epoch: u64,
    ) -> io::Result<Epoch> {
        let view_epoch = self.core.view().epoch();
        if metadata.table.iter().any(|config| config.disk_recovery.is_some()) {
            return Err(io::Error::other("some partitions have not been loaded"));
        }

        // This notices a gap, which ends the chain.
        self.append_to_log();
        let publication = if self.is_log_live() { Publication::Single } else { Publication::Staged };
        let is_window = !self.write_log().is_on();
        let replicator = self.core.replicator();
        let logical_time = replicator.file_invalidation_time(PartitionId(0));

        let first = match publication {
            Publication::Single => self.rotate_log()?,
            Publication::Staged => {
                self.dir.settle()?;
                replicator.set_log_window(is_window);
                replicator.await_unrecorded_flushes();
                self.begin_chain()
            }
        };

        let checkpoint =
            Checkpoint { store: self, metadata, rules, occasion, publication, epoch, view_epoch, first, logical_time };
        if publication == Publication::Single && is_broken(Rule::SegmentsAwaitTheFiles) {
            checkpoint.commit(is_window, BTreeMap::new())?;
        }

        let pacer = (publication == Publication::Single).then(|| self.pace_log(first.start));
        let result =
            checkpoint.write_files(written, pacer.as_ref()).and_then(|files| checkpoint.commit(is_window, files));

        if publication == Publication::Staged && (is_window || result.is_err()) {
            self.abandon_chain();
            replicator.set_log_window(false);
        }

        let settled = self.dir.settle();
        result.and(settled)?;
        written.changed.clear();
        Ok(view_epoch)
    }

    /// Saves everything at shutdown.
    pub(super) fn checkpoint_last(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        deadline: Instant,
    ) -> io::Result<()> {
        self.append_to_log();

        if let Some(manifest) = self.dir.manifest().filter(|_| self.is_log_complete() && rules.is_all_logged) {
            self.flush_chain(manifest.chain, false)?;
        } else {
            self.collect_changes(written, &self.core.replicator().savable());
            if rules.has_stop || self.dir.has_log() || !written.changed.is_empty() {
                self.checkpoint(metadata, rules, written, Occasion { is_final: true, deadline: Some(deadline) })?;
            }
        }

        // This only helps to detect later damage, so a full disk need not fail the shutdown.
        let _ = self.close_log();
        self.finish_last_write()
    }
}

impl Checkpoint<'_> {
    /// Writes the partitions that need it. Returns the stamps of all files that there are afterwards.
    fn write_files(
        &self,
        written: &mut WrittenFiles,
        pacer: Option<&Pacer<'_>>,
    ) -> io::Result<BTreeMap<PartitionId, u32>> {
        let store = self.store;
        let files = store.dir.files();

        // The chain has begun, so the log has every change that this misses.
        let mut due = store.core.replicator().savable();
        store.collect_changes(written, &due);
        due.retain(|held| {
            written.changed.contains(&held.partition) || self.is_outdated(held, files.get(&held.partition))
        });

        let mut stamps: BTreeMap<_, _> = files.iter().map(|(partition, file)| (*partition, file.stamp())).collect();
        let mut done = 0;
        for batch in due.chunks(FILES_PER_SYNC) {
            let mut unsynced = Vec::new();
            for held in batch {
                unsynced.extend(self.write_partition(held, files.contains_key(&held.partition))?);

                done += 1;
                if let Some(pacer) = pacer {
                    pacer.advance(done, due.len());
                }
            }

            self.publish(&unsynced)?;
            stamps.extend(unsynced.iter().map(|file| (file.partition(), file.stamp())));
        }
        Ok(stamps)
    }

    /// Returns whether a partition needs a new file although its keys have not changed.
    fn is_outdated(&self, held: &Savable, file: Option<&FileSummary>) -> bool {
        let needs_final = self.occasion.is_final && self.rules.has_stop;
        let Some(FileSummary { head, .. }) = file else { return held.items > 0 };

        needs_final
            || self.store.write_log().has_uncovered_keys()
            || head.rules != self.rules.sum
            || self.store.core.replicator().is_file_expiring(held.partition, head.logical_time)
    }

    /// Writes a partition's file, and returns it unsynced. Returns `None` if it needs none.
    fn write_partition(&self, held: &Savable, has_file: bool) -> io::Result<Option<FinishedFile>> {
        let Checkpoint { store, occasion, .. } = *self;
        store.dir.require_free_space(held.bytes, SMALL_RESERVE)?;

        for _ in 0..ATTEMPTS_MAX {
            if let Some(file) = self.try_partition(held, has_file)? {
                return Ok(file);
            }
            if !self.should_continue() {
                let why = if occasion.is_final { "--persist-timeout has passed" } else { "the save was interrupted" };
                return Err(io::Error::new(io::ErrorKind::Interrupted, why));
            }
        }

        let why = "changes faster than it can be saved, or long scripts keep it locked";
        Err(io::Error::other(format!("partition {} {why}", held.partition.0)))
    }

    fn should_continue(&self) -> bool {
        let Occasion { is_final, deadline } = self.occasion;
        deadline.is_none_or(|deadline| Instant::now() < deadline) && (is_final || !self.store.is_ending.load(Relaxed))
    }

    /// Like [`Checkpoint::write_partition`], but returns `None` if the attempt was abandoned.
    fn try_partition(&self, held: &Savable, has_file: bool) -> io::Result<Option<Option<FinishedFile>>> {
        let Checkpoint { store, metadata, occasion, .. } = *self;
        let head = store.head_of(metadata, held.partition, self.rules.sum, occasion.is_final);
        let head = FileHead { keys: held.items, chain: Some(self.first.chain), ..head };
        let create = || store.dir.create_for(self.publication, &head);

        let replicator = store.core.replicator();
        let Some(mut saving) = replicator.begin_saving(held.partition, occasion.is_final) else { return Ok(None) };

        // An empty partition is saved too, because an open request may have emptied it.
        let mut writer: Option<NewFile> = None;
        let mut add = |frame: &[u8]| match &mut writer {
            Some(writer) => writer.add(frame),
            None if frame.is_empty() => Ok(()),
            None => writer.insert(create()?).add(frame),
        };
        let saved = store.save_partition(&mut add, &mut saving, 0, &|| self.should_continue());

        let seq = saving.log_offset();
        replicator.end_saving(saving);
        let Some(Position { term, .. }) = saved? else { return Ok(None) };

        let writer = match writer {
            Some(writer) => writer,
            None if has_file => create()?,
            None => return Ok(Some(None)),
        };
        Ok(Some(Some(writer.finish(Position { term, seq })?)))
    }

    /// Syncs a batch of files, and puts them into use unless they are staged.
    fn publish(&self, files: &[FinishedFile]) -> io::Result<()> {
        sync_together(files)?;

        if files.is_empty() || (self.publication == Publication::Staged && !is_broken(Rule::SavesAreAtomic)) {
            return Ok(());
        }

        // A file has whole requests, whose changes to other partitions may exist only in the log.
        if !is_broken(Rule::FilesAwaitTheLog) {
            self.store.flush_chain(self.first.chain, false)?;
        }
        files.iter().try_for_each(|file| self.store.dir.publish(file))
    }

    fn commit(&self, is_window: bool, stamps: BTreeMap<PartitionId, u32>) -> io::Result<()> {
        let store = self.store;

        // A node with neither a log nor save points is returning to separate files, which may come and go.
        let is_returning = is_window && store.core.saves().interval_ms().is_none();
        let stamps = (!is_returning).then_some(stamps);

        let saved_flushes = store.unsaved_flushes.count();
        let synced = store.flush_chain(self.first.chain, is_window)?;

        let manifest = Manifest {
            chain: self.first.chain,
            start: self.first.start,
            synced,
            is_live: !is_window,
            is_encrypted: store.dir.key().is_some(),
            rules: self.rules.sum,
            logical_time: self.logical_time,
            written_unix_ms: store.unix_ms(),
            flushed: Default::default(),
            files: stamps.iter().flat_map(BTreeMap::keys).copied().collect(),
            stamps,
            is_closed: false,
            epoch: self.view_epoch,
            member: None,
        };

        match self.publication {
            Publication::Single => store.dir.write_manifest(self.epoch, &manifest),
            Publication::Staged => store.commit_staged(self.epoch, manifest, saved_flushes),
        }
    }
}
