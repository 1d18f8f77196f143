//! Keeps expiry and eviction away from the slots that open requests hold ([`crate::Journal::is_held`]).
//!
//! A request that takes several locks in turn, such as a script, must find its entries as it left them. The checks run
//! under the stripe lock, so they see the hold of every request that has already read an entry.
//!
//! Neither protection is unlimited, because a slot can be held all the time. An entry expires once it is also due by
//! the holders' clocks, and held entries are evicted if there are too few others.

use super::*;

/// Maximum number of consecutive held entries that eviction skips.
const SPARED_MAX: u64 = 1024;

/// Number of skips that each other candidate makes up for. This bounds the average cost of an eviction.
const SPARED_PER_CANDIDATE: u64 = 4;

impl Stripe {
    /// Returns whether an open request uses `slot`.
    #[inline]
    pub fn is_held(&self, slot: u16) -> bool {
        self.watch.journal.get().is_some_and(|journal| journal.is_held(slot))
    }

    /// Returns the time up to which background work may expire the entries and hash fields of `slot`.
    pub fn expiry_time(&self, slot: u16, now_ms: u64) -> u64 {
        let lag_ms = self.watch.journal.get().map_or(0, |journal| journal.clock_lag_ms(slot));
        now_ms.saturating_sub(lag_ms)
    }

    /// Returns whether eviction skips a candidate because its slot is held.
    #[inline]
    pub(super) fn spares(&mut self, namespace: NamespaceId, slot: u16) -> bool {
        let is_held = self.is_held(slot);
        let space = self.space(namespace);
        if !is_held {
            space.spared = space.spared.saturating_sub(SPARED_PER_CANDIDATE);
            return false;
        }
        if space.spared >= SPARED_MAX {
            return false;
        }

        space.spared += 1;
        space.passed += 1;
        true
    }
}
