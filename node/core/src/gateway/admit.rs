//! Decides whether a forwarded request runs at once, waits for its keys, or becomes a job.
//!
//! A request that waits is *parked*: it keeps its place in the queues, and the worker repeats it once it is granted.
//! Other clients' requests on the same link do not wait for it.

use super::blocking;
use super::serve::{Served, dispatch, with_forwarded};
use crate::isolation::Admission;
use crate::job::{EncodedRequest, Job, JobState, Kind};
use crate::node::Node;
use crate::round;
use crate::round::tasks::RoundContext;
use crate::script::PEER_WAITS;
use crate::transaction::{self, Footprint};
use crate::{memcached, route};
use dcache_commands::{self as command, Command, Routing, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, DataStatus, PeerCommand};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::commit::message::Message;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::Denial;
use std::sync::Arc;

/// The way in which a forwarded request runs.
enum Way<'a> {
    /// The request needs no locks, or is about to be refused.
    Now,
    Admitted(Admission<'a>),
    Job(&'static Command),
    /// A blocking command that moves an element in a round, or is parked behind older waiters.
    Blocking(Arc<Job>),
}

/// Runs a forwarded request, or returns the job that will. `is_own` is set if this node is the request's gateway.
pub(super) fn admit_and_serve(
    cx: &RoundContext<'_>,
    (header, is_own): (DataHeader, bool),
    request: &[u8],
    out: &mut ReplyBuffer,
) -> Served {
    if Message::is_one(request) {
        return round::serve::serve(cx, header, request, out).map_or(Served::Now(DataStatus::Replied), Served::Later);
    }

    let RoundContext { node, view, thread, .. } = *cx;
    node.stats().worker(thread).served_for_peers.add(u64::from(!is_own));

    let served = with_forwarded(header, request, out, |args, out| {
        let _key_guard = match way_of(cx, header, is_own, request, args) {
            Way::Now => None,
            Way::Admitted(Admission::Now(key_guard)) => Some(key_guard),
            Way::Admitted(Admission::Queued(claim)) => {
                let (job, wake) = Job::parked(header, request, cx.now);
                claim.wait(cx.now + PEER_WAITS, false, wake);
                *job.queued_claim.lock() = Some(claim);
                return Served::Later(job);
            }
            Way::Admitted(Admission::Denied(Denial::Busy(text))) => {
                Reply::new(out, header.context.version).error(&text);
                return Served::Now(DataStatus::Replied);
            }
            Way::Admitted(Admission::Denied(_)) => return Served::Now(DataStatus::NotOwner),
            Way::Blocking(job) => return Served::Later(job),
            Way::Job(command) => {
                let permissions = view.users.numbered(header.context.user).cloned();
                if header.context.user != 0 && permissions.is_none() {
                    // This node has not learned of the user yet.
                    return Served::Now(DataStatus::NotOwner);
                }
                let request = EncodedRequest { permissions, ..EncodedRequest::of_peer(header, request) };
                return Served::Later(Job::of(node, view, request, command, args));
            }
        };

        Served::Now(dispatch(node, view, thread, header, args, out))
    });
    served.unwrap_or(Served::Now(DataStatus::Replied))
}

/// Decides how a forwarded request runs, and takes its locks if it runs on this worker.
fn way_of<'a>(cx: &RoundContext<'a>, header: DataHeader, is_own: bool, request: &[u8], args: Args<'_>) -> Way<'a> {
    let RoundContext { node, view, thread, .. } = *cx;
    let database = header.context.database;
    let admit = |command, args| Way::Admitted(node.admit(view, thread, command, args, database));

    let command = match args.get(0).and_then(PeerCommand::of) {
        Some(PeerCommand::Exec) => return way_of_transaction(cx, database, is_own, args),
        Some(PeerCommand::Block | PeerCommand::Poll) => {
            let Ok(call) = blocking::BlockingCall::parse(args) else { return Way::Now };
            let blocking::BlockingCall { requester, command, args, .. } = call;
            if let Some(job) = node.blocking.park(requester, cx.now, || Job::parked(header, request, cx.now)) {
                return Way::Blocking(job);
            }
            if !blocking::moves_in_round(node, view, command, args, database) {
                let _passes = call.pass_turns(node, thread);
                return admit(command, args);
            }
            return blocking::move_job(node, view, header, requester, command, args).map_or(Way::Now, Way::Blocking);
        }
        Some(PeerCommand::Watch) if args.len() >= 2 => {
            return Way::Admitted(node.admit_with(thread, &[node.lock_on(view, database, &args[1], true)]));
        }
        Some(PeerCommand::Memcached) if args.len() >= 3 => {
            return admit(memcached::row_of(&args[2], args.iter().skip(3)), args);
        }
        Some(_) => None,
        None => command::find(args),
    };
    let Some(command) = command else { return Way::Now };

    let slots = || keys_of(command, args).map(|key| view.slot_in(database, key));
    let is_script = command.routing == Routing::Script;
    if is_script || matches!(command.routing, Routing::Split(_) | Routing::SameSlot | Routing::Sequential) {
        if !route::is_all_mine(view, command, args, database) {
            return job_or_refusal(command, is_own, slots().any(|slot| view.is_mine(slot)));
        }
        if is_script
            || node.needs_round(view, command, args, database)
            || route::reads_other_nodes(view, command, args, database)
        {
            return Way::Job(command);
        }
    }

    admit(command, args)
}

/// Like [`way_of`], for a forwarded `EXEC`.
fn way_of_transaction<'a>(cx: &RoundContext<'a>, database: u16, is_own: bool, args: Args<'_>) -> Way<'a> {
    let RoundContext { node, view, thread, .. } = *cx;
    let (watched, requests) = transaction::parts_of(database, args);
    let footprint = Footprint::of(node, view, (database, false), watched, requests);

    if footprint.is_inline(view) {
        return Way::Admitted(node.admit_with(thread, &footprint.into_locks()));
    }
    if footprint.ownership(view).all(|is_mine| is_mine) {
        return Way::Job(&transaction::ROW);
    }

    let has_key = footprint.ownership(view).any(|is_mine| is_mine);
    job_or_refusal(&transaction::ROW, is_own, has_key)
}

/// Makes a request that spans nodes a job if this node may coordinate its round, and refuses it otherwise. The request's
/// gateway can coordinate, and so can any owner of one of the keys.
fn job_or_refusal<'a>(command: &'static Command, is_own: bool, has_key: bool) -> Way<'a> {
    if is_own || has_key { Way::Job(command) } else { Way::Admitted(Admission::Denied(Denial::Conflict)) }
}

/// The outcome of a job that ran a forwarded request.
#[derive(Debug)]
pub enum Settled {
    /// The status, reply and commit waits to return to the peer.
    Replied(DataStatus, Vec<u8>, Vec<CommitWait>),
    /// This job must be run in place of the original.
    Again(Arc<Job>),
}

impl Node {
    /// Returns the outcome of a job from [`Node::serve_peer`]. Call it as soon as the job's result has been set.
    pub fn settled(&self, worker: usize, job: &Job) -> Settled {
        match self.result_of(worker, job) {
            Ok(JobState::Finished(made)) => Settled::Replied(DataStatus::Replied, made.bytes, made.commit_waits),
            Ok(JobState::Refused(error)) if !matches!(error, WireError::NotServing | WireError::NoLease) => {
                let mut out = Vec::new();
                Reply::new(&mut out, Version::Resp2).error(&error);
                Settled::Replied(DataStatus::Replied, out, Vec::new())
            }
            Ok(_) => Settled::Replied(DataStatus::NotOwner, Vec::new(), Vec::new()),
            Err(again) => Settled::Again(again),
        }
    }

    /// Takes a job's result. A parked request runs now; if it must wait again, its next job is returned as the error.
    pub(super) fn result_of(&self, worker: usize, job: &Job) -> Result<JobState, Arc<Job>> {
        let Kind::Parked(header) = job.kind else {
            let result = job.reply.take();
            blocking::end_move(self, worker, job, &result);
            return Ok(result);
        };

        let view = self.view();
        let request = &job.request().bytes;
        let mut reply = ReplyBuffer::default();
        let cx = RoundContext::new(self, &view, worker);
        self.check_lease(cx.now);
        job.begin(cx.now);

        let queued_claim = job.queued_claim.lock().take();
        let status = match queued_claim.map(|claim| self.resume(worker, claim)) {
            // The claim of a step belongs to its participant, and a waiter has none.
            None => match admit_and_serve(&cx, (header, true), request, &mut reply) {
                Served::Now(status) => status,
                Served::Later(job) => return Err(job),
            },
            Some(Admission::Now(_key_guard)) => super::serve(self, &view, worker, header, request, &mut reply),
            Some(Admission::Denied(busy @ Denial::Busy(_))) => return Ok(JobState::Refused(busy.into())),
            Some(_) => DataStatus::NotOwner,
        };

        Ok(if status == DataStatus::Replied {
            JobState::Finished(reply)
        } else {
            JobState::Refused(WireError::NotServing)
        })
    }
}
