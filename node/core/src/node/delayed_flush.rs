//! memcached's `flush_all` with a delay. The node that was asked remembers it; when the time has come it has all nodes drop what memcached's
//! clients see, what was written since included, as memcached does. A later `flush_all` at the same node takes its place.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// When a flush is due, in milliseconds of the monotonic clock; 0: never.
#[derive(Debug, Default)]
pub(crate) struct DelayedFlush(AtomicU64);

impl DelayedFlush {
    pub fn set(&self, due: Duration) {
        self.0.store(crate::clients::millis(due).max(1), Relaxed);
    }

    pub fn cancel(&self) {
        self.0.store(0, Relaxed);
    }

    pub fn is_due(&self, now: Duration) -> bool {
        let due_ms = self.0.load(Relaxed);
        due_ms != 0 && due_ms <= crate::clients::millis(now)
    }
}
