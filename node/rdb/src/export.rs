//! Writes a file of all that a cluster answers: requests out, replies in, bytes of the file out. Whoever drives it sends the requests and
//! keeps the bytes, a command or a node.
//!
//! ```text
//! libraries ─► for each database: SCAN ─► MEMORY USAGE of the page's keys ─► DUMP and PEXPIRETIME of as many as fit ─► file
//! ```
//!
//! Memory is that of a page of names and of one batch of values, or of the largest value. Each value is as it was when it was asked for, but
//! for large collections, which are read in parts ([`large`]).
//!
//! Servers end when a file that they load has a key twice. A scan shows one twice while a table of its slot is parted, shortly after the
//! first time, so names are remembered for a while. It also does when partitions move to other nodes, or shows keys not at all: the driver has
//! to look whether any did, and then to begin anew.

mod large;

use self::large::{ExportedPart, LargeExport};
use super::payload::{PayloadReader, body_of, libraries_of};
use super::write::{EncodedValue, FileWriter, ValueWriter};
use super::{Interruption, RdbKind, RdbVersion, types};
use dcache_protocol::resp::value::{Value, owned_args};
use std::collections::{BTreeMap, HashSet, VecDeque};

/// Names asked for at once.
const PAGE: usize = 1000;

/// Values asked for at once.
const BATCH_KEYS: usize = 500;
const BATCH_BYTES: u64 = 8 << 20;

/// Names that are remembered: several times what a table of a slot has when it is parted.
const REMEMBERED: usize = 16 << 10;

/// Libraries of functions, and their bytes.
const LIBRARIES_MAX: usize = 1 << 16;
const LIBRARY_BYTES_MAX: usize = 512 << 20;

/// What goes into a file.
#[derive(Clone, Debug)]
pub struct ExportFilter {
    pub databases: Vec<u16>,
    pub pattern: Option<Vec<u8>>,
    pub has_libraries: bool,
    /// None: the lowest that holds all there is.
    pub version: Option<RdbVersion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExportPhase {
    Libraries,
    Page,
    Sizes,
    Values,
    Large,
    End,
}

/// Requests of one database, which are answered in their order.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestBatch {
    pub database: u16,
    pub requests: Vec<Vec<Vec<u8>>>,
}

#[derive(Debug)]
pub struct Export {
    wanted: ExportFilter,
    writer: FileWriter,
    at: ExportPhase,
    /// Which of the databases.
    index: usize,
    /// None: the database is through.
    cursor: Option<Vec<u8>>,
    /// Names of the last page whose values are still to be asked for.
    page: Vec<Vec<u8>>,
    /// The same, with about how many bytes they have.
    sized: VecDeque<(Vec<u8>, u64)>,
    /// Those whose values were asked for last.
    requested: Vec<Vec<u8>>,
    /// The one that is being read in parts.
    large: Option<LargeExport>,
    seen: HashSet<Vec<u8>>,
    seen_in_order: VecDeque<Vec<u8>>,
    pub keys: u64,
    /// Keys of which something has no place in the version asked for, by what that is.
    pub partly: BTreeMap<&'static str, u64>,
}

const FIELD_EXPIRY: &str = "expiry of fields";

impl Export {
    pub fn new(wanted: ExportFilter) -> Export {
        let writer = match wanted.version {
            Some(version) => FileWriter::new(version),
            None => FileWriter::rising(RdbVersion::REDIS_7, RdbVersion::REDIS_7_4),
        };
        Export {
            at: if wanted.has_libraries { ExportPhase::Libraries } else { ExportPhase::Page },
            wanted,
            writer,
            index: 0,
            cursor: Some(b"0".to_vec()),
            page: Vec::new(),
            sized: VecDeque::new(),
            requested: Vec::new(),
            large: None,
            seen: HashSet::new(),
            seen_in_order: VecDeque::new(),
            keys: 0,
            partly: BTreeMap::new(),
        }
    }

    /// All that databases have, for somebody who cannot change the first bytes at the end: they tell the version of Redis 7, whatever comes.
    /// Redis 7.4 and later read hashes whose fields expire all the same; other servers say that they do not.
    pub fn streamed(databases: Vec<u16>) -> Export {
        let wanted = ExportFilter { databases, pattern: None, has_libraries: true, version: None };
        Export { writer: FileWriter::new(RdbVersion::REDIS_7), ..Export::new(wanted) }
    }

    /// What is to be asked next; none at the end.
    pub fn next_batch(&mut self) -> Option<RequestBatch> {
        if self.at == ExportPhase::Libraries {
            return Some(RequestBatch { database: 0, requests: vec![owned_args(&[b"FUNCTION", b"DUMP"])] });
        }
        loop {
            let Some(&database) = self.wanted.databases.get(self.index) else {
                self.at = ExportPhase::End;
                return None;
            };
            if self.large.is_none()
                && self.sized.front().is_some_and(|(_, size)| *size > BATCH_BYTES)
                && let Some((key, size)) = self.sized.pop_front()
            {
                self.large = Some(LargeExport::new(key, size, self.target()));
            }
            let requests = if let Some(large) = &self.large {
                self.at = ExportPhase::Large;
                large.requests()
            } else if !self.sized.is_empty() {
                self.at = ExportPhase::Values;
                self.values()
            } else if !self.page.is_empty() {
                self.at = ExportPhase::Sizes;
                self.page.iter().map(|key| owned_args(&[b"MEMORY", b"USAGE", key])).collect()
            } else if let Some(cursor) = &self.cursor {
                self.at = ExportPhase::Page;
                let mut request = owned_args(&[b"SCAN", cursor, b"COUNT", PAGE.to_string().as_bytes()]);
                if let Some(pattern) = &self.wanted.pattern {
                    request.extend(owned_args(&[b"MATCH", pattern]));
                }
                vec![request]
            } else {
                self.index += 1;
                self.cursor = Some(b"0".to_vec());
                self.seen.clear();
                self.seen_in_order.clear();
                continue;
            };
            return Some(RequestBatch { database, requests });
        }
    }

    fn target(&self) -> RdbVersion {
        self.wanted.version.unwrap_or(RdbVersion::REDIS_7_4)
    }

    fn values(&mut self) -> Vec<Vec<Vec<u8>>> {
        let mut bytes = 0;
        self.requested.clear();
        while let Some((key, size)) = self.sized.pop_front() {
            if !self.requested.is_empty() && (bytes + size > BATCH_BYTES || self.requested.len() == BATCH_KEYS) {
                self.sized.push_front((key, size));
                break;
            }
            bytes += size;
            self.requested.push(key);
        }
        self.requested
            .iter()
            .flat_map(|key| [owned_args(&[b"DUMP", key]), owned_args(&[b"PEXPIRETIME", key])])
            .collect()
    }

    /// Takes the replies to what was asked last. The error says why there can be no whole file.
    pub fn take_replies(&mut self, replies: Vec<Value>) -> Result<(), String> {
        if let Some(Value::Error(text)) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
            return Err(text.clone());
        }
        let strange = || "a node gave an answer that does not fit".to_string();
        match self.at {
            ExportPhase::Libraries => {
                let payload = replies.first().and_then(Value::as_bytes).ok_or_else(strange)?;
                for code in libraries_of(payload, LIBRARIES_MAX, LIBRARY_BYTES_MAX)? {
                    self.writer.library(&code);
                }
                self.at = ExportPhase::Page;
            }
            ExportPhase::Page => {
                let Some([cursor, keys]) = replies.first().and_then(Value::as_slice) else { return Err(strange()) };
                let cursor = cursor.as_bytes().ok_or_else(strange)?;
                self.cursor = Some(cursor.to_vec()).filter(|cursor| cursor != b"0");
                for key in keys.as_slice().ok_or_else(strange)? {
                    let key = key.as_bytes().ok_or_else(strange)?;
                    if self.is_new(key) {
                        self.page.push(key.to_vec());
                    }
                }
            }
            ExportPhase::Sizes => {
                // None: it is gone.
                let sizes = replies.iter().map(|size| size.as_integer().map(|size| size.unsigned_abs()));
                let sized = self.page.drain(..).zip(sizes);
                self.sized.extend(sized.filter_map(|(key, size)| Some((key, size?))));
            }
            ExportPhase::Values => {
                let requested = std::mem::take(&mut self.requested);
                for (key, pair) in requested.iter().zip(replies.as_chunks::<2>().0) {
                    match pair {
                        [Value::Bulk(payload), Value::Integer(at @ -1..)] => {
                            self.put(key, payload, u64::try_from(*at).ok())?;
                        }
                        // It is gone by now.
                        [Value::Null, _] | [_, Value::Integer(_)] => {}
                        _ => return Err(strange()),
                    }
                }
            }
            ExportPhase::Large => self.take_part(&replies)?,
            ExportPhase::End => {}
        }
        Ok(())
    }

    fn take_part(&mut self, replies: &[Value]) -> Result<(), String> {
        let Some(mut large) = self.large.take() else { return Ok(()) };
        match large.take_replies(replies)? {
            ExportedPart::More => self.large = Some(large),
            ExportedPart::Gone => {}
            // It is the only one of its batch.
            ExportedPart::ByDump => self.sized.push_front((large.key, BATCH_BYTES)),
            ExportedPart::Whole { written, expires_at_ms } => {
                let database = u64::from(self.wanted.databases[self.index]);
                self.note_expiries(large.has_expiring_fields);
                self.writer.raise_to(written.version);
                self.writer.large_key(database, &large.key, expires_at_ms, written);
                self.keys += 1;
            }
        }
        Ok(())
    }

    /// Fields that expire stay for good in files of old versions.
    fn note_expiries(&mut self, has_expiring_fields: bool) {
        if has_expiring_fields && self.target() < RdbVersion::REDIS_7_4 {
            *self.partly.entry(FIELD_EXPIRY).or_default() += 1;
        }
    }

    /// Leaves out names of the page that came last. Called between two steps.
    pub fn keep(&mut self, is_wanted: impl Fn(u16, &[u8]) -> bool) {
        let Some(&database) = self.wanted.databases.get(self.index) else { return };
        self.page.retain(|key| is_wanted(database, key));
    }

    fn is_new(&mut self, key: &[u8]) -> bool {
        if !self.seen.insert(key.to_vec()) {
            return false;
        }
        self.seen_in_order.push_back(key.to_vec());
        if self.seen_in_order.len() > REMEMBERED
            && let Some(first) = self.seen_in_order.pop_front()
        {
            self.seen.remove(&first);
        }
        true
    }

    fn put(&mut self, key: &[u8], payload: &[u8], expires_at_ms: Option<u64>) -> Result<(), String> {
        let (body, version) = body_of(payload)?;
        let (&number, value) = body.split_first().ok_or("a value is empty")?;
        let has_expiring_fields = number == types::HASH_WITH_EXPIRIES;
        let lowest = match number {
            types::STREAM_WITH_COUNTS => RdbVersion::REDIS_7,
            types::HASH_WITH_EXPIRIES => RdbVersion::REDIS_7_4,
            _ => RdbVersion::REDIS_5,
        };
        let target = self.target();
        let is_plain = number <= types::SORTED_SET || has_expiring_fields || number == types::STREAM_WITH_COUNTS;
        let database = u64::from(self.wanted.databases[self.index]);
        if is_plain && lowest <= target && !(has_expiring_fields && target.is_valkey()) {
            self.writer.raise_to(lowest);
            self.writer.key_of(database, key, expires_at_ms, number, value);
        } else {
            let written = rewritten(body, version, target).map_err(|why| format!("a value cannot be read: {why}"))?;
            self.note_expiries(has_expiring_fields);
            self.writer.key(database, key, expires_at_ms, &written);
        }
        self.keys += 1;
        Ok(())
    }

    /// What is to be written behind what was taken before.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        self.writer.take()
    }

    /// The end of the file, and what has to stand at its beginning instead of what was written there, if that has changed.
    pub fn finish(self) -> (Vec<u8>, Option<Vec<u8>>) {
        let head = self.writer.raised_head();
        (self.writer.finish(), head)
    }
}

/// A value in forms of another version.
fn rewritten(body: &[u8], version: RdbVersion, target: RdbVersion) -> Result<EncodedValue, &'static str> {
    let why = |stop| if let Interruption::Bad(why) = stop { why } else { "it ends too soon" };
    let mut reader = PayloadReader::new(body, version)?;
    let mut writer = ValueWriter::new(reader.kind().unwrap_or(RdbKind::String), target);
    while let Some(element) = reader.next_element().map_err(why)? {
        writer.element(&element);
    }
    Ok(writer.finish())
}
