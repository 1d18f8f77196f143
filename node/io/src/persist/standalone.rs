//! Recovery on a standalone node, which has no metadata log to record who last served a partition.
//!
//! A final file is complete until a later process accepts a write to its partition. Each process therefore lists in
//! `unserved.json` the partitions that it has not changed, each with the process that did so last. It removes a
//! partition from the list before it serves it, or, if the partition is clean, before its first write. Any other file
//! is complete only if the writer of the list wrote it at shutdown. A start that fails early leaves the list as it is.

use super::Store;
use dcache_base::disk::unless_missing;
use dcache_cluster::disk_recovery::{FileState, StoredPartition};
use dcache_cluster::events::NewEvent;
use dcache_cluster::failover::{DiskRecovery, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::{Incarnation, PartitionId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

pub(super) const UNSERVED_FILE: &str = "unserved.json";

/// The contents of `unserved.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnservedFile {
    written_by: Incarnation,
    /// The partitions that the writer has not changed, each with the process that did so last.
    partitions: Vec<(PartitionId, Incarnation)>,
}

/// This process's entries of `unserved.json`.
#[derive(Debug, Default)]
pub(super) struct UnservedList {
    /// LOCK: held while the file is written, and taken after `writing`.
    entries: Mutex<BTreeMap<PartitionId, Incarnation>>,
    /// Set if the previous list could not be read, which locks the store. That list must not be replaced.
    is_unreadable: AtomicBool,
    /// Whether the last attempt to mark partitions dirty has failed.
    is_failing: AtomicBool,
}

/// Marks the persisted partitions of a standalone node for recovery, so that they are loaded before they are served.
/// `before` is the incarnation of the previous process.
pub fn recover_standalone(store: &Store, metadata: &mut Metadata, before: Option<Incarnation>) {
    if metadata.is_formed() || !store.is_registered(metadata) {
        return;
    }

    store.was_standalone.store(true, Relaxed);
    if !metadata.persists() {
        if store.dir.is_empty() {
            return;
        }
        store.is_load_only.store(true, Relaxed);
        tracing::warn!(
            "persistence is off, but {} has saved keys: they are loaded at every start, and changes to them are not \
             saved; FLUSHALL deletes them",
            store.data_dir.display()
        );
    }

    let read = store.disk.read(&store.data_dir.join(UNSERVED_FILE));
    store.unserved.is_unreadable.store(read.is_err() && store.locked.is_some(), Relaxed);

    // Without the list, only the files of the previous process are complete.
    let file = read.ok().flatten().and_then(|bytes| serde_json::from_slice::<UnservedFile>(&bytes).ok());
    let before = file.as_ref().map(|file| file.written_by).or(before);
    let served_by: BTreeMap<PartitionId, Incarnation> = file.into_iter().flat_map(|file| file.partitions).collect();

    let member = store.core.config().member();
    let mut stored = store.stored();
    // A partition that was empty at shutdown is served at once.
    stored.retain(|file| (file.state == FileState::Intact && !file.is_empty) || file.state == FileState::Unreadable);
    let partitions: Vec<PartitionId> = match store.dir.has_log() {
        true => (0..metadata.partitions).map(PartitionId).collect(),
        false => stored.iter().map(|file| file.partition).collect(),
    };

    for partition in partitions {
        if let Some(config) = metadata.table.get_mut(partition.index()) {
            let incarnation = served_by.get(&partition).copied().or(before).unwrap_or_default();
            config.in_sync = vec![Member { node: member.node, incarnation }];
            // Completeness is decided when the file is read, because it may be unreadable now.
            config.primary = None;
            config.disk_recovery = Some(DiskRecovery { member, is_complete: false });
        }
    }

    store.record_all_unserved(metadata, false);
    store.report_return_to_save(metadata, &stored);
}

/// Returns whether a standalone node's file has every acknowledged write. Valid until its partition is served.
fn is_complete(metadata: &Metadata, file: &StoredPartition) -> bool {
    let holder = metadata.table.get(file.partition.index()).and_then(|config| config.in_sync.first());
    holder.is_some_and(|holder| file.has_state_of(holder.node, *holder))
}

impl Store {
    /// Returns the partitions of a standalone node whose files contain every acknowledged write.
    pub(super) fn complete_standalone(&self, metadata: &Metadata) -> Vec<PartitionId> {
        let complete = self.stored().into_iter().filter(|file| is_complete(metadata, file));
        complete.map(|file| file.partition).collect()
    }

    /// Returns the process whose final state a clean partition of a standalone node has.
    pub(super) fn standalone_origin(&self, partition: PartitionId) -> Option<Member> {
        let incarnation = *self.unserved.entries.lock().get(&partition)?;
        Some(Member { node: self.core.config().id, incarnation })
    }

    /// Returns whether this is a standalone node that would start empty after a crash.
    pub(super) fn has_nothing_to_reload(&self, metadata: &Metadata) -> bool {
        !metadata.is_formed()
            && metadata.saves_only_at_stop()
            && !self.dir.has_log()
            && metadata.table.iter().all(|config| config.disk_recovery.is_none())
            && self.core.replication().clean.is_empty()
    }

    /// Records an event if a crash returns namespaces with an interval to their last save.
    fn report_return_to_save(&self, metadata: &mut Metadata, stored: &[StoredPartition]) {
        // The files of a checkpoint are not final even after a graceful shutdown.
        if self.dir.has_log() || self.rules(metadata).is_none_or(|rules| rules.every_ms.is_none()) {
            return;
        }

        let is_old = |file: &&StoredPartition| file.state == FileState::Intact && !is_complete(metadata, file);
        let ages_ms: Vec<u64> = stored.iter().filter(is_old).map(|file| file.age_ms).collect();
        let Some(oldest_ms) = ages_ms.iter().max() else { return };

        let name = &metadata.nodes[&self.core.config().id].name;
        let event = NewEvent {
            level: Severity::Warning,
            count: ages_ms.len() as u64,
            detail: format!("with data up to {} old", format_duration_ms(*oldest_ms)),
            ..NewEvent::of_node(EventKind::RecoveredFromDisk, name)
        };
        metadata.events.record(self.unix_ms(), event);
    }

    /// Lists every partition that is waiting for recovery. Call this only while no requests run. `has_changes`
    /// means that this process is about to save keys that differ from their files.
    pub(super) fn record_all_unserved(&self, metadata: &Metadata, has_changes: bool) {
        let mut entries = self.unserved.entries.lock();
        for (partition, config) in (0..).map(PartitionId).zip(metadata.table.iter()) {
            if let Some(holder) = config.in_sync.first().filter(|_| config.disk_recovery.is_some()) {
                entries.insert(partition, holder.incarnation);
            }
        }

        if let Err(error) = self.write_unserved(&entries, has_changes) {
            tracing::warn!("cannot write {UNSERVED_FILE}: {error}");
        }
    }

    /// Marks loaded partitions as clean, or removes them from the list. Returns `false` if they must not be served.
    pub(super) fn record_serving(&self, metadata: &Metadata, serving: &[PartitionId]) -> bool {
        // LOCK: the list that is written at shutdown must be the last one.
        let _writing = self.writing.lock();
        if self.is_ending.load(Relaxed) {
            return false;
        }

        let is_clean = |file: &StoredPartition| !file.is_empty && is_complete(metadata, file);
        let files = self.intact().into_iter().filter(|_| metadata.has_stop_namespace());
        let clean: BTreeSet<PartitionId> = files.filter(is_clean).map(|file| file.partition).collect();

        let mut entries = self.unserved.entries.lock();
        let mut accepts_writes = false;
        for partition in serving {
            // A partition that an earlier call has dropped from the list may have accepted writes since.
            let is_clean = clean.contains(partition) && entries.contains_key(partition);
            self.core.replication().clean.set(partition.slots(metadata.partitions), is_clean);
            if !is_clean {
                entries.remove(partition);
                accepts_writes = true;
            }
        }

        let report = |error: &io::Error| {
            tracing::error!("cannot serve the loaded partitions, because the data directory is not writable: {error}");
        };
        self.write_unserved(&entries, accepts_writes).inspect_err(report).is_ok()
    }

    /// Removes clean partitions from the list, and then lets them accept writes.
    pub(super) fn record_dirty(&self, partitions: &BTreeSet<PartitionId>) {
        let is_clean = |partition: &PartitionId| self.core.replicator().is_clean(*partition);
        let metadata = &self.core.view().metadata;
        if !partitions.iter().any(is_clean) || metadata.is_formed() {
            return;
        }

        let mut entries = self.unserved.entries.lock();
        entries.retain(|partition, _| !partitions.contains(partition));

        let written = self.write_unserved(&entries, true);
        let was_failing = self.unserved.is_failing.swap(written.is_err(), Relaxed);
        match written {
            Ok(()) => {
                for partition in partitions {
                    self.core.replication().clean.set(partition.slots(metadata.partitions), false);
                }
            }
            Err(error) if !was_failing => {
                self.counts.errors.fetch_add(1, Relaxed);
                tracing::error!(
                    "refusing writes that a restart would undo, because {UNSERVED_FILE} cannot be changed: {error}"
                );
            }
            Err(_) => {}
        }
    }

    /// Replaces the list. If that fails, as on a full disk, and the old list `is_outdated`, removes it, so that no
    /// earlier file counts as complete.
    fn write_unserved(&self, entries: &BTreeMap<PartitionId, Incarnation>, is_outdated: bool) -> io::Result<()> {
        if self.unserved.is_unreadable.load(Relaxed) {
            return Ok(());
        }

        let path = self.data_dir.join(UNSERVED_FILE);
        let partitions = entries.iter().map(|(partition, incarnation)| (*partition, *incarnation)).collect();
        let file = UnservedFile { written_by: self.core.config().incarnation, partitions };
        if self.disk.replace(&path, "tmp", &serde_json::to_vec(&file)?).is_ok() || !is_outdated {
            return Ok(());
        }

        unless_missing(self.disk.remove_file(&path))?;
        self.disk.sync_dir(&self.data_dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{TIMEOUT, open, serve, start, start_with};
    use dcache_protocol::{Consistency, Persist};
    use std::time::Duration;

    /// Stores a key, runs `second` as the next process, and returns the key's value in the third.
    fn value_after(second: impl FnOnce(&Store, &Metadata)) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, metadata) = start(dir.path(), 1);
        assert_eq!(serve(&store, &metadata, "SET k old\r\n"), "+OK\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");
        let (store, metadata) = start(dir.path(), 2);
        second(&store, &metadata);
        let (store, metadata) = start(dir.path(), 3);
        serve(&store, &metadata, "GET k\r\n")
    }

    #[test]
    fn stopping_before_recovery_commits_keeps_keys() {
        let value = value_after(|store, metadata| {
            assert!(store.step(metadata).is_some());
            store.write_last(metadata, TIMEOUT).expect("the keys are saved");
        });
        assert_eq!(value, "$3\r\nold\r\n");
    }

    #[test]
    fn loading_that_outlasts_shutdown_keeps_keys() {
        let value = value_after(|store, metadata| {
            store.write_last(metadata, TIMEOUT).expect("the keys are saved");
            store.step(metadata);
        });
        assert_eq!(value, "$3\r\nold\r\n");
    }

    #[test]
    fn crash_before_any_write_keeps_keys() {
        let value = value_after(|store, metadata| assert_eq!(serve(store, metadata, "GET k\r\n"), "$3\r\nold\r\n"));
        assert_eq!(value, "$3\r\nold\r\n");
    }

    #[test]
    fn start_that_fails_early_keeps_keys() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, metadata) = start(dir.path(), 1);
        assert_eq!(serve(&store, &metadata, "SET k old\r\n"), "+OK\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");

        // Process 2 has replaced the incarnation in `node.json`, but never opened the store.
        let (store, metadata) = start(dir.path(), 3);
        assert_eq!(serve(&store, &metadata, "GET k\r\n"), "$3\r\nold\r\n");
    }

    #[test]
    fn process_that_never_joins_keeps_keys() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, metadata) = start(dir.path(), 1);
        assert_eq!(serve(&store, &metadata, "SET k old\r\n"), "+OK\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");

        let joining = Metadata::empty();
        let store = open(None, dir.path(), 2, &joining, Persist::Stop);
        store.write_last(&joining, TIMEOUT).expect("there is nothing to save");

        let (store, metadata) = start(dir.path(), 3);
        assert_eq!(serve(&store, &metadata, "GET k\r\n"), "$3\r\nold\r\n");
    }

    #[test]
    fn process_that_cannot_write_its_list_keeps_keys() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, metadata) = start(dir.path(), 1);
        assert_eq!(serve(&store, &metadata, "SET k old\r\n"), "+OK\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");

        let obstacle = dir.path().join(UNSERVED_FILE).with_extension("tmp");
        std::fs::create_dir(&obstacle).expect("the name is free");
        let (store, metadata) = start(dir.path(), 2);
        assert_eq!(serve(&store, &metadata, "GET k\r\n"), "$3\r\nold\r\n");
        store.write_last(&metadata, Duration::ZERO).expect("nothing is saved");
        std::fs::remove_dir(&obstacle).expect("it is empty");

        let (store, metadata) = start(dir.path(), 3);
        assert_eq!(serve(&store, &metadata, "GET k\r\n"), "$3\r\nold\r\n");
    }

    #[test]
    fn flushdb_is_saved_with_the_next_save() {
        for (is_saved, expected) in [(false, ":1\r\n+OK\r\n$3\r\nold\r\n"), (true, ":0\r\n+OK\r\n$3\r\nnew\r\n")] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let start = |count| start_with(dir.path(), count, Persist::Every(3_600_000), Consistency::Eventual);

            let (store, metadata) = start(1);
            serve(&store, &metadata, "SET flushed 1\r\nSELECT 1\r\nSET k old\r\n");
            store.save_now().expect("the keys are saved");
            serve(&store, &metadata, "SELECT 1\r\nSET k new\r\nSELECT 0\r\nFLUSHDB\r\n");

            store.record_pending();
            store.write_due(&store.core.view().metadata);

            if is_saved {
                store.save_now().expect("the keys are saved");
            }

            let (store, metadata) = start(2);
            assert_eq!(serve(&store, &metadata, "DBSIZE\r\nSELECT 1\r\nGET k\r\n"), expected);
        }
    }

    #[test]
    fn served_partition_never_returns_an_old_value() {
        for (timeout, expected) in [(TIMEOUT, "$3\r\nnew\r\n"), (Duration::ZERO, "$-1\r\n")] {
            let value = value_after(|store, outdated| {
                assert_eq!(serve(store, outdated, "SET k new\r\n"), "+OK\r\n");
                store.write_last(outdated, timeout).expect("the keys are saved");
            });
            assert_eq!(value, expected);
        }
    }
}
