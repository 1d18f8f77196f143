//! How often keys have changed, for clients that watch them: a key that is written with the value it had has changed, too.
//!
//! Counters stand for keys by their hash, so one may count for several keys. Then a transaction may not run though its key is as it was, and
//! its client tries again, as it does in any case. Nothing is counted until somebody watches a key, and for a while after that.

use crate::Keyspace;
use crate::events::WatchReason;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Of 4 bytes each.
const COUNTERS: usize = 1 << 17;

/// Counting ends when nobody has watched a key for this long. A transaction that is open longer is judged by what its keys hold.
const COUNTS_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct Changes {
    counters: OnceLock<Box<[AtomicU32]>>,
    /// Seconds of the monotonic clock.
    watched_at: AtomicU64,
}

impl Changes {
    /// A client watches a key from now on.
    pub fn watch(&self, keyspace: &Keyspace) {
        self.counters.get_or_init(|| (0..COUNTERS).map(|_| AtomicU32::new(0)).collect());
        self.watched_at.store((keyspace.monotonic)().as_secs(), Relaxed);
        keyspace.events.set(WatchReason::WATCHED, true);
    }

    /// Called now and then.
    pub fn on_idle(&self, keyspace: &Keyspace) {
        let since = Duration::from_secs(self.watched_at.load(Relaxed));
        if keyspace.events.has(WatchReason::WATCHED) && (keyspace.monotonic)().saturating_sub(since) > COUNTS_FOR {
            keyspace.events.set(WatchReason::WATCHED, false);
        }
    }

    pub fn count(&self, keyspace: &Keyspace, database: u16, key: &[u8]) {
        if let Some(counter) = self.counter(keyspace, database, key) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub fn of(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> u32 {
        self.counter(keyspace, database, key).map_or(0, |counter| counter.load(Relaxed))
    }

    fn counter(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> Option<&AtomicU32> {
        let place = || keyspace.engine.hash(database, key) as usize % COUNTERS;
        self.counters.get().map(|counters| &counters[place()])
    }
}
