//! Protects the entries that are outside their namespace's [`Scope`] from eviction.
//!
//! Such entries are kept in a queue of their own, which the policy does not see and which is only compacted. Eviction
//! therefore never copies them, however much of the memory they take. A protected entry can also be in a policy's
//! queue, if it changed in place or the setting is new. It moves when eviction reaches it.

use super::*;
use crate::tags::Tags;
use crate::{Class, Scope};
use std::fmt;

/// The index of the queue for protected entries.
pub(super) const PROTECTED: u8 = QUEUES as u8;

/// Maximum number of segments that [`Stripe::data_bytes`] samples, and of the entries that it reads in each.
const SAMPLED_SEGMENTS: usize = 128;
const SAMPLED_ENTRIES: usize = 16;

/// A namespace's settings that decide which entries are protected.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProtectionRule {
    pub scope: Scope,
    pub is_durable: bool,
}

/// The properties of an entry that decide whether it is protected.
#[derive(Clone, Copy, Debug)]
pub struct Traits<'a> {
    pub database: u16,
    pub key: &'a [u8],
    pub has_expiry: bool,
    pub class: Class,
    pub tags: Tags<'a>,
}

/// A predicate on a key.
type KeyFilter = dyn Fn(&[u8]) -> bool + Send + Sync;

/// The keys that the scope [`Scope::Cached`] keeps, whatever their value and expiry.
#[derive(Clone)]
pub struct KeptKeys {
    /// Whether a kept key can start with each byte. This saves most writes the call of `matches`.
    first_bytes: [bool; 256],
    matches: Arc<KeyFilter>,
}

/// The protection state of one namespace in a stripe.
#[derive(Debug, Default)]
pub(super) struct Protection {
    /// The sum of the namespace's [`KeptHeap`] records.
    heap_bytes: u64,
    /// The size of the segments in the [`PROTECTED`] queue, including their dead and unused space.
    segment_bytes: u64,
    /// The protected bytes that the budget knows of.
    bytes: u64,
}

/// The heap memory of one large collection that does not count when eviction is balanced between stripes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeptHeap {
    namespace: NamespaceId,
    /// All bytes if it is protected, or would be under [`Scope::Cached`] in place of [`Scope::All`]. Otherwise 0.
    bytes: u64,
    /// The bytes by which it is larger than a segment, if it is evictable.
    oversize: u64,
}

impl<'a> Traits<'a> {
    #[inline]
    pub fn of_draft(draft: &Draft<'a>) -> Traits<'a> {
        let Draft { database, key, class, tags, .. } = *draft;
        Traits { database, key, has_expiry: draft.expires_at_ms != NEVER, class, tags }
    }

    #[inline]
    pub fn of_entry(bytes: &'a [u8], layout: &Layout) -> Traits<'a> {
        Traits {
            database: layout.database(bytes),
            key: &bytes[layout.key()],
            has_expiry: layout.has_expiry(),
            class: layout.class(),
            tags: layout.tags(bytes),
        }
    }
}

impl KeptKeys {
    /// Selects the keys for which `matches` is true. Each of them must start with one of `first_bytes`.
    pub fn new(
        first_bytes: impl IntoIterator<Item = u8>,
        matches: impl Fn(&[u8]) -> bool + Send + Sync + 'static,
    ) -> KeptKeys {
        let mut keys = KeptKeys { first_bytes: [false; 256], matches: Arc::new(matches) };
        for byte in first_bytes {
            keys.first_bytes[usize::from(byte)] = true;
        }
        keys
    }

    #[inline]
    fn contains(&self, key: &[u8]) -> bool {
        key.first().is_some_and(|first| self.first_bytes[usize::from(*first)]) && (self.matches)(key)
    }
}

impl Default for KeptKeys {
    fn default() -> KeptKeys {
        KeptKeys::new([], |_| false)
    }
}

impl fmt::Debug for KeptKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptKeys").finish_non_exhaustive()
    }
}

impl Space {
    /// Returns the memory of the protected entries. Beside evictable ones, it leaves out the free space in their segments.
    pub(super) fn protected_bytes(&self) -> u64 {
        let own = &self.queues[usize::from(PROTECTED)].stats;

        match own.items == self.stats.items {
            true => self.protection.bytes,
            false => self.protection.bytes.min(own.bytes + self.protection.heap_bytes),
        }
    }
}

impl Stripe {
    /// Returns the queue for an entry that would otherwise go to `queue`.
    #[inline]
    pub(super) fn queue_for(&self, namespace: NamespaceId, queue: u8, traits: Traits<'_>) -> u8 {
        // Every policy accepts entries in its first queue.
        if self.protects(namespace, traits) { PROTECTED } else { queue % PROTECTED }
    }

    /// Returns whether the namespace's scope leaves out any entries.
    #[inline]
    pub(super) fn protects_some(&self, namespace: NamespaceId) -> bool {
        self.rules[namespace.index()].scope != Scope::All
    }

    /// Returns whether such an entry is outside the namespace's scope.
    #[inline(always)]
    pub(super) fn protects(&self, namespace: NamespaceId, traits: Traits<'_>) -> bool {
        match self.rules[namespace.index()].scope {
            Scope::All => false,
            Scope::Expiring => !traits.has_expiry,
            Scope::Cached => self.is_data(namespace, traits),
        }
    }

    /// Returns whether [`Scope::Cached`] keeps such an entry.
    #[inline(always)]
    fn is_data(&self, namespace: NamespaceId, traits: Traits<'_>) -> bool {
        match () {
            () if self.kept_keys.contains(traits.key) => true,
            () if traits.has_expiry => false,
            () if self.rules[namespace.index()].is_durable => true,
            () => traits.class == Class::Data && !self.is_tagged(traits.database, traits.key, traits.tags),
        }
    }

    /// Returns whether an entry has tags of its own, or tags that are derived from its key.
    #[inline(never)]
    pub fn is_tagged(&self, database: u16, key: &[u8], tags: Tags<'_>) -> bool {
        tags.hashes().len() > 0 || !self.named_tags(database, key).is_empty()
    }

    pub fn traits_at(&self, word: Word) -> Traits<'_> {
        let bytes = self.bytes_at(word);
        Traits::of_entry(bytes, &Layout::read(bytes))
    }

    #[inline(never)]
    pub fn is_protected(&self, word: Word) -> bool {
        let namespace = self.namespace_of(word);
        self.protects_some(namespace) && self.protects(namespace, self.traits_at(word))
    }

    /// Returns whether any of the namespace's entries must never be evicted.
    pub fn must_keep_some(&self, namespace: NamespaceId) -> bool {
        self.policies[namespace.index()] == Policy::None || self.protects_some(namespace)
    }

    /// Returns whether such an entry must never be evicted, because of this protection or of [`Policy::None`].
    pub fn must_keep(&self, namespace: NamespaceId, traits: Traits<'_>) -> bool {
        self.policies[namespace.index()] == Policy::None || self.protects(namespace, traits)
    }

    pub(super) fn must_keep_entry(&self, word: Word) -> bool {
        self.must_keep(self.namespace_of(word), self.traits_at(word))
    }

    /// Returns whether an entry is hidden from the policy although new settings have made it evictable. Without any
    /// protection, the policy takes over the whole queue instead.
    pub(super) fn has_lost_protection(&self, word: Word) -> bool {
        let segment = self.segment(word.segment());
        let is_hidden = segment.queue == PROTECTED && self.protects_some(segment.namespace);
        is_hidden && !self.is_protected(word)
    }

    /// Like [`Stripe::may_go`], for an eviction that the caller can do without.
    pub(super) fn may_evict(&self, slot: u16, hash: u64, word: Word) -> bool {
        !self.must_keep_entry(word) && self.may_go(slot, hash, word, Cause::Evicted)
    }

    /// Updates the [`KeptHeap`] of the entry's large collection, if it has one.
    pub fn count_kept_heap(&mut self, word: Word) {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let Some(handle) = heap::handle_of(&bytes[layout.value()]).filter(|_| layout.is_collection()) else { return };

        let namespace = self.namespace_of(word);
        let traits = Traits::of_entry(bytes, &layout);
        let is_kept = match self.protects_some(namespace) {
            true => self.protects(namespace, traits),
            false => self.is_data(namespace, traits),
        };

        // Whole pages keep most edits away from the shared counters.
        let heap = self.heap_of(bytes, &layout);
        let oversize = heap.saturating_sub(self.segment_bytes_max) / PAGE * PAGE;

        let bytes = if is_kept { heap as u64 } else { 0 };
        let oversize = if is_kept && self.protects_some(namespace) { 0 } else { oversize as u64 };
        self.set_kept_heap(handle, KeptHeap { namespace, bytes, oversize });
    }

    pub(super) fn set_kept_heap(&mut self, handle: u32, kept: KeptHeap) {
        let index = handle as usize;
        if self.kept_heaps.len() <= index {
            self.kept_heaps.resize(index + 1, KeptHeap::default());
        }

        let before = std::mem::replace(&mut self.kept_heaps[index], kept);
        if (before.namespace, before.oversize) != (kept.namespace, kept.oversize) {
            self.budget.change_oversize(before.namespace, self.number, before.oversize, 0);
            self.budget.change_oversize(kept.namespace, self.number, 0, kept.oversize);
        }

        if before.bytes > 0 {
            self.space(before.namespace).protection.heap_bytes -= before.bytes;
        }
        if kept.bytes > 0 {
            self.space(kept.namespace).protection.heap_bytes += kept.bytes;
            self.report_protected(kept.namespace);
        }
        if before.bytes > 0 {
            self.report_protected(before.namespace);
        }
    }

    /// Records that a segment has joined its queue.
    pub(super) fn count_segment_in(&mut self, segment: &Segment) {
        self.budget.change_oversize(segment.namespace, self.number, 0, segment.oversize(self.segment_bytes_max));
        if segment.queue == PROTECTED {
            self.space(segment.namespace).protection.segment_bytes += segment.run.len() as u64;
        }
    }

    /// Records that a segment has left its queue.
    pub(super) fn count_segment_out(&mut self, segment: &Segment) {
        self.budget.change_oversize(segment.namespace, self.number, segment.oversize(self.segment_bytes_max), 0);
        if segment.queue == PROTECTED {
            self.space(segment.namespace).protection.segment_bytes -= segment.run.len() as u64;
        }
    }

    /// Reports the namespace's protected memory to the budget, so that eviction is balanced by the rest.
    #[inline]
    pub(super) fn report_protected(&mut self, namespace: NamespaceId) {
        if self.protects_some(namespace) {
            self.count_protected(namespace);
        }
    }

    pub(super) fn count_protected(&mut self, namespace: NamespaceId) {
        let is_on = self.protects_some(namespace);
        let Space { protection, queues, stats, run_bytes, .. } = self.space(namespace);
        let own = &queues[usize::from(PROTECTED)].stats;

        let bytes = match () {
            () if !is_on || (own.items == 0 && protection.heap_bytes == 0) => 0,
            () if own.items == stats.items => *run_bytes,
            // Whole pages keep most writes away from the shared counters.
            () => protection.segment_bytes + protection.heap_bytes.next_multiple_of(PAGE as u64),
        };
        if std::mem::replace(&mut protection.bytes, bytes) != bytes {
            self.budget.set_protected(namespace, self.number, bytes);
        }
    }

    /// Estimates the memory that [`Scope::Cached`] would keep in a namespace that has [`Scope::All`].
    pub fn data_bytes(&self, namespace: NamespaceId) -> u64 {
        let Some(Some(space)) = self.spaces.get(namespace.index()) else { return 0 };
        let segments = || self.segments.iter().flatten().filter(|segment| segment.namespace == namespace);
        let step = segments().count().div_ceil(SAMPLED_SEGMENTS).max(1);

        let mut sampled_bytes = 0.0;
        let mut data_bytes = 0.0;
        for segment in segments().step_by(step) {
            let mut read = 0;
            let mut kept = 0;
            for (bytes, layout) in segment.entries().take(SAMPLED_ENTRIES) {
                read += layout.len();
                kept += if self.is_data(namespace, Traits::of_entry(bytes, &layout)) { layout.len() } else { 0 };
            }

            sampled_bytes += f64::from(segment.live);
            data_bytes += f64::from(segment.live) * kept as f64 / read.max(1) as f64;
        }

        let share = data_bytes / f64::max(sampled_bytes, 1.0);
        (share * space.live_bytes as f64) as u64 + space.protection.heap_bytes
    }
}
