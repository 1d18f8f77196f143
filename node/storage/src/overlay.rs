//! A view of a directory that can be changed without touching the directory.
//!
//! Recovery renames, deletes and creates files. On this disk, it can run on a directory that must stay as it is, such as
//! a backup. Existing files are read in place, and new ones are kept in memory.

use dcache_base::disk::{Disk, FileWriter, ReadableFile, WritableFile};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A [`Disk`] that starts with the contents of a directory, and never writes to it.
#[derive(Debug)]
pub struct OverlayDisk {
    entries: Mutex<BTreeMap<PathBuf, Entry>>,
}

#[derive(Clone, Debug)]
enum Entry {
    Directory,
    /// A file of the real directory, by its original path.
    Existing(PathBuf),
    Created(Arc<MemoryFile>),
}

#[derive(Debug, Default)]
struct MemoryFile(Mutex<Vec<u8>>);

impl OverlayDisk {
    /// Lists the files in `dir`, and those in its subdirectory `nested`.
    pub fn new(dir: &Path, nested: &str) -> io::Result<OverlayDisk> {
        let mut entries = BTreeMap::new();
        add_entries(&mut entries, dir)?;

        if entries.contains_key(&dir.join(nested)) {
            add_entries(&mut entries, &dir.join(nested))?;
        }
        Ok(OverlayDisk { entries: Mutex::new(entries) })
    }

    fn entry(&self, path: &Path) -> io::Result<Entry> {
        self.entries.lock().get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Removes `path` and everything below it, and returns those entries.
    fn take(&self, path: &Path) -> io::Result<Vec<(PathBuf, Entry)>> {
        self.entry(path)?;
        Ok(self.entries.lock().extract_if(.., |known, _| known.starts_with(path)).collect())
    }
}

fn add_entries(entries: &mut BTreeMap<PathBuf, Entry>, dir: &Path) -> io::Result<()> {
    entries.insert(dir.into(), Entry::Directory);

    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let entry = if path.is_dir() { Entry::Directory } else { Entry::Existing(path.clone()) };
        entries.insert(path, entry);
    }
    Ok(())
}

impl Disk for OverlayDisk {
    fn create(&self, path: &Path) -> io::Result<FileWriter> {
        let file = Arc::new(MemoryFile::default());
        self.entries.lock().insert(path.into(), Entry::Created(file.clone()));
        Ok(FileWriter(file))
    }

    fn reopen(&self, _: &Path, _: u64) -> io::Result<FileWriter> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn overwrite(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut contents = self.read(path)?.unwrap_or_default();
        contents.splice(..bytes.len().min(contents.len()), bytes.iter().copied());

        self.create(path)?.0.append(&contents)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn ReadableFile>> {
        match self.entry(path)? {
            Entry::Directory => Err(io::ErrorKind::IsADirectory.into()),
            Entry::Existing(original) => Ok(Box::new(File::open(original)?)),
            Entry::Created(file) => Ok(Box::new(Cursor::new(file.0.lock().clone()))),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.entry(dir)?;
        Ok(self.entries.lock().keys().filter(|path| path.parent() == Some(dir)).cloned().collect())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut entries = self.entries.lock();
        for ancestor in dir.ancestors() {
            entries.entry(ancestor.into()).or_insert(Entry::Directory);
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        for (path, entry) in self.take(from)? {
            let below = path.strip_prefix(from).expect("only these paths were taken");
            self.entries.lock().insert(to.components().chain(below.components()).collect(), entry);
        }
        Ok(())
    }

    fn link_or_copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let entry = self.entry(from)?;
        self.entries.lock().insert(to.into(), entry);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.take(path).map(drop)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.take(dir).map(drop)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_file(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, _: &Path) -> Option<(u64, u64)> {
        None
    }
}

impl WritableFile for MemoryFile {
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_never_reach_the_directory() {
        let dir = tempfile::tempdir().expect("no I/O error");
        let path = |name| dir.path().join(name);
        fs::create_dir(path("store")).expect("no I/O error");
        fs::write(path("store/a"), "old").expect("no I/O error");
        fs::write(path("b"), "old").expect("no I/O error");

        let disk = OverlayDisk::new(dir.path(), "store").expect("no I/O error");
        disk.rename(&path("store"), &path("moved")).expect("no I/O error");
        disk.replace(&path("b"), "tmp", b"new").expect("no I/O error");

        assert_eq!(disk.list(dir.path()).expect("no I/O error"), [path("b"), path("moved")]);
        assert_eq!(disk.read(&path("moved/a")).expect("read").expect("there"), b"old");
        assert_eq!(disk.read(&path("b")).expect("read").expect("there"), b"new");
        assert_eq!(disk.read(&path("store/a")).expect("no I/O error"), None);

        assert_eq!(fs::read(path("store/a")).expect("no I/O error"), b"old");
        assert_eq!(fs::read(path("b")).expect("no I/O error"), b"old");
    }
}
