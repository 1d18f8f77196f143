//! A change that was agreed on is answered when every node acts on it, so that whoever makes it finds it everywhere: a library of functions
//! at the node of any key.
//!
//! ```text
//! asked     dcache.acts, the epoch
//! answered  1: this node acts on it; 0: not yet, and it is asked again. A node that does not know the question is not waited for.
//! ```

use super::{CompletedFanout, Fanout, FanoutPlan, ForwardError};
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use std::time::Duration;

/// Pauses before nodes are asked again; they grow from the first to the last.
const AGAIN_AFTER: Duration = Duration::from_millis(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_millis(50);

/// A reply that waits for other nodes to act on what it says.
#[derive(Debug)]
pub(super) struct Spread {
    reply: Vec<u8>,
    until: Duration,
    again_after: Duration,
}

impl CompletedFanout<'_> {
    /// This node acts on the change.
    pub(super) fn spread(&self, reply: Vec<u8>) -> Option<Fanout> {
        let until = self.node.now() + self.node.failure_timeout().apply();
        self.query_all(Spread { reply, until, again_after: AGAIN_AFTER }, Duration::ZERO)
    }

    fn query_all(&self, spread: Spread, delay: Duration) -> Option<Fanout> {
        let epoch = self.view.epoch().0.to_string();
        let others = self.view.nodes().iter().filter(|node| node.is_up && node.id != self.view.me);
        let origin = self.retried();
        let sub_requests: Vec<_> =
            others.map(|node| origin.sub_request(node.id, &[PeerCommand::Acts.word(), epoch.as_bytes()])).collect();
        let plan = FanoutPlan::ApplyBarrier(spread);
        (!sub_requests.is_empty()).then(|| Fanout { sub_requests, barrier: true, delay, ..Fanout::new(origin, plan) })
    }

    pub(super) fn settle_spread(
        &self,
        mut spread: Spread,
        replies: &[Result<Vec<u8>, ForwardError>],
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Option<Fanout> {
        commit_waits.clear();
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

/// The answer to [`PeerCommand::Acts`].
pub(super) fn respond(node: &Node, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let epoch = args.get(1).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax)?;
    Reply::new(out, version).integer(i64::from(node.epoch_in_force().0 >= epoch));
    Ok(())
}
