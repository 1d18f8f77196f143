//! The keys whose late fills an atomic request has just discarded.
//!
//! Such a request continues as if its value were stored. If it then increments that value or adds to it, it would create
//! the key again with a wrong value. A request has a single time, so the keys are kept for one instant.

use std::collections::BTreeSet;

/// The keys that were discarded at one time.
#[derive(Debug, Default)]
pub struct Discarded {
    at_ms: u64,
    /// The number of the request ([`crate::Journal::current_request`]) and the hash of each key.
    keys: BTreeSet<(u32, u64)>,
}

impl Discarded {
    pub fn insert(&mut self, request: u32, hash: u64, now_ms: u64) {
        if std::mem::replace(&mut self.at_ms, now_ms) != now_ms {
            self.keys.clear();
        }
        self.keys.insert((request, hash));
    }

    /// Returns `false` if no key was discarded at `now_ms`.
    #[inline]
    pub fn has_any(&self, now_ms: u64) -> bool {
        self.at_ms == now_ms
    }

    pub fn contains(&self, request: u32, hash: u64, now_ms: u64) -> bool {
        self.has_any(now_ms) && self.keys.contains(&(request, hash))
    }
}
