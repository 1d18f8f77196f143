//! The replication simulator: the replicas of one partition under seeded faults, checked against invariants.
//!
//! `cargo test --workspace` runs a few seeds. The sweeps: `cargo sweeps`.

#![allow(clippy::print_stderr)]
#![cfg_attr(not(feature = "sweeps"), allow(dead_code, reason = "the sweeps use the other settings and counters"))]

mod invariants;
#[cfg(feature = "sweeps")]
mod sweeps;
mod world;

use dcache_sim::linearizable;
use world::{Outcome, Setting, World};

/// Returns a run's first invariant violation, or else the first key whose history is not linearizable.
fn find_violation(outcome: &Outcome) -> Option<String> {
    outcome.violation.clone().or_else(|| {
        let wrong = |(key, history): (&u64, &Vec<linearizable::Operation>)| {
            linearizable::check(history).err().map(|wrong| format!("key {key}: {wrong}"))
        };
        outcome.histories.iter().find_map(wrong)
    })
}

/// Returns the settings for `seed`. Every second seed uses targeted faults, and every third moves the partition.
fn setting(seed: u64) -> Setting {
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    Setting { is_aimed: seed.is_multiple_of(2), moves: seed.is_multiple_of(3), is_traced, ..Setting::default() }
}

#[test]
fn few_seeds_are_linearizable() {
    for seed in 1..=12 {
        assert_eq!(find_violation(&World::run(seed, setting(seed))), None, "seed {seed}");
    }
}

#[test]
fn same_seed_produces_the_same_trace() {
    for seed in 1..=4 {
        let [one, other] = [(); 2].map(|()| World::run(seed, setting(seed)).trace);
        assert_eq!(one, other, "seed {seed}");
    }
}
