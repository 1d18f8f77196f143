//! The stripe lock that a command holds, and the entry operations that it allows.
//!
//! [`Engine::reserve_and_lock`] reserves space before the command reads anything, so a rejected command has changed
//! nothing. Reserved pages that go unused are released when the guard is dropped. Operations on collections are in
//! `guard/collections.rs`.

mod collections;
mod fills;
mod late_fills;
mod parts;
mod patches;
mod splice;
mod stale;
mod tagged;
mod undo;

pub use collections::{ELEMENT_OVERHEAD, Unedited};
pub use fills::Fill;
pub use late_fills::AnsweredMiss;
pub use parts::{EntrySize, StringRange, ValuePart, is_taking_part};
pub use stale::{Freshness, Leased};
pub use undo::{saves_undo, set_saves_undo};

use crate::item::{Draft, HEADER_MAX, Layout, NEVER, TICK_MS, pin_of, tick_of};
use crate::journal::{Cause, EntryChange, SlotRole};
use crate::pages::Need;
use crate::staged::Staged;
use crate::stripe::{Found, Frames, Prepared, ReclaimUrgency, Stripe};
use crate::table::Word;
use crate::tags::Tags;
use crate::value::{Kind, Patch, ValueRef};
use crate::{Class, Engine, NamespaceId, OutOfMemory, Overdraft, Refused, TABLE_SHARE, overdraft};
use parking_lot::MutexGuard;
use stale::LookupPurpose;

/// The lock on one slot's stripe. All keys passed to its methods must belong to that slot.
pub struct Guard<'a> {
    engine: &'a Engine,
    stripe: MutexGuard<'a, Stripe>,
    number: usize,
    slot: u16,
    prepared: Option<Prepared>,
    /// A precomputed hash for one key: the key's address, length and database, and then the hash.
    known: Option<(*const u8, usize, u16, u64)>,
    tagging: Tagging,
    /// The class of the strings that are written through the guard.
    class: Class,
}

/// The tags to attach to values written through the guard.
#[derive(Debug)]
enum Tagging {
    /// Keep the key's current tags, but not its memcached metadata.
    Kept,
    /// Use these tags, encoded as described in `tags.rs`.
    As(Vec<u8>),
    /// Use no tags and no invalidation time, even while new values need one.
    Untimed,
}

/// A borrowed view of an entry.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// The segment's bytes, starting at the entry.
    bytes: &'a [u8],
    layout: Layout,
    word: Word,
    value: ValueRef<'a>,
    /// The means to decompress the value, if that is necessary.
    frames: Option<&'a Frames>,
}

/// Access history of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryUse {
    /// Time of the last access, in Unix milliseconds.
    LastAt(u64),
    /// Access count, as defined by the eviction policy.
    Times(u8),
}

/// The outcome of [`Guard::splice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spliced {
    /// The bytes were written.
    Done,
    /// The key does not hold a string, or the string ends before the offset.
    Missing,
    /// Nothing was changed because the string must be relocated. Retry after reserving space for a value of this many
    /// bytes.
    NeedsSpace(usize),
}

impl<'a> EntryRef<'a> {
    /// Returns the entry's value, decompressing it if necessary.
    #[inline]
    pub fn value(&self) -> ValueRef<'a> {
        self.frames.map_or(self.value, |frames| ValueRef::String(frames.original(&self.bytes[self.layout.value()])))
    }

    /// Returns the value's type and [`ValueRef::bytes`] without decompressing it.
    pub fn kind_and_bytes(&self) -> (Kind, u64) {
        (self.value.kind(), self.value.bytes())
    }

    /// Returns whether the value is a string that has been spliced since it was last written whole. Always `false` for
    /// an entry with an expiry.
    pub fn is_changed_in_parts(&self) -> bool {
        self.layout.is_changed_in_parts()
    }

    /// Returns the value's class.
    pub fn class(&self) -> Class {
        self.layout.class()
    }

    /// Returns the expiry time in Unix milliseconds, or `None` if the entry does not expire.
    pub fn expires_at_ms(&self) -> Option<u64> {
        Some(self.layout.expires_at_ms(self.bytes)).filter(|at| *at != NEVER)
    }

    /// Returns the entry's stored tags, invalidation time and memcached metadata.
    pub fn tags(&self) -> Tags<'a> {
        self.layout.tags(self.bytes)
    }

    /// Returns the milliseconds since the last access. [`Guard::peek`] does not count as an access; after
    /// [`Guard::get`] the result is 0.
    pub fn idle_ms(&self, now_ms: u64) -> u64 {
        u64::from(tick_of(now_ms).wrapping_sub(self.layout.used(self.bytes))) * TICK_MS
    }

    /// Returns the access counter that the namespace's eviction policy maintains, at most 255.
    pub fn frequency(&self) -> u64 {
        u64::from(self.word.uses())
    }

    /// Returns the entry's memory footprint in bytes, including its share of the hash table and its heap allocations.
    pub fn charged_bytes(&self) -> u64 {
        let heap = if let ValueRef::Large(large) = self.value { large.heap_bytes() as u64 } else { 0 };
        self.layout.len() as u64 + TABLE_SHARE + heap
    }
}

impl<'a> Guard<'a> {
    #[inline]
    pub(crate) fn new(
        engine: &'a Engine,
        number: usize,
        stripe: MutexGuard<'a, Stripe>,
        slot: u16,
        prepared: Option<Prepared>,
    ) -> Guard<'a> {
        Guard { engine, stripe, number, slot, prepared, known: None, tagging: Tagging::Kept, class: Class::Cached }
    }

    /// Supplies the precomputed [`Engine::hash`] of `key`. It is reused when the same slice is passed to this guard.
    #[inline]
    pub fn knows(mut self, database: u16, key: &[u8], hash: u64) -> Guard<'a> {
        self.known = Some((key.as_ptr(), key.len(), database, hash));
        self
    }

    /// Sets the class of the strings that are written through this guard, which is [`Class::Cached`] at first.
    #[inline]
    pub fn classify(&mut self, class: Class) {
        self.class = class;
    }

    #[inline]
    fn hash(&self, database: u16, key: &[u8]) -> u64 {
        match self.known {
            Some((at, length, of, hash)) if at == key.as_ptr() && length == key.len() && of == database => hash,
            _ => self.engine.hash(database, key),
        }
    }

    /// Reads an entry for a client. Counts a hit or miss for `namespace`, and an access to the entry.
    ///
    /// Within a stale-while-revalidate window this may return an expired entry. One reader gets a miss instead, so that
    /// it refreshes the value.
    #[inline]
    pub fn get(&mut self, database: u16, key: &[u8], namespace: NamespaceId, now_ms: u64) -> Option<EntryRef<'_>> {
        self.get_as(LookupPurpose::Read, None, database, key, namespace, now_ms)
    }

    /// Like [`Guard::get`], and records a miss for [`Guard::is_late_fill`]. `host` is the client's [`Fill::host`].
    #[inline]
    pub fn get_for(
        &mut self,
        host: u64,
        (database, key): (u16, &[u8]),
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Option<EntryRef<'_>> {
        self.get_as(LookupPurpose::Read, Some(host), database, key, namespace, now_ms)
    }

    /// Like [`Guard::get`], but never returns a stale value. For commands that then modify the key.
    pub fn get_fresh(
        &mut self,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Option<EntryRef<'_>> {
        self.get_as(LookupPurpose::Peek, None, database, key, namespace, now_ms)
    }

    #[inline]
    fn get_as(
        &mut self,
        purpose: LookupPurpose,
        host: Option<u64>,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Option<EntryRef<'_>> {
        let (hash, found, is_seen) = self.lookup(database, key, now_ms, purpose);
        let Some(mut found) = found.filter(|_| is_seen) else {
            self.stripe.count_miss(namespace, hash, found.is_some(), tick_of(now_ms));
            if let Some(host) = host {
                self.note_open_miss(hash, host, now_ms);
            }
            return None;
        };

        self.stripe.count_hit(namespace, hash, found.word, tick_of(now_ms));
        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        Some(self.readable(found))
    }

    /// Like [`Guard::get`], but does not count a hit, a miss or an access.
    pub fn get_unnoticed(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let (_, found, is_seen) = self.lookup(database, key, now_ms, LookupPurpose::Read);
        Some(self.readable(found.filter(|_| is_seen)?))
    }

    /// Returns an entry without counting a hit, a miss or an access.
    ///
    /// Like every lookup, this removes an expired entry once its stale-while-revalidate window has ended.
    pub fn peek(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let found = self.living(database, key, now_ms).1?;
        Some(self.readable(found))
    }

    /// Like [`Guard::peek`], but also returns an expired entry that is still stored.
    pub fn peek_held(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let found = self.lookup(database, key, now_ms, LookupPurpose::Peek).1?;
        Some(self.readable(found))
    }

    /// Returns whether a lookup could expire an entry or a field in a held slot. A caller that inspects a key without
    /// waiting for the slot's holders must then treat the key as missing.
    pub fn is_expiry_deferred(&self, database: u16, key: &[u8], now_ms: u64) -> bool {
        if !self.stripe.is_held(self.slot) {
            return false;
        }

        let Some(found) = self.stripe.find(self.slot, self.hash(database, key), database, key) else { return false };
        self.entry(found).expires_at_ms().is_some_and(|at| at <= now_ms) || self.has_due_fields(&found, now_ms)
    }

    /// Counts an access to the entry, but no hit or miss. Returns `false` if the key does not exist.
    pub fn touch(&mut self, database: u16, key: &[u8], now_ms: u64) -> bool {
        let (hash, Some(mut found)) = self.living(database, key, now_ms) else { return false };
        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        true
    }

    /// Sets an entry's last access time or its access count ([`EntryRef::frequency`]), as imported from another server.
    pub fn set_use(&mut self, database: u16, key: &[u8], used: EntryUse, now_ms: u64) {
        if let (_, Some(mut found)) = self.living(database, key, now_ms) {
            self.stripe.set_use(&mut found, used);
        }
    }

    /// Stores a value with its expiry and namespace, replacing any previous value.
    ///
    /// Does not run out of memory if the entry's [`crate::charge`] was reserved.
    pub fn set(
        &mut self,
        database: u16,
        key: &[u8],
        value: ValueRef<'_>,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let (bytes, is_collection, class) = match value {
            ValueRef::String(bytes) => (bytes, false, self.class),
            ValueRef::Packed(block) => (block, true, Class::Data),
            ValueRef::Compressed(_) => unreachable!("a scan does not provide the contents of a value"),
            ValueRef::Large(large) => {
                let large = Box::new(large.clone());
                let reserve = Some(large.heap_bytes() as u64);
                let set = self.set_large((database, key), large, expires_at_ms, namespace, reserve, now_ms);
                return set.map_err(|(why, _)| why);
            }
        };

        let (hash, found) = self.present(database, key, now_ms);
        let expires_at_ms = expires_at_ms.unwrap_or(NEVER);
        let used = tick_of(now_ms);
        let tags = self.tags_beside(&found, namespace);
        let tags = Tags::of_own(&tags);
        let draft = Draft {
            database,
            pin: pin_of(self.slot),
            key,
            value: bytes,
            is_collection,
            class,
            grows: false,
            expires_at_ms,
            used,
            tags,
        };

        self.set_found(hash, found, (value, None), &draft, namespace, now_ms)
    }

    /// Journals and stores `draft`. The journal gets `patch`, if there is one, instead of the whole value.
    #[inline(always)]
    fn set_found(
        &mut self,
        hash: u64,
        found: Option<Found>,
        (value, patch): (ValueRef<'_>, Option<Patch<'_>>),
        draft: &Draft<'_>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let is_journaled = self.stripe.begin_change(self.slot);
        let database = draft.database;
        let key = draft.key;

        if saves_undo() {
            self.save_replaced((database, key, hash), found, namespace)?;
        }
        if is_journaled {
            let expires_at_ms = Some(draft.expires_at_ms).filter(|at| *at != NEVER);
            let tags = draft.tags;
            let class = self.engine.shared_class(draft.class);
            let change = match patch {
                Some(patch) => EntryChange::Patch { database, key, hash, patch, namespace },
                None => EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace },
            };
            if !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }
        }

        let stored = match self.stripe.frames.compresses(namespace) && !draft.is_collection {
            true => self.compress_and_store(hash, found, draft, namespace, now_ms),
            false => self.store(hash, found, draft, namespace, now_ms),
        };

        if stored.is_err() && is_journaled {
            self.journal_entry(database, key, hash, namespace);
        }
        Ok(stored?)
    }

    /// Stores a staged value like [`Guard::set`], without copying it. `gap` is the offset of its header.
    pub(crate) fn set_staged(&mut self, staged: Staged, gap: usize, now_ms: u64) -> Result<(), Refused> {
        let namespace = staged.namespace();
        let now = tick_of(now_ms);
        let bytes = &staged.bytes()[gap..];
        let layout = Layout::read(bytes);
        let database = layout.database(bytes);
        let key = bytes[layout.key()].to_vec();
        let length = layout.len();

        let (hash, found) = self.present(database, &key, now_ms);
        self.note_expiry(hash, namespace, layout.expires_at_ms(bytes), now_ms);

        let is_journaled = self.stripe.begin_change(self.slot);
        if is_journaled {
            let value = ValueRef::String(&bytes[layout.value()]);
            let expires_at_ms = Some(layout.expires_at_ms(bytes)).filter(|at| *at != NEVER);
            let tags = layout.tags(bytes);
            let class = self.engine.shared_class(layout.class());
            let change = EntryChange::Set { database, key: &key, hash, value, class, expires_at_ms, tags, namespace };
            if !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }
        }

        let target = match found {
            Some(mut found) => {
                self.stripe.touch(hash, &mut found, now);
                match self.stripe.namespace_of(found.word) == namespace {
                    true => self.stripe.present_target(&found),
                    false => self.stripe.target(namespace, hash, length, now),
                }
            }
            None => self.stripe.target(namespace, hash, length, now),
        };

        let Some(word) = self.stripe.adopt(target, hash, gap, staged) else {
            if is_journaled {
                self.journal_entry(database, &key, hash, namespace);
            }
            return Err(OutOfMemory.into());
        };

        match self.stripe.find(self.slot, hash, database, &key) {
            Some(found) => self.stripe.replace(&found, word),
            None => self.stripe.enter(self.slot, hash, word),
        }

        self.stripe.stats_of(namespace).sets += self.counts();
        Ok(())
    }

    #[inline(never)]
    fn compress_and_store(
        &mut self,
        hash: u64,
        found: Option<Found>,
        draft: &Draft<'_>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let Some(frame) = self.stripe.frames.compress_write(namespace, draft.key, draft.value) else {
            return self.store(hash, found, draft, namespace, now_ms);
        };
        let stored =
            self.store(hash, found, &Draft { value: &frame, is_collection: true, ..*draft }, namespace, now_ms);
        self.stripe.frames.recycle(frame);
        stored
    }

    fn store(
        &mut self,
        hash: u64,
        found: Option<Found>,
        draft: &Draft<'_>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let now = draft.used;
        let database = draft.database;
        let key = draft.key;
        self.note_expiry(hash, namespace, draft.expires_at_ms, now_ms);

        if let Some(mut found) = found {
            self.stripe.touch(hash, &mut found, now);
            if self.stripe.overwrite(self.slot, &mut found, draft, namespace) {
                self.stripe.try_write(namespace, hash, found.word);
                self.stripe.stats_of(namespace).sets += self.counts();
                return Ok(());
            }

            let target = match self.stripe.namespace_of(found.word) == namespace {
                true => self.stripe.present_target(&found),
                false => self.stripe.target(namespace, hash, draft.len(), now),
            };
            let word = self.append(namespace, target, hash, draft, now_ms)?;
            // Appending may have moved or evicted the old entry to make space.
            match self.stripe.find(self.slot, hash, database, key) {
                Some(found) => {
                    self.stripe.replace(&found, word);
                    self.stripe.try_write(namespace, hash, word);
                }
                None => self.enter_after_eviction((database, key, hash), word, namespace),
            }
        } else {
            let target = self.stripe.target(namespace, hash, draft.len(), now);
            let word = self.append(namespace, target, hash, draft, now_ms)?;
            self.stripe.enter(self.slot, hash, word);
        }

        self.stripe.stats_of(namespace).sets += self.counts();
        Ok(())
    }

    /// Inserts the new version of an entry whose old version was evicted to make space for it. The journal has recorded
    /// that removal after the change, so it needs the entry again.
    #[cold]
    fn enter_after_eviction(&mut self, (database, key, hash): (u16, &[u8], u64), word: Word, namespace: NamespaceId) {
        self.stripe.enter(self.slot, hash, word);
        if self.stripe.begin_change(self.slot) {
            self.journal_entry(database, key, hash, namespace);
        }
    }

    /// Journals all of an entry that was evictable, if it is now protected. A replica may have evicted it.
    #[cold]
    fn journal_if_protected(&mut self, (database, key, hash): (u16, &[u8], u64), word: Word) {
        if self.stripe.is_protected(word) && self.stripe.begin_change(self.slot) {
            self.journal_entry(database, key, hash, self.stripe.namespace_of(word));
        }
    }

    /// Returns 1 if a change counts in this node's stats, or 0 on a replica, because the primary has counted it.
    fn counts(&self) -> u64 {
        u64::from(self.stripe.role(self.slot) != SlotRole::Kept)
    }

    fn append(
        &mut self,
        namespace: NamespaceId,
        target: (u8, u8),
        hash: u64,
        draft: &Draft<'_>,
        now_ms: u64,
    ) -> Result<Word, OutOfMemory> {
        let need = if self.prepared.is_some() { Need::Write } else { Need::Reclaim };
        let mut run = self.prepared.as_mut().and_then(|prepared| self.stripe.claim_prepared(prepared, namespace));
        let mut word = self.stripe.append(namespace, target, (self.slot, hash), draft, need, &mut run);

        let urgency = if self.stripe.evicts(namespace) { ReclaimUrgency::Now } else { ReclaimUrgency::DeadSpace };
        for _ in 0..RESCUES {
            if word.is_some() {
                break;
            }
            if self.stripe.reclaim(namespace, now_ms, 64, urgency).is_stuck
                && self.stripe.reclaim_held(namespace, now_ms, 64, urgency).is_stuck
            {
                break;
            }
            word = self.stripe.append(namespace, target, (self.slot, hash), draft, Need::Reclaim, &mut run);
        }
        while word.is_none() && overdraft::lift_next_limit() {
            word = self.stripe.append(namespace, target, (self.slot, hash), draft, Need::Reclaim, &mut run);
        }

        if let Some(prepared) = self.prepared.as_mut() {
            prepared.run = run;
        }
        word.ok_or(OutOfMemory)
    }

    /// Passes the hash of a key and its entry to `visit`, even if it has expired, unless it is missing or invalidated.
    pub fn visit_stored(&mut self, database: u16, key: &[u8], visit: impl FnOnce(u64, crate::Visit<'_>)) {
        let hash = self.hash(database, key);
        if let Some(found) = self.stripe.find(self.slot, hash, database, key) {
            self.stripe.visit_original(self.slot, found.word, |entry| visit(hash, entry));
        }
    }

    /// Offers an entry to [`crate::Journal::preserve`].
    #[cold]
    fn preserve(&mut self, database: u16, key: &[u8]) {
        let hash = self.hash(database, key);
        let found = self.stripe.find(self.slot, hash, database, key);
        self.stripe.preserve(self.slot, hash, found.map(|found| found.word));
    }

    /// Deletes an entry and counts the deletion. Returns `false` if the key does not exist.
    pub fn remove(&mut self, database: u16, key: &[u8], now_ms: u64) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
        self.save_entry((database, key, hash), &found)?;
        if !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted) {
            return Err(Refused::Journal);
        }

        self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
        self.stripe.remove(self.slot, &found);
        Ok(true)
    }

    /// Sets an entry's expiry, or clears it if `None`. Returns `false` if the key does not exist. Does not count as an
    /// access.
    ///
    /// Adding an expiry enlarges the header, which relocates the entry. If there is no memory for that, the entry is
    /// evicted, unless its namespace protects entries.
    pub fn set_expiry(
        &mut self,
        database: u16,
        key: &[u8],
        expires_at_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
        self.save_expiry((database, key, hash), &found, expires_at_ms, now_ms)?;
        self.write_expiry((database, key, hash), &found, expires_at_ms, now_ms)?;
        Ok(true)
    }

    fn write_expiry(
        &mut self,
        (database, key, hash): (u16, &[u8], u64),
        found: &Found,
        expires_at_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        if self.stripe.begin_change(self.slot) {
            let namespace = self.stripe.namespace_of(found.word);
            let change = EntryChange::Expiry { database, key, hash, expires_at_ms, namespace };
            if !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }
        }

        let expires_at_ms = expires_at_ms.unwrap_or(NEVER);
        if !self.stripe.set_expiry(found, expires_at_ms) {
            let tags = found.layout.tags(self.stripe.bytes_at(found.word)).bytes().to_vec();
            self.rewrite((database, key, hash), found, expires_at_ms, Tags::of_own(&tags), now_ms);
        }

        // The entry may have been moved or evicted.
        if let Some(found) = self.stripe.find(self.slot, hash, database, key) {
            self.stripe.note_written(hash, found.word);
        }
        Ok(())
    }

    /// Relocates an entry whose header changes size. If there is no memory for that, evicts the entry or, in a
    /// namespace that protects entries, uses an overdraft.
    fn rewrite(
        &mut self,
        (database, key, hash): (u16, &[u8], u64),
        found: &Found,
        expires_at_ms: u64,
        tags: Tags<'_>,
        now_ms: u64,
    ) {
        let bytes = self.stripe.bytes_at(found.word);
        let used = found.layout.used(bytes);
        let value = bytes[found.layout.value()].to_vec();
        let is_collection = found.layout.is_collection();
        let draft = Draft {
            database,
            pin: pin_of(self.slot),
            key,
            value: &value,
            is_collection,
            class: found.layout.class(),
            grows: false,
            expires_at_ms,
            used,
            tags,
        };

        let namespace = self.stripe.namespace_of(found.word);
        let target = self.stripe.present_target(found);
        let was_protected = self.stripe.is_protected(found.word);

        // Hold on to a large collection meanwhile, so that it survives if making space evicts the entry.
        let handle = self.stripe.handle_at(found);
        let large = handle.and_then(|handle| self.stripe.lend_large(handle));
        let word = match self.stripe.must_keep_some(namespace) {
            true => Overdraft::Large.allow(|| self.append(namespace, target, hash, &draft, now_ms)),
            false => self.append(namespace, target, hash, &draft, now_ms),
        };

        let found = self.stripe.find(self.slot, hash, database, key);
        if let Some(handle) = handle
            && let Some(large) = large
        {
            self.stripe.return_large(handle, large);
            if word.is_err() && found.is_none() {
                let large = self.stripe.take_large(handle, namespace, self.slot);
                drop(large);
            }
        }

        match (word, found) {
            (Ok(word), Some(found)) => self.stripe.move_word(&found, word),
            (Ok(word), None) => self.enter_after_eviction((database, key, hash), word, namespace),
            // A header without an expiry is shorter, so `PERSIST` needs no memory.
            (Err(OutOfMemory), Some(found))
                if handle.is_none() && self.stripe.overwrite(self.slot, &mut { found }, &draft, namespace) => {}
            (Err(OutOfMemory), Some(found)) => {
                // The journal accepted the change under this same lock, so it also accepts the eviction.
                self.stripe.may_go(self.slot, hash, found.word, Cause::Evicted);
                self.stripe.count_gone(self.slot, hash, found.word, Cause::Evicted);
                self.stripe.remove(self.slot, &found);
            }
            (Err(OutOfMemory), None) => {}
        }

        if let Some(stored) = self.stripe.find(self.slot, hash, database, key) {
            self.stripe.count_kept_heap(stored.word);
            if !was_protected && found.is_some() {
                self.journal_if_protected((database, key, hash), stored.word);
            }
        }

        let bytes = (value.len() + HEADER_MAX) as u64;
        self.engine.pay_for_change(self.number, &mut self.stripe, namespace, bytes, now_ms);
    }

    #[inline(always)]
    fn entry(&self, found: Found) -> EntryRef<'_> {
        let bytes = self.stripe.bytes_at(found.word);
        EntryRef {
            bytes,
            layout: found.layout,
            word: found.word,
            value: self.stripe.value(bytes, &found.layout),
            frames: None,
        }
    }

    /// Returns an entry whose [`EntryRef::value`] may be called.
    #[inline(always)]
    fn readable(&mut self, found: Found) -> EntryRef<'_> {
        if !self.is_compressed(&found) {
            return self.entry(found);
        }
        self.stripe.frames.forget_original();
        EntryRef { frames: Some(&self.stripe.frames), ..self.entry(found) }
    }

    /// Returns the original bytes of an entry, if it is compressed.
    fn decompressed(&self, found: &Found) -> Option<Vec<u8>> {
        self.is_compressed(found).then(|| self.stripe.copy_string(found))
    }

    #[inline(always)]
    fn is_compressed(&self, found: &Found) -> bool {
        self.stripe.is_compressed(found.word, found.layout)
    }

    /// Returns the key's hash and its live entry. Removes an expired entry, unless this is a replica slot.
    #[inline]
    fn living(&mut self, database: u16, key: &[u8], now_ms: u64) -> (u64, Option<Found>) {
        let (hash, found, is_living) = self.lookup(database, key, now_ms, LookupPurpose::Peek);
        (hash, found.filter(|_| is_living))
    }

    /// Looks up a key for a write and cancels its lease. Also returns an expired entry that could not be removed,
    /// because the write must replace it.
    #[inline]
    fn present(&mut self, database: u16, key: &[u8], now_ms: u64) -> (u64, Option<Found>) {
        if self.stripe.is_preserving() {
            self.preserve(database, key);
        }

        let (hash, found, _) = self.lookup(database, key, now_ms, LookupPurpose::Change);
        self.stripe.leases.end(hash);
        (hash, found)
    }

    /// Returns the key's hash, its entry, and whether the entry is visible to the caller.
    #[inline(always)]
    fn lookup(&mut self, database: u16, key: &[u8], now_ms: u64, purpose: LookupPurpose) -> (u64, Option<Found>, bool) {
        let hash = self.hash(database, key);
        let Some(mut found) = self.stripe.find(self.slot, hash, database, key) else { return (hash, None, false) };

        if found.layout.has_tags() || self.stripe.affects_all_entries() {
            match self.check_invalidations((database, key, hash), found, now_ms, purpose) {
                Ok(living) => found = living,
                Err(ended) => return ended,
            }
        }

        if found.layout.has_expiry() {
            let ahead_ms = if purpose == LookupPurpose::Read { self.stripe.leases.ahead_ms() } else { 0 };
            let expires_at_ms = found.layout.expires_at_ms(self.stripe.bytes_at(found.word));
            if expires_at_ms <= now_ms.saturating_add(ahead_ms)
                && let Some(due) = self.check_due(hash, found, now_ms, purpose)
            {
                return due;
            }
        }

        if found.layout.is_collection() && self.has_due_fields(&found, now_ms) {
            return self.without_due_fields(database, key, (hash, found), now_ms);
        }

        (hash, Some(found), true)
    }
}

/// Maximum number of reclamation steps for a write whose reservation fell short because another thread took the memory.
const RESCUES: usize = 64;

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if let Some(prepared) = self.prepared.take() {
            self.stripe.release_prepared(prepared);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Spliced;
    use crate::value::ValueRef;
    use crate::{Engine, EngineConfig, NamespaceId, charge};

    #[test]
    fn splice_before_reclassification_charges_the_old_namespace() {
        let engine = Engine::new(EngineConfig { memory_bytes: 64 << 20, slots: 16384, threads: 1, slot_of: |_, _| 0 });
        let old = NamespaceId::DEFAULT;
        let new = NamespaceId(1);
        let key: &[u8] = b"key";
        let now_ms = 1_000;

        let mut guard = engine.reserve_and_lock(0, old, charge(key.len(), 1), now_ms).expect("enough memory");
        guard.set(0, key, ValueRef::String(b"a"), None, old, now_ms).expect("reserved");
        drop(guard);

        // The key now matches `new`, but its entry has not been moved yet.
        let patch = vec![b'b'; 256 << 10];
        let reserve = charge(key.len(), 2 * patch.len() as u64);
        let mut guard = engine.reserve_and_lock(0, new, reserve, now_ms).expect("enough memory");
        assert!(guard.stripe.run_bytes(new) >= reserve);

        assert_eq!(guard.splice((0, key), 1, &patch, true, now_ms), Ok(Spliced::Done));
        drop(guard);

        let guard = engine.lock(0);
        assert_eq!(guard.stripe.run_bytes(new), 0);
        assert!(guard.stripe.run_bytes(old) > patch.len() as u64);
    }
}
