//! Limits how often log entries are sent while no client waits for them.
//!
//! Each flush costs system calls on both nodes and one message per partition, which is more than the writes themselves
//! cost. The price of pacing is that a crash loses a few more milliseconds of writes in eventual namespaces.

use super::Replication;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Minimum time between two flushes.
const FLUSH_INTERVAL: Duration = Duration::from_millis(2);

/// Time for which pacing is off after a `WAIT`. Its client is likely to wait for its next write too.
const SUSPENSION: Duration = Duration::from_secs(1);

/// Size of an entry that is worth a flush by itself.
pub(super) const LARGE_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    is_awaited: AtomicBool,
    /// Times in microseconds on the monotonic clock.
    next_flush: AtomicU64,
    suspended_until: AtomicU64,
}

impl Pacing {
    /// Makes the next flush due at once.
    pub fn hurry(&self) {
        self.is_awaited.store(true, Relaxed);
    }

    pub fn suspend(&self, now: Duration) {
        self.suspended_until.store((now + SUSPENSION).as_micros() as u64, Relaxed);
        self.hurry();
    }

    pub fn on_flush(&self, now: Duration) {
        self.is_awaited.store(now < Duration::from_micros(self.suspended_until.load(Relaxed)), Relaxed);
        self.next_flush.store((now + FLUSH_INTERVAL).as_micros() as u64, Relaxed);
    }
}

impl Replication {
    /// Returns whether a client may be waiting for entries that have not been flushed.
    #[inline]
    pub fn is_awaited(&self) -> bool {
        self.pacing.is_awaited.load(Relaxed)
    }

    /// Returns the time until [`Replication::flush`] is due.
    pub fn until_flush(&self) -> Duration {
        let due = if self.is_awaited() { 0 } else { self.pacing.next_flush.load(Relaxed) };
        Duration::from_micros(due).saturating_sub((self.clock.monotonic)())
    }
}
