//! The barrier at which a save ends: a moment at which no atomic request is changing the partition.
//!
//! The save queues for shared locks on all slots of the partition. It is granted once the requests ahead of it have
//! ended, and later ones queue behind it, so constant load cannot starve it. Single-key commands pass it while it waits.
//!
//! ```text
//!  queued 50 ms │ pause 50 ms │ queued 100 ms │ pause 100 ms │ … │ queued 800 ms ─► the save is abandoned
//! ```
//!
//! The pauses keep one long script from holding up all other transactions in its partition.

use dcache_state::locks::{Claim, Grant, Holder, Lock, Locks, OnConflict};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Time for which the first attempt stays in the queues. It doubles with each attempt.
const FIRST_WAIT: Duration = Duration::from_millis(50);

const ATTEMPTS_MAX: u32 = 5;

/// The state of one save's attempts to reach its barrier.
#[derive(Debug, Default)]
pub(super) struct Barrier {
    /// The claim of the current attempt, or `None` between attempts.
    claim: Option<Claim>,
    /// The end of the current attempt or pause.
    until: Duration,
    attempts: u32,
}

/// The result of [`Barrier::poll`].
#[derive(Debug)]
pub(super) enum BarrierState {
    /// Nothing writes to the partition until the claim is dropped.
    Reached(Claim),
    /// Other requests are waiting too, so the caller must poll again soon.
    Queued,
    Paused,
    TimedOut,
}

impl Barrier {
    /// Starts, checks or ends an attempt. The caller must hold no lock, because this waits for running commands.
    pub fn poll(&mut self, locks: &Arc<Locks>, slots: RangeInclusive<u16>, now: Duration) -> BarrierState {
        let claim = match self.claim.take() {
            Some(claim) => claim,
            None if now < self.until => return BarrierState::Paused,
            None => self.begin_attempt(locks, slots, now),
        };

        match claim.grant() {
            Grant::Granted => {
                locks.await_all_announced();
                BarrierState::Reached(claim)
            }
            Grant::Waiting if now < self.until => {
                self.claim = Some(claim);
                BarrierState::Queued
            }
            _ if self.attempts == ATTEMPTS_MAX => BarrierState::TimedOut,
            _ => {
                self.until = now + self.wait();
                BarrierState::Paused
            }
        }
    }

    fn begin_attempt(&mut self, locks: &Arc<Locks>, slots: RangeInclusive<u16>, now: Duration) -> Claim {
        debug_assert!(self.attempts < ATTEMPTS_MAX, "a save ends after its last attempt");

        self.attempts += 1;
        self.until = now + self.wait();

        let wanted: Vec<Lock> = slots.map(|slot| Lock { is_shared: true, ..Lock::on_slot(slot) }).collect();
        let mut claim = locks.claim(0, Holder::Save);
        claim.acquire(&wanted, OnConflict::Queue);
        claim
    }

    fn wait(&self) -> Duration {
        FIRST_WAIT * (1 << (self.attempts - 1))
    }
}
