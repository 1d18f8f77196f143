//! Read-only views of collections that work for both the packed and the large form.
//!
//! Elements are borrowed in place, so they are only valid while the stripe lock is held. A cursor scan of a hash, set
//! or sorted set returns every element that is present throughout at least once, despite concurrent changes. A large
//! collection is scanned by position (see `buckets`), and a packed one is returned in a single step. The cursor is a
//! [`Position`], so the scan can continue in another engine. Changes are in `edit`.

use super::buckets::{Buckets, POSITION_BITS};
use super::large::{Collection, field_parts, scored_parts};
use super::packed::{self, item_at, score_at, word};
use super::{Large, ValueRef};
use crate::Position;
use std::borrow::Cow;
use std::ops::Range;

/// An element returned by a cursor scan.
#[derive(Clone, Copy, Debug)]
pub enum ScannedElement<'a> {
    /// A hash field and its value.
    Field(&'a [u8], &'a [u8]),
    /// A sorted set member and its score.
    Scored(&'a [u8], f64),
    /// A set member.
    Member(&'a [u8]),
}

/// Scans about `count` elements from `cursor`. Returns the next cursor, or 0 at the end.
///
/// A cursor has 48 bits, which is small enough for clients that store it as a double.
fn walk_table(table: &Buckets, cursor: u64, count: usize, mut visit: impl FnMut(&[u8], &[u8])) -> u64 {
    const SHIFT: u32 = 64 - POSITION_BITS;
    let start = Position::from_bits(cursor).resume_in(table.order_id());
    let count = start.page_size(count);

    let mut position = start.offset() << SHIFT;
    let mut seen = 0;
    // Bound the buckets visited: a table that has shrunk may have many empty ones.
    for _ in 0..count.saturating_mul(10) {
        position = table.walk(position, |key, value| {
            seen += 1;
            visit(key, value);
        });
        if position == 0 || seen >= count {
            break;
        }
    }

    start.advance_to(position >> SHIFT).to_bits()
}

/// Returns the fields of a packed hash, with their values and expiries.
pub(super) fn fields(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8], Option<u64>)> {
    packed::elements(block).map(move |place| field_at(block, place.start))
}

/// Returns the field, the value and the expiry of the element at offset `at` of a packed hash.
#[inline(always)]
fn field_at(block: &[u8], at: usize) -> (&[u8], &[u8], Option<u64>) {
    let field = item_at(block, at);
    let value = item_at(block, field.end);
    let has_expiries = block[0] == packed::HASH_WITH_EXPIRIES;
    let expires_at_ms = has_expiries.then(|| word(&block[value.end..])).filter(|at| *at != 0);

    (&block[field], &block[value], expires_at_ms)
}

/// Returns the scores and members of a packed sorted set.
pub(super) fn scored(block: &[u8]) -> impl Iterator<Item = (f64, &[u8])> + Clone {
    packed::elements(block).map(move |place| {
        let (score, at) = score_at(block, place.start);
        (score, &block[item_at(block, at)])
    })
}

#[derive(Clone, Copy, Debug)]
enum StoredValue<'a> {
    Packed(&'a [u8]),
    Large(&'a Large),
}

impl<'a> StoredValue<'a> {
    fn new(value: ValueRef<'a>) -> StoredValue<'a> {
        match value {
            ValueRef::String(block) | ValueRef::Packed(block) => StoredValue::Packed(block),
            ValueRef::Compressed(_) => StoredValue::Packed(&[]),
            ValueRef::Large(large) => StoredValue::Large(large),
        }
    }
}

/// A read-only view of a hash that omits expired fields.
#[derive(Clone, Copy, Debug)]
pub struct HashRef<'a> {
    of: StoredValue<'a>,
    now_ms: u64,
}

impl<'a> HashRef<'a> {
    pub(super) fn new(value: ValueRef<'a>, now_ms: u64) -> HashRef<'a> {
        HashRef { of: StoredValue::new(value), now_ms }
    }

    fn lives(&self, expires_at_ms: Option<u64>) -> bool {
        expires_at_ms.is_none_or(|at| at > self.now_ms)
    }

    /// Returns the earliest expiry of any field, which may be in the past.
    pub fn soonest_ms(&self) -> Option<u64> {
        match self.of {
            StoredValue::Packed(block) if block[0] == packed::HASH_WITH_EXPIRIES => {
                fields(block).filter_map(|found| found.2).min()
            }
            StoredValue::Packed(_) => None,
            StoredValue::Large(Large(Collection::Hash(fields), _)) => fields.soonest_ms(),
            StoredValue::Large(_) => None,
        }
    }

    /// Returns the number of unexpired fields.
    pub fn len(&self) -> usize {
        let all = match self.of {
            StoredValue::Packed(block) => packed::count(block),
            StoredValue::Large(large) => large.len(),
        };
        if self.soonest_ms().is_none_or(|at| at > self.now_ms) {
            return all;
        }

        match self.of {
            StoredValue::Large(Large(Collection::Hash(fields), _)) => all - fields.count_due(self.now_ms),
            _ => all - self.expired_fields().len(),
        }
    }

    /// Returns the fields that this view omits.
    pub(super) fn expired_fields(&self) -> Vec<Vec<u8>> {
        match self.of {
            StoredValue::Packed(block) if block[0] == packed::HASH_WITH_EXPIRIES => {
                fields(block).filter(|found| !self.lives(found.2)).map(|found| found.0.to_vec()).collect()
            }
            StoredValue::Large(Large(Collection::Hash(fields), _)) => fields.due(self.now_ms),
            _ => Vec::new(),
        }
    }

    /// Returns whether the hash has no unexpired fields.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a field's value and expiry time.
    pub fn find(&self, field: &[u8]) -> Option<(&'a [u8], Option<u64>)> {
        let found = match self.of {
            StoredValue::Packed(block) => packed::find_keyed(block, field).map(|place| {
                let (_, value, expires_at_ms) = field_at(block, place.start);
                (value, expires_at_ms)
            }),
            StoredValue::Large(Large(Collection::Hash(fields), _)) => fields.table.get(field).map(field_parts),
            StoredValue::Large(_) => None,
        };
        found.filter(|found| self.lives(found.1))
    }

    /// Returns a field's value.
    pub fn get(&self, field: &[u8]) -> Option<&'a [u8]> {
        self.find(field).map(|found| found.0)
    }

    /// Calls `visit` with every field and value.
    pub fn each(&self, mut visit: impl FnMut(&'a [u8], &'a [u8])) {
        self.each_whole(|field, value, _| visit(field, value));
    }

    /// Calls `visit` with every field, value and expiry time.
    pub fn each_whole(&self, mut visit: impl FnMut(&'a [u8], &'a [u8], Option<u64>)) {
        match self.of {
            StoredValue::Packed(block) => {
                for (field, value, expires_at_ms) in fields(block) {
                    if self.lives(expires_at_ms) {
                        visit(field, value, expires_at_ms);
                    }
                }
            }
            StoredValue::Large(Large(Collection::Hash(fields), _)) => fields.table.each(|field, stored| {
                let (value, expires_at_ms) = field_parts(stored);
                if self.lives(expires_at_ms) {
                    visit(field, value, expires_at_ms);
                }
            }),
            StoredValue::Large(_) => {}
        }
    }

    /// Scans about `count` fields from `cursor`. Returns the next cursor, or 0 at the end.
    pub fn walk(&self, cursor: u64, count: usize, mut visit: impl FnMut(ScannedElement<'_>)) -> u64 {
        match self.of {
            StoredValue::Large(Large(Collection::Hash(fields), _)) => {
                walk_table(&fields.table, cursor, count, |field, stored| {
                    let (value, expires_at_ms) = field_parts(stored);
                    if self.lives(expires_at_ms) {
                        visit(ScannedElement::Field(field, value));
                    }
                })
            }
            _ => {
                self.each(|field, value| visit(ScannedElement::Field(field, value)));
                0
            }
        }
    }

    /// Returns a random field and its value.
    pub fn draw(&self, rng: &mut dyn FnMut() -> u64) -> Option<(&'a [u8], &'a [u8])> {
        match self.of {
            StoredValue::Packed(block) => {
                let count = self.len().max(1);
                let place = (rng() % count as u64) as usize;
                fields(block).filter(|found| self.lives(found.2)).nth(place).map(|found| (found.0, found.1))
            }
            StoredValue::Large(Large(Collection::Hash(fields), _)) => {
                // Retry a few times, because the chosen field may have expired.
                for _ in 0..16 {
                    let (field, stored) = fields.table.draw(rng)?;
                    let (value, expires_at_ms) = field_parts(stored);
                    if self.lives(expires_at_ms) {
                        return Some((field, value));
                    }
                }
                let mut first = None;
                self.each(|field, value| _ = first.get_or_insert((field, value)));
                first
            }
            StoredValue::Large(_) => None,
        }
    }
}

/// A read-only view of a list.
#[derive(Clone, Copy, Debug)]
pub struct ListRef<'a>(StoredValue<'a>);

impl<'a> ListRef<'a> {
    pub(super) fn new(value: ValueRef<'a>) -> ListRef<'a> {
        ListRef(StoredValue::new(value))
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGER_LIST => packed::integer_count(block),
            StoredValue::Packed(block) => packed::count(block),
            StoredValue::Large(large) => large.len(),
        }
    }

    /// Returns whether the list has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the item at `index`, or `None` if it is out of range.
    pub fn get(&self, index: usize) -> Option<Cow<'a, [u8]>> {
        if index >= self.len() {
            return None;
        }
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGER_LIST => {
                Some(packed::digits_at(block, index).as_bytes().to_vec().into())
            }
            StoredValue::Packed(block) => {
                let at = (0..index).fold(packed::HEAD, |at, _| item_at(block, at).end);
                Some(block[item_at(block, at)].into())
            }
            StoredValue::Large(Large(Collection::List(window), _)) => Some(window.items.get(index).into()),
            StoredValue::Large(_) => None,
        }
    }

    /// Calls `visit` for each item in `range`, until it returns `false`.
    pub fn each(&self, range: Range<usize>, mut visit: impl FnMut(&[u8]) -> bool) {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGER_LIST => {
                range.into_iter().all(|index| visit(packed::digits_at(block, index).as_bytes()));
            }
            StoredValue::Packed(block) => {
                let mut at = (0..range.start).fold(packed::HEAD, |at, _| item_at(block, at).end);
                range.into_iter().all(|_| {
                    let item = item_at(block, at);
                    at = item.end;
                    visit(&block[item])
                });
            }
            StoredValue::Large(Large(Collection::List(window), _)) => window.items.each(range, visit),
            StoredValue::Large(_) => {}
        }
    }

    /// Calls `visit` for each item in `range` in reverse order, until it returns `false`.
    pub fn each_back(&self, range: Range<usize>, mut visit: impl FnMut(&[u8]) -> bool) {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGER_LIST => {
                range.rev().all(|index| visit(packed::digits_at(block, index).as_bytes()));
            }
            StoredValue::Packed(block) => {
                let places: Vec<Range<usize>> = packed::elements(block).skip(range.start).take(range.len()).collect();
                places.into_iter().rev().all(|place| visit(&block[item_at(block, place.start)]));
            }
            StoredValue::Large(Large(Collection::List(window), _)) => window.items.each_back(range, visit),
            StoredValue::Large(_) => {}
        }
    }
}

/// A read-only view of a set.
#[derive(Clone, Copy, Debug)]
pub struct SetRef<'a>(StoredValue<'a>);

impl<'a> SetRef<'a> {
    pub(super) fn new(value: ValueRef<'a>) -> SetRef<'a> {
        SetRef(StoredValue::new(value))
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGERS => packed::integer_count(block),
            StoredValue::Packed(block) => packed::count(block),
            StoredValue::Large(large) => large.len(),
        }
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether `member` is in the set.
    pub fn contains(&self, member: &[u8]) -> bool {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGERS => {
                packed::integer_of(member).is_some_and(|number| packed::find_integer(block, number).is_ok())
            }
            StoredValue::Packed(block) => packed::find_keyed(block, member).is_some(),
            StoredValue::Large(Large(Collection::Set(members), _)) => members.get(member).is_some(),
            StoredValue::Large(_) => false,
        }
    }

    /// Calls `visit` for every member.
    pub fn each(&self, mut visit: impl FnMut(&[u8])) {
        match self.0 {
            StoredValue::Packed(block) if block[0] == packed::INTEGERS => {
                for index in 0..packed::integer_count(block) {
                    visit(packed::digits_at(block, index).as_bytes());
                }
            }
            StoredValue::Packed(block) => {
                for place in packed::elements(block) {
                    visit(&block[item_at(block, place.start)]);
                }
            }
            StoredValue::Large(Large(Collection::Set(members), _)) => members.each(|member, _| visit(member)),
            StoredValue::Large(_) => {}
        }
    }

    /// Scans about `count` members from `cursor`. Returns the next cursor, or 0 at the end.
    pub fn walk(&self, cursor: u64, count: usize, mut visit: impl FnMut(ScannedElement<'_>)) -> u64 {
        match self.0 {
            StoredValue::Large(Large(Collection::Set(members), _)) => {
                walk_table(members, cursor, count, |member, _| visit(ScannedElement::Member(member)))
            }
            _ => {
                self.each(|member| visit(ScannedElement::Member(member)));
                0
            }
        }
    }

    /// Returns a random member.
    pub fn draw(&self, rng: &mut dyn FnMut() -> u64) -> Option<Vec<u8>> {
        let place = |count: usize, rng: &mut dyn FnMut() -> u64| (rng() % count.max(1) as u64) as usize;
        match self.0 {
            _ if self.is_empty() => None,
            StoredValue::Packed(block) if block[0] == packed::INTEGERS => {
                let index = place(packed::integer_count(block), rng);
                Some(packed::digits_at(block, index).as_bytes().to_vec())
            }
            StoredValue::Packed(block) => {
                let element = packed::elements(block).nth(place(packed::count(block), rng))?;
                Some(block[item_at(block, element.start)].to_vec())
            }
            StoredValue::Large(Large(Collection::Set(members), _)) => members.draw(rng).map(|drawn| drawn.0.to_vec()),
            StoredValue::Large(_) => None,
        }
    }
}

/// A read-only view of a sorted set.
#[derive(Clone, Copy, Debug)]
pub struct SortedSetRef<'a>(StoredValue<'a>);

impl<'a> SortedSetRef<'a> {
    pub(super) fn new(value: ValueRef<'a>) -> SortedSetRef<'a> {
        SortedSetRef(StoredValue::new(value))
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        match self.0 {
            StoredValue::Packed(block) => packed::count(block),
            StoredValue::Large(large) => large.len(),
        }
    }

    /// Returns whether the sorted set has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a member's score.
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        match self.0 {
            StoredValue::Packed(block) => {
                packed::find_scored(block, member).map(|place| score_at(block, place.start).0)
            }
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => scored.score(member),
            StoredValue::Large(_) => None,
        }
    }

    /// Returns a member's rank, counted from the lowest score, and its score.
    pub fn rank(&self, member: &[u8]) -> Option<(usize, f64)> {
        match self.0 {
            StoredValue::Packed(block) => {
                scored(block).enumerate().find(|(_, found)| found.1 == member).map(|(rank, found)| (rank, found.0))
            }
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => {
                let score = scored.score(member)?;
                Some((scored.before(score, member), score))
            }
            StoredValue::Large(_) => None,
        }
    }

    /// Returns the number of leading elements for which `is_before` is true. As for `slice::partition_point`, it must
    /// be false for all later elements.
    pub fn partition_point(&self, mut is_before: impl FnMut(f64, &[u8]) -> bool) -> usize {
        match self.0 {
            StoredValue::Packed(block) => {
                scored(block).position(|(score, member)| !is_before(score, member)).unwrap_or(packed::count(block))
            }
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => scored.order.partition_point(|item| {
                let (score, member) = scored_parts(item);
                is_before(score, member)
            }),
            StoredValue::Large(_) => 0,
        }
    }

    /// Calls `visit` for each element in a range of ranks, until it returns `false`.
    pub fn each(&self, range: Range<usize>, mut visit: impl FnMut(&[u8], f64) -> bool) {
        match self.0 {
            StoredValue::Packed(block) => {
                scored(block).skip(range.start).take(range.len()).all(|(score, member)| visit(member, score));
            }
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => scored.order.each(range, |item| {
                let (score, member) = scored_parts(item);
                visit(member, score)
            }),
            StoredValue::Large(_) => {}
        }
    }

    /// Calls `visit` for each element in a range of ranks in reverse order, until it returns `false`.
    pub fn each_back(&self, range: Range<usize>, mut visit: impl FnMut(&[u8], f64) -> bool) {
        match self.0 {
            StoredValue::Packed(block) => {
                let all: Vec<(f64, &[u8])> = scored(block).skip(range.start).take(range.len()).collect();
                all.into_iter().rev().all(|(score, member)| visit(member, score));
            }
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => scored.order.each_back(range, |item| {
                let (score, member) = scored_parts(item);
                visit(member, score)
            }),
            StoredValue::Large(_) => {}
        }
    }

    /// Scans about `count` members from `cursor`. Returns the next cursor, or 0 at the end.
    pub fn walk(&self, cursor: u64, count: usize, mut visit: impl FnMut(ScannedElement<'_>)) -> u64 {
        match self.0 {
            StoredValue::Large(Large(Collection::SortedSet(scored), _)) => {
                walk_table(&scored.scores, cursor, count, |member, stored| {
                    visit(ScannedElement::Scored(member, f64::from_bits(word(stored))));
                })
            }
            _ => {
                self.each(0..self.len(), |member, score| {
                    visit(ScannedElement::Scored(member, score));
                    true
                });
                0
            }
        }
    }
}

/// Returns the offset at which an element must be inserted into a packed sorted set.
pub(super) fn scored_before(block: &[u8], score: f64, member: &[u8]) -> usize {
    let mut at = packed::HEAD;
    while at < block.len() {
        let (other, behind) = score_at(block, at);
        let found = item_at(block, behind);
        let end = found.end;
        if !(other < score || (other == score && block[found] < *member)) {
            return at;
        }
        at = end;
    }
    at
}
