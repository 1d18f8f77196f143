//! The directory `kept/`, which preserves files with keys that were not loaded. A node never loads them.
//!
//! The files follow the node's protections: `FLUSHALL` deletes them, and a data key encrypts them.

use super::{KEPT_DIR, StoreDir};
use crate::persist::disk::unless_missing;
use crate::persist::file::{FileHead, PartitionWriter, inspect, read_from};
use crate::persist::flushed::FlushedDatabases;
use crate::persist::seal::SecretKey;
use crate::persist::write_log::segment::{SegmentId, SegmentReader, SegmentWriter};
use dcache_core::replication::write_log::Batch;
use dcache_protocol::PartitionId;
use std::io;
use std::path::{Path, PathBuf};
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
        let Some(key) = &self.key else { return };
        if self.kept.is_checked.swap(true, Relaxed) {
            return;
        }

        let mut paths = vec![self.kept_dir()];
        while let Some(path) = paths.pop() {
            // Only directories have no extension.
            let result = match path.extension() {
                None => unless_missing(self.disk.list(&path)).map(|entries| paths.extend(entries.unwrap_or_default())),
                Some(_) => self.encrypt_file(&path, key),
            };

            if let Err(error) = result {
                tracing::warn!("cannot encrypt {}: {error}; delete it if you no longer need it", path.display());
            }
        }
    }

    fn encrypt_file(&self, path: &Path, key: &SecretKey) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let fresh = path.with_extension("tmp");

        let written = match SegmentId::parse(&name) {
            Some(id) => self.encrypt_segment(path, id, &fresh, key),
            None if name.ends_with(".part") || name.ends_with(".next") => self.encrypt_partition(path, &fresh, key),
            // An unfinished file has keys, but is never loaded.
            None if name.ends_with(".tmp") => return unless_missing(self.disk.remove_file(path)).map(drop),
            None => return Ok(()),
        };

        match written {
            Ok(true) => self.disk.rename(&fresh, path),
            Ok(false) => Ok(()),
            Err(error) => unless_missing(self.disk.remove_file(&fresh)).and(Err(error)),
        }
    }

    /// Writes an encrypted copy of a partition file. Returns `false` if it is encrypted already.
    fn encrypt_partition(&self, from: &Path, to: &Path, key: &SecretKey) -> io::Result<bool> {
        let summary = inspect(&*self.disk, from)?;
        if summary.head.salt.is_some() {
            return Ok(false);
        }

        let head = FileHead { salt: Some(SecretKey::salt()), ..summary.head };
        let mut writer = PartitionWriter::new(self.disk.create(to)?, &head, Some(key))?;

        let mut copied = Ok(());
        read_from(&*self.disk, from, None, |_, frame| {
            if copied.is_ok() {
                copied = writer.add(frame);
            }
        })?;
        copied?;

        writer.finish(summary.position)?;
        Ok(true)
    }

    /// Like [`StoreDir::encrypt_partition`], for a segment of the write log.
    fn encrypt_segment(&self, from: &Path, id: SegmentId, to: &Path, key: &SecretKey) -> io::Result<bool> {
        let mut reader = SegmentReader::open(&*self.disk, from, id, Some(key))?;
        if reader.is_encrypted() {
            return Ok(false);
        }

        let mut writer = SegmentWriter::new(self.disk.create(to)?, id, Some(key))?;
        let mut start = id.start;
        while let Some(bytes) = reader.read_batch(start)? {
            writer.append(&Batch { start, bytes: bytes.to_vec(), has_gap: false }, start)?;
            start += bytes.len() as u64;
        }

        // A torn end was never acknowledged, but the copy would also lose the records behind a damaged frame.
        if reader.proves_sync_beyond(start)? {
            return Err(io::Error::other("it is damaged"));
        }

        writer.file().sync()?;
        Ok(true)
    }

    fn kept_dir(&self) -> PathBuf {
        self.dir.with_file_name(KEPT_DIR)
    }
}
