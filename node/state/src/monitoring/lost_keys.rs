//! Counts keys that are dropped for a reason other than expiry, eviction, deletion or invalidation.
//!
//! Code that drops such keys only adds to a counter. The control plane polls the counters and turns each increase into
//! a log line and a cluster event.

use dcache_protocol::control::{LossCause, LostKeys};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A node's counters of lost keys. Any thread may add to them.
#[derive(Debug, Default)]
pub struct LostKeyCounters {
    counts: [AtomicU64; LossCause::ALL.len()],
    /// Time at which the control plane last saw an increase, in Unix milliseconds. 0 if it never did.
    last_loss_unix_ms: AtomicU64,
}

impl LostKeyCounters {
    /// Records the loss of `keys` keys.
    pub fn add(&self, cause: LossCause, keys: u64) {
        self.counts[cause as usize].fetch_add(keys, Relaxed);
    }

    /// Returns the totals since the process started.
    pub fn totals(&self) -> LostKeys {
        let of = |cause: LossCause| self.counts[cause as usize].load(Relaxed);
        LostKeys {
            no_memory: of(LossCause::NoMemory),
            unreadable: of(LossCause::Unreadable),
            unverified: of(LossCause::Unverified),
            abandoned: of(LossCause::Abandoned),
        }
    }

    /// Records the time at which an increase was seen.
    pub fn set_last_loss(&self, unix_ms: u64) {
        self.last_loss_unix_ms.store(unix_ms, Relaxed);
    }

    /// Returns the time at which an increase was last seen, in Unix milliseconds.
    pub fn last_loss(&self) -> Option<u64> {
        Some(self.last_loss_unix_ms.load(Relaxed)).filter(|unix_ms| *unix_ms > 0)
    }
}
