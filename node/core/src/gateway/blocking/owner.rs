//! The owner's side of a blocking command: runs it, or registers its client as a waiter.
//!
//! A `BLMOVE` whose destination is on another node waits on the owner of its source, holding nothing. When its turn
//! comes, that node runs it as a round. It stays registered until the round ends, or a later waiter could take its element.

use super::{NOTHING, YIELDED};
use crate::blocking::Requester;
use crate::gateway::merge::is_null;
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, RunMode};
use crate::job::{EncodedRequest, Job, JobState, Mover};
use crate::node::Node;
use crate::route;
use crate::transaction::with_request;
use dcache_commands::{self as command, Command, Flags, Routing};
use dcache_engine::Kind;
use dcache_notifications::BlockedClients;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, RequestContext};
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::View;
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
    job.mover.get_or_init(|| Box::new(Mover { gateway: requester.node, token: requester.token, source }));
    Some(job)
}

/// Passes the turn to the next waiter if `job` is a move that has ended. One that will be retried keeps its place.
pub(crate) fn end_move(node: &Node, worker: usize, job: &Job, result: &JobState) {
    let Some(Mover { gateway, token, source }) = job.mover.get().map(Box::as_ref) else { return };
    let has_ended = match result {
        JobState::Finished(reply) => !is_null(&reply.bytes),
        JobState::Refused(error) => !matches!(error, WireError::NotServing | WireError::NoLease),
        _ => false,
    };

    if has_ended && node.blocking.has_waiters() {
        node.blocking.withdraw(*gateway, *token);
        node.serve_waiters(&node.view(), worker, vec![source.clone()]);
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

/// Decodes a [`dcache_protocol::peer::PeerCommand::Block`] into the waiter and its request.
pub(crate) fn parts_of(args: Args<'_>) -> Result<(Requester, &'static Command, Args<'_>), WireError> {
    let malformed = || WireError::Other("ERR malformed peer request".into());
    let text = |index: usize| std::str::from_utf8(args.get(index).unwrap_or_default()).unwrap_or_default();
    let requester = Requester {
        node: text(1).parse().map_err(|_| malformed())?,
        incarnation: text(2).parse().map_err(|_| malformed())?,
        token: text(3).parse().map_err(|_| malformed())?,
    };
    let args = args.from(4);
    let command = command::find_call(args).ok_or_else(malformed)?;
    if !command.flags.has(Flags::BLOCKING) || command.keys.is_empty() {
        return Err(malformed());
    }
    Ok((requester, command, args))
}

/// Runs a blocking command for another node's client.
pub(crate) fn handle_block(
    node: &Node,
    view: &View,
    worker: usize,
    context: RequestContext,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    let (requester, command, args) = parts_of(args)?;
    try_or_wait(node, view, worker, context, requester, (command, args), out)
}

/// Runs a blocking command locally. If there is no data, registers the client as a waiter.
pub(super) fn try_or_wait(
    node: &Node,
    view: &View,
    worker: usize,
    context: RequestContext,
    requester: Requester,
    (command, args): (&'static Command, Args<'_>),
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
    let is_early = !state.promised.is_empty();
    let has_yielded = node.yields_element(database, &state.promised);
    state.promised.extend(only_waits.then(|| Box::from(&args[1])));
    let mut run = |command: &'static Command, args: Args<'_>, out: &mut ReplyBuffer| {
        let mode = if only_waits { RunMode::Unowned } else { RunMode::Standalone };
        let ran = CallSite::for_peer(node, view, worker).invocation(command, args, database, mode).run(&mut state, out);

        let mut ready = std::mem::take(&mut state.ready);
        let waits_for = state.waits_for.take().filter(|_| ran.is_ok());
        if waits_for.is_none() && !matches!(ran, Err(WireError::NotServing | WireError::NoLease)) {
            node.blocking.withdraw(requester.node, requester.token);
            // Wake waiters even after an error: an element that this client did not take goes to the next one.
            node.wake_blocked(view, worker, &mut ready);
        }
        ran.map(|()| waits_for)
    };
    let Some(waits_for) = run(command, args, out)? else { return Ok(()) };
    out.truncate(start);
    if may_wait {
        node.blocking.register(node, requester, database, &waits_for, is_early)?;
        // A write between the attempt and the registration did not notify this waiter. For a stream, only running the
        // command again reveals new entries.
        if waits_for.kind == Kind::Stream {
            let mut again = |command, args: Args<'_>| run(command, args, out);
            let found = match &waits_for.request {
                Some(request) => with_request(request, again).unwrap_or(Err(WireError::Syntax)),
                None => again(command, args),
            };
            if found?.is_none() {
                return Ok(());
            }
            out.truncate(start);
        } else {
            let keys = waits_for.keys.iter().map(|key| (database, key.clone())).collect();
            node.serve_waiters(view, worker, keys);
        }
    }
    // Round up, so that the timeout never expires early.
    let ms = waits_for.until.map(|until| until.saturating_sub(node.now()).as_nanos().div_ceil(1_000_000));
    out.extend_from_slice(NOTHING);
    out.extend_from_slice(ms.map_or_else(|| "-1".into(), |ms| ms.to_string()).as_bytes());
    if has_yielded {
        out.extend_from_slice(YIELDED);
    }

    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(waits_for.request.as_deref().unwrap_or_default());
    Ok(())
}
