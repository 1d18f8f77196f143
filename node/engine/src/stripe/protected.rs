//! Protects entries without an expiry from eviction, in namespaces that evict only expiring entries.
//!
//! Such entries are kept in a queue of their own, which the policy does not see and which is only compacted. Eviction
//! therefore never copies them, however much of the memory they take. A protected entry can also be in a policy's
//! queue, if it lost its expiry in place or the setting is new. It moves when eviction reaches it.

use super::*;

/// The index of the queue for protected entries.
pub(super) const PROTECTED: u8 = QUEUES as u8;

/// The protection state of one namespace in a stripe.
#[derive(Debug, Default)]
pub(super) struct Protection {
    /// The heap bytes of protected large collections, as of the last time that nothing was left to evict.
    heap_bytes: u64,
    /// The protected bytes that the budget knows of.
    pub bytes: u64,
}

impl Stripe {
    /// Returns the queue for an entry that would otherwise go to `queue`.
    #[inline]
    pub(super) fn queue_for(&self, namespace: NamespaceId, queue: u8, has_expiry: bool) -> u8 {
        // Every policy accepts entries in its first queue.
        if self.protects(namespace, has_expiry) { PROTECTED } else { queue % PROTECTED }
    }

    #[inline]
    pub fn protects(&self, namespace: NamespaceId, has_expiry: bool) -> bool {
        self.protecting[namespace.index()] && !has_expiry
    }

    pub(super) fn is_protected(&self, word: Word) -> bool {
        self.protects(self.namespace_of(word), Layout::read(self.bytes_at(word)).has_expiry())
    }

    /// Returns whether such an entry must never be evicted, because of this protection or of [`Policy::None`].
    pub fn must_keep(&self, namespace: NamespaceId, has_expiry: bool) -> bool {
        self.policies[namespace.index()] == Policy::None || self.protects(namespace, has_expiry)
    }

    pub(super) fn must_keep_entry(&self, word: Word) -> bool {
        self.must_keep(self.namespace_of(word), Layout::read(self.bytes_at(word)).has_expiry())
    }

    /// Like [`Stripe::may_go`], for an eviction that the caller can do without.
    pub(super) fn may_evict(&self, slot: u16, hash: u64, word: Word) -> bool {
        !self.must_keep_entry(word) && self.may_go(slot, hash, word, Cause::Evicted)
    }

    /// Reports the namespace's protected memory to the budget, so that eviction is balanced by the rest.
    #[inline]
    pub(super) fn report_protected(&mut self, namespace: NamespaceId) {
        if self.protecting[namespace.index()] {
            self.count_protected(namespace);
        }
    }

    pub(super) fn count_protected(&mut self, namespace: NamespaceId) {
        let is_on = self.protecting[namespace.index()];
        let Space { protection, queues, stats, heap_bytes, run_bytes, .. } = self.space(namespace);
        let own = queues[usize::from(PROTECTED)].stats;
        let is_all = own.items == stats.items;
        protection.heap_bytes = if is_all { *heap_bytes } else { protection.heap_bytes.min(*heap_bytes) };
        let bytes = match is_all {
            _ if !is_on || own.items == 0 => 0,
            true => *run_bytes,
            // Whole pages keep most writes away from the shared counters.
            false => (own.bytes + protection.heap_bytes) / PAGE as u64 * PAGE as u64,
        };
        if std::mem::replace(&mut protection.bytes, bytes) != bytes {
            self.budget.set_protected(namespace, self.number, bytes);
        }
    }
}
