//! The owner's side of a blocking command: runs it, or registers its client as a waiter.
//!
//! A `BLMOVE` whose destination is on another node waits on the owner of its source, holding nothing. When its turn
//! comes, that node runs it as a round. It stays registered until the round ends, or a later waiter could take its element.

use super::{NOTHING, READY, YIELDED, reads_streams};
use crate::blocking::{Arrival, EmptyAttempt, Occasion, Requester};
use crate::gateway::merge::is_null;
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, RunMode};
use crate::job::{EncodedRequest, Job, JobState, Mover};
use crate::node::Node;
use crate::route;
use dcache_commands::{self as command, Command, Flags, Routing};
use dcache_engine::Kind;
use dcache_keyspace::internal::XPROBE;
use dcache_notifications::BlockedClients;
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::peer::{DataHeader, PeerCommand, RequestContext};
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::KeyGuard;
use dcache_state::view::View;
use std::ops::Range;
use std::sync::Arc;

/// Returns whether a blocking command moves an element from a local key, and needs a round to do so.
pub(crate) fn moves_in_round(
    node: &Node,
    view: &View,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
) -> bool {
    let is_local_move = command.routing == Routing::SameSlot && view.is_mine(view.slot_in(database, &args[1]));
    is_local_move
        && (!route::is_all_mine(view, command, args, database) || node.needs_round(view, command, args, database))
}

/// Returns the job for such a move, if its source has an element for this client. The job replies with a null if
/// another client takes the element first. Pass its result to [`end_move`].
pub(crate) fn move_job(
    node: &Node,
    view: &View,
    header: DataHeader,
    requester: Requester,
    command: &'static Command,
    args: Args<'_>,
) -> Option<Arc<Job>> {
    let source = (header.context.database, Box::from(&args[1]));
    command::blocking::timeout_of(args.iter().next_back()?).ok().and(node.inspect_key(&source))?;
    if promised_before(node, requester, header.context.database, command, args).contains(&source.1) {
        return None;
    }

    let job = Job::of(node, view, EncodedRequest::of_peer(header, &args.encoded()), command, args);
    job.mover.get_or_init(|| Box::new(Mover { gateway: requester.node, token: requester.token }));
    Some(job)
}

/// Passes the turn to the next waiter if `job` is a move that has ended. One that will be retried keeps its place.
pub(crate) fn end_move(node: &Node, worker: usize, job: &Job, result: &JobState) {
    let Some(Mover { gateway, token }) = job.mover.get().map(Box::as_ref) else { return };
    let has_ended = match result {
        JobState::Finished(reply) => !is_null(&reply.bytes),
        JobState::Refused(error) => !matches!(error, WireError::NotServing | WireError::NoLease),
        _ => false,
    };

    if has_ended && node.blocking.has_waiters() {
        node.blocking.withdraw(*gateway, *token);
        node.serve_scheduled(worker);
    }
}

/// Returns the keys whose elements the requester must leave to older waiters. One that cannot wait leaves none.
fn promised_before(
    node: &Node,
    requester: Requester,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Vec<Box<[u8]>> {
    match requester.token {
        0 => Vec::new(),
        _ => node.promised(database, command, args, node.blocking.age_of(requester)),
    }
}

/// A blocking command that a gateway has sent on behalf of a waiter.
pub(crate) struct BlockingCall<'a> {
    pub requester: Requester,
    /// The positions of the keys from which a pop may take, or `None` for all.
    takes: Option<Range<usize>>,
    pub command: &'static Command,
    pub args: Args<'a>,
}

impl<'a> BlockingCall<'a> {
    /// Decodes a [`PeerCommand::Block`] or a [`PeerCommand::Poll`].
    pub fn parse(args: Args<'a>) -> Result<BlockingCall<'a>, WireError> {
        fn field<T: std::str::FromStr>(args: Args<'_>, index: usize) -> Result<T, WireError> {
            let text = std::str::from_utf8(args.get(index).unwrap_or_default()).unwrap_or_default();
            text.parse().map_err(|_| malformed())
        }

        let requester = Requester { node: field(args, 1)?, incarnation: field(args, 2)?, token: field(args, 3)? };
        let (takes, args) = match PeerCommand::of(&args[0]) {
            Some(PeerCommand::Poll) => (Some(field(args, 4)?..field(args, 5)?), args.from(6)),
            _ => (None, args.from(4)),
        };

        let command = command::find_call(args).ok_or_else(malformed)?;
        if !command.flags.has(Flags::BLOCKING) || command.keys.is_empty() {
            return Err(malformed());
        }
        Ok(BlockingCall { requester, takes, command, args })
    }

    /// Lets the call use keys that are held for waiters, unless it could take their data. The waiters' queue keeps a
    /// pop from doing so.
    pub fn pass_turns<'n>(&self, node: &'n Node, worker: usize) -> Option<KeyGuard<'n>> {
        let is_new_consumer = self.command.name == "xreadgroup" && !node.blocking.is_registered(self.requester);

        (self.requester.token != 0 && !is_new_consumer).then(|| node.locks.pass_turns(worker))
    }
}

fn malformed() -> WireError {
    WireError::Other("ERR malformed peer request".into())
}

/// Runs a blocking command for a gateway's client. If there is no data, registers the client as a waiter.
pub(crate) fn handle_block(
    node: &Node,
    view: &View,
    worker: usize,
    context: RequestContext,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    let call = BlockingCall::parse(args)?;
    let _passes = call.pass_turns(node, worker);

    let result = try_or_wait(node, view, worker, context, call, out);
    node.serve_scheduled(worker);
    result
}

fn try_or_wait(
    node: &Node,
    view: &View,
    worker: usize,
    context: RequestContext,
    BlockingCall { requester, takes, command, args }: BlockingCall<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    let database = context.database;
    // Such a move is only validated and registered here.
    let only_waits = moves_in_round(node, view, command, args, database);
    let enter = || {
        node.enter(view, worker, command, args, database).filter(|_| route::is_all_mine(view, command, args, database))
    };
    let _key_guard = if only_waits { None } else { Some(enter().ok_or(WireError::NotServing)?) };
    let may_wait = requester.token != 0;
    let mut state = ClientState::new(context);
    state.promised = promised_before(node, requester, database, command, args);

    let start = out.len();
    let is_lone_pop = takes.is_none() && !only_waits && !reads_streams(command) && view.level() >= ONE_SERVER;
    let attempt = EmptyAttempt { is_early: !state.promised.is_empty(), is_lone_pop };
    let has_yielded = node.yields_element(database, &state.promised);

    let mut only_registers = only_waits;
    let mut surplus_at = None;
    if let Some(takes) = takes {
        // A key of another type does not wake a client. It may have been written after the key that did.
        let wanted = if command.docs.group == "list" { Kind::List } else { Kind::SortedSet };
        let is_blocked = node.blocking.is_registered(requester);
        let has_data = |key: &[u8]| {
            let key = (database, Box::from(key));
            let counts = |(kind, _)| kind == wanted || !is_blocked;
            state.promised.binary_search(&key.1).is_err() && node.inspect_key(&key).is_some_and(counts)
        };

        match command::keys_of(command, args).position(has_data) {
            Some(at) if takes.contains(&at) => {}
            Some(at) => {
                out.extend_from_slice(&[READY, at.to_string().as_bytes(), b"\r\n"].concat());
                return Ok(());
            }
            None => only_registers = true,
        }

        if has_yielded {
            let age = node.blocking.age_of(requester);
            let has_surplus = |key: &[u8]| {
                let key = (database, Box::from(key));
                state.promised.binary_search(&key.1).is_ok() && node.has_surplus(&key, age)
            };
            surplus_at = command::keys_of(command, args).position(has_surplus);
        }
    }
    if only_registers {
        state.promised = command::keys_of(command, args).map(Box::from).collect();
        state.promised.sort_unstable();
    }
    let waits_for = {
        let mode = if only_waits { RunMode::Unowned } else { RunMode::Standalone };
        let ran = CallSite::for_peer(node, view, worker).invocation(command, args, database, mode).run(&mut state, out);

        let mut ready = std::mem::take(&mut state.ready);
        let waits_for = state.waits_for.take().filter(|_| ran.is_ok());
        // A consumer keeps its turn for the read that follows its probe.
        let keeps_turn =
            matches!(ran, Err(WireError::NotServing | WireError::NoLease)) || (command.name == XPROBE && ran.is_ok());
        if waits_for.is_none() && !keeps_turn {
            node.blocking.withdraw(requester.node, requester.token);
            // Wake waiters even after an error: an element that this client did not take goes to the next one.
            node.wake_blocked(view, worker, &mut ready);
        }
        ran.map(|()| waits_for)?
    };
    let Some(waits_for) = waits_for else { return Ok(()) };
    out.truncate(start);
    if may_wait {
        node.blocking.register(node, requester, database, &waits_for, attempt)?;
        // A write between the attempt and the registration did not notify this waiter.
        let keys = waits_for.keys.iter().map(|key| (database, key.clone())).collect();
        node.serve_waiters(view, worker, keys, Occasion::Arrival(Arrival::FIRST));
    }

    // Round up, so that the timeout never expires early.
    let ms = waits_for.until.map(|until| until.saturating_sub(node.now()).as_nanos().div_ceil(1_000_000));
    out.extend_from_slice(NOTHING);
    out.extend_from_slice(ms.map_or_else(|| "-1".into(), |ms| ms.to_string()).as_bytes());
    if has_yielded {
        out.extend_from_slice(YIELDED);
    }
    if let Some(at) = surplus_at {
        out.extend_from_slice(format!(" {at}").as_bytes());
    }

    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(waits_for.request.as_deref().unwrap_or_default());
    Ok(())
}
