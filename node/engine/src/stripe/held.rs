//! Keeps expiry and eviction away from the slots that open requests hold ([`crate::Journal::is_held`]).
//!
//! A request that takes several locks in turn, such as a script, must find its entries as it left them. The checks run
//! under the stripe lock, so they see the hold of every request that has already read an entry.
//!
//! Neither protection is unlimited, because a slot can be held all the time. An entry expires once it is also due by
//! the holders' clocks, and held entries are evicted if no stripe has enough others.

use super::*;

/// Number of consecutive held entries after which eviction turns to another stripe.
const SPARED_MAX: u64 = 1024;

/// Number of skips that each other candidate makes up for. This bounds the average cost of an eviction.
const SPARED_PER_CANDIDATE: u64 = 4;

impl Stripe {
    /// Returns whether an open request uses `slot`.
    #[inline]
    pub fn is_held(&self, slot: u16) -> bool {
        self.watch.journal.get().is_some_and(|journal| journal.is_held(slot))
    }

    /// Returns the number of the atomic request that this thread is running, if any.
    pub fn current_request(&self) -> Option<u32> {
        self.watch.journal.get()?.current_request()
    }

    /// Returns the time up to which background work may expire the entries and hash fields of `slot`.
    pub fn expiry_time(&self, slot: u16, now_ms: u64) -> u64 {
        let lag_ms = self.watch.journal.get().map_or(0, |journal| journal.clock_lag_ms(slot));
        now_ms.saturating_sub(lag_ms)
    }

    /// Returns whether the entries of `slot` must not be evicted now, because it is held.
    #[inline]
    pub(super) fn is_spared(&mut self, namespace: NamespaceId, slot: u16) -> bool {
        self.is_held(slot) && !self.space(namespace).evicts_held
    }

    /// Like [`Stripe::is_spared`], and counts the candidate for [`Stripe::has_only_held`].
    #[inline]
    pub(super) fn spares(&mut self, namespace: NamespaceId, slot: u16) -> bool {
        let is_spared = self.is_spared(namespace, slot);
        let space = self.space(namespace);
        if !is_spared {
            space.spared = space.spared.saturating_sub(SPARED_PER_CANDIDATE);
            return false;
        }

        space.spared = (space.spared + 1).min(spared_max(space.stats.items));
        space.passed += 1;
        true
    }

    /// Returns whether nearly all recent candidates for eviction were held.
    pub(super) fn has_only_held(&mut self, namespace: NamespaceId) -> bool {
        let space = self.space(namespace);
        space.spared >= spared_max(space.stats.items)
    }

    /// Like [`Stripe::reclaim`], but also evicts held entries. This is the last resort before a write is refused, and
    /// comes after an overdraft: a part of a large value would otherwise evict the key that it is added to.
    pub fn reclaim_held(
        &mut self,
        namespace: NamespaceId,
        now_ms: u64,
        max: usize,
        urgency: ReclaimUrgency,
    ) -> Reclaimed {
        if urgency == ReclaimUrgency::DeadSpace || crate::overdraft::can_lift() || !self.has_only_held(namespace) {
            return Reclaimed::STUCK;
        }

        let space = self.space(namespace);
        let evictions = space.stats.evictions;
        space.evicts_held = true;

        let reclaimed = self.reclaim(namespace, now_ms, max, urgency);

        let space = self.space(namespace);
        space.evicts_held = false;
        space.stats.held_evictions += space.stats.evictions - evictions;
        reclaimed
    }
}

/// Returns the number of skips after which a stripe with `items` entries counts as held.
fn spared_max(items: u64) -> u64 {
    SPARED_MAX.min(2 * items + 1)
}
