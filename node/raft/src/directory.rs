//! The directory of the metadata log.

use dcache_base::disk::{Disk, FileWriter, LocalDisk};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A flat set of named files on a [`Disk`]. Only one process may use it at a time.
#[derive(Clone, Debug)]
pub struct LogDirectory {
    disk: Arc<dyn Disk>,
    dir: Arc<Path>,
}

impl LogDirectory {
    /// Opens `dir` in the machine's file system, creating it if necessary.
    pub fn open(dir: &Path) -> io::Result<LogDirectory> {
        LogDirectory::open_on(Arc::new(LocalDisk), dir)
    }

    /// Opens `dir` on `disk`, creating it if necessary.
    pub fn open_on(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<LogDirectory> {
        disk.create_dir_all(dir)?;
        Ok(LogDirectory { disk, dir: dir.into() })
    }

    /// Returns the path of a file.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the names of all files.
    pub(crate) fn names(&self) -> io::Result<Vec<String>> {
        let paths = self.disk.list(&self.dir)?;
        let names = paths.iter().filter_map(|path| path.file_name());

        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }

    /// Reads a whole file as it is on the disk. Returns `None` if it does not exist.
    pub(crate) fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.disk.forget_cached(&self.path(name));
        self.disk.read(&self.path(name))
    }

    /// Cuts a file to `length` bytes, and opens it for appending.
    pub(crate) fn reopen(&self, name: &str, length: usize) -> io::Result<FileWriter> {
        self.disk.reopen(&self.path(name), length as u64)
    }

    /// Creates or replaces a file atomically and durably.
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.disk.replace(&self.path(name), "new", bytes)
    }

    /// Overwrites the start of a file. See [`Disk::overwrite`].
    pub(crate) fn overwrite(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.disk.overwrite(&self.path(name), bytes)
    }

    /// Deletes a file.
    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove_file(&self.path(name))
    }

    /// Runs `work` on a blocking thread, or inline if the disk is simulated.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self.disk.is_simulated() {
            true => work(),
            false => tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?,
        }
    }
}
