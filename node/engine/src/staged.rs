//! Values that arrive in chunks. They are filled without holding a stripe lock, and become an entry in one step.
//!
//! ```text
//!   stage ─► reserves addresses for the whole value, but no memory
//!   fill  ─► charges pages for one more chunk, evicting only enough for that chunk, then copies it
//!   enter ─► under the lock: writes the header, and turns the pages into a segment of the stripe
//!
//!   pages:  │ filler │ head │ key │ value       The header's length depends on the expiry and tags, which are known
//!           └──── GAP ──────┘                   last. It is written at the end of the gap, and the rest is filler.
//! ```
//!
//! However large the value is, neither copying nor the zeroing of fresh pages blocks other commands. A value that is
//! never completed uses memory only for the chunks received. Its pages are charged to the namespace from the start, and
//! to a stripe once the value is entered. The caller is responsible for ordering the chunks and abandoning incomplete
//! values.

use crate::budget::Budget;
use crate::item::{self, HEADER_MAX, Head, NEVER, tick_of};
use crate::pages::{PageRun, pages_for};
use crate::tags::{ITEM_BYTES, TAGS_MAX, Tags, max_tag_bytes};
use crate::value::{Kind, Large, Value};
use crate::{Class, Engine, NamespaceId, OutOfMemory, Refused, charge, overdraft};
use std::sync::Arc;

/// Bytes reserved before the key: enough for the longest header.
const GAP: usize = HEADER_MAX + ITEM_BYTES + max_tag_bytes(TAGS_MAX);

/// A string that is being received and is not stored yet. Dropping it frees its memory.
#[derive(Debug)]
pub struct Staged {
    budget: Arc<Budget>,
    /// The pages, or `None` once they have become a segment.
    run: Option<PageRun>,
    namespace: NamespaceId,
    slot: u16,
    database: u16,
    key_len: usize,
    value_len: usize,
    /// Number of value bytes received so far.
    filled: usize,
    /// The class, if the sender has named it.
    class: Option<Class>,
}

impl Staged {
    /// Returns the namespace that the value is charged to.
    pub fn namespace(&self) -> NamespaceId {
        self.namespace
    }

    /// Returns the number of value bytes received so far.
    pub fn filled_bytes(&self) -> u64 {
        self.filled as u64
    }

    /// Returns the length of the complete value in bytes.
    pub fn value_bytes(&self) -> u64 {
        self.value_len as u64
    }

    /// Returns whether all bytes of the value have been received.
    pub fn is_whole(&self) -> bool {
        self.filled == self.value_len
    }

    /// Returns the key's database.
    pub fn database(&self) -> u16 {
        self.database
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.bytes()[GAP..GAP + self.key_len]
    }

    /// Returns the contents of all its pages.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.run.as_ref().map_or(&[], PageRun::bytes)
    }

    /// Moves the value to another namespace without reserving space there. That namespace may then exceed its maximum,
    /// as after [`Engine::reclassify_slot`].
    pub fn move_to(&mut self, namespace: NamespaceId) {
        if namespace != self.namespace {
            self.budget.move_unsettled(self.namespace, namespace, self.bytes().len() as u64);
            self.namespace = namespace;
        }
    }

    /// Sets the value's class. Without one, it is guessed.
    pub fn classify(&mut self, class: Option<Class>) {
        self.class = class;
    }

    /// Overwrites bytes that have already been received. The rest of the patch is ignored, because later chunks already
    /// contain it.
    pub fn splice(&mut self, at: u64, bytes: &[u8]) {
        let value_at = GAP + self.key_len;
        let Some(at) = usize::try_from(at).ok().filter(|at| *at < self.filled) else { return };
        let bytes = &bytes[..bytes.len().min(self.filled - at)];
        if let Some(run) = &mut self.run {
            run.bytes_mut()[value_at + at..value_at + at + bytes.len()].copy_from_slice(bytes);
        }
    }

    /// Writes the header and returns its offset.
    fn finish(&mut self, slot: u16, expires_at_ms: Option<u64>, tags: Tags<'_>, now_ms: u64) -> usize {
        let value = &self.bytes()[GAP + self.key_len..][..self.value_len];
        let head = Head {
            database: self.database | item::pin_of(slot),
            key_len: self.key_len,
            value_len: self.value_len,
            is_collection: false,
            class: self.class.unwrap_or_else(|| Class::guess(value)),
            expires_at_ms: expires_at_ms.unwrap_or(NEVER),
            used: tick_of(now_ms),
            tags,
        };

        let gap = GAP - head.len();
        if let Some(run) = &mut self.run {
            item::fill(&mut run.bytes_mut()[..gap]);
            // The key is already in place.
            head.write(&mut run.bytes_mut()[gap..GAP]);
        }

        gap
    }

    /// Transfers the pages to the account of `stripe` and returns them.
    pub(crate) fn settle(mut self, stripe: usize) -> PageRun {
        debug_assert!(self.is_whole(), "only a complete value becomes a segment");

        let run = self.run.take().expect("the run is only taken here, which consumes the value");
        self.budget.settle(self.namespace, stripe, run.len() as u64);
        run
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Some(run) = self.run.take() {
            self.budget.give_unsettled(self.namespace, run.len() as u64);
        }
    }
}

/// A large collection whose elements are still being received. Dropping it frees its memory.
#[derive(Debug)]
pub struct StagedCollection {
    budget: Arc<Budget>,
    large: Option<Box<Large>>,
    namespace: NamespaceId,
    slot: u16,
    database: u16,
    key: Box<[u8]>,
    /// Number of pages charged for the collection.
    pages: u32,
}

impl StagedCollection {
    /// Returns the key's database.
    pub fn database(&self) -> u16 {
        self.database
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Moves the collection to another namespace, like [`Staged::move_to`].
    pub fn move_to(&mut self, namespace: NamespaceId) {
        if namespace != self.namespace {
            self.budget.move_unsettled(self.namespace, namespace, u64::from(self.pages) * crate::pages::PAGE as u64);
            self.namespace = namespace;
        }
    }
}

impl Drop for StagedCollection {
    fn drop(&mut self) {
        self.budget.discharge_unsettled(self.namespace, self.pages);
    }
}

/// Number of bytes that `restage` copies per memory reservation.
const INLINE_RESTAGE_BYTES: usize = 1 << 20;

/// Heap bytes to reserve for a batch of operations, in addition to twice its encoded size.
const OPS_SLACK: usize = 32 << 10;

impl Engine {
    /// Starts staging a collection for a key. Panics if `slot` is not below [`crate::EngineConfig::slots`].
    pub fn stage_collection(
        &self,
        (slot, database, key): (u16, u16, &[u8]),
        namespace: NamespaceId,
        kind: Kind,
    ) -> StagedCollection {
        self.budget.notice(namespace);
        assert!(slot < self.slots, "slot {slot} is out of range for {} slots", self.slots);

        let large = Some(Box::new(Large::empty(kind, self.hasher())));
        let budget = Arc::clone(&self.budget);
        StagedCollection { budget, large, namespace, slot, database, key: key.into(), pages: 0 }
    }

    /// Applies encoded operations to a staged collection, evicting like a write if necessary.
    pub fn add(&self, staged: &mut StagedCollection, ops: &[u8], now_ms: u64) -> Result<(), OutOfMemory> {
        let Some(large) = &mut staged.large else { return Ok(()) };

        let wanted = pages_for(large.heap_bytes() + 2 * ops.len() + OPS_SLACK);
        if let Some(pages) = wanted.checked_sub(staged.pages).filter(|pages| *pages > 0) {
            self.reserve_and_charge(self.stripe_of(staged.slot), staged.namespace, pages, now_ms)?;
            staged.pages = wanted;
        }

        for op in crate::ops_in(ops) {
            large.apply(&op);
        }
        Ok(())
    }

    /// Stores a staged collection with its expiry and tags, replacing any previous value. The collection is dropped if
    /// the write is rejected.
    pub fn enter_collection(
        &self,
        mut staged: StagedCollection,
        expires_at_ms: Option<u64>,
        tags: Tags<'_>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let Some(large) = staged.large.take() else { return Ok(()) };
        let slot = staged.slot;
        let database = staged.database;
        let namespace = staged.namespace;
        let key = std::mem::take(&mut staged.key);
        drop(staged);

        let mut guard = self.lock(slot);
        guard.tag_as(tags);
        let set = guard.set_value(database, &key, Value::Large(large), expires_at_ms, namespace, now_ms);
        set.map_err(|(why, _)| why)
    }

    /// Starts staging a string of `value_bytes` for a key. Panics if `slot` is not below
    /// [`crate::EngineConfig::slots`].
    pub fn stage(
        &self,
        (slot, database, key): (u16, u16, &[u8]),
        namespace: NamespaceId,
        value_bytes: u64,
        now_ms: u64,
    ) -> Result<Staged, OutOfMemory> {
        self.budget.notice(namespace);
        let stripe = self.stripe_of(slot);

        // An entry's length must fit in 32 bits.
        let value_len = u32::try_from(value_bytes).map_err(|_| OutOfMemory)?;
        let bytes = charge(key.len() + max_tag_bytes(TAGS_MAX), u64::from(value_len));
        let bytes = u32::try_from(bytes).map_err(|_| OutOfMemory)? as usize;
        if self.budget.is_hopeless(namespace, bytes as u64) && !overdraft::is_allowed() {
            return Err(OutOfMemory);
        }

        let arena = self.budget.shared_arena();
        let mut run = arena.reserve(arena.pages_for(bytes)).ok_or(OutOfMemory)?;
        let value_at = GAP + key.len();
        self.reserve_and_grow(stripe, namespace, &mut run, arena.pages_for(value_at), now_ms)?;
        run.bytes_mut()[GAP..value_at].copy_from_slice(key);

        Ok(Staged {
            budget: Arc::clone(&self.budget),
            run: Some(run),
            namespace,
            slot,
            database,
            key_len: key.len(),
            value_len: value_bytes as usize,
            filled: 0,
            class: None,
        })
    }

    /// Appends bytes to a staged value, ignoring any beyond its declared length. Evicts like a write of the same size.
    pub fn fill(&self, staged: &mut Staged, bytes: &[u8], now_ms: u64) -> Result<(), OutOfMemory> {
        let bytes = &bytes[..bytes.len().min(staged.value_len - staged.filled)];
        let Some(run) = &mut staged.run else { return Ok(()) };

        let from = GAP + staged.key_len + staged.filled;
        let pages = self.budget.arena().pages_for(from + bytes.len()).saturating_sub(pages_for(run.len()));
        if pages > 0 {
            self.reserve_and_grow(self.stripe_of(staged.slot), staged.namespace, run, pages, now_ms)?;
        }

        run.bytes_mut()[from..from + bytes.len()].copy_from_slice(bytes);
        staged.filled += bytes.len();
        Ok(())
    }

    /// Changes the declared length of a staged value, keeping the bytes received so far.
    pub fn restage(&self, mut staged: Staged, value_bytes: u64, now_ms: u64) -> Result<Staged, OutOfMemory> {
        let place = (staged.slot, staged.database, staged.key().to_vec());
        let mut longer = self.stage((place.0, place.1, &place.2), staged.namespace, value_bytes, now_ms)?;

        let value_at = GAP + staged.key_len;
        let filled = staged.filled.min(longer.value_len);
        for from in (0..filled).step_by(INLINE_RESTAGE_BYTES) {
            let to = filled.min(from + INLINE_RESTAGE_BYTES);
            self.fill(&mut longer, &staged.bytes()[value_at + from..value_at + to], now_ms)?;
        }

        staged.filled = 0;
        Ok(longer)
    }

    /// Stores a complete staged value with its expiry and tags, replacing any previous value. The value is dropped if
    /// the write is rejected.
    ///
    /// Panics if the value is incomplete.
    pub fn enter(
        &self,
        mut staged: Staged,
        expires_at_ms: Option<u64>,
        tags: Tags<'_>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        assert!(staged.is_whole(), "only {} of {} bytes have been received", staged.filled, staged.value_len);

        let tags = self.invalidations.admit(tags);
        let gap = staged.finish(staged.slot, expires_at_ms, Tags::of_own(&tags), now_ms);
        self.lock(staged.slot).set_staged(staged, gap, now_ms)
    }
}
