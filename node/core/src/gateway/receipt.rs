//! Holds the reply to `PUBLISH`, `SUBSCRIBE` or `CLIENT TRACKING` until other nodes have acknowledged the request.
//!
//! The pending reply has no sub-requests, because [`dcache_notifications::interests`] does the sending.

use super::broadcast::integer_of;
use super::{Origin, PendingReply, ReplyPlan};
use crate::job::{Job, JobState};
use crate::node::Node;
use dcache_notifications::receipt::{Awaited, Outcome, Purpose};
use dcache_notifications::tracking::NO_TARGET;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::reply_buffer::ReplyBuffer;
use std::sync::Arc;

/// A request that waits for its receipt.
#[derive(Debug)]
pub(super) struct AwaitedReply {
    /// The job that receives the reply.
    pub job: Arc<Job>,
    purpose: Purpose,
}

impl PendingReply {
    /// Creates a pending reply that delays the local `reply` until the receipt is complete.
    pub(crate) fn awaiting(origin: Origin, awaited: Awaited, reply: Vec<u8>) -> PendingReply {
        let Awaited { purpose, receipt } = awaited;
        let job = Job::signal(origin.started);

        let waiting = Arc::clone(&job);
        receipt.then(move |outcome| waiting.complete(result_of(purpose, outcome, reply)));

        // Messages share a queue, which keeps them in order.
        let barrier = !matches!(purpose, Purpose::CountedMessage | Purpose::Message);
        PendingReply { barrier, ..PendingReply::new(origin, ReplyPlan::Receipt(AwaitedReply { job, purpose })) }
    }
}

impl AwaitedReply {
    pub fn settle(self, node: &Node, origin: Origin, out: &mut Vec<u8>) -> Result<(), WireError> {
        if let JobState::Finished(reply) = self.job.reply.take() {
            out.extend_from_slice(&reply.bytes);
            return Ok(());
        }

        match self.purpose {
            Purpose::CountedMessage | Purpose::Message => {
                Err(WireError::NotConfirmed { reason: "the message may not have reached all subscribers".into() })
            }
            Purpose::Redirect => {
                if let Some(client) = origin.client(node) {
                    node.notifier().end_tracking(&client);
                }
                Err(WireError::Other(NO_TARGET.into()))
            }
            Purpose::Subscription | Purpose::Tracking => {
                // The client is subscribed on this node, but would miss messages.
                if let Some(client) = origin.client(node) {
                    client.kill();
                }
                Err(WireError::TryAgain { reason: "not all nodes in the cluster could be notified in time".into() })
            }
        }
    }
}

/// Returns the result of a request whose local reply is `reply`. [`AwaitedReply::settle`] words the error.
fn result_of(purpose: Purpose, outcome: Outcome, mut reply: Vec<u8>) -> JobState {
    let has_failed = match purpose {
        Purpose::CountedMessage | Purpose::Message | Purpose::Subscription => outcome.has_failed,
        // The keys of a silent node are invalidated until it replies.
        Purpose::Tracking => false,
        Purpose::Redirect => outcome.count == 0,
    };
    if has_failed {
        return JobState::Refused(WireError::NotServing);
    }

    if purpose == Purpose::CountedMessage {
        let count = integer_of(&reply).unwrap_or(0) + outcome.count as i64;
        reply.clear();
        Reply::new(&mut reply, Version::Resp2).integer(count);
    }
    JobState::Finished(ReplyBuffer::from(reply))
}
