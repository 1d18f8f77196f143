//! The scenario that mixes all features, and compares the cluster with a single server.
//!
//! The seed chooses the features, the cluster, the requests and the incidents. Clients take turns, so their requests
//! have one order, but background work, operations and faults continue during a request. In a *burst*, a few clients
//! send at once, and the oracle searches for their order.
//!
//! ```text
//! workload ─► cluster ─► reply ─► oracle ◄─ reference
//!                │                  ▲
//!            incidents ─► permits ──┘      the deviations whose cause has occurred
//! ```
//!
//! After each incident, an *audit* reads every key and checks the observers: scans, subscribers and a client-side cache.

mod audit;
mod burst;
mod commands;
mod cost;
mod coverage;
mod crowds;
mod distinct;
mod driver;
pub mod features;
mod incidents;
pub mod layout;
mod memcached;
mod model;
mod observers;
mod oracle;
mod permits;
pub mod rare;
mod recent_runs;
mod reference;
mod scans;
mod sweep;
mod unit;
mod users;
mod waiters;
mod workload;

use crate::world::World;
use dcache_cluster::metadata::PinRules;
use driver::Driver;
use features::{Feature, Features};
use std::rc::Rc;

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>, features: Features) {
    match Driver::new(world.clone(), features).run().await {
        Ok(()) => world.was_calm.set(true),
        Err(violation) => world.violate(violation),
    }
}

/// Returns the cluster's pin rules. A group of keys spans the namespaces, so one slot mixes their settings.
pub fn pin_rules(features: Features) -> PinRules {
    if !features.has(Feature::PinRules) {
        return PinRules::new();
    }
    layout::PREFIXES.iter().map(|prefix| format!("{prefix}k:*:")).collect()
}
