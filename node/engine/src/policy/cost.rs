//! Greedy-dual size-frequency (GDSF): favours small, frequently used entries.
//!
//! In GDSF (L. Cherkasova, 1998), an entry's value is L + uses / bytes, where L is the value of the recent victims at
//! its last access. The metadata has no space for L, so the value decays with the time since that access instead: the
//! score is roughly uses / bytes / (age + mean age). One queue is walked cyclically, and a fixed fraction with the
//! lowest scores is evicted. A frequency sketch restores the count of an evicted key that returns.

use super::sketch::Sketch;
use super::threshold::Threshold;
use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, last_filled, sum};

/// Fraction of the walked bytes that is evicted. Three bytes are copied for each one evicted.
const SHARE: f32 = 0.25;

/// The `cost` policy: one queue, ranked by accesses per byte and tick.
#[derive(Debug, Clone)]
pub struct Cost {
    threshold: Threshold,
    sketch: Sketch,
    /// Moving average of the ages of walked entries, in ticks.
    mean: f32,
}

impl Cost {
    pub fn new() -> Self {
        Self { threshold: Threshold::new(SHARE), sketch: Sketch::new(), mean: 0.0 }
    }
}

impl Cost {
    /// Returns the memory used, in bytes.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Cost>() + self.sketch.memory_bytes() + Threshold::MEMORY_BYTES
    }
}

impl Default for Cost {
    fn default() -> Self {
        Self::new()
    }
}

impl Replacement for Cost {
    fn use_arena(&mut self, arena: &std::sync::Arc<crate::pages::Arena>) {
        self.sketch.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, _: u32) -> (u8, u8) {
        self.sketch.note(meta.hash);
        (0, self.sketch.frequency(meta.hash).saturating_sub(1))
    }

    fn hit(&mut self, meta: &Meta, _: u32) -> u8 {
        (meta.uses & 15).min(14) + 1
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], _: u32) -> u8 {
        let items = sum(queues).0;
        self.threshold.set_items(items);
        self.sketch.fit(items);
        last_filled(queues)
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        let age = meta.age(now) as f32;
        self.mean += (age - self.mean) * 0.004;
        let score =
            (f32::from(meta.uses & 15) + 1.0) / meta.bytes.max(1) as f32 * 1e3 / (age / (self.mean + 1.0) + 0.25);
        if self.threshold.falls(score, meta.bytes) {
            Verdict::Evict
        } else {
            Verdict::Keep { queue: 0, uses: (meta.uses & 15) - (meta.uses & 15) / 8 }
        }
    }
}
