//! Iteration over entries: cursor scans, copying slots, listing a slot's keys, and picking a random key.
//!
//! A scan proceeds in ascending order of slot, and within a slot by two fields of the key's hash: the *order* and the
//! *table tag* (see `table.rs`). None of these changes while an entry exists, however it is moved in memory. An entry
//! that exists for the whole scan is therefore visited exactly once.
//!
//! ```text
//!   scan cursor:  │ slot, 14 bits │ order, 8 │ tag, 16 │      below 2^38; 0 is both the start and the end
//!   copy cursor:  │ part, 26 bits │ scan cursor │
//! ```
//!
//! A scan stops only between *groups*, the entries of one order whose tags have the same 10 leading bits. This leaves
//! room in a client's cursor for the rest of a [`Position`](crate::Position).
//!
//! A lock is held for only part of one slot at a time. A scan skips empty slots without locking.

use crate::item::Layout;
use crate::listing::SLOTS_AHEAD;
use crate::stripe::Stripe;
use crate::table::{Word, order_of};
use crate::value::{Large, PLACE_BITS, ValueRef};
use crate::{Class, Engine, NamespaceId, Tags, item};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of entries examined per entry requested. Bounds the work when many entries have expired.
const VISITS_PER_ENTRY: usize = 16;

const TAG_BITS: u32 = 16;
const ORDER_BITS: u32 = 8;
/// Number of trailing bits of a table tag in which the entries of one group differ.
const GROUP_SHIFT: u32 = 6;
const SLOT_MASK: u16 = (1 << 14) - 1;
const PART_SHIFT: u32 = 38;

/// Bytes counted against a copy step's budget for each entry that is skipped.
const SKIPPED_ENTRY_BYTES: usize = 64;

/// The part of an entry that [`Engine::copy_slots`] passes to its visitor.
#[derive(Clone, Debug)]
pub enum EntryPart<'a> {
    /// A byte range of a string or a packed collection.
    Bytes(Range<usize>),
    /// Some elements of a large collection.
    Elements {
        /// Encoded operations that recreate the elements.
        ops: &'a [u8],
        /// Whether this is the collection's first part.
        is_first: bool,
        /// Whether this is the collection's last part.
        is_last: bool,
    },
}

/// An entry as seen by a scan.
#[derive(Clone, Copy, Debug)]
pub struct Visit<'a> {
    /// The key's slot.
    pub slot: u16,
    /// The namespace that the entry is charged to.
    pub namespace: NamespaceId,
    /// The key's database.
    pub database: u16,
    /// The key.
    pub key: &'a [u8],
    /// The whole value.
    pub value: ValueRef<'a>,
    /// The value's class.
    pub class: Class,
    /// The value's bytes in the segment.
    stored: &'a [u8],
    /// Expiry time in Unix milliseconds, or `None` if the entry does not expire.
    pub expires_at_ms: Option<u64>,
    /// The entry's stored tags and invalidation time.
    pub tags: Tags<'a>,
    /// Whether the entry is invalidated or soft-invalidated.
    is_invalid: bool,
    /// Whether the entry is invalidated according to this node's records, but has not been removed yet.
    pub is_dead: bool,
}

impl<'a> Visit<'a> {
    pub(crate) fn of(stripe: &'a Stripe, slot: u16, word: Word) -> Visit<'a> {
        let bytes = stripe.bytes_at(word);
        let layout = Layout::read(bytes);
        Visit {
            slot,
            namespace: stripe.namespace_of(word),
            database: layout.database(bytes),
            key: &bytes[layout.key()],
            value: stripe.value(bytes, &layout),
            class: layout.class(),
            stored: &bytes[layout.value()],
            expires_at_ms: Some(layout.expires_at_ms(bytes)).filter(|at| *at != item::NEVER),
            tags: layout.tags(bytes),
            is_invalid: stripe.is_invalid(bytes, &layout),
            is_dead: stripe.is_dead(bytes, &layout),
        }
    }

    /// Returns the original of a compressed string.
    pub(crate) fn decompressed(&self, stripe: &Stripe) -> Option<Vec<u8>> {
        matches!(self.value, ValueRef::Compressed(_)).then(|| stripe.frames.decompress(self.stored))
    }

    /// Returns the entry with `original` as its value, if that is set.
    pub(crate) fn with_value(self, original: Option<&'a [u8]>) -> Visit<'a> {
        Visit { value: original.map_or(self.value, ValueRef::String), ..self }
    }

    /// Returns the memory that the key and value take.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let value = if let ValueRef::Large(large) = self.value { large.heap_bytes() } else { self.stored.len() };
        (self.key.len() + value) as u64
    }

    /// Returns whether the entry is expired or invalidated.
    pub(crate) fn is_over(&self, now_ms: u64) -> bool {
        self.is_invalid || self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// Returns whether key listings include the entry: it is live, or within its stale-while-revalidate window. A
    /// client that deletes the keys in a listing must not miss a value that reads can still return.
    pub(crate) fn is_listed(&self, stripe: &Stripe, now_ms: u64) -> bool {
        if !self.is_over(now_ms) {
            return true;
        }
        let grace_ms = stripe.leases.refresh_of(self.namespace).grace_ms;
        grace_ms > 0 && !self.is_dead && self.expires_at_ms.is_none_or(|at| now_ms < at.saturating_add(grace_ms))
    }
}

/// Returns a slot's table words for one hash order, sorted by table tag and starting at `tag`. Also returns the number
/// of orders that the slot is split into.
fn words_from(stripe: &Stripe, slot: u16, order: u8, tag: u16) -> (Vec<Word>, u32) {
    let mut words: Vec<Word> = Vec::new();
    let orders = stripe.each_of_order(slot, order, |word| {
        if word.tag() >= tag {
            words.push(word);
        }
    });
    words.sort_unstable_by_key(|word| word.tag());
    (words, orders)
}

/// Emits the large collections among entries that share a table tag. A part number holds the collection's number, from
/// 1, in the bits above the position within it.
struct Larges<'a> {
    engine: &'a Engine,
    part_bytes: usize,
    bytes: &'a mut usize,
    visit: &'a mut dyn FnMut(Visit<'_>, EntryPart<'_>),
}

/// Number of distinct values that distinguish large collections with the same table tag.
const LARGES: u64 = 7;

impl Larges<'_> {
    /// Returns the number, from 1 to `LARGES`, that distinguishes this collection from others with the same table tag.
    fn number_of(&self, seen: &Visit<'_>) -> u64 {
        (self.engine.hash(seen.database, seen.key).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) % LARGES + 1
    }

    /// Emits one part of one collection. Returns the next part number, or `None` when all are done.
    fn show<'v>(&mut self, part: usize, entries: impl Iterator<Item = Visit<'v>>) -> Option<usize> {
        let number = (part >> PLACE_BITS) as u64;
        let place = part as u64 & ((1 << PLACE_BITS) - 1);
        let larges: Vec<(u64, &Large, Visit<'v>)> = entries
            .filter_map(|seen| match seen.value {
                ValueRef::Large(large) => Some((self.number_of(&seen), large, seen)),
                _ => None,
            })
            .collect();

        let mut of_number = larges.iter().filter(|found| found.0 == number);
        let mut next_place = 0;
        match (of_number.next(), of_number.next()) {
            (Some((_, large, seen)), None) => next_place = self.emit_part(large, *seen, place, self.part_bytes),
            (None, _) => {}
            (Some(_), Some(_)) => {
                for (_, large, seen) in larges.iter().filter(|found| found.0 == number) {
                    self.emit_part(large, *seen, 0, usize::MAX);
                }
            }
        }

        if next_place != 0 {
            return Some((number << PLACE_BITS | next_place) as usize);
        }
        let next = larges.iter().map(|found| found.0).filter(|other| *other > number).min()?;
        Some((next as usize) << PLACE_BITS)
    }

    fn emit_part(&mut self, large: &Large, seen: Visit<'_>, place: u64, part_bytes: usize) -> u64 {
        let mut ops = Vec::with_capacity(part_bytes.min(large.heap_bytes()));
        let next = large.walk(place, part_bytes, &mut |op| op.encode(&mut ops));
        *self.bytes += seen.key.len() + ops.len();
        (self.visit)(seen, EntryPart::Elements { ops: &ops, is_first: place == 0, is_last: next == 0 });
        next
    }
}

impl Engine {
    /// Number of bits in a scan's offset within a slot.
    pub const SLOT_OFFSET_BITS: u32 = ORDER_BITS + TAG_BITS - GROUP_SHIFT;

    /// Returns whether an entry belongs to hash order `order`, in a slot that is split into `orders`.
    fn is_of_order(&self, seen: &Visit<'_>, order: u8, orders: u32) -> bool {
        orders == 1 || (order_of(self.hash(seen.database, seen.key)) >> (16 - ORDER_BITS)) as u8 == order
    }

    /// Performs one step of a scan over all databases. Returns the next cursor, or 0 when done. An invalid cursor is
    /// harmless.
    ///
    /// Visits up to `count` live or stale entries, plus the rest of the last one's group. A step visits
    /// none only if it has examined 16 × `count` expired entries or reached the end. `visit` runs under a lock and must
    /// not call the engine.
    pub fn scan(&self, cursor: u64, count: usize, now_ms: u64, visit: &mut dyn FnMut(Visit<'_>)) -> u64 {
        self.scan_slots(&|_| true, None, cursor, count, now_ms, visit)
    }

    /// Like [`Engine::scan`], but skips the slots that are not `wanted`. Their entries do not count.
    ///
    /// If `database` is given, it also skips the slots without entries of that database. In the remaining slots, the
    /// entries of other databases are treated as expired.
    pub fn scan_slots(
        &self,
        wanted: &dyn Fn(u16) -> bool,
        database: Option<u16>,
        cursor: u64,
        count: usize,
        now_ms: u64,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> u64 {
        self.scan_until(self.slots, wanted, database, (cursor, count), now_ms, visit)
    }

    /// Like [`Engine::scan_slots`], but ends before `end_slot`.
    pub(crate) fn scan_until(
        &self,
        end_slot: u16,
        wanted: &dyn Fn(u16) -> bool,
        database: Option<u16>,
        (cursor, count): (u64, usize),
        now_ms: u64,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> u64 {
        let mut visits = count.max(1);
        let mut budget = visits.saturating_mul(VISITS_PER_ENTRY);

        let mut tag = cursor as u16;
        let mut order = (cursor >> TAG_BITS) as u8;
        let first = cursor >> (TAG_BITS + ORDER_BITS);

        for slot in first..u64::from(end_slot) {
            let slot = slot as u16;
            self.prefetch_slot(usize::from(slot) + SLOTS_AHEAD);

            if self.hints[usize::from(slot)].load(Relaxed) != 0 && wanted(slot) {
                loop {
                    let stripe = self.stripes[self.stripe_of(slot)].lock();
                    if database.is_some_and(|database| stripe.slot_items(slot, database) == 0) {
                        break;
                    }

                    let (words, orders) = words_from(&stripe, slot, order, tag);
                    if orders == 1 && order != 0 {
                        // The slot was split when the cursor was made, and has been refilled since.
                        order = 0;
                        tag = 0;
                        continue;
                    }

                    for word in words.iter().take(visits) {
                        stripe.prefetch_key(*word);
                    }

                    let mut last = None;
                    for word in words {
                        let group = word.tag() >> GROUP_SHIFT;
                        if last.is_some_and(|last| last != group) && (visits == 0 || budget == 0) {
                            let place = u64::from(slot) << ORDER_BITS | u64::from(order);
                            return place << TAG_BITS | u64::from(group) << GROUP_SHIFT;
                        }
                        last = Some(group);

                        let seen = Visit::of(&stripe, slot, word);
                        if !self.is_of_order(&seen, order, orders) {
                            continue;
                        }

                        budget = budget.saturating_sub(1);
                        let is_of_database = database.is_none_or(|database| seen.database == database);
                        if is_of_database && seen.is_listed(&stripe, now_ms) {
                            visits = visits.saturating_sub(1);
                            visit(seen);
                        }
                    }

                    tag = 0;
                    if orders == 1 || order == u8::MAX {
                        break;
                    }
                    order += 1;
                    if visits == 0 || budget == 0 {
                        return (u64::from(slot) << ORDER_BITS | u64::from(order)) << TAG_BITS;
                    }
                }

                if visits == 0 || budget == 0 {
                    let next = u64::from(slot) + 1;
                    return if next < u64::from(end_slot) { next << (TAG_BITS + ORDER_BITS) } else { 0 };
                }
            }
            tag = 0;
            order = 0;
        }

        0
    }

    /// Returns the cursor at which [`Engine::copy_slots`] starts a slot.
    pub fn cursor_of(slot: u16) -> u64 {
        u64::from(slot) << (TAG_BITS + ORDER_BITS)
    }

    /// Returns the scan cursor at `offset` within a slot.
    pub fn cursor_at(slot: u16, offset: u64) -> u64 {
        debug_assert_eq!(offset >> Engine::SLOT_OFFSET_BITS, 0, "the offset lies within the slot");
        Engine::cursor_of(slot) | offset << GROUP_SHIFT
    }

    /// Splits a cursor that a scan has returned into its slot and the offset within that slot.
    pub fn split_cursor(cursor: u64) -> (u16, u64) {
        let slot = (cursor >> (TAG_BITS + ORDER_BITS)) as u16;
        let offset = (cursor >> GROUP_SHIFT) & ((1 << Engine::SLOT_OFFSET_BITS) - 1);
        debug_assert_eq!(Engine::cursor_at(slot, offset), cursor, "a scan stops between groups");
        (slot, offset)
    }

    /// Returns the ID of the hash order that offsets within a slot refer to.
    pub fn order_id(&self) -> u16 {
        self.hasher.order_id()
    }

    /// Returns the first `wanted` slot, starting at `first`, that has entries of `database`. They may have expired.
    pub fn first_filled_slot(&self, wanted: &dyn Fn(u16) -> bool, database: u16, first: u16) -> Option<u16> {
        (first..self.slots).find(|&slot| {
            let may_be_filled = self.hints[usize::from(slot)].load(Relaxed) != 0 && wanted(slot);
            may_be_filled && self.stripes[self.stripe_of(slot)].lock().slot_items(slot, database) > 0
        })
    }

    /// Performs one step of copying the slots below `end_slot`, in all databases. Returns the next cursor, or `None`
    /// when done.
    ///
    /// Visits the entries whose database and key are `wanted`, including expired ones, and splits long values into
    /// parts of `part_bytes`. A step ends after `bytes_max` bytes of keys and values, plus any entries whose hash bits
    /// collide with the last one's. `visit` receives the entry and the part to copy. Both callbacks run under a lock
    /// and must not call the engine.
    ///
    /// An entry that stays unchanged during the whole copy is visited exactly once, or once per part, in order. If a
    /// string changes meanwhile, any of its parts may be visited, each with the value current at that time, and the
    /// copy then continues past it. For a large collection, every element that exists throughout is visited at least
    /// once; changes to the other elements must come from the journal. A large collection that has been started is
    /// always visited to its last part.
    ///
    /// Entries with colliding hash bits are copied in lockstep, one part of each at a time. The part number alone then
    /// identifies the progress in all of them, even if some are added or removed. Large collections among them follow
    /// one at a time, distinguished by further hash bits. If those bits also collide, each collection is emitted as a
    /// single part.
    pub fn copy_slots(
        &self,
        cursor: u64,
        end_slot: u16,
        (bytes_max, part_bytes): (usize, usize),
        wanted: &dyn Fn(u16, &[u8]) -> bool,
        visit: &mut dyn FnMut(Visit<'_>, EntryPart<'_>),
    ) -> Option<u64> {
        let bytes_max = bytes_max.max(1);
        let part_bytes = part_bytes.max(1);
        let mut bytes = 0;

        let mut tag = cursor as u16;
        let mut order = (cursor >> TAG_BITS) as u8;
        let mut slot = (cursor >> (TAG_BITS + ORDER_BITS)) as u16 & SLOT_MASK;
        let mut part = (cursor >> PART_SHIFT) as usize;

        while slot < end_slot.min(self.slots) {
            let stripe = self.stripes[self.stripe_of(slot)].lock();
            let (words, orders) = words_from(&stripe, slot, order, tag);
            let place = u64::from(slot) << ORDER_BITS | u64::from(order);
            for same_tag in words.chunk_by(|one, other| one.tag() == other.tag()) {
                // The partly copied entry may have been removed since the last step.
                part = if same_tag[0].tag() == tag { part } else { 0 };
                loop {
                    if bytes >= bytes_max {
                        return Some((part as u64) << PART_SHIFT | place << TAG_BITS | u64::from(same_tag[0].tag()));
                    }

                    if part >= 1 << PLACE_BITS {
                        let shown = same_tag.iter().map(|word| Visit::of(&stripe, slot, *word));
                        let of_order = shown.filter(|seen| self.is_of_order(seen, order, orders));
                        let mut larges = Larges { engine: self, part_bytes, bytes: &mut bytes, visit };
                        match larges.show(part, of_order.filter(|seen| wanted(seen.database, seen.key))) {
                            Some(next) => part = next,
                            None => break,
                        }
                        continue;
                    }

                    let mut parts_max = 1;
                    let mut has_large = false;
                    for word in same_tag {
                        let seen = Visit::of(&stripe, slot, *word);
                        if !self.is_of_order(&seen, order, orders) {
                            continue;
                        }
                        if !wanted(seen.database, seen.key) {
                            bytes += SKIPPED_ENTRY_BYTES;
                            continue;
                        }
                        if let ValueRef::Large(_) = seen.value {
                            has_large = true;
                            continue;
                        }

                        let length = seen.value.bytes() as usize;
                        // A packed collection is small, and is always sent as one part.
                        let is_block = matches!(seen.value, ValueRef::Packed(_));
                        let part_bytes = if is_block { length.max(1) } else { part_bytes };
                        let parts = length.div_ceil(part_bytes).max(1);
                        parts_max = parts_max.max(parts);
                        if part < parts {
                            let range = part * part_bytes..length.min((part + 1) * part_bytes);
                            bytes += seen.key.len() + range.len();
                            let original = seen.decompressed(&stripe);
                            visit(seen.with_value(original.as_deref()), EntryPart::Bytes(range));
                            if let Some(buffer) = original {
                                stripe.frames.recycle(buffer);
                            }
                        }
                    }

                    part += 1;
                    if part >= parts_max {
                        if !has_large {
                            break;
                        }
                        part = 1 << PLACE_BITS;
                    }
                }
                part = 0;
            }

            tag = 0;
            part = 0;
            if orders == 1 || order == u8::MAX {
                slot += 1;
                order = 0;
            } else {
                order += 1;
            }
            if bytes >= bytes_max && slot < end_slot {
                return Some((u64::from(slot) << ORDER_BITS | u64::from(order)) << TAG_BITS);
            }
        }

        None
    }

    /// Returns up to `max` live or stale keys of one slot and database, in no particular order. Takes time proportional
    /// to the slot's size in all databases.
    pub fn keys_in_slot(&self, slot: u16, database: u16, max: usize, now_ms: u64) -> Vec<Vec<u8>> {
        let stripe = self.stripes[self.stripe_of(slot)].lock();
        let mut keys = Vec::new();
        stripe.each(slot, |word| {
            let seen = Visit::of(&stripe, slot, word);
            if keys.len() < max && seen.database == database && seen.is_listed(&stripe, now_ms) {
                keys.push(seen.key.to_vec());
            }
        });
        keys
    }

    /// Returns the database and key of each `wanted` entry in a slot, including expired and invalidated ones. `wanted`
    /// runs under a lock.
    pub fn keys_where(&self, slot: u16, wanted: &dyn Fn(u16, &[u8]) -> bool) -> Vec<(u16, Vec<u8>)> {
        let stripe = self.stripes[self.stripe_of(slot)].lock();
        let mut keys = Vec::new();
        stripe.each(slot, |word| {
            let seen = Visit::of(&stripe, slot, word);
            if wanted(seen.database, seen.key) {
                keys.push((seen.database, seen.key.to_vec()));
            }
        });
        keys
    }

    /// Returns a random live or stale key of a database, or `None` if there is none. `seed` should be random.
    ///
    /// The choice is uniform over the database's live entries. Reads the counts of one stripe's slots, and the entries
    /// of one slot.
    pub fn random_key(&self, database: u16, seed: u64, now_ms: u64) -> Option<Vec<u8>> {
        let counts: Vec<u64> = self.stripes.iter().map(|stripe| stripe.lock().items(database).0).collect();
        let mut chosen = seed.checked_rem(counts.iter().sum())?;
        let mut first = 0;
        while chosen >= counts[first] {
            chosen -= counts[first];
            first += 1;
        }

        for stripe in (first..self.stripes.len()).chain(0..first) {
            let slots = self.filled_slots(stripe, database);
            let mut at = 0;
            while at < slots.len() && chosen >= slots[at].1 {
                chosen -= slots[at].1;
                at += 1;
            }

            let around = slots.iter().skip(at).chain(slots.iter().take(at));
            for (slot, _) in around {
                let mut keys = self.keys_in_slot(*slot, database, usize::MAX, now_ms);
                if !keys.is_empty() {
                    let index = (chosen % keys.len() as u64) as usize;
                    return Some(keys.swap_remove(index));
                }
            }
        }
        None
    }

    pub(crate) fn filled_slots(&self, stripe: usize, database: u16) -> Vec<(u16, u64)> {
        let stripe = self.stripes[stripe].lock();
        let slots: Vec<u16> = stripe.slot_stats().map(|(slot, ..)| slot).collect();
        slots.into_iter().map(|slot| (slot, stripe.slot_items(slot, database))).filter(|slot| slot.1 > 0).collect()
    }
}
