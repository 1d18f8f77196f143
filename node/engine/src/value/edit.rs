//! One command's changes to one collection.
//!
//! A packed collection is edited in a copy of its block, and becomes large when it exceeds the limits. A large
//! collection is edited in place. Its changes are recorded as operations for the journal, together with an undo log in
//! case the journal rejects them. `guard/collections.rs` loads and stores the collection.

use super::large::{Collection, ListItems};
use super::limits::Fits;
use super::packed::{self, item_at, put_item, put_score, score_at, splice};
use super::read::scored_before;
use super::stream::Node;
use super::{Keep, Kind, Large, Op, Precision, ValueRef, ops_in};
use crate::Hasher;
use std::ops::Range;

/// A collection that is being edited.
#[derive(Debug)]
pub(crate) enum EditedCollection {
    Packed(Vec<u8>),
    Large(Box<Large>),
}

impl EditedCollection {
    pub fn empty(kind: Kind) -> EditedCollection {
        if kind == Kind::Stream {
            return EditedCollection::Large(Box::new(Large::of_nothing()));
        }
        // A set starts in the integer encoding, and keeps it while all members are integers.
        EditedCollection::Packed(packed::empty(if kind == Kind::Set { packed::INTEGERS } else { kind.tag() }))
    }

    pub fn value(&self) -> ValueRef<'_> {
        match self {
            EditedCollection::Packed(block) => ValueRef::Packed(block),
            EditedCollection::Large(large) => ValueRef::Large(large),
        }
    }

    pub fn is_empty(&self) -> bool {
        match self {
            EditedCollection::Packed(block) => {
                block.len() <= if packed::has_integers(block) { 2 } else { packed::HEAD }
            }
            EditedCollection::Large(large) => large.is_empty(),
        }
    }
}

/// An undo log record.
#[derive(Debug)]
pub(super) enum Undo {
    /// Encoded operations to apply in order.
    Op(Vec<u8>),
    /// Nodes to restore at the front of a stream.
    Front(Vec<Node>),
}

/// The form in which an edit is journaled.
#[derive(Debug)]
pub(crate) enum JournalNote<'a> {
    /// The whole value.
    Whole,
    /// The encoded operations that were applied.
    Ops(&'a [u8]),
}

/// Mutable access to a collection for one command. A missing key starts as an empty collection, and a collection that
/// is left empty is deleted.
#[derive(Debug)]
pub struct Edit {
    pub(super) body: EditedCollection,
    hasher: Hasher,
    /// The limits of the packed encoding.
    pub(super) fits: Fits,
    now_ms: u64,
    was_large: bool,
    /// Whether operations and undo records are being collected for the journal.
    pub(super) notes: bool,
    pub(super) is_changed: bool,
    is_repeat: bool,
    /// Whether the key did not exist before.
    pub(crate) is_new: bool,
    pub(super) ops: Vec<u8>,
    pub(super) undo: Vec<Undo>,
}

impl Edit {
    pub(crate) fn new(body: EditedCollection, hasher: &Hasher, fits: Fits, now_ms: u64, is_journaled: bool) -> Edit {
        let was_large = matches!(body, EditedCollection::Large(_));
        Edit {
            body,
            hasher: hasher.clone(),
            fits,
            now_ms,
            was_large,
            notes: was_large && is_journaled,
            is_changed: false,
            is_repeat: false,
            is_new: false,
            ops: Vec::new(),
            undo: Vec::new(),
        }
    }

    /// Returns the collection in its current state.
    pub fn value(&self) -> ValueRef<'_> {
        self.body.value()
    }

    /// Returns the command's time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Returns whether the collection is empty, so that no key should remain. An existing stream is kept even without
    /// entries.
    pub fn is_empty(&self) -> bool {
        match self.value().kind() {
            Kind::Stream => self.is_new && !self.is_changed,
            _ => self.body.is_empty(),
        }
    }

    pub(crate) fn is_changed(&self) -> bool {
        self.is_changed
    }

    pub(crate) fn was_large(&self) -> bool {
        self.was_large
    }

    pub(crate) fn journal_note(&self) -> JournalNote<'_> {
        if self.was_large { JournalNote::Ops(&self.ops) } else { JournalNote::Whole }
    }

    pub(crate) fn into_body(self) -> EditedCollection {
        self.body
    }

    /// Undoes all changes to a large collection.
    pub(crate) fn roll_back(&mut self) {
        self.notes = false;
        let EditedCollection::Large(large) = &mut self.body else { return };
        for undo in std::mem::take(&mut self.undo).into_iter().rev() {
            match (undo, &mut large.0) {
                (Undo::Op(ops), _) => {
                    for op in ops_in(&ops) {
                        large.apply(&op);
                    }
                }
                (Undo::Front(nodes), Collection::Stream(stream)) => stream.put_back(nodes),
                _ => {}
            }
        }
    }

    /// Returns the encoded operations that undo all changes to a large collection.
    pub(crate) fn inverse(&self) -> Vec<u8> {
        let mut ops = Vec::new();
        for undo in self.undo.iter().rev() {
            match undo {
                Undo::Op(op) => ops.extend_from_slice(op),
                Undo::Front(nodes) => self.stream().encode_trimmed(nodes, &mut ops),
            }
        }
        ops
    }

    /// Records an operation for the journal, and its inverse for rollback.
    fn note(&mut self, op: &Op<'_>, undo: Op<'_>) {
        if self.notes {
            op.encode(&mut self.ops);
            let mut bytes = Vec::new();
            undo.encode(&mut bytes);
            self.undo.push(Undo::Op(bytes));
        }
    }

    /// Replays an operation from the primary. Converts the collection to the large form, which the primary's has.
    pub(crate) fn repeat(&mut self, op: &Op<'_>) {
        self.is_changed = true;
        self.is_repeat = true;
        if self.notes {
            op.encode(&mut self.ops);
        }
        self.grow().apply(op);
    }

    /// Returns whether this edit replays the primary's operations. If so, an empty result does not delete the key: the
    /// primary sends deletions explicitly, and a collection may be empty temporarily during a full sync.
    pub(crate) fn is_repeat(&self) -> bool {
        self.is_repeat
    }

    /// Removes the elements of a [`ValueRef::part`]. The earlier parts must have been removed. A stream keeps its groups
    /// and consumers.
    pub(crate) fn remove_part(&mut self, ops: &[u8]) {
        let mut items = 0;
        let mut entries = 0;
        for op in ops_in(ops) {
            match op {
                Op::Put { field, .. } => _ = self.remove_field(field),
                Op::Add { member } => _ = self.remove_member(member),
                Op::Score { member, .. } => _ = self.remove_scored(member),
                Op::Pending { group, id, .. } => _ = self.remove_pending(group, id),
                Op::At { .. } => items += 1,
                Op::Entry { .. } => entries += 1,
                _ => {}
            }
        }

        self.remove_items(0..items, |_| {});
        if entries > 0 {
            self.trim_entries(Keep::Length(self.stream().len() - entries), Precision::Exact);
        }
    }

    pub(super) fn grow(&mut self) -> &mut Large {
        if let EditedCollection::Packed(block) = &self.body {
            self.body = EditedCollection::Large(Box::new(Large::of_block(block, &self.hasher)));
        }
        match &mut self.body {
            EditedCollection::Large(large) => large,
            EditedCollection::Packed(_) => unreachable!("the collection was just converted"),
        }
    }

    /// Sets a hash field's value and expiry. Returns `true` if the field is new.
    pub fn put_field(&mut self, field: &[u8], value: &[u8], expires_at_ms: Option<u64>) -> bool {
        self.is_changed = true;

        if let EditedCollection::Packed(block) = &mut self.body {
            if expires_at_ms.is_some() && block[0] == packed::HASH {
                *block = with_expiries(block);
            }

            let found = packed::find_keyed(block, field);
            let is_too_large = field.len().max(value.len()) > self.fits.element_bytes
                || block.len() + field.len() + value.len() > self.fits.block_bytes
                || (found.is_none() && packed::count(block) >= self.fits.elements);
            if !is_too_large {
                let is_new = found.is_none();
                if let Some(place) = &found {
                    let old = item_at(block, item_at(block, place.start).end);
                    if old.len() == value.len() {
                        block[old.clone()].copy_from_slice(value);
                        if block[0] == packed::HASH_WITH_EXPIRIES {
                            block[old.end..old.end + 8].copy_from_slice(&expires_at_ms.unwrap_or(0).to_le_bytes());
                        }
                        return false;
                    }
                }

                let mut element = Vec::with_capacity(field.len() + value.len() + 16);
                put_item(field, &mut element);
                put_item(value, &mut element);
                if block[0] == packed::HASH_WITH_EXPIRIES {
                    element.extend_from_slice(&expires_at_ms.unwrap_or(0).to_le_bytes());
                }

                let end = block.len();
                splice(block, found.unwrap_or(end..end), &element);
                recount(block, isize::from(is_new));
                return is_new;
            }

            self.grow();
        }

        let op = Op::Put { field, value, expires_at_ms };
        if self.notes {
            let mut undo = Vec::new();
            let old = self.value().as_hash(0).and_then(|hash| hash.find(field));
            match old {
                Some((value, expires_at_ms)) => Op::Put { field, value, expires_at_ms }.encode(&mut undo),
                None => Op::Drop { key: field }.encode(&mut undo),
            }
            op.encode(&mut self.ops);
            self.undo.push(Undo::Op(undo));
        }

        match &mut self.grow().0 {
            Collection::Hash(fields) => fields.put(field, value, expires_at_ms),
            _ => false,
        }
    }

    /// Removes a hash field. Returns `false` if it did not exist.
    pub fn remove_field(&mut self, field: &[u8]) -> bool {
        if let EditedCollection::Packed(block) = &mut self.body {
            let found = packed::find_keyed(block, field);
            return self.remove_element(found);
        }

        if self.notes {
            let Some((value, expires_at_ms)) = self.value().as_hash(0).and_then(|hash| hash.find(field)) else {
                return false;
            };
            let mut undo = Vec::new();
            Op::Put { field, value, expires_at_ms }.encode(&mut undo);
            Op::Drop { key: field }.encode(&mut self.ops);
            self.undo.push(Undo::Op(undo));
        }

        let is_removed = match &mut self.grow().0 {
            Collection::Hash(fields) => fields.remove(field),
            _ => false,
        };
        self.is_changed |= is_removed;
        is_removed
    }

    /// Removes the expired fields of a hash and returns their number.
    pub fn remove_expired(&mut self) -> usize {
        let due = self.value().as_hash(self.now_ms).map(|hash| hash.expired_fields()).unwrap_or_default();
        for field in &due {
            self.remove_field(field);
        }
        due.len()
    }

    fn remove_element(&mut self, found: Option<Range<usize>>) -> bool {
        let EditedCollection::Packed(block) = &mut self.body else { return false };
        let Some(place) = found else { return false };

        splice(block, place, &[]);
        recount(block, -1);
        self.is_changed = true;
        true
    }

    /// Adds a member to a set. Returns `false` if it was already present.
    pub fn add(&mut self, member: &[u8]) -> bool {
        if self.value().as_set().is_none_or(|set| set.contains(member)) {
            return false;
        }

        self.is_changed = true;
        if let EditedCollection::Packed(block) = &mut self.body {
            let number = packed::integer_of(member);
            if block[0] == packed::INTEGERS {
                let count = packed::integer_count(block);
                match number {
                    Some(number) if count < self.fits.integers => {
                        let index = packed::find_integer(block, number).unwrap_or_else(|index| index);
                        packed::add_integer(block, index, number);
                        return true;
                    }
                    None if count < self.fits.elements => *block = packed::spell_integers(block, packed::SET),
                    _ => {}
                }
            }

            if block[0] == packed::SET
                && packed::count(block) < self.fits.elements
                && member.len() <= self.fits.element_bytes
                && block.len() + member.len() <= self.fits.block_bytes
            {
                put_item(member, block);
                recount(block, 1);
                return true;
            }

            self.grow();
        }

        self.note(&Op::Add { member }, Op::Drop { key: member });
        self.grow().apply(&Op::Add { member });
        true
    }

    /// Removes a member from a set. Returns `false` if it was not present.
    pub fn remove_member(&mut self, member: &[u8]) -> bool {
        if let EditedCollection::Packed(block) = &mut self.body {
            if block[0] == packed::INTEGERS {
                let found = packed::integer_of(member).and_then(|number| packed::find_integer(block, number).ok());
                if let Some(index) = found {
                    packed::remove_integers(block, index..index + 1);
                }
                self.is_changed |= found.is_some();
                return found.is_some();
            }

            let found = packed::find_keyed(block, member);
            return self.remove_element(found);
        }

        if !self.value().as_set().is_some_and(|set| set.contains(member)) {
            return false;
        }

        self.is_changed = true;
        self.note(&Op::Drop { key: member }, Op::Add { member });
        self.grow().apply(&Op::Drop { key: member });
        true
    }

    /// Sets the score of a sorted set member. Returns `true` if the member is new. `score` must not be NaN.
    pub fn put_score(&mut self, member: &[u8], score: f64) -> bool {
        self.put_score_with(member, |_| Some(score)).is_none()
    }

    /// Sets the score of a sorted set member to the result of `decide`, which receives the current score, if any.
    /// Changes nothing if `decide` returns `None`. Returns the previous score.
    pub fn put_score_with(&mut self, member: &[u8], decide: impl FnOnce(Option<f64>) -> Option<f64>) -> Option<f64> {
        let found = match &self.body {
            EditedCollection::Packed(block) => packed::find_scored(block, member),
            EditedCollection::Large(_) => None,
        };
        let old = match &self.body {
            EditedCollection::Packed(block) => found.as_ref().map(|place| score_at(block, place.start).0),
            EditedCollection::Large(_) => self.value().as_sorted_set().and_then(|set| set.score(member)),
        };

        let Some(score) = decide(old) else { return old };
        debug_assert!(!score.is_nan());
        if old == Some(score) {
            return old;
        }

        self.is_changed = true;
        if let EditedCollection::Packed(block) = &mut self.body {
            let is_too_large = found.is_none()
                && (packed::count(block) >= self.fits.elements
                    || member.len() > self.fits.element_bytes
                    || block.len() + member.len() > self.fits.block_bytes);
            if !is_too_large {
                if let Some(place) = found {
                    splice(block, place, &[]);
                }

                let mut element = Vec::with_capacity(member.len() + 16);
                put_score(score, &mut element);
                put_item(member, &mut element);
                let at = scored_before(block, score, member);
                splice(block, at..at, &element);
                recount(block, isize::from(old.is_none()));
                return old;
            }

            self.grow();
        }

        let op = Op::Score { member, score };
        self.note(&op, old.map_or(Op::Drop { key: member }, |score| Op::Score { member, score }));
        self.grow().apply(&op);
        old
    }

    /// Removes a member from a sorted set. Returns `false` if it was not present.
    pub fn remove_scored(&mut self, member: &[u8]) -> bool {
        if let EditedCollection::Packed(block) = &mut self.body {
            let found = packed::find_scored(block, member);
            return self.remove_element(found);
        }

        let Some(score) = self.value().as_sorted_set().and_then(|set| set.score(member)) else { return false };
        self.is_changed = true;
        self.note(&Op::Drop { key: member }, Op::Score { member, score });
        self.grow().apply(&Op::Drop { key: member });
        true
    }

    /// Removes the sorted set members in a range of ranks, and calls `removed` for each.
    pub fn remove_ranks(&mut self, range: Range<usize>, mut removed: impl FnMut(&[u8], f64)) {
        let mut members = Vec::with_capacity(range.len());
        if let Some(set) = self.value().as_sorted_set() {
            set.each(range, |member, score| {
                removed(member, score);
                members.push(member.to_vec());
                true
            });
        }

        for member in &members {
            self.remove_scored(member);
        }
    }

    fn list_len(&self) -> usize {
        self.value().as_list().map_or(0, |list| list.len())
    }

    /// Prepends an item to a list.
    pub fn push_front(&mut self, item: &[u8]) {
        self.insert(0, item);
    }

    /// Appends an item to a list.
    pub fn push_back(&mut self, item: &[u8]) {
        self.insert(self.list_len(), item);
    }

    /// Inserts a list item at `index`, which may equal the list's length.
    pub fn insert(&mut self, index: usize, item: &[u8]) {
        self.is_changed = true;
        if self.splice_integer(index..index, item) {
            return;
        }

        if let EditedCollection::Packed(block) = &mut self.body {
            let length = packed::length_bytes(item.len()) + item.len();
            if block.len() + length <= self.fits.block_bytes && packed::count(block) < self.fits.elements {
                let at = match index == packed::count(block) {
                    true => block.len(),
                    false => (0..index).fold(packed::HEAD, |at, _| item_at(block, at).end),
                };
                packed::insert_item(block, at, item);
                recount(block, 1);
                return;
            }

            self.grow();
        }

        let notes = self.notes;
        let Collection::List(window) = &mut self.grow().0 else { return };
        let first = window.first;
        let count = window.items.len();
        let goes_left = index < count - index;

        let mut undo = Vec::new();
        if notes {
            journal_items(window, if goes_left { 0..index } else { index..count }, goes_left, &mut undo);
            let trim = if goes_left { Op::From { number: first } } else { Op::Until { number: first + count as i64 } };
            trim.encode(&mut undo);
        }

        window.items.insert(index, item);
        if goes_left {
            window.first -= 1;
        }

        if notes {
            let mut ops = std::mem::take(&mut self.ops);
            let Collection::List(window) = &self.grow().0 else { return };
            journal_items(window, if goes_left { 0..index + 1 } else { index..count + 1 }, goes_left, &mut ops);
            self.ops = ops;
            self.undo.push(Undo::Op(undo));
        }
    }

    /// Replaces the list item at `index`.
    pub fn set_item(&mut self, index: usize, item: &[u8]) {
        self.is_changed = true;
        if self.splice_integer(index..index + 1, item) {
            return;
        }

        if let EditedCollection::Packed(block) = &mut self.body {
            let at = (0..index).fold(packed::HEAD, |at, _| item_at(block, at).end);
            let place = at..item_at(block, at).end;
            let mut element = Vec::with_capacity(item.len() + 5);
            put_item(item, &mut element);
            if block.len() - place.len() + element.len() <= self.fits.block_bytes {
                splice(block, place, &element);
                return;
            }

            self.grow();
        }

        let notes = self.notes;
        let mut undo = Vec::new();
        let Collection::List(window) = &mut self.grow().0 else { return };
        let number = window.first + index as i64;
        if notes {
            Op::At { number, item: window.items.get(index) }.encode(&mut undo);
        }
        window.items.set(index, item);
        if notes {
            Op::At { number, item }.encode(&mut self.ops);
            self.undo.push(Undo::Op(undo));
        }
    }

    /// Replaces a range of a list of integers, or of an empty list, with `item`.
    ///
    /// Returns `false` if the result would not be a packed list of integers. The list then has another encoding.
    fn splice_integer(&mut self, replaced: Range<usize>, item: &[u8]) -> bool {
        let EditedCollection::Packed(block) = &mut self.body else { return false };
        let is_empty = block[0] == packed::LIST && packed::count(block) == 0;
        if is_empty && self.fits.integers > 0 && packed::integer_of(item).is_some() {
            *block = packed::empty(packed::INTEGER_LIST);
        }
        if block[0] != packed::INTEGER_LIST {
            return false;
        }

        let count = packed::integer_count(block) - replaced.len() + 1;
        let fits = |number: &i64| {
            count <= self.fits.elements && packed::integer_bytes_with(block, count, *number) <= self.fits.block_bytes
        };
        let Some(number) = packed::integer_of(item).filter(fits) else {
            *block = packed::spell_integers(block, packed::LIST);
            return false;
        };

        packed::remove_integers(block, replaced.clone());
        packed::add_integer(block, replaced.start, number);
        true
    }

    /// Removes the list items at `indexes`, which must be ascending.
    pub fn remove_each(&mut self, indexes: &[usize]) {
        let [first, .., last] = *indexes else {
            if let Some(&index) = indexes.first() {
                self.remove_items(index..index + 1, |_| {});
            }
            return;
        };
        if let EditedCollection::Packed(_) = &self.body {
            // Remove from the back, so that the remaining indexes stay valid.
            for &index in indexes.iter().rev() {
                self.remove_items(index..index + 1, |_| {});
            }
            return;
        }

        self.is_changed = true;
        let notes = self.notes;
        let mut undo = Vec::new();
        let Collection::List(window) = &mut self.grow().0 else { return };

        // Renumber the shorter side: the items before the last one removed, or those after the first.
        let goes_left = last < window.items.len() - first;
        if notes {
            let renumbered = if goes_left { 0..last + 1 } else { first..window.items.len() };
            journal_items(window, renumbered, goes_left, &mut undo);
        }

        for index in indexes.iter().rev() {
            window.items.remove(*index..*index + 1, &mut |_| {});
        }
        if goes_left {
            window.first += indexes.len() as i64;
        }

        if notes {
            let mut ops = std::mem::take(&mut self.ops);
            let Collection::List(window) = &self.grow().0 else { return };
            if goes_left {
                journal_items(window, 0..last + 1 - indexes.len(), true, &mut ops);
                Op::From { number: window.first }.encode(&mut ops);
            } else {
                let count = window.items.len();
                journal_items(window, first..count, false, &mut ops);
                Op::Until { number: window.first + count as i64 }.encode(&mut ops);
            }
            self.ops = ops;
            self.undo.push(Undo::Op(undo));
        }
    }

    /// Removes the list items in a range, and calls `removed` for each.
    pub fn remove_items(&mut self, range: Range<usize>, mut removed: impl FnMut(&[u8])) {
        if range.is_empty() {
            return;
        }

        self.is_changed = true;
        if let EditedCollection::Packed(block) = &mut self.body {
            if block[0] == packed::INTEGER_LIST {
                for index in range.clone() {
                    removed(packed::digits_at(block, index).as_bytes());
                }
                return packed::remove_integers(block, range);
            }

            let start = (0..range.start).fold(packed::HEAD, |at, _| item_at(block, at).end);
            let mut end = start;
            for _ in range.clone() {
                let item = item_at(block, end);
                end = item.end;
                removed(&block[item]);
            }

            splice(block, start..end, &[]);
            recount(block, -(range.len() as isize));
            return;
        }

        let notes = self.notes;
        let mut undo = Vec::new();
        let Collection::List(window) = &mut self.grow().0 else { return };
        let length = window.items.len();
        let goes_left = range.start < length - range.end;
        if notes {
            journal_items(window, if goes_left { 0..range.end } else { range.start..length }, goes_left, &mut undo);
        }

        window.items.remove(range.clone(), &mut removed);
        if goes_left {
            window.first += range.len() as i64;
        }

        if notes {
            let mut ops = std::mem::take(&mut self.ops);
            let Collection::List(window) = &self.grow().0 else { return };
            let count = window.items.len();
            // Journal only the items on the shorter side, whose numbers have changed.
            if goes_left {
                journal_items(window, 0..range.start, true, &mut ops);
                Op::From { number: window.first }.encode(&mut ops);
            } else {
                journal_items(window, range.start..count, false, &mut ops);
                Op::Until { number: window.first + count as i64 }.encode(&mut ops);
            }
            self.ops = ops;
            self.undo.push(Undo::Op(undo));
        }
    }
}

/// Encodes the items in `range` with their numbers. `is_downwards` reverses the order, so that each item is adjacent to
/// an existing one when replayed.
fn journal_items(window: &ListItems, range: Range<usize>, is_downwards: bool, ops: &mut Vec<u8>) {
    let at = |index: usize, item: &[u8], ops: &mut Vec<u8>| {
        Op::At { number: window.first + index as i64, item }.encode(ops);
        true
    };
    if is_downwards {
        let mut index = range.end;
        window.items.each_back(range, |item| {
            index -= 1;
            at(index, item, ops)
        });
    } else {
        let mut index = range.start;
        window.items.each(range, |item| {
            index += 1;
            at(index - 1, item, ops)
        });
    }
}

fn recount(block: &mut [u8], by: isize) {
    packed::set_count(block, packed::count(block).saturating_add_signed(by));
}

fn with_expiries(block: &[u8]) -> Vec<u8> {
    let mut new = packed::empty(packed::HASH_WITH_EXPIRIES);
    packed::set_count(&mut new, packed::count(block));
    for place in packed::elements(block) {
        new.extend_from_slice(&block[place]);
        new.extend_from_slice(&[0; 8]);
    }
    new
}
