//! The long tests of the single server: `DCACHE_SIM_SEEDS` seeds from `DCACHE_SIM_FIRST` on, and a mutant for each
//! rule.

use super::run;
use crate::runs::number;
use dcache_cluster::mutant::{Rule, break_rule};

#[test]
fn write_log_survives_crashes_and_power_failures() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = first..first + number("DCACHE_SIM_SEEDS", 150);

    let violations: Vec<String> = seeds.filter_map(|seed| run(seed).err()).collect();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn write_log_mutants_are_caught() {
    for (rule, symptom) in [
        (Rule::MiniTransactionsReplayWhole, "never existed"),
        (Rule::RepliesAwaitTheLog, "lost writes"),
        (Rule::StrongRepliesAwaitTheSync, "lost writes"),
        (Rule::FilesAwaitTheLog, "before some of the files"),
        (Rule::SegmentsAwaitTheFiles, "never existed"),
        (Rule::ReplayedSegmentsAreSynced, "unreadable"),
        (Rule::SavesAreAtomic, "never existed"),
    ] {
        break_rule(Some(rule));
        let seen = (1..=3000).find(|seed| run(*seed).is_err_and(|violation| violation.contains(symptom)));

        eprintln!("{rule:?}: {seen:?}");
        assert!(seen.is_some(), "not caught: {rule:?}");
    }
}
