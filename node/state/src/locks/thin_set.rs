//! Thin claims on several slots, for a request that runs at once on the thread that takes them.
//!
//! Each slot's claim is independent, and is inflated separately if another request has to wait for it. The thread keeps them
//! in its [`Announcement`], where its commands can look them up.

use super::counts::Thin;
use super::{Announcement, Holder, Holding, KeyGuard, Lock, Locks};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// Maximum number of slots. Larger requests are rare enough to lock the table.
const SLOTS_MAX: usize = 16;

/// The number with which a thread acts for its set. No other claim has it.
pub(super) const SET_ID: u32 = u32::MAX;

/// The claims of one thread's set. Only that thread uses them.
#[derive(Debug, Default)]
pub(super) struct HeldSlots {
    claims: [AtomicU64; SLOTS_MAX],
    count: AtomicUsize,
}

/// A guard that releases a thread's set.
pub(super) struct ThinSet<'a> {
    locks: &'a Locks,
    held: &'a HeldSlots,
}

impl Locks {
    /// Takes the whole slots of `wanted` without locking the table, and waits for announced commands. Returns `None` if one
    /// of them is in use, if there are too many, or if one is only read, because readers would then exclude each other.
    pub fn enter_thin_set(&self, thread: usize, wanted: &[Lock]) -> Option<KeyGuard<'_>> {
        let Announcement { claim, thin_set: held, .. } = self.announcement(thread);
        if claim.load(Relaxed) != 0 || self.counts.bars_thin() {
            return None;
        }
        debug_assert_eq!(held.iter().count(), 0, "a thread has at most one set");

        let set = ThinSet { locks: self, held };
        let has_all = wanted.iter().all(|lock| lock.is_shared || set.take(lock.slot))
            && wanted.iter().all(|lock| !lock.is_shared || held.contains(lock.slot));
        if !has_all || self.counts.bars_thin() {
            return None;
        }

        self.await_announced(thread);
        claim.store(SET_ID, Relaxed);
        Some(KeyGuard { cell: claim, before: 0, _holding: Holding::Set(set) })
    }
}

impl HeldSlots {
    pub fn contains(&self, slot: u16) -> bool {
        self.iter().any(|thin| thin.slot == slot)
    }

    fn iter(&self) -> impl Iterator<Item = Thin> {
        let claims = &self.claims[..self.count.load(Relaxed)];
        claims.iter().map(|claim| Thin::from_bits(claim.load(Relaxed)))
    }
}

impl ThinSet<'_> {
    /// Adds a slot to the set. Returns `false` if it is in use, or if the set is full.
    fn take(&self, slot: u16) -> bool {
        if self.held.contains(slot) {
            return true;
        }

        let count = self.held.count.load(Relaxed);
        let Some(place) = self.held.claims.get(count) else { return false };
        let Some(thin) = self.locks.counts.take_thin(slot, Holder::Brief) else { return false };

        place.store(thin.to_bits(), Relaxed);
        self.held.count.store(count + 1, Relaxed);
        true
    }
}

impl Drop for ThinSet<'_> {
    fn drop(&mut self) {
        for thin in self.held.iter() {
            if !self.locks.counts.release_thin(thin) {
                self.locks.table.change(|table| {
                    let id = table.register_thin(thin, Holder::Brief);
                    table.release(id);
                });
            }
        }

        self.held.count.store(0, Relaxed);
    }
}
