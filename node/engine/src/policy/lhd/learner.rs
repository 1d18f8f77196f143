//! Learns LHD's hit densities from the intervals between requests for sampled keys.
//!
//! A *track* stores a sampled key's last request time and access history. A request that finds its key's track counts
//! as a *hit* for that class and age. The hit rate at an age is the hits divided by the time that tracks have spent at
//! that age. That time follows from the ages at which intervals *end*: by a hit, by the replacement of the track, or,
//! provisionally, now. Tracks reach back about four times as far as the cache, so the value of entries evicted long ago
//! is known too.
//!
//! Hits and time decay together, so the estimate for a class stays the same while that class has no entries.
//!
//! Learning depends only on the requests, not on the cache's contents. All stripes of a namespace and `auto`'s shadows
//! therefore share one learner, which takes about 290 KiB.

use super::class::{AGES, CLASSES, Class, INTERVALS, age_bucket, age_position, bucket_start, step};
use crate::policy::sample::{HELD_MAX, is_sampled};
use std::sync::Arc;

/// Number of tracks, organized in sets of `WAYS`.
const TRACKS: usize = 4 * HELD_MAX as usize;
const WAYS: usize = 8;

/// Number of hits and ends between recomputations of the densities: `LESSON` at first, `LATER_LESSON` once there is
/// enough data.
const LESSON: u32 = TRACKS as u32 / 128;
const LATER_LESSON: u32 = TRACKS as u32 / 16;

/// Number of hits and ends after which all counts are halved.
const MEMORY: u32 = 2 * TRACKS as u32;

/// Weight of the prior of a *family*, the classes with the same access count, in observations. The prior is the age
/// distribution of all classes combined.
const PRIOR: f32 = 30.0;

/// Weight of a class's prior, in hits at each age. The prior is the hit rate of its family.
const PRIOR_HITS: f32 = 1.0;

/// Number of tracks counted in one step of an update, which a request waits for. Each later step computes one family.
const TRACKS_PER_STEP: usize = 2048;

/// The factor by which a density is discounted per age bucket. If the workload changes, older entries lose their value
/// first.
const AGE_DISCOUNT: f32 = 0.966;

/// The factor by which an expected hit is discounted per age bucket that it lies ahead, because it is less certain.
const WAIT_DISCOUNT: f32 = 0.85;

/// The factor by which a density rises from one family to the next. Evicting an entry may also lose its history.
const HISTORY_BONUS: f32 = 1.06;

#[derive(Clone, Copy, Debug, Default)]
struct Track {
    /// The key's mixed hash, which is unique within a set.
    tag: u32,
    used: u32,
    uses: u8,
    is_set: bool,
}

impl Track {
    /// Counts the end of the current interval. It is split between the two nearest bucket boundaries.
    #[inline]
    fn end(&self, ends: &mut AgeCounts, now: u32) {
        let (bucket, part) = age_position(now.wrapping_sub(self.used));
        let row = &mut ends[Class::of(self.uses).index()];
        row[bucket] += 1.0 - part;
        row[(bucket + 1).min(AGES - 1)] += part;
    }
}

type AgeCounts = [[f32; AGES]; CLASSES];

/// Expected hits per tick, by class and age, assuming that the entry is evicted at the best later time.
pub type Densities = [[f32; AGES]; CLASSES];

#[derive(Debug)]
pub struct Learner {
    tracks: Box<[Track; TRACKS]>,
    hits: Box<AgeCounts>,
    ends: Box<AgeCounts>,
    /// Hits and ends since the densities were last computed. `undecayed` counts those since the counts were last
    /// halved.
    unlearnt: u32,
    undecayed: u32,
    knows_much: bool,
    tracked: u64,
    update: Option<Box<Update>>,
}

/// A computation of the densities that is in progress.
#[derive(Debug)]
struct Update {
    /// The factor by which all counts decay.
    decay: f32,
    /// Number of tracks counted, and of classes computed.
    tracks: usize,
    classes: usize,
    /// The densities of the computed classes, and the ends of the others.
    rows: AgeCounts,
    /// The hits and ends of all classes, scaled to the weight of a prior.
    prior: [[f32; AGES]; 2],
}

impl Learner {
    /// Memory used in bytes, including three versions of the densities.
    pub const MEMORY_BYTES: usize = TRACKS * size_of::<Track>() + 5 * size_of::<AgeCounts>();

    pub fn new() -> Learner {
        let counts = || Box::new([[0.0; AGES]; CLASSES]);
        Learner {
            tracks: Box::new([Track::default(); TRACKS]),
            hits: counts(),
            ends: counts(),
            unlearnt: 0,
            undecayed: 0,
            knows_much: false,
            tracked: 0,
            update: None,
        }
    }

    /// Returns the number of tracked keys.
    pub fn tracked(&self) -> u64 {
        self.tracked
    }

    /// Records a request for a sampled key.
    pub fn observe(&mut self, mixed: u32, now: u32) {
        // The low bits select the sample, so mix in other bits to select the set.
        let set = (mixed.rotate_left(12).wrapping_mul(0x9e37_79b1) >> 16) as usize % (TRACKS / WAYS) * WAYS;
        let set = &mut self.tracks[set..set + WAYS];

        let age = |track: &Track| now.wrapping_sub(track.used);
        if let Some(track) = set.iter_mut().find(|track| track.is_set && track.tag == mixed) {
            let age = age(track);
            self.hits[Class::of(track.uses).index()][age_bucket(age)] += 1.0;
            track.end(&mut self.ends, now);
            track.used = now;
            track.uses = step(track.uses, age);
        } else {
            let new = Track { tag: mixed, used: now, uses: 0, is_set: true };
            if let Some(place) = set.iter_mut().find(|track| !track.is_set) {
                *place = new;
                self.tracked += 1;
                return;
            }
            let Some(oldest) = set.iter_mut().max_by_key(|track| age(track)) else { return };
            oldest.end(&mut self.ends, now);
            *oldest = new;
        }

        self.unlearnt += 1;
    }

    /// Drops the tracks of keys that are not in the reduced sample.
    pub fn retain(&mut self, halvings: u32, now: u32) {
        for track in self.tracks.iter_mut().filter(|track| track.is_set && !is_sampled(track.tag, halvings)) {
            track.end(&mut self.ends, now);
            track.is_set = false;
            self.tracked -= 1;
        }
    }

    /// Runs one step of recomputing the densities, if that is due. Returns them after the last step. Updates
    /// are rare until the namespace `evicts`.
    pub fn update(&mut self, now: u32, evicts: bool) -> Option<Arc<Densities>> {
        let interval = match (evicts, self.knows_much) {
            (false, _) => MEMORY,
            (true, false) => LESSON,
            (true, true) => LATER_LESSON,
        };

        if self.update.is_none() && self.unlearnt >= interval {
            self.undecayed += std::mem::take(&mut self.unlearnt);
            let decays = self.undecayed >= MEMORY;
            if decays {
                self.undecayed = 0;
                self.knows_much = true;
            }
            self.update = Some(Update::new(if decays { 0.5 } else { 1.0 }));
        }

        let densities = self.update.as_mut()?.step(&self.tracks, &mut self.hits, &mut self.ends, now)?;
        self.update = None;
        Some(densities)
    }
}

impl Update {
    #[cold]
    fn new(decay: f32) -> Box<Update> {
        Box::new(Update { decay, tracks: 0, classes: 0, rows: [[0.0; AGES]; CLASSES], prior: [[0.0; AGES]; 2] })
    }

    #[cold]
    fn step(
        &mut self,
        tracks: &[Track; TRACKS],
        hits: &mut AgeCounts,
        ends: &mut AgeCounts,
        now: u32,
    ) -> Option<Arc<Densities>> {
        if self.tracks < TRACKS {
            for track in tracks[self.tracks..][..TRACKS_PER_STEP].iter().filter(|track| track.is_set) {
                track.end(&mut self.rows, now);
            }
            self.tracks += TRACKS_PER_STEP;
            return None;
        }

        if self.classes == 0 {
            // Arithmetic on subnormal numbers is slow.
            let decayed = |count: f32| if count.abs() < 1e-6 { 0.0 } else { count * self.decay };
            for count in hits.as_flattened_mut() {
                *count = decayed(*count);
            }
            for (ended, open) in ends.as_flattened_mut().iter_mut().zip(self.rows.as_flattened_mut()) {
                // Open intervals will be counted in full again, so their decay is kept as negative ends.
                let total = decayed(*ended + *open);
                *ended = total - *open;
                *open = total;
            }

            self.prior = [sum(hits, &[0.0; AGES]), sum(&self.rows, &[0.0; AGES])];
            let weight = PRIOR / self.prior.as_flattened().iter().sum::<f32>().max(1.0);
            for count in self.prior.as_flattened_mut() {
                *count *= weight;
            }
        }

        let family = self.classes..self.classes + if self.classes == 0 { 1 } else { INTERVALS };
        let bonus = HISTORY_BONUS.powi((family.end / INTERVALS) as i32);
        self.classes = family.end;

        let hits = &hits[family.clone()];
        let rows = &mut self.rows[family];
        let common = hit_rates(&sum(hits, &self.prior[0]), &sum(rows, &self.prior[1]), &[0.0; AGES]);
        let of_family = densities(&common, bonus);
        let is_only_class = rows.len() == 1;
        for (row, hits) in rows.iter_mut().zip(hits) {
            let has_own_data = !is_only_class && *row != [0.0; AGES];
            *row = if has_own_data { densities(&hit_rates(hits, row, &common), bonus) } else { of_family };
        }

        (self.classes >= CLASSES).then(|| Arc::new(self.rows))
    }
}

fn sum(rows: &[[f32; AGES]], prior: &[f32; AGES]) -> [f32; AGES] {
    std::array::from_fn(|age| prior[age] + rows.iter().map(|row| row[age]).sum::<f32>())
}

/// Returns the hits per tick at risk at each age. Where there are few observations, the result is close to `prior`.
fn hit_rates(hits: &[f32; AGES], ends: &[f32; AGES], prior: &[f32; AGES]) -> [f32; AGES] {
    let mut rates = [0.0; AGES];
    let mut older = 0.0;
    for age in (0..AGES).rev() {
        let width = bucket_start(age + 1) - bucket_start(age);
        let (prior_hits, prior_time) =
            if prior[age] > 0.0 { (PRIOR_HITS, PRIOR_HITS / prior[age]) } else { (0.0, 0.0) };
        // The lower bound covers rounding errors in the sum.
        rates[age] = (hits[age] + prior_hits) / f32::max(older * width + prior_time, 0.1 * width);
        older += ends[age];
    }

    rates
}

/// Computes one class's densities from its hit rates, and multiplies them by `scale`.
///
/// From a given age, keeping the entry until some later age yields an expected number of hits over an expected time.
/// The density is the best such ratio, because an entry is evicted once its value has dropped.
fn densities(rates: &[f32; AGES], mut scale: f32) -> [f32; AGES] {
    let mut chance = [0.0; AGES];
    let mut stay = [0.0; AGES];
    for (age, &rate) in rates.iter().enumerate() {
        let width = bucket_start(age + 1) - bucket_start(age);
        chance[age] = if rate > 0.0 { -(-rate * width).exp_m1() } else { 0.0 };
        stay[age] = if rate > 0.0 { chance[age] / rate } else { width };
    }

    let last_hit = chance.iter().rposition(|chance| *chance > 0.0).unwrap_or(0);
    std::array::from_fn(|from| {
        scale *= AGE_DISCOUNT;
        let mut weight = scale;
        let mut hits = 0.0f32;
        let mut time = 0.0f32;
        let mut alive = 1.0f32;
        let mut best = 0.0f32;
        for age in from..last_hit + 1 {
            hits += alive * chance[age] * weight;
            weight *= WAIT_DISCOUNT;
            time += alive * stay[age];
            best = best.max(hits / time);
            alive *= 1.0 - chance[age];
            if alive < 0.02 {
                break;
            }
        }

        // If no hits are expected, break the tie in favour of the younger entry.
        best + 1e-12 / bucket_start(from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_reuse_intervals_have_higher_density() {
        let mut learner = Learner::new();
        let mut key = 1_000_000u32;
        for now in 0..60_000u32 {
            // Ten keys recur every 20 ticks, a hundred recur every 2000 ticks, and the rest never recur.
            learner.observe(
                match now % 4 {
                    0 | 1 => now / 2 % 10 + 1,
                    2 if now % 20 == 2 => 1000 + now / 20 % 100,
                    _ => {
                        key += 1;
                        key.wrapping_mul(0x9e37_79b1)
                    }
                },
                now,
            );
        }
        let densities = (0..100).find_map(|_| learner.update(60_000, true)).expect("an update is due");
        let often = step(step(step(0, 20), 20), 20);
        let seldom = step(step(step(0, 2000), 2000), 2000);
        let at = |uses: u8, age: u32| densities[Class::of(uses).index()][age_bucket(age)];
        assert!(at(often, 5) > 4.0 * at(seldom, 5), "{} {}", at(often, 5), at(seldom, 5));
        assert!(at(seldom, 1500) > at(0, 1500));
        assert!(at(often, 10) > at(often, 1000), "an overdue entry has a lower density");
    }

    #[test]
    fn shrinking_the_sample_drops_other_keys() {
        let mut learner = Learner::new();
        (0..1000).for_each(|key| learner.observe(key, key));
        let before = learner.tracked();
        learner.retain(1, 1000);
        assert_eq!((before, learner.tracked()), (1000, 500));
    }
}
