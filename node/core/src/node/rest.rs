//! When a node rests: nobody asked it for anything for a while, and no background work is left. Its workers then do their upkeep
//! seldom, since what an idle node costs is how often its threads wake up.
//!
//! Whoever has work for it ends the rest first: what upkeep looks at often, as whether this machine was paused, is looked at before
//! any of that work is done.

use super::Node;
use crate::clients::{Wake, millis};
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

/// How long there has been nothing to do before a node rests.
const REST_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct Idleness {
    /// There was something to do since the first worker looked last.
    is_busy: AtomicBool,
    is_resting: AtomicBool,
    /// Held while a rest begins or ends, so that nobody works before the clocks were looked at.
    lock: Mutex<()>,
    /// When that worker last saw that there was; milliseconds of the monotonic clock.
    busy_ms: AtomicU64,
    /// Wakes all workers.
    wake: OnceLock<Wake>,
}

impl Idleness {
    /// A node that has just started has something to do.
    pub fn new() -> Idleness {
        Idleness {
            is_busy: AtomicBool::new(true),
            is_resting: AtomicBool::default(),
            lock: Mutex::default(),
            busy_ms: AtomicU64::default(),
            wake: OnceLock::new(),
        }
    }
}

impl std::fmt::Debug for Idleness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rest").field("is_resting", &self.is_resting).finish_non_exhaustive()
    }
}

impl Node {
    /// Has `wake` called whenever a rest ends, from whatever thread. The first one counts.
    pub fn wake_from_rest_by(&self, wake: Wake) {
        let _ = self.rest.wake.set(wake);
    }

    /// Whether [`Node::maintain`] may be called seldom.
    pub fn is_resting(&self) -> bool {
        self.rest.is_resting.load(SeqCst)
    }

    /// There is something to do.
    #[inline]
    pub(crate) fn mark_active(&self) {
        if !self.rest.is_busy.load(Relaxed) {
            self.end_rest();
        }
    }

    #[cold]
    fn end_rest(&self) {
        let _turn = self.rest.lock.lock();
        if self.rest.is_resting.swap(false, SeqCst) {
            self.check_clocks();
            self.rest.wake.get().into_iter().for_each(|wake| wake());
        }
        self.rest.is_busy.store(true, SeqCst);
    }

    /// The first worker's part of upkeep.
    pub(super) fn rest_when_idle(&self, now: Duration) {
        if self.rest.is_busy.swap(false, SeqCst) {
            self.rest.busy_ms.store(millis(now), Relaxed);
            return;
        }
        let idle_ms = millis(now).saturating_sub(self.rest.busy_ms.load(Relaxed));
        if idle_ms < REST_AFTER.as_millis() as u64 || self.is_resting() {
            return;
        }
        let _turn = self.rest.lock.lock();
        // Somebody may have come since.
        self.rest.is_resting.store(!self.rest.is_busy.load(SeqCst), SeqCst);
    }
}
