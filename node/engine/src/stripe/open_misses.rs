//! A stripe's recent misses that no tagged write has answered yet. `guard/late_fills.rs` makes the decisions.
//!
//! Every miss is recorded, so the table has a fixed size and a miss touches one cache line. A new record displaces the
//! oldest one in its bucket. The table is not replicated.

use crate::item::{TICK_MS, tick_of};
use std::ops::RangeInclusive;

/// Time after which a miss counts as abandoned, in milliseconds.
const WINDOW_MS: u64 = 60_000;

const WAYS: usize = 4;

/// The table has one bucket for this many bytes of the stripe's memory, which is 0.2%, clamped to `BUCKETS`.
const BYTES_PER_BUCKET: u64 = 32 << 10;
const BUCKETS: RangeInclusive<u64> = 256..=4096;

/// The misses of one key by one client host at one invalidation time.
#[derive(Clone, Copy, Debug, Default)]
struct Record {
    fingerprint: u32,
    /// Tick of the latest of these misses.
    missed_at: u32,
    /// The invalidation time, which has 40 bits.
    logical_time: [u8; 5],
    /// Number of unanswered misses. The record is vacant if this is 0.
    open: u16,
}

#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct Bucket([Record; WAYS]);

/// The table of misses. Each is identified by a hash of its key and its client's host.
#[derive(Debug)]
pub struct OpenMisses {
    /// Empty until the first miss.
    buckets: Vec<Bucket>,
    bucket_count: usize,
}

impl Record {
    fn logical_time(&self) -> u64 {
        let mut word = [0; 8];
        word[..5].copy_from_slice(&self.logical_time);
        u64::from_le_bytes(word)
    }

    /// Returns the ticks since the miss, or `u32::MAX` if the record is vacant or abandoned.
    fn age(&self, now: u32) -> u32 {
        // Another thread's clock may be slightly ahead.
        let age = (now.wrapping_sub(self.missed_at) as i32).unsigned_abs();
        if self.open > 0 && u64::from(age) * TICK_MS <= WINDOW_MS { age } else { u32::MAX }
    }

    fn is_of(&self, id: u64, now: u32) -> bool {
        self.fingerprint == id as u32 && self.age(now) != u32::MAX
    }
}

impl OpenMisses {
    pub fn new(stripe_bytes: u64) -> OpenMisses {
        let bucket_count = (stripe_bytes / BYTES_PER_BUCKET).clamp(*BUCKETS.start(), *BUCKETS.end()) as usize;
        OpenMisses { buckets: Vec::new(), bucket_count }
    }

    /// Records a miss at the invalidation time `logical_time`.
    pub fn note(&mut self, id: u64, logical_time: u64, now_ms: u64) {
        if self.buckets.is_empty() {
            self.buckets = vec![Bucket::default(); self.bucket_count];
        }

        let now = tick_of(now_ms);
        let index = self.index_of(id);
        let records = &mut self.buckets[index].0;

        let mut oldest = (0, 0);
        for (way, record) in records.iter_mut().enumerate() {
            if record.is_of(id, now) && record.logical_time() == logical_time {
                record.open = record.open.saturating_add(1);
                record.missed_at = now;
                return;
            }
            oldest = oldest.max((record.age(now), way));
        }

        let [time @ .., _, _, _] = logical_time.to_le_bytes();
        let new = Record { fingerprint: id as u32, missed_at: now, logical_time: time, open: 1 };
        let displaced = std::mem::replace(&mut records[oldest.1], new);
        if !displaced.is_of(id, now) {
            return;
        }

        // A stampede on one key must not displace the misses whose fills are the most likely to be stale.
        let others = records.iter_mut().filter(|record| record.is_of(id, now) && record.logical_time() < logical_time);
        if let Some(next) = others.min_by_key(|record| record.logical_time()) {
            let open = next.open.saturating_add(displaced.open);
            let older = if next.logical_time() < displaced.logical_time() { *next } else { displaced };
            *next = Record { open, ..older };
        }
    }

    /// Returns the invalidation time of the newest unanswered miss.
    pub fn newest(&mut self, id: u64, now_ms: u64) -> Option<u64> {
        self.newest_record(id, now_ms).map(|record| record.logical_time())
    }

    /// Marks the newest unanswered miss as answered.
    pub fn answer(&mut self, id: u64, now_ms: u64) {
        if let Some(record) = self.newest_record(id, now_ms) {
            record.open -= 1;
        }
    }

    fn newest_record(&mut self, id: u64, now_ms: u64) -> Option<&mut Record> {
        let index = self.index_of(id);
        let records = self.buckets.get_mut(index)?.0.iter_mut();
        records.filter(|record| record.is_of(id, tick_of(now_ms))).max_by_key(|record| record.logical_time())
    }

    fn index_of(&self, id: u64) -> usize {
        (((id >> 32) * self.bucket_count as u64) >> 32) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(misses: &mut OpenMisses, id: u64, now_ms: u64) -> Vec<u64> {
        let next = || misses.newest(id, now_ms).inspect(|_| misses.answer(id, now_ms));
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn each_miss_is_answered_once_newest_first() {
        let mut misses = OpenMisses::new(0);
        for logical_time in [3, 3, 1 << 39] {
            misses.note(7, logical_time, 1_000);
        }

        assert_eq!(answers(&mut misses, 8, 1_000), []);
        assert_eq!(answers(&mut misses, 7, 1_000), [1 << 39, 3, 3]);
    }

    #[test]
    fn stampede_keeps_its_oldest_miss() {
        let mut misses = OpenMisses::new(0);
        for step in 1..=20 {
            misses.note(7, step, 1_000 + step);
        }

        let times = answers(&mut misses, 7, 2_000);
        assert_eq!((times.len(), times[0], times[19]), (20, 20, 1));
    }

    #[test]
    fn old_misses_are_abandoned() {
        let mut misses = OpenMisses::new(0);
        misses.note(7, 3, 1_000);

        assert_eq!(misses.newest(7, 1_000 + WINDOW_MS), Some(3));
        assert_eq!(misses.newest(7, 1_001 + WINDOW_MS), None);
    }
}
