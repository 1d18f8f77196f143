//! Decides when a running node takes a checkpoint, and which partitions that saves.
//!
//! | node | occasion | partitions |
//! |---|---|---|
//! | standalone | any partition is due, or the log is too long, incomplete or not live | all that have changed, as one state |
//! | member with a write log | the log is too long, incomplete or not live | all |
//! | member with a write log | a partition is due, or has no base, as after a full sync | that one |
//! | any other | a partition is due | that one |
//!
//! A partition is *due* if it has changed and its interval has passed, or if its file must leave the disk.

mod bases;
mod state;

use super::Store;
use super::checkpoint::{Checkpoint, Kind};
use super::rules::DiskRules;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::control::Job;
use dcache_replication::saving::Savable;
use dcache_replication::write_log::Durability;
use dcache_storage::manifest::{EmptyRecord, Entry, Manifest};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Interval between checks for partitions that are due.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Retry delay after a disk error or a lack of space.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Number of abandoned saves of a partition that count as a failure.
const ATTEMPTS_MAX: u32 = 3;

/// Combined size of the log and the files below which the log gets no checkpoint. Even small files are costly to replace.
const STORE_BYTES_MIN: u64 = 128 << 20;

/// Number of earlier processes whose logs a restart may have to replay.
const SEALED_CHAINS_MAX: usize = 8;

/// The state of the checkpoints.
#[derive(Debug, Default)]
pub struct WrittenFiles {
    /// The partition count to which the numbers refer.
    partitions: u16,
    /// The partitions that the engine has reported as changed, and that have not been saved since.
    changed: BTreeSet<PartitionId>,
    /// The partitions whose files are dated before invalidations that they may already reflect. Loading such a file
    /// would drop a key that was written again after its invalidation, so it is replaced even if nothing changes.
    backdated: BTreeSet<PartitionId>,
    /// The number of consecutive abandoned saves of each partition that is still due.
    abandoned: BTreeMap<PartitionId, u32>,
    /// Whether the manifest proves that the log has a segment from after the last checkpoint or the start.
    is_segment_recorded: bool,
    /// Monotonic time before which no file is written.
    pub(super) not_before: Duration,
    /// Number of consecutive checkpoints of a cluster member that were interrupted.
    interruptions: u32,
    /// The partitions that had neither keys nor a file at the previous check.
    pub(super) empty: BTreeMap<PartitionId, EmptyRecord>,
}

impl WrittenFiles {
    /// Has the next iteration of the disk thread write the files that are due.
    pub(super) fn retry_soon(&mut self) {
        self.not_before = Duration::ZERO;
    }

    /// Forgets the partitions' numbers if there has been a split. The files are then shared, and therefore due.
    pub(super) fn follow_split(&mut self, metadata: &Metadata) {
        if self.partitions != metadata.partitions {
            *self = WrittenFiles { partitions: metadata.partitions, ..WrittenFiles::default() };
        }
    }

    pub(super) fn note_save(&mut self, partition: PartitionId, is_backdated: bool) {
        self.changed.remove(&partition);
        self.abandoned.remove(&partition);

        match is_backdated {
            true => self.backdated.insert(partition),
            false => self.backdated.remove(&partition),
        };
    }

    pub(super) fn note_checkpoint(&mut self) {
        self.is_segment_recorded = false;
        self.interruptions = 0;
    }
}

impl Store {
    /// Takes the checkpoints that are due.
    pub(super) fn write_due(&self, metadata: &Metadata) {
        let mut written = self.writing.lock();
        written.follow_split(metadata);

        let log = self.write_log();
        let now = self.monotonic();

        // Writes are refused while the log is failing or lacks a base, so they must not wait for the usual retry.
        if log.failure().is_some() || log.is_of_member() {
            written.not_before = written.not_before.min(now + WRITE_INTERVAL);
        }

        let is_urgent = || (log.is_of_member() && log.is_base_wanted()) || self.needs_new_log();
        if now < written.not_before && (self.is_save_failing.load(Relaxed) || !is_urgent()) {
            return;
        }

        // A move may be waiting for its file.
        let is_moving = metadata.table.iter().any(|config| config.moving.is_some());
        written.not_before = if is_moving { now } else { now + WRITE_INTERVAL };

        let rules = self.rules(metadata);
        let saved = rules.as_ref().map_or(Ok(()), |rules| {
            self.keep_loaded_files(metadata)?;
            self.drop_superseded(metadata);
            self.save_due(metadata, rules, &mut written)
        });
        let result =
            saved.and_then(|()| self.dir.commit()).and_then(|()| self.end_transition(metadata, rules.as_ref()));
        let was_failing = self.is_save_failing.swap(result.is_err(), Relaxed);

        if let Err(error) = result {
            self.counts.errors.fetch_add(1, Relaxed);
            if !was_failing && !self.is_ending.load(Relaxed) {
                tracing::error!("cannot write partitions to disk: {error}; keeping the previous files");
            }

            self.core.jobs().record(Job::Persist, self.unix_ms(), Err(error.to_string()));
            written.not_before = self.monotonic() + AGAIN_AFTER;
            return;
        }

        // The recorder has logged this failure, and retries.
        if let Err(error) = self.invalidations.check() {
            self.core.jobs().record(Job::Persist, self.unix_ms(), Err(error.to_string()));
        } else if !rules.is_some_and(|rules| rules.survives_crash) {
            self.core.jobs().remove(Job::Persist);
        } else if written.abandoned.is_empty() {
            self.core.jobs().record(Job::Persist, self.unix_ms(), Ok(()));
        }
    }

    /// Adds the partitions that have changed since the previous call to `written`.
    pub(super) fn collect_changes(&self, written: &mut WrittenFiles, all: &[Savable]) {
        let partitions = all.iter().map(|held| held.partition);

        written.changed.extend(partitions.filter(|partition| self.core.replicator().take_changed(*partition)));
    }

    /// Returns whether a partition may differ from its `entry`.
    pub(super) fn has_changed(&self, held: &Savable, entry: &Entry, written: &WrittenFiles) -> bool {
        let needs_new_date = written.backdated.contains(&held.partition)
            && entry.head.logical_time < self.core.replicator().file_invalidation_time(held.partition);

        written.changed.contains(&held.partition) || needs_new_date || !entry.flushed.is_empty()
    }

    /// Returns whether an entry must be replaced even if its partition has not changed.
    pub(super) fn is_outdated(&self, partition: PartitionId, entry: &Entry, rules: &DiskRules, count: u16) -> bool {
        is_unfit(entry, rules, count) || self.core.replicator().is_file_expiring(partition, entry.head.logical_time)
    }

    /// Returns the interval at which the disk thread saves, if any. On a standalone node, Redis's save points decide when
    /// the default namespace is saved.
    pub(super) fn own_interval_ms(&self, metadata: &Metadata, rules: &DiskRules) -> Option<u64> {
        let has_save_points = !metadata.is_formed() && rules.default_every_ms == self.core.saves().interval_ms();

        if has_save_points { rules.other_every_ms } else { rules.every_ms }
    }

    /// Returns the size of the log that a restart would replay.
    pub(super) fn log_bytes(&self) -> u64 {
        let end = self.is_log_live().then(|| self.write_log().end());

        self.dir.manifest(|manifest| {
            let current =
                manifest.log.as_ref().map_or(0, |chain| end.unwrap_or(chain.synced).saturating_sub(chain.start));
            current + adopted_bytes(manifest)
        })
    }

    /// Returns the size that the log may reach before a checkpoint.
    pub(super) fn log_bytes_max(&self) -> u64 {
        let file_bytes = self.dir.manifest(Manifest::file_bytes);
        file_bytes.max(STORE_BYTES_MIN.saturating_sub(file_bytes))
    }

    /// Updates the sizes that `INFO` shows.
    pub(super) fn publish_sizes(&self) {
        let (base_bytes, log_start) = self.dir.manifest(|manifest| {
            (manifest.file_bytes() + adopted_bytes(manifest), manifest.log.as_ref().map_or(0, |chain| chain.start))
        });

        self.core.saves().set_checkpoint(base_bytes, log_start);
    }

    fn save_due(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> io::Result<()> {
        let log = self.write_log();

        if metadata.is_formed() {
            match (log.is_of_member(), metadata.has_write_log()) {
                (true, true) => self.save_bases(metadata, rules, written)?,
                (false, false) => return self.save_partitions(metadata, rules, written),
                // The node has not applied the same settings yet.
                _ => written.retry_soon(),
            }
        } else if !log.is_on() && !rules.survives_crash {
            return self.save_partitions(metadata, rules, written);
        } else if is_loading(metadata) && (self.unreadable().is_none() || self.dir.manifest(Manifest::is_one_state)) {
            return Ok(());
        } else if is_loading(metadata) && !log.is_on() {
            // Only some partitions wait for their files, and the others must be saved meanwhile.
            return self.save_partitions(metadata, rules, written);
        } else if self.needs_new_log() || self.is_state_due(metadata, rules, written) {
            self.save_state(metadata, rules, written, None)?;
        }

        if let Some(why) = log.failure() {
            return Err(io::Error::other(why));
        }

        // The manifest must know that the current segment has records, so that its deletion is noticed.
        if !written.is_segment_recorded {
            written.is_segment_recorded = self.record_synced(log.reached(Durability::Synced));
        }
        Ok(())
    }

    /// Returns whether the log needs a checkpoint of all partitions at once.
    fn needs_new_log(&self) -> bool {
        if !self.write_log().is_on() {
            return false;
        }

        let log_bytes = self.log_bytes();
        let is_too_long = log_bytes > STORE_BYTES_MIN / 2 && log_bytes > self.log_bytes_max();
        let has_too_many_chains = self.dir.manifest(|manifest| manifest.adopted_chains().count() > SEALED_CHAINS_MAX);

        !self.is_log_complete() || is_too_long || has_too_many_chains || self.core.saves().is_rewrite_requested()
    }

    /// Returns those of the `held` partitions that are due, if their interval is `every_ms`.
    fn due(
        &self,
        (metadata, rules): (&Metadata, &DiskRules),
        written: &mut WrittenFiles,
        mut held: Vec<Savable>,
        every_ms: Option<u64>,
    ) -> Vec<Savable> {
        self.collect_changes(written, &held);
        let entries = self.dir.entries(metadata.partitions);
        let now_ms = self.unix_ms();

        held.retain(|held| {
            // Every holder of a clean partition needs a file, because the node that loaded it may lose its own.
            let is_clean = self.core.replicator().is_clean(held.partition);
            let Some(entry) = entries.get(&held.partition).filter(|entry| !entry.was_empty) else {
                return held.items > 0 && (every_ms.is_some() || is_clean);
            };

            if self.is_outdated(held.partition, entry, rules, metadata.partitions) {
                return rules.survives_crash || is_clean || is_unfit(entry, rules, metadata.partitions);
            }

            // The other databases are as of an earlier moment than the flushed one.
            if !entry.flushed.is_empty() && entry.head.chain.is_some() && rules.survives_crash {
                return true;
            }

            // A clock that was set back must not suspend the saves.
            let age_ms = now_ms.checked_sub(entry.head.written_unix_ms);
            let is_old = every_ms.is_some_and(|every_ms| age_ms.is_none_or(|age_ms| age_ms >= every_ms));
            let has_moved_on = metadata.is_formed() && entry.position != held.position;
            let lacks_file = entry.file.is_none() && held.items > 0 && metadata.is_formed();

            is_old && (has_moved_on || lacks_file || self.has_changed(held, entry, written))
        });
        held
    }

    /// Saves each partition that is due by itself.
    fn save_partitions(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> io::Result<()> {
        let held = self.core.replicator().savable();
        if !self.core.replication().has_partitions(metadata.partitions) {
            return Ok(());
        }

        self.record_empty(metadata, rules, &held, written);
        self.drop_unfit(metadata, rules, &held);

        let due = self.due((metadata, rules), written, held, rules.every_ms);
        let before = std::mem::take(&mut written.abandoned);

        if !due.is_empty() {
            let mut checkpoint = Checkpoint::begin(self, (metadata, rules), written, Kind::Unlogged, None)?;
            checkpoint.save(&due)?;

            let unsaved = due.iter().map(|held| held.partition).filter(|it| !checkpoint.saved().contains(it));
            let abandoned = unsaved.map(|partition| (partition, before.get(&partition).unwrap_or(&0) + 1)).collect();

            drop(checkpoint);
            written.abandoned = abandoned;
        }

        if let Some((partition, _)) = written.abandoned.iter().find(|(_, count)| **count >= ATTEMPTS_MAX) {
            return Err(too_busy(*partition));
        }

        // A log that has been turned off is needed until the files have its keys.
        if written.abandoned.is_empty() && self.dir.manifest(|manifest| manifest.log.is_some()) {
            self.abandon_chain();
            self.dir.update(|manifest, _| manifest.set_log(None));
        }
        Ok(())
    }

    /// Discards the files that would have to be rewritten, if no recovery could use the new ones.
    fn drop_unfit(&self, metadata: &Metadata, rules: &DiskRules, held: &[Savable]) {
        if rules.survives_crash {
            return;
        }

        let entries = self.dir.entries(metadata.partitions);
        for Savable { partition, .. } in held {
            let Some(entry) = entries.get(partition).filter(|entry| entry.file.is_some() && entry.link.is_none())
            else {
                continue;
            };

            let is_of_use = self.core.replicator().is_clean(*partition) || entry.head.chain.is_some();
            if is_unfit(entry, rules, metadata.partitions) && !is_of_use {
                self.dir.discard(partition.slots(metadata.partitions), None);
            }
        }
    }

    /// Runs a checkpoint of all partitions. If there is a write log, reports it as a rewrite, and refuses logged writes
    /// if the log could not be started.
    fn rewrite_log(&self, checkpoint: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let log = self.write_log();
        let is_reported = log.is_on();
        if is_reported {
            self.core.saves().begin_rewrite(self.monotonic());
        }

        let result = checkpoint();
        if is_reported {
            self.publish_sizes();
            self.core.saves().end_rewrite(self.monotonic(), result.is_ok());
        }

        // A cluster member's checkpoints are often interrupted, and are repeated at once.
        let is_failure = |error: &&io::Error| !log.is_of_member() || error.kind() != io::ErrorKind::Interrupted;
        if let Some(error) = result.as_ref().err().filter(is_failure).filter(|_| log.is_on() && !self.is_log_live()) {
            log.set_failing(error.to_string());
        }
        result
    }
}

/// Returns whether any partition of a standalone node has yet to be loaded.
pub(super) fn is_loading(metadata: &Metadata) -> bool {
    metadata.table.iter().any(|config| config.disk_recovery.is_some())
}

/// Returns whether an entry cannot be loaded, or may have keys that must not be on disk or belong to other partitions.
fn is_unfit(entry: &Entry, rules: &DiskRules, count: u16) -> bool {
    let is_shared = entry.file.is_some() && entry.head.partitions != count;

    entry.head.rules != rules.sum || is_shared || entry.fault.is_some()
}

fn adopted_bytes(manifest: &Manifest) -> u64 {
    manifest.adopted_chains().map(|chain| chain.synced - chain.start).sum()
}

fn too_busy(partition: PartitionId) -> io::Error {
    let why = "changes faster than it can be saved, or long scripts keep it locked";
    io::Error::other(format!("partition {} {why}", partition.0))
}
