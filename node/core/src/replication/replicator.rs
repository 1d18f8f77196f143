//! [`Replicator`]: the replication state, together with the parts of the node that it works on.

use super::Replication;
use crate::clients::Clients;
use crate::config::Config;
use crate::idle::Idleness;
use crate::intent::Intents;
use crate::lease::Lease;
use crate::monitoring::lost_keys::LostKeyCounters;
use crate::time::Time;
use crate::view::{Published, View};
use dcache_engine::Engine;
use std::sync::Arc;
use std::time::Duration;

/// Drives a node's replicas, and saves and loads its partitions.
///
/// The engine holds [`Replication`] as its journal, so that type cannot own the engine. Operations that need both are
/// methods of this one.
#[derive(Clone, Copy)]
pub struct Replicator<'a> {
    pub(crate) replication: &'a Replication,
    pub(crate) engine: &'a Engine,
    pub(crate) lease: &'a Lease,
    pub(crate) config: &'a Config,
    pub(crate) time: &'a Time,
    pub(crate) views: &'a Published,
    pub(crate) intents: &'a Intents,
    pub(crate) idleness: &'a Idleness,
    pub(crate) clients: &'a Clients,
    pub(crate) lost_keys: &'a LostKeyCounters,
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
