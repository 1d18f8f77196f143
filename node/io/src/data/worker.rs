//! A worker: the state that the tasks of one event loop share, and its background work.
//!
//! `pool.rs` gives each worker a thread and its connections. The simulator runs the same workers on its own network.

use crate::data::dial::Dial;
use crate::data::forward::Links;
use crate::data::prefetch_batch::PrefetchBatch;
use crate::data::reply_queue::Spares;
use crate::data::{api_requests, pubsub_link, replication_link};
use crate::event_loop;
use crate::state::watchdog::Thread;
use crate::state::{Shared, StopPhase};
use crate::sys::allocator;
use crate::sys::waker::TaskNotify;
use dcache_core::Node;
use dcache_core::job::Job;
use dcache_core::script::{LuaVm, Outside};
use dcache_state::clients::Wake;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval between a worker's background maintenance runs, which remove expired keys and dropped slots.
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(10);

/// Replaces `MAINTAIN_INTERVAL` while maintenance runs out of time. The event loop rounds it up to the next millisecond.
const BACKLOG_INTERVAL: Duration = Duration::from_micros(200);

/// Maximum number of maintenance steps per `BACKLOG_INTERVAL`. Requests run between them.
const BACKLOG_STEPS: usize = 3;

/// Approximate interval at which a worker reports progress to the watchdog while the node is idle. It must be short
/// enough to keep the lease (`state/watchdog.rs`).
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_millis(190);

/// Number of progress reports per maintenance run while the node is idle.
const IDLE_ITERATIONS_PER_UPKEEP: u32 = 5;

const PULSE_INTERVAL: Duration = Duration::from_millis(90);

/// Maximum number of bytes per socket read.
const READ_BYTES: usize = 64 << 10;

/// Time allowed for connections to close during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// State shared by the tasks of one worker. It never leaves the worker's thread.
pub struct Worker {
    /// Zero-based index of this worker.
    pub index: usize,
    /// State shared by all threads.
    pub shared: Arc<Shared>,
    /// This worker's data links to other nodes.
    pub links: Links,
    /// The read buffer that this worker's tasks share.
    pub scratch: RefCell<Scratch>,
    /// Pool of empty reply buffers.
    pub spares: Spares,
    /// The current batch of requests whose keys are prefetched together.
    pub prefetch_batch: PrefetchBatch,
    /// The script machine for scripts that are known to be short, which run inline on this worker.
    pub machine: RefCell<LuaVm>,
    /// Signalled when there are writes to send to replicas.
    changed: Notify,
    is_flush_scheduled: Cell<bool>,
    pub(super) dialer: Box<dyn Dial>,
    /// A shared timer for tasks that poll periodically, so that together they wake the thread only once per tick.
    pub pulse: Pulse,
    stopping: Cell<bool>,
    connections: RefCell<BTreeMap<u64, Arc<TaskNotify>>>,
    next_connection: Cell<u64>,
}

/// A timer that ticks every [`PULSE_INTERVAL`], or about once per second while the node is idle.
#[derive(Default)]
pub struct Pulse {
    beat: Notify,
    at: Cell<Option<Instant>>,
}

impl Pulse {
    /// Waits for the next tick.
    pub async fn next(&self) {
        self.beat.notified().await;
    }

    fn beat_when_due(&self) {
        if self.at.get().is_none_or(|at| at.elapsed() >= PULSE_INTERVAL) {
            self.at.set(Some(Instant::now()));
            self.beat.notify_waiters();
        }
    }
}

/// Buffers shared by a worker's tasks. Their contents are valid only until the task yields.
pub struct Scratch {
    /// Buffer for socket reads.
    pub input: Vec<u8>,
}

impl Worker {
    /// Creates a worker. Short scripts use `outside` to log.
    pub fn new(index: usize, shared: Arc<Shared>, dialer: Box<dyn Dial>, outside: Outside) -> Rc<Worker> {
        Rc::new(Worker {
            index,
            links: Links::default(),
            scratch: RefCell::new(Scratch { input: vec![0; READ_BYTES] }),
            spares: Spares::default(),
            prefetch_batch: PrefetchBatch::default(),
            machine: RefCell::new(LuaVm::of_worker(&shared.core, index, outside)),
            changed: Notify::new(),
            is_flush_scheduled: Cell::new(false),
            dialer,
            pulse: Pulse::default(),
            stopping: Cell::new(false),
            connections: RefCell::default(),
            next_connection: Cell::new(0),
            shared,
        })
    }

    /// Does the worker's background work until the node stops. `activity` is its part of [`activity_signals`].
    pub async fn run(self: &Rc<Worker>, activity: &Notify) {
        let core = &self.shared.core;

        event_loop::spawn(replication_link::tend(self.clone(), core.config().workers));
        if self.index == 0 {
            event_loop::spawn(pubsub_link::run(self.clone()));
            event_loop::spawn(api_requests::run(self.clone()));
        }
        event_loop::spawn(flush_when_due(self.clone()));
        event_loop::spawn(drive_rounds(self.clone()));

        let mut stop = self.shared.stop.clone();
        let mut iterated_at = Instant::now();
        let mut iterations = 0;
        let mut has_backlog = false;
        loop {
            let next = match core.is_idle() {
                true => iterated_at + IDLE_PROGRESS_INTERVAL,
                false if has_backlog => iterated_at + BACKLOG_INTERVAL,
                false => iterated_at + MAINTAIN_INTERVAL,
            };
            tokio::select! {
                () = event_loop::sleep_until(next) => {
                    self.shared.watchdog.record_progress(Thread::Worker(self.index), core.monotonic());
                    iterations += 1;
                    if !core.is_idle() || iterations >= IDLE_ITERATIONS_PER_UPKEEP {
                        iterations = 0;
                        has_backlog = self.maintain().await;
                    }
                    iterated_at = Instant::now();
                }
                // The node is no longer idle, so recompute the timer with the shorter interval.
                () = activity.notified() => {}
                _ = stop.wait_for(|stop| *stop >= StopPhase::Orderly) => return,
            }
        }
    }

    /// Closes the worker's connections once they have their replies, and ends its rounds.
    pub async fn finish(&self) {
        self.stopping.set(true);
        for notify in self.connections.borrow().values() {
            notify.notify();
        }

        let core = &self.shared.core;
        let ended = async {
            while !self.connections.borrow().is_empty() || core.has_open_rounds(self.index) {
                core.maintain_rounds(self.index);
                event_loop::sleep(Duration::from_millis(5)).await;
            }
        };
        if event_loop::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!(worker = self.index, "closing connections that did not finish before the shutdown timeout");
        }
    }

    /// Runs a job inline if it is a short script, and otherwise submits it.
    pub fn run_script(&self, job: &Arc<Job>, wake: &Wake) {
        let has_run = self.machine.borrow_mut().run_here(job);
        match has_run {
            true => self.flush_replication(),
            false => self.shared.core.submit(self.index, job, wake.clone()),
        }
    }

    /// Returns `true` once the worker has started to shut down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Registers a connection to be notified when the worker stops. Dropping the returned guard unregisters it.
    pub fn register(self: &Rc<Worker>, notify: Arc<TaskNotify>) -> WorkerListing {
        let id = self.next_connection.get();
        self.next_connection.set(id + 1);
        self.connections.borrow_mut().insert(id, notify);
        WorkerListing { worker: self.clone(), id }
    }

    /// Schedules pending replication messages to be sent once they are due, and after the tasks that are ready now.
    pub fn flush_replication(&self) {
        let replication = self.shared.core.replication();
        if replication.has_changed() && (!self.is_flush_scheduled.replace(true) || replication.is_awaited()) {
            self.changed.notify_one();
        }
    }

    /// Writes the pending replication messages now. A blocked link takes memory even while nothing is received.
    fn write_replication(&self) {
        let shared = &self.shared;
        if shared.replication_links.flush(&shared.core) > 0 {
            shared.memory.check_burst(&shared.core, &shared.buffers);
        }
    }

    /// Runs the periodic maintenance. Returns `true` if some is left.
    async fn maintain(&self) -> bool {
        let core = &self.shared.core;
        let workers = core.config().workers;

        let mut has_backlog = core.maintain(self.index, workers);
        for _ in 1..BACKLOG_STEPS {
            if has_backlog {
                event_loop::yield_now().await;
                has_backlog = core.maintain(self.index, workers);
            }
        }

        self.write_replication();
        self.pulse.beat_when_due();
        if !has_backlog {
            allocator::shrink_cache();
        }
        has_backlog
    }
}

/// A guard that keeps a connection registered with its worker.
pub struct WorkerListing {
    worker: Rc<Worker>,
    id: u64,
}

impl Drop for WorkerListing {
    fn drop(&mut self) {
        self.worker.connections.borrow_mut().remove(&self.id);
    }
}

/// Returns one signal per worker, which is notified when the node stops being idle.
pub fn activity_signals(core: &Node) -> Vec<Arc<Notify>> {
    let signals: Vec<Arc<Notify>> = (0..core.config().workers).map(|_| Arc::default()).collect();

    let all = signals.clone();
    core.on_activity(Arc::new(move || {
        for signal in &all {
            signal.notify_one();
        }
    }));
    signals
}

/// Sends new log entries to the replicas, at the pace that the node allows.
async fn flush_when_due(worker: Rc<Worker>) {
    let core = &worker.shared.core;
    loop {
        worker.changed.notified().await;
        let delay = core.replication().until_flush();
        if !delay.is_zero() {
            // The wait ends early if a client starts to wait for the replicas.
            let _ = event_loop::timeout(delay, worker.changed.notified()).await;
        }
        worker.is_flush_scheduled.set(false);
        worker.write_replication();
    }
}

/// Polls the worker's rounds, and sends their messages and those of script threads.
async fn drive_rounds(worker: Rc<Worker>) {
    let core = &worker.shared.core;
    let due = Arc::new(Notify::new());
    let notify = due.clone();
    core.on_rounds(worker.index, Arc::new(move || notify.notify_one()));

    loop {
        for call in LuaVm::poll_rounds(&worker.machine, core, worker.index) {
            worker.links.call(call, &worker);
        }
        worker.flush_replication();
        event_loop::consume_budget().await;
        due.notified().await;
    }
}
