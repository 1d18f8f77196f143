//! Least frequently used, with aging: evicts the entries with the fewest recent accesses.
//!
//! One queue is walked cyclically, and a fixed fraction of the walked bytes is evicted. Each walk reduces a surviving
//! entry's count by a quarter. A frequency sketch restores the count of an evicted key that returns.

use super::sketch::Sketch;
use super::threshold::Threshold;
use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, last_filled, sum};

/// Fraction of the walked bytes that is evicted. Three bytes are copied for each one evicted.
const SHARE: f32 = 0.25;

/// The `lfu` policy: one queue, ranked by access count.
#[derive(Debug)]
pub struct Lfu {
    threshold: Threshold,
    sketch: Sketch,
}

impl Lfu {
    pub fn new() -> Self {
        Self { threshold: Threshold::new(SHARE), sketch: Sketch::new() }
    }
}

impl Default for Lfu {
    fn default() -> Self {
        Self::new()
    }
}

impl Replacement for Lfu {
    fn use_arena(&mut self, arena: &std::sync::Arc<crate::pages::Arena>) {
        self.sketch.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, _: u32) -> (u8, u8) {
        self.sketch.note(meta.hash);
        (0, self.sketch.frequency(meta.hash))
    }

    fn hit(&mut self, meta: &Meta, _: u32) -> u8 {
        meta.uses.saturating_add(1)
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], _: u32) -> u8 {
        let items = sum(queues).0;
        self.threshold.set_items(items);
        self.sketch.fit(items);
        last_filled(queues)
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        // Break ties by age: each doubling of the age costs 0.03 of an access.
        let score = f32::from(meta.uses) + 1.0 - 0.03 * (meta.age(now) as f32 + 1.0).log2();
        if self.threshold.falls(score.max(0.01), meta.bytes) {
            Verdict::Evict
        } else {
            Verdict::Keep { queue: 0, uses: meta.uses - meta.uses / 4 }
        }
    }
}
