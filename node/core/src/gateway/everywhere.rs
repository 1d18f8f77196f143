//! Requests that every node runs on its own keys, such as `DBSIZE`, `KEYS` and `FLUSHALL`. `SCAN` is in `scan.rs`.
//!
//! The replies cover each slot exactly once only if the nodes agree on slot ownership. During a move, a node may not
//! know yet that it has gained slots. The gateway therefore sends the epoch that it planned with. A node on an earlier
//! epoch, or one whose slots have changed since, runs nothing, and the request is retried on all nodes.

use super::{CompletedReply, ForwardError, Origin, PendingReply, RETRY_INTERVAL, ReplyPlan, merge, own_request, scan};
use crate::node::Node;
use dcache_commands::Gather;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::value::encode_request;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::{View, ViewNode};

/// State of a request that is in progress on all nodes.
#[derive(Debug)]
pub(super) struct Everywhere {
    gather: Gather,
    request: Vec<u8>,
    /// Replies that are already available.
    pub(super) here: Vec<Vec<u8>>,
    /// The reason why some keys are not covered, if any.
    unreached: Option<String>,
}

/// Plans a request that every node runs on its own keys. Returns `None` if the reply is already in `out`.
pub(crate) fn everywhere(
    node: &Node,
    view: &View,
    origin: Origin,
    gather: Gather,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    if gather == Gather::Cursor {
        return scan::scan(node, view, origin, args, out);
    }
    begin(node, view, origin, gather, &args.iter().collect::<Vec<_>>(), out)
}

/// Plans memcached's `flush_all`, which replies `OK`. The pending reply is a barrier, so that later writes cannot
/// overtake the flush.
pub(crate) fn flush(
    node: &Node,
    view: &View,
    origin: Origin,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let pending_reply = begin(node, view, origin, Gather::Ok, &[b"FLUSHDB"], out)?;
    Ok(pending_reply.map(|pending_reply| PendingReply { barrier: true, ..pending_reply }))
}

fn begin(
    node: &Node,
    view: &View,
    origin: Origin,
    gather: Gather,
    args: &[&[u8]],
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let mut request = Vec::new();
    encode_request(args, &mut request);
    let run_here =
        |args: &[&[u8]], commit_waits: &mut Vec<CommitWait>| origin.run_here(node, view, args, commit_waits).map(Some);
    let pending_reply = plan(view, origin, gather, request, run_here)?;
    if pending_reply.sub_requests.is_empty() && pending_reply.commit_waits.is_empty() {
        return ReplyBuffer::with_parts(out, &mut Vec::new(), |out| pending_reply.settle(node, Vec::new(), out));
    }
    Ok(Some(pending_reply))
}

/// Builds the pending reply. `run_here` runs the local part, and returns `None` if this node cannot serve it yet.
fn plan(
    view: &View,
    origin: Origin,
    gather: Gather,
    request: Vec<u8>,
    run_here: impl FnOnce(&[&[u8]], &mut Vec<CommitWait>) -> Result<Option<Vec<u8>>, WireError>,
) -> Result<PendingReply, WireError> {
    let owners = view.owners_by_tag();
    let is_of_slots = is_of_slots(&origin, gather);
    let lacking = owners.iter().find(|owner| !view.is_reachable(owner) || (is_of_slots && owner.is_waited_for));
    let unreached = match (gather, lacking) {
        (Gather::Sum | Gather::Concat, Some(owner)) => {
            return Err(WireError::ClusterDown {
                reason: format!("{}: its keys are unavailable", view.why_unavailable(owner)),
            });
        }
        (Gather::Any, lacking) => lacking
            .filter(|_| origin.command.lists_keys())
            .map(|owner| format!("{}: its keys are unavailable", view.why_unavailable(owner))),
        (_, lacking) => lacking.map(|owner| {
            format!("{}: its keys were skipped, but the command ran on all other nodes", view.why_unavailable(owner))
        }),
    };

    let mut here = Vec::new();
    let mut commit_waits = Vec::new();
    let mut parser = Parser::new(Limits::default());
    let args: Vec<&[u8]> = own_request(&mut parser, &request).iter().collect();

    let is_requested = |owner: &&&ViewNode| view.is_reachable(owner);
    let others = owners.iter().filter(is_requested).filter(|owner| owner.id != view.me);
    let sub_request =
        |to| if is_of_slots { origin.slot_sub_request(view, to, &args) } else { origin.sub_request(to, &args) };
    let mut sub_requests: Vec<_> = others.map(|owner| sub_request(owner.id)).collect();

    if owners.iter().filter(is_requested).any(|owner| owner.id == view.me) {
        match run_here(&args, &mut commit_waits)? {
            Some(reply) => here.push(reply),
            None => sub_requests.push(sub_request(view.me)),
        }
    }

    let plan = ReplyPlan::Everywhere(Box::new(Everywhere { gather, request, here, unreached }));
    Ok(PendingReply { sub_requests, commit_waits, ..PendingReply::new(origin, plan) })
}

/// Returns whether the replies must cover every slot exactly once.
fn is_of_slots(origin: &Origin, gather: Gather) -> bool {
    match gather {
        Gather::Sum | Gather::Concat => true,
        Gather::Ok => origin.command.is_write(),
        Gather::Cursor | Gather::Any | Gather::Most | Gather::AnyOk => false,
    }
}

impl CompletedReply<'_> {
    pub(super) fn settle_everywhere(
        &self,
        all: Everywhere,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let is_of_slots = is_of_slots(&self.origin, all.gather);
        let failed = replies.iter().enumerate().find_map(|(index, reply)| Some((index, *reply.as_ref().err()?)));
        match failed {
            Some((_, error)) if self.may_retry_all(error, is_of_slots) => return self.retry_all(all, out),
            Some((index, error)) => return Err(self.explain(index, error)),
            None => {}
        }

        let responses: Vec<Vec<u8>> = all.here.into_iter().chain(replies.into_iter().flatten()).collect();
        // One random key is enough, but a null would claim that the missing node has none.
        let has_sample = all.gather == Gather::Any && !responses.iter().all(|reply| merge::is_null(reply));
        if let Some(reason) = all.unreached.filter(|_| !has_sample) {
            return Err(WireError::ClusterDown { reason });
        }

        if self.origin.is_memcached {
            if let Some(error) = responses.iter().find(|reply| reply.starts_with(b"-")) {
                return Err(WireError::Other(String::from_utf8_lossy(&error[1..]).trim_end().into()));
            }
            out.extend_from_slice(b"OK\r\n");
        } else {
            merge::gathered(self.node, all.gather, &responses, self.origin.context.version, out)?;
        }
        Ok(None)
    }

    /// Returns whether a retry is safe and could succeed, on the same node or on a promoted replica.
    pub(super) fn may_retry_all(&self, error: ForwardError, is_of_slots: bool) -> bool {
        // A flush that got no reply may still arrive, and delete keys that were written after its repetition.
        if self.origin.may_have_run && self.origin.command.may_write() {
            return false;
        }

        let is_lost = matches!(error, ForwardError::Unreachable | ForwardError::LinkLost | ForwardError::TimedOut);
        let may_fail_over = is_of_slots && self.view.has_replicas();
        self.has_time() && (error == ForwardError::NotOwner || (is_lost && may_fail_over))
    }

    fn retry_all(&self, all: Everywhere, out: &mut ReplyBuffer) -> Result<Option<PendingReply>, WireError> {
        out.commit_waits.clear();
        let origin = self.retried();
        let run_here = |argv: &[&[u8]], commit_waits: &mut Vec<CommitWait>| {
            let enter = |args: Args<'_>| {
                self.node.enter(self.view, origin.worker, origin.command, args, origin.context.database)
            };
            let Some(_key_guard) = crate::transaction::with_args(&all.request, enter).flatten() else {
                return Ok(None);
            };
            match origin.run_here(self.node, self.view, argv, commit_waits) {
                Err(WireError::NotServing | WireError::NoLease) => Ok(None),
                ran => ran.map(Some),
            }
        };
        let again = plan(self.view, origin, all.gather, all.request.clone(), run_here)?;
        Ok(Some(again.with_barrier(RETRY_INTERVAL)))
    }
}
