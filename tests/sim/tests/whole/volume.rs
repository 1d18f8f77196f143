//! A simulated file system for persisted keys and the metadata log.
//!
//! It distinguishes what is written from what is synced, so that a power loss can undo renames and tear files. It can
//! also stop working after a number of operations, fail reads, lose or damage files, and revert to an earlier state.

use dcache_base::disk::{Disk, FileWriter, ReadableFile, WritableFile};
use dcache_sim::random::Random;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The path of every node's data directory.
pub const DATA_DIR: &str = "/data";

/// The contents of all files, by path.
pub type Contents = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    /// The number of bytes that survive a power loss.
    synced: usize,
}

impl Inode {
    fn truncate(&mut self, length: usize) {
        self.bytes.truncate(length);
        self.synced = self.synced.min(length);
    }
}

/// The files of one node, which outlive its processes. A directory exists while it contains a file.
#[derive(Debug, Default)]
pub struct Volume {
    files: BTreeMap<PathBuf, Arc<Mutex<Inode>>>,
    /// The value of `files` when a directory was last synced.
    durable: BTreeMap<PathBuf, Arc<Mutex<Inode>>>,
    /// The number of the only process that may make changes.
    life: u64,
    /// The number of changes that still succeed. The next process starts without this limit.
    pub changes_left: Option<u64>,
    /// The same limit, for several volumes together.
    pub shared_changes_left: Option<Arc<AtomicU64>>,
    /// Files whose paths end with this text cannot be opened for reading.
    pub unreadable: Option<&'static str>,
    /// The free and the total bytes that are reported, if any.
    pub space: Option<(u64, u64)>,
}

impl Volume {
    /// Undoes some or all changes that were not synced.
    pub fn lose_power(&mut self, random: &mut Random) {
        if random.chance(500) {
            self.files = self.durable.clone();
        }
        for inode in self.files.values() {
            let mut inode = inode.lock();
            let length = random.within(inode.synced as u64..inode.bytes.len() as u64 + 1);
            inode.bytes.truncate(length as usize);
        }
    }

    /// Like [`Volume::lose_power`], but a later change may survive an earlier one, in a directory and within a file.
    pub fn lose_power_unordered(&mut self, random: &mut Random) {
        // A rename is atomic, and keeps the stem of a file's name. Renaming a directory moves all its files at once.
        let stem = |path: &PathBuf| path.with_extension("");
        let directories = |files: &BTreeMap<PathBuf, _>| files.keys().map(|path| path.with_file_name("")).collect();
        let all_directories: [BTreeSet<PathBuf>; 2] = [directories(&self.files), directories(&self.durable)];

        if !all_directories.iter().flatten().any(|dir| dir.extension().is_some()) {
            let stems: BTreeSet<PathBuf> = self.files.keys().chain(self.durable.keys()).map(stem).collect();
            for undone in stems.into_iter().filter(|_| random.chance(500)) {
                self.files.retain(|path, _| stem(path) != undone);
                self.files.extend(self.durable.clone().into_iter().filter(|(path, _)| stem(path) == undone));
            }
        }
        self.lose_power(random);

        for inode in self.files.values() {
            let mut inode = inode.lock();
            let hole = random.within(inode.synced as u64..2 * inode.bytes.len() as u64) as usize;
            if let Some(rest) = inode.bytes.get_mut(hole..) {
                let length = rest.len().min(16);
                rest[..length].fill(0);
            }
            inode.synced = inode.bytes.len();
        }
        self.durable = self.files.clone();
    }

    /// Appends `bytes` to a file, if it exists, as a write that a crash has interrupted.
    pub fn append_torn(&self, path: &Path, bytes: &[u8]) {
        if let Some(inode) = self.files.get(path) {
            inode.lock().bytes.extend_from_slice(bytes);
        }
    }

    pub fn contents(&self) -> Contents {
        self.files.iter().map(|(path, inode)| (path.clone(), inode.lock().bytes.clone())).collect()
    }

    /// Returns an independent copy, in which the same changes are not synced.
    pub fn clone_files(&self) -> Volume {
        let mut copies = BTreeMap::new();
        let mut copy = |files: &BTreeMap<PathBuf, Arc<Mutex<Inode>>>| {
            let mut of_inode = |inode: &Arc<Mutex<Inode>>| {
                let fresh = || Arc::new(Mutex::new(inode.lock().clone()));
                Arc::clone(copies.entry(Arc::as_ptr(inode)).or_insert_with(fresh))
            };
            files.iter().map(|(path, inode)| (path.clone(), of_inode(inode))).collect()
        };

        Volume { files: copy(&self.files), durable: copy(&self.durable), ..Volume::default() }
    }

    /// Replaces all files, durably.
    pub fn restore(&mut self, contents: Contents) {
        let inode = |bytes: Vec<u8>| Arc::new(Mutex::new(Inode { synced: bytes.len(), bytes }));
        self.files = contents.into_iter().map(|(path, bytes)| (path, inode(bytes))).collect();
        self.durable = self.files.clone();
    }

    fn below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let found: Vec<PathBuf> = self.files.keys().filter(|file| file.starts_with(path)).cloned().collect();
        if found.is_empty() && path != Path::new(DATA_DIR) { Err(ErrorKind::NotFound.into()) } else { Ok(found) }
    }
}

/// One process's handle to a [`Volume`].
#[derive(Clone, Debug)]
pub struct Mount {
    volume: Arc<Mutex<Volume>>,
    life: u64,
}

impl Mount {
    /// Attaches a new process, after which the previous one can make no more changes.
    pub fn attach(volume: &Arc<Mutex<Volume>>) -> Arc<Mount> {
        let mut state = volume.lock();
        state.life += 1;
        state.changes_left = None;
        state.shared_changes_left = None;

        Arc::new(Mount { volume: volume.clone(), life: state.life })
    }

    fn change(&self) -> io::Result<MutexGuard<'_, Volume>> {
        let mut volume = self.volume.lock();
        if let Some(shared) = volume.shared_changes_left.as_ref().filter(|_| volume.life == self.life) {
            volume.changes_left = Some(shared.update(Relaxed, Relaxed, |left| left.saturating_sub(1)));
        }

        if volume.life != self.life || volume.changes_left == Some(0) {
            return Err(io::Error::other("the disk has stopped"));
        }
        volume.changes_left = volume.changes_left.map(|left| left - 1);
        Ok(volume)
    }
}

impl Disk for Mount {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        let inode = Arc::<Mutex<Inode>>::default();
        self.change()?.files.insert(path.into(), inode.clone());
        Ok(FileWriter(Arc::new(OpenFile { mount: self.clone(), inode })))
    }

    fn reopen(&self, path: &Path, length: u64) -> io::Result<FileWriter> {
        let inode = self.change()?.files.get(path).cloned().ok_or(ErrorKind::NotFound)?;
        inode.lock().truncate(length as usize);
        Ok(FileWriter(Arc::new(OpenFile { mount: self.clone(), inode })))
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut volume = self.change()?;
        let mut inode = volume.files.entry(path.into()).or_default().lock();

        let overlap = bytes.len().min(inode.bytes.len());
        inode.bytes.splice(..overlap, bytes.iter().copied());
        inode.synced = 0;
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        let volume = self.volume.lock();
        let bytes = volume.files.get(path).ok_or(ErrorKind::NotFound)?.lock().bytes.clone();
        match volume.unreadable.is_some_and(|end| path.to_string_lossy().ends_with(end)) {
            true => Err(ErrorKind::PermissionDenied.into()),
            false => Ok(Box::new(Cursor::new(bytes))),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let entry = |path: PathBuf| Some(dir.join(path.strip_prefix(dir).ok()?.iter().next()?));
        let entries: BTreeSet<PathBuf> = self.volume.lock().below(dir)?.into_iter().filter_map(entry).collect();
        Ok(entries.into_iter().collect())
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut volume = self.change()?;
        for path in volume.below(from)? {
            let inode = volume.files.remove(&path).expect("it was just listed");
            let target = to.iter().chain(path.strip_prefix(from).expect("it is below")).collect();
            volume.files.insert(target, inode);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change()?.files.remove(path).map(drop).ok_or(ErrorKind::NotFound.into())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut volume = self.change()?;
        volume.below(dir)?;
        volume.files.retain(|path, _| !path.starts_with(dir));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        let mut volume = self.change()?;
        volume.durable = volume.files.clone();
        Ok(())
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        let volume = self.change()?;
        let mut inode = volume.files.get(path).ok_or(ErrorKind::NotFound)?.lock();
        inode.synced = inode.bytes.len();
        Ok(())
    }

    fn space(&self, _: &Path) -> Option<(u64, u64)> {
        self.volume.lock().space
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

#[derive(Debug)]
struct OpenFile {
    mount: Mount,
    inode: Arc<Mutex<Inode>>,
}

impl WritableFile for OpenFile {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        // The last write before the disk stops is torn.
        let is_torn = self.mount.change()?.changes_left == Some(0);
        self.inode.lock().bytes.extend_from_slice(&bytes[..if is_torn { bytes.len() / 2 } else { bytes.len() }]);
        if is_torn { Err(io::Error::other("the disk has stopped")) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        drop(self.mount.change()?);
        let mut inode = self.inode.lock();
        inode.synced = inode.bytes.len();
        Ok(())
    }
}
