//! Server-initiated messages to clients.
//!
//! The recipients are subscribers ([`pubsub`]), clients that use client-side caching ([`tracking`]), `MONITOR` clients
//! ([`monitor`]) and cluster-aware clients ([`topology`]). [`interests`] carries notifications between nodes, and
//! [`dcache_state::clients::push`] queues them for a client.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod blocked;
pub mod interests;
pub mod monitor;
pub mod pubsub;
pub mod receipt;
pub mod topology;
pub mod tracking;

pub use blocked::BlockedClients;

use dcache_keyspace::Keyspace;
use dcache_state::clients::Clients;
use dcache_state::config::Config;
use dcache_state::lease::Lease;
use dcache_state::time::Time;
use dcache_state::view::{Published, View};
use interests::Interests;
use std::sync::Arc;
use std::time::Duration;

/// Delivers messages, key events and tracking invalidations to this node's clients and to other nodes.
#[derive(Clone, Copy)]
pub struct Notifier<'a> {
    /// The state that these operations change.
    pub interests: &'a Interests,
    /// The node's keys.
    pub keyspace: &'a Keyspace,
    /// The connected clients.
    pub clients: &'a Clients,
    /// The clients that wait for keys.
    pub blocking: &'a dyn BlockedClients,
    /// The node's lease.
    pub lease: &'a Lease,
    /// The node's fixed settings.
    pub config: &'a Config,
    /// The node's clocks.
    pub time: &'a Time,
    /// The node's current view.
    pub views: &'a Published,
}

impl Notifier<'_> {
    fn now(&self) -> Duration {
        (self.config.clock.monotonic)()
    }

    fn unix_ms(&self) -> u64 {
        self.time.entry_ms(self.now())
    }

    fn view(&self) -> Arc<View> {
        self.views.newest()
    }
}
