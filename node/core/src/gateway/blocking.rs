//! A client that waits for keys of other nodes: they are tried one after the other, in the order of the client's keys, and each that
//! has nothing keeps the client's place. What becomes of places is in [`crate::blocking`].
//!
//! ```text
//! BLPOP a b c 0 ─► n2: a, else keep my place ─ nothing ─► here: b, the same ─ nothing ─► n3: c ─ nothing ─► the client waits
//!    a node says that it is the client's turn, slots have other owners, or one could not be asked ─► all of it again
//! ```
//!
//! A request never stays on a link: each is answered at once. So what is taken is always for a client that was there a round trip
//! before. Over several nodes the keys are not looked at in one moment: the first in the client's order that has something when it is
//! asked wins.

use super::merge::{malformed, read_length};
use super::{Fanout, FanoutOutcome, FanoutPlan, ForwardError, Origin, RETRY_INTERVAL, SubRequest, wait_for_all};
use crate::blocking::{Blocked, Requester, WaitEnd, Waited};
use crate::clients::listener_kind::ListenerKind;
use crate::command::{self, Command, Find, Flags, key_indexes};
use crate::handlers::ClientState;
use crate::monitoring::stages::Stages;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::route;
use crate::transaction::with_request;
use crate::view::{Owner, View};
use dcache_engine::Kind;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{NodeId, slot_in};
use std::collections::VecDeque;
use std::time::Duration;

/// What a node begins its answer with that has nothing. Behind it: for how many milliseconds the client wants to wait, -1 for ever;
/// on a further line, if there is any, what to ask from now on.
const NOTHING: &[u8] = b"+dcache.waits ";

/// Pieces in the order of the keys; with more of them, each node is asked once for all its keys.
const FRAGMENTS_MAX: usize = 64;

/// When somebody could not be asked for a client that waits.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A request whose nodes are being asked.
#[derive(Debug)]
pub(super) struct BlockingAttempt {
    /// None for a client that must not wait.
    blocked: Option<Blocked>,
    request: Vec<u8>,
    /// Not answered yet; the first is the one under way.
    fragments: VecDeque<WaitingFragment>,
    /// XREAD and XREADGROUP: what streams had; all of it makes one reply.
    found: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct WaitingFragment {
    /// None: here.
    owner: Option<NodeId>,
    request: Vec<u8>,
}

/// What comes next.
#[derive(Debug)]
pub(crate) enum NextAttempt {
    Forward(Fanout),
    Wait(Blocked),
    Done,
}

/// Plans a client's request whose keys, or some of them, are elsewhere, and runs what is here until somebody else is to be asked.
pub(crate) fn begin(
    node: &Node,
    view: &View,
    origin: Origin,
    blocked: Option<Blocked>,
    args: Args<'_>,
    out: &mut Vec<u8>,
    commit_waits: &mut Vec<CommitWait>,
) -> Result<NextAttempt, WireError> {
    let argv: Vec<&[u8]> = args.iter().collect();
    let mut request = Vec::new();
    encode_request(&argv, &mut request);
    let fragments = fragments_of(view, origin.database, origin.command, args)?;
    let trying = BlockingAttempt { blocked, request, fragments, found: Vec::new() };
    let (start, mut held) = (out.len(), Vec::new());
    let next = trying.resume(node, view, origin, out, &mut held)?;
    if matches!(next, NextAttempt::Done) {
        wait_for_all(start..out.len(), held, commit_waits);
    }
    Ok(next)
}

/// Asks again for a client that waits.
pub(crate) fn resume(node: &Node, blocked: Blocked) -> Waited {
    let origin = Origin { started: node.now(), queue: Duration::ZERO, ..blocked.origin };
    // As part of the worker's batches, which a transaction waits for.
    let view = node.view_of_worker(origin.worker);
    let request = blocked.request();
    let planned = with_request(&request, |command, args| {
        let routed = match blocked.listener_kind() {
            ListenerKind::Cluster => {
                let first = command.first_key(args).map(|key| slot_in(origin.database, key));
                route::route(&view, ListenerKind::Cluster, command, args, (origin.database, first), origin.started)
                    .map(|_| ())
            }
            _ => Ok(()),
        };
        routed.and_then(|()| fragments_of(&view, origin.database, command, args))
    });
    let (mut out, mut commit_waits) = (Vec::new(), Vec::new());
    let fragments = match planned.unwrap_or(Err(WireError::Syntax)) {
        Ok(fragments) => fragments,
        Err(WireError::ClusterDown { .. }) if blocked.listener_kind() != ListenerKind::Cluster => {
            return Waited::Pending(later(node, blocked));
        }
        Err(error) => return blocked.over(node, WaitEnd::Failed(error)),
    };
    let trying = BlockingAttempt { blocked: Some(blocked), request: request.to_vec(), fragments, found: Vec::new() };
    match trying.resume(node, &view, origin, &mut out, &mut commit_waits) {
        Ok(NextAttempt::Forward(fanout)) => Waited::Forward(fanout),
        Ok(NextAttempt::Wait(blocked)) => Waited::Pending(blocked),
        Ok(NextAttempt::Done) => finished(node, origin, out, commit_waits),
        Err(error) => {
            Reply::new(&mut out, origin.version).error(&error);
            finished(node, origin, out, Vec::new())
        }
    }
}

fn finished(node: &Node, origin: Origin, mut out: Vec<u8>, mut commit_waits: Vec<CommitWait>) -> Waited {
    match super::done(node, origin, Stages::default(), 0, &mut out, &mut commit_waits, None) {
        FanoutOutcome::Done(commit_waits, held) => {
            node.on_requests_completed(held);
            Waited::Done(out, commit_waits)
        }
        FanoutOutcome::Again(_) | FanoutOutcome::Wait(_) | FanoutOutcome::HangUp => Waited::Done(out, Vec::new()),
    }
}

/// The client waits, and somebody is to be asked again soon.
fn later(node: &Node, mut blocked: Blocked) -> Blocked {
    blocked.retry_at = Some(node.now() + RETRY_AFTER);
    blocked.park();
    blocked
}

/// A request in pieces by whose keys are in it, in the order of the keys.
fn fragments_of(
    view: &View,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Result<VecDeque<WaitingFragment>, WireError> {
    let mut groups: Vec<(Option<NodeId>, Vec<usize>)> = Vec::new();
    for index in key_indexes(command, args) {
        let owner = match view.owner(slot_in(database, args.get(index).unwrap_or_default())) {
            Owner::Me => None,
            Owner::Other(owner) => Some(owner.id),
            Owner::Down(owner) => return Err(route::down(owner)),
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

/// Whether a request reads streams: each key has an ID, and all that have something make one reply.
fn reads_streams(command: &Command) -> bool {
    command.keys.iter().any(|spec| spec.find == Find::Streams)
}

/// A request for streams, with the IDs of a piece of it that says `$` no more.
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

/// Appends one reply of several to XREAD, each with some streams.
fn join_streams(found: &[Vec<u8>], version: Version, out: &mut Vec<u8>) -> Result<(), WireError> {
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
    counted.iter().zip(found).for_each(|((_, header), found)| reply.raw(&found[*header..]));
    Ok(())
}

/// The same request of some of its keys alone.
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
    /// `commit_waits` are those of this request alone: what its pieces here wait for goes with it to other nodes.
    fn resume(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<NextAttempt, WireError> {
        loop {
            let Some(fragment) = self.fragments.front() else {
                if self.found.is_empty() {
                    return Ok(self.nothing(origin, out));
                }
                join_streams(&self.found, origin.version, out)?;
                return Ok(NextAttempt::Done);
            };
            let requester = self.requester(node);
            if let Some(owner) = fragment.owner {
                let request = peer_request(requester, &fragment.request);
                let sub_request = SubRequest::new(owner, origin.database, origin.version.number(), request);
                let (plan, commit_waits) = (FanoutPlan::Blocking(Box::new(self)), std::mem::take(commit_waits));
                return Ok(NextAttempt::Forward(Fanout {
                    sub_requests: vec![sub_request],
                    barrier: true,
                    commit_waits,
                    ..Fanout::new(origin, plan)
                }));
            }
            let start = out.len();
            let ran = with_request(&fragment.request, |command, args| {
                try_or_wait(
                    node,
                    view,
                    origin.worker,
                    origin.database,
                    origin.version,
                    requester,
                    (command, args),
                    out,
                    commit_waits,
                )
            });
            match ran.unwrap_or(Err(WireError::Syntax)) {
                Ok(()) => {}
                // What streams before this one gave is not taken back.
                Err(_) if !self.found.is_empty() => {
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

    fn requester(&self, node: &Node) -> Requester {
        let config = node.config();
        // With something to answer, the client does not wait.
        let waits = self.blocked.as_ref().filter(|_| self.found.is_empty());
        Requester { node: config.id, incarnation: config.incarnation, token: waits.map_or(0, Blocked::token) }
    }

    /// Whether an answer has something. Streams without BLOCK say by a null that they have not.
    fn has_found(&self, origin: Origin, reply: &[u8]) -> bool {
        let is_null = || [&b"*-1"[..], b"_"].iter().any(|null| reply.starts_with(null));
        !(reply.starts_with(NOTHING) || reads_streams(origin.command) && is_null())
    }

    /// Somebody has nothing.
    fn note_nothing(&mut self, node: &Node, at: Option<NodeId>, reply: &[u8]) {
        self.fragments.pop_front();
        if !reply.starts_with(NOTHING) {
            // It does not want to wait.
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
        if !blocked.has_waited {
            let ms = parse_integer(&line[..end]).and_then(|ms| u64::try_from(ms).ok());
            // From when that is heard: not before its time is over there.
            blocked.until = ms.and_then(|ms| node.now().checked_add(Duration::from_millis(ms)));
        }
    }

    /// All were asked, and none has anything.
    fn nothing(self, origin: Origin, out: &mut Vec<u8>) -> NextAttempt {
        match self.blocked {
            None => {
                Reply::new(out, origin.version).null_array();
                NextAttempt::Done
            }
            Some(mut blocked) => {
                blocked.has_waited = true;
                blocked.park();
                NextAttempt::Wait(blocked)
            }
        }
    }

    /// A node could not be asked, and certainly has run nothing.
    fn not_now(self, node: &Node, origin: Origin, why: WireError) -> Result<NextAttempt, WireError> {
        match self.blocked {
            Some(blocked) if blocked.has_waited => Ok(NextAttempt::Wait(later(node, blocked))),
            blocked => {
                if node.now().saturating_sub(origin.started) >= node.failure_timeout().gateway_retry() {
                    return Err(why);
                }
                // Planned anew in a moment: a fan-out of nothing, which is settled then.
                let trying =
                    BlockingAttempt { blocked, request: self.request, fragments: VecDeque::new(), found: Vec::new() };
                let plan = FanoutPlan::Blocking(Box::new(trying));
                Ok(NextAttempt::Forward(Fanout { barrier: true, delay: RETRY_INTERVAL, ..Fanout::new(origin, plan) }))
            }
        }
    }

    /// Goes on with the answer of the piece under way. `explain` says what a failure means to a client.
    pub fn settle(
        mut self,
        node: &Node,
        origin: Origin,
        reply: Option<Result<Vec<u8>, ForwardError>>,
        explain: impl Fn(ForwardError) -> WireError,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<NextAttempt, WireError> {
        let view = node.view_of_worker(origin.worker);
        let owner = self.fragments.front().and_then(|fragment| fragment.owner);
        match reply {
            // It was to be planned anew.
            None => {
                let request = std::mem::take(&mut self.request);
                let fragments =
                    with_request(&request, |command, args| fragments_of(&view, origin.database, command, args));
                self.fragments = fragments.unwrap_or(Err(WireError::Syntax))?;
                self.request = request;
            }
            Some(Ok(reply)) if !self.has_found(origin, &reply) => self.note_nothing(node, owner, &reply),
            Some(Ok(reply)) if reads_streams(origin.command) && !reply.starts_with(b"-") => {
                self.fragments.pop_front();
                self.found.push(reply);
            }
            Some(_) if !self.found.is_empty() => drop(self.fragments.pop_front()),
            Some(Ok(reply)) => {
                if let (Some(blocked), Some(owner)) = (&self.blocked, owner) {
                    blocked.is_unknown_at(owner);
                }
                out.extend_from_slice(&reply);
                return Ok(NextAttempt::Done);
            }
            Some(Err(error @ (ForwardError::LinkLost | ForwardError::TimedOut))) if origin.command.is_write() => {
                let Some(blocked) = &self.blocked else { return Err(explain(error)) };
                // As when a server goes while its client waits. Whoever waits in a loop takes an error reply for a mistake of its own,
                // and a lost connection for what this is.
                blocked.hang_up();
                return Ok(NextAttempt::Done);
            }
            Some(Err(error)) => return self.not_now(node, origin, explain(error)),
        }
        self.resume(node, &view, origin, out, commit_waits)
    }
}

/// The request of a piece, as another node takes it.
fn peer_request(requester: Requester, request: &[u8]) -> Vec<u8> {
    let numbers = [requester.node.to_string(), requester.incarnation.to_string(), requester.token.to_string()];
    let mut bytes = Vec::with_capacity(request.len() + 128);
    with_request(request, |_, args| {
        let argv: Vec<&[u8]> = std::iter::once(PeerCommand::Block.word())
            .chain(numbers.iter().map(String::as_bytes))
            .chain(args.iter())
            .collect();
        encode_request(&argv, &mut bytes);
    });
    bytes
}

/// Another node's request that is a [`PeerCommand::Block`].
#[allow(clippy::too_many_arguments)]
pub(super) fn handle_block(
    node: &Node,
    view: &View,
    worker: usize,
    database: u16,
    version: Version,
    args: Args<'_>,
    out: &mut Vec<u8>,
    commit_waits: &mut Vec<CommitWait>,
) -> Result<(), WireError> {
    let malformed = || WireError::Other("ERR malformed request of a node".into());
    let text = |index: usize| std::str::from_utf8(args.get(index).unwrap_or_default()).unwrap_or_default();
    let requester = Requester {
        node: text(1).parse().map_err(|_| malformed())?,
        incarnation: text(2).parse().map_err(|_| malformed())?,
        token: text(3).parse().map_err(|_| malformed())?,
    };
    let args = args.from(4);
    let command = command::resolve(args)?;
    if !command.flags.has(Flags::BLOCKING) || command.keys.is_empty() {
        return Err(malformed());
    }
    if !route::is_all_mine(view, command, args, database) {
        return Err(WireError::NotServing);
    }
    try_or_wait(node, view, worker, database, version, requester, (command, args), out, commit_waits)
}

/// Runs a request here; when there is nothing, its client's place is kept.
#[allow(clippy::too_many_arguments)]
fn try_or_wait(
    node: &Node,
    view: &View,
    worker: usize,
    database: u16,
    version: Version,
    requester: Requester,
    (command, args): (&'static Command, Args<'_>),
    out: &mut Vec<u8>,
    commit_waits: &mut Vec<CommitWait>,
) -> Result<(), WireError> {
    let slots: Vec<u16> = command::keys_of(command, args).map(|key| slot_in(database, key).number()).collect();
    let Some(_turn) = node.scripts.queue.enter_within(worker, &slots) else { return Err(WireError::NotServing) };
    let may_wait = requester.token != 0;
    let mut state = ClientState::of_peer(database, version);
    if may_wait {
        state.promised = node.promised(database, command, args, node.blocking.age_of(requester));
    }
    let start = out.len();
    let mut run = |command: &'static Command, args: Args<'_>, out: &mut Vec<u8>, commit_waits: &mut Vec<CommitWait>| {
        let ran = super::run_served(node, view, worker, command, args, &mut state, out, commit_waits);
        let waits_for = state.waits_for.take().filter(|_| ran.is_ok());
        if waits_for.is_none() && !matches!(ran, Err(WireError::NotServing | WireError::NoLease)) {
            node.blocking.withdraw(requester.node, requester.token);
            // After an error, too: what it did not take is the next one's.
            node.after_write(view, worker, command, args);
        }
        ran.map(|()| (waits_for, !state.promised.is_empty()))
    };
    let (Some(waits_for), is_early) = run(command, args, out, commit_waits)? else { return Ok(()) };
    out.truncate(start);
    if may_wait {
        node.blocking.register(requester, database, &waits_for, is_early, node.now())?;
        // What came between its look and its place nobody has told it. Of a stream, only another look tells what is new.
        if waits_for.kind == Kind::Stream {
            let mut again = |command, args: Args<'_>| run(command, args, out, commit_waits);
            let found = match &waits_for.request {
                Some(request) => with_request(request, again).unwrap_or(Err(WireError::Syntax)),
                None => again(command, args),
            };
            if found?.0.is_none() {
                return Ok(());
            }
            out.truncate(start);
        } else {
            let keys = waits_for.keys.iter().map(|key| (database, key.clone())).collect();
            node.serve_waiters(view, worker, keys);
        }
    }
    // Rounded up: nobody's time is over before it is.
    let ms = waits_for.until.map(|until| until.saturating_sub(node.now()).as_nanos().div_ceil(1_000_000));
    match ms {
        None => out.extend_from_slice(&[NOTHING, b"-1\r\n"].concat()),
        Some(ms) => out.extend_from_slice(&[NOTHING, ms.to_string().as_bytes(), b"\r\n"].concat()),
    }
    out.extend_from_slice(waits_for.request.as_deref().unwrap_or_default());
    Ok(())
}

#[cfg(test)]
mod tests;
