//! The two files that each hold a copy of the manifest.
//!
//! ```text
//! "dcache-manifest 1\n" │ u32 length │ u32 crc32 │ a sequence number and the manifest, as JSON in a zstd frame │ padding
//! ```
//!
//! A commit overwrites one copy in place, syncs it, and then does the same with the other. A power failure therefore
//! tears at most one, and the loss of either loses no completed commit. The padding lets a commit succeed on a full disk.
//! The manifest is never encrypted, so that a flush can be recorded without the key.

use super::Manifest;
use crate::file::{read_framed, write_framed};
use dcache_base::disk::{Disk, is_full};
use dcache_base::paths::parent_of;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};

pub const FILE_NAMES: [&str; 2] = ["manifest.1", "manifest.2"];

const FIRST: &[u8] = b"dcache-manifest 1\n";

/// Minimum size of a file. It leaves room for the record of a flush in every partition.
const CAPACITY_MIN: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
struct Contents<'a> {
    sequence: u64,
    manifest: Cow<'a, Manifest>,
}

/// The state of the two files.
#[derive(Debug)]
pub struct Copies {
    dir: PathBuf,
    /// The files in the order of writing. If only one is intact, it is last.
    files: [CopyFile; 2],
    sequence: u64,
    /// Whether both files are known to hold the same manifest.
    pub are_equal: bool,
}

#[derive(Debug)]
struct CopyFile {
    name: &'static str,
    /// The size of the file, or 0 if it may not be durable.
    capacity: usize,
}

impl Copies {
    pub fn new(dir: &Path) -> Copies {
        let files = FILE_NAMES.map(|name| CopyFile { name, capacity: 0 });
        Copies { dir: dir.into(), files, sequence: 0, are_equal: false }
    }

    /// Returns the newest intact manifest, or `None` if both files are missing or corrupt.
    pub fn read(&mut self, disk: &dyn Disk) -> io::Result<Option<Manifest>> {
        let mut failure = None;
        let mut found = [None, None];

        for (file, found) in self.files.iter_mut().zip(&mut found) {
            let path = self.dir.join(file.name);
            match disk.read(&path) {
                Ok(bytes) => {
                    file.capacity = bytes.as_ref().map_or(0, Vec::len);
                    *found = bytes.as_deref().and_then(decode);
                }
                Err(error) => failure = Some(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
            }
        }

        let [first, second] = found.each_ref().map(|found| found.as_ref().map(|contents| contents.sequence));
        self.are_equal = first.is_some() && first == second;
        if first > second {
            self.files.swap(0, 1);
            found.swap(0, 1);
        }

        let [_, Some(newest)] = found else { return failure.map_or(Ok(None), Err) };
        self.sequence = newest.sequence;
        Ok(Some(newest.manifest.into_owned()))
    }

    /// Makes the files durable as an earlier process has left them, so that [`Copies::read`] returns what a power
    /// failure would leave.
    pub fn settle(&self, disk: &dyn Disk) {
        for path in FILE_NAMES.map(|name| self.dir.join(name)) {
            // The file may be missing. After any other failure, the read ignores the cache.
            let _ = disk.sync_file(&path);
            disk.forget_cached(&path);
        }
        let _ = disk.sync_dir(&self.dir);
    }

    /// Replaces the manifest durably. After an error, a restart finds either the previous one or this one.
    pub fn write(&mut self, disk: &dyn Disk, manifest: &Manifest) -> io::Result<()> {
        self.sequence += 1;
        self.are_equal = false;

        let contents = Contents { sequence: self.sequence, manifest: Cow::Borrowed(manifest) };
        let mut bytes = FIRST.to_vec();
        write_framed(&mut bytes, &zstd::bulk::compress(&serde_json::to_vec(&contents)?, 1)?)?;

        for _ in 0..2 {
            self.files[0].write(disk, &self.dir, &bytes)?;
            self.files.swap(0, 1);
        }

        self.are_equal = true;
        Ok(())
    }
}

impl CopyFile {
    fn write(&mut self, disk: &dyn Disk, dir: &Path, bytes: &[u8]) -> io::Result<()> {
        let path = dir.join(self.name);
        let capacity = std::mem::take(&mut self.capacity);
        if capacity == 0 {
            disk.create_dir_all(dir)?;
        }

        let mut padded = Cow::Borrowed(bytes);
        if capacity < 2 * bytes.len() {
            padded.to_mut().resize(CAPACITY_MIN.max(3 * bytes.len()), 0);
        }

        let written = match disk.overwrite(&path, &padded) {
            Err(error) if is_full(&error) => disk.overwrite(&path, bytes).map(|()| bytes.len()),
            result => result.map(|()| padded.len()),
        }?;
        disk.sync_file(&path)?;

        if capacity == 0 {
            disk.sync_dir(dir)?;
            disk.sync_dir(parent_of(dir))?;
        }
        self.capacity = capacity.max(written);
        Ok(())
    }
}

fn decode(bytes: &[u8]) -> Option<Contents<'static>> {
    let mut frame = Vec::new();
    read_framed(&mut bytes.strip_prefix(FIRST)?, u32::MAX, &mut frame).ok()?;

    serde_json::from_slice(&zstd::decode_all(&frame[..]).ok()?).ok()
}
