//! Eviction policies, one per file, and the interface that they implement.
//!
//! A namespace's entries are stored in segments, which are ordered by age in up to [`QUEUES`] queues. When space is
//! needed, the policy selects a queue. The oldest segment of that queue is walked, and for each entry the policy
//! decides whether to evict it or copy it to the newest segment of some queue. An access does not move an entry; it
//! only updates the metadata.
//!
//! A policy therefore makes three decisions: the queue for a new entry, the queue to reclaim from, and the verdict on
//! an entry. All policies share the same storage: copying, hash tables and memory are handled by `stripe.rs`.

mod auto;
mod cells;
mod cost;
mod curve;
mod fifo;
mod ghost;
mod lfu;
mod lhd;
mod lru;
pub(crate) mod mini;
mod random;
mod s3_fifo;
mod sample;
mod shared;
mod sketch;
mod threshold;
mod w_tinylfu;
mod wheel;

pub use auto::Choice;
pub use curve::{CURVE_MISSES_MIN, CurveSample, CurveStats, KeyAccess, MissesAtSize, SampledWrite};
pub(crate) use sample::EvenSequence;
pub(crate) use shared::NamespacePolicy;

use crate::pages::Arena;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// A namespace's eviction policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Policy {
    /// Evicts the least recently used entry.
    Lru,
    /// Evicts the least frequently used entry, and the least recently used among equals.
    Lfu,
    /// Evicts the oldest entry, regardless of reads.
    Fifo,
    /// S3-FIFO: new entries must be reused in a small queue before they enter the main queue.
    S3Fifo,
    /// W-TinyLFU: a small window, and a main queue that admits only entries used more often than those they would
    /// replace.
    WTinyLfu,
    /// Least hit density: evicts the entry with the fewest expected hits per byte and unit of time.
    Lhd,
    /// Greedy-dual size-frequency: evicts the entry with the fewest accesses per byte.
    Cost,
    /// Evicts a random entry.
    Random,
    /// Never evicts. A write that does not fit is rejected.
    None,
    /// Simulates `lru`, `lhd`, `cost` and `s3-fifo` on a sample of the keys, and uses the one with the fewest misses.
    #[default]
    Auto,
}

impl Policy {
    /// All policies.
    pub const ALL: [Policy; 10] = [
        Policy::Lru,
        Policy::Lfu,
        Policy::Fifo,
        Policy::S3Fifo,
        Policy::WTinyLfu,
        Policy::Lhd,
        Policy::Cost,
        Policy::Random,
        Policy::None,
        Policy::Auto,
    ];

    /// Returns the policy's name as used in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Policy::Lru => "lru",
            Policy::Lfu => "lfu",
            Policy::Fifo => "fifo",
            Policy::S3Fifo => "s3-fifo",
            Policy::WTinyLfu => "w-tinylfu",
            Policy::Lhd => "lhd",
            Policy::Cost => "cost",
            Policy::Random => "random",
            Policy::None => "none",
            Policy::Auto => "auto",
        }
    }

    /// Creates one stripe's instance of the policy. `shared` is the namespace's state that all stripes share.
    pub(crate) fn replacement(self, shared: &Arc<NamespacePolicy>) -> Box<dyn Replacement> {
        match self {
            Policy::Lru => Box::new(lru::Lru::default()),
            Policy::Lfu => Box::new(lfu::Lfu::default()),
            Policy::S3Fifo => Box::new(s3_fifo::S3Fifo::default()),
            Policy::WTinyLfu => Box::new(w_tinylfu::WTinyLfu::default()),
            Policy::Lhd => Box::new(lhd::LhdPolicy::new(Arc::clone(shared))),
            Policy::Cost => Box::new(cost::Cost::default()),
            Policy::Random => Box::new(random::Random::default()),
            Policy::Fifo | Policy::None => Box::new(fifo::Fifo),
            Policy::Auto => Box::new(auto::Follower::new(Arc::clone(shared))),
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Error returned when parsing an unknown policy name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown eviction policy; expected one of lru, lfu, fifo, s3-fifo, w-tinylfu, lhd, cost, random, none, auto")]
pub struct UnknownPolicy;

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(name: &str) -> Result<Policy, UnknownPolicy> {
        Policy::ALL.into_iter().find(|policy| policy.name() == name).ok_or(UnknownPolicy)
    }
}

/// Maximum number of queues that a policy can use.
pub const QUEUES: usize = 4;

/// The metadata of an entry that is visible to a policy.
#[derive(Clone, Copy, Debug)]
pub struct Meta {
    /// Seeded hash of the key.
    pub hash: u64,
    /// Size of the header, key and value.
    pub bytes: u32,
    /// Wrapping tick of the last access. In [`Replacement::hit`], this is the access before the current one.
    pub used: u32,
    /// The access counter, whose meaning the policy defines.
    pub uses: u8,
    pub queue: u8,
}

impl Meta {
    /// Returns the ticks since the last access.
    pub fn age(&self, now: u32) -> u32 {
        now.wrapping_sub(self.used)
    }
}

/// A policy's decision on an entry in a segment that is being reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Evict,
    Keep { queue: u8, uses: u8 },
}

/// Statistics of one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// Total size of the live entries.
    pub bytes: u64,
    pub items: u64,
    pub segments: u32,
    /// Tick at which the oldest segment received its first entry. Meaningless if the queue has no segments.
    pub begun: u32,
}

/// The eviction policy of one namespace within one stripe.
pub trait Replacement: std::fmt::Debug + Send {
    /// Returns the queue and the initial `uses` for a new entry.
    fn insert(&mut self, meta: &Meta, now: u32) -> (u8, u8);

    /// Records an access and returns the entry's new `uses`.
    fn hit(&mut self, meta: &Meta, now: u32) -> u8;

    /// Returns the number of random entries to pass to [`Replacement::sample`] before the next reclaim.
    fn samples_wanted(&mut self) -> usize {
        0
    }

    /// Records a random evictable entry, which stands for `weight` entries.
    fn sample(&mut self, _meta: &Meta, _weight: u32, _now: u32) {}

    /// Returns the queue whose oldest segment is reclaimed next.
    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8;

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict;

    /// Makes the policy allocate its per-key history from `arena`, once that exceeds a small size.
    fn use_arena(&mut self, _arena: &Arc<Arena>) {}
}

/// Returns the last non-empty queue. Entries left there by a previous policy are thus evicted first.
pub(crate) fn last_filled(queues: &[QueueStats; QUEUES]) -> u8 {
    (1..QUEUES).rev().find(|queue| queues[*queue].segments > 0).unwrap_or(0) as u8
}

/// Returns the total number of entries and live bytes in all queues.
pub(crate) fn sum(queues: &[QueueStats; QUEUES]) -> (u64, u64) {
    queues.iter().fold((0, 0), |(items, bytes), queue| (items + queue.items, bytes + queue.bytes))
}
