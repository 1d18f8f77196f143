//! Least hit density (LHD): evicts the entry with the fewest expected hits per byte and unit of time.
//!
//! Based on N. Beckmann, H. Chen, A. Cidon, "LHD: Improving Cache Hit Rate by Maximizing Hit Density", NSDI 2018. As in
//! the paper, entries are classified by access history, and the score is learned from the ages at which hits and ends
//! of lifetime occur. The differences are:
//!
//! - Victims are not sampled. An entry waits in a [wheel](super::wheel) until its score is due to fall below a
//!   threshold. The threshold is a low percentile of the scores in a sample of the stored entries.
//! - Time is measured in ticks, not requests, on a logarithmic scale that needs no tuning to the cache size.
//! - The density at an age is computed up to the best later time to evict (a Gittins index), not over the whole
//!   lifetime.
//! - A small ghost table restores the class of an evicted key that returns.
//!
//! `class` classifies entries, `learner` estimates the densities, `residents` holds the sample, and this file applies them.

mod class;
mod learner;
mod residents;

pub use class::step;
pub use learner::{Densities, Learner};

use super::ghost::Ghost;
use super::sample::StripeReport;
use super::shared::NamespacePolicy;
use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, sum, wheel};
use crate::pages::Arena;
use class::{AGES, Class, age_bucket, age_position, bucket_start};
use residents::Residents;
use std::sync::Arc;

/// Maximum wait in the wheel, as a fraction of the cache's turnover time. Bounds how soon an entry is re-evaluated
/// after the threshold rises. A shorter horizon causes more copying.
const HORIZON: f32 = 0.7;

/// Fraction of the horizon by which an entry may be evaluated early. Scores are not more precise than that.
const EARLY: f32 = 0.0625;

/// Minimum horizon in ticks. The wheel cannot resolve a shorter one.
const HORIZON_MIN: f32 = 8.0;

/// Maximum ratio of one measured turnover time to the current estimate. A pause in the writes would otherwise stretch the
/// horizon until all entries share the shortest queue and are copied again and again.
const TURNOVER_GROWTH_MAX: f32 = 2.0;

/// Share of the stored bytes whose score is below the threshold. A smaller share is more precise, and copies more.
const EVICTABLE: f32 = 0.09;

/// An entry is not worth copying if it has been idle for this fraction of the turnover time, and expects fewer hits than
/// this in a whole turnover. Otherwise a flood of unread keys would be copied several times.
const WORTHLESS_AGE: f32 = 0.7;
const WORTHLESS_HITS: f32 = 0.005;

/// Number of evicted keys that the ghost table remembers per stored entry.
const GHOSTS_PER_ENTRY: u64 = 4;

/// The assumed age of an evicted key that returns, as a fraction of the turnover time.
const GHOST_AGE: f32 = 0.7;

/// The ghost table holds at most one 2-byte fingerprint per this many bytes of the namespace, so it takes 1/128 of the
/// memory.
const GHOST_SHARE: u64 = 256;

/// The LHD state of one store: four queues, by the time until an entry's score falls below the threshold.
#[derive(Debug, Clone, Default)]
pub struct Lhd {
    densities: Option<Arc<Densities>>,
    ghost: Ghost,
    /// Entries with a lower hit density per byte are evicted.
    threshold: f32,
    /// The wheel's horizon in ticks, or 0 until the first reclaim.
    horizon: f32,
    /// Ticks that it takes to insert as many bytes as the store holds.
    turnover: f32,
    residents: Residents,
    /// Bytes inserted, and the tick at which counting started.
    inserted: (u64, u32),
}

impl Lhd {
    /// Replaces the hit densities in use.
    pub fn learn(&mut self, densities: Option<Arc<Densities>>) {
        self.densities = densities;
        self.residents.rescore();
    }

    /// Returns a copy that can take over a store filled by another policy. The learned threshold and times remain valid
    /// there.
    pub fn resumed(&self, now: u32) -> Lhd {
        Lhd { inserted: (0, now), residents: Residents::default(), ..self.clone() }
    }

    /// Returns the memory used in bytes, excluding the shared densities.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Lhd>() + self.ghost.memory_bytes() + self.residents.memory_bytes()
    }

    /// Initializes the horizon on the first reclaim, from the age of the oldest segment.
    fn begin(&mut self, queues: &[QueueStats; QUEUES], now: u32) {
        self.turnover = wheel::oldest_age(queues, now) as f32;
        self.horizon = self.turnover.max(HORIZON_MIN);
        self.inserted = (0, now);
    }

    /// Updates the turnover time and the horizon from the rate of inserts.
    fn follow_turnover(&mut self, bytes: u64, now: u32) {
        let (inserted, since) = self.inserted;
        if inserted > bytes / 16 {
            let turnover = now.wrapping_sub(since) as f32 * bytes as f32 / inserted as f32;
            let turnover = turnover.min(self.turnover.max(HORIZON_MIN) * TURNOVER_GROWTH_MAX);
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
        let start = bucket_start(last);
        let end = bucket_start(last + 1);
        (start + (end - start) * (0.5 + part) - age as f32).max(0.0)
    }

    fn queue_for(&self, meta: &Meta, now: u32) -> u8 {
        wheel::queue_for(self.left(meta, now) / self.horizon, EARLY).unwrap_or(wheel::SHORTEST)
    }
}

/// Returns an entry's expected hits per tick and byte.
fn score(densities: Option<&Densities>, class: Class, age: u32, bytes: u32) -> f32 {
    let Some(densities) = densities else { return 1.0 / (wheel::ticks(age) * bytes as f32) };

    let row = &densities[class.index()];
    // Interpolating breaks ties within an age bucket, which can hold a third of the entries.
    let (bucket, part) = age_position(age);
    (row[bucket] + (row[(bucket + 1).min(AGES - 1)] - row[bucket]) * part / 2.0) / bytes as f32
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
        let uses = self.ghost.take(meta.hash).map_or(0, |uses| step(uses, (self.turnover * GHOST_AGE) as u32));
        (self.queue_for(&Meta { uses, ..*meta }, now), uses)
    }

    fn hit(&mut self, meta: &Meta, now: u32) -> u8 {
        step(meta.uses, meta.age(now))
    }

    fn samples_wanted(&mut self) -> usize {
        self.residents.wanted()
    }

    fn sample(&mut self, meta: &Meta, weight: u32, now: u32) {
        self.residents.add(meta, weight, now);
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        let (items, bytes) = sum(queues);
        self.ghost.fit((items * GHOSTS_PER_ENTRY).min(bytes / GHOST_SHARE));

        if self.horizon == 0.0 {
            self.begin(queues, now);
        } else {
            self.follow_turnover(bytes, now);
        }

        self.threshold = self.residents.percentile(EVICTABLE, self.densities.as_deref()).unwrap_or(self.threshold);
        wheel::most_overdue(queues, self.horizon, now).0
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        self.residents.count_walked();
        let score = score(self.densities.as_deref(), Class::of(meta.uses), meta.age(now), meta.bytes);
        let is_worthless = meta.age(now) as f32 > self.turnover * WORTHLESS_AGE
            && score * meta.bytes as f32 * self.turnover < WORTHLESS_HITS;
        if score > self.threshold && !is_worthless {
            return Verdict::Keep { queue: self.queue_for(meta, now), uses: meta.uses };
        }

        self.ghost.put(meta.hash, meta.uses);
        Verdict::Evict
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

    fn samples_wanted(&mut self) -> usize {
        self.lhd.samples_wanted()
    }

    fn sample(&mut self, meta: &Meta, weight: u32, now: u32) {
        self.lhd.sample(meta, weight, now);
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
