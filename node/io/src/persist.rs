//! Persistence: decides when keys are saved to this node's store, and loads them after a restart.
//!
//! ```text
//! `disk` thread:  after a restart ─► seal the log (`sealing.rs`) ─► load partitions and replicas (`recovery.rs`)
//!                 a partition is due (`schedule.rs`) ─► take a checkpoint (`checkpoint.rs`)
//! `log` threads:  append to the write log, and sync it (`write_log.rs`)
//! `recorder`:     commit flushes, and append invalidations (`recorder.rs`)
//! at shutdown:    take the last checkpoint (`shutdown.rs`)
//! ```
//!
//! `dcache-storage` has the files and their manifest. Requests wait only for the write log and the recorder.
//! `retention.rs` decides when a saved state may be removed. A file that cannot be read is never treated as missing; see
//! `unreadable.rs`. `transition.rs` tracks whether the disk follows a change of persistence.

mod checkpoint;
mod damaged;
mod dump;
#[cfg(test)]
mod fixture;
mod migration;
mod pacing;
mod recorder;
mod recovery;
mod report;
mod retention;
mod rules;
mod schedule;
mod sealing;
mod shutdown;
pub mod snapshot;
mod standalone;
mod stopped;
mod transition;
mod unreadable;
mod write_log;

pub use recorder::run_recorder;
pub use standalone::recover_standalone;
pub use stopped::StoppedNode;
pub use write_log::{run_log, run_log_sync};

use dcache_base::disk::{Disk, LocalDisk};
use dcache_cluster::failover::{Change, Configuration};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_core::Node;
use dcache_protocol::PartitionId;
use dcache_protocol::control::{DiskStats, Job};
use dcache_replication::FoundFile;
use dcache_storage::directory::Owners;
use dcache_storage::invalidation_log::InvalidationLog;
use dcache_storage::manifest::Manifest;
use dcache_storage::{Directory, KeySource};
use parking_lot::Mutex;
use recorder::{Recorder, StoreHook};
use rules::DiskRules;
use schedule::WrittenFiles;
use sealing::Sealing;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use transition::Transition;
use unreadable::Unlocked;
use write_log::LogWriter;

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
    dir: Directory,
    invalidations: InvalidationLog,
    recorder: Recorder,
    log: LogWriter,
    sealing: Sealing,
    transition: Mutex<Transition>,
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
    /// Whether the last attempt to delete the garbage has failed.
    is_sweep_failing: AtomicBool,
    /// Whether the last attempt to write the files that were due has failed.
    is_save_failing: AtomicBool,
    /// Whether the disk may still list entries of a standalone node as final that no longer are in memory.
    has_uncommitted_marks: AtomicBool,
    /// Held while a partition file is written.
    writing: Mutex<WrittenFiles>,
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
    /// Opens the store in `data_dir`. Files that belong to none of `owners` are set aside. With `keys`, files that are
    /// unencrypted are encrypted.
    pub fn open(core: Arc<Node>, data_dir: &Path, owners: Owners, keys: &[KeySource]) -> io::Result<Arc<Store>> {
        let store = Store::open_on(Arc::new(LocalDisk), core, data_dir, owners, keys)?;
        store.dir.require_one_moment()?;

        // Saves would replace only some files, and none while persistence is off.
        if store.dir.key().is_some() {
            if store.dir.manifest(|manifest| manifest.entries.values().all(|entry| entry.fault.is_none())) {
                store.dir.collect_garbage()?;
            }
            store.dir.encrypt_all();
        }
        Ok(store)
    }

    /// Opens the store like [`Store::open`], but on `disk`, and without encrypting the existing files.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        core: Arc<Node>,
        data_dir: &Path,
        owners: Owners,
        keys: &[KeySource],
    ) -> io::Result<Arc<Store>> {
        let dir = Directory::open(disk.clone(), data_dir, owners);
        let unlocked = unreadable::unlock(&disk, data_dir, &dir, keys);
        let locked = unlocked.as_ref().err().cloned();
        let Unlocked { key, invalidations: records } = unlocked.unwrap_or_default();

        let damaged = dir.manifest(|manifest| manifest.entries.values().filter(|it| it.damage().is_some()).count());
        let store = Arc::new(Store {
            core,
            invalidations: InvalidationLog::new(disk.clone(), data_dir, key.clone()),
            disk,
            data_dir: data_dir.into(),
            counts: DiskCounts { errors: AtomicU64::new(damaged as u64), ..DiskCounts::default() },
            key_sum: key.as_ref().map_or(0, |key| crc32fast::hash(key.name().as_bytes())),
            sealing: dir.manifest(Sealing::new),
            transition: Mutex::default(),
            dir: dir.with_key(key),
            log: LogWriter::default(),
            recorder: Recorder::default(),
            locked,
            is_unlockable: AtomicBool::new(false),
            keys: keys.to_vec(),
            retry_at: Mutex::default(),
            is_ending: AtomicBool::new(false),
            was_standalone: AtomicBool::new(false),
            is_load_only: AtomicBool::new(false),
            is_sweep_failing: AtomicBool::new(false),
            is_save_failing: AtomicBool::new(false),
            has_uncommitted_marks: AtomicBool::new(false),
            writing: Mutex::default(),
        });

        if let Some(cluster) = owners.cluster {
            store.release_standalone_files(cluster)?;
        }

        match &store.locked {
            Some(why) => {
                tracing::error!(
                    "cannot open the persisted data: {why}; the files are kept, and no keys are loaded or saved"
                );
                store.core.invalidator().set_invalidation_log_unreadable();
            }
            None => store.announce_saved_state(records)?,
        }

        store.core.replication().keep(Box::new(StoreHook(Arc::downgrade(&store))));
        Ok(store)
    }

    /// Passes the saved invalidations and the states that replicas can resume from to the node.
    fn announce_saved_state(&self, invalidations: Option<Vec<Vec<u8>>>) -> io::Result<()> {
        let invalidator = self.core.invalidator();

        if invalidations.is_some_and(|it| invalidator.load_persisted_invalidations(it.iter().map(Vec::as_slice))) {
            invalidator.set_invalidations_persisted(true);
            self.invalidations.begin(|| invalidator.encode_all_invalidations())?;
        }

        let entries = self.dir.manifest(|manifest| manifest.entries.clone());
        let mut files = Vec::new();

        for (slots, entry) in entries.iter().filter(|(_, entry)| !entry.was_empty && entry.damage().is_none()) {
            let head = &entry.head;

            // New invalidations must be newer than every saved key.
            if entry.file.is_some() || entry.link.is_some() || !entry.tails.is_empty() {
                invalidator.advance_invalidation_clock(head.logical_time);
            }

            // A replica loads no file that it shares with other partitions, because it would have to read all of it.
            let is_replicated = head.chain.is_none() && (entry.position.seq > 0 || entry.link.is_some());
            if is_replicated
                && entry.fault.is_none()
                && head.partitions > 0
                && head.partition.slots(head.partitions) == slots
            {
                files.push((head.partition, FoundFile { partitions: head.partitions, generation: head.generation }));
            }
        }

        self.core.replicator().await_files(files.into_iter());
        Ok(())
    }

    /// Runs one iteration of the disk thread: loads, writes and removes the files that are due.
    /// Returns a command to propose if partitions have been loaded and are ready to be served.
    pub fn step(&self, metadata: &Metadata) -> Option<Command> {
        self.retry_unreadable();

        // A checkpoint in progress has just cleared the flag.
        if let Some(_writing) = self.writing.try_lock() {
            self.core.replication().disk_writes.set_optional(self.has_nothing_to_reload(metadata));
        }

        let command = if self.is_registered(metadata) { self.load_and_save(metadata) } else { None };

        self.sweep();
        command
    }

    fn load_and_save(&self, metadata: &Metadata) -> Option<Command> {
        self.follow_persistence(metadata);

        if let Err(error) = self.follow_metadata(metadata) {
            self.core.jobs().record(Job::Persist, self.unix_ms(), Err(error.to_string()));
            return None;
        }
        if !self.seal_log(metadata) {
            return None;
        }

        self.drop_if_turned_off(metadata);
        self.return_due(metadata);
        self.read_due(metadata);
        self.count_damaged_files(metadata);
        let command = self.serve_recovered(metadata);

        if let Some(why) = &self.locked {
            self.fail_starting_log(why);
            return command;
        }
        self.persist_invalidations(self.is_in_use(metadata));

        // Writing files would delay the recovered partitions.
        if command.is_none() {
            self.write_due(metadata);
            self.dir.encrypt_kept();
        }
        command
    }

    /// Fails unless the saved states belong to the partitions of `metadata`.
    fn follow_metadata(&self, metadata: &Metadata) -> io::Result<()> {
        self.place_earlier_entries(metadata);
        if let Some(cluster) = metadata.cluster_id {
            self.release_standalone_files(cluster)?;
        }

        // A standalone node has no use for the damaged files of a cluster.
        let fits = |manifest: &Manifest| manifest.entries.fits(metadata.partitions);
        if !metadata.is_formed() && !self.dir.manifest(fits) {
            self.dir.update(|manifest, _| manifest.entries.retain(|entry| entry.head.cluster == self.core.config().id));
        }

        match self.dir.manifest(fits) {
            true => Ok(()),
            false => Err(io::Error::other("the saved keys are from after a split that this node does not know")),
        }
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
        let now_ms = self.unix_ms();
        let (times_ms, bytes) = self.dir.manifest(|manifest| {
            let with_file = manifest.entries.values().filter(|entry| entry.file.is_some() && entry.fault.is_none());
            (Vec::from_iter(with_file.map(|entry| entry.head.written_unix_ms)), manifest.file_bytes())
        });
        DiskStats {
            partitions: times_ms.len() as u64,
            bytes,
            oldest_ms: times_ms.iter().min().map_or(0, |oldest| now_ms.saturating_sub(*oldest)),
            partitions_read: self.counts.partitions_read.load(Relaxed),
            bytes_read: self.counts.bytes_read.load(Relaxed),
            bytes_written: self.counts.bytes_written.load(Relaxed),
            errors: self.counts.errors.load(Relaxed),
            locked: self.unreadable(),
            log_bytes: self.write_log().is_on().then(|| self.log_bytes()),
            log_synced_ms: self.since_log_sync().map(|age| age.as_millis() as u64),
            pending: self.is_change_pending(),
            log_failure: self.write_log().failure(),
        }
    }

    /// Returns the persistence rules, or `None` if nothing is persisted.
    ///
    /// The checksum includes the data key, so a file encrypted with another key counts as written under other rules.
    fn rules(&self, metadata: &Metadata) -> Option<DiskRules> {
        DiskRules::of(metadata).map(|rules| DiskRules { sum: rules.sum ^ self.key_sum, ..rules })
    }

    /// Completes the recorder's work, including what has failed earlier, and deletes the garbage.
    fn sweep(&self) {
        self.record_pending();

        // An operator may need the unlisted files to repair a store that cannot be loaded.
        if !self.awaits_seal() {
            self.collect_garbage();
        }
    }

    fn collect_garbage(&self) {
        let result = self.dir.collect_garbage();
        let was_failing = self.is_sweep_failing.swap(result.is_err(), Relaxed);

        if let Some(error) = result.err().filter(|_| !was_failing) {
            tracing::warn!("cannot delete the files that are no longer needed: {error}; retrying");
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

    /// Returns the number of threads that [`Store::in_parallel`] uses.
    fn threads(&self) -> usize {
        match self.disk.is_simulated() {
            true => 1,
            false => std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX),
        }
    }

    /// Calls `run` with each of `items`, on several threads.
    fn in_parallel<T: Sync>(&self, items: &[T], run: impl Fn(&T) + Sync) {
        let next = AtomicUsize::new(0);
        let work = || {
            while let Some(item) = items.get(next.fetch_add(1, Relaxed)) {
                run(item);
            }
        };

        std::thread::scope(|scope| {
            for _ in 1..self.threads().min(items.len()) {
                scope.spawn(work);
            }
            work();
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
