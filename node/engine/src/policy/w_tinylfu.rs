//! W-TinyLFU (G. Einziger et al., 2017): admits an entry only if it is requested more often than those that it would
//! displace.
//!
//! New entries enter a window queue. At the end of the window, an entry is evicted if its score in the frequency sketch
//! is below the running threshold. The main queue is walked cyclically, and a fixed fraction is evicted, ranked by
//! count and age. Accesses are added to the sketch during the walk, so that a hit does not touch the sketch.

use super::sketch::Sketch;
use super::threshold::Threshold;
use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, last_filled, sum};

const MAIN: u8 = 0;
const WINDOW: u8 = 1;
/// Target fraction of the bytes in the window.
const WINDOW_SHARE: f64 = 0.05;
/// Fraction of the walked bytes that is evicted.
const SHARE: f32 = 0.3;

/// The `w-tinylfu` policy: a window queue and a main queue.
#[derive(Debug)]
pub struct WTinyLfu {
    threshold: Threshold,
    sketch: Sketch,
    /// Moving average of the ages of entries walked in the main queue, in ticks.
    mean: f32,
}

impl WTinyLfu {
    pub fn new() -> Self {
        Self { threshold: Threshold::new(SHARE), sketch: Sketch::new(), mean: 0.0 }
    }
}

impl Default for WTinyLfu {
    fn default() -> Self {
        Self::new()
    }
}

impl Replacement for WTinyLfu {
    fn use_arena(&mut self, arena: &std::sync::Arc<crate::pages::Arena>) {
        self.sketch.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, _: u32) -> (u8, u8) {
        self.sketch.note(meta.hash);
        (WINDOW, 0)
    }

    fn hit(&mut self, meta: &Meta, _: u32) -> u8 {
        (meta.uses + 1).min(15)
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], _: u32) -> u8 {
        let (items, bytes) = sum(queues);
        self.threshold.set_items(items);
        self.sketch.fit(items);

        let window = &queues[WINDOW as usize];
        let main = &queues[MAIN as usize];
        if window.segments > 0 && (window.bytes as f64 > WINDOW_SHARE * bytes as f64 || main.segments == 0) {
            WINDOW
        } else if main.segments > 0 && queues[2].segments + queues[3].segments == 0 {
            MAIN
        } else {
            last_filled(queues)
        }
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        for _ in 0..meta.uses.min(15) {
            self.sketch.note(meta.hash);
        }

        let age = meta.age(now) as f32;
        if meta.queue == MAIN {
            self.mean += (age - self.mean) * 0.004;
        }

        let score = (f32::from(self.sketch.frequency(meta.hash)) + 0.1) / (age / (self.mean + 1.0) + 1.0);
        if self.threshold.falls(score, meta.bytes) { Verdict::Evict } else { Verdict::Keep { queue: MAIN, uses: 0 } }
    }
}
