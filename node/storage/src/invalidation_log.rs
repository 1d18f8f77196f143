//! The invalidation log, `marks.log` in the data directory.
//!
//! The log prevents a key that was invalidated after its partition file was written from reappearing when that file is
//! loaded.
//!
//! ```text
//! "dcache-marks 1\n", then records: u32 length │ u32 crc32 │ payload (`invalidation/persisted.rs` in
//! `dcache-replication`)
//! ```
//!
//! Each record is written before the invalidation is acknowledged and is synced shortly afterwards, so killing the
//! process loses nothing. When the file has grown, it is rewritten from the current invalidation records. A log with
//! missing records is useless and is removed. So is one whose sync has failed: the system may have dropped the unwritten
//! pages, and would report a later sync as successful.

use super::seal::SecretKey;
use dcache_base::disk::{Disk, FileWriter, unless_missing};
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const FIRST: &[u8] = b"dcache-marks 1\n";

/// The log is rewritten once it exceeds twice its initial size plus this many bytes.
const BYTES_MAX: u64 = 4 << 20;

/// Size above which the file is treated as corrupt. No valid log is this large.
const READ_BYTES_MAX: u64 = 1 << 30;

/// The log of one data directory.
#[derive(Debug)]
pub struct InvalidationLog {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The data key that encrypts records, which may contain key prefixes.
    key: Option<SecretKey>,
    open: Mutex<Option<InvalidationFile>>,
    /// The records that were added since a rewrite began, or `None` if none is in progress. LOCK: taken after `open`.
    tail: Mutex<Option<Vec<Vec<u8>>>>,
    /// The reason why the disk lacks a record, until the log is rewritten or ended. LOCK: taken after `open`.
    failure: Mutex<Option<String>>,
    /// LOCK: held during a rewrite, which both the disk thread and a save can start; taken before the others.
    rewriting: Mutex<()>,
    /// LOCK: held during a sync, so that a second caller waits for its outcome; taken before `open`.
    syncing: Mutex<()>,
    is_unsynced: AtomicBool,
}

#[derive(Debug)]
struct InvalidationFile {
    file: FileWriter,
    bytes: u64,
    /// Size above which the log is rewritten.
    bytes_max: u64,
}

impl InvalidationLog {
    /// Creates a handle without touching the file.
    pub fn new(disk: Arc<dyn Disk>, data_dir: &Path, key: Option<SecretKey>) -> InvalidationLog {
        InvalidationLog {
            disk,
            path: data_dir.join("marks.log"),
            key,
            open: Mutex::default(),
            tail: Mutex::default(),
            failure: Mutex::default(),
            rewriting: Mutex::default(),
            syncing: Mutex::default(),
            is_unsynced: AtomicBool::new(false),
        }
    }

    /// Returns all records, or `None` if the file is missing, empty or corrupt. Fails if it cannot be read.
    ///
    /// A torn end is ignored, because it was never synced. It is a bad record that only zeros follow.
    pub fn read(&self) -> io::Result<Option<Vec<Vec<u8>>>> {
        let Some(file) = unless_missing(self.disk.open(&self.path))? else { return Ok(None) };
        let mut bytes = Vec::new();
        let length = file.take(READ_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        Ok(self.parse(&bytes).filter(|_| length as u64 <= READ_BYTES_MAX))
    }

    fn parse(&self, bytes: &[u8]) -> Option<Vec<Vec<u8>>> {
        let mut rest = bytes.strip_prefix(FIRST)?;
        let mut records = Vec::new();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let Some((sum, after)) = after.split_first_chunk::<4>() else { break };
            let Some((record, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize) else { break };
            if record.is_empty() || crc32fast::hash(record).to_le_bytes() != *sum {
                let is_torn = after.iter().all(|byte| *byte == 0);
                return (is_torn && !records.is_empty()).then_some(records);
            }

            // At the first start with a key, the records are still unencrypted. Decoding rejects any other bytes.
            let decrypted = self.key.as_ref().and_then(|key| key.open(record));
            records.push(decrypted.unwrap_or_else(|| record.to_vec()));
            rest = after;
        }
        (!records.is_empty()).then_some(records)
    }

    /// Returns whether records are being appended.
    pub fn is_open(&self) -> bool {
        self.open.lock().is_some()
    }

    /// Fails if the disk lacks a record that was added.
    pub fn check(&self) -> Result<(), String> {
        self.failure.lock().as_ref().map_or(Ok(()), |why| Err(format!("{}: {why}", self.path.display())))
    }

    /// Returns whether the log has grown enough to be rewritten.
    pub fn is_due(&self) -> bool {
        self.open.lock().as_ref().is_some_and(|open| open.bytes > open.bytes_max)
    }

    /// Replaces the log with one record of all current invalidations. `all` encodes that record.
    ///
    /// Records can be appended while the new file is written and synced.
    pub fn begin(&self, all: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        let _rewriting = self.rewriting.lock();
        *self.tail.lock() = Some(Vec::new());
        let result = self.rewrite(&all());
        *self.tail.lock() = None;
        if let Err(error) = &result
            && !self.is_open()
        {
            *self.failure.lock() = Some(error.to_string());
        }
        result
    }

    fn rewrite(&self, all: &[u8]) -> io::Result<()> {
        let fresh = self.path.with_extension("tmp");
        let mut file = self.disk.create(&fresh)?;
        file.write_all(FIRST)?;
        let mut bytes = self.write(&mut file, all)?;
        file.sync()?;

        let mut open = self.open.lock();
        // The log was ended during the rewrite, so the new file may lack records.
        let Some(tail) = self.tail.lock().take() else { return self.disk.remove_file(&fresh) };
        for record in &tail {
            bytes += self.write(&mut file, record)?;
        }

        // These records may have been synced in the old file, and acknowledged.
        if !tail.is_empty() {
            file.sync()?;
        }

        self.disk.rename(&fresh, &self.path)?;
        if let Err(error) = self.sync_dir() {
            // A power loss could bring back the old file, so syncing the new one would prove nothing.
            let _ = self.remove(&mut open, Some(error.to_string()));
            return Err(error);
        }

        *open = Some(InvalidationFile { file, bytes, bytes_max: bytes * 2 + BYTES_MAX });
        *self.failure.lock() = None;
        Ok(())
    }

    /// Keeps a power loss from bringing back a log that was replaced or removed, which lacks the later records.
    fn sync_dir(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir))
    }

    /// Appends a record. If that fails, abandons the log.
    pub fn add(&self, record: &[u8]) {
        let mut open = self.open.lock();
        if let Some(tail) = &mut *self.tail.lock() {
            tail.push(record.to_vec());
        }

        let Some(InvalidationFile { file, bytes, .. }) = &mut *open else { return };
        match self.write(file, record) {
            Ok(length) => {
                *bytes += length;
                self.is_unsynced.store(true, Relaxed);
            }
            Err(error) => {
                drop(open);
                self.abandon(&error.to_string());
            }
        }
    }

    fn write(&self, file: &mut FileWriter, record: &[u8]) -> io::Result<u64> {
        let sealed = self.key.as_ref().map(|key| key.seal(record)).transpose()?;
        let record = sealed.as_deref().unwrap_or(record);
        let length = u32::try_from(record.len()).map_err(io::Error::other)?;

        let mut bytes = Vec::with_capacity(record.len() + 8);
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&crc32fast::hash(record).to_le_bytes());
        bytes.extend_from_slice(record);
        file.write_all(&bytes)?;
        Ok(bytes.len() as u64)
    }

    /// Makes the added records durable. If that fails, abandons the log, which [`InvalidationLog::check`] reports.
    pub fn sync(&self) {
        let _syncing = self.syncing.lock();
        if !self.is_unsynced.swap(false, Relaxed) {
            return;
        }

        let file = self.open.lock().as_ref().map(|open| open.file.clone());
        if let Some(Err(error)) = file.map(|file| file.sync()) {
            self.abandon(&error.to_string());
        }
    }

    /// Closes and removes a log that is no longer needed, and cancels a rewrite.
    pub fn end(&self) -> io::Result<()> {
        self.remove(&mut self.open.lock(), None)
    }

    /// Closes and removes a log that lacks a record. [`InvalidationLog::check`] fails until it is rewritten.
    pub fn abandon(&self, why: &str) {
        // The check also fails if the file cannot be removed.
        let _ = self.remove(&mut self.open.lock(), Some(why.into()));
    }

    fn remove(&self, open: &mut Option<InvalidationFile>, failure: Option<String>) -> io::Result<()> {
        *open = None;
        *self.tail.lock() = None;

        let removed = unless_missing(self.disk.remove_file(&self.path).and_then(|()| self.sync_dir()));
        *self.failure.lock() = failure.or(removed.as_ref().err().map(io::Error::to_string));
        removed.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_base::disk::LocalDisk;
    use dcache_fixture::disk::FlakyDisk;
    use std::fs;

    #[test]
    fn read_skips_truncated_record_and_rejects_corruption() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = InvalidationLog::new(Arc::new(LocalDisk), dir.path(), None);
        let read = || log.read().expect("readable");
        assert!(read().is_none() && !log.is_open());
        log.add(b"before it is open");
        log.begin(|| b"all".to_vec()).expect("written");
        log.add(b"first");
        log.add(b"second");
        log.sync();
        assert_eq!(read().expect("whole"), [&b"all"[..], b"first", b"second"]);
        let path = dir.path().join("marks.log");
        let whole = fs::read(&path).expect("there");
        fs::write(&path, &whole[..whole.len() - 1]).expect("written");
        assert_eq!(read().expect("whole"), [&b"all"[..], b"first"]);
        for zeros in [3, 14] {
            fs::write(&path, [&whole[..whole.len() - zeros], &[0; 100]].concat()).expect("written");
            assert_eq!(read().expect("whole"), [&b"all"[..], b"first"]);
        }
        let mut flipped = whole.clone();
        flipped[FIRST.len() + 9] ^= 1;
        fs::write(&path, &flipped).expect("written");
        assert!(read().is_none());
        log.end().expect("removed");
        assert!(!path.exists() && !log.is_open());
    }

    #[test]
    fn rewrite_keeps_synced_records_durable() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FlakyDisk::default());
        let log = InvalidationLog::new(disk.clone(), dir.path(), None);
        log.begin(|| b"old".to_vec()).expect("written");

        let all = || {
            log.add(b"meanwhile");
            log.sync();
            b"all".to_vec()
        };
        log.begin(all).expect("rewritten");

        disk.lose_power();
        assert_eq!(log.read().expect("readable").expect("whole"), [&b"all"[..], b"meanwhile"]);
    }

    #[test]
    fn failed_directory_sync_abandons_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FlakyDisk::default());
        let log = InvalidationLog::new(disk.clone(), dir.path(), None);

        disk.fails_directory_syncs.store(true, Relaxed);
        assert!(log.begin(|| b"all".to_vec()).is_err());
        assert!(log.check().is_err() && !log.is_open());
    }

    #[test]
    fn ending_the_log_cancels_a_rewrite() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = InvalidationLog::new(Arc::new(LocalDisk), dir.path(), None);
        let all = || {
            log.end().expect("removed");
            b"all".to_vec()
        };
        log.begin(all).expect("cancelled");
        assert!(!log.is_open() && log.read().expect("readable").is_none());
    }
}
