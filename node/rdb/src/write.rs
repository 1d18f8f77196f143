//! Writes values and files, in plain forms that all servers read.
//!
//! ```text
//!   value  count │ element …                      a list, a set, a sorted set, a hash
//!   hash   soonest expiry u64 │ count │ (after that, + 1; 0: never │ field │ value) …          if fields expire, for Redis 7.4
//!          count │ (field │ value │ expiry i64 or -1) …                                        and for Valkey 9
//!   file   magic │ notes │ library … │ database │ key … │ end │ CRC-64
//! ```
//!
//! The number of elements stands before them, so a value is whole before it is written. Before 7.4 Redis knows no expiring fields: with
//! versions below 12 they stay for good.

use super::bytes::{UnreadBytes, put_length, put_text};
use super::stream::StreamWriter;
use super::value::{Element, StreamCounts};
use super::{Id, RdbKind, RdbVersion, checksum, codes, types};

/// A value that is being written. Elements that its kind does not have are left out.
#[derive(Debug)]
pub struct ValueWriter {
    kind: RdbKind,
    version: RdbVersion,
    count: u64,
    body: Vec<u8>,
    /// Of a hash: where fields that expire begin in the body, and when they do.
    expiries: Vec<(usize, u64)>,
    stream: StreamWriter,
}

/// A value as it stands in files and payloads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedValue {
    /// The number of its type.
    pub number: u8,
    pub value: Vec<u8>,
    /// The lowest that has this type.
    pub version: RdbVersion,
}

impl ValueWriter {
    /// For files and payloads of a version. It decides how expiries of fields are told.
    pub fn new(kind: RdbKind, version: RdbVersion) -> ValueWriter {
        let (body, expiries, stream) = (Vec::new(), Vec::new(), StreamWriter::default());
        ValueWriter { kind, version, count: 0, body, expiries, stream }
    }

    /// About how many there are so far.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.stream.bytes()
    }

    /// An item, a member, or a part of a string.
    pub fn text(&mut self, text: &[u8]) {
        if self.kind == RdbKind::String {
            return self.body.extend_from_slice(text);
        }
        self.count += 1;
        put_text(text, &mut self.body);
    }

    pub fn scored(&mut self, member: &[u8], score: f64) {
        self.text(member);
        self.body.extend_from_slice(&score.to_bits().to_le_bytes());
    }

    pub fn field(&mut self, field: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
        if let Some(at) = expires_at_ms.filter(|_| self.version >= RdbVersion::REDIS_7_4) {
            self.expiries.push((self.body.len(), at));
        }
        self.text(field);
        put_text(value, &mut self.body);
    }

    pub fn entry(&mut self, id: Id, begins: bool, fields: &[(&[u8], &[u8])]) {
        self.stream.entry(id, begins, fields);
    }

    pub fn state(&mut self, last_id: Id, counts: Option<StreamCounts>) {
        self.stream.state(last_id, counts.filter(|_| self.version >= RdbVersion::REDIS_7));
    }

    pub fn group(&mut self, name: &[u8], last_delivered: Id, entries_read: Option<u64>) {
        self.stream.group(name, last_delivered, entries_read);
    }

    pub fn consumer(&mut self, name: &[u8], seen_ms: u64) {
        self.stream.consumer(name, seen_ms);
    }

    pub fn pending(&mut self, id: Id, delivered_ms: u64, count: u64) {
        self.stream.pending(id, delivered_ms, count);
    }

    pub fn element(&mut self, element: &Element) {
        match element {
            Element::Text(text) | Element::Item(text) | Element::Member(text) => self.text(text),
            Element::Scored { member, score } => self.scored(member, *score),
            Element::Field { field, value, expires_at_ms } => self.field(field, value, *expires_at_ms),
            Element::Entry { id, begins, fields } => {
                let fields: Vec<(&[u8], &[u8])> = fields.iter().map(|(name, value)| (&name[..], &value[..])).collect();
                self.entry(*id, *begins, &fields);
            }
            Element::State { last_id, counts } => self.state(*last_id, *counts),
            Element::Group { name, last_delivered, entries_read } => self.group(name, *last_delivered, *entries_read),
            Element::Consumer { name, seen_ms, .. } => self.consumer(name, *seen_ms),
            Element::Pending { id, delivered_ms, count } => self.pending(*id, *delivered_ms, *count),
        }
    }

    pub fn finish(self) -> EncodedValue {
        let number = match self.kind {
            RdbKind::String => types::STRING,
            RdbKind::List => types::LIST,
            RdbKind::Set => types::SET,
            RdbKind::SortedSet => types::SORTED_SET,
            RdbKind::Hash if !self.expiries.is_empty() => return self.finish_expiring(),
            RdbKind::Hash => types::HASH,
            RdbKind::Stream => {
                let (number, value) = self.stream.finish();
                let version = if number == types::STREAM { RdbVersion::REDIS_5 } else { RdbVersion::REDIS_7 };
                return EncodedValue { number, value, version };
            }
        };
        // The length of a string, or how many elements there are.
        let length = if self.kind == RdbKind::String { self.body.len() as u64 } else { self.count };
        EncodedValue { number, value: behind(length, self.body), version: RdbVersion::REDIS_5 }
    }

    fn finish_expiring(self) -> EncodedValue {
        let is_valkey = self.version.is_valkey();
        let soonest = self.expiries.iter().map(|(_, at)| *at).min().unwrap_or_default();
        let mut value = Vec::with_capacity(self.body.len() + 9 * self.count as usize + 16);
        if !is_valkey {
            value.extend_from_slice(&soonest.to_le_bytes());
        }
        put_length(self.count, &mut value);
        let (mut rest, mut expiries) = (UnreadBytes(&self.body), self.expiries.iter().copied().peekable());
        while !rest.0.is_empty() {
            let before = rest.0;
            let expires_at_ms = expiries.next_if(|(from, _)| *from == self.body.len() - before.len()).map(|(_, at)| at);
            // It was written just before: a field and its value.
            let is_whole = rest.skip_text().and_then(|()| rest.skip_text());
            debug_assert!(is_whole.is_ok());
            if !is_valkey {
                put_length(expires_at_ms.map_or(0, |at| at - soonest + 1), &mut value);
            }
            value.extend_from_slice(&before[..before.len() - rest.0.len()]);
            if is_valkey {
                value.extend_from_slice(&expires_at_ms.unwrap_or(u64::MAX).to_le_bytes());
            }
        }
        match is_valkey {
            true => EncodedValue { number: types::VALKEY_HASH_WITH_EXPIRIES, value, version: RdbVersion::VALKEY_9 },
            false => EncodedValue { number: types::HASH_WITH_EXPIRIES, value, version: RdbVersion::REDIS_7_4 },
        }
    }
}

/// Puts a length before bytes, in their own memory.
fn behind(length: u64, mut bytes: Vec<u8>) -> Vec<u8> {
    let mut head = Vec::new();
    put_length(length, &mut head);
    bytes.splice(0..0, head);
    bytes
}

/// A file that is being written. Its bytes are to be taken now and then.
#[derive(Debug)]
pub struct FileWriter {
    version: RdbVersion,
    /// Written and not taken.
    pub out: Vec<u8>,
    /// Of all that was taken.
    checksum: u64,
    database: Option<u64>,
    /// A version that the file may turn out to need, and the checksum that it then has of all that was taken.
    higher: Option<(RdbVersion, Option<u64>)>,
    is_raised: bool,
}

fn magic(version: RdbVersion) -> String {
    if version.is_valkey() { format!("VALKEY{:03}", version.0) } else { format!("REDIS{:04}", version.0) }
}

impl FileWriter {
    pub fn new(version: RdbVersion) -> FileWriter {
        let out = magic(version).into_bytes();
        FileWriter { version, out, checksum: 0, database: None, higher: None, is_raised: false }
    }

    /// Begins with one version and may end with another. Which one it is stands in the first bytes, so these are known at the end:
    /// [`FileWriter::raised_head`].
    pub fn rising(version: RdbVersion, higher: RdbVersion) -> FileWriter {
        FileWriter { higher: Some((higher, None)), ..FileWriter::new(version) }
    }

    /// What comes next needs this version.
    pub fn raise_to(&mut self, version: RdbVersion) {
        self.is_raised |= version > self.version && self.higher.is_some();
    }

    /// What has to stand at the file's beginning, if that is not what was written there.
    pub fn raised_head(&self) -> Option<Vec<u8>> {
        let (higher, _) = self.higher.filter(|_| self.is_raised)?;
        Some(magic(higher).into_bytes())
    }

    /// Something about the file, by name. Servers skip what they do not know.
    pub fn note(&mut self, name: &str, value: &str) {
        self.out.push(codes::NOTE);
        put_text(name.as_bytes(), &mut self.out);
        put_text(value.as_bytes(), &mut self.out);
    }

    pub fn library(&mut self, code: &[u8]) {
        self.out.push(codes::LIBRARY);
        put_text(code, &mut self.out);
    }

    /// A key of a database; keys of one database should follow each other. The expiry is in Unix ms.
    pub fn key(&mut self, database: u64, key: &[u8], expires_at_ms: Option<u64>, written: &EncodedValue) {
        self.key_of(database, key, expires_at_ms, written.number, &written.value);
    }

    /// The same, of a value that may be too large to be there twice.
    pub fn large_key(&mut self, database: u64, key: &[u8], expires_at_ms: Option<u64>, written: EncodedValue) {
        self.key_of(database, key, expires_at_ms, written.number, &[]);
        let head = std::mem::replace(&mut self.out, written.value);
        self.out.splice(0..0, head);
    }

    /// The same, by the type's number and the value as it stands in files.
    pub fn key_of(&mut self, database: u64, key: &[u8], expires_at_ms: Option<u64>, number: u8, value: &[u8]) {
        if self.database != Some(database) {
            self.out.push(codes::DATABASE);
            put_length(database, &mut self.out);
            self.database = Some(database);
        }
        if let Some(at) = expires_at_ms {
            self.out.push(codes::EXPIRES_MS);
            self.out.extend_from_slice(&at.to_le_bytes());
        }
        self.out.push(number);
        put_text(key, &mut self.out);
        self.out.extend_from_slice(value);
    }

    /// What was written since the last time.
    pub fn take(&mut self) -> Vec<u8> {
        let taken = std::mem::take(&mut self.out);
        if let Some((version, sum)) = &mut self.higher {
            *sum = Some(match *sum {
                Some(sum) => checksum(sum, &taken),
                // The first bytes are the version.
                None => {
                    let head = magic(*version);
                    checksum(checksum(0, head.as_bytes()), &taken[head.len()..])
                }
            });
        }
        self.checksum = checksum(self.checksum, &taken);
        taken
    }

    /// The rest.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(codes::END);
        let mut rest = self.take();
        let raised = self.higher.filter(|_| self.is_raised).and_then(|(_, sum)| sum);
        let checksum = raised.unwrap_or(self.checksum);
        rest.extend_from_slice(&checksum.to_le_bytes());
        rest
    }
}
