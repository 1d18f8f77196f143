//! The `store/` subdirectory of the data directory, which holds one file per partition.
//!
//! A file is written under a temporary name, synced and renamed, so a crash leaves either the old or the new version.
//! Files that become invalid are removed before the request that invalidated them is answered. To discard all files at
//! once, the directory is renamed. The removal is synced to disk shortly afterwards.
//!
//! A corrupt file is renamed to `*.bad`. A file that fails to read for any other reason is left as it is, and is listed
//! as unreadable until it can be read or is discarded.

use super::disk::{Disk, LocalDisk, unless_missing};
use super::file::{FileHead, FileSummary, PartitionWriter, inspect, is_corrupt, read_from};
use super::last::{LAST_FILE, Last};
use super::seal::{KEYS_FILE, SecretKey};
use dcache_cluster::replication::Position;
use dcache_protocol::PartitionId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The free space reserved for the metadata log is 1/`FREE_PART` of the disk, up to `MAX_FREE_BYTES`. The log is small,
/// so a larger reserve would only waste space on a large disk.
const FREE_PART: u64 = 20;
const MAX_FREE_BYTES: u64 = 1 << 30;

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
    state: Mutex<StoreDirState>,
    /// Whether files were added or removed since the directory was last synced.
    is_unsynced: AtomicBool,
}

#[derive(Debug, Default)]
struct StoreDirState {
    files: BTreeMap<PartitionId, FileSummary>,
    /// The files that exist but cannot be read at the moment, each with its path and the error. None is in `files`.
    unreadable: BTreeMap<PartitionId, String>,
    /// The partitions whose files were found corrupt, and have not been replaced since.
    damaged: BTreeSet<PartitionId>,
    /// The number of times that each partition's file, and the whole directory, has been discarded. A change
    /// invalidates any draft in progress.
    discards: BTreeMap<PartitionId, u64>,
    discards_of_all: u64,
    last: Option<Last>,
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
        for path in disk.list(data_dir)? {
            if path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("store.void")) {
                disk.remove_dir_all(&path)?;
            }
        }
        let (state, is_unsynced) = Default::default();
        let store = StoreDir { disk, dir: data_dir.join("store"), key: None, state, is_unsynced };
        for path in unless_missing(store.disk.list(&store.dir))?.into_iter().flatten() {
            let extension = path.extension().unwrap_or_default();
            let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()).map(PartitionId);
            if extension == "tmp" {
                store.disk.remove_file(&path)?;
            } else if let Some(partition) = number.filter(|_| extension == "part") {
                let known = inspect(&*store.disk, &path).and_then(|known| {
                    let foreign =
                        io::Error::new(io::ErrorKind::InvalidData, "it was written for another cluster or node");
                    if is_own(&known.head) && known.head.partition == partition { Ok(known) } else { Err(foreign) }
                });
                match known {
                    Ok(known) => _ = store.state.lock().files.insert(partition, known),
                    Err(error) => store.note_failure(partition, &error),
                }
            }
        }
        Ok(store)
    }

    /// Sets the data key, which encrypts new files and decrypts existing ones.
    pub fn with_key(self, key: Option<SecretKey>) -> StoreDir {
        StoreDir { key, ..self }
    }

    /// Reads `last.json`. A corrupt file is logged and ignored. The error is a message for the operator.
    pub fn load_last(&self) -> Result<(), String> {
        let path = self.dir.join(LAST_FILE);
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

    /// Reads an unreadable file in full. If that succeeds, lists the file as intact and returns its summary.
    pub fn retry(&self, partition: PartitionId) -> Option<FileSummary> {
        let path = self.path(partition);
        let read = read_from(&*self.disk, &path, self.key.as_ref(), |_, _| ());
        let known = read.and_then(|()| inspect(&*self.disk, &path));
        let known = known.inspect_err(|error| self.note_failure(partition, error)).ok()?;
        let mut state = self.state.lock();
        // The file may have been discarded in the meantime.
        state.unreadable.remove(&partition)?;
        state.files.insert(partition, known.clone());
        Some(known)
    }

    /// Lists the partition's file as missing, damaged or unreadable, depending on `error`.
    fn note_failure(&self, partition: PartitionId, error: &io::Error) {
        let (path, mut state) = (self.path(partition), self.state.lock());
        let is_known = state.unreadable.contains_key(&partition);
        state.files.remove(&partition);
        state.unreadable.remove(&partition);
        if is_corrupt(error) {
            state.damaged.insert(partition);
            tracing::error!("cannot use {} ({error}); renaming it to *.bad", path.display());
            if let Err(error) = self.disk.rename(&path, &path.with_extension("bad")) {
                tracing::error!("cannot rename {}: {error}", path.display());
            }
        } else if error.kind() != io::ErrorKind::NotFound {
            state.unreadable.insert(partition, format!("{}: {error}", path.display()));
            if !is_known {
                tracing::error!("cannot read {}: {error}; keeping it and retrying", path.display());
            }
        }
    }

    fn path(&self, partition: PartitionId) -> PathBuf {
        self.dir.join(format!("{:05}.part", partition.0))
    }

    /// Returns a summary of each partition file.
    pub fn files(&self) -> BTreeMap<PartitionId, FileSummary> {
        self.state.lock().files.clone()
    }

    /// Returns `true` if there are no partition files and no `last.json`.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.files.is_empty() && state.unreadable.is_empty() && state.last.is_none()
    }

    /// Returns the shutdown record of the previous process, if it wrote one.
    pub fn last(&self) -> Option<Last> {
        self.state.lock().last.clone()
    }

    /// Writes `last.json`. Call this only after the partitions have stopped changing.
    pub fn write_last(&self, last: &Last) -> io::Result<()> {
        self.disk.create_dir_all(&self.dir)?;
        self.disk.replace(&self.dir.join(LAST_FILE), "tmp", &serde_json::to_vec(last)?)
    }

    /// Fails with `StorageFull` if writing `bytes` more bytes would use the disk's reserve.
    pub fn require_free_space(&self, bytes: u64) -> io::Result<()> {
        require_free_space(self.free(), bytes)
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

    /// Deletes the oldest partition file if free space is below half the reserve. The node cannot vote unless the
    /// metadata log has space.
    pub fn evict_oldest(&self) {
        if self.free().is_some_and(|(free, wanted)| free < wanted / 2)
            && let Some(oldest) = self.files().into_values().min_by_key(|known| known.head.written_unix_ms)
        {
            tracing::warn!("the disk is nearly full: deleting the file of partition {}", oldest.head.partition.0);
            self.discard(oldest.head.partition);
        }
    }

    /// Starts a new file for the partition in `head`, under a temporary name.
    pub fn create(&self, head: FileHead) -> io::Result<DraftFile> {
        let head = FileHead { salt: self.key.as_ref().map(|_| SecretKey::salt()), ..head };
        let discards = self.state.lock().discards_of(head.partition);
        self.disk.create_dir_all(&self.dir)?;
        let file = self.disk.create(&self.path(head.partition).with_extension("tmp"))?;
        let writer = PartitionWriter::new(file, &head, self.key.as_ref())?;
        Ok(DraftFile { writer, head, discards })
    }

    /// Completes `draft` and replaces the partition's previous file. Returns `false` if the partition was discarded
    /// while the draft was being written.
    pub fn finish(&self, draft: DraftFile, position: Position) -> io::Result<bool> {
        let DraftFile { writer, head, discards } = draft;
        let (path, bytes) = (self.path(head.partition), writer.bytes());
        writer.finish(position)?;
        let mut state = self.state.lock();
        if state.discards_of(head.partition) != discards {
            drop(state);
            self.give_up(head.partition);
            return Ok(false);
        }
        self.disk.rename(&path.with_extension("tmp"), &path)?;
        state.forget(head.partition);
        state.files.insert(head.partition, FileSummary { head, position, bytes });
        self.is_unsynced.store(true, Relaxed);
        Ok(true)
    }

    /// Syncs the directory and its parent, so that added and removed files survive a power loss.
    pub fn sync(&self) -> io::Result<()> {
        for dir in [Some(self.dir.as_path()), self.dir.parent()].into_iter().flatten() {
            unless_missing(self.disk.sync_dir(dir))?;
        }
        Ok(())
    }

    /// Deletes the partition's unfinished draft.
    pub fn give_up(&self, partition: PartitionId) {
        // The draft may already have been removed with the directory.
        let _ = self.disk.remove_file(&self.path(partition).with_extension("tmp"));
    }

    /// Calls `show` for each frame of the partition's file. After an error, the file is no longer listed as intact.
    pub fn read(&self, partition: PartitionId, show: impl FnMut(&FileHead, &[u8])) -> io::Result<()> {
        if self.state.lock().was_empty(partition) {
            return Ok(());
        }
        let read = read_from(&*self.disk, &self.path(partition), self.key.as_ref(), show);
        read.inspect_err(|error| self.note_failure(partition, error))
    }

    /// Deletes the partition's file and invalidates any draft of it. Logs a failure.
    pub fn discard(&self, partition: PartitionId) {
        self.try_discard(partition).unwrap_or_else(|error| log_leftover(&self.path(partition), &error));
    }

    /// Behaves like [`StoreDir::discard`], but returns a failure.
    pub fn try_discard(&self, partition: PartitionId) -> io::Result<()> {
        let mut state = self.state.lock();
        *state.discards.entry(partition).or_default() += 1;
        self.is_unsynced.store(true, Relaxed);
        match state.forget(partition) {
            true => unless_missing(self.disk.remove_file(&self.path(partition))).map(drop),
            false => Ok(()),
        }
    }

    /// Discards the files and drafts of all partitions by renaming the directory. [`StoreDir::sweep`] deletes them
    /// later. Logs a failure.
    pub fn discard_all(&self) {
        self.try_discard_all().unwrap_or_else(|error| log_leftover(&self.dir, &error));
    }

    /// Behaves like [`StoreDir::discard_all`], but returns a failure.
    pub fn try_discard_all(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        let (discards, discards_of_all) = (std::mem::take(&mut state.discards), state.discards_of_all + 1);
        *state = StoreDirState { discards, discards_of_all, ..StoreDirState::default() };
        self.is_unsynced.store(true, Relaxed);
        let aside = self.dir.with_extension(format!("void-{discards_of_all}"));
        unless_missing(self.disk.rename(&self.dir, &aside)).map(drop)
    }

    /// Syncs pending directory changes to disk and deletes discarded directories.
    pub fn sweep(&self) -> io::Result<()> {
        if !self.is_unsynced.swap(false, Relaxed) {
            return Ok(());
        }
        self.sync()?;
        let count = self.state.lock().discards_of_all;
        for aside in (1..=count).rev().map(|number| self.dir.with_extension(format!("void-{number}"))) {
            match self.disk.remove_dir_all(&aside) {
                Ok(()) => {}
                // Older directories were deleted by an earlier sweep.
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            }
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

    /// Removes the partition from the index. Returns whether it has a file.
    fn forget(&mut self, partition: PartitionId) -> bool {
        self.damaged.remove(&partition);
        self.files.remove(&partition).is_some() | self.unreadable.remove(&partition).is_some()
    }

    fn discards_of(&self, partition: PartitionId) -> u64 {
        self.discards_of_all + self.discards.get(&partition).copied().unwrap_or(0)
    }
}

fn log_leftover(path: &Path, error: &io::Error) {
    tracing::error!("cannot remove {}: {error}; its keys may reappear after a restart", path.display());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::last::LastPartition;
    use dcache_protocol::{Incarnation, NodeId};
    use std::fs;

    #[test]
    fn disk_reserve_is_capped_at_one_gib() {
        assert_eq!(kept_free(4 << 40), 1 << 30);
        assert_eq!(kept_free(252 << 30), 1 << 30);
        assert_eq!(kept_free(2_000_000_000), 100_000_000);
    }

    fn head(partition: u16) -> FileHead {
        FileHead {
            cluster: NodeId(7),
            partition: PartitionId(partition),
            partitions: 16,
            generation: 1,
            written_by: Incarnation(9),
            written_unix_ms: 1,
            is_final: false,
            logical_time: 1,
            level: 3,
            rules: 5,
            salt: None,
        }
    }

    fn write(dir: &StoreDir, partition: u16) {
        let mut draft = dir.create(head(partition)).expect("created");
        draft.writer.add(b"frame").expect("written");
        assert!(dir.finish(draft, Position { term: 1, seq: 2 }).expect("renamed"));
    }

    fn names(dir: &StoreDir) -> Vec<u16> {
        dir.files().keys().map(|partition| partition.0).collect()
    }

    #[test]
    fn reopening_finds_only_complete_files() {
        let dir = tempfile::tempdir().expect("a folder");
        let directory = StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
        assert!(directory.is_empty());
        (1..=4).for_each(|partition| write(&directory, partition));
        let mut half = directory.create(head(5)).expect("created");
        half.writer.add(b"frame").expect("written");
        drop(half);
        let damaged = dir.path().join("store/00004.part");
        let bytes = fs::read(&damaged).expect("there");
        fs::write(&damaged, &bytes[..bytes.len() - 3]).expect("written");
        directory.discard(PartitionId(1));
        let last = Last {
            written_by: Incarnation(9),
            written_unix_ms: 1,
            partitions: vec![LastPartition {
                partition: PartitionId(7),
                generation: 1,
                term: 1,
                seq: 2,
                is_empty: true,
            }],
            earlier: Vec::new(),
        };
        directory.write_last(&last).expect("written");
        directory.sync().expect("synced");
        let again = StoreDir::open(Arc::new(LocalDisk), dir.path(), |head| head.partition.0 != 2).expect("opened");
        again.load_last().expect("readable");
        assert_eq!(names(&again), [3]);
        let left: usize = fs::read_dir(dir.path().join("store")).expect("there").count();
        assert_eq!(left, 4, "the valid, the foreign and the damaged file, and last.json");
        assert_eq!(again.last(), Some(last));
        again.read(PartitionId(7), |_, _| panic!("an empty partition has no frames")).expect("recorded as empty");
        assert!(again.read(PartitionId(8), |_, _| ()).is_err());
        assert!(dir.path().join("store/00004.bad").exists());
    }

    #[test]
    fn unreadable_file_is_kept_until_readable() {
        let dir = tempfile::tempdir().expect("a folder");
        let open = || StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
        write(&open(), 1);
        // Reading a directory fails even for root.
        let (path, aside) = (dir.path().join("store/00001.part"), dir.path().join("aside"));
        fs::rename(&path, &aside).and_then(|()| fs::create_dir(&path)).expect("replaced");
        let directory = open();
        assert!(directory.retry(PartitionId(1)).is_none() && path.exists());
        assert_eq!((directory.unreadable().len(), directory.damaged().len()), (1, 0));
        fs::remove_dir(&path).and_then(|()| fs::rename(&aside, &path)).expect("restored");
        assert!(directory.retry(PartitionId(1)).is_some() && directory.unreadable().is_empty());
        assert_eq!(names(&directory), [1]);
    }

    #[test]
    fn discard_removes_files_and_unfinished_drafts() {
        let dir = tempfile::tempdir().expect("a folder");
        let directory = StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
        write(&directory, 1);
        let drafts = [2, 3].map(|partition| directory.create(head(partition)).expect("created"));
        directory.discard(PartitionId(2));
        let [second, third] = drafts;
        assert!(!directory.finish(second, Position::default()).expect("discarded"));
        directory.discard_all();
        assert!(directory.is_empty() && !directory.finish(third, Position::default()).expect("discarded"));
        write(&directory, 4);
        directory.sweep().expect("swept");
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 1);
        assert_eq!(names(&StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened")), [4]);
    }
}
