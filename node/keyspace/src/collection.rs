//! Helpers shared by the hash, list, set and sorted set commands: reading, editing and argument parsing.
//!
//! An edit first reserves memory for everything it may add, and then modifies the collection under its slot lock, so a
//! rejected edit changes nothing. A new collection gets its namespace's default TTL, and an existing one keeps its TTL.
//! Multi-key commands visit their keys in order. If all keys are in one slot they share one lock; otherwise another
//! client's command may run in between.
//!
//! Each edit names the keyspace events to emit once it is applied. This module adds the `new` and `del` events.

use crate::Context;
use crate::events::EventClass;
use crate::glob::{self, Case};
use crate::number::{Extended, TEXT_BYTES_MAX, parse_integer};
use crate::tag::NewTags;
use dcache_engine::Position;
use dcache_engine::{
    ELEMENT_OVERHEAD, Edit, Guard, HashRef, Kind, ListRef, NamespaceId, ScannedElement, SetRef, SortedSetRef, Unedited,
    Value, ValueRef,
};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use std::collections::BTreeSet;

/// Upper limit on the `COUNT` of one scan step. Redis also treats `COUNT` as a hint.
const COUNT_MAX: usize = 10_000;

/// Extra bytes reserved for each edit, because a small collection may be reallocated as a whole.
const BLOCK_HEADROOM: usize = 1024;

/// Size from which an edit reserves all of its memory at once, so that it evicts nothing unless it fits. That costs a lookup.
const LARGE_EDIT_BYTES: usize = 1 << 10;

/// The keyspace events of an edit, in order. Empty if the edit changed nothing.
pub(super) type EventNames = &'static [&'static str];

/// Returns `names` if `is_changed`, and no events otherwise.
#[inline]
pub(super) fn when(is_changed: bool, names: EventNames) -> EventNames {
    if is_changed { names } else { &[] }
}

/// An operation that combines several sets or sorted sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SetOperation {
    /// Members of any input.
    Union,
    /// Members of every input.
    Intersection,
    /// Members of the first input that are in none of the others.
    Difference,
}

/// The effect of an edit on the existence of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// The key was neither created nor deleted.
    Same,
    /// The key was created.
    New,
    /// The key was deleted because its collection became empty.
    Gone,
}

fn class_of(kind: Kind) -> EventClass {
    match kind {
        Kind::Hash => EventClass::HASH,
        Kind::List => EventClass::LIST,
        Kind::Set => EventClass::SET,
        Kind::SortedSet => EventClass::SORTED_SET,
        Kind::Stream => EventClass::STREAM,
        _ => EventClass::STRING,
    }
}

pub(super) fn error(text: impl AsRef<str>) -> WireError {
    WireError::Other(format!("ERR {}", text.as_ref()))
}

/// Returns whether `arg` equals the keyword `argument`, ignoring ASCII case.
#[inline]
pub(super) fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

/// Returns the number of bytes to reserve for adding `elements`.
#[inline]
pub(super) fn bytes_needed<'a>(elements: impl Iterator<Item = &'a [u8]>) -> usize {
    elements.map(|element| element.len() + ELEMENT_OVERHEAD).sum()
}

/// Parses a score as Redis does. Accepts explicit infinities, and rejects NaN, overflow, underflow and surrounding
/// whitespace.
pub(super) fn parse_double(text: &[u8]) -> Option<f64> {
    if text.is_empty() || text.len() >= TEXT_BYTES_MAX || text[0].is_ascii_whitespace() {
        return None;
    }

    let value = number_of(text)?;
    let is_too_large = value.is_infinite() && text.iter().any(u8::is_ascii_digit);
    let is_too_small = value == 0.0 && {
        let mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
        mantissa.clone().any(|byte| matches!(byte, b'1'..=b'9'))
    };
    (!is_too_large && !is_too_small).then_some(value)
}

/// Parses a range bound as Redis does, following C's `strtod`.
pub(super) fn parse_bound(text: &[u8]) -> Option<f64> {
    let text = text.trim_ascii_start();
    if text.len() >= TEXT_BYTES_MAX {
        return None;
    }
    if text.is_empty() { Some(0.0) } else { number_of(text) }
}

fn number_of(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let unsigned = text.trim_start_matches(['+', '-']);
    if text.len() - unsigned.len() > 1 {
        return None;
    }

    if unsigned.starts_with("0x") || unsigned.starts_with("0X") {
        return Extended::parse(text.as_bytes()).map(Extended::to_f64);
    }
    // Rust's parser also accepts `inf`, `infinity` and `nan`, case-insensitively.
    text.parse::<f64>().ok().filter(|value| !value.is_nan())
}

impl<'a> Context<'a> {
    /// Returns the value of `key` for a command that reads it, counting a hit or a miss.
    #[inline]
    pub fn value<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Option<ValueRef<'g>> {
        self.read(guard, key, self.namespace_of(key)).map(|entry| entry.value())
    }

    /// Returns the value of `key` without counting a read. Use this if the key is about to be modified or is read
    /// elsewhere.
    pub fn value_unread<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Option<ValueRef<'g>> {
        guard.peek(self.database, key, self.now_ms).map(|entry| entry.value())
    }

    /// Reads the hash at `key`. Fails with `WRONGTYPE` if the key holds another type.
    pub fn hash<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<HashRef<'g>>, WireError> {
        let now_ms = self.now_ms;
        self.value(guard, key).map(|value| value.as_hash(now_ms).ok_or(WireError::WrongType)).transpose()
    }

    /// Reads the list at `key`. Fails with `WRONGTYPE` if the key holds another type.
    pub fn list<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<ListRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_list().ok_or(WireError::WrongType)).transpose()
    }

    /// Reads the set at `key`. Fails with `WRONGTYPE` if the key holds another type.
    pub fn set<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<SetRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_set().ok_or(WireError::WrongType)).transpose()
    }

    /// Reads the sorted set at `key`. Fails with `WRONGTYPE` if the key holds another type.
    pub fn sorted_set<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<SortedSetRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_sorted_set().ok_or(WireError::WrongType)).transpose()
    }

    /// Applies `change` to the collection at `key`, creating it if necessary.
    ///
    /// `reserve` is the number of bytes that the change may add (see `bytes_needed`). `events` maps the result of
    /// `change` to the keyspace events to emit.
    #[inline]
    pub fn edit<R>(
        &self,
        key: &[u8],
        kind: Kind,
        reserve: usize,
        events: impl FnOnce(&R) -> EventNames,
        change: impl FnOnce(&mut Edit) -> Result<R, WireError>,
    ) -> Result<R, WireError> {
        let namespace = self.namespace_of(key);
        let mut guard = self.lock_for(key, kind, namespace, reserve)?;
        self.edit_in(&mut guard, key, kind, reserve, events, change)
    }

    /// Reserves memory for an edit that adds `reserve` bytes, and locks the slot of `key`.
    #[inline]
    pub fn lock_for(
        &self,
        key: &[u8],
        kind: Kind,
        namespace: NamespaceId,
        reserve: usize,
    ) -> Result<Guard<'a>, WireError> {
        // An edit of a large collection reserves more later. If that may fail, this reservation must not evict.
        let bytes = match reserve < LARGE_EDIT_BYTES && self.keyspace.engine.can_evict_for_edit(namespace, reserve) {
            true => reserve,
            false => self.lock(key).bytes_for_edit(self.database, key, kind, reserve),
        };
        self.reserve_and_lock(key, namespace, bytes + BLOCK_HEADROOM)
    }

    /// Applies a `change` that only removes elements, so no memory is reserved.
    pub fn shrink<R>(
        &self,
        key: &[u8],
        kind: Kind,
        events: impl FnOnce(&R) -> EventNames,
        change: impl FnOnce(&mut Edit) -> Result<R, WireError>,
    ) -> Result<R, WireError> {
        self.edit_in(&mut self.lock(key), key, kind, 0, events, change)
    }

    /// Removes each element listed after the key, and replies with the number removed.
    pub fn remove_each(
        &mut self,
        kind: Kind,
        names: EventNames,
        remove: impl Fn(&mut Edit, &[u8]) -> bool,
    ) -> Result<(), WireError> {
        let elements = self.args.from(2);
        let removed = self.shrink(
            self.arg(1),
            kind,
            |removed| when(*removed > 0, names),
            |edit| Ok(elements.iter().filter(|element| remove(edit, element)).count()),
        )?;

        self.reply.integer(removed as i64);
        Ok(())
    }

    /// Like [`Context::edit`], but uses a lock that the caller already holds.
    #[inline]
    pub fn edit_in<R>(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        kind: Kind,
        reserve: usize,
        events: impl FnOnce(&R) -> EventNames,
        change: impl FnOnce(&mut Edit) -> Result<R, WireError>,
    ) -> Result<R, WireError> {
        let (result, key_change) = self.edit_without_events(guard, key, kind, reserve, change)?;
        if self.keyspace.events.are_watched() {
            self.notify_change(key, kind, events(&result), key_change);
        }
        Ok(result)
    }

    /// Like [`Context::edit_in`], but emits no events. The caller must emit them with [`Context::notify_change`].
    #[inline]
    pub fn edit_without_events<R>(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        kind: Kind,
        reserve: usize,
        change: impl FnOnce(&mut Edit) -> Result<R, WireError>,
    ) -> Result<(R, KeyChange), WireError> {
        let namespace = self.namespace_of(key);
        let expires_at_ms = self.expiry_of_write(namespace, None);
        let place = (self.database, key);

        let mut key_change = KeyChange::Same;
        let changed = guard.edit(place, kind, namespace, expires_at_ms, reserve, self.now_ms, |edit| {
            let was_empty = edit.is_empty();
            let result = change(edit);
            key_change = match (was_empty, edit.is_empty()) {
                (true, false) => KeyChange::New,
                (false, true) => KeyChange::Gone,
                _ => KeyChange::Same,
            };
            result
        });

        if changed.is_ok() && matches!(key_change, KeyChange::New) {
            self.check_new_collection(guard, key)?;
        }

        match changed {
            Ok(result) => result.map(|result| (result, key_change)),
            Err(Unedited::WrongKind) => Err(WireError::WrongType),
            Err(Unedited::Refused(why)) => Err(self.refusal(why, key)),
        }
    }

    /// Emits the keyspace events of an edit, plus `new` or `del` if it created or deleted the key.
    #[cold]
    pub fn notify_change(&self, key: &[u8], kind: Kind, names: EventNames, key_change: KeyChange) {
        if key_change == KeyChange::New {
            self.notify(EventClass::NEW, "new", key);
        }
        for name in names {
            self.notify(class_of(kind), name, key);
        }
        if key_change == KeyChange::Gone {
            self.notify(EventClass::GENERIC, "del", key);
        }
    }

    /// Stores a computed collection at `key` and emits `event`. Deletes the key if `value` is `None`.
    pub fn store_collection(&self, key: &[u8], value: Option<Value>, event: &'static str) -> Result<(), WireError> {
        let Some(value) = value else { return self.delete_for_nothing(key) };
        let class = class_of(value.kind());

        // Hold the lock while emitting the events.
        let mut guard =
            self.reserve_and_lock(key, self.namespace_of(key), ValueRef::from(&value).bytes_to_reserve())?;
        self.put_collection(&mut guard, key, value, None, NewTags::default())?;
        self.notify(class, event, key);
        Ok(())
    }

    /// Deletes the destination `key` of a command whose result is empty.
    pub fn delete_for_nothing(&self, key: &[u8]) -> Result<(), WireError> {
        let mut guard = self.lock(key);
        if self.remove(&mut guard, key)? {
            self.notify(EventClass::GENERIC, "del", key);
        }
        Ok(())
    }

    /// Stores a collection at `key`, replacing any existing value. `guard` must have reserved its memory.
    pub(crate) fn put_collection(
        &self,
        guard: &mut Guard<'a>,
        key: &[u8],
        value: Value,
        requested_ms: Option<u64>,
        tags: NewTags,
    ) -> Result<(), WireError> {
        let namespace = self.namespace_of(key);
        let is_new = self.keyspace.events.are_watched() && guard.peek(self.database, key, self.now_ms).is_none();

        let expires_at_ms = self.expiry_of_write(namespace, requested_ms);
        tags.give(self, guard, key);
        let set = guard.set_value(self.database, key, value, expires_at_ms, namespace, self.now_ms);
        set.map_err(|(why, _)| self.refusal(why, key))?;

        self.check_derived_value(guard, key)?;
        if is_new {
            self.notify(EventClass::NEW, "new", key);
        }
        Ok(())
    }

    /// Builds a collection that is not stored under any key. Returns `None` if `change` leaves it empty.
    pub fn build(&self, kind: Kind, change: impl FnOnce(&mut Edit)) -> Option<Value> {
        self.keyspace.engine.build(kind, self.now_ms, change)
    }

    /// Returns a closure that draws from the node's random number generator.
    pub fn rng(&self) -> impl FnMut() -> u64 + use<'a> {
        let random = &self.keyspace.random;
        move || random.draw()
    }
}

/// A slot lock that is reused while consecutive keys are in the same slot.
pub(super) struct SlotLock<'a> {
    held: Option<(u16, Guard<'a>)>,
}

impl<'a> SlotLock<'a> {
    pub fn new() -> SlotLock<'a> {
        SlotLock { held: None }
    }

    /// Returns the lock for the slot of `key`, acquiring it if necessary.
    pub fn of<'g>(&'g mut self, context: &Context<'a>, key: &[u8]) -> &'g mut Guard<'a> {
        let slot = context.slot_of(key).number();
        if self.held.as_ref().is_none_or(|held| held.0 != slot) {
            // Release the previous lock first, so that only one is held at a time.
            self.held = None;
        }
        &mut self.held.get_or_insert_with(|| (slot, context.keyspace.engine.lock(slot))).1
    }
}

/// The arguments of `HSCAN`, `SSCAN` and `ZSCAN`: the cursor, `COUNT`, `MATCH` and `NOVALUES`.
pub(super) struct ScanOptions<'a> {
    pub cursor: u64,
    pub count: usize,
    pattern: Option<&'a [u8]>,
    pub has_no_values: bool,
}

impl<'a> ScanOptions<'a> {
    /// Parses only the cursor. The other options are not validated if the key does not exist.
    pub fn from(args: Args<'a>) -> Result<ScanOptions<'a>, WireError> {
        let cursor = super::key::parse_cursor(args.get(2).unwrap_or_default()).ok_or(WireError::InvalidCursor)?;
        Ok(ScanOptions { cursor, count: 10, pattern: None, has_no_values: false })
    }

    pub fn with_options(mut self, args: Args<'a>, may_omit_values: bool) -> Result<ScanOptions<'a>, WireError> {
        let walk = &mut self;
        let mut argv = args.iter().skip(3);
        while let Some(arg) = argv.next() {
            if is(arg, "novalues") && may_omit_values {
                walk.has_no_values = true;
                continue;
            }

            let value = argv.next().ok_or(WireError::Syntax)?;
            if is(arg, "count") {
                let requested = parse_integer(value).ok_or(WireError::NotInteger)?;
                let requested =
                    usize::try_from(requested).ok().filter(|requested| *requested > 0).ok_or(WireError::Syntax)?;
                walk.count = requested.min(COUNT_MAX);
            } else if is(arg, "match") {
                walk.pattern = Some(value);
            } else {
                return Err(WireError::Syntax);
            }
        }
        Ok(self)
    }

    /// Runs one scan `step`, and replies with the next cursor and the matching elements.
    pub fn reply(&self, context: &mut Context<'_>, step: impl FnOnce(u64, &mut dyn FnMut(ScannedElement<'_>)) -> u64) {
        let shown_order = context.order_id(context.slot_of(context.arg(1)).number());
        let own_order = context.keyspace.engine.order_id();
        let start = Position::from_bits(self.cursor).rename_order(shown_order, own_order);

        let reply = &mut context.reply;
        let mut found = Vec::new();
        let mut count = 0;
        let mut items = Reply::new(&mut found, reply.version());
        let next = step(start.to_bits(), &mut |met| {
            let (ScannedElement::Field(key, _) | ScannedElement::Member(key) | ScannedElement::Scored(key, _)) = met;
            if self.pattern.is_some_and(|pattern| !glob::matches(pattern, key, Case::Sensitive)) {
                return;
            }

            items.bulk(key);
            count += 1;
            match met {
                ScannedElement::Field(_, value) if !self.has_no_values => {
                    items.bulk(value);
                    count += 1;
                }
                ScannedElement::Scored(_, score) => {
                    let mut text = Vec::new();
                    dcache_protocol::resp::reply::write_double(score, &mut text);
                    items.bulk(text);
                    count += 1;
                }
                ScannedElement::Field(..) | ScannedElement::Member(_) => {}
            }
        });
        let next = Position::from_bits(next).rename_order(own_order, shown_order).to_bits();

        reply.array(2);
        reply.bulk_display(&next);
        reply.array(count);
        reply.raw(&found);
    }
}

/// Parses the count of a random-element command. A positive count requests distinct elements, and a negative count
/// allows repeats.
pub(super) fn parse_draws(text: &[u8], are_pairs: bool) -> Result<i64, WireError> {
    let count = parse_integer(text).ok_or(WireError::NotInteger)?;
    if count == i64::MIN {
        return Err(error(format!("value is out of range, value must between {} and {}", -i64::MAX, i64::MAX)));
    }
    if are_pairs && !(-(i64::MAX / 2)..=i64::MAX / 2).contains(&count) {
        return Err(error("value is out of range"));
    }

    Ok(count)
}

/// Returns whether drawing `count` of `length` elements one by one is cheaper than collecting all of them.
pub(super) fn is_small_sample(count: usize, length: usize) -> bool {
    count <= length / 3
}

/// Calls `draw` until it has returned `count` distinct elements. [`is_small_sample`] must hold.
pub(super) fn draw_distinct<T: Ord + Clone>(count: usize, draw: impl FnMut() -> Option<T>) -> Vec<T> {
    let mut drawn = BTreeSet::new();
    std::iter::from_fn(draw).filter(|element| drawn.insert(element.clone())).take(count).collect()
}

/// Returns up to `count` distinct random numbers less than `below`, in random order.
pub(super) fn distinct(count: usize, below: usize, rng: &mut dyn FnMut() -> u64) -> Vec<usize> {
    if is_small_sample(count, below) {
        return draw_distinct(count, || Some((rng() % below as u64) as usize));
    }

    let mut all: Vec<usize> = (0..below).collect();
    for place in 0..count.min(below) {
        let other = place + (rng() % (below - place) as u64) as usize;
        all.swap(place, other);
    }

    all.truncate(count);
    all
}
