//! Server-initiated messages to clients.
//!
//! The recipients are subscribers ([`pubsub`]), clients that use client-side caching ([`tracking`]), `MONITOR` clients
//! ([`monitor`]) and cluster-aware clients ([`topology`]). [`interests`] carries notifications between nodes, and
//! [`crate::clients::push`] queues them for a client.

pub mod interests;
pub mod monitor;
pub mod pubsub;
pub mod receipt;
pub mod topology;
pub mod tracking;

use crate::blocking::Waiters;
use crate::clients::Clients;
use crate::config::Config;
use crate::lease::Lease;
use crate::time::Time;
use crate::view::{Published, View};
use dcache_keyspace::Keyspace;
use interests::Interests;
use std::sync::Arc;
use std::time::Duration;

/// Delivers messages, key events and tracking invalidations to this node's clients and to other nodes.
#[derive(Clone, Copy)]
pub(crate) struct Notifier<'a> {
    pub interests: &'a Interests,
    pub keyspace: &'a Keyspace,
    pub clients: &'a Clients,
    pub blocking: &'a Waiters,
    pub lease: &'a Lease,
    pub config: &'a Config,
    pub time: &'a Time,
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
