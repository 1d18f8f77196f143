//! First in, first out: evicts the oldest entry, regardless of reads.

use super::{Meta, QUEUES, QueueStats, Replacement, Verdict, last_filled};

/// The `fifo` policy: one queue, from which every walked entry is evicted.
#[derive(Debug, Default)]
pub struct Fifo;

impl Replacement for Fifo {
    fn insert(&mut self, _: &Meta, _: u32) -> (u8, u8) {
        (0, 0)
    }

    fn hit(&mut self, meta: &Meta, _: u32) -> u8 {
        meta.uses.saturating_add(1)
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], _: u32) -> u8 {
        last_filled(queues)
    }

    fn verdict(&mut self, _: &Meta, _: u32) -> Verdict {
        Verdict::Evict
    }
}
