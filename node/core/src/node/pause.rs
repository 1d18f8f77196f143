//! `CLIENT PAUSE`, which delays writes or all client requests until a deadline.

use super::Node;
use dcache_keyspace::events::WatchReason;
use std::time::Duration;

/// An active `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub until: Duration,
    pub is_for_all: bool,
}

impl Node {
    /// Returns `true` if a request must wait for a pause. Clears the pause if it has expired.
    pub(crate) fn is_paused(&self, is_write: impl FnOnce() -> bool) -> bool {
        let pause = *self.pause.lock();
        let Some(pause) = pause else { return false };
        if self.now() >= pause.until {
            self.unpause();
            return false;
        }
        pause.is_for_all || is_write()
    }

    pub(crate) fn pause_all(&self, until: Duration) {
        *self.pause.lock() = Some(Pause { until, is_for_all: true });
        self.keyspace.events.set(WatchReason::PAUSED, true);
    }

    pub(crate) fn unpause(&self) {
        *self.pause.lock() = None;
        self.keyspace.events.set(WatchReason::PAUSED, false);
    }
}
