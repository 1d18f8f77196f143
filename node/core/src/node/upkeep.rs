//! A node's background work, in steps short enough to run between requests.
//!
//! The work consists of expiring entries, dropping the entries of lost slots, reclassifying entries after the
//! namespaces change, and evicting entries after a memory limit is lowered.
//!
//! A session may keep using the previous view until its batch ends. It can therefore write to a lost slot that has
//! already been dropped, or write with an old namespace id to a slot that has already been reclassified. For this
//! reason, reclassification starts [`GRACE`] after the view changes, and a scan of the other nodes' slots once per
//! second finds stray entries.
//!
//! Reclassification processes at least one whole slot per step. A slot holds 1/16384 of the keys, unless a hash tag
//! concentrates more keys in it. Dropping can pause and resume within a slot.

use super::Node;
use dcache_protocol::{SLOTS, Slot};
use dcache_state::view::View;
use parking_lot::Mutex;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Time allowed for a session's batch to finish with the previous view.
const GRACE: Duration = Duration::from_millis(200);

/// Time budget for a step. The step stops at the first opportunity after exceeding it.
const STEP_MAX: Duration = Duration::from_micros(80);

/// Approximate number of entries that expiry examines per visit to a stripe.
const EXPIRE_BATCH: usize = 64;

/// Maximum number of expiry passes over a worker's stripes in one step, regardless of elapsed time.
const EXPIRE_ROUNDS: usize = 128;

/// Number of entries examined between clock checks while evicting down to a lowered memory limit.
const TRIM_BATCH: usize = 24;

/// Maximum number of slots reclassified in one step.
const SLOTS_A_STEP: usize = 64;

/// Maximum number of slot chunks dropped in one step.
const DROPS_A_STEP: usize = 256;

/// A step stops after the slot in which it reaches this number of reclassified entries.
const SORTED_A_STEP: usize = 2000;

/// The pending background work.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// Slots that this node no longer holds, each with the position at which dropping its entries resumes.
    lost: Mutex<BTreeMap<u16, u8>>,
    sorting: Mutex<Option<Sorting>>,
    /// Set at shutdown, so that the entries of lost slots are kept and saved to disk.
    keeps_lost: AtomicBool,
}

/// The state of a pass over all slots that reclassifies their entries into namespaces.
#[derive(Clone, Copy, Debug)]
struct Sorting {
    next: u16,
    not_before: Duration,
}

impl Upkeep {
    /// Drops the stale entries that `next` would serve, and cancels any pending drop of the slots that this node gains.
    /// Called before `next` is published.
    pub fn about_to_publish(&self, node: &Node, before: &View, next: &View) {
        // A pass that is in progress must not end, because it has not seen the new namespaces.
        if needs_sorting(before, next) {
            *self.sorting.lock() = Some(Sorting { next: 0, not_before: Duration::MAX });
        }

        let mut lost = self.lost.lock();
        lost.retain(|slot, _| Slot::new(*slot).is_some_and(|slot| !next.holds(slot)));

        // Replication clears and fills replicated slots itself, and slots recovered from disk keep their data.
        let is_gained = |slot| next.is_mine(slot) && !before.holds(slot) && !next.is_replicated_slot(slot);
        for slot in next.slots_where(before, is_gained) {
            node.engine().clear_slot(slot.number());
        }
    }

    /// Schedules the work that the change from `before` to `next` requires. Called after `next` is published.
    pub fn published(&self, before: &View, next: &View, now: Duration) {
        let is_lost = |slot| before.holds(slot) && !next.holds(slot);
        self.lost.lock().extend(next.slots_where(before, is_lost).map(|slot| (slot.number(), 0)));

        if needs_sorting(before, next) {
            *self.sorting.lock() = Some(Sorting { next: 0, not_before: now + GRACE });
        }
    }

    /// Runs one step of background work. Returns `true` if it ran out of time.
    pub fn step(&self, node: &Node, worker: usize, workers: usize) -> bool {
        let begun = node.now();
        let deadline = OnceCell::new();
        let has_timed_out = Cell::new(false);
        // The budget starts with the first unfinished job, so that routine checks cannot use it up.
        let is_over = || {
            let now = node.now();
            has_timed_out.set(now >= *deadline.get_or_init(|| now + STEP_MAX));
            has_timed_out.get()
        };

        let mut is_done = !node.replicator().tick_replicas(worker, workers, &|| node.compact_step(), &is_over);
        if node.expires.load(Relaxed) {
            is_done &= self.expire(node, worker, workers.max(1), &is_over);
        }
        is_done &= self.free(node, worker, workers.max(1), &is_over);

        self.drop_lost(node, &is_over);
        self.sort(node, begun, &is_over);

        if worker == 0 {
            while node.engine().trim_step(TRIM_BATCH, node.unix_ms()) >= TRIM_BATCH {
                if is_over() {
                    is_done = false;
                    break;
                }
            }
        }

        if !is_done || !self.is_idle() {
            node.mark_active();
        }
        has_timed_out.get()
    }

    /// Expires entries round-robin across the worker's stripes, so that a stripe with many expired entries does not
    /// delay the others. Returns `true` when done.
    fn expire(&self, node: &Node, worker: usize, workers: usize, is_over: &dyn Fn() -> bool) -> bool {
        let now_ms = node.unix_ms();
        let stripes = (worker..node.engine().stripes()).step_by(workers);
        // A step may end after one stripe, so each starts at a different one.
        let first = node.now().subsec_micros() as usize % stripes.len().max(1);
        for _ in 0..EXPIRE_ROUNDS {
            let mut is_done = true;
            for stripe in stripes.clone().skip(first).chain(stripes.clone().take(first)) {
                let (removed, is_swept) = node.engine().expire_step(stripe, now_ms, EXPIRE_BATCH);
                is_done &= is_swept;
                if (removed > 0 || !is_swept) && is_over() {
                    return false;
                }
            }
            if is_done {
                return true;
            }
        }
        false
    }

    /// Frees the memory of deleted collections in the worker's stripes. Returns `true` when done.
    fn free(&self, node: &Node, worker: usize, workers: usize, is_over: &dyn Fn() -> bool) -> bool {
        for stripe in (worker..node.engine().stripes()).step_by(workers) {
            while !node.engine().free_step(stripe) {
                if is_over() {
                    return false;
                }
            }
        }
        true
    }

    /// Stops dropping the entries of slots that this node no longer holds.
    pub fn keep_lost(&self) {
        let _lost = self.lost.lock();
        self.keeps_lost.store(true, Relaxed);
    }

    fn drop_lost(&self, node: &Node, is_over: &dyn Fn() -> bool) {
        for _ in 0..DROPS_A_STEP {
            // LOCK: held while dropping entries. Otherwise a view that returns the slot to this node could be published
            // in between.
            let mut lost = self.lost.lock();
            if self.keeps_lost.load(Relaxed) {
                return;
            }
            let Some((slot, from)) = lost.first_key_value().map(|(slot, from)| (*slot, *from)) else { return };
            let is_lost = Slot::new(slot).is_some_and(|slot| !node.view().holds(slot));
            match is_lost.then(|| node.engine().clear_slot_step(slot, from)).flatten() {
                Some(next) => _ = lost.insert(slot, next),
                None => _ = lost.remove(&slot),
            }
            drop(lost);
            if is_over() {
                return;
            }
        }
    }

    fn sort(&self, node: &Node, now: Duration, is_over: &dyn Fn() -> bool) {
        let mut sorted = 0;
        for _ in 0..SLOTS_A_STEP {
            let Some(slot) = self.next_to_sort(now) else { return };
            let view = node.view();
            sorted +=
                node.engine().reclassify_slot(slot, node.unix_ms(), &|database, key| view.namespace_of(database, key));
            if slot == SLOTS - 1 {
                self.sorted_last(node);
            }
            if sorted >= SORTED_A_STEP || is_over() {
                return;
            }
        }
    }

    /// Claims the next slot to reclassify. The workers share one pass, and each slot is claimed once.
    fn next_to_sort(&self, now: Duration) -> Option<u16> {
        let mut sorting = self.sorting.lock();
        let walk = sorting.as_mut().filter(|walk| walk.next < SLOTS && walk.not_before <= now)?;
        walk.next += 1;
        Some(walk.next - 1)
    }

    /// Ends the pass and frees the ids of deleted namespaces, although another worker may still be processing an
    /// earlier slot. If a new pass has started, the ids stay reserved until that pass ends.
    fn sorted_last(&self, node: &Node) {
        let mut sorting = self.sorting.lock();
        if sorting.is_some_and(|walk| walk.next >= SLOTS) {
            *sorting = None;
            node.replication().reclassification.end();
            drop(sorting);
            node.settle_namespaces();
        }
    }

    /// Finds entries that sessions with an older view wrote to lost slots.
    pub fn find_strays(&self, node: &Node) {
        let view = node.view();
        let foreign = view.slots_where(&view, |slot| !view.holds(slot)).map(Slot::number);
        let strays: Vec<u16> = foreign.filter(|slot| node.engine().count_in_slot_of_all(*slot) > 0).collect();
        self.lost.lock().extend(strays.into_iter().map(|slot| (slot, 0)));
    }

    /// Returns `true` if nothing is left to drop or reclassify.
    pub fn is_idle(&self) -> bool {
        let keeps_lost = self.keeps_lost.load(Relaxed);
        (keeps_lost || self.lost.lock().is_empty()) && self.sorting.lock().is_none()
    }
}

/// Returns whether some entries may belong to another namespace in `next`, or have another protection from eviction.
fn needs_sorting(before: &View, next: &View) -> bool {
    !before.classifies_as(next) || !super::policies::protect_alike(before, next)
}
