//! Keys on this node's disk: what is written and when, and what is read again after a start.
//!
//! ```text
//!  thread `disk`:  a partition that this node is to read ─► its file ─► the store ─► it serves
//!                  a copy of what others serve ─► its file ─► the store ─► the primary's log has the rest
//!                  a partition whose file is too old and which has changed ─► a new file
//!                  its part of a snapshot of the cluster
//!  at the end:     everything that is to go to disk, once nobody is served any more
//! ```
//!
//! Files are copies that a partition does not wait for: no client notices them. The metadata log is on the same disk, so the files give way
//! when there is little room. Formats are in `file.rs`, what becomes of files in `dir.rs`, and how a partition is told while it is written
//! to in `core` (`replication/saving.rs`).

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

/// How often the thread looks for something to do.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The same while the node rests and no keys go to disk.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Threads that write or read files at a time, when nobody is served from them.
const THREADS_MAX: usize = 8;

/// The node's part of the disk.
#[derive(Debug)]
pub struct Store {
    core: Arc<Node>,
    dir: StoreDir,
    invalidations: InvalidationLog,
    /// Why the files cannot be opened with the key that was given: they stay as they are.
    locked: Option<String>,
    /// Of the key that they are sealed with.
    key_sum: u32,
    /// The process ends: only what is written last is of use.
    is_ending: AtomicBool,
    /// Held while a file is written.
    writing: Mutex<WrittenFiles>,
    snapshots: Mutex<snapshot::SnapshotState>,
    counts: DiskCounts,
}

/// Since the node's start.
#[derive(Debug, Default)]
struct DiskCounts {
    partitions_read: AtomicU64,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    errors: AtomicU64,
}

/// What `core` tells the store.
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
    /// `owner`: the cluster, or the node that stands alone.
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
            tracing::error!("keys on disk are neither read nor written: {why}");
            // What is invalidated from now on would be missing in it.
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
        // Marks that are put from now on are newer than what is in the files.
        dir.files().values().for_each(|known| core.advance_invalidation_clock(known.head.logical_time));
        let store =
            Arc::new(Store { core, dir, invalidations, locked, key_sum, is_ending, writing, snapshots, counts });
        store.core.replication().keep(Box::new(StoreHook(Arc::downgrade(&store))));
        Ok(store)
    }

    /// What the disk has, as other nodes are told.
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

    /// Which keys go to disk. Files that are sealed otherwise are as those by other rules.
    fn rules(&self, metadata: &Metadata) -> Option<DiskRules> {
        DiskRules::of(metadata).map(|rules| DiskRules { sum: rules.sum ^ self.key_sum, ..rules })
    }

    fn sweep(&self) {
        if let Err(error) = self.dir.sweep() {
            tracing::warn!("void files of keys cannot be removed: {error}");
        }
    }

    /// Has the disk know all marks as long as keys go there.
    fn persist_invalidations(&self, persists: bool) {
        if !persists {
            if self.invalidations.is_open() {
                self.core.set_invalidations_persisted(false);
                self.invalidations.end();
            }
            return;
        }
        if !self.invalidations.is_open() || self.invalidations.is_due() {
            // Before all there are is asked for: none is put between.
            self.core.set_invalidations_persisted(true);
            if let Err(error) = self.invalidations.begin(|| self.core.encode_all_invalidations()) {
                tracing::error!("invalidations cannot be written to disk: {error}");
            }
        }
        self.invalidations.sync();
    }
}

/// Runs the same on several threads, no more than there are things to do.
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
            // What was agreed on before this process registered is not all known yet, so neither is what is to stay on disk.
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
            tracing::debug!("what was read from disk is not served yet: {error}");
        }
        store.persist_invalidations(metadata.persists());
        store.write_due(&metadata);
        let is_wanted = || in_progress(&cluster.metadata()).is_some();
        if let Some((operation, steps)) = store.take_snapshot(&metadata, &is_wanted) {
            for step in steps {
                // What the cluster does not hear of is told again.
                if let Err(error) = cluster.propose(Command::StepOperation { operation, step }) {
                    tracing::debug!("what was written of a snapshot is not known yet: {error}");
                }
            }
        }
        store.end_snapshots(&metadata);
        store.sweep();
    }
}
