//! One request, several nodes: who is asked what, and how their answers become one reply.
//!
//! A plain client at the gateway door sees one standalone node. When a request's keys live elsewhere, a [`Fanout`] says what
//! to send where; the connection sends the parts, collects the answers and calls [`Fanout::finish`]. What this node owns of
//! the request has run by then: a piece that stays here is served exactly like a piece that came from a peer.
//!
//! ```text
//! MGET a b c d ─┬─ a c ─► here, at once          ─┐
//!               ├─ b   ─► part 0 ─► node n2 ───── ├─► in the order of the keys ─► *4 …
//!               └─ d   ─► part 1 ─► node n3 ───── ┘
//! ```
//!
//! A slot may change hands between the look at the view and the part's arrival: the receiver then says so and has run
//! nothing. Such a part is planned anew, at once when this node has a newer view by then and a little later otherwise, until
//! the retry window is over. So is what never reached a node whose copies another one may take over, and a read of which
//! nobody knows whether it ran, and a plain `SET` of an eventual namespace. Any other write of which nobody knows that is never
//! sent again, and the error says so.
//!
//! Split writes are not atomic over several nodes. `SCAN` walks the nodes in the order of their tags, with the tag in bits
//! 40 to 51 of the cursor, so a cursor stays below 2^52, which every client's number type holds. Of a pinned database its owner alone
//! is asked, with the owner's own cursors.

mod apply_barrier;
pub(crate) mod blocking;
pub(crate) mod broadcast;
mod everywhere;
mod fetched;
mod flush;
pub(crate) mod in_order;
mod invalidate;
mod merge;
pub(crate) mod replica_wait;
mod retry;
mod scan;
pub(crate) mod scripts;
mod serve;
mod split;
#[cfg(test)]
pub(crate) mod tests;
mod timed;
pub(crate) mod watched;

use crate::transaction::steps::PartialReply;
pub(crate) use everywhere::{everywhere, flush};
pub(crate) use fetched::fetched;
pub use serve::Served;
pub(crate) use serve::{run_served, serve};
pub(crate) use split::split;

use crate::blocking::Blocked;
use crate::clients::Client;
use crate::clients::order::{InProgress, OrderedTarget, RequestOrder};
use crate::clients::traced::TracedRequest;
use crate::command::{self, Command, Merge};
use crate::monitoring::audited::AuditedRequest;
use crate::monitoring::held::HeldRequest;
use crate::monitoring::stages::Stages;
use crate::monitoring::stats::CommandOutcome;
use crate::monitoring::usage::sampler::SampledRequest;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::sub_request::{ForwardError, SubRequest};
use crate::transaction::WatchedKeys;
use crate::view::{View, ViewNode};
use crate::{memcached, transaction};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::peer::{DataHeader, DataStatus, PeerCommand, ServedTimes};
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Epoch, NodeId};
use retry::CompletedFanout;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Pause before it is tried again without news about who owns what.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The line on a link of what scripts ask. Those below are clients'; with more clients than that, some wait for each other's scripts.
pub const SCRIPTS: u64 = (1 << 24) - 1;

/// A request's id on a link has its line above this bit, and a number of its own below. Whoever answers hands it back.
pub const LINE_SHIFT: u32 = 40;

/// A request under way at other nodes.
#[derive(Debug)]
pub struct Fanout {
    /// What to send where. What is this node's own already ran, but a part that is for this node itself, which did not serve it
    /// at that moment: answer it with [`ForwardError::NotOwner`], after the delay. Leave them in place: a part that reached the
    /// wrong node is planned anew from its request.
    pub sub_requests: Vec<SubRequest>,
    /// The caller must not advance the session again before this is finished.
    pub barrier: bool,
    /// The parts are to be sent so much later.
    pub delay: Duration,
    /// What the pieces that ran here wait for.
    commit_waits: Vec<CommitWait>,
    plan: FanoutPlan,
    origin: Origin,
    /// Until it is finished, the client's later requests know of it.
    underway: Option<InProgress>,
    /// Where the reply goes when it is a part of another one.
    kept: Option<PartialReply>,
    /// How long it took at another node, as far as that says.
    served: ServedTimes,
    /// Hears what comes of it.
    audited: Option<Box<AuditedRequest>>,
    /// Set if the client's request has a span.
    traced: Option<Box<TracedRequest>>,
}

/// What became of a finished fan-out.
#[derive(Debug)]
pub enum FanoutOutcome {
    /// The reply is written; it waits for these, and the request is timed when it may go.
    Done(Vec<CommitWait>, Vec<HeldRequest>),
    /// Ownership changed meanwhile: carry this one out in its place.
    Again(Fanout),
    /// Nobody has anything yet: the client waits.
    Wait(Blocked),
    /// What came of it is not known, and the client's connection ends.
    HangUp,
}

/// The client's request that a fan-out answers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub command: &'static Command,
    pub worker: usize,
    pub database: u16,
    pub version: Version,
    /// Its number.
    pub client: u64,
    /// The number of its user, if that may not do everything.
    pub user: u64,
    /// See [`DataHeader::host`].
    pub host: u64,
    /// See [`DataHeader::writer`].
    pub writer: u64,
    /// The client wants no reply to this one.
    pub is_silent: bool,
    /// Monotonic.
    pub started: Duration,
    /// How long the request was there before that.
    pub queue: Duration,
    /// Of the view it was planned under.
    pub epoch: Epoch,
    /// Several nodes were asked, also if now it is one again.
    pub is_shared: bool,
    /// The client speaks memcached's protocol.
    pub is_memcached: bool,
}

#[derive(Debug)]
enum FanoutPlan {
    /// The one part's answer is the reply.
    Whole,
    /// The request's keys in pieces, one a node.
    Split { merge: Merge, fragments: Vec<Fragment> },
    /// All nodes, each for all it has.
    Everywhere(everywhere::Everywhere),
    /// `SCAN` on one node.
    Cursor(scan::Page),
    /// Other copies have so much of what the client wrote.
    WaitForReplicas(replica_wait::AwaitedReplicas),
    /// It is done; other nodes are told of it.
    Broadcast(broadcast::BroadcastReply),
    /// Marks of invalidated tags go to all nodes.
    Invalidate(Box<invalidate::InvalidationRounds>),
    /// What watched keys hold.
    Watched(WatchedKeys),
    /// A script thread of this node answers.
    Script(scripts::Running),
    /// What was agreed on is to be acted on by all nodes.
    ApplyBarrier(apply_barrier::Spread),
    /// Other nodes may know the script's text.
    Search(scripts::ScriptSearch),
    /// Answers of memcached's protocol, one behind the other.
    InOrder(in_order::InOrder),
    /// Values are brought, and what a request makes of them is sent off.
    Fetched(Box<fetched::Fetched>),
    /// Keys are tried for a client that waits for them.
    Blocking(Box<blocking::BlockingAttempt>),
}

/// The keys of a split request that one node has.
#[derive(Debug)]
struct Fragment {
    /// Their places among the request's keys, ascending.
    places: Vec<usize>,
    reply: FragmentReply,
}

#[derive(Debug)]
enum FragmentReply {
    Have(Vec<u8>),
    /// That of the part with this index.
    OfSubRequest(usize),
}

impl Fragment {
    /// Its keys' places and its reply, once there is one.
    fn completed_reply(&self) -> Option<(&[usize], &[u8])> {
        match &self.reply {
            FragmentReply::Have(reply) => Some((&self.places, reply)),
            FragmentReply::OfSubRequest(_) => None,
        }
    }
}

/// Where a piece goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Local,
    Remote(NodeId),
}

impl Fanout {
    /// Without parts, and later requests may go on meanwhile.
    fn new(origin: Origin, plan: FanoutPlan) -> Fanout {
        let (sub_requests, commit_waits) = (Vec::new(), Vec::new());
        Fanout {
            sub_requests,
            barrier: false,
            delay: Duration::ZERO,
            commit_waits,
            plan,
            origin,
            underway: None,
            kept: None,
            served: ServedTimes::default(),
            audited: None,
            traced: None,
        }
    }

    /// The whole request, for another node.
    pub(crate) fn whole(origin: Origin, to: &ViewNode, args: Args<'_>) -> Fanout {
        let sub_requests = vec![origin.encoded_sub_request(to.id, args.encoded())];
        Fanout { sub_requests, ..Fanout::new(origin, FanoutPlan::Whole) }
            .may_take_long(origin.command.gateway == command::Gateway::Script)
    }

    /// The same with words that are no client's.
    pub(crate) fn forward_args(origin: Origin, to: NodeId, args: &[&[u8]]) -> Fanout {
        Fanout { sub_requests: vec![origin.sub_request(to, args)], ..Fanout::new(origin, FanoutPlan::Whole) }
    }

    /// Whether its parts may take as long as scripts do.
    pub(crate) fn may_take_long(mut self, may: bool) -> Fanout {
        if may {
            self.sub_requests.iter_mut().for_each(|sub_request| sub_request.extra_timeout = scripts::EXTRA_TIMEOUT);
        }
        self
    }

    /// Has later requests of the client look at what this one is about before they go on.
    pub(crate) fn followed(self, order: &Option<Arc<RequestOrder>>) -> Fanout {
        let is_read = self.origin.command.is_read();
        let place = match (&self.plan, self.sub_requests.first()) {
            // Messages reach their subscribers when they do.
            (FanoutPlan::Broadcast(_), _) => return self,
            (FanoutPlan::Invalidate(_), _) => OrderedTarget::AllNodes,
            (FanoutPlan::Script(running), _) => match running.job.slots[..] {
                [slot] => OrderedTarget::Slot(slot),
                _ => OrderedTarget::Several,
            },
            (FanoutPlan::Whole, Some(sub_request)) if self.sub_requests.len() == 1 => {
                OrderedTarget::Node(sub_request.to)
            }
            _ => OrderedTarget::Several,
        };
        Fanout { underway: order.as_ref().map(|order| order.begin(place, is_read)), ..self }
    }

    /// The client whose request this is, as far as it is to be told apart on a link.
    pub fn client(&self) -> u64 {
        self.origin.client % SCRIPTS
    }

    /// Has its reply kept for the session, which the client is not to be answered before.
    pub(crate) fn keeping(self, kept: &PartialReply) -> Fanout {
        Fanout { kept: Some(Arc::clone(kept)), barrier: true, ..self }
    }

    /// Has the audit log told what came of it.
    pub(crate) fn audit(&mut self, request: AuditedRequest) {
        self.audited = Some(Box::new(request));
    }

    /// Has a span told of once it is answered.
    pub(crate) fn trace(&mut self, request: Box<TracedRequest>) {
        self.traced = Some(request);
    }

    /// Turns the parts' answers, in their order, into the client's reply, appended to `out`.
    pub fn finish(
        mut self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> FanoutOutcome {
        let (underway, kept, mut reply) = (self.underway.take(), self.kept.take(), Vec::new());
        let (audited, mut traced, start) = (self.audited.take(), self.traced.take(), out.len());
        let outcome = self.conclude(node, replies, if kept.is_some() { &mut reply } else { out }, &mut traced);
        let outcome = match outcome {
            FanoutOutcome::Again(again) => {
                underway.iter().for_each(InProgress::leave_line);
                return FanoutOutcome::Again(Fanout { underway, kept, audited, traced, ..again });
            }
            FanoutOutcome::Wait(blocked) => {
                traced.into_iter().for_each(|traced| blocked.trace(*traced));
                FanoutOutcome::Wait(blocked)
            }
            outcome => outcome,
        };
        if let (Some(audited), FanoutOutcome::Done(..)) = (audited, &outcome) {
            let response = if kept.is_some() { &reply[..] } else { out.get(start..).unwrap_or_default() };
            audited.end(response.starts_with(b"-"));
        }
        match (outcome, kept) {
            (FanoutOutcome::Done(commit_waits, held), Some(kept)) => {
                node.on_requests_completed(held);
                *kept.lock() = Some((reply, commit_waits));
                FanoutOutcome::Done(Vec::new(), Vec::new())
            }
            (outcome, _) => outcome,
        }
    }

    fn conclude(
        self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
        traced: &mut Option<Box<TracedRequest>>,
    ) -> FanoutOutcome {
        let origin = self.origin;
        let stats = node.stats().worker(origin.worker);
        let errors = replies.iter().filter(|reply| reply.is_err()).count() as u64;
        let start = out.len();
        let mut commit_waits = Vec::new();
        let stages = self.stages(node);
        let slow = self.slow(node, &stages);
        let args = node.tracer.is_on().then(|| self.args());
        let sampler = node.sampler.worker(origin.worker);
        let sampled = sampler.sample().map(|weight| self.sampled(node, weight));
        if origin.command.is_write() && node.has_trackers() {
            self.invalidate_tracked_keys(node, &replies);
        }
        let result = match self.plan {
            FanoutPlan::Blocking(_) => match self.settle_blocking(node, replies, out, &mut commit_waits) {
                Ok(blocking::NextAttempt::Wait(blocked)) => return FanoutOutcome::Wait(blocked),
                Ok(blocking::NextAttempt::Forward(fanout)) => Ok(Some(fanout)),
                Ok(blocking::NextAttempt::Done) => Ok(None),
                Err(error) => Err(error),
            },
            _ => self.settle(node, replies, out, &mut commit_waits),
        };
        match result {
            Ok(Some(again)) => {
                stats.forwarded.add(again.sub_requests.len() as u64);
                return FanoutOutcome::Again(again);
            }
            Ok(None) => {}
            Err(error) => {
                stats.forward_errors.add(errors);
                out.truncate(start);
                if origin.database & PINNED != 0 && matches!(error, WireError::NotConfirmed { .. }) {
                    // Whoever works on a pinned database takes it for one server, and knows what to do when that goes; an error reply
                    // ends its work.
                    return FanoutOutcome::HangUp;
                }
                match origin.is_memcached {
                    true => out.extend_from_slice(memcached::error_line(&error).as_bytes()),
                    false => Reply::new(out, origin.version).error(&error),
                }
            }
        }
        if let Some(request) = slow {
            origin.note_slow(node, &request, stages, traced.is_some());
        }
        if let Some(args) = args.filter(|_| commit_waits.is_empty()) {
            origin.trace(node, &args, stages);
        }
        if let Some(sampled) = sampled {
            sampler.keep(sampled.on_reply(origin.command, out.get(start..).unwrap_or_default()));
        }
        done(node, origin, stages, start, out, &mut commit_waits, traced.take())
    }

    /// Who keeps copies here of what other nodes have written for this client is told before the client is answered.
    #[cold]
    fn invalidate_tracked_keys(&self, node: &Node, replies: &[Result<Vec<u8>, ForwardError>]) {
        for (sub_request, reply) in self.sub_requests.iter().zip(replies) {
            if sub_request.request.is_empty() || !reply.as_ref().is_ok_and(|reply| !reply.starts_with(b"-")) {
                continue;
            }
            let mut parser = Parser::new(Limits::default());
            let args = own_request(&mut parser, &sub_request.request);
            let broadcast = |command: &'static Command, args: Args<'_>| {
                let keys = command::keys_of(command, args).filter(|_| command.is_write());
                keys.for_each(|key| node.written_elsewhere(key, self.origin.client));
            };
            match args.get(0).and_then(PeerCommand::of) {
                Some(PeerCommand::Exec) => transaction::parts_of(sub_request.database, args).1.for_each(|request| {
                    transaction::with_request(request, broadcast);
                }),
                _ => command::find(args).into_iter().for_each(|command| broadcast(command, args)),
            }
        }
    }

    /// The client's request for the sample. Of one in parts the first one's key is known.
    #[cold]
    fn sampled(&self, node: &Node, weight: u32) -> SampledRequest {
        let mut parser = Parser::new(Limits::default());
        let first = self.sub_requests.first().filter(|sub_request| !sub_request.request.is_empty());
        let args = first.map(|sub_request| (sub_request.database, own_request(&mut parser, &sub_request.request)));
        let key = args.and_then(|(database, args)| match self.origin.is_memcached {
            true => Some((database, args.get(1)?)),
            false => Some((database, command::find(args)?.first_key(args)?)),
        });
        let bytes_in = self.sub_requests.iter().map(|sub_request| sub_request.request.len()).sum();
        node.sampled(&node.view(), weight, key, self.origin.client, bytes_in)
    }

    /// The same for a client that may wait.
    fn settle_blocking(
        self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<blocking::NextAttempt, WireError> {
        let Fanout { sub_requests, plan: FanoutPlan::Blocking(trying), origin, commit_waits: held, .. } = self else {
            return Err(WireError::Syntax);
        };
        *commit_waits = held;
        let view = node.view();
        let completed = CompletedFanout { node, view: &view, sub_requests: &sub_requests, origin };
        let reply = replies.into_iter().next();
        trying.settle(node, origin, reply, |error| completed.explain(0, error), out, commit_waits)
    }

    /// Writes the reply, or answers what must be asked again.
    fn settle(
        self,
        node: &Node,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        let view = node.view();
        let Fanout { sub_requests, plan, origin, commit_waits: held, .. } = self;
        let completed = CompletedFanout { node, view: &view, sub_requests: &sub_requests, origin };
        *commit_waits = held;
        match plan {
            FanoutPlan::Whole => completed.settle_whole(replies, out, commit_waits),
            FanoutPlan::Split { merge, fragments } => {
                completed.settle_split(merge, fragments, replies, out, commit_waits)
            }
            FanoutPlan::Everywhere(all) => completed.settle_everywhere(all, replies, out, commit_waits),
            FanoutPlan::Cursor(page) => {
                let reply = replies.into_iter().next().unwrap_or(Err(ForwardError::Unreachable));
                completed.settle_page(page, reply, out)
            }
            FanoutPlan::WaitForReplicas(awaited) => Ok(awaited.settle(node, &view, origin, replies, out)),
            FanoutPlan::InOrder(responses) => Ok(completed.settle_in_order(responses, replies, out, commit_waits)),
            FanoutPlan::ApplyBarrier(spread) => Ok(completed.settle_spread(spread, &replies, out, commit_waits)),
            FanoutPlan::Script(running) => completed.settle_script(running, out, commit_waits),
            FanoutPlan::Search(search) => completed.settle_search(search, replies, out),
            FanoutPlan::Fetched(fetched) => completed.settle_fetched(*fetched, replies, out, commit_waits),
            FanoutPlan::Watched(watched) => watched.settle(origin.database, replies, out).map(|()| None),
            FanoutPlan::Invalidate(rounds) => completed.settle_invalidation(*rounds, &replies, out),
            FanoutPlan::Broadcast(broadcast) => broadcast.settle(origin, replies, out).map(|()| None),
            FanoutPlan::Blocking(_) => Ok(None),
        }
    }
}

/// The reply to a client's request is written, from `start` on: counts it, unless the client does not want it.
fn done(
    node: &Node,
    origin: Origin,
    stages: Stages,
    start: usize,
    out: &mut Vec<u8>,
    commit_waits: &mut Vec<CommitWait>,
    traced: Option<Box<TracedRequest>>,
) -> FanoutOutcome {
    let stats = node.stats().worker(origin.worker);
    let failed = out.get(start) == Some(&b'-');
    if failed {
        node.record_error(origin.worker, &out[start..], Some(origin.command), origin.client(node).as_deref());
    }
    let mut traced = traced.or_else(|| origin.waited(node));
    traced.iter_mut().for_each(|traced| traced.on_reply(&out[start..]));
    let counted = if failed { CommandOutcome::Failed } else { CommandOutcome::Replied };
    let stages = timed::completed(stages, node.now().saturating_sub(origin.started) + origin.queue);
    stats.count(usize::from(origin.command.id), counted, 1);
    if origin.is_silent {
        out.truncate(start);
        commit_waits.clear();
    }
    let held = std::mem::take(commit_waits);
    wait_for_all(start..out.len(), held, commit_waits);
    stats.bytes_out.add((out.len() - start) as u64);
    if commit_waits.is_empty() {
        stats.time(usize::from(origin.command.id), &stages, 1);
        traced.iter().for_each(|traced| node.end_span(traced, stages));
        return FanoutOutcome::Done(Vec::new(), Vec::new());
    }
    FanoutOutcome::Done(
        std::mem::take(commit_waits),
        vec![HeldRequest { traced, ..origin.held(node, stages, start..out.len()) }],
    )
}

/// Has a reply wait for all that its pieces do: one of them may wait for this, another for that, but it is one reply.
fn wait_for_all(reply: Range<usize>, fragments: Vec<CommitWait>, commit_waits: &mut Vec<CommitWait>) {
    commit_waits.extend(fragments.into_iter().map(|wait| CommitWait { start: reply.start, end: reply.end, ..wait }));
}

impl Origin {
    /// None: it has left, or is not known.
    pub(crate) fn client(&self, node: &Node) -> Option<Arc<Client>> {
        node.clients().find(self.client)
    }

    fn sub_request(&self, to: NodeId, args: &[&[u8]]) -> SubRequest {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.encoded_sub_request(to, request)
    }

    fn encoded_sub_request(&self, to: NodeId, request: Vec<u8>) -> SubRequest {
        let DataHeader { database, resp, user, host, writer, .. } = self.header();
        SubRequest { user, host, writer, ..SubRequest::new(to, database, resp, request) }
    }

    /// Of all that a node serves: for one that knows as well as this view what that is.
    fn slot_sub_request(&self, view: &View, to: NodeId, args: &[&[u8]]) -> SubRequest {
        SubRequest { epoch: view.epoch_named(), ..self.sub_request(to, args) }
    }

    /// Of a piece, wherever it runs: its user is named where more than its keys depends on the user's rights.
    fn header(&self) -> DataHeader {
        let command::Command { gateway, internal_flags: invalidations, .. } = self.command;
        let is_of_keys = !matches!(gateway, command::Gateway::Script | command::Gateway::Everywhere(_));
        let names_user = !is_of_keys || invalidations.has(command::InternalFlags::EXEC);
        let user = if names_user { self.user } else { 0 };
        DataHeader {
            user,
            host: self.host,
            writer: self.writer,
            ..DataHeader::new(self.database, self.version.number())
        }
    }

    /// Runs a piece on this node, which owns its keys.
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
        match serve(node, view, self.worker, self.header(), &request, &mut reply, commit_waits) {
            DataStatus::Replied => Ok(reply),
            DataStatus::NotOwner => Err(WireError::NotServing),
        }
    }
}

impl Fanout {
    /// A part asked again must not be overtaken by the same client's later requests for the same key.
    fn with_barrier(self, delay: Duration) -> Fanout {
        Fanout { barrier: true, delay, ..self }
    }
}

/// The arguments of a request this node encoded itself.
fn own_request<'a>(parser: &'a mut Parser, request: &'a [u8]) -> Args<'a> {
    let progress = parser.parse(request);
    assert!(matches!(progress, Ok(Progress::Request { .. })), "a request this node encoded is whole and valid");
    parser.args(request)
}

/// What an error says, without its code word.
fn brief(error: &WireError) -> String {
    let text = error.to_string();
    text.split_once(' ').map_or(text.clone(), |(_, rest)| rest.into())
}
