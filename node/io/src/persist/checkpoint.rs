//! The checkpoint, which is the only way in which keys reach a partition file.
//!
//! ```text
//! for each batch:  write files ─► sync them ─► sync the log ─► list them in the manifest ─► commit ─► delete the garbage
//! ```
//!
//! Each file is as of its own moment. A chain of the write log has the changes since, and brings all files to the same
//! one. If the checkpoint begins that chain, no file is of use without it, so all are listed by a single commit at the end.
//!
//! `schedule.rs` and `shutdown.rs` decide when a checkpoint runs, and which partitions it saves.

use super::Store;
use super::pacing::Pacer;
use super::rules::DiskRules;
use super::schedule::WrittenFiles;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, PartitionId, Persist};
use dcache_replication::saving::{Savable, Saving, SavingStep};
use dcache_replication::write_log::{Link, PendingBase};
use dcache_storage::ALL_SLOTS;
use dcache_storage::directory::{Draft, Outdatings, Ticket, UnsyncedFile};
use dcache_storage::file::{FileHead, LogLink};
use dcache_storage::manifest::{Chain, Entry, Manifest};
use dcache_storage::segment::SegmentId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Maximum number of files that are synced together, which takes the disk far fewer commits than one at a time.
const BATCH_FILES_MAX: usize = 64;

/// Size at which a batch ends early, because the disk must hold both the old and the new files of a batch.
const BATCH_BYTES: u64 = 64 << 20;

/// Write rate limit of a checkpoint that no log is waiting for, in bytes per second.
const RATE: u64 = 64 << 20;

/// Poll interval while a save waits for open requests.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Free space, in bytes, that is left for the node's small files if it has no metadata log to append to.
const SMALL_RESERVE: u64 = 1 << 20;

/// Free space, in bytes, that a cluster member's write log and its files leave for the metadata log.
pub(super) const METADATA_RESERVE: u64 = 64 << 20;

/// The relation of a checkpoint to the write log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// No log continues the files, so each is of use by itself.
    Unlogged,
    /// The live chain with this ID continues the files, and keeps its segments.
    Bases(u64),
    /// The live chain continues the files, and its earlier segments are deleted at the end.
    Rotation,
    /// A new chain continues the files, and is live afterwards.
    Start,
    /// A new chain continues the files, and ends with the checkpoint.
    Window,
}

/// A checkpoint in progress. If it is dropped unfinished, a restart recovers at least what it would have before.
pub(super) struct Checkpoint<'a> {
    store: &'a Store,
    metadata: &'a Metadata,
    rules: &'a DiskRules,
    written: &'a mut WrittenFiles,
    kind: Kind,
    /// Set at shutdown, when the node has stopped serving, to the time at which saving must end.
    final_until: Option<Instant>,
    /// The first segment that the files need.
    first: Option<SegmentId>,
    /// The state of the discards and the epoch of the node's view at the start.
    ticket: Ticket,
    view_epoch: Epoch,
    pacer: Option<Pacer<'a>>,
    /// The partitions that have been saved, and those of them that the manifest does not list yet.
    saved: BTreeSet<PartitionId>,
    staged: Vec<Staged>,
    is_finished: bool,
}

/// The saved state of one partition.
struct Staged {
    partition: PartitionId,
    entry: Entry,
    /// The state of the discards when the save began.
    ticket: Ticket,
    base: Option<PendingBase>,
}

impl<'a> Checkpoint<'a> {
    /// Starts a checkpoint. The caller holds the `writing` lock, which guards `written`.
    pub fn begin(
        store: &'a Store,
        (metadata, rules): (&'a Metadata, &'a DiskRules),
        written: &'a mut WrittenFiles,
        kind: Kind,
        final_until: Option<Instant>,
    ) -> io::Result<Checkpoint<'a>> {
        debug_assert!(final_until.is_none() || store.is_ending.load(Relaxed), "only a shutdown saves final states");

        store.dir.prepare()?;
        let ticket = store.dir.ticket();
        let view_epoch = store.core.view().epoch();

        let first = match kind {
            Kind::Unlogged => None,
            Kind::Bases(chain) => Some(SegmentId { chain, start: 0 }),
            Kind::Rotation => Some(store.rotate_log()?),
            Kind::Start | Kind::Window => {
                if kind == Kind::Window {
                    store.core.replicator().set_log_window(true);
                }
                store.core.replicator().await_unrecorded_flushes();
                Some(store.begin_chain())
            }
        };

        let pacer = first.filter(|_| kind == Kind::Rotation).map(|first| store.pace_log(first.start));
        let mut checkpoint = Checkpoint {
            store,
            metadata,
            rules,
            written,
            kind,
            final_until,
            first,
            ticket,
            view_epoch,
            pacer,
            saved: BTreeSet::new(),
            staged: Vec::new(),
            is_finished: false,
        };

        if kind == Kind::Rotation && is_broken(Rule::SegmentsAwaitTheFiles) {
            checkpoint.publish(true)?;
        }
        Ok(checkpoint)
    }

    /// Returns the partitions that have been saved. A save is abandoned if its partition is flushed, moved or locked, or
    /// changes faster than the disk can write.
    pub fn saved(&self) -> &BTreeSet<PartitionId> {
        &self.saved
    }

    /// Returns the partitions that have changed since their last save.
    pub fn changed(&mut self, held: &[Savable]) -> &WrittenFiles {
        self.store.collect_changes(self.written, held);
        self.written
    }

    /// Returns whether there is time for more saves.
    pub fn should_continue(&self) -> bool {
        match self.final_until {
            Some(until) => Instant::now() < until,
            None => !self.store.is_ending.load(Relaxed),
        }
    }

    /// Saves the partitions in `due`. Without a log, a failure does not hold up the others, and the first is returned.
    pub fn save(&mut self, due: &[Savable]) -> io::Result<()> {
        let mut rest = due;
        let mut result = Ok(());

        while !rest.is_empty() && self.should_continue() {
            let batch;
            (batch, rest) = rest.split_at(self.batch_length(rest));

            if let Some(pacer) = &self.pacer {
                pacer.advance(due.len() - rest.len(), due.len());
            }

            // These partitions are not served meanwhile, so they go first.
            if self.kind == Kind::Rotation && self.store.write_log().is_base_wanted() {
                self.store.write_log().clear_base_request();
                self.store.lacking_bases().chunks(BATCH_FILES_MAX).try_for_each(|batch| self.save_batch(batch))?;
            }

            match self.save_batch(batch) {
                Err(error) if self.kind != Kind::Unlogged => return Err(error),
                saved => result = result.and(saved),
            }
        }
        result
    }

    /// Completes a checkpoint that has saved every partition whose state the new start of the log requires.
    pub fn finish(mut self) -> io::Result<()> {
        debug_assert!(matches!(self.kind, Kind::Rotation | Kind::Start | Kind::Window), "other kinds keep the log");

        self.publish(true)?;
        self.is_finished = true;

        self.written.note_checkpoint();
        self.store.write_log().note_checkpoint(self.view_epoch);
        Ok(())
    }

    fn batch_length(&self, due: &[Savable]) -> usize {
        if is_broken(Rule::SavesAreAtomic) {
            return 1;
        }

        let threads = if self.final_until.is_some() { self.store.threads() } else { 1 };

        // A file can be larger than its keys are in memory, and the last one of the batch must still fit.
        let available = self.store.dir.available_bytes(self.reserve()) / 2;

        let mut bytes = 0;
        let fits = |(index, held): &(usize, &Savable)| {
            bytes += held.bytes;
            *index == 0 || (bytes <= available && (*index < threads || bytes <= BATCH_BYTES))
        };

        due.iter().enumerate().take_while(fits).take(BATCH_FILES_MAX).count()
    }

    fn save_batch(&mut self, batch: &[Savable]) -> io::Result<()> {
        let store = self.store;
        store.collect_changes(self.written, batch);

        let outcomes = Mutex::new(Vec::new());
        let save = |held: &Savable| {
            let outcome = self.save_partition(held);
            outcomes.lock().push(outcome);
        };
        if self.final_until.is_some() {
            store.in_parallel(batch, save);
        } else {
            for held in batch {
                save(held);
            }
        }

        let mut result = Ok(());
        let mut staged = Vec::new();
        let mut files = Vec::new();
        for outcome in outcomes.into_inner() {
            match outcome {
                Ok(Some((state, file))) => {
                    staged.push(state);
                    files.extend(file);
                }
                Ok(None) => {}
                Err(error) => result = result.and(Err(error)),
            }
        }

        store.dir.sync_files(&files)?;
        self.saved.extend(staged.iter().map(|staged| staged.partition));
        self.staged.append(&mut staged);

        let is_atomic = matches!(self.kind, Kind::Start | Kind::Window) && !is_broken(Rule::SavesAreAtomic);
        if is_atomic { result } else { result.and(self.publish(false)) }
    }

    /// Saves one partition. Returns `None` if the save was abandoned.
    fn save_partition(&self, held: &Savable) -> io::Result<Option<(Staged, Option<UnsyncedFile>)>> {
        let Checkpoint { store, metadata, .. } = *self;
        let replicator = store.core.replicator();
        let partition = held.partition;
        if !store.core.replication().has_partitions(metadata.partitions) || !self.should_continue() {
            return Ok(None);
        }

        // Both come first, so that they precede every change in the file.
        let ticket = store.dir.ticket();
        let mut head = self.head_of(held);

        let is_base = self.first.is_some() && metadata.is_formed();
        let saving = match is_base {
            true => replicator.begin_base(partition, head.logical_time),
            false => replicator.begin_saving(partition, self.final_until.is_some()),
        };
        let Some(mut saving) = saving else { return Ok(None) };
        head.generation = saving.generation();

        // A partition without saved keys gets no file.
        let mut draft: Option<Draft> = None;
        let mut add = |frame: &[u8]| match &mut draft {
            Some(draft) => draft.add(frame),
            None if frame.is_empty() => Ok(()),
            None => {
                store.dir.require_free_space(held.bytes, self.reserve())?;
                draft.insert(store.dir.create(&head)?).add(frame)
            }
        };

        let rate = if self.kind == Kind::Unlogged && self.final_until.is_none() { RATE } else { 0 };
        let position = match saving.partitions() == metadata.partitions {
            true => store.pass_frames(&mut add, &mut saving, rate, &|| self.should_continue()),
            false => Ok(None),
        };

        let base = saving.pending_base();
        let from = saving.log_offset();
        replicator.end_saving(saving);
        let Some(position) = position? else { return Ok(None) };

        let (entry, file) = match draft {
            Some(draft) => draft.finish(position).map(|(entry, file)| (entry, Some(file)))?,
            None => (Entry { head, position, ..Entry::default() }, None),
        };

        let own_link = self.first.map(|_| Link { from, position, is_lossy: false, is_adopted: false });
        let entry = Entry { link: base.map(|base| base.link).or(own_link), ..entry };
        Ok(Some((Staged { partition, entry, ticket, base }, file)))
    }

    fn head_of(&self, held: &Savable) -> FileHead {
        let Checkpoint { store, metadata, .. } = *self;
        let chain = self.first.map(|first| first.chain);
        let is_final = self.final_until.is_some();
        let head = FileHead { keys: held.items, ..store.head_of(metadata, held.partition, self.rules.sum, is_final) };

        if !metadata.is_formed() {
            // The copy of a clean partition is as final as its original, unless that is outdated meanwhile.
            return FileHead { is_final: is_final || store.core.replicator().is_clean(held.partition), chain, ..head };
        }
        if chain.is_none() && !(is_final && store.write_log().is_of_member()) {
            return head;
        }

        let saved = metadata.namespaces.values().filter(|spec| metadata.persist_of(spec) != Persist::Off);
        let unlogged = saved.filter(|spec| !metadata.is_logged(spec)).map(|spec| spec.name.clone()).collect();
        FileHead { log: Some(LogLink { chain, unlogged, ..LogLink::default() }), ..head }
    }

    /// Returns the largest part of the disk's reserve that a new file must leave free.
    fn reserve(&self) -> u64 {
        match self.kind {
            _ if !self.metadata.is_formed() || self.final_until.is_some() => SMALL_RESERVE,
            Kind::Unlogged => u64::MAX,
            _ => METADATA_RESERVE,
        }
    }

    /// Lists the staged states and commits the manifest. If `is_last` is set, the log starts at `first` afterwards.
    fn publish(&mut self, is_last: bool) -> io::Result<()> {
        let store = self.store;

        // Once the manifest names the chain, only that records a flush.
        if is_last && self.kind == Kind::Start {
            store.write_log().end_waiver();
        }

        // A flush up to here is a record of a window, and a later one is not.
        let logged_until = store.dir.ticket();

        // A file has whole requests, whose changes to other partitions may exist only in the log.
        let synced = match self.first.filter(|_| is_last || !is_broken(Rule::FilesAwaitTheLog)) {
            Some(first) => store.flush_chain(first.chain, is_last && self.kind == Kind::Window)?,
            None => 0,
        };

        let staged = std::mem::take(&mut self.staged);
        let bases: Vec<PendingBase> = staged.iter().filter_map(|staged| staged.base).collect();
        let dates: Vec<_> = staged.iter().map(|staged| (staged.partition, staged.entry.head.logical_time)).collect();
        let next = self.first.filter(|_| is_last).map(|first| self.chain(first, synced));

        if !staged.is_empty() || is_last {
            store.dir.update(|manifest, outdatings| {
                self.move_log(manifest, outdatings, next, synced)?;
                self.list(manifest, outdatings, staged);

                if is_last && !self.metadata.is_formed() {
                    self.complete_state(manifest, outdatings, logged_until);
                }
                io::Result::Ok(())
            })?;
        }
        store.dir.release_drafts();

        let clock = store.core.engine().invalidations().clock();
        for (partition, logical_time) in dates {
            self.written.note_save(partition, logical_time < clock);
        }

        store.dir.commit()?;
        if let Some(first) = self.first.filter(|_| is_last && self.kind == Kind::Start) {
            store.go_live(first.chain)?;
        }

        store.confirm_bases(bases);
        store.collect_garbage();
        Ok(())
    }

    /// Returns the description of the chain that starts at `first`.
    fn chain(&self, first: SegmentId, synced: u64) -> Chain {
        let chain = self.store.new_chain(first, synced, self.rules.sum, self.view_epoch);

        Chain { is_live: self.kind != Kind::Window, is_of_member: self.metadata.is_formed(), ..chain }
    }

    /// Makes `next` the manifest's chain, or else records that the current one is durable up to `synced`.
    fn move_log(
        &self,
        manifest: &mut Manifest,
        outdatings: &Outdatings,
        next: Option<Chain>,
        synced: u64,
    ) -> io::Result<()> {
        let Some(first) = self.first else { return Ok(()) };
        if outdatings.has_cleared_since(self.ticket) {
            return Err(interrupted("all keys were flushed during the save".into()));
        }

        match (next, &mut manifest.log) {
            (Some(next), _) => {
                manifest.set_log(Some(Chain { has_failed_sync: self.store.has_failed_sync(next.id), ..next }));
            }
            (None, Some(chain)) if chain.id == first.chain => chain.synced = chain.synced.max(synced),
            (None, _) if is_broken(Rule::SavesAreAtomic) => {}
            (None, _) => return Err(interrupted("the write log was interrupted".into())),
        }
        Ok(())
    }

    /// Replaces the entries of the `staged` partitions.
    fn list(&self, manifest: &mut Manifest, outdatings: &Outdatings, staged: Vec<Staged>) {
        for Staged { partition, mut entry, ticket, .. } in staged {
            let slots = partition.slots(self.metadata.partitions);
            entry.link.take_if(|_| manifest.log.as_ref().map(|chain| chain.id) != self.first.map(|first| first.chain));

            if self.final_until.is_none() {
                entry.head.is_final &= manifest.entries.get(slots).is_some_and(Entry::is_final);
            }

            // A chain has the flushes as records.
            let entry = if self.first.is_some() { Some(entry) } else { outdatings.apply(ticket, slots, entry) };
            if let Some(entry) = entry {
                manifest.entries.insert(slots, entry);
            }
        }
    }

    /// Makes all entries of a standalone node one state, including those of the unchanged partitions.
    fn complete_state(&self, manifest: &mut Manifest, outdatings: &Outdatings, logged_until: Ticket) {
        let chain = self.first.map(|first| first.chain);
        let now_ms = self.store.unix_ms();

        // A flush that the chain has as a record must not hide the writes that follow it there.
        let flushed =
            if self.kind == Kind::Window { outdatings.databases_since(logged_until) } else { BTreeSet::new() };

        for entry in manifest.entries.values_in(ALL_SLOTS) {
            entry.flushed.clone_from(&flushed);
            entry.head.chain = chain;
            entry.head.written_unix_ms = now_ms;
            entry.head.is_final |= self.final_until.is_some();
        }
        manifest.link_all();

        if self.kind != Kind::Rotation {
            manifest.checkpoint = chain;
        }
        if manifest.log.as_ref().is_some_and(|chain| !chain.is_live && chain.synced == chain.start) {
            manifest.set_log(None);
        }
    }
}

impl Drop for Checkpoint<'_> {
    fn drop(&mut self) {
        self.store.dir.release_drafts();

        if self.kind == Kind::Window || (self.kind == Kind::Start && !self.is_finished) {
            self.store.abandon_chain();
        }
        if self.kind == Kind::Window {
            self.store.core.replicator().set_log_window(false);
        }
    }
}

impl Store {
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
        let origin = metadata.table[partition.index()].clean.filter(|_| metadata.is_formed());
        origin.filter(|_| self.core.replicator().is_clean(partition))
    }

    /// Reports `bases` as durable.
    pub(super) fn confirm_bases(&self, bases: Vec<PendingBase>) {
        if bases.is_empty() {
            return;
        }

        let replicator = self.core.replicator();
        for base in bases {
            replicator.confirm_base(base);
        }
        replicator.confirm_logged();
    }

    /// Passes a partition's frames to `add` at up to `rate` bytes per second, where 0 means unlimited. Returns the log
    /// position of the saved data, or `None` if the write was abandoned.
    fn pass_frames(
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
}

/// Returns the error of a checkpoint that a flush, a split or a change of replicas has got in the way of.
pub(super) fn interrupted(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{execute, serve, start_on, start_with};
    use dcache_fixture::disk::FlakyDisk;
    use dcache_protocol::Consistency;
    use std::sync::Arc;

    #[test]
    fn rotation_keeps_the_record_of_a_failed_sync() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = Arc::new(FlakyDisk::default());
        let (store, metadata) = start_on(Some(disk.clone()), dir.path(), 1, Persist::Log, Consistency::Eventual);
        serve(&store, &metadata, "PING\r\n");

        let rules = store.rules(&metadata).expect("keys are persisted");
        let mut written = store.writing.lock();
        let checkpoint =
            Checkpoint::begin(&store, (&metadata, &rules), &mut written, Kind::Rotation, None).expect("begun");
        let first = checkpoint.first.expect("a rotation has a segment");
        let synced = store.flush_chain(first.chain, false).expect("synced");
        let next = checkpoint.chain(first, synced);

        execute(&store, "SET unsynced 1\r\n");
        store.append_to_log();
        disk.fails_next_sync.store(true, Relaxed);
        store.sync_log();

        let moved = store.dir.update(|manifest, outdated| checkpoint.move_log(manifest, outdated, Some(next), synced));
        moved.expect("the log is moved");
        assert!(store.dir.manifest(|manifest| manifest.log.as_ref().is_some_and(|chain| chain.has_failed_sync)));
    }

    #[test]
    fn database_flush_starts_a_save() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let start = |count| start_with(dir.path(), count, Persist::Every(3_600_000), Consistency::Eventual);

        let (store, metadata) = start(1);
        store.core.saves().stand_in_for_redis(None);
        serve(&store, &metadata, "SET key moved\r\n");
        store.save_now().expect("the keys are saved");

        execute(&store, "MOVE key 1\r\nFLUSHDB\r\n");
        store.writing.lock().retry_soon();
        store.step(&metadata);

        let (store, metadata) = start(2);
        assert_eq!(serve(&store, &metadata, "SELECT 1\r\nGET key\r\n"), "+OK\r\n$5\r\nmoved\r\n");
    }

    #[test]
    fn flush_during_a_checkpoint_hides_no_later_write() {
        for (kind, persist) in [(Kind::Start, Persist::Log), (Kind::Window, Persist::Every(3_600_000))] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let (store, metadata) = start_with(dir.path(), 1, persist, Consistency::Eventual);
            store.core.saves().stand_in_for_redis(None);
            serve(&store, &metadata, "PING\r\n");
            store.save_now().expect("the keys are saved");

            let rules = store.rules(&metadata).expect("keys are persisted");
            let mut written = store.writing.lock();
            let checkpoint = Checkpoint::begin(&store, (&metadata, &rules), &mut written, kind, None).expect("begun");
            execute(&store, "FLUSHDB\r\nSET key later\r\n");
            checkpoint.finish().expect("finished");

            let (store, metadata) = start_with(dir.path(), 2, persist, Consistency::Eventual);
            assert_eq!(serve(&store, &metadata, "GET key\r\n"), "$5\r\nlater\r\n", "{kind:?}");
        }
    }
}
