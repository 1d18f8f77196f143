//! A rolling sample of a store's entries, from which LHD takes its eviction threshold.
//!
//! The sample is renewed in proportion to the entries that reclamation walks. That bounds its cost, and a threshold that
//! is too low corrects itself, because it makes reclamation walk further.

use super::class::Class;
use super::{Densities, score};
use crate::policy::Meta;
use std::collections::VecDeque;

/// A smaller sample makes the threshold noisy, which costs hits when the popular keys change.
const SAMPLES: usize = 256;

/// Number of walked entries that pay for one new sample.
const WALKED_PER_SAMPLE: usize = 4;

/// Minimum number of new samples for which the percentile is recomputed.
const RENEWED_MIN: usize = SAMPLES / 8;

#[derive(Clone, Debug, Default)]
pub struct Residents {
    samples: VecDeque<Resident>,
    walked: usize,
    has_begun: bool,
    /// Whether an entry was added since the last request.
    is_renewed: bool,
    is_scored: bool,
}

#[derive(Clone, Copy, Debug)]
struct Resident {
    class: Class,
    /// Age in ticks at the time of sampling.
    age: u32,
    bytes: u32,
    /// The stored bytes that this entry stands for.
    weight: f32,
}

impl Residents {
    pub fn count_walked(&mut self) {
        self.walked += 1;
    }

    /// Returns the number of entries to add now.
    pub fn wanted(&mut self) -> usize {
        let due = (self.walked / WALKED_PER_SAMPLE).min(SAMPLES);
        if !std::mem::replace(&mut self.has_begun, true) {
            return SAMPLES;
        } else if due < RENEWED_MIN {
            return 0;
        }

        // If the store has found nothing to sample, an outdated threshold must not block eviction.
        if !std::mem::take(&mut self.is_renewed) {
            self.samples.drain(..due.min(self.samples.len()));
        }

        self.walked = 0;
        self.is_scored = false;
        due
    }

    pub fn add(&mut self, meta: &Meta, weight: u32, now: u32) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }

        let class = Class::of(meta.uses);
        let weight = meta.bytes as f32 * weight as f32;
        self.samples.push_back(Resident { class, age: meta.age(now), bytes: meta.bytes, weight });
        self.is_renewed = true;
        self.is_scored = false;
    }

    /// Marks the percentile as out of date.
    pub fn rescore(&mut self) {
        self.is_scored = false;
    }

    /// Returns the score that `share` of the bytes do not exceed, or `None` if it has not changed. Without samples,
    /// every entry is evictable.
    pub fn percentile(&mut self, share: f32, densities: Option<&Densities>) -> Option<f32> {
        if std::mem::replace(&mut self.is_scored, true) {
            return None;
        }

        let scored = |entry: &Resident| (score(densities, entry.class, entry.age, entry.bytes), entry.weight);
        let mut scores: Vec<(f32, f32)> = self.samples.iter().map(scored).collect();
        // The bits of positive floats are in the same order as their values.
        scores.sort_unstable_by_key(|(score, _)| score.to_bits());

        let mut left = share * scores.iter().map(|(_, weight)| weight).sum::<f32>();
        let last = scores.into_iter().find(|(_, weight)| {
            left -= weight;
            left <= 0.0
        });
        Some(last.map_or(f32::MAX, |(score, _)| score))
    }

    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        self.samples.capacity() * size_of::<Resident>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_is_weighted_and_forgets_old_samples() {
        let mut residents = Residents::default();
        let meta = Meta { hash: 0, bytes: 100, used: 0, uses: 0, queue: 0 };
        let at = |age| Some(score(None, Class::of(0), age, 100));
        residents.add(&meta, 1000, 9999);
        (1..SAMPLES as u32).for_each(|age| residents.add(&meta, 1, age));
        assert_eq!([(); 2].map(|()| residents.percentile(0.5, None)), [at(9999), None]);
        residents.add(&meta, 1, 0);
        assert_eq!(residents.percentile(0.5, None), at(SAMPLES as u32 / 2));
    }
}
