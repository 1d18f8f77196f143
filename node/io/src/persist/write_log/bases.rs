//! The saves of a cluster member that has a write log. Each one is a *base* that the partition's later records continue.
//!
//! ```text
//! one batch:  write the files and their start records ─► sync the files ─► sync the log ─► rename the files
//! ```
//!
//! | occasion | partitions | afterwards |
//! |---|---|---|
//! | a partition has no base, as after a full sync | that one | it is served, or joins the in-sync set |
//! | another namespace's interval has passed | those that have changed | |
//! | a checkpoint | all | the older segments are deleted |
//! | the log is not live | all, staged as in `checkpoint.rs` | a new chain is live |
//!
//! A partition without saved keys gets no file, because a record can say so.

use super::manifest::Manifest;
use super::pacing::Pacer;
use super::segment::SegmentId;
use crate::persist::Store;
use crate::persist::checkpoint::FILES_PER_SYNC;
use crate::persist::dir::checkpoint::{FinishedFile, NewFile, Publication, sync_together};
use crate::persist::file::{FileHead, LogLink};
use crate::persist::rules::DiskRules;
use crate::persist::writing::WrittenFiles;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{Epoch, PartitionId, Persist};
use dcache_replication::saving::Savable;
use dcache_replication::write_log::PendingBase;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

/// Free space, in bytes, that the write log and its files leave for the metadata log.
pub(super) const METADATA_RESERVE: u64 = 64 << 20;

/// Number of times that a checkpoint tries a partition.
const ATTEMPTS_MAX: usize = 3;

/// A series of saves in one chain.
struct Bases<'a> {
    store: &'a Store,
    metadata: &'a Metadata,
    rules: &'a DiskRules,
    written: &'a mut WrittenFiles,
    publication: Publication,
    chain: u64,
    /// The partitions that have been saved, and the oldest invalidation time of their bases.
    saved: BTreeSet<PartitionId>,
    logical_time: u64,
    /// The bases that are not durable yet.
    pending: Vec<PendingBase>,
    /// Set during a checkpoint of a live log.
    pacer: Option<Pacer<'a>>,
}

impl Store {
    /// Writes the bases that are due, and takes a checkpoint if the log needs one.
    pub(in crate::persist) fn write_bases(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
    ) -> io::Result<()> {
        // This notices a gap, which ends the chain.
        self.append_to_log();
        self.write_log().clear_base_request();

        let Some(manifest) = self.dir.manifest().filter(|_| self.is_log_live()) else {
            return self.checkpoint_member(metadata, rules, written, Publication::Staged);
        };

        let age = self.monotonic().saturating_sub(written.checkpoint_at);
        let is_interval_over = rules.every_ms.is_some_and(|every_ms| age.as_millis() >= u128::from(every_ms));

        Bases::new(self, metadata, rules, written, Publication::Single, manifest.chain).write_missing()?;

        let is_expiring = self.core.replicator().is_file_expiring(PartitionId(0), manifest.logical_time);
        if self.is_checkpoint_urgent() || manifest.rules != rules.sum || is_expiring {
            self.checkpoint_member(metadata, rules, written, Publication::Single)?;
        } else if is_interval_over {
            Bases::new(self, metadata, rules, written, Publication::Single, manifest.chain).write_changed()?;
        }

        match self.write_log().failure() {
            Some(why) => Err(io::Error::other(why)),
            None => self.record_segment(written),
        }
    }

    fn checkpoint_member(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        publication: Publication,
    ) -> io::Result<()> {
        self.core.saves().begin_rewrite(self.monotonic());
        let view_epoch = self.core.view().epoch();
        let result = self.attempt_member_checkpoint(metadata, rules, written, publication, view_epoch);

        self.publish_sizes();
        self.core.saves().end_rewrite(self.monotonic(), result.is_ok());

        match result {
            Ok(()) => {
                self.note_checkpoint(written, view_epoch);
                Ok(())
            }
            // A flush, a split or a change of replicas has got in the way.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.core.saves().request_rewrite();
                written.note_interruption(error)
            }
            Err(error) => {
                if !self.is_log_live() {
                    self.write_log().set_failing(error.to_string());
                }
                Err(error)
            }
        }
    }

    fn attempt_member_checkpoint(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        publication: Publication,
        view_epoch: Epoch,
    ) -> io::Result<()> {
        let held = self.core.replicator().savable_with_lossy();
        self.require_needed(&held.iter().map(|held| held.partition).collect())?;

        let epoch = self.dir.epoch();
        let first = match publication {
            Publication::Single => self.rotate_log()?,
            Publication::Staged => {
                self.abandon_chain();
                self.dir.settle()?;
                self.core.replicator().await_unrecorded_flushes();
                self.begin_chain()
            }
        };

        let mut bases = Bases::new(self, metadata, rules, written, publication, first.chain);
        bases.pacer = (publication == Publication::Single).then(|| self.pace_log(first.start));
        if publication == Publication::Single && is_broken(Rule::SegmentsAwaitTheFiles) {
            bases.commit(first, epoch, view_epoch)?;
        }

        let result = bases.write_all().and_then(|()| bases.commit(first, epoch, view_epoch));
        let result = result.and(self.dir.settle());
        if result.is_ok() {
            bases.confirm();
        } else if publication == Publication::Staged {
            self.abandon_chain();
        }

        match result {
            Err(_) if self.dir.epoch() != epoch => Err(interrupted("all keys were flushed during the save".into())),
            result => result,
        }
    }

    /// Fails if a partition other than those in `covered` may have to be recovered from this node's log.
    fn require_needed(&self, covered: &BTreeSet<PartitionId>) -> io::Result<()> {
        let me = self.core.config().member();
        let view = self.core.view();

        for (partition, config) in (0..).map(PartitionId).zip(view.metadata.table.iter()) {
            let is_listed = config.up_to_date().any(|member| *member == me);
            if !covered.contains(&partition) && (is_listed || self.core.replicator().has_recovered(partition)) {
                return Err(interrupted(format!("partition {} is locked or incomplete", partition.0)));
            }
        }
        Ok(())
    }

    /// Returns the link from a new file to the write log.
    pub(in crate::persist) fn new_link(&self, metadata: &Metadata) -> LogLink {
        let saved = metadata.namespaces.values().filter(|spec| metadata.persist_of(spec) != Persist::Off);
        let unlogged = saved.filter(|spec| !metadata.is_logged(spec));

        LogLink { unlogged: unlogged.map(|spec| spec.name.clone()).collect(), ..LogLink::default() }
    }

    /// Ends the log at shutdown. Returns whether it has all keys that must be saved, so that no files are needed.
    pub(in crate::persist) fn close_member_log(&self, rules: &DiskRules, held: &[Savable]) -> bool {
        self.append_to_log();

        let Some(manifest) = self.dir.manifest().filter(|_| self.is_log_live()) else { return false };
        let Ok(synced) = self.flush_chain(manifest.chain, false) else { return false };
        let is_current = manifest.rules == rules.sum && self.is_log_complete();

        // This only helps to detect later damage, so a full disk need not fail the shutdown.
        let _ = self.dir.write_manifest(self.dir.epoch(), &Manifest { synced, ..manifest });

        let is_based = |held: &Savable| self.core.replicator().is_based(held.partition);
        is_current && rules.is_all_logged && held.iter().all(is_based)
    }
}

impl<'a> Bases<'a> {
    fn new(
        store: &'a Store,
        metadata: &'a Metadata,
        rules: &'a DiskRules,
        written: &'a mut WrittenFiles,
        publication: Publication,
        chain: u64,
    ) -> Bases<'a> {
        let logical_time = store.core.engine().invalidations().settled_clock();
        let saved = BTreeSet::new();
        let pending = Vec::new();

        Bases { store, metadata, rules, written, publication, chain, saved, logical_time, pending, pacer: None }
    }

    fn held(&self) -> Vec<Savable> {
        self.store.core.replicator().savable_with_lossy()
    }

    /// Saves the partitions that have no base.
    fn write_missing(&mut self) -> io::Result<()> {
        let replicator = self.store.core.replicator();
        let mut due = self.held();
        due.retain(|held| !replicator.is_based(held.partition));

        for batch in due.chunks(FILES_PER_SYNC) {
            self.write_batch(batch)?;
        }

        // A save is abandoned if a long script keeps the partition locked.
        if due.iter().any(|held| !replicator.is_based(held.partition)) {
            self.written.retry_soon();
        }
        Ok(())
    }

    /// Saves the partitions that have changed, for the namespaces that are not logged.
    fn write_changed(&mut self) -> io::Result<()> {
        let begun = self.store.monotonic();

        let mut due = self.held();
        self.store.collect_changes(self.written, &due);
        due.retain(|held| self.written.changed.contains(&held.partition));

        self.write_in_batches(&due)?;
        self.written.checkpoint_at = begun;
        Ok(())
    }

    /// Saves every partition that needs the older segments.
    fn write_all(&mut self) -> io::Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let mut due = self.held();
            due.retain(|held| !self.saved.contains(&held.partition));
            self.write_in_batches(&due)?;
        }

        if !self.store.core.replication().has_partitions(self.metadata.partitions) {
            return Err(interrupted("the partitions were split during the save".into()));
        }
        self.store.require_needed(&self.saved)?;

        let replicator = self.store.core.replicator();
        let held: BTreeSet<PartitionId> = self.held().iter().map(|held| held.partition).collect();
        let unsaved = (0..self.metadata.partitions).map(PartitionId).filter(|it| !self.saved.contains(it));

        // A learner that has a base may be admitted at any moment, unless it is incomplete.
        for partition in unsaved.filter(|partition| replicator.is_based(*partition)) {
            if held.contains(&partition) {
                return Err(interrupted(format!("partition {} is locked", partition.0)));
            }
            replicator.give_up_base(partition);
        }
        Ok(())
    }

    /// Saves `due`. Partitions that are waiting for a base go first, because they are not served meanwhile.
    fn write_in_batches(&mut self, due: &[Savable]) -> io::Result<()> {
        let log = self.store.write_log();

        for (index, batch) in due.chunks(FILES_PER_SYNC).enumerate() {
            if let Some(pacer) = &self.pacer {
                pacer.advance(index * FILES_PER_SYNC + batch.len(), due.len());
            }

            if self.publication == Publication::Single && log.is_base_wanted() {
                log.clear_base_request();
                self.write_missing()?;
            }
            self.write_batch(batch)?;
        }
        Ok(())
    }

    fn write_batch(&mut self, batch: &[Savable]) -> io::Result<()> {
        let store = self.store;
        if store.is_ending.load(Relaxed) {
            return Err(interrupted("the node is stopping".into()));
        }

        let with_files = store.dir.files();
        let mut files = Vec::new();
        for held in batch {
            files.extend(self.write_partition(held, with_files.contains_key(&held.partition))?);
        }

        sync_together(&files)?;
        if self.publication == Publication::Staged {
            return Ok(());
        }

        // A file is of no use without its start record.
        if !is_broken(Rule::FilesAwaitTheLog) {
            store.flush_chain(self.chain, false)?;
        }
        for file in &files {
            store.dir.publish(file)?;
        }
        if !files.is_empty() {
            store.dir.sync()?;
        }

        self.confirm();
        Ok(())
    }

    /// Saves one partition, and returns its file unsynced. Returns `None` if it needs none, or the save was abandoned.
    fn write_partition(&mut self, held: &Savable, has_file: bool) -> io::Result<Option<FinishedFile>> {
        let Bases { store, metadata, publication, .. } = *self;
        let replicator = store.core.replicator();
        let partition = held.partition;
        if !store.core.replication().has_partitions(metadata.partitions) {
            return Ok(None);
        }

        store.collect_changes(self.written, std::slice::from_ref(held));
        let head = store.head_of(metadata, partition, self.rules.sum, false);
        let Some(mut saving) = replicator.begin_base(partition, head.logical_time) else { return Ok(None) };

        let link = LogLink { chain: Some(self.chain), save: Some(saving.id()), ..store.new_link(metadata) };
        let head = FileHead { keys: held.items, generation: saving.generation(), log: Some(link), ..head };
        let create = || {
            store.dir.require_free_space(held.bytes, METADATA_RESERVE)?;
            store.dir.create_for(publication, &head)
        };

        let mut writer: Option<NewFile> = None;
        let mut add = |frame: &[u8]| match &mut writer {
            Some(writer) => writer.add(frame),
            None if frame.is_empty() => Ok(()),
            None => writer.insert(create()?).add(frame),
        };
        let is_same_partition = saving.partitions() == metadata.partitions;
        let should_continue = || is_same_partition && !store.is_ending.load(Relaxed);
        let saved = store.save_partition(&mut add, &mut saving, 0, &should_continue);

        let base = saving.pending_base();
        replicator.end_saving(saving);
        let Some((position, base)) = saved?.zip(base) else { return Ok(None) };

        let file = match writer {
            Some(writer) => Some(writer.finish(position)?),
            None if has_file => Some(create()?.finish(position)?),
            None => {
                replicator.record_empty_base(base);
                None
            }
        };

        // A file that is dated before a key's invalidation would drop that key's later value, unless it is logged.
        if head.logical_time >= store.core.engine().invalidations().clock() {
            self.written.changed.remove(&partition);
        }
        self.logical_time = self.logical_time.min(head.logical_time);
        self.saved.insert(partition);
        self.pending.push(base);
        Ok(file)
    }

    /// Replaces the manifest, after which the log starts at `first`.
    fn commit(&self, first: SegmentId, epoch: u64, view_epoch: Epoch) -> io::Result<()> {
        let store = self.store;
        let manifest = Manifest {
            chain: first.chain,
            start: first.start,
            synced: store.flush_chain(first.chain, false)?,
            is_live: true,
            is_encrypted: store.dir.key().is_some(),
            rules: self.rules.sum,
            logical_time: self.logical_time,
            written_unix_ms: store.unix_ms(),
            epoch: view_epoch,
            member: Some(store.core.config().incarnation),
            ..Manifest::default()
        };

        match self.publication {
            Publication::Single => store.dir.write_manifest(epoch, &manifest),
            Publication::Staged => store.commit_staged(epoch, manifest, 0),
        }
    }

    /// Reports the bases so far as durable.
    fn confirm(&mut self) {
        let replicator = self.store.core.replicator();

        for base in self.pending.drain(..) {
            replicator.confirm_base(base);
        }
        replicator.confirm_logged();
    }
}

fn interrupted(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, why)
}
