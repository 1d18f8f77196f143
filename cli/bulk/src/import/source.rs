//! The input of an import, and the checkpoint file that lets an interrupted import resume.
//!
//! A dedicated thread reads the input and converts it into requests, staying a few batches ahead of the cluster's
//! replies.

use super::report::ImportReport;
use super::requests::{ImportBatch, ImportFilter, ImportRequests};
use super::snapshot::SnapshotSource;
use super::text::{FileFormat, ReadingEnd, TextReader, format_of};
use dcache_app::auth::profile::{state_dir, write_private};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_rdb::file::{Bookmark, Damage, FileReader};
use dcache_rdb::{RdbVersion, checksum};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Size of the read buffer, in bytes.
const READ_BYTES: usize = 1 << 20;

/// Number of leading bytes used to detect a file's format.
const BEGIN_BYTES: u64 = 512;

/// Maximum number of batches that wait to be sent.
const AHEAD: usize = 2;

/// The input of an import: a file, stdin or a snapshot.
#[derive(Clone, Debug)]
pub struct ImportSource {
    /// The path of the input. `None` for stdin.
    path: Option<PathBuf>,
    /// The name of the input in messages.
    pub name: String,
    /// The size of the input in bytes, if known.
    pub bytes: Option<u64>,
    /// The format of the file. `None` detects it from the first bytes.
    format: Option<FileFormat>,
    snapshot: Option<SnapshotSource>,
}

impl From<SnapshotSource> for ImportSource {
    fn from(snapshot: SnapshotSource) -> ImportSource {
        let (name, bytes) = (snapshot.dir(), Some(snapshot.bytes()));
        ImportSource { path: Some(snapshot.manifest()), name, bytes, format: None, snapshot: Some(snapshot) }
    }
}

impl ImportSource {
    /// Creates a source for the file at `path`, or for stdin if `path` is `-`.
    pub fn open(path: &Path, format: Option<FileFormat>) -> Result<ImportSource> {
        if path.as_os_str() == "-" {
            return Ok(ImportSource { path: None, name: "stdin".into(), bytes: None, format, snapshot: None });
        }
        let name = path.display().to_string();
        let facts = fs::metadata(path).map_err(|error| unreadable(&name, &error))?;
        // A pipe has no length and cannot be read twice.
        let bytes = facts.is_file().then_some(facts.len());
        Ok(ImportSource { path: Some(path.into()), name, bytes, format, snapshot: None })
    }

    /// Returns whether reading can resume in the middle of the input.
    pub fn can_resume(&self) -> bool {
        self.bytes.is_some()
    }

    fn reader(&self, from: Option<Bookmark>) -> io::Result<Box<dyn Read + Send>> {
        let Some(path) = &self.path else { return Ok(Box::new(io::stdin())) };
        let mut file = File::open(path)?;
        if let Some(from) = from {
            file.seek(SeekFrom::Start(from.at))?;
        }
        Ok(Box::new(file))
    }

    /// Starts the reader thread at the bookmark `from`, and returns a channel of batches. If reading fails, the last
    /// item is the error.
    pub fn read(&self, wanted: ImportFilter, from: Option<Bookmark>) -> Receiver<Result<ImportBatch>> {
        let (sender, receiver) = channel(AHEAD);
        let source = self.clone();
        std::thread::spawn(move || {
            if let Err(error) = source.read_all(wanted, from, &sender) {
                // The receiver may already have been dropped.
                let _ = sender.blocking_send(Err(error));
            }
        });
        receiver
    }

    fn read_all(
        &self,
        wanted: ImportFilter,
        from: Option<Bookmark>,
        sender: &Sender<Result<ImportBatch>>,
    ) -> Result<()> {
        let failed = |error: io::Error| unreadable(&self.name, &error);
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        if let Some(snapshot) = &self.snapshot {
            let mut requests = ImportRequests::new(wanted, now_ms);
            let mut send = |batch| sender.blocking_send(Ok(batch)).is_ok();
            return snapshot.read(&mut requests, from.map_or(0, |from| from.at), &mut send);
        }
        let format = match self.format {
            Some(format) => format,
            None if self.path.is_none() => FileFormat::Rdb,
            None => {
                let mut begin = Vec::new();
                self.reader(None).and_then(|file| file.take(BEGIN_BYTES).read_to_end(&mut begin)).map_err(failed)?;
                format_of(&begin, &self.name)
            }
        };
        let mut requests = ImportRequests::new(wanted, now_ms);
        if format != FileFormat::Rdb {
            return self.read_text(requests, format, from.map_or(0, |from| from.at), now_ms, sender);
        }
        let mut input = self.reader(from).map_err(failed)?;
        let mut reader = from.map_or_else(FileReader::new, FileReader::resume);
        let mut buffer = vec![0; READ_BYTES];
        let end = loop {
            let length = match input.read(&mut buffer) {
                Ok(0) => break reader.finish(),
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(unreadable(&self.name, &error)),
            };
            reader.feed(&buffer[..length]);
            let damage = loop {
                match reader.next_record() {
                    Ok(Some(record)) => requests.take(record, reader.position(), reader.bookmark()),
                    Ok(None) => break None,
                    Err(damage) => break Some(damage),
                }
                for batch in requests.ready.drain(..) {
                    if sender.blocking_send(Ok(batch)).is_err() {
                        return Ok(());
                    }
                }
            };
            if let Some(damage) = damage {
                break Err(damage);
            }
            if reader.is_over() {
                // Stop at the end of the RDB data, because a command log may follow it.
                break Ok(());
            }
        };
        requests.flush();
        for batch in requests.ready {
            if sender.blocking_send(Ok(batch)).is_err() {
                return Ok(());
            }
        }
        end.map_err(|damage| self.damaged(&damage))
    }

    fn read_text(
        &self,
        mut requests: ImportRequests,
        format: FileFormat,
        from: u64,
        now_ms: u64,
        sender: &Sender<Result<ImportBatch>>,
    ) -> Result<()> {
        // Always read from the start, because errors are reported by line number.
        let input = self.reader(None).map_err(|error| unreadable(&self.name, &error))?;
        let mut send = |batch| sender.blocking_send(Ok(batch)).is_ok();
        let ended = TextReader::new(&mut requests, now_ms, from, &mut send).read(BufReader::new(input), format);
        if let Err(ReadingEnd::Unwanted) = ended {
            return Ok(());
        }
        requests.flush();
        for batch in requests.ready {
            if !send(batch) {
                return Ok(());
            }
        }
        match ended {
            Ok(()) | Err(ReadingEnd::Unwanted) => Ok(()),
            Err(ReadingEnd::Io(error)) => Err(unreadable(&self.name, &error)),
            Err(ReadingEnd::Foreign(why)) => Err(CliError::usage(format!("cannot import {}", self.name))
                .why(why)
                .hint("see the row format: dcache help migration")),
        }
    }

    fn damaged(&self, damage: &Damage) -> CliError {
        let Damage { at, why, is_foreign } = damage;
        match is_foreign {
            true => CliError::usage(format!("cannot import {}", self.name)).why(why),
            false => CliError::new(Exit::Partial, format!("cannot read {} past byte {at}", self.name))
                .why(why)
                .hint("the keys before that position were read"),
        }
    }
}

fn unreadable(name: &str, error: &io::Error) -> CliError {
    CliError::failed(format!("cannot read {name}")).why(error)
}

/// The checkpoint of an unfinished import.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImportProgress {
    pub at: u64,
    version: u16,
    database: u64,
    checksum: u64,
    pub report: ImportReport,
    /// The source database and key of a large value that is only partly written.
    pub begun: Option<(u64, Vec<u8>)>,
}

impl ImportProgress {
    pub fn new(at: Bookmark, report: ImportReport) -> ImportProgress {
        let Bookmark { at, version, database, checksum } = at;
        ImportProgress { at, version: version.0, database, checksum, report, begun: None }
    }

    /// Returns the position at which to resume, or `None` to start from the beginning.
    pub fn bookmark(&self) -> Option<Bookmark> {
        let ImportProgress { at, version, database, checksum, .. } = *self;
        (at > 0).then_some(Bookmark { at, version: RdbVersion(version), database, checksum })
    }
}

/// The file that stores the checkpoint of one import.
pub struct ProgressFile(Option<PathBuf>);

impl ProgressFile {
    /// Returns the checkpoint file for `source`. `what` describes the options that distinguish this import from others
    /// of the same file.
    pub fn of(source: &ImportSource, what: &str) -> Result<ProgressFile> {
        let Some(path) = source.path.as_ref().filter(|_| source.can_resume()) else { return Ok(ProgressFile(None)) };
        let failed = |error: io::Error| unreadable(&source.name, &error);
        let (whole, facts) = (path.canonicalize().map_err(failed)?, fs::metadata(path).map_err(failed)?);
        let only = source.snapshot.as_ref().and_then(SnapshotSource::only);
        let text = format!("{} {} {:?} {only:?} {what}", whole.display(), facts.len(), facts.modified().ok());
        let name = format!("{:016x}.json", checksum(0, text.as_bytes()));
        Ok(ProgressFile(Some(state_dir()?.join("imports").join(name))))
    }

    /// Returns a placeholder that stores nothing, for an import that cannot be resumed.
    pub fn none() -> ProgressFile {
        ProgressFile(None)
    }

    pub fn load(&self) -> Option<ImportProgress> {
        // Ignore an unreadable checkpoint. The import then starts from the beginning, which is harmless.
        let text = fs::read(self.0.as_ref()?).ok()?;
        serde_json::from_slice(&text).ok()
    }

    pub fn save(&self, progress: &ImportProgress) -> Result<()> {
        let Some(path) = &self.0 else { return Ok(()) };
        let text = serde_json::to_vec(progress).map_err(|error| CliError::new(Exit::Bug, error.to_string()))?;
        write_private(path, &text)
            .map_err(|error| CliError::failed(format!("cannot write {}", path.display())).why(error))
    }

    pub fn forget(&self) {
        if let Some(path) = &self.0 {
            // The file may not exist.
            let _ = fs::remove_file(path);
        }
    }
}
