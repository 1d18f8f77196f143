//! Ends a committed round on one node after the other, so that its keyspace events arrive in the order of its writes.
//!
//! A participant publishes its events when it ends, and responds once the subscribers' nodes have them. The order is that
//! of each node's first write. Without keyspace notifications, all participants end at once.

use super::tasks::RoundContext;
use crate::node::Node;
use crate::transaction::with_call;
use dcache_keyspace::events::WatchReason;
use dcache_protocol::NodeId;
use dcache_replication::commit::message::calls_in;
use std::collections::VecDeque;

/// The nodes that have written and have not ended yet.
#[derive(Debug, Default)]
pub(crate) struct EventOrder {
    writers: VecDeque<NodeId>,
    /// Whether the round publishes events, so that its reply must wait for all participants.
    pub(super) has_events: bool,
}

impl EventOrder {
    /// Records that `writer` is about to write.
    #[inline]
    pub fn add(&mut self, node: &Node, writer: NodeId) {
        if node.keyspace.events.has(WatchReason::PUBLISHED) && !self.writers.contains(&writer) {
            self.writers.push_back(writer);
            self.has_events = true;
        }
    }

    /// Like [`EventOrder::add`], if one of the encoded `calls` may write.
    #[inline]
    pub(super) fn add_calls(&mut self, cx: &RoundContext<'_>, owner: NodeId, calls: &[u8]) {
        let writes = |request| with_call(request, |command, _| command.may_write()) == Some(true);
        if cx.node.keyspace.events.has(WatchReason::PUBLISHED) && calls_in(calls).any(|call| writes(call.request)) {
            self.add(cx.node, owner);
        }
    }

    /// Returns the node that must end before all others, if there is one.
    pub(super) fn next(&self) -> Option<NodeId> {
        self.writers.front().copied().filter(|_| self.writers.len() > 1)
    }

    /// Records that the node that [`EventOrder::next`] has returned has ended.
    pub(super) fn advance(&mut self) {
        self.writers.pop_front();
    }
}
