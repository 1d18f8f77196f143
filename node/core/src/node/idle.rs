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
const IDLE_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct Idleness {
    /// There was something to do since the first worker looked last.
    is_busy: AtomicBool,
    is_idle: AtomicBool,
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
            is_idle: AtomicBool::default(),
            lock: Mutex::default(),
            busy_ms: AtomicU64::default(),
            wake: OnceLock::new(),
        }
    }
}

impl std::fmt::Debug for Idleness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rest").field("is_resting", &self.is_idle).finish_non_exhaustive()
    }
}

impl Node {
    /// Has `wake` called whenever a rest ends, from whatever thread. The first one counts.
    pub fn on_activity(&self, wake: Wake) {
        let _ = self.idleness.wake.set(wake);
    }

    /// Whether [`Node::maintain`] may be called seldom.
    pub fn is_idle(&self) -> bool {
        self.idleness.is_idle.load(SeqCst)
    }

    /// There is something to do.
    #[inline]
    pub(crate) fn mark_active(&self) {
        if !self.idleness.is_busy.load(Relaxed) {
            self.leave_idle();
        }
    }

    #[cold]
    fn leave_idle(&self) {
        let _turn = self.idleness.lock.lock();
        if self.idleness.is_idle.swap(false, SeqCst) {
            self.check_clocks();
            self.idleness.wake.get().into_iter().for_each(|wake| wake());
        }
        self.idleness.is_busy.store(true, SeqCst);
    }

    /// The first worker's part of upkeep.
    pub(super) fn enter_idle_if_due(&self, now: Duration) {
        if self.idleness.is_busy.swap(false, SeqCst) {
            self.idleness.busy_ms.store(millis(now), Relaxed);
            return;
        }
        let idle_ms = millis(now).saturating_sub(self.idleness.busy_ms.load(Relaxed));
        if idle_ms < IDLE_AFTER.as_millis() as u64 || self.is_idle() {
            return;
        }
        let _turn = self.idleness.lock.lock();
        // Somebody may have come since.
        self.idleness.is_idle.store(!self.idleness.is_busy.load(SeqCst), SeqCst);
    }
}
