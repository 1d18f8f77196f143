//! Decides which partitions are written to disk, and when.
//!
//! While the node is serving, changed partitions whose files are too old are written one at a time, at a limited rate.
//! At shutdown, all changed partitions are written.

use super::Store;
use super::checkpoint::Occasion;
use super::dir::DraftFile;
use super::empty::EmptyRecord;
use super::file::{FileHead, FileSummary};
use super::last::{Last, LastPartition};
use super::rules::DiskRules;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::PartitionId;
use dcache_protocol::control::Job;
use dcache_protocol::text::counted;
use dcache_replication::saving::{Savable, Saving, SavingStep};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Interval between checks for files that are too old.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Write rate limit while the node is serving clients, in bytes per second.
const RATE: u64 = 64 << 20;

/// Retry delay after a disk error or a lack of space.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Poll interval while a save waits for open requests.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Number of consecutive abandoned writes of a partition that count as a failure.
const ABANDONED_MAX: u32 = 3;

/// Number of consecutive interrupted checkpoints that count as a failure.
const INTERRUPTIONS_MAX: u32 = 20;

/// Free space, in bytes, that is left for the node's small files if it has no metadata log to append to.
pub(super) const SMALL_RESERVE: u64 = 1 << 20;

/// State of the periodic writer.
#[derive(Debug, Default)]
pub struct WrittenFiles {
    /// The partitions that the engine has reported as changed, and that have not been written since.
    pub(super) changed: BTreeSet<PartitionId>,
    /// Monotonic time of the last checkpoint.
    pub(super) checkpoint_at: Duration,
    /// Whether the manifest proves that the log has a segment from after the last checkpoint or the start.
    pub(super) is_segment_recorded: bool,
    /// The number of consecutive abandoned writes of each partition that is still due.
    abandoned: BTreeMap<PartitionId, u32>,
    /// The partitions whose files are dated before invalidations that they may already reflect. Loading such a file
    /// would drop a key that was written again after its invalidation, so it is replaced even if nothing changes.
    backdated: BTreeSet<PartitionId>,
    /// Monotonic time before which no file is written.
    pub(super) not_before: Duration,
    /// Number of consecutive checkpoints of a cluster member that were interrupted.
    interruptions: u32,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    is_failing: bool,
    /// The partitions that had neither keys nor a file at the previous check.
    empty: BTreeMap<PartitionId, EmptyRecord>,
}

impl WrittenFiles {
    /// Has the next iteration of the disk thread write the files that are due.
    pub(super) fn retry_soon(&mut self) {
        self.not_before = Duration::ZERO;
    }

    /// Counts an interrupted checkpoint. Fails if that keeps happening.
    pub(super) fn note_interruption(&mut self, error: io::Error) -> io::Result<()> {
        self.interruptions += 1;
        if self.interruptions >= INTERRUPTIONS_MAX { Err(error) } else { Ok(()) }
    }

    /// Records that a checkpoint was completed at the monotonic time `now`.
    pub(super) fn note_checkpoint(&mut self, now: Duration) {
        self.checkpoint_at = now;
        self.is_segment_recorded = false;
        self.interruptions = 0;
    }
}

impl Store {
    /// Adds the partitions that have changed since the previous call to `written.changed`.
    pub(super) fn collect_changes(&self, written: &mut WrittenFiles, all: &[Savable]) {
        for &Savable { partition, .. } in all {
            if self.core.replicator().take_changed(partition) || !self.dir.flushed(partition).is_empty() {
                written.changed.insert(partition);
            }
        }
    }

    /// Returns whether a file was written before a split, and so also has the keys of other partitions.
    fn is_shared(&self, head: &FileHead) -> bool {
        self.dir.partitions().is_some_and(|count| count != head.partitions)
    }

    /// Returns whether a file must be replaced because of its invalidation time, although its partition is unchanged.
    fn needs_new_date(&self, written: &WrittenFiles, head: &FileHead) -> bool {
        self.core.replicator().is_file_expiring(head.partition, head.logical_time)
            || (written.backdated.contains(&head.partition)
                && head.logical_time < self.core.replicator().file_invalidation_time(head.partition))
    }

    /// Builds the header for a new partition file. `rules` is the checksum of the persistence rules that select its
    /// keys.
    pub(super) fn head_of(&self, metadata: &Metadata, partition: PartitionId, rules: u32, is_final: bool) -> FileHead {
        let me = self.core.config().member();
        FileHead {
            cluster: metadata.cluster_id.unwrap_or(me.node),
            partition,
            partitions: metadata.partitions,
            generation: metadata.table[partition.index()].generation,
            written_by: me.incarnation,
            written_unix_ms: self.unix_ms(),
            is_final,
            copy_of: self.clean_origin(metadata, partition),
            logical_time: self.core.replicator().file_invalidation_time(partition),
            level: metadata.level.max(dcache_protocol::LEVEL_OLDEST),
            rules,
            keys: 0,
            chain: None,
            log: None,
            salt: None,
        }
    }

    /// Returns the process whose final state a partition still has, if it is clean.
    fn clean_origin(&self, metadata: &Metadata, partition: PartitionId) -> Option<Member> {
        let origin = match metadata.is_formed() {
            true => metadata.table[partition.index()].clean,
            false => self.standalone_origin(partition),
        };
        origin.filter(|_| self.core.replicator().is_clean(partition))
    }

    /// Records that the files of this node's partitions are invalid up to their current positions, on all nodes.
    /// `is_partial` means that only one database was flushed.
    pub(super) fn record_flush(&self, metadata: &Metadata, is_partial: bool) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }

        let record = |partition: PartitionId| {
            let mut record = EmptyRecord::new(metadata, partition, self.core.replicator().last_position(partition)?);
            record.is_partly_flushed = is_partial;
            Some(record)
        };
        let records: Vec<_> = (0..metadata.partitions).map(PartitionId).filter_map(record).collect();

        // The positions are those of other partitions if there has been a split.
        let view = self.core.view();
        if view.metadata.partitions > metadata.partitions {
            return self.record_flush(&view.metadata, is_partial);
        }
        self.empty.update(metadata, &records, &[]);
    }

    /// Records the partitions that have neither keys nor a file, and marks earlier records as refilled.
    ///
    /// A partition must be empty at the same position in two consecutive calls, because the number of its keys and its
    /// position are not read atomically.
    fn record_empty(&self, metadata: &Metadata, rules: &DiskRules, all: &[Savable], written: &mut WrittenFiles) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }

        let files = self.dir.files();
        let before = std::mem::take(&mut written.empty);
        let mut records = Vec::new();
        let mut refilled = Vec::new();
        for Savable { partition, position, items, .. } in all {
            if *items > 0 || files.contains_key(partition) {
                refilled.push(*partition);
            } else if !rules.has_unlogged {
                // With an unreplicated namespace, the primary may have keys although a replica has none.
                let record = EmptyRecord::new(metadata, *partition, *position);
                records.extend((before.get(partition) == Some(&record)).then_some(record));
                written.empty.insert(*partition, record);
            }
        }

        self.empty.update(metadata, &records, &refilled);
        self.record_pending();
    }

    /// Runs `load` while no file is written, and then gives every partition with keys a file, if they are persisted.
    pub fn save_after<T>(&self, load: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let mut written = self.writing.lock();

        // A partial load must not be recovered, and the whole one is cheaper to save as files.
        self.abandon_chain();
        self.write_log().waive();
        let result = load()?;

        let metadata = &self.core.view().metadata;
        if let Some(rules) =
            self.rules(metadata).filter(|rules| rules.survives_crash && self.uses_checkpoints(metadata))
        {
            self.persist_invalidations(true);
            let saved = self.checkpoint(metadata, &rules, &mut written, Occasion::default());
            return saved.map(|()| result).map_err(|error| format!("the keys could not be saved: {error}"));
        }

        written.retry_soon();
        drop(written);

        self.write_due(metadata);
        let files = self.dir.files();
        let is_saved =
            self.core.replicator().savable().iter().all(|held| held.items == 0 || files.contains_key(&held.partition));
        let is_periodic = self.rules(metadata).is_some_and(|rules| rules.every_ms.is_some());
        if is_saved || !is_periodic {
            Ok(result)
        } else {
            Err("the keys could not be written to the data directory".into())
        }
    }

    /// Writes the changed partitions whose files are too old, and those whose rules have changed.
    pub(super) fn write_due(&self, metadata: &Metadata) {
        let mut written = self.writing.lock();
        let now = self.monotonic();

        // Writes are refused while the log is failing or lacks a base, so they must not wait for the usual retry.
        if self.write_log().failure().is_some() || self.write_log().is_of_member() {
            written.not_before = written.not_before.min(now + WRITE_INTERVAL);
        }
        let is_base_wanted = self.write_log().is_of_member() && self.write_log().is_base_wanted();
        if now < written.not_before && (written.is_failing || !(is_base_wanted || self.is_checkpoint_urgent())) {
            return;
        }

        // A move may be waiting for its file.
        let is_moving = metadata.table.iter().any(|config| config.moving.is_some());
        written.not_before = if is_moving { now } else { now + WRITE_INTERVAL };

        let Some(rules) = self.rules(metadata) else {
            self.core.jobs().remove(Job::Persist);
            return;
        };

        let result = self.keep_loaded_files(metadata).and_then(|()| self.drop_superseded(metadata));
        let result = result.and_then(|()| self.write_by_rules(metadata, &rules, &mut written));
        let was_failing = std::mem::replace(&mut written.is_failing, result.is_err());
        self.is_save_failing.store(result.is_err(), Relaxed);

        if let Err(error) = result {
            self.counts.errors.fetch_add(1, Relaxed);
            if !was_failing && !self.is_ending.load(Relaxed) {
                tracing::error!("cannot write partitions to disk: {error}; keeping the previous files");
            }
            self.core.jobs().record(Job::Persist, self.unix_ms(), Err(error.to_string()));
            written.not_before = self.monotonic() + AGAIN_AFTER;
        } else if !rules.survives_crash {
            self.core.jobs().remove(Job::Persist);
        } else if written.abandoned.is_empty() {
            self.core.jobs().record(Job::Persist, self.unix_ms(), Ok(()));
        }
    }

    fn write_by_rules(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> io::Result<()> {
        if self.uses_checkpoints(metadata) {
            return self.checkpoint_if_due(metadata, rules, written);
        }

        // The node may not have applied the same settings yet.
        match (self.write_log().is_of_member(), metadata.is_formed() && metadata.has_write_log()) {
            (true, true) => return self.write_bases(metadata, rules, written),
            (false, false) => self.write_pass(metadata, rules, written)?,
            _ => {
                written.retry_soon();
                return Ok(());
            }
        }

        // A log that has been turned off is needed until the files have its keys.
        if self.dir.has_member_log() && written.abandoned.is_empty() {
            self.abandon_chain();
            self.drop_log()?;
        }
        Ok(())
    }

    /// Writes every partition that is due. A failure does not hold up the others; the first error is returned.
    fn write_pass(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> io::Result<()> {
        let mut due = self.core.replicator().savable();
        if !self.core.replication().has_partitions(metadata.partitions) {
            return Ok(());
        }

        self.record_empty(metadata, rules, &due, written);
        self.collect_changes(written, &due);

        self.drop_outdated(rules, &due);

        let files = self.dir.files();
        due.retain(|held| self.is_due(held, files.get(&held.partition), rules, written));
        written.abandoned.retain(|partition, _| due.iter().any(|held| held.partition == *partition));

        let mut result = Ok(());
        for held in due {
            if !self.is_ending.load(Relaxed) {
                result = result.and(self.write_while_serving(metadata, held, rules, written));
            }
        }
        result
    }

    /// Forgets the files that would have to be rewritten, if no recovery could use the new ones.
    fn drop_outdated(&self, rules: &DiskRules, all: &[Savable]) {
        if rules.survives_crash {
            return;
        }

        let files = self.dir.files();
        for FileSummary { head, .. } in all.iter().filter_map(|held| files.get(&held.partition)) {
            let is_unfit = head.rules != rules.sum || self.is_shared(head);
            if is_unfit && !self.core.replicator().is_clean(head.partition) && !self.dir.has_log() {
                self.dir.forget(Some(head.partition));
            }
        }
    }

    fn is_due(&self, held: &Savable, file: Option<&FileSummary>, rules: &DiskRules, written: &WrittenFiles) -> bool {
        // Every holder of a clean partition needs a file, because the node that loaded it may lose its own.
        let is_clean = self.core.replicator().is_clean(held.partition);
        let Some(FileSummary { head, position, .. }) = file else {
            return held.items > 0 && (rules.every_ms.is_some() || is_clean);
        };
        // The file may contain keys that must no longer be on disk.
        if head.rules != rules.sum || self.is_shared(head) {
            return true;
        }

        let is_expiring = self.core.replicator().is_file_expiring(held.partition, head.logical_time);
        let Some(every_ms) = rules.every_ms else { return is_clean && is_expiring };

        // A clock that was set back must not suspend the saves.
        let is_old = self.unix_ms().checked_sub(head.written_unix_ms).is_none_or(|age_ms| age_ms >= every_ms);
        let is_outdated = written.changed.contains(&held.partition)
            || *position != held.position
            || self.needs_new_date(written, head);

        (is_old && is_outdated) || is_expiring
    }

    fn write_while_serving(
        &self,
        metadata: &Metadata,
        held: Savable,
        rules: &DiskRules,
        written: &mut WrittenFiles,
    ) -> io::Result<()> {
        let partition = held.partition;
        let dated = self.core.replicator().file_invalidation_time(partition);

        // A write is abandoned if the partition is flushed, moved or locked, or changes faster than the disk can write.
        if !self.write(metadata, held, rules, None)? {
            let count = written.abandoned.entry(partition).or_default();
            *count += 1;
            if *count >= ABANDONED_MAX {
                let why = "changes faster than it can be saved, or long scripts keep it locked";
                return Err(io::Error::other(format!("partition {} {why}", partition.0)));
            }
            return Ok(());
        }

        written.changed.remove(&partition);
        written.abandoned.remove(&partition);
        if dated < self.core.engine().invalidations().clock() {
            written.backdated.insert(partition);
        } else {
            written.backdated.remove(&partition);
        }
        Ok(())
    }

    /// Writes one partition. Returns `false` if the write was abandoned.
    ///
    /// `last_until` is the deadline of the final write at shutdown, and `None` for a periodic write.
    fn write(
        &self,
        metadata: &Metadata,
        Savable { partition, items, bytes, .. }: Savable,
        rules: &DiskRules,
        last_until: Option<Instant>,
    ) -> io::Result<bool> {
        let is_final = last_until.is_some();
        debug_assert!(self.writing.is_locked(), "partition files are written under the `writing` lock");
        debug_assert!(!is_final || self.is_ending.load(Relaxed), "final files are written only at shutdown");

        let may_vote = metadata.is_formed() && !is_final;
        self.dir.require_free_space(bytes, if may_vote { u64::MAX } else { SMALL_RESERVE })?;

        // The header comes first, so that its invalidation time precedes every change in the file.
        let head = FileHead { keys: items, ..self.head_of(metadata, partition, rules.sum, is_final) };
        let has_log = is_final && self.write_log().is_of_member();
        let head = FileHead { log: has_log.then(|| self.new_link(metadata)), ..head };

        // The draft precedes the save, so that it learns of every flush that affects a buffered change.
        let written = self.dir.create(head).and_then(|draft| {
            let Some(mut saving) = self.core.replicator().begin_saving(partition, is_final) else { return Ok(false) };
            let is_same_partition = saving.partitions() == metadata.partitions;
            let written = if is_same_partition { self.fill(draft, &mut saving, last_until) } else { Ok(false) };
            self.core.replicator().end_saving(saving);
            written
        });

        if !matches!(written, Ok(true)) {
            self.dir.give_up(partition);
        }
        written
    }

    fn fill(&self, mut draft: DraftFile, saving: &mut Saving, last_until: Option<Instant>) -> io::Result<bool> {
        let add = &mut |frame: &[u8]| draft.writer.add(frame);
        let result = match last_until {
            Some(until) => self.save_partition(add, saving, 0, &|| Instant::now() < until),
            None => self.save_partition(add, saving, RATE, &|| !self.is_ending.load(Relaxed)),
        };
        result?.map_or(Ok(false), |position| self.dir.finish(draft, position))
    }

    /// Passes a partition's frames to `add` at up to `rate` bytes per second, where 0 means unlimited. Returns the log
    /// position of the saved data, or `None` if the write was abandoned.
    pub(super) fn save_partition(
        &self,
        add: &mut dyn FnMut(&[u8]) -> io::Result<()>,
        saving: &mut Saving,
        rate: u64,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<Option<Position>> {
        let begun = Instant::now();
        let mut frame = Vec::new();
        let mut bytes = 0;
        loop {
            frame.clear();
            let saved = self.core.replicator().save_on(saving, &mut frame);
            add(&frame)?;
            bytes += frame.len() as u64;
            self.counts.bytes_written.fetch_add(frame.len() as u64, Relaxed);
            match saved {
                SavingStep::More | SavingStep::Waiting if !should_continue() => return Ok(None),
                // A simulated node runs nothing else during a save.
                SavingStep::Waiting if self.disk.is_simulated() => return Ok(None),
                SavingStep::Waiting => std::thread::sleep(BARRIER_POLL_INTERVAL),
                SavingStep::More if self.disk.is_simulated() => {}
                SavingStep::More => {
                    let due = (bytes * 1_000_000).checked_div(rate).unwrap_or(0);
                    std::thread::sleep(Duration::from_micros(due).saturating_sub(begun.elapsed()));
                }
                SavingStep::All(position) => return Ok(Some(position)),
                SavingStep::Discarded => return Ok(None),
            }
        }
    }

    fn require_no_split(&self, metadata: &Metadata) -> io::Result<()> {
        match self.core.replication().has_partitions(metadata.partitions) {
            true => Ok(()),
            false => Err(io::Error::other("the partitions were split during the save, and keep their previous files")),
        }
    }

    /// Fails if this node is the last holder of a partition that it cannot save, because it lacks some keys.
    fn require_savable(&self, metadata: &Metadata) -> io::Result<()> {
        let me = self.core.config().member();

        for (partition, config) in (0..).map(PartitionId).zip(metadata.table.iter()) {
            let is_last_holder = config.in_sync == [me];
            if is_last_holder
                && self.core.replicator().final_position(partition).is_none()
                && self.core.replicator().has_entries(partition)
            {
                let message = format!("partition {} is incomplete in memory and keeps its previous file", partition.0);
                return Err(io::Error::other(message));
            }
        }
        Ok(())
    }

    /// Writes all changed partitions at shutdown, after the node has stopped serving. A partition that is not written
    /// within `timeout` keeps its previous file. Fails if any key that should be persisted is not on disk, unless
    /// `timeout` is zero.
    pub fn write_last(&self, metadata: &Metadata, timeout: Duration) -> io::Result<()> {
        self.is_ending.store(true, Relaxed);
        let newest = self.core.view().metadata.clone();
        let metadata = if newest.partitions > metadata.partitions && metadata.is_formed() { &newest } else { metadata };

        if self.is_registered(metadata) {
            self.follow_split(metadata)?;
            self.drop_if_turned_off(metadata);
        } else if metadata.is_formed() && self.file_count(metadata) != metadata.partitions {
            // The process has served nothing, and the files stay as they are.
            return self.dir.sweep();
        }
        self.record_pending();

        let mut written = self.writing.lock();
        // The caller's metadata can lag behind the view, which decided whether requests were served.
        let view = self.core.view();
        let metadata = if metadata.is_formed() { metadata } else { &view.metadata };
        if !metadata.is_formed() && self.was_standalone.load(Relaxed) {
            let replicator = self.core.replicator();
            let mut held = replicator.savable_with_lossy().into_iter();
            self.record_all_unserved(metadata, held.any(|held| held.items > 0 && !replicator.is_clean(held.partition)));
        }

        let Some(rules) = self.rules(metadata).filter(|_| !timeout.is_zero()) else {
            self.append_to_log();
            self.sync_log();
            return self.dir.sweep();
        };

        let begun = Instant::now();
        let mut all = self.core.replicator().savable_with_lossy();
        self.require_no_split(metadata)?;

        if !metadata.is_formed() {
            // A partition that is listed as unserved must keep its file, even if its recovery has just committed.
            all.retain(|held| metadata.table.get(held.partition.index()).is_some_and(|it| it.disk_recovery.is_none()));
        }
        let unfolded = || self.awaits_fold().then(|| "the write log of the previous process is not recovered".into());
        if let Some(why) = self.locked.clone().or_else(unfolded) {
            // A node with a write log is in sync only for the partitions that it has saved.
            let has_keys = all.iter().any(|held| held.items > 0) && !self.write_log().is_of_member();
            return if has_keys { Err(io::Error::other(why)) } else { Ok(()) };
        }

        if self.write_log().is_of_member() && self.close_member_log(&rules, &all) {
            return self.finish_last_write();
        }

        self.keep_loaded_files(metadata)?;
        match self.uses_checkpoints(metadata) {
            // A node that has served nothing leaves its files as they are.
            true if all.is_empty() => self.dir.sweep(),
            true => self.checkpoint_last(metadata, &rules, &mut written, begun + timeout),
            false => self.write_last_files(metadata, &rules, &mut written, &all, (begun, timeout)),
        }
    }

    /// Makes the flushes and invalidations durable at shutdown.
    pub(super) fn finish_last_write(&self) -> io::Result<()> {
        self.record_pending();
        self.invalidations.sync();
        self.dir.sweep()?;
        self.invalidations.check().map_err(io::Error::other)
    }

    /// Writes the final files of `all` partitions, one independently of the other.
    fn write_last_files(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        all: &[Savable],
        (begun, timeout): (Instant, Duration),
    ) -> io::Result<()> {
        self.collect_changes(written, all);
        // Recording takes two calls. Unlike `last.json`, the records rule out the older files of other nodes even if
        // this node is no longer in sync.
        for _ in 0..2 {
            self.record_empty(metadata, rules, all, written);
        }

        let files = self.dir.files();
        let next = AtomicUsize::new(0);
        let has_member_log = self.write_log().is_of_member() || self.dir.has_member_log();
        let as_before = Mutex::new(Vec::new());
        let errors = Mutex::new(Vec::new());
        self.in_parallel(all.len(), || {
            while let Some(held @ Savable { partition, position: done, items, .. }) =
                all.get(next.fetch_add(1, Relaxed))
            {
                let known = files.get(partition);
                let position = self.core.replicator().final_position(*partition);
                let config = &metadata.table[partition.index()];
                let generation = config.generation;
                let is_same = |known: &FileSummary| {
                    let is_by_rules = known.head.rules == rules.sum && (known.head.is_final || !rules.has_stop);
                    let has_log = position.is_some_and(|position| position.seq > 0) && !rules.has_unlogged;
                    known.head.generation == generation
                        && Some(known.position) == position
                        && is_by_rules
                        && has_log
                        && !written.changed.contains(partition)
                        && !self.needs_new_date(written, &known.head)
                };

                // A replica is not empty if its log has entries that are not applied yet. Those are written too.
                // An existing file is replaced and not deleted: if the process is killed before it writes `last.json`,
                // only that file rules out the older files of other nodes.
                let is_empty = *items == 0
                    && !self.core.replicator().has_undo(*partition)
                    && position.is_some_and(|position| position.seq == done.seq)
                    && (known.is_none() || !config.is_replicated() || is_broken(Rule::EmptiedFilesAreReplaced));

                // Only a file has the records of rounds, and supersedes the write log.
                let needs_no_file = (is_empty || known.is_some_and(is_same)) && !has_member_log;
                if let Some(Position { term, seq }) = position.filter(|_| needs_no_file) {
                    let partition = *partition;
                    if is_empty {
                        self.dir.forget(Some(partition));
                    }
                    as_before.lock().push(LastPartition { partition, generation, term, seq, is_empty });
                    continue;
                }

                match self.write(metadata, *held, rules, Some(begun + timeout)) {
                    Ok(true) => {}
                    Ok(false) if begun.elapsed() >= timeout => {
                        errors.lock().push("--persist-timeout has passed".into())
                    }
                    // The partition has just moved to another node.
                    Ok(false) => {}
                    Err(error) => errors.lock().push(error.to_string()),
                }
            }
        });

        self.require_no_split(metadata)?;
        let partitions = as_before.into_inner();
        let errors = errors.into_inner();
        let due = all.len() - partitions.len();
        let written_by = self.core.config().incarnation;
        let held: BTreeSet<PartitionId> = all.iter().map(|held| held.partition).collect();
        let before = self.dir.last().filter(|_| !is_broken(Rule::ShutdownRecordsAreKept));
        let earlier = before.map(|last| last.into_earlier(|partition| held.contains(&partition))).unwrap_or_default();
        let last = Last { written_by, written_unix_ms: self.unix_ms(), partitions, earlier };

        self.record_pending();
        self.invalidations.sync();
        let recorded = self.dir.write_last(&last);
        let synced = self.dir.sync();

        if let Some(why) = errors.first() {
            let message = format!("{} of {due} partitions keep their previous files: {why}", errors.len());
            return Err(io::Error::other(message));
        }
        self.require_savable(&self.core.view().metadata)?;
        recorded.and(synced).and(self.dir.remove_forgotten())?;
        self.invalidations.check().map_err(io::Error::other)?;

        let took_ms = begun.elapsed().as_millis();
        tracing::info!("wrote {} to disk in {took_ms} ms; the others were unchanged", counted(due, "partition"));
        Ok(())
    }
}
