//! Reads and verifies a snapshot directory, without a running node.

use super::super::file;
use super::super::key::KeySource;
use super::super::seal::{SecretKey, kept_key};
use dcache_protocol::LEVEL;
use dcache_protocol::snapshot::{FORMAT, MANIFEST_FILE, Manifest, SnapshotFile};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

/// Maximum manifest size, with a margin over what 16384 partitions need.
const MANIFEST_BYTES_MAX: u64 = 64 << 20;

/// Size of the read buffer for verifying checksums.
const READ_BYTES: usize = 1 << 20;

/// An error from reading a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The directory does not contain a valid snapshot manifest.
    #[error("{} is not a snapshot: {why}", dir.display())]
    Foreign {
        /// The snapshot directory.
        dir: PathBuf,
        /// The problem with the directory or its manifest.
        why: String,
    },
    /// The snapshot has a newer format or protocol level than this release supports.
    #[error("{} was written by a newer release: {why}", dir.display())]
    Newer {
        /// The snapshot directory.
        dir: PathBuf,
        /// The release that wrote the snapshot, and the format that this one supports.
        why: String,
    },
    /// The encryption key is missing or wrong. The message contains key names, never key material.
    #[error("cannot open {}: {why}", dir.display())]
    Key {
        /// The directory that could not be decrypted.
        dir: PathBuf,
        /// The problem with the key.
        why: String,
    },
    /// A partition file is missing or corrupt.
    #[error("{}: {why}", file.display())]
    Damaged {
        /// Path of the file.
        file: PathBuf,
        /// The problem with the file.
        why: String,
    },
}

/// A snapshot whose manifest has been read and validated.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The snapshot directory.
    pub dir: PathBuf,
    /// The parsed manifest.
    pub manifest: Manifest,
    /// The data key of each node's subdirectory, or `None` if that node's files are unencrypted.
    keys: BTreeMap<String, Option<SecretKey>>,
}

/// Returns the complete snapshots in `dir`, newest first.
pub fn list(dir: &Path) -> io::Result<Vec<Opened>> {
    let mut whole: Vec<Opened> =
        fs::read_dir(dir)?.flatten().filter_map(|entry| Opened::read(&entry.path()).ok()).collect();
    whole.sort_by_key(|of| std::cmp::Reverse((of.manifest.begun_unix_ms, of.dir.clone())));
    Ok(whole)
}

/// Returns the subdirectory that contains `file`, which is named after the node that wrote it.
fn owner_of(file: &SnapshotFile) -> &str {
    file.path.split('/').next().unwrap_or_default()
}

/// Returns `true` if `path` is relative and cannot escape its base directory.
fn is_below(path: &str) -> bool {
    !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

impl Opened {
    /// Reads and validates the manifest in `dir`. The partition files are not checked.
    pub fn read(dir: &Path) -> Result<Opened, SnapshotError> {
        let foreign = |why: String| SnapshotError::Foreign { dir: dir.into(), why };
        let path = dir.join(MANIFEST_FILE);
        let mut text = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut text));
        read.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if dir.is_dir() => foreign(format!("{MANIFEST_FILE} is missing")),
            io::ErrorKind::NotFound => foreign("the directory does not exist".into()),
            _ => foreign(error.to_string()),
        })?;

        // Check the version fields first, because the rest of a newer manifest may not parse.
        let known: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| foreign(format!("{MANIFEST_FILE}: {error}")))?;
        let number = |field: &str| known[field].as_u64().unwrap_or(0);
        if number("format") > u64::from(FORMAT) || number("level") > u64::from(LEVEL) {
            let version = known["version"].as_str().unwrap_or("unknown version");
            let why = format!("{version}; this release reads format {FORMAT} up to protocol level {LEVEL}");
            return Err(SnapshotError::Newer { dir: dir.into(), why });
        }

        let manifest: Manifest =
            serde_json::from_value(known).map_err(|error| foreign(format!("{MANIFEST_FILE}: {error}")))?;
        let has_all = manifest.files.len() == usize::from(manifest.partitions)
            && manifest.partitions.is_power_of_two()
            && manifest.partitions <= dcache_protocol::SLOTS
            && (0..).zip(&manifest.files).all(|(number, file)| file.partition.0 == number && is_below(&file.path));
        if !has_all {
            return Err(foreign(format!("{MANIFEST_FILE} does not list one valid file per partition")));
        }

        Ok(Opened { dir: dir.into(), manifest, keys: BTreeMap::new() })
    }

    /// Decrypts the snapshot's data keys with the master keys in `keys`. An unencrypted snapshot needs none.
    pub fn unlock(&mut self, keys: &[KeySource]) -> Result<(), SnapshotError> {
        let failed = |dir: &Path, why| SnapshotError::Key { dir: dir.into(), why };
        let masters = keys.iter().map(KeySource::read).collect::<Result<Vec<SecretKey>, String>>();
        let masters = masters.map_err(|why| failed(&self.dir, why))?;
        for file in &self.manifest.files {
            let owner = owner_of(file);
            if !self.keys.contains_key(owner) {
                let dir = self.dir.join(owner);
                let key = kept_key(&dir, &masters).map_err(|why| failed(&dir, why))?;
                self.keys.insert(owner.into(), key);
            }
        }
        Ok(())
    }

    /// Returns `true` if any of the files are encrypted. Valid only after [`Opened::unlock`].
    pub fn is_sealed(&self) -> bool {
        self.keys.values().any(Option::is_some)
    }

    fn path(&self, file: &SnapshotFile) -> PathBuf {
        self.dir.join(&file.path)
    }

    /// Checks that all partition files exist, without reading them. The error names the nodes whose files are missing.
    pub fn expect_files(&self) -> Result<(), SnapshotError> {
        let missing: Vec<&SnapshotFile> =
            self.manifest.files.iter().filter(|file| !self.path(file).is_file()).collect();
        let owners: BTreeSet<&str> = missing.iter().map(|file| owner_of(file)).collect();
        let Some(first) = missing.first() else { return Ok(()) };

        let count = missing.len();
        let owners = owners.into_iter().collect::<Vec<_>>().join(", ");
        Err(self.damaged(
            first,
            format!("the file is missing ({count} missing in total); copy the directories of {owners} here"),
        ))
    }

    pub(super) fn damaged(&self, file: &SnapshotFile, why: impl Into<String>) -> SnapshotError {
        SnapshotError::Damaged { file: self.path(file), why: why.into() }
    }

    fn unreadable(&self, file: &SnapshotFile, error: &io::Error) -> SnapshotError {
        self.damaged(
            file,
            match error.kind() {
                io::ErrorKind::NotFound => format!("the file is missing; it was written by node {}", owner_of(file)),
                io::ErrorKind::UnexpectedEof => "unexpected end of file".into(),
                _ => error.to_string(),
            },
        )
    }

    /// Verifies a file's size and checksum against the manifest.
    pub fn check(&self, file: &SnapshotFile) -> Result<(), SnapshotError> {
        let sum = || {
            let mut input = File::open(self.path(file))?;
            let mut buffer = vec![0; READ_BYTES];
            let mut sum = crc32fast::Hasher::new();
            let mut bytes = 0;
            loop {
                match input.read(&mut buffer) {
                    Ok(0) => return Ok((bytes, sum.finalize())),
                    Ok(length) => {
                        sum.update(&buffer[..length]);
                        bytes += length as u64;
                    }
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
        };

        let (bytes, crc32) = sum().map_err(|error: io::Error| self.unreadable(file, &error))?;
        match (bytes == file.bytes, crc32 == file.crc32) {
            (true, true) => Ok(()),
            (false, _) => Err(self.damaged(file, format!("the file has {bytes} bytes, expected {}", file.bytes))),
            (true, false) => Err(self.damaged(file, "checksum mismatch: the file was modified after it was written")),
        }
    }

    /// Calls `show` with the file's invalidation time and each of its frames, in order. After an error, the frames
    /// already delivered must not be used.
    pub fn read_file(&self, file: &SnapshotFile, mut show: impl FnMut(u64, &[u8])) -> Result<(), SnapshotError> {
        let key = self.keys.get(owner_of(file)).and_then(Option::as_ref);
        let read = file::read(&self.path(file), key, |head, frame| show(head.logical_time, frame));
        read.map_err(|error| self.unreadable(file, &error))
    }
}
