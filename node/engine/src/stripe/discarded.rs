//! The keys whose late fills an atomic request has just discarded.
//!
//! Such a request continues as if its value were stored. If it then increments that value or adds to it, it would create
//! the key again with a wrong value. A request has a single time, so later requests need not look here.

use std::collections::BTreeSet;

/// Number of keys above which those of earlier times are forgotten. A long script may still need its own.
const KEYS_MAX: usize = 1024;

/// The keys that were discarded most recently.
#[derive(Debug, Default)]
pub struct Discarded {
    newest_ms: u64,
    /// The time and number of the request ([`crate::Journal::current_request`]), and the hash of each key.
    keys: BTreeSet<(u64, u32, u64)>,
}

impl Discarded {
    pub fn insert(&mut self, request: u32, hash: u64, now_ms: u64) {
        while self.keys.len() >= KEYS_MAX && self.keys.first().is_some_and(|(at_ms, ..)| *at_ms < now_ms) {
            self.keys.pop_first();
        }

        self.newest_ms = self.newest_ms.max(now_ms);
        self.keys.insert((now_ms, request, hash));
    }

    /// Returns `false` if no key was discarded at `now_ms`.
    #[inline]
    pub fn has_any(&self, now_ms: u64) -> bool {
        now_ms <= self.newest_ms
    }

    pub fn contains(&self, request: u32, hash: u64, now_ms: u64) -> bool {
        self.keys.contains(&(now_ms, request, hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_request_leaves_the_keys_of_a_running_one() {
        let mut discarded = Discarded::default();
        discarded.insert(1, 70, 100);
        discarded.insert(3, 80, 105);

        assert!(discarded.has_any(100) && discarded.contains(1, 70, 100));
        assert!(!discarded.contains(3, 70, 105) && !discarded.has_any(106));
    }
}
