//! Reads sets and sorted sets alike, and counts the members that several of them share.
//!
//! A set is treated as a sorted set in which every score is 1.

use crate::Context;
use crate::collection::SlotLock;
use dcache_engine::{ScannedElement, SetRef, SortedSetRef, ValueRef};

/// Bounds on the number of members that [`count_common`] copies at a time.
const PAGE_MIN: usize = 8;
const PAGE_MAX: usize = 1024;

/// The members of a set or a sorted set.
#[derive(Clone, Copy)]
pub(crate) enum Members<'a> {
    Plain(SetRef<'a>),
    Scored(SortedSetRef<'a>),
}

impl<'a> Members<'a> {
    /// Returns `None` if the value has another type.
    pub fn new(value: ValueRef<'a>) -> Option<Members<'a>> {
        value.as_set().map(Members::Plain).or_else(|| value.as_sorted_set().map(Members::Scored))
    }

    /// Returns the members at `key` without counting a read.
    pub fn at<'c>(context: &Context<'c>, lock: &'a mut SlotLock<'c>, key: &[u8]) -> Option<Members<'a>> {
        context.value_unread(lock.of(context, key), key).and_then(Members::new)
    }

    pub fn len(self) -> usize {
        match self {
            Members::Plain(set) => set.len(),
            Members::Scored(set) => set.len(),
        }
    }

    pub fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            Members::Plain(set) => set.contains(member).then_some(1.0),
            Members::Scored(set) => set.score(member),
        }
    }

    /// Calls `visit` with every member and its score.
    pub fn each(self, mut visit: impl FnMut(&[u8], f64)) {
        match self {
            Members::Plain(set) => set.each(|member| visit(member, 1.0)),
            Members::Scored(set) => set.each(0..set.len(), |member, score| {
                visit(member, score);
                true
            }),
        }
    }

    /// Visits about `count` members from `cursor`. Returns the next cursor, or 0 at the end.
    pub fn walk(self, cursor: u64, count: usize, mut visit: impl FnMut(&[u8], f64)) -> u64 {
        let visit = |element: ScannedElement<'_>| match element {
            ScannedElement::Scored(member, score) => visit(member, score),
            ScannedElement::Member(member) | ScannedElement::Field(member, _) => visit(member, 1.0),
        };

        match self {
            Members::Plain(set) => set.walk(cursor, count, visit),
            Members::Scored(set) => set.walk(cursor, count, visit),
        }
    }
}

/// Counts the members that are at all of `keys`, up to `limit`. The caller has checked the types of the keys.
///
/// Only one key can be locked at a time, so the smallest is read in pages, which are then looked up in the others.
pub(crate) fn count_common(context: &Context<'_>, keys: &[&[u8]], limit: usize) -> usize {
    let mut lock = SlotLock::new();
    let mut keys = keys.to_vec();
    keys.sort_by_cached_key(|key| Members::at(context, &mut lock, key).map_or(0, Members::len));
    let Some((smallest, others)) = keys.split_first() else { return 0 };

    let mut count = 0;
    let mut cursor = 0;
    let mut page_size = limit.clamp(PAGE_MIN, PAGE_MAX);
    loop {
        let mut page = Vec::new();
        let Some(members) = Members::at(context, &mut lock, smallest) else { return count };
        cursor = members.walk(cursor, page_size, |member, _| page.push(member.to_vec()));

        for key in others {
            let Some(members) = Members::at(context, &mut lock, key) else { return count };
            page.retain(|member| members.score(member).is_some());
        }

        count += page.len();
        if cursor == 0 || count >= limit {
            return count.min(limit);
        }
        page_size = PAGE_MAX.min(2 * page_size);
    }
}
