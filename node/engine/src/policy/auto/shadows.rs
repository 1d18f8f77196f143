//! Shadow simulations that choose the policy for `auto`.
//!
//! Each candidate runs a metadata-only store on the sampled requests, with a proportional share of the memory. For each
//! pair of candidates, the requests that one hit and the other missed are counted; requests with the same outcome carry
//! no information. A candidate takes over when it leads by enough standard deviations of that count.
//!
//! Hit density is preferred: it is chosen as soon as LRU is not better, and the others must clearly beat it. LRU is the
//! baseline: a policy that falls behind LRU is replaced immediately.

use super::Choice;
use crate::pages::Arena;
use crate::policy::cost::Cost;
use crate::policy::lhd::{Densities, Lhd, step};
use crate::policy::lru::Lru;
use crate::policy::mini::Mini;
use crate::policy::s3_fifo::S3Fifo;
use crate::policy::sample::{HELD_MIN, adapted, is_sampled, mixed};
use crate::policy::{Meta, Policy, QUEUES, QueueStats, Replacement, Verdict};
use std::sync::Arc;

const POLICIES: [Policy; 4] = [Policy::Lru, Policy::Lhd, Policy::Cost, Policy::S3Fifo];
const LRU: usize = 0;
const LHD: usize = 1;
const CANDIDATES: usize = POLICIES.len();

/// Approximate maximum number of sampled entries in a shadow.
const HELD_MAX: u64 = 2048;

/// Number of sampled requests between evaluations.
const EVALUATION_INTERVAL: u32 = 128;

/// The counts are halved after this many sampled requests per entry in a shadow.
const MEMORY: u64 = 16;

/// Requirements for replacing the current policy: a lead of `SIGMAS` standard deviations and `MARGIN` of the misses.
/// Replacing hit density also takes `EVIDENCE` requests per shadow entry, because a short-lived lead on a sample often
/// disappears before it pays off.
const SIGMAS: f32 = 7.0;
const MARGIN: f32 = 0.03;
const EVIDENCE: f32 = 16.0;

/// Lead in standard deviations at which LRU replaces the current policy.
const GUARD_SIGMAS: f32 = 4.0;

/// Hit density takes over unless the current policy leads it by this many standard deviations: `LRU_SIGMAS` for LRU,
/// `FAVOUR_SIGMAS` for the others.
const LRU_SIGMAS: f32 = 1.0;
const FAVOUR_SIGMAS: f32 = 2.0;

/// Number of segments in a shadow's store.
const SEGMENTS: u64 = 64;

/// A policy that `auto` can choose.
#[derive(Debug, Clone)]
pub enum CandidatePolicy {
    Lru(Lru),
    Lhd(Box<Lhd>),
    Cost(Box<Cost>),
    S3Fifo(S3Fifo),
}

impl Default for CandidatePolicy {
    fn default() -> CandidatePolicy {
        CandidatePolicy::Lru(Lru::default())
    }
}

impl CandidatePolicy {
    fn new(index: usize) -> CandidatePolicy {
        match POLICIES[index] {
            Policy::Lhd => CandidatePolicy::Lhd(Box::default()),
            Policy::Cost => CandidatePolicy::Cost(Box::default()),
            Policy::S3Fifo => CandidatePolicy::S3Fifo(S3Fifo::default()),
            _ => CandidatePolicy::default(),
        }
    }

    pub fn learn(&mut self, densities: &Arc<Densities>) {
        if let CandidatePolicy::Lhd(lhd) = self {
            lhd.learn(Some(Arc::clone(densities)));
        }
    }

    /// Returns a copy that can take over a store filled by another policy.
    fn resumed(&self, now: u32) -> CandidatePolicy {
        match self {
            CandidatePolicy::Lhd(lhd) => CandidatePolicy::Lhd(Box::new(lhd.resumed(now))),
            other => other.clone(),
        }
    }

    fn policy(&mut self) -> &mut dyn Replacement {
        match self {
            CandidatePolicy::Lru(policy) => policy,
            CandidatePolicy::Lhd(policy) => policy.as_mut(),
            CandidatePolicy::Cost(policy) => policy.as_mut(),
            CandidatePolicy::S3Fifo(policy) => policy,
        }
    }
}

impl Replacement for CandidatePolicy {
    fn use_arena(&mut self, arena: &Arc<Arena>) {
        self.policy().use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, now: u32) -> (u8, u8) {
        self.policy().insert(meta, now)
    }

    /// Updates `uses` in a format that all candidates share, so that the next policy finds the data that it needs. The
    /// low bits are the count for `cost` and `s3-fifo`, and the high bits are the reuse interval for hit density. LRU
    /// ignores both.
    #[inline]
    fn hit(&mut self, meta: &Meta, now: u32) -> u8 {
        let uses = step(meta.uses, meta.age(now));
        match self {
            CandidatePolicy::Lru(_) | CandidatePolicy::Lhd(_) => uses,
            CandidatePolicy::Cost(policy) => policy.hit(meta, now) & 15 | uses & 0xf0,
            CandidatePolicy::S3Fifo(policy) => policy.hit(meta, now) & 15 | uses & 0xf0,
        }
    }

    fn samples_wanted(&mut self) -> usize {
        self.policy().samples_wanted()
    }

    fn sample(&mut self, meta: &Meta, weight: u32, now: u32) {
        self.policy().sample(meta, weight, now);
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        self.policy().reclaim_from(queues, now)
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        let interval = meta.uses & 0xf0;
        match (self.policy().verdict(meta, now), self) {
            (Verdict::Keep { queue, uses }, CandidatePolicy::Cost(_) | CandidatePolicy::S3Fifo(_)) => {
                Verdict::Keep { queue, uses: uses & 15 | interval }
            }
            (verdict, _) => verdict,
        }
    }
}

#[derive(Debug)]
struct Shadow {
    candidate: CandidatePolicy,
    store: Mini,
    /// Decayed number of misses on the sampled requests.
    misses: f32,
}

/// The shadow simulations of one namespace.
#[derive(Debug)]
pub struct Shadows {
    /// One shadow per candidate. Only LRU exists until the first eviction, because until then all would hold the same
    /// entries.
    shadows: Vec<Shadow>,
    chosen: usize,
    /// Tick of the last policy change.
    since: u32,
    changes: u32,
    /// One key in 2^`halvings` is simulated.
    halvings: u32,
    /// Capacity of each shadow in bytes, or 0 if not known yet.
    capacity: u64,
    /// Decayed number of requests. `ahead[a][b]` is the decayed number that candidate `a` hit and `b` missed.
    requests: f32,
    ahead: [[f32; CANDIDATES]; CANDIDATES],
    /// Requests since the last evaluation. `undecayed` counts those since the counts were last halved.
    unseen: u32,
    undecayed: u64,
    densities: Option<Arc<Densities>>,
}

impl Shadows {
    /// Approximate upper bound on the memory used, in bytes.
    pub const MEMORY_MAX: usize = 448 << 10;

    pub fn new() -> Shadows {
        let first = Shadow { candidate: CandidatePolicy::new(LRU), store: Mini::new(u64::MAX, SEGMENTS), misses: 0.0 };
        Shadows {
            shadows: vec![first],
            chosen: LRU,
            since: 0,
            changes: 0,
            halvings: 0,
            capacity: 0,
            requests: 0.0,
            ahead: Default::default(),
            unseen: 0,
            undecayed: 0,
            densities: None,
        }
    }

    /// Returns the number of policy changes so far.
    pub fn generation(&self) -> u32 {
        self.changes
    }

    pub fn learn(&mut self, densities: &Arc<Densities>) {
        self.densities = Some(Arc::clone(densities));
        for shadow in &mut self.shadows {
            shadow.candidate.learn(densities);
        }
    }

    /// Adapts the sampling rate to `items`. The shadows' keys must be a subset of the namespace's sample, which has
    /// `seen` halvings.
    fn resample(&mut self, seen: u32, items: u64) {
        let halvings = adapted(self.halvings, items, HELD_MAX).max(seen);
        if halvings == self.halvings {
            return;
        }

        self.halvings = halvings;
        for shadow in &mut self.shadows {
            shadow.store.retain(|hash| is_sampled(mixed(hash), halvings));
        }
    }

    /// Simulates a request for a key in the namespace's sample, which has `seen` halvings. `whole` is the namespace's
    /// entries and bytes, known after the first eviction.
    pub fn request(&mut self, meta: &Meta, now: u32, seen: u32, whole: Option<(u64, u64)>) {
        let Meta { hash, bytes, .. } = *meta;
        // Candidates that favour small entries may hold more entries than the real cache.
        let held = self.shadows.iter().map(|shadow| shadow.store.len() as u64).sum::<u64>() << self.halvings;
        let mean = held / self.shadows.len() as u64;
        self.resample(seen, whole.map_or(mean, |whole| whole.0.max(mean)));
        if !is_sampled(mixed(hash), self.halvings) {
            return;
        }

        if let Some((_, bytes)) = whole {
            self.set_capacity((bytes >> self.halvings).max(1));
        }

        let mut hits = [false; CANDIDATES];
        for (shadow, hit) in self.shadows.iter_mut().zip(&mut hits) {
            *hit = shadow.store.request(&mut shadow.candidate, hash, bytes, now);
        }
        if self.capacity == 0 {
            return;
        }

        self.count(hits);
        self.unseen += 1;
        if self.unseen >= EVALUATION_INTERVAL {
            self.unseen = 0;
            self.choose(now);
            self.decay();
        }
    }

    fn set_capacity(&mut self, capacity: u64) {
        if self.capacity == 0 {
            for index in 1..CANDIDATES {
                let mut candidate = CandidatePolicy::new(index);
                if let Some(densities) = &self.densities {
                    candidate.learn(densities);
                }
                let store = self.shadows[LRU].store.clone();
                self.shadows.push(Shadow { candidate, store, misses: 0.0 });
            }
        }

        if capacity != self.capacity {
            self.capacity = capacity;
            for shadow in &mut self.shadows {
                shadow.store.set_capacity(capacity);
            }
        }
    }

    fn count(&mut self, hits: [bool; CANDIDATES]) {
        self.requests += 1.0;
        self.undecayed += 1;
        for (shadow, hit) in self.shadows.iter_mut().zip(hits) {
            shadow.misses += f32::from(u8::from(!hit));
        }

        if hits != [hits[0]; CANDIDATES] {
            for (row, first) in self.ahead.iter_mut().zip(hits) {
                for (count, second) in row.iter_mut().zip(hits) {
                    *count += f32::from(u8::from(first && !second));
                }
            }
        }
    }

    fn decay(&mut self) {
        if self.undecayed > MEMORY * self.held() as u64 {
            self.undecayed = 0;
            self.requests *= 0.5;
            for shadow in &mut self.shadows {
                shadow.misses *= 0.5;
            }
            for count in self.ahead.as_flattened_mut() {
                *count *= 0.5;
            }
        }
    }

    fn held(&self) -> usize {
        self.shadows.iter().map(|shadow| shadow.store.len()).max().unwrap_or(0)
    }

    /// Returns the lead of `first` over `second` in standard deviations.
    fn lead(&self, first: usize, second: usize) -> f32 {
        let won = self.ahead[first][second];
        let lost = self.ahead[second][first];
        (won - lost) / (won + lost).max(1.0).sqrt()
    }

    fn choose(&mut self, now: u32) {
        let wanted = self.wanted();
        if wanted != self.chosen {
            self.chosen = wanted;
            self.since = now;
            self.changes += 1;
        }
    }

    /// Returns the candidate that should be in use, according to the counts.
    fn wanted(&self) -> usize {
        if self.held() < HELD_MIN || self.densities.is_none() {
            return LRU;
        }

        let misses = |index: usize| self.shadows[index].misses;
        let by_misses = (0..CANDIDATES).min_by(|a, b| misses(*a).total_cmp(&misses(*b)));
        let best = by_misses.unwrap_or(LHD);
        let chosen = self.chosen;
        if chosen != LRU && self.lead(LRU, chosen) > GUARD_SIGMAS {
            return LRU;
        }

        let has_seen_enough = chosen != LHD || self.requests > EVIDENCE * self.held() as f32;
        let is_clear = self.lead(best, chosen) > SIGMAS && misses(best) < misses(chosen) * (1.0 - MARGIN);
        if has_seen_enough && is_clear {
            return best;
        }

        let sigmas = if chosen == LRU { LRU_SIGMAS } else { FAVOUR_SIGMAS };
        if chosen != LHD && self.lead(chosen, LHD) < sigmas {
            return LHD;
        }
        chosen
    }

    /// Returns a copy of the chosen policy, ready to take over an existing store.
    pub fn chosen(&self, now: u32) -> CandidatePolicy {
        self.shadows.get(self.chosen).map_or_else(CandidatePolicy::default, |shadow| shadow.candidate.resumed(now))
    }

    /// Returns the current choice. `since_ms` is left at 0, because only ticks are known here.
    pub fn choice(&self) -> Choice {
        let policy = POLICIES[self.chosen];
        let ratio = |shadow: &Shadow| f64::from(shadow.misses / self.requests.max(1.0));
        let is_tried = self.capacity > 0 && self.requests > 0.0;
        let tried = POLICIES.into_iter().zip(self.shadows.iter().map(ratio));
        let candidates: Vec<(Policy, f64)> = if is_tried { tried.collect() } else { Vec::new() };
        let reason = self.reason(&candidates);
        Choice {
            policy,
            since_ms: 0,
            changes: self.changes,
            sampled_entries: self.held() as u64,
            sample_rate: (-f64::from(self.halvings)).exp2(),
            candidates,
            reason,
        }
    }

    /// Returns the tick of the last policy change, if any.
    pub fn since(&self) -> Option<u32> {
        (self.changes > 0).then_some(self.since)
    }

    fn reason(&self, candidates: &[(Policy, f64)]) -> String {
        let held = self.held();
        if candidates.is_empty() {
            return "no evictions yet".to_owned();
        }
        if held < HELD_MIN {
            return format!("{held} sampled entries are too few to compare policies");
        }

        let other = candidates.iter().enumerate().filter(|(index, _)| *index != self.chosen).map(|(_, other)| other);
        let best = other.min_by(|a, b| a.1.total_cmp(&b.1)).copied().unwrap_or((Policy::Lru, 1.0));
        let (policy, ratio) = candidates[self.chosen];

        // The sample includes writes and ignores expiry, so its miss ratios differ from what clients see. They are only
        // comparable with each other.
        let percent = 100.0 * ((ratio - best.1) / best.1.max(f64::MIN_POSITIVE)).min(9.99);
        let word = if percent > 0.0 { "more" } else { "less" };
        format!(
            "{policy} misses {:.1} % {word} than {}, in a sample of {:.0} requests",
            percent.abs(),
            best.0,
            self.requests
        )
    }

    /// Returns the memory used, in bytes.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        let of = |candidate: &CandidatePolicy| match candidate {
            CandidatePolicy::Lru(_) => 0,
            CandidatePolicy::Lhd(lhd) => lhd.memory_bytes(),
            CandidatePolicy::Cost(cost) => cost.memory_bytes(),
            CandidatePolicy::S3Fifo(s3_fifo) => s3_fifo.memory_bytes(),
        };
        size_of::<Shadows>()
            + self.shadows.iter().map(|shadow| of(&shadow.candidate) + shadow.store.memory_bytes()).sum::<usize>()
    }
}
