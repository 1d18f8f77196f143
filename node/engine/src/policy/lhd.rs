//! Least hit density (LHD): evicts the entry with the fewest expected hits per byte and unit of time.
//!
//! Based on N. Beckmann, H. Chen, A. Cidon, "LHD: Improving Cache Hit Rate by Maximizing Hit Density", NSDI 2018. As in
//! the paper, entries are classified by access history, and the score is learned from the ages at which hits and ends
//! of lifetime occur. The differences are:
//!
//! - Victims are not sampled. An entry waits in a [wheel](super::wheel) until its score is due to fall below a
//!   threshold. Feedback adjusts the threshold so that the wheel runs neither late nor early.
//! - Time is measured in ticks, not requests, on a logarithmic scale that needs no tuning to the cache size.
//! - The density at an age is computed up to the best later time to evict (a Gittins index), not over the whole
//!   lifetime.
//! - A small ghost table restores the class of an evicted key that returns.
//!
//! `class` classifies entries, `learner` estimates the densities, and this file applies them.

mod class;
mod learner;

pub use class::step;
pub use learner::{Densities, Learner};

use super::ghost::Ghost;
use super::sample::StripeReport;
use super::shared::NamespacePolicy;
use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, sum, wheel};
use crate::pages::Arena;
use class::{AGES, Class, age_bucket, bucket_start};
use std::sync::Arc;

/// Maximum wait in the wheel, as a fraction of the cache's turnover time. Bounds how soon an entry is re-evaluated
/// after the threshold rises. A shorter horizon causes more copying.
const HORIZON: f32 = 0.3;

/// Fraction of the horizon by which an entry may be evaluated early. Scores are not more precise than that.
const EARLY: f32 = 0.0625;

/// Minimum horizon in ticks. The wheel cannot resolve a shorter one.
const HORIZON_MIN: f32 = 8.0;

/// Feedback gain: the fraction of a segment's lateness that is applied to the threshold on each reclaim.
const GAIN: f32 = 0.02;

/// Additional initial gain, while the threshold may be far off. It has halved after `RECLAIMS_FIRST` reclaims.
const GAIN_FIRST: f32 = 0.2;
const RECLAIMS_FIRST: f32 = 8.0;

/// Minimum fraction of the walked bytes to evict. Below it, the threshold rises by [`PUSH`] per reclaim. In the long
/// run, at most four bytes are copied for each one evicted.
const EVICTED_MIN: f32 = 0.2;
const PUSH: f32 = 0.03;

/// The ghost table holds at most one 2-byte fingerprint per this many bytes of the namespace, so it takes 1/128 of the
/// memory.
const GHOST_SHARE: u64 = 256;

/// The LHD state of one store: four queues, by the time until an entry's score falls below the threshold.
#[derive(Debug, Clone)]
pub struct Lhd {
    densities: Option<Arc<Densities>>,
    ghost: Ghost,
    /// Entries with a lower hit density per byte are evicted.
    threshold: f32,
    /// The wheel's horizon in ticks, or 0 until the first reclaim.
    horizon: f32,
    /// Ticks that it takes to insert as many bytes as the store holds.
    turnover: f32,
    /// Number of reclaims so far.
    reclaims: u32,
    /// Bytes inserted, and the tick at which counting started.
    inserted: (u64, u32),
    /// Bytes recently copied by reclamation. `evicted` is the equivalent for evictions.
    copied: u64,
    evicted: u64,
}

impl Default for Lhd {
    fn default() -> Self {
        Lhd {
            densities: None,
            ghost: Ghost::new(),
            threshold: 0.0,
            horizon: 0.0,
            turnover: 0.0,
            reclaims: 0,
            inserted: (0, 0),
            copied: 0,
            evicted: 0,
        }
    }
}

impl Lhd {
    /// Replaces the hit densities in use.
    pub fn learn(&mut self, densities: Option<Arc<Densities>>) {
        self.densities = densities;
    }

    /// Returns a copy that can take over a store filled by another policy. The learned threshold and times remain valid
    /// there.
    pub fn resumed(&self, now: u32) -> Lhd {
        Lhd { inserted: (0, now), copied: 0, evicted: 0, ..self.clone() }
    }

    /// Returns the memory used in bytes, excluding the shared densities.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Lhd>() + self.ghost.memory_bytes()
    }

    /// Initializes the threshold and horizon on the first reclaim, from the age of the oldest segment.
    fn begin(&mut self, queues: &[QueueStats; QUEUES], now: u32) {
        let (items, bytes) = sum(queues);
        let mean_bytes = bytes as f32 / items.max(1) as f32;
        self.turnover = wheel::oldest_age(queues, now) as f32;
        self.horizon = self.turnover.max(HORIZON_MIN);
        let density = match &self.densities {
            Some(densities) => densities[0][age_bucket(self.horizon as u32)],
            None => 1.0 / self.horizon,
        };
        self.threshold = density / mean_bytes;
        self.inserted = (0, now);
    }

    /// Updates the turnover time and the horizon from the rate of inserts.
    fn follow_turnover(&mut self, bytes: u64, now: u32) {
        let (inserted, since) = self.inserted;
        if inserted > bytes / 16 {
            let turnover = now.wrapping_sub(since) as f32 * bytes as f32 / inserted as f32;
            self.turnover += (turnover - self.turnover) * 0.1;
            self.horizon += (turnover * HORIZON - self.horizon) * 0.1;
            self.horizon = self.horizon.max(HORIZON_MIN);
            self.inserted = (0, now);
        }
    }

    /// Returns the ticks until an entry's score falls below the threshold.
    fn left(&self, meta: &Meta, now: u32) -> f32 {
        let age = meta.age(now);
        let limit = self.threshold * meta.bytes as f32;
        let Some(densities) = &self.densities else { return 1.0 / limit - age as f32 };
        let row = &densities[Class::of(meta.uses).index()];
        let first = age_bucket(age);
        if row[first] < limit {
            return 0.0;
        }
        let below = row[first..].iter().position(|density| *density < limit);
        let last = below.map_or(AGES, |below| first + below) - 1;
        // Interpolate the age at which the score crosses the threshold. A bucket's density applies to its midpoint.
        let next = row.get(last + 1).copied().unwrap_or(0.0);
        let part = ((row[last] - limit) / (row[last] - next).max(1e-30)).clamp(0.0, 1.0);
        let (start, end) = (bucket_start(last), bucket_start(last + 1));
        (start + (end - start) * (0.5 + part) - age as f32).max(0.0)
    }

    fn queue_for(&self, meta: &Meta, now: u32) -> Option<u8> {
        wheel::queue_for(self.left(meta, now) / self.horizon, EARLY)
    }
}

impl Replacement for Lhd {
    fn use_arena(&mut self, arena: &Arc<Arena>) {
        self.ghost.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, now: u32) -> (u8, u8) {
        self.inserted.0 += u64::from(meta.bytes);
        if self.horizon == 0.0 {
            return (0, 0);
        }
        let uses = self.ghost.take(meta.hash).map_or(0, |uses| step(uses, self.turnover as u32));
        let queue = self.queue_for(&Meta { uses, ..*meta }, now);
        (queue.unwrap_or(wheel::SHORTEST), uses)
    }

    fn hit(&mut self, meta: &Meta, now: u32) -> u8 {
        step(meta.uses, meta.age(now))
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        let (items, bytes) = sum(queues);
        self.ghost.fit(items.min(bytes / GHOST_SHARE));
        if self.horizon == 0.0 {
            self.begin(queues, now);
        } else {
            self.follow_turnover(bytes, now);
        }
        let (queue, late) = wheel::most_overdue(queues, self.horizon, now);
        self.reclaims = self.reclaims.saturating_add(1);
        let gain = GAIN + GAIN_FIRST / (1.0 + self.reclaims as f32 / RECLAIMS_FIRST);
        self.threshold /= 1.0 + gain * (late.clamp(0.5, 1.5) - 1.0);
        let walked = self.copied + self.evicted;
        if walked as f32 * EVICTED_MIN > self.evicted as f32 && self.copied * 64 > bytes {
            self.threshold *= 1.0 + PUSH;
        }
        if walked > bytes / 4 {
            (self.copied, self.evicted) = (self.copied / 2, self.evicted / 2);
        }
        queue
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        match self.queue_for(meta, now) {
            Some(queue) => {
                self.copied += u64::from(meta.bytes);
                Verdict::Keep { queue, uses: meta.uses }
            }
            None => {
                self.evicted += u64::from(meta.bytes);
                self.ghost.put(meta.hash, meta.uses);
                Verdict::Evict
            }
        }
    }
}

/// The `lhd` policy. Feeds sampled requests to the namespace's learner and evicts by the learned densities.
#[derive(Debug)]
pub struct LhdPolicy {
    shared: Arc<NamespacePolicy>,
    part: StripeReport,
    /// Version of the hit densities in use.
    version: u32,
    lhd: Lhd,
}

impl LhdPolicy {
    pub fn new(shared: Arc<NamespacePolicy>) -> LhdPolicy {
        let part = shared.join();
        LhdPolicy { shared, part, version: 0, lhd: Lhd::default() }
    }
}

impl Drop for LhdPolicy {
    fn drop(&mut self) {
        self.shared.leave(&mut self.part);
    }
}

impl Replacement for LhdPolicy {
    fn use_arena(&mut self, arena: &Arc<Arena>) {
        self.lhd.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, now: u32) -> (u8, u8) {
        self.shared.count_insert(&mut self.part);
        if self.shared.sample().has(meta.hash) {
            self.shared.learn(meta.hash, now);
        }
        self.lhd.insert(meta, now)
    }

    fn hit(&mut self, meta: &Meta, now: u32) -> u8 {
        if self.shared.sample().has(meta.hash) {
            self.shared.learn(meta.hash, now);
        }
        self.lhd.hit(meta, now)
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        let (items, bytes) = sum(queues);
        self.shared.sample().report(&mut self.part, items, bytes);
        if let Some(densities) = self.shared.densities_since(&mut self.version) {
            self.lhd.learn(Some(densities));
        }
        self.lhd.reclaim_from(queues, now)
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        self.lhd.verdict(meta, now)
    }
}
