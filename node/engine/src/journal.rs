//! Slot roles, and the journal through which the engine reports changes.
//!
//! In a replica slot ([`SlotRole::Kept`]), the primary decides which entries are removed. Nothing expires there, and
//! entries are evicted only as a last resort. In a slot that has replicas ([`SlotRole::Journaled`]), each change is
//! reported before it is applied, and in order, so that it can be replayed elsewhere. The engine knows nothing about
//! nodes or replication; it only calls the [`Journal`] that it was given.
//!
//! Whatever its role, a slot also remembers whether it has changed; see [`Engine::take_changed`].

use crate::{Class, Engine, NamespaceId, Patch, StringRange, Tags, ValueRef, Visit};
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// The flag of a slot that has not changed since [`Engine::take_changed`]. It shares a byte with the role, which every
/// write reads anyway, and only the first change stores to that byte.
const UNCHANGED: u8 = 0x80;

/// The engine's authority over a slot's entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum SlotRole {
    /// The engine manages the slot on its own.
    #[default]
    Own,
    /// The engine manages the slot, and reports each change to the journal first.
    Journaled,
    /// A replica slot, managed by another node. Entries do not expire, and are evicted only if nothing else can be.
    Kept,
}

/// A change that is about to be applied to one entry.
#[derive(Clone, Copy, Debug)]
pub enum EntryChange<'a> {
    /// Stores a whole value, replacing any previous one.
    Set {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The new value.
        value: ValueRef<'a>,
        /// The value's [`Engine::shared_class`].
        class: Option<Class>,
        /// Expiry time in Unix milliseconds, if any.
        expires_at_ms: Option<u64>,
        /// The entry's tags, invalidation time and memcached metadata.
        tags: Tags<'a>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Modifies elements of a large collection.
    Edit {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The encoded operations. [`crate::ops_in`] decodes them.
        ops: &'a [u8],
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Overwrites part of a string, or extends it.
    Splice {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// Byte offset of the write, at most the string's length.
        at: u64,
        /// The bytes to write.
        bytes: &'a [u8],
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Sets the length of a string and writes part of it, as [`Engine::write_range`] does.
    Range {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The length and the bytes.
        range: StringRange<'a>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Changes part of a packed collection. Its expiry and tags stay.
    Patch {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The difference from the previous block.
        patch: Patch<'a>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Shortens a string and restores its class. Occurs only as undo data.
    Truncate {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The number of bytes that stay.
        length: u64,
        /// The string's [`Engine::shared_class`].
        class: Option<Class>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Sets or clears the expiry.
    Expiry {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The new expiry time in Unix milliseconds, or `None` to clear it.
        expires_at_ms: Option<u64>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Replaces the tags, the invalidation time and the memcached metadata.
    Tags {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// Their new encoding.
        tags: Tags<'a>,
        /// The entry's namespace.
        namespace: NamespaceId,
    },
    /// Removes the entry.
    Remove {
        /// The key's database.
        database: u16,
        /// The key.
        key: &'a [u8],
        /// The key's [`crate::Engine::hash`].
        hash: u64,
        /// The entry's namespace.
        namespace: NamespaceId,
        /// The reason for the removal.
        cause: Cause,
    },
}

/// The reason why an entry is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A command deleted the entry.
    Deleted,
    /// The entry's TTL elapsed.
    Expired,
    /// One of the entry's tags or key prefixes was invalidated.
    Invalidated,
    /// The entry was evicted to free memory.
    Evicted,
}

/// A receiver of the engine's changes. This trait keeps the engine independent of replication and persistence.
pub trait Journal: Send + Sync + Debug {
    /// Records a change before it is applied. Returning `false` rejects the change; otherwise it is applied before the
    /// lock is released.
    ///
    /// For a [`SlotRole::Kept`] slot, only evictions are recorded. Called under the stripe lock, so it must not call
    /// the engine.
    fn record(&self, slot: u16, change: EntryChange<'_>) -> bool;

    /// Receives the change that undoes the next one, if this thread has called [`crate::set_saves_undo`]. Returning
    /// `false` rejects that next change. Called under the stripe lock, whatever the slot's role.
    fn save_undo(&self, slot: u16, undo: EntryChange<'_>) -> bool {
        let _ = (slot, undo);
        true
    }

    /// Receives a miss that a change has answered, if this thread saves undo data. Called under the stripe lock.
    fn save_miss(&self, miss: crate::AnsweredMiss) {
        let _ = miss;
    }

    /// Returns whether an open request uses `slot`, in which case eviction avoids its entries. Called under the stripe
    /// lock, whatever the slot's role.
    fn is_held(&self, slot: u16) -> bool {
        let _ = slot;
        false
    }

    /// Returns a number that identifies the atomic request for which this thread is running commands, if there is one.
    /// Called under the stripe lock, like [`Journal::is_held`].
    fn current_request(&self) -> Option<u32> {
        None
    }

    /// Reports that an entry of `slot` is about to be removed, because its deadline `at_ms` has passed.
    fn expired(&self, slot: u16, at_ms: u64) {
        let _ = (slot, at_ms);
    }

    /// Returns how far the frozen clocks of the requests that hold `slot` may be behind, in milliseconds. Background
    /// expiry in the slot is delayed by that much. Called under the stripe lock, like [`Journal::is_held`].
    fn clock_lag_ms(&self, slot: u16) -> u64 {
        let _ = slot;
        0
    }

    /// Returns whether `slot` is being loaded from a file. Nothing expires there or is invalidated by a tag, because a
    /// later change may extend a TTL or remove a tag. Called under the stripe lock, like [`Journal::is_held`].
    fn is_loading(&self, slot: u16) -> bool {
        let _ = slot;
        false
    }

    /// Returns the readers that need the entry with `hash`, which may be about to change. Called under the stripe lock
    /// while [`Engine::preserve_entries`] is on, even if there is no such entry.
    fn readers_of(&self, slot: u16, hash: u64) -> Vec<u64> {
        let _ = (slot, hash);
        Vec::new()
    }

    /// Receives the entry that `readers` need, unless it is missing or invalidated.
    fn preserve(&self, entry: Visit<'_>, readers: &[u64]) {
        let _ = (entry, readers);
    }

    /// Reports that an entry expired, or was evicted or invalidated. Not called for replica slots, or unless
    /// [`crate::Engine::watch_removals`] is on.
    ///
    /// Called under the stripe lock, so it must not call the engine.
    fn gone(&self, database: u16, key: &[u8], cause: Cause) {
        let _ = (database, key, cause);
    }

    /// Reports that an entry has expired but is kept as a stale value, so that clients should read it again. Called
    /// under the stripe lock, like [`Journal::gone`].
    fn stale(&self, database: u16, key: &[u8]) {
        let _ = (database, key);
    }

    /// Reports that fields of a hash have expired. `is_last` means that the key was deleted with them. Called under the
    /// stripe lock, like [`Journal::gone`].
    fn fields_gone(&self, database: u16, key: &[u8], is_last: bool) {
        let _ = (database, key, is_last);
    }
}

impl Engine {
    /// Starts or stops offering each entry to the journal before it is changed, evicted or cleared.
    pub fn preserve_entries(&self, is_on: bool) {
        self.watch.is_preserving.store(is_on, Relaxed);
    }

    /// Returns the number of changes since the engine was created. Removing all entries counts once per slot.
    pub fn changes(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().changes.get()).sum()
    }

    /// Returns whether an entry of `slot` may have been written or removed since the previous call. The first call
    /// returns `true`.
    pub fn take_changed(&self, slot: u16) -> bool {
        let state = &self.watch.roles[usize::from(slot)];
        if state.load(Relaxed) & UNCHANGED != 0 {
            return false;
        }

        // LOCK: a change that has already passed the flag must be complete before the caller reads the slot.
        let _stripe = self.stripes[self.stripe_of(slot)].lock();
        state.fetch_or(UNCHANGED, Relaxed);
        true
    }
}

/// The role of each slot, and the journal.
#[derive(Debug)]
pub(crate) struct JournalRoles {
    /// Each slot's [`SlotRole`] and [`UNCHANGED`] flag. LOCK: written only under the slot's stripe lock.
    roles: Box<[AtomicU8]>,
    pub journal: OnceLock<Arc<dyn Journal>>,
    is_watched: AtomicBool,
    pub is_preserving: AtomicBool,
    /// See [`Engine::share_classes`].
    pub shares_classes: AtomicBool,
}

impl JournalRoles {
    pub fn new(slots: u16) -> JournalRoles {
        JournalRoles {
            roles: (0..slots).map(|_| AtomicU8::new(0)).collect(),
            journal: OnceLock::new(),
            is_watched: AtomicBool::new(false),
            is_preserving: AtomicBool::new(false),
            shares_classes: AtomicBool::new(true),
        }
    }

    #[inline]
    pub fn role(&self, slot: u16) -> SlotRole {
        match self.roles[usize::from(slot)].load(Relaxed) & !UNCHANGED {
            0 => SlotRole::Own,
            1 => SlotRole::Journaled,
            _ => SlotRole::Kept,
        }
    }

    /// Marks a slot as changed, and returns whether its role is [`SlotRole::Journaled`].
    #[inline]
    pub fn begin_change(&self, slot: u16) -> bool {
        let state = &self.roles[usize::from(slot)];
        let mut bits = state.load(Relaxed);
        if bits & UNCHANGED != 0 {
            bits &= !UNCHANGED;
            state.store(bits, Relaxed);
        }

        bits == SlotRole::Journaled as u8
    }

    /// Prefetches a slot's role, which every write reads.
    #[inline]
    pub fn prefetch_role(&self, slot: u16) {
        crate::pages::prefetch(self.roles.as_ptr().addr() + usize::from(slot));
    }

    pub fn set_role(&self, slot: u16, role: SlotRole) {
        let state = &self.roles[usize::from(slot)];
        state.store(role as u8 | (state.load(Relaxed) & UNCHANGED), Relaxed);
    }

    #[inline]
    pub fn is_watched(&self) -> bool {
        self.is_watched.load(Relaxed)
    }

    pub fn set_watched(&self, on: bool) {
        self.is_watched.store(on, Relaxed);
    }

    pub fn gone(&self, database: u16, key: &[u8], cause: Cause) {
        if let Some(journal) = self.journal.get() {
            journal.gone(database, key, cause);
        }
    }

    pub fn stale(&self, database: u16, key: &[u8]) {
        if let Some(journal) = self.journal.get() {
            journal.stale(database, key);
        }
    }

    pub fn fields_gone(&self, database: u16, key: &[u8], is_last: bool) {
        if let Some(journal) = self.journal.get() {
            journal.fields_gone(database, key, is_last);
        }
    }

    /// Passes a change to the journal, if there is one. Returns whether the change may be applied.
    pub fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        self.journal.get().is_none_or(|journal| journal.record(slot, change))
    }

    /// Passes undo data to the journal, if there is one. Returns whether the change may be applied.
    pub fn save_undo(&self, slot: u16, undo: EntryChange<'_>) -> bool {
        self.journal.get().is_none_or(|journal| journal.save_undo(slot, undo))
    }

    /// Returns whether a change must be in the form of release 0.3.0.
    #[inline]
    pub fn needs_note(&self, change: &EntryChange<'_>) -> bool {
        match change {
            EntryChange::Set { class, .. } => class.is_none(),
            _ => !self.shares_classes.load(Relaxed),
        }
    }
}
