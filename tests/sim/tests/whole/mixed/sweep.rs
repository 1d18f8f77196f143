//! Runs the scenario for many seeds, and reports each failure with the features that it needs.
//!
//! `DCACHE_SIM_FEATURES` replaces the features that the seeds would choose, and `DCACHE_SIM_WITHOUT` removes some.

use super::features::{FEATURES, Features};
use crate::sweeps::{first_panic, number};
use crate::world::{self, Outcome, Setting};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;

fn features_from(variable: &str) -> Option<Features> {
    std::env::var(variable).ok().map(|list| Features::parse(&list))
}

/// Runs one seed. A panic counts as a violation.
fn run(seed: u64, features: Features, is_traced: bool) -> Outcome {
    let mut outcome = Outcome::default();
    let setting = Setting { mixed: Some(features), is_traced, ..Setting::default() };

    if let Some(message) = first_panic(AssertUnwindSafe(|| outcome = world::run(seed, setting))) {
        outcome.violation = Some(message);
    }
    outcome
}

/// Returns the first word of a violation after its time.
fn symptom(violation: &str) -> Option<&str> {
    violation.split([' ', '(']).nth(2)
}

/// Switches off each feature without which the seed still fails in the same way. Returns the others, and the violation.
fn shrink(seed: u64, mut features: Features, mut violation: String) -> (Features, String) {
    for feature in features.iter() {
        let smaller = run(seed, features.without(feature), false).violation;
        if let Some(smaller) = smaller.filter(|smaller| symptom(smaller) == symptom(&violation)) {
            features = features.without(feature);
            violation = smaller;
        }
    }
    (features, violation)
}

#[test]
fn cluster_behaves_like_one_server() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 40);
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    let mut shrinks_left = number("DCACHE_SIM_SHRINK", 3);

    let mut failures = 0;
    let mut counts = BTreeMap::<String, u64>::new();
    let mut pairs = BTreeSet::new();

    for seed in first..first + seeds {
        let chosen = features_from("DCACHE_SIM_FEATURES").unwrap_or_else(|| Features::from_seed(seed));
        let features = features_from("DCACHE_SIM_WITHOUT").unwrap_or_default().iter().fold(chosen, Features::without);
        let outcome = run(seed, features, is_traced);

        pairs.extend(features.iter().flat_map(|one| features.iter().map(move |other| (one, other))));
        for (event, count) in outcome.successes {
            *counts.entry(event).or_default() += count;
        }

        let Some(violation) = outcome.violation else { continue };
        let shrinks = shrinks_left > 0 && !is_traced;
        let (features, violation) = if shrinks { shrink(seed, features, violation) } else { (features, violation) };
        shrinks_left -= u64::from(shrinks);
        failures += 1;

        eprintln!("seed {seed}: {violation}");
        eprintln!(
            "  DCACHE_SIM_FIRST={seed} DCACHE_SIM_SEEDS=1 DCACHE_SIM_FEATURES={features:?} DCACHE_SIM_TRACE=1 cargo sweeps one_server"
        );
    }

    eprintln!("{} of {} pairs of features were combined; events: {counts:#?}", pairs.len(), FEATURES.len().pow(2));
    assert_eq!(failures, 0, "failed seeds out of {seeds}");
}
