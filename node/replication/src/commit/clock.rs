//! The time at which a script started, which all of its calls see, on any node.
//!
//! With a clock per node, a hash field that is alive on one node could expire as the script carries it to another.

use bytes::{Buf, BufMut};

/// The largest difference between two nodes' clocks, including the message's delay, that a participant adopts.
const SKEW_MAX_MS: u64 = 20;

/// A script's time, as its coordinator sends it to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrozenClock {
    /// The coordinator's entry time at the start of the script.
    pub at_ms: u64,
    /// The time for which the script has run.
    pub age_ms: u64,
}

impl FrozenClock {
    /// Returns the script's time on a node whose entry time is `now_ms`. The bounds keep a coordinator with a wrong
    /// clock from expiring that node's keys early, or from shortening their TTLs.
    pub fn local_ms(self, now_ms: u64) -> u64 {
        let earliest_ms = now_ms.saturating_sub(self.age_ms).saturating_sub(SKEW_MAX_MS);
        self.at_ms.clamp(earliest_ms, now_ms)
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
        assert_eq!(local_ms(1), 9_680);
        assert_eq!(local_ms(99_000), 10_000);
    }
}
