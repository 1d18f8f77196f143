//! The time of the last write to each slot, with which a read of several nodes needs no locks.
//!
//! If no owner has written a read's slots since the read was sent, all of its values were current at that instant. Every
//! change of a replicated strong key is stamped, under the engine's lock. An atomic request across nodes also stamps its
//! slots when it commits, in any namespace.

use dcache_protocol::{SLOTS, Slot};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The stamps of one node, in microseconds on its monotonic clock. 0 means none.
#[derive(Debug, Default)]
pub struct WriteStamps {
    slots: OnceLock<Box<[AtomicU64]>>,
    /// A lower bound for every slot.
    all: AtomicU64,
}

impl WriteStamps {
    /// Records a write to each of `slots`.
    #[inline]
    pub fn set(&self, slots: &[u16], now: Duration) {
        for slot in slots {
            let stamps = self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
            stamps[usize::from(*slot)].fetch_max(encode(now), Relaxed);
        }
    }

    /// Records a write to every slot.
    pub fn set_all(&self, now: Duration) {
        self.all.fetch_max(encode(now), Relaxed);
    }

    /// Returns the time of the last write to `slot`, if there was one.
    #[inline]
    pub fn get(&self, slot: Slot) -> Option<Duration> {
        self.decode(self.slots.get().map_or(0, |slots| slots[slot.index()].load(Relaxed)))
    }

    /// Returns the time of the last write to any slot, if there was one.
    pub fn newest(&self) -> Option<Duration> {
        let slots = self.slots.get().map_or(&[][..], |slots| slots);
        self.decode(slots.iter().map(|stamp| stamp.load(Relaxed)).max().unwrap_or(0))
    }

    fn decode(&self, stamp: u64) -> Option<Duration> {
        let stamp = stamp.max(self.all.load(Relaxed));
        (stamp > 0).then(|| Duration::from_micros(stamp))
    }
}

/// Rounds up, so that a stamp is never earlier than its write.
fn encode(time: Duration) -> u64 {
    time.as_secs() * 1_000_000 + u64::from(time.subsec_micros()) + 1
}
