//! Moves a large value to another key in parts, so that no change and no undo record is larger than one part.
//!
//! ```text
//!   source   take_part ─► take_part ─► … ─► take_part, which removes the key
//!   target   an empty value ─► append_elements or write_range ─► …
//! ```
//!
//! A part of a collection is a sequence of operations, as in a full sync, and a part of a string is a range of its bytes.
//! A collection shrinks with each part that is taken. A string keeps its memory until the last one, and gets all of it
//! with the first. The caller must keep other requests away from both keys, and undo the changes unless it finishes.

use super::{Guard, saves_undo};
use crate::item::{Draft, pin_of, tick_of};
use crate::journal::EntryChange;
use crate::stripe::Found;
use crate::tags::Tags;
use crate::value::{Kind, Large, Value, ValueRef};
use crate::{Engine, NamespaceId, Refused, Unedited, Writer, charge};
use std::cell::Cell;

thread_local! {
    static IS_TAKING_PART: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the undo data that this thread is saving holds a part that [`Guard::take_part`] takes.
#[inline]
pub fn is_taking_part() -> bool {
    IS_TAKING_PART.get()
}

/// The scope in which [`is_taking_part`] is true.
struct TakingPart;

impl TakingPart {
    fn begin() -> TakingPart {
        IS_TAKING_PART.set(true);
        TakingPart
    }
}

impl Drop for TakingPart {
    fn drop(&mut self) {
        IS_TAKING_PART.set(false);
    }
}

/// One part of a value.
#[derive(Debug)]
pub struct ValuePart {
    /// The bytes of a string, or the encoded operations that add elements to a collection.
    pub bytes: Vec<u8>,
    /// The cursor of the next part, or 0 after the last one. A string's cursor is its offset.
    pub next: u64,
}

/// Some bytes of a string, and their place in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StringRange<'a> {
    /// The length of the whole string.
    pub total: u64,
    /// The offset of the bytes.
    pub at: u64,
    /// The bytes, which end within the string.
    pub bytes: &'a [u8],
}

impl<'a> StringRange<'a> {
    /// Returns `None` if the bytes do not end within the string.
    pub fn new(total: u64, at: u64, bytes: &'a [u8]) -> Option<StringRange<'a>> {
        let end = at.checked_add(bytes.len() as u64)?;
        (end <= total).then_some(StringRange { total, at, bytes })
    }
}

/// The memory that an entry takes.
#[derive(Clone, Copy, Debug)]
pub struct EntrySize {
    /// The namespace that it is charged to.
    pub namespace: NamespaceId,
    /// The value's type.
    pub kind: Kind,
    /// The value's [`ValueRef::bytes`].
    pub bytes: u64,
    /// Whether the entry must not be evicted.
    pub is_protected: bool,
}

impl ValueRef<'_> {
    /// Returns about `bytes` of a string or a large collection, starting at `cursor`. The first cursor is 0.
    pub fn part(self, cursor: u64, bytes: usize) -> ValuePart {
        if let ValueRef::Large(large) = self {
            let mut ops = Vec::new();
            let next = large.walk_unchanged(cursor, bytes, &mut |op| op.encode(&mut ops));
            return ValuePart { bytes: ops, next };
        }

        let text = self.as_string().unwrap_or_default();
        let start = text.len().min(cursor as usize);
        let end = text.len().min(start + bytes);
        let next = if end < text.len() { end as u64 } else { 0 };
        ValuePart { bytes: text[start..end].to_vec(), next }
    }
}

impl Engine {
    /// Returns the size of an entry, even if it has expired. The caller must not hold a stripe lock.
    pub fn entry_size(&self, slot: u16, database: u16, key: &[u8]) -> Option<EntrySize> {
        let guard = self.lock(slot);
        let found = guard.stripe.find(slot, self.hash(database, key), database, key)?;

        let (kind, bytes) = guard.entry(found).kind_and_bytes();
        let namespace = guard.stripe.namespace_of(found.word);
        let is_protected = guard.stripe.must_keep(namespace, guard.stripe.traits_at(found.word));
        Some(EntrySize { namespace, kind, bytes, is_protected })
    }

    /// Returns the value to which the parts of a value of this type are appended.
    pub fn empty_value(&self, kind: Kind) -> Value {
        match kind {
            Kind::String => Value::string([]),
            _ => Value::Large(Box::new(Large::empty(kind, self.hasher()))),
        }
    }

    /// Gives a string the length `range.total`, padding it with zeros, and writes the range. Unlike a splice, this keeps
    /// the string's class. Returns `false` if the key holds no string.
    pub fn write_range(
        &self,
        writer: Writer,
        (slot, database, key): (u16, u16, &[u8]),
        range: StringRange<'_>,
        now_ms: u64,
    ) -> Result<bool, Refused> {
        let mut guard = self.lock(slot);
        let Some(found) = guard.string_at(database, key, now_ms) else { return Ok(false) };

        if !guard.has_place_for(&found, range) {
            let namespace = guard.stripe.namespace_of(found.word);
            let bytes = charge(key.len() + guard.entry(found).tags().bytes().len(), range.total);
            drop(guard);
            guard = self.reserve_as(writer, slot, namespace, bytes, now_ms)?;
        }

        guard.write_range(database, key, range, now_ms)
    }
}

impl Guard<'_> {
    /// Like [`ValueRef::part`], but moves the part to the undo data. Returns `None` if the key does not exist.
    pub fn take_part(
        &mut self,
        (database, key): (u16, &[u8]),
        cursor: u64,
        bytes: usize,
        now_ms: u64,
    ) -> Result<Option<ValuePart>, Refused> {
        let (_, Some(found)) = self.living(database, key, now_ms) else { return Ok(None) };
        let mut part = self.readable(found).value().part(cursor, bytes);

        let taking = TakingPart::begin();
        self.remove_part((database, key), found, cursor, &part, now_ms)?;
        drop(taking);

        // A hash table may end with empty buckets.
        if self.stripe.find(self.slot, self.hash(database, key), database, key).is_none() {
            part.next = 0;
        }
        Ok(Some(part))
    }

    /// Adds a part to a large collection. Returns `false` if the key does not exist.
    pub fn append_elements(&mut self, database: u16, key: &[u8], ops: &[u8], now_ms: u64) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
        self.save_entry((database, key, hash), &found)?;

        self.repeat(database, key, ops, now_ms)?;
        Ok(self.stripe.find(self.slot, hash, database, key).is_some())
    }

    fn remove_part(
        &mut self,
        (database, key): (u16, &[u8]),
        found: Found,
        cursor: u64,
        part: &ValuePart,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let hash = self.hash(database, key);
        let namespace = self.stripe.namespace_of(found.word);
        let (kind, total) = self.entry(found).kind_and_bytes();
        let is_last = part.next == 0;

        // An undo runs backwards: it restores an empty string, and then writes the ranges.
        if kind == Kind::String && saves_undo() {
            let range = StringRange { total, at: cursor, bytes: &part.bytes };
            self.save(EntryChange::Range { database, key, hash, range, namespace })?;
            if is_last {
                self.save_value((database, key, hash), &found, ValueRef::String(b""))?;
            }
        }

        if is_last {
            return self.remove(database, key, now_ms).map(drop);
        }
        if kind == Kind::String {
            return Ok(());
        }

        match self.edit((database, key), kind, namespace, None, 0, now_ms, |edit| edit.remove_part(&part.bytes)) {
            Ok(()) | Err(Unedited::WrongKind) => Ok(()),
            Err(Unedited::Refused(refused)) => Err(refused),
        }
    }

    fn string_at(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<Found> {
        let (_, found) = self.present(database, key, now_ms);
        found.filter(|found| self.entry(*found).value.kind() == Kind::String)
    }

    fn has_place_for(&self, found: &Found, range: StringRange<'_>) -> bool {
        !self.is_compressed(found) && u64::from(found.layout.value_len()) == range.total
    }

    fn write_range(&mut self, database: u16, key: &[u8], range: StringRange<'_>, now_ms: u64) -> Result<bool, Refused> {
        let Some(found) = self.string_at(database, key, now_ms) else { return Ok(false) };
        let hash = self.hash(database, key);
        let namespace = self.stripe.namespace_of(found.word);
        self.save_entry((database, key, hash), &found)?;

        let is_journaled = self.stripe.begin_change(self.slot);
        if is_journaled && !self.stripe.record(self.slot, EntryChange::Range { database, key, hash, range, namespace })
        {
            return Err(Refused::Journal);
        }

        if self.has_place_for(&found, range) {
            self.stripe.write_in_place(&found, range.at as usize, range.bytes);
            return Ok(true);
        }

        let stored = self.resize(database, key, found, range, now_ms);
        if stored.is_err() && is_journaled {
            self.journal_entry(database, key, hash, namespace);
        }
        stored.map(|()| true)
    }

    /// Relocates a string to a place of `range.total` bytes, and writes the range.
    fn resize(
        &mut self,
        database: u16,
        key: &[u8],
        found: Found,
        range: StringRange<'_>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        // Zeroed pages take no memory until they are written.
        let mut value = vec![0; range.total as usize];
        let before = self.stripe.copy_string(&found);
        let kept = before.len().min(value.len());
        value[..kept].copy_from_slice(&before[..kept]);
        value[range.at as usize..][..range.bytes.len()].copy_from_slice(range.bytes);

        let stored = self.stripe.bytes_at(found.word);
        let tags = found.layout.tags(stored).bytes().to_vec();
        let draft = Draft {
            database,
            pin: pin_of(self.slot),
            key,
            value: &value,
            is_collection: false,
            class: found.layout.class(),
            grows: false,
            expires_at_ms: found.layout.expires_at_ms(stored),
            used: tick_of(now_ms),
            tags: Tags::of_own(&tags),
        };

        let namespace = self.stripe.namespace_of(found.word);
        Ok(self.store(self.hash(database, key), Some(found), &draft, namespace, now_ms)?)
    }
}
