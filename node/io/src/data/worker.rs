//! Worker threads, and the pool that distributes connections among them.
//!
//! Each worker is one thread with an event loop. A connection never moves to another worker.

use crate::data::dial::Dialer;
use crate::data::forward::{self, Links};
use crate::data::prefetch_batch::PrefetchBatch;
use crate::data::reply_queue::Spares;
use crate::data::{api_requests, connection, pubsub_link, replication_link, script_threads};
use crate::event_loop;
use crate::net::stream::{Incoming, Stream};
use crate::state::OpenLink;
use crate::state::protected_mode;
use crate::state::watchdog::Thread;
use crate::state::{Shared, StopPhase};
use crate::sys::allocator;
use crate::sys::waker::TaskNotify;
use crate::sys::{process, threads};
use dcache_core::ListenerKind;
use dcache_core::job::Job;
use dcache_core::script::{LuaVm, STACK_BYTES};
use dcache_state::clients::Wake;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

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

/// Number of connections beyond the client limit that may be waiting for TLS detection or a handshake.
const ARRIVING_ABOVE_MAX: usize = 64;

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
    pub(super) dialer: Dialer,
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

    fn stop(&self) {
        self.stopping.set(true);
        for notify in self.connections.borrow().values() {
            notify.notify();
        }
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

/// A new connection for a worker to serve.
pub enum Arrival {
    /// A client connection, and the listener that accepted it.
    Client(Incoming, ListenerKind),
    /// A connection from this process, which has all permissions.
    Own(Incoming),
    /// A data link from another node. It counts as open until the [`OpenLink`] guard is dropped.
    Peer(Incoming, OpenLink),
    /// A replication link from another node.
    Replication(Incoming),
}

/// The reason why the worker pool rejected a connection.
pub enum SocketRefused {
    /// The client limit has been reached. Contains the rejected connection.
    Full(Arrival),
    /// The node is shutting down.
    Stopping,
}

/// A handle for distributing new connections among the workers.
#[derive(Clone)]
pub struct WorkerPool {
    workers: Arc<Vec<WorkerHandle>>,
    clients_max: usize,
    /// Number of accepted clients that have not been passed to a worker yet.
    arriving: Arc<AtomicUsize>,
    /// Number of clients that are served outside the workers.
    reserved: Arc<AtomicUsize>,
}

struct WorkerHandle {
    arrivals: mpsc::UnboundedSender<Arrival>,
    connections: Arc<AtomicUsize>,
}

/// A permit that counts an accepted client as pending until it is dropped.
pub struct ArrivalPermit(WorkerPool);

impl ArrivalPermit {
    /// Returns the pool that issued this permit.
    pub fn pool(&self) -> &WorkerPool {
        &self.0
    }
}

impl Drop for ArrivalPermit {
    fn drop(&mut self) {
        self.0.arriving.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A permit that counts a connection towards the client limit until it is dropped.
pub struct ClientPermit(Arc<AtomicUsize>);

impl Drop for ClientPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WorkerPool {
    /// Returns the number of further clients that the limit allows, on all ports together.
    pub fn room(&self) -> usize {
        // Pending TLS handshakes hold file descriptors too. The caller may be one of them.
        let pending = self.arriving.load(Ordering::Relaxed).saturating_sub(ARRIVING_ABOVE_MAX + 1);
        self.clients_max.saturating_sub(self.served() + pending)
    }

    /// Returns a permit for a client that no worker will serve, or `None` if the client limit has been reached.
    pub fn reserve(&self) -> Option<ClientPermit> {
        if self.room() == 0 {
            return None;
        }

        self.reserved.fetch_add(1, Ordering::Relaxed);
        Some(ClientPermit(self.reserved.clone()))
    }

    fn served(&self) -> usize {
        let on_workers: usize = self.workers.iter().map(|handle| handle.connections.load(Ordering::Relaxed)).sum();
        on_workers + self.reserved.load(Ordering::Relaxed)
    }

    /// Returns a permit for a client that is not ready for a worker yet, or `None` if there are too many clients.
    ///
    /// A few permits are issued beyond the client limit, so that those clients can be sent an error.
    pub fn arrive(&self) -> Option<ArrivalPermit> {
        let served = self.served();
        let arriving = ArrivalPermit(self.clone());
        let before = self.arriving.fetch_add(1, Ordering::Relaxed);
        (served + before < self.clients_max + ARRIVING_ABOVE_MAX).then_some(arriving)
    }

    /// Passes a connection to the worker with the fewest connections. Returns a client connection in the error if the
    /// client limit has been reached.
    pub fn give(&self, arrival: Arrival) -> Result<(), SocketRefused> {
        if matches!(arrival, Arrival::Client(..)) && self.room() == 0 {
            return Err(SocketRefused::Full(arrival));
        }
        let least = self.workers.iter().min_by_key(|handle| handle.connections.load(Ordering::Relaxed));
        let Some(handle) = least else { return Err(SocketRefused::Stopping) };
        handle.connections.fetch_add(1, Ordering::Relaxed);
        // Sending fails only after the worker has stopped.
        handle.arrivals.send(arrival).map_err(|_| SocketRefused::Stopping)
    }
}

/// Starts `count` worker threads. Each runs until the stop signal is received and its connections have closed.
pub fn start(shared: &Arc<Shared>, count: usize, clients_max: usize) -> io::Result<(WorkerPool, Vec<JoinHandle<()>>)> {
    let mut pool = Vec::new();
    let mut running = Vec::new();
    let dialer = Dialer::start(shared.clone())?;

    let activity: Vec<Arc<Notify>> = (0..count).map(|_| Arc::default()).collect();
    let all = activity.clone();
    shared.core.on_activity(Arc::new(move || {
        for worker in &all {
            worker.notify_one();
        }
    }));

    for (index, activity) in activity.into_iter().enumerate() {
        let (arrivals, incoming) = mpsc::unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));
        pool.push(WorkerHandle { arrivals, connections: connections.clone() });

        let shared = shared.clone();
        let dialer = dialer.clone();
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        let body = move || run(index, count, shared, dialer, incoming, (connections, activity));
        running.push(threads::spawn_by(builder, &format!("worker-{index}"), body)?);
    }

    let pool = WorkerPool { workers: Arc::new(pool), clients_max, arriving: Arc::default(), reserved: Arc::default() };
    Ok((pool, running))
}

fn run(
    index: usize,
    count: usize,
    shared: Arc<Shared>,
    dialer: Dialer,
    mut incoming: mpsc::UnboundedReceiver<Arrival>,
    (connections, activity): (Arc<AtomicUsize>, Arc<Notify>),
) {
    shared.watchdog.attach_worker(index);

    let machine = LuaVm::of_worker(&shared.core, index, script_threads::OUTSIDE);
    let worker = Rc::new(Worker {
        index,
        shared,
        links: Links::default(),
        scratch: RefCell::new(Scratch { input: vec![0; READ_BYTES] }),
        spares: Spares::default(),
        prefetch_batch: PrefetchBatch::default(),
        machine: RefCell::new(machine),
        changed: Notify::new(),
        is_flush_scheduled: Cell::new(false),
        dialer,
        pulse: Pulse::default(),
        stopping: Cell::new(false),
        connections: RefCell::default(),
        next_connection: Cell::new(0),
    });

    allocator::enable_cache();
    let shared = worker.shared.clone();
    event_loop::on_receive(Box::new(move || shared.memory.check_burst(&shared.core, &shared.buffers)));

    let served = event_loop::block_on(async move {
        event_loop::spawn(replication_link::tend(worker.clone(), count));
        if index == 0 {
            event_loop::spawn(pubsub_link::run(worker.clone()));
            event_loop::spawn(api_requests::run(worker.clone()));
        }
        event_loop::spawn(flush_when_due(worker.clone()));
        event_loop::spawn(drive_rounds(worker.clone()));

        let mut stop = worker.shared.stop.clone();
        let mut iterated_at = Instant::now();
        let mut iterations = 0;
        let mut has_backlog = false;
        loop {
            let next = match worker.shared.core.is_idle() {
                true => iterated_at + IDLE_PROGRESS_INTERVAL,
                false if has_backlog => iterated_at + BACKLOG_INTERVAL,
                false => iterated_at + MAINTAIN_INTERVAL,
            };
            tokio::select! {
                arrival = incoming.recv() => match arrival {
                    Some(arrival) => welcome(arrival, &worker, &connections),
                    None => break,
                },
                () = event_loop::sleep_until(next) => {
                    worker.shared.watchdog.record_progress(Thread::Worker(index), process::monotonic());
                    iterated_at = Instant::now();
                    iterations += 1;
                    if worker.shared.core.is_idle() && iterations < IDLE_ITERATIONS_PER_UPKEEP {
                        continue;
                    }

                    iterations = 0;
                    has_backlog = worker.shared.core.maintain(index, count);
                    for _ in 1..BACKLOG_STEPS {
                        if has_backlog {
                            event_loop::yield_now().await;
                            has_backlog = worker.shared.core.maintain(index, count);
                        }
                    }

                    worker.write_replication();
                    worker.pulse.beat_when_due();
                    if !has_backlog {
                        allocator::shrink_cache();
                    }
                    iterated_at = Instant::now();
                }
                // The node is no longer idle, so recompute the timer with the shorter interval.
                () = activity.notified() => {}
                _ = stop.wait_for(|stop| *stop >= StopPhase::Orderly) => break,
            }
        }

        worker.stop();
        let ended = async {
            while !worker.connections.borrow().is_empty() || worker.shared.core.has_open_rounds(index) {
                worker.shared.core.maintain_rounds(index);
                event_loop::sleep(Duration::from_millis(5)).await;
            }
        };
        if event_loop::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!(worker = index, "closing connections that did not finish before the shutdown timeout");
        }
    });
    served.expect("the worker's event loop failed");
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

fn welcome(arrival: Arrival, worker: &Rc<Worker>, connections: &Arc<AtomicUsize>) {
    /// A guard that decrements the worker's connection count, however the task ends.
    struct Counted(Arc<AtomicUsize>);
    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::Relaxed);
        }
    }

    let counted = Counted(connections.clone());
    let worker = worker.clone();
    // One async block: a nested one would add a call to every poll, and a second copy of its state to the task.
    event_loop::spawn(async move {
        let _counted = counted;
        let register = |incoming| {
            Stream::on_worker(incoming).inspect_err(|error| tracing::warn!("cannot serve a new connection: {error}"))
        };

        let listener_kind = if let Arrival::Client(_, kind) = arrival { Some(kind) } else { None };
        match arrival {
            Arrival::Client(incoming, _) | Arrival::Own(incoming) => {
                let Ok(stream) = register(incoming) else { return };
                connection::serve(stream, listener_kind, worker).await
            }
            Arrival::Peer(incoming, _open) => {
                let Ok(stream) = register(incoming) else { return };
                forward::serve(stream, worker).await
            }
            Arrival::Replication(incoming) => {
                let Ok(stream) = register(incoming) else { return };
                replication_link::serve(stream, worker).await
            }
        }
    });
}

/// Passes a client to a worker, or rejects it with an error because of protected mode or the client limit.
pub fn admit(incoming: Incoming, listener_kind: ListenerKind, pool: &WorkerPool, shared: &Shared) {
    shared.connections.of(listener_kind).accept(incoming.session.is_some());
    let ends = || (incoming.stream.peer_addr(), incoming.stream.local_addr());
    let is_remote = || matches!(ends(), (Ok(remote), Ok(local)) if protected_mode::is_remote(remote, local));
    if let Some(refusal) = protected_mode::refusal(shared, listener_kind, is_remote) {
        shared.core.clients().refuse();
        return incoming.refuse(refusal.as_bytes());
    }

    // During shutdown, close without an error. Clients retry on another node after a closed connection, but not after
    // an error reply.
    if let Err(SocketRefused::Full(Arrival::Client(incoming, _))) = pool.give(Arrival::Client(incoming, listener_kind))
    {
        shared.core.clients().refuse();
        // Use the standard error of the client's protocol.
        incoming.refuse(match listener_kind {
            ListenerKind::Memcached => b"ERROR Too many open connections\r\n",
            _ => b"-ERR max number of clients reached\r\n",
        });
    }
}
