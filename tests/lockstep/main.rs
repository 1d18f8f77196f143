//! Runs the simulator's generator against real processes, with Valkey as the reference. `tests/lockstep/run` starts it.
//!
//! ```text
//! workload ─► driver ─┬─► a random gateway ◄── operations and kills
//!                     └─► Valkey
//! ```
//!
//! A run consists of *rounds*, each with a new cluster and the next seed. A round has one *episode* per incident. An
//! episode starts with new keys and features, sends requests before and during its incident, and compares all keys.
//!
//! The seed determines the namespaces, the incidents and the generators, but not the timing: a failure may not recur.
//! Subscribers, scans, memory limits, field TTLs and keys that expire by the clock are left to the simulator.

#![allow(clippy::print_stdout)]

mod cluster;
mod connection;
mod driver;
mod reference;
mod search;
mod transcript;
mod world;

// The simulator's generator.
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/commands.rs"]
mod commands;
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/features.rs"]
mod features;
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/layout.rs"]
mod layout;
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/memcached.rs"]
mod memcached;
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/unit.rs"]
mod unit;
#[allow(dead_code)]
#[path = "../sim/tests/whole/mixed/workload.rs"]
mod workload;

use cluster::{Cluster, Incident};
use dcache_harness::history::number;
use dcache_harness::{Home, binary};
use dcache_sim::random::Random;
use driver::Driver;
use reference::Valkey;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use transcript::Transcript;

/// The time for which requests are sent before each incident.
const CALM: Duration = Duration::from_secs(1);

#[test]
fn cluster_matches_valkey_under_incidents() {
    run(Path::new(binary()), Incident::plan);
}

#[test]
fn cluster_matches_valkey_during_upgrade() {
    run(&program("DCACHE_PREVIOUS"), Incident::plan_upgrade);
}

/// Runs rounds until the time is up, on clusters that start with `first_binary`. The first round always runs to its
/// end, so that a short run covers its whole plan.
fn run(first_binary: &Path, plan: fn(&mut Random) -> Vec<Incident>) {
    let valkey_binary = program("DCACHE_VALKEY");
    let first_seed = number("DCACHE_LOCKSTEP_SEED", 1);
    let end = Instant::now() + Duration::from_secs(number("DCACHE_LOCKSTEP_SECONDS", 60));

    for seed in first_seed.. {
        let transcript = Transcript::new(seed);
        let mut random = Random::new(seed);
        let home = Home::for_busy_failover();
        let valkey = Valkey::start(&home, &valkey_binary);
        let mut cluster = Cluster::start(&home, first_binary, random.next_u64());

        for incident in plan(&mut random) {
            let driver = Driver::new(random.next_u64(), &cluster, &valkey, &transcript);
            run_episode(driver, &mut cluster, incident);
            if seed != first_seed && Instant::now() > end {
                break;
            }
        }
        if Instant::now() > end {
            return;
        }
    }
}

fn run_episode(mut driver: Driver<'_>, cluster: &mut Cluster<'_>, incident: Incident) {
    let calm_end = Instant::now() + CALM;
    while Instant::now() < calm_end {
        driver.step();
    }
    driver.audit();

    driver.begin(incident);
    let interrupted = match incident {
        Incident::Kill { node, .. } => Some(driver.interrupt(|| cluster.kill(node))),
        _ => None,
    };

    std::thread::scope(|scope| {
        let operator = scope.spawn(|| cluster.run(incident));
        if let Some(interrupted) = interrupted {
            driver.recover(interrupted);
        }
        while !operator.is_finished() {
            driver.step();
        }
    });
    driver.audit();
}

/// Returns the path of the program that an environment variable names.
fn program(variable: &str) -> PathBuf {
    let path = PathBuf::from(std::env::var_os(variable).unwrap_or_default());
    assert!(path.is_absolute() && path.is_file(), "{variable} must name a program; tests/lockstep/run sets it");
    path
}
