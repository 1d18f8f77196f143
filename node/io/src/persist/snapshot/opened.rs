//! Reads and verifies a snapshot of any format, without a running node.

use super::loaded::LoadedSnapshot;
use super::part::{Frame, PartReader, Window};
use dcache_archive::Source;
use dcache_protocol::LEVEL;
use dcache_protocol::snapshot::{FORMAT, MANIFEST_FILE, Manifest, ManifestFile};
use dcache_storage::KeySource;
use dcache_storage::seal::{SecretKey, kept_key};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// Maximum manifest size, with a margin over what 16384 partitions need.
const MANIFEST_BYTES_MAX: usize = 64 << 20;

/// Number of bytes that are verified between two reports of progress.
const READ_BYTES: usize = 512 << 10;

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
    /// A file is missing or corrupt.
    #[error("{}: {why}", file.display())]
    Damaged {
        /// Path of the file.
        file: PathBuf,
        /// The problem with the file.
        why: String,
    },
    /// A file could not be read, and may be intact.
    #[error("cannot read {}: {error}", file.display())]
    Unreadable {
        /// Path of the file.
        file: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

/// A snapshot whose manifest has been read and validated.
#[derive(Clone, Debug)]
pub struct Opened {
    source: Arc<dyn Source>,
    /// The snapshot directory.
    pub dir: PathBuf,
    /// The parsed manifest.
    pub manifest: Manifest,
    masters: Vec<SecretKey>,
    is_sealed: bool,
}

/// A file of the manifest whose copies have been verified.
#[derive(Debug)]
pub struct CheckedFile {
    /// The file's entry in the manifest.
    pub file: ManifestFile,
    /// The copy to read: an intact one, or else one that exists.
    pub path: Option<PathBuf>,
    /// Whether that copy is intact.
    pub is_intact: bool,
    /// The problem of each copy that was found not to be.
    pub problems: Vec<SnapshotError>,
}

/// The next part of a file.
#[derive(Debug)]
pub enum FileItem<'a> {
    /// Some keys. If there is an offset in the file, reading can resume there.
    Chunk(&'a [u8], Option<u64>),
    /// Some keys have been lost.
    Lost,
}

impl Opened {
    /// Reads and validates the manifest in `dir`. The other files are not checked.
    pub fn read(source: Arc<dyn Source>, dir: &Path) -> Result<Opened, SnapshotError> {
        let foreign = |why: String| SnapshotError::Foreign { dir: dir.into(), why };
        let path = dir.join(MANIFEST_FILE);

        let text = Window::open(&*source, &path).and_then(|mut window| Ok(window.get(0, MANIFEST_BYTES_MAX)?.to_vec()));
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if dir.is_dir() => foreign(format!("{MANIFEST_FILE} is missing")),
            io::ErrorKind::NotFound => foreign("the directory does not exist".into()),
            io::ErrorKind::NotADirectory => foreign("it is not a directory".into()),
            _ => SnapshotError::Unreadable { file: path.clone(), error },
        })?;

        // Check the version fields first, because the rest of a newer manifest may not parse.
        let known: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| foreign(format!("{MANIFEST_FILE}: {error}")))?;
        let number = |field: &str| known[field].as_u64().unwrap_or(0);
        if number("format") > u64::from(FORMAT) || number("level") > u64::from(LEVEL) {
            let version = known["version"].as_str().unwrap_or("unknown version");
            let why = format!("{version}; this release reads up to format {FORMAT} and protocol level {LEVEL}");
            return Err(SnapshotError::Newer { dir: dir.into(), why });
        }

        let manifest: Manifest =
            serde_json::from_value(known).map_err(|error| foreign(format!("{MANIFEST_FILE}: {error}")))?;
        if !lists_all_files(&manifest) {
            return Err(foreign(format!("{MANIFEST_FILE} does not list all files, or lists invalid ones")));
        }

        Ok(Opened { source, dir: dir.into(), manifest, masters: Vec::new(), is_sealed: false })
    }

    /// Checks that the master keys in `keys` can decrypt every file, and keeps them. An unencrypted snapshot needs none.
    pub fn unlock(&mut self, keys: &[KeySource]) -> Result<(), SnapshotError> {
        let failed = |why| SnapshotError::Key { dir: self.dir.clone(), why };
        let masters = keys.iter().map(KeySource::read).collect::<Result<Vec<SecretKey>, String>>().map_err(failed)?;

        for file in &self.manifest.files {
            let mut paths = file.paths().map(|path| self.dir.join(path));
            let key = match file.partition {
                Some(_) => paths.next().map_or(Ok(None), |path| key_beside(&path, &masters)),
                // The verification reports a header that cannot be read.
                None => {
                    let wrapped =
                        |path: PathBuf| Some(PartReader::open(&*self.source, &path).ok()?.wrapped_key().cloned());
                    paths.find_map(wrapped).flatten().map(|key| key.unwrap_with(&masters)).transpose()
                }
            };
            self.is_sealed |= key.map_err(failed)?.is_some();
        }

        self.masters = masters;
        Ok(())
    }

    /// Returns `true` if any of the files are encrypted. Valid only after [`Opened::unlock`].
    pub fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// Returns the files of which no copy exists.
    pub fn missing_files(&self) -> impl Iterator<Item = &ManifestFile> {
        self.manifest
            .files
            .iter()
            .filter(|file| file.paths().all(|path| self.source.size(&self.dir.join(path)).is_err()))
    }

    /// Verifies the copies of a file against the manifest: all of them if `checks_all` is set, and otherwise up to the
    /// first intact one. `progress` receives each number of bytes that have been read.
    pub fn check(&self, file: &ManifestFile, checks_all: bool, progress: &mut dyn FnMut(u64)) -> CheckedFile {
        let mut checked = CheckedFile { file: file.clone(), path: None, is_intact: false, problems: Vec::new() };

        for path in file.paths().map(|path| self.dir.join(path)) {
            if checked.is_intact && !checks_all {
                break;
            }

            let problem = match self.sum(&path, progress) {
                Ok(found) if found == (file.bytes, file.crc32) => {
                    checked.is_intact = true;
                    checked.path = Some(path);
                    continue;
                }
                Ok((bytes, _)) if bytes != file.bytes => format!("the file has {bytes} bytes, expected {}", file.bytes),
                Ok(_) => "checksum mismatch: the file was modified after it was written".into(),
                Err(error) => {
                    checked.problems.push(read_error(path, error));
                    continue;
                }
            };

            checked.path.get_or_insert_with(|| path.clone());
            checked.problems.push(SnapshotError::Damaged { file: path, why: problem });
        }
        checked
    }

    /// Passes the contents of a file to `visit`, until it returns `false`. Returns `false` in that case. The intact parts
    /// of a damaged file are read too.
    pub fn read_file(
        &self,
        checked: &CheckedFile,
        visit: &mut dyn FnMut(FileItem<'_>) -> bool,
    ) -> Result<bool, SnapshotError> {
        let Some(path) = &checked.path else { return Ok(visit(FileItem::Lost)) };

        let read = match checked.file.partition {
            // A later part of such a file may change any key, so none of a damaged one can be used.
            Some(_) if !checked.is_intact => return Ok(visit(FileItem::Lost)),
            Some(partition) => key_beside(path, &self.masters).map_err(io::Error::other).and_then(|key| {
                let mut loaded = LoadedSnapshot::new(&self.manifest, checked.file.bytes);
                loaded.load(partition, path, key.as_ref())?;
                Ok(loaded.read_chunks(&mut |chunk| visit(FileItem::Chunk(chunk, None))))
            }),
            None => self.read_part(path, visit),
        };

        match read.map_err(|error| read_error(path.clone(), error)) {
            Err(SnapshotError::Damaged { .. }) if !checked.is_intact => Ok(visit(FileItem::Lost)),
            read => read,
        }
    }

    fn read_part(&self, path: &Path, visit: &mut dyn FnMut(FileItem<'_>) -> bool) -> io::Result<bool> {
        let mut reader = PartReader::open(&*self.source, path)?;
        reader.unlock(&self.masters)?;

        while let Some(frame) = reader.next()? {
            let item = match &frame {
                Frame::Chunk(chunk) if dcache_rdb::chunk::is_continued(chunk) => FileItem::Chunk(chunk, None),
                Frame::Chunk(chunk) => FileItem::Chunk(chunk, Some(reader.offset())),
                Frame::Lost => FileItem::Lost,
            };
            if !visit(item) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the size and the checksum of a file.
    fn sum(&self, path: &Path, progress: &mut dyn FnMut(u64)) -> io::Result<(u64, u32)> {
        let mut window = Window::open(&*self.source, path)?;
        let mut sum = crc32fast::Hasher::new();

        for offset in (0..window.size).step_by(READ_BYTES) {
            let bytes = window.get(offset, READ_BYTES)?;
            sum.update(bytes);
            progress(bytes.len() as u64);
        }
        Ok((window.size, sum.finalize()))
    }
}

fn lists_all_files(manifest: &Manifest) -> bool {
    let Manifest { format, partitions, files, .. } = manifest;
    let has_each_partition = || {
        files.len() == usize::from(*partitions)
            && (0..).zip(files).all(|(number, file)| file.partition.is_some_and(|partition| partition.0 == number))
    };
    let has_all_keys = || {
        let bytes = files.iter().try_fold(0, |sum: u64, file| sum.checked_add(file.bytes));
        bytes == Some(manifest.bytes) && files.iter().all(|file| file.partition.is_none())
    };

    partitions.is_power_of_two()
        && *partitions <= dcache_protocol::SLOTS
        && files.iter().flat_map(ManifestFile::paths).all(is_below)
        && if *format == 1 { has_each_partition() } else { has_all_keys() }
}

/// Returns `true` if `path` is relative and cannot escape its base directory.
fn is_below(path: &str) -> bool {
    !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

/// Returns the key of a file of format 1, if it is encrypted.
fn key_beside(path: &Path, masters: &[SecretKey]) -> Result<Option<SecretKey>, String> {
    kept_key(path.parent().unwrap_or(path), masters)
}

fn read_error(file: PathBuf, error: io::Error) -> SnapshotError {
    let why = match error.kind() {
        io::ErrorKind::NotFound => "the file is missing".into(),
        io::ErrorKind::UnexpectedEof => "unexpected end of file".into(),
        io::ErrorKind::InvalidData => error.to_string(),
        _ => return SnapshotError::Unreadable { file, error },
    };
    SnapshotError::Damaged { file, why }
}
