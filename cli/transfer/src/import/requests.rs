//! Converts the records of a file into batches of requests.
//!
//! A value is normally sent as one `RESTORE`. A large value starts with a `RESTORE` of its first part, which replaces
//! any existing value and sets the expiry. The rest is appended with type-specific commands. Its length is checked at
//! the end, because a key that was evicted in between would contain only the later parts.
//!
//! With `--on-conflict keep`, a large value is preceded by `EXISTS`. This lets a resumed import distinguish its own
//! partial value from an existing one.

use super::commands::Scope;
use super::deadlines::key_id;
use super::encoded::EncodedPipeline;
use super::report::ImportReport;
use dcache_node::KeyFilter;
use dcache_protocol::glob::{Case, matches};
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::value::owned_args;
use dcache_rdb::file::{Bookmark, Checksum, KeyRecord, LastUse, Record, WholeKey};
use dcache_rdb::payload::{marked, of_value};
use dcache_rdb::value::{Element, StreamCounts};
use dcache_rdb::write::ValueWriter;
use dcache_rdb::{Id, RdbKind, RdbVersion};

/// Approximate maximum size of a value that is sent as a single `RESTORE`.
const WHOLE_BYTES: usize = 8 << 20;

/// Limits on the arguments and bytes of one request that appends to a large value.
const PART_ARGS: usize = 1000;
const PART_BYTES: usize = 1 << 20;

/// Limits on the requests and bytes of one batch.
const BATCH_REQUESTS: usize = 1000;
const BATCH_BYTES: usize = 4 << 20;

/// The selection of keys to import, and the handling of existing keys.
#[derive(Clone, Debug, Default)]
pub struct ImportFilter {
    /// Pairs of source and target database. If empty, all databases are imported with unchanged numbers.
    pub databases: Vec<(u64, u16)>,
    /// A glob pattern that keys must match.
    pub pattern: Option<Vec<u8>>,
    /// The keys to leave out, by their target database.
    pub is_excluded: Option<KeyFilter>,
    /// Whether to overwrite existing keys.
    pub replaces: bool,
    /// The source database and key of a large value that an interrupted run wrote in part. That key is always replaced.
    pub begun: Option<(u64, Vec<u8>)>,
}

impl ImportFilter {
    /// Returns the target for a source `database`, an error if its number is out of range, or `None` if it is not
    /// selected.
    pub fn target(&self, database: u64) -> Option<Result<u16, String>> {
        if self.databases.is_empty() {
            let own = u16::try_from(database).ok().filter(|database| *database < DATABASES);
            return Some(own.ok_or_else(|| format!("database {database}: dcache has {DATABASES}; see --database")));
        }
        self.databases.iter().find(|(from, _)| *from == database).map(|(_, to)| Ok(*to))
    }

    /// Like [`ImportFilter::target`], but also returns `None` if the key is not selected.
    fn target_of_key(&self, database: u64, key: &[u8]) -> Option<Result<u16, String>> {
        if self.pattern.as_ref().is_some_and(|pattern| !matches(pattern, key, Case::Sensitive)) {
            return None;
        }

        match (self.target(database)?, &self.is_excluded) {
            (Ok(target), Some(KeyFilter(is_excluded))) if is_excluded(target, key) => None,
            (target, _) => Some(target),
        }
    }
}

/// The role of a request, which determines how its reply is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A `SELECT` of this database.
    Select(u16),
    Library,
    /// A `RESTORE` of a complete value.
    Whole(StoredValue),
    /// An `EXISTS` check before a large value, to keep an existing key. Holds the key's source database.
    CheckExists(u64),
    /// The first part of a large value. If it is rejected, the remaining parts are not sent.
    First,
    Next,
    /// The final length check of a large value. Holds the minimum expected length.
    Last(StoredValue, u64),
}

/// The type and lifetime of a value that a request completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredValue {
    pub kind: RdbKind,
    /// The Unix time in milliseconds at which the key or its last hash field expires.
    pub expires_at_ms: Option<u64>,
}

#[derive(Debug, PartialEq)]
pub struct ImportRequest {
    pub args: Vec<Vec<u8>>,
    pub purpose: Purpose,
}

/// A batch of pipelined requests, with the counts that do not depend on their replies.
#[derive(Debug, Default)]
pub struct ImportBatch {
    pub requests: Vec<ImportRequest>,
    /// The requests for the keys that were added whole. They are independent of `requests`.
    pub whole_keys: EncodedPipeline,
    pub report: ImportReport,
    /// The position at which to resume once this batch has completed. `None` in the middle of a value.
    pub bookmark: Option<Bookmark>,
    /// The expiry times of the batch's keys, by [`key_id`]. Includes keys that have already expired.
    pub deadlines: Vec<(u64, Scope, u64)>,
    /// The database in which the replication stream starts, if the file names one.
    pub stream_database: Option<u64>,
    bytes: usize,
}

/// The state of the key that is being read.
struct Current {
    key: KeyRecord,
    kind: RdbKind,
    /// The `RESTORE` payload being built. `None` once the first part of a large value has been queued.
    writer: Option<ValueWriter>,
    /// Number of elements so far, or of bytes for a string. Hash fields with a TTL are excluded, because they may
    /// expire before the length check.
    length: u64,
    /// The earliest and the latest expiry time of a hash's fields.
    field_expiries: Option<(u64, u64)>,
    /// The arguments collected for the next request of a large value.
    part: Vec<Vec<u8>>,
    part_bytes: usize,
    last_id: Id,
    group: Vec<u8>,
    consumer: Vec<u8>,
}

pub struct ImportRequests {
    wanted: ImportFilter,
    now_ms: u64,
    selected: Option<u16>,
    current: Option<Current>,
    /// The tag hashes of the next key, if it has any.
    pub tags: Vec<u64>,
    /// The client flags of the next key, if it is a memcached item.
    pub flags: u32,
    batch: ImportBatch,
    /// Batches that are ready to be sent.
    pub ready: Vec<ImportBatch>,
}

fn id_text(id: Id) -> Vec<u8> {
    format!("{}-{}", id.ms, id.sequence).into_bytes()
}

fn number(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

impl ImportRequests {
    /// Creates a converter that skips keys which have expired by Unix time `now_ms`.
    pub fn new(wanted: ImportFilter, now_ms: u64) -> ImportRequests {
        ImportRequests {
            wanted,
            now_ms,
            selected: None,
            current: None,
            tags: Vec::new(),
            flags: 0,
            batch: ImportBatch::default(),
            ready: Vec::new(),
        }
    }

    /// Adds the next record. `bookmark` is set if reading can resume after it.
    pub fn take(&mut self, record: Record, position: u64, bookmark: Option<Bookmark>) {
        self.note(record);
        self.batch.report.bytes = position;
        if bookmark.is_some() {
            self.batch.bookmark = bookmark;
            self.flush_when_full();
        }
    }

    /// Like `take`, but for a record after which reading cannot resume.
    pub fn take_inner(&mut self, record: Record) {
        let is_end = matches!(record, Record::KeyEnd { .. });
        self.note(record);
        if is_end {
            self.flush_when_full();
        }
    }

    /// Adds a key without decoding its value. The key replaces any existing one, and is not a checkpoint.
    pub fn take_whole(&mut self, key: &WholeKey<'_>) {
        debug_assert!(self.wanted.replaces, "whole keys replace existing ones");
        let report = &mut self.batch.report;

        match self.wanted.target_of_key(key.database, &key.name) {
            None => report.left_out += 1,
            Some(_) if key.expires_at_ms.is_some_and(|at| at <= self.now_ms) => report.expired += 1,
            Some(Err(why)) => report.skipped(&why, &key.name),
            Some(Ok(target)) => self.batch.whole_keys.push_key(target, key),
        }

        if self.batch.whole_keys.len() >= BATCH_REQUESTS || self.batch.whole_keys.bytes().len() >= BATCH_BYTES {
            self.flush();
        }
    }

    /// Closes the current batch, with `bookmark` as its checkpoint.
    pub fn flush_at(&mut self, bookmark: Bookmark) {
        self.batch.report.bytes = bookmark.at;
        self.batch.bookmark = Some(bookmark);
        self.flush();
    }

    fn note(&mut self, record: Record) {
        match record {
            Record::Note { name, value } => {
                // KeyDB stores the expiries of members in auxiliary fields after their key.
                if name == b"keydb-subexpire-key" {
                    self.batch.report.partly("expiry of its members, as KeyDB has it", &value);
                }

                // A replica forwards its primary's stream, which does not start with `SELECT`.
                if name == b"repl-stream-db" {
                    self.batch.stream_database = String::from_utf8_lossy(&value).parse().ok();
                }
            }
            Record::Library(code) => {
                let mut request = owned_args(&[b"FUNCTION", b"LOAD"]);
                if self.wanted.replaces {
                    request.push(b"REPLACE".to_vec());
                }

                request.push(code);
                self.push(request, Purpose::Library);
            }
            Record::Key(key) => self.begin(key),
            Record::Element(element) => self.element(&element),
            Record::KeyEnd { lost } => self.end_key(lost),
            Record::End(checksum) => {
                self.batch.report.checksum = match checksum {
                    Checksum::Right => Some(true),
                    Checksum::Wrong => Some(false),
                    Checksum::None => None,
                };
            }
        }
    }

    fn flush_when_full(&mut self) {
        if self.batch.requests.len().max(self.batch.deadlines.len()) >= BATCH_REQUESTS
            || self.batch.bytes >= BATCH_BYTES
        {
            self.flush();
        }
    }

    /// Closes the current batch, even if it is not full.
    pub fn flush(&mut self) {
        self.ready.push(std::mem::take(&mut self.batch));
    }

    fn push(&mut self, args: Vec<Vec<u8>>, purpose: Purpose) {
        self.batch.bytes += args.iter().map(Vec::len).sum::<usize>();
        self.batch.requests.push(ImportRequest { args, purpose });
    }

    fn begin(&mut self, key: KeyRecord) {
        let target = self.wanted.target_of_key(key.database, &key.name);
        let report = &mut self.batch.report;
        let Some(target) = target else {
            report.left_out += 1;
            return;
        };

        if let Some(at_ms) = key.expires_at_ms {
            self.batch.deadlines.push((key_id(key.database, &key.name), Scope::Key, at_ms));
        }
        if key.expires_at_ms.is_some_and(|at| at <= self.now_ms) {
            report.expired += 1;
            return;
        }

        let (target, kind) = match (target, key.kind) {
            (Ok(target), Ok(kind)) => (target, kind),
            (Err(why), _) => return report.skipped(&why, &key.name),
            (_, Err(what)) => return report.skipped(&format!("{what}, which dcache does not have"), &key.name),
        };

        if self.selected != Some(target) {
            self.push(owned_args(&[b"SELECT", target.to_string().as_bytes()]), Purpose::Select(target));
            self.selected = Some(target);
        }

        self.current = Some(Current {
            key,
            kind,
            writer: Some(ValueWriter::new(kind, RdbVersion::REDIS_7_4)),
            length: 0,
            field_expiries: None,
            part: Vec::new(),
            part_bytes: 0,
            last_id: Id::default(),
            group: Vec::new(),
            consumer: Vec::new(),
        });
    }

    fn element(&mut self, element: &Element) {
        let Some(mut current) = self.current.take() else { return };
        current.note(element);

        match &mut current.writer {
            Some(writer) => {
                writer.element(element);
                // Appending to a memcached item would reset its flags.
                if writer.bytes() > WHOLE_BYTES && self.flags == 0 {
                    let payload = current.first_part(element);
                    // Close the batch after each of these requests, because its reply decides whether the rest is sent.
                    if !self.replaces(&current.key) {
                        self.push(
                            owned_args(&[b"EXISTS", &current.key.name]),
                            Purpose::CheckExists(current.key.database),
                        );
                        self.flush();
                    }
                    self.push(self.restore(&current.key, payload), Purpose::First);
                    self.flush();
                }
            }
            None => {
                for args in current.add(element) {
                    self.push(args, Purpose::Next);
                }
                if self.batch.bytes >= BATCH_BYTES {
                    self.flush();
                }
            }
        }

        self.current = Some(current);
    }

    /// Adds `report` to the counts of the current batch.
    pub fn report(&mut self, report: ImportReport) {
        self.batch.report.add(report);
    }

    /// Reports that the current key, if it is being imported, lacks the data described by `what`.
    pub fn omit(&mut self, what: &str) {
        if let Some(current) = &self.current {
            self.batch.report.partly(what, &current.key.name);
        }
    }

    /// Warns about the current key if there is a `doubt`.
    pub fn suspect(&mut self, doubt: Option<&str>) {
        if let Some((current, doubt)) = self.current.as_ref().zip(doubt) {
            self.batch.report.suspect(doubt, &current.key.name);
        }
    }

    /// Reports the item `what` as skipped for the reason `why`.
    pub fn skip(&mut self, why: &str, what: &[u8]) {
        self.batch.report.skipped(why, what);
    }

    /// Reports `keys` keys of the item `what` as skipped for the reason `why`.
    pub fn skip_many(&mut self, keys: u64, why: &str, what: &[u8]) {
        self.batch.report.skipped_many(keys, why, what);
    }

    fn replaces(&self, key: &KeyRecord) -> bool {
        let is_begun = |(database, name): &(u64, Vec<u8>)| (*database, name) == (key.database, &key.name);
        self.wanted.replaces || self.wanted.begun.as_ref().is_some_and(is_begun)
    }

    fn restore(&self, key: &KeyRecord, payload: Vec<u8>) -> Vec<Vec<u8>> {
        let mut request = vec![b"RESTORE".to_vec(), key.name.clone(), number(key.expires_at_ms.unwrap_or(0)), payload];
        request.push(b"ABSTTL".to_vec());
        if self.replaces(key) {
            request.push(b"REPLACE".to_vec());
        }
        if !self.tags.is_empty() {
            request.extend([b"TAGHASHES".to_vec(), number(self.tags.len() as u64)]);
            request.extend(self.tags.iter().map(|hash| number(*hash)));
        }
        if self.flags != 0 && self.selected == Some(0) {
            request.extend([b"FLAGS".to_vec(), number(self.flags.into())]);
        }
        match key.used {
            Some(LastUse::SecondsAgo(seconds)) => request.extend([b"IDLETIME".to_vec(), number(seconds)]),
            Some(LastUse::Frequency(frequency)) => request.extend([b"FREQ".to_vec(), number(frequency.into())]),
            None => {}
        }
        request
    }

    fn end_key(&mut self, lost: Option<&'static str>) {
        let Some(mut current) = self.current.take() else { return };
        if let Some(lost) = lost {
            self.batch.report.partly(lost, &current.key.name);
        }

        let mut value = StoredValue { kind: current.kind, expires_at_ms: current.key.expires_at_ms };
        if let Some((earliest, latest)) = current.field_expiries {
            self.batch.deadlines.push((key_id(current.key.database, &current.key.name), Scope::HashField, earliest));
            if current.length == 0 {
                value.expires_at_ms = Some(value.expires_at_ms.map_or(latest, |at_ms| at_ms.min(latest)));
            }
        }

        match current.writer.take() {
            Some(writer) => {
                let written = writer.finish();
                let payload = of_value(if current.key.is_marked { marked(written) } else { written });
                self.push(self.restore(&current.key, payload), Purpose::Whole(value));
            }
            None => {
                if let Some(args) = current.take_part() {
                    self.push(args, Purpose::Next);
                }
                let length_of: &[u8] = match current.kind {
                    RdbKind::String => b"STRLEN",
                    RdbKind::List => b"LLEN",
                    RdbKind::Set => b"SCARD",
                    RdbKind::SortedSet => b"ZCARD",
                    RdbKind::Hash => b"HLEN",
                    RdbKind::Stream => b"XLEN",
                };
                let purpose = Purpose::Last(value, current.length);
                self.push(owned_args(&[length_of, &current.key.name]), purpose);
            }
        }
    }
}

impl Current {
    fn note(&mut self, element: &Element) {
        match element {
            Element::Text(text) => self.length += text.len() as u64,
            Element::Item(_) | Element::Member(_) | Element::Scored { .. } => self.length += 1,
            Element::Field { expires_at_ms: None, .. } => self.length += 1,
            Element::Field { expires_at_ms: Some(at), .. } => {
                let (earliest, latest) = self.field_expiries.unwrap_or((*at, *at));
                self.field_expiries = Some((earliest.min(*at), latest.max(*at)));
            }
            Element::Entry { id, .. } => {
                self.length += 1;
                self.last_id = *id;
            }
            Element::Group { name, .. } => self.group.clone_from(name),
            Element::Consumer { name, .. } => self.consumer.clone_from(name),
            Element::State { .. } | Element::Pending { .. } => {}
        }
    }

    /// Returns the `RESTORE` payload of the elements so far, of which `last` is the most recent.
    fn first_part(&mut self, last: &Element) -> Vec<u8> {
        let Some(mut writer) = self.writer.take() else { return Vec::new() };
        if let Element::Entry { .. } = last {
            writer
                .state(self.last_id, Some(StreamCounts { max_deleted_id: Id::default(), entries_added: self.length }));
        }
        of_value(writer.finish())
    }

    /// Returns the request that is being collected, or `None` if it is empty.
    fn take_part(&mut self) -> Option<Vec<Vec<u8>>> {
        self.part_bytes = 0;
        Some(std::mem::take(&mut self.part)).filter(|part| !part.is_empty())
    }

    /// Returns the requests that append `element` to a large value. Simple elements are batched, so the result may be
    /// empty.
    fn add(&mut self, element: &Element) -> Vec<Vec<Vec<u8>>> {
        let key = self.key.name.clone();
        let (command, elements): (&[u8], Vec<Vec<u8>>) = match element {
            Element::Text(text) => return vec![owned_args(&[b"APPEND", &key, text])],
            Element::Item(item) => (b"RPUSH", vec![item.clone()]),
            Element::Member(member) => (b"SADD", vec![member.clone()]),
            Element::Scored { member, score } => (b"ZADD", vec![format!("{score:e}").into_bytes(), member.clone()]),
            Element::Field { field, value, expires_at_ms: None } => (b"HSET", vec![field.clone(), value.clone()]),
            Element::Field { field, value, expires_at_ms: Some(at) } => {
                let expire = owned_args(&[b"HPEXPIREAT", &key, &number(*at), b"FIELDS", b"1", field]);
                return vec![owned_args(&[b"HSET", &key, field, value]), expire];
            }
            Element::Entry { id, fields, .. } => {
                let mut request = owned_args(&[b"XADD", &key, &id_text(*id)]);
                for (name, value) in fields {
                    request.extend([name.clone(), value.clone()]);
                }
                return vec![request];
            }
            Element::State { last_id, counts } => {
                let mut request = owned_args(&[b"XSETID", &key, &id_text(*last_id)]);
                if let Some(StreamCounts { max_deleted_id, entries_added }) = counts {
                    request.extend(owned_args(&[b"ENTRIESADDED", &number(*entries_added)]));
                    request.extend(owned_args(&[b"MAXDELETEDID", &id_text(*max_deleted_id)]));
                }
                return vec![request];
            }
            Element::Group { name, last_delivered, entries_read } => {
                let mut request = owned_args(&[b"XGROUP", b"CREATE", &key, name, &id_text(*last_delivered)]);
                if let Some(read) = entries_read {
                    request.extend(owned_args(&[b"ENTRIESREAD", &number(*read)]));
                }
                return vec![request];
            }
            Element::Consumer { name, .. } => {
                return vec![owned_args(&[b"XGROUP", b"CREATECONSUMER", &key, &self.group, name])];
            }
            Element::Pending { id, delivered_ms, count } => {
                let mut request = owned_args(&[b"XCLAIM", &key, &self.group, &self.consumer, b"0", &id_text(*id)]);
                request.extend(owned_args(&[b"TIME", &number(*delivered_ms), b"RETRYCOUNT", &number(*count)]));
                request.extend(owned_args(&[b"FORCE", b"JUSTID"]));
                return vec![request];
            }
        };

        if self.part.is_empty() {
            self.part = owned_args(&[command, &key]);
        }
        self.part_bytes += elements.iter().map(Vec::len).sum::<usize>();
        self.part.extend(elements);

        match self.part.len() >= PART_ARGS || self.part_bytes >= PART_BYTES {
            true => self.take_part().into_iter().collect(),
            false => Vec::new(),
        }
    }
}
