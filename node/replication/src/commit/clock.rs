//! The instant of an atomic request, which all of its calls see, on any node.
//!
//! With a clock per node, two keys with the same deadline could expire at different points of one request. The
//! coordinator therefore sends its time to the participants. One of them may already have removed an entry that was alive
//! at that time. [`Expiries`] detects this, and the request then takes a later instant.

use bytes::{Buf, BufMut};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The largest difference between two nodes' clocks, including the message's delay, that a participant adopts.
const SKEW_MAX_MS: u64 = 20;

/// Number of groups into which [`Expiries`] divides the slots.
const SLOT_GROUPS: usize = 1024;

/// For each group of slots, the latest deadline of an entry that has been removed because it expired.
#[derive(Debug)]
pub struct Expiries(Box<[AtomicU64]>);

impl Default for Expiries {
    fn default() -> Expiries {
        Expiries((0..SLOT_GROUPS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Expiries {
    /// Records that an entry with the deadline `at_ms` has expired. A hash whose last field has expired has no deadline.
    pub(crate) fn note(&self, slot: u16, at_ms: u64) {
        if at_ms != u64::MAX {
            self.0[usize::from(slot) % SLOT_GROUPS].fetch_max(at_ms, Relaxed);
        }
    }

    /// Returns the earliest instant at which `slots` are sure to have held no other entries than now.
    pub fn earliest_instant(&self, slots: impl Iterator<Item = u16>) -> u64 {
        slots.map(|slot| self.0[usize::from(slot) % SLOT_GROUPS].load(Relaxed)).max().unwrap_or(0)
    }
}

/// Returns the later of this node's time `now_ms` and another node's `other_ms`, unless the other's clock is wrong.
pub fn later_instant(now_ms: u64, other_ms: u64) -> u64 {
    if other_ms > now_ms.saturating_add(SKEW_MAX_MS) { now_ms } else { now_ms.max(other_ms) }
}

/// A request's time, as its coordinator sends it to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrozenClock {
    /// The coordinator's entry time at the start of the request.
    pub at_ms: u64,
    /// The time for which the request has run.
    pub age_ms: u64,
}

impl FrozenClock {
    /// Returns the request's time on a node whose entry time is `now_ms`. The bounds keep a coordinator with a wrong
    /// clock from expiring that node's keys early, or from shortening their TTLs.
    pub fn local_ms(self, now_ms: u64) -> u64 {
        let earliest_ms = now_ms.saturating_sub(self.age_ms).saturating_sub(SKEW_MAX_MS);
        self.at_ms.clamp(earliest_ms, later_instant(now_ms, self.at_ms))
    }

    /// Appends the wire format to `out`.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.put_u64_le(self.at_ms);
        out.put_u64_le(self.age_ms);
    }

    /// Parses the wire format. Returns `None` if it is malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<FrozenClock> {
        let at_ms = bytes.try_get_u64_le().ok()?;
        let age_ms = bytes.try_get_u64_le().ok()?;
        Some(FrozenClock { at_ms, age_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_coordinator_clock_has_a_bounded_effect() {
        let local_ms = |at_ms| FrozenClock { at_ms, age_ms: 300 }.local_ms(10_000);

        assert_eq!(local_ms(9_695), 9_695);
        assert_eq!(local_ms(10_005), 10_005);
        assert_eq!(local_ms(1), 9_680);
        assert_eq!(local_ms(99_000), 10_000);
    }
}
