//! Per-key modification counters for `WATCH`.
//!
//! A transaction is validated by the contents of its watched keys and by these counters, which detect a key that was
//! rewritten with the same value. Keys never share a counter: some clients do not retry an aborted transaction, and arq
//! takes one to mean that the job already exists.
//!
//! A key's owner is not notified when a remote client stops watching, so the table is a fixed-size, set-associative cache
//! of recently watched keys. Counting starts at the first `WATCH` and stops some time after the last one.

use crate::Keyspace;
use crate::events::WatchReason;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Number of buckets. Each takes 128 bytes.
const BUCKETS: usize = 1 << 13;

/// Counters per bucket. A counter is dropped once this many other keys of its bucket have been watched, which takes
/// 120,000 keys on average and happens once in 10^11 times within 10,000. It then restarts at 0.
const WAYS: usize = 15;

/// Counting stops after this long without a `WATCH`. A transaction that stays open longer is validated by the contents
/// of its keys.
const COUNTS_FOR: Duration = Duration::from_secs(600);

/// A table of modification counters, allocated on the first `WATCH`.
#[derive(Debug, Default)]
pub struct Changes {
    buckets: OnceLock<Box<[Mutex<Bucket>]>>,
    /// Time of the last `WATCH`, in seconds on the monotonic clock.
    watched_at: AtomicU64,
}

impl Changes {
    /// Starts or prolongs counting because a client is watching a key.
    pub fn watch(&self, keyspace: &Keyspace) {
        self.buckets.get_or_init(|| (0..BUCKETS).map(|_| Mutex::default()).collect());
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

    /// Records a modification of `key`, if it has been watched recently.
    pub fn count(&self, keyspace: &Keyspace, database: u16, key: &[u8]) {
        if let Some((bucket, tag)) = self.locate(keyspace, database, key) {
            bucket.lock().increment(tag);
        }
    }

    /// Returns the modification counter of `key`, and counts its modifications from now on.
    pub fn of(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> u32 {
        self.locate(keyspace, database, key).map_or(0, |(bucket, tag)| bucket.lock().track(tag))
    }

    /// Returns the key's bucket, and the other hash bits that identify it there.
    fn locate(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> Option<(&Mutex<Bucket>, u32)> {
        let buckets = self.buckets.get()?;
        let hash = keyspace.engine.hash(database, key);
        Some((&buckets[hash as usize % BUCKETS], (hash >> 32) as u32))
    }
}

/// Pairs of a tag and its counter, most recently watched first.
#[derive(Debug, Default)]
struct Bucket([(u32, u32); WAYS]);

impl Bucket {
    fn increment(&mut self, tag: u32) {
        if let Some((_, count)) = self.0.iter_mut().find(|(other, _)| *other == tag) {
            *count = count.wrapping_add(1);
        }
    }

    fn track(&mut self, tag: u32) -> u32 {
        let found = self.0.iter().position(|(other, _)| *other == tag);
        let count = found.map_or(0, |way| self.0[way].1);
        self.0.copy_within(..found.unwrap_or(WAYS - 1), 1);
        self.0[0] = (tag, count);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_bucket_drops_the_least_recently_watched_key() {
        let mut bucket = Bucket::default();
        for tag in 1..=WAYS as u32 {
            bucket.track(tag);
            bucket.increment(tag);
        }
        bucket.increment(100);
        assert_eq!([1, 100, 3, 1, 2].map(|tag| bucket.track(tag)), [1, 0, 1, 1, 0]);
    }
}
