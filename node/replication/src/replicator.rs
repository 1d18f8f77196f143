//! [`Replicator`]: the replication state, together with the parts of the node that it works on.

use super::Replication;
use dcache_engine::Engine;
use dcache_state::clients::Clients;
use dcache_state::config::Config;
use dcache_state::idle::Idleness;
use dcache_state::lease::Lease;
use dcache_state::locks::Locks;
use dcache_state::monitoring::lost_keys::LostKeyCounters;
use dcache_state::time::Time;
use dcache_state::view::{Published, View};
use std::sync::Arc;
use std::time::Duration;

/// Drives a node's replicas, and saves and loads its partitions.
///
/// The engine holds [`Replication`] as its journal, so that type cannot own the engine. Operations that need both are
/// methods of this one.
#[derive(Clone, Copy)]
pub struct Replicator<'a> {
    /// The replication state of all partitions.
    pub replication: &'a Replication,
    /// The node's store.
    pub engine: &'a Engine,
    /// The node's lease.
    pub lease: &'a Lease,
    /// The node's fixed settings.
    pub config: &'a Config,
    /// The node's clocks.
    pub time: &'a Time,
    /// The node's current view.
    pub views: &'a Published,
    /// The locks of the requests on several keys.
    pub locks: &'a Locks,
    /// The record of whether the node has work.
    pub idleness: &'a Idleness,
    /// The connected clients.
    pub clients: &'a Clients,
    /// The counts of the keys that this node has lost.
    pub lost_keys: &'a LostKeyCounters,
}

impl Replicator<'_> {
    pub(super) fn now(&self) -> Duration {
        (self.config.clock.monotonic)()
    }

    pub(super) fn unix_ms(&self) -> u64 {
        self.time.entry_ms(self.now())
    }

    pub(super) fn view(&self) -> Arc<View> {
        self.views.newest()
    }
}
