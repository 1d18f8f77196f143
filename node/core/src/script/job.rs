//! Jobs: units of work that wait in the slot queues, and their results.

use super::cache::Script;
use super::{ScriptReply, Scripts};
use crate::access::permissions::Permissions;
use crate::clients::Wake;
use crate::command::Gateway;
use crate::monitoring::stages::Stages;
use crate::transaction::with_request;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::Version;
use parking_lot::Mutex;
use std::sync::atomic::{
    AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::AcqRel, Ordering::Acquire, Ordering::Relaxed,
    Ordering::Release, Ordering::SeqCst,
};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The work that a job performs.
#[derive(Debug)]
pub(crate) enum Work {
    /// A request to run on a script thread: a script, a transaction that contains scripts, or a forwarded request.
    Request(EncodedRequest),
    /// Only a reservation of the slots, with nothing for a script thread to run. The holder of the [`Ticket`] runs its
    /// request itself.
    Ticket,
}

/// An encoded request and the client context that it runs in.
#[derive(Clone, Debug)]
pub(crate) struct EncodedRequest {
    pub bytes: Vec<u8>,
    pub database: u16,
    pub version: Version,
    /// Whether another node forwarded the request.
    pub is_of_peer: bool,
    /// Whether all of the script's keys must be in one slot, as on the cluster port.
    pub is_one_slot: bool,
    pub client: u64,
    /// A hash of the client's address, or 0 if unknown.
    pub host: u64,
    /// The ID by which a `NOLOOP` tracking client recognizes its own writes. See
    /// [`dcache_protocol::peer::DataHeader::writer`].
    pub writer: u64,
    pub no_touch: bool,
    /// The permissions that the script's calls are checked against, or `None` if unrestricted.
    pub permissions: Option<Arc<Permissions>>,
    /// Whether the keys that the script reads are tracked for client-side caching.
    pub tracks: bool,
    /// The client's address, for the slow log.
    pub remote: Option<Arc<str>>,
}

impl EncodedRequest {
    /// Returns the user number to send to other nodes, or 0 if the request is unrestricted.
    pub fn user(&self) -> u64 {
        self.permissions.as_ref().map_or(0, |permissions| permissions.account.number)
    }
}

/// A unit of work that needs exclusive access to a set of hash slots: a request to run on a script thread, or a
/// reservation (ticket) for a request that runs on a worker.
pub struct Job {
    pub(crate) work: Work,
    /// The script to run, if the job is a single script. It may not be cached yet.
    pub(super) script: Option<Arc<Script>>,
    /// The job's slots, sorted and deduplicated. Includes [`super::queue::UNDECLARED`] if the job may wait for
    /// additional slots.
    pub(crate) slots: Vec<u16>,
    /// Slots acquired at run time for undeclared keys.
    pub(crate) acquired: Mutex<Vec<u16>>,
    /// Number of the job's slots in which another job is ahead of it.
    pub(super) missing: AtomicUsize,
    pub(crate) submitted: Duration,
    /// The job's result.
    pub reply: JobReply,
    wake: Mutex<Option<Wake>>,
    phase: AtomicU8,
    /// Start time in nanoseconds on the monotonic clock.
    began: AtomicU64,
    is_overdue: AtomicBool,
    /// Whether the script is waiting between two of its calls.
    is_suspended: AtomicBool,
    has_written: AtomicBool,
    end: AtomicU8,
    /// The function's name, if the job is a function call.
    function: OnceLock<Box<str>>,
}

const WAITING: u8 = 0;
const RUNNING: u8 = 1;
const WITHDRAWN: u8 = 2;

/// The reason for aborting a script early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AbortReason {
    Not,
    Killed,
    TimeLimit,
}

/// The result of a job.
#[derive(Debug, Default)]
pub(crate) enum JobState {
    #[default]
    Waiting,
    /// The ticket now holds its slots.
    Granted,
    Finished(ScriptReply),
    /// The job was rejected without running.
    Refused(WireError),
    /// The job did not run because a script holding one of its slots exceeded the busy limit. Holds the error message.
    Busy(&'static str),
}

/// A cell that receives a job's result and can be polled from another thread.
#[derive(Debug, Default)]
pub struct JobReply {
    is_settled: AtomicBool,
    state: Mutex<JobState>,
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

    /// Returns the error message for a refused ticket, or `None` if the ticket was granted.
    fn refusal(&self) -> Option<&'static str> {
        match *self.state.lock() {
            JobState::Granted => None,
            JobState::Busy(text) => Some(text),
            _ => Some(super::BUSY),
        }
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job").field("work", &self.work).field("slots", &self.slots).finish_non_exhaustive()
    }
}

impl Job {
    pub(crate) fn new(work: Work, slots: Vec<u16>, now: Duration) -> Arc<Job> {
        Job::of_script(work, slots, None, now)
    }

    pub(super) fn of_script(work: Work, mut slots: Vec<u16>, script: Option<Arc<Script>>, now: Duration) -> Arc<Job> {
        slots.sort_unstable();
        slots.dedup();
        Arc::new(Job {
            work,
            script,
            slots,
            acquired: Mutex::default(),
            missing: AtomicUsize::new(0),
            submitted: now,
            reply: JobReply::default(),
            wake: Mutex::default(),
            phase: AtomicU8::new(WAITING),
            began: AtomicU64::new(0),
            is_suspended: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            end: AtomicU8::new(0),
            function: OnceLock::new(),
        })
    }

    /// Returns whether the job only proposes a metadata change and runs no script.
    pub(super) fn is_proposal(&self) -> bool {
        with_request(&self.request().bytes, |command, _| command.gateway == Gateway::Proposed).unwrap_or(false)
    }

    /// Returns whether a thread has started the job.
    pub(super) fn has_started(&self) -> bool {
        self.phase.load(Relaxed) == RUNNING
    }

    pub(crate) fn set_wake(&self, wake: Wake) {
        *self.wake.lock() = Some(wake);
    }

    pub(crate) fn wake(&self) {
        let wake = self.wake.lock().clone();
        if let Some(wake) = wake {
            wake();
        }
    }

    /// Returns the job's request, or an empty placeholder for a ticket.
    pub(crate) fn request(&self) -> &EncodedRequest {
        static NOTHING: EncodedRequest = EncodedRequest {
            bytes: Vec::new(),
            database: 0,
            version: Version::Resp2,
            is_of_peer: true,
            is_one_slot: false,
            client: 0,
            host: 0,
            writer: 0,
            no_touch: false,
            permissions: None,
            tracks: false,
            remote: None,
        };
        match &self.work {
            Work::Request(request) => request,
            Work::Ticket => &NOTHING,
        }
    }

    pub(super) fn is_ticket(&self) -> bool {
        matches!(self.work, Work::Ticket)
    }

    pub(super) fn is_script(&self) -> bool {
        !self.is_ticket()
    }

    pub(super) fn is_of_peer(&self) -> bool {
        matches!(&self.work, Work::Request(request) if request.is_of_peer)
    }

    pub(super) fn grant(&self) {
        if self.start() {
            self.reply.settle(JobState::Granted);
            self.wake();
        }
    }

    /// Marks the job as running, after which it cannot be withdrawn. Returns `false` if it has already been withdrawn.
    pub(super) fn start(&self) -> bool {
        self.phase.compare_exchange(WAITING, RUNNING, AcqRel, Acquire).is_ok()
    }

    /// Puts a job that has had no effect back into the waiting state, so that it can start again.
    pub(super) fn restart(&self) {
        self.phase.store(WAITING, Release);
    }

    /// Cancels a waiting job. Returns `false` if it has already started.
    pub(super) fn withdraw(&self) -> bool {
        self.phase.compare_exchange(WAITING, WITHDRAWN, AcqRel, Acquire).is_ok()
    }

    pub(super) fn begin(&self, now: Duration) {
        self.began.store(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the queueing and running time from submission until `now`.
    pub(crate) fn stages(&self, now: Duration) -> Stages {
        let took = now.saturating_sub(self.submitted);
        let queue = self.began().saturating_sub(self.submitted).min(took);
        Stages { queue, ..Stages::run(took - queue) }
    }

    pub(crate) fn began(&self) -> Duration {
        Duration::from_nanos(self.began.load(Relaxed))
    }

    /// Sets the suspended flag. The store is sequentially consistent, like the workers' slot announcements, so either
    /// the script sees a worker on its slots or the worker sees that the script has resumed.
    pub(super) fn set_suspended(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, SeqCst);
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(SeqCst)
    }

    pub(super) fn set_overdue(&self) {
        self.is_overdue.store(true, Relaxed);
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Relaxed)
    }

    pub(super) fn has_slot(&self, slot: u16) -> bool {
        self.slots.binary_search(&slot).is_ok() || self.acquired.lock().contains(&slot)
    }

    pub(super) fn all_slots(&self) -> Vec<u16> {
        self.slots.iter().chain(self.acquired.lock().iter()).copied().collect()
    }

    /// Sets whether the script has written, and returns the previous value.
    pub(super) fn set_written(&self, has: bool) -> bool {
        self.has_written.swap(has, Relaxed)
    }

    pub(super) fn has_written(&self) -> bool {
        self.has_written.load(Relaxed)
    }

    /// Records the function's name. If a transaction calls several functions, the first name is kept.
    pub(super) fn set_function(&self, name: &str) {
        let _ = self.function.set(name.into());
    }

    pub(crate) fn function(&self) -> Option<&str> {
        self.function.get().map(|name| &**name)
    }

    pub(super) fn end_by(&self, end: AbortReason) {
        let number = match end {
            AbortReason::Not => return,
            AbortReason::Killed => 1,
            AbortReason::TimeLimit => 2,
        };
        // If the script is aborted more than once, keep the first reason.
        let _ = self.end.compare_exchange(0, number, Relaxed, Relaxed);
    }

    pub(super) fn end(&self) -> AbortReason {
        match self.end.load(Relaxed) {
            0 => AbortReason::Not,
            1 => AbortReason::Killed,
            _ => AbortReason::TimeLimit,
        }
    }
}

/// A reservation in the slot queues for a request that runs on the client's own worker. Dropping it lets the jobs
/// behind it proceed.
pub(crate) struct Ticket {
    scripts: Arc<Scripts>,
    job: Arc<Job>,
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ticket").field("job", &self.job).finish_non_exhaustive()
    }
}

/// The state of a [`Ticket`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TicketState {
    Waiting,
    Granted,
    /// A script holding one of the slots exceeded the busy limit. Holds the error message.
    Busy(&'static str),
}

impl Ticket {
    /// Queues a ticket for `slots`. `wake` is called when it is granted or refused.
    pub fn new(scripts: &Arc<Scripts>, slots: Vec<u16>, now: Duration, wake: Wake) -> Ticket {
        let job = Job::new(Work::Ticket, slots, now);
        scripts.submit(&job, wake);
        Ticket { scripts: Arc::clone(scripts), job }
    }

    pub fn state(&self) -> TicketState {
        match self.job.reply.is_settled() {
            false => TicketState::Waiting,
            true => self.job.reply.refusal().map_or(TicketState::Granted, TicketState::Busy),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.job.withdraw();
        self.scripts.finish(&self.job);
    }
}
