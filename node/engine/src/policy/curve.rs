//! How many reads would miss with less memory or with more: the miss-ratio curve of the policy in force, at a few sizes.
//!
//! For each size a store of metadata alone ([`Mini`]) is driven by the requests of sampled keys, as `auto` tries its candidates. What such a
//! store misses of its requests is not what the namespace misses, since one hot key more or less in the sample changes it by
//! points. But the misses at two sizes change alike when both are asked for the same keys. So misses are counted beside those of the
//! present size on the same keys: their quotient, times the misses that were counted of all keys, is the estimate. Both have to be of
//! the same time: while a cache fills it misses other keys, and more of them. So all reads are counted here too, by periods. A period
//! begins when another size is warm, or after a while, and has the counts of the sizes that were warm all the time.
//!
//! Larger stores take fewer keys, so none has more than [`HELD_MAX`] entries, about, and fewer where there is little memory. With more
//! requests than [`A_SECOND`] for sampled keys there are fewer of these. Where few are left, they are looked at for a while, then not
//! for a while: the stores keep what they have, which is not what they would have, so this is the last resort. Nothing is there before the
//! namespace evicts.
//!
//! LOCK: `state` is a leaf below the stripes' locks, but for what `auto` chose and learnt. It is taken for requests of sampled keys
//! only, and only if nobody holds it.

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

/// Sizes in quarters of the present one, and how often the keys are halved for each.
const SIZES: [(u64, u32); 5] = [(1, 0), (2, 0), (4, 0), (8, 1), (16, 2)];
const PRESENT: usize = 2;

/// Entries a store has at most, about, and the fewest that are worth it.
const HELD_MAX: u64 = 1792;
const HELD_LEAST: u64 = 256;

/// Bytes of all stores for each of these, about.
const ENTRY_BYTES: u64 = 216;

/// Of the memory limit, all of it takes one part in so many at most.
const LIMIT_SHARE: u64 = 64;

/// Pages that are taken at once at most.
const PAGES_A_STEP: usize = 16;

/// Segments a store's bytes are spread over.
const SEGMENTS: u64 = 64;

/// Requests of sampled keys that are looked at, in a second on average, and in a row for each entry held.
const A_SECOND: u64 = 5000;
const IN_A_ROW: u64 = 16;

/// No store counts before there were so many requests for each entry held at present. One that was not full by then waits until it is,
/// or until there were that many times as many: it may have all there is.
const WARM: u64 = 4;

/// Reads of sampled keys in a period for each entry held, at most, and how many periods are remembered.
const PERIOD: u64 = 128;
const PERIODS: usize = 4;

/// Misses of sampled keys below which little can be said.
pub const CURVE_MISSES_MIN: u64 = 1000;

/// A stripe's part: which keys it tells of.
#[derive(Debug)]
pub struct CurveSample {
    /// One key of 2^halvings; none at [`ASLEEP`].
    halvings: u32,
    report: Option<StripeReport>,
    /// Hits and misses of the namespace in this stripe that the curve knows of.
    reported: (u64, u64),
}

const ASLEEP: u32 = 32;

impl Default for CurveSample {
    fn default() -> CurveSample {
        CurveSample { halvings: ASLEEP, report: None, reported: (0, 0) }
    }
}

impl CurveSample {
    /// Tells of no key until the stripe evicts again.
    pub fn sleep(&mut self) {
        self.halvings = ASLEEP;
    }

    /// Of all hits and misses in the stripe those that nobody was told of yet; none where it evicts nothing.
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

/// What a request does to a key.
#[derive(Clone, Copy, Debug)]
pub enum KeyAccess {
    /// Nothing was found. What the client makes of it is written as any other.
    Miss,
    /// Where a store has not got the key, the client would have written what it found here.
    Hit(SampledWrite),
    Write(SampledWrite),
    Remove,
}

#[derive(Clone, Copy, Debug)]
pub struct SampledWrite {
    pub bytes: u32,
    /// The tick at which it expires; 0: it does not.
    pub expires: u32,
}

/// Misses by parts of the sampled keys.
pub type MissesByPart = [f32; GROUPS];

/// One size's misses, beside those of the present size on the same keys.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MissesAtSize {
    /// In quarters of the present size.
    pub quarters: u64,
    pub misses: MissesByPart,
    pub at_present: MissesByPart,
    /// The standard error of the memory that the sampled keys stand for, in parts of it.
    pub bytes_error: f32,
}

/// What a namespace misses, and would miss with other amounts of memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CurveStats {
    /// What its entries take at present.
    pub memory_bytes: u64,
    /// Reads that the points are about, all counted, and those of them that missed.
    pub reads: u64,
    pub misses: u64,
    /// The smallest size first.
    pub points: Vec<MissesAtSize>,
}

/// One namespace's.
#[derive(Debug, Default)]
pub struct Curve {
    sample: SampledPart,
    state: Mutex<ShortageTrial>,
}

/// Where memory is short, as it is when a namespace evicts, what the stores need is taken page by page.
#[derive(Debug, Default)]
struct ShortageTrial {
    charges: Vec<Charge>,
    state: Option<Box<CurveState>>,
}

impl ShortageTrial {
    /// Whether so many bytes are there by now.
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
    /// Of what `auto` chose and of the densities in use.
    generation: u32,
    version: u32,
    halvings: u32,
    /// Entries a store may have by the memory limit, and by how many requests there are.
    held_most: u64,
    held_max: u64,
    sizes: [SimulatedSize; SIZES.len()],
    reads: u64,
    /// Reads that do not count yet: the stores have not seen what is in use now.
    stale: u64,
    /// Looked at in a row, since a tick.
    row: u64,
    row_began: u32,
    /// No request is looked at before this tick.
    paused_until: Option<u32>,
    /// The newest first.
    periods: VecDeque<CurvePeriod>,
}

#[derive(Debug)]
struct SimulatedSize {
    policy: InForce,
    store: Mini,
}

/// What was counted in a stretch of time.
#[derive(Debug, Default)]
struct CurvePeriod {
    /// The smallest sizes, so many, were warm all the time. No later period has fewer.
    sizes: usize,
    /// Reads of sampled keys.
    sampled: u64,
    /// All hits and misses of the namespace.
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
        self.misses.iter_mut().zip(other.misses).for_each(|(sum, count)| *sum += count);
        self.at_present.iter_mut().zip(other.at_present).for_each(|(sum, count)| *sum += count);
    }
}

impl SimulatedSize {
    /// Whether a read finds the key; `held`: what there is to be written where it does not.
    fn read(&mut self, hash: u64, held: Option<SampledWrite>, now: u32) -> bool {
        let is_hit = self.store.read(self.policy.get(), hash, now);
        if let Some(SampledWrite { bytes, expires }) = held.filter(|_| !is_hit) {
            self.store.write(self.policy.get(), hash, bytes, expires, now);
        }
        is_hit
    }
}

/// The policy of one store.
#[derive(Debug)]
enum InForce {
    /// One that learns, or changes.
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

    /// Whether requests are looked at now.
    fn is_awake(&mut self, now: u32) -> bool {
        if self.paused_until.is_some_and(|until| until.wrapping_sub(now).cast_signed() > 0) {
            return false;
        }
        if self.paused_until.take().is_some() {
            self.stale = self.stale.max(WARM * self.held());
            (self.row, self.row_began) = (0, now);
        }
        true
    }

    /// Entries of the present size.
    fn held(&self) -> u64 {
        self.sizes[PRESENT].store.len().max(HELD_MIN) as u64
    }

    /// Counts a request that is looked at. When there were too many, fewer keys are looked at from now on, or none for a while.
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
            // Less than are held, so that every other key leaves the sample.
            self.held_max = held * 3 / 4;
        } else if took / 8 > ticks {
            self.held_max = (self.held_max * 2).min(self.held_most);
        }
        (self.row, self.row_began) = (0, now);
    }

    /// Follows what there is, which policy is in force, and what that has learnt.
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
            self.sizes.iter_mut().for_each(|size| size.policy = InForce::Candidate(shared.chosen(now)));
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
            KeyAccess::Remove => self.sizes.iter_mut().for_each(|size| size.store.remove(hash)),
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

    /// Begins the next period when another size is warm, or the present one has lasted long enough.
    fn rotate(&mut self) {
        let held = self.held();
        let (is_warm, is_old) = (self.reads > WARM * held, self.reads > WARM * WARM * held);
        let warm = self.sizes.iter().take_while(|size| is_warm && size.store.work.evicted > 0 || is_old).count();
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

    /// All sizes are compared over the same time. One that is warm since lately is left out until enough is known of it.
    fn stats(&self, memory_bytes: u64) -> CurveStats {
        let of = |sizes: usize| {
            let mut counts = [CurveCounts::default(); SIZES.len()];
            let (mut reads, mut misses) = (0, 0);
            for period in self.periods.iter().take_while(|period| period.sizes >= sizes) {
                reads += period.hits + period.misses;
                misses += period.misses;
                counts.iter_mut().zip(&period.counts).for_each(|(sum, part)| sum.add(part));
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
    /// A stripe has to evict, and holds so much: from now on it tells of the keys that are asked for here.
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

    /// A request of a key that the stripe tells of; `reads`: all hits and misses of the namespace there.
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

    /// All keys are gone.
    pub fn empty_curve(&self) {
        *self.curve().state.lock() = ShortageTrial::default();
    }

    /// None before there is anything to tell.
    pub fn curve_stats(&self) -> Option<CurveStats> {
        let curve = self.curve();
        let trial = curve.state.lock();
        Some(trial.state.as_ref()?.stats(curve.sample.whole()?.1))
    }
}
