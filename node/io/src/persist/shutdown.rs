//! The last checkpoint, which a node takes after it has stopped serving.
//!
//! The states that it saves, and the unchanged ones that it confirms, are *final*: they have every acknowledged write. If
//! the write log has all persisted keys, no file is written.

use super::Store;
use super::checkpoint::{Checkpoint, Kind};
use super::rules::DiskRules;
use super::schedule::{WrittenFiles, is_loading};
use dcache_base::disk::is_full;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::text::counted;
use dcache_protocol::{Incarnation, PartitionId};
use dcache_replication::saving::Savable;
use dcache_storage::ALL_SLOTS;
use dcache_storage::manifest::{Entry, Manifest};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The reason why a partition needs no new file at shutdown.
enum Shortcut {
    /// The partition has no keys at this position.
    Empty(Position),
    /// The partition matches its entry.
    Unchanged,
}

impl Store {
    /// Saves all changed partitions at shutdown, after the node has stopped serving. A partition that is not saved
    /// within `timeout` keeps its previous file, and so do all that form one state with it. Fails if any key that should be persisted is not on disk, unless
    /// `timeout` is zero.
    pub fn write_last(&self, metadata: &Metadata, timeout: Duration) -> io::Result<()> {
        self.is_ending.store(true, Relaxed);

        // The caller's metadata can lag behind the view, which decided whether requests were served.
        let view = self.core.view();
        let is_current = metadata.is_formed() && view.metadata.partitions <= metadata.partitions;
        let metadata = if is_current { metadata } else { &view.metadata };

        if self.is_registered(metadata) {
            self.follow_metadata(metadata)?;
            self.drop_if_turned_off(metadata);
        }
        self.record_pending();

        let mut written = self.writing.lock();
        written.follow_split(metadata);

        let Some(rules) = self.rules(metadata).filter(|_| !timeout.is_zero()) else {
            self.append_to_log();
            self.sync_log();
            self.sweep();
            return Ok(());
        };

        let until = Instant::now() + timeout;
        let mut held = self.core.replicator().savable_with_lossy();
        self.require_no_split(metadata)?;

        // A partition keeps its file even if its recovery has just committed.
        if !metadata.is_formed() {
            held.retain(|held| metadata.table.get(held.partition.index()).is_some_and(|it| it.disk_recovery.is_none()));
        }

        let unsealed = || self.awaits_seal().then(|| "the write log of the previous process is not recovered".into());
        if let Some(why) = self.locked.clone().or_else(unsealed) {
            // A member with a write log is in sync only for the partitions that it has saved.
            let has_keys = held.iter().any(|held| held.items > 0) && !self.write_log().is_of_member();
            return if has_keys { Err(io::Error::other(why)) } else { Ok(()) };
        }

        let saved = match self.close_log(&rules, &held) {
            true => Ok(()),
            false => self.save_last(metadata, &rules, &mut written, &held, until),
        };

        // The flushes and invalidations must be durable too.
        self.sweep();
        self.invalidations.sync();
        saved?;
        if self.core.replication().disk_writes.is_failing() {
            self.dir.commit()?;
        }
        self.invalidations.check().map_err(io::Error::other)
    }

    /// Syncs a live log. Returns whether it has all keys that must be saved, so that no files are needed.
    fn close_log(&self, rules: &DiskRules, held: &[Savable]) -> bool {
        self.append_to_log();
        let Some(chain) = self.live_chain() else { return false };
        let Ok(synced) = self.flush_chain(chain.id, false) else { return false };
        self.record_synced(synced);

        let is_based = |held: &Savable| !chain.is_of_member || self.core.replicator().is_based(held.partition);
        chain.rules == rules.sum && rules.is_all_logged && self.is_log_complete() && held.iter().all(is_based)
    }

    fn save_last(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        held: &[Savable],
        until: Instant,
    ) -> io::Result<()> {
        self.keep_loaded_files(metadata)?;

        let is_one_state = !metadata.is_formed() && (self.write_log().is_on() || rules.survives_crash);
        if !is_one_state || is_loading(metadata) {
            return self.save_last_partitions(metadata, rules, written, held, until);
        }

        // A node that has served nothing leaves its files as they are.
        if held.is_empty() {
            return Ok(());
        }

        // Replacing one file at a time needs far less space. A write log and Redis's saves promise one state, though.
        let may_mix = !self.write_log().is_on() && self.core.saves().interval_ms().is_none();
        match self.save_state(metadata, rules, written, Some(until)) {
            Err(error) if is_full(&error) && may_mix => {
                self.collect_garbage();
                self.save_last_partitions(metadata, rules, written, held, until)
            }
            result => result,
        }
    }

    /// Saves the `held` partitions, one independently of the other.
    fn save_last_partitions(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        held: &[Savable],
        until: Instant,
    ) -> io::Result<()> {
        let begun = Instant::now();
        self.collect_changes(written, held);

        // Recording takes two calls. Unlike a final entry, the records rule out the older files of other nodes even if
        // this node is no longer in sync.
        for _ in 0..2 {
            self.record_empty(metadata, rules, held, written);
        }

        // Only a new file has the records of rounds, and supersedes a member's write log.
        let has_log = self.dir.manifest(|manifest| manifest.log.is_some()) || self.write_log().is_of_member();
        let entries = self.dir.entries(metadata.partitions);
        let mut shortcuts = Vec::new();
        let mut due = Vec::new();

        for held in held {
            let entry = entries.get(&held.partition).filter(|entry| !entry.was_empty);
            let shortcut = self.shortcut((metadata, rules), written, held, entry).filter(|_| !has_log);

            if is_broken(Rule::EmptiedFilesAreReplaced) && matches!(shortcut, Some(Shortcut::Empty(_))) {
                self.dir.discard(held.partition.slots(metadata.partitions), None);
                self.dir.commit()?;
            }

            match shortcut {
                Some(shortcut) => shortcuts.push((held.partition, shortcut)),
                None => due.push(*held),
            }
        }

        let mut result = Ok(());
        let mut unsaved = 0;
        if !due.is_empty() {
            let mut checkpoint = Checkpoint::begin(self, (metadata, rules), written, Kind::Unlogged, Some(until))?;
            result = checkpoint.save(&due);

            // If there is time left, a partition without a file has just moved to another node.
            unsaved = due.len() - checkpoint.saved().len();
            if unsaved > 0 && !checkpoint.should_continue() {
                result = result.and(Err(io::Error::other("--persist-timeout has passed")));
            }
        }

        self.require_no_split(metadata)?;
        let committed = self.confirm_final(metadata, rules, held, shortcuts);

        if let Err(why) = result {
            let message = format!("{} of {} partitions keep their previous files: {why}", unsaved.max(1), due.len());
            return Err(io::Error::other(message));
        }
        self.require_savable(&self.core.view().metadata)?;
        committed?;

        let took_ms = begun.elapsed().as_millis();
        tracing::info!("wrote {} to disk in {took_ms} ms; the others were unchanged", counted(due.len(), "partition"));
        Ok(())
    }

    fn shortcut(
        &self,
        (metadata, rules): (&Metadata, &DiskRules),
        written: &WrittenFiles,
        held: &Savable,
        entry: Option<&Entry>,
    ) -> Option<Shortcut> {
        let replicator = self.core.replicator();
        let partition = held.partition;
        let position = replicator.final_position(partition)?;
        let config = &metadata.table[partition.index()];

        // A replica is not empty if its log has entries that are not applied yet. An earlier state of a replicated
        // partition is replaced by an empty one, which rules out the older files of other nodes.
        let needs_replacement = entry.is_some() && config.is_replicated() && !is_broken(Rule::EmptiedFilesAreReplaced);
        if held.items == 0 && !replicator.has_undo(partition) && position.seq == held.position.seq && !needs_replacement
        {
            return Some(Shortcut::Empty(position));
        }

        let entry = entry.filter(|entry| !self.is_outdated(partition, entry, rules, metadata.partitions))?;
        if !metadata.is_formed() {
            return (entry.is_final() && replicator.is_clean(partition)).then_some(Shortcut::Unchanged);
        }

        // Only the replication log proves that nothing has changed.
        let is_at_position = (entry.head.generation, entry.position) == (config.generation, position);
        let has_all_keys = position.seq > 0 && !rules.has_unlogged && (entry.head.is_final || !rules.has_stop);
        (is_at_position && has_all_keys && !self.has_changed(held, entry, written)).then_some(Shortcut::Unchanged)
    }

    /// Makes the entries of the partitions that need no new file final.
    fn confirm_final(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        held: &[Savable],
        shortcuts: Vec<(PartitionId, Shortcut)>,
    ) -> io::Result<()> {
        let is_forgetful = is_broken(Rule::ShutdownRecordsAreKept);
        if (held.is_empty() && !is_forgetful) || (!metadata.is_formed() && self.dir.is_empty()) {
            return Ok(());
        }

        let head_of = |partition| self.head_of(metadata, partition, rules.sum, true);
        let shortcuts: Vec<_> = shortcuts.into_iter().map(|(partition, it)| (head_of(partition), it)).collect();

        self.dir.update(|manifest, _| {
            if is_forgetful {
                forget_earlier_shutdowns(manifest, self.core.config().incarnation);
            }

            for (head, shortcut) in shortcuts {
                let slots = head.partition.slots(metadata.partitions);

                match shortcut {
                    Shortcut::Empty(_) if !metadata.is_formed() => manifest.entries.remove(slots),
                    Shortcut::Empty(position) => {
                        manifest.entries.insert(slots, Entry { head, position, was_empty: true, ..Entry::default() });
                    }
                    Shortcut::Unchanged => {
                        for entry in manifest.entries.values_in(slots) {
                            entry.head.is_final = true;
                            entry.head.written_by = head.written_by;
                            entry.head.written_unix_ms = head.written_unix_ms;
                        }
                    }
                }
            }

            if manifest.entries.values().all(|entry| entry.link.is_none()) {
                manifest.set_log(None);
            }
        });
        self.dir.commit()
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
}

/// Breaks [`Rule::ShutdownRecordsAreKept`].
fn forget_earlier_shutdowns(manifest: &mut Manifest, own: Incarnation) {
    for entry in manifest.entries.values_in(ALL_SLOTS).filter(|entry| entry.was_empty) {
        entry.head.is_final &= entry.head.written_by == own;
    }
}
