//! An on-disk buffer for data that has been received from the source but not yet imported.
//!
//! The buffer is needed because the source disconnects a replica that reads slowly. It holds the RDB file, followed by
//! the command stream in segments that are deleted once they have been read.

use dcache_app::error::{CliError, Result};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Size of one segment of the command stream, in bytes.
const PART_BYTES: u64 = 64 << 20;

/// The spool's temporary directory, which is deleted on drop.
pub struct Spool(TempDir);

impl Spool {
    pub fn new(dir: Option<&Path>) -> Result<Spool> {
        let parent = dir.map_or_else(std::env::temp_dir, PathBuf::from);
        let made = tempfile::Builder::new().prefix("dcache-import-").tempdir_in(&parent);
        Ok(Spool(made.map_err(|error| unwritable(&parent, &error))?))
    }

    /// Returns the path of the source's RDB file.
    pub fn file(&self) -> PathBuf {
        self.0.path().join("source.rdb")
    }

    pub fn writer(&self) -> SpoolWriter {
        SpoolWriter { dir: self.0.path().into(), at: 0, part: None }
    }

    pub fn reader(&self) -> SpoolReader {
        SpoolReader { dir: self.0.path().into(), at: 0 }
    }
}

pub fn unwritable(path: &Path, error: &io::Error) -> CliError {
    let hint = "choose another directory to buffer the source's data: --spool DIR";
    CliError::failed(format!("cannot write to {}", path.display())).why(error).hint(hint)
}

fn part(dir: &Path, at: u64) -> PathBuf {
    dir.join(format!("commands.{}", at / PART_BYTES))
}

/// A writer that appends the raw command stream to the spool.
pub struct SpoolWriter {
    dir: PathBuf,
    at: u64,
    part: Option<File>,
}

impl SpoolWriter {
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let path = part(&self.dir, self.at);
            let failed = |error: io::Error| unwritable(&path, &error);
            let file = match &mut self.part {
                Some(file) => file,
                none => none.insert(File::create(&path).map_err(failed)?),
            };

            let available = PART_BYTES - self.at % PART_BYTES;
            let (now, later) = bytes.split_at(bytes.len().min(available as usize));
            file.write_all(now).map_err(failed)?;
            self.at += now.len() as u64;
            if self.at.is_multiple_of(PART_BYTES) {
                self.part = None;
            }
            bytes = later;
        }
        Ok(())
    }
}

/// A reader of the spooled command stream, which deletes each segment after reading it.
pub struct SpoolReader {
    dir: PathBuf,
    at: u64,
}

impl SpoolReader {
    /// Appends the next `bytes` bytes to `to`. They must already have been written.
    pub fn read(&mut self, bytes: u64, to: &mut Vec<u8>) -> Result<()> {
        let mut left = bytes;
        while left > 0 {
            let path = part(&self.dir, self.at);
            let begin = self.at % PART_BYTES;
            let now = left.min(PART_BYTES - begin);

            let mut read = || {
                let mut file = File::open(&path)?;
                file.seek(SeekFrom::Start(begin))?;
                file.take(now).read_to_end(to)
            };
            match read() {
                Ok(length) if length as u64 == now => {}
                Ok(_) => return Err(CliError::failed(format!("{} was truncated unexpectedly", path.display()))),
                Err(error) => return Err(CliError::failed(format!("cannot read {}", path.display())).why(error)),
            }

            self.at += now;
            left -= now;
            if self.at.is_multiple_of(PART_BYTES) {
                // Ignore failures, because the whole directory is deleted at the end.
                let _ = fs::remove_file(&path);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn spool_round_trips_and_deletes_read_segments() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(Some(dir.path())).unwrap();
        let mut writer = spool.writer();
        let mut reader = spool.reader();
        let chunk: Vec<u8> = (0..=250).cycle().take(20 << 20).collect();
        let mut read = Vec::new();
        for round in 0..7 {
            writer.write(&chunk).unwrap();
            read.clear();
            reader.read(chunk.len() as u64, &mut read).unwrap();
            assert!(read == chunk, "round {round}");
        }
        assert_eq!(fs::read_dir(spool.0.path()).unwrap().count(), 1);
        drop(spool);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
