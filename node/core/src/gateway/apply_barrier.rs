//! Apply barrier: delays the reply to a committed metadata change until every node has applied it.
//!
//! The client can then rely on the change everywhere. For example, a function library that it has just loaded is
//! available on the owner of any key.
//!
//! ```text
//! request  dcache.acts EPOCH
//! reply    1: applied; 0: not yet, so the node is polled again
//! ```
//!
//! A node that does not recognize the command is not waited for.

use super::{CompletedReply, ForwardError, PendingReply, ReplyPlan};
use crate::node::Node;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::reply_buffer::ReplyBuffer;
use std::time::Duration;

/// Initial polling delay. It doubles up to `AGAIN_AFTER_MAX`.
const AGAIN_AFTER: Duration = Duration::from_millis(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_millis(50);

/// A reply that is held until the other nodes have applied the change.
#[derive(Debug)]
pub(super) struct Spread {
    reply: Vec<u8>,
    until: Duration,
    again_after: Duration,
}

impl CompletedReply<'_> {
    /// Starts polling the other nodes, once this node has applied the change. Returns `None` if no other node is up.
    pub(super) fn spread(&self, reply: Vec<u8>) -> Option<PendingReply> {
        let until = self.node.now() + self.node.failure_timeout().apply();
        self.query_all(Spread { reply, until, again_after: AGAIN_AFTER }, Duration::ZERO)
    }

    fn query_all(&self, spread: Spread, delay: Duration) -> Option<PendingReply> {
        let epoch = self.view.epoch().0.to_string();
        let others = self.view.nodes().iter().filter(|node| node.is_up && node.id != self.view.me);
        let origin = self.retried();
        let sub_requests: Vec<_> =
            others.map(|node| origin.sub_request(node.id, &[PeerCommand::Acts.word(), epoch.as_bytes()])).collect();
        let plan = ReplyPlan::ApplyBarrier(spread);
        (!sub_requests.is_empty()).then(|| PendingReply {
            sub_requests,
            barrier: true,
            delay,
            ..PendingReply::new(origin, plan)
        })
    }

    pub(super) fn settle_spread(
        &self,
        mut spread: Spread,
        replies: &[Result<Vec<u8>, ForwardError>],
        out: &mut ReplyBuffer,
    ) -> Option<PendingReply> {
        out.commit_waits.clear();
        let is_late = replies.iter().flatten().any(|reply| reply.starts_with(b":0"));
        if is_late && self.node.now() < spread.until {
            let delay = spread.again_after;
            spread.again_after = (delay * 2).min(AGAIN_AFTER_MAX);
            return self.query_all(spread, delay);
        }
        out.extend_from_slice(&spread.reply);
        None
    }
}

/// Handles [`PeerCommand::Acts`]: replies 1 if this node has applied the given metadata epoch, and 0 otherwise.
pub(super) fn respond(node: &Node, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let epoch = args.get(1).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax)?;
    Reply::new(out, version).integer(i64::from(node.epoch_in_force().0 >= epoch));
    Ok(())
}
