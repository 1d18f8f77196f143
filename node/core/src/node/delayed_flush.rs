//! The deadline of a delayed memcached `flush_all`.
//!
//! The node that received the command stores the deadline. When it is due, that node asks all nodes to drop the keys
//! visible to memcached clients. As in memcached, this includes keys written after the command. A later `flush_all` on
//! the same node replaces the pending one.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The deadline of a pending flush, in milliseconds on the monotonic clock, or 0 if none is pending.
#[derive(Debug, Default)]
pub(crate) struct DelayedFlush(AtomicU64);

impl DelayedFlush {
    pub fn set(&self, due: Duration) {
        self.0.store(dcache_state::clients::millis(due).max(1), Relaxed);
    }

    pub fn cancel(&self) {
        self.0.store(0, Relaxed);
    }

    pub fn is_due(&self, now: Duration) -> bool {
        let due_ms = self.0.load(Relaxed);
        due_ms != 0 && due_ms <= dcache_state::clients::millis(now)
    }
}
