//! The gateway: splits a request across nodes and merges their replies into one.
//!
//! A client on the gateway port sees a single standalone server. If other nodes own some of a request's keys, a
//! [`PendingReply`] describes what to send to each of them. The connection sends the sub-requests, collects the replies
//! and calls [`PendingReply::finish`]. The local fragment of the request has already run by then, through the same code
//! path as a request forwarded by a peer.
//!
//! A request that must be atomic on several nodes is a job instead, which runs as a round ([`crate::round`]). Its
//! pending reply has no sub-requests and only waits for that job.
//!
//! A slot can move between planning and the arrival of a sub-request. The receiver then reports that it is not the
//! owner and runs nothing. The sub-request is planned again until the retry window ends: immediately if this node has a
//! newer view by then, and after a short delay otherwise. If the partition has replicas, two more cases are retried:
//! a sub-request whose node was unreachable, and an ordinary read whose outcome is unknown (`retry.rs`). A write with
//! an unknown outcome is never resent, and the client gets an error saying that it is unconfirmed.
//!
//! A request that waits several times, such as `WAIT`, `SCAN` or `BLPOP`, is an `async fn` (`coroutine.rs`).
//!
//! `SCAN` visits the slots in order (`scan.rs`). A scan of a pinned database goes only to its owner.

pub(crate) mod admit;
mod apply_barrier;
pub(crate) mod blocking;
pub(crate) mod broadcast;
mod channels;
pub(crate) mod coroutine;
pub(crate) mod disk_wait;
mod everywhere;
mod flush;
pub(crate) mod in_order;
mod invalidate;
pub(crate) mod merge;
mod partial;
pub(crate) mod receipt;
pub(crate) mod replica_wait;
mod retry;
pub(crate) mod scan;
pub(crate) mod scripts;
mod serve;
pub(crate) mod snapshot;
mod split;
#[cfg(test)]
pub(crate) mod tests;
mod timed;
pub(crate) mod watched;
mod written;
pub(crate) mod zone;

use crate::transaction::steps::PartialReply;
pub use channels::{CHANNEL_SHIFT, RefusedChannels, SCRIPTS, request_id};
use dcache_replication::reply_buffer::{Checkpoint, ReplyBuffer};
pub(crate) use everywhere::{everywhere, flush, is_atomic};
pub(crate) use retry::{explain, failed_repeat};
pub use serve::Served;
pub(crate) use serve::serve;
pub(crate) use split::split;

use crate::blocking::Blocked;
use crate::job::Job;
use crate::memcached;
use crate::memcached::binary::{PendingResponse, convert_reply};
use crate::node::Node;
use coroutine::{Coroutine, Progress};
use dcache_commands::{self as command, Command, Merge};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, DataStatus, RequestContext, ServedTimes};
use dcache_protocol::resp::parse::{self, Args, Limits, Parser};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Epoch, NodeId};
use dcache_replication::commit_wait::CommitWait;
use dcache_state::clients::Client;
use dcache_state::clients::order::InProgress;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::audited::AuditedRequest;
use dcache_state::monitoring::held::HeldRequest;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::monitoring::usage::sampler::SampledRequest;
use dcache_state::sub_request::{ForwardError, SubRequest};
use dcache_state::view::{View, ViewNode};
use retry::CompletedReply;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Delay before a retry if this node has no newer view of slot ownership.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A request in progress on other nodes.
#[derive(Debug)]
pub struct PendingReply {
    /// The sub-requests to send. The local fragments have already run.
    ///
    /// A sub-request addressed to this node is a local fragment that could not be served yet. The caller must complete
    /// it with [`ForwardError::NotOwner`] after the delay. Do not remove entries: retries are planned from them.
    pub sub_requests: Vec<SubRequest>,
    /// Whether this pending reply is a barrier: the caller must finish it before the session runs any more of the
    /// client's requests.
    pub barrier: bool,
    /// Delay before the sub-requests are sent.
    pub delay: Duration,
    /// The log entries that must be committed before the reply is sent, for the parts of the request that ran on this
    /// node.
    commit_waits: Vec<CommitWait>,
    plan: ReplyPlan,
    origin: Origin,
    /// A guard that records this request as outstanding, so that the client's later requests are ordered after it until
    /// it finishes.
    underway: Option<InProgress>,
    /// Whether this is a first attempt that was sent behind an unanswered request on the same channel. It may then be
    /// refused only to keep the order, so its retry is not delayed and does not depend on the retry window.
    is_follower: bool,
    /// Whether this attempt has failed after the client sent a write to one of its keys, which a repeated read could see.
    is_overtaken: bool,
    /// The cell that receives the reply instead of the client, if the reply is part of a larger one.
    kept: Option<PartialReply>,
    /// Time spent on the remote node, if that node reported it.
    served: ServedTimes,
    /// The audit record to complete with the outcome.
    audited: Option<Box<AuditedRequest>>,
    /// Set if the client's request has a trace span.
    traced: Option<Box<TracedRequest>>,
    /// Set if the reply must be converted to memcached's binary protocol.
    binary: Option<Box<PendingResponse>>,
}

/// The result of [`PendingReply::finish`].
#[derive(Debug)]
pub enum ReplyOutcome {
    /// The reply has been written. It may be sent once the listed log entries are committed, and the latency of the
    /// held requests is recorded at that point.
    Done(Vec<CommitWait>, Vec<HeldRequest>),
    /// Another round is needed, for example because slot ownership changed. Run this pending reply in place of the
    /// finished one.
    Again(PendingReply),
    /// No node has data for the blocking command yet, so the client blocks.
    Wait(Blocked),
    /// The outcome is unknown. The connection must send the earlier replies, run no further request, and close.
    HangUp,
}

/// Context of the client request that a pending reply serves.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub command: &'static Command,
    pub worker: usize,
    /// The client's context.
    pub context: RequestContext,
    /// Whether the client has suppressed the reply to this request.
    pub is_silent: bool,
    /// Start time on the monotonic clock.
    pub started: Duration,
    /// Time the request was queued before `started`.
    pub queue: Duration,
    /// Epoch of the view that the request was planned with.
    pub epoch: Epoch,
    /// The hash of the request's key, if it is known to use no other.
    pub only_key: Option<u64>,
    /// Whether some node may have run its part of this write, which is not atomic. See [`partial`].
    pub is_partial: bool,
    /// Whether an attempt got no reply, so that no later error may claim that the request did not run.
    pub may_have_run: bool,
    /// Whether the node itself made the request, for example for the control API. It then always gets a reply.
    pub is_own: bool,
    /// Whether the client uses the memcached protocol.
    pub is_memcached: bool,
}

#[derive(Debug)]
enum ReplyPlan {
    /// A single sub-request whose reply is passed through to the client.
    Whole,
    /// A multi-key request, split into one fragment per node.
    Split { merge: Merge, fragments: Vec<Fragment> },
    /// A request that has run locally and is being broadcast to other nodes.
    Broadcast(broadcast::BroadcastReply),
    /// Invalidation records that are being sent to all nodes.
    Invalidate(Box<invalidate::InvalidationRounds>),
    /// A job on this node: a script, a round or a parked request.
    Script(scripts::Running),
    /// Asks the other nodes for the source of an unknown script.
    Search(Box<scripts::ScriptSearch>),
    /// Memcached replies, concatenated in key order.
    InOrder(in_order::InOrder),
    /// Pipelined requests, whose replies the session takes from the job.
    Pipeline(Arc<Job>),
    /// A read that tries the replicas in this node's zone first.
    Detour(Box<zone::Detour>),
    /// A request that waits several times.
    Coroutine(Box<Coroutine>),
}

/// The keys of a split request that belong to one node.
#[derive(Debug)]
struct Fragment {
    /// Positions of these keys among the request's keys, in ascending order.
    places: Vec<usize>,
    reply: FragmentReply,
}

#[derive(Debug)]
enum FragmentReply {
    Have(Vec<u8>),
    /// The reply will come from the sub-request with this index.
    OfSubRequest(usize),
}

impl FragmentReply {
    fn held_bytes(&self) -> usize {
        match self {
            FragmentReply::Have(reply) => reply.capacity(),
            FragmentReply::OfSubRequest(_) => 0,
        }
    }
}

impl Fragment {
    /// Returns the key positions and the reply, or `None` if the reply has not arrived.
    fn completed_reply(&self) -> Option<(&[usize], &[u8])> {
        match &self.reply {
            FragmentReply::Have(reply) => Some((&self.places, reply)),
            FragmentReply::OfSubRequest(_) => None,
        }
    }
}

/// The node that runs a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Local,
    Remote(NodeId),
}

impl PendingReply {
    /// Creates a pending reply that has no sub-requests and is not a barrier, so the session may run later requests
    /// meanwhile.
    fn new(origin: Origin, plan: ReplyPlan) -> PendingReply {
        PendingReply {
            sub_requests: Vec::new(),
            barrier: false,
            delay: Duration::ZERO,
            commit_waits: Vec::new(),
            plan,
            origin,
            underway: None,
            is_follower: false,
            is_overtaken: false,
            kept: None,
            served: ServedTimes::default(),
            audited: None,
            traced: None,
            binary: None,
        }
    }

    /// Forwards the entire request to the node `to`.
    pub(crate) fn whole(origin: Origin, to: &ViewNode, args: Args<'_>) -> PendingReply {
        let sub_requests = vec![origin.encoded_sub_request(to.id, args.encoded())];
        PendingReply { sub_requests, ..PendingReply::new(origin, ReplyPlan::Whole) }
            .may_take_long(origin.command.routing == command::Routing::Script)
    }

    /// Forwards an internally generated request to the node `to`.
    pub(crate) fn forward_args(origin: Origin, to: NodeId, args: &[&[u8]]) -> PendingReply {
        PendingReply { sub_requests: vec![origin.sub_request(to, args)], ..PendingReply::new(origin, ReplyPlan::Whole) }
    }

    /// Extends the timeout of the sub-requests to that of a script if `may` is set.
    #[inline(always)]
    pub(crate) fn may_take_long(mut self, may: bool) -> PendingReply {
        if may {
            for sub_request in &mut self.sub_requests {
                sub_request.extra_timeout = scripts::EXTRA_TIMEOUT;
            }
        }
        self
    }

    /// Stores the reply in `kept` for the session instead of sending it to the client. Also makes this pending reply a
    /// barrier, so the client's later requests wait until it finishes.
    pub(crate) fn keeping(self, kept: &PartialReply) -> PendingReply {
        PendingReply { kept: Some(Arc::clone(kept)), barrier: true, ..self }
    }

    /// Attaches an audit record, which is completed with the outcome.
    pub(crate) fn audit(&mut self, request: AuditedRequest) {
        self.audited = Some(Box::new(request));
    }

    /// Attaches a trace span, which ends once the request has been answered.
    pub(crate) fn trace(&mut self, request: Box<TracedRequest>) {
        self.traced = Some(request);
    }

    /// Makes the pending reply convert its memcached text reply to a binary response.
    pub(crate) fn respond_in_binary(&mut self, response: PendingResponse) {
        self.binary = Some(Box::new(response));
    }

    /// Combines `replies`, one per sub-request and in the same order, into the client's reply and appends it to `out`.
    pub fn finish(
        mut self,
        node: &Node,
        mut replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> ReplyOutcome {
        match self.plan {
            ReplyPlan::Pipeline(_) => return ReplyOutcome::Done(Vec::new(), Vec::new()),
            ReplyPlan::Detour(_) => replies = self.end_detour(),
            _ => {}
        }

        self.note_round_trip(node, &replies);

        let is_follower = self.is_follower;
        let underway = self.underway.take();
        if replies.iter().any(Result::is_err) {
            self.is_overtaken = underway.as_ref().is_some_and(|underway| self.reads_later_write(node, underway));
        }

        let kept = self.kept.take();
        let audited = self.audited.take();
        let mut traced = self.traced.take();
        let mut reply = Vec::new();
        let start = out.len();

        // The buffer holds the commit waits of this request alone, and the outcome takes them.
        let bytes = if kept.is_some() { &mut reply } else { &mut *out };
        let mut buffer = ReplyBuffer::from(std::mem::take(bytes));
        let outcome = self.conclude(node, replies, &mut buffer, &mut traced);
        *bytes = buffer.bytes;

        let outcome = match outcome {
            ReplyOutcome::Again(again) => {
                if let Some(underway) = &underway {
                    underway.leave_queue();
                }
                let delay = again.retry_delay(node, is_follower);
                return ReplyOutcome::Again(PendingReply { delay, underway, kept, audited, traced, ..again });
            }
            ReplyOutcome::Wait(blocked) => {
                if let Some(traced) = traced {
                    blocked.trace(*traced);
                }
                ReplyOutcome::Wait(blocked)
            }
            outcome => outcome,
        };

        if let (Some(audited), ReplyOutcome::Done(..)) = (audited, &outcome) {
            let response = if kept.is_some() { &reply[..] } else { out.get(start..).unwrap_or_default() };
            audited.end(response.starts_with(b"-"));
        }

        match (outcome, kept) {
            (ReplyOutcome::Done(commit_waits, held), Some(kept)) => {
                node.on_requests_completed(held);
                *kept.lock() = Some(ReplyBuffer { bytes: reply, commit_waits });
                ReplyOutcome::Done(Vec::new(), Vec::new())
            }
            (outcome, _) => outcome,
        }
    }

    /// Counts the round trip, and records the request's writes if replica reads or client tracking depend on them.
    #[inline]
    fn note_round_trip(&self, node: &Node, replies: &[Result<Vec<u8>, ForwardError>]) {
        node.stats().worker(self.origin.worker).round_trips.add(u64::from(!replies.is_empty()));

        if (node.replication().allows_replica_reads() || node.notifier().has_trackers())
            && !self.origin.command.is_read()
        {
            self.note_writes(node, replies);
        }
    }

    /// Returns the delay before this retry is sent. If the previous attempt was a follower, a retry that goes only to other
    /// nodes is not delayed.
    fn retry_delay(&self, node: &Node, was_follower: bool) -> Duration {
        let is_remote = |sub_request: &SubRequest| sub_request.to != node.config().id;
        let is_ready = was_follower && !self.sub_requests.is_empty() && self.sub_requests.iter().all(is_remote);
        if is_ready { Duration::ZERO } else { self.delay }
    }

    /// Settles the pending reply. If the request is complete, writes its reply in the client's format and records it.
    #[inline(always)]
    fn conclude(
        mut self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
        traced: &mut Option<Box<TracedRequest>>,
    ) -> ReplyOutcome {
        let errors = replies.iter().filter(|reply| reply.is_err()).count() as u64;
        if errors > 0 {
            self.note_unanswered(&replies);
        }
        if !matches!(self.plan, ReplyPlan::Whole) && self.origin.command.is_write() {
            self.note_partial_run();
        }

        let mut origin = self.origin;
        let binary = self.binary.take();
        let stats = node.stats().worker(origin.worker);
        let start = out.len();

        // Settling consumes the pending reply, so first collect the data for the slow log, the tracer and the sampler.
        let stages = self.stages(node);
        let is_logged = self.is_logged();
        let mut shown = node.is_observed(&stages).then(|| self.args());
        let sampler = node.sampler.worker(origin.worker);
        let sampled = sampler.sample().map(|weight| self.sampled(node, weight));

        let result = match self.plan {
            ReplyPlan::Coroutine(coroutine) => {
                let peers = Rc::clone(&coroutine.peers);
                let progress = coroutine.resume(replies);
                origin = peers.origin();

                match progress {
                    Ok(Progress::Blocked(blocked)) => return ReplyOutcome::Wait(blocked),
                    Ok(Progress::Pending(pending_reply)) => Ok(Some(pending_reply)),
                    Ok(Progress::Replied(reply)) => {
                        out.append_as_one(reply);
                        Ok(None)
                    }
                    Err(error) => Err(error),
                }
            }
            _ => self.settle(node, replies, out),
        };

        match result {
            Ok(Some(again)) => {
                stats.forwarded.add(again.sub_requests.len() as u64);
                return ReplyOutcome::Again(PendingReply { binary, ..again });
            }
            Ok(None) => {}
            Err(error) => {
                stats.forward_errors.add(errors);
                out.truncate(start);
                origin.write_error(&error, out);
            }
        }

        if origin.is_partial {
            origin.report_partial_run(out, start);
        }
        if origin.may_have_run {
            origin.keep_outcome_unknown(out, start);
        }

        // A reply that waits for replicas is finished when it is released.
        if let Some(request) = shown.take_if(|_| out.commit_waits.is_empty() || origin.is_silent) {
            origin.finish(node, &request, stages, traced.is_some(), is_logged);
        }
        if let Some(sampled) = sampled {
            sampler.keep(sampled.on_reply(origin.command, out.get(start..).unwrap_or_default()));
        }
        if origin.is_memcached && out[start..].starts_with(b"SERVER_ERROR ") {
            node.record_error(origin.worker, &out[start..], None, origin.client(node).as_deref());
        }

        if out.get(start) == Some(&b'-') && origin.hangs_up_on(&out[start..]) {
            // The error is counted, but not sent.
            done(
                node,
                Origin { is_silent: true, ..origin },
                WireFormat::Resp,
                stages,
                start,
                out,
                (traced.take(), None),
            );
            return ReplyOutcome::HangUp;
        }

        let format = origin.convert_to_wire_format(binary.as_deref(), out, start);
        done(node, origin, format, stages, start, out, (traced.take(), shown))
    }

    /// Builds a sample of the request. A split request is attributed to the first key of its first sub-request.
    #[cold]
    fn sampled(&self, node: &Node, weight: u32) -> SampledRequest {
        let mut parser = Parser::new(Limits::default());
        let own = self.job().map(|job| &job.request().bytes).filter(|_| !self.origin.command.keys.is_empty());
        let first = self.sub_requests.first().map(|sub_request| &sub_request.request).or(own);
        let args = first
            .filter(|request| !request.is_empty())
            .map(|request| (self.origin.context.database, own_request(&mut parser, request)));

        let key = args.and_then(|(database, args)| match self.origin.is_memcached {
            true => Some((database, args.get(1)?)),
            false => Some((database, command::find(args)?.first_key(args)?)),
        });

        let bytes_in = self.sub_requests.iter().map(|sub_request| &sub_request.request).chain(own).map(Vec::len).sum();
        node.sampled(&node.view(), weight, key, self.origin.context.client, bytes_in)
    }

    /// Writes the reply, or returns the pending reply for the next attempt.
    fn settle(
        self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let view = node.view();
        let PendingReply { sub_requests, plan, origin, commit_waits: held, is_follower, is_overtaken, .. } = self;
        let completed =
            CompletedReply { node, view: &view, sub_requests: &sub_requests, origin, is_follower, is_overtaken };
        out.commit_waits = held;

        match plan {
            ReplyPlan::Whole => completed.settle_whole(replies, out),
            ReplyPlan::Split { merge, fragments } => completed.settle_split(merge, fragments, replies, out),
            ReplyPlan::InOrder(responses) => Ok(completed.settle_in_order(responses, replies, out)),
            ReplyPlan::Script(running) => completed.settle_script(running, out),
            ReplyPlan::Search(search) => completed.settle_search(*search, replies, out),
            ReplyPlan::Invalidate(rounds) => completed.settle_invalidation(*rounds, replies, out),
            ReplyPlan::Broadcast(broadcast) => broadcast.settle(origin.context.version, replies, out).map(|()| None),
            ReplyPlan::Coroutine(_) | ReplyPlan::Pipeline(_) | ReplyPlan::Detour(_) => Ok(None),
        }
    }
}

/// Records statistics for the reply at `out[start..]`, and discards the reply if the client has suppressed it.
fn done(
    node: &Node,
    origin: Origin,
    format: WireFormat,
    stages: Stages,
    start: usize,
    out: &mut ReplyBuffer,
    (traced, shown): (Option<Box<TracedRequest>>, Option<Vec<u8>>),
) -> ReplyOutcome {
    let stats = node.stats().worker(origin.worker);
    let failed = out.get(start) == Some(&b'-');
    if failed {
        node.record_error(origin.worker, &out[start..], Some(origin.command), origin.client(node).as_deref());
    }

    let mut traced = traced.or_else(|| origin.waited(node));
    if let Some(traced) = &mut traced {
        traced.on_reply(&out[start..]);
    }

    let counted = if failed { CommandOutcome::Failed } else { CommandOutcome::Replied };
    let stages = timed::completed(stages, node.now().saturating_sub(origin.started) + origin.queue);
    stats.count(usize::from(origin.command.id), counted, 1);

    if origin.is_silent {
        out.truncate(start);
        out.commit_waits.clear();
    }
    let waits = std::mem::take(&mut out.commit_waits);
    out.hold_until(start, waits);
    stats.bytes_out.add((out.len() - start) as u64);

    if out.commit_waits.is_empty() {
        stats.time(usize::from(origin.command.id), &stages, 1);
        if let Some(traced) = &traced {
            node.end_span(traced, stages);
        }
        return ReplyOutcome::Done(Vec::new(), Vec::new());
    }

    if origin.command.hangs_up_if_unknown() && !origin.is_own {
        out.hang_up_if_unconfirmed(Checkpoint::default());
    }
    ReplyOutcome::Done(
        std::mem::take(&mut out.commit_waits),
        vec![HeldRequest { traced, format, ..origin.held(node, stages, shown, start..out.len()) }],
    )
}

impl Origin {
    /// Returns the client, or `None` if it has disconnected or is unknown.
    pub(crate) fn client(&self, node: &Node) -> Option<Arc<Client>> {
        node.clients().find(self.context.client)
    }

    /// Returns the bytes that start a server error in the client's protocol.
    fn error_prefix(&self) -> &'static [u8] {
        if self.is_memcached { b"SERVER_ERROR " } else { b"-" }
    }

    /// Appends `error` in the client's protocol.
    fn write_error(&self, error: &WireError, out: &mut ReplyBuffer) {
        if self.is_memcached {
            out.extend_from_slice(memcached::error_line(error).as_bytes());
        } else {
            Reply::new(out, self.context.version).error(error);
        }
    }

    /// Converts the reply at `out[start..]` to a binary memcached response if the client expects one. Returns its format.
    #[inline]
    fn convert_to_wire_format(
        &self,
        binary: Option<&PendingResponse>,
        out: &mut ReplyBuffer,
        start: usize,
    ) -> WireFormat {
        match binary {
            Some(response) => {
                convert_reply(response.id, &response.key, out, start);
                WireFormat::MemcachedBinary(response.id)
            }
            None if self.is_memcached => WireFormat::MemcachedText,
            None => WireFormat::Resp,
        }
    }

    fn sub_request(&self, to: NodeId, args: &[&[u8]]) -> SubRequest {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.encoded_sub_request(to, request)
    }

    fn encoded_sub_request(&self, to: NodeId, request: Vec<u8>) -> SubRequest {
        SubRequest::new(to, self.header().context, request)
    }

    /// Builds a sub-request that covers all of a node's slots. The receiver runs it only if its view is at least as new
    /// as `view`.
    fn slot_sub_request(&self, view: &View, to: NodeId, args: &[&[u8]]) -> SubRequest {
        SubRequest { epoch: view.epoch_named(), ..self.sub_request(to, args) }
    }

    /// Returns the header for a part of the request, whether it runs here or on another node. The header names the user
    /// only for scripts, all-node commands and `EXEC`, where permissions affect more than access to the request's keys.
    pub(crate) fn header(&self) -> DataHeader {
        let Command { routing, internal_flags, .. } = self.command;
        let names_user = matches!(routing, command::Routing::Script | command::Routing::Everywhere(_))
            || internal_flags.has(command::InternalFlags::EXEC);
        let user = if names_user { self.context.user } else { 0 };
        DataHeader::new(RequestContext { user, ..self.context })
    }

    /// Runs the part of a request whose keys this node owns.
    fn run_here(
        &self,
        node: &Node,
        view: &View,
        args: &[&[u8]],
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Vec<u8>, WireError> {
        let mut request = Vec::new();
        encode_request(args, &mut request);

        let mut reply = Vec::new();
        let run = |out: &mut ReplyBuffer| serve(node, view, self.worker, self.header(), &request, out);
        match ReplyBuffer::with_parts(&mut reply, commit_waits, run) {
            DataStatus::Replied => Ok(reply),
            DataStatus::NotOwner => Err(WireError::NotServing),
        }
    }
}

impl PendingReply {
    /// Makes a retry a barrier, so that the client's later requests for the same key cannot overtake it.
    pub(crate) fn with_barrier(self, delay: Duration) -> PendingReply {
        PendingReply { barrier: true, delay, ..self }
    }
}

/// Parses a request that this node encoded itself, and returns its arguments.
fn own_request<'a>(parser: &'a mut Parser, request: &'a [u8]) -> Args<'a> {
    let progress = parser.parse(request);
    assert!(
        matches!(progress, Ok(parse::Progress::Request { .. })),
        "a request encoded by this node is complete and valid"
    );
    parser.args(request)
}
