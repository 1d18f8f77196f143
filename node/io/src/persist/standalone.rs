//! Recovery on a standalone node, which has no metadata log to record who last served a partition.
//!
//! A final file is complete only if no later process has served its partition. That is normally the case if the
//! previous process wrote it. A process that could not load a partition does not count, so each process lists the
//! partitions that it has not served yet in `unserved.json`, and removes them from the list before it serves them. If it
//! shuts down between those two steps, it lists them again.

use super::Store;
use super::disk::unless_missing;
use dcache_cluster::disk_recovery::FileState;
use dcache_cluster::failover::{DiskRecovery, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::sort::ColdCollect;
use dcache_protocol::{Incarnation, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

const UNSERVED_FILE: &str = "unserved.json";

/// The contents of `unserved.json`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnservedFile {
    written_by: Incarnation,
    /// The partitions that the writer has not served, each with the process that served it last.
    partitions: Vec<(PartitionId, Incarnation)>,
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

    // If the list cannot be read, the files count as incomplete, which is safe.
    let bytes = store.disk.read(&store.data_dir.join(UNSERVED_FILE)).ok().flatten();
    let file = bytes.and_then(|bytes| serde_json::from_slice::<UnservedFile>(&bytes).ok());
    let file = file.filter(|file| Some(file.written_by) == before);
    let served_by: BTreeMap<PartitionId, Incarnation> =
        file.into_iter().flat_map(|file| file.partitions).cold_collect();

    let member = store.core.config().member();
    let mut stored = store.stored();
    stored.retain(|file| matches!(file.state, FileState::Intact | FileState::Unreadable));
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
    store.record_all_unserved(metadata);
}

impl Store {
    /// Returns the partitions of a standalone node whose files contain every acknowledged write.
    pub(super) fn complete_standalone(&self, metadata: &Metadata) -> Vec<PartitionId> {
        let stored = self.stored().into_iter().filter(|file| {
            let holder = metadata.table.get(file.partition.index()).and_then(|config| config.in_sync.first());
            file.is_final && holder.is_some_and(|holder| holder.incarnation == file.written_by)
        });
        stored.map(|file| file.partition).collect()
    }

    /// Lists every partition that is waiting for recovery. Call this only while no requests run.
    pub(super) fn record_all_unserved(&self, metadata: &Metadata) {
        if let Err(error) = self.record_unserved(metadata, &[]) {
            tracing::warn!("cannot write {UNSERVED_FILE}: {error}");
        }
    }

    /// Removes partitions from the list. Returns `false` if they must not be served.
    pub(super) fn record_serving(&self, metadata: &Metadata, serving: &[PartitionId]) -> bool {
        // LOCK: the list that is written at shutdown must be the last one.
        let _writing = self.writing.lock();
        let report = |error: &io::Error| {
            tracing::error!("cannot serve the loaded partitions, because the data directory is not writable: {error}");
        };
        !self.is_ending.load(Relaxed) && self.record_unserved(metadata, serving).inspect_err(report).is_ok()
    }

    /// Records the partitions that are still waiting for recovery, except those in `serving`.
    fn record_unserved(&self, metadata: &Metadata, serving: &[PartitionId]) -> io::Result<()> {
        let configs = (0..metadata.partitions).map(PartitionId).zip(metadata.table.iter());
        let waiting = configs.filter(|(number, config)| config.disk_recovery.is_some() && !serving.contains(number));
        let partitions: Vec<_> =
            waiting.filter_map(|(number, config)| Some((number, config.in_sync.first()?.incarnation))).collect();

        let path = self.data_dir.join(UNSERVED_FILE);
        if !partitions.is_empty() {
            let file = UnservedFile { written_by: self.core.config().incarnation, partitions };
            match self.disk.replace(&path, "tmp", &serde_json::to_vec(&file)?) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!("cannot write {}: {error}; removing it", path.display()),
            }
        }
        unless_missing(self.disk.remove_file(&path))?.map_or(Ok(()), |()| self.disk.sync_dir(&self.data_dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::process;
    use dcache_core::saves::SaveSettings;
    use dcache_core::{Clock, Config, ListenerKind, Node, Session};
    use dcache_protocol::{Consistency, NodeId, NodeRecord, Persist};
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    const TIMEOUT: Duration = Duration::from_secs(600);

    /// Starts process number `count` of a node with a strong, persisted namespace.
    fn start(dir: &Path, count: u64) -> (Arc<Store>, Metadata) {
        start_with(dir, count, Persist::Stop, Consistency::Strong)
    }

    /// Like [`start`], with other settings. An interval stands for Redis's save points.
    fn start_with(dir: &Path, count: u64, persist: Persist, consistency: Consistency) -> (Arc<Store>, Metadata) {
        let (id, incarnation) = (NodeId(1), Incarnation(count));
        let mut metadata = Metadata::standalone(NodeRecord::new(id, incarnation, "n1"));
        for spec in metadata.namespaces.values_mut() {
            (spec.persist, spec.consistency) = (Some(persist), consistency);
        }
        let config = Config {
            id,
            incarnation,
            workers: 1,
            replication_streams: 1,
            memory_bytes: 64 << 20,
            clock: Clock { monotonic: process::monotonic, unix_ms: process::unix_ms },
            clients_max: 10,
            seed: 1,
            hash_seed: None,
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
            memory_ceiling_bytes: None,
            renames: Default::default(),
        };
        let core = Arc::new(Node::new(config, Arc::new(metadata.clone())));
        if let Persist::Every(interval_ms) = persist {
            core.saves().stand_in_for_redis(Some(SaveSettings { interval_ms, ..SaveSettings::default() }));
        }

        let store = Store::open(core, dir, id, &[]).expect("the store opens");
        recover_standalone(&store, &mut metadata, (count > 1).then(|| Incarnation(count - 1)));
        store.core.publish(Arc::new(metadata.clone()), None);
        store.core.maintain(0, 1);
        (store, metadata)
    }

    /// Completes recovery, and then runs an inline request.
    fn serve(store: &Store, metadata: &Metadata, request: &str) -> String {
        let (core, mut metadata, mut reply) = (&store.core, metadata.clone(), Vec::new());
        if let Some(command) = store.step(&metadata) {
            metadata.apply(&command, 0).expect("the change is valid");
            core.publish(Arc::new(metadata), None);
        }
        let mut session = Session::new(core, ListenerKind::Gateway, 0, "a:1".into(), "b:1".into(), Arc::new(|| {}));
        session.advance(core, request.as_bytes(), &mut reply);
        String::from_utf8(reply).expect("the reply is text")
    }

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
    fn slow_flush_restores_a_state_that_existed() {
        for (has_time_to_save, expected) in
            [(false, ":1\r\n+OK\r\n$3\r\nold\r\n"), (true, ":0\r\n+OK\r\n$3\r\nnew\r\n")]
        {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let start = |count| start_with(dir.path(), count, Persist::Every(3_600_000), Consistency::Eventual);

            let (store, metadata) = start(1);
            serve(&store, &metadata, "SET flushed 1\r\nSELECT 1\r\nSET k old\r\n");
            store.save_now().expect("the keys are saved");
            serve(&store, &metadata, "SELECT 1\r\nSET k new\r\nSELECT 0\r\nFLUSHDB\r\n");

            let long_save = store.writing.lock();
            store.write_journal();
            drop(long_save);

            if has_time_to_save {
                store.writing.lock().retry_soon();
                store.write_due(&store.core.view().metadata);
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
