//! Exports a large collection in chunks. A single `DUMP` would stall its node and could exceed the maximum reply size.
//!
//! The result is not a point-in-time copy. Concurrent changes may or may not be included, and removing items from a
//! list may cause others to be skipped. RDB stores the element count first, so all elements are buffered until the last
//! one arrives. Strings and streams always use `DUMP`.

use crate::RdbKind;
use crate::write::{EncodedValue, ValueWriter};
use crate::{RdbVersion, checksum};
use dcache_protocol::resp::value::{Value, owned_args};
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The approximate size and the maximum element count of one chunk.
const PART_BYTES: u64 = 1 << 20;
const PART_ELEMENTS: u64 = 5000;

#[derive(Debug)]
enum LargePhase {
    Kind,
    Length,
    Part,
    /// Fetching the expiry times of the last chunk's hash fields, which are held here with their values.
    Expiries(Vec<(Vec<u8>, Vec<u8>)>),
}

#[derive(Debug)]
pub struct LargeExport {
    pub key: Vec<u8>,
    /// The approximate size of the value.
    bytes: u64,
    version: RdbVersion,
    at: LargePhase,
    kind: RdbKind,
    writer: ValueWriter,
    part_elements: u64,
    /// The number of list items read so far.
    items: u64,
    cursor: Vec<u8>,
    /// Digests of the members and fields read so far. A scan may repeat one, and Redis aborts when it loads a
    /// duplicate.
    seen: HashSet<(u64, u64)>,
    expires_at_ms: Option<u64>,
    pub has_expiring_fields: bool,
}

/// The outcome of one step of a chunked export.
#[derive(Debug)]
pub enum ExportedPart {
    More,
    /// The key no longer exists.
    Gone,
    /// The value's type cannot be read in chunks and must be fetched with `DUMP`.
    ByDump,
    Whole {
        written: EncodedValue,
        expires_at_ms: Option<u64>,
    },
}

fn strange() -> String {
    "unexpected reply from a node".into()
}

fn text(value: &Value) -> Result<&[u8], String> {
    value.as_bytes().ok_or_else(strange)
}

type FieldAndValue<'a> = (&'a [u8], &'a [u8]);

/// Groups a flat reply into consecutive pairs.
fn pairs(values: &[Value]) -> Result<Vec<FieldAndValue<'_>>, String> {
    values.as_chunks::<2>().0.iter().map(|[one, other]| Ok((text(one)?, text(other)?))).collect()
}

impl LargeExport {
    pub fn new(key: Vec<u8>, bytes: u64, version: RdbVersion) -> LargeExport {
        LargeExport {
            key,
            bytes,
            version,
            at: LargePhase::Kind,
            kind: RdbKind::String,
            writer: ValueWriter::new(RdbKind::String, version),
            part_elements: 1,
            items: 0,
            cursor: b"0".to_vec(),
            seen: HashSet::new(),
            expires_at_ms: None,
            has_expiring_fields: false,
        }
    }

    pub fn requests(&self) -> Vec<Vec<Vec<u8>>> {
        let key = &self.key[..];
        let count = self.part_elements.to_string().into_bytes();

        match &self.at {
            LargePhase::Kind => vec![owned_args(&[b"TYPE", key]), owned_args(&[b"PEXPIRETIME", key])],
            LargePhase::Length => {
                let command: &[u8] = match self.kind {
                    RdbKind::List => b"LLEN",
                    RdbKind::Set => b"SCARD",
                    RdbKind::SortedSet => b"ZCARD",
                    _ => b"HLEN",
                };
                vec![owned_args(&[command, key])]
            }
            LargePhase::Part => {
                let first = self.items.to_string();
                let last = (self.items + self.part_elements - 1).to_string();
                vec![match self.kind {
                    RdbKind::List => owned_args(&[b"LRANGE", key, first.as_bytes(), last.as_bytes()]),
                    RdbKind::Set => owned_args(&[b"SSCAN", key, &self.cursor, b"COUNT", &count]),
                    RdbKind::SortedSet => owned_args(&[b"ZSCAN", key, &self.cursor, b"COUNT", &count]),
                    _ => owned_args(&[b"HSCAN", key, &self.cursor, b"COUNT", &count]),
                }]
            }
            LargePhase::Expiries(fields) => {
                let mut request = owned_args(&[b"HPEXPIRETIME", key, b"FIELDS", fields.len().to_string().as_bytes()]);
                request.extend(fields.iter().map(|(field, _)| field.clone()));
                vec![request]
            }
        }
    }

    pub fn take_replies(&mut self, replies: &[Value]) -> Result<ExportedPart, String> {
        let reply = replies.first().ok_or_else(strange)?;
        match std::mem::replace(&mut self.at, LargePhase::Part) {
            LargePhase::Kind => {
                self.kind = match text(reply)? {
                    b"none" => return Ok(ExportedPart::Gone),
                    b"list" => RdbKind::List,
                    b"set" => RdbKind::Set,
                    b"zset" => RdbKind::SortedSet,
                    b"hash" => RdbKind::Hash,
                    _ => return Ok(ExportedPart::ByDump),
                };

                let expires_at_ms = replies.get(1).and_then(Value::as_integer).ok_or_else(strange)?;
                self.expires_at_ms = u64::try_from(expires_at_ms).ok();
                self.writer = ValueWriter::new(self.kind, self.version);
                self.at = LargePhase::Length;
            }
            LargePhase::Length => {
                let length = reply.as_integer().ok_or_else(strange)?.unsigned_abs();
                let fitting = PART_BYTES.saturating_mul(length) / self.bytes.max(1);
                self.part_elements = fitting.clamp(1, PART_ELEMENTS);
            }
            LargePhase::Part if self.kind == RdbKind::List => {
                let items = reply.as_slice().ok_or_else(strange)?;
                if items.is_empty() {
                    return Ok(self.finish());
                }

                for item in items {
                    self.writer.text(text(item)?);
                }
                self.items += items.len() as u64;
            }
            LargePhase::Part => {
                let Some([cursor, found]) = reply.as_slice() else { return Err(strange()) };
                self.cursor = text(cursor)?.to_vec();
                let found = found.as_slice().ok_or_else(strange)?;

                match self.kind {
                    RdbKind::Set => {
                        for member in found {
                            let member = text(member)?;
                            if self.is_new(member) {
                                self.writer.text(member);
                            }
                        }
                    }
                    RdbKind::SortedSet => {
                        for (member, score) in pairs(found)? {
                            let score = std::str::from_utf8(score).ok().and_then(|score| score.parse().ok());
                            if self.is_new(member) {
                                self.writer.scored(member, score.ok_or_else(strange)?);
                            }
                        }
                    }
                    _ => {
                        let mut fields = pairs(found)?;
                        fields.retain(|(field, _)| self.is_new(field));
                        if !fields.is_empty() {
                            let owned = |(field, value): FieldAndValue<'_>| (field.to_vec(), value.to_vec());
                            self.at = LargePhase::Expiries(fields.into_iter().map(owned).collect());
                            return Ok(ExportedPart::More);
                        }
                    }
                }

                if self.cursor == b"0" {
                    return Ok(self.finish());
                }
            }
            LargePhase::Expiries(fields) => {
                // The reply has no expiry times if the key no longer exists.
                let expiries = reply.as_slice().unwrap_or_default();
                for ((field, value), expiry) in fields.iter().zip(expiries) {
                    match expiry.as_integer().ok_or_else(strange)? {
                        -2 => {}
                        at => {
                            let expires_at_ms = u64::try_from(at).ok();
                            self.has_expiring_fields |= expires_at_ms.is_some();
                            self.writer.field(field, value, expires_at_ms);
                        }
                    }
                }

                if self.cursor == b"0" {
                    return Ok(self.finish());
                }
            }
        }
        Ok(ExportedPart::More)
    }

    fn is_new(&mut self, member: &[u8]) -> bool {
        let mut hasher = DefaultHasher::new();
        member.hash(&mut hasher);
        self.seen.insert((hasher.finish(), checksum(0, member)))
    }

    fn finish(&mut self) -> ExportedPart {
        let writer = std::mem::replace(&mut self.writer, ValueWriter::new(self.kind, self.version));
        match writer.bytes() {
            // Collections are never empty, so the key was deleted.
            0 => ExportedPart::Gone,
            _ => ExportedPart::Whole { written: writer.finish(), expires_at_ms: self.expires_at_ms },
        }
    }
}
