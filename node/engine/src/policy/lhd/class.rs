//! Classification of entries for LHD, by access count, last reuse interval and age.
//!
//! The policy's per-entry byte, `uses`, stores the first two. The low four bits count the accesses since the key was
//! first seen, up to 15. The high four bits hold the last reuse interval in ticks, as a base-4 logarithm.

/// Number of age buckets: two per doubling, up to 2^29 ticks (six days). Greater ages share the last bucket.
pub const AGES: usize = 58;

const FREQUENCIES: usize = 6;
/// Number of reuse interval classes, which cover up to 4^14 ticks (three days).
pub const INTERVALS: usize = 14;
pub const CLASSES: usize = 1 + FREQUENCIES * INTERVALS;

/// Returns the bucket for an age in ticks.
#[inline]
pub fn age_bucket(age: u32) -> usize {
    let from_one = age.saturating_add(1);
    let octave = from_one.ilog2();
    let half = if octave > 0 { from_one >> (octave - 1) & 1 } else { 0 };
    ((octave * 2 + half) as usize).min(AGES - 1)
}

/// Returns the bucket for an age in ticks, and the position within it, from 0 to 1.
#[inline]
pub fn age_position(age: u32) -> (usize, f32) {
    let bucket = age_bucket(age);
    let start = bucket_start(bucket);
    let end = bucket_start(bucket + 1);
    (bucket, ((age as f32 + 1.5 - start) / (end - start)).min(1.0))
}

/// Returns the smallest age in a bucket, plus one.
pub fn bucket_start(bucket: usize) -> f32 {
    (1u64 << (bucket / 2)) as f32 * if bucket % 2 == 1 { 1.5 } else { 1.0 }
}

/// Returns the new `uses` after an access at `age`.
pub fn step(uses: u8, age: u32) -> u8 {
    let interval = (age.saturating_add(1).ilog2() / 2).min(15) as u8;
    // A burst of accesses counts as one, because it says nothing about the time until the next burst.
    if interval + 1 < uses >> 4 {
        return uses;
    }
    ((uses & 15) + 1).min(15) | interval << 4
}

/// A group of entries that are assumed to have the same reuse behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Class(u8);

impl Class {
    #[inline]
    pub fn of(uses: u8) -> Class {
        let frequency = match uses & 15 {
            0 => return Class(0),
            1 => 0,
            2 => 1,
            3..=4 => 2,
            5..=7 => 3,
            8..=14 => 4,
            _ => 5,
        };
        Class(1 + frequency * INTERVALS as u8 + (uses >> 4).min(INTERVALS as u8 - 1))
    }

    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_buckets_are_half_octaves() {
        let buckets = [0, 1, 2, 3, 4, 5, 7, 11, u32::MAX].map(age_bucket);
        assert_eq!(buckets, [0, 2, 3, 4, 4, 5, 6, 7, AGES - 1]);
        for age in (0..1 << 20).step_by(997) {
            let bucket = age_bucket(age);
            assert!((bucket_start(bucket)..bucket_start(bucket + 1)).contains(&((age + 1) as f32)), "{age}");
        }
    }

    #[test]
    fn every_uses_value_has_a_class() {
        assert!((0..=u8::MAX).all(|uses| Class::of(uses).index() < CLASSES));
        assert_eq!((step(0, 0), step(1, 63), step(15, u32::MAX)), (1, 0x32, 0xff));
        assert_eq!((step(0x32, 15), step(0x32, 3)), (0x23, 0x32), "a much shorter interval is part of a burst");
    }
}
