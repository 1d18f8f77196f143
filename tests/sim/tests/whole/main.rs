//! The simulator of whole nodes: the real engine, workers, replication, heartbeats, control machine, persistence and
//! openraft under seeded faults. `../replication` explores the interleavings of a single partition more densely.
//!
//! `cargo test --workspace --test whole` runs a few seeds. The sweeps: `cargo sweeps`.

#![allow(clippy::print_stderr)]
#![cfg_attr(not(feature = "sweeps"), allow(dead_code, reason = "the sweeps use the other settings and counters"))]

mod audit;
#[cfg(feature = "sweeps")]
mod backfills;
mod client;
mod connection;
mod control;
mod counters;
mod full_nodes;
mod invalidation_faults;
mod ledger;
mod links;
mod mixed;
mod net;
mod operator;
mod persistence;
mod power_cuts;
mod process;
mod restarts;
mod runs;
mod script_threads;
#[cfg(feature = "sweeps")]
mod settings;
mod single_server;
mod socket;
mod staleness;
mod steps;
#[cfg(feature = "sweeps")]
mod sweeps;
mod tags;
mod taps;
mod transfers;
mod volume;
mod worker;
mod world;
mod zone_reads;

use dcache_protocol::Consistency;

/// The kinds of invalidation that the restart scenario uses by default.
const INVALIDATIONS: restarts::Invalidations = restarts::Invalidations { tags: true, prefixes: true, keys: true };

#[test]
fn one_seed_is_linearizable() {
    let outcome = world::run(1, world::Setting::default());
    assert_eq!(outcome.violation, None);
    assert!(outcome.operations > 100 && outcome.faults > 0, "too little happened");
}

#[test]
fn transfers_keep_their_total() {
    for (seed, consistency) in [(2, Consistency::Eventual), (4, Consistency::Strong)] {
        let outcome = world::run(seed, world::Setting { transfers: Some(consistency), ..world::Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.successes.values().sum::<u64>() > 20, "too little happened");
    }
}

#[test]
fn write_log_keeps_transfers_through_outages() {
    let cases = [(1, Consistency::Strong), (3, Consistency::Eventual)];

    for (seed, consistency) in cases.into_iter().take(dcache_test_size::sized(1, 2)) {
        let setting = world::Setting { transfers: Some(consistency), has_write_log: true, ..world::Setting::default() };
        let outcome = world::run(seed, setting);

        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.successes.contains_key(transfers::outages::OUTAGES), "seed {seed} has no outage");
    }
}

#[test]
fn restarts_neither_lose_nor_revive_keys() {
    for seed in 1..=dcache_test_size::sized(1, 4) {
        let outcome = world::run(seed, world::Setting { restarts: Some(INVALIDATIONS), ..world::Setting::default() });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn full_nodes_keep_protected_keys() {
    let outcome = world::run(1, world::Setting { fills_nodes: true, ..world::Setting::default() });

    assert_eq!(outcome.violation, None);
    assert!(outcome.errors.keys().any(|error| error.contains("OOM")), "no node was full");
}
