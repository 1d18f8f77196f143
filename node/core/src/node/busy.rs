//! Tracks the nodes that are busy with a long command, so that waits for them do not time out.
//!
//! A busy node answers no requests, like a hung one, but its watchdog sees the difference and keeps announcing it. If
//! the announcements stop, the usual timeouts apply again. This node counts too: while it is busy, it reads no replies.
//!
//! A node also announces that it is busy while a large write is on its way to a replica.

use super::Node;
use dcache_protocol::NodeId;
use dcache_state::time::Clock;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest pause that a command can explain. An endless loop looks the same, and must cause a failover in the end.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes that have announced that they are busy.
#[derive(Debug)]
pub struct BusyNodes {
    me: NodeId,
    clock: Clock,
    /// The time until which each node counts as busy.
    until: RwLock<BTreeMap<NodeId, Duration>>,
}

impl BusyNodes {
    pub(super) fn new(me: NodeId, clock: Clock) -> BusyNodes {
        BusyNodes { me, clock, until: RwLock::default() }
    }

    /// Returns whether a wait for `peer`, or for any node if that is `None`, has failed after `waited`.
    #[inline]
    pub(crate) fn has_timed_out(&self, peer: Option<NodeId>, waited: Duration, timeout: Duration) -> bool {
        waited >= timeout && waited >= timeout + self.allowance(peer)
    }

    /// Returns the time to add to the timeout of a wait for `peer`, or for any node if that is `None`.
    pub fn allowance(&self, peer: Option<NodeId>) -> Duration {
        let is_involved = |node: NodeId| node == self.me || peer.is_none_or(|peer| node == peer);
        let is_busy =
            self.until.read().iter().any(|(node, until)| is_involved(*node) && *until > (self.clock.monotonic)());

        if is_busy { BUSY_TIMEOUT } else { Duration::ZERO }
    }
}

impl Node {
    /// Records that `node` is busy now. It then has the usual time to answer the requests that have queued up.
    pub fn note_busy(&self, node: NodeId) {
        let now = self.now();
        let mut busy = self.busy_nodes.until.write();

        busy.retain(|_, until| *until > now);
        busy.insert(node, now + self.failure_timeout().forward());
    }
}
