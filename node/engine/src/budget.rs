//! Memory accounting: enforces the memory limits and decides which namespace evicts when memory is short.
//!
//! Memory is counted in pages: those of segments, spare runs and hash tables. Two limits apply: the engine's limit,
//! which [`Arena`] enforces, and each namespace's maximum. Both accounts are charged before a run is handed out, so no
//! interleaving of threads can exceed them. Writes stop slightly below each limit, which leaves space for reclamation
//! to copy the entries that it keeps.
//!
//! ```text
//!   0 ──────────────────────────────► pressure ─────────► soft limit ───► limit
//!     writes allocate freely           each write reclaims  only reclamation
//!                                      as much as it adds   may allocate
//! ```
//!
//! Under pressure, each write visits a few dozen entries and reclaims about as many bytes as it adds. Space is
//! therefore free before it is needed, and no single write pays for a whole segment.
//!
//! A namespace that reaches its own maximum evicts its own entries. At the engine's limit, the victim is the namespace
//! with the largest surplus above its guaranteed minimum. This is max-min fairness: a large namespace cannot empty a
//! small one, and a namespace at its minimum never loses entries to another. Namespaces with [`Policy::None`] release
//! only dead space. Within the victim namespace, the stripe being written to evicts, unless it holds less than its fair
//! share. In that case the stripe that holds the most evicts. An entry counts as at most one segment in that comparison, or
//! the stripe of a large value would evict everything, up to that value, before any other stripe evicts.

mod admission;
mod buffers;
mod unevictable;

pub use admission::Writer;
pub use buffers::{BURST_BYTES_MAX, burst_bytes_max};

use crate::pages::{Arena, Need, PAGE, PageRun};
use crate::policy::Policy;
use crate::stripe::{Prepared, ReclaimUrgency, Stripe};
use crate::{Engine, NAMESPACES, NamespaceConfig, NamespaceCounters, NamespaceId, OutOfMemory, overdraft};
use parking_lot::MutexGuard;
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Maximum number of entries that one write visits under memory pressure.
const PAY_ENTRIES: usize = 48;

/// Number of entries visited per lock acquisition while a write waits for space.
const STEP_ENTRIES: usize = 64;

/// Number of reclamation steps after which eviction largely overrides the policy. By then the write has waited for a
/// few tenths of a millisecond.
const PATIENT_STEPS: usize = 24;

/// Number of reclamation steps after which a write is rejected.
const STEPS_MAX: usize = 1 << 14;

/// Step limit for a change that already holds its stripe's lock. Lower than `STEPS_MAX`, because other commands are
/// blocked meanwhile.
const STEPS_BESIDE_MAX: usize = 1 << 11;

/// The memory accounts of all namespaces.
///
/// All atomics are relaxed: the counters are independent, and the stripe locks order access to entries.
#[derive(Debug)]
pub struct Budget {
    arena: Arc<Arena>,
    namespaces: Box<[NamespaceBudget]>,
    /// One more than the highest namespace id ever used.
    ids: AtomicUsize,
    stripes: usize,
    segment_bytes_max: u64,
}

/// One namespace's account. Aligned to avoid false sharing between writers of different namespaces.
#[derive(Debug)]
#[repr(align(64))]
struct NamespaceBudget {
    bytes: AtomicU64,
    max_bytes: AtomicU64,
    min_bytes: AtomicU64,
    is_evictable: AtomicBool,
    refused: AtomicU64,
    /// The value of `bytes` when admission last found no dead space.
    compacted_bytes: AtomicU64,
    /// The portion of `bytes` held by each stripe.
    shares: Box<[AtomicU64]>,
    /// The portions of `bytes` and of `shares` that are protected from eviction (`stripe/protected.rs`).
    protected: AtomicU64,
    protected_shares: Box<[AtomicU64]>,
    /// The portions of `bytes` and of `shares` by which evictable entries are larger than a segment.
    oversize: AtomicU64,
    oversize_shares: Box<[AtomicU64]>,
}

impl NamespaceBudget {
    /// Returns the maximum that applies to this thread, or `u64::MAX` if there is none.
    #[inline]
    fn max(&self) -> u64 {
        let max = self.max_bytes.load(Relaxed);
        if max != u64::MAX && overdraft::lifts_namespace_max() { u64::MAX } else { max }
    }

    /// Returns the bytes of `stripe` by which eviction is balanced.
    fn weight(&self, stripe: usize) -> u64 {
        let ignored = self.protected_shares[stripe].load(Relaxed) + self.oversize_shares[stripe].load(Relaxed);
        self.shares[stripe].load(Relaxed).saturating_sub(ignored)
    }

    fn total_weight(&self) -> u64 {
        self.bytes.load(Relaxed).saturating_sub(self.protected.load(Relaxed) + self.oversize.load(Relaxed))
    }

    /// Charges `pages` to the account and returns their size in bytes. Returns `None` if that would exceed the maximum.
    fn raise(&self, pages: u32, need: Need) -> Option<u64> {
        let bytes = u64::from(pages) * PAGE as u64;
        let max = self.max();
        let max = if need == Need::Write { soft(max) } else { max };
        let grown = |now: u64| now.checked_add(bytes).filter(|sum| *sum <= max);
        self.bytes.try_update(Relaxed, Relaxed, grown).ok()?;
        Some(bytes)
    }
}

impl Budget {
    pub fn new(arena: Arc<Arena>, stripes: usize, segment_bytes_max: usize) -> Budget {
        let namespace = |_| NamespaceBudget {
            bytes: AtomicU64::new(0),
            max_bytes: AtomicU64::new(u64::MAX),
            min_bytes: AtomicU64::new(0),
            is_evictable: AtomicBool::new(true),
            refused: AtomicU64::new(0),
            compacted_bytes: AtomicU64::new(0),
            shares: (0..stripes).map(|_| AtomicU64::new(0)).collect(),
            protected: AtomicU64::new(0),
            protected_shares: (0..stripes).map(|_| AtomicU64::new(0)).collect(),
            oversize: AtomicU64::new(0),
            oversize_shares: (0..stripes).map(|_| AtomicU64::new(0)).collect(),
        };
        Budget {
            arena,
            namespaces: (0..NAMESPACES).map(namespace).collect(),
            ids: AtomicUsize::new(1),
            stripes,
            segment_bytes_max: segment_bytes_max as u64,
        }
    }

    pub fn configure(&self, configs: &[NamespaceConfig; NAMESPACES], is_default_max_suspended: bool) {
        for (id, (namespace, config)) in self.namespaces.iter().zip(configs).enumerate() {
            let is_suspended = is_default_max_suspended && id == NamespaceId::DEFAULT.index();
            let max_bytes = config.memory_max_bytes.filter(|_| !is_suspended);

            namespace.max_bytes.store(max_bytes.unwrap_or(u64::MAX), Relaxed);
            namespace.min_bytes.store(config.memory_min_bytes, Relaxed);
            namespace.is_evictable.store(config.policy != Policy::None, Relaxed);
        }
    }

    pub fn shared_arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    pub fn arena(&self) -> &Arena {
        &self.arena
    }

    /// Allocates a page run for `namespace` in `stripe`, if both the namespace's maximum and the engine's limit allow
    /// it.
    pub fn take(&self, namespace: NamespaceId, stripe: usize, pages: u32, need: Need) -> Option<PageRun> {
        let account = self.of(namespace);
        let bytes = account.raise(pages, need)?;
        debug_assert_eq!(self.arena.pages_for(bytes as usize), pages, "the run would be longer than its charge");

        let run = self.arena.take(pages, need);
        match run {
            Some(_) => _ = account.shares[stripe].fetch_add(bytes, Relaxed),
            None => _ = account.bytes.fetch_sub(bytes, Relaxed),
        }

        run
    }

    /// Charges `pages` of heap memory to `namespace` in `stripe`. Returns `false` if a limit would be exceeded.
    pub fn charge(&self, namespace: NamespaceId, stripe: usize, pages: u32, need: Need) -> bool {
        let account = self.of(namespace);
        let Some(bytes) = account.raise(pages, need) else { return false };

        let is_charged = self.arena.charge_pages(u64::from(pages), need);
        match is_charged {
            true => _ = account.shares[stripe].fetch_add(bytes, Relaxed),
            false => _ = account.bytes.fetch_sub(bytes, Relaxed),
        }

        is_charged
    }

    /// Releases a charge for heap memory that has been freed.
    pub fn discharge(&self, namespace: NamespaceId, stripe: usize, pages: u32) {
        self.give(namespace, stripe, u64::from(pages) * PAGE as u64);
        self.arena.discharge_pages(u64::from(pages));
    }

    /// Charges heap memory that does not belong to a stripe yet. Returns `false` if a limit would be exceeded.
    pub fn charge_unsettled(&self, namespace: NamespaceId, pages: u32) -> bool {
        let account = self.of(namespace);
        let Some(bytes) = account.raise(pages, Need::Write) else { return false };

        let is_charged = self.arena.charge_pages(u64::from(pages), Need::Write);
        if !is_charged {
            account.bytes.fetch_sub(bytes, Relaxed);
        }

        is_charged
    }

    /// Releases a charge made by `charge_unsettled`, after the memory was freed or charged to a stripe.
    pub fn discharge_unsettled(&self, namespace: NamespaceId, pages: u32) {
        self.give_unsettled(namespace, u64::from(pages) * PAGE as u64);
        self.arena.discharge_pages(u64::from(pages));
    }

    /// Transfers charged pages to another namespace, which may exceed its maximum as a result.
    pub fn move_charge(&self, from: NamespaceId, to: NamespaceId, stripe: usize, pages: u32) {
        self.notice(to);
        let bytes = u64::from(pages) * PAGE as u64;

        self.give(from, stripe, bytes);
        self.of(to).bytes.fetch_add(bytes, Relaxed);
        self.of(to).shares[stripe].fetch_add(bytes, Relaxed);
    }

    /// Grows a run that does not belong to a stripe yet. Returns `false` if a limit would be exceeded.
    ///
    /// The pages are not added to any stripe's share, so that eviction does not look for entries in them.
    pub fn grow(&self, namespace: NamespaceId, run: &mut PageRun, pages: u32) -> bool {
        let account = self.of(namespace);
        let Some(bytes) = account.raise(pages, Need::Write) else { return false };
        debug_assert_eq!(self.arena.pages_for(bytes as usize), pages, "the run would grow by more than its charge");

        let has_grown = run.grow(pages, Need::Write);
        if !has_grown {
            account.bytes.fetch_sub(bytes, Relaxed);
        }

        has_grown
    }

    /// Adds an already charged run of `bytes` to the share of `stripe`.
    pub fn settle(&self, namespace: NamespaceId, stripe: usize, bytes: u64) {
        self.of(namespace).shares[stripe].fetch_add(bytes, Relaxed);
    }

    /// Releases the namespace's charge for a run that never belonged to a stripe.
    pub fn give_unsettled(&self, namespace: NamespaceId, bytes: u64) {
        let before = self.of(namespace).bytes.fetch_sub(bytes, Relaxed);
        debug_assert!(before >= bytes, "released {bytes} unsettled bytes from an account of {before}");
    }

    /// Transfers a run that does not belong to a stripe yet to another namespace, which may exceed its maximum as a
    /// result.
    pub fn move_unsettled(&self, from: NamespaceId, to: NamespaceId, bytes: u64) {
        self.notice(to);
        self.of(to).bytes.fetch_add(bytes, Relaxed);
        self.give_unsettled(from, bytes);
    }

    /// Releases the charge for `bytes` that a stripe has returned to the arena.
    pub fn give(&self, namespace: NamespaceId, stripe: usize, bytes: u64) {
        let account = self.of(namespace);
        let before = account.bytes.fetch_sub(bytes, Relaxed);
        debug_assert!(before >= bytes, "released {bytes} bytes from an account of {before}");

        let share = account.shares[stripe].fetch_sub(bytes, Relaxed);
        debug_assert!(share >= bytes, "released {bytes} bytes from a stripe's share of {share}");
    }

    /// Returns the bytes of a namespace that are charged to `stripe`. They change only under that stripe's lock.
    pub fn share(&self, namespace: NamespaceId, stripe: usize) -> u64 {
        self.of(namespace).shares[stripe].load(Relaxed)
    }

    /// Sets the part of a stripe's share that is protected from eviction.
    pub fn set_protected(&self, namespace: NamespaceId, stripe: usize, bytes: u64) {
        let account = self.of(namespace);
        let before = account.protected_shares[stripe].swap(bytes, Relaxed);
        let total = account.protected.fetch_add(bytes.wrapping_sub(before), Relaxed);
        debug_assert!(total >= before, "a stripe protected {before} bytes of a total of {total}");
    }

    /// Records that the bytes by which one of a stripe's evictable entries is larger than a segment have changed.
    #[inline]
    pub fn change_oversize(&self, namespace: NamespaceId, stripe: usize, before: u64, after: u64) {
        if before == after {
            return;
        }

        let account = self.of(namespace);
        account.oversize.fetch_add(after.wrapping_sub(before), Relaxed);
        let share = account.oversize_shares[stripe].fetch_add(after.wrapping_sub(before), Relaxed);
        debug_assert!(share >= before, "released {before} oversize bytes from a stripe's share of {share}");
    }

    /// Copies the counts of rejected writes into `stats`, extending it for namespaces that have no other activity.
    pub fn add_refused(&self, stats: &mut Vec<NamespaceCounters>) {
        for (id, namespace) in self.namespaces.iter().enumerate() {
            let refused = namespace.refused.load(Relaxed);
            if refused > 0 && stats.len() <= id {
                stats.resize(id + 1, NamespaceCounters::default());
            }
            if let Some(stats) = stats.get_mut(id) {
                stats.refused = refused;
            }
        }
    }

    fn of(&self, namespace: NamespaceId) -> &NamespaceBudget {
        &self.namespaces[namespace.index()]
    }

    /// Records that `namespace` is in use, so that victim selection scans the ids up to it.
    #[inline]
    pub fn notice(&self, namespace: NamespaceId) {
        if self.ids.load(Relaxed) <= namespace.index() {
            self.ids.fetch_max(namespace.index() + 1, Relaxed);
        }
    }

    fn ids(&self) -> impl Iterator<Item = NamespaceId> {
        (0..=u8::MAX).map(NamespaceId).take(self.ids.load(Relaxed))
    }

    fn is_evictable(&self, namespace: NamespaceId) -> bool {
        self.of(namespace).is_evictable.load(Relaxed)
    }

    fn is_near_max(&self, namespace: NamespaceId) -> bool {
        let account = self.of(namespace);
        let max = account.max();
        max != u64::MAX && account.bytes.load(Relaxed) >= soft(soft(max))
    }

    /// Returns whether the namespace's own maximum blocks a write of `bytes`, so that only its own entries can make
    /// space.
    fn must_give_itself(&self, namespace: NamespaceId, bytes: u64) -> bool {
        let account = self.of(namespace);
        let max = account.max();

        // Runs are rounded up to whole pages.
        let wanted = bytes.saturating_add(self.arena.run_bytes_min() as u64);
        let is_passed = account.bytes.load(Relaxed).saturating_add(wanted) > soft(max);

        // A new segment can exceed the maximum although the entry would not. If the engine lacks space for the segment
        // too, other namespaces must evict for one that may have nothing to evict.
        let can_evict_all = account.is_evictable.load(Relaxed) && account.protected.load(Relaxed) == 0;
        let spare_bytes = self.arena.free_bytes().checked_sub(wanted.max(self.segment_bytes_max));
        let has_max = max != u64::MAX;

        // Far from the engine's limit, nothing but the maximum can have refused the write, whatever it has asked for.
        let is_far_from_limit = spare_bytes.is_some_and(|spare| spare >= self.pressure_bytes());

        (has_max && (is_passed || is_far_from_limit))
            || (self.is_near_max(namespace) && (can_evict_all || spare_bytes.is_some()))
    }

    /// Returns whether the namespace cannot allocate another page, even after evicting all that its policy allows.
    pub fn is_full(&self, namespace: NamespaceId) -> bool {
        let account = self.of(namespace);
        let most = soft(account.max_bytes.load(Relaxed).min(self.arena.limit_bytes()));
        self.unevictable(namespace) + self.arena.run_bytes_min() as u64 > most
    }

    /// Returns whether the namespace's maximum has room for `bytes`, if it holds nothing else.
    pub fn is_within_max(&self, namespace: NamespaceId, bytes: u64) -> bool {
        bytes <= self.of(namespace).max_bytes.load(Relaxed)
    }

    fn is_above_max(&self, namespace: NamespaceId) -> bool {
        let account = self.of(namespace);
        account.bytes.load(Relaxed) > account.max_bytes.load(Relaxed)
    }

    /// Returns the bytes that a namespace uses above both its guaranteed minimum and its protected entries.
    fn surplus(&self, namespace: NamespaceId) -> u64 {
        let account = self.of(namespace);
        account.bytes.load(Relaxed).saturating_sub(account.min_bytes.load(Relaxed).max(account.protected.load(Relaxed)))
    }

    /// Returns the amount of free memory below which writes start to reclaim.
    fn pressure_bytes(&self) -> u64 {
        (self.stripes as u64 * self.segment_bytes_max).min(self.arena.limit_bytes() / 16)
    }

    /// Returns the namespace that a write to `writer` should reclaim from, or `None` if there is no memory pressure.
    #[inline]
    fn pressed(&self, writer: NamespaceId) -> Option<NamespaceId> {
        if self.is_near_max(writer) {
            return Some(writer);
        }
        if self.arena.free_bytes() >= self.pressure_bytes() {
            return None;
        }
        self.largest(writer, u64::MAX)
    }

    /// Returns the evictable namespace with the largest surplus less than `below`. If there is none on the first
    /// attempt, returns `writer`, whose dead space can still be reclaimed.
    fn largest(&self, writer: NamespaceId, below: u64) -> Option<NamespaceId> {
        self.largest_evictable(below).or((below == u64::MAX).then_some(writer))
    }

    fn largest_evictable(&self, below: u64) -> Option<NamespaceId> {
        let candidates = self.ids().filter(|id| self.is_evictable(*id)).map(|id| (self.surplus(id), Reverse(id)));
        let largest = candidates.filter(|(surplus, _)| *surplus > 0 && *surplus < below).max();
        largest.map(|(_, Reverse(id))| id)
    }

    /// Returns the urgency `what`, or `DeadSpace` if `victim` never evicts or is another namespace at its guaranteed
    /// minimum.
    fn allowed_urgency(&self, victim: NamespaceId, writer: NamespaceId, what: ReclaimUrgency) -> ReclaimUrgency {
        let keeps_all = !self.is_evictable(victim) || (victim != writer && self.surplus(victim) == 0);
        if keeps_all { ReclaimUrgency::DeadSpace } else { what }
    }

    /// Returns `false` if protected entries leave no room for a write of `bytes`. Eviction is then of no use, unless
    /// compaction shrinks them first.
    #[inline]
    pub fn is_eviction_useful(&self, writer: NamespaceId, bytes: u64) -> bool {
        // The protected bytes leave out spare segments, and the heap pages that are charged ahead.
        let wanted = bytes.saturating_add(bytes.min(self.stripes as u64 * 8 * PAGE as u64));
        let exceeds = |protected: u64, max: u64| protected > 0 && protected.saturating_add(wanted) > max;

        let all_protected = self.ids().map(|id| self.of(id).protected.load(Relaxed)).sum();
        let exceeds_max = exceeds(self.unevictable(writer), soft(self.of(writer).max()));
        let exceeds_limit = exceeds(all_protected, self.arena.limit_bytes());

        !(exceeds_max || exceeds_limit) || overdraft::is_allowed()
    }

    /// Returns whether `stripe` holds at least its fair share of the namespace's evictable memory, to within one segment.
    fn has_its_share(&self, namespace: NamespaceId, stripe: usize) -> bool {
        let account = self.of(namespace);
        account.weight(stripe) + self.segment_bytes_max >= account.total_weight() / self.stripes as u64
    }

    /// Returns the stripe that holds most of the namespace's evictable memory.
    fn richest(&self, namespace: NamespaceId) -> usize {
        (0..self.stripes).max_by_key(|stripe| self.of(namespace).weight(*stripe)).unwrap_or(0)
    }

    /// Returns whether `bytes` would not fit even after evicting everything evictable. Avoids evicting for a write that
    /// must fail.
    pub fn is_hopeless(&self, writer: NamespaceId, bytes: u64) -> bool {
        let account = self.of(writer);
        let own_max = soft(account.max());
        if bytes > own_max.min(self.arena.limit_bytes()) {
            return true;
        }

        let given = |id: NamespaceId| match self.is_evictable(id) {
            true if id == writer => self.of(id).bytes.load(Relaxed),
            true => self.surplus(id),
            // Assume enough dead space; the real amount is only known once the segments are scanned.
            false if id == writer => bytes,
            false => 0,
        };

        let evictable: u64 = self.ids().map(given).sum();
        self.arena.free_bytes().saturating_add(evictable) < bytes
    }
}

/// Returns the soft limit for writes. The remaining sixteenth is reserved for reclamation.
fn soft(max: u64) -> u64 {
    max - max / 16
}

/// A locked stripe, and the pages reserved in it. Without them, a write may use the memory reserved for reclamation.
type Reservation<'a> = (MutexGuard<'a, Stripe>, Option<Prepared>);

/// Progress of one write's search for free space.
#[derive(Debug)]
pub(crate) struct ReclaimProgress {
    steps: usize,
    /// Namespaces with at least this surplus have been tried and have nothing to reclaim.
    victims_below: u64,
    is_evicting: bool,
}

impl ReclaimProgress {
    /// Returns the urgency `what`, or `DeadSpace` if eviction is of no use for a write of `bytes`.
    fn useful_urgency(
        &mut self,
        budget: &Budget,
        writer: NamespaceId,
        bytes: u64,
        what: ReclaimUrgency,
    ) -> ReclaimUrgency {
        // Eviction finds protected entries in the policy's queues, which may use up the margin of the estimate. Stopping
        // then would waste the evictions so far.
        self.is_evicting = self.is_evicting || budget.is_eviction_useful(writer, bytes);

        if self.is_evicting { what } else { ReclaimUrgency::DeadSpace }
    }

    /// Starts a failed search again with one more limit lifted. Returns `false` if no overdraft allows that.
    pub(crate) fn restart_with_overdraft(&mut self) -> bool {
        *self = ReclaimProgress::default();
        overdraft::lift_next_limit()
    }
}

impl Default for ReclaimProgress {
    fn default() -> ReclaimProgress {
        ReclaimProgress { steps: 0, victims_below: u64::MAX, is_evicting: false }
    }
}

impl Engine {
    /// Reserves space for `bytes` in `namespace`, evicting if necessary, and locks the stripe.
    pub(crate) fn reserve_and_lock_stripe(
        &self,
        stripe: usize,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<Reservation<'_>, OutOfMemory> {
        self.budget.notice(namespace);
        let mut locked = self.stripes[stripe].lock();
        let mut search = ReclaimProgress::default();
        let length = usize::try_from(bytes).map_err(|_| OutOfMemory)?;

        loop {
            if let Some(prepared) = locked.prepare(namespace, length) {
                if let Some(victim) = self.budget.pressed(namespace) {
                    self.pay(stripe, &mut locked, victim, namespace, bytes, now_ms);
                }
                return Ok((locked, Some(prepared)));
            }

            let run_bytes = locked.run_bytes_for(namespace, length);
            drop(locked);
            self.reclaim_step(&mut search, stripe, namespace, run_bytes, now_ms)?;
            locked = self.stripes[stripe].lock();
        }
    }

    /// Grows a run that will later join `stripe` by `pages`, evicting if necessary. The caller must not hold a stripe
    /// lock.
    pub(crate) fn reserve_and_grow(
        &self,
        stripe: usize,
        namespace: NamespaceId,
        run: &mut PageRun,
        pages: u32,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let bytes = u64::from(pages) * PAGE as u64;
        let mut search = ReclaimProgress::default();

        while !self.budget.grow(namespace, run, pages) {
            self.reclaim_step(&mut search, stripe, namespace, bytes, now_ms)?;
        }

        if let Some(victim) = self.budget.pressed(namespace) {
            self.pay(stripe, &mut self.stripes[stripe].lock(), victim, namespace, bytes, now_ms);
        }

        Ok(())
    }

    /// Charges `pages` of heap memory that does not belong to a stripe yet, evicting if necessary. The caller must not
    /// hold a stripe lock.
    pub(crate) fn reserve_and_charge(
        &self,
        stripe: usize,
        namespace: NamespaceId,
        pages: u32,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let bytes = u64::from(pages) * PAGE as u64;
        let mut search = ReclaimProgress::default();

        while !self.budget.charge_unsettled(namespace, pages) {
            self.reclaim_step(&mut search, stripe, namespace, bytes, now_ms)?;
        }

        Ok(())
    }

    /// Performs one reclamation step for a write, holding one stripe lock at a time. Counts the write as rejected on
    /// failure.
    fn reclaim_step(
        &self,
        search: &mut ReclaimProgress,
        stripe: usize,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        if self.yield_now(search, stripe, namespace, bytes, now_ms).is_some() || search.restart_with_overdraft() {
            return Ok(());
        }

        self.budget.of(namespace).refused.fetch_add(1, Relaxed);
        Err(OutOfMemory)
    }

    fn yield_now(
        &self,
        search: &mut ReclaimProgress,
        stripe: usize,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Option<()> {
        let step = search.steps;
        search.steps += 1;
        if step >= STEPS_MAX || (step == 0 && self.budget.is_hopeless(namespace, bytes)) {
            return None;
        }

        let is_own = self.budget.must_give_itself(namespace, bytes);
        let victim = if is_own { Some(namespace) } else { self.budget.largest(namespace, search.victims_below) }?;
        let from = match self.budget.has_its_share(victim, stripe) {
            true => stripe,
            false => self.budget.richest(victim),
        };

        let what = if step < PATIENT_STEPS { ReclaimUrgency::Now } else { ReclaimUrgency::Forced };
        let urgency =
            self.budget.allowed_urgency(victim, namespace, search.useful_urgency(&self.budget, namespace, bytes, what));
        let mut reclaimed = self.stripes[from].lock().reclaim(victim, now_ms, STEP_ENTRIES, urgency);
        if reclaimed.is_stuck {
            reclaimed = self.reclaim_anywhere(victim, now_ms, urgency);
        }
        if reclaimed.is_stuck {
            let mut stripes = self.stripes.iter();
            reclaimed.is_stuck =
                stripes.all(|stripe| stripe.lock().reclaim_held(victim, now_ms, STEP_ENTRIES, urgency).is_stuck);
        }

        if reclaimed.is_stuck {
            if is_own || !self.budget.is_evictable(victim) {
                return None;
            }
            // All of this victim's memory is in open segments or in staged values. Try the next largest namespace.
            search.victims_below = self.budget.surplus(victim);
        }

        Some(())
    }

    /// Performs one reclamation step for a change that already holds the lock of `stripe`. Other stripes are only tried
    /// with `try_lock`. Returns `false` if nothing more can be reclaimed.
    pub(crate) fn reclaim_step_beside(
        &self,
        search: &mut ReclaimProgress,
        stripe: usize,
        locked: &mut Stripe,
        (writer, bytes): (NamespaceId, u64),
        now_ms: u64,
    ) -> bool {
        search.steps += 1;
        let budget = &self.budget;
        if search.steps > STEPS_BESIDE_MAX || (search.steps == 1 && budget.is_hopeless(writer, bytes)) {
            return false;
        }

        let is_own = budget.must_give_itself(writer, bytes);
        let victim = if is_own { Some(writer) } else { budget.largest(writer, search.victims_below) };
        let Some(victim) = victim else { return false };
        let urgency =
            budget.allowed_urgency(victim, writer, search.useful_urgency(budget, writer, bytes, ReclaimUrgency::Now));

        let is_first = budget.has_its_share(victim, stripe);
        if is_first && !locked.reclaim(victim, now_ms, STEP_ENTRIES, urgency).is_stuck {
            return true;
        }

        let richest = budget.richest(victim);
        let others = (richest..self.stripes.len()).chain(0..richest).filter(|other| *other != stripe);
        let mut is_busy = false;
        for other in others {
            match self.stripes[other].try_lock() {
                Some(mut other) if other.run_bytes(victim) > 0 => {
                    if !other.reclaim(victim, now_ms, STEP_ENTRIES, urgency).is_stuck {
                        return true;
                    }
                }
                Some(_) => {}
                None => is_busy = true,
            }
        }

        if !is_first && !locked.reclaim(victim, now_ms, STEP_ENTRIES, urgency).is_stuck {
            return true;
        }

        if is_busy {
            // The thread that holds the lock may be waiting for a CPU.
            std::thread::yield_now();
            return true;
        }

        let mut others = self.stripes.iter().enumerate().filter(|(other, _)| *other != stripe);
        let evicts_held = |stripe: &mut Stripe| !stripe.reclaim_held(victim, now_ms, STEP_ENTRIES, urgency).is_stuck;
        if others.any(|(_, other)| other.try_lock().is_some_and(|mut other| evicts_held(&mut other)))
            || evicts_held(locked)
        {
            return true;
        }

        search.victims_below = budget.surplus(victim);
        !is_own && budget.is_evictable(victim)
    }

    fn reclaim_anywhere(&self, victim: NamespaceId, now_ms: u64, urgency: ReclaimUrgency) -> crate::stripe::Reclaimed {
        let mut last = crate::stripe::Reclaimed::STUCK;
        for stripe in &self.stripes {
            let mut stripe = stripe.lock();
            if stripe.run_bytes(victim) > 0 {
                last = stripe.reclaim(victim, now_ms, STEP_ENTRIES, urgency);
            }
            if !last.is_stuck {
                break;
            }
        }
        last
    }

    /// Reclaims about as many bytes as a write adds. The caller holds one stripe's lock, so other stripes are only
    /// tried with `try_lock`.
    pub(crate) fn pay(
        &self,
        stripe: usize,
        locked: &mut Stripe,
        victim: NamespaceId,
        writer: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) {
        let budget = &self.budget;
        let urgency = if budget.arena.free_bytes() * 2 < budget.pressure_bytes() { 2 } else { 1 };
        locked.debt = (locked.debt + bytes * urgency).min(budget.segment_bytes_max * 2);

        let allowed = budget.allowed_urgency(victim, writer, ReclaimUrgency::Background);
        if allowed == ReclaimUrgency::DeadSpace && budget.is_evictable(victim) {
            return;
        }

        let mut visited = 0;
        while locked.debt > 0 && visited < PAY_ENTRIES {
            let reclaimed = if budget.has_its_share(victim, stripe) {
                locked.reclaim(victim, now_ms, 16, allowed)
            } else {
                match self.stripes[budget.richest(victim)].try_lock() {
                    Some(mut other) => other.reclaim(victim, now_ms, 16, allowed),
                    None => return,
                }
            };

            locked.debt = locked.debt.saturating_sub(reclaimed.bytes);
            visited += reclaimed.visited;
            if reclaimed.is_stuck {
                locked.debt = 0;
            }
        }
    }

    /// Reclaims memory, if under pressure, for a change that added `bytes` without reserving them first.
    pub(crate) fn pay_for_change(
        &self,
        stripe: usize,
        locked: &mut Stripe,
        writer: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) {
        if let Some(victim) = self.budget.pressed(writer) {
            self.pay(stripe, locked, victim, writer, bytes, now_ms);
        }
    }

    /// Evicts entries to get back under the limits, visiting about `max` entries. Returns the number visited, except
    /// in steps that could make no progress.
    ///
    /// A limit can only be exceeded after it was lowered or entries were reclassified. Namespaces above their maximum
    /// are trimmed first, then those with the largest surplus. Namespaces that never evict are left alone.
    pub fn trim_step(&self, max: usize, now_ms: u64) -> usize {
        let mut visited = 0;
        let mut reclaim = |id, urgency| {
            let from = self.budget.richest(id);
            let reclaimed = self.stripes[from].lock().reclaim(id, now_ms, max.clamp(1, STEP_ENTRIES), urgency);

            // A futile step, such as one that only skips held entries, is no reason to call again.
            if !reclaimed.is_futile() {
                visited += reclaimed.visited;
            }
            (visited < max, reclaimed.is_futile())
        };

        for id in self.budget.ids().filter(|id| self.budget.is_evictable(*id)) {
            while self.budget.is_above_max(id) {
                match reclaim(id, ReclaimUrgency::Background) {
                    (false, _) => return visited,
                    (true, true) => break,
                    (true, false) => {}
                }
            }
        }

        let mut below = u64::MAX;
        while self.budget.arena.is_above_limit() {
            let Some(id) = self.budget.largest_evictable(below) else { break };
            match reclaim(id, ReclaimUrgency::Now) {
                (false, _) => break,
                (true, true) => below = self.budget.surplus(id),
                (true, false) => {}
            }
        }

        visited
    }
}
