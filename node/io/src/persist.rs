//! Persistence: decides when partitions are written to this node's disk, and loads them after a restart.
//!
//! ```text
//! `disk` thread:  a partition without a primary ─► load its file ─► serve it
//!                 a replica of a served partition ─► load its file ─► catch up from the primary
//!                 a changed partition whose file is too old ─► write a new file
//! at shutdown:    write everything that must be persisted, after the node has stopped serving
//! ```
//!
//! Files are written in the background, and client requests never wait for them. `file.rs` defines the file format and
//! `dir.rs` manages the files, through the trait in `disk.rs`. `saving.rs` in `dcache-replication` serializes a
//! partition while it is taking writes. `recorder.rs` records flushes and invalidations. `retention.rs` decides when a
//! file may be removed, and `split.rs` follows a split of the partitions. A file that cannot be read is never treated
//! as missing; see `unreadable.rs`.
//!
//! A node with a write log (`write_log.rs`) or with Redis's save points writes its files in checkpoints
//! (`checkpoint.rs`, or `write_log/bases.rs` in a cluster). Replies do wait for that log.

mod checkpoint;
mod damaged;
pub mod dir;
mod dump;
mod empty;
pub(crate) mod file;
#[cfg(test)]
mod fixture;
mod flushed;
mod invalidation_log;
mod key;
mod last;
mod overlay;
mod reading;
mod recorder;
mod retention;
mod rules;
pub(crate) mod seal;
pub mod snapshot;
mod split;
mod standalone;
mod stopped;
mod unreadable;
mod write_log;
mod writing;

pub use key::KeySource;
pub use recorder::run_recorder;
pub use standalone::recover_standalone;
pub use stopped::StoppedNode;
pub use write_log::manifest::stored_chain;
pub use write_log::{run_log, run_log_sync};

use checkpoint::UnsavedFlushes;
use damaged::DamagedFile;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_cluster::disk_recovery::{FileState, StoredPartition};
use dcache_cluster::failover::{Change, Configuration};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_core::Node;
use dcache_protocol::control::DiskStats;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::{LEVEL, NodeId, PartitionId};
use dcache_replication::FoundFile;
use dir::StoreDir;
use empty::EmptyRecords;
use file::{FileHead, FileSummary};
use invalidation_log::InvalidationLog;
use last::{Last, LastPartition};
use parking_lot::Mutex;
use recorder::{Recorder, StoreHook};
use rules::DiskRules;
use standalone::UnservedList;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use unreadable::Unlocked;
use write_log::LogWriter;
use writing::WrittenFiles;

/// Poll interval of the disk thread.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Poll interval of the disk thread while clients get `-LOADING`.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Poll interval of the disk thread while the node is idle and no file is about to be loaded or written.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of threads that read or write partition files in parallel. Used only for partitions that this node is
/// not serving.
const THREADS_MAX: usize = 8;

/// This node's persistent store: its partition files and its logs.
#[derive(Debug)]
pub struct Store {
    core: Arc<Node>,
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    dir: StoreDir,
    empty: EmptyRecords,
    invalidations: InvalidationLog,
    recorder: Recorder,
    log: LogWriter,
    unsaved_flushes: UnsavedFlushes,
    /// The reason why the data key, or a file that all partitions need, could not be read at startup. No partitions are
    /// then loaded or written.
    locked: Option<String>,
    /// Whether the cause of `locked` has been fixed since.
    is_unlockable: AtomicBool,
    /// The sources of the master keys, for retries while the store is locked.
    keys: Vec<KeySource>,
    /// Monotonic time of the next attempt to read what is unreadable.
    retry_at: Mutex<Duration>,
    /// Checksum of the data key's name, or 0 without encryption at rest.
    key_sum: u32,
    /// Set at shutdown to stop background writes, because only the final write matters.
    is_ending: AtomicBool,
    /// Whether this process started as a standalone node, and therefore loaded the files that it wrote as one.
    was_standalone: AtomicBool,
    /// Set if a standalone node found files although persistence has been off since it started.
    is_load_only: AtomicBool,
    /// Whether the last attempt to renumber the files after a split has failed.
    is_split_failing: AtomicBool,
    /// Whether the last attempt to write the files that were due has failed.
    is_save_failing: AtomicBool,
    unserved: UnservedList,
    /// Held while a partition file is written.
    writing: Mutex<WrittenFiles>,
    /// The corrupt files whose keys may still turn out to be lost.
    damaged: Mutex<Vec<DamagedFile>>,
    counts: DiskCounts,
}

/// Disk counters since the node started.
#[derive(Debug, Default)]
struct DiskCounts {
    partitions_read: AtomicU64,
    bytes_read: AtomicU64,
    bytes_written: AtomicU64,
    errors: AtomicU64,
    /// Whether a recovery has left out saved keys.
    has_omitted_keys: AtomicBool,
}

impl Store {
    /// Opens the store in `data_dir`. `owner` is the cluster ID, or the node ID of a standalone node; files with
    /// another owner are set aside. With `keys`, files that are unencrypted are encrypted.
    pub fn open(core: Arc<Node>, data_dir: &Path, owner: NodeId, keys: &[KeySource]) -> io::Result<Arc<Store>> {
        let store = Store::open_on(Arc::new(LocalDisk), core, data_dir, owner, keys)?;

        // Saves would replace only some files, and none while persistence is off.
        store.dir.encrypt_all();
        Ok(store)
    }

    /// Opens the store like [`Store::open`], but on `disk`, and without encrypting the existing files.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        core: Arc<Node>,
        data_dir: &Path,
        owner: NodeId,
        keys: &[KeySource],
    ) -> io::Result<Arc<Store>> {
        let owners = [owner, core.config().id];
        let dir = StoreDir::open(disk.clone(), data_dir, |head| owners.contains(&head.cluster) && head.level <= LEVEL)?;
        retention::keep_standalone_files(&dir, owner, owner != core.config().id)?;

        let empty = EmptyRecords::new(disk.clone(), data_dir);
        let unlocked = unreadable::unlock(&disk, data_dir, &dir, &empty, keys);
        let locked = unlocked.as_ref().err().cloned();
        let Unlocked { key, invalidations: records } = unlocked.unwrap_or_default();
        let invalidations = InvalidationLog::new(disk.clone(), data_dir, key.clone());

        if let Some(why) = &locked {
            tracing::error!(
                "cannot open the persisted data: {why}; the files are kept, and no keys are loaded or saved"
            );
            core.invalidator().set_invalidation_log_unreadable();
        } else {
            if records.is_some_and(|records| {
                core.invalidator().load_persisted_invalidations(records.iter().map(Vec::as_slice))
            }) {
                core.invalidator().set_invalidations_persisted(true);
                invalidations.begin(|| core.invalidator().encode_all_invalidations())?;
            }

            // A replica loads no file that it shares with other partitions, because it would have to read all of it.
            let is_own = |head: &FileHead| dir.partitions().is_none_or(|count| count == head.partitions);
            let is_replicated = |known: &FileSummary| known.position.seq > 0 && known.head.chain.is_none();
            let logged = dir.files().into_values().filter(|known| is_replicated(known) && is_own(&known.head));
            core.replicator().await_files(logged.map(|FileSummary { head, .. }| {
                (head.partition, FoundFile { partitions: head.partitions, generation: head.generation })
            }));

            // Advance the clock so that new invalidations are newer than every entry in the files.
            for known in dir.files().values() {
                core.invalidator().advance_invalidation_clock(known.head.logical_time);
            }
        }

        // New records must follow every file.
        core.replication().write_log.resume_at(dir.files().values().map(FileSummary::log_offset).max().unwrap_or(0));
        if let Some(manifest) = dir.manifest().filter(|manifest| manifest.is_live) {
            core.replication().write_log.note_checkpoint(manifest.epoch);
        }

        let store = Arc::new(Store {
            core,
            disk,
            data_dir: data_dir.into(),
            counts: DiskCounts { errors: AtomicU64::new(dir.damaged().len() as u64), ..DiskCounts::default() },
            key_sum: key.as_ref().map_or(0, |key| crc32fast::hash(key.name().as_bytes())),
            unsaved_flushes: UnsavedFlushes::from_manifest(dir.manifest()),
            log: LogWriter::new(dir.manifest().as_ref()),
            dir: dir.with_key(key),
            empty,
            invalidations,
            recorder: Recorder::default(),
            locked,
            is_unlockable: AtomicBool::new(false),
            keys: keys.to_vec(),
            retry_at: Mutex::default(),
            is_ending: AtomicBool::new(false),
            was_standalone: AtomicBool::new(false),
            is_load_only: AtomicBool::new(false),
            is_split_failing: AtomicBool::new(false),
            is_save_failing: AtomicBool::new(false),
            unserved: UnservedList::default(),
            writing: Mutex::default(),
            damaged: Mutex::default(),
        });

        store.core.replication().keep(Box::new(StoreHook(Arc::downgrade(&store))));
        Ok(store)
    }

    /// Returns the state of each partition's file, by the numbers that the directory uses.
    fn stored(&self) -> Vec<StoredPartition> {
        let mut stored = self.intact();
        let unreadable = self.unreadable_partitions();
        stored.retain(|file| !unreadable.contains(&file.partition));

        let is_fold_running = self.awaits_fold() && self.unreadable().is_none();
        for (partitions, state) in [(unreadable, FileState::Unreadable), (self.dir.damaged(), FileState::Damaged)] {
            let is_folding = is_fold_running && state == FileState::Unreadable;
            let entry = StoredPartition { is_empty: true, state, is_folding, ..StoredPartition::default() };

            stored.extend(partitions.into_iter().map(|partition| StoredPartition { partition, ..entry.clone() }));
        }
        stored
    }

    /// Returns the files that have a valid header and footer, and the partitions that were empty at shutdown.
    fn intact(&self) -> Vec<StoredPartition> {
        let now_ms = self.unix_ms();
        let last = self.dir.last();
        let mut stored: BTreeMap<PartitionId, StoredPartition> = self
            .dir
            .files()
            .into_values()
            .map(|known| {
                let is_partly_flushed = !self.dir.flushed(known.head.partition).is_empty();
                let file = StoredPartition {
                    partition: known.head.partition,
                    generation: known.head.generation,
                    term: known.position.term,
                    seq: known.position.seq,
                    written_by: known.head.written_by,
                    is_final: known.head.is_final && !is_partly_flushed,
                    is_partly_flushed,
                    is_empty: false,
                    age_ms: now_ms.saturating_sub(known.head.written_unix_ms),
                    state: FileState::Intact,
                    logged_by: known.head.log.map(|link| link.complete_for).unwrap_or_default(),
                    is_folding: false,
                    copy_of: known.head.copy_of,
                    is_of_earlier_release: known.head.level < SAFE_DEFAULTS,
                };
                (file.partition, file)
            })
            .collect();

        for (last, entry) in last.iter().flat_map(Last::entries) {
            let LastPartition { partition, generation, term, seq, is_empty } = *entry;
            let is_as_then = |file: &StoredPartition| (file.generation, file.term, file.seq) == (generation, term, seq);
            if stored.get(&partition).map_or(is_empty, |file| !is_empty && !file.is_partly_flushed && is_as_then(file))
            {
                let file = StoredPartition {
                    partition,
                    generation,
                    term,
                    seq,
                    written_by: last.written_by,
                    is_final: true,
                    is_empty,
                    age_ms: now_ms.saturating_sub(last.written_unix_ms),
                    state: FileState::Intact,
                    is_partly_flushed: false,
                    copy_of: stored.get(&partition).and_then(|file| file.copy_of),
                    is_of_earlier_release: stored.get(&partition).is_some_and(|file| file.is_of_earlier_release),
                    logged_by: stored.remove(&partition).map(|file| file.logged_by).unwrap_or_default(),
                    is_folding: false,
                };
                stored.insert(partition, file);
            }
        }
        stored.into_values().collect()
    }

    /// Runs one iteration of the disk thread: loads, writes and removes the files that are due.
    /// Returns a command to propose if partitions have been loaded and are ready to be served.
    pub fn step(&self, metadata: &Metadata) -> Option<Command> {
        self.retry_unreadable();

        // A checkpoint in progress has just cleared the flag.
        if let Some(_writing) = self.writing.try_lock() {
            self.core.replication().disk_writes.set_optional(self.has_nothing_to_reload(metadata));
        }

        let mut command = None;
        if self.is_registered(metadata) && self.follow_split(metadata).is_ok() && self.fold_log(metadata) {
            self.drop_if_turned_off(metadata);
            self.return_due(metadata);
            self.read_due(metadata);
            self.count_damaged_files(metadata);
            command = self.serve_recovered(metadata);

            if let Some(why) = &self.locked {
                self.fail_starting_log(why);
            } else {
                self.persist_invalidations(self.is_in_use(metadata));
                // Writing files would delay the recovered partitions.
                if command.is_none() {
                    self.write_due(metadata);
                    self.dir.encrypt_kept();
                }
            }
        }
        self.sweep();
        command
    }

    /// Returns whether this process's registration is committed. Until then, the metadata may be stale and cannot
    /// decide which files to keep.
    fn is_registered(&self, metadata: &Metadata) -> bool {
        let me = self.core.config().member();
        metadata.nodes.get(&me.node).is_some_and(|node| node.incarnation == me.incarnation)
    }

    /// Returns whether the node has no file to load, and writes none periodically.
    fn is_at_rest(&self, metadata: &Metadata) -> bool {
        let is_settled =
            |config: &Configuration| config.primary.is_some() && config.in_sync.len() == config.replicas.len();

        match metadata.saves_only_at_stop() {
            true => self.is_registered(metadata) && metadata.table.iter().all(is_settled),
            false => !self.is_in_use(metadata),
        }
    }

    /// Returns the command that makes this process the primary of the partitions that it has loaded, if any.
    fn serve_recovered(&self, metadata: &Metadata) -> Option<Command> {
        let me = self.core.config().member();
        let loaded = |(number, config): (u16, &Configuration)| {
            let is_mine = config.disk_recovery.is_some_and(|disk_recovery| disk_recovery.member == me);
            let change = (PartitionId(number), config.version, Change::RecoverFromDisk);
            (is_mine && self.core.replicator().has_recovered(PartitionId(number))).then_some(change)
        };
        let changes: Vec<_> = (0..).zip(metadata.table.iter()).filter_map(loaded).collect();
        if changes.is_empty() {
            return None;
        }

        let serving: Vec<PartitionId> = changes.iter().map(|(partition, ..)| *partition).collect();
        if !metadata.is_formed() && !self.record_serving(metadata, &serving) {
            return None;
        }
        Some(Command::Change { from: me, changes })
    }

    /// Returns the node's data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the number of bytes of keys that this process has saved.
    pub fn bytes_written(&self) -> u64 {
        self.counts.bytes_written.load(Relaxed)
    }

    /// Returns statistics on the partition files and on disk I/O.
    pub fn stats(&self) -> DiskStats {
        let files = self.dir.files();
        let now_ms = self.unix_ms();
        let oldest = files.values().map(|known| known.head.written_unix_ms).min();
        DiskStats {
            partitions: files.len() as u64,
            bytes: files.values().map(|known| known.bytes).sum(),
            oldest_ms: oldest.map_or(0, |oldest| now_ms.saturating_sub(oldest)),
            partitions_read: self.counts.partitions_read.load(Relaxed),
            bytes_read: self.counts.bytes_read.load(Relaxed),
            bytes_written: self.counts.bytes_written.load(Relaxed),
            errors: self.counts.errors.load(Relaxed),
            locked: self.unreadable(),
            log_bytes: self.write_log().is_on().then(|| self.log_bytes()),
            log_synced_ms: self.since_log_sync().map(|age| age.as_millis() as u64),
            log_pending: self.write_log().is_on() && !self.is_log_complete(),
            log_failure: self.write_log().failure(),
        }
    }

    /// Returns the persistence rules, or `None` if nothing is persisted.
    ///
    /// The checksum includes the data key, so a file encrypted with another key counts as written under other rules.
    fn rules(&self, metadata: &Metadata) -> Option<DiskRules> {
        DiskRules::of(metadata).map(|rules| DiskRules { sum: rules.sum ^ self.key_sum, ..rules })
    }

    /// Completes pending removals and writes of the recorder, including those that failed earlier.
    fn sweep(&self) {
        self.record_pending();
        if let Err(error) = self.dir.sweep() {
            tracing::warn!("cannot remove discarded partition files: {error}");
        }
    }

    fn unix_ms(&self) -> u64 {
        (self.core.config().clock.unix_ms)()
    }

    fn monotonic(&self) -> Duration {
        (self.core.config().clock.monotonic)()
    }

    /// Keeps the invalidation log complete and synced if `persists` is set, and removes it otherwise.
    fn persist_invalidations(&self, persists: bool) {
        if !persists {
            if self.invalidations.is_open() || self.invalidations.check().is_err() {
                self.core.invalidator().set_invalidations_persisted(false);
                // The recorder reports a failure, and the next call tries again.
                let _ = self.invalidations.end();
            }
            return;
        }

        if !self.invalidations.is_open() || self.invalidations.is_due() {
            // Enable logging before listing the existing invalidations, so that none is missed in between.
            self.core.invalidator().set_invalidations_persisted(true);
            // The recorder reports a failure that leaves the node without a log.
            if let Err(error) = self.invalidations.begin(|| self.core.invalidator().encode_all_invalidations())
                && self.invalidations.is_open()
            {
                tracing::warn!("cannot compact the invalidation log: {error}");
            }
        }
        self.invalidations.sync();
    }

    /// Runs `run` on up to `count` threads in parallel, limited by the number of CPUs and `THREADS_MAX`.
    fn in_parallel(&self, count: usize, run: impl Fn() + Sync) {
        if self.disk.is_simulated() {
            return run();
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        std::thread::scope(|scope| {
            for _ in 0..count.min(cores).min(THREADS_MAX) {
                scope.spawn(&run);
            }
        });
    }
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
    let thread = std::thread::current();
    store.write_log().on_base_wanted(Arc::new(move || thread.unpark()));

    while !store.is_ending.load(Relaxed) {
        if let Some(command) = store.step(&cluster.metadata())
            && let Err(error) = cluster.propose(command)
        {
            tracing::debug!("cannot start serving the partitions loaded from disk yet: {error}");
        }

        store.core.view().note_unreadable_files(store.unreadable().is_some());

        let metadata = cluster.metadata();
        let is_unused = store.core.is_idle() && store.is_at_rest(&metadata) && metadata.operation().is_none();
        std::thread::park_timeout(match is_unused {
            true => IDLE_POLL_INTERVAL,
            false if store.core.saves().is_loading() => LOADING_POLL_INTERVAL,
            false => POLL_INTERVAL,
        });
    }
}
