//! A stream node: consecutive entries in one block. Entries with the same field names as the first entry omit them.
//!
//! ```text
//!   block   │ length of the names │ name │ name │ … │ entry │ entry │ …
//!   entry   │ ms since the first entry │ sequence │ 0: same names │ value │ value │ …
//!                                                 │ field count   │ name │ value │ …
//! ```
//!
//! The parts of an ID are LEB128 varints, and names and values are `packed` items. Within the first entry's
//! millisecond, the sequence number is relative to that entry's.
//!
//! A node becomes full by the same rule as in Redis, because approximate trimming removes whole nodes and clients can
//! see how many entries remain. A node therefore tracks the size that it would have as a listpack, including deleted
//! entries. `stream.rs` assigns entries to nodes.

use super::StreamId;
use crate::value::packed::{integer_of, length_at, put_item, put_length, take_item};
use std::ops::Range;

/// Redis's `stream-node-max-bytes` and `stream-node-max-entries`.
const LISTPACK_BYTES_MAX: usize = 4096;
pub const ENTRIES_MAX: u32 = 100;

/// Size of an empty listpack node: the header, the end byte, and the master entry's four numbers (live, deleted,
/// fields, terminator).
const LISTPACK_EMPTY_BYTES: usize = 6 + 1 + 4 * 2;

#[derive(Clone, Debug)]
pub(in crate::value) struct Node {
    /// ID of the first entry added, which may have been deleted since.
    pub first: StreamId,
    /// ID of the last entry added, which may have been deleted since.
    pub last: StreamId,
    pub live: u32,
    deleted: u32,
    listpack_bytes: usize,
    bytes: Vec<u8>,
}

/// A borrowed stream entry.
#[derive(Clone, Copy, Debug)]
pub struct StreamEntry<'a> {
    /// The entry's ID.
    pub id: StreamId,
    /// The node's field names, if this entry shares them.
    names: Option<&'a [u8]>,
    rest: &'a [u8],
}

impl<'a> StreamEntry<'a> {
    /// Returns the entry's field names and values in their original order.
    pub fn fields(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut names = self.names;
        let mut rest = self.rest;
        std::iter::from_fn(move || {
            let name = match &mut names {
                Some(names) => take_item(names)?,
                None => take_item(&mut rest)?,
            };
            Some((name, take_item(&mut rest)?))
        })
    }
}

/// Returns the size of a listpack element of `encoded` bytes, including its back-length field.
fn with_back_length(encoded: usize) -> usize {
    encoded
        + match encoded {
            0..=127 => 1,
            128..16_383 => 2,
            16_383..2_097_151 => 3,
            2_097_151..268_435_455 => 4,
            _ => 5,
        }
}

fn listpack_integer(number: i64) -> usize {
    with_back_length(match number {
        0..=127 => 1,
        -4096..=4095 => 2,
        -0x8000..=0x7fff => 3,
        -0x80_0000..=0x7f_ffff => 4,
        -0x8000_0000..=0x7fff_ffff => 5,
        _ => 9,
    })
}

fn listpack_text(text: &[u8]) -> usize {
    match integer_of(text) {
        Some(number) => listpack_integer(number),
        None => with_back_length(match text.len() {
            length @ 0..64 => 1 + length,
            length @ 64..4096 => 2 + length,
            length => 5 + length,
        }),
    }
}

fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn number_at(bytes: &[u8], mut at: usize) -> (u64, usize) {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[at];
        number |= u64::from(byte & 0x7f) << shift;
        at += 1;
        shift += 7;
        if byte & 0x80 == 0 {
            return (number, at);
        }
    }
}

impl Node {
    /// Creates a node with one entry.
    pub fn new(id: StreamId, fields: &[(&[u8], &[u8])]) -> Node {
        let mut names = Vec::new();
        for (name, _) in fields {
            put_item(name, &mut names);
        }

        let mut bytes = Vec::new();
        put_length(names.len(), &mut bytes);
        bytes.extend_from_slice(&names);

        // The field count may need more than one byte.
        let listpack_bytes = LISTPACK_EMPTY_BYTES - 2
            + listpack_integer(fields.len() as i64)
            + fields.iter().map(|(name, _)| listpack_text(name)).sum::<usize>();
        let mut node = Node { first: id, last: id, live: 0, deleted: 0, listpack_bytes, bytes };
        node.push(id, fields);
        node
    }

    /// Returns the number of entries ever added, including deleted ones.
    pub fn taken(&self) -> usize {
        (self.live + self.deleted) as usize
    }

    /// Returns whether an entry with these fields must start a new node.
    pub fn is_full_for(&self, fields: &[(&[u8], &[u8])]) -> bool {
        let texts: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.listpack_bytes + texts >= LISTPACK_BYTES_MAX || self.live + self.deleted >= ENTRIES_MAX
    }

    fn names(&self) -> Range<usize> {
        let (length, start) = length_at(&self.bytes, 0);
        start..start + length
    }

    /// Appends an entry.
    pub fn push(&mut self, id: StreamId, fields: &[(&[u8], &[u8])]) {
        let mut names = &self.bytes[self.names()];
        let has_names = fields.iter().all(|(name, _)| take_item(&mut names) == Some(*name)) && names.is_empty();
        let length: usize = fields.iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        if self.bytes.capacity() < self.bytes.len() + length + 8 {
            self.bytes.reserve_exact((length + 24).max(self.bytes.len() / 2));
        }

        put_number(id.ms - self.first.ms, &mut self.bytes);
        let sequence = if id.ms == self.first.ms { id.sequence - self.first.sequence } else { id.sequence };
        put_number(sequence, &mut self.bytes);
        put_length(if has_names { 0 } else { fields.len() }, &mut self.bytes);
        for (name, value) in fields {
            if !has_names {
                put_item(name, &mut self.bytes);
            }
            put_item(value, &mut self.bytes);
        }

        self.listpack_bytes += listpack_entry(self.first, id, fields, has_names);
        self.live += 1;
        self.last = id;
    }

    /// Decodes the entry at offset `place`. Returns it and the offset of the next one.
    fn at<'a>(&'a self, names: &'a [u8], place: usize) -> (StreamEntry<'a>, usize) {
        let (ms, at) = number_at(&self.bytes, place);
        let (sequence, at) = number_at(&self.bytes, at);
        let (count, start) = length_at(&self.bytes, at);
        let id = match ms {
            0 => StreamId::new(self.first.ms, self.first.sequence + sequence),
            _ => StreamId::new(self.first.ms + ms, sequence),
        };

        let mut left = names;
        let mut end = start;
        let mut pass = || end = crate::value::packed::item_at(&self.bytes, end).end;
        match count {
            0 => {
                while take_item(&mut left).is_some() {
                    pass();
                }
            }
            _ => {
                for _ in 0..2 * count {
                    pass();
                }
            }
        }

        (StreamEntry { id, names: (count == 0).then_some(names), rest: &self.bytes[start..end] }, end)
    }

    fn places(&self) -> impl Iterator<Item = (StreamEntry<'_>, Range<usize>)> {
        let names = self.names();
        let mut place = names.end;
        let names = &self.bytes[names];
        std::iter::from_fn(move || {
            if place >= self.bytes.len() {
                return None;
            }
            let start = place;
            let (entry, end) = self.at(names, start);
            place = end;
            Some((entry, start..end))
        })
    }

    pub fn entries(&self) -> impl Iterator<Item = StreamEntry<'_>> {
        self.places().map(|(entry, _)| entry)
    }

    /// Deletes an entry. Returns `false` if it is not in this node.
    pub fn delete(&mut self, id: StreamId) -> bool {
        let Some(place) = self.places().find(|(entry, _)| entry.id == id).map(|(_, place)| place) else { return false };
        self.bytes.drain(place);
        self.deleted_some(1);
        true
    }

    /// Deletes entries from the front while `is_gone` returns `true`, and returns their number.
    pub fn delete_front(&mut self, mut is_gone: impl FnMut(StreamId) -> bool) -> u32 {
        let start = self.names().end;
        let mut end = start;
        let mut count = 0;
        for (entry, place) in self.places() {
            if !is_gone(entry.id) {
                break;
            }
            end = place.end;
            count += 1;
        }

        self.bytes.drain(start..end);
        self.deleted_some(count);
        count
    }

    fn deleted_some(&mut self, count: u32) {
        self.live -= count;
        self.deleted += count;
        if self.bytes.capacity() > 2 * self.bytes.len() + 64 {
            self.bytes.shrink_to_fit();
        }
    }

    /// Resets `last` to the ID of the last live entry.
    pub fn forget_deleted(&mut self) {
        self.last = self.entries().last().map_or(self.first, |entry| entry.id);
    }

    /// Returns a new node with the entries that `is_in` selects, or `None` if it selects none.
    pub fn part(&self, is_in: impl Fn(StreamId) -> bool) -> Option<Node> {
        let mut part: Option<Node> = None;
        for entry in self.entries().filter(|entry| is_in(entry.id)) {
            let fields: Vec<(&[u8], &[u8])> = entry.fields().collect();
            match &mut part {
                Some(part) => part.push(entry.id, &fields),
                None => part = Some(Node::new(entry.id, &fields)),
            }
        }
        part
    }

    pub fn relocate(&mut self, relocation: &mut crate::Relocation) {
        relocation.visit(&mut self.bytes);
    }

    /// Returns the block's allocated capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }
}

/// Returns the size of an entry in a listpack whose master entry has the ID `first`.
fn listpack_entry(first: StreamId, id: StreamId, fields: &[(&[u8], &[u8])], has_names: bool) -> usize {
    let texts = |(name, value): &(&[u8], &[u8])| listpack_text(value) + if has_names { 0 } else { listpack_text(name) };
    let count = fields.len() as i64;
    let (numbers, elements) = match has_names {
        true => (0, count + 3),
        false => (listpack_integer(count), 2 * count + 4),
    };
    // The first number is the flags. The last is the element count, used for iterating backwards.
    listpack_integer(2)
        + listpack_integer(id.ms.wrapping_sub(first.ms) as i64)
        + listpack_integer(id.sequence.wrapping_sub(first.sequence) as i64)
        + numbers
        + fields.iter().map(texts).sum::<usize>()
        + listpack_integer(elements)
}
