//! Jobs: requests that complete after the call that received them has returned, and their results.

use crate::node::Node;
use crate::round::atomic::AtomicRequest;
use crate::round::pipeline::PipelineReplies;
use crate::route;
use crate::script::attempt::Attempt;
use crate::script::cache::Script;
use crate::transaction::{self, Footprint};
use dcache_commands::{Command, Routing};
use dcache_protocol::NodeId;
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, PeerCommand, RequestContext};
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::permissions::Permissions;
use dcache_state::clients::Wake;
use dcache_state::clients::memory::BufferCharge;
use dcache_state::clients::order::RequestOrder;
use dcache_state::locks::{Claim, Holder};
use dcache_state::monitoring::stages::Stages;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The way in which a job runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// On a script thread: a script, a command that carries data between nodes, or a transaction with either.
    Thread,
    /// In a round whose calls are known in advance.
    Atomic,
    /// A forwarded request that waits for its keys. The worker runs it when it takes the result.
    Parked(DataHeader),
    /// A task is already running and will set the result.
    Signal,
}

/// An encoded request and the client context that it runs in.
#[derive(Clone, Debug)]
pub(crate) struct EncodedRequest {
    pub bytes: Vec<u8>,
    pub context: RequestContext,
    /// Whether another node forwarded the request.
    pub is_of_peer: bool,
    /// Whether all of the script's keys must be in one slot, as on the cluster port.
    pub is_one_slot: bool,
    /// The permissions that the script's calls are checked against, or `None` if unrestricted.
    pub permissions: Option<Arc<Permissions>>,
    /// Whether the keys that the script reads are tracked for client-side caching.
    pub tracks: bool,
    /// The client's address, for the slow log.
    pub remote: Option<Arc<str>>,
}

impl EncodedRequest {
    /// Describes a request without restrictions.
    pub fn new(context: RequestContext, bytes: Vec<u8>) -> EncodedRequest {
        EncodedRequest {
            bytes,
            context,
            is_of_peer: false,
            is_one_slot: false,
            permissions: None,
            tracks: false,
            remote: None,
        }
    }

    /// Describes a forwarded request without restrictions.
    pub fn of_peer(header: DataHeader, bytes: &[u8]) -> EncodedRequest {
        EncodedRequest { is_of_peer: true, ..EncodedRequest::new(header.context, bytes.to_vec()) }
    }

    /// Returns the header for the request's calls. Calls that cover whole nodes need the current epoch.
    pub fn header(&self, view: &View, covers_nodes: bool) -> DataHeader {
        let epoch = if covers_nodes { view.epoch_named() } else { 0 };
        DataHeader { epoch, ..DataHeader::new(self.context) }
    }
}

/// A request whose result arrives later.
pub struct Job {
    pub(crate) kind: Kind,
    request: EncodedRequest,
    /// The script to run, if the job is a single script. It may not be cached yet.
    pub(crate) script: Option<Arc<Script>>,
    /// The declared slots of a job for a thread, sorted and deduplicated, and the partitions that they are in.
    pub(crate) slots: Vec<u16>,
    /// The slot of a declared key that is strong.
    pub(crate) strong: Option<Slot>,
    /// Whether a job for a script thread may write.
    pub(crate) may_write: bool,
    /// The attempt that waits for its locks or for a thread.
    pub(crate) attempt: Mutex<Option<Box<Attempt>>>,
    /// The claim of a parked request.
    pub(crate) queued_claim: Mutex<Option<Claim>>,
    /// The client's outstanding requests, and whether this job was queued behind one of them.
    order: OnceLock<Arc<RequestOrder>>,
    follows: AtomicBool,
    pub(crate) submitted: Duration,
    /// The job's result.
    pub reply: JobReply,
    wake: Mutex<Option<Wake>>,
    pub(crate) has_started: AtomicBool,
    /// Whether the job has entered a script or function that the time limit stops even while it waits for other nodes.
    pub(crate) is_timed: AtomicBool,
    /// Start time in nanoseconds on the monotonic clock.
    began: AtomicU64,
    has_written: AtomicBool,
    is_abandoned: AtomicBool,
    end: AtomicU8,
    /// The function's name, if the job is a function call.
    function: OnceLock<Box<str>>,
    /// The waiter, if the job is a blocking move.
    pub(crate) mover: OnceLock<Box<Mover>>,
}

/// A blocked client whose move runs as a round.
#[derive(Debug)]
pub(crate) struct Mover {
    pub gateway: NodeId,
    pub token: u64,
}

/// The reason for aborting a script early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbortReason {
    Not,
    Killed,
    TimeLimit,
    Shutdown,
}

/// The result of a job.
#[derive(Debug, Default)]
pub(crate) enum JobState {
    #[default]
    Waiting,
    Finished(ReplyBuffer),
    Pipelined(PipelineReplies),
    /// The job has failed. After `NotServing` or `NoLease`, it has not run and can be routed again.
    Refused(WireError),
    /// The job has not run, because an earlier job of its client must be repeated first.
    OutOfOrder,
}

/// A cell that receives a job's result and can be polled from another thread.
#[derive(Debug, Default)]
pub struct JobReply {
    is_settled: AtomicBool,
    state: Mutex<JobState>,
    /// The memory of a large reply.
    pub(crate) charge: OnceLock<BufferCharge>,
}

impl JobReply {
    /// Returns whether the result has been set.
    #[inline]
    pub fn is_settled(&self) -> bool {
        self.is_settled.load(Acquire)
    }

    pub(crate) fn settle(&self, state: JobState) {
        *self.state.lock() = state;
        self.is_settled.store(true, Release);
    }

    pub(crate) fn take(&self) -> JobState {
        std::mem::take(&mut *self.state.lock())
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job").field("kind", &self.kind).field("slots", &self.slots).finish_non_exhaustive()
    }
}

impl Node {
    /// Starts a job on behalf of `worker`, unless it has started. `wake` is called when its result has been set.
    pub fn submit(&self, worker: usize, job: &Arc<Job>, wake: Wake) {
        *job.wake.lock() = Some(wake);
        match (job.kind, job.has_started.swap(true, Relaxed)) {
            (Kind::Thread, false) => self.queue_for_thread(worker, job),
            (Kind::Atomic, false) => self.rounds.spawn(worker, AtomicRequest::new(Arc::clone(job))),
            _ => job.wake_if_settled(),
        }
    }
}

impl Job {
    pub(crate) fn new(kind: Kind, request: EncodedRequest, now: Duration) -> Job {
        Job {
            kind,
            request,
            script: None,
            slots: Vec::new(),
            strong: None,
            may_write: false,
            attempt: Mutex::new(None),
            queued_claim: Mutex::new(None),
            order: OnceLock::new(),
            follows: AtomicBool::new(false),
            submitted: now,
            reply: JobReply::default(),
            wake: Mutex::new(None),
            has_started: AtomicBool::new(false),
            is_timed: AtomicBool::new(false),
            began: AtomicU64::new(0),
            has_written: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            end: AtomicU8::new(0),
            function: OnceLock::new(),
            mover: OnceLock::new(),
        }
    }

    /// Creates the job for a request that cannot run at once on a worker.
    pub(crate) fn of(
        node: &Node,
        view: &View,
        request: EncodedRequest,
        command: &'static Command,
        args: Args<'_>,
    ) -> Arc<Job> {
        Job::at(node.now(), node, view, request, command, args)
    }

    /// Like [`Job::of`], for a caller that has just read the clock.
    #[inline]
    pub(crate) fn at(
        now: Duration,
        node: &Node,
        view: &View,
        request: EncodedRequest,
        command: &'static Command,
        args: Args<'_>,
    ) -> Arc<Job> {
        let database = request.context.database;
        if args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec) {
            let (watched, requests) = transaction::parts_of(database, args);
            let footprint = Footprint::of(node, view, (database, request.is_one_slot), watched, requests);
            return Job::of_transaction(request, &footprint, now);
        }

        if matches!(command.routing, Routing::Split(_) | Routing::Everywhere(_)) || command.name == "xread" {
            return Arc::new(Job::new(Kind::Atomic, request, now));
        }

        let script = crate::script::run::script_of(node, command, args);
        let strong = node.strong_slot(view, command, args, database);
        let slots = sorted(route::slots_of(view, command, args, database));
        Arc::new(Job { script, slots, strong, may_write: command.may_write(), ..Job::new(Kind::Thread, request, now) })
    }

    /// Creates the job for an encoded [`PeerCommand::Exec`].
    pub(crate) fn of_transaction(request: EncodedRequest, footprint: &Footprint, now: Duration) -> Arc<Job> {
        if !footprint.needs_thread && !footprint.profile.moves_large_value {
            return Arc::new(Job::new(Kind::Atomic, request, now));
        }

        let slots = sorted(footprint.locks.iter().map(|lock| lock.slot).collect());
        Arc::new(Job {
            slots,
            strong: footprint.profile.strong,
            may_write: footprint.may_write,
            ..Job::new(Kind::Thread, request, now)
        })
    }

    /// Parks a forwarded request. Also returns the callback for the end of its wait.
    pub(crate) fn parked(header: DataHeader, request: &[u8], now: Duration) -> (Arc<Job>, Wake) {
        let job = Arc::new(Job::new(Kind::Parked(header), EncodedRequest::of_peer(header, request), now));

        // If the link closes, the job and its claim are dropped.
        let weak = Arc::downgrade(&job);
        let end_wait = move || {
            if let Some(job) = weak.upgrade() {
                job.complete(JobState::Waiting);
            }
        };
        (job, Arc::new(end_wait))
    }

    pub(crate) fn signal(now: Duration) -> Arc<Job> {
        Arc::new(Job::new(Kind::Signal, EncodedRequest::of_peer(DataHeader::default(), &[]), now))
    }

    pub(crate) fn has_started(&self) -> bool {
        self.has_started.load(Relaxed)
    }

    /// Records how long the job's script has run, which decides whether workers may run it.
    pub(crate) fn note_run(&self, took: Duration) {
        if let Some(script) = &self.script {
            script.note_run(took);
        }
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder::Script(std::ptr::from_ref(self).addr())
    }

    /// Sets the result and wakes the submitter.
    pub(crate) fn complete(&self, result: JobState) {
        self.reply.settle(result);
        self.wake();
    }

    pub(crate) fn wake(&self) {
        let wake = self.wake.lock().clone();
        if let Some(wake) = wake {
            wake();
        }
    }

    pub(crate) fn wake_if_settled(&self) {
        if self.reply.is_settled() {
            self.wake();
        }
    }

    pub(crate) fn request(&self) -> &EncodedRequest {
        &self.request
    }

    /// Records that the client's later scripts may queue behind this one, and whether it `follows` another itself.
    pub(crate) fn join_queue(&self, order: &Arc<RequestOrder>, follows: bool) {
        self.order.get_or_init(|| Arc::clone(order));
        self.follows.store(follows, Relaxed);
    }

    /// Keeps the client's later scripts from running, because this one is about to give up its place.
    pub(crate) fn leave_queue(&self) {
        self.follows.store(false, Relaxed);
        if let Some(order) = self.order.get() {
            order.leave_queue();
        }
    }

    /// Returns whether running now could overtake an earlier request of the same client.
    pub(crate) fn is_out_of_order(&self) -> bool {
        self.follows.load(Relaxed) && self.order.get().is_some_and(|order| !order.is_in_order())
    }

    pub(crate) fn begin(&self, now: Duration) {
        self.began.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the queueing and running time from submission until `now`.
    pub(crate) fn stages(&self, now: Duration) -> Stages {
        let took = now.saturating_sub(self.submitted);
        if self.kind == Kind::Atomic {
            return Stages { node: took, ..Stages::default() };
        }

        let queue = self.began().saturating_sub(self.submitted).min(took);
        Stages { queue, ..Stages::run(took - queue) }
    }

    pub(crate) fn began(&self) -> Duration {
        Duration::from_nanos(self.began.load(Relaxed))
    }

    /// Sets whether the script has written, and returns the previous value.
    pub(crate) fn set_written(&self, has: bool) -> bool {
        self.has_written.swap(has, Relaxed)
    }

    pub(crate) fn has_written(&self) -> bool {
        self.has_written.load(Relaxed)
    }

    /// Records that the link on which the request was forwarded has closed. A running attempt may still commit, but no
    /// later one writes.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed)
    }

    /// Records the function's name. If a transaction calls several functions, the first name is kept.
    pub(crate) fn set_function(&self, name: &str) {
        let _ = self.function.set(name.into());
    }

    pub(crate) fn function(&self) -> Option<&str> {
        self.function.get().map(|name| &**name)
    }

    pub(crate) fn end_by(&self, end: AbortReason) {
        let number = match end {
            AbortReason::Not => return,
            AbortReason::Killed => 1,
            AbortReason::TimeLimit => 2,
            AbortReason::Shutdown => 3,
        };

        // If the script is aborted more than once, keep the first reason.
        let _ = self.end.compare_exchange(0, number, Relaxed, Relaxed);
    }

    pub(crate) fn end(&self) -> AbortReason {
        match self.end.load(Relaxed) {
            0 => AbortReason::Not,
            1 => AbortReason::Killed,
            2 => AbortReason::TimeLimit,
            _ => AbortReason::Shutdown,
        }
    }
}

fn sorted(mut slots: Vec<u16>) -> Vec<u16> {
    slots.sort_unstable();
    slots.dedup();
    slots
}
