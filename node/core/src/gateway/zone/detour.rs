//! Sends the sub-requests of a read to replicas, and then to their primaries if the replicas refuse or do not reply.
//!
//! This is a task rather than a retry of the pending reply, because a connection retries one request at a time. The
//! reads of a pipeline would each wait for their own round trip to another zone.

use super::{Source, ZoneReader, replica};
use crate::gateway::{PendingReply, ReplyPlan};
use crate::handlers::ClientState;
use crate::job::{Job, JobState};
use crate::round::tasks::{RemoteCall, RoundContext, Task};
use crate::transaction::with_args;
use dcache_commands::{Command, keys_of};
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::sub_request::{ForwardError, SubRequest};
use parking_lot::Mutex;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

/// A replica must reply within the forwarding timeout divided by this: 100 ms by default.
const TIMEOUT_DIVISOR: u32 = 20;

type SubReply = Result<Vec<u8>, ForwardError>;

/// A plan that is suspended while a task sends its sub-requests.
#[derive(Debug)]
pub struct Detour {
    /// Completes when every sub-request has a result.
    pub(in crate::gateway) job: Arc<Job>,
    plan: ReplyPlan,
    reads: Arc<Mutex<Vec<Read>>>,
}

#[derive(Debug)]
struct Read {
    /// The request for the primary.
    request: SubRequest,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Planned(Option<Source>),
    /// The call to the replica, and the time at which it was made.
    AtReplica(Arc<RemoteCall>, Duration),
    AtPrimary(Arc<RemoteCall>),
    Done(SubReply),
}

struct DetourTask {
    job: Arc<Job>,
    command: &'static Command,
    reads: Arc<Mutex<Vec<Read>>>,
}

impl ZoneReader<'_> {
    /// Makes a read try replicas before its primaries. None of its sub-requests may be addressed to this node.
    pub fn divert(&self, mut pending_reply: PendingReply) -> PendingReply {
        let command = pending_reply.origin.command;
        let plan = |request: SubRequest| {
            let source = with_args(&request.request, |args| self.source(command, args)).flatten();
            Read { request, stage: Stage::Planned(source) }
        };
        let reads = Arc::new(Mutex::new(pending_reply.sub_requests.drain(..).map(plan).collect()));
        let job = Job::signal(self.now);
        self.node
            .rounds
            .spawn(pending_reply.origin.worker, DetourTask { job: job.clone(), command, reads: reads.clone() });
        PendingReply {
            plan: ReplyPlan::Detour(Box::new(Detour { job, plan: pending_reply.plan, reads })),
            ..pending_reply
        }
    }
}

impl PendingReply {
    /// Returns the memory held by the pending reply's requests and by the replies that it has collected itself, in
    /// bytes.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        let forwarded: usize = self.sub_requests.iter().map(|sub_request| sub_request.request.len()).sum();
        let requests = forwarded + self.job().map_or(0, |job| job.request().bytes.len());

        match &self.plan {
            ReplyPlan::Detour(detour) => {
                let bytes = |read: &Read| if let Stage::Done(Ok(reply)) = &read.stage { reply.capacity() } else { 0 };
                requests + detour.reads.lock().iter().map(bytes).sum::<usize>()
            }
            ReplyPlan::Split { fragments, .. } => {
                requests + fragments.iter().map(|fragment| fragment.reply.held_bytes()).sum::<usize>()
            }
            ReplyPlan::InOrder(replies) => requests + replies.held_bytes(),
            _ => requests,
        }
    }

    /// Restores the plan and the sub-requests that were diverted, and returns their results.
    #[inline(never)]
    pub(in crate::gateway) fn end_detour(&mut self) -> Vec<SubReply> {
        let ReplyPlan::Detour(detour) = &mut self.plan else { return Vec::new() };
        let reads = mem::take(&mut *detour.reads.lock());
        self.plan = mem::replace(&mut detour.plan, ReplyPlan::Whole);
        let restore = |Read { request, stage }| {
            self.sub_requests.push(request);
            if let Stage::Done(reply) = stage { reply } else { Err(ForwardError::TimedOut) }
        };
        reads.into_iter().map(restore).collect()
    }
}

impl Task for DetourTask {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let mut is_done = true;
        for read in self.reads.lock().iter_mut() {
            if let Some(stage) = self.next_stage(cx, read) {
                read.stage = stage;
            }
            is_done &= matches!(read.stage, Stage::Done(_));
        }
        if is_done {
            self.job.complete(JobState::Finished(ReplyBuffer::default()));
        }
        is_done
    }
}

impl DetourTask {
    fn next_stage(&self, cx: &RoundContext<'_>, Read { request, stage }: &Read) -> Option<Stage> {
        let stats = cx.node.stats().worker(cx.thread);
        let timeout = cx.node.failure_timeout().forward();

        match stage {
            Stage::Planned(None) => {}
            Stage::Planned(Some(source)) if source.node == cx.view.me => {
                let mut state = ClientState::new(request.context);
                let mut reply = Vec::new();

                let has_run = with_args(&request.request, |args| {
                    ReplyBuffer::with_parts(&mut reply, &mut Vec::new(), |out| {
                        replica::run(cx, args, source.max_lag, &mut state, out)
                    })
                });
                if has_run == Some(true) {
                    return Some(Stage::Done(Ok(reply)));
                }
            }
            Stage::Planned(Some(source)) => {
                stats.forwarded.add(1);
                return Some(Stage::AtReplica(cx.call(replica_request(cx, *source, request)), cx.now));
            }
            Stage::AtReplica(call, since) => match call.take_reply() {
                Some(Ok(reply)) => return Some(Stage::Done(Ok(reply))),
                None if cx.since(*since) < timeout / TIMEOUT_DIVISOR => return None,
                Some(Err(ForwardError::NotOwner)) => stats.zone_reads_refused.add(1),
                None | Some(Err(_)) => {
                    stats.zone_reads_unanswered.add(1);
                    cx.node.replication().avoided.insert(call.sub_request.to, cx.now, timeout / 2);
                }
            },
            Stage::AtPrimary(call) => return call.take_reply().map(Stage::Done),
            Stage::Done(_) => return None,
        }
        stats.forwarded.add(1);
        with_args(&request.request, |args| {
            cx.node.count_cross_zone_reads(cx.view, cx.thread, (request.context.database, keys_of(self.command, args)));
        });
        Some(Stage::AtPrimary(cx.call(request.clone())))
    }
}

fn replica_request(cx: &RoundContext<'_>, source: Source, read: &SubRequest) -> SubRequest {
    let max_lag = source.max_lag.as_micros().to_string();
    let mut request = Vec::with_capacity(read.request.len() + 64);
    encode_request(&[PeerCommand::ReplicaRead.word(), max_lag.as_bytes(), &read.request], &mut request);
    // Writes that this node ran as the primary are not recorded. A replica at this epoch has polled its successor, which
    // has them.
    SubRequest { to: source.node, request, epoch: cx.view.epoch_named(), ..*read }
}
