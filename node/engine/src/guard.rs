//! One command's hold on one stripe: the operations on entries. Those on collections are in `guard/collections.rs`.
//!
//! Room for what a command adds is made before it looks at anything ([`Engine::reserve_and_lock`]), so that one that is refused
//! changed nothing; pages that were kept for it and not used go back when the guard is dropped.

mod collections;
mod fills;
mod stale;
mod tagged;

pub use collections::Unedited;
pub use fills::Fill;
pub use stale::{Freshness, Leased};

use crate::item::{Draft, HEADER_MAX, Layout, NEVER, TICK_MS, tick_of};
use crate::journal::{Cause, EntryChange, SlotRole};
use crate::pages::Need;
use crate::staged::Staged;
use crate::stripe::{Found, GROWTH_PADDING_DIVISOR, Prepared, ReclaimUrgency, Stripe};
use crate::table::Word;
use crate::tags::Tags;
use crate::value::ValueRef;
use crate::{Engine, NamespaceId, OutOfMemory, Refused, TABLE_SHARE};
use parking_lot::MutexGuard;
use stale::LookupPurpose;

/// The lock of one slot's stripe. Keys given to it must be keys of that slot.
pub struct Guard<'a> {
    engine: &'a Engine,
    stripe: MutexGuard<'a, Stripe>,
    number: usize,
    slot: u16,
    prepared: Option<Prepared>,
    /// The hash of one key, known from before: where the key lies, its length and database.
    known: Option<(*const u8, usize, u16, u64)>,
    tagging: Tagging,
}

/// Which tags a value has that is written.
#[derive(Debug)]
enum Tagging {
    /// Those that the key has.
    Kept,
    /// These: see `tags.rs`.
    As(Vec<u8>),
}

/// An entry as a reader sees it.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// From its first byte on.
    bytes: &'a [u8],
    layout: Layout,
    word: Word,
    value: ValueRef<'a>,
}

/// What is known of an entry's use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryUse {
    /// At this moment, in Unix milliseconds.
    LastAt(u64),
    /// So often, as its policy counts.
    Times(u8),
}

/// What became of a [`Guard::splice`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spliced {
    Done,
    /// There is no string that reaches to that place.
    Missing,
    /// Nothing is changed: the string has to be moved for it, and is to be asked for again with room for a value of so many bytes.
    NeedsSpace(usize),
}

impl<'a> EntryRef<'a> {
    pub fn value(&self) -> ValueRef<'a> {
        self.value
    }

    /// Whether it is a string that was changed in parts, and not written whole since; told only of one without an expiry.
    pub fn is_changed_in_parts(&self) -> bool {
        self.layout.is_changed_in_parts()
    }

    /// Unix milliseconds from which on it is gone; `None`: it stays.
    pub fn expires_at_ms(&self) -> Option<u64> {
        Some(self.layout.expires_at_ms(self.bytes)).filter(|at| *at != NEVER)
    }

    pub fn tags(&self) -> Tags<'a> {
        self.layout.tags(self.bytes)
    }

    /// Milliseconds since its last use before this lookup by [`Guard::peek`]; 0 after [`Guard::get`].
    pub fn idle_ms(&self, now_ms: u64) -> u64 {
        u64::from(tick_of(now_ms).wrapping_sub(self.layout.used(self.bytes))) * TICK_MS
    }

    /// What the policy of its namespace counts of its uses, up to 255.
    pub fn frequency(&self) -> u64 {
        u64::from(self.word.uses())
    }

    /// Bytes it takes of the memory: itself, its share of a table, and what it has on the heap.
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
        Guard { engine, stripe, number, slot, prepared, known: None, tagging: Tagging::Kept }
    }

    /// Tells the hash of a key ([`Engine::hash`]) so that it is not computed again for this very slice.
    #[inline]
    pub fn knows(mut self, database: u16, key: &[u8], hash: u64) -> Guard<'a> {
        self.known = Some((key.as_ptr(), key.len(), database, hash));
        self
    }

    #[inline]
    fn hash(&self, database: u16, key: &[u8]) -> u64 {
        match self.known {
            Some((at, length, of, hash)) if at == key.as_ptr() && length == key.len() && of == database => hash,
            _ => self.engine.hash(database, key),
        }
    }

    /// A read on behalf of a client: counts a hit or a miss of `namespace`, and a use of the entry. In a namespace with a grace it may
    /// be one whose time is over, and one reader misses it before.
    #[inline]
    pub fn get(&mut self, database: u16, key: &[u8], namespace: NamespaceId, now_ms: u64) -> Option<EntryRef<'_>> {
        self.get_as(LookupPurpose::Read, database, key, namespace, now_ms)
    }

    /// The same for a client that changes the key: it never gets an old value.
    pub fn get_fresh(
        &mut self,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Option<EntryRef<'_>> {
        self.get_as(LookupPurpose::Peek, database, key, namespace, now_ms)
    }

    #[inline]
    fn get_as(
        &mut self,
        purpose: LookupPurpose,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Option<EntryRef<'_>> {
        let (hash, found, is_seen) = self.lookup(database, key, now_ms, purpose);
        let Some(mut found) = found.filter(|_| is_seen) else {
            self.stripe.count_miss(namespace, hash, found.is_some(), tick_of(now_ms));
            return None;
        };
        self.stripe.count_hit(namespace, hash, found.word, tick_of(now_ms));
        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        Some(self.entry(found))
    }

    /// [`Guard::get`] that counts neither a hit, a miss nor a use.
    pub fn get_unnoticed(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let (_, found, is_seen) = self.lookup(database, key, now_ms, LookupPurpose::Read);
        Some(self.entry(found.filter(|_| is_seen)?))
    }

    /// A look that counts as nothing. An expired entry is dropped, as by every lookup, once its namespace's grace is over.
    pub fn peek(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let found = self.living(database, key, now_ms).1?;
        Some(self.entry(found))
    }

    /// The same of an entry that may be past its time, as long as it is there.
    pub fn peek_held(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<EntryRef<'_>> {
        let found = self.lookup(database, key, now_ms, LookupPurpose::Peek).1?;
        Some(self.entry(found))
    }

    /// Counts a use of the entry, and neither a hit nor a miss; false when there is none.
    pub fn touch(&mut self, database: u16, key: &[u8], now_ms: u64) -> bool {
        let (hash, Some(mut found)) = self.living(database, key, now_ms) else { return false };
        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        true
    }

    /// Takes over what another server knew of an entry's use: when it was last used, or how often ([`EntryRef::frequency`]).
    pub fn set_use(&mut self, database: u16, key: &[u8], used: EntryUse, now_ms: u64) {
        if let (_, Some(mut found)) = self.living(database, key, now_ms) {
            self.stripe.set_use(&mut found, used);
        }
    }

    /// Stores a value, its expiry and its namespace; what the key had before is gone. With room for the [`crate::charge`] of
    /// what is written it is not refused for lack of room.
    pub fn set(
        &mut self,
        database: u16,
        key: &[u8],
        value: ValueRef<'_>,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let (bytes, is_collection) = match value {
            ValueRef::String(bytes) => (bytes, false),
            ValueRef::Packed(block) => (block, true),
            ValueRef::Large(large) => {
                let large = Box::new(large.clone());
                let reserve = Some(large.heap_bytes() as u64);
                let set = self.set_large((database, key), large, expires_at_ms, namespace, reserve, now_ms);
                return set.map_err(|(why, _)| why);
            }
        };
        let (hash, found) = self.present(database, key, now_ms);
        let expires_at_ms = expires_at_ms.unwrap_or(NEVER);
        let (used, tags) = (tick_of(now_ms), self.tags_beside(&found, namespace));
        let tags = Tags::of_own(&tags);
        let draft = Draft { database, key, value: bytes, is_collection, grows: false, expires_at_ms, used, tags };
        self.set_found(hash, found, value, &draft, namespace, now_ms)
    }

    #[inline]
    fn set_found(
        &mut self,
        hash: u64,
        found: Option<Found>,
        value: ValueRef<'_>,
        draft: &Draft<'_>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        let (database, key) = (draft.database, draft.key);
        if is_journaled {
            let (expires_at_ms, tags) = (Some(draft.expires_at_ms).filter(|at| *at != NEVER), draft.tags);
            let change = EntryChange::Set { database, key, hash, value, expires_at_ms, tags, namespace };
            if !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }
        }
        let stored = self.store(hash, found, draft, namespace, now_ms);
        if stored.is_err() && is_journaled {
            self.roll_back(database, key, hash, namespace);
        }
        Ok(stored?)
    }

    /// Writes bytes over a part of a string, or behind it, from a place on that it has or ends at. The rest of it is neither looked
    /// at nor copied, but when it has outgrown its place: then it gets room to grow by an eighth. `has_capacity`: the guard was made
    /// with as much room as [`Spliced::NeedsSpace`] asked for.
    pub fn splice(
        &mut self,
        (database, key): (u16, &[u8]),
        at: usize,
        patch: &[u8],
        has_capacity: bool,
        now_ms: u64,
    ) -> Result<Spliced, Refused> {
        let (hash, Some(mut found)) = self.present(database, key, now_ms) else { return Ok(Spliced::Missing) };
        let before = found.layout.value_len() as usize;
        if found.layout.is_collection() || before < at {
            return Ok(Spliced::Missing);
        }
        let after = before.max(at + patch.len());
        let fits = after == before || self.stripe.may_lengthen(&found, after);
        if !fits && !has_capacity && after > INLINE_MOVE_BYTES {
            return Ok(Spliced::NeedsSpace(after + after / GROWTH_PADDING_DIVISOR));
        }
        let namespace = self.stripe.namespace_of(found.word);
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        let change = EntryChange::Splice { database, key, hash, at: at as u64, bytes: patch, namespace };
        if fits {
            if is_journaled && !self.stripe.record(self.slot, change) {
                return Err(Refused::Journal);
            }
            self.stripe.touch(hash, &mut found, tick_of(now_ms));
            let is_done = self.stripe.splice(self.slot, &found, at, patch);
            debug_assert!(is_done, "it was looked at before");
            self.stripe.stats_of(namespace).sets += self.counts();
            return Ok(Spliced::Done);
        }
        self.stripe.touch(hash, &mut found, tick_of(now_ms));
        let bytes = self.stripe.bytes_at(found.word);
        let mut value = Vec::with_capacity(after);
        value.extend_from_slice(&bytes[found.layout.value()]);
        value.resize(after, 0);
        value[at..at + patch.len()].copy_from_slice(patch);
        let (expires_at_ms, used) = (found.layout.expires_at_ms(bytes), tick_of(now_ms));
        let tags = found.layout.tags(bytes).bytes().to_vec();
        let tags = Tags::of_own(&tags);
        let draft =
            Draft { database, key, value: &value, is_collection: false, grows: true, expires_at_ms, used, tags };
        let target = self.stripe.present_target(&found);
        let word = self.append(namespace, target, hash, &draft, now_ms)?;
        // Making room may have cost the old one, and then the journal was told that it is gone.
        let found = self.stripe.find(self.slot, hash, database, key);
        let value = ValueRef::String(&value);
        let expires_at_ms = Some(expires_at_ms).filter(|at| *at != NEVER);
        let change = match found {
            Some(_) => change,
            None => EntryChange::Set { database, key, hash, value, expires_at_ms, tags, namespace },
        };
        if is_journaled && !self.stripe.record(self.slot, change) {
            let layout = Layout::read(self.stripe.bytes_at(word));
            self.stripe.kill(word, layout);
            return Err(Refused::Journal);
        }
        match found {
            Some(found) => self.stripe.replace(&found, word),
            None => self.stripe.enter(self.slot, hash, word),
        }
        self.stripe.stats_of(namespace).sets += self.counts();
        Ok(Spliced::Done)
    }

    /// Stores a value that was staged, as [`Guard::set`] does; `gap`: where its head begins. Nothing of the value is copied.
    pub(crate) fn set_staged(&mut self, staged: Staged, gap: usize, now_ms: u64) -> Result<(), Refused> {
        let (namespace, now) = (staged.namespace(), tick_of(now_ms));
        let bytes = &staged.bytes()[gap..];
        let layout = Layout::read(bytes);
        let (database, key, length) = (layout.database(bytes), bytes[layout.key()].to_vec(), layout.len());
        let (hash, found) = self.present(database, &key, now_ms);
        self.note_expiry(hash, namespace, layout.expires_at_ms(bytes), now_ms);
        let is_journaled = self.stripe.role(self.slot) == SlotRole::Journaled;
        if is_journaled {
            let value = ValueRef::String(&bytes[layout.value()]);
            let expires_at_ms = Some(layout.expires_at_ms(bytes)).filter(|at| *at != NEVER);
            let tags = layout.tags(bytes);
            let change = EntryChange::Set { database, key: &key, hash, value, expires_at_ms, tags, namespace };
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
                self.roll_back(database, &key, hash, namespace);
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

    fn store(
        &mut self,
        hash: u64,
        found: Option<Found>,
        draft: &Draft<'_>,
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let (now, database, key) = (draft.used, draft.database, draft.key);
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
            // Appending may have made room by moving the old one, or at its cost.
            match self.stripe.find(self.slot, hash, database, key) {
                Some(found) => {
                    self.stripe.replace(&found, word);
                    self.stripe.try_write(namespace, hash, word);
                }
                None => self.stripe.enter(self.slot, hash, word),
            }
        } else {
            let target = self.stripe.target(namespace, hash, draft.len(), now);
            let word = self.append(namespace, target, hash, draft, now_ms)?;
            self.stripe.enter(self.slot, hash, word);
        }
        self.stripe.stats_of(namespace).sets += self.counts();
        Ok(())
    }

    /// A change that a copy repeats is counted where it was asked for.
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
        let mut run = self.prepared.as_mut().and_then(|prepared| prepared.run.take());
        let mut word = self.stripe.append(namespace, target, hash, draft, need, &mut run);
        let urgency = if self.stripe.evicts(namespace) { ReclaimUrgency::Now } else { ReclaimUrgency::DeadSpace };
        for _ in 0..RESCUES {
            if word.is_some() {
                break;
            }
            if self.stripe.reclaim(namespace, now_ms, 64, urgency).is_stuck {
                break;
            }
            word = self.stripe.append(namespace, target, hash, draft, Need::Reclaim, &mut run);
        }
        if let Some(prepared) = self.prepared.as_mut() {
            prepared.run = run;
        }
        word.ok_or(OutOfMemory)
    }

    /// Takes an entry out on request, and counts a deletion; false when there is none.
    pub fn remove(&mut self, database: u16, key: &[u8], now_ms: u64) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
        if !self.stripe.may_go(self.slot, hash, found.word, Cause::Deleted) {
            return Err(Refused::Journal);
        }
        self.stripe.count_gone(self.slot, hash, found.word, Cause::Deleted);
        self.stripe.remove(self.slot, &found);
        Ok(true)
    }

    /// Changes when an entry expires, `None` for never; false when there is no entry. Not a use. The first expiry of an
    /// entry moves it; under a limit where not even that fits, the entry is evicted.
    pub fn set_expiry(
        &mut self,
        database: u16,
        key: &[u8],
        expires_at_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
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
        if self.stripe.role(self.slot) == SlotRole::Journaled {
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
        // It may lie elsewhere now, or be gone.
        if let Some(found) = self.stripe.find(self.slot, hash, database, key) {
            self.stripe.note_written(hash, found.word);
        }
        Ok(())
    }

    /// Moves an entry to where its longer or shorter head fits; where not even that does, it is evicted.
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
        let draft = Draft { database, key, value: &value, is_collection, grows: false, expires_at_ms, used, tags };
        let namespace = self.stripe.namespace_of(found.word);
        let target = self.stripe.present_target(found);
        // A large collection is in hand meanwhile, so that it stays whatever becomes of the entry.
        let handle = self.stripe.handle_at(found);
        let large = handle.and_then(|handle| self.stripe.lend_large(handle));
        let word = self.append(namespace, target, hash, &draft, now_ms);
        let found = self.stripe.find(self.slot, hash, database, key);
        if let (Some(handle), Some(large)) = (handle, large) {
            self.stripe.return_large(handle, large);
            if word.is_err() && found.is_none() {
                let large = self.stripe.take_large(handle, namespace, self.slot);
                drop(large);
            }
        }
        match (word, found) {
            (Ok(word), Some(found)) => self.stripe.move_word(&found, word),
            (Ok(word), None) => self.stripe.enter(self.slot, hash, word),
            (Err(OutOfMemory), Some(found)) => {
                // Whoever had it told takes this too, under this very lock.
                self.stripe.may_go(self.slot, hash, found.word, Cause::Evicted);
                self.stripe.count_gone(self.slot, hash, found.word, Cause::Evicted);
                self.stripe.remove(self.slot, &found);
            }
            (Err(OutOfMemory), None) => {}
        }
        let bytes = (value.len() + HEADER_MAX) as u64;
        self.engine.pay_for_change(self.number, &mut self.stripe, namespace, bytes, now_ms);
    }

    #[inline(always)]
    fn entry(&self, found: Found) -> EntryRef<'_> {
        let bytes = self.stripe.bytes_at(found.word);
        EntryRef { bytes, layout: found.layout, word: found.word, value: self.stripe.value(bytes, &found.layout) }
    }

    /// The hash of a key and its entry; one whose time has come is dropped, where that is not for others to say.
    #[inline]
    fn living(&mut self, database: u16, key: &[u8], now_ms: u64) -> (u64, Option<Found>) {
        let (hash, found, is_living) = self.lookup(database, key, now_ms, LookupPurpose::Peek);
        (hash, found.filter(|_| is_living))
    }

    /// The same for a change, which must find an entry whose time has come and that is still there. Ends the key's lease.
    #[inline]
    fn present(&mut self, database: u16, key: &[u8], now_ms: u64) -> (u64, Option<Found>) {
        let (hash, found, _) = self.lookup(database, key, now_ms, LookupPurpose::Change);
        self.stripe.leases.end(hash);
        (hash, found)
    }

    /// The hash of a key, its entry, and whether who looks is to see it.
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

/// A string of so many bytes that has outgrown its place is moved without more being asked.
const INLINE_MOVE_BYTES: usize = 4 << 10;

/// Steps of reclaiming for a write whose room turned out too small, which takes another thread in between.
const RESCUES: usize = 64;

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if let Some(prepared) = self.prepared.take() {
            self.stripe.release_prepared(prepared);
        }
    }
}
