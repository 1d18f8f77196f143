//! Writers for RDB values and files. They use plain encodings that every server can read.
//!
//! ```text
//!   value  count │ element …                                                          list, set, sorted set or hash
//!   hash   earliest expiry u64 │ count │ (offset + 1, or 0 for none │ field │ value) …  with field TTLs, Redis 7.4
//!          count │ (field │ value │ expiry i64 or -1) …                               with field TTLs, Valkey 9
//!   file   magic │ auxiliary fields │ library … │ database │ key … │ end │ CRC-64
//! ```
//!
//! The element count comes first, so a value is buffered in full before it is written. Redis before 7.4 has no hash
//! field TTLs, so they are dropped for RDB versions below 12.

use super::bytes::{UnreadBytes, put_length, put_text};
use super::stream::StreamWriter;
use super::value::{Element, StreamCounts};
use super::{Id, RdbKind, RdbVersion, checksum, codes, types};

/// An encoder for one value. The caller must add only elements that match the value's type.
#[derive(Debug)]
pub struct ValueWriter {
    kind: RdbKind,
    version: RdbVersion,
    count: u64,
    body: Vec<u8>,
    /// For each hash field with a TTL, its offset in `body` and its expiry time.
    expiries: Vec<(usize, u64)>,
    stream: StreamWriter,
}

/// A value in the encoding used by files and payloads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedValue {
    /// The type byte.
    pub number: u8,
    /// The encoded bytes that follow the type byte.
    pub value: Vec<u8>,
    /// The lowest RDB version that supports this type.
    pub version: RdbVersion,
}

impl ValueWriter {
    /// Creates an encoder for a value of type `kind`. The target `version` determines how hash field TTLs and stream
    /// counters are encoded.
    pub fn new(kind: RdbKind, version: RdbVersion) -> ValueWriter {
        ValueWriter { kind, version, count: 0, body: Vec::new(), expiries: Vec::new(), stream: StreamWriter::default() }
    }

    /// Returns the approximate size in bytes so far.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.stream.bytes()
    }

    /// Adds a list item, a set member or a chunk of a string.
    pub fn text(&mut self, text: &[u8]) {
        if self.kind == RdbKind::String {
            return self.body.extend_from_slice(text);
        }
        self.count += 1;
        put_text(text, &mut self.body);
    }

    /// Adds a sorted set member.
    pub fn scored(&mut self, member: &[u8], score: f64) {
        self.text(member);
        self.body.extend_from_slice(&score.to_bits().to_le_bytes());
    }

    /// Adds a hash field. Its expiry time is dropped if the target version does not support field TTLs.
    pub fn field(&mut self, field: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
        if let Some(at) = expires_at_ms.filter(|_| self.version >= RdbVersion::REDIS_7_4) {
            self.expiries.push((self.body.len(), at));
        }
        self.text(field);
        put_text(value, &mut self.body);
    }

    /// Adds a stream entry. If `begins` is set, the entry starts a new block.
    pub fn entry(&mut self, id: Id, begins: bool, fields: &[(&[u8], &[u8])]) {
        self.stream.entry(id, begins, fields);
    }

    /// Adds a stream's metadata. Must be called once, after all entries.
    pub fn state(&mut self, last_id: Id, counts: Option<StreamCounts>) {
        self.stream.state(last_id, counts.filter(|_| self.version >= RdbVersion::REDIS_7));
    }

    /// Adds a consumer group to a stream.
    pub fn group(&mut self, name: &[u8], last_delivered: Id, entries_read: Option<u64>) {
        self.stream.group(name, last_delivered, entries_read);
    }

    /// Adds a consumer to the most recently added group.
    pub fn consumer(&mut self, name: &[u8], seen_ms: u64) {
        self.stream.consumer(name, seen_ms);
    }

    /// Adds a pending entry to the most recently added consumer.
    pub fn pending(&mut self, id: Id, delivered_ms: u64, count: u64) {
        self.stream.pending(id, delivered_ms, count);
    }

    /// Adds an element of any kind.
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

    /// Returns the encoded value.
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

        // The prefix is the byte length of a string, or the element count of a collection.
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

        let mut rest = UnreadBytes(&self.body);
        let mut expiries = self.expiries.iter().copied().peekable();
        while !rest.0.is_empty() {
            let before = rest.0;
            let expires_at_ms = expiries.next_if(|(from, _)| *from == self.body.len() - before.len()).map(|(_, at)| at);
            // Skip one field and its value. This writer encoded them, so skipping cannot fail.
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

/// Prepends an encoded `length` to `bytes`, reusing its allocation.
fn behind(length: u64, mut bytes: Vec<u8>) -> Vec<u8> {
    let mut head = Vec::new();
    put_length(length, &mut head);
    bytes.splice(0..0, head);
    bytes
}

/// An RDB file writer. The caller should drain its output regularly with [`FileWriter::take`].
#[derive(Debug)]
pub struct FileWriter {
    version: RdbVersion,
    /// Output that has not been taken yet.
    pub out: Vec<u8>,
    /// The checksum of all output taken so far.
    checksum: u64,
    database: Option<u64>,
    /// The version to which the file may be raised, and the checksum that the output taken so far would have with that
    /// version's header.
    higher: Option<(RdbVersion, Option<u64>)>,
    is_raised: bool,
}

fn magic(version: RdbVersion) -> String {
    if version.is_valkey() { format!("VALKEY{:03}", version.0) } else { format!("REDIS{:04}", version.0) }
}

impl FileWriter {
    /// Starts a file with the given version.
    pub fn new(version: RdbVersion) -> FileWriter {
        let out = magic(version).into_bytes();
        FileWriter { version, out, checksum: 0, database: None, higher: None, is_raised: false }
    }

    /// Starts a file with `version` that may later be raised to `higher`.
    ///
    /// The version is stored in the header, so the caller must check [`FileWriter::raised_head`] at the end and
    /// overwrite the header if necessary.
    pub fn rising(version: RdbVersion, higher: RdbVersion) -> FileWriter {
        FileWriter { higher: Some((higher, None)), ..FileWriter::new(version) }
    }

    /// Records that the next value requires `version`. Has no effect unless the writer was created by
    /// [`FileWriter::rising`].
    pub fn raise_to(&mut self, version: RdbVersion) {
        self.is_raised |= version > self.version && self.higher.is_some();
    }

    /// Returns the header to write over the start of the file, or `None` if the version was not raised.
    pub fn raised_head(&self) -> Option<Vec<u8>> {
        let (higher, _) = self.higher.filter(|_| self.is_raised)?;
        Some(magic(higher).into_bytes())
    }

    /// Writes an auxiliary field. Servers ignore names that they do not recognise.
    pub fn note(&mut self, name: &str, value: &str) {
        self.out.push(codes::NOTE);
        put_text(name.as_bytes(), &mut self.out);
        put_text(value.as_bytes(), &mut self.out);
    }

    /// Writes a function library's source code.
    pub fn library(&mut self, code: &[u8]) {
        self.out.push(codes::LIBRARY);
        put_text(code, &mut self.out);
    }

    /// Writes a key and its value. The expiry time is in Unix milliseconds. Keys should be grouped by database.
    pub fn key(&mut self, database: u64, key: &[u8], expires_at_ms: Option<u64>, written: &EncodedValue) {
        self.key_of(database, key, expires_at_ms, written.number, &written.value);
    }

    /// Writes a key like [`FileWriter::key`], given the type byte and the encoded value.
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

    /// Returns the output written since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        let taken = std::mem::take(&mut self.out);
        if let Some((version, sum)) = &mut self.higher {
            *sum = Some(match *sum {
                Some(sum) => checksum(sum, &taken),
                // The first chunk starts with the header, so substitute the higher version's.
                None => {
                    let head = magic(*version);
                    checksum(checksum(0, head.as_bytes()), &taken[head.len()..])
                }
            });
        }

        self.checksum = checksum(self.checksum, &taken);
        taken
    }

    /// Writes the end marker and the checksum, and returns the remaining output.
    pub fn finish(mut self) -> Vec<u8> {
        self.out.push(codes::END);
        let mut rest = self.take();
        let raised = self.higher.filter(|_| self.is_raised).and_then(|(_, sum)| sum);
        let checksum = raised.unwrap_or(self.checksum);
        rest.extend_from_slice(&checksum.to_le_bytes());
        rest
    }
}
