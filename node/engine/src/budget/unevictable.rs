//! Measures the memory that eviction cannot free, so that a node can refuse data before it has to store it.

use super::soft;
use crate::stripe::ReclaimUrgency;
use crate::{Engine, NamespaceId};

impl Engine {
    /// Returns the bytes that would stay in use after a write to `writer` had evicted all that it may. Dead space counts
    /// until it is compacted.
    pub fn unevictable_bytes(&self, writer: NamespaceId) -> u64 {
        let budget = &self.budget;
        let used = self.used_bytes();

        let mut evictable = budget.bytes(writer).saturating_sub(budget.unevictable(writer));
        for id in budget.ids() {
            if id != writer && budget.is_evictable(id) {
                evictable += budget.surplus(id);
            }
        }

        // During an overdraft, a small remainder is unused space. A large one is evictable, and only its relocation has
        // exceeded the limit.
        let is_overdrawn = used > self.limit_bytes() && evictable < used / 4;
        if is_overdrawn { used } else { used.saturating_sub(evictable) }
    }

    /// Returns `false` if writes of `bytes` in total to `namespace` certainly fit after evictions. Takes no lock.
    pub fn may_lack_room(&self, namespace: NamespaceId, bytes: u64) -> bool {
        let budget = &self.budget;
        let wanted = 2 * (bytes + budget.segment_bytes_max);
        let all_unevictable: u64 = budget.ids().map(|id| budget.unevictable(id)).sum();

        wanted > self.bytes_below_max(namespace) || all_unevictable + wanted > self.limit_bytes() / 2
    }

    /// Returns the bytes by which a namespace's unevictable memory exceeds the part of its maximum that writes may use.
    pub fn overdrawn_bytes(&self, namespace: NamespaceId) -> u64 {
        self.budget.unevictable(namespace).saturating_sub(soft(self.budget.of(namespace).max()))
    }

    /// Returns the bytes that writes could add to a namespace's unevictable memory before they reach its maximum.
    pub fn bytes_below_max(&self, namespace: NamespaceId) -> u64 {
        soft(self.budget.of(namespace).max()).saturating_sub(self.budget.unevictable(namespace))
    }

    /// Returns the part of [`Engine::dead_bytes`] that counts as unevictable.
    pub fn unevictable_dead_bytes(&self, namespace: NamespaceId) -> u64 {
        let evictable = self.budget.bytes(namespace).saturating_sub(self.budget.unevictable(namespace));
        self.dead_bytes(namespace).saturating_sub(evictable)
    }

    /// Returns the memory charged to a namespace, in bytes. Takes no lock.
    pub fn namespace_bytes(&self, namespace: NamespaceId) -> u64 {
        self.budget.bytes(namespace)
    }

    /// Returns the bytes that compaction would free in a namespace. Scans all segments.
    pub fn dead_bytes(&self, namespace: NamespaceId) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().dead_bytes(namespace)).sum()
    }

    /// Compacts a little dead space in any namespace. Returns `false` if a scan of all segments found none.
    pub fn compact_step(&self, now_ms: u64) -> bool {
        self.budget.ids().any(|id| !self.reclaim_anywhere(id, now_ms, ReclaimUrgency::DeadSpace).is_stuck)
    }

    /// Counts a write that was rejected because another node lacks the memory for it.
    pub fn count_refused(&self, namespace: NamespaceId) {
        self.budget.of(namespace).refused.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
}
