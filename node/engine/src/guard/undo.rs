//! Undo data: before an entry is changed, the journal is given the change that would restore it.
//!
//! This happens only on a thread that has called [`set_saves_undo`]. Expiry, eviction and invalidation are never undone.

use super::Guard;
use crate::journal::{Cause, EntryChange};
use crate::stripe::Found;
use crate::value::{Edit, ValueRef};
use crate::{Class, NamespaceId, Refused};
use std::cell::Cell;

/// If an expiry is brought forward to within this time, the entry may be gone by the time of the undo, so all of it is
/// saved. One that is postponed needs no such care, because the entry would have expired anyway.
const NEAR_EXPIRY_MS: u64 = 60_000;

thread_local! {
    static SAVES_UNDO: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether this thread's changes are preceded by a call to [`crate::Journal::save_undo`].
pub fn set_saves_undo(on: bool) {
    SAVES_UNDO.set(on);
}

/// Returns the value last passed to [`set_saves_undo`] on this thread.
#[inline]
pub fn saves_undo() -> bool {
    SAVES_UNDO.get()
}

/// A key's database, name and hash.
type HashedKey<'k> = (u16, &'k [u8], u64);

impl Guard<'_> {
    /// Saves an entry, or its absence, before it is replaced.
    #[cold]
    pub(super) fn save_replaced(
        &self,
        place @ (database, key, hash): HashedKey<'_>,
        found: Option<Found>,
        namespace: NamespaceId,
    ) -> Result<(), Refused> {
        match found {
            Some(found) => self.save_entry(place, &found),
            None => self.save(EntryChange::Remove { database, key, hash, namespace, cause: Cause::Deleted }),
        }
    }

    /// Saves a whole entry.
    #[inline]
    pub(super) fn save_entry(&self, place: HashedKey<'_>, found: &Found) -> Result<(), Refused> {
        if saves_undo() { self.save_value(place, found, self.entry(*found).value) } else { Ok(()) }
    }

    /// Saves an entry's expiry before it is changed to `next`.
    pub(super) fn save_expiry(
        &self,
        place @ (database, key, hash): HashedKey<'_>,
        found: &Found,
        next: Option<u64>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        if !saves_undo() {
            return Ok(());
        }

        let expires_at_ms = self.entry(*found).expires_at_ms();
        let is_sooner = |at: u64| expires_at_ms.is_none_or(|previous| at < previous);
        if next.is_some_and(|at| at < now_ms + NEAR_EXPIRY_MS && is_sooner(at)) {
            return self.save_entry(place, found);
        }

        let namespace = self.stripe.namespace_of(found.word);
        self.save(EntryChange::Expiry { database, key, hash, expires_at_ms, namespace })
    }

    /// Saves the `length` bytes of a string that start at `at`. Also saves its length and class, if either
    /// is about to change.
    pub(super) fn save_range(
        &self,
        place @ (database, key, hash): HashedKey<'_>,
        found: &Found,
        at: usize,
        length: usize,
    ) -> Result<(), Refused> {
        if !saves_undo() {
            return Ok(());
        }

        let namespace = self.stripe.namespace_of(found.word);
        let text = self.entry(*found).value.beside_key();
        let grows = at + length > text.len();
        if self.is_compressed(found) || self.entry(*found).tags().item().is_some() {
            return self.save_entry(place, found);
        }

        let class = self.engine.shared_class(found.layout.class());
        if grows || class == Some(Class::Cached) {
            self.save(EntryChange::Truncate { database, key, hash, length: text.len() as u64, class, namespace })?;
        }
        match &text[at..text.len().min(at + length)] {
            [] => Ok(()),
            bytes => self.save(EntryChange::Splice { database, key, hash, at: at as u64, bytes, namespace }),
        }
    }

    /// Saves the inverse of an edit to a large collection. If the edit emptied the collection, it is rolled back and
    /// saved whole, because the caller will remove the entry.
    #[cold]
    pub(super) fn save_edit(
        &self,
        place @ (database, key, hash): HashedKey<'_>,
        found: &Found,
        edit: &mut Edit,
    ) -> Result<(), Refused> {
        if edit.is_empty() {
            edit.roll_back();
            return self.save_value(place, found, edit.value());
        }

        let namespace = self.stripe.namespace_of(found.word);
        self.save(EntryChange::Edit { database, key, hash, ops: &edit.inverse(), namespace })
    }

    #[cold]
    pub(super) fn save_value(
        &self,
        (database, key, hash): HashedKey<'_>,
        found: &Found,
        value: ValueRef<'_>,
    ) -> Result<(), Refused> {
        let entry = self.entry(*found);
        let original = self.decompressed(found);
        let value = original.as_deref().map_or(value, ValueRef::String);
        let expires_at_ms = entry.expires_at_ms();
        let tags = entry.tags();
        let class = self.engine.shared_class(entry.class());
        let namespace = self.stripe.namespace_of(found.word);

        self.save(EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace })
    }

    pub(super) fn save(&self, undo: EntryChange<'_>) -> Result<(), Refused> {
        if self.stripe.save_undo(self.slot, undo) { Ok(()) } else { Err(Refused::Journal) }
    }
}
