//! The encoding of effects: the results of writes, as stored in a partition's log and sent in a full sync.
//!
//! ```text
//!  set      1 │ database u16 │ slot u16 │ expires at ms u64, 0 never │ key length u32 │ key │ value
//!  remove   2 │ database u16 │ slot u16 │ key
//!  expiry   3 │ database u16 │ slot u16 │ expires at ms u64, 0 never │ key
//!  clear    4 │ database u16, 0xffff all
//!  part     5 │ database u16 │ slot u16 │ expires at ms u64, 0 never │ total u64 │ offset u64 │ key length u32 │ key │ bytes
//!  for      6 │ node u64 │ any other effect
//!  block    7 │ same as set; the value is a collection's packed block
//!  elements 8 │ database u16 │ slot u16 │ expires at ms u64, 0 never │ kind u8 │ which u8 │ key length u32 │ key │ operations
//!  edit     9 │ database u16 │ slot u16 │ key length u32 │ key │ operations
//!  splice  10 │ database u16 │ slot u16 │ at u64 │ key length u32 │ key │ bytes
//!  tagged  11 │ length u16 │ tags │ an effect that writes a value
//!  tags    12 │ database u16 │ slot u16 │ key length u32 │ key │ tags
//!  undo    14 │ any other effect
//!  patch   15 │ database u16 │ slot u16 │ key length u32 │ key │ patch
//!  truncate 16 │ database u16 │ slot u16 │ length u64 │ key
//!  range   17 │ database u16 │ slot u16 │ total u64 │ at u64 │ key length u32 │ key │ bytes
//! ```
//!
//! Integers are little-endian. The key's slot is included so that the receiver need not recompute it. The namespace is
//! not included, because the receiver derives it from the key. Every effect is idempotent: applying it twice, or to
//! data that already reflects it, changes nothing further.
//!
//! - The first byte of `set`, `part` and `truncate` also holds the string's class: 0x20 for cached, 0x40 for data. That
//!   needs protocol level 11. Without a class, `set` and `part` leave it to [`Class::guess`], and `truncate` keeps it.
//! - `part` and `elements` carry a large value in several effects, and change nothing until the last one arrives
//!   (`staging.rs`). In `which`, bit 0 marks the first elements and bit 1 the last.
//! - `edit` applies engine operations (`dcache_engine::Op`) to an existing collection.
//! - `splice` writes bytes into a string, at an offset within the string or at its end. If there is no such string, a
//!   later effect carries the whole value.
//! - `range` is like `splice`, but sets the string's length and keeps its class. It needs protocol level 11.
//! - `patch` changes part of a packed collection (`dcache_engine::Patch`), and `truncate` undoes the growth of a string.
//! - `tagged` and `tags` carry tags in the engine's format, which includes the invalidation time. From protocol level 11,
//!   it also includes the metadata of a memcached item; `notes.rs` describes the older form. A value written without
//!   `tagged` has no tags. A value sent in parts gets the tags of its last part.
//! - `for` addresses an effect, which may be tagged, to one node; all other nodes ignore it. It carries the entries of
//!   unreplicated namespaces to the destination of a moving partition without storing them on the replicas.
//! - `undo` occurs only at the end of a file, and reverses a change of a round that was still open. [`decode_chunk`]
//!   stops there, because a replica that resumes from the log needs the change.

use super::round_records;
use crate::commit::message::{put_bytes, take_bytes};
use bytes::BufMut;
use dcache_engine::{Class, Kind, Patch, StringRange, Tags, ValueRef};
use dcache_protocol::NodeId;

/// The database number that encodes "all databases" in [`Effect::Clear`].
const ALL: u16 = u16::MAX;

/// The expiry time that encodes "no expiry".
const NEVER: u64 = 0;

/// The bits of an effect's first byte that name a string's class.
const CACHED: u8 = 0x20;
const DATA: u8 = 0x40;

/// A change to the stored data, borrowing from its encoded form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect<'a> {
    /// Sets a key to a string value.
    Set {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The new value.
        value: &'a [u8],
        /// The value's class, if the sender has named it.
        class: Option<Class>,
        /// The expiry time, or `None` if the key does not expire.
        expires_at_ms: Option<u64>,
    },
    /// Sets a key to a collection that is stored as one packed block.
    Block {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The packed collection.
        block: &'a [u8],
        /// The expiry time, or `None` if the key does not expire.
        expires_at_ms: Option<u64>,
    },
    /// Carries some elements of a collection that is sent in full, using as many effects as needed.
    Elements {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The expiry time, or `None` if the key does not expire.
        expires_at_ms: Option<u64>,
        /// The collection's type, as an engine kind number.
        kind: u8,
        /// `true` if this effect starts the collection.
        is_first: bool,
        /// `true` if this effect completes the collection.
        is_last: bool,
        /// The encoded operations that add the elements.
        ops: &'a [u8],
    },
    /// Applies operations to an existing collection.
    Edit {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The encoded operations.
        ops: &'a [u8],
    },
    /// Overwrites or appends bytes in a string.
    Splice {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The byte offset at which to write.
        at: u64,
        /// The bytes to write.
        bytes: &'a [u8],
    },
    /// Sets the length of a string and writes part of it.
    Range {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The length and the bytes.
        range: StringRange<'a>,
    },
    /// Changes part of a packed collection.
    Patch {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The difference from the previous block.
        patch: Patch<'a>,
    },
    /// Shortens a string.
    Truncate {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The number of bytes that stay.
        length: u64,
        /// The string's class, if the sender has named it.
        class: Option<Class>,
    },
    /// Replaces an entry's tags.
    Tags {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The new tags.
        tags: Tags<'a>,
    },
    /// Removes a key.
    Remove {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
    },
    /// Sets or clears a key's expiry time.
    Expiry {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The new expiry time, or `None` if the key no longer expires.
        expires_at_ms: Option<u64>,
    },
    /// Removes all keys in the partition, or those of one database.
    Clear {
        /// The database to clear, or `None` for all databases.
        database: Option<u16>,
    },
    /// Carries one part of a string that is too long to send at once. The last part completes the value.
    Part {
        /// The key's database.
        database: u16,
        /// The key's hash slot.
        slot: u16,
        /// The key.
        key: &'a [u8],
        /// The expiry time when this part was read, or `None` if the key does not expire.
        expires_at_ms: Option<u64>,
        /// The length of the whole value in bytes.
        total: u64,
        /// The value's class when this part was read, if the sender has named it.
        class: Option<Class>,
        /// The offset of this part within the value.
        offset: u64,
        /// The bytes of this part.
        bytes: &'a [u8],
    },
}

impl<'a> Effect<'a> {
    /// Builds the effect that sets `key` to `value`. `ops` is a buffer for the operations of a large collection.
    pub fn set(
        (database, slot): (u16, u16),
        key: &'a [u8],
        value: ValueRef<'a>,
        class: Option<Class>,
        expires_at_ms: Option<u64>,
        ops: &'a mut Vec<u8>,
    ) -> Effect<'a> {
        match value {
            ValueRef::String(value) => Effect::Set { database, slot, key, value, class, expires_at_ms },
            ValueRef::Packed(block) => Effect::Block { database, slot, key, block, expires_at_ms },
            value => {
                *ops = value.ops();
                let kind = value.kind().number();
                Effect::Elements { database, slot, key, expires_at_ms, kind, is_first: true, is_last: true, ops }
            }
        }
    }

    /// Returns the database, slot and key that the effect changes, or `None` for [`Effect::Clear`].
    pub fn place(&self) -> Option<(u16, u16, &'a [u8])> {
        match *self {
            Effect::Set { database, slot, key, .. }
            | Effect::Block { database, slot, key, .. }
            | Effect::Elements { database, slot, key, .. }
            | Effect::Edit { database, slot, key, .. }
            | Effect::Splice { database, slot, key, .. }
            | Effect::Range { database, slot, key, .. }
            | Effect::Patch { database, slot, key, .. }
            | Effect::Truncate { database, slot, key, .. }
            | Effect::Tags { database, slot, key, .. }
            | Effect::Remove { database, slot, key }
            | Effect::Expiry { database, slot, key, .. }
            | Effect::Part { database, slot, key, .. } => Some((database, slot, key)),
            Effect::Clear { .. } => None,
        }
    }

    /// Returns `true` if the effect carries a whole value, or the last part of one.
    pub fn ends_value(&self) -> bool {
        match *self {
            Effect::Set { .. } | Effect::Block { .. } => true,
            Effect::Elements { is_last, .. } => is_last,
            Effect::Part { total, offset, bytes, .. } => offset.saturating_add(bytes.len() as u64) >= total,
            _ => false,
        }
    }

    /// Returns the expiry time of the value, if the effect carries all or part of one that expires.
    pub fn value_expires_at_ms(&self) -> Option<u64> {
        match *self {
            Effect::Set { expires_at_ms, .. }
            | Effect::Block { expires_at_ms, .. }
            | Effect::Elements { expires_at_ms, .. }
            | Effect::Part { expires_at_ms, .. } => expires_at_ms,
            _ => None,
        }
    }

    /// Returns an upper bound on the encoded length.
    pub fn len_max(&self) -> usize {
        match self {
            Effect::Set { key, value, .. } => 17 + key.len() + value.len(),
            Effect::Block { key, block, .. } => 17 + key.len() + block.len(),
            Effect::Elements { key, ops, .. } => 19 + key.len() + ops.len(),
            Effect::Edit { key, ops, .. } => 9 + key.len() + ops.len(),
            Effect::Splice { key, bytes, .. } => 17 + key.len() + bytes.len(),
            Effect::Range { key, range, .. } => 25 + key.len() + range.bytes.len(),
            Effect::Tags { key, tags, .. } => 9 + key.len() + tags.bytes().len(),
            Effect::Patch { key, patch, .. } => 9 + key.len() + patch.encoded_len(),
            Effect::Remove { key, .. } | Effect::Expiry { key, .. } | Effect::Truncate { key, .. } => 13 + key.len(),
            Effect::Clear { .. } => 3,
            Effect::Part { key, bytes, .. } => 33 + key.len() + bytes.len(),
        }
    }

    /// Appends the encoded effect to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        let expiry = |at: &Option<u64>| at.unwrap_or(NEVER);

        match self {
            Effect::Set { database, slot, key, value, class, expires_at_ms } => {
                put_head(out, 1 | class_bits(*class), *database, *slot);
                out.put_u64_le(expiry(expires_at_ms));
                put_key(out, key);
                out.put_slice(value);
            }
            Effect::Block { database, slot, key, block, expires_at_ms } => {
                put_head(out, 7, *database, *slot);
                out.put_u64_le(expiry(expires_at_ms));
                put_key(out, key);
                out.put_slice(block);
            }
            Effect::Elements { database, slot, key, expires_at_ms, kind, is_first, is_last, ops } => {
                put_head(out, 8, *database, *slot);
                out.put_u64_le(expiry(expires_at_ms));
                out.put_u8(*kind);
                out.put_u8(u8::from(*is_first) | u8::from(*is_last) << 1);
                put_key(out, key);
                out.put_slice(ops);
            }
            Effect::Edit { database, slot, key, ops } => {
                put_head(out, 9, *database, *slot);
                put_key(out, key);
                out.put_slice(ops);
            }
            Effect::Splice { database, slot, key, at, bytes } => {
                put_head(out, 10, *database, *slot);
                out.put_u64_le(*at);
                put_key(out, key);
                out.put_slice(bytes);
            }
            Effect::Range { database, slot, key, range } => {
                put_head(out, 17, *database, *slot);
                out.put_u64_le(range.total);
                out.put_u64_le(range.at);
                put_key(out, key);
                out.put_slice(range.bytes);
            }
            Effect::Patch { database, slot, key, patch } => {
                put_head(out, 15, *database, *slot);
                put_key(out, key);
                patch.encode(|part| out.put_slice(part));
            }
            Effect::Truncate { database, slot, key, length, class } => {
                put_head(out, 16 | class_bits(*class), *database, *slot);
                out.put_u64_le(*length);
                out.put_slice(key);
            }
            Effect::Tags { database, slot, key, tags } => {
                put_head(out, 12, *database, *slot);
                put_key(out, key);
                out.put_slice(tags.bytes());
            }
            Effect::Remove { database, slot, key } => {
                put_head(out, 2, *database, *slot);
                out.put_slice(key);
            }
            Effect::Expiry { database, slot, key, expires_at_ms } => {
                put_head(out, 3, *database, *slot);
                out.put_u64_le(expiry(expires_at_ms));
                out.put_slice(key);
            }
            Effect::Clear { database } => {
                out.put_u8(4);
                out.put_u16_le(database.unwrap_or(ALL));
            }
            Effect::Part { database, slot, key, expires_at_ms, total, class, offset, bytes } => {
                put_head(out, 5 | class_bits(*class), *database, *slot);
                out.put_u64_le(expiry(expires_at_ms));
                out.put_u64_le(*total);
                out.put_u64_le(*offset);
                put_key(out, key);
                out.put_slice(bytes);
            }
        }
    }

    /// Decodes an effect that has no `for` or `tagged` prefix. Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &'a [u8]) -> Option<Effect<'a>> {
        let (first, rest) = bytes.split_first()?;
        let (kind, class) = kind_and_class(*first);
        let (database, rest) = rest.split_first_chunk::<2>()?;
        let database = u16::from_le_bytes(*database);

        match kind {
            1 => {
                let (slot, rest) = slot_of(rest)?;
                let (expires_at_ms, rest) = expiry_of(rest)?;
                let (length, rest) = rest.split_first_chunk::<4>()?;
                let (key, value) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
                Some(Effect::Set { database, slot, key, value, class, expires_at_ms })
            }
            2 => {
                let (slot, key) = slot_of(rest)?;
                Some(Effect::Remove { database, slot, key })
            }
            3 => {
                let (slot, rest) = slot_of(rest)?;
                let (expires_at_ms, key) = expiry_of(rest)?;
                Some(Effect::Expiry { database, slot, key, expires_at_ms })
            }
            4 if rest.is_empty() => {
                Some(Effect::Clear { database: Some(database).filter(|database| *database != ALL) })
            }
            5 => {
                let (slot, rest) = slot_of(rest)?;
                let (expires_at_ms, rest) = expiry_of(rest)?;
                let (total, rest) = rest.split_first_chunk::<8>()?;
                let (offset, rest) = rest.split_first_chunk::<8>()?;
                let (length, rest) = rest.split_first_chunk::<4>()?;
                let (key, bytes) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;

                let total = u64::from_le_bytes(*total);
                let offset = u64::from_le_bytes(*offset);
                let is_within = offset.checked_add(bytes.len() as u64)? <= total;
                is_within.then_some(Effect::Part { database, slot, key, expires_at_ms, total, class, offset, bytes })
            }
            7 => {
                let (slot, rest) = slot_of(rest)?;
                let (expires_at_ms, rest) = expiry_of(rest)?;
                let (key, block) = key_of(rest)?;
                dcache_engine::is_block(block).then_some(Effect::Block { database, slot, key, block, expires_at_ms })
            }
            8 => {
                let (slot, rest) = slot_of(rest)?;
                let (expires_at_ms, rest) = expiry_of(rest)?;
                let ([kind, which], rest) = rest.split_first_chunk::<2>()?;
                let (key, ops) = key_of(rest)?;

                let kind = Kind::of_number(*kind)?.number();
                let is_first = which & 1 != 0;
                let is_last = which & 2 != 0;
                Some(Effect::Elements { database, slot, key, expires_at_ms, kind, is_first, is_last, ops })
            }
            9 => {
                let (slot, rest) = slot_of(rest)?;
                let (key, ops) = key_of(rest)?;
                Some(Effect::Edit { database, slot, key, ops })
            }
            10 => {
                let (slot, rest) = slot_of(rest)?;
                let (at, rest) = rest.split_first_chunk::<8>()?;
                let (key, bytes) = key_of(rest)?;
                Some(Effect::Splice { database, slot, key, at: u64::from_le_bytes(*at), bytes })
            }
            12 => {
                let (slot, rest) = slot_of(rest)?;
                let (key, tags) = key_of(rest)?;
                Some(Effect::Tags { database, slot, key, tags: Tags::decode(tags)? })
            }
            15 => {
                let (slot, rest) = slot_of(rest)?;
                let (key, patch) = key_of(rest)?;
                Some(Effect::Patch { database, slot, key, patch: Patch::decode(patch)? })
            }
            16 => {
                let (slot, rest) = slot_of(rest)?;
                let (length, key) = rest.split_first_chunk::<8>()?;
                Some(Effect::Truncate { database, slot, key, length: u64::from_le_bytes(*length), class })
            }
            17 => {
                let (slot, rest) = slot_of(rest)?;
                let (total, rest) = rest.split_first_chunk::<8>()?;
                let (at, rest) = rest.split_first_chunk::<8>()?;
                let (key, bytes) = key_of(rest)?;

                let range = StringRange::new(u64::from_le_bytes(*total), u64::from_le_bytes(*at), bytes)?;
                Some(Effect::Range { database, slot, key, range })
            }
            _ => None,
        }
    }
}

const TAGGED: u8 = 11;

/// Writes the prefix that attaches `tags` to the value in the following effect. Writes nothing if there are no tags.
pub fn put_tags(tags: Tags<'_>, out: &mut impl BufMut) {
    if tags != Tags::NONE {
        out.put_u8(TAGGED);
        out.put_u16_le(tags.bytes().len() as u16);
        out.put_slice(tags.bytes());
    }
}

/// Returns the number of bytes that [`put_tags`] writes.
pub fn tags_len(tags: Tags<'_>) -> usize {
    if tags == Tags::NONE { 0 } else { 3 + tags.bytes().len() }
}

/// Decodes an effect and its optional `tagged` prefix. Returns `None` if the bytes are malformed or start with a `for`
/// prefix.
pub fn decode_tagged(bytes: &[u8]) -> Option<(Tags<'_>, Effect<'_>)> {
    let Some(([TAGGED, length @ ..], rest)) = bytes.split_first_chunk::<3>() else {
        return Some((Tags::NONE, Effect::decode(bytes)?));
    };
    let (tags, effect) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    Some((Tags::decode(tags)?, Effect::decode(effect)?))
}

/// Length of the `for` prefix, which addresses an effect to one node.
const FOR_BYTES: usize = 9;
const FOR: u8 = 6;

/// Writes the prefix that addresses the following effect to `node` only.
pub fn put_addressee(node: NodeId, out: &mut impl BufMut) {
    out.put_u8(FOR);
    out.put_u64_le(node.0);
}

/// Returns the number of bytes that [`put_addressee`] writes.
pub const fn addressee_len() -> usize {
    FOR_BYTES
}

/// Returns `true` if the encoded effect is an [`Effect::Clear`].
pub fn is_clear(bytes: &[u8]) -> bool {
    bytes.first() == Some(&4)
}

/// Splits an encoded effect into its addressee, if it has one, and the remaining bytes.
pub fn addressed(bytes: &[u8]) -> (Option<NodeId>, &[u8]) {
    match bytes.split_first_chunk::<FOR_BYTES>() {
        Some(([FOR, node @ ..], rest)) => (Some(NodeId(u64::from_le_bytes(*node))), rest),
        _ => (None, bytes),
    }
}

/// Appends the fields that start every effect on a key.
#[inline]
fn put_head(out: &mut impl BufMut, first: u8, database: u16, slot: u16) {
    out.put_u8(first);
    out.put_u16_le(database);
    out.put_u16_le(slot);
}

/// Appends a key that other fields follow, as [`key_of`] reads it.
#[inline]
fn put_key(out: &mut impl BufMut, key: &[u8]) {
    out.put_u32_le(key.len() as u32);
    out.put_slice(key);
}

fn class_bits(class: Option<Class>) -> u8 {
    match class {
        None => 0,
        Some(Class::Cached) => CACHED,
        Some(Class::Data) => DATA,
    }
}

fn kind_and_class(first: u8) -> (u8, Option<Class>) {
    match (first & !(CACHED | DATA), first & (CACHED | DATA)) {
        (kind @ (1 | 5 | 16), CACHED) => (kind, Some(Class::Cached)),
        (kind @ (1 | 5 | 16), DATA) => (kind, Some(Class::Data)),
        _ => (first, None),
    }
}

fn slot_of(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let (slot, rest) = bytes.split_first_chunk::<2>()?;
    Some((u16::from_le_bytes(*slot), rest))
}

fn key_of(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn expiry_of(bytes: &[u8]) -> Option<(Option<u64>, &[u8])> {
    let (at, rest) = bytes.split_first_chunk::<8>()?;
    Some((Some(u64::from_le_bytes(*at)).filter(|at| *at != NEVER), rest))
}

/// Appends a length-prefixed effect and its tags to a full-sync chunk.
pub fn push_to_chunk((tags, effect): (Tags<'_>, Effect<'_>), chunk: &mut Vec<u8>) {
    let start = chunk.len();
    chunk.reserve(4 + tags_len(tags) + effect.len_max());
    chunk.extend_from_slice(&[0; 4]);
    put_tags(tags, chunk);
    effect.encode(chunk);
    let length = (chunk.len() - start - 4) as u32;
    chunk[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Iterates over the effects in a chunk, stopping at the first truncated or malformed one.
pub fn decode_chunk(mut chunk: &[u8]) -> impl Iterator<Item = (Tags<'_>, Effect<'_>)> {
    std::iter::from_fn(move || {
        let (length, rest) = chunk.split_first_chunk::<4>()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        chunk = rest;
        decode_tagged(bytes)
    })
}

const UNDO: u8 = 14;

/// Appends an encoded effect to the last chunk of a file as an `undo`.
pub(super) fn push_undo(effect: &[u8], chunk: &mut Vec<u8>) {
    chunk.put_u32_le(1 + effect.len() as u32);
    chunk.put_u8(UNDO);
    chunk.put_slice(effect);
}

/// Like [`decode_chunk`], for a chunk of a file that no log will complete. Includes the effects that undo open rounds.
pub fn decode_with_undo(mut chunk: &[u8]) -> impl Iterator<Item = (Tags<'_>, Effect<'_>)> {
    std::iter::from_fn(move || match take_bytes(&mut chunk)? {
        [UNDO, effect @ ..] => decode_tagged(effect),
        effect => decode_tagged(effect),
    })
}

/// Returns the effects and the records of rounds in a file's chunk for whose database and slot `is_kept` is true. Effects
/// that undo open rounds become ordinary ones.
pub fn filter_chunk(chunk: &[u8], is_kept: impl Fn(u16, u16) -> bool) -> Vec<u8> {
    let is_wanted =
        |(_, effect): &(Tags<'_>, Effect<'_>)| effect.place().is_none_or(|(database, slot, _)| is_kept(database, slot));

    let mut kept = Vec::with_capacity(chunk.len());
    for tagged in decode_with_undo(chunk).filter(is_wanted) {
        push_to_chunk(tagged, &mut kept);
    }

    for record in round_records::records_in(chunk) {
        if round_records::undo_effect(record).and_then(decode_tagged).as_ref().is_none_or(is_wanted) {
            put_bytes(record, &mut kept);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> [Effect<'static>; 19] {
        [
            Effect::Set { database: 0, slot: 1, key: b"k", value: b"", class: None, expires_at_ms: None },
            Effect::Set {
                database: 15,
                slot: 16383,
                key: b"",
                value: b"value",
                class: Some(Class::Data),
                expires_at_ms: Some(u64::MAX),
            },
            Effect::Remove { database: 3, slot: 0, key: b"k" },
            Effect::Expiry { database: 1, slot: 700, key: b"key", expires_at_ms: Some(1) },
            Effect::Expiry { database: 1, slot: 700, key: b"key", expires_at_ms: None },
            Effect::Patch { database: 1, slot: 2, key: b"k", patch: Patch::decode(&[7; 25]).expect("complete") },
            Effect::Truncate { database: 1, slot: 2, key: b"k", length: 1 << 40, class: Some(Class::Cached) },
            Effect::Range { database: 1, slot: 2, key: b"k", range: StringRange { total: 9, at: 5, bytes: b"part" } },
            Effect::Clear { database: None },
            Effect::Clear { database: Some(2) },
            part(7, 3, b"mid"),
            part(u64::MAX, u64::MAX, b""),
            Effect::Block { database: 0, slot: 1, key: b"k", block: b"\x04\x01\0\x01m", expires_at_ms: Some(7) },
            elements(true, false, b"\x03\x01m"),
            elements(false, true, b""),
            Effect::Edit { database: 1, slot: 2, key: b"key", ops: b"\x02\x01m" },
            Effect::Splice { database: 1, slot: 2, key: b"key", at: 1 << 32, bytes: b"part" },
            Effect::Splice { database: 1, slot: 2, key: b"", at: 0, bytes: b"" },
            Effect::Tags { database: 1, slot: 2, key: b"key", tags: tags() },
        ]
    }

    fn tags() -> Tags<'static> {
        Tags::decode(b"\x07\0\0\0\0\x01hash").expect("tags")
    }

    fn elements(is_first: bool, is_last: bool, ops: &[u8]) -> Effect<'_> {
        Effect::Elements { database: 1, slot: 2, key: b"key", expires_at_ms: None, kind: 4, is_first, is_last, ops }
    }

    fn part(total: u64, offset: u64, bytes: &[u8]) -> Effect<'_> {
        Effect::Part {
            database: 2,
            slot: 9,
            key: b"key",
            expires_at_ms: Some(8),
            total,
            class: Some(Class::Data),
            offset,
            bytes,
        }
    }

    #[test]
    fn effects_round_trip_individually_and_in_chunks() {
        let mut chunk = Vec::new();
        for effect in some() {
            let mut bytes = Vec::new();
            effect.encode(&mut bytes);
            assert!(bytes.len() <= effect.len_max(), "{effect:?}");
            assert_eq!(Effect::decode(&bytes), Some(effect));
            push_to_chunk((Tags::NONE, effect), &mut chunk);
            push_to_chunk((tags(), effect), &mut chunk);
        }
        let tagged = some().into_iter().flat_map(|effect| [(Tags::NONE, effect), (tags(), effect)]);
        assert_eq!(decode_chunk(&chunk).collect::<Vec<_>>(), tagged.collect::<Vec<_>>());
    }

    #[test]
    fn effect_can_be_addressed_to_one_node() {
        for effect in some() {
            let (mut bytes, mut alone) = (Vec::new(), Vec::new());
            effect.encode(&mut bytes);
            assert_eq!(addressed(&bytes), (None, &bytes[..]));
            put_addressee(NodeId(7), &mut alone);
            effect.encode(&mut alone);
            assert_eq!(alone.len(), addressee_len() + bytes.len());
            assert_eq!(addressed(&alone), (Some(NodeId(7)), &bytes[..]));
            assert_eq!(Effect::decode(&alone), None, "an addressed effect must not decode as an ordinary effect");
        }
    }

    #[test]
    fn malformed_effects_are_rejected() {
        let mut bytes = Vec::new();
        some()[1].encode(&mut bytes);
        for bytes in [&b""[..], b"\x09\0\0", b"\x01\0", &bytes[..16], b"\x04\0\0\0"] {
            assert_eq!(Effect::decode(bytes), None, "{bytes:?}");
        }
        assert_eq!(decode_chunk(b"\xff\xff\xff\xffx").count(), 0);
        let block = Effect::Block { database: 0, slot: 1, key: b"k", block: b"\x04\x02\0\x01m", expires_at_ms: None };
        bytes.clear();
        block.encode(&mut bytes);
        assert_eq!(Effect::decode(&bytes), None, "the block has one member fewer than it declares");
        for beyond in [part(5, 3, b"mid"), part(u64::MAX, u64::MAX, b"x"), part(0, 1, b"")] {
            let mut bytes = Vec::new();
            beyond.encode(&mut bytes);
            assert_eq!(Effect::decode(&bytes), None, "{beyond:?}");
        }
    }
}
