//! Encrypts the files that were written before the node had a data key.
//!
//! Each file is replaced by an encrypted one that reads the same: it has the same intact frames, and then fails in the
//! same way if the original was damaged. The bytes behind the damage may hold keys that exist nowhere else, so the
//! whole original is first preserved beside it, as `NAME.RANDOM.enc`:
//!
//! ```text
//! "dcache-encrypted 1\n" │ the salt, as 64 hex digits │ frames: u32 length │ u32 crc32 │ up to 1 MiB of the original
//! ```
//!
//! The frames are encrypted as in `seal.rs`, with the first line as the header, and the last one is empty. A node never
//! reads these files.

use super::Directory;
use crate::file::{FileHead, PartitionWriter, inspect, inspect_head, read_from, unless_corrupt, write_framed};
use crate::seal::SecretKey;
use crate::segment::{SegmentId, SegmentReader, SegmentWriter};
use dcache_base::disk::unless_missing;
use dcache_protocol::LEVEL;
use dcache_replication::write_log::Batch;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

const FIRST: &[u8] = b"dcache-encrypted 1\n";

const FRAME_BYTES: u64 = 1 << 20;

/// The result of writing an encrypted copy of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Copied {
    /// The file is encrypted already, or has no keys.
    Nothing,
    Whole,
    /// The original has bytes that the copy lacks.
    Part,
}

impl Directory {
    /// Encrypts all files that were written without the data key, if there is one. Nothing else may use the directory
    /// meanwhile.
    pub fn encrypt_all(&self) {
        self.encrypt_below(self.path.clone());
        self.encrypt_kept();
    }

    /// Encrypts the files in `dir` and its subdirectories. A file stays as it is if that fails.
    pub(super) fn encrypt_below(&self, dir: PathBuf) {
        let Some(key) = &self.key else { return };

        let mut paths = vec![dir];
        while let Some(path) = paths.pop() {
            // Only directories have no extension.
            let result = match path.extension() {
                None => unless_missing(self.disk.list(&path)).map(|entries| paths.extend(entries.unwrap_or_default())),
                Some(_) => unless_missing(self.encrypt_file(&path, key)).map(drop),
            };

            if let Err(error) = result {
                tracing::error!("cannot encrypt {}: {error}; the next start tries again", path.display());
            }
        }
    }

    fn encrypt_file(&self, path: &Path, key: &SecretKey) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let fresh = path.with_extension("tmp");

        let copied = match SegmentId::parse(&name) {
            Some(id) => self.copy_segment(path, id, &fresh, key),
            None if [".part", ".next", ".bad"].iter().any(|ending| name.ends_with(ending)) => {
                self.copy_partition(path, &fresh, key)
            }
            // An unfinished file has keys, but is never loaded.
            None if name.ends_with(".tmp") => return self.disk.remove_file(path),
            None => return Ok(()),
        };

        let replaced = copied.and_then(|copied| self.replace_with_copy(path, &fresh, copied, key));
        replaced.or_else(|error| unless_missing(self.disk.remove_file(&fresh)).and(Err(error)))
    }

    fn replace_with_copy(&self, path: &Path, copy: &Path, copied: Copied, key: &SecretKey) -> io::Result<()> {
        let sync_dir = || path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir));

        match copied {
            Copied::Nothing => return Ok(()),
            Copied::Whole => {}
            Copied::Part => self.preserve(path, key).and_then(|()| sync_dir())?,
        }

        self.disk.rename(copy, path)?;
        sync_dir()
    }

    /// Writes an encrypted copy of a partition file.
    fn copy_partition(&self, from: &Path, to: &Path, key: &SecretKey) -> io::Result<Copied> {
        let Some(head) = unless_corrupt(inspect_head(&*self.disk, from))? else {
            if self.disk.open(from)?.read(&mut [0])? == 0 {
                return Ok(Copied::Nothing);
            }

            // Nothing can be read without a header, and an empty file is just as corrupt.
            self.disk.create(to)?.sync()?;
            return Ok(Copied::Part);
        };
        if head.salt.is_some() {
            return Ok(Copied::Nothing);
        }

        let head = FileHead { salt: Some(SecretKey::salt()), ..head };
        let mut writer = PartitionWriter::new(self.disk.create(to)?, &head, Some(key))?;
        let Some(summary) = unless_corrupt(inspect(&*self.disk, from))? else {
            writer.finish_without_footer()?;
            return Ok(Copied::Part);
        };

        let mut added = Ok(());
        let read = read_from(&*self.disk, from, None, |_, frame| {
            if added.is_ok() {
                added = writer.add(frame);
            }
        });
        added?;

        let is_intact = unless_corrupt(read)?.is_some();
        if !is_intact {
            writer.add_corrupt_frame()?;
        }
        writer.finish(summary.position)?;

        // The header of a later release may have fields that this one drops.
        Ok(if is_intact && head.level <= LEVEL { Copied::Whole } else { Copied::Part })
    }

    /// Like [`Directory::copy_partition`], for a segment of the write log. The copy states the same synced offsets, by
    /// which recovery distinguishes damage from a torn tail.
    fn copy_segment(&self, from: &Path, id: SegmentId, to: &Path, key: &SecretKey) -> io::Result<Copied> {
        let mut reader = SegmentReader::open(&*self.disk, from, id, Some(key))?;
        if reader.is_encrypted() {
            return Ok(Copied::Nothing);
        }

        let mut writer = SegmentWriter::new(self.disk.create(to)?, id, Some(key))?;
        let mut start = id.start;
        while let Some(bytes) = reader.read_batch(start)? {
            let batch = Batch { start, bytes: bytes.to_vec(), has_gap: false };
            writer.append(&batch, reader.synced())?;
            start = batch.end();
        }

        let synced_in_rest = reader.synced_in_rest()?;
        if let Some(synced) = synced_in_rest {
            // No batch starts at this offset, so reading ends here.
            writer.append(&Batch { start: u64::MAX, bytes: Vec::new(), has_gap: false }, synced)?;
        }

        writer.file().sync()?;
        Ok(if synced_in_rest.is_some() { Copied::Part } else { Copied::Whole })
    }

    /// Writes all bytes of a file to an encrypted one beside it.
    fn preserve(&self, path: &Path, key: &SecretKey) -> io::Result<()> {
        let salt = SecretKey::salt();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let target = path.with_file_name(format!("{name}.{}.enc", &salt[..8]));

        let written = self.copy_bytes(path, &target, &salt, key);
        written.or_else(|error| unless_missing(self.disk.remove_file(&target)).and(Err(error)))
    }

    fn copy_bytes(&self, from: &Path, to: &Path, salt: &str, key: &SecretKey) -> io::Result<()> {
        let mut source = self.disk.open(from)?;
        let mut seals = key.frames(salt, FIRST)?;

        let mut file = self.disk.create(to)?;
        file.write_all(FIRST)?;
        file.write_all(salt.as_bytes())?;

        let mut frame = Vec::new();
        loop {
            frame.clear();
            let is_last = source.by_ref().take(FRAME_BYTES).read_to_end(&mut frame)? == 0;
            write_framed(&mut file, &seals.seal(&frame, is_last)?)?;

            if is_last {
                return file.sync_and_release();
            }
        }
    }
}

#[cfg(test)]
mod tests;
