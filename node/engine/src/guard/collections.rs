//! Collections as values: stored, moved, taken out and changed in place, and fields of hashes whose time has come.

use super::{Guard, Tagging};
use crate::budget::ReclaimProgress;
use crate::item::{Draft, NEVER, tick_of};
use crate::journal::{Cause, EntryChange, SlotRole};
use crate::pages::Need;
use crate::stripe::{Found, value_of};
use crate::tags::Tags;
use crate::value::{Edit, EditedCollection, JournalNote, Kind, Large, Value, ValueRef};
use crate::{NamespaceId, OutOfMemory, Refused};

/// What a change of a large collection can take beyond what is added: a leaf and a bucket cut, and a piece of a directory.
const HEAP_SLACK: u64 = 24 << 10;

/// Why a collection was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unedited {
    #[error("the value is of another type")]
    WrongKind,
    #[error(transparent)]
    Refused(#[from] Refused),
}

impl Guard<'_> {
    /// Stores a value of the caller's, as [`Guard::set`] does; a large collection is not copied. Refused, the value comes back.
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

    /// Gives a large collection another name, in this slot, which is not copied for that; the expiry may become another one.
    /// False: there is none. Refused, it has the name that it had.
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
                // It just went from there, so its room is still charged or was free a moment ago.
                let back = self.set_large(from, large, expires_at_ms, before, None, now_ms);
                back.map_err(|(why, _)| why)?;
                Err(why)
            }
        }
    }

    /// `reserve`: bytes to make room for on the heap; none where it was there until now.
    pub(super) fn set_large(
        &mut self,
        (database, key): (u16, &[u8]),
        large: Box<Large>,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
        reserve: Option<u64>,
        now_ms: u64,
    ) -> Result<(), (Refused, Box<Large>)> {
        // What was kept as a run is room on the heap now.
        if let Some(prepared) = self.prepared.take() {
            self.stripe.release_prepared(prepared);
        }
        if let Some(bytes) = reserve
            && let Err(why) = self.reserve_heap(namespace, bytes, now_ms)
        {
            return Err((why.into(), large));
        }
        let (hash, found) = self.present(database, key, now_ms);
        let tags = self.tags_beside(&found, namespace);
        let tags = Tags::of_own(&tags);
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        if is_journaled {
            let value = ValueRef::Large(&large);
            let change = EntryChange::Set { database, key, hash, value, expires_at_ms, tags, namespace };
            if !self.stripe.record(self.slot, change) {
                return Err((Refused::Journal, large));
            }
        }
        let kept = large.kind();
        let handle = self.stripe.add_large(large, namespace, self.slot);
        let value = value_of(kept, handle);
        let expires_at_ms = expires_at_ms.unwrap_or(NEVER);
        let used = tick_of(now_ms);
        let draft =
            Draft { database, key, value: &value, is_collection: true, grows: false, expires_at_ms, used, tags };
        let stored = self.store(hash, found, &draft, namespace, now_ms);
        let Err(why) = stored else { return Ok(()) };
        let large = self.stripe.take_large(handle, namespace, self.slot).expect("nobody else has its handle");
        if is_journaled {
            self.roll_back(database, key, hash, namespace);
        }
        Err((why.into(), large))
    }

    /// Makes room for so many bytes more on the heap.
    fn reserve_heap(&mut self, namespace: NamespaceId, bytes: u64, now_ms: u64) -> Result<(), OutOfMemory> {
        if self.stripe.reserve_heap(namespace, bytes, Need::Write) {
            return Ok(());
        }
        let mut search = ReclaimProgress::default();
        while self.engine.reclaim_step_beside(&mut search, self.number, &mut self.stripe, (namespace, bytes), now_ms) {
            if self.stripe.reserve_heap(namespace, bytes, Need::Write) {
                return Ok(());
            }
        }
        Err(OutOfMemory)
    }

    /// Has `change` change a collection of a kind, an empty one where there is none, and keeps what it left, or deletes the key if
    /// that is empty. A new one gets an expiry. `reserve`: bytes of all that may be added, with 64 for each element. Nothing is
    /// changed when that is refused.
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
                // Twice, as buckets are cut with what is added; and what one cut takes besides.
                let of_entry = self.stripe.namespace_of(of.word);
                self.reserve_heap(of_entry, 2 * reserve as u64 + HEAP_SLACK, now_ms).map_err(Refused::from)?;
                found = self.stripe.find(self.slot, hash, database, key);
                handle = found.as_ref().and_then(|found| self.stripe.handle_at(found));
            }
        }
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        let mut expires_at_ms = if_new_expires_at_ms.unwrap_or(NEVER);
        let mut body = EditedCollection::empty(kind);
        if let Some(found) = &mut found {
            self.stripe.touch(hash, found, tick_of(now_ms));
            let bytes = self.stripe.bytes_at(found.word);
            expires_at_ms = found.layout.expires_at_ms(bytes);
            body = match handle.and_then(|handle| self.stripe.lend_large(handle)) {
                Some(large) => EditedCollection::Large(large),
                None => {
                    let block = &self.stripe.bytes_at(found.word)[found.layout.value()];
                    let mut copy = Vec::with_capacity(block.len() + reserve.min(256));
                    copy.extend_from_slice(block);
                    EditedCollection::Packed(copy)
                }
            };
        }
        let heap_before = if let EditedCollection::Large(large) = &body { large.heap_bytes() as u64 } else { 0 };
        let mut edit = Edit::new(body, self.engine.hasher(), self.engine.limits.of(kind), now_ms, is_journaled);
        edit.is_new = found.is_none();
        let result = change(&mut edit);
        self.close((database, key, hash), found, handle, edit, heap_before, expires_at_ms, namespace, now_ms)?;
        Ok(result)
    }

    /// Keeps what an edit left.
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
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        if let (true, Some(handle), Some(found)) = (edit.was_large(), handle, &found) {
            let of_entry = self.stripe.namespace_of(found.word);
            let is_empty = edit.is_empty() && !edit.is_repeat();
            let (mut is_refused, edit_is_changed) = (false, edit.is_changed());
            if edit.is_changed() && !is_empty && is_journaled {
                let JournalNote::Ops(ops) = edit.journal_note() else {
                    unreachable!("a large one is told by operations")
                };
                let change = EntryChange::Edit { database, key, hash, ops, namespace: of_entry };
                is_refused = !self.stripe.record(self.slot, change);
            }
            if is_empty && edit.is_changed() {
                is_refused = !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted);
            }
            if is_refused {
                edit.roll_back();
            }
            let EditedCollection::Large(mut large) = edit.into_body() else { unreachable!("what was large stays so") };
            if edit_is_changed {
                self.stripe.stamp(&mut large);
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
                let draft =
                    Draft { database, key, value: &block, is_collection: true, grows, expires_at_ms, used, tags };
                self.set_found(hash, found, ValueRef::Packed(&block), &draft, namespace, now_ms)
            }
            EditedCollection::Large(large) => {
                let expires_at_ms = Some(expires_at_ms).filter(|at| *at != NEVER);
                let reserve = Some(large.heap_bytes() as u64);
                self.set_large((database, key), large, expires_at_ms, namespace, reserve, now_ms)
                    .map_err(|(why, _)| why)
            }
        }
    }

    /// Does what was done to another copy of a collection; nothing where there is none.
    pub fn repeat(&mut self, database: u16, key: &[u8], ops: &[u8], now_ms: u64) -> Result<(), Refused> {
        let (_, Some(found)) = self.present(database, key, now_ms) else { return Ok(()) };
        let value = self.entry(found).value;
        let kind = value.kind();
        if kind == Kind::String {
            return Ok(());
        }
        let namespace = self.stripe.namespace_of(found.word);
        let edited = self.edit((database, key), kind, namespace, None, ops.len() * 2, now_ms, |edit| {
            crate::ops_in(ops).for_each(|op| edit.repeat(&op));
        });
        match edited {
            Ok(()) | Err(Unedited::WrongKind) => Ok(()),
            Err(Unedited::Refused(refused)) => Err(refused),
        }
    }

    /// Takes a value out, and its expiry, as [`Guard::remove`] does; it is not copied if it is large.
    pub fn take(&mut self, database: u16, key: &[u8], now_ms: u64) -> Result<Option<(Value, Option<u64>)>, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(None) };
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
            None => self.entry(found).value.to_owned(),
        };
        self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
        self.stripe.remove(self.slot, &found);
        Ok(Some((value, expires_at_ms)))
    }

    /// What was told to the journal did not come about: it is told what is there.
    #[cold]
    pub(super) fn roll_back(&mut self, database: u16, key: &[u8], hash: u64, namespace: NamespaceId) {
        let change = match self.stripe.find(self.slot, hash, database, key) {
            Some(found) => {
                let namespace = self.stripe.namespace_of(found.word);
                let entry = self.entry(found);
                let (value, expires_at_ms, tags) = (entry.value(), entry.expires_at_ms(), entry.tags());
                EntryChange::Set { database, key, hash, value, expires_at_ms, tags, namespace }
            }
            None => EntryChange::Remove { database, key, hash, namespace, cause: Cause::Evicted },
        };
        // It took the one before under this very lock.
        self.stripe.record(self.slot, change);
    }

    /// Whether a hash has fields whose time has come, and this decides about it.
    pub(super) fn has_due_fields(&self, found: &Found, now_ms: u64) -> bool {
        let soonest = self.entry(*found).value.as_hash(now_ms).and_then(|hash| hash.soonest_ms());
        soonest.is_some_and(|at| at <= now_ms) && self.stripe.role(self.slot) != SlotRole::Kept
    }

    /// Takes them out, and finds the entry again, if it still is.
    #[cold]
    pub(super) fn without_due_fields(
        &mut self,
        database: u16,
        key: &[u8],
        (hash, found): (u64, Found),
        now_ms: u64,
    ) -> (u64, Option<Found>, bool) {
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        let namespace = self.stripe.namespace_of(found.word);
        let handle = self.stripe.handle_at(&found);
        let bytes = self.stripe.bytes_at(found.word);
        let expires_at_ms = found.layout.expires_at_ms(bytes);
        let block = bytes[found.layout.value()].to_vec();
        let body = match handle.and_then(|handle| self.stripe.lend_large(handle)) {
            Some(large) => EditedCollection::Large(large),
            None => EditedCollection::Packed(block),
        };
        let heap_before = if let EditedCollection::Large(large) = &body { large.heap_bytes() as u64 } else { 0 };
        let fits = self.engine.limits.of(Kind::Hash);
        let mut edit = Edit::new(body, self.engine.hasher(), fits, now_ms, is_journaled);
        edit.remove_expired();
        // Refused or not: who reads leaves out what has expired.
        let place = (database, key, hash);
        let _ = self.close(place, Some(found), handle, edit, heap_before, expires_at_ms, namespace, now_ms);
        let found = self.stripe.find(self.slot, hash, database, key);
        self.stripe.fields_are_gone(self.slot, database, key, found.is_none());
        (hash, found, found.is_some())
    }
}
