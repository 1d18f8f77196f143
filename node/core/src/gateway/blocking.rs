//! Blocking commands on keys that other nodes own.
//!
//! An *attempt* asks the owners for data. An owner waits only for locks and for older waiters, never for data, so an
//! element is only popped for a client that was still connected when the attempt began. An owner
//! without data registers the client as a waiter ([`crate::blocking`]). The client blocks if all have done so, and makes
//! another attempt if an owner signals its turn, if slots move, or if an owner was unreachable.
//!
//! The number of round trips does not depend on the number of keys: `pop.rs` and `streams.rs` ask each owner about all
//! of its keys at once.

mod owner;
mod pop;
mod shares;
mod streams;

pub(crate) use owner::{BlockingCall, end_move, handle_block, move_job, moves_in_round};
pub(crate) use shares::{Share, join_streams, reads_streams, shares_of};
pub(crate) use streams::{is_probed, probe_of};

use super::coroutine::{Coroutine, Ending, Peers, Progress, Response, Traits};
use super::merge::is_null;
use super::{ForwardError, Origin, RETRY_INTERVAL, ReplyOutcome, explain, own_request, scripts};
use crate::blocking::{Blocked, Requester, WaitEnd, Waited};
use crate::node::Node;
use crate::round::plan::owner_of;
use crate::route;
use crate::transaction::{with_args, with_request};
use dcache_commands::Routing;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_protocol::resp::reply::Reply;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::stages::Stages;
use dcache_state::sub_request::SubRequest;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Prefix of the reply from a node that has no data. It is followed by the client's timeout in milliseconds, or -1 for
/// no timeout. An optional second line holds the rewritten request to use for later attempts.
const NOTHING: &[u8] = b"+dcache.waits ";

/// Suffix of the timeout in such a reply, if the node has left an element to an older waiter. In the reply to a poll, it
/// is followed by the position of the first key that those waiters will not empty, if there is one.
const YIELDED: &[u8] = b" yielded";

/// Prefix of the reply from a node whose first key with data may not be popped yet. It is followed by that key's
/// position in the node's request.
const READY: &[u8] = b"+dcache.ready ";

/// Retry delay for a blocked client if one of the owners was unavailable.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// One attempt to find data for a blocking command.
struct Attempt<'a> {
    peers: &'a Peers,
    /// `None` if the client must not block.
    blocked: Option<Blocked>,
    request: Arc<[u8]>,
}

/// A request to one owner.
struct Question<'a> {
    share: &'a Share,
    request: Vec<u8>,
    /// The positions of the keys in `request` from which the owner may pop, or `None` for all.
    takes: Option<Range<usize>>,
    /// Whether the owner may change a key.
    consumes: bool,
}

/// An owner's reply to a [`Question`].
enum Answer {
    /// The reply for the client.
    Data(Vec<u8>),
    /// The position among the client's keys of the owner's first key with data.
    Ready(usize),
    /// The position of the owner's first key that will have data once older waiters are served. The client is registered.
    Surplus(usize),
    /// The owner has no data, and has registered the client if that may block.
    Empty,
}

/// The reason why an attempt has no result.
enum Setback {
    /// Nothing was consumed, and a later attempt may succeed.
    Unavailable(WireError),
    /// Data may have been consumed.
    Unknown(WireError),
    Failed(WireError),
}

/// Starts a blocking command whose keys need other nodes or a round.
pub(crate) fn begin(
    node: &Node,
    origin: Origin,
    blocked: Option<Blocked>,
    request: Arc<[u8]>,
) -> Result<Progress, WireError> {
    let traits = Traits { request: Some(Arc::clone(&request)), ..Traits::default() };

    Coroutine::start(node, origin, traits, async |peers| Attempt { peers, blocked, request }.run().await)
}

/// Retries the command of a blocked client.
pub(crate) fn resume(node: &Node, blocked: Blocked) -> Waited {
    let origin = Origin { started: node.now(), queue: Duration::ZERO, ..blocked.origin };
    let request = blocked.request();

    if blocked.listener_kind() == ListenerKind::Cluster
        && let Err(error) = check_route(node, origin, &request)
    {
        return blocked.over(node, WaitEnd::Failed(error));
    }

    let mut out = ReplyBuffer::default();
    match begin(node, origin, Some(blocked), request) {
        Ok(Progress::Pending(pending_reply)) => return Waited::Forward(pending_reply),
        Ok(Progress::Blocked(blocked)) => return Waited::Pending(blocked),
        Ok(Progress::Replied(reply)) => out = reply,
        Err(error) => Reply::new(&mut out, origin.context.version).error(&error),
    }

    if let ReplyOutcome::Done(commit_waits, held) =
        super::done(node, origin, WireFormat::Resp, Stages::default(), 0, &mut out, (None, None))
    {
        node.on_requests_completed(held);
        out.commit_waits = commit_waits;
    }
    Waited::Done(out)
}

/// Fails with a redirect if a request from the cluster port is no longer for this node.
fn check_route(node: &Node, origin: Origin, request: &[u8]) -> Result<(), WireError> {
    let view = node.view();
    let database = origin.context.database;
    let routed = with_request(request, |command, args| {
        let first = command.first_key(args).map(|key| view.slot_in(database, key));
        route::route(&view, ListenerKind::Cluster, command, args, (database, first), origin.started).map(drop)
    });

    routed.unwrap_or(Err(WireError::Syntax))
}

impl Attempt<'_> {
    async fn run(mut self) -> Result<Ending, WireError> {
        let peers = self.peers;
        let node = &*peers.node;

        loop {
            let why = match self.ask_owners().await {
                Ok(None) => return Ok(self.block()),
                Ok(Some(reply)) => {
                    // The client's turns on other keys of this node pass to the next waiters.
                    drop(self.blocked);
                    node.serve_scheduled(peers.origin().worker);
                    return Ok(Ending::Replied(reply));
                }
                Err(Setback::Failed(error)) => return Err(error),
                // Close the connection, as if the server had gone down while the client was blocked. Consumers that
                // block in a loop treat an error reply as their own bug, but they reconnect after a lost connection.
                Err(Setback::Unknown(error)) => {
                    self.blocked.ok_or(error)?.hang_up();
                    return Ok(Ending::Replied(Vec::new()));
                }
                Err(Setback::Unavailable(why)) => why,
            };

            if let Some(mut blocked) = self.blocked.take_if(|blocked| blocked.has_waited) {
                // The rounds of other consumers often hold a stream, but only briefly.
                let delay = if why == WireError::NotServing { RETRY_INTERVAL } else { RETRY_AFTER };
                blocked.retry_at = Some(node.now() + delay);
                blocked.park();
                return Ok(Ending::Blocked(blocked));
            }

            if !peers.has_time() {
                return Err(why);
            }
            peers.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the reply, or `None` if no owner has data.
    async fn ask_owners(&mut self) -> Result<Option<Vec<u8>>, Setback> {
        let request = Arc::clone(&self.request);
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &request);

        let view = self.peers.view();
        let Origin { command, context, .. } = self.peers.origin();
        let shares = match command.routing {
            // A move goes to the owner of its source.
            Routing::SameSlot => owner_of(&view, view.slot_in(context.database, &args[1]))
                .map(|owner| vec![Share { owner, places: vec![0] }]),
            _ => shares_of(&view, context.database, command, args),
        };
        let shares = shares.map_err(|error| match self.has_waited() {
            true => Setback::Unavailable(error),
            false => Setback::Failed(error),
        })?;

        match &shares[..] {
            [only] => self.ask_only_owner(only).await,
            _ if is_probed(command) => self.read_group(&shares, args).await,
            _ if reads_streams(command) => self.read_streams(&Vec::from_iter(&shares), args).await,
            _ => self.pop(&shares, args).await,
        }
    }

    async fn ask_only_owner(&mut self, share: &Share) -> Result<Option<Vec<u8>>, Setback> {
        let command = self.peers.origin().command;

        loop {
            let question =
                Question { share, request: self.request.to_vec(), takes: None, consumes: command.is_write() };
            match self.ask(vec![question]).await.remove(0)? {
                // Another client took the element of a move.
                Answer::Data(reply)
                    if command.routing == Routing::SameSlot && self.blocked.is_some() && is_null(&reply) => {}
                Answer::Data(reply) => return Ok(Some(reply)),
                Answer::Ready(_) | Answer::Surplus(_) | Answer::Empty => return Ok(None),
            }
        }
    }

    /// Asks several owners at once.
    async fn ask(&mut self, questions: Vec<Question<'_>>) -> Vec<Result<Answer, Setback>> {
        let sub_requests = questions.iter().map(|question| self.sub_request(question)).collect();
        let responses = self.peers.ask_owners(sub_requests).await;

        questions.iter().zip(responses).map(|(question, response)| self.answer(question, response)).collect()
    }

    fn sub_request(&self, question: &Question<'_>) -> SubRequest {
        let config = self.peers.node.config();
        let waits = self.blocked.as_ref().filter(|blocked| !blocked.is_last_attempt);
        let requester =
            Requester { node: config.id, incarnation: config.incarnation, token: waits.map_or(0, Blocked::token) };

        let word = if question.takes.is_some() { PeerCommand::Poll } else { PeerCommand::Block }.word();
        let mut numbers =
            vec![requester.node.to_string(), requester.incarnation.to_string(), requester.token.to_string()];
        numbers.extend(question.takes.iter().flat_map(|takes| [takes.start.to_string(), takes.end.to_string()]));

        let origin = self.peers.origin();
        let sub_request = with_args(&question.request, |args| {
            let argv: Vec<&[u8]> =
                [word].into_iter().chain(numbers.iter().map(String::as_bytes)).chain(args.iter()).collect();
            origin.sub_request(question.share.owner, &argv)
        });
        let sub_request = sub_request.expect("this node has encoded the request");

        // The owner runs a move as a round.
        let is_move = origin.command.routing == Routing::SameSlot;
        SubRequest { extra_timeout: if is_move { scripts::EXTRA_TIMEOUT } else { Duration::ZERO }, ..sub_request }
    }

    /// Interprets an owner's response, and records whether the owner has registered the client.
    fn answer(&mut self, question: &Question<'_>, response: Response) -> Result<Answer, Setback> {
        let Share { owner, places } = question.share;
        let reply = response.map_err(|error| self.setback(*owner, error, question.consumes))?;

        let place_of = |position: &[u8]| {
            let place = parse_integer(position).and_then(|at| places.get(usize::try_from(at).ok()?));
            place.copied().ok_or_else(|| Setback::Failed(super::merge::malformed()))
        };

        if let Some(rest) = reply.strip_prefix(NOTHING) {
            return match self.note_registration(question.share, rest) {
                Some(position) => place_of(position).map(Answer::Surplus),
                None => Ok(Answer::Empty),
            };
        }

        if let Some(position) = reply.strip_prefix(READY) {
            return place_of(position.trim_ascii_end()).map(Answer::Ready);
        }

        if let Some(error) = reply.strip_prefix(b"-") {
            return Err(Setback::Failed(WireError::Other(String::from_utf8_lossy(error).trim_end().into())));
        }

        let command = self.peers.origin().command;
        if reads_streams(command) && matches!(&reply[..], b"*-1\r\n" | b"_\r\n") {
            return Ok(Answer::Empty);
        }

        // A probe leaves the registration in place.
        let is_probe = command.is_write() && !question.consumes;
        if let Some(blocked) = self.blocked.as_ref().filter(|_| !is_probe) {
            blocked.is_unknown_at(*owner);
        }
        Ok(Answer::Data(reply))
    }

    fn setback(&self, owner: NodeId, error: ForwardError, consumes: bool) -> Setback {
        let node = &self.peers.node;
        if owner == node.config.id && !node.has_lease(node.now()) {
            return Setback::Unavailable(WireError::NoLease);
        }

        let why = explain(&node.view(), Some(owner), error, consumes);
        match error {
            ForwardError::LinkLost | ForwardError::TimedOut if consumes => Setback::Unknown(why),
            _ => Setback::Unavailable(why),
        }
    }

    /// Records that an owner has no data. `details` is the rest of its reply, after [`NOTHING`]. Returns the
    /// position that follows [`YIELDED`].
    fn note_registration<'r>(&mut self, share: &Share, details: &'r [u8]) -> Option<&'r [u8]> {
        let blocked = self.blocked.as_mut()?;
        blocked.is_known_at(share.owner);

        let end = details.iter().position(|byte| *byte == b'\r').unwrap_or(details.len());
        if let Some(rewritten) = details.get(end + 2..).filter(|rest| !rest.is_empty()) {
            self.request = share.with_ids_of(&self.request, rewritten).into();
            blocked.rewrite(Arc::clone(&self.request));
        }

        let mut words = details[..end].split(|byte| *byte == b' ');
        let timeout = words.next()?;
        blocked.has_yielded |= words.next().is_some();

        if !blocked.has_waited {
            let ms = parse_integer(timeout).and_then(|ms| u64::try_from(ms).ok());

            // Measure from the arrival of the reply, so that the timeout never expires earlier here than on the owner.
            blocked.until = ms.and_then(|ms| self.peers.node.now().checked_add(Duration::from_millis(ms)));
        }

        words.next()
    }

    fn has_waited(&self) -> bool {
        self.blocked.as_ref().is_some_and(|blocked| blocked.has_waited)
    }

    /// Blocks the client, or replies with a null if it must not block.
    fn block(self) -> Ending {
        let Some(mut blocked) = self.blocked else {
            let mut out = Vec::new();
            Reply::new(&mut out, self.peers.origin().context.version).null_array();
            return Ending::Replied(out);
        };

        if blocked.is_last_attempt {
            blocked.until = Some(Duration::ZERO);
        }
        blocked.has_waited = true;
        blocked.park();
        Ending::Blocked(blocked)
    }
}

#[cfg(test)]
mod tests;
