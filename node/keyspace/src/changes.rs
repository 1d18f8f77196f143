//! Per-key modification counters for `WATCH`.
//!
//! Rewriting a key with the same value also counts as a modification. Counters are indexed by key hash, so several keys
//! may share one. A collision can abort a transaction whose keys did not change, which is safe because clients must
//! retry aborted transactions anyway. Counting starts at the first `WATCH` and stops some time after the last one.

use crate::Keyspace;
use crate::events::WatchReason;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Number of counters. Each takes 4 bytes.
const COUNTERS: usize = 1 << 17;

/// Counting stops after this long without a `WATCH`. A transaction that stays open longer is validated by the contents
/// of its keys.
const COUNTS_FOR: Duration = Duration::from_secs(600);

/// A table of modification counters, indexed by key hash and allocated on the first `WATCH`.
#[derive(Debug, Default)]
pub struct Changes {
    counters: OnceLock<Box<[AtomicU32]>>,
    /// Time of the last `WATCH`, in seconds on the monotonic clock.
    watched_at: AtomicU64,
}

impl Changes {
    /// Starts or prolongs counting because a client is watching a key.
    pub fn watch(&self, keyspace: &Keyspace) {
        self.counters.get_or_init(|| (0..COUNTERS).map(|_| AtomicU32::new(0)).collect());
        self.watched_at.store((keyspace.monotonic)().as_secs(), Relaxed);
        keyspace.events.set(WatchReason::WATCHED, true);
    }

    /// Stops counting if no client has issued `WATCH` recently. Called periodically.
    pub fn on_idle(&self, keyspace: &Keyspace) {
        let since = Duration::from_secs(self.watched_at.load(Relaxed));
        if keyspace.events.has(WatchReason::WATCHED) && (keyspace.monotonic)().saturating_sub(since) > COUNTS_FOR {
            keyspace.events.set(WatchReason::WATCHED, false);
        }
    }

    /// Records a modification of `key`.
    pub fn count(&self, keyspace: &Keyspace, database: u16, key: &[u8]) {
        if let Some(counter) = self.counter(keyspace, database, key) {
            counter.fetch_add(1, Relaxed);
        }
    }

    /// Returns the modification counter of `key`, or 0 if no key has ever been watched.
    pub fn of(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> u32 {
        self.counter(keyspace, database, key).map_or(0, |counter| counter.load(Relaxed))
    }

    fn counter(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> Option<&AtomicU32> {
        let place = || keyspace.engine.hash(database, key) as usize % COUNTERS;
        self.counters.get().map(|counters| &counters[place()])
    }
}
