//! The default policy, `auto`: simulates several candidates on a sample of the keys and uses the one with the fewest
//! misses.
//!
//! [`shadows`] runs the simulations and makes the choice, once per namespace, inside [`NamespacePolicy`]. Each stripe
//! has a [`Follower`], which forwards requests for sampled keys to the simulations and applies the chosen policy. For
//! all other keys, the overhead is one comparison. A policy change moves no entries, and the new policy starts with the
//! state that its simulation has learned.

mod shadows;

pub use shadows::{CandidatePolicy, Shadows};

use super::sample::{StripeReport, is_sampled, mixed};
use super::shared::NamespacePolicy;
use super::{Meta, Policy, QUEUES, QueueStats, Replacement, Verdict, sum};
use crate::pages::Arena;
use std::sync::Arc;

/// The policy that `auto` has chosen for a namespace, and the evidence for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    /// The policy in use.
    pub policy: Policy,
    /// Time of the last policy change in Unix milliseconds, or 0 if it has never changed.
    pub since_ms: u64,
    /// Number of policy changes so far.
    pub changes: u32,
    /// Approximate number of sampled entries in each candidate's simulation.
    pub sampled_entries: u64,
    /// Fraction of the keys that is sampled, at most 1.
    pub sample_rate: f64,
    /// Each candidate's miss ratio on the sampled requests, with older requests weighted less. Empty until the first
    /// eviction.
    pub candidates: Vec<(Policy, f64)>,
    /// An explanation for the operator.
    pub reason: String,
}

impl Choice {
    /// Returns the choice that applies before any key has been sampled.
    pub(crate) fn of_nothing() -> Choice {
        Choice {
            policy: Policy::Lru,
            since_ms: 0,
            changes: 0,
            sampled_entries: 0,
            sample_rate: 1.0,
            candidates: Vec::new(),
            reason: "too few entries to compare policies".to_owned(),
        }
    }
}

/// One stripe's instance of `auto`. Runs the chosen policy and feeds sampled requests to the simulations.
#[derive(Debug)]
pub struct Follower {
    shared: Arc<NamespacePolicy>,
    part: StripeReport,
    /// Generation of the choice in use. `version` is the version of the hit densities in use.
    generation: u32,
    version: u32,
    real: CandidatePolicy,
    arena: Option<Arc<Arena>>,
}

impl Follower {
    pub fn new(shared: Arc<NamespacePolicy>) -> Follower {
        let part = shared.join();
        let real = CandidatePolicy::default();
        Follower { shared, part, generation: 0, version: 0, real, arena: None }
    }

    #[inline]
    fn observe(&self, meta: &Meta, now: u32) {
        if is_sampled(mixed(meta.hash), self.shared.sample().halvings()) {
            self.shared.observe(meta, now);
        }
    }

    /// Picks up any new policy choice and hit densities.
    fn follow(&mut self, now: u32) {
        let generation = self.shared.generation();
        let has_changed = generation != self.generation;
        if has_changed {
            self.generation = generation;
            self.real = self.shared.chosen(now);
            if let Some(arena) = &self.arena {
                self.real.use_arena(arena);
            }
        }
        if let Some(densities) = self.shared.densities_since(&mut self.version) {
            self.real.learn(&densities);
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.shared.leave(&mut self.part);
    }
}

impl Replacement for Follower {
    fn use_arena(&mut self, arena: &Arc<Arena>) {
        self.arena = Some(Arc::clone(arena));
        self.real.use_arena(arena);
    }

    fn insert(&mut self, meta: &Meta, now: u32) -> (u8, u8) {
        self.shared.count_insert(&mut self.part);
        self.observe(meta, now);
        self.real.insert(meta, now)
    }

    #[inline]
    fn hit(&mut self, meta: &Meta, now: u32) -> u8 {
        self.observe(meta, now);
        self.real.hit(meta, now)
    }

    fn samples_wanted(&mut self) -> usize {
        self.real.samples_wanted()
    }

    fn sample(&mut self, meta: &Meta, weight: u32, now: u32) {
        self.real.sample(meta, weight, now);
    }

    fn reclaim_from(&mut self, queues: &[QueueStats; QUEUES], now: u32) -> u8 {
        let (items, bytes) = sum(queues);
        self.shared.sample().report(&mut self.part, items, bytes);
        self.follow(now);
        self.real.reclaim_from(queues, now)
    }

    fn verdict(&mut self, meta: &Meta, now: u32) -> Verdict {
        self.real.verdict(meta, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::mini::Mini;

    /// A metadata-only store with its policy and miss count.
    struct Trial {
        store: Mini,
        policy: Box<dyn Replacement>,
        shared: Arc<NamespacePolicy>,
        now: u32,
        misses: u32,
    }

    impl Trial {
        fn new(policy: Policy, capacity: u64) -> Trial {
            let shared = Arc::new(NamespacePolicy::default());
            let policy = policy.replacement(&shared);
            Trial { store: Mini::new(capacity, 128), policy, shared, now: 0, misses: 0 }
        }

        fn request(&mut self, key: u64, bytes: u32) {
            let mut hash = (key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            hash = (hash ^ (hash >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            self.misses += u32::from(!self.store.request(self.policy.as_mut(), hash ^ (hash >> 31), bytes, self.now));
            self.now += 1;
        }

        /// Runs uniformly random requests in which every second key is 40 times as large.
        fn two_sizes(policy: Policy, keys: u64, capacity: u64) -> Trial {
            let mut trial = Trial::new(policy, capacity);
            for key in drawn(200_000, keys) {
                trial.request(key, if key % 2 == 0 { 100 } else { 4000 });
            }
            trial
        }
    }

    /// Returns `count` pseudo-random numbers below `bound`.
    fn drawn(count: usize, bound: u64) -> impl Iterator<Item = u64> {
        let mut state = 0x2545_f491_4f6c_dd1du64;
        std::iter::repeat_with(move || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 20) % bound
        })
        .take(count)
    }

    #[test]
    #[cfg(feature = "volume")]
    fn switches_from_lru_when_sizes_differ() {
        let [auto, lru] = [Policy::Auto, Policy::Lru].map(|policy| Trial::two_sizes(policy, 20_000, 2_000_000));
        assert!(auto.misses as f32 <= lru.misses as f32 * 0.75, "{} {}", auto.misses, lru.misses);
        let choice = auto.shared.choice();
        assert!([Policy::Lhd, Policy::Cost].contains(&choice.policy) && choice.changes > 0, "{choice:?}");
        assert!(choice.since_ms > 0 && choice.sampled_entries > 200 && choice.sample_rate <= 1.0, "{choice:?}");
        let ratio = |policy: Policy| choice.candidates.iter().find(|candidate| candidate.0 == policy).expect("tried").1;
        assert!(ratio(choice.policy) < ratio(Policy::Lru), "{choice:?}");
        assert!(choice.reason.contains("misses"), "{choice:?}");
    }

    #[test]
    #[cfg(feature = "volume")]
    fn stays_on_lru_with_few_entries() {
        let [auto, lru] = [Policy::Auto, Policy::Lru].map(|policy| Trial::two_sizes(policy, 300, 30_000));
        let choice = auto.shared.choice();
        assert_eq!((choice.policy, choice.changes, choice.since_ms), (Policy::Lru, 0, 0));
        assert!(choice.reason.contains("too few"), "{choice:?}");
        assert_eq!(auto.misses, lru.misses);
    }

    #[test]
    #[cfg(feature = "volume")]
    fn matches_lru_on_recency_biased_workload() {
        // A window of 1,500 keys that advances by one every three requests. The cache holds 1,000 keys.
        let run = |policy| {
            let mut trial = Trial::new(policy, 100_000);
            for (number, back) in (0u64..).zip(drawn(300_000, 1500 * 1500)) {
                trial.request(2000 + number / 3 - back.isqrt(), 100);
            }
            trial.misses as f32
        };
        let (auto, lru) = (run(Policy::Auto), run(Policy::Lru));
        assert!(auto <= lru * 1.01, "{auto} {lru}");
    }

    #[test]
    #[cfg(feature = "volume")]
    fn memory_is_bounded_and_freed_with_last_stripe() {
        let mut trial = Trial::new(Policy::Auto, 20_000_000);
        let mut most = 0;
        for (number, key) in drawn(400_000, 1_000_000).enumerate() {
            trial.request(key, if key % 2 == 0 { 50 } else { 3000 });
            if number % 1000 == 0 {
                most = most.max(trial.shared.memory_bytes());
            }
        }
        assert!((100 << 10..Shadows::MEMORY_MAX).contains(&most), "{most} bytes");
        let Trial { policy, shared, .. } = trial;
        drop(policy);
        assert_eq!((shared.memory_bytes(), shared.choice().policy), (0, Policy::Lru));
    }

    #[test]
    fn falls_back_to_lru_without_memory() {
        let arena = Arena::new(200 << 10, 0, crate::pages::PAGE);
        let shared = Arc::new(NamespacePolicy::in_arena(&arena));
        let mut trial =
            Trial { policy: Policy::Auto.replacement(&shared), shared, ..Trial::new(Policy::Auto, 2_000_000) };
        (0..50_000).for_each(|key| trial.request(key % 10_000, 100 + 3000 * (key % 2) as u32));
        assert_eq!((trial.shared.choice().policy, arena.granted_bytes()), (Policy::Lru, 0));
        assert!(trial.misses > 0);
    }
}
