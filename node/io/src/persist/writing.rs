//! Decides which partitions are written to disk, and when.
//!
//! While the node is serving, changed partitions whose files are too old are written one at a time, at a limited rate.
//! At shutdown, all changed partitions are written.

use super::Store;
use super::dir::DraftFile;
use super::empty::EmptyRecord;
use super::file::{FileHead, FileSummary, PartitionWriter};
use super::last::{Last, LastPartition};
use super::rules::DiskRules;
use dcache_cluster::failover::Configuration;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_core::replication::saving::{Savable, Saving, SavingStep};
use dcache_protocol::PartitionId;
use dcache_protocol::control::Job;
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

/// Maximum delay before writing resumes after a write was abandoned, for example because of a flush. Clients may flush
/// repeatedly.
const DELAY_AFTER_DISCARD: Duration = Duration::from_secs(30);

/// State of the periodic writer.
#[derive(Debug, Default)]
pub struct WrittenFiles {
    /// Each partition's request count at its last write. It detects changes in partitions that have no replication log.
    ops: BTreeMap<PartitionId, u64>,
    /// The partitions whose files are dated before invalidations that they may already reflect. Loading such a file
    /// would drop a key that was written again after its invalidation, so it is replaced even if nothing changes.
    backdated: BTreeSet<PartitionId>,
    /// Monotonic time before which no file is written.
    not_before: Duration,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    is_failing: bool,
    /// The partitions that had neither keys nor a file at the previous check.
    empty: BTreeMap<PartitionId, EmptyRecord>,
}

impl Store {
    /// Returns whether a file must be replaced because of its invalidation time, although its partition is unchanged.
    fn needs_new_date(&self, written: &WrittenFiles, head: &FileHead) -> bool {
        self.core.is_file_expiring(head.partition, head.logical_time)
            || written.backdated.contains(&head.partition)
                && head.logical_time < self.core.file_invalidation_time(head.partition)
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
            logical_time: self.core.file_invalidation_time(partition),
            level: metadata.level,
            rules,
            keys: 0,
            salt: None,
        }
    }

    /// Forgets files that no restart could use, and files with keys that are no longer meant to be persisted.
    fn drop_useless(&self, metadata: &Metadata, rules: Option<&DiskRules>) {
        let Some(rules) = rules else {
            if !self.dir.is_empty() {
                // Flushes are not recorded while persistence is off, so rule out the files of absent nodes now.
                self.record_flush(metadata);
                self.dir.forget(None);
            }
            return;
        };
        let (owner, me) = (metadata.cluster_id.unwrap_or(self.core.config().id), self.core.config().id);
        for FileSummary { head, .. } in self.dir.files().into_values() {
            let config = metadata.table.get(head.partition.index());
            let is_of_it =
                |config: &Configuration| config.is_in_file_of(head.generation) && config.replicas.contains(&me);
            let is_served = config.is_some_and(|config| config.primary.is_some());
            let is_needed = head.cluster == owner
                && head.partitions == metadata.partitions
                && (!metadata.is_formed() || config.is_some_and(is_of_it))
                // With periodic writes, a file written under old rules is kept until a new one replaces it.
                && (head.rules == rules.sum || rules.every_ms.is_some() || !is_served);
            if !is_needed {
                self.dir.forget(Some(head.partition));
            }
        }
        // An unreadable file is obsolete once its partition is served, and this node is in sync or not needed.
        let member = self.core.config().member();
        let is_obsolete = |config: &Configuration| {
            config.primary.is_some() && (config.in_sync.contains(&member) || !config.replicas.contains(&me))
        };
        for partition in self.dir.unreadable().into_keys() {
            if metadata.table.get(partition.index()).is_some_and(is_obsolete) {
                self.dir.forget(Some(partition));
            }
        }
    }

    /// Records that the files of this node's partitions are invalid up to their current positions, on all nodes.
    pub(super) fn record_flush(&self, metadata: &Metadata) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }
        let record = |partition: PartitionId| {
            let generation = metadata.table.get(partition.index())?.generation;
            Some(EmptyRecord::new(partition, generation, self.core.last_position(partition)?))
        };
        self.empty.update(&(0..metadata.partitions).map(PartitionId).filter_map(record).collect::<Vec<_>>(), &[]);
    }

    /// Records the partitions that have neither keys nor a file, and marks earlier records as refilled.
    ///
    /// A partition must be empty at the same position in two consecutive calls, because the number of its keys and its
    /// position are not read atomically.
    fn record_empty(&self, metadata: &Metadata, rules: &DiskRules, all: &[Savable], written: &mut WrittenFiles) {
        if !metadata.is_formed() || is_broken(Rule::FlushesAreRecorded) {
            return;
        }
        let (files, before) = (self.dir.files(), std::mem::take(&mut written.empty));
        let (mut records, mut refilled) = (Vec::new(), Vec::new());
        for Savable { partition, position, items, .. } in all {
            let Some(config) = metadata.table.get(partition.index()) else { continue };
            if *items > 0 || files.contains_key(partition) {
                refilled.push(*partition);
            } else if !rules.has_unlogged {
                // With an unreplicated namespace, the primary may have keys although a replica has none.
                let record = EmptyRecord::new(*partition, config.generation, *position);
                records.extend((before.get(partition) == Some(&record)).then_some(record));
                written.empty.insert(*partition, record);
            }
        }
        self.empty.update(&records, &refilled);
        self.write_journal();
    }

    /// Runs `load` while no file is written, and then gives every partition with keys a file, if they are persisted.
    pub fn save_after<T>(&self, metadata: &Metadata, load: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let mut written = self.writing.lock();
        let result = load()?;
        written.not_before = Duration::ZERO;
        drop(written);
        self.write_due(metadata);
        let files = self.dir.files();
        let is_saved = self.core.savable().iter().all(|held| held.items == 0 || files.contains_key(&held.partition));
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
        if now < written.not_before {
            return;
        }
        written.not_before = now + WRITE_INTERVAL;
        let rules = self.rules(metadata);
        self.drop_useless(metadata, rules.as_ref());
        self.dir.evict_oldest();
        if rules.as_ref().is_none_or(|rules| rules.every_ms.is_none()) {
            self.core.jobs().remove(Job::Persist);
        }
        let Some(rules) = &rules else { return };
        let all = self.core.savable();
        self.record_empty(metadata, rules, &all, &mut written);
        let Some(every_ms) = rules.every_ms else { return };
        let (files, stats, now_ms) = (self.dir.files(), self.core.partition_stats(), self.unix_ms());
        let mut is_complete = true;
        for held @ Savable { partition, position, items, .. } in all {
            let ops = stats.ops.get(partition.index()).copied().unwrap_or(0);
            let is_due = files.get(&partition).map_or(items > 0, |known| {
                let is_old = now_ms.saturating_sub(known.head.written_unix_ms) >= every_ms;
                let has_log = position.seq > 0 && !rules.has_unlogged;
                let is_same = position == known.position && (has_log || written.ops.get(&partition) == Some(&ops));
                let is_expiring = self.core.is_file_expiring(partition, known.head.logical_time);
                let is_outdated = !is_same || self.needs_new_date(&written, &known.head);
                known.head.rules != rules.sum || is_old && is_outdated || is_expiring
            });
            if !is_due || self.is_ending.load(Relaxed) {
                continue;
            }
            let dated = self.core.file_invalidation_time(partition);
            match self.write(metadata, held, rules, None) {
                Ok(true) => {
                    match dated < self.core.engine().invalidations().clock() {
                        true => written.backdated.insert(partition),
                        false => written.backdated.remove(&partition),
                    };
                    written.ops.insert(partition, ops);
                    written.is_failing = false;
                }
                // The partition was flushed or moved during the write, or it changes faster than the disk can write.
                Ok(false) => {
                    is_complete = false;
                    written.not_before = now + DELAY_AFTER_DISCARD.min(Duration::from_millis(every_ms));
                }
                Err(error) => {
                    self.counts.errors.fetch_add(1, Relaxed);
                    if !std::mem::replace(&mut written.is_failing, true) {
                        tracing::error!("cannot write partitions to disk: {error}; keeping the previous files");
                    }
                    self.core.jobs().record(Job::Persist, self.unix_ms(), Err(error.to_string()));
                    written.not_before = now + AGAIN_AFTER;
                    return;
                }
            }
        }
        if is_complete {
            self.core.jobs().record(Job::Persist, self.unix_ms(), Ok(()));
        }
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
        self.dir.require_free_space(bytes)?;
        let is_final = last_until.is_some();
        // The header comes first, so that its invalidation time precedes every change in the file.
        let head = FileHead { keys: items, ..self.head_of(metadata, partition, rules.sum, is_final) };
        let Some(mut saving) = self.core.begin_saving(partition, is_final) else { return Ok(false) };
        let written = self.dir.create(head).and_then(|draft| {
            let written = self.fill(draft, &mut saving, last_until);
            if !matches!(written, Ok(true)) {
                self.dir.give_up(partition);
            }
            written
        });
        self.core.end_saving(&saving);
        written
    }

    fn fill(&self, mut draft: DraftFile, saving: &mut Saving, last_until: Option<Instant>) -> io::Result<bool> {
        let result = match last_until {
            Some(until) => self.save_partition(&mut draft.writer, saving, 0, &|| Instant::now() < until),
            None => self.save_partition(&mut draft.writer, saving, RATE, &|| !self.is_ending.load(Relaxed)),
        };
        result?.map_or(Ok(false), |position| self.dir.finish(draft, position))
    }

    /// Streams a partition to `writer` at up to `rate` bytes per second, where 0 means unlimited. Returns the log
    /// position of the saved data, or `None` if the write was abandoned.
    pub(super) fn save_partition(
        &self,
        writer: &mut PartitionWriter,
        saving: &mut Saving,
        rate: u64,
        should_continue: &dyn Fn() -> bool,
    ) -> io::Result<Option<Position>> {
        let (begun, mut frame) = (Instant::now(), Vec::new());
        loop {
            frame.clear();
            let saved = self.core.save_on(saving, &mut frame);
            writer.add(&frame)?;
            self.counts.bytes_written.fetch_add(frame.len() as u64, Relaxed);
            match saved {
                SavingStep::More if !should_continue() => return Ok(None),
                SavingStep::More if self.disk.is_simulated() => {}
                SavingStep::More => {
                    let due = (writer.bytes() * 1_000_000).checked_div(rate).unwrap_or(0);
                    std::thread::sleep(Duration::from_micros(due).saturating_sub(begun.elapsed()));
                }
                SavingStep::All(position) => return Ok(Some(position)),
                SavingStep::Discarded => return Ok(None),
            }
        }
    }

    /// Deletes all partition files and stops writing. Called when the node has been removed from its cluster.
    pub fn drop_all(&self) {
        self.is_ending.store(true, Relaxed);
        self.dir.forget(None);
        self.sweep();
    }

    /// Writes all changed partitions at shutdown, after the node has stopped serving. A partition that is not written
    /// within `timeout` keeps its previous file.
    pub fn write_last(&self, metadata: &Metadata, timeout: Duration) {
        self.is_ending.store(true, Relaxed);
        self.write_journal();
        let mut written = self.writing.lock();
        // The caller's metadata can lag behind the view, which decided whether requests were served.
        let view = self.core.view();
        let metadata = if metadata.is_formed() { metadata } else { &view.metadata };
        if !metadata.is_formed() {
            self.record_all_unserved(metadata);
        }
        let rules = self.rules(metadata).filter(|_| !timeout.is_zero() && self.locked.is_none());
        let Some(rules) = rules else { return };
        let (begun, mut all, next) = (Instant::now(), self.core.savable(), AtomicUsize::new(0));
        if !metadata.is_formed() {
            // A partition that is listed as unserved must keep its file, even if its recovery has just committed.
            all.retain(|held| metadata.table.get(held.partition.index()).is_some_and(|it| it.disk_recovery.is_none()));
        }
        // Recording takes two calls. Unlike `last.json`, the records rule out the older files of other nodes even if
        // this node is no longer in sync.
        for _ in 0..2 {
            self.record_empty(metadata, &rules, &all, &mut written);
        }
        let (files, as_before, failed) = (self.dir.files(), Mutex::new(Vec::new()), AtomicUsize::new(0));
        self.in_parallel(all.len(), || {
            while let Some(held @ Savable { partition, position: done, items, .. }) =
                all.get(next.fetch_add(1, Relaxed))
            {
                let (known, position) = (files.get(partition), self.core.last_position(*partition));
                let config = &metadata.table[partition.index()];
                let generation = config.generation;
                let is_same = |known: &FileSummary| {
                    let is_by_rules = known.head.rules == rules.sum && (known.head.is_final || !rules.has_stop);
                    let has_log = position.is_some_and(|position| position.seq > 0) && !rules.has_unlogged;
                    known.head.generation == generation
                        && Some(known.position) == position
                        && is_by_rules
                        && has_log
                        && !self.needs_new_date(&written, &known.head)
                };
                // A replica is not empty if its log has entries that are not applied yet. Those are written too.
                // An existing file is replaced and not deleted: if the process is killed before it writes `last.json`,
                // only that file rules out the older files of other nodes.
                let is_empty = *items == 0
                    && position.is_some_and(|position| position.seq == done.seq)
                    && (known.is_none() || !config.is_replicated() || is_broken(Rule::EmptiedFilesAreReplaced));
                if let Some(Position { term, seq }) = position.filter(|_| is_empty || known.is_some_and(is_same)) {
                    let partition = *partition;
                    if is_empty {
                        self.dir.forget(Some(partition));
                    }
                    as_before.lock().push(LastPartition { partition, generation, term, seq, is_empty });
                    continue;
                }
                let written = self.write(metadata, *held, &rules, Some(begun + timeout));
                let is_written = written.unwrap_or_else(|error| {
                    tracing::error!("cannot write partition {} to disk: {error}", partition.0);
                    false
                });
                failed.fetch_add(usize::from(!is_written), Relaxed);
            }
        });
        let partitions = as_before.into_inner();
        let (written, failed) = (all.len() - partitions.len() - failed.load(Relaxed), failed.into_inner());
        let written_by = self.core.config().incarnation;
        let held: BTreeSet<PartitionId> = all.iter().map(|held| held.partition).collect();
        let before = self.dir.last().filter(|_| !is_broken(Rule::ShutdownRecordsAreKept));
        let earlier = before.map(|last| last.into_earlier(|partition| held.contains(&partition))).unwrap_or_default();
        let last = Last { written_by, written_unix_ms: self.unix_ms(), partitions, earlier };
        self.write_journal();
        self.invalidations.sync();
        if let Err(error) = self.dir.write_last(&last).and_then(|()| self.dir.sync()) {
            tracing::error!("cannot sync the partition files, so a power loss could lose them: {error}");
        }
        let took_ms = begun.elapsed().as_millis();
        match failed {
            0 => tracing::info!("wrote {written} partitions to disk in {took_ms} ms; the others were unchanged"),
            _ => tracing::warn!(
                "wrote {written} partitions to disk in {took_ms} ms; {failed} were not written and keep their \
                 previous files"
            ),
        }
    }
}
