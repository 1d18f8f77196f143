//! A write-ahead log of opaque records. Each record is synced before the next one is written.
//!
//! ```text
//! file     header, records
//! header   "dcache-log 1\n"
//! record   u32 length | u32 crc32 of the length | u32 crc32 of the body | body          little-endian
//! ```
//!
//! A crash can only leave the last record incomplete, either truncated or with missing sectors. That record was never
//! acknowledged and is dropped. Corruption anywhere else means that acknowledged data is lost, so the file is rejected:
//! a voter must not vote with a gap in its log. The length has its own checksum, because a corrupt length would
//! otherwise make the rest of the file look like one incomplete record.
//!
//! After a failed write, the file rejects all further writes. Its state on disk is unknown, and a second sync may
//! report success for data that the first one lost (Rebello et al., "Can Applications Recover from fsync Failures?",
//! USENIX ATC 2020).

use super::directory::LogDirectory;
use dcache_base::disk::FileWriter;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const HEADER: &[u8] = b"dcache-log 1\n";

const HEAD_BYTES: usize = 12;

/// Maximum size of a record's body. The first entry of a 1000-node cluster is about 400 KB.
const BODY_BYTES_MAX: usize = 64 << 20;

/// An error from accessing a file of the metadata log.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// An I/O operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error(
        "{} is damaged at byte {at} ({why}); a node must not vote with an incomplete log: move its whole \
             data directory away and let it join as a new node",
        path.display()
    )]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// The byte offset of the corrupt record.
        at: usize,
        /// A description of the corruption.
        why: String,
    },
}

impl StoreError {
    /// Returns a function that wraps an I/O error with `path`.
    pub fn io(path: &Path) -> impl Fn(io::Error) -> StoreError + '_ {
        |source| StoreError::Io { path: path.to_path_buf(), source }
    }
}

/// A write-ahead log that is open for appending.
#[derive(Debug)]
pub struct Wal {
    dir: LogDirectory,
    name: &'static str,
    /// The open file, or `None` after a failed write.
    file: Option<FileWriter>,
}

impl Wal {
    /// Opens or creates the file, and calls `read` with each record's body in order.
    pub fn open(
        dir: LogDirectory,
        name: &'static str,
        mut read: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<Wal, StoreError> {
        let path = dir.path(name);
        let bytes = match dir.read(name).map_err(StoreError::io(&path))? {
            Some(bytes) => bytes,
            None => {
                dir.replace(name, HEADER).map_err(StoreError::io(&path))?;
                HEADER.to_vec()
            }
        };

        let damaged = |at: usize, why: String| StoreError::Damaged { path: path.clone(), at, why };
        let Some(mut rest) = bytes.strip_prefix(HEADER) else {
            return Err(damaged(0, "missing or unsupported log header".into()));
        };

        let mut at = HEADER.len();
        loop {
            let (body, after) = match next_record(rest) {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(_) if is_torn(&bytes, at) => break,
                Err(why) => return Err(damaged(at, why)),
            };
            read(body).map_err(|why| damaged(at, why))?;
            at += rest.len() - after.len();
            rest = after;
        }

        let file = dir.reopen(name, at).map_err(StoreError::io(&path))?;
        if !rest.is_empty() {
            tracing::warn!(path = %path.display(), bytes = rest.len(), "dropped an incomplete record at the end of the log");
            file.sync().map_err(StoreError::io(&path))?;
        }
        Ok(Wal { dir, name, file: Some(file) })
    }

    /// Appends one record. It is durable when this returns.
    pub fn append(&mut self, body: &[u8]) -> io::Result<()> {
        let mut file = self.take_file()?;

        let mut record = Vec::with_capacity(HEAD_BYTES + body.len());
        push(body, &mut record)?;
        file.write_all(&record)?;
        file.sync()?;

        self.file = Some(file);
        Ok(())
    }

    /// Atomically replaces the file with one that contains only `bodies`.
    pub fn replace<'a>(&mut self, bodies: impl IntoIterator<Item = &'a [u8]>) -> io::Result<()> {
        self.take_file()?;

        let mut content = HEADER.to_vec();
        for body in bodies {
            push(body, &mut content)?;
        }
        self.dir.replace(self.name, &content)?;

        self.file = Some(self.dir.reopen(self.name, content.len())?);
        Ok(())
    }

    /// Takes the file for a write, which puts it back only if it succeeds.
    fn take_file(&mut self) -> io::Result<FileWriter> {
        self.file.take().ok_or_else(|| io::Error::other("an earlier write to this file failed"))
    }
}

fn push(body: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    if body.is_empty() || body.len() > BODY_BYTES_MAX {
        let why = format!("record size {} is out of range: expected 1 to {BODY_BYTES_MAX} bytes", body.len());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let length = (body.len() as u32).to_le_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&crc32(&length).to_le_bytes());
    out.extend_from_slice(&crc32(body).to_le_bytes());
    out.extend_from_slice(body);
    Ok(())
}

/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// Returns `true` if the invalid record at `at` is a torn final write.
///
/// Sectors can reach the disk in any order, and an unwritten sector reads as zeros. If a valid record follows, this one
/// was acknowledged, so it is corrupt and not torn.
fn is_torn(file: &[u8], at: usize) -> bool {
    let head = &file[at..file.len().min(at + HEAD_BYTES)];
    let starts = (at..at + head.len()).filter(|start| *start == at || start % SECTOR_BYTES == 0);
    let is_missing = |start: usize| {
        let end = file.len().min((start / SECTOR_BYTES + 1) * SECTOR_BYTES);
        file[start..end].iter().all(|byte| *byte == 0)
    };
    let follows = |start: usize| matches!(next_record(&file[start..]), Ok(Some(_)));
    starts.into_iter().any(is_missing) && !(at + 1..file.len()).any(follows)
}

/// A record's body and the bytes after the record.
type BodyAndRest<'a> = (&'a [u8], &'a [u8]);

/// Parses the first record in `bytes`. Returns `None` at the end of the file or for an incomplete last record.
fn next_record(bytes: &[u8]) -> Result<Option<BodyAndRest<'_>>, String> {
    let Some((head, rest)) = bytes.split_at_checked(HEAD_BYTES) else { return Ok(None) };
    // Some file systems extend a file before writing its data, which leaves zeros after a crash.
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }

    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let length = word(0) as usize;
    if crc32(&head[..4]) != word(4) || !(1..=BODY_BYTES_MAX).contains(&length) {
        return Err("invalid record length".into());
    }

    let Some((body, after)) = rest.split_at_checked(length) else { return Ok(None) };
    if crc32(body) != word(8) {
        return if after.is_empty() { Ok(None) } else { Err("checksum mismatch".into()) };
    }
    Ok(Some((body, after)))
}

/// Computes the CRC-32 (IEEE 802.3) of `bytes`, as used by gzip.
pub fn crc32(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const BODIES: [&[u8]; 3] = [b"first", b"the second", b"3"];

    fn path(dir: &tempfile::TempDir) -> PathBuf {
        dir.path().join("log")
    }

    fn dir() -> tempfile::TempDir {
        tempfile::tempdir().expect("temporary directory")
    }

    fn open(path: &Path, read: impl FnMut(&[u8]) -> Result<(), String>) -> Result<Wal, StoreError> {
        let dir = LogDirectory::open(path.parent().expect("path has a parent")).expect("opens");
        Wal::open(dir, "log", read)
    }

    /// Writes a log that contains [`BODIES`]. Returns its content and the end offset of each record.
    fn written(path: &Path) -> (Vec<u8>, Vec<usize>) {
        let mut wal = open(path, |_| Ok(())).expect("opens");
        let ends = BODIES.iter().map(|body| {
            wal.append(body).expect("writes");
            fs::metadata(path).expect("exists").len() as usize
        });
        let ends = ends.collect();
        (fs::read(path).expect("reads"), ends)
    }

    fn bodies(path: &Path) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut bodies = Vec::new();
        open(path, |body| {
            bodies.push(body.to_vec());
            Ok(())
        })?;
        Ok(bodies)
    }

    #[test]
    fn truncated_last_record_is_dropped_and_appends_resume() {
        let dir = dir();
        let path = path(&dir);
        let (bytes, ends) = written(&path);
        for cut in HEADER.len()..=bytes.len() {
            fs::write(&path, &bytes[..cut]).expect("writes");
            let whole = ends.iter().filter(|end| **end <= cut).count();
            assert_eq!(bodies(&path).expect("opens"), BODIES[..whole], "cut at {cut}");
            open(&path, |_| Ok(())).expect("opens").append(b"next").expect("writes");
            let read = bodies(&path).expect("opens");
            assert_eq!((read.len(), read.last().map(Vec::as_slice)), (whole + 1, Some(&b"next"[..])));
        }
    }

    #[test]
    fn bit_flip_before_last_record_is_rejected() {
        let dir = dir();
        let path = path(&dir);
        let (bytes, ends) = written(&path);
        for bit in 0..ends[1] * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &damaged).expect("writes");
            let error = bodies(&path).expect_err("file is corrupt").to_string();
            assert!(error.contains("is damaged at byte") && error.contains("join as a new node"), "{error}");
            assert_eq!(fs::read(&path).expect("reads"), damaged);
        }
    }

    #[test]
    fn corrupt_or_zeroed_last_record_is_dropped() {
        let dir = dir();
        let path = path(&dir);
        let (mut bytes, ends) = written(&path);
        fs::write(&path, [&bytes[..ends[1]], &[0; 40][..]].concat()).expect("writes");
        assert_eq!(bodies(&path).expect("opens"), BODIES[..2]);
        *bytes.last_mut().expect("file is not empty") ^= 1;
        fs::write(&path, &bytes).expect("writes");
        assert_eq!(bodies(&path).expect("opens"), BODIES[..2]);
    }

    #[test]
    fn missing_sector_is_tolerated_only_in_last_record() {
        let dir = dir();
        let path = path(&dir);
        let mut wal = open(&path, |_| Ok(())).expect("opens");
        // The third record's header is in the second sector, and its body extends into the fourth.
        let bodies_written = [vec![1; 400], vec![2; 200], vec![3; 1000]];
        bodies_written.iter().for_each(|body| wal.append(body).expect("writes"));
        let whole = fs::read(&path).expect("reads");
        let third = whole.len() - 1000 - HEAD_BYTES;
        for sector in third / SECTOR_BYTES..=(whole.len() - 1) / SECTOR_BYTES {
            let mut torn = whole.clone();
            let end = torn.len().min((sector + 1) * SECTOR_BYTES);
            torn[third.max(sector * SECTOR_BYTES)..end].fill(0);
            fs::write(&path, &torn).expect("writes");
            assert_eq!(bodies(&path).expect("opens"), bodies_written[..2], "without sector {sector}");
        }
        let mut damaged = whole.clone();
        damaged[HEADER.len()..SECTOR_BYTES].fill(0);
        fs::write(&path, &damaged).expect("writes");
        bodies(&path).expect_err("later records prove that this one was acknowledged");
    }

    #[test]
    fn replace_discards_old_records_and_allows_appends() {
        let dir = dir();
        let path = path(&dir);
        written(&path);
        let mut wal = open(&path, |_| Ok(())).expect("opens");
        wal.replace([&b"kept"[..], b"too"]).expect("replaces");
        wal.append(b"more").expect("writes");
        assert_eq!(bodies(&path).expect("opens"), [&b"kept"[..], b"too", b"more"]);
    }

    #[test]
    fn failed_write_blocks_further_writes() {
        let dir = dir();
        let path = path(&dir);
        let mut wal = open(&path, |_| Ok(())).expect("opens");
        wal.append(b"").expect_err("empty records are rejected");
        wal.append(b"next").expect_err("an earlier write failed");
        assert_eq!(fs::read(&path).expect("reads"), HEADER);
    }

    #[test]
    fn crc32_matches_check_value() {
        assert_eq!(crc32(b"123456789"), 0xCBF4_3926);
    }
}
