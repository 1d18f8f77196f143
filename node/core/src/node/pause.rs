//! `CLIENT PAUSE`, which delays writes or all client requests until a deadline.

use dcache_keyspace::events::{Events, WatchReason};
use dcache_state::time::Clock;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// An active `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub until: Duration,
    pub is_for_all: bool,
}

/// A node's pause, if it has one.
#[derive(Debug)]
pub(crate) struct PauseState {
    pub current: Mutex<Option<Pause>>,
    events: Arc<Events>,
    clock: Clock,
}

impl PauseState {
    pub(super) fn new(events: Arc<Events>, clock: Clock) -> PauseState {
        PauseState { current: Mutex::default(), events, clock }
    }

    /// Returns `true` if a request must wait for a pause. Clears the pause if it has expired.
    pub(crate) fn is_paused(&self, is_write: impl FnOnce() -> bool) -> bool {
        let pause = *self.current.lock();
        let Some(pause) = pause else { return false };
        if (self.clock.monotonic)() >= pause.until {
            self.unpause();
            return false;
        }
        pause.is_for_all || is_write()
    }

    pub(crate) fn pause_all(&self, until: Duration) {
        *self.current.lock() = Some(Pause { until, is_for_all: true });
        self.events.set(WatchReason::PAUSED, true);
    }

    pub(crate) fn unpause(&self) {
        *self.current.lock() = None;
        self.events.set(WatchReason::PAUSED, false);
    }
}
