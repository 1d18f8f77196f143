//! Lua scripting (`EVAL`, `FCALL` and related commands): the jobs, limits and script cache that all threads share.
//!
//! ```text
//! session or link ─ EVAL ─► Job ─► locks ─► a script thread's LuaVm ─► reply ─► wakes the connection
//! ```
//!
//! Scripts can run for a long time, so they run on dedicated script threads ([`LuaVm::run_next`]), each with its own
//! Lua state. While a script holds a slot, nothing else runs on that slot (see `attempt.rs`); other slots are unaffected.
//! As a fast path, the worker that received a script runs it directly (`session/scripts.rs`) if its slots are free and
//! it has repeatedly finished quickly. If it then takes too long or has to wait, it is undone and restarts on a thread.
//! The scripts of a pipeline that spans nodes run on workers too, as calls of one round (`in_round.rs`).
//!
//! Scripts act through ordinary commands, so replication, events and memory limits apply as usual. Once a script
//! exceeds the *busy limit*, requests that wait for its slots get `-BUSY`. `SCRIPT KILL` aborts a script that has not
//! written anything, and any script is aborted at the *time limit*. This crate never reads a clock itself: the caller
//! passes the time to [`Scripts::sweep`] every few milliseconds.
//!
//! The Lua runtime is in [`machine`] and its libraries are in [`dcache_lua`]. `gateway/scripts.rs` finds scripts that
//! only other nodes have cached.

mod ahead;
pub(crate) mod attempt;
pub(crate) mod cache;
pub(crate) mod change;
pub(crate) mod convert;
pub(crate) mod declared;
mod execute;
pub(crate) mod functions;
pub(crate) mod in_round;
pub(crate) mod library;
pub(crate) mod loop_free;
pub(crate) mod machine;
mod owners;
mod publish;
pub(crate) mod queue;
mod random;
mod recent;
pub(crate) mod remote;
mod repeats;
pub(crate) mod run;
mod stack;
mod strings;
mod unlocked;

pub use change::Proposal;
pub use machine::{LuaVm, Outside};

use crate::job::{AbortReason, Job};
use cache::Cache;
use dcache_protocol::error::WireError;
use dcache_replication::unlogged::UndeclaredWrites;
use dcache_state::clients::Wake;
use dcache_state::clients::memory::ClientMemory;
use dcache_state::locks::{Denial, Holder};
use parking_lot::Mutex;
use queue::ScriptQueue;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Number of script threads per node, which limits how many long scripts can run concurrently. Most of the threads are
/// usually asleep.
pub const THREADS_MAX: usize = 16;

/// Stack size of every thread that compiles or runs scripts. Pages become resident only when a script reaches them.
///
/// The worst case is Lua's limit of 200 nested C calls, with JSON at its depth limit in the innermost one. The other
/// depth limits do not add to that, because the code that they bound never calls back into the script. On x86-64 it takes
/// about 3 MiB in a release build, and 22 MiB unoptimised.
pub const STACK_BYTES: usize = if cfg!(debug_assertions) { 64 << 20 } else { 8 << 20 };

/// Running time after which a script counts as long-running. Another thread then takes over the queue, and the script
/// can be killed.
const LONG: Duration = Duration::from_millis(20);

/// Limits on the size and age of a batch of client wake-ups. They are batched because waking a client's thread costs
/// about as much as a short script.
const WAKES_GATHERED_MAX: usize = 256;
const WAKES_GATHERED_FOR: Duration = Duration::from_micros(500);

/// Maximum time that a forwarded request waits for its keys before its sender is asked to retry.
pub(crate) const PEER_WAITS: Duration = Duration::from_secs(1);

/// Default busy limit. `TIME_MAX_MS` is the default time limit.
const BUSY_MS: u64 = 5000;
const TIME_MAX_MS: u64 = 30_000;

pub(crate) const BUSY: &str = "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
pub(crate) const BUSY_WITH_FUNCTION: &str =
    "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.";

/// Returns the `BUSY` error for requests that are blocked by `job`.
fn busy_with(job: &Job) -> &'static str {
    if job.function().is_some() { BUSY_WITH_FUNCTION } else { BUSY }
}

/// The scripting state that all workers and script threads of a node share.
#[derive(Debug)]
pub struct Scripts {
    pub(crate) queue: ScriptQueue,
    pub(crate) cache: Mutex<Cache>,
    /// The cache's counters of flushes and of all changes, readable without locking the cache.
    flushes: Arc<AtomicU64>,
    changes: Arc<AtomicU64>,
    /// The job running on each script thread, followed by the job running on each worker.
    running: Box<[RunningJob]>,
    completed: Box<[Mutex<CompletedJobs>]>,
    wake: WakeCell,
    proposals: change::PendingProposals,
    pub(crate) repeats: repeats::Repeats,
    pub(crate) remote_calls: remote::RemoteCalls,
    pub(crate) undeclared_writes: UndeclaredWrites,
    busy_ms: AtomicU64,
    time_max_ms: AtomicU64,
}

/// One thread's current job and the size of its Lua state, on a cache line of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct RunningJob {
    job: Mutex<Option<Arc<Job>>>,
    lua_bytes: AtomicU64,
}

/// One thread's finished jobs, whose clients are woken in a batch.
#[derive(Debug, Default)]
struct CompletedJobs {
    jobs: Vec<Arc<Job>>,
    /// Time at which the first job was added.
    since: Duration,
}

#[derive(Default)]
struct WakeCell(OnceLock<Wake>);

impl std::fmt::Debug for WakeCell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WakeCell")
    }
}

/// The outcome of `SCRIPT KILL` or `FUNCTION KILL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Killed {
    Yes,
    /// Every long-running script has already written.
    Unkillable,
    /// The killable scripts need the other kill command (`SCRIPT` or `FUNCTION`). Holds the error message.
    Other(&'static str),
    NoneRuns,
}

impl Scripts {
    /// Creates the state. `workers` includes the script threads. They come last in the node's worker numbering, but
    /// first in this type's arrays.
    pub(crate) fn new(workers: usize, threads: usize, memory: &Arc<ClientMemory>) -> Scripts {
        let cache = Cache::new(memory);
        Scripts {
            queue: ScriptQueue::new(threads),
            flushes: Arc::clone(cache.flushes()),
            changes: Arc::clone(cache.changes()),
            cache: Mutex::new(cache),
            running: (0..workers).map(|_| RunningJob::default()).collect(),
            completed: (0..THREADS_MAX).map(|_| Mutex::default()).collect(),
            wake: WakeCell::default(),
            proposals: change::PendingProposals::default(),
            repeats: repeats::Repeats::default(),
            remote_calls: remote::RemoteCalls::default(),
            undeclared_writes: UndeclaredWrites::default(),
            busy_ms: AtomicU64::new(BUSY_MS),
            time_max_ms: AtomicU64::new(TIME_MAX_MS),
        }
    }

    /// Sets the callback that wakes a sleeping script thread.
    pub fn on_work(&self, wake: Wake) {
        // Called once, when the threads start.
        let _ = self.wake.0.set(wake);
    }

    /// Queues a job that holds its locks for a thread.
    fn run_soon(&self, job: &Arc<Job>) {
        self.wake_if(self.queue.push(Arc::clone(job)));
    }

    fn set_blocked(&self, is_blocked: bool) {
        self.wake_if(self.queue.set_blocked(is_blocked));
    }

    fn wake_if(&self, wants_thread: bool) {
        if wants_thread && let Some(wake) = self.wake.0.get() {
            wake();
        }
    }

    pub(crate) fn begin(&self, thread: usize, job: &Arc<Job>, now: Duration) {
        job.begin(now);
        if let Some(place) = self.running.get(thread) {
            *place.job.lock() = Some(Arc::clone(job));
        }
    }

    pub(crate) fn end(&self, thread: usize) {
        if let Some(place) = self.running.get(thread) {
            *place.job.lock() = None;
        }
    }

    fn running(&self) -> Vec<Arc<Job>> {
        self.running.iter().filter_map(|place| place.job.lock().clone()).collect()
    }

    /// Adds a finished job to its thread's wake-up batch, and wakes the batch if it is full or old enough.
    pub(crate) fn note_completed(&self, thread: usize, job: Arc<Job>, now: Duration) {
        let Some(completed) = self.completed.get(thread) else { return job.wake() };
        let is_due = {
            let mut completed = completed.lock();
            if completed.jobs.is_empty() {
                completed.since = now;
            }
            completed.jobs.push(job);
            completed.jobs.len() >= WAKES_GATHERED_MAX || now.saturating_sub(completed.since) >= WAKES_GATHERED_FOR
        };
        if is_due {
            self.wake_completed(thread);
        }
    }

    pub(crate) fn wake_completed(&self, thread: usize) {
        let Some(completed) = self.completed.get(thread) else { return };
        let jobs = std::mem::take(&mut completed.lock().jobs);
        for job in &jobs {
            job.wake();
        }
    }

    /// Wakes the clients of finished jobs, in case their thread has moved on to a long job. Every worker calls this,
    /// because any one worker may be busy too.
    pub(crate) fn wake_forgotten(&self) {
        if self.queue.is_used() {
            for thread in 0..THREADS_MAX {
                self.wake_completed(thread);
            }
        }
    }

    /// Returns the error for a request that cannot queue for its keys and has waited too long.
    pub(crate) fn busy_error(&self) -> WireError {
        self.running().first().map_or(Denial::TimedOut, |job| Denial::Busy(busy_with(job))).into()
    }

    /// Returns whether scripts are active or were recently, or whether a committed proposal is waiting to be applied.
    pub(crate) fn needs_upkeep(&self) -> bool {
        self.queue.is_used() || self.proposals.are_awaited()
    }

    /// Enforces the time limit on running jobs. Returns those that have exceeded the busy limit, each with the error for
    /// the requests behind it.
    pub(crate) fn sweep(&self, now: Duration) -> Vec<(Holder, &'static str)> {
        if !self.queue.is_used() {
            return Vec::new();
        }

        let running = self.running();
        let older_than = |age| running.iter().filter(move |job| now.saturating_sub(job.began()) >= age);
        for job in older_than(self.time_limit()).filter(|job| job.is_timed.load(Relaxed)) {
            job.end_by(AbortReason::TimeLimit);
        }

        self.wake_if(self.queue.set_stuck(older_than(LONG).count()));
        older_than(self.busy_limit().max(LONG)).map(|job| (job.holder(), busy_with(job))).collect()
    }

    /// Stops every running job, because the node is shutting down.
    pub(crate) fn stop_all(&self) {
        for job in self.running() {
            job.end_by(AbortReason::Shutdown);
        }
    }

    /// Handles `SCRIPT KILL` or `FUNCTION KILL`: aborts long-running scripts that have not written anything.
    pub(crate) fn kill(&self, functions: bool, now: Duration) -> Killed {
        let is_long = |job: &Arc<Job>| now.saturating_sub(job.began()) >= LONG;
        let long: Vec<Arc<Job>> = self.running().into_iter().filter(is_long).collect();
        if long.is_empty() {
            return Killed::NoneRuns;
        }
        let mut killed = Killed::Unkillable;
        for job in long.iter().filter(|job| !job.has_written()) {
            if job.function().is_some() == functions {
                job.end_by(AbortReason::Killed);
                killed = Killed::Yes;
            } else if killed == Killed::Unkillable {
                killed = Killed::Other(busy_with(job));
            }
        }
        killed
    }

    /// Returns the longest-running function call, if any.
    pub(crate) fn running_function(&self) -> Option<Arc<Job>> {
        let functions = self.running().into_iter().filter(|job| job.function().is_some());
        functions.min_by_key(|job| job.began())
    }

    /// Returns the running time after which a script causes `BUSY` errors, or `Duration::MAX` if that limit is
    /// disabled.
    pub fn busy_limit(&self) -> Duration {
        match self.busy_ms.load(Relaxed) {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms),
        }
    }

    /// Returns the running time after which a script is aborted.
    pub fn time_limit(&self) -> Duration {
        Duration::from_millis(self.time_max_ms.load(Relaxed))
    }

    pub(crate) fn set_busy_ms(&self, ms: u64) {
        self.busy_ms.store(ms, Relaxed);
    }

    pub(crate) fn busy_ms(&self) -> u64 {
        self.busy_ms.load(Relaxed)
    }

    pub(crate) fn set_time_max_ms(&self, ms: u64) {
        self.time_max_ms.store(ms, Relaxed);
    }

    pub(crate) fn time_max_ms(&self) -> u64 {
        self.time_max_ms.load(Relaxed)
    }

    pub(crate) fn lua_bytes(&self) -> u64 {
        self.running.iter().map(|thread| thread.lua_bytes.load(Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests;
