//! Eviction by deadline, for Redis's `volatile-ttl`: the entries that expire first are evicted first.
//!
//! Each segment knows its earliest expiry, so the one with the earliest of all is walked next. Its entries are evicted up
//! to a cutoff, and the others are copied. As in Redis, the order is approximate.

use super::*;
use crate::Scope;
use std::cmp::Reverse;

/// Number of a segment's entries from which the cutoff is estimated.
const SAMPLED_ENTRIES: usize = 128;

impl Stripe {
    /// Returns whether the namespace evicts by deadline.
    pub(super) fn evicts_by_deadline(&self, namespace: NamespaceId) -> bool {
        self.policies[namespace.index()] == Policy::Fifo && self.rules[namespace.index()].scope == Scope::Expiring
    }

    /// Returns the sealed segment with the earliest expiry, the oldest on a tie, and the latest expiry that its walk
    /// evicts.
    pub(super) fn soonest_to_expire(&self, namespace: NamespaceId, now_ms: u64) -> Option<(u32, u64)> {
        let mut soonest = (NEVER, Reverse(0), NIL);
        let mut runner_up_ms = NEVER;
        for (number, segment) in (0..).zip(&self.segments) {
            if let Some(segment) = segment
                && segment.namespace == namespace
                && segment.state == SegmentState::Sealed
                && segment.queue != PROTECTED
            {
                runner_up_ms = runner_up_ms.min(segment.expires_at_ms.max(soonest.0));
                let age = self.now.wrapping_sub(segment.begun);
                soonest = soonest.min((segment.expires_at_ms, Reverse(age), number));
            }
        }

        let (soonest_ms, _, number) = soonest;
        if number == NIL {
            return None;
        }

        let entries = self.segment(number).entries().take(SAMPLED_ENTRIES);
        let mut deadlines: Vec<u64> = entries.map(|(bytes, layout)| layout.expires_at_ms(bytes)).collect();
        deadlines.sort_unstable();

        // Evicting only the entries that precede all other segments could free very little. A quarter of the segment
        // pays for the walk, but not at the price of entries that have more than twice as long to live.
        let quartile_ms = deadlines.get(deadlines.len() / 4).copied().unwrap_or(NEVER);
        let doubled_ms = soonest_ms.saturating_add(soonest_ms.saturating_sub(now_ms));
        Some((number, runner_up_ms.max(quartile_ms).min(doubled_ms)))
    }
}
