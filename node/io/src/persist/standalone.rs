//! Recovery on a standalone node, which has no metadata log to record who last served a partition.
//!
//! A final entry has every acknowledged write until its partition accepts another. The node therefore commits the entry
//! as no longer final before it serves the partition, or, if the partition is clean, before its first write. A start that
//! fails early leaves the entries as they are.

use super::Store;
use super::schedule::is_loading;
use dcache_cluster::events::NewEvent;
use dcache_cluster::failover::{DiskRecovery, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::{Incarnation, PartitionId};
use dcache_storage::manifest::{Entry, Manifest};
use std::sync::atomic::Ordering::Relaxed;

/// Marks the persisted partitions of a standalone node for recovery, so that they are loaded before they are served.
pub fn recover_standalone(store: &Store, metadata: &mut Metadata) {
    if metadata.is_formed() || !store.is_registered(metadata) {
        return;
    }
    store.was_standalone.store(true, Relaxed);
    store.place_earlier_entries(metadata);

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

    let member = store.core.config().member();
    let entries = store.dir.entries(metadata.partitions);
    let is_all_due = store.dir.unread().is_some() || store.awaits_seal();

    for (partition, config) in (0..).map(PartitionId).zip(metadata.table.iter_mut()) {
        if is_all_due || entries.get(&partition).is_some_and(|entry| entry.damage().is_none()) {
            config.in_sync = vec![Member { node: member.node, incarnation: Incarnation::default() }];
            config.primary = None;

            // Completeness is decided when the state is read.
            config.disk_recovery = Some(DiskRecovery { member, is_complete: false });
        }
    }

    store.report_return_to_save(metadata);
}

impl Store {
    /// Returns whether this is a standalone node that would start empty after a crash.
    pub(super) fn has_nothing_to_reload(&self, metadata: &Metadata) -> bool {
        !metadata.is_formed()
            && metadata.saves_only_at_stop()
            && !self.dir.manifest(Manifest::has_log)
            && !is_loading(metadata)
            && self.core.replication().clean.is_empty()
    }

    /// Records an event if a crash returns namespaces with an interval to their last save.
    fn report_return_to_save(&self, metadata: &mut Metadata) {
        // Operators expect that of Redis's save points.
        let has_interval = self.rules(metadata).is_some_and(|rules| rules.every_ms.is_some());
        if !has_interval || metadata.has_write_log() || self.core.saves().interval_ms().is_some() {
            return;
        }

        let entries = self.dir.entries(metadata.partitions);
        let is_old = |entry: &&Entry| entry.file.is_some() && entry.fault.is_none() && !entry.is_final();
        let times_ms: Vec<u64> = entries.values().filter(is_old).map(|entry| entry.head.written_unix_ms).collect();
        let Some(oldest_ms) = times_ms.iter().min() else { return };

        let name = &metadata.nodes[&self.core.config().id].name;
        let event = NewEvent {
            level: Severity::Warning,
            count: times_ms.len() as u64,
            detail: format!("with data up to {} old", format_duration_ms(self.unix_ms().saturating_sub(*oldest_ms))),
            ..NewEvent::of_node(EventKind::RecoveredFromDisk, name)
        };
        metadata.events.record(self.unix_ms(), event);
    }

    /// Marks loaded partitions as clean, or their entries as no longer final. Returns `false` if they must not be served.
    pub(super) fn record_serving(&self, metadata: &Metadata, serving: &[PartitionId]) -> bool {
        // LOCK: the shutdown's changes must be the last.
        let _writing = self.writing.lock();
        if self.is_ending.load(Relaxed) {
            return false;
        }

        let entries = self.dir.entries(metadata.partitions);
        let mut outdated = Vec::new();

        for partition in serving {
            let entry = entries.get(partition).filter(|entry| entry.head.is_final);
            let is_whole = |entry: &Entry| entry.is_final() && entry.fault.is_none() && entry.file.is_some();
            let is_clean = metadata.has_stop_namespace() && entry.is_some_and(is_whole);

            self.core.replication().clean.set(partition.slots(metadata.partitions), is_clean);
            outdated.extend((entry.is_some() && !is_clean).then_some(*partition));
        }

        self.outdate(metadata, &outdated);
        let committed = if self.has_uncommitted_marks.load(Relaxed) { self.dir.commit() } else { Ok(()) };
        self.has_uncommitted_marks.store(committed.is_err(), Relaxed);

        if let Err(error) = &committed {
            tracing::error!("cannot serve the loaded partitions, because the data directory is not writable: {error}");
        }
        committed.is_ok()
    }

    /// Marks the entries of `partitions` as no longer final. They may accept writes once the manifest is committed.
    pub(super) fn outdate(&self, metadata: &Metadata, partitions: &[PartitionId]) {
        if partitions.is_empty() {
            return;
        }

        self.has_uncommitted_marks.store(true, Relaxed);
        self.dir.update(|manifest, _| {
            for partition in partitions {
                for entry in manifest.entries.values_in(partition.slots(metadata.partitions)) {
                    entry.head.is_final = false;
                }
            }
        });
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

        // Process 2 has never opened the store.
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
    fn process_that_cannot_commit_keeps_keys() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, metadata) = start(dir.path(), 1);
        assert_eq!(serve(&store, &metadata, "SET k old\r\n"), "+OK\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");

        let obstacle = dir.path().join("store/manifest.1");
        std::fs::remove_file(&obstacle).and_then(|()| std::fs::create_dir(&obstacle)).expect("the name is free");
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
