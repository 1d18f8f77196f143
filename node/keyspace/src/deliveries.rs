//! Tracks the keyspace events that are on their way to subscribers on other nodes.
//!
//! Each node sends its own events, so those of two writes on different nodes could overtake each other. The reply to a
//! write therefore waits until the subscribers' nodes have its events. Events are numbered in the order of sending.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{
    AtomicU64,
    Ordering::{AcqRel, Acquire, Release},
};

type Wake = Arc<dyn Fn() + Send + Sync>;

/// The progress of the events for other nodes.
#[derive(Default)]
pub struct Deliveries {
    sent: AtomicU64,
    settled: AtomicU64,
    /// LOCK: a leaf lock.
    waiters: Mutex<Vec<(u64, Wake)>>,
}

impl Deliveries {
    /// Counts an event that is being sent, and returns its number.
    pub fn begin(&self) -> u64 {
        self.sent.fetch_add(1, AcqRel) + 1
    }

    /// Returns the number of the newest event, unless all are settled.
    #[inline]
    pub fn pending(&self) -> Option<u64> {
        Some(self.sent.load(Acquire)).filter(|number| !self.is_settled(*number))
    }

    /// Returns whether the events up to `number` have arrived, or are no longer awaited.
    #[inline]
    pub fn is_settled(&self, number: u64) -> bool {
        self.settled.load(Acquire) >= number
    }

    /// Settles the events up to `number`, and wakes their waiters.
    pub fn settle(&self, number: u64) {
        let mut waiters = self.waiters.lock();
        self.settled.fetch_max(number, Release);

        for (_, wake) in waiters.extract_if(.., |(awaited, _)| *awaited <= number) {
            wake();
        }
    }

    /// Calls `wake` once the events up to `number` are settled.
    pub fn wait_for(&self, number: u64, wake: Wake) {
        let mut waiters = self.waiters.lock();
        if self.is_settled(number) { wake() } else { waiters.push((number, wake)) }
    }
}

impl std::fmt::Debug for Deliveries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deliveries").field("sent", &self.sent).field("settled", &self.settled).finish()
    }
}
