//! Logical channels, which order the requests on a peer connection. Each client's forwarded requests use one channel.
//!
//! ```text
//! request ID:  │ channel, 24 bits │ follows, 1 bit │ sequence number, 39 bits │
//! ```
//!
//! A gateway sends a client's requests without waiting for earlier replies from the same node. If that node refuses one
//! of them, the gateway retries it, so the requests behind it must not run first. The gateway therefore marks a request
//! that *follows* an unanswered one. After a refusal, the receiver also refuses the marked requests on that channel,
//! until an unmarked one arrives. The gateway then retries them in order.
//!
//! ```text
//! SET k 1 ─► refused: no lease      GET k (follows) ─► refused      SET k 1 ─► OK      GET k ─► 1
//! ```

use super::{PendingReply, ReplyPlan, scripts};
use crate::node::Node;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::peer::DataStatus;
use dcache_state::clients::order::{OrderedTarget, RequestOrder};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The channel reserved for requests sent by scripts and rounds, which need no order. Clients share the lower
/// numbers, so with more clients than channels, one client can be delayed by another's script.
pub const SCRIPTS: u64 = (1 << 24) - 1;

/// Bit position of the channel number in a request ID. The peer echoes the ID in its reply.
pub const CHANNEL_SHIFT: u32 = 40;

/// The bit in a request ID that marks a request as following an unanswered one on its channel.
const FOLLOWS: u64 = 1 << (CHANNEL_SHIFT - 1);

/// Minimum time for which a refusal is remembered. The requests behind it have timed out by then.
const REFUSAL_RETENTION: Duration = Duration::from_secs(60);

/// Builds the ID of a forwarded request.
pub fn request_id(channel: u64, follows: bool, sequence: u64) -> u64 {
    channel << CHANNEL_SHIFT | if follows { FOLLOWS } else { 0 } | sequence & (FOLLOWS - 1)
}

/// The channels of one incoming peer connection on which a request was refused and has not been retried yet.
#[derive(Debug, Default)]
pub struct RefusedChannels {
    /// The time of the last refusal on each channel.
    refused_at: BTreeMap<u64, Duration>,
    next_prune: Duration,
}

impl RefusedChannels {
    /// Returns `false` if the request `id` must be refused, because it would overtake an earlier one.
    #[inline]
    pub fn admits(&mut self, id: u64) -> bool {
        if self.refused_at.is_empty() {
            return true;
        }
        if id & FOLLOWS == 0 || is_broken(Rule::RefusalsHoldBackFollowers) {
            self.refused_at.remove(&(id >> CHANNEL_SHIFT));
        }
        !self.refused_at.contains_key(&(id >> CHANNEL_SHIFT))
    }

    /// Records the outcome of the request `id`, which was admitted.
    #[inline]
    pub fn note_outcome(&mut self, node: &Node, id: u64, status: DataStatus, reply: &[u8]) {
        if status == DataStatus::NotOwner || scripts::is_missing_code(reply) {
            self.note_refusal(node, id);
        }
    }

    #[cold]
    fn note_refusal(&mut self, node: &Node, id: u64) {
        let now = node.now();
        if now >= self.next_prune {
            self.refused_at.retain(|_, at| now.saturating_sub(*at) < REFUSAL_RETENTION);
            self.next_prune = now + REFUSAL_RETENTION;
        }
        self.refused_at.insert(id >> CHANNEL_SHIFT, now);
    }
}

impl PendingReply {
    /// Registers this pending reply in `order`, so that the client's later requests can check for conflicts with it.
    pub(crate) fn followed(mut self: Box<Self>, order: &Option<Arc<RequestOrder>>) -> Box<PendingReply> {
        let only_node = match &self.sub_requests[..] {
            [sub_request] => OrderedTarget::Node(sub_request.to),
            _ => OrderedTarget::Several,
        };
        let place = match &self.plan {
            ReplyPlan::Broadcast(_) => return self,
            ReplyPlan::Coroutine(coroutine) => coroutine.peers.traits.target.unwrap_or(OrderedTarget::Several),
            ReplyPlan::Invalidate(_) => OrderedTarget::AllNodes,
            ReplyPlan::Script(running) => match running.job.slots[..] {
                [slot] => OrderedTarget::Slot(slot),
                _ => OrderedTarget::Several,
            },
            ReplyPlan::Whole => only_node,
            // The request has run on this node, and only its reply waits for the replicas.
            ReplyPlan::InOrder(_) if self.sub_requests.is_empty() => return self,
            ReplyPlan::InOrder(_) => only_node,
            _ => OrderedTarget::Several,
        };

        let underway =
            order.as_ref().map(|order| order.begin(place, self.origin.command.is_read(), self.origin.only_key));
        let behind = underway.as_ref().and_then(|underway| underway.behind);
        let is_follower = match &self.plan {
            ReplyPlan::Whole | ReplyPlan::Coroutine(_) => {
                only_node != OrderedTarget::Several && behind == Some(only_node)
            }
            ReplyPlan::InOrder(_) => behind.is_some(),
            _ => false,
        };

        if let (OrderedTarget::Slot(_), Some(job), Some(order)) = (place, self.job(), order) {
            job.join_queue(order, behind.is_some());
        }

        self.underway = underway;
        self.is_follower = is_follower;
        self
    }

    /// Returns the channel that this client's requests use.
    pub fn client(&self) -> u64 {
        self.origin.context.client % SCRIPTS
    }

    /// Returns `true` if the sub-request at `index` must not run if an earlier request on its channel was refused.
    pub fn follows(&self, index: usize) -> bool {
        // A memcached retrieval can send several sub-requests to one node.
        self.is_follower || (index > 0 && matches!(self.plan, ReplyPlan::InOrder(_)))
    }

    /// Makes the client's later requests wait for this pending reply. Call it as soon as a sub-request fails, because a
    /// later request could otherwise overtake the retry on a new peer connection.
    pub fn hold_back_later_requests(&self) {
        if let Some(underway) = &self.underway {
            underway.leave_queue();
        }
    }
}
