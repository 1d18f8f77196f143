//! An incremental reader for RDB files, including those that a server streams to its replicas.
//!
//! The reader yields each key, then its elements one at a time, then an end marker. Reading can be stopped between two
//! keys and resumed later from a [`Bookmark`].

mod whole;

pub use whole::{NextKey, WHOLE_BYTES_MAX, WholeKey, WholeValue};

use super::bytes::UnreadBytes;
use super::value::{Element, ReadStep, Templates, ValueReader, skip_of_module};
use super::{Interruption, Parsed, RdbKind, RdbVersion, checksum, codes};
use std::fmt;

/// The chunk size for uncompressed strings. Longer strings are yielded as several elements.
const PART_BYTES: u64 = 1 << 20;

/// Maximum total size of a file's hash templates, which are lists of field names shared between hashes.
const TEMPLATE_BYTES_MAX: usize = 64 << 20;

/// An item read from an RDB file.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// An auxiliary field with information about the file.
    Note {
        /// The field's name, such as `redis-ver`.
        name: Vec<u8>,
        /// The field's value.
        value: Vec<u8>,
    },
    /// The source code of a function library.
    Library(Vec<u8>),
    /// The start of a key. Its elements follow.
    Key(KeyRecord),
    /// An element of the current key.
    Element(Element),
    /// The end of the current key.
    KeyEnd {
        /// The part of the value that was dropped because dcache does not support it, if any.
        lost: Option<&'static str>,
    },
    /// The end of the file, with the result of verifying its checksum.
    End(Checksum),
}

/// A key's name and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRecord {
    /// The key's database.
    pub database: u64,
    /// The key's name.
    pub name: Vec<u8>,
    /// The expiry time in Unix milliseconds, if any.
    pub expires_at_ms: Option<u64>,
    /// Access information, which servers with an LRU or LFU eviction policy write.
    pub used: Option<LastUse>,
    /// The value's type, or a description of it if dcache does not support it.
    pub kind: Result<RdbKind, &'static str>,
    /// Whether the value is a [`marked`](crate::payload::marked) string.
    pub is_marked: bool,
}

/// A key's access information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastUse {
    /// The key's idle time in seconds.
    SecondsAgo(u64),
    /// The key's access frequency, as returned by `OBJECT FREQ`.
    Frequency(u8),
}

/// The result of verifying a file's checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The checksum matches.
    Right,
    /// The checksum does not match, so the file is corrupt.
    Wrong,
    /// The file was written without a checksum.
    None,
}

/// An error that prevents further reading of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The byte offset in the file at which the invalid record starts.
    pub at: u64,
    /// A description of the problem.
    pub why: String,
    /// Whether the error is in the header, so the file may be intact but in an unsupported format.
    pub is_foreign: bool,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (at byte {})", self.why, self.at)
    }
}

/// A position between two keys from which reading can resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bookmark {
    /// The byte offset in the file.
    pub at: u64,
    /// The file's RDB version.
    pub version: RdbVersion,
    /// The database selected at this position.
    pub database: u64,
    /// The checksum of all bytes before this position.
    pub checksum: u64,
}

#[derive(Debug)]
enum ReaderState {
    Magic,
    /// Between two records.
    Between,
    Value(Box<ValueReader>),
    /// Inside a module's auxiliary data.
    Module,
    End,
}

/// An incremental RDB file reader.
#[derive(Debug)]
pub struct FileReader {
    /// The input buffer. Bytes from index `read` onwards have not been parsed yet.
    received: Vec<u8>,
    read: usize,
    /// The file offset of the first unparsed byte.
    at: u64,
    checksum: u64,
    version: RdbVersion,
    state: ReaderState,
    database: u64,
    /// The expiry time of the next key.
    expires_at_ms: Option<u64>,
    used: Option<LastUse>,
    templates: Templates,
    template_bytes: usize,
    /// The file offset at which the current key starts.
    key_at: u64,
}

impl Default for FileReader {
    fn default() -> FileReader {
        FileReader::new()
    }
}

impl FileReader {
    /// Creates a reader positioned at the start of a file.
    pub fn new() -> FileReader {
        FileReader {
            received: Vec::new(),
            read: 0,
            at: 0,
            checksum: 0,
            version: RdbVersion(0),
            state: ReaderState::Magic,
            database: 0,
            expires_at_ms: None,
            used: None,
            templates: Templates::new(),
            template_bytes: 0,
            key_at: 0,
        }
    }

    /// Creates a reader that resumes at a bookmark. The caller must feed the file's bytes from `from.at` onwards.
    pub fn resume(from: Bookmark) -> FileReader {
        let Bookmark { at, version, database, checksum } = from;
        FileReader { at, version, database, checksum, state: ReaderState::Between, ..FileReader::new() }
    }

    /// Appends the next bytes of the file to the input buffer.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.received.drain(..self.read);
        self.read = 0;
        self.received.extend_from_slice(bytes);
    }

    /// Returns the number of bytes of the file that have been parsed.
    pub fn position(&self) -> u64 {
        self.at
    }

    /// Returns `true` if the end-of-file marker has been read.
    pub fn is_over(&self) -> bool {
        matches!(self.state, ReaderState::End)
    }

    /// Returns the bytes that have been fed but not parsed. After the end-of-file marker, these are not RDB data.
    pub fn unread(&self) -> &[u8] {
        &self.received[self.read..]
    }

    /// Returns the file's RDB version. Valid only after the first record has been read.
    pub fn version(&self) -> RdbVersion {
        self.version
    }

    /// Returns a bookmark for the current position. Returns `None` inside a key, or if later keys may depend on earlier
    /// hash templates.
    pub fn bookmark(&self) -> Option<Bookmark> {
        let is_between =
            matches!(self.state, ReaderState::Between) && self.expires_at_ms.is_none() && self.used.is_none();
        let FileReader { at, version, database, checksum, .. } = *self;
        (is_between && self.templates.is_empty()).then_some(Bookmark { at, version, database, checksum })
    }

    /// Returns the next record, or `None` if more input is needed or the file has ended.
    pub fn next_record(&mut self) -> Result<Option<Record>, Damage> {
        while !matches!(self.state, ReaderState::End) {
            let mut received = std::mem::take(&mut self.received);
            let mut rest = UnreadBytes(&received[self.read..]);
            let before = rest.0.len();
            let stepped = self.step(&mut rest);
            let taken = before - rest.0.len();
            if stepped.is_ok() {
                self.take(&received[self.read..self.read + taken]);
                self.read += taken;
            }
            std::mem::swap(&mut self.received, &mut received);

            match stepped {
                Ok(Some(record)) => return Ok(Some(record)),
                Ok(None) => {}
                Err(Interruption::More(_)) => return Ok(None),
                Err(Interruption::Bad(why)) => return Err(self.damage(why)),
            }
        }
        Ok(None)
    }

    /// Checks that the file was complete. Call this when the input ends.
    pub fn finish(&self) -> Result<(), Damage> {
        match self.state {
            ReaderState::End => Ok(()),
            ReaderState::Magic if self.received.is_empty() => Err(self.damage("the file is empty")),
            _ => {
                let at = self.at + (self.received.len() - self.read) as u64;
                Err(Damage { at, ..self.damage("the file is truncated") })
            }
        }
    }

    fn damage(&self, why: &str) -> Damage {
        let is_foreign = matches!(self.state, ReaderState::Magic);
        let at = if let ReaderState::Value(_) = self.state { self.key_at } else { self.at };
        Damage { at, why: why.into(), is_foreign }
    }

    fn take(&mut self, bytes: &[u8]) {
        self.at += bytes.len() as u64;
        self.checksum = checksum(self.checksum, bytes);
    }

    fn step(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<Option<Record>> {
        match &mut self.state {
            ReaderState::Magic => {
                self.version = magic(rest)?;
                self.state = ReaderState::Between;
                Ok(None)
            }
            ReaderState::Between => self.record(rest),
            ReaderState::Value(value) => Ok(match value.step(rest, &self.templates)? {
                ReadStep::Element(element) => Some(Record::Element(element)),
                ReadStep::Silent => None,
                ReadStep::End => {
                    let lost = value.lost();
                    self.state = ReaderState::Between;
                    Some(Record::KeyEnd { lost })
                }
            }),
            ReaderState::Module => {
                if skip_of_module(rest)? {
                    self.state = ReaderState::Between;
                }
                Ok(None)
            }
            ReaderState::End => Ok(None),
        }
    }

    /// Reads one opcode record or the start of a key.
    fn record(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<Option<Record>> {
        let is_valkey = self.version.is_valkey();

        match rest.byte()? {
            codes::END => return self.end(rest),
            codes::DATABASE => self.database = rest.length()?,
            codes::SIZES => rest.skip_lengths(2)?,
            codes::SLOT_SIZES => rest.skip_lengths(3)?,
            codes::NOTE => return Ok(Some(Record::Note { name: rest.text()?, value: rest.text()? })),
            codes::LIBRARY => return Ok(Some(Record::Library(rest.text()?))),
            codes::LIBRARY_OLD => {
                return Err(Interruption::Bad("unsupported function library format from a Redis 7 prerelease"));
            }
            codes::EXPIRES_MS => self.expires_at_ms = Some(rest.word()?),
            codes::EXPIRES_S => {
                let at = u32::from_le_bytes(rest.array()?);
                self.expires_at_ms = Some(u64::from(at) * 1000);
            }
            codes::IDLE => self.used = Some(LastUse::SecondsAgo(rest.length()?)),
            codes::FREQUENCY => self.used = Some(LastUse::Frequency(rest.byte()?)),
            codes::MODULE => {
                rest.length()?;
                // Skip the `when` field: its type opcode and its value.
                rest.skip_lengths(2)?;
                self.state = ReaderState::Module;
            }
            codes::KEY_NOTES if is_valkey => {
                rest.text()?;
                for _ in 0..rest.length()? {
                    rest.skip_lengths(2)?;
                }
            }
            codes::KEY_NOTES => skip_key_notes(rest)?,
            codes::HASH_TEMPLATE if !is_valkey => self.template(rest)?,
            codes::NEVER_EVICTED if !is_valkey => {}
            200..=220 => {
                return Err(Interruption::Bad(
                    "unsupported Dragonfly-specific record; save the file in Dragonfly with SAVE RDB",
                ));
            }
            number => return self.key(number, rest).map(Some),
        }

        Ok(None)
    }

    fn key(&mut self, number: u8, rest: &mut UnreadBytes<'_>) -> Parsed<Record> {
        let value = ValueReader::new(number, self.version, PART_BYTES).map_err(Interruption::Bad)?;
        let name = rest.text()?;
        let kind = value.kind.ok_or(value.foreign_name());
        let is_marked = kind == Ok(RdbKind::String) && rest.is_marked()?;

        self.key_at = self.at;
        self.state = ReaderState::Value(Box::new(value));

        let expires_at_ms = self.expires_at_ms.take();
        let used = self.used.take();
        Ok(Record::Key(KeyRecord { database: self.database, name, expires_at_ms, used, kind, is_marked }))
    }

    fn template(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<()> {
        let number = rest.length()?;
        let mut names = Vec::new();
        for _ in 0..rest.length()? {
            names.push(rest.text()?);
        }

        let bytes = names.iter().map(|name: &Vec<u8>| name.len() + 48).sum::<usize>() + 48;
        if self.template_bytes + bytes > TEMPLATE_BYTES_MAX {
            return Err(Interruption::Bad("hash templates exceed 64 MiB"));
        }

        self.template_bytes += bytes;
        self.templates.insert(number, names);
        Ok(())
    }

    fn end(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<Option<Record>> {
        // Files from before Redis 2.6 have no checksum.
        let written = if self.version.0 < 5 { 0 } else { rest.word()? };
        let computed = checksum(self.checksum, &[codes::END]);
        self.state = ReaderState::End;
        Ok(Some(Record::End(match written {
            0 => Checksum::None,
            _ if written == computed => Checksum::Right,
            _ => Checksum::Wrong,
        })))
    }
}

fn magic(rest: &mut UnreadBytes<'_>) -> Parsed<RdbVersion> {
    let start: [u8; 9] = rest.array()?;
    if start.starts_with(b"VCS\x01") {
        return Err(Interruption::Bad(
            "whole-file compression (Valkey 9.2 or later) is not supported; save the file without it",
        ));
    }
    if start[0] == b'*' {
        return Err(Interruption::Bad("the file is an append-only file (AOF), not an RDB file"));
    }

    let digits = start.strip_prefix(b"REDIS").or(start.strip_prefix(b"VALKEY"));
    let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()).and_then(|digits| digits.parse().ok());
    let version = number.map(RdbVersion).ok_or(Interruption::Bad("the file is not an RDB file"))?;
    if version.is_valkey() != start.starts_with(b"VALKEY") || version.0 == 0 {
        return Err(Interruption::Bad("the file is not an RDB file"));
    }

    match version.is_known() {
        true => Ok(version),
        false => Err(Interruption::Bad("the file's RDB version is newer than this release supports; upgrade dcache")),
    }
}

/// Skips the module metadata that precedes a key.
pub(super) fn skip_key_notes(rest: &mut UnreadBytes<'_>) -> Parsed<()> {
    for _ in 0..rest.length()? {
        rest.bytes(4)?;
        while !skip_of_module(rest)? {}
    }
    Ok(())
}
