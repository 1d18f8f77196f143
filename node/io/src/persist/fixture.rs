//! A standalone node with a store, for tests.

use super::{Store, recover_standalone};
use crate::sys::process;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_cluster::metadata::Metadata;
use dcache_core::{Clock, Config, ListenerKind, Node, Session, Step};
use dcache_fixture::disk::FlakyDisk;
use dcache_protocol::{Consistency, Incarnation, NodeId, NodeRecord, Persist};
use dcache_state::saves::SaveSettings;
use dcache_storage::directory::Owners;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub const TIMEOUT: Duration = Duration::from_secs(600);

/// Starts process number `count` of a node with a strong, persisted namespace.
pub fn start(dir: &Path, count: u64) -> (Arc<Store>, Metadata) {
    start_with(dir, count, Persist::Stop, Consistency::Strong)
}

/// Like [`start`], with other settings. An interval stands for Redis's save points.
pub fn start_with(dir: &Path, count: u64, persist: Persist, consistency: Consistency) -> (Arc<Store>, Metadata) {
    start_on(None, dir, count, persist, consistency)
}

/// Like [`start_with`], on `disk` if there is one.
pub fn start_on(
    disk: Option<Arc<FlakyDisk>>,
    dir: &Path,
    count: u64,
    persist: Persist,
    consistency: Consistency,
) -> (Arc<Store>, Metadata) {
    let id = NodeId(1);
    let incarnation = Incarnation(count);
    let mut metadata = Metadata::standalone(NodeRecord::new(id, incarnation, "n1"));
    for spec in metadata.namespaces.values_mut() {
        (spec.persist, spec.consistency) = (Some(persist), consistency);
    }

    let store = open(disk, dir, count, &metadata, persist);
    recover_standalone(&store, &mut metadata);
    store.core.publish(Arc::new(metadata.clone()), None);
    store.core.maintain(0, 1);
    (store, metadata)
}

pub fn open(disk: Option<Arc<FlakyDisk>>, dir: &Path, count: u64, metadata: &Metadata, persist: Persist) -> Arc<Store> {
    let config = Config {
        id: NodeId(1),
        incarnation: Incarnation(count),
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
    let core = Node::new(config, Arc::new(metadata.clone()));
    if let Persist::Every(interval_ms) = persist {
        core.saves().stand_in_for_redis(Some(SaveSettings { interval_ms, ..SaveSettings::default() }));
    }

    let disk: Arc<dyn Disk> = if let Some(flaky) = disk { flaky } else { Arc::new(LocalDisk) };
    let owners = Owners { node: NodeId(1), cluster: None, earlier_process: None };
    Store::open_on(disk, core, dir, owners, &[]).expect("the store opens")
}

/// Completes recovery, and then runs an inline request.
pub fn serve(store: &Store, metadata: &Metadata, request: &str) -> String {
    let core = &store.core;
    let mut metadata = metadata.clone();

    if let Some(command) = store.step(&metadata) {
        metadata.apply(&command, 0).expect("the change is valid");
        core.publish(Arc::new(metadata), None);
    }
    execute(store, request)
}

/// Runs an inline request, without giving the `disk` thread a turn.
pub fn execute(store: &Store, request: &str) -> String {
    let core = &store.core;
    let mut reply = Vec::new();

    let mut session = Session::new(core, ListenerKind::Gateway, 0, "a:1".into(), "b:1".into(), Arc::new(|| {}));
    if matches!(session.advance(core, request.as_bytes(), &mut reply).step, Step::Pause) {
        store.record_pending();
        session.advance(core, request.as_bytes(), &mut reply);
    }
    String::from_utf8(reply).expect("the reply is text")
}
