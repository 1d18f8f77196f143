//! The miss ratio curve: estimates how many reads would miss under the current policy with less or more memory.
//!
//! For each of a few sizes, a metadata-only store ([`Mini`]) is driven by the requests for sampled keys, as in the
//! simulations of `auto`. A store's own miss ratio is unreliable, because a single hot key in the sample shifts it by
//! several points. That error affects two sizes alike if both see the same keys. The estimate is therefore the ratio of
//! a size's misses to those of the current size on the same keys, multiplied by the real number of misses.
//!
//! Both factors must cover the same time, because a cache that is still filling misses more keys, and different ones.
//! All reads are therefore counted here too, in periods. A period starts when another size has warmed up, or after
//! enough reads. It holds the counts of the sizes that were warm throughout.
//!
//! Larger stores sample fewer keys, so that none holds more than about [`HELD_MAX`] entries, or fewer if memory is
//! small. If sampled keys receive more than [`A_SECOND`] requests per second, the sample shrinks. If it is already
//! small, sampling pauses periodically. That is a last resort, because the stores go out of date during a pause.
//! Nothing is allocated until the namespace starts evicting.
//!
//! LOCK: `state` is taken after a stripe lock. Only the locks for `auto`'s choice and the hit densities are taken under
//! it. Requests take it only for sampled keys, and only with `try_lock`.

use super::auto::CandidatePolicy;
use super::lhd::Lhd;
use super::mini::Mini;
use super::sample::{HELD_MIN, SampledPart, StripeReport, adapted, is_sampled, mixed};
use super::{NamespacePolicy, Policy, Replacement};
use crate::pages::{Arena, Charge, PAGE};
use crate::stripe::GROUPS;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The simulated sizes, in quarters of the current size, each with the number of additional halvings of its key sample.
const SIZES: [(u64, u32); 5] = [(1, 0), (2, 0), (4, 0), (8, 1), (16, 2)];
const PRESENT: usize = 2;

/// Approximate maximum number of entries in a store. Below `HELD_LEAST`, a simulation is not worthwhile.
const HELD_MAX: u64 = 1792;
const HELD_LEAST: u64 = 256;

/// Approximate memory of all stores together, per entry of `HELD_MAX`, in bytes.
const ENTRY_BYTES: u64 = 216;

/// The curve may use at most 1/64 of the memory limit.
const LIMIT_SHARE: u64 = 64;

/// Maximum number of pages charged in one step.
const PAGES_A_STEP: usize = 16;

/// Number of segments in each store.
const SEGMENTS: u64 = 64;

/// Rate limit on simulated requests: `A_SECOND` per second on average, checked after `IN_A_ROW` requests per stored
/// entry.
const A_SECOND: u64 = 5000;
const IN_A_ROW: u64 = 16;

/// Warm-up length, in reads per entry at the current size. A store that is not full by then counts as warm once it
/// fills, or after `WARM` times as many reads, since it may already hold every key.
const WARM: u64 = 4;

/// Maximum length of a period, in sampled reads per stored entry. The last `PERIODS` periods are kept.
const PERIOD: u64 = 128;
const PERIODS: usize = 4;

/// Minimum number of sampled misses for a meaningful estimate.
pub const CURVE_MISSES_MIN: u64 = 1000;

/// One stripe's state for the curve, which determines the keys that it reports.
#[derive(Debug)]
pub struct CurveSample {
    /// One key in 2^`halvings` is reported, or none if this is [`ASLEEP`].
    halvings: u32,
    report: Option<StripeReport>,
    /// The namespace's hits and misses in this stripe that have been reported to the curve.
    reported: (u64, u64),
}

const ASLEEP: u32 = 32;

impl Default for CurveSample {
    fn default() -> CurveSample {
        CurveSample { halvings: ASLEEP, report: None, reported: (0, 0) }
    }
}

impl CurveSample {
    /// Stops reporting keys until the stripe evicts again.
    pub fn sleep(&mut self) {
        self.halvings = ASLEEP;
    }

    /// Returns the stripe's hits and misses that have not been reported yet, or zeros if the stripe has never evicted.
    pub fn unreported(&self, (hits, misses): (u64, u64)) -> (u64, u64) {
        match self.report {
            Some(_) => (hits.saturating_sub(self.reported.0), misses.saturating_sub(self.reported.1)),
            None => (0, 0),
        }
    }

    #[inline]
    pub fn has(&self, hash: u64) -> bool {
        u64::from(mixed(hash)) & ((1 << self.halvings) - 1) == 0
    }
}

/// The effect of a request on a key.
#[derive(Clone, Copy, Debug)]
pub enum KeyAccess {
    /// A read that missed. Any write that follows is reported separately.
    Miss,
    /// A read that hit. A simulated store that lacks the key inserts this entry, as the client would have after a miss.
    Hit(SampledWrite),
    Write(SampledWrite),
    Remove,
}

#[derive(Clone, Copy, Debug)]
pub struct SampledWrite {
    pub bytes: u32,
    /// Tick at which the entry expires, or 0 if it does not.
    pub expires: u32,
}

/// Miss counts for each group of sampled keys.
pub type MissesByPart = [f32; GROUPS];

/// The misses at one simulated size, and those at the current size for the same keys.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MissesAtSize {
    /// The simulated size, in quarters of the current size.
    pub quarters: u64,
    /// Sampled misses at this size.
    pub misses: MissesByPart,
    /// Sampled misses at the current size, for the same keys.
    pub at_present: MissesByPart,
    /// Relative standard error of the memory size that the sampled keys represent.
    pub bytes_error: f32,
}

/// A namespace's misses, and its estimated misses at other memory sizes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CurveStats {
    /// Current size of the namespace's entries in bytes.
    pub memory_bytes: u64,
    /// Exact number of reads in the time that `points` covers.
    pub reads: u64,
    /// Number of those `reads` that missed.
    pub misses: u64,
    /// The simulated sizes, smallest first.
    pub points: Vec<MissesAtSize>,
}

/// The miss ratio curve of one namespace.
#[derive(Debug, Default)]
pub struct Curve {
    sample: SampledPart,
    state: Mutex<ShortageTrial>,
}

/// The simulation and its memory charges. Memory is short whenever a namespace evicts, so it is acquired page by page.
#[derive(Debug, Default)]
struct ShortageTrial {
    charges: Vec<Charge>,
    state: Option<Box<CurveState>>,
}

impl ShortageTrial {
    /// Charges up to `PAGES_A_STEP` more pages. Returns whether `bytes` are now charged.
    fn takes(&mut self, bytes: u64, arena: &Arc<Arena>) -> bool {
        let wanted = (bytes / PAGE as u64) as usize;
        for _ in 0..PAGES_A_STEP {
            if self.charges.len() >= wanted {
                return true;
            }
            let Some(charge) = arena.charge(PAGE) else { return false };
            self.charges.push(charge);
        }
        self.charges.len() >= wanted
    }
}

#[derive(Debug)]
struct CurveState {
    policy: Policy,
    /// Generation of `auto`'s choice in use. `version` is the version of the hit densities in use.
    generation: u32,
    version: u32,
    halvings: u32,
    /// Maximum entries per store that the memory limit allows. `held_max` is the maximum that the request rate allows.
    held_most: u64,
    held_max: u64,
    sizes: [SimulatedSize; SIZES.len()],
    reads: u64,
    /// Number of upcoming reads to ignore while the stores catch up with the current working set.
    stale: u64,
    /// Number of requests simulated since tick `row_began`.
    row: u64,
    row_began: u32,
    /// Tick until which the simulation is paused.
    paused_until: Option<u32>,
    /// The recent periods, newest first.
    periods: VecDeque<CurvePeriod>,
}

#[derive(Debug)]
struct SimulatedSize {
    policy: InForce,
    store: Mini,
}

/// The counts of one period.
#[derive(Debug, Default)]
struct CurvePeriod {
    /// Number of sizes, starting from the smallest, that were warm for the whole period. Never decreases in later
    /// periods.
    sizes: usize,
    /// Number of reads of sampled keys.
    sampled: u64,
    /// Hits and misses of the whole namespace, not only of sampled keys.
    hits: u64,
    misses: u64,
    counts: [CurveCounts; SIZES.len()],
}

#[derive(Clone, Copy, Debug, Default)]
struct CurveCounts {
    misses: MissesByPart,
    at_present: MissesByPart,
}

impl CurveCounts {
    fn add(&mut self, other: &CurveCounts) {
        for (sum, count) in self.misses.iter_mut().zip(other.misses) {
            *sum += count;
        }
        for (sum, count) in self.at_present.iter_mut().zip(other.at_present) {
            *sum += count;
        }
    }
}

impl SimulatedSize {
    /// Simulates a read and returns whether it hit. After a miss, inserts `held`, if given.
    fn read(&mut self, hash: u64, held: Option<SampledWrite>, now: u32) -> bool {
        let is_hit = self.store.read(self.policy.get(), hash, now);
        if let Some(SampledWrite { bytes, expires }) = held.filter(|_| !is_hit) {
            self.store.write(self.policy.get(), hash, bytes, expires, now);
        }
        is_hit
    }
}

/// The policy of one simulated store.
#[derive(Debug)]
enum InForce {
    /// A policy that receives hit densities, or that `auto` may replace.
    Candidate(CandidatePolicy),
    Fixed(Box<dyn Replacement>),
}

impl InForce {
    fn new(policy: Policy, shared: &Arc<NamespacePolicy>) -> InForce {
        match policy {
            Policy::Auto => InForce::Candidate(CandidatePolicy::default()),
            Policy::Lhd => InForce::Candidate(CandidatePolicy::Lhd(Box::<Lhd>::default())),
            _ => InForce::Fixed(policy.replacement(shared)),
        }
    }

    fn get(&mut self) -> &mut dyn Replacement {
        match self {
            InForce::Candidate(policy) => policy,
            InForce::Fixed(policy) => policy.as_mut(),
        }
    }
}

impl CurveState {
    fn new(policy: Policy, shared: &Arc<NamespacePolicy>, now: u32, held_max: u64) -> CurveState {
        let size = |_| SimulatedSize { policy: InForce::new(policy, shared), store: Mini::new(1, SEGMENTS) };
        CurveState {
            policy,
            generation: 0,
            version: 0,
            halvings: 0,
            held_most: held_max,
            held_max,
            sizes: std::array::from_fn(size),
            reads: 0,
            stale: 0,
            row: 0,
            row_began: now,
            paused_until: None,
            periods: VecDeque::new(),
        }
    }

    /// Returns whether the simulation is running, and resumes it if its pause has ended.
    fn is_awake(&mut self, now: u32) -> bool {
        if self.paused_until.is_some_and(|until| until.wrapping_sub(now).cast_signed() > 0) {
            return false;
        }
        if self.paused_until.take().is_some() {
            self.stale = self.stale.max(WARM * self.held());
            self.row = 0;
            self.row_began = now;
        }
        true
    }

    /// Returns the number of entries in the store of the current size, at least `HELD_MIN`.
    fn held(&self) -> u64 {
        self.sizes[PRESENT].store.len().max(HELD_MIN) as u64
    }

    /// Counts a simulated request against the rate limit. If the limit is exceeded, shrinks the sample or pauses the
    /// simulation.
    fn spend(&mut self, now: u32) {
        self.row += 1;
        let held = self.held();
        if self.row < IN_A_ROW * held {
            return;
        }

        let ticks = u32::try_from(self.row * 1000 / A_SECOND).unwrap_or(u32::MAX >> 1);
        let took = now.wrapping_sub(self.row_began);
        if took < ticks && held < HELD_LEAST * 2 {
            self.paused_until = Some(self.row_began.wrapping_add(ticks));
            return;
        }

        if took < ticks {
            // Set the maximum below the current count, so that the sample is halved.
            self.held_max = held * 3 / 4;
        } else if took / 8 > ticks {
            self.held_max = (self.held_max * 2).min(self.held_most);
        }
        self.row = 0;
        self.row_began = now;
    }

    /// Adapts the stores to the namespace's size, and picks up any new policy choice and hit densities.
    fn follow(&mut self, (items, bytes): (u64, u64), shared: &NamespacePolicy, now: u32) {
        let mut halvings = adapted(self.halvings, items, self.held_max);
        while items >> halvings > self.held_max {
            halvings += 1;
        }
        if halvings != self.halvings {
            if halvings < self.halvings {
                self.stale = WARM * WARM * self.held();
            }
            self.halvings = halvings;
            for (size, (_, more)) in self.sizes.iter_mut().zip(SIZES) {
                size.store.retain(|hash| is_sampled(mixed(hash), halvings + more));
            }
        }

        for (size, (quarters, more)) in self.sizes.iter_mut().zip(SIZES) {
            size.store.set_capacity(((bytes / 4 * quarters) >> (halvings + more)).max(1));
        }

        if !matches!(self.policy, Policy::Auto | Policy::Lhd) {
            return;
        }
        if shared.generation() != self.generation {
            self.generation = shared.generation();
            for size in &mut self.sizes {
                size.policy = InForce::Candidate(shared.chosen(now));
            }
        }

        if let Some(densities) = shared.densities_since(&mut self.version) {
            for size in &mut self.sizes {
                if let InForce::Candidate(policy) = &mut size.policy {
                    policy.learn(&densities);
                }
            }
        }
    }

    fn request(&mut self, hash: u64, request: KeyAccess, now: u32) {
        let mixed = mixed(hash);
        let is_of = |more: u32| is_sampled(mixed, self.halvings + more);
        if !is_of(0) {
            return;
        }

        let of_size = SIZES.map(|(_, more)| is_of(more));
        match request {
            KeyAccess::Miss => self.read(hash, None, of_size, now),
            KeyAccess::Hit(held) => self.read(hash, Some(held), of_size, now),
            KeyAccess::Write(SampledWrite { bytes, expires }) => {
                for (size, _) in self.sizes.iter_mut().zip(of_size).filter(|(_, is_of)| *is_of) {
                    size.store.write(size.policy.get(), hash, bytes, expires, now);
                }
            }
            KeyAccess::Remove => {
                for size in &mut self.sizes {
                    size.store.remove(hash);
                }
            }
        }

        self.spend(now);
    }

    fn read(&mut self, hash: u64, held: Option<SampledWrite>, of_size: [bool; SIZES.len()], now: u32) {
        self.reads += 1;
        self.rotate();
        let counts = self.stale == 0;
        self.stale = self.stale.saturating_sub(1);

        let part = (hash >> 60) as usize % GROUPS;
        let misses_at_present = !self.sizes[PRESENT].read(hash, held, now);
        for (index, size) in self.sizes.iter_mut().enumerate().filter(|(index, _)| of_size[*index]) {
            let misses = match index == PRESENT {
                true => misses_at_present,
                false => !size.read(hash, held, now),
            };
            if let Some(period) = self.periods.front_mut().filter(|_| counts) {
                period.counts[index].misses[part] += f32::from(u8::from(misses));
                period.counts[index].at_present[part] += f32::from(u8::from(misses_at_present));
            }
        }
    }

    /// Starts a new period if another size has warmed up or the current period is long enough.
    fn rotate(&mut self) {
        let held = self.held();
        let is_warm = self.reads > WARM * held;
        let is_old = self.reads > WARM * WARM * held;
        let warm = self.sizes.iter().take_while(|size| (is_warm && size.store.work.evicted > 0) || is_old).count();

        let (before, is_over) = match self.periods.front_mut() {
            Some(period) => {
                period.sampled += 1;
                (period.sizes, period.sampled > PERIOD * held)
            }
            None => (PRESENT, false),
        };

        if warm > before || is_over {
            self.periods.truncate(PERIODS - 1);
            self.periods.push_front(CurvePeriod { sizes: warm.max(before), ..CurvePeriod::default() });
        }
    }

    /// Returns the curve, with all sizes compared over the same periods. A recently warmed size is omitted until it has
    /// enough data.
    fn stats(&self, memory_bytes: u64) -> CurveStats {
        let of = |sizes: usize| {
            let mut counts = [CurveCounts::default(); SIZES.len()];
            let mut reads = 0;
            let mut misses = 0;
            for period in self.periods.iter().take_while(|period| period.sizes >= sizes) {
                reads += period.hits + period.misses;
                misses += period.misses;
                for (sum, part) in counts.iter_mut().zip(&period.counts) {
                    sum.add(part);
                }
            }

            let points = counts.iter().zip(&self.sizes).zip(SIZES).take(sizes);
            let points = points.map(|((counts, size), (quarters, _))| MissesAtSize {
                quarters,
                misses: counts.misses,
                at_present: counts.at_present,
                bytes_error: size.store.bytes_error(),
            });
            CurveStats { memory_bytes, reads, misses, points: points.collect() }
        };

        let is_known = |stats: &CurveStats| stats.points[PRESENT].misses.iter().sum::<f32>() >= CURVE_MISSES_MIN as f32;
        let warm = self.periods.front().map_or(0, |period| period.sizes);
        let mut most_first = (PRESENT + 1..=warm).rev().map(of);
        most_first.find(is_known).unwrap_or_else(|| of(self.periods.back().map_or(0, |period| period.sizes)))
    }
}

impl NamespacePolicy {
    /// Reports the entries and bytes of a stripe that is evicting. Starts or updates the simulation, and sets the keys
    /// that the stripe reports.
    pub fn follow_curve(
        self: &Arc<Self>,
        view: &mut CurveSample,
        policy: Policy,
        (items, bytes): (u64, u64),
        now: u32,
        arena: &Arc<Arena>,
    ) {
        let curve = self.curve();
        curve.sample.report(view.report.get_or_insert_with(|| curve.sample.join()), items, bytes);

        let Some(whole) = curve.sample.whole() else { return };
        let Some(mut trial) = curve.state.try_lock() else { return };
        if trial.state.as_ref().is_none_or(|state| state.policy != policy) {
            trial.state = None;
            let held_max = (arena.limit_bytes() / LIMIT_SHARE / ENTRY_BYTES).min(HELD_MAX);
            if held_max < HELD_LEAST || !trial.takes(held_max * ENTRY_BYTES, arena) {
                return;
            }
            trial.state = Some(Box::new(CurveState::new(policy, self, now, held_max)));
        }

        let Some(state) = trial.state.as_mut() else { return };
        state.follow(whole, self, now);
        view.halvings = if state.is_awake(now) { state.halvings } else { ASLEEP };
    }

    /// Simulates a request for a sampled key at all sizes. `reads` is the namespace's total hits and misses in the
    /// calling stripe.
    #[cold]
    pub fn try_sizes(&self, view: &mut CurveSample, hash: u64, request: KeyAccess, reads: (u64, u64), now: u32) {
        let Some(mut trial) = self.curve().state.try_lock() else { return };
        let Some(state) = trial.state.as_mut().filter(|state| state.paused_until.is_none()) else {
            view.halvings = ASLEEP;
            return;
        };
        state.request(hash, request, now);

        let reported = std::mem::replace(&mut view.reported, reads);
        if let Some(period) = state.periods.front_mut() {
            period.hits += reads.0.saturating_sub(reported.0);
            period.misses += reads.1.saturating_sub(reported.1);
        }
    }

    /// Resets the curve after all keys were removed.
    pub fn empty_curve(&self) {
        *self.curve().state.lock() = ShortageTrial::default();
    }

    /// Returns the curve, or `None` if the simulation has not started.
    pub fn curve_stats(&self) -> Option<CurveStats> {
        let curve = self.curve();
        let trial = curve.state.lock();
        Some(trial.state.as_ref()?.stats(curve.sample.whole()?.1))
    }
}
