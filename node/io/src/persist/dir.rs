//! The `store/` subdirectory of the data directory, which holds one file per partition.
//!
//! A file is written under a temporary name, synced and renamed, so a crash leaves either the old or the new version.
//! Files that become invalid are removed before the request that invalidated them is answered. To discard all files at
//! once, the directory is renamed. Shortly afterwards, that is synced to disk and an empty directory takes its place, so
//! that a flush can be told from the loss of the directory. A flush of one database only renames the files; see
//! `flushed.rs`.
//!
//! A corrupt file is renamed to `*.bad`. A file that fails to read for any other reason is left as it is, and is listed
//! as unreadable until it can be read or is discarded.
//!
//! After a split of the partitions, the files are in a subdirectory that is named after their count; see `dir/split.rs`.

pub(super) mod checkpoint;
mod encrypt;
mod kept;
mod moment;
pub(super) mod split;

use super::file::{FileHead, FileSummary, PartitionWriter, inspect, inspect_head, is_corrupt, read_from};
use super::flushed::{FlushedDatabases, Flushes};
use super::last::{LAST_FILE, Last};
use super::seal::{KEYS_FILE, SecretKey};
use super::write_log::manifest::Manifest;
use dcache_base::disk::{Disk, LocalDisk, unless_missing};
use dcache_cluster::replication::Position;
use dcache_protocol::{PartitionId, SlotRange};
use kept::KeptState;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The free space reserved for the metadata log is 1/`FREE_PART` of the disk, up to `MAX_FREE_BYTES`. The log is small,
/// so a larger reserve would only waste space on a large disk.
const FREE_PART: u64 = 20;
const MAX_FREE_BYTES: u64 = 1 << 30;

/// The directory with the partition files and the write log, inside the data directory.
pub const STORE_DIR: &str = "store";

/// The name of that directory while a Redis dump is being restored in its place.
pub const REPLACED_DIR: &str = "store.replaced";

/// The directory, next to `store/`, for files with keys that were not loaded; see `dir/kept.rs`.
pub const KEPT_DIR: &str = "kept";

/// Returns whether `path` is a former [`STORE_DIR`] whose files have been discarded.
pub fn is_void_dir(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("store.void"))
}

/// Returns the number of bytes to keep free on a disk of `all` bytes.
fn kept_free(all: u64) -> u64 {
    (all / FREE_PART).min(MAX_FREE_BYTES)
}

/// Returns the free bytes and the reserved bytes of the file system that holds `dir`, if known.
pub fn free_in(dir: &Path) -> Option<(u64, u64)> {
    free_on(&LocalDisk, dir)
}

fn free_on(disk: &dyn Disk, dir: &Path) -> Option<(u64, u64)> {
    disk.space(dir).map(|(free, all)| (free, kept_free(all)))
}

/// Fails with `StorageFull` if writing `bytes` more bytes would use the reserve of the file system that holds `dir`.
pub fn require_free_space_in(dir: &Path, bytes: u64) -> io::Result<()> {
    require_free_space(free_in(dir), bytes)
}

fn require_free_space(space: Option<(u64, u64)>, bytes: u64) -> io::Result<()> {
    let Some((free, wanted)) = space.filter(|(free, wanted)| free.saturating_sub(bytes) < *wanted) else {
        return Ok(());
    };
    let mib = |bytes: u64| bytes >> 20;
    let why = format!(
        "not enough disk space: {} MiB free, {} MiB needed, including a reserve of {} MiB",
        mib(free),
        mib(bytes + wanted),
        mib(wanted)
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// The directory of partition files, with an in-memory index of its contents.
#[derive(Debug)]
pub struct StoreDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The data key, if files are encrypted at rest.
    key: Option<SecretKey>,
    /// LOCK: never held during I/O, because workers take it.
    state: Mutex<StoreDirState>,
    /// LOCK: held while files are renamed or removed; taken before `state`.
    names: Mutex<VoidDirs>,
    /// Whether files were added or removed since the directory was last synced.
    is_unsynced: AtomicBool,
    /// LOCK: held during a sweep, so that the one at shutdown waits for one in progress; taken before `names`.
    sweeping: Mutex<()>,
    kept: KeptState,
}

#[derive(Debug, Default)]
struct StoreDirState {
    /// The partition count to which all numbers refer, or `None` for the cluster's initial one.
    partitions: Option<u16>,
    files: BTreeMap<PartitionId, FileSummary>,
    /// The files that exist but cannot be read at the moment, each with its path and the error. None is in `files`.
    unreadable: BTreeMap<PartitionId, String>,
    /// The partitions in `unreadable` whose keys do not fit in memory. They are not retried.
    oversized: BTreeSet<PartitionId>,
    /// The partitions that got their first file since the directory was last synced.
    unsynced: BTreeSet<PartitionId>,
    flushes: Flushes,
    /// The partitions whose files were found corrupt, and have not been replaced since.
    damaged: BTreeSet<PartitionId>,
    /// The corrupt files that [`StoreDir::take_casualties`] has not returned yet, each with its header if intact.
    casualties: Vec<(PartitionId, Option<FileHead>)>,
    /// The number of times that each partition's file, and the whole directory, has been discarded. A change
    /// invalidates any draft in progress.
    discards: BTreeMap<PartitionId, u64>,
    discards_of_all: u64,
    /// The files that have left the index and must be deleted. `None` stands for the whole directory.
    forgotten: BTreeSet<Option<PartitionId>>,
    last: Option<Last>,
    /// Whether there is a manifest of the write log, and its contents if it can be read.
    has_log: bool,
    manifest: Option<Manifest>,
}

/// The former directories that were renamed to discard all their files.
#[derive(Debug, Default)]
struct VoidDirs {
    count: u64,
    /// The directories that have not been deleted yet.
    paths: Vec<PathBuf>,
}

/// A partition file that is still being written under a temporary name.
pub struct DraftFile {
    /// The writer for the file's frames.
    pub writer: PartitionWriter,
    head: FileHead,
    discards: u64,
}

impl StoreDir {
    /// Scans the directory, and deletes unfinished and discarded files. A file for which `is_own` returns `false` is
    /// renamed to `*.bad`.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, is_own: impl Fn(&FileHead) -> bool) -> io::Result<StoreDir> {
        let mut void = disk.list(data_dir)?;
        void.retain(|path| is_void_dir(path));

        let store = StoreDir {
            disk,
            dir: data_dir.join(STORE_DIR),
            key: None,
            state: Mutex::default(),
            names: Mutex::default(),
            is_unsynced: AtomicBool::new(false),
            sweeping: Mutex::default(),
            kept: KeptState::default(),
        };

        store.delete_void(&void)?;

        let partitions = store.newest_count()?;
        store.state.lock().partitions = partitions;
        store.remove_obsolete()?;

        // An unreadable manifest locks the store.
        if store.load_manifest().is_ok() {
            store.keep_orphaned_log()?;
            store.settle()?;
        }

        let paths = BTreeSet::from_iter(unless_missing(store.disk.list(&store.files_dir()))?.unwrap_or_default());
        for path in &paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(".tmp") {
                store.disk.remove_file(path)?;
            } else if let Some((partition, flushed)) = FlushedDatabases::parse(&name) {
                // An older release has ignored this file and written a newer one.
                if !flushed.is_empty() && paths.contains(&store.path_with(partition, "part")) {
                    store.disk.remove_file(path)?;
                    continue;
                }

                store.state.lock().flushes.add_file(partition, flushed);
                let known = inspect(&*store.disk, path).and_then(|known| {
                    let foreign =
                        io::Error::new(io::ErrorKind::InvalidData, "it was written for another cluster or node");
                    let is_own = is_own(&known.head);
                    split::summary_for(known, partition, partitions).filter(|_| is_own).ok_or(foreign)
                });
                match known {
                    Ok(known) => _ = store.state.lock().files.insert(partition, known),
                    Err(error) => store.note_failure(partition, &error),
                }
            }
        }

        store.drop_log_if_overtaken()?;
        store.require_one_moment()?;
        Ok(store)
    }

    /// Sets the data key, which encrypts new files and decrypts existing ones.
    pub fn with_key(self, key: Option<SecretKey>) -> StoreDir {
        StoreDir { key, ..self }
    }

    /// Reads `last.json`. A corrupt file is logged and ignored. The error is a message for the operator.
    pub fn load_last(&self) -> Result<(), String> {
        let path = self.files_dir().join(LAST_FILE);
        let bytes = self.disk.read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let corrupt =
            |error: &serde_json::Error| tracing::error!("ignoring {}, which is corrupt: {error}", path.display());
        self.state.lock().last = bytes.and_then(|bytes| serde_json::from_slice(&bytes).inspect_err(corrupt).ok());
        Ok(())
    }

    /// Returns the files that cannot be read at the moment, each with a message for the operator.
    pub fn unreadable(&self) -> BTreeMap<PartitionId, String> {
        self.state.lock().unreadable.clone()
    }

    /// Returns the partitions whose files were found corrupt.
    pub fn damaged(&self) -> BTreeSet<PartitionId> {
        self.state.lock().damaged.clone()
    }

    /// Returns the files that were found corrupt since the last call, each with its header if that is intact.
    pub fn take_casualties(&self) -> Vec<(PartitionId, Option<FileHead>)> {
        std::mem::take(&mut self.state.lock().casualties)
    }

    /// Reads an unreadable file in full. If that succeeds, lists the file as intact and returns its summary.
    pub fn retry(&self, partition: PartitionId) -> Option<FileSummary> {
        if self.state.lock().oversized.contains(&partition) {
            return None;
        }

        let known = self.with_file(partition, |path| {
            read_from(&*self.disk, path, self.key.as_ref(), |_, _| ())?;
            inspect(&*self.disk, path)
        });
        let known = known.inspect_err(|error| self.note_failure(partition, error)).ok()?;
        let mut state = self.state.lock();
        // The file may have been discarded in the meantime.
        let known = split::summary_for(known, partition, state.partitions)?;
        state.unreadable.remove(&partition)?;
        state.files.insert(partition, known.clone());
        Some(known)
    }

    /// Lists a file as unreadable until the next start, because its keys do not fit in memory.
    pub fn note_oversized(&self, partition: PartitionId) {
        let path = self.path(partition);
        let why = format!("not enough memory (raise --memory or maxmemory) for the keys of {}", path.display());

        let mut state = self.state.lock();
        if state.files.remove(&partition).is_some() || state.has_log {
            state.oversized.insert(partition);
            state.unreadable.insert(partition, why);
        }
    }

    /// Lists the partition's file as missing, damaged or unreadable, depending on `error`.
    fn note_failure(&self, partition: PartitionId, error: &io::Error) {
        let path = self.path(partition);
        let mut state = self.state.lock();
        let is_known = state.unreadable.contains_key(&partition);
        state.files.remove(&partition);
        state.unreadable.remove(&partition);

        if is_corrupt(error) {
            state.damaged.insert(partition);
            drop(state);
            let head = inspect_head(&*self.disk, &path).ok();
            let head = head.map(|head| split::head_for(head, partition, self.partitions()));
            self.state.lock().casualties.push((partition, head));
            tracing::error!("cannot use {} ({error}); renaming it to *.bad", path.display());
            if let Err(error) = self.disk.rename(&path, &path.with_extension("bad")) {
                tracing::error!("cannot rename {}: {error}", path.display());
            }
        } else if error.kind() != io::ErrorKind::NotFound {
            state.unreadable.insert(partition, format!("{}: {error}", path.display()));
            drop(state);
            if !is_known {
                tracing::error!("cannot read {}: {error}; keeping it and retrying", path.display());
            }
        }
    }

    fn path(&self, partition: PartitionId) -> PathBuf {
        let name = self.state.lock().flushes.file_name(partition);
        self.files_dir().join(name)
    }

    fn path_with(&self, partition: PartitionId, extension: &str) -> PathBuf {
        self.files_dir().join(format!("{:05}.{extension}", partition.0))
    }

    /// Calls `open` with the path of the partition's file, and again if a flush has just renamed the file.
    fn with_file<T>(&self, partition: PartitionId, mut open: impl FnMut(&Path) -> io::Result<T>) -> io::Result<T> {
        loop {
            let path = self.path(partition);
            match open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let _names = self.names.lock();
                    if self.path(partition) == path {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Invalidates the files and drafts that contain `slots`, or all if that is `None`. `initial_count` is the number of
    /// partitions with which the cluster was formed. If `database` is set, only its keys become invalid.
    ///
    /// Does no I/O: [`StoreDir::rename_flushed`] and [`StoreDir::remove_forgotten`] make the change durable.
    pub fn discard(&self, slots: Option<SlotRange>, initial_count: u16, database: Option<u16>) {
        let mut state = self.state.lock();
        let count = state.partitions.unwrap_or(initial_count);

        let partitions = match slots {
            Some(SlotRange { first, last }) => {
                let numbers = PartitionId::of(first, count).0..=PartitionId::of(last, count).0;
                numbers.map(PartitionId).map(Some).collect()
            }
            None => vec![None],
        };

        for partition in partitions {
            match database {
                Some(database) => state.flushes.flush(partition, database),
                None => state.forget(partition),
            }
        }
    }

    /// Returns the databases that were flushed after the partition's file was started.
    pub fn flushed(&self, partition: PartitionId) -> FlushedDatabases {
        self.state.lock().flushes.since_file(partition)
    }

    /// Records the flushed databases in the names of the files. After a failure, the next call tries again.
    pub fn rename_flushed(&self) -> io::Result<()> {
        let names = self.names.lock();
        let misnamed = self.state.lock().flushes.misnamed();
        if misnamed.is_empty() {
            return Ok(());
        }

        for partition in misnamed {
            self.update_name(&names, partition)?;
        }
        unless_missing(self.disk.sync_dir(&self.files_dir())).map(drop)
    }

    fn update_name(&self, _names: &MutexGuard<'_, VoidDirs>, partition: PartitionId) -> io::Result<()> {
        let flushed = self.flushed(partition);
        let from = self.path(partition);
        let to = self.files_dir().join(flushed.file_name(partition));

        if from != to {
            // Without a file, the name still applies to the draft that is in progress.
            unless_missing(self.disk.rename(&from, &to))?;
            self.is_unsynced.store(true, Relaxed);
            self.state.lock().flushes.set_name(partition, flushed);
        }
        Ok(())
    }

    /// Returns whether the partition has an intact file that survives a power failure.
    pub fn has_durable_file(&self, partition: PartitionId) -> bool {
        let state = self.state.lock();
        state.files.contains_key(&partition) && !state.unsynced.contains(&partition)
    }

    /// Returns a summary of each partition file.
    pub fn files(&self) -> BTreeMap<PartitionId, FileSummary> {
        self.state.lock().files.clone()
    }

    /// Returns the total size of the partition files.
    pub fn bytes(&self) -> u64 {
        self.state.lock().files.values().map(|file| file.bytes).sum()
    }

    /// Returns `true` if the index has no partition files, no write log and no `last.json`.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.files.is_empty() && state.unreadable.is_empty() && state.last.is_none() && !state.has_log
    }

    /// Returns the shutdown record of the previous process, if it wrote one.
    pub fn last(&self) -> Option<Last> {
        self.state.lock().last.clone()
    }

    /// Writes `last.json`. Call this only after the partitions have stopped changing.
    pub fn write_last(&self, last: &Last) -> io::Result<()> {
        let dir = self.files_dir();
        self.disk.create_dir_all(&dir)?;
        self.disk.replace(&dir.join(LAST_FILE), "tmp", &serde_json::to_vec(last)?)
    }

    /// Fails with `StorageFull` if writing `bytes` more bytes would use the disk's reserve, of which at most
    /// `reserve_max` bytes count.
    pub fn require_free_space(&self, bytes: u64, reserve_max: u64) -> io::Result<()> {
        let space = self.free().map(|(free, reserve)| (free, reserve.min(reserve_max)));
        require_free_space(space, bytes)
    }

    /// Returns the free and the reserved bytes of the disk. If they are unknown, callers assume that there is enough
    /// space.
    fn free(&self) -> Option<(u64, u64)> {
        free_on(&*self.disk, self.dir.parent()?)
    }

    /// Returns the data key and the path of the file that stores it in encrypted form, or `None` without encryption at
    /// rest.
    pub fn key(&self) -> Option<(&SecretKey, PathBuf)> {
        Some((self.key.as_ref()?, self.dir.with_file_name(KEYS_FILE)))
    }

    /// Starts a new file for the partition in `head`, under a temporary name.
    pub fn create(&self, head: FileHead) -> io::Result<DraftFile> {
        let head = FileHead { salt: self.key.as_ref().map(|_| SecretKey::salt()), ..head };
        let discards = self.state.lock().discards_of(head.partition);
        self.state.lock().flushes.begin_draft(head.partition);
        drop(self.lock_names(head.partition)?);
        self.disk.create_dir_all(&self.files_dir())?;
        let file = self.disk.create(&self.path_with(head.partition, "tmp"))?;
        let writer = PartitionWriter::new(file, &head, self.key.as_ref())?;
        Ok(DraftFile { writer, head, discards })
    }

    /// Completes `draft` and replaces the partition's previous file. Returns `false` if the partition was discarded
    /// while the draft was being written.
    pub fn finish(&self, draft: DraftFile, position: Position) -> io::Result<bool> {
        let DraftFile { writer, head, discards } = draft;
        let partition = head.partition;
        let bytes = writer.bytes();
        writer.finish(position)?;

        let names = self.lock_names(head.partition)?;
        if self.state.lock().discards_of(head.partition) != discards {
            self.give_up(head.partition);
            return Ok(false);
        }

        // Replace the file under its current name first, so that a crash never leaves a partition with two files.
        self.disk.rename(&self.path_with(partition, "tmp"), &self.path(partition))?;
        self.is_unsynced.store(true, Relaxed);
        let mut state = self.state.lock();
        debug_assert!(state.discards_of(partition) >= discards, "discard counts never decrease");
        // If the partition was forgotten during the rename, the removal of its file is still pending.
        if state.discards_of(head.partition) != discards {
            return Ok(false);
        }
        if !state.files.contains_key(&partition) {
            state.unsynced.insert(partition);
        }
        state.unlist(head.partition);
        state.files.insert(head.partition, FileSummary { head, position, bytes });
        state.flushes.finish_draft(partition);
        drop(state);

        self.update_name(&names, partition)?;
        Ok(true)
    }

    /// Syncs the directory of the files and its parents, so that added and removed files survive a power loss.
    pub fn sync(&self) -> io::Result<()> {
        let subdirectory = self.partitions().map(|_| self.files_dir());
        for dir in [subdirectory.as_deref(), Some(self.dir.as_path()), self.dir.parent()].into_iter().flatten() {
            unless_missing(self.disk.sync_dir(dir))?;
        }
        Ok(())
    }

    /// Deletes the partition's unfinished draft.
    pub fn give_up(&self, partition: PartitionId) {
        // The draft may already have been removed with the directory.
        let _ = self.disk.remove_file(&self.path_with(partition, "tmp"));
    }

    /// Calls `show` for each frame of the partition's file. After an error, the file is no longer listed as intact.
    pub fn read(&self, partition: PartitionId, mut show: impl FnMut(&FileHead, &[u8])) -> io::Result<()> {
        if self.state.lock().was_empty(partition) {
            return Ok(());
        }

        let partitions = self.partitions();
        let mut show_valid = |head: &FileHead, frame: &[u8]| {
            let own = split::own_keys(frame, head, partition, partitions);
            show(head, &self.flushed(partition).filter(&own))
        };
        let read = self.with_file(partition, |path| read_from(&*self.disk, path, self.key.as_ref(), &mut show_valid));
        read.inspect_err(|error| self.note_failure(partition, error))
    }

    /// Like [`StoreDir::read`], but shows the frames unfiltered and leaves the index alone.
    pub fn preview(&self, partition: PartitionId, mut show: impl FnMut(&FileHead, &[u8])) -> io::Result<()> {
        self.with_file(partition, |path| read_from(&*self.disk, path, self.key.as_ref(), &mut show))
    }

    /// Removes the file of one partition, or all files if `partition` is `None`, from the index, and invalidates their
    /// drafts. Does no I/O: [`StoreDir::remove_forgotten`] deletes the files.
    pub fn forget(&self, partition: Option<PartitionId>) {
        self.state.lock().forget(partition);
    }

    /// Deletes the files that were forgotten. If one cannot be deleted, the next call tries again.
    pub fn remove_forgotten(&self) -> io::Result<()> {
        self.remove(&mut self.names.lock())
    }

    /// Locks the directory's entries before the partition's file is replaced. Deletes the forgotten files first, so
    /// that their removal cannot hit the new file.
    fn lock_names(&self, partition: PartitionId) -> io::Result<MutexGuard<'_, VoidDirs>> {
        let mut names = self.names.lock();
        let is_pending = |entry| self.state.lock().forgotten.contains(&entry);
        match self.remove(&mut names) {
            Err(error) if is_pending(None) || is_pending(Some(partition)) => Err(error),
            _ => Ok(names),
        }
    }

    fn remove(&self, void: &mut VoidDirs) -> io::Result<()> {
        let forgotten = std::mem::take(&mut self.state.lock().forgotten);
        let mut result = Ok(());
        for partition in forgotten {
            let removed = match partition {
                Some(partition) => self.disk.remove_file(&self.path(partition)),
                None => {
                    let aside = self.dir.with_extension(format!("void-{}", void.count));
                    self.disk.rename(&self.dir, &aside).map(|()| {
                        void.count += 1;
                        void.paths.push(aside);
                    })
                }
            };

            self.is_unsynced.fetch_or(removed.is_ok(), Relaxed);
            if let Err(error) = unless_missing(removed) {
                self.state.lock().forgotten.insert(partition);
                result = Err(error);
            }
        }
        result
    }

    /// Syncs pending directory changes to disk and deletes discarded directories.
    pub fn sweep(&self) -> io::Result<()> {
        let _sweeping = self.sweeping.lock();
        let added = self.state.lock().unsynced.clone();
        if !self.is_unsynced.swap(false, Relaxed) && added.is_empty() {
            return Ok(());
        }

        self.sync()?;
        self.state.lock().unsynced.retain(|partition| !added.contains(partition));

        let void = std::mem::take(&mut self.names.lock().paths);
        self.delete_void(&void)
    }

    /// Deletes discarded directories. They are the evidence of a flush, so the directory is created again first.
    fn delete_void(&self, void: &[PathBuf]) -> io::Result<()> {
        if void.is_empty() {
            return Ok(());
        }

        let create = || self.disk.create_dir_all(&self.dir).and_then(|()| self.sync());
        let created = create();
        for path in void {
            self.disk.remove_dir_all(path)?;
        }

        // A full disk may have space now. The flush itself is durable either way.
        if let Err(error) = created.or_else(|_| create()) {
            tracing::warn!("cannot create {}: {error}", self.dir.display());
        }
        Ok(())
    }
}

impl StoreDirState {
    /// Returns `true` if the partition was empty when the previous process stopped, and has had no file since.
    fn was_empty(&self, partition: PartitionId) -> bool {
        let mut entries = self.last.iter().flat_map(Last::entries);
        !self.files.contains_key(&partition) && entries.any(|(_, last)| last.partition == partition && last.is_empty)
    }

    fn forget(&mut self, partition: Option<PartitionId>) {
        match partition {
            Some(partition) => {
                *self.discards.entry(partition).or_default() += 1;
                self.unlist(partition);
            }
            None => {
                let discards = std::mem::take(&mut self.discards);
                let discards_of_all = self.discards_of_all + 1;
                *self = StoreDirState { partitions: self.partitions, discards, discards_of_all, ..Default::default() };
            }
        }
        self.forgotten.insert(partition);
    }

    /// Removes the partition from the index.
    fn unlist(&mut self, partition: PartitionId) {
        self.damaged.remove(&partition);
        self.oversized.remove(&partition);
        self.files.remove(&partition);
        self.unreadable.remove(&partition);
    }

    fn discards_of(&self, partition: PartitionId) -> u64 {
        self.discards_of_all + self.discards.get(&partition).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
