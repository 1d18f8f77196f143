//! Requests that every node runs separately, such as `SCRIPT FLUSH`. `SCAN` is in `scan.rs`.
//!
//! Other listings and flushes are atomic requests. While a node is down, `RANDOMKEY` and flushes run here instead, on the
//! remaining nodes.
//!
//! The replies to a flush cover each slot exactly once only if the nodes agree on slot ownership. During a move, a node may not
//! know yet that it has gained slots. The gateway therefore sends the epoch that it planned with. A node on an earlier
//! epoch, or one whose slots have changed since, runs nothing, and the request is retried on all nodes.

use super::coroutine::{Coroutine, Peers, Response, Traits};
use super::{ForwardError, Origin, PendingReply, RETRY_INTERVAL, explain, merge, own_request, scan};
use crate::node::Node;
use crate::round::plan::all_owners;
use dcache_commands::{Command, Gather};
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::value::encode_request;
use dcache_state::view::View;

/// Returns whether a command for all nodes runs as an atomic request.
pub(crate) fn is_atomic(view: &View, command: &Command, gather: Gather) -> bool {
    match gather {
        Gather::Sum | Gather::Concat => true,
        Gather::Cursor => false,
        _ => command.uses_all_slots() && all_owners(view).is_ok(),
    }
}

/// Starts a request that every node runs separately. Returns `None` if the reply is already in `out`.
pub(crate) fn everywhere(
    node: &Node,
    origin: Origin,
    gather: Gather,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let request = args.encoded();
    let traits = Traits { is_concurrent: gather != Gather::Cursor, ..Traits::default() };

    Coroutine::reply(node, origin, traits, out, async move |peers| {
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &request);

        match gather {
            Gather::Cursor => scan::scan(peers, args).await,
            _ => run_on_all(peers, gather, args).await,
        }
    })
}

/// Starts memcached's `flush_all`. Returns `None` if it is complete.
pub(crate) fn flush(node: &Node, origin: Origin) -> Result<Option<PendingReply>, WireError> {
    Coroutine::reply(node, origin, Traits::default(), &mut Vec::new(), async |peers| {
        let mut request = Vec::new();
        encode_request(&["FLUSHDB"], &mut request);
        let mut parser = Parser::new(Limits::default());

        let reply = run_on_all(peers, Gather::Ok, own_request(&mut parser, &request)).await?;
        match reply.strip_prefix(b"-") {
            Some(error) => Err(WireError::Other(String::from_utf8_lossy(error).trim_end().into())),
            None => Ok(b"OK\r\n".to_vec()),
        }
    })
}

/// Returns whether a retry is safe and could succeed, on the same node or on a promoted replica.
pub(super) fn may_retry(peers: &Peers, error: ForwardError, is_of_slots: bool) -> bool {
    // A flush that got no reply may still arrive, and delete keys that were written after its repetition.
    let origin = peers.origin();
    if origin.may_have_run && origin.command.may_write() {
        return false;
    }

    let is_lost = matches!(error, ForwardError::Unreachable | ForwardError::LinkLost | ForwardError::TimedOut);
    let may_fail_over = is_of_slots && peers.node.view().has_replicas();
    peers.has_time() && (error == ForwardError::NotOwner || (is_lost && may_fail_over))
}

async fn run_on_all(peers: &Peers, gather: Gather, args: Args<'_>) -> Result<Vec<u8>, WireError> {
    let is_of_slots = peers.origin().command.is_write();
    let mut is_retry = false;

    loop {
        let view = peers.view();
        let unreached = why_incomplete(&view, peers.origin().command, gather);
        let responses = ask_all(peers, &view, args, is_of_slots, is_retry).await?;

        match responses.iter().find_map(|(node, response)| Some((*node, *response.as_ref().err()?))) {
            Some((_, error)) if may_retry(peers, error, is_of_slots) => {}
            Some((node, error)) => return Err(explain(&view, Some(node), error, peers.origin().command.may_write())),
            None => {
                let replies: Vec<Vec<u8>> = responses.into_iter().flat_map(|(_, response)| response).collect();
                return combine(peers, gather, &replies, unreached);
            }
        }

        peers.commit_waits.take();
        peers.sleep(RETRY_INTERVAL).await;
        is_retry = true;
    }
}

/// Runs the request on this node, and then on the other reachable owners. Notes whether a part of it may have run.
async fn ask_all(
    peers: &Peers,
    view: &View,
    args: Args<'_>,
    is_of_slots: bool,
    is_retry: bool,
) -> Result<Vec<(NodeId, Response)>, WireError> {
    let origin = peers.origin();
    let argv: Vec<&[u8]> = args.iter().collect();
    let owners = view.owners_by_tag().into_iter().filter(|owner| view.is_reachable(owner));
    let mut others: Vec<NodeId> = owners.map(|owner| owner.id).collect();
    let mut responses = Vec::new();

    if others.contains(&view.me) {
        others.retain(|owner| *owner != view.me);
        let run = || origin.run_here(&peers.node, view, &argv, &mut peers.commit_waits.borrow_mut());

        // The caller has admitted the first attempt, and repeats it if this node is not serving.
        let response = match is_retry {
            true => {
                let key_guard = peers.node.enter(view, origin.worker, origin.command, args, origin.context.database);
                key_guard.and_then(|_key_guard| run().ok()).ok_or(ForwardError::NotOwner)
            }
            false => Ok(run()?),
        };
        responses.push((view.me, response));
    }

    let sub_request = |to: &NodeId| match is_of_slots {
        true => origin.slot_sub_request(view, *to, &argv),
        false => origin.sub_request(*to, &argv),
    };
    let received = peers.ask(others.iter().map(sub_request).collect()).await;
    responses.extend(others.into_iter().zip(received));

    for (_, response) in &responses {
        let has_run = response.as_ref().is_ok_and(|reply| !reply.starts_with(b"-") || reply.starts_with(b"-TIMEOUT "));
        let is_unanswered = matches!(response, Err(ForwardError::LinkLost | ForwardError::TimedOut));

        peers.note(|origin| origin.is_partial |= has_run && origin.command.is_write());
        peers.note(|origin| origin.may_have_run |= is_unanswered);
    }
    Ok(responses)
}

fn combine(
    peers: &Peers,
    gather: Gather,
    replies: &[Vec<u8>],
    unreached: Option<String>,
) -> Result<Vec<u8>, WireError> {
    // One random key is enough, but a null would claim that the missing node has none.
    let has_sample = gather == Gather::Any && !replies.iter().all(|reply| merge::is_null(reply));
    if let Some(reason) = unreached.filter(|_| !has_sample) {
        return Err(WireError::ClusterDown { reason });
    }

    let mut out = Vec::new();
    merge::gathered(&peers.node, gather, replies, peers.origin().context.version, &mut out)?;
    Ok(out)
}

/// Returns the reason why some keys will not be covered, if any.
fn why_incomplete(view: &View, command: &Command, gather: Gather) -> Option<String> {
    let owners = view.owners_by_tag();
    let lacking =
        owners.iter().find(|owner| !view.is_reachable(owner) || (command.is_write() && owner.is_waited_for))?;
    let why = view.why_unavailable(lacking);

    match gather {
        Gather::Any => command.lists_keys().then(|| format!("Hash slot not served: {why}")),
        _ => Some(format!("{why}: its keys were skipped, but the command ran on all other nodes")),
    }
}
