//! Least recently used: evicts the entries that have been idle the longest.
//!
//! Uses a [wheel] whose horizon is the idle time at which an entry is evicted. A new entry waits for one horizon. If it
//! was accessed meanwhile, it waits again for the time that it has left. Feedback adjusts the horizon so that segments
//! are reclaimed neither late nor early. An entry that is never accessed is never copied. An accessed entry is copied
//! about once per horizon, and up to three times between its last access and its eviction.

use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, wheel};

/// Feedback gain: the fraction of a segment's lateness that is applied to the horizon on each reclaim.
const GAIN: f32 = 0.15;

/// Fraction of the horizon by which an entry may be evicted early.
const EARLY: f32 = 0.01;

/// Bounds of the horizon in ticks. Below the minimum every entry is due, and above the maximum ages wrap.
const HORIZON_MIN: f32 = 0.25;
const HORIZON_MAX: f32 = (1u32 << 31) as f32;

/// The `lru` policy: four queues, by the time left until eviction.
#[derive(Debug, Default, Clone)]
pub struct Lru {
    /// The wheel's horizon in ticks, or 0 until the first reclaim.
    horizon: f32,
}

impl Replacement for Lru {
    fn insert(&mut self, _: &Meta, _: u32) -> (u8, u8) {
        (0, 0)
    }

    fn hit(&mut self, meta: &Meta, _: u32) -> u8 {
        meta.uses.saturating_add(1)
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        if self.horizon == 0.0 {
            self.horizon = wheel::oldest_age(queues, now).max(1) as f32;
        }
        let (queue, late) = wheel::most_overdue(queues, self.horizon, now);
        self.horizon = (self.horizon * (1.0 + GAIN * (late.clamp(0.5, 1.5) - 1.0))).clamp(HORIZON_MIN, HORIZON_MAX);
        queue
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        match wheel::queue_for(1.0 - wheel::ticks(meta.age(now)) / self.horizon, EARLY) {
            Some(queue) => Verdict::Keep { queue, uses: meta.uses },
            None => Verdict::Evict,
        }
    }
}
