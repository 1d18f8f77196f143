//! Holds the reply to `PUBLISH`, `SUBSCRIBE` or `CLIENT TRACKING` until other nodes have acknowledged the request.
//!
//! It sends no sub-requests, because [`dcache_notifications::interests`] does the sending.

use super::broadcast::integer_of;
use super::coroutine::{Peers, Traits};
use crate::job::{Job, JobState};
use dcache_notifications::receipt::{Awaited, Outcome, Purpose};
use dcache_notifications::tracking::NO_TARGET;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::order::OrderedTarget;
use std::sync::Arc;

/// Returns the traits of a request that waits for a receipt.
pub(crate) fn traits(purpose: Purpose) -> Traits {
    // Messages share a queue, which keeps them in order. A later script could publish from another node.
    let is_concurrent = matches!(purpose, Purpose::CountedMessage | Purpose::Message);

    Traits { target: Some(OrderedTarget::Subscribers), is_concurrent, ..Traits::default() }
}

/// Waits for the receipt, and returns the local `reply` with what the other nodes have added.
pub(crate) async fn await_receipt(peers: &Peers, awaited: Awaited, reply: Vec<u8>) -> Result<Vec<u8>, WireError> {
    let Awaited { purpose, receipt } = awaited;
    let job = Job::signal(peers.origin().started);
    let waiting = Arc::clone(&job);
    receipt.then(move |outcome| waiting.complete(result_of(purpose, outcome, reply)));

    peers.run(&job).await;
    if let JobState::Finished(reply) = job.reply.take() {
        return Ok(reply.bytes);
    }

    let client = peers.origin().client(&peers.node);
    match purpose {
        Purpose::CountedMessage | Purpose::Message => {
            Err(WireError::NotConfirmed { reason: "the message may not have reached all subscribers".into() })
        }
        Purpose::Redirect => {
            client.inspect(|client| peers.node.notifier().end_tracking(client));
            Err(WireError::Other(NO_TARGET.into()))
        }
        Purpose::Subscription | Purpose::Tracking => {
            // The client is subscribed on this node, but would miss messages.
            client.inspect(|client| client.kill());
            Err(WireError::TryAgain { reason: "not all nodes in the cluster could be notified in time".into() })
        }
    }
}

/// Returns the result of a request whose local reply is `reply`. [`await_receipt`] words the error.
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
