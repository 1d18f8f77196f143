//! Large collections, stored on the heap.
//!
//! Hashes and sets use `buckets`, lists use a `sequence`, sorted sets use both, and streams have their own structure
//! (`stream`).
//!
//! ```text
//!   hash         field ─► │ 1 if it expires │ expiry in ms u64, if so │ value │,
//!                plus a sorted sequence of │ expiry u64 │ field │ for the fields that expire
//!   set          member ─► nothing
//!   sorted set   member ─► score, plus a sorted sequence of │ score, 8 bytes │ member │
//!   list         a sequence of items, numbered consecutively from `first`
//! ```
//!
//! `edit` modifies collections, `read` reads them, and `op` encodes their changes.

use super::buckets::Buckets;
use super::packed::word;
use super::sequence::Sequence;
use super::stream::Stream;
use super::{Kind, Op, Relocation, Value, ValueRef, allocated, packed};
use crate::Hasher;
use std::cmp::Ordering;

/// Number of bits in a cursor position within a large collection.
pub(crate) const PLACE_BITS: u32 = 23;

/// Number of list items that share one cursor position.
const ITEMS_A_PLACE: i64 = 64;

/// A large collection, with a version stamp that changes on every edit ([`ValueRef::stamp`]).
#[derive(Clone, Debug)]
pub struct Large(pub(super) Collection, pub(crate) u64);

#[derive(Clone, Debug)]
pub(super) enum Collection {
    Hash(HashFields),
    Set(Buckets),
    SortedSet(Scored),
    List(ListItems),
    Stream(Stream),
}

#[derive(Clone, Debug)]
pub(super) struct HashFields {
    pub table: Buckets,
    /// The fields that expire, soonest first.
    expiries: Sequence,
}

#[derive(Clone, Debug)]
pub(super) struct Scored {
    pub scores: Buckets,
    pub order: Sequence,
}

#[derive(Clone, Debug)]
pub(super) struct ListItems {
    pub first: i64,
    pub items: Sequence,
}

/// Splits a stored hash field into its value and expiry.
pub(super) fn field_parts(stored: &[u8]) -> (&[u8], Option<u64>) {
    match stored[0] {
        0 => (&stored[1..], None),
        _ => (&stored[9..], Some(word(&stored[1..]))),
    }
}

/// Splits an item of a hash's sequence into its expiry and field.
fn expiry_parts(item: &[u8]) -> (u64, &[u8]) {
    (word(item), &item[8..])
}

/// Splits an item of a sorted set's sequence into its score and member.
#[inline(always)]
pub(super) fn scored_parts(item: &[u8]) -> (f64, &[u8]) {
    (f64::from_bits(word(item)), &item[8..])
}

/// Compares sorted set elements by score, then by the member's bytes.
#[inline(always)]
pub(super) fn compare(one: (f64, &[u8]), other: (f64, &[u8])) -> Ordering {
    one.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal).then_with(|| one.1.cmp(other.1))
}

impl HashFields {
    pub fn put(&mut self, field: &[u8], value: &[u8], expires_at_ms: Option<u64>) -> bool {
        self.reschedule(field, expires_at_ms);

        let mut stored = Vec::with_capacity(9 + value.len());
        stored.push(u8::from(expires_at_ms.is_some()));
        if let Some(at_ms) = expires_at_ms {
            stored.extend_from_slice(&at_ms.to_le_bytes());
        }
        stored.extend_from_slice(value);
        self.table.put(field, &stored)
    }

    pub fn remove(&mut self, field: &[u8]) -> bool {
        self.reschedule(field, None);
        self.table.remove(field)
    }

    /// Returns the earliest expiry of any field.
    pub fn soonest_ms(&self) -> Option<u64> {
        (self.expiries.len() > 0).then(|| expiry_parts(self.expiries.get(0)).0)
    }

    /// Returns the number of fields that have expired by `now_ms`.
    pub fn count_due(&self, now_ms: u64) -> usize {
        self.expiries.partition_point(|item| expiry_parts(item).0 <= now_ms)
    }

    /// Returns the fields that have expired by `now_ms`.
    pub fn due(&self, now_ms: u64) -> Vec<Vec<u8>> {
        let mut fields = Vec::new();
        self.expiries.each(0..self.count_due(now_ms), |item| {
            fields.push(expiry_parts(item).1.to_vec());
            true
        });
        fields
    }

    /// Moves a field to its place in `expiries`. The table must still have its previous expiry.
    fn reschedule(&mut self, field: &[u8], next_ms: Option<u64>) {
        let stored = if self.expiries.len() > 0 { self.table.get(field) } else { None };
        let previous_ms = stored.and_then(|stored| field_parts(stored).1);
        if previous_ms == next_ms {
            return;
        }

        if let Some(at_ms) = previous_ms {
            let index = self.expiries.partition_point(|item| expiry_parts(item) < (at_ms, field));
            debug_assert_eq!(expiry_parts(self.expiries.get(index)), (at_ms, field));
            self.expiries.remove(index..index + 1, &mut |_| {});
        }
        if let Some(at_ms) = next_ms {
            let index = self.expiries.partition_point(|item| expiry_parts(item) < (at_ms, field));
            self.expiries.insert(index, &[&at_ms.to_le_bytes()[..], field].concat());
        }
    }
}

impl Scored {
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        self.scores.get(member).map(|stored| f64::from_bits(word(stored)))
    }

    /// Returns the number of elements that sort before this score and member.
    pub fn before(&self, score: f64, member: &[u8]) -> usize {
        self.order.partition_point(|item| compare(scored_parts(item), (score, member)) == Ordering::Less)
    }

    pub fn put(&mut self, member: &[u8], score: f64) -> bool {
        let old = self.score(member);
        if let Some(old) = old {
            if old == score {
                return false;
            }
            let at = self.before(old, member);
            self.order.remove(at..at + 1, &mut |_| {});
        }

        let bytes = score.to_bits().to_le_bytes();
        let item = [&bytes[..], member].concat();
        self.order.insert(self.before(score, member), &item);
        self.scores.put(member, &bytes)
    }

    pub fn remove(&mut self, member: &[u8]) -> bool {
        let Some(score) = self.score(member) else { return false };
        let at = self.before(score, member);
        self.order.remove(at..at + 1, &mut |_| {});
        self.scores.remove(member)
    }
}

impl Large {
    pub(crate) fn empty(kind: Kind, hasher: &Hasher) -> Large {
        let shape = match kind {
            Kind::Hash => {
                Collection::Hash(HashFields { table: Buckets::new(hasher, true), expiries: Sequence::default() })
            }
            Kind::SortedSet => {
                Collection::SortedSet(Scored { scores: Buckets::new(hasher, true), order: Sequence::default() })
            }
            Kind::List => Collection::List(ListItems { first: 0, items: Sequence::default() }),
            Kind::Stream => Collection::Stream(Stream::default()),
            Kind::Set | Kind::String => Collection::Set(Buckets::new(hasher, false)),
        };
        Large(shape, 0)
    }

    /// Creates an empty stream.
    pub(super) fn of_nothing() -> Large {
        Large(Collection::Stream(Stream::default()), 0)
    }

    /// Converts a packed block to a large collection.
    pub(crate) fn of_block(block: &[u8], hasher: &Hasher) -> Large {
        let mut large = Large::empty(ValueRef::Packed(block).kind(), hasher);
        ValueRef::Packed(block).each_op(&mut |op| large.apply(&op));
        large
    }

    /// Returns the collection's type.
    pub fn kind(&self) -> Kind {
        match &self.0 {
            Collection::Hash(_) => Kind::Hash,
            Collection::Set(_) => Kind::Set,
            Collection::SortedSet(_) => Kind::SortedSet,
            Collection::List(_) => Kind::List,
            Collection::Stream(_) => Kind::Stream,
        }
    }

    /// Returns the stream, or `None` for any other type.
    pub fn as_stream(&self) -> Option<&Stream> {
        if let Collection::Stream(stream) = &self.0 { Some(stream) } else { None }
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        match &self.0 {
            Collection::Hash(fields) => fields.table.len(),
            Collection::Set(members) => members.len(),
            Collection::SortedSet(scored) => scored.order.len(),
            Collection::List(window) => window.items.len(),
            Collection::Stream(stream) => stream.len() as usize,
        }
    }

    /// Returns whether the collection has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the heap bytes used, including allocator overhead.
    pub fn heap_bytes(&self) -> usize {
        allocated(size_of::<Large>())
            + match &self.0 {
                Collection::Hash(fields) => fields.table.heap_bytes() + fields.expiries.heap_bytes(),
                Collection::Set(members) => members.heap_bytes(),
                Collection::SortedSet(scored) => scored.scores.heap_bytes() + scored.order.heap_bytes(),
                Collection::List(window) => window.items.heap_bytes(),
                Collection::Stream(stream) => stream.heap_bytes(),
            }
    }

    /// Applies an operation. Ignores operations for another type, and list items that are neither inside the list nor
    /// adjacent to it.
    pub fn apply(&mut self, op: &Op<'_>) {
        match (&mut self.0, op) {
            (Collection::Hash(fields), Op::Put { field, value, expires_at_ms }) => {
                fields.put(field, value, *expires_at_ms);
            }
            (Collection::Hash(fields), Op::Drop { key }) => _ = fields.remove(key),
            (Collection::Set(members), Op::Add { member }) => _ = members.put(member, &[]),
            (Collection::Set(members), Op::Drop { key }) => _ = members.remove(key),
            (Collection::SortedSet(scored), Op::Score { member, score }) => _ = scored.put(member, *score),
            (Collection::SortedSet(scored), Op::Drop { key }) => _ = scored.remove(key),
            (Collection::List(window), op) => window.apply(op),
            (Collection::Stream(stream), op) => stream.apply(op),
            _ => {}
        }
    }

    /// Frees up to `max` blocks. Returns the bytes freed, or `None` if nothing is left. The collection is
    /// unusable afterwards.
    pub(crate) fn free_step(&mut self, max: usize) -> Option<usize> {
        match &mut self.0 {
            Collection::Set(table) => table.free_step(max),
            Collection::Hash(HashFields { table, expiries: order })
            | Collection::SortedSet(Scored { scores: table, order }) => {
                table.free_step(max).or_else(|| order.free_step(max))
            }
            Collection::List(window) => window.items.free_step(max),
            Collection::Stream(stream) => stream.free_step(max),
        }
    }

    /// Relocates a bounded number of blocks. Returns the next position, or `None` at the end.
    pub(crate) fn relocate(self: &mut Box<Large>, relocation: &mut Relocation) -> Option<usize> {
        /// The position at which the sequence of a hash or a sorted set starts.
        const ORDER: usize = usize::MAX / 2;
        let position = relocation.position;
        if position == 0 && relocation.covers::<Large>(&**self) {
            let moved = Box::new(std::mem::replace(&mut **self, Large::of_nothing()));
            relocation.retired.push(std::mem::replace::<Box<Large>>(self, moved));
        }

        match &mut self.0 {
            Collection::Set(table) => table.relocate(position, relocation),
            Collection::Hash(HashFields { table, expiries: order })
            | Collection::SortedSet(Scored { scores: table, order }) => match position.checked_sub(ORDER) {
                None => table.relocate(position, relocation).or((order.len() > 0).then_some(ORDER)),
                Some(index) => order.relocate(index, relocation).map(|index| ORDER + index),
            },
            Collection::List(window) => window.items.relocate(position, relocation),
            Collection::Stream(stream) => stream.relocate(position, relocation),
        }
    }

    /// Emits about `bytes` of operations that recreate the elements from cursor `place` onwards. Returns the next
    /// cursor, or 0 at the end.
    pub(crate) fn walk(&self, place: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        const SHIFT: u32 = 64 - PLACE_BITS;
        let mut count = 0;
        let mut in_table = |table: &Buckets, visit: &mut dyn FnMut(&[u8], &[u8])| {
            let mut position = place << SHIFT;
            loop {
                position = table.walk(position, |key, value| {
                    count += key.len() + value.len() + 12;
                    visit(key, value);
                });
                if position == 0 || (count >= bytes && position.trailing_zeros() >= SHIFT) {
                    return position >> SHIFT;
                }
            }
        };

        match &self.0 {
            Collection::Hash(fields) => in_table(&fields.table, &mut |field, stored| {
                let (value, expires_at_ms) = field_parts(stored);
                visit(Op::Put { field, value, expires_at_ms });
            }),
            Collection::Set(members) => in_table(members, &mut |member, _| visit(Op::Add { member })),
            Collection::SortedSet(scored) => in_table(&scored.scores, &mut |member, stored| {
                visit(Op::Score { member, score: f64::from_bits(word(stored)) });
            }),
            Collection::List(window) => window.walk(place, bytes, visit),
            Collection::Stream(stream) => stream.walk(place, bytes, visit),
        }
    }

    /// Like [`Large::walk`], for a collection that loses at most the elements already emitted. The cursor then needs no
    /// bound, so a list of long items can stop at any of them.
    pub(crate) fn walk_unchanged(&self, cursor: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        let Collection::List(window) = &self.0 else { return self.walk(cursor, bytes, visit) };

        // A cursor is the distance from the list's end.
        let length = window.items.len();
        let mut left = if cursor == 0 { length } else { length.min(cursor as usize) };
        let mut count = 0;
        window.items.each(length - left..length, |item| {
            visit(Op::At { number: window.end() - left as i64, item });
            left -= 1;
            count += item.len() + 14;
            count < bytes
        });
        left as u64
    }
}

impl ListItems {
    fn end(&self) -> i64 {
        self.first + self.items.len() as i64
    }

    fn apply(&mut self, op: &Op<'_>) {
        match *op {
            Op::At { number, item } => {
                if self.items.len() == 0 {
                    self.first = number;
                }
                let end = self.end();
                if number >= self.first && number < end {
                    self.items.set((number - self.first) as usize, item);
                } else if number == end {
                    self.items.insert(self.items.len(), item);
                } else if number + 1 == self.first {
                    self.items.insert(0, item);
                    self.first = number;
                }
            }
            Op::From { number } => {
                let gone = (number.saturating_sub(self.first)).clamp(0, self.items.len() as i64);
                self.items.remove(0..gone as usize, &mut |_| {});
                self.first += gone;
            }
            Op::Until { number } => {
                let stays = (number.saturating_sub(self.first)).clamp(0, self.items.len() as i64);
                self.items.remove(stays as usize..self.items.len(), &mut |_| {});
            }
            _ => {}
        }
    }

    /// Emits a list's items from cursor `place`. A cursor is the item number divided by `ITEMS_A_PLACE`, truncated to
    /// fit, plus one, because 0 means the start.
    fn walk(&self, place: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        const MASK: i64 = (1 << (PLACE_BITS - 1)) - 1;
        let place_of = |number: i64| (number.div_euclid(ITEMS_A_PLACE) & MASK) as u64 + 1;
        let from = match place {
            0 => self.first,
            _ => {
                // Find the first item number, from the list's front, that maps to this cursor.
                let steps = self.first.div_euclid(ITEMS_A_PLACE);
                let ahead = (place as i64 - 1 - (steps & MASK)) & MASK;
                // A cursor that appears far ahead has wrapped: it points to items that were removed from the front.
                let is_gone = ahead > MASK >> 1;
                if is_gone { self.first } else { ((steps + ahead) * ITEMS_A_PLACE).max(self.first) }
            }
        };

        let mut number = from;
        let mut count = 0;
        let start = (from - self.first).min(self.items.len() as i64) as usize;
        self.items.each(start..self.items.len(), |item| {
            if count >= bytes && number.rem_euclid(ITEMS_A_PLACE) == 0 {
                return false;
            }
            visit(Op::At { number, item });
            count += item.len() + 14;
            number += 1;
            true
        });

        if number >= self.end() { 0 } else { place_of(number) }
    }
}

impl ValueRef<'_> {
    /// Calls `visit` with the operations that build this collection from empty. Does nothing for a string.
    pub fn each_op(self, visit: &mut dyn FnMut(Op<'_>)) {
        match self {
            ValueRef::String(_) | ValueRef::Compressed(_) => {}
            ValueRef::Large(large) => {
                let mut place = large.walk(0, usize::MAX, visit);
                while place != 0 {
                    place = large.walk(place, usize::MAX, visit);
                }
            }
            ValueRef::Packed(block) => match block[0] {
                packed::HASH | packed::HASH_WITH_EXPIRIES => {
                    for (field, value, expires_at_ms) in super::read::fields(block) {
                        visit(Op::Put { field, value, expires_at_ms });
                    }
                }
                packed::SORTED_SET => {
                    for (score, member) in super::read::scored(block) {
                        visit(Op::Score { member, score });
                    }
                }
                packed::LIST => {
                    for (place, number) in packed::elements(block).zip(0..) {
                        visit(Op::At { number, item: &block[packed::item_at(block, place.start)] });
                    }
                }
                packed::INTEGER_LIST => {
                    for index in 0..packed::integer_count(block) {
                        let digits = packed::digits_at(block, index);
                        visit(Op::At { number: index as i64, item: digits.as_bytes() });
                    }
                }
                packed::INTEGERS => {
                    for index in 0..packed::integer_count(block) {
                        visit(Op::Add { member: packed::digits_at(block, index).as_bytes() });
                    }
                }
                _ => {
                    for place in packed::elements(block) {
                        visit(Op::Add { member: &block[packed::item_at(block, place.start)] });
                    }
                }
            },
        }
    }

    /// Returns the encoded operations that build this collection from empty.
    pub fn ops(self) -> Vec<u8> {
        let mut ops = Vec::new();
        self.each_op(&mut |op| op.encode(&mut ops));
        ops
    }
}

impl From<Large> for Value {
    fn from(large: Large) -> Value {
        Value::Large(Box::new(large))
    }
}
