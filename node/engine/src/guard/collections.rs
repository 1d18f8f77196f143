//! Guard operations on collections: store, rename, take, edit in place, and remove expired hash fields.

use super::{Guard, Tagging, saves_undo};
use crate::budget::ReclaimProgress;
use crate::item::{Draft, NEVER, pin_of, tick_of};
use crate::journal::{Cause, EntryChange, SlotRole};
use crate::pages::Need;
use crate::stripe::{Found, value_of};
use crate::tags::Tags;
use crate::value::{Edit, EditedCollection, JournalNote, Kind, Large, Value, ValueRef};
use crate::{Class, Engine, NamespaceId, OutOfMemory, Refused};

/// Heap bytes that an edit of a large collection may need beyond the added data: one leaf split, one bucket split and
/// one directory chunk.
const HEAP_SLACK: u64 = 24 << 10;

/// Bytes that an edit reserves for each element that it adds, in addition to its contents.
pub const ELEMENT_OVERHEAD: usize = 64;

/// The reason why a collection was not edited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unedited {
    /// The key holds a value of a different type.
    #[error("the value has the wrong type")]
    WrongKind,
    /// The write was rejected.
    #[error(transparent)]
    Refused(#[from] Refused),
}

/// Returns the heap bytes that adding `reserve` bytes to a large collection may take. Additions also split buckets.
fn heap_needed(reserve: usize) -> u64 {
    2 * reserve as u64 + HEAP_SLACK
}

impl Engine {
    /// Returns whether protected entries leave room for any edit that adds `reserve` bytes. Takes no lock.
    #[inline]
    pub fn can_evict_for_edit(&self, namespace: NamespaceId, reserve: usize) -> bool {
        self.budget.is_eviction_useful(namespace, heap_needed(reserve))
    }
}

impl Guard<'_> {
    /// Stores an owned value like [`Guard::set`], without copying a large collection. Returns the value if the write is
    /// rejected.
    pub fn set_value(
        &mut self,
        database: u16,
        key: &[u8],
        value: Value,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), (Refused, Value)> {
        match value {
            Value::Large(large) => {
                let reserve = Some(large.heap_bytes() as u64);
                let set = self.set_large((database, key), large, expires_at_ms, namespace, reserve, now_ms);
                set.map_err(|(why, large)| (why, Value::Large(large)))
            }
            value => {
                let set = self.set(database, key, (&value).into(), expires_at_ms, namespace, now_ms);
                set.map_err(|why| (why, value))
            }
        }
    }

    /// Renames a large collection within this slot without copying it. `expiry` maps the old expiry to the new one.
    ///
    /// Returns `false` if `from` is not a large collection. If the write is rejected, the collection keeps its old
    /// name.
    pub fn move_large(
        &mut self,
        from: (u16, &[u8]),
        to: (u16, &[u8]),
        expiry: impl FnOnce(Option<u64>) -> Option<u64>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<bool, Refused> {
        let find = |guard: &mut Self| {
            let (_, Some(found)) = guard.present(from.0, from.1, now_ms) else { return None };
            let ValueRef::Large(large) = guard.entry(found).value else { return None };
            Some((guard.stripe.namespace_of(found.word), large.heap_bytes() as u64))
        };

        let Some((before, bytes)) = find(self) else { return Ok(false) };
        let other = (before != namespace).then_some(bytes);
        if let Some(bytes) = other {
            self.reserve_heap(namespace, bytes, now_ms)?;
        }

        let tags = self.tags(from.0, from.1, now_ms);
        let Some((Value::Large(large), expires_at_ms)) = self.take(from.0, from.1, now_ms)? else { return Ok(false) };
        self.tagging = Tagging::As(tags);
        match self.set_large(to, large, expiry(expires_at_ms), namespace, other, now_ms) {
            Ok(()) => Ok(true),
            Err((why, large)) => {
                // The collection was just removed from there, so its memory is still charged or was free a moment ago.
                let back = self.set_large(from, large, expires_at_ms, before, None, now_ms);
                back.map_err(|(why, _)| why)?;
                Err(why)
            }
        }
    }

    /// Stores a large collection. `reserve` is the heap space to reserve in bytes, or `None` if the collection was
    /// already charged to this namespace.
    pub(super) fn set_large(
        &mut self,
        (database, key): (u16, &[u8]),
        large: Box<Large>,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
        reserve: Option<u64>,
        now_ms: u64,
    ) -> Result<(), (Refused, Box<Large>)> {
        self.release_prepared();
        if let Some(bytes) = reserve
            && let Err(why) = self.reserve_heap(namespace, bytes, now_ms)
        {
            return Err((why.into(), large));
        }

        let (hash, found) = self.present(database, key, now_ms);
        if saves_undo()
            && let Err(why) = self.save_replaced((database, key, hash), found, namespace)
        {
            return Err((why, large));
        }

        let tags = self.tags_beside(&found, namespace);
        let tags = Tags::of_own(&tags);
        let is_journaled = self.stripe.begin_change(self.slot);
        if is_journaled {
            let value = ValueRef::Large(&large);
            let class = self.engine.shared_class(Class::Data);
            let change = EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace };
            if !self.stripe.record(self.slot, change) {
                return Err((Refused::Journal, large));
            }
        }

        let kept = large.kind();
        let handle = self.stripe.add_large(large, namespace, self.slot);
        let value = value_of(kept, handle);
        let expires_at_ms = expires_at_ms.unwrap_or(NEVER);
        let used = tick_of(now_ms);
        let draft = Draft {
            database,
            pin: pin_of(self.slot),
            key,
            value: &value,
            is_collection: true,
            class: Class::Data,
            grows: false,
            expires_at_ms,
            used,
            tags,
        };

        let stored = self.store(hash, found, &draft, namespace, now_ms);
        let Err(why) = stored else { return Ok(()) };

        let large =
            self.stripe.take_large(handle, namespace, self.slot).expect("nothing else holds the collection's handle");
        if is_journaled {
            self.journal_entry(database, key, hash, namespace);
        }
        Err((why.into(), large))
    }

    /// Releases the reserved pages, so that they can be charged as heap memory instead.
    fn release_prepared(&mut self) {
        if let Some(prepared) = self.prepared.take() {
            self.stripe.release_prepared(prepared);
        }
    }

    /// Returns the bytes to reserve before an edit of a key that adds `reserve` bytes. If these fit, the edit does too.
    pub fn bytes_for_edit(&mut self, database: u16, key: &[u8], kind: Kind, reserve: usize) -> usize {
        let found = self.stripe.find(self.slot, self.hash(database, key), database, key);
        let is_large = found.is_some_and(|found| self.stripe.handle_at(&found).is_some());

        // A sorted set that becomes large stores each member twice.
        if is_large || kind == Kind::SortedSet { heap_needed(reserve) as usize } else { reserve }
    }

    /// Reserves `bytes` of heap memory, evicting if necessary.
    fn reserve_heap(&mut self, namespace: NamespaceId, bytes: u64, now_ms: u64) -> Result<(), OutOfMemory> {
        if self.stripe.reserve_heap(namespace, bytes, Need::Write) {
            return Ok(());
        }

        self.release_prepared();
        if self.stripe.reserve_heap(namespace, bytes, Need::Write) {
            return Ok(());
        }

        let mut search = ReclaimProgress::default();
        while self.engine.reclaim_step_beside(&mut search, self.number, &mut self.stripe, (namespace, bytes), now_ms)
            || search.restart_with_overdraft()
        {
            if self.stripe.reserve_heap(namespace, bytes, Need::Write) {
                return Ok(());
            }
        }

        self.engine.count_refused(namespace);
        Err(OutOfMemory)
    }

    /// Applies `change` to the collection at a key and stores the result. Deletes the key if the result is empty.
    ///
    /// If the key does not exist, `change` starts from an empty collection of `kind`, which expires at
    /// `if_new_expires_at_ms`. `reserve` is an upper bound on the bytes added, including [`ELEMENT_OVERHEAD`].
    /// Nothing is changed if that space cannot be reserved.
    #[allow(clippy::too_many_arguments)]
    #[inline]
    pub fn edit<R>(
        &mut self,
        (database, key): (u16, &[u8]),
        kind: Kind,
        namespace: NamespaceId,
        if_new_expires_at_ms: Option<u64>,
        reserve: usize,
        now_ms: u64,
        change: impl FnOnce(&mut Edit) -> R,
    ) -> Result<R, Unedited> {
        let (hash, mut found) = self.present(database, key, now_ms);
        let mut handle = None;
        if let Some(of) = &found {
            if self.entry(*of).value.kind() != kind {
                return Err(Unedited::WrongKind);
            }
            handle = self.stripe.handle_at(of);
            if handle.is_some() && reserve > 0 {
                let of_entry = self.stripe.namespace_of(of.word);
                self.reserve_heap(of_entry, heap_needed(reserve), now_ms).map_err(Refused::from)?;
                found = self.stripe.find(self.slot, hash, database, key);
                handle = found.as_ref().and_then(|found| self.stripe.handle_at(found));
            }
        }

        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled || saves_undo();
        let mut expires_at_ms = if_new_expires_at_ms.unwrap_or(NEVER);
        let body = match &mut found {
            None => EditedCollection::empty(kind),
            Some(found) => {
                self.stripe.touch(hash, found, tick_of(now_ms));
                expires_at_ms = found.layout.expires_at_ms(self.stripe.bytes_at(found.word));
                self.load_collection(found, handle, reserve)
            }
        };

        let heap_before = if let EditedCollection::Large(large) = &body { large.heap_bytes() as u64 } else { 0 };
        let mut edit = Edit::new(body, self.engine.hasher(), self.engine.fits(kind), now_ms, is_journaled);
        edit.is_new = found.is_none();
        let result = change(&mut edit);

        self.close((database, key, hash), found, handle, edit, heap_before, expires_at_ms, namespace, now_ms)?;
        Ok(result)
    }

    /// Borrows a large collection by its `handle`, or copies a packed one with room for some of `added` bytes.
    fn load_collection(&mut self, found: &Found, handle: Option<u32>, added: usize) -> EditedCollection {
        if let Some(large) = handle.and_then(|handle| self.stripe.lend_large(handle)) {
            return EditedCollection::Large(large);
        }

        let block = &self.stripe.bytes_at(found.word)[found.layout.value()];
        let mut copy = Vec::with_capacity(block.len() + added.min(256));
        copy.extend_from_slice(block);
        EditedCollection::Packed(copy)
    }

    /// Stores the result of an edit.
    #[allow(clippy::too_many_arguments)]
    fn close(
        &mut self,
        (database, key, hash): (u16, &[u8], u64),
        found: Option<Found>,
        handle: Option<u32>,
        mut edit: Edit,
        heap_before: u64,
        expires_at_ms: u64,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        if edit.was_large()
            && let Some(handle) = handle
            && let Some(found) = &found
        {
            let of_entry = self.stripe.namespace_of(found.word);
            let is_empty = edit.is_empty() && !edit.is_repeat();
            let edit_is_changed = edit.is_changed();

            let mut is_refused =
                edit_is_changed && saves_undo() && self.save_edit((database, key, hash), found, &mut edit).is_err();
            if edit_is_changed && !is_refused && !is_empty && self.stripe.begin_change(self.slot) {
                let JournalNote::Ops(ops) = edit.journal_note() else {
                    unreachable!("edits of a large collection are journaled as operations")
                };
                let change = EntryChange::Edit { database, key, hash, ops, namespace: of_entry };
                is_refused = !self.stripe.record(self.slot, change);
            }
            if edit_is_changed && !is_refused && is_empty {
                is_refused = !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted);
            }
            if is_refused {
                edit.roll_back();
            }

            let EditedCollection::Large(mut large) = edit.into_body() else {
                unreachable!("a large collection stays large")
            };
            if edit_is_changed {
                large.1 = large.1.wrapping_add(1);
            }
            let heap_after = large.heap_bytes() as u64;
            self.stripe.return_large(handle, large);
            self.stripe.heap_changed(of_entry, Some(self.slot), heap_before, heap_after);
            self.stripe.note_fields(found.word);

            if is_refused {
                return Err(Refused::Journal);
            }
            if is_empty && edit_is_changed {
                self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
                self.stripe.remove(self.slot, found);
            } else if edit_is_changed {
                self.stripe.stats_of(of_entry).sets += self.counts();
                let bytes = heap_after.saturating_sub(heap_before);
                self.engine.pay_for_change(self.number, &mut self.stripe, of_entry, bytes, now_ms);
            }
            return Ok(());
        }

        if !edit.is_changed() {
            return Ok(());
        }

        if edit.is_empty() && !edit.is_repeat() {
            let Some(found) = found else { return Ok(()) };
            self.save_entry((database, key, hash), &found)?;
            if !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted) {
                return Err(Refused::Journal);
            }
            self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
            self.stripe.remove(self.slot, &found);
            return Ok(());
        }

        match edit.into_body() {
            EditedCollection::Packed(block) => {
                let used = tick_of(now_ms);
                let grows = found.as_ref().is_some_and(|found| (found.layout.value_len() as usize) < block.len());
                let tags = self.tags_beside(&found, namespace);
                let tags = Tags::of_own(&tags);
                let draft = Draft {
                    database,
                    pin: pin_of(self.slot),
                    key,
                    value: &block,
                    is_collection: true,
                    class: Class::Data,
                    grows,
                    expires_at_ms,
                    used,
                    tags,
                };
                let journaled = found.filter(|_| self.stripe.role(self.slot) == SlotRole::Journaled);
                let patch = journaled.and_then(|found| self.patch_for(found, &draft, namespace));
                self.set_found(hash, found, (ValueRef::Packed(&block), patch), &draft, namespace, now_ms)
            }
            EditedCollection::Large(large) => {
                let expires_at_ms = Some(expires_at_ms).filter(|at| *at != NEVER);
                let reserve = Some(large.heap_bytes() as u64);
                self.set_large((database, key), large, expires_at_ms, namespace, reserve, now_ms)
                    .map_err(|(why, _)| why)
            }
        }
    }

    /// Replays operations that the primary applied to a collection. Does nothing if the key does not hold a collection.
    pub fn repeat(&mut self, database: u16, key: &[u8], ops: &[u8], now_ms: u64) -> Result<(), Refused> {
        // The operations are known to fit. Reserving for bucket splits as well could evict the collection itself.
        let added = crate::ops_in(ops).filter_map(|op| op.added_bytes());
        let reserve = added.map(|bytes| bytes + ELEMENT_OVERHEAD).sum();

        self.apply_ops((database, key), ops, reserve, now_ms)
    }

    /// Like [`Guard::repeat`], for operations that undo an edit. Reserves no memory, so that it works on a full node.
    /// The collection gets its earlier [`ValueRef::stamp`] back.
    pub fn revert(&mut self, database: u16, key: &[u8], ops: &[u8], now_ms: u64) -> Result<(), Refused> {
        self.apply_ops((database, key), ops, 0, now_ms)?;

        let found = self.stripe.find(self.slot, self.hash(database, key), database, key);
        if let Some(handle) = found.and_then(|found| self.stripe.handle_at(&found)) {
            self.stripe.rewind_stamp(handle);
        }
        Ok(())
    }

    /// Gives a large collection that an undo has rebuilt the [`ValueRef::stamp`] that it had when it was saved.
    pub fn restore_stamp(&mut self, database: u16, key: &[u8], stamp: u64) {
        let found = self.stripe.find(self.slot, self.hash(database, key), database, key);
        if let Some(handle) = found.and_then(|found| self.stripe.handle_at(&found)) {
            self.stripe.restore_stamp(handle, stamp);
        }
    }

    fn apply_ops(
        &mut self,
        (database, key): (u16, &[u8]),
        ops: &[u8],
        reserve: usize,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let (_, Some(found)) = self.present(database, key, now_ms) else { return Ok(()) };
        let value = self.entry(found).value;
        let kind = value.kind();
        if kind == Kind::String {
            return Ok(());
        }

        let namespace = self.stripe.namespace_of(found.word);
        if reserve > 0 && self.stripe.handle_at(&found).is_some() {
            self.reserve_heap(namespace, reserve as u64, now_ms)?;
        }

        let edited = self.edit((database, key), kind, namespace, None, 0, now_ms, |edit| {
            // The reservation has evicted this very key. The operations alone would create a part of its value.
            if edit.is_new {
                return;
            }
            for op in crate::ops_in(ops) {
                edit.repeat(&op);
            }
        });
        match edited {
            Ok(()) | Err(Unedited::WrongKind) => Ok(()),
            Err(Unedited::Refused(refused)) => Err(refused),
        }
    }

    /// Deletes an entry like [`Guard::remove`], and returns its value and expiry. A large collection is not copied.
    pub fn take(&mut self, database: u16, key: &[u8], now_ms: u64) -> Result<Option<(Value, Option<u64>)>, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(None) };
        self.save_entry((database, key, hash), &found)?;
        if !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted) {
            return Err(Refused::Journal);
        }

        let namespace = self.stripe.namespace_of(found.word);
        let expires_at_ms = self.entry(found).expires_at_ms();
        let large = match self.stripe.handle_at(&found) {
            Some(handle) => self.stripe.take_large(handle, namespace, self.slot),
            None => None,
        };
        let value = match large {
            Some(large) => Value::Large(large),
            None => self.readable(found).value().to_owned(),
        };

        self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
        self.stripe.remove(self.slot, &found);
        Ok(Some((value, expires_at_ms)))
    }

    /// Journals the key's actual state, which the changes journaled so far may not lead to.
    #[cold]
    pub(super) fn journal_entry(&mut self, database: u16, key: &[u8], hash: u64, namespace: NamespaceId) {
        let found = self.stripe.find(self.slot, hash, database, key);
        let original = found.and_then(|found| self.decompressed(&found));
        let change = match found {
            Some(found) => {
                let namespace = self.stripe.namespace_of(found.word);
                let entry = self.entry(found);
                let value = original.as_deref().map_or(entry.value, ValueRef::String);
                let expires_at_ms = entry.expires_at_ms();
                let tags = entry.tags();
                let class = self.engine.shared_class(entry.class());
                EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace }
            }
            None => EntryChange::Remove { database, key, hash, namespace, cause: Cause::Evicted },
        };

        // The journal accepted the previous change under this same lock, so it also accepts this one.
        self.stripe.record(self.slot, change);
    }

    /// Removes a hash's expired fields, except for those that an open request can still see.
    pub(crate) fn expire_fields(&mut self, database: u16, key: &[u8], now_ms: u64) {
        let now_ms = self.stripe.expiry_time(self.slot, now_ms);
        let found = self.stripe.find(self.slot, self.hash(database, key), database, key);

        if found.is_some_and(|found| self.has_due_fields(&found, now_ms)) {
            // The lookup removes them.
            _ = self.peek(database, key, now_ms);
        }
    }

    /// Returns whether the entry is a hash with expired fields to remove. Replica slots and loading slots keep them.
    pub(super) fn has_due_fields(&self, found: &Found, now_ms: u64) -> bool {
        let soonest = self.entry(*found).value.as_hash(now_ms).and_then(|hash| hash.soonest_ms());
        let is_due = soonest.is_some_and(|at| at <= now_ms);

        is_due && self.stripe.role(self.slot) != SlotRole::Kept && !self.stripe.is_loading(self.slot)
    }

    /// Removes a hash's expired fields and looks the entry up again. The entry is deleted with its last field.
    #[cold]
    pub(super) fn without_due_fields(
        &mut self,
        database: u16,
        key: &[u8],
        (hash, found): (u64, Found),
        now_ms: u64,
    ) -> (u64, Option<Found>, bool) {
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled || saves_undo();
        let namespace = self.stripe.namespace_of(found.word);
        let handle = self.stripe.handle_at(&found);

        let expires_at_ms = found.layout.expires_at_ms(self.stripe.bytes_at(found.word));
        let body = self.load_collection(&found, handle, 0);
        let heap_before = if let EditedCollection::Large(large) = &body { large.heap_bytes() as u64 } else { 0 };

        let fits = self.engine.fits(Kind::Hash);
        let mut edit = Edit::new(body, self.engine.hasher(), fits, now_ms, is_journaled);
        edit.remove_expired();

        // A failure is harmless, because readers skip expired fields.
        let place = (database, key, hash);
        let _ = self.close(place, Some(found), handle, edit, heap_before, expires_at_ms, namespace, now_ms);

        let found = self.stripe.find(self.slot, hash, database, key);
        self.stripe.fields_are_gone(self.slot, database, key, found.is_none());
        (hash, found, found.is_some())
    }
}
