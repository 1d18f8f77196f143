//! Snapshots in this machine's file system.

use crate::{Destination, Source, Upload};
use dcache_base::disk::{Disk, LocalDisk, WritableFile, unless_missing};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const READ_BYTES: u64 = dcache_protocol::snapshot::RANGE_BYTES_MAX;

/// Number of bytes written between syncs, which keeps the final sync short and the page cache small.
const SYNC_INTERVAL_BYTES: usize = 8 << 20;

/// The file system. New files and directories are private.
#[derive(Clone, Copy, Debug)]
pub struct Directory;

struct Draft {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
    unsynced: usize,
}

impl Directory {
    /// Gives the file `from` the second name `path` below `root`.
    pub fn link(self, root: &Path, from: &Path, path: &Path) -> io::Result<()> {
        let dir = create_parent(root, path)?;

        self.remove_file(path)?;
        fs::hard_link(from, path)?;
        LocalDisk.sync_dir(dir)
    }
}

impl Source for Directory {
    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(File::open(path)?.metadata()?.len())
    }

    fn read_at(&self, path: &Path, offset: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;

        let mut bytes = Vec::with_capacity(READ_BYTES as usize);
        file.take(READ_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

impl Destination for Directory {
    fn subdirectories(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let paths: io::Result<Vec<PathBuf>> = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect();
        Ok(paths?.into_iter().filter(|path| path.is_dir()).collect())
    }

    fn probe(&self, dir: &Path, name: &str) -> io::Result<()> {
        require_dir(dir)?;

        // A killed process may have left its probe behind.
        let probe = dir.join(format!(".dcache-{name}"));
        let _ = fs::remove_dir(&probe);

        let tried = DirBuilder::new().mode(0o700).create(&probe).and_then(|()| fs::remove_dir(&probe));
        tried.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write to directory {}: {error}", dir.display()))
        })
    }

    fn create(&self, root: &Path, path: &Path, _bytes: u64) -> io::Result<Box<dyn Upload>> {
        create_parent(root, path)?;

        // Nodes that share a directory write the manifest at the same time.
        let unique = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), path);
        let temporary = path.with_added_extension(format!("{unique:016x}.tmp"));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;

        Ok(Box::new(Draft { file, temporary, path: path.into(), unsynced: 0 }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        unless_missing(fs::remove_file(path)).map(drop)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        unless_missing(fs::remove_dir_all(dir)).map(drop)
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;

        self.unsynced += written;
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
            self.file.drop_cached_pages();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Draft {
    fn finish(self: Box<Self>) -> io::Result<()> {
        self.file.sync_all()?;
        LocalDisk.rename_durably(&self.temporary, &self.path)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A complete file no longer has this name.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Fails if `dir` is missing. It is never created, because it may belong to a disk that is not mounted.
fn require_dir(dir: &Path) -> io::Result<()> {
    match dir.is_dir() {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::NotFound, format!("directory {} does not exist", dir.display()))),
    }
}

/// Durably creates the directories between `root` and the file `path`, and returns the last one.
fn create_parent<'a>(root: &Path, path: &'a Path) -> io::Result<&'a Path> {
    require_dir(root)?;
    let parent = path.parent().expect("the file is below the root");
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;

    for dir in parent.ancestors().skip(1).take_while(|dir| dir.starts_with(root)) {
        LocalDisk.sync_dir(dir)?;
    }
    Ok(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_file_remains() {
        let root = tempfile::tempdir().expect("a directory");
        let path = root.path().join("a/b/file");
        let write = || {
            let mut upload = Directory.create(root.path(), &path, 3).expect("created");
            upload.write_all(b"abc").expect("written");
            upload
        };

        drop(write());
        assert_eq!(fs::read_dir(root.path().join("a/b")).expect("listed").count(), 0);

        write().finish().expect("finished");
        assert_eq!(Directory.read_at(&path, 1).expect("read"), b"bc");
    }

    #[test]
    fn missing_root_is_not_created() {
        let parent = tempfile::tempdir().expect("a directory");
        let root = parent.path().join("unmounted");

        assert!(Directory.create(&root, &root.join("a/file"), 0).is_err());
        assert!(!root.exists());
    }
}
