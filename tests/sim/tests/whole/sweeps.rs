//! The long tests of whole nodes: sweeps over many seeds, and mutants that the checks must catch.
//!
//! A sweep runs `DCACHE_SIM_SEEDS` seeds (default 40), starting at `DCACHE_SIM_FIRST` (default 1). To replay one seed
//! with a trace, set `DCACHE_SIM_SEEDS=1 DCACHE_SIM_FIRST=… DCACHE_SIM_TRACE=1`. `DCACHE_SIM_INVALIDATE` selects the
//! invalidations of the restart scenario, such as `tags,prefixes,keys` or `none`.

use crate::INVALIDATIONS;
use crate::counters::CHECKED_BURSTS;
use crate::mixed::features::Features;
use crate::restarts::{DiskFault, Episode, Invalidations, Outage, Plan};
use crate::runs::{first_panic, number};
use crate::transfers::{CHECKED_TO_THE_END, READERS, WRITERS};
use crate::world::{self, Outcome, Setting};
use dcache_protocol::Consistency;

const STOP: Plan = Plan {
    outage: Outage::StopInTurn,
    fault: DiskFault::None,
    is_victim_behind: false,
    flushes: false,
    deletes: false,
    has_false_start: false,
    has_late_node: false,
    is_long: false,
};

/// The last node returns minutes after the others, one of which has missed the last changes.
const LATE: Plan = Plan { is_victim_behind: true, has_late_node: true, is_long: true, ..STOP };

/// One node keeps old files of partitions that are emptied before the other nodes are killed during their shutdown.
const EMPTIED: Plan = Plan { outage: Outage::InterruptedStop, is_victim_behind: true, deletes: true, ..STOP };

#[test]
fn writes_are_durable_and_linearizable_under_faults() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40));
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    // Run two seeds at a time. Each run is independent.
    let run = move |from: u64| -> Vec<(u64, Outcome)> {
        (from..first + seeds)
            .step_by(2)
            .map(|seed| (seed, world::run(seed, Setting { is_traced, ..Setting::default() })))
            .collect()
    };
    let all = std::thread::scope(|scope| {
        let other = scope.spawn(move || run(first + 1));
        let mut all = run(first);
        all.extend(other.join().expect("no check panics"));
        all
    });
    let mut sum = Outcome::default();
    let mut wrong = Vec::new();
    for (seed, outcome) in all {
        wrong.extend(outcome.violation.map(|what| format!("seed {seed}: {what}")));
        sum.operations += outcome.operations;
        sum.unknown += outcome.unknown;
        sum.faults += outcome.faults;
        sum.terms += outcome.terms;
        sum.generations += outcome.generations;
        sum.leaders += outcome.leaders;
        sum.replica_reads += outcome.replica_reads;
        sum.invalidations += outcome.invalidations;
        sum.tagged_reads += outcome.tagged_reads;
        sum.operations_begun += outcome.operations_begun;
        sum.operations_cancelled += outcome.operations_cancelled;
        sum.moves += outcome.moves;
        for (text, count) in outcome.errors {
            *sum.errors.entry(text).or_default() += count;
        }
    }
    eprintln!(
        "{} operations of which {} unknown, {} served by replicas, {} faults, {} terms, {} generations, {} \
             leader terms; errors: {:#?}",
        sum.operations, sum.unknown, sum.replica_reads, sum.faults, sum.terms, sum.generations, sum.leaders, sum.errors
    );
    eprintln!(
        "{} operations started, {} cancelled, {} moves",
        sum.operations_begun, sum.operations_cancelled, sum.moves
    );
    assert!(wrong.is_empty(), "{} of {seeds} seeds:\n{}", wrong.len(), wrong.join("\n"));
    assert!(sum.moves > seeds * 3, "{} moves", sum.moves);
    assert!(sum.operations > seeds * 200 && sum.terms > seeds * 10, "too little activity for a meaningful result");
    assert!(sum.replica_reads > seeds, "replicas served {} reads", sum.replica_reads);
    let (invalidations, reads) = (sum.invalidations, sum.tagged_reads);
    eprintln!("{invalidations} invalidations, {reads} reads of tagged values");
    assert!(invalidations > seeds * 20 && reads > seeds * 50, "{invalidations} invalidations, {reads} reads");
}

/// With seed 620, a partition's only holder is marked down. With seed 1772, a node that missed invalidations sends a
/// partition to another node.
#[test]
fn regression_seeds_pass() {
    for seed in [620, 1772] {
        assert_eq!(world::run(seed, Setting::default()).violation, None, "seed {seed}");
    }
}

/// The timeout is raised only a little, so that the simulated faults still outlast a lease.
#[test]
fn raised_failure_timeout_stays_linearizable() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40).div_ceil(8));
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    let setting = Setting { failure_timeout: "2200ms".parse().expect("in range"), is_traced, ..Setting::default() };
    let mut terms = 0;
    for seed in first..first + seeds {
        let outcome = world::run(seed, setting);
        assert_eq!(outcome.violation, None, "seed {seed}");
        terms += outcome.terms;
    }
    assert!(terms > seeds * 10, "only {terms} changes of primary");
}

#[test]
fn partition_moves_are_invisible_to_clients() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40).div_ceil(8));
    let (mut moves, is_traced) = (0, std::env::var("DCACHE_SIM_TRACE").is_ok());
    for seed in first..first + seeds {
        let outcome = world::run(seed, Setting { is_calm: true, is_traced, ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        moves += outcome.moves;
    }
    assert!(moves > seeds * 10, "{moves} moves");
}

#[test]
fn replica_count_changes_stay_linearizable() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40).div_ceil(4));
    let mut moves = 0;
    for seed in first..first + seeds {
        let outcome = world::run(seed, Setting { changes_replicas: true, moves: Some(true), ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        moves += outcome.moves;
    }
    assert!(moves > seeds * 3, "{moves} moves");
}

#[test]
fn pipelined_requests_keep_their_order_under_faults() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 40).div_ceil(8);
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    let setting = Setting { has_counters: true, moves: Some(true), is_traced, ..Setting::default() };

    let mut bursts = 0;
    for seed in first..first + seeds {
        let outcome = world::run(seed, setting);
        assert_eq!(outcome.violation, None, "seed {seed}");
        bursts += outcome.successes.get(CHECKED_BURSTS).unwrap_or(&0);
    }
    assert!(bursts > seeds * 20, "{bursts} bursts");
}

#[test]
fn invalidations_hold_despite_targeted_faults() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40).div_ceil(4));
    let (mut invalidations, is_traced) = (0, std::env::var("DCACHE_SIM_TRACE").is_ok());
    for seed in first..first + seeds {
        let outcome = world::run(seed, Setting { targets_invalidation: true, is_traced, ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        invalidations += outcome.invalidations;
    }
    assert!(invalidations > seeds * 2, "{invalidations} invalidations");
}

#[test]
fn protected_keys_survive_faults_on_full_nodes() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 24);
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();

    for seed in first..first + seeds {
        let outcome = world::run(seed, Setting { fills_nodes: true, is_traced, ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn backfills_neither_lose_nor_revive_keys() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 40);
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();

    // In these, the namespace changes while a move is sending its keys.
    let regression_seeds = [488, 633, 1291];

    let mut violations = Vec::new();
    for seed in (first..first + seeds).chain(regression_seeds) {
        let setting = Setting { backfills: true, fills_nodes: seed.is_multiple_of(7), is_traced, ..Setting::default() };
        let outcome = world::run(seed, setting);
        violations.extend(outcome.violation.map(|what| format!("seed {seed}: {what}")));
    }
    assert!(violations.is_empty(), "{} of {seeds} seeds:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn changing_settings_loses_no_write() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", 40);
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();

    let mut outcomes = std::collections::BTreeSet::new();
    for seed in first..first + seeds {
        let outcome = world::run(seed, Setting { changes_settings: true, is_traced, ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        outcomes.extend(outcome.successes.into_keys());
    }

    let has_both = outcomes.contains("pin change made") && outcomes.contains("pin change refused");
    assert!(has_both || seeds < 10, "{outcomes:?}");
}

#[test]
fn zone_reads_are_fresh_under_faults() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40).div_ceil(4));
    (first..first + seeds).for_each(crate::zone_reads::check_seed);
}

#[test]
fn restarts_keep_exactly_the_right_keys() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40));
    let invalidations = std::env::var("DCACHE_SIM_INVALIDATE").map_or(INVALIDATIONS, |kinds| Invalidations {
        tags: kinds.contains("tags"),
        prefixes: kinds.contains("prefixes"),
        keys: kinds.contains("keys"),
    });
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    let setting = Setting { restarts: Some(invalidations), is_traced, ..Setting::default() };
    let violations = move |from: u64| -> Vec<String> {
        let violation = |seed| world::run(seed, setting).violation.map(|what| format!("seed {seed}: {what}"));
        (from..first + seeds).step_by(2).filter_map(violation).collect()
    };
    let wrong = std::thread::scope(|scope| {
        let other = scope.spawn(move || violations(first + 1));
        [violations(first), other.join().expect("no check panics")].concat()
    });
    assert!(wrong.is_empty(), "{} of {seeds} seeds:\n{}", wrong.len(), wrong.join("\n"));
}

/// Repeats one episode that random plans would take thousands of seeds to hit.
fn sweep_episode(episode: Episode, seeds: u64) {
    let (first, is_traced) = (number("DCACHE_SIM_FIRST", 1), std::env::var("DCACHE_SIM_TRACE").is_ok());
    let setting = Setting { restarts: Some(INVALIDATIONS), episode: Some(episode), is_traced, ..Setting::default() };
    for seed in first..first + number("DCACHE_SIM_SEEDS", seeds) {
        assert_eq!(world::run(seed, setting).violation, None, "seed {seed}");
    }
}

#[test]
fn failing_disks_cause_no_false_success() {
    sweep_episode(Episode::FailingDisks, 10);
}

#[test]
fn database_flush_spares_other_saved_keys() {
    sweep_episode(Episode::KillAfterDatabaseFlush, 10);
}

#[test]
fn full_disks_keep_their_files() {
    sweep_episode(Episode::FullDisks, 3);
}

#[test]
fn files_are_valid_until_the_first_write() {
    sweep_episode(Episode::KillAfterRestart, 12);
}

#[test]
fn node_that_is_minutes_late_loses_nothing() {
    sweep_episode(Episode::Outage(LATE), 4);
}

#[test]
fn interrupted_shutdown_revives_no_deleted_key() {
    sweep_episode(Episode::Outage(EMPTIED), 5);
}

#[test]
fn power_loss_revives_no_flushed_key() {
    let plan = Plan { outage: Outage::PowerLoss, is_victim_behind: true, flushes: true, ..STOP };
    sweep_episode(Episode::Outage(plan), 10);
}

/// With these seeds, a replica records a flush before it receives the log entry, and the primary's disk then reverts.
#[test]
fn stale_directory_revives_no_flushed_key() {
    for seed in [2570, 2620] {
        let outcome = world::run(seed, Setting { restarts: Some(INVALIDATIONS), ..Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

fn transfers(consistency: Consistency) -> Setting {
    Setting { transfers: Some(consistency), ..Setting::default() }
}

fn sweep_transfers(consistency: Consistency) {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40));
    let setting = Setting { is_traced: std::env::var("DCACHE_SIM_TRACE").is_ok(), ..transfers(consistency) };
    let (mut sum, mut wrong) = (Outcome::default(), Vec::new());
    for seed in first..first + seeds {
        let Ok(outcome) = std::panic::catch_unwind(|| world::run(seed, setting)) else {
            wrong.push(format!("seed {seed}: panicked"));
            continue;
        };
        wrong.extend(outcome.violation.map(|what| format!("seed {seed}: {what}")));
        sum.moves += outcome.moves;
        outcome.successes.into_iter().for_each(|(kind, count)| *sum.successes.entry(kind).or_default() += count);
        outcome.errors.into_iter().for_each(|(text, count)| *sum.errors.entry(text).or_default() += count);
    }
    eprintln!("{:?}, {} moves; errors: {:#?}", sum.successes, sum.moves, sum.errors);
    assert!(wrong.is_empty(), "{} of {seeds} seeds:\n{}", wrong.len(), wrong.join("\n"));
    let count = |kind: &str| sum.successes.get(kind).copied().unwrap_or(0);
    let (writers, readers) = (WRITERS.map(|kind| format!("{kind:?}")), READERS.map(|kind| format!("{kind:?}")));
    for kind in writers.iter().chain(&readers) {
        assert!(count(kind) >= seeds, "only {} requests of kind {kind} succeeded", count(kind));
    }
    assert!(count(CHECKED_TO_THE_END) >= seeds * 3 / 4, "too many runs lost their guarantees");
    assert!(sum.moves >= seeds / 2, "{} moves", sum.moves);
}

#[test]
fn eventual_transfers_are_atomic() {
    sweep_transfers(Consistency::Eventual);
}

/// With this seed, an `MGET` reaches a former primary that has not learned of its successor for over a second.
#[test]
fn parked_partition_does_not_split_a_read() {
    assert_eq!(world::run(808, transfers(Consistency::Eventual)).violation, None);
}

#[test]
fn strong_transfers_are_atomic() {
    sweep_transfers(Consistency::Strong);
}

#[test]
fn snapshots_are_one_instant() {
    let (first, seeds) = (number("DCACHE_SIM_FIRST", 1), number("DCACHE_SIM_SEEDS", 40));
    let mut snapshots = 0;

    for seed in first..first + seeds {
        let consistency = if seed % 2 == 0 { Consistency::Strong } else { Consistency::Eventual };
        let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
        let outcome = world::run(seed, Setting { has_snapshots: true, is_traced, ..transfers(consistency) });

        assert_eq!(outcome.violation, None, "seed {seed}");
        snapshots += outcome.successes.get("Snapshot").unwrap_or(&0);
    }
    eprintln!("{snapshots} snapshots");
    assert!(snapshots >= 5 * seeds, "only {snapshots} snapshots succeeded");
}

#[test]
fn same_seed_produces_the_same_trace() {
    if cfg!(not(tokio_unstable)) {
        panic!("RUSTFLAGS overrides the flags in .cargo/config.toml; add `--cfg tokio_unstable` to it");
    }
    let settings = [Setting::default(), transfers(Consistency::Eventual), transfers(Consistency::Strong)];
    let separate = (1..=3).flat_map(|seed| settings.map(|setting| (seed, setting)));
    let mixed = (1..=30).map(|seed| (seed, Setting { mixed: Some(Features::from_seed(seed)), ..Setting::default() }));

    for (seed, setting) in separate.chain(mixed) {
        // Use a new thread for each run, because some random state is thread-local.
        let [one, other] = [(); 2].map(|()| std::thread::spawn(move || world::run(seed, setting).trace));
        assert_eq!(one.join().expect("runs"), other.join().expect("runs"), "seed {seed}");
    }
}

#[cfg(debug_assertions)]
mod mutants {
    use super::*;
    use dcache_cluster::mutant::{Rule, break_rule};

    /// Returns seeds that caught `rule` before. Trying them first only saves time: a change to the nodes can alter what
    /// a seed does. `--nocapture` prints the current ones.
    fn known_seeds(rule: Option<Rule>) -> &'static [u64] {
        match rule {
            Some(Rule::LeaseCountsUponItsState) => &[18],
            Some(Rule::LeaderWaitsForEarlierLeases) => &[44],
            Some(Rule::GrantsAreConfirmed) => &[2],
            Some(Rule::VotesCarryConfirmations) => &[4],
            Some(Rule::ServesUnderLease) => &[29],
            Some(Rule::WritesAreHeld) => &[3],
            Some(Rule::ReadsAreHeld) => &[7],
            Some(Rule::WritesRunOnce) => &[6],
            Some(Rule::LogicalTimesMatch) => &[1],
            Some(Rule::InvalidationsAreCaughtUp) => &[5],
            Some(Rule::InvalidationsAwaitIsolatedNodes) => &[50],
            Some(Rule::IsolatedNodesStopServing) => &[50],
            Some(Rule::RecordsKeepTheirTime) => &[6],
            Some(Rule::EmptiedFilesAreReplaced) => &[1],
            Some(Rule::ParticipantsAskDeciders) => &[33],
            Some(Rule::InheritedRoundsAreUndone) => &[2],
            Some(Rule::SwitchoversDrain) => &[6],
            Some(Rule::ReadsCheckStamps) => &[3],
            Some(Rule::PromisesAreKept) => &[50],
            Some(Rule::ZoneReadsKeepTheBound) => &[20],
            Some(Rule::RefusalsHoldBackFollowers) => &[3],
            _ => &[39, 45, 24, 11],
        }
    }

    /// Returns the first seed that shows a violation while `rule` is broken, and the violation.
    fn caught(rule: Option<Rule>, setting: Setting) -> Option<(u64, String)> {
        caught_as(rule, setting, "")
    }

    /// Like [`caught`], for a rule that has several symptoms. The violation must contain `symptom`.
    fn caught_as(rule: Option<Rule>, setting: Setting, symptom: &str) -> Option<(u64, String)> {
        let mut seeds = known_seeds(rule).iter().copied().chain(1..=number("DCACHE_SIM_SEEDS", 150));
        seeds.find_map(|seed| Some((seed, world::run(seed, setting).violation.filter(|what| what.contains(symptom))?)))
    }

    #[test]
    fn full_nodes_catch_a_replica_that_drops_keys() {
        let rule = Some(Rule::ReplicasKeepProtectedKeys);
        break_rule(rule);

        let (_, violation) = caught(rule, Setting { fills_nodes: true, ..Setting::default() }).expect("a violation");
        assert!(violation.contains("was acknowledged"), "{violation}");
    }

    #[test]
    fn confirmed_reads_need_no_lease() {
        break_rule(Some(Rule::ServesUnderLease));
        for seed in 1..=20 {
            let setting = Setting { is_confirmed: Some(true), ignores_age: true, ..Setting::default() };
            let outcome = world::run(seed, setting);
            assert_eq!(outcome.violation, None, "seed {seed}");
        }
    }

    #[test]
    fn targeted_faults_catch_invalidation_mutants() {
        for rule in
            [Rule::InvalidationsPassAllClocks, Rule::InvalidationsAreEverywhere, Rule::InvalidationsOutliveChanges]
        {
            break_rule(Some(rule));
            let seen = caught(Some(rule), Setting { targets_invalidation: true, ..Setting::default() });
            eprintln!("{rule:?}: {seen:?}");
            assert!(seen.is_some_and(|(_, what)| what.contains("after its invalidation")), "not caught: {rule:?}");
        }
    }

    /// Each rule is broken in the kind of outage that it exists for, which random plans would take many seeds to hit.
    #[test]
    fn restarts_catch_recovery_mutants() {
        for (rule, plan) in [
            (Rule::FlushesAreRecorded, Plan { outage: Outage::Kill, is_victim_behind: true, flushes: true, ..STOP }),
            (Rule::MissingFilesAreNotFlushes, Plan { fault: DiskFault::DamagedFiles, ..STOP }),
            (Rule::UnreadableFilesAreAwaited, Plan { fault: DiskFault::Unreadable, ..STOP }),
            (Rule::AllDisksAreAwaited, Plan { fault: DiskFault::MissingFiles, has_late_node: true, ..STOP }),
            (Rule::CompleteCopiesAreAwaited, LATE),
            (Rule::FilesOutliveInSyncNodes, Plan { fault: DiskFault::Replaced, ..STOP }),
            (Rule::FilesOutliveInSyncNodes, Plan { fault: DiskFault::Forgotten, ..STOP }),
            (Rule::ShutdownRecordsAreKept, Plan { has_false_start: true, ..STOP }),
            (Rule::EmptiedFilesAreReplaced, EMPTIED),
            (Rule::DeparturesAreTracked, Plan { outage: Outage::KillThenStop, ..STOP }),
        ] {
            break_rule(Some(rule));
            let setting = Setting {
                restarts: Some(Invalidations::default()),
                episode: Some(Episode::Outage(plan)),
                ..Setting::default()
            };
            let symptom = match rule {
                Rule::FlushesAreRecorded => "came back",
                Rule::ShutdownRecordsAreKept => "reported as a loss",
                _ => "lost its value",
            };
            let seen = caught_as(Some(rule), setting, symptom);
            eprintln!("{rule:?}: {seen:?}");
            assert!(seen.is_some(), "not caught: {rule:?}");
        }
    }

    #[test]
    fn restarts_catch_invalidation_mutants() {
        let (absence, kill) = (Some(Episode::Absence), Some(Episode::KillAfterInvalidation));
        // The first start rewrites the invalidation log, and the second one depends on it.
        let second_start = Some(Episode::Outage(Plan { outage: Outage::Kill, has_false_start: true, ..STOP }));
        for (rule, episode, symptom) in [
            (Rule::InvalidationsArePersisted, kill, "came back"),
            (Rule::RepliesAwaitTheDisk, kill, "came back"),
            (Rule::DiskErrorsAreReported, Some(Episode::FailingDisks), "came back"),
            (Rule::FlushesSpareOtherDatabases, Some(Episode::KillAfterDatabaseFlush), "lost its value"),
            (Rule::WritesAwaitTheDirtyMark, Some(Episode::KillAfterRestart), "lost its value"),
            (Rule::KeyRecordsApplyToFiles, kill, "came back"),
            (Rule::DeletionsAreReplicated, kill, "came back"),
            (Rule::IsolatedNodesStopServing, absence, "at the isolated node"),
            (Rule::InvalidationsAwaitIsolatedNodes, absence, "at the isolated node"),
            (Rule::ArchivedRecordsAreKept, second_start, "came back"),
            (Rule::RecordsKeepTheirTime, None, "lost its value"),
        ] {
            break_rule(Some(rule));
            let seen = caught(Some(rule), Setting { restarts: Some(INVALIDATIONS), episode, ..Setting::default() });
            eprintln!("{rule:?}: {seen:?}");
            assert!(seen.is_some_and(|(_, what)| what.contains(symptom)), "not caught: {rule:?}");
        }
    }

    #[test]
    fn round_mutants_trip_assertions() {
        for (rule, consistency, invariant) in [
            (Rule::ParticipantsAskDeciders, Consistency::Eventual, "only the deciders end a ready participant"),
            (Rule::InheritedRoundsAreUndone, Consistency::Strong, "an inherited round"),
            (Rule::SwitchoversDrain, Consistency::Eventual, "no request holds locks at a switchover"),
            (Rule::ReadsCheckStamps, Consistency::Eventual, "a read without locks overlaps no round"),
            (Rule::PromisesAreKept, Consistency::Eventual, "a commit overrides no promise"),
        ] {
            break_rule(Some(rule));
            let mut seeds = known_seeds(Some(rule)).iter().copied().chain(1..=number("DCACHE_SIM_SEEDS", 150));
            let seen = seeds.find_map(|seed| Some((seed, first_panic(|| world::run(seed, transfers(consistency)))?)));
            eprintln!("{rule:?}: {seen:?}");

            let (seed, message) = seen.unwrap_or_else(|| panic!("not caught: {rule:?}"));
            assert!(message.contains(invariant), "{rule:?}: {message}");

            break_rule(None);
            assert_eq!(world::run(seed, transfers(consistency)).violation, None, "seed {seed} fails without {rule:?}");
        }
    }

    #[test]
    fn reordered_replies_are_caught() {
        let features = Features::parse("Replicas,Strong,Pipelines,Runs,Fragments");
        let setting = Setting { mixed: Some(features), ..Setting::default() };
        let rule = Some(Rule::RepliesKeepTheirOrder);

        break_rule(rule);
        let (seed, violation) = caught(rule, setting).expect("a violation");
        assert!(violation.contains("but one server returns"), "{violation}");

        break_rule(None);
        assert_eq!(world::run(seed, setting).violation, None, "seed {seed}");
    }

    #[test]
    fn reordered_reads_are_caught() {
        let features = Features::parse("Replicas,Strong,RacingReads,PacketLoss");
        let setting = Setting { mixed: Some(features), ..Setting::default() };
        let rule = Some(Rule::StrongWritesAreStamped);

        break_rule(rule);
        let (seed, violation) = caught(rule, setting).expect("a violation");
        eprintln!("{rule:?}: {seed}");
        assert!(violation.contains("unserializable"), "{violation}");

        break_rule(None);
        assert_eq!(world::run(seed, setting).violation, None, "seed {seed}");
    }

    #[test]
    fn request_that_overtakes_a_retry_is_caught() {
        let rule = Some(Rule::RefusalsHoldBackFollowers);
        break_rule(rule);

        let seen = caught(rule, Setting { has_counters: true, moves: Some(true), ..Setting::default() });
        eprintln!("{rule:?}: {seen:?}");
        assert!(seen.is_some_and(|(_, what)| what.contains("ran out of order")));
    }

    #[test]
    fn missing_backfill_is_caught() {
        let rule = Some(Rule::ReplicasAreBackfilled);
        break_rule(rule);

        let seen = caught(rule, Setting { backfills: true, ..Setting::default() });
        assert!(seen.is_some_and(|(_, what)| what.contains("lost in a switchover")));
    }

    #[test]
    fn zone_read_mutants_are_caught() {
        for (rule, symptom) in [(Rule::ZoneReadsSeeOwnWrites, "own write"), (Rule::ZoneReadsKeepTheBound, "stale read")]
        {
            break_rule(Some(rule));
            let seen = caught(Some(rule), Setting { has_zones: true, ..Setting::default() });
            eprintln!("{rule:?}: {seen:?}");
            assert!(seen.is_some_and(|(_, what)| what.contains(symptom)), "not caught: {rule:?}");
        }
    }

    #[test]
    fn every_mutant_is_caught() {
        let rules = [
            Rule::LeaseCountsUponItsState,
            Rule::LeaderWaitsForEarlierLeases,
            Rule::GrantsAreConfirmed,
            Rule::VotesCarryConfirmations,
            Rule::ServesUnderLease,
            Rule::WritesAreHeld,
            Rule::ReadsAreHeld,
            Rule::ExpiryIsLogged,
            Rule::WritesRunOnce,
            Rule::ReplicaReadsAreFresh,
            Rule::UnreplicatedKeysMove,
            Rule::LogicalTimesMatch,
            Rule::InvalidationsAreCaughtUp,
        ];
        // Test two rules at a time. `None` stands for the rule that a restarted process gets a new incarnation.
        let all: Vec<Option<Rule>> = rules.into_iter().map(Some).chain([None]).collect();
        let unseen_of = |part: usize| -> Vec<Option<Rule>> {
            let is_unseen = |rule: &Option<Rule>| {
                break_rule(*rule);
                let only_unseats = *rule == Some(Rule::VotesCarryConfirmations);
                let keeps_incarnation = rule.is_none();
                let is_calm = *rule == Some(Rule::UnreplicatedKeysMove);
                let seen = caught(*rule, Setting { keeps_incarnation, only_unseats, is_calm, ..Setting::default() });
                eprintln!("{rule:?}: {seen:?}");
                seen.is_none()
            };
            all.iter().copied().skip(part).step_by(2).filter(is_unseen).collect()
        };
        let unseen = std::thread::scope(|scope| {
            let other = scope.spawn(|| unseen_of(1));
            [unseen_of(0), other.join().expect("no check panics")].concat()
        });
        assert!(unseen.is_empty(), "not caught: {unseen:?}");
    }
}
