//! The `store/` subdirectory of the data directory, which holds one file per partition.
//!
//! A file is written under a temporary name, synced and renamed, so a crash leaves either the old or the new version.
//! Files that become invalid are removed before the request that invalidated them is answered. To discard all files at
//! once, the directory is renamed. The removal is synced to disk shortly afterwards.
//!
//! Unchanged partitions are not rewritten at shutdown. Instead, `last.json` lists the partitions that were empty or
//! matched their files.

use super::file::{FileHead, FileSummary, PartitionWriter, inspect};
use super::seal::{KEYS_FILE, SecretKey};
use dcache_cluster::replication::Position;
use dcache_protocol::{Incarnation, PartitionId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The free space reserved for the metadata log is 1/`FREE_PART` of the disk, up to `MAX_FREE_BYTES`. The log is small,
/// so a larger reserve would only waste space on a large disk.
const FREE_PART: u64 = 20;
const MAX_FREE_BYTES: u64 = 1 << 30;

const LAST_FILE: &str = "last.json";

/// Returns the number of bytes to keep free on a disk of `all` bytes.
fn kept_free(all: u64) -> u64 {
    (all / FREE_PART).min(MAX_FREE_BYTES)
}

/// Returns the free bytes and the reserved bytes of the file system that holds `dir`, if known.
pub fn free_in(dir: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    let (free, all) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
    Some((free, kept_free(all)))
}

/// Fails with `StorageFull` if writing `bytes` more bytes would use the reserve of the file system that holds `dir`.
pub fn require_free_space_in(dir: &Path, bytes: u64) -> io::Result<()> {
    let Some((free, wanted)) = free_in(dir).filter(|(free, wanted)| free.saturating_sub(bytes) < *wanted) else {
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
    dir: PathBuf,
    /// The data key, if files are encrypted at rest.
    key: Option<SecretKey>,
    state: Mutex<StoreDirState>,
    /// Whether files were added or removed since the directory was last synced.
    is_unsynced: AtomicBool,
}

/// The contents of `last.json`: the partitions that did not need to be written at shutdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Last {
    /// The process that wrote the file.
    pub written_by: Incarnation,
    /// Time of the write, in milliseconds since the Unix epoch.
    pub written_unix_ms: u64,
    /// The partitions that were empty or matched their files.
    pub partitions: Vec<LastPartition>,
}

/// The state at shutdown of a partition that was empty or matched its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastPartition {
    /// The partition's ID.
    pub partition: PartitionId,
    /// The partition's generation.
    pub generation: u64,
    /// Term of the partition's last log entry.
    pub term: u64,
    /// Sequence number of the partition's last log entry.
    pub seq: u64,
    /// Whether the partition was empty, in which case it has no file.
    pub is_empty: bool,
}

#[derive(Debug, Default)]
struct StoreDirState {
    files: BTreeMap<PartitionId, FileSummary>,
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
    /// Scans the directory. Deletes unfinished files, discarded files, and files for which `is_of_use` returns `false`.
    pub fn open(
        data_dir: &Path,
        key: Option<SecretKey>,
        is_of_use: impl Fn(&FileHead) -> bool,
    ) -> io::Result<StoreDir> {
        let dir = data_dir.join("store");
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(data_dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("store.void") {
                fs::remove_dir_all(entry.path())?;
            }
        }
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            entries => Some(entries?),
        };
        for entry in entries.into_iter().flatten() {
            let path = entry?.path();
            let extension = path.extension().unwrap_or_default();
            if extension == "tmp" {
                fs::remove_file(&path)?;
            } else if extension == "part" {
                match inspect(&path) {
                    Ok(known) if is_of_use(&known.head) => _ = files.insert(known.head.partition, known),
                    Ok(_) => fs::remove_file(&path)?,
                    Err(error) => put_aside(&path, &error),
                }
            }
        }
        let last = fs::read(dir.join(LAST_FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let state = Mutex::new(StoreDirState { files, last, ..StoreDirState::default() });
        Ok(StoreDir { dir, key, state, is_unsynced: AtomicBool::new(false) })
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
        state.files.is_empty() && state.last.is_none()
    }

    /// Returns the shutdown record of the previous process, if it wrote one.
    pub fn last(&self) -> Option<Last> {
        self.state.lock().last.clone()
    }

    /// Writes `last.json`. Call this only after the partitions have stopped changing.
    pub fn write_last(&self, last: &Last) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let (path, fresh) = (self.dir.join(LAST_FILE), self.dir.join("last.tmp"));
        let mut file = File::create(&fresh)?;
        file.write_all(&serde_json::to_vec(last)?)?;
        file.sync_all()?;
        fs::rename(fresh, path)
    }

    /// Fails with `StorageFull` if writing `bytes` more bytes would use the disk's reserve.
    pub fn require_free_space(&self, bytes: u64) -> io::Result<()> {
        self.dir.parent().map_or(Ok(()), |data_dir| require_free_space_in(data_dir, bytes))
    }

    /// Returns the free and the reserved bytes of the disk. If they are unknown, callers assume that there is enough
    /// space.
    fn free(&self) -> Option<(u64, u64)> {
        free_in(self.dir.parent()?)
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
        fs::create_dir_all(&self.dir)?;
        let writer =
            PartitionWriter::create(&self.path(head.partition).with_extension("tmp"), &head, self.key.as_ref())?;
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
        fs::rename(path.with_extension("tmp"), &path)?;
        state.files.insert(head.partition, FileSummary { head, position, bytes });
        self.is_unsynced.store(true, Relaxed);
        Ok(true)
    }

    /// Syncs the directory and its parent, so that added and removed files survive a power loss.
    pub fn sync(&self) -> io::Result<()> {
        for dir in [Some(self.dir.as_path()), self.dir.parent()].into_iter().flatten() {
            match File::open(dir) {
                Ok(dir) => dir.sync_all()?,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the partition's unfinished draft.
    pub fn give_up(&self, partition: PartitionId) {
        // The draft may already have been removed with the directory.
        let _ = fs::remove_file(self.path(partition).with_extension("tmp"));
    }

    /// Calls `show` for each frame of the partition's file. An unreadable file is renamed to `*.bad`.
    pub fn read(&self, partition: PartitionId, show: impl FnMut(&FileHead, &[u8])) -> io::Result<()> {
        let path = self.path(partition);
        if self.state.lock().was_empty(partition) {
            return Ok(());
        }
        super::file::read(&path, self.key.as_ref(), show).inspect_err(|error| {
            self.state.lock().files.remove(&partition);
            put_aside(&path, error);
        })
    }

    /// Deletes the partition's file and invalidates any draft of it.
    pub fn discard(&self, partition: PartitionId) {
        let mut state = self.state.lock();
        *state.discards.entry(partition).or_default() += 1;
        self.is_unsynced.store(true, Relaxed);
        if state.files.remove(&partition).is_some()
            && let Err(error) = fs::remove_file(self.path(partition))
        {
            tracing::error!(
                "cannot remove {}: {error}; its keys may reappear after a restart",
                self.path(partition).display()
            );
        }
    }

    /// Discards the files and drafts of all partitions by renaming the directory. [`StoreDir::sweep`] deletes them
    /// later.
    pub fn discard_all(&self) {
        let mut state = self.state.lock();
        state.discards_of_all += 1;
        state.files.clear();
        state.last = None;
        self.is_unsynced.store(true, Relaxed);
        let aside = self.dir.with_extension(format!("void-{}", state.discards_of_all));
        match fs::rename(&self.dir, &aside) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::error!("cannot remove {}: {error}; its keys may reappear after a restart", self.dir.display());
            }
        }
    }

    /// Syncs pending directory changes to disk and deletes discarded directories.
    pub fn sweep(&self) -> io::Result<()> {
        if !self.is_unsynced.swap(false, Relaxed) {
            return Ok(());
        }
        self.sync()?;
        let count = self.state.lock().discards_of_all;
        for aside in (1..=count).rev().map(|number| self.dir.with_extension(format!("void-{number}"))) {
            match fs::remove_dir_all(&aside) {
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
        let is_it = |last: &LastPartition| last.partition == partition && last.is_empty;
        !self.files.contains_key(&partition) && self.last.iter().flat_map(|last| &last.partitions).any(is_it)
    }

    fn discards_of(&self, partition: PartitionId) -> u64 {
        self.discards_of_all + self.discards.get(&partition).copied().unwrap_or(0)
    }
}

fn put_aside(path: &Path, error: &io::Error) {
    tracing::error!("cannot read {} ({error}); renaming it to *.bad", path.display());
    if let Err(error) = fs::rename(path, path.with_extension("bad")) {
        tracing::error!("cannot rename {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::{Incarnation, NodeId};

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
        let directory = StoreDir::open(dir.path(), None, |_| true).expect("opened");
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
        };
        directory.write_last(&last).expect("written");
        directory.sync().expect("synced");
        let again = StoreDir::open(dir.path(), None, |head| head.partition.0 != 2).expect("opened");
        assert_eq!(names(&again), [3]);
        let left: usize = fs::read_dir(dir.path().join("store")).expect("there").count();
        assert_eq!(left, 3, "the valid file, the damaged file and last.json");
        assert_eq!(again.last(), Some(last));
        again.read(PartitionId(7), |_, _| panic!("an empty partition has no frames")).expect("recorded as empty");
        assert!(again.read(PartitionId(8), |_, _| ()).is_err());
        assert!(dir.path().join("store/00004.bad").exists());
    }

    #[test]
    fn discard_removes_files_and_unfinished_drafts() {
        let dir = tempfile::tempdir().expect("a folder");
        let directory = StoreDir::open(dir.path(), None, |_| true).expect("opened");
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
        assert_eq!(names(&StoreDir::open(dir.path(), None, |_| true).expect("opened")), [4]);
    }
}
