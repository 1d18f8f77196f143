//! The long tests of the cluster's write log: `DCACHE_SIM_SEEDS` seeds from `DCACHE_SIM_FIRST` on, and a mutant for
//! each rule. Every fourth seed is eventual.

use crate::runs::{first_panic, number};
use crate::world::{self, Setting};
use dcache_cluster::mutant::{Rule, break_rule};
use dcache_protocol::Consistency;
use std::panic::AssertUnwindSafe;

/// Runs one seed on a thread of its own, and returns its violation. A panic counts as one.
fn run(seed: u64, broken: Option<Rule>) -> Option<String> {
    let consistency = if seed % 4 == 3 { Consistency::Eventual } else { Consistency::Strong };
    let is_traced = std::env::var_os("DCACHE_SIM_TRACE").is_some();
    let setting = Setting { transfers: Some(consistency), has_write_log: true, is_traced, ..Setting::default() };

    let simulate = move || {
        break_rule(broken);

        let mut violation = None;
        let panic = first_panic(AssertUnwindSafe(|| violation = world::run(seed, setting).violation));
        panic.or(violation)
    };
    std::thread::spawn(simulate).join().expect("panics are caught")
}

#[test]
fn cluster_log_survives_outages() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let mut failures = 0;

    for seed in first..first + number("DCACHE_SIM_SEEDS", 60) {
        if let Some(violation) = run(seed, None) {
            eprintln!("seed {seed}: {violation}");
            failures += 1;
        }
    }
    assert_eq!(failures, 0, "failed seeds");
}

#[test]
fn failed_watch_leaves_the_replies_intact() {
    assert_eq!(run(9049, None), None);
}

#[test]
fn cluster_log_mutants_are_caught() {
    let mut missed = Vec::new();

    // `MiniTransactionsReplayWhole` needs the log's thread to run inside a request, which only `single_server`
    // simulates.
    for (rule, first_seed) in [
        (Rule::FilesAwaitTheLog, 50),
        (Rule::SegmentsAwaitTheFiles, 9),
        (Rule::StrongRepliesAwaitTheSync, 1),
        (Rule::AcksAwaitTheLog, 674),
        (Rule::LearnersAwaitTheirFiles, 98),
        (Rule::LogsOfInSyncNodesDecide, 20),
        (Rule::AllLogsAreAwaited, 39),
        (Rule::ReplayedSegmentsAreSynced, 1),
        (Rule::RecoveredFilesAreAdopted, 9),
        (Rule::RoundRecordsAreLogged, 1),
    ] {
        let mut seeds = first_seed..first_seed + number("DCACHE_SIM_SEEDS", 300);
        let seen = seeds.find_map(|seed| Some((seed, run(seed, Some(rule))?)));

        if let Some((seed, _)) = seen {
            assert_eq!(run(seed, None), None, "seed {seed} fails without the mutant too");
        }

        eprintln!("{rule:?}: {:?}", seen.as_ref().map(|(seed, violation)| (seed, violation.split(" in ").next())));
        missed.extend(seen.is_none().then_some(rule));
    }
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
