//! `PUBLISH`, `SPUBLISH` and `PUBSUB` in a script.
//!
//! The attempt holds its messages back until it commits, and then queues them like those of a client, before it releases
//! its slots. The job's reply waits until the other nodes have them. The script needs the number of subscribers earlier, so
//! it asks the nodes that may have some, once per channel.

use super::execute::{Execution, Target};
use crate::gateway::broadcast::{BroadcastReply, integer_of};
use crate::job::{Job, JobState};
use crate::round::retry::AbortCause;
use crate::round::tasks::RoundContext;
use dcache_commands::Command;
use dcache_keyspace::events::KeyEvent;
use dcache_notifications::receipt::Receipt;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit::message::Timing;
use dcache_state::clients::memory::Charge;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::sub_request::{ForwardError, PeerRequests, SubRequest};
use std::sync::Arc;

/// Maximum size of the messages that wait for a commit.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Bytes charged for a message in addition to its channel and payload.
const MESSAGE_BYTES: usize = 64;

/// Maximum number and name length of the channels whose subscriber counts an attempt remembers.
const COUNTS_MAX: usize = 64;
const COUNTED_NAME_BYTES_MAX: usize = 1024;

/// The messages of one attempt.
#[derive(Debug, Default)]
pub(super) struct Messages {
    /// The messages to publish after the commit, and their memory.
    held: Vec<HeldMessage>,
    charge: Option<Charge>,
    counts: Vec<RemoteCount>,
    /// Set if the reply must wait for other nodes.
    receipt: Option<Arc<Receipt>>,
}

#[derive(Debug)]
struct HeldMessage {
    kind: SubscriptionKind,
    channel: Vec<u8>,
    payload: Vec<u8>,
    /// Number of local key events that precede the message.
    events: usize,
}

/// The number of a channel's subscribers on other nodes.
#[derive(Debug)]
struct RemoteCount {
    kind: SubscriptionKind,
    channel: Vec<u8>,
    count: usize,
}

impl Messages {
    /// Returns whether no message waits for the commit.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Publishes the held messages of a committed attempt. Each follows the `events` of the commands before it.
    #[inline]
    pub fn publish(&mut self, cx: &RoundContext<'_>, events: &mut Vec<KeyEvent>) {
        if self.held.is_empty() {
            return;
        }

        let notifier = cx.node.notifier();
        let mut rest = std::mem::take(events).into_iter();
        let mut published = 0;
        for message in self.held.drain(..) {
            notifier.publish_held_events(rest.by_ref().take(message.events - published));
            published = message.events;
            notifier.publish_from_script(cx.view, message.kind, &message.channel, &message.payload, &mut self.receipt);
        }
        *events = rest.collect();
    }

    /// Sets the result of `job`. If other nodes must first acknowledge the messages, that happens later and wakes the job.
    #[inline]
    pub fn settle(&mut self, job: &Arc<Job>, result: JobState) {
        let Some(receipt) = self.receipt.take() else { return job.reply.settle(result) };

        let job = Arc::clone(job);
        receipt.then(move |outcome| {
            if outcome.has_failed {
                let reason = "the script ran, but its messages may not have reached all subscribers".into();
                job.complete(JobState::Refused(WireError::NotConfirmed { reason }));
            } else {
                job.complete(result);
            }
        });
    }
}

impl Execution<'_> {
    /// Publishes a message once the job has committed, and replies with the number of subscribers.
    pub(super) fn publish(
        &mut self,
        kind: SubscriptionKind,
        channel: &[u8],
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let host = self.host;
        let notifier = host.node.notifier();
        let can_undo = self.attempt.can_undo(self.job);
        if can_undo && !notifier.has_lease(self.view) {
            return self.fail(AbortCause::Failed(WireError::NoLease));
        }

        let count = self.count_remote_subscribers(kind, channel)? + notifier.count_receivers(kind, channel);

        if self.attempt.history.is_exclusive || !can_undo {
            // A restart would send the message again.
            self.job.set_written(true);
            notifier.publish_from_script(self.view, kind, channel, payload, &mut self.attempt.messages.receipt);
        } else {
            self.hold_message(kind, channel, payload)?;
        }

        Reply::new(out, self.state.context.version).integer(count as i64);
        Ok(())
    }

    fn hold_message(&mut self, kind: SubscriptionKind, channel: &[u8], payload: &[u8]) -> Result<(), WireError> {
        // The events of later writes must be held back too, or they would overtake the message.
        self.attempt.timing = Timing::Tentative;

        let memory = self.host.node.clients().memory();
        let charge = self.attempt.messages.charge.get_or_insert_with(|| Charge::new(memory, None));
        if charge.try_grow(channel.len() + payload.len() + MESSAGE_BYTES).is_err() || charge.bytes() > MESSAGE_BYTES_MAX
        {
            return self.fail(AbortCause::CannotUndo);
        }

        let events = self.attempt.round.local.events.len();
        self.attempt.messages.held.push(HeldMessage {
            kind,
            channel: channel.to_vec(),
            payload: payload.to_vec(),
            events,
        });
        Ok(())
    }

    /// Runs a subcommand of `PUBSUB`, and merges the replies of the other nodes into its own.
    pub(super) fn query_subscribers(
        &mut self,
        target: Target<'_>,
        command: &'static Command,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let start = out.len();
        self.execute(target, command, args, out)?;
        let Some(broadcast) = self.state.broadcast.take() else { return Ok(()) };

        let own = BroadcastReply::new(out.split_off(start), broadcast.policy);
        let replies = self.ask_peers(broadcast.requests)?;
        own.settle(self.state.context.version, replies, out)
    }

    fn count_remote_subscribers(&mut self, kind: SubscriptionKind, channel: &[u8]) -> Result<usize, WireError> {
        // The cluster port counts only local subscribers.
        if self.job.request().is_one_slot {
            return Ok(0);
        }

        let is_same = |known: &&RemoteCount| known.kind == kind && known.channel == channel;
        if let Some(known) = self.attempt.messages.counts.iter().find(is_same) {
            return Ok(known.count);
        }

        let requests = self.host.node.notifier().receiver_queries(kind, channel);
        if requests.is_empty() {
            return Ok(0);
        }

        let replies = self.ask_peers(requests)?;
        let total: i64 = replies.iter().flatten().filter_map(|reply| integer_of(reply)).sum();
        let count = usize::try_from(total).unwrap_or(0);

        let counts = &mut self.attempt.messages.counts;
        if counts.len() < COUNTS_MAX && channel.len() <= COUNTED_NAME_BYTES_MAX {
            counts.push(RemoteCount { kind, channel: channel.to_vec(), count });
        }
        Ok(count)
    }

    /// Sends requests and waits for their replies. On a worker, which must not block, it restarts the script instead.
    fn ask_peers(&mut self, requests: PeerRequests) -> Result<Vec<Result<Vec<u8>, ForwardError>>, WireError> {
        if self.host.is_worker() {
            return if self.attempt.can_undo(self.job) { self.fail(AbortCause::Conflict) } else { Ok(Vec::new()) };
        }

        let sub_requests: Vec<SubRequest> =
            requests.into_iter().map(|(to, request)| SubRequest::new(to, RequestContext::default(), request)).collect();
        self.attempt.remote_calls += 1;
        self.carry(&sub_requests)
    }
}
