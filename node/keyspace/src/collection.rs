//! What commands on hashes, lists, sets and sorted sets share: how they look at a collection and change one, and what of their
//! arguments is alike.
//!
//! A change asks for the room of what it may add, then changes the collection under its lock; refused, it changed nothing. A new
//! collection has its namespace's default expiry, and one that is changed keeps its own. Commands on several keys look at one
//! after the other: with all keys in one slot under one lock, otherwise another client may come between.
//!
//! Each change says by which events it is told, once it is made; that the key is new or gone is told here.

use crate::events::EventClass;
use crate::glob::{self, Case};
use crate::number::{Extended, TEXT_BYTES_MAX, parse_integer};
use crate::tag::NewTags;
use crate::{Context, refused};
use dcache_engine::{
    Edit, Guard, HashRef, Kind, ListRef, NamespaceId, ScannedElement, SetRef, SortedSetRef, Unedited, Value, ValueRef,
};
use dcache_protocol::error::WireError;
use dcache_protocol::level::COLLECTIONS;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;

/// Most elements that one step of a walk shows, whatever COUNT asks for: a hint to Redis too.
const COUNT_MAX: usize = 10_000;

/// Room beyond what is added for a small collection that moves as a whole.
const BLOCK_HEADROOM: usize = 1024;

/// Room for one element beside its bytes.
const ELEMENT_OVERHEAD: usize = 64;

/// Most elements drawn with repetition at a time, so that a reply stays within bounds.
const DRAWN_MAX: i64 = 1 << 24;

/// Events of a change, in their order; none where it changed nothing.
pub(super) type EventNames = &'static [&'static str];

/// These events if something changed.
#[inline]
pub(super) fn when(is_changed: bool, names: EventNames) -> EventNames {
    if is_changed { names } else { &[] }
}

/// How several sets, or several sorted sets, become one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SetOperation {
    Union,
    Intersection,
    Difference,
}

/// What a change made of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// There before and after, or neither.
    Same,
    New,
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

/// Whether an argument is this word, in any case.
#[inline]
pub(super) fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

/// Room for elements that are added.
#[inline]
pub(super) fn bytes_needed<'a>(elements: impl Iterator<Item = &'a [u8]>) -> usize {
    elements.map(|element| element.len() + ELEMENT_OVERHEAD).sum()
}

/// As Redis reads a score: infinities that are said, no NaN, and nothing before or behind it.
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

/// As Redis reads the bound of a range: what C's `strtod` makes of it.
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
    // Rust knows `inf`, `infinity` and `nan` too, in any case.
    text.parse::<f64>().ok().filter(|value| !value.is_nan())
}

impl<'a> Context<'a> {
    /// A key's value for a command that answers from it, if it is of the command's type.
    #[inline]
    pub fn value<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Option<ValueRef<'g>> {
        self.read(guard, key, self.namespace_of(key)).map(|entry| entry.value())
    }

    /// The same where it is no read of the key: it is to be changed, or is read later.
    pub fn value_unread<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Option<ValueRef<'g>> {
        guard.peek(self.database, key, self.now_ms).map(|entry| entry.value())
    }

    pub fn hash<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<HashRef<'g>>, WireError> {
        let now_ms = self.now_ms;
        self.value(guard, key).map(|value| value.as_hash(now_ms).ok_or(WireError::WrongType)).transpose()
    }

    pub fn list<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<ListRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_list().ok_or(WireError::WrongType)).transpose()
    }

    pub fn set<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<SetRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_set().ok_or(WireError::WrongType)).transpose()
    }

    pub fn sorted_set<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<SortedSetRef<'g>>, WireError> {
        self.value(guard, key).map(|value| value.as_sorted_set().ok_or(WireError::WrongType)).transpose()
    }

    /// Changes a collection, or makes one. `reserve`: see [`reserve`]. `events`: the events of what it did.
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
        let mut guard = self.lock_for(key, namespace, reserve)?;
        self.edit_in(&mut guard, key, kind, reserve, events, change)
    }

    /// Locks a key's slot with room for what a change adds.
    #[inline]
    pub fn lock_for(&self, key: &[u8], namespace: NamespaceId, reserve: usize) -> Result<Guard<'a>, WireError> {
        self.may_have_collections()?;
        self.reserve_and_lock(key, namespace, reserve + BLOCK_HEADROOM)
    }

    /// Takes elements out of a collection, which needs no room.
    pub fn shrink<R>(
        &self,
        key: &[u8],
        kind: Kind,
        events: impl FnOnce(&R) -> EventNames,
        change: impl FnOnce(&mut Edit) -> Result<R, WireError>,
    ) -> Result<R, WireError> {
        self.edit_in(&mut self.lock(key), key, kind, 0, events, change)
    }

    /// Takes out each element that the arguments behind the key name, and answers how many there were.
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

    /// The same as [`Context::edit`] under a lock that is held.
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

    /// The same without telling what it did, which [`Context::notify_change`] does then.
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
            self.check_stored_fill(guard, key, true)?;
        }
        match changed {
            Ok(result) => result.map(|result| (result, key_change)),
            Err(Unedited::WrongKind) => Err(WireError::WrongType),
            Err(Unedited::Refused(why)) => Err(refused(why)),
        }
    }

    /// Tells the events of a change, and that the key is new or gone.
    #[cold]
    pub fn notify_change(&self, key: &[u8], kind: Kind, names: EventNames, key_change: KeyChange) {
        if key_change == KeyChange::New {
            self.notify(EventClass::NEW, "new", key);
        }
        names.iter().for_each(|name| self.notify(class_of(kind), name, key));
        if key_change == KeyChange::Gone {
            self.notify(EventClass::GENERIC, "del", key);
        }
    }

    /// Nodes of a release before do not know what copies of collections are told.
    fn may_have_collections(&self) -> Result<(), WireError> {
        match self.level >= COLLECTIONS {
            true => Ok(()),
            false => Err(error("collections can be written once all nodes of the cluster run this release")),
        }
    }

    /// Stores a collection that a command made of others, or deletes the key if it is empty. `event`: of storing it.
    pub fn store_collection(&self, key: &[u8], value: Option<Value>, event: &'static str) -> Result<(), WireError> {
        let Some(value) = value else { return self.delete_for_nothing(key) };
        let class = class_of(value.kind());
        // Told under the lock.
        let (_guard, is_new) = self.put_collection(key, value, None, NewTags::default())?;
        if is_new {
            self.notify(EventClass::NEW, "new", key);
        }
        self.notify(class, event, key);
        Ok(())
    }

    /// Deletes a key since what was to be stored there is empty.
    pub fn delete_for_nothing(&self, key: &[u8]) -> Result<(), WireError> {
        let mut guard = self.lock(key);
        if self.remove(&mut guard, key)? {
            self.notify(EventClass::GENERIC, "del", key);
        }
        Ok(())
    }

    /// Puts a collection in the place of whatever there was; the lock, and whether the key is new.
    pub(crate) fn put_collection(
        &self,
        key: &[u8],
        value: Value,
        requested_ms: Option<u64>,
        tags: NewTags,
    ) -> Result<(Guard<'a>, bool), WireError> {
        self.may_have_collections()?;
        let namespace = self.namespace_of(key);
        let mut guard =
            self.reserve_and_lock(key, namespace, ValueRef::from(&value).beside_key().len() + tags.bytes_needed())?;
        let is_new = self.keyspace.events.are_watched() && guard.peek(self.database, key, self.now_ms).is_none();
        let expires_at_ms = self.expiry_of_write(namespace, requested_ms);
        tags.give(self, &mut guard, key);
        let set = guard.set_value(self.database, key, value, expires_at_ms, namespace, self.now_ms);
        set.map_err(|(why, _)| refused(why))?;
        Ok((guard, is_new))
    }

    /// A collection of its own, made of nothing.
    pub fn build(&self, kind: Kind, change: impl FnOnce(&mut Edit)) -> Option<Value> {
        self.keyspace.engine.build(kind, self.now_ms, change)
    }

    /// Numbers of the node's dice.
    pub fn rng(&self) -> impl FnMut() -> u64 + use<'a> {
        let random = &self.keyspace.random;
        move || random.draw()
    }
}

/// A lock that is kept as long as keys are of its slot.
pub(super) struct SlotLock<'a> {
    held: Option<(u16, Guard<'a>)>,
}

impl<'a> SlotLock<'a> {
    pub fn new() -> SlotLock<'a> {
        SlotLock { held: None }
    }

    /// The lock of a key's slot.
    pub fn of<'g>(&'g mut self, context: &Context<'a>, key: &[u8]) -> &'g mut Guard<'a> {
        let slot = context.slot_of(key).number();
        if self.held.as_ref().is_none_or(|held| held.0 != slot) {
            // One lock at a time: the one before is let go first.
            self.held = None;
        }
        &mut self.held.get_or_insert_with(|| (slot, context.keyspace.engine.lock(slot))).1
    }
}

/// What a walk over one collection is told: cursor, COUNT, MATCH and NOVALUES.
pub(super) struct ScanOptions<'a> {
    pub cursor: u64,
    pub count: usize,
    pattern: Option<&'a [u8]>,
    pub has_no_values: bool,
}

impl<'a> ScanOptions<'a> {
    /// The cursor alone; nobody looks at the rest where there is no collection.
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

    /// Answers the next cursor and what was met.
    pub fn reply(
        &self,
        reply: &mut Reply<'_>,
        step: impl FnOnce(&ScanOptions<'a>, &mut dyn FnMut(ScannedElement<'_>)) -> u64,
    ) {
        let (mut found, mut count) = (Vec::new(), 0);
        let mut items = Reply::new(&mut found, reply.version());
        let next = step(self, &mut |met| {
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
        reply.array(2);
        reply.bulk_display(&next);
        reply.array(count);
        reply.raw(&found);
    }
}

/// How many elements a drawing command is asked for: so many different ones, or, below 0, so many with repetition.
pub(super) fn parse_draws(text: &[u8], are_pairs: bool) -> Result<i64, WireError> {
    let count = parse_integer(text).ok_or(WireError::NotInteger)?;
    if count == i64::MIN {
        return Err(error(format!("value is out of range, value must between {} and {}", -i64::MAX, i64::MAX)));
    }
    if are_pairs && !(-(i64::MAX / 2)..=i64::MAX / 2).contains(&count) {
        return Err(error("value is out of range"));
    }
    Ok(count.max(-DRAWN_MAX))
}

/// So many different numbers below `below`, in the order in which dice gave them.
pub(super) fn distinct(count: usize, below: usize, rng: &mut dyn FnMut() -> u64) -> Vec<usize> {
    let mut all: Vec<usize> = (0..below).collect();
    for place in 0..count.min(below) {
        let other = place + (rng() % (below - place) as u64) as usize;
        all.swap(place, other);
    }
    all.truncate(count);
    all
}
