//! The long tests of replication: a sweep over many seeds, and mutants that the checks must catch.
//!
//! The sweep runs `DCACHE_SIM_SEEDS` seeds (default 200), starting at `DCACHE_SIM_FIRST` (default 1). To replay one seed
//! with a trace, set `DCACHE_SIM_SEEDS=1 DCACHE_SIM_FIRST=… DCACHE_SIM_TRACE=1`.

use crate::world::{Outcome, Setting, World};
use crate::{find_violation, setting};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn writes_are_durable_and_linearizable_under_faults() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 200));
    // Run two seeds at a time. Each run is independent.
    let check_seeds = |from: u64| -> Vec<(u64, Option<String>, Outcome)> {
        let run = |seed| {
            let outcome = World::run(seed, setting(seed));
            (seed, find_violation(&outcome), Outcome { histories: Default::default(), ..outcome })
        };
        (from..first + seeds).step_by(2).map(run).collect()
    };
    let all = std::thread::scope(|scope| {
        let other = scope.spawn(|| check_seeds(first + 1));
        let mut all = check_seeds(first);
        all.extend(other.join().expect("no check panics"));
        all
    });
    let mut sum = Outcome::default();
    let mut wrong = Vec::new();
    for (seed, what, outcome) in all {
        wrong.extend(what.map(|what| format!("seed {seed}: {what}")));
        sum.events += outcome.events;
        sum.completed += outcome.completed;
        sum.terms += outcome.terms;
        sum.generations += outcome.generations;
        sum.syncs += outcome.syncs;
        sum.synced += outcome.synced;
        sum.lossy += outcome.lossy;
        sum.returned += outcome.returned;
        sum.moves += outcome.moves;
        sum.settled += outcome.settled;
    }
    eprintln!("{} moves started, {} settled; {} replicas restored from disk", sum.moves, sum.settled, sum.returned);
    eprintln!(
        "{} events, {} operations completed, {} terms, {} generations, {} full syncs of which {} finished, \
             {} entries lost",
        sum.events, sum.completed, sum.terms, sum.generations, sum.syncs, sum.synced, sum.lossy
    );
    assert!(wrong.is_empty(), "{} of {seeds} seeds:\n{}", wrong.len(), wrong.join("\n"));
    assert!(sum.settled > seeds / 2, "too few moves for a meaningful result");
    assert!(
        sum.completed > seeds * 500 && sum.terms > seeds * 2 && sum.synced > seeds * 5,
        "too little activity for a meaningful result"
    );
}

#[test]
fn incomplete_replicas_never_replace_complete_ones() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 60);

    for seed in first..first + seeds {
        let outcome = World::run(seed, Setting { protects_keys: true, ..setting(seed) });
        assert_eq!(find_violation(&outcome), None, "seed {seed}");
    }
}

#[cfg(debug_assertions)]
mod mutants {
    use super::*;
    use crate::world::Broken;
    use dcache_cluster::replication::Mutant;

    /// Returns the first seed that produces a violation.
    fn caught(setting_of: impl Fn(u64) -> Setting) -> Option<u64> {
        let seeds = number("DCACHE_SIM_SEEDS", 60);
        (1..=seeds).find(|seed| find_violation(&World::run(*seed, setting_of(*seed))).is_some())
    }

    #[test]
    fn every_mutant_is_caught() {
        let mut unseen = Vec::new();
        for mutant in [
            Mutant::ReadsWithoutLease,
            Mutant::CommitIgnoresPending,
            Mutant::AckBeforeAll,
            Mutant::ReadsUncommitted,
            Mutant::TransferWithoutParking,
            Mutant::KeepsConflictingTail,
            Mutant::CutsBeyondResend,
            Mutant::TakesInWhoIsLate,
            Mutant::AcceptsOldAttempt,
            Mutant::LoadsOldChunk,
            Mutant::WholeBeforeEnd,
            Mutant::ExpandsBeforeEnd,
            Mutant::ServesHalfInNewTerm,
            Mutant::KeepsNoLogForSync,
            Mutant::LossyServesImmediately,
            Mutant::LossyResumesFromLog,
            Mutant::IncompleteReplacesOthers,
        ] {
            let protects_keys = mutant == Mutant::IncompleteReplacesOthers;
            let seed = caught(|seed| Setting { mutant: Some(mutant), protects_keys, ..setting(seed) });
            eprintln!("{mutant:?}: seed {seed:?}");
            unseen.extend(seed.is_none().then(|| format!("{mutant:?}")));
        }
        for rule in [
            Broken::FailoverWithoutLease,
            Broken::RestartKeepsIncarnation,
            Broken::DeposedLeaderGrants,
            Broken::EvictionNotLogged,
        ] {
            let seed = caught(|seed| Setting { broken: Some(rule), ..setting(seed) });
            eprintln!("{rule:?}: seed {seed:?}");
            unseen.extend(seed.is_none().then(|| format!("{rule:?}")));
        }
        assert!(unseen.is_empty(), "not caught: {unseen:?}");
    }
}
