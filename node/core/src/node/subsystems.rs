//! Lends replication, invalidation and notifications the parts of the node that they work on.
//!
//! The accessors only take addresses: they lock nothing, clone nothing and read no clock.

use super::Node;
use dcache_notifications::Notifier;
use dcache_protocol::NodeId;
use dcache_replication::Replicator;
use dcache_replication::invalidation::Invalidator;
use dcache_state::clients::Wake;
use dcache_state::sub_request::{ForwardError, SubRequest};
use std::sync::Arc;

impl Node {
    /// Returns the operations on replicas and on saved partitions.
    #[inline]
    pub fn replicator(&self) -> Replicator<'_> {
        Replicator {
            replication: &self.replication,
            engine: self.engine(),
            lease: &self.lease,
            config: &self.config,
            time: &self.time,
            views: &self.view,
            locks: &self.locks,
            idleness: &self.idleness,
            clients: &self.clients,
            lost_keys: self.lost_keys(),
        }
    }

    /// Returns the operations on invalidation records.
    #[inline]
    pub fn invalidator(&self) -> Invalidator<'_> {
        Invalidator {
            invalidations: &self.invalidations,
            replication: &self.replication,
            engine: self.engine(),
            lease: &self.lease,
            config: &self.config,
            time: &self.time,
            views: &self.view,
            epoch_in_force: &self.in_force,
            lost_keys: self.lost_keys(),
        }
    }

    /// Returns the operations of pub/sub, client tracking and `MONITOR`.
    #[inline]
    pub(crate) fn notifier(&self) -> Notifier<'_> {
        Notifier {
            interests: &self.interests,
            keyspace: &self.keyspace,
            clients: &self.clients,
            blocking: &*self.blocking,
            lease: &self.lease,
            config: &self.config,
            time: &self.time,
            views: &self.view,
        }
    }

    /// Registers `wake` to be called when [`Node::interest_requests`] may have requests to send.
    pub fn set_interests_wake(&self, wake: Wake) {
        self.invalidations.sender.set(Arc::clone(&wake));
        self.notifier().set_wake(wake);
    }

    /// Returns the requests that notifications, invalidations and blocked clients have for other nodes. Pass each result to
    /// [`Node::on_interests_reply`].
    pub fn interest_requests(&self) -> Vec<SubRequest> {
        self.notifier().interest_requests(self.invalidator(), &|peer| self.busy_nodes.allowance(Some(peer)))
    }

    /// Handles the result of a request from [`Node::interest_requests`].
    pub fn on_interests_reply(&self, to: NodeId, reply: &Result<Vec<u8>, ForwardError>) {
        self.notifier().on_interests_reply(self.invalidator(), to, reply);
    }
}
