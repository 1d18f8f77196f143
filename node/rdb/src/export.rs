//! Exports a cluster's keys to an RDB file by issuing Redis commands.
//!
//! [`Export`] is a state machine that does no I/O. Its driver, either the CLI or a node, sends the requests, passes
//! back the replies and stores the file's bytes.
//!
//! ```text
//! libraries ─► for each database: SCAN ─► MEMORY USAGE of the page's keys ─► DUMP and PEXPIRETIME in batches ─► file
//! ```
//!
//! Memory use is bounded by one page of key names plus one batch of values, or the largest value. Each value is
//! captured as of its request, except for large collections, which are read in chunks (see [`large`]).
//!
//! Redis aborts if it loads a file with a duplicate key. When a slot's table splits, a scan can repeat a key shortly
//! after first returning it, so recent names are remembered. If partitions move during the scan, keys can also be
//! repeated much later. The driver must detect that and restart the export.

mod large;

use self::large::{ExportedPart, LargeExport};
use super::payload::{PayloadReader, body_of, libraries_of};
use super::write::{EncodedValue, FileWriter, ValueWriter};
use super::{Interruption, RdbKind, RdbVersion, types};
use dcache_protocol::resp::value::{Value, owned_args};
use std::collections::{BTreeMap, HashSet, VecDeque};

/// The number of key names requested per `SCAN`.
const PAGE: usize = 1000;

/// The limits on keys and bytes in one batch of `DUMP` requests.
const BATCH_KEYS: usize = 500;
const BATCH_BYTES: u64 = 8 << 20;

/// The number of recent key names remembered for deduplication. It is several times the size at which a slot's table
/// splits.
const REMEMBERED: usize = 16 << 10;

/// The limits on the number and total size of function libraries.
const LIBRARIES_MAX: usize = 1 << 16;
const LIBRARY_BYTES_MAX: usize = 512 << 20;

/// The selection of data to export.
#[derive(Clone, Debug)]
pub struct ExportFilter {
    /// The databases to export, in order.
    pub databases: Vec<u16>,
    /// A glob pattern that keys must match, or `None` for all keys.
    pub pattern: Option<Vec<u8>>,
    /// Whether to include function libraries.
    pub has_libraries: bool,
    /// The RDB version to write. If `None`, Redis 7.0's is used, or Redis 7.4's if the data requires it.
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

/// A pipeline of requests for one database. The replies must be returned in the same order.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestBatch {
    /// The database in which to run the requests.
    pub database: u16,
    /// The requests, each as a list of arguments.
    pub requests: Vec<Vec<Vec<u8>>>,
}

/// An export in progress.
#[derive(Debug)]
pub struct Export {
    wanted: ExportFilter,
    writer: FileWriter,
    /// The version that values are encoded for.
    target: RdbVersion,
    at: ExportPhase,
    /// The index of the current database in `wanted.databases`.
    index: usize,
    /// The `SCAN` cursor, or `None` once the current database has been fully scanned.
    cursor: Option<Vec<u8>>,
    /// Keys from the last page whose sizes have not been fetched yet.
    page: Vec<Vec<u8>>,
    /// Keys whose values have not been requested yet, with their approximate sizes in bytes.
    sized: VecDeque<(Vec<u8>, u64)>,
    /// The keys in the most recent `DUMP` batch.
    requested: Vec<Vec<u8>>,
    /// The large collection that is being read in chunks.
    large: Option<LargeExport>,
    seen: HashSet<Vec<u8>>,
    seen_in_order: VecDeque<Vec<u8>>,
    /// The number of keys written so far.
    pub keys: u64,
    /// The number of keys that were exported incompletely, by the feature that the target version lacks.
    pub partly: BTreeMap<&'static str, u64>,
}

const FIELD_EXPIRY: &str = "expiry of fields";

impl Export {
    /// Creates an export of the data that `wanted` selects.
    pub fn new(wanted: ExportFilter) -> Export {
        let writer = match wanted.version {
            Some(version) => FileWriter::new(version),
            None => FileWriter::rising(RdbVersion::REDIS_7, RdbVersion::REDIS_7_4),
        };
        Export {
            at: if wanted.has_libraries { ExportPhase::Libraries } else { ExportPhase::Page },
            target: wanted.version.unwrap_or(RdbVersion::REDIS_7_4),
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

    /// Like [`Export::new`] without a version, but uses Valkey 9's format if the data requires more than Redis 7.0's.
    pub fn for_valkey(wanted: ExportFilter) -> Export {
        let target = RdbVersion::VALKEY_9;
        Export { writer: FileWriter::rising(RdbVersion::REDIS_7, target), target, ..Export::new(wanted) }
    }

    /// Creates an export of everything in `databases`, for a driver that cannot rewrite the file's header at the end.
    ///
    /// The header always declares Redis 7.0's version. Redis 7.4 and later still load hashes with field TTLs from such
    /// a file, and other servers report an error.
    pub fn streamed(databases: Vec<u16>) -> Export {
        let wanted = ExportFilter { databases, pattern: None, has_libraries: true, version: None };
        Export { writer: FileWriter::new(RdbVersion::REDIS_7), ..Export::new(wanted) }
    }

    /// Returns the next requests to send, or `None` when the export is complete.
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
                self.large = Some(LargeExport::new(key, size, self.target));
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

    /// Processes the replies to the last batch. An error means that the file cannot be completed.
    pub fn take_replies(&mut self, replies: Vec<Value>) -> Result<(), String> {
        if let Some(Value::Error(text)) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
            return Err(text.clone());
        }

        let strange = || "unexpected reply from a node".to_string();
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
                // A null reply means that the key no longer exists.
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
                        // The key no longer exists.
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
            // A size of `BATCH_BYTES` gives the key a batch of its own.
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

    /// Counts a key that loses its field TTLs because the target version does not support them.
    fn note_expiries(&mut self, has_expiring_fields: bool) {
        if has_expiring_fields && self.target < RdbVersion::REDIS_7_4 {
            *self.partly.entry(FIELD_EXPIRY).or_default() += 1;
        }
    }

    /// Removes the keys that `is_wanted` rejects from the most recent page. Call it between `take_replies` and
    /// `next_batch`.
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
        let (&number, value) = body.split_first().ok_or("empty DUMP payload")?;

        let has_expiring_fields = number == types::HASH_WITH_EXPIRIES;
        let lowest = match number {
            types::STREAM_WITH_COUNTS => RdbVersion::REDIS_7,
            types::HASH_WITH_EXPIRIES => RdbVersion::REDIS_7_4,
            _ => RdbVersion::REDIS_5,
        };
        let target = self.target;
        let is_plain = number <= types::SORTED_SET || has_expiring_fields || number == types::STREAM_WITH_COUNTS;
        let database = u64::from(self.wanted.databases[self.index]);

        if is_plain && lowest <= target && !(has_expiring_fields && target.is_valkey()) {
            self.writer.raise_to(lowest);
            self.writer.key_of(database, key, expires_at_ms, number, value);
        } else {
            let written = rewritten(body, version, target).map_err(|why| format!("cannot read a value: {why}"))?;
            self.note_expiries(has_expiring_fields);
            self.writer.raise_to(written.version);
            self.writer.key(database, key, expires_at_ms, &written);
        }
        self.keys += 1;
        Ok(())
    }

    /// Returns the file's bytes produced since the last call.
    pub fn take_bytes(&mut self) -> Vec<u8> {
        self.writer.take()
    }

    /// Returns the file's final bytes and, if the version had to be raised, a header to write over the start of the
    /// file.
    pub fn finish(self) -> (Vec<u8>, Option<Vec<u8>>) {
        let head = self.writer.raised_head();
        (self.writer.finish(), head)
    }
}

/// Re-encodes a value for the `target` version.
fn rewritten(body: &[u8], version: RdbVersion, target: RdbVersion) -> Result<EncodedValue, &'static str> {
    let why = |stop| if let Interruption::Bad(why) = stop { why } else { "truncated value" };
    let mut reader = PayloadReader::new(body, version)?;
    let mut writer = ValueWriter::new(reader.kind().unwrap_or(RdbKind::String), target);
    while let Some(element) = reader.next_element().map_err(why)? {
        writer.element(&element);
    }
    Ok(writer.finish())
}
