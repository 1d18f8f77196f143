//! The simulator of whole nodes: the real engine, sessions, replication, heartbeats, control machine and openraft under
//! seeded faults. `../replication` explores the interleavings of a single partition more densely.
//!
//! `cargo test --workspace` runs one seed. The sweeps: `cargo sweeps`.

#![allow(clippy::print_stderr)]
#![cfg_attr(not(feature = "sweeps"), allow(dead_code, reason = "the sweeps use the other settings and counters"))]

mod client;
mod disk;
mod invalidation_faults;
mod net;
mod operator;
mod process;
mod staleness;
#[cfg(feature = "sweeps")]
mod sweeps;
mod tags;
mod world;

#[test]
fn one_seed_is_linearizable() {
    let outcome = world::run(1, world::Setting::default());
    assert_eq!(outcome.violation, None);
    assert!(outcome.operations > 100 && outcome.faults > 0, "too little happened");
}
