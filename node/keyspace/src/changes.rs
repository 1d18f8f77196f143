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
use std::cell::RefCell;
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

thread_local! {
    /// The hashes of the keys whose counters this thread has incremented during [`Changes::record`].
    static RECORDED: RefCell<Option<Vec<u64>>> = const { RefCell::new(None) };
}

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
        if self.buckets.get().is_none() {
            return;
        }

        let hash = keyspace.engine.hash(database, key);
        if self.add(hash, 1) {
            RECORDED.with_borrow_mut(|recorded| recorded.as_mut().map(|hashes| hashes.push(hash)));
        }
    }

    /// Runs modifications that may be undone, and appends to `counted` what [`Changes::undo`] needs for that.
    pub fn record<T>(counted: &mut Vec<u64>, run: impl FnOnce() -> T) -> T {
        RECORDED.set(Some(std::mem::take(counted)));
        let result = run();
        *counted = RECORDED.take().unwrap_or_default();
        result
    }

    /// Takes back modifications that were undone, so that they abort no transaction.
    pub fn undo(&self, counted: impl Iterator<Item = u64>) {
        for hash in counted {
            self.add(hash, -1);
        }
    }

    /// Returns `false` if the key has no counter.
    fn add(&self, hash: u64, amount: i32) -> bool {
        self.locate(hash).is_some_and(|(bucket, tag)| bucket.lock().add(tag, amount))
    }

    /// Returns the modification counter of `key`, and counts its modifications from now on.
    pub fn of(&self, keyspace: &Keyspace, database: u16, key: &[u8]) -> u32 {
        self.locate(keyspace.engine.hash(database, key)).map_or(0, |(bucket, tag)| bucket.lock().track(tag))
    }

    /// Returns the key's bucket, and the other hash bits that identify it there.
    fn locate(&self, hash: u64) -> Option<(&Mutex<Bucket>, u32)> {
        let buckets = self.buckets.get()?;
        Some((&buckets[hash as usize % BUCKETS], (hash >> 32) as u32))
    }
}

/// Pairs of a tag and its counter, most recently watched first.
#[derive(Debug, Default)]
struct Bucket([(u32, u32); WAYS]);

impl Bucket {
    fn add(&mut self, tag: u32, amount: i32) -> bool {
        let Some((_, count)) = self.0.iter_mut().find(|(other, _)| *other == tag) else { return false };

        *count = count.wrapping_add_signed(amount);
        true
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
            bucket.add(tag, 1);
        }
        bucket.add(100, 1);
        assert_eq!([1, 100, 3, 1, 2].map(|tag| bucket.track(tag)), [1, 0, 1, 1, 0]);
    }
}
