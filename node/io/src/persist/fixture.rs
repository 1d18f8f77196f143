//! A standalone node with a store, and a disk that fails, for tests.

use super::{Store, recover_standalone};
use crate::sys::process;
use dcache_base::disk::{Disk, FileWriter, LocalDisk, ReadableFile, WritableFile};
use dcache_cluster::metadata::Metadata;
use dcache_core::{Clock, Config, ListenerKind, Node, Session, Step};
use dcache_protocol::{Consistency, Incarnation, NodeId, NodeRecord, Persist};
use dcache_state::saves::SaveSettings;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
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
    recover_standalone(&store, &mut metadata, (count > 1).then(|| Incarnation(count - 1)));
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
    Store::open_on(disk, core, dir, NodeId(1), &[]).expect("the store opens")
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

/// The machine's file system, with syncs that fail on demand.
#[derive(Debug, Default)]
pub struct FlakyDisk {
    /// Whether the next sync of a file fails. As on Linux, later ones succeed without making the lost bytes durable.
    pub fails_next_sync: Arc<AtomicBool>,
    pub fails_directory_syncs: AtomicBool,
    files: Mutex<Vec<Arc<FlakyFile>>>,
}

#[derive(Debug)]
struct FlakyFile {
    file: File,
    durable_bytes: AtomicU64,
    has_failed: AtomicBool,
    fails_next_sync: Arc<AtomicBool>,
}

impl FlakyDisk {
    /// Cuts the bytes that are not durable from the files that this disk has created.
    pub fn lose_power(&self) {
        for file in self.files.lock().iter() {
            file.file.set_len(file.durable_bytes.load(Relaxed)).expect("the file is writable");
        }
    }
}

impl Disk for FlakyDisk {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        let file = Arc::new(FlakyFile {
            file: File::create(path)?,
            durable_bytes: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            fails_next_sync: self.fails_next_sync.clone(),
        });

        self.files.lock().push(file.clone());
        Ok(FileWriter(file))
    }

    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter> {
        LocalDisk.reopen(path, length)
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        LocalDisk.overwrite(path, bytes)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        LocalDisk.open(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        LocalDisk.list(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        LocalDisk.create_dir_all(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        LocalDisk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        LocalDisk.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        LocalDisk.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match self.fails_directory_syncs.load(Relaxed) {
            true => Err(io::Error::other("the sync failed")),
            false => LocalDisk.sync_dir(dir),
        }
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        LocalDisk.sync_file(path)
    }

    fn space(&self, dir: &Path) -> Option<(u64, u64)> {
        LocalDisk.space(dir)
    }
}

impl WritableFile for FlakyFile {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        if self.fails_next_sync.swap(false, Relaxed) {
            self.has_failed.store(true, Relaxed);
            return Err(io::Error::other("the sync failed"));
        }

        if !self.has_failed.load(Relaxed) {
            self.durable_bytes.store(self.file.metadata()?.len(), Relaxed);
        }
        Ok(())
    }
}
