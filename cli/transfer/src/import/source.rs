//! The input of an import, and the checkpoint file that lets an interrupted import resume.
//!
//! A dedicated thread reads the input and converts it into requests, staying a few batches ahead of the cluster's
//! replies.

pub(super) mod gzip;

use super::aof::{self, files};
use super::at_startup::StartupRules;
use super::ledger::Ledger;
use super::report::ImportReport;
use super::requests::{ImportBatch, ImportFilter, ImportRequests};
use super::snapshot::SnapshotSource;
use super::text::{FileFormat, ReadingEnd, TextReader, format_of};
use dcache_app::auth::profile::state_dir;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::quoted;
use dcache_base::new_file::write_private;
use dcache_rdb::file::{Bookmark, Damage, FileReader, NextKey, WholeKey};
use dcache_rdb::{RdbVersion, checksum};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc::{Receiver, channel};

/// Size of the read buffer, in bytes.
pub(super) const READ_BYTES: usize = 1 << 20;

/// Number of leading bytes used to detect a file's format.
const BEGIN_BYTES: u64 = 4096;

/// The size that is assumed for an append-only file in a pipe.
const PIPED_AOF_BYTES: u64 = 4 << 30;

/// Length of the hexadecimal marker that `redis-cli --rdb -` leaves after the RDB data.
const EOF_MARKER_BYTES: usize = 40;

/// The first bytes of compressed data that is not read directly, and the command that decompresses each. The gzip entry
/// applies to a file that was compressed twice.
const COMPRESSED: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "zstd -dc"),
    (b"\xfd7zXZ", "xz -dc"),
    (b"BZh9", "bzip2 -dc"),
    (b"PK\x03\x04", "unzip -p"),
];

const SPREADSHEET_ENDINGS: [&str; 4] = [".xlsx", ".xls", ".ods", ".numbers"];

/// Offset of the `ustar` signature in a tar archive.
const TAR_MAGIC_AT: usize = 257;

/// Maximum number of batches that wait to be sent.
const AHEAD: usize = 2;

/// The input of an import: a file, stdin or a snapshot.
#[derive(Clone, Debug)]
pub struct ImportSource {
    /// The path of the input. `None` for stdin.
    path: Option<PathBuf>,
    /// The name of the input in messages.
    pub name: String,
    /// The decompressed size of the input in bytes, if known.
    pub bytes: Option<u64>,
    /// The format of the file. `None` detects it from the first bytes.
    format: Option<FileFormat>,
    snapshot: Option<SnapshotSource>,
    /// The files of a multi-part AOF, oldest first. Empty for any other input.
    parts: Vec<PathBuf>,
    /// The rules of a node's first import. `None` for `dcache import`.
    pub(super) startup: Option<StartupRules>,
}

impl From<SnapshotSource> for ImportSource {
    fn from(snapshot: SnapshotSource) -> ImportSource {
        let name = snapshot.dir();
        let bytes = Some(snapshot.bytes());
        let path = Some(name.clone().into());
        ImportSource { path, name, bytes, format: None, snapshot: Some(snapshot), parts: Vec::new(), startup: None }
    }
}

impl ImportSource {
    /// Creates a source for the file at `path`, or for stdin if `path` is `-`. Unless `format` is set, a part of a
    /// multi-part AOF stands for all its parts.
    pub fn open(path: &Path, format: Option<FileFormat>) -> Result<ImportSource> {
        let mut source = ImportSource {
            path: None,
            name: "stdin".into(),
            bytes: None,
            format,
            snapshot: None,
            parts: Vec::new(),
            startup: None,
        };
        if path.as_os_str() == "-" {
            return Ok(source);
        }

        let own = fs::metadata(path).map_err(|error| unreadable(&path.display().to_string(), &error))?;
        source.path = Some(path.into());
        source.name = path.display().to_string();
        if format.is_none() || own.is_dir() {
            source.parts = files::parts_of(path)?;
        }

        if !source.parts.is_empty() {
            source.bytes = Some(source.parts.iter().map(|part| source.verified_length(part)).sum::<Result<u64>>()?);
        } else if own.is_file() {
            // A pipe has no length and cannot be read twice.
            source.bytes = Some(source.verified_length(path)?);
        }
        Ok(source)
    }

    /// Creates a source for a node's first import.
    pub(super) fn at_startup(path: &Path, rules: StartupRules) -> Result<ImportSource> {
        let mut source = ImportSource::open(path, None)?;
        if rules.is_append_only && source.parts.is_empty() {
            source.parts.push(path.into());
        }

        source.startup = Some(rules);
        Ok(source)
    }

    /// Returns the decompressed length of one of the source's files. A gzip file can expand a thousandfold, so one
    /// that cannot be imported is rejected by its first bytes.
    fn verified_length(&self, path: &Path) -> Result<u64> {
        if gzip::is_compressed(path) {
            let mut begin = Vec::new();
            let read = gzip::open(path, 0).and_then(|input| input.take(BEGIN_BYTES).read_to_end(&mut begin));

            // A shorter file is quick to verify, and the verification reports any damage.
            if read.is_ok_and(|length| length as u64 == BEGIN_BYTES) {
                self.check_begin(&begin)?;
            }
        }

        gzip::verified_length(path)
    }

    /// Fails if input that starts with `begin` is in none of the supported formats.
    fn check_begin(&self, begin: &[u8]) -> Result<()> {
        let foreign = CliError::usage(format!("cannot import {}", self.name));
        if self.detect(begin)? != FileFormat::Rdb {
            let is_binary = begin.starts_with(&[0, 0]);
            return if is_binary { Err(foreign.why("the file starts with NUL bytes")) } else { Ok(()) };
        }

        let mut reader = FileReader::new();
        reader.feed(begin);
        match reader.next_record() {
            Err(Damage { why, is_foreign: true, .. }) => Err(foreign.why(why)),
            _ => Ok(()),
        }
    }

    /// Returns the files of a multi-part AOF, or an empty list for any other input.
    pub fn parts(&self) -> &[PathBuf] {
        &self.parts
    }

    /// Returns whether reading can resume in the middle of the input.
    pub fn can_resume(&self) -> bool {
        self.bytes.is_some()
    }

    fn reader(&self, from: Option<Bookmark>) -> io::Result<Box<dyn Read + Send>> {
        match &self.path {
            Some(path) => gzip::open(path, from.map_or(0, |from| from.at)),
            None => gzip::decoded(Box::new(io::stdin())),
        }
    }

    /// Starts the reader thread at the bookmark `from`, and returns a channel of batches. If reading fails, the last
    /// item is the error. Keys that have expired by Unix time `now_ms` are left out.
    pub fn read(&self, wanted: ImportFilter, from: Option<Bookmark>, now_ms: u64) -> Receiver<Result<ImportBatch>> {
        let (sender, receiver) = channel(AHEAD);
        let source = self.clone();
        std::thread::spawn(move || {
            let mut send = |batch| sender.blocking_send(Ok(batch)).is_ok();
            if let Err(error) = source.read_all(wanted, from, now_ms, &mut send) {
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
        now_ms: u64,
        send: &mut dyn FnMut(ImportBatch) -> bool,
    ) -> Result<()> {
        let failed = |error: io::Error| unreadable(&self.name, &error);
        let at = from.map_or(0, |from| from.at);
        if let Some(snapshot) = &self.snapshot {
            return snapshot.read(&mut ImportRequests::new(wanted, now_ms), at, send);
        }

        let aof_bytes = self.bytes.unwrap_or(PIPED_AOF_BYTES);
        if !self.parts.is_empty() {
            let replay = aof::Replay::new(wanted, aof_bytes, now_ms, self.startup.as_ref(), send);
            return replay.read_parts(&self.parts);
        }

        let mut input = self.reader(None).map_err(failed)?;
        let mut begin = Vec::new();
        input.by_ref().take(BEGIN_BYTES).read_to_end(&mut begin).map_err(failed)?;
        let format = self.detect(&begin)?;
        let mut input: Box<dyn Read + Send> = Box::new(Cursor::new(begin).chain(input));

        match format {
            FileFormat::Rdb => {
                if from.is_some() {
                    input = self.reader(from).map_err(failed)?;
                }

                // The report, the checkpoints and the final check of `dcache import` need the decoded keys.
                let mut take_whole = |key: &WholeKey<'_>, requests: &mut ImportRequests| requests.take_whole(key);
                let take_whole = self.startup.as_ref().map(|_| &mut take_whole as TakeWhole<'_>);

                let requests = ImportRequests::new(wanted, now_ms);
                let reader = read_rdb(&self.name, &mut input, from, requests, take_whole, send)?;
                self.expect_end(&reader, input)
            }
            FileFormat::Aof => {
                aof::Replay::new(wanted, aof_bytes, now_ms, self.startup.as_ref(), send).read_stream(&self.name, input)
            }
            // Always read from the start, because errors are reported by line number.
            FileFormat::Ndjson | FileFormat::Csv => {
                let mut requests = ImportRequests::new(wanted, now_ms);
                let ended = TextReader::new(&mut requests, now_ms, at, send).read(input, format);
                requests.flush();
                let _is_sent = requests.ready.into_iter().all(send);
                ended.or_else(|end| self.text_error(end))
            }
        }
    }

    /// Returns the format of the input, which starts with `begin`.
    fn detect(&self, begin: &[u8]) -> Result<FileFormat> {
        if SPREADSHEET_ENDINGS.iter().any(|ending| self.name.to_ascii_lowercase().ends_with(ending)) {
            return Err(CliError::usage(format!("cannot import {}", self.name))
                .why("the file is a spreadsheet")
                .hint("save it as CSV UTF-8"));
        }
        if let Some((_, command)) = COMPRESSED.iter().find(|(magic, _)| begin.starts_with(magic)) {
            let file = self.path.as_ref().map_or("FILE".into(), |_| quoted(&self.name));
            return Err(CliError::usage(format!("cannot import {}", self.name))
                .why("the file is compressed")
                .hint(format!("{command} {file} | dcache import -")));
        }
        if begin.get(TAR_MAGIC_AT - 1..).is_some_and(|rest| rest.starts_with(b"\0ustar")) && self.format.is_none() {
            return Err(CliError::usage(format!("cannot import {}", self.name))
                .why("the file is a tar archive")
                .hint("unpack it with tar -xf, and import the file or directory in it"));
        }

        let format = self.format.unwrap_or_else(|| format_of(begin, gzip::plain_name(&self.name)));
        let is_aof = match self.path.as_ref().filter(|path| self.can_resume() && !gzip::is_compressed(path)) {
            _ if self.format.is_some() || format != FileFormat::Rdb => false,
            Some(path) => files::has_commands(path).map_err(|error| unreadable(&self.name, &error))?,
            None => files::is_preamble(begin),
        };
        Ok(if is_aof { FileFormat::Aof } else { format })
    }

    /// Fails if `input` has data after the end mark that `reader` has reached.
    fn expect_end(&self, reader: &FileReader, input: impl Read) -> Result<()> {
        if !reader.is_over() {
            return Ok(());
        }

        let mut rest = Vec::new();
        let read = reader.unread().chain(input).take(BEGIN_BYTES).read_to_end(&mut rest);
        let is_short = (read.map_err(|error| unreadable(&self.name, &error))? as u64) < BEGIN_BYTES;
        let rest = rest.trim_ascii();
        let is_marker = rest.len() == EOF_MARKER_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
        if is_short && (rest.is_empty() || is_marker) {
            return Ok(());
        }

        Err(CliError::new(Exit::Partial, format!("{} was imported only up to byte {}", self.name, reader.position()))
            .why("more data follows the end of the RDB data, so the imported values may be out of date")
            .hint("if this is an append-only file, import it again with --format aof"))
    }

    fn text_error(&self, end: ReadingEnd) -> Result<()> {
        match end {
            ReadingEnd::Unwanted => Ok(()),
            ReadingEnd::Io(error) => Err(unreadable(&self.name, &error)),
            ReadingEnd::Foreign(why) => Err(CliError::usage(format!("cannot import {}", self.name))
                .why(why)
                .hint("see the row format: dcache help migration")),
            ReadingEnd::Broken(why) => Err(CliError::new(Exit::Partial, format!("cannot read all of {}", self.name))
                .why(why)
                .hint("the rows before that line were read")),
        }
    }
}

/// A function that receives the keys that need not be decoded.
pub(super) type TakeWhole<'a> = &'a mut dyn FnMut(&WholeKey<'_>, &mut ImportRequests);

/// Reads RDB data up to its end mark and passes each batch to `send`, until it returns `false`. `input` must start at
/// the bookmark `from`. Returns the reader, which holds any bytes that were read beyond the end mark.
pub(super) fn read_rdb(
    name: &str,
    input: &mut dyn Read,
    from: Option<Bookmark>,
    mut requests: ImportRequests,
    mut take_whole: Option<TakeWhole<'_>>,
    send: &mut dyn FnMut(ImportBatch) -> bool,
) -> Result<FileReader> {
    let mut reader = from.map_or_else(FileReader::new, FileReader::resume);
    let mut buffer = vec![0; READ_BYTES];
    let mut feed = |reader: &mut FileReader| feed(reader, input, &mut buffer).map_err(|error| unreadable(name, &error));

    let end = loop {
        if !requests.ready.is_empty() && !requests.ready.drain(..).all(&mut *send) {
            return Ok(reader);
        }

        if let Some(take_whole) = &mut take_whole {
            match reader.next_whole_key() {
                NextKey::Whole(key) => {
                    take_whole(&key, &mut requests);
                    continue;
                }
                NextKey::Incomplete => {
                    if feed(&mut reader)? {
                        continue;
                    }
                }
                NextKey::Other => {}
            }
        }

        match reader.next_record() {
            Ok(Some(record)) => requests.take(record, reader.position(), reader.bookmark()),
            Ok(None) if reader.is_over() => break Ok(()),
            Ok(None) if feed(&mut reader)? => {}
            Ok(None) => break reader.finish(),
            Err(damage) => break Err(damage),
        }
    };

    requests.flush();
    let _is_sent = requests.ready.into_iter().all(send);
    end.map(|()| reader).map_err(|Damage { at, why, is_foreign }| match is_foreign {
        true => CliError::usage(format!("cannot import {name}")).why(why),
        false => CliError::new(Exit::Partial, format!("cannot read {name} past byte {at}"))
            .why(why)
            .hint("the keys before that position were read"),
    })
}

/// Passes the next bytes of `input` to `reader`. Returns `false` at the end of the input.
fn feed(reader: &mut FileReader, input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<bool> {
    loop {
        match input.read(buffer) {
            Ok(length) => {
                reader.feed(&buffer[..length]);
                return Ok(length > 0);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

pub(super) fn unreadable(name: &str, error: &io::Error) -> CliError {
    if gzip::is_damage(error) {
        return CliError::new(Exit::Partial, format!("cannot read all of {name}"))
            .why(error)
            .hint("any keys that were imported may be damaged; import an intact copy with --on-conflict replace");
    }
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
    /// A sample of the keys stored so far.
    #[serde(default)]
    pub stored: Ledger,
}

impl ImportProgress {
    pub fn new(at: Bookmark, report: ImportReport) -> ImportProgress {
        let Bookmark { at, version, database, checksum } = at;
        ImportProgress { at, version: version.0, database, checksum, report, begun: None, stored: Ledger::default() }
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
        let text = match &source.snapshot {
            Some(snapshot) => format!("{} {what}", snapshot.identity()),
            None => {
                let whole = path.canonicalize().map_err(failed)?;
                let facts = fs::metadata(path).map_err(failed)?;
                format!("{} {} {:?} {what}", whole.display(), facts.len(), facts.modified().ok())
            }
        };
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
