//! Detects when the node is idle.
//!
//! A node becomes idle when it has had no requests for a while and no background work is left. Its workers then run
//! maintenance less often, because the CPU cost of an idle node depends on how often its threads wake up.
//!
//! Any new work leaves the idle state first. This runs the checks that maintenance would otherwise have made, such as
//! whether the machine was paused, before the work starts.

use crate::clients::{Wake, millis};
use crate::lease::Lease;
use crate::time::Time;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

/// Period of inactivity after which a node becomes idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// The record of whether a node has work, which lets the timers of an idle node slow down.
pub struct Idleness {
    /// Set if there has been activity since worker 0 last checked.
    is_busy: AtomicBool,
    is_idle: AtomicBool,
    /// Held while entering or leaving the idle state, so that no work starts before the clocks have been checked.
    lock: Mutex<()>,
    /// Time at which worker 0 last saw activity, in milliseconds on the monotonic clock.
    busy_ms: AtomicU64,
    /// Wakes all workers.
    wake: OnceLock<Wake>,
}

impl Default for Idleness {
    /// Creates the state for a newly started node, which counts as active.
    fn default() -> Idleness {
        Idleness {
            is_busy: AtomicBool::new(true),
            is_idle: AtomicBool::default(),
            lock: Mutex::default(),
            busy_ms: AtomicU64::default(),
            wake: OnceLock::new(),
        }
    }
}

impl Idleness {
    /// Registers `wake` to be called, on any thread, whenever the node leaves the idle state. Only the first
    /// registration takes effect.
    pub fn on_activity(&self, wake: Wake) {
        let _ = self.wake.set(wake);
    }

    /// Returns `true` if the node is idle, so that `Node::maintain` can be called less often.
    pub fn is_idle(&self) -> bool {
        self.is_idle.load(SeqCst)
    }

    /// Records activity, leaving the idle state if necessary.
    #[inline]
    pub fn mark_active(&self, lease: &Lease, time: &Time) {
        if !self.is_busy.load(Relaxed) {
            self.leave_idle(lease, time);
        }
    }

    #[cold]
    fn leave_idle(&self, lease: &Lease, time: &Time) {
        let _turn = self.lock.lock();
        if self.is_idle.swap(false, SeqCst) {
            lease.check_clocks(time);
            if let Some(wake) = self.wake.get() {
                wake();
            }
        }

        self.is_busy.store(true, SeqCst);
    }

    /// Enters the idle state after [`IDLE_AFTER`] without activity. Called by worker 0 during maintenance.
    pub fn enter_idle_if_due(&self, now: Duration) {
        if self.is_busy.swap(false, SeqCst) {
            self.busy_ms.store(millis(now), Relaxed);
            return;
        }
        let idle_ms = millis(now).saturating_sub(self.busy_ms.load(Relaxed));
        if idle_ms < IDLE_AFTER.as_millis() as u64 || self.is_idle() {
            return;
        }
        let _turn = self.lock.lock();
        // Check again under the lock, because work may have arrived in the meantime.
        self.is_idle.store(!self.is_busy.load(SeqCst), SeqCst);
    }
}

impl std::fmt::Debug for Idleness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Idleness").field("is_idle", &self.is_idle).finish_non_exhaustive()
    }
}
