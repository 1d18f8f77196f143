//! Blocking commands on keys that other nodes own.
//!
//! The keys are tried in the order that the client gave. Each owner that has no data registers the client as a waiter;
//! [`crate::blocking`] manages those registrations.
//!
//! ```text
//! BLPOP a b c 0 ─► n2: pop a, or register ─ empty ─► local: b ─ empty ─► n3: c ─ empty ─► the client blocks
//! ```
//!
//! The sequence restarts if an owner signals that it is the client's turn, if slots move, or if an owner was
//! unreachable.
//!
//! Owners always reply immediately, so a request never blocks on a peer connection. An element is therefore only popped
//! for a client that was still connected one round trip earlier. Keys on different nodes are not checked atomically:
//! the first key that has data when its owner is asked wins. The exception is `XREADGROUP` (`group_read.rs`).

mod group_read;
mod owner;

pub(crate) use group_read::{is_probed, probe_of};
pub(crate) use owner::{end_move, handle_block, move_job, moves_in_round, parts_of};

use super::merge::{malformed, read_length};
use super::{ForwardError, Origin, PendingReply, RETRY_INTERVAL, ReplyOutcome, ReplyPlan};
use crate::blocking::{Blocked, Requester, WaitEnd, Waited};
use crate::job::{Job, JobState};
use crate::node::Node;
use crate::route;
use crate::transaction::{with_args, with_call, with_request};
use dcache_commands::{Command, Find, Routing, key_indexes};
use dcache_keyspace::number::parse_integer;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::stages::Stages;
use dcache_state::sub_request::SubRequest;
use dcache_state::view::{Owner, View};
use owner::try_or_wait;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Prefix of the reply from a node that has no data. It is followed by the client's timeout in milliseconds, or -1 for
/// no timeout. An optional second line holds the rewritten request to use for later attempts.
const NOTHING: &[u8] = b"+dcache.waits ";

/// Suffix of the timeout in such a reply, if the node has left an element to an older waiter.
const YIELDED: &[u8] = b" yielded";

/// Maximum number of fragments (groups of keys with the same owner) that a request is split into to preserve key order.
/// Beyond it, each remaining key joins an existing fragment of its owner, if there is one.
const FRAGMENTS_MAX: usize = 64;

/// Retry delay for a blocked client if one of the owners was unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// One pass over the owners of a blocking command's keys.
#[derive(Debug)]
pub(super) struct BlockingAttempt {
    /// `None` if the client must not block.
    blocked: Option<Blocked>,
    pub request: Vec<u8>,
    /// Fragments that have no reply yet. The first one is in progress.
    fragments: VecDeque<WaitingFragment>,
    /// Non-empty `XREAD` or `XREADGROUP` replies, which are merged into one.
    found: Vec<Vec<u8>>,
    /// The round in progress, for a move from a local key or in [`Mode::Round`].
    pub job: Option<Arc<Job>>,
    mode: Mode,
}

/// The way in which an attempt visits the owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Each owner runs its fragment.
    Fragments,
    /// The whole request runs as a round.
    Round,
    /// Each owner reports whether a round would find data.
    Probes,
}

#[derive(Debug)]
struct WaitingFragment {
    /// The node that owns this group of keys, or `None` if it is this node.
    owner: Option<NodeId>,
    request: Vec<u8>,
}

/// The next step of a blocking command.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every forwarded request an allocation")]
pub(crate) enum NextAttempt {
    Forward(PendingReply),
    Wait(Blocked),
    Done,
}

/// Plans a blocking command that has remote keys, and runs local fragments until it reaches a remote one.
pub(crate) fn begin(
    node: &Node,
    view: &View,
    origin: Origin,
    blocked: Option<Blocked>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<NextAttempt, WireError> {
    let mut trying = BlockingAttempt::new(blocked, args.encoded());
    trying.plan(view, origin, false)?;

    // An attempt takes the buffer's commit waits along if it is forwarded, so hide those of earlier replies.
    let start = out.len();
    let mut waits = Vec::new();
    let next = ReplyBuffer::with_parts(out, &mut waits, |out| trying.resume(node, view, origin, out))?;
    if matches!(next, NextAttempt::Done) {
        out.hold_until(start, waits);
    }
    Ok(next)
}

/// Runs `LMPOP` or `ZMPOP` on keys of several nodes, as a `BLMPOP` or `BZMPOP` that never blocks.
#[cold]
pub(crate) fn pop_from_each_owner(
    node: &Node,
    view: &View,
    origin: Origin,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<Option<PendingReply>, WireError> {
    let name: &[u8] = if origin.command.name == "lmpop" { b"BLMPOP" } else { b"BZMPOP" };
    let argv: Vec<&[u8]> = [name, b"0"].into_iter().chain(args.iter().skip(1)).collect();
    let mut request = Vec::new();
    encode_request(&argv, &mut request);

    let begun =
        with_request(&request, |command, args| begin(node, view, Origin { command, ..origin }, None, args, out));
    match begun.unwrap_or(Err(WireError::Syntax))? {
        NextAttempt::Forward(pending_reply) => Ok(Some(pending_reply)),
        NextAttempt::Wait(_) | NextAttempt::Done => Ok(None),
    }
}

/// Retries the command of a blocked client.
pub(crate) fn resume(node: &Node, blocked: Blocked) -> Waited {
    let origin = Origin { started: node.now(), queue: Duration::ZERO, ..blocked.origin };
    let view = node.view_of_worker(origin.worker);
    let request = blocked.request();

    let planned = with_request(&request, |command, args| {
        if blocked.listener_kind() == ListenerKind::Cluster {
            let database = origin.context.database;
            let first = command.first_key(args).map(|key| view.slot_in(database, key));
            route::route(&view, ListenerKind::Cluster, command, args, (database, first), origin.started)?;
        }
        plan_of(&view, origin, args, true)
    });
    let mut out = ReplyBuffer::default();
    let (mode, fragments) = match planned.unwrap_or(Err(WireError::Syntax)) {
        Ok(planned) => planned,
        Err(WireError::ClusterDown { .. }) if blocked.listener_kind() != ListenerKind::Cluster => {
            return Waited::Pending(later(node, blocked, RETRY_AFTER));
        }
        Err(error) => return blocked.over(node, WaitEnd::Failed(error)),
    };

    let trying = BlockingAttempt { mode, fragments, ..BlockingAttempt::new(Some(blocked), request.to_vec()) };
    match trying.resume(node, &view, origin, &mut out) {
        Ok(NextAttempt::Forward(pending_reply)) => Waited::Forward(pending_reply),
        Ok(NextAttempt::Wait(blocked)) => Waited::Pending(blocked),
        Ok(NextAttempt::Done) => finished(node, origin, out),
        Err(error) => {
            Reply::new(&mut out, origin.context.version).error(&error);
            out.commit_waits.clear();
            finished(node, origin, out)
        }
    }
}

fn finished(node: &Node, origin: Origin, mut out: ReplyBuffer) -> Waited {
    match super::done(node, origin, WireFormat::Resp, Stages::default(), 0, &mut out, None) {
        ReplyOutcome::Done(commit_waits, held) => {
            node.on_requests_completed(held);
            Waited::Done(ReplyBuffer { commit_waits, ..out })
        }
        ReplyOutcome::Again(_) | ReplyOutcome::Wait(_) | ReplyOutcome::HangUp => Waited::Done(out),
    }
}

/// Parks the client and schedules a retry after `delay`.
fn later(node: &Node, mut blocked: Blocked, delay: Duration) -> Blocked {
    blocked.retry_at = Some(node.now() + delay);
    blocked.park();
    blocked
}

/// Returns one request for each group of consecutive keys with the same owner.
pub(crate) fn requests_per_owner(
    view: &View,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Result<Vec<Vec<u8>>, WireError> {
    Ok(fragments_of(view, database, command, args)?.into_iter().map(|fragment| fragment.request).collect())
}

/// Returns the mode and the fragments of an attempt. `was_empty` is set if an earlier attempt has found no data.
fn plan_of(
    view: &View,
    origin: Origin,
    args: Args<'_>,
    was_empty: bool,
) -> Result<(Mode, VecDeque<WaitingFragment>), WireError> {
    let mut fragments = fragments_of(view, origin.context.database, origin.command, args)?;
    if fragments.len() < 2 || !is_probed(origin.command) {
        return Ok((Mode::Fragments, fragments));
    }
    if !was_empty {
        return Ok((Mode::Round, VecDeque::new()));
    }

    for fragment in &mut fragments {
        fragment.request = probe_of(&fragment.request);
    }
    Ok((Mode::Probes, fragments))
}

/// Splits a request into fragments by key owner, preserving key order.
fn fragments_of(
    view: &View,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Result<VecDeque<WaitingFragment>, WireError> {
    let mut groups: Vec<(Option<NodeId>, Vec<usize>)> = Vec::new();
    // A move goes to the owner of its source.
    for index in key_indexes(command, args).take(if command.routing == Routing::SameSlot { 1 } else { usize::MAX }) {
        let owner = match view.owner(view.slot_in(database, args.get(index).unwrap_or_default())) {
            Owner::Me => None,
            Owner::Other(owner) => Some(owner.id),
            Owner::Down(owner) => return Err(route::down(view, owner)),
            Owner::Unassigned => return Err(route::unassigned_slot()),
        };
        let place = match groups.len() < FRAGMENTS_MAX {
            true => groups.last_mut().filter(|last| last.0 == owner),
            false => groups.iter_mut().find(|known| known.0 == owner),
        };
        match place {
            Some((_, indexes)) => indexes.push(index),
            None => groups.push((owner, vec![index])),
        }
    }

    let is_whole = groups.len() == 1;
    let fragment = |(owner, indexes): (Option<NodeId>, Vec<usize>)| {
        let argv =
            if is_whole { args.iter().map(<[u8]>::to_vec).collect() } else { fragment_args(command, args, &indexes) };
        let argv: Vec<&[u8]> = argv.iter().map(Vec::as_slice).collect();
        let mut request = Vec::new();
        encode_request(&argv, &mut request);
        WaitingFragment { owner, request }
    };
    Ok(groups.into_iter().map(fragment).collect())
}

/// Returns whether the command reads streams. Each of its keys has an ID, and all non-empty results are merged into one
/// reply.
pub(crate) fn reads_streams(command: &Command) -> bool {
    command.keys.iter().any(|spec| spec.find == Find::Streams)
}

/// Returns a stream read request with its IDs replaced by those in `fragment`, where the owner has resolved `$`.
fn with_ids_of(request: &[u8], fragment: &[u8]) -> Vec<u8> {
    let ids = with_request(fragment, |command, args| {
        let keys: Vec<usize> = key_indexes(command, args).collect();
        let id_of = |index: &usize| Some((args.get(*index)?.to_vec(), args.get(index + keys.len())?.to_vec()));
        keys.iter().filter_map(id_of).collect::<Vec<_>>()
    });
    let ids = ids.unwrap_or_default();

    let rewritten = with_request(request, |command, args| {
        let keys: Vec<usize> = key_indexes(command, args).collect();
        let mut argv: Vec<&[u8]> = args.iter().collect();
        for &index in &keys {
            let known = ids.iter().find(|(key, _)| args.get(index) == Some(key));
            if let (Some((_, id)), Some(arg)) = (known, argv.get_mut(index + keys.len())) {
                *arg = id;
            }
        }
        let mut bytes = Vec::new();
        encode_request(&argv, &mut bytes);
        bytes
    });
    rewritten.unwrap_or_else(|| request.to_vec())
}

/// Merges several `XREAD` replies into one and appends it to `out`.
pub(crate) fn join_streams(found: &[Vec<u8>], version: Version, out: &mut Vec<u8>) -> Result<(), WireError> {
    let kind = if version == Version::Resp3 { b'%' } else { b'*' };
    let counted: Option<Vec<(usize, usize)>> = found.iter().map(|reply| read_length(reply, kind)).collect();
    let counted = counted.ok_or_else(malformed)?;
    let count = counted.iter().map(|(count, _)| count).sum();

    let mut reply = Reply::new(out, version);
    if version == Version::Resp3 {
        reply.map(count)
    } else {
        reply.array(count)
    }
    for ((_, header), found) in counted.iter().zip(found) {
        reply.raw(&found[*header..]);
    }
    Ok(())
}

/// Returns the request's arguments, restricted to the keys at `indexes`.
fn fragment_args(command: &'static Command, args: Args<'_>, indexes: &[usize]) -> Vec<Vec<u8>> {
    let counted = command.keys.iter().find(|spec| spec.find == Find::Count).map(|spec| usize::from(spec.first));
    let keys: Vec<usize> = key_indexes(command, args).collect();
    let has_ids = reads_streams(command);
    let is_left_out = |index: &usize| keys.contains(index) && !indexes.contains(index);
    let arg = |(index, arg): (usize, &[u8])| match index {
        index if Some(index) == counted => Some(indexes.len().to_string().into_bytes()),
        index if is_left_out(&index) => None,
        index if has_ids && index.checked_sub(keys.len()).is_some_and(|key| is_left_out(&key)) => None,
        _ => Some(arg.to_vec()),
    };
    args.iter().enumerate().filter_map(arg).collect()
}

impl BlockingAttempt {
    /// Creates an attempt that has not been planned yet.
    fn new(blocked: Option<Blocked>, request: Vec<u8>) -> BlockingAttempt {
        let fragments = VecDeque::new();
        BlockingAttempt { blocked, request, fragments, found: Vec::new(), job: None, mode: Mode::Fragments }
    }

    /// Plans a pass over all owners. See [`plan_of`].
    fn plan(&mut self, view: &View, origin: Origin, was_empty: bool) -> Result<(), WireError> {
        let planned = with_args(&self.request, |args| plan_of(view, origin, args, was_empty));
        (self.mode, self.fragments) = planned.unwrap_or(Err(WireError::Syntax))?;
        Ok(())
    }

    /// Returns whether earlier fragments have consumed entries. These cannot be put back, so later errors are ignored.
    /// This happens only while some nodes cannot answer probes.
    fn has_consumed(&self, origin: Origin) -> bool {
        origin.command.is_write() && !self.found.is_empty()
    }

    /// Runs fragments until one finds data, one must be forwarded, or none remain. `commit_waits` must belong to this
    /// request alone, because it moves into the pending reply.
    fn resume(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        out: &mut ReplyBuffer,
    ) -> Result<NextAttempt, WireError> {
        loop {
            if self.mode == Mode::Round {
                return self.start_round(node, view, origin);
            }

            let Some(fragment) = self.fragments.front() else {
                if self.found.is_empty() {
                    return Ok(self.nothing(origin, out));
                }
                join_streams(&self.found, origin.context.version, out)?;
                return Ok(NextAttempt::Done);
            };

            let requester = self.requester(node);
            if let Some(owner) = fragment.owner {
                let request = peer_request(requester, &fragment.request);
                let sub_request = origin.encoded_sub_request(owner, request);
                return Ok(NextAttempt::Forward(self.forward(origin, sub_request, out)));
            }

            let job = |command, args: Args<'_>| {
                moves_in_round(node, view, command, args, origin.context.database)
                    .then(|| move_job(node, view, origin.header(), requester, command, args))?
            };
            if let Some(job) = with_request(&fragment.request, job).flatten() {
                let plan = ReplyPlan::Blocking(Box::new(BlockingAttempt { job: Some(job), ..self }));
                return Ok(NextAttempt::Forward(PendingReply::new(origin, plan).with_barrier(Duration::ZERO)));
            }

            let start = out.len();
            let ran = with_call(&fragment.request, |command, args| {
                try_or_wait(node, view, origin.worker, origin.context, requester, (command, args), out)
            });
            match ran.unwrap_or(Err(WireError::Syntax)) {
                Ok(()) => {}
                Err(_) if self.has_consumed(origin) => {
                    out.truncate(start);
                    self.fragments.pop_front();
                    continue;
                }
                Err(why @ (WireError::NotServing | WireError::NoLease)) => {
                    out.truncate(start);
                    return self.not_now(node, origin, why);
                }
                Err(error) => return Err(error),
            }

            let reply = out.split_off(start);
            match self.has_found(origin, &reply) {
                true if self.mode == Mode::Probes => self.mode = Mode::Round,
                true if reads_streams(origin.command) => {
                    self.fragments.pop_front();
                    self.found.push(reply);
                }
                true => {
                    out.extend_from_slice(&reply);
                    return Ok(NextAttempt::Done);
                }
                false => self.note_nothing(node, None, &reply),
            }
        }
    }

    /// Returns the pending reply that sends the current fragment to its owner. It takes the commit waits of `out`.
    fn forward(self, origin: Origin, sub_request: SubRequest, out: &mut ReplyBuffer) -> PendingReply {
        let plan = ReplyPlan::Blocking(Box::new(self));
        let commit_waits = std::mem::take(&mut out.commit_waits);

        PendingReply { sub_requests: vec![sub_request], barrier: true, commit_waits, ..PendingReply::new(origin, plan) }
            .may_take_long(origin.command.routing == Routing::SameSlot)
    }

    fn requester(&self, node: &Node) -> Requester {
        let config = node.config();
        // The client does not block if there is already data to return.
        let waits = self.blocked.as_ref().filter(|blocked| self.found.is_empty() && !blocked.is_last_attempt);
        Requester { node: config.id, incarnation: config.incarnation, token: waits.map_or(0, Blocked::token) }
    }

    /// Returns whether `reply` carries a result. A stream read without `BLOCK` signals an empty result with a null.
    fn has_found(&self, origin: Origin, reply: &[u8]) -> bool {
        let is_null = || [&b"*-1"[..], b"_"].iter().any(|null| reply.starts_with(null));
        !(reply.starts_with(NOTHING) || (reads_streams(origin.command) && is_null()))
    }

    /// Records that the current fragment's owner has no data.
    fn note_nothing(&mut self, node: &Node, at: Option<NodeId>, reply: &[u8]) {
        self.fragments.pop_front();
        if !reply.starts_with(NOTHING) {
            // The request has no `BLOCK` option.
            return self.blocked = None;
        }
        let Some(blocked) = self.blocked.as_mut().filter(|_| self.found.is_empty()) else { return };
        blocked.is_known_at(at.unwrap_or(node.config().id));
        let line = reply.get(NOTHING.len()..).unwrap_or_default();
        let end = line.iter().position(|byte| *byte == b'\r').unwrap_or(line.len());
        if let Some(rewritten) = line.get(end + 2..).filter(|rest| !rest.is_empty()) {
            self.request = with_ids_of(&self.request, rewritten);
            blocked.rewrite(self.request.clone());
        }

        let timeout = line[..end].strip_suffix(YIELDED);
        blocked.has_yielded |= timeout.is_some();
        if !blocked.has_waited {
            let timeout = timeout.unwrap_or(&line[..end]);
            let ms = parse_integer(timeout).and_then(|ms| u64::try_from(ms).ok());
            // Measure from the arrival of the reply, so that the timeout never expires earlier here than on the owner.
            blocked.until = ms.and_then(|ms| node.now().checked_add(Duration::from_millis(ms)));
        }
    }

    /// Blocks the client, or replies with a null if it must not block. Called when no owner has data.
    fn nothing(self, origin: Origin, out: &mut Vec<u8>) -> NextAttempt {
        match self.blocked {
            None => {
                Reply::new(out, origin.context.version).null_array();
                NextAttempt::Done
            }
            Some(mut blocked) => {
                if blocked.is_last_attempt {
                    blocked.until = Some(Duration::ZERO);
                }
                blocked.has_waited = true;
                blocked.park();
                NextAttempt::Wait(blocked)
            }
        }
    }

    /// Schedules a retry after an owner was unavailable and nothing was consumed. Fails with `why` if the client has
    /// not blocked yet and the retry window has ended.
    fn not_now(self, node: &Node, origin: Origin, why: WireError) -> Result<NextAttempt, WireError> {
        // The rounds of other consumers often hold a local stream, but only briefly.
        let is_brief = reads_streams(origin.command) && why == WireError::NotServing;
        let delay = if is_brief { RETRY_INTERVAL } else { RETRY_AFTER };

        match self.blocked {
            Some(blocked) if blocked.has_waited => Ok(NextAttempt::Wait(later(node, blocked, delay))),
            blocked => {
                if node.now().saturating_sub(origin.started) >= node.failure_timeout().gateway_retry() {
                    return Err(why);
                }
                // An empty pending reply acts as a timer: the request is planned again when it completes.
                let trying = BlockingAttempt { mode: self.mode, ..BlockingAttempt::new(blocked, self.request) };
                let plan = ReplyPlan::Blocking(Box::new(trying));
                Ok(NextAttempt::Forward(PendingReply {
                    barrier: true,
                    delay: RETRY_INTERVAL,
                    ..PendingReply::new(origin, plan)
                }))
            }
        }
    }

    /// Resumes with the reply to the current fragment. `explain` converts a forwarding failure into an error for the
    /// client.
    pub fn settle(
        mut self,
        node: &Node,
        origin: Origin,
        reply: Option<Result<Vec<u8>, ForwardError>>,
        explain: impl Fn(ForwardError) -> WireError,
        out: &mut ReplyBuffer,
    ) -> Result<NextAttempt, WireError> {
        let view = node.view_of_worker(origin.worker);
        let owner = self.fragments.front().and_then(|fragment| fragment.owner);
        let take_result = |job: Arc<Job>| {
            let result = job.reply.take();
            end_move(node, origin.worker, &job, &result);
            result
        };

        let reply = match self.job.take().map(take_result) {
            None => reply,
            Some(result) if self.mode == Mode::Round => return self.settle_round(node, &view, origin, result, out),
            Some(JobState::Finished(made)) => {
                out.commit_waits.extend(made.commit_waits);
                Some(Ok(made.bytes))
            }
            Some(JobState::Refused(error)) if !matches!(error, WireError::NotServing | WireError::NoLease) => {
                return Err(error);
            }
            Some(_) => Some(Err(ForwardError::NotOwner)),
        };

        match reply {
            // Another client took the element of a move, so ask its owner again.
            Some(Ok(reply))
                if origin.command.routing == Routing::SameSlot
                    && self.blocked.is_some()
                    && super::merge::is_null(&reply) => {}
            // The retry delay has elapsed, so plan the request again.
            None => {
                let was_empty = self.mode == Mode::Probes;
                self.plan(&view, origin, was_empty)?;
            }
            Some(Ok(reply)) if !self.has_found(origin, &reply) => self.note_nothing(node, owner, &reply),
            Some(Ok(reply)) if self.mode == Mode::Probes && !reply.starts_with(b"-") => self.mode = Mode::Round,
            Some(Ok(reply)) if reads_streams(origin.command) && !reply.starts_with(b"-") => {
                self.fragments.pop_front();
                self.found.push(reply);
            }
            Some(_) if self.has_consumed(origin) => drop(self.fragments.pop_front()),
            Some(Ok(reply)) => {
                // The last attempt does not name its waiter, so the owner keeps the registration.
                if let (Some(blocked), Some(owner)) = (&self.blocked, owner)
                    && !blocked.is_last_attempt
                {
                    blocked.is_unknown_at(owner);
                }
                out.extend_from_slice(&reply);
                return Ok(NextAttempt::Done);
            }
            Some(Err(error @ (ForwardError::LinkLost | ForwardError::TimedOut)))
                if origin.command.is_write() && self.mode != Mode::Probes =>
            {
                let Some(blocked) = &self.blocked else { return Err(explain(error)) };
                // Close the connection, as if the server had gone down while the client was blocked. Consumers that
                // block in a loop treat an error reply as their own bug, but they reconnect after a lost connection.
                blocked.hang_up();
                return Ok(NextAttempt::Done);
            }
            Some(Err(error)) => return self.not_now(node, origin, explain(error)),
        }

        self.resume(node, &view, origin, out)
    }
}

/// Wraps a fragment's request in a [`PeerCommand::Block`].
fn peer_request(requester: Requester, request: &[u8]) -> Vec<u8> {
    let numbers = [requester.node.to_string(), requester.incarnation.to_string(), requester.token.to_string()];
    let mut bytes = Vec::with_capacity(request.len() + 128);
    with_args(request, |args| {
        let argv: Vec<&[u8]> = std::iter::once(PeerCommand::Block.word())
            .chain(numbers.iter().map(String::as_bytes))
            .chain(args.iter())
            .collect();
        encode_request(&argv, &mut bytes);
    });
    bytes
}

#[cfg(test)]
mod tests;
