//! Persistence: decides when partitions are written to this node's disk, and loads them after a restart.
//!
//! ```text
//! `disk` thread:  a partition without a primary ─► load its file ─► serve it
//!                 a replica of a served partition ─► load its file ─► catch up from the primary
//!                 a changed partition whose file is too old ─► write a new file
//!                 this node's part of a cluster snapshot ─► write it
//! at shutdown:    write everything that must be persisted, after the node has stopped serving
//! ```
//!
//! Files are written in the background, and client requests never wait for them. The metadata log shares the disk, so
//! partition files are deleted when free space runs low. `file.rs` defines the file format and `dir.rs` manages the
//! files. `replication/saving.rs` in `dcache-core` serializes a partition while it is taking writes.

pub mod dir;
mod file;
mod invalidation_log;
mod key;
mod reading;
mod rules;
mod seal;
pub mod snapshot;
mod writing;

pub use key::KeySource;
pub use reading::recover_standalone;

use crate::sys::process;
use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::{Change, Configuration};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::snapshot::in_progress;
use dcache_core::Node;
use dcache_core::replication::persistence_hook::PersistenceHook;
use dcache_protocol::control::DiskStats;
use dcache_protocol::{LEVEL, NodeId, PartitionId};
use dir::{Last, LastPartition, StoreDir};
use invalidation_log::InvalidationLog;
use parking_lot::Mutex;
use rules::DiskRules;
use seal::SecretKey;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use writing::WrittenFiles;

/// Poll interval of the disk thread.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Poll interval of the disk thread while the node is idle, persistence is off and no operation is in progress.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of threads that read or write partition files in parallel. Used only for partitions that this node is
/// not serving.
const THREADS_MAX: usize = 8;

/// This node's persistent store: its partition files, invalidation log and snapshot progress.
#[derive(Debug)]
pub struct Store {
    core: Arc<Node>,
    dir: StoreDir,
    invalidations: InvalidationLog,
    /// The reason why the files cannot be decrypted with the configured keys, if so. No files are then loaded or
    /// written.
    locked: Option<String>,
    /// Checksum of the data key's name, or 0 without encryption at rest.
    key_sum: u32,
    /// Set at shutdown to stop background writes, because only the final write matters.
    is_ending: AtomicBool,
    /// Held while a partition file is written.
    writing: Mutex<WrittenFiles>,
    snapshots: Mutex<snapshot::SnapshotState>,
    counts: DiskCounts,
}

/// Disk counters since the node started.
#[derive(Debug, Default)]
struct DiskCounts {
    partitions_read: AtomicU64,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    errors: AtomicU64,
}

/// The hook through which `dcache-core` reports discarded partitions and invalidations to the store.
struct StoreHook(Weak<Store>);

impl PersistenceHook for StoreHook {
    fn discard(&self, partition: Option<PartitionId>) {
        let in_use = |store: &Arc<Store>| !store.dir.is_empty() || store.writing.is_locked();
        match (self.0.upgrade().filter(in_use), partition) {
            (Some(store), Some(partition)) => store.dir.discard(partition),
            (Some(store), None) => store.dir.discard_all(),
            (None, _) => {}
        }
    }

    fn record_invalidation(&self, record: &[u8]) {
        self.0.upgrade().into_iter().for_each(|store| store.invalidations.add(record));
    }
}

impl Store {
    /// Opens the store in `data_dir`. `owner` is the cluster ID, or the node ID of a standalone node; files with
    /// another owner are deleted.
    pub fn open(core: Arc<Node>, data_dir: &Path, owner: NodeId, keys: &[KeySource]) -> io::Result<Arc<Store>> {
        let masters = keys.iter().map(KeySource::read).collect::<Result<Vec<SecretKey>, String>>();
        let key = masters.and_then(|masters| seal::data_key(data_dir, &masters));
        let locked = key.as_ref().err().cloned();
        let key = key.unwrap_or_default();
        let dir = StoreDir::open(data_dir, key.clone(), |head| head.cluster == owner && head.level <= LEVEL)?;
        let invalidations = InvalidationLog::new(data_dir, key.clone());
        let (is_ending, writing, snapshots, counts) = Default::default();
        let key_sum = key.map_or(0, |key| crc32fast::hash(key.name().as_bytes()));
        if let Some(why) = &locked {
            tracing::error!("persistence is disabled, and no data is loaded from disk: {why}");
            // Remove the invalidation log, because it would miss all further invalidations.
            invalidations.end();
            let store =
                Arc::new(Store { core, dir, invalidations, locked, key_sum, is_ending, writing, snapshots, counts });
            store.core.replication().keep(Box::new(StoreHook(Arc::downgrade(&store))));
            return Ok(store);
        }
        let records = invalidations.read();
        if records.is_some_and(|records| core.load_persisted_invalidations(records.iter().map(Vec::as_slice))) {
            core.set_invalidations_persisted(true);
            invalidations.begin(|| core.encode_all_invalidations())?;
        }
        let logged = dir.files().into_values().filter(|known| known.position.seq > 0);
        core.await_files(logged.map(|known| (known.head.partition, known.head.generation)));
        // Advance the clock so that new invalidations are newer than every entry in the files.
        dir.files().values().for_each(|known| core.advance_invalidation_clock(known.head.logical_time));
        let store =
            Arc::new(Store { core, dir, invalidations, locked, key_sum, is_ending, writing, snapshots, counts });
        store.core.replication().keep(Box::new(StoreHook(Arc::downgrade(&store))));
        Ok(store)
    }

    /// Returns the partitions that can be recovered from this disk, in the form that is reported to other nodes.
    pub fn stored(&self) -> Vec<StoredPartition> {
        if self.locked.is_some() {
            return Vec::new();
        }
        let (now_ms, last) = (process::unix_ms(), self.dir.last());
        let mut stored: BTreeMap<PartitionId, StoredPartition> = self
            .dir
            .files()
            .into_values()
            .map(|known| {
                let file = StoredPartition {
                    partition: known.head.partition,
                    generation: known.head.generation,
                    term: known.position.term,
                    seq: known.position.seq,
                    written_by: known.head.written_by,
                    is_final: known.head.is_final,
                    is_empty: false,
                    age_ms: now_ms.saturating_sub(known.head.written_unix_ms),
                };
                (file.partition, file)
            })
            .collect();
        if let Some(Last { written_by, written_unix_ms, partitions }) = last {
            for LastPartition { partition, generation, term, seq, is_empty } in partitions {
                let age_ms = now_ms.saturating_sub(written_unix_ms);
                let message =
                    StoredPartition { partition, generation, term, seq, written_by, is_final: true, is_empty, age_ms };
                let is_as_then =
                    |file: &StoredPartition| (file.generation, file.term, file.seq) == (generation, term, seq);
                if stored.get(&partition).map_or(is_empty, |file| !is_empty && is_as_then(file)) {
                    stored.insert(partition, message);
                }
            }
        }
        stored.into_values().collect()
    }

    /// Returns statistics on the partition files and on disk I/O.
    pub fn stats(&self) -> DiskStats {
        let (files, now_ms) = (self.dir.files(), process::unix_ms());
        let oldest = files.values().map(|known| known.head.written_unix_ms).min();
        DiskStats {
            partitions: files.len() as u64,
            bytes: files.values().map(|known| known.bytes).sum(),
            oldest_ms: oldest.map_or(0, |oldest| now_ms.saturating_sub(oldest)),
            partitions_read: self.counts.partitions_read.load(Relaxed),
            bytes_read: self.counts.bytes_read.load(Relaxed),
            bytes_written: self.counts.bytes_written.load(Relaxed),
            errors: self.counts.errors.load(Relaxed),
            locked: self.locked.clone(),
        }
    }

    /// Returns the persistence rules, or `None` if nothing is persisted.
    ///
    /// The checksum includes the data key, so a file encrypted with another key counts as written under other rules.
    fn rules(&self, metadata: &Metadata) -> Option<DiskRules> {
        DiskRules::of(metadata).map(|rules| DiskRules { sum: rules.sum ^ self.key_sum, ..rules })
    }

    fn sweep(&self) {
        if let Err(error) = self.dir.sweep() {
            tracing::warn!("cannot remove discarded partition files: {error}");
        }
    }

    /// Keeps the invalidation log complete and synced if `persists` is set, and removes it otherwise.
    fn persist_invalidations(&self, persists: bool) {
        if !persists {
            if self.invalidations.is_open() {
                self.core.set_invalidations_persisted(false);
                self.invalidations.end();
            }
            return;
        }
        if !self.invalidations.is_open() || self.invalidations.is_due() {
            // Enable logging before listing the existing invalidations, so that none is missed in between.
            self.core.set_invalidations_persisted(true);
            if let Err(error) = self.invalidations.begin(|| self.core.encode_all_invalidations()) {
                tracing::error!("cannot write the invalidation log: {error}");
            }
        }
        self.invalidations.sync();
    }
}

/// Runs `run` on up to `count` threads in parallel, limited by the number of CPUs and `THREADS_MAX`.
fn in_parallel(count: usize, run: impl Fn() + Sync) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..count.min(cores).min(THREADS_MAX) {
            scope.spawn(&run);
        }
    });
}

/// The cluster metadata, as the disk thread needs it.
pub trait MetadataAccess {
    /// Returns the latest committed metadata.
    fn metadata(&self) -> Arc<Metadata>;

    /// Proposes a change and blocks until it is committed. The error is a message for the log.
    fn propose(&self, command: Command) -> Result<(), String>;
}

/// Runs the disk thread until the process ends.
pub fn run(store: &Arc<Store>, cluster: &dyn MetadataAccess) {
    while !store.is_ending.load(Relaxed) {
        let is_unused =
            store.core.is_idle() && !cluster.metadata().persists() && cluster.metadata().operation().is_none();
        std::thread::sleep(if is_unused { IDLE_POLL_INTERVAL } else { POLL_INTERVAL });
        if store.locked.is_some() {
            store.sweep();
            continue;
        }
        let metadata = cluster.metadata();
        let me = store.core.config().member();
        if metadata.nodes.get(&me.node).is_none_or(|node| node.incarnation != me.incarnation) {
            // Until this process's registration is committed, the metadata may be stale and cannot decide which files
            // to keep.
            continue;
        }
        store.return_due(&metadata);
        store.read_due(&metadata);
        let read = |(number, config): (u16, &Configuration)| {
            let is_mine = config.disk_recovery.is_some_and(|disk_recovery| disk_recovery.member == me);
            let partition = PartitionId(number);
            (is_mine && store.core.has_recovered(partition)).then_some((
                partition,
                config.version,
                Change::RecoverFromDisk,
            ))
        };
        let changes: Vec<_> = (0..).zip(metadata.table.iter()).filter_map(read).collect();
        if !changes.is_empty()
            && let Err(error) = cluster.propose(Command::Change { from: me, changes })
        {
            tracing::debug!("cannot start serving the partitions loaded from disk yet: {error}");
        }
        store.persist_invalidations(metadata.persists());
        store.write_due(&metadata);
        let is_wanted = || in_progress(&cluster.metadata()).is_some();
        if let Some((operation, steps)) = store.take_snapshot(&metadata, &is_wanted) {
            for step in steps {
                // A step that fails to commit is proposed again in a later iteration.
                if let Err(error) = cluster.propose(Command::StepOperation { operation, step }) {
                    tracing::debug!("cannot report snapshot progress yet: {error}");
                }
            }
        }
        store.end_snapshots(&metadata);
        store.sweep();
    }
}
