//! Invalidations beside the keys on disk, in `marks.log` of the data directory: a key that comes back from a file must not be one that was
//! invalidated since.
//!
//! ```text
//!  "dcache-marks 1\n", then records: u32 length │ u32 crc32 │ as `core` makes them (`invalidation/persisted.rs`)
//! ```
//!
//! Each record is written before the invalidation is answered, and reaches the disk itself a moment later: a process that is killed loses
//! none. The file begins anew, with all marks there are, when it has grown. One that lacks something is of no use, and removed.

use super::seal::SecretKey;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const FIRST: &[u8] = b"dcache-marks 1\n";

/// From then on it begins anew; one with all marks may be larger.
const BYTES_MAX: u64 = 4 << 20;

/// Larger than any that is written: no memory is taken for a damaged one.
const READ_BYTES_MAX: u64 = 1 << 30;

#[derive(Debug)]
pub struct InvalidationLog {
    path: PathBuf,
    /// What records are sealed with: they may have beginnings of keys.
    key: Option<SecretKey>,
    open: Mutex<Option<InvalidationFile>>,
    is_unsynced: AtomicBool,
}

#[derive(Debug)]
struct InvalidationFile {
    file: File,
    bytes: u64,
    /// At which it begins anew.
    bytes_max: u64,
}

impl InvalidationLog {
    pub fn new(data_dir: &Path, key: Option<SecretKey>) -> InvalidationLog {
        let (open, is_unsynced) = Default::default();
        InvalidationLog { path: data_dir.join("marks.log"), key, open, is_unsynced }
    }

    /// The records there are; none: there is no file, or it is damaged. A crash may have cut the last one, which nobody was answered for.
    pub fn read(&self) -> Option<Vec<Vec<u8>>> {
        let length = fs::metadata(&self.path).ok()?.len();
        let bytes = fs::read(&self.path).ok().filter(|_| length <= READ_BYTES_MAX)?;
        let mut rest = bytes.strip_prefix(FIRST)?;
        let mut records = Vec::new();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let Some((sum, after)) = after.split_first_chunk::<4>() else { break };
            let Some((record, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize) else { break };
            if crc32fast::hash(record).to_le_bytes() != *sum {
                return None;
            }
            records.push(self.key.as_ref().map_or_else(|| Some(record.to_vec()), |key| key.open(record))?);
            rest = after;
        }
        (!records.is_empty()).then_some(records)
    }

    pub fn is_open(&self) -> bool {
        self.open.lock().is_some()
    }

    pub fn is_due(&self) -> bool {
        self.open.lock().as_ref().is_some_and(|open| open.bytes > open.bytes_max)
    }

    /// Begins the file anew; `all` tells all marks that there are, and is asked while no other is added.
    pub fn begin(&self, all: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        let mut open = self.open.lock();
        let fresh = self.path.with_extension("tmp");
        let mut file = File::create(&fresh)?;
        file.write_all(FIRST)?;
        let bytes = self.write(&mut file, &all())?;
        file.sync_all()?;
        fs::rename(&fresh, &self.path)?;
        *open = Some(InvalidationFile { file, bytes, bytes_max: bytes * 2 + BYTES_MAX });
        Ok(())
    }

    pub fn add(&self, record: &[u8]) {
        let mut open = self.open.lock();
        let Some(InvalidationFile { file, bytes, .. }) = &mut *open else { return };
        match self.write(file, record) {
            Ok(length) => {
                *bytes += length;
                self.is_unsynced.store(true, Relaxed);
            }
            Err(error) => {
                tracing::error!(
                    "cannot write {}: {error}; tagged keys will not come back from disk",
                    self.path.display()
                );
                *open = None;
                self.remove();
            }
        }
    }

    fn write(&self, file: &mut File, record: &[u8]) -> io::Result<u64> {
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

    pub fn sync(&self) {
        if self.is_unsynced.swap(false, Relaxed) {
            let file = self.open.lock().as_ref().and_then(|open| open.file.try_clone().ok());
            // What a power cut takes is known to other nodes.
            let _ = file.map(|file| file.sync_data());
        }
    }

    /// No keys go to disk any more.
    pub fn end(&self) {
        *self.open.lock() = None;
        self.remove();
    }

    fn remove(&self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::error!("cannot remove {}: {error}", self.path.display());
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_read_back_without_one_that_was_cut_and_not_at_all_when_damaged() {
        let dir = tempfile::tempdir().expect("a folder");
        let log = InvalidationLog::new(dir.path(), None);
        assert!(log.read().is_none() && !log.is_open());
        log.add(b"before it is open");
        log.begin(|| b"all".to_vec()).expect("written");
        log.add(b"first");
        log.add(b"second");
        log.sync();
        assert_eq!(log.read().expect("whole"), [&b"all"[..], b"first", b"second"]);
        let path = dir.path().join("marks.log");
        let whole = fs::read(&path).expect("there");
        fs::write(&path, &whole[..whole.len() - 1]).expect("written");
        assert_eq!(log.read().expect("whole"), [&b"all"[..], b"first"]);
        let mut flipped = whole.clone();
        flipped[FIRST.len() + 9] ^= 1;
        fs::write(&path, &flipped).expect("written");
        assert!(log.read().is_none());
        log.end();
        assert!(!path.exists() && !log.is_open());
    }
}
