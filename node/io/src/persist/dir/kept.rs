//! The directory `kept/`, which preserves files with keys that were not loaded. A node never loads them.
//!
//! The files follow the node's protections: `FLUSHALL` deletes them, and a data key encrypts them.

use super::{KEPT_DIR, StoreDir};
use crate::persist::flushed::FlushedDatabases;
use dcache_base::disk::unless_missing;
use dcache_protocol::PartitionId;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The pending work in [`KEPT_DIR`].
#[derive(Debug, Default)]
pub(super) struct KeptState {
    /// Whether the files have been checked for encryption since the last one was added.
    is_checked: AtomicBool,
    /// Whether a flush has yet to delete the files.
    is_flushed: AtomicBool,
}

impl StoreDir {
    /// Preserves the partition's file in [`KEPT_DIR`]. To bound the space, only the first and the latest such file of
    /// each partition remain.
    pub fn keep_copy(&self, partition: PartitionId) -> io::Result<()> {
        let name = FlushedDatabases::default().file_name(partition);
        let kept = self.kept_dir();
        let has_first = unless_missing(self.disk.open(&kept.join("first").join(&name)))?.is_some();
        let dir = kept.join(if has_first { "latest" } else { "first" });

        self.disk.create_dir_all(&dir)?;
        unless_missing(self.disk.remove_file(&dir.join(&name)))?;
        self.with_file(partition, |path| self.disk.link_or_copy(path, &dir.join(&name)))?;
        self.note_kept();

        self.disk.sync_dir(&dir)?;
        self.disk.sync_dir(&kept)
    }

    /// Preserves all files in [`KEPT_DIR`], because a file is of use only together with the log.
    pub fn keep_all(&self) -> io::Result<()> {
        let kept = self.kept_dir();
        let has_first = unless_missing(self.disk.list(&kept.join("first")))?.is_some();
        let dir = kept.join(if has_first { "latest" } else { "first" });

        unless_missing(self.disk.remove_dir_all(&dir))?;
        self.disk.create_dir_all(&dir)?;
        for path in self.list()? {
            self.disk.link_or_copy(&path, &dir.join(path.file_name().unwrap_or_default()))?;
        }
        self.note_kept();

        self.disk.sync_dir(&dir)?;
        self.disk.sync_dir(&kept)
    }

    /// Records that files were added to [`KEPT_DIR`].
    pub fn note_kept(&self) {
        self.kept.is_checked.store(false, Relaxed);
    }

    /// Has [`StoreDir::remove_flushed_kept`] delete the preserved files. Does no I/O.
    pub fn flush_kept(&self) {
        self.kept.is_flushed.store(true, Relaxed);
    }

    /// Deletes [`KEPT_DIR`] if it has been flushed. After a failure, the next call tries again.
    pub fn remove_flushed_kept(&self) -> io::Result<()> {
        if !self.kept.is_flushed.swap(false, Relaxed) {
            return Ok(());
        }

        let kept = self.kept_dir();
        let removed = match unless_missing(self.disk.list(&kept)) {
            Ok(None) => Ok(()),
            _ => self.disk.remove_dir_all(&kept).and_then(|()| self.sync()),
        };
        removed.inspect_err(|_| self.flush_kept())
    }

    /// Encrypts the preserved files that were written without the data key, if there is one.
    pub fn encrypt_kept(&self) {
        if !self.kept.is_checked.swap(true, Relaxed) {
            self.encrypt_below(self.kept_dir());
        }
    }

    fn kept_dir(&self) -> PathBuf {
        self.dir.with_file_name(KEPT_DIR)
    }
}
