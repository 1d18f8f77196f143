//! Storage, memory accounting and incremental freeing of a stripe's large collections.
//!
//! An entry refers to its large collection by handle. Heap memory is charged to the same accounts as segments, in whole
//! pages per namespace and slightly in advance, so one limit covers both. A deleted collection is freed in steps, by
//! writes that need space and by [`crate::Engine::free_step`]. The collections themselves are defined in
//! `value/large.rs`.

use super::*;
use crate::value::{HANDLE_BYTES, IS_LARGE, Kind, Large, Relocation, ValueRef};

/// Number of pages charged in advance, so that most changes to a collection need no new charge.
const PAGES_AHEAD: u32 = 8;

/// Collections up to this size are freed immediately.
const INLINE_FREE_BYTES: usize = 32 << 10;

/// Size of one freeing step under memory pressure, and its cost as a number of entries visited by reclamation.
const FREE_STEP_BLOCKS: usize = 64;
const FREE_STEP_ENTRIES: usize = 2;

/// A deleted collection that is waiting to be freed.
#[derive(Debug)]
pub(super) struct Garbage {
    namespace: NamespaceId,
    large: Box<Large>,
    bytes: u64,
}

impl Stripe {
    /// Returns the value of an entry, resolving the handle of a large collection.
    #[inline]
    pub fn value<'a>(&'a self, bytes: &'a [u8], layout: &Layout) -> ValueRef<'a> {
        let value = &bytes[layout.value()];
        if !layout.is_collection() {
            return ValueRef::String(value);
        }
        match handle_of(value).and_then(|handle| self.larges[handle as usize].as_deref()) {
            Some(large) => ValueRef::Large(large),
            None => frames::original_length(value).map_or(ValueRef::Packed(value), ValueRef::Compressed),
        }
    }

    /// Returns the heap bytes used by an entry's value.
    #[inline]
    pub fn heap_of(&self, bytes: &[u8], layout: &Layout) -> usize {
        if !layout.is_collection() {
            return 0;
        }
        match self.value(bytes, layout) {
            ValueRef::Large(large) => large.heap_bytes(),
            _ => 0,
        }
    }

    /// Returns the handle of the entry's large collection, if it has one.
    pub fn handle_at(&self, found: &Found) -> Option<u32> {
        let bytes = self.bytes_at(found.word);
        found.layout.is_collection().then(|| handle_of(&bytes[found.layout.value()])).flatten()
    }

    /// Reserves `more` bytes of heap memory for the next change. Returns `false` if a limit would be exceeded.
    pub fn reserve_heap(&mut self, namespace: NamespaceId, more: u64, need: Need) -> bool {
        let space = self.space(namespace);
        let wanted = pages_for((space.heap_bytes + more) as usize);
        let Some(missing) = wanted.checked_sub(space.heap_pages).filter(|missing| *missing > 0) else { return true };
        self.charge_heap(namespace, missing + PAGES_AHEAD, need) || self.charge_heap(namespace, missing, need)
    }

    fn charge_heap(&mut self, namespace: NamespaceId, pages: u32, need: Need) -> bool {
        let is_charged = self.budget.charge(namespace, self.number, pages, need);
        if is_charged {
            let space = self.space(namespace);
            space.heap_pages += pages;
            space.run_bytes += u64::from(pages) * PAGE as u64;
        }
        is_charged
    }

    /// Updates the accounts after a collection's heap size changed. `slot` is `None` if the size no longer counts
    /// towards a slot.
    pub fn heap_changed(&mut self, namespace: NamespaceId, slot: Option<u16>, before: u64, after: u64) {
        if let Some(slot) = slot {
            let state = &mut self.slots[usize::from(slot / self.stride)];
            state.bytes = state.bytes + after - before;
        }

        let space = self.space(namespace);
        space.heap_bytes = space.heap_bytes + after - before;

        let wanted = pages_for(space.heap_bytes as usize);
        let charged = space.heap_pages;
        if wanted > charged {
            // The change used slightly more than was reserved.
            let _ = self.charge_heap(namespace, wanted - charged, Need::Reclaim);
        } else if charged > wanted + 2 * PAGES_AHEAD || (wanted == 0 && charged > 0) {
            let keeps = if wanted == 0 { 0 } else { wanted + PAGES_AHEAD };
            self.discharge_heap(namespace, charged - keeps);
        }

        self.debug_assert_charges(namespace);
    }

    /// Releases the pages that are charged in advance, because another stripe may need them. Returns their size in
    /// bytes.
    pub(super) fn release_pages_ahead(&mut self, namespace: NamespaceId) -> u64 {
        let space = self.space(namespace);
        let ahead = space.heap_pages.saturating_sub(pages_for(space.heap_bytes as usize));
        if ahead > 0 {
            self.discharge_heap(namespace, ahead);
        }

        u64::from(ahead) * PAGE as u64
    }

    fn discharge_heap(&mut self, namespace: NamespaceId, pages: u32) {
        let space = self.space(namespace);
        space.heap_pages -= pages;
        space.run_bytes -= u64::from(pages) * PAGE as u64;

        self.budget.discharge(namespace, self.number, pages);
    }

    /// Stores a collection and returns its handle. Its memory must already be reserved.
    pub fn add_large(&mut self, mut large: Box<Large>, namespace: NamespaceId, slot: u16) -> u32 {
        // The lower half of a stamp counts the edits.
        self.stamps += 1;
        large.1 = self.stamps << 32;

        self.heap_changed(namespace, Some(slot), 0, large.heap_bytes() as u64);
        match self.free_larges.pop() {
            Some(handle) => {
                self.larges[handle as usize] = Some(large);
                handle
            }
            None => {
                self.larges.push(Some(large));
                self.larges.len() as u32 - 1
            }
        }
    }

    /// Takes back the last two edits of a collection's stamp: one that was undone, and its undo.
    pub fn rewind_stamp(&mut self, handle: u32) {
        if let Some(large) = &mut self.larges[handle as usize] {
            large.1 = large.1.wrapping_sub(2);
        }
    }

    /// Sets a collection's stamp to one that it had with the same contents.
    pub fn restore_stamp(&mut self, handle: u32, stamp: u64) {
        if let Some(large) = &mut self.larges[handle as usize] {
            large.1 = stamp;
        }
    }

    /// Takes a collection out temporarily. Its handle stays allocated until `return_large` puts it back.
    pub fn lend_large(&mut self, handle: u32) -> Option<Box<Large>> {
        self.larges[handle as usize].take()
    }

    pub fn return_large(&mut self, handle: u32, large: Box<Large>) {
        self.larges[handle as usize] = Some(large);
    }

    /// Takes ownership of the collection of an entry that is being removed, and frees its handle.
    pub fn take_large(&mut self, handle: u32, namespace: NamespaceId, slot: u16) -> Option<Box<Large>> {
        let large = self.larges[handle as usize].take()?;
        self.free_handle(handle);
        self.heap_changed(namespace, Some(slot), large.heap_bytes() as u64, 0);
        Some(large)
    }

    /// Discards the large collection of an entry that is being removed, unless it has none or the collection is lent
    /// out.
    pub(super) fn release(&mut self, word: Word, layout: Layout) {
        if !layout.is_collection() {
            return;
        }

        let bytes = self.bytes_at(word);
        let Some(handle) = handle_of(&bytes[layout.value()]) else { return };
        let slot = layout.slot(bytes, self.slot_of);
        let namespace = self.namespace_of(word);
        let Some(large) = self.larges[handle as usize].take() else { return };

        self.free_handle(handle);
        self.discard(large, namespace, Some(slot));
    }

    fn free_handle(&mut self, handle: u32) {
        self.free_larges.push(handle);
        self.set_kept_heap(handle, KeptHeap::default());
    }

    /// Frees a collection immediately if it is small, or else queues it for incremental freeing.
    pub fn discard(&mut self, large: Box<Large>, namespace: NamespaceId, slot: Option<u16>) {
        let bytes = large.heap_bytes() as u64;
        if bytes <= INLINE_FREE_BYTES as u64 {
            drop(large);
            return self.heap_changed(namespace, slot, bytes, 0);
        }

        if let Some(slot) = slot {
            self.slots[usize::from(slot / self.stride)].bytes -= bytes;
        }
        self.garbage.push_back(Garbage { namespace, large, bytes });
    }

    /// Frees part of a deleted collection. Returns the bytes freed, or `None` if nothing is left to free.
    pub fn free_some(&mut self, blocks: usize) -> Option<u64> {
        let garbage = self.garbage.front_mut()?;
        let namespace = garbage.namespace;
        let freed = garbage.large.free_step(blocks);
        let freed = match freed {
            Some(freed) => (freed as u64).min(garbage.bytes),
            None => garbage.bytes,
        };

        garbage.bytes -= freed;
        if garbage.bytes == 0 {
            self.garbage.pop_front();
        }
        self.heap_changed(namespace, None, freed, 0);
        Some(freed)
    }

    /// Returns the number of deleted collections that are waiting to be freed.
    pub fn pending_frees(&self) -> usize {
        self.garbage.len()
    }

    /// Returns the heap bytes of all large collections.
    pub fn collection_bytes(&self) -> u64 {
        self.spaces.iter().flatten().map(|space| space.heap_bytes).sum()
    }

    /// Relocates part of one collection, and advances the cursor.
    pub fn relocate_step(&mut self, relocation: &mut Relocation) {
        let stripe = relocation.stripe;
        let handle = relocation.handle;
        let next = self.larges.get_mut(handle).map(|large| large.as_mut()?.relocate(relocation));
        (relocation.stripe, relocation.handle, relocation.position) = match next {
            Some(Some(position)) => (stripe, handle, position),
            Some(None) => (stripe, handle + 1, 0),
            None => (stripe + 1, 0, 0),
        };
    }

    /// Frees deleted collections as part of reclamation, until `done.visited` reaches `max`.
    pub(super) fn free_under_pressure(&mut self, max: usize, done: &mut Reclaimed) {
        while done.visited < max {
            let Some(freed) = self.free_some(FREE_STEP_BLOCKS) else { return };
            done.bytes += freed;
            done.visited += FREE_STEP_ENTRIES;
        }
    }

    /// Returns the earliest field expiry of a hash, or [`NEVER`] for any other entry.
    fn soonest_field(&self, bytes: &[u8]) -> u64 {
        let layout = Layout::read(bytes);
        if layout.is_dead() || !layout.is_collection() {
            return NEVER;
        }
        self.value(bytes, &layout).as_hash(0).and_then(|hash| hash.soonest_ms()).unwrap_or(NEVER)
    }

    /// Schedules a sweep for the entry's earliest field expiry, and flags its segment for the invalidation sweep if it
    /// has tags. Counts it if it is compressed, so call this once for each new place of a string.
    #[inline]
    pub fn note_fields(&mut self, word: Word) {
        if !item::is_plain(self.bytes_at(word)) {
            self.note_fields_and_tags(word);
        }
    }

    fn note_fields_and_tags(&mut self, word: Word) {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let soonest = self.soonest_field(bytes);
        self.count_frame(word, layout, 1);
        if layout.is_collection() && layout.value_len() as usize == HANDLE_BYTES {
            self.count_kept_heap(word);
        }

        let segment = self.segment_mut(word.segment());
        segment.has_tags |= layout.has_tags();
        segment.sweep_at_ms = segment.sweep_at_ms.min(soonest);
        self.next_sweep_ms = self.next_sweep_ms.min(soonest);
    }

    /// Queues the hash at this offset for cleanup if it has expired fields. Returns when it must be checked again.
    pub(super) fn sweep_fields(&mut self, segment: u32, at: u32, now_ms: u64) -> u64 {
        let bytes = &self.segment(segment).run.bytes()[at as usize..];
        let soonest = self.soonest_field(bytes);
        if soonest > now_ms {
            return soonest;
        }

        let layout = Layout::read(bytes);
        let database = layout.database(bytes);
        let key = bytes[layout.key()].to_vec();
        self.due_fields.push((layout.slot(bytes, self.slot_of), database, key));

        // The remaining fields determine the next sweep. Check again in one second at the latest.
        now_ms + 1000
    }

    pub fn take_due_fields(&mut self) -> Vec<(u16, u16, Vec<u8>)> {
        std::mem::take(&mut self.due_fields)
    }

    /// Discards all large collections.
    pub(super) fn discard_all(&mut self) {
        for number in 1..self.segments.len() {
            let Some(segment) = &self.segments[number] else { continue };
            if self.larges.len() == self.free_larges.len() {
                return;
            }

            let namespace = segment.namespace;
            let collections = segment.entries().filter(|(_, layout)| layout.is_collection());
            let handles: Vec<u32> =
                collections.filter_map(|(bytes, layout)| handle_of(&bytes[layout.value()])).collect();

            for handle in handles {
                if let Some(large) = self.larges[handle as usize].take() {
                    self.free_handle(handle);
                    self.discard(large, namespace, None);
                }
            }
        }
    }

    /// Transfers `bytes` of heap memory to another namespace.
    pub(super) fn heap_moves(&mut self, from: NamespaceId, to: NamespaceId, bytes: u64) {
        if bytes == 0 || from == to {
            return;
        }

        let pages = pages_for(bytes as usize).min(self.space(from).heap_pages);
        self.budget.move_charge(from, to, self.number, pages);

        let moved = u64::from(pages) * PAGE as u64;
        let source = self.space(from);
        source.heap_pages -= pages;
        source.run_bytes -= moved;
        let target = self.space(to);
        target.heap_pages += pages;
        target.run_bytes += moved;

        self.heap_changed(from, None, bytes, 0);
        self.heap_changed(to, None, 0, bytes);
    }
}

/// Decodes the handle from a large collection's stored value. Returns `None` for a packed collection.
pub(crate) fn handle_of(value: &[u8]) -> Option<u32> {
    match *value {
        [tag, a, b, c, d] if tag & IS_LARGE != 0 => Some(u32::from_le_bytes([a, b, c, d])),
        _ => None,
    }
}

/// Encodes the stored value that refers to a large collection.
pub(crate) fn value_of(kind: Kind, handle: u32) -> [u8; HANDLE_BYTES] {
    let [a, b, c, d] = handle.to_le_bytes();
    [IS_LARGE | kind.number(), a, b, c, d]
}
