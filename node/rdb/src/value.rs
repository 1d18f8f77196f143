//! An incremental reader for one RDB value, which yields an element at a time.
//!
//! Each step consumes a length, an element or a packed block. Later steps yield the elements of that block. A step that
//! needs more input consumes nothing and can be retried. Memory use is therefore bounded by the largest element or
//! block, not by the whole value.
//!
//! The reader does not detect duplicate set members, which would require building the set. Module values are skipped.

use super::bytes::UnreadBytes;
use super::pack::{Pack, PackedFormat};
use super::stream::StreamReader;
use super::{Id, Interruption, Parsed, RdbKind, RdbVersion, types};
use std::collections::BTreeMap;

/// One element of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A string, or the next chunk of one.
    Text(Vec<u8>),
    /// A list item.
    Item(Vec<u8>),
    /// A set member.
    Member(Vec<u8>),
    /// A sorted set member.
    Scored {
        /// The member.
        member: Vec<u8>,
        /// The member's score, which is never NaN.
        score: f64,
    },
    /// A hash field.
    Field {
        /// The field's name.
        field: Vec<u8>,
        /// The field's value.
        value: Vec<u8>,
        /// The field's expiry time in Unix milliseconds, if any.
        expires_at_ms: Option<u64>,
    },
    /// A stream entry.
    Entry {
        /// The entry's ID.
        id: Id,
        /// Whether the entry is the first in a packed block.
        begins: bool,
        /// The entry's field names and values.
        fields: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// A stream's metadata, which follows its entries.
    State {
        /// The last ID that the stream generated.
        last_id: Id,
        /// The stream's counters. `None` in the Redis 5 format.
        counts: Option<StreamCounts>,
    },
    /// A stream's consumer group.
    Group {
        /// The group's name.
        name: Vec<u8>,
        /// The ID of the last entry delivered to the group.
        last_delivered: Id,
        /// The number of entries that the group has read, or `None` if unknown.
        entries_read: Option<u64>,
    },
    /// A consumer in the preceding group.
    Consumer {
        /// The consumer's name.
        name: Vec<u8>,
        /// Time of the consumer's last attempted interaction, in Unix milliseconds.
        seen_ms: u64,
        /// Time of the consumer's last successful interaction in Unix milliseconds, or `None` if unknown.
        active_ms: Option<u64>,
    },
    /// An entry that was delivered to the preceding consumer and has not been acknowledged.
    Pending {
        /// The entry's ID.
        id: Id,
        /// Time of the last delivery, in Unix milliseconds.
        delivered_ms: u64,
        /// The number of deliveries.
        count: u64,
    },
}

/// The stream counters that Redis 7.0 added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamCounts {
    /// The highest ID deleted from the stream.
    pub max_deleted_id: Id,
    /// The number of entries ever added to the stream.
    pub entries_added: u64,
}

/// The result of one reading step.
#[derive(Debug, PartialEq)]
pub enum ReadStep {
    /// The step produced an element.
    Element(Element),
    /// The step made progress but produced no element.
    Silent,
    /// The value is complete.
    End,
}

/// A file's hash templates by ID. Each is a list of field names shared between hashes.
pub type Templates = BTreeMap<u64, Vec<Vec<u8>>>;

/// Descriptions of the parts of a value that are dropped because dcache does not support them.
pub mod lost {
    /// The TTLs of set members.
    pub const MEMBER_EXPIRY: &str = "expiry of a set's members";
    /// The IDs with which a stream deduplicates entries from its producers.
    pub const PRODUCERS: &str = "a stream's producer deduplication IDs";
}

/// The layout of a collection's elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElementKind {
    Item,
    Member,
    /// A set member with an expiry time. The time follows the member in a packed block and precedes it otherwise.
    MemberExpiring,
    Scored,
    /// A sorted set member whose score is stored as length-prefixed text.
    ScoredText,
    Field,
    /// A hash field with an expiry time. The time follows the value in a packed block and precedes the field otherwise.
    FieldExpiring,
    /// A hash field in Valkey's format, with a 64-bit expiry time after the value.
    FieldExpiringOfValkey,
}

#[derive(Debug)]
enum ValueLayout {
    Text {
        left: Option<u64>,
    },
    Plain {
        of: ElementKind,
        left: Option<u64>,
        soonest_ms: u64,
    },
    /// A single packed block. `pack` is `None` until the block has been read.
    Packed {
        of: ElementKind,
        form: PackedFormat,
        pack: Option<Pack>,
    },
    /// A list stored as several packed blocks (a quicklist).
    Blocks {
        form: PackedFormat,
        left: Option<u64>,
        pack: Option<Pack>,
    },
    /// A hash whose field names come from a template. Its values are stored in a packed block or individually.
    Template {
        of: u8,
        names: Option<std::vec::IntoIter<Vec<u8>>>,
        pack: Option<Pack>,
    },
    Stream(Box<StreamReader>),
    Module {
        is_begun: bool,
    },
    Array {
        left: Option<u64>,
    },
    /// Valkey's path hash. `fields` counts the unread fields of the current path, and `left` counts the paths after it.
    Paths {
        left: Option<u64>,
        fields: u64,
    },
}

/// An incremental reader for one value.
#[derive(Debug)]
pub struct ValueReader {
    /// The value's type. If `None`, dcache does not support the type and the reader only skips the value.
    pub kind: Option<RdbKind>,
    shape: ValueLayout,
    /// The chunk size for strings. Longer strings are yielded as several elements.
    part_bytes: u64,
    lost: Option<&'static str>,
}

impl ValueReader {
    /// Creates a reader for the type byte `number`. Fails if the type can be neither read nor skipped.
    pub fn new(number: u8, version: RdbVersion, part_bytes: u64) -> Result<ValueReader, &'static str> {
        let plain = |kind| ValueLayout::Plain { of: kind, left: None, soonest_ms: 0 };
        let packed = |kind, form| ValueLayout::Packed { of: kind, form, pack: None };
        let blocks = |form| ValueLayout::Blocks { form, left: None, pack: None };

        let (kind, shape) = match number {
            types::VALKEY_HASH_WITH_EXPIRIES if version.is_valkey() => {
                (RdbKind::Hash, plain(ElementKind::FieldExpiringOfValkey))
            }
            types::VALKEY_HASH_OF_PATHS if version.is_valkey() => {
                return Ok(ValueReader::skipping(ValueLayout::Paths { left: None, fields: 0 }));
            }
            24.. if version.is_valkey() => return Err("unknown value type"),
            types::STRING => (RdbKind::String, ValueLayout::Text { left: None }),
            types::LIST => (RdbKind::List, plain(ElementKind::Item)),
            types::SET => (RdbKind::Set, plain(ElementKind::Member)),
            types::SORTED_SET_TEXT => (RdbKind::SortedSet, plain(ElementKind::ScoredText)),
            types::SORTED_SET => (RdbKind::SortedSet, plain(ElementKind::Scored)),
            types::HASH => (RdbKind::Hash, plain(ElementKind::Field)),
            types::HASH_WITH_EXPIRIES => (RdbKind::Hash, plain(ElementKind::FieldExpiring)),
            types::SET_WITH_EXPIRIES => (RdbKind::Set, plain(ElementKind::MemberExpiring)),
            types::HASH_ZIPMAP => (RdbKind::Hash, packed(ElementKind::Field, PackedFormat::Zipmap)),
            types::LIST_ZIPLIST => (RdbKind::List, packed(ElementKind::Item, PackedFormat::Ziplist)),
            types::SORTED_SET_ZIPLIST => (RdbKind::SortedSet, packed(ElementKind::Scored, PackedFormat::Ziplist)),
            types::HASH_ZIPLIST => (RdbKind::Hash, packed(ElementKind::Field, PackedFormat::Ziplist)),
            types::INTEGERS => (RdbKind::Set, packed(ElementKind::Member, PackedFormat::Integers)),
            types::SET_PACKED => (RdbKind::Set, packed(ElementKind::Member, PackedFormat::Listpack)),
            types::SET_WITH_EXPIRIES_PACKED => {
                (RdbKind::Set, packed(ElementKind::MemberExpiring, PackedFormat::Listpack))
            }
            types::HASH_PACKED => (RdbKind::Hash, packed(ElementKind::Field, PackedFormat::Listpack)),
            types::HASH_WITH_EXPIRIES_PACKED => {
                (RdbKind::Hash, packed(ElementKind::FieldExpiring, PackedFormat::Listpack))
            }
            types::SORTED_SET_PACKED => (RdbKind::SortedSet, packed(ElementKind::Scored, PackedFormat::Listpack)),
            types::LIST_OF_ZIPLISTS => (RdbKind::List, blocks(PackedFormat::Ziplist)),
            types::LIST_PACKED => (RdbKind::List, blocks(PackedFormat::Listpack)),
            types::STREAM
            | types::STREAM_WITH_COUNTS
            | types::STREAM_WITH_ACTIVITY
            | types::STREAM_WITH_PRODUCERS
            | types::STREAM_WITH_REFUSED => (RdbKind::Stream, ValueLayout::Stream(Box::new(StreamReader::new(number)))),
            types::HASH_TEMPLATE_PACKED..=types::HASH_TEMPLATE_REF => {
                (RdbKind::Hash, ValueLayout::Template { of: number, names: None, pack: None })
            }
            types::MODULE => return Ok(ValueReader::skipping(ValueLayout::Module { is_begun: false })),
            types::ARRAY => return Ok(ValueReader::skipping(ValueLayout::Array { left: None })),
            types::MODULE_OLD => return Err("unsupported module value format from a Redis 4 prerelease"),
            _ => return Err("unknown value type"),
        };

        Ok(ValueReader { kind: Some(kind), shape, part_bytes, lost: None })
    }

    fn skipping(shape: ValueLayout) -> ValueReader {
        ValueReader { kind: None, shape, part_bytes: 0, lost: None }
    }

    /// Returns a description of the value's type, for types that dcache does not support.
    pub fn foreign_name(&self) -> &'static str {
        match self.shape {
            ValueLayout::Module { .. } => "a value of a module",
            ValueLayout::Array { .. } => "an array",
            ValueLayout::Paths { .. } => "a hash of paths",
            _ => "a value",
        }
    }

    /// Returns a description of any data dropped so far because dcache does not support it.
    pub fn lost(&self) -> Option<&'static str> {
        match &self.shape {
            ValueLayout::Stream(stream) => stream.lost(),
            _ => self.lost,
        }
    }

    /// Performs one reading step. `templates` are the hash templates defined earlier in the file. On error, `rest` is
    /// unchanged.
    pub fn step(&mut self, rest: &mut UnreadBytes<'_>, templates: &Templates) -> Parsed<ReadStep> {
        let before = *rest;
        let step = self.stepped(rest, templates);
        if step.is_err() {
            *rest = before;
        }
        step
    }

    fn stepped(&mut self, rest: &mut UnreadBytes<'_>, templates: &Templates) -> Parsed<ReadStep> {
        let part_bytes = self.part_bytes;

        match &mut self.shape {
            ValueLayout::Text { left } => text(left, part_bytes, rest),
            ValueLayout::Plain { left: Some(0), .. } => Ok(ReadStep::End),
            ValueLayout::Plain { of: kind, left: Some(left), soonest_ms } => {
                let element = plain(*kind, *soonest_ms, rest, &mut self.lost)?;
                *left -= 1;
                Ok(ReadStep::Element(element))
            }
            ValueLayout::Plain { of: kind, left, soonest_ms } => {
                let soonest = if matches!(kind, ElementKind::FieldExpiring | ElementKind::MemberExpiring) {
                    rest.word()?
                } else {
                    0
                };

                *left = Some(rest.length()?);
                *soonest_ms = soonest;
                Ok(ReadStep::Silent)
            }
            ValueLayout::Packed { of: kind, pack: Some(pack), .. } => packed(*kind, pack, &mut self.lost),
            ValueLayout::Packed { of: kind, form, pack } => {
                if matches!(kind, ElementKind::FieldExpiring | ElementKind::MemberExpiring) {
                    rest.word()?;
                }
                *pack = Some(Pack::new(*form, rest.text()?));
                Ok(ReadStep::Silent)
            }
            ValueLayout::Blocks { form, left, pack } => blocks(*form, left, pack, rest),
            ValueLayout::Template { of: kind, names, pack } => template(*kind, names, pack, rest, templates),
            ValueLayout::Stream(stream) => stream.step(rest),
            ValueLayout::Module { is_begun } => {
                if !*is_begun {
                    // Skip the module ID, which encodes its name and version.
                    rest.length()?;
                    *is_begun = true;
                    return Ok(ReadStep::Silent);
                }
                Ok(if skip_of_module(rest)? { ReadStep::End } else { ReadStep::Silent })
            }
            ValueLayout::Array { left } => array(left, rest),
            ValueLayout::Paths { left, fields } => paths(left, fields, rest),
        }
    }
}

fn text(left: &mut Option<u64>, part_bytes: u64, rest: &mut UnreadBytes<'_>) -> Parsed<ReadStep> {
    let length = match *left {
        Some(0) => return Ok(ReadStep::End),
        Some(length) => length,
        None => match rest.plain_length()? {
            Some(length) if length > part_bytes => {
                rest.length()?;
                *left = Some(length);
                return Ok(ReadStep::Silent);
            }
            _ => {
                let text = rest.text()?;
                *left = Some(0);
                return Ok(ReadStep::Element(Element::Text(text)));
            }
        },
    };

    let part = rest.bytes(length.min(part_bytes))?.to_vec();
    *left = Some(length - part.len() as u64);
    Ok(ReadStep::Element(Element::Text(part)))
}

fn scored(member: Vec<u8>, score: f64) -> Parsed<Element> {
    if score.is_nan() { Err(Interruption::Bad("score is not a number")) } else { Ok(Element::Scored { member, score }) }
}

pub(crate) fn score_of(text: &[u8]) -> Parsed<f64> {
    let score = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    score.ok_or(Interruption::Bad("score is not a number"))
}

fn plain(
    kind: ElementKind,
    soonest_ms: u64,
    rest: &mut UnreadBytes<'_>,
    lost: &mut Option<&'static str>,
) -> Parsed<Element> {
    // An expiry time is stored as its offset from `soonest_ms` plus one. Zero means no expiry.
    let expiry = |rest: &mut UnreadBytes<'_>| match rest.length()? {
        0 => Ok(None),
        after => soonest_ms.checked_add(after - 1).map(Some).ok_or(Interruption::Bad("expiry time is out of range")),
    };

    Ok(match kind {
        ElementKind::Item => Element::Item(rest.text()?),
        ElementKind::Member => Element::Member(rest.text()?),
        ElementKind::MemberExpiring => {
            let expires_at_ms = expiry(rest)?;
            let member = rest.text()?;
            *lost = lost.or(expires_at_ms.map(|_| lost::MEMBER_EXPIRY));
            Element::Member(member)
        }
        ElementKind::Scored => {
            let member = rest.text()?;
            scored(member, f64::from_bits(rest.word()?))?
        }
        ElementKind::ScoredText => {
            let member = rest.text()?;
            let score = match rest.byte()? {
                253 => f64::NAN,
                254 => f64::INFINITY,
                255 => f64::NEG_INFINITY,
                length => score_of(rest.bytes(u64::from(length))?)?,
            };
            scored(member, score)?
        }
        ElementKind::Field => Element::Field { field: rest.text()?, value: rest.text()?, expires_at_ms: None },
        ElementKind::FieldExpiring => {
            let expires_at_ms = expiry(rest)?;
            Element::Field { field: rest.text()?, value: rest.text()?, expires_at_ms }
        }
        ElementKind::FieldExpiringOfValkey => {
            let field = rest.text()?;
            let value = rest.text()?;
            let expires_at_ms = Some(rest.word()?).filter(|at| *at != u64::MAX);
            Element::Field { field, value, expires_at_ms }
        }
    })
}

fn packed(kind: ElementKind, pack: &mut Pack, lost: &mut Option<&'static str>) -> Parsed<ReadStep> {
    let Some(first) = pack.next()? else { return Ok(ReadStep::End) };
    let expiry = |pack: &mut Pack| match pack.number()? {
        0 => Ok(None),
        at => u64::try_from(at).map(Some).map_err(|_| Interruption::Bad("expiry time is negative")),
    };

    Ok(ReadStep::Element(match kind {
        ElementKind::Item => Element::Item(first),
        ElementKind::Member => Element::Member(first),
        ElementKind::MemberExpiring => {
            *lost = lost.or(expiry(pack)?.map(|_| lost::MEMBER_EXPIRY));
            Element::Member(first)
        }
        ElementKind::Scored | ElementKind::ScoredText => scored(first, score_of(&pack.text()?)?)?,
        ElementKind::Field => Element::Field { field: first, value: pack.text()?, expires_at_ms: None },
        ElementKind::FieldExpiring | ElementKind::FieldExpiringOfValkey => {
            let value = pack.text()?;
            Element::Field { field: first, value, expires_at_ms: expiry(pack)? }
        }
    }))
}

fn blocks(
    form: PackedFormat,
    left: &mut Option<u64>,
    pack: &mut Option<Pack>,
    rest: &mut UnreadBytes<'_>,
) -> Parsed<ReadStep> {
    if let Some(block) = pack {
        if let Some(item) = block.next()? {
            return Ok(ReadStep::Element(Element::Item(item)));
        }
        *pack = None;
    }

    let Some(count) = left else {
        *left = Some(rest.length()?);
        return Ok(ReadStep::Silent);
    };
    if *count == 0 {
        return Ok(ReadStep::End);
    }

    // Each node of a listpack quicklist starts with its container type: 1 for a single large item, 2 for a listpack.
    let is_item = match form {
        PackedFormat::Listpack => match rest.length()? {
            1 => true,
            2 => false,
            _ => return Err(Interruption::Bad("unknown quicklist node type")),
        },
        _ => false,
    };
    let bytes = rest.text()?;
    *count -= 1;

    if is_item {
        return Ok(ReadStep::Element(Element::Item(bytes)));
    }
    *pack = Some(Pack::new(form, bytes));
    Ok(ReadStep::Silent)
}

fn template(
    kind: u8,
    names: &mut Option<std::vec::IntoIter<Vec<u8>>>,
    pack: &mut Option<Pack>,
    rest: &mut UnreadBytes<'_>,
    templates: &Templates,
) -> Parsed<ReadStep> {
    if let Some(names) = names {
        let Some(field) = names.as_slice().first() else {
            return match pack.as_mut().map(Pack::next).transpose()?.flatten() {
                Some(_) => Err(Interruption::Bad("hash has more values than its template has fields")),
                None => Ok(ReadStep::End),
            };
        };

        let value = match pack {
            Some(pack) => pack.text()?,
            None => rest.text()?,
        };
        let element = Element::Field { field: field.clone(), value, expires_at_ms: None };
        names.next();
        return Ok(ReadStep::Element(element));
    }

    let known =
        |number: u64| templates.get(&number).cloned().ok_or(Interruption::Bad("hash refers to an undefined template"));
    let own = match kind {
        types::HASH_TEMPLATE_PACKED | types::HASH_TEMPLATE => Some(names_of(rest)?),
        _ => None,
    };
    let found = if matches!(kind, types::HASH_TEMPLATE_PACKED | types::HASH_TEMPLATE_PACKED_REF) {
        let mut values = Pack::new(PackedFormat::Listpack, rest.text()?);
        let number = values.number()?.unsigned_abs();
        *pack = Some(values);
        own.map_or_else(|| known(number), Ok)?
    } else {
        match own {
            Some(own) => own,
            None => known(rest.length()?)?,
        }
    };

    *names = Some(found.into_iter());
    Ok(ReadStep::Silent)
}

/// Reads a hash's inline field names, which are stored as a listpack or individually.
fn names_of(rest: &mut UnreadBytes<'_>) -> Parsed<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    match rest.length()? {
        0 => {
            let mut pack = Pack::new(PackedFormat::Listpack, rest.text()?);
            while let Some(name) = pack.next()? {
                names.push(name);
            }
        }
        1 => {
            for _ in 0..rest.length()? {
                names.push(rest.text()?);
            }
        }
        _ => return Err(Interruption::Bad("unknown encoding of hash field names")),
    }
    Ok(names)
}

/// Skips one item of module data. Returns `true` if it was the end marker.
pub(crate) fn skip_of_module(rest: &mut UnreadBytes<'_>) -> Parsed<bool> {
    match rest.length()? {
        0 => return Ok(true),
        1 | 2 => _ = rest.length()?,
        3 => _ = rest.bytes(4)?,
        4 => _ = rest.bytes(8)?,
        5 => _ = rest.text()?,
        _ => return Err(Interruption::Bad("unknown opcode in a module value")),
    }
    Ok(false)
}

fn array(left: &mut Option<u64>, rest: &mut UnreadBytes<'_>) -> Parsed<ReadStep> {
    match left {
        None => {
            let count = rest.length()?;
            if rest.length()? == 1 {
                rest.length()?;
            }
            *left = Some(count);
        }
        Some(0) => return Ok(ReadStep::End),
        Some(count) => {
            rest.length()?;
            match rest.length()? {
                0 | 3 => _ = rest.text()?,
                1 | 2 => _ = rest.word()?,
                _ => return Err(Interruption::Bad("unknown array element encoding")),
            }
            *count -= 1;
        }
    }
    Ok(ReadStep::Silent)
}

fn paths(left: &mut Option<u64>, fields: &mut u64, rest: &mut UnreadBytes<'_>) -> Parsed<ReadStep> {
    if *fields > 0 {
        rest.text()?;
        rest.text()?;
        *fields -= 1;
        return Ok(ReadStep::Silent);
    }

    match left {
        None => *left = Some(rest.length()?),
        Some(0) => return Ok(ReadStep::End),
        Some(count) => {
            rest.text()?;
            *fields = rest.length()?;
            *count -= 1;
        }
    }
    Ok(ReadStep::Silent)
}
