//! Workers: one thread each with a current_thread runtime; a connection stays with its worker for life.
//!
//! One acceptor thread takes new connections on both client doors and hands each to the worker with the fewest: clients of
//! a cache hold few long connections, and the kernel's own spreading (`SO_REUSEPORT`) leaves cores uneven, besides letting a
//! second process take the same port unnoticed. That is one hop in a connection's life, none per request.

use crate::data::forward::{self, Links};
use crate::data::prefetch_batch::Round;
use crate::data::reply_queue::Spares;
use crate::data::tls_acceptor::ClientAcceptor;
use crate::data::{api_requests, connection, pubsub_link, replication_link, script_threads};
use crate::net::stream::{Incoming, Stream};
use crate::state::OpenLink;
use crate::state::protected_mode;
use crate::state::watchdog::Thread;
use crate::state::{Shared, StopPhase};
use crate::sys::waker::{BatchWaker, TaskNotify};
use crate::sys::{process, sockets, threads, timers};
use dcache_core::ListenerKind;
use dcache_core::clients::Wake;
use dcache_core::script::{Job, Machine};
use dcache_protocol::tls::TlsMode;
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

/// How often each worker does its share of background work (expiry, dropped slots).
const MAINTAIN_INTERVAL: Duration = Duration::from_millis(10);

/// How often a worker's turn is marked while the node rests, about: often enough for the lease (`turns.rs`).
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_millis(150);

/// After so many of these turns the rest of its upkeep follows.
const IDLE_ITERATIONS_PER_UPKEEP: u32 = 5;

const PULSE_INTERVAL: Duration = Duration::from_millis(90);

/// Bytes read from a socket at once.
const READ_BYTES: usize = 64 << 10;

/// How long connections may take to end when the node stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// Clients on their way to a worker when the node has all the clients it may have.
const ARRIVING_ABOVE_MAX: usize = 64;

/// What a worker's tasks share; never leaves its thread.
pub struct Worker {
    pub index: usize,
    pub shared: Arc<Shared>,
    pub links: Links,
    pub scratch: RefCell<Scratch>,
    pub spares: Spares,
    pub round: Round,
    /// Runs scripts that are known to be short.
    machine: RefCell<Machine>,
    /// Something was written that other nodes are to have copies of.
    changed: Notify,
    /// Wakes tasks of this worker from other threads.
    pub batch_waker: Arc<BatchWaker>,
    /// For tasks that look at something from time to time: together they wake the thread as often as one does.
    pub pulse: Pulse,
    stopping: Cell<bool>,
    connections: RefCell<BTreeMap<u64, Arc<TaskNotify>>>,
    next_connection: Cell<u64>,
}

/// Beats every [`PULSE_INTERVAL`], and about once a second while the node rests.
#[derive(Default)]
pub struct Pulse {
    beat: Notify,
    at: Cell<Option<Instant>>,
}

impl Pulse {
    /// Waits for the next beat.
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

/// Buffers used within one turn of one task.
pub struct Scratch {
    pub input: Vec<u8>,
}

impl Worker {
    /// As `wake`, from whatever thread, together with what else wakes tasks of this worker then.
    pub fn gathered(&self, wake: Wake) -> Wake {
        let batch_waker = self.batch_waker.clone();
        Arc::new(move || batch_waker.wake(&wake))
    }

    /// Runs a script here and now if it is a short one and nothing is before it. True: it is answered.
    pub fn run_short(&self, job: &Arc<Job>) -> bool {
        self.machine.borrow_mut().run_here(job)
    }

    /// Has a script run, here or on a thread.
    pub fn run_script(&self, job: &Arc<Job>, wake: &Wake) {
        match self.run_short(job) {
            true => self.flush_replication(),
            false => self.shared.core.scripts().submit(job, wake.clone()),
        }
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Has the connection woken when the worker stops, until the returned guard drops.
    pub fn register(self: &Rc<Worker>, notify: Arc<TaskNotify>) -> WorkerListing {
        let id = self.next_connection.get();
        self.next_connection.set(id + 1);
        self.connections.borrow_mut().insert(id, notify);
        WorkerListing { worker: self.clone(), id }
    }

    /// Has copies sent once every task that is ready now had its turn.
    pub fn flush_replication(&self) {
        if self.shared.core.replication().has_changed() {
            self.changed.notify_one();
        }
    }

    fn stop(&self) {
        self.stopping.set(true);
        self.connections.borrow().values().for_each(|notify| notify.notify());
    }
}

/// A connection's place in its worker's list.
pub struct WorkerListing {
    worker: Rc<Worker>,
    id: u64,
}

impl Drop for WorkerListing {
    fn drop(&mut self) {
        self.worker.connections.borrow_mut().remove(&self.id);
    }
}

/// A socket for a worker to serve.
pub enum Arrival {
    Client(Incoming, ListenerKind),
    /// A data link from another node. It counts as open until the guard is dropped.
    Peer(Incoming, OpenLink),
    Replication(Incoming),
}

/// Why a socket is not served.
pub enum SocketRefused {
    /// As many clients are connected as may be.
    Full(Arrival),
    /// The node stops.
    Stopping,
}

/// Hands sockets to workers.
#[derive(Clone)]
pub struct WorkerPool {
    workers: Arc<Vec<WorkerHandle>>,
    clients_max: usize,
    /// Clients that are on their way to a worker.
    arriving: Arc<AtomicUsize>,
}

struct WorkerHandle {
    arrivals: mpsc::UnboundedSender<Arrival>,
    connections: Arc<AtomicUsize>,
}

/// A client's place among those on their way to a worker, until it drops.
pub struct ArrivalPermit(WorkerPool);

impl ArrivalPermit {
    pub fn pool(&self) -> &WorkerPool {
        &self.0
    }
}

impl Drop for ArrivalPermit {
    fn drop(&mut self) {
        self.0.arriving.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WorkerPool {
    /// A place for a client that a worker cannot serve yet; none: there are too many. A few more than may be clients have one, to be
    /// told that the node is full.
    pub fn arrive(&self) -> Option<ArrivalPermit> {
        let served: usize = self.workers.iter().map(|handle| handle.connections.load(Ordering::Relaxed)).sum();
        let arriving = ArrivalPermit(self.clone());
        let before = self.arriving.fetch_add(1, Ordering::Relaxed);
        (served + before < self.clients_max + ARRIVING_ABOVE_MAX).then_some(arriving)
    }

    /// Gives the socket to the worker with the fewest. It comes back when the node has all the clients it may have.
    pub fn give(&self, arrival: Arrival) -> Result<(), SocketRefused> {
        let loads = self.workers.iter().map(|handle| handle.connections.load(Ordering::Relaxed));
        if matches!(arrival, Arrival::Client(..)) && loads.sum::<usize>() >= self.clients_max {
            return Err(SocketRefused::Full(arrival));
        }
        let least = self.workers.iter().min_by_key(|handle| handle.connections.load(Ordering::Relaxed));
        let Some(handle) = least else { return Err(SocketRefused::Stopping) };
        handle.connections.fetch_add(1, Ordering::Relaxed);
        // Workers take sockets until they stop.
        handle.arrivals.send(arrival).map_err(|_| SocketRefused::Stopping)
    }
}

/// Starts the workers; they run until the stop signal and their connections' end.
pub fn start(shared: &Arc<Shared>, count: usize, clients_max: usize) -> io::Result<(WorkerPool, Vec<JoinHandle<()>>)> {
    let mut pool = Vec::new();
    let mut running = Vec::new();
    let activity: Vec<Arc<Notify>> = (0..count).map(|_| Arc::default()).collect();
    let all = activity.clone();
    shared.core.on_activity(Arc::new(move || all.iter().for_each(|worker| worker.notify_one())));
    for (index, activity) in activity.into_iter().enumerate() {
        let (arrivals, incoming) = mpsc::unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));
        pool.push(WorkerHandle { arrivals, connections: connections.clone() });
        let shared = shared.clone();
        let builder = std::thread::Builder::new().stack_size(script_threads::STACK_BYTES);
        let body = move || run(index, count, shared, incoming, (connections, activity));
        running.push(threads::spawn_by(builder, &format!("worker-{index}"), body)?);
    }
    Ok((WorkerPool { workers: Arc::new(pool), clients_max, arriving: Arc::default() }, running))
}

fn run(
    index: usize,
    count: usize,
    shared: Arc<Shared>,
    mut incoming: mpsc::UnboundedReceiver<Arrival>,
    (connections, activity): (Arc<AtomicUsize>, Arc<Notify>),
) {
    timers::begin(Instant::now());
    // Its tasks are local as they are, without the queue and the wake-ups of a `LocalSet` in between.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build_local(Default::default()) {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!("worker {index} has no runtime: {error}");
            return;
        }
    };
    let machine = Machine::of_worker(&shared.core, index, script_threads::OUTSIDE);
    let worker = Rc::new(Worker {
        index,
        shared,
        links: Links::default(),
        scratch: RefCell::new(Scratch { input: vec![0; READ_BYTES] }),
        spares: Spares::default(),
        round: Round::default(),
        machine: RefCell::new(machine),
        changed: Notify::new(),
        batch_waker: Arc::default(),
        pulse: Pulse::default(),
        stopping: Cell::new(false),
        connections: RefCell::default(),
        next_connection: Cell::new(0),
    });
    runtime.block_on(async {
        tokio::task::spawn_local(replication_link::tend(worker.clone(), count));
        if index == 0 {
            tokio::task::spawn_local(pubsub_link::run(worker.clone()));
            tokio::task::spawn_local(api_requests::run(worker.clone()));
        }
        let batch_waker = worker.batch_waker.clone();
        tokio::task::spawn_local(async move { batch_waker.run().await });
        let sender = worker.clone();
        tokio::task::spawn_local(async move {
            loop {
                sender.changed.notified().await;
                sender.shared.replication_links.flush(&sender.shared.core);
            }
        });
        let mut stop = worker.shared.stop.clone();
        let (mut iterated_at, mut iterations) = (Instant::now(), 0);
        loop {
            let next = match worker.shared.core.is_idle() {
                true => timers::after(iterated_at, IDLE_PROGRESS_INTERVAL),
                false => iterated_at + MAINTAIN_INTERVAL,
            };
            tokio::select! {
                arrival = incoming.recv() => match arrival {
                    Some(arrival) => welcome(arrival, &worker, &connections),
                    None => break,
                },
                () = tokio::time::sleep_until(next) => {
                    worker.shared.watchdog.record_progress(Thread::Worker(index), process::monotonic());
                    iterated_at = Instant::now();
                    iterations += 1;
                    if worker.shared.core.is_idle() && iterations < IDLE_ITERATIONS_PER_UPKEEP {
                        continue;
                    }
                    iterations = 0;
                    worker.shared.core.maintain(index, count);
                    worker.shared.replication_links.flush(&worker.shared.core);
                    worker.pulse.beat_when_due();
                    iterated_at = Instant::now();
                }
                // Then it has less time.
                () = activity.notified() => {}
                _ = stop.wait_for(|stop| *stop >= StopPhase::Orderly) => break,
            }
        }
        worker.stop();
        let ended = async {
            while !worker.connections.borrow().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!(worker = index, "connections did not end in time and are closed");
        }
    });
}

fn welcome(arrival: Arrival, worker: &Rc<Worker>, connections: &Arc<AtomicUsize>) {
    /// Counts a connection out however its task ends.
    struct Counted(Arc<AtomicUsize>);
    impl Drop for Counted {
        fn drop(&mut self) {
            self.0.fetch_sub(1, Ordering::Relaxed);
        }
    }
    let counted = Counted(connections.clone());
    let worker = worker.clone();
    let served = async move {
        let _counted = counted;
        match arrival {
            Arrival::Client(incoming, listener_kind) => {
                connection::serve(Stream::new(incoming)?, listener_kind, worker).await
            }
            Arrival::Peer(incoming, _open) => forward::serve(Stream::new(incoming)?, worker).await,
            Arrival::Replication(incoming) => replication_link::serve(Stream::new(incoming)?, worker).await,
        }
        io::Result::Ok(())
    };
    tokio::task::spawn_local(async move {
        if let Err(error) = served.await {
            tracing::warn!("a new connection cannot be served: {error}");
        }
    });
}

/// Accepts clients on all `listeners` until the node stops.
///
/// The future is boxed so that it is compiled, and optimised, in this crate instead of the caller's.
pub fn accept_all(
    listeners: Vec<(TcpListener, ListenerKind)>,
    pool: WorkerPool,
    acceptor: Option<Arc<ClientAcceptor>>,
    shared: Arc<Shared>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    let listeners = listeners.into_iter().flat_map(|(listener, listener_kind)| {
        sockets::with_beside(listener).into_iter().map(move |listener| (listener, listener_kind))
    });
    let accept =
        |(listener, listener_kind)| accept(listener, listener_kind, pool.clone(), acceptor.clone(), shared.clone());
    Box::pin(join_all(listeners.map(accept)).map(drop))
}

/// Accepts on one client door until the stop signal. With an `acceptor` the door may take TLS.
async fn accept(
    listener: TcpListener,
    listener_kind: ListenerKind,
    pool: WorkerPool,
    acceptor: Option<Arc<ClientAcceptor>>,
    shared: Arc<Shared>,
) {
    let acceptor = acceptor.filter(|acceptor| acceptor.mode(listener_kind) != TlsMode::Off);
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!("cannot accept clients: {error}");
            return;
        }
    };
    let mut stop = shared.stop.clone();
    let mut refusals = sockets::Refusals::of(match listener_kind {
        ListenerKind::Gateway => "the gateway",
        ListenerKind::Cluster => "the cluster door",
        ListenerKind::Memcached => "memcached's door",
        ListenerKind::Peer => "the peers door",
    });
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.wait_for(|stop| *stop >= StopPhase::Orderly) => return,
        };
        match accepted {
            Ok((stream, _)) => {
                if let Err(error) = sockets::tune_client(&stream) {
                    tracing::debug!("a client left at once: {error}");
                    continue;
                }
                let Some(acceptor) = &acceptor else {
                    let Ok(stream) = stream.into_std() else { continue };
                    admit(Incoming::plain(stream), listener_kind, &pool, &shared);
                    continue;
                };
                match pool.arrive() {
                    Some(arriving) => {
                        tokio::spawn(acceptor.clone().receive(stream, listener_kind, arriving, shared.clone()));
                    }
                    None => shared.core.clients().refuse(),
                }
            }
            Err(error) => {
                // Out of file descriptors or the like: the next client may have more luck in a moment.
                refusals.note(&error);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Has a worker serve a client, or tells it that there are too many.
pub fn admit(incoming: Incoming, listener_kind: ListenerKind, pool: &WorkerPool, shared: &Shared) {
    shared.connections.of(listener_kind).accept(incoming.session.is_some());
    let ends = (incoming.stream.peer_addr(), incoming.stream.local_addr());
    let is_remote = matches!(ends, (Ok(remote), Ok(local)) if protected_mode::is_remote(remote, local));
    if let Some(refusal) = protected_mode::refusal(shared, listener_kind).filter(|_| is_remote) {
        shared.core.clients().refuse();
        return incoming.refuse(refusal.as_bytes());
    }
    // A node that stops says nothing: clients try a connection that closed again, elsewhere, and not one that was refused.
    if let Err(SocketRefused::Full(Arrival::Client(incoming, _))) = pool.give(Arrival::Client(incoming, listener_kind))
    {
        shared.core.clients().refuse();
        // The words of the client's protocol.
        incoming.refuse(match listener_kind {
            ListenerKind::Memcached => b"ERROR Too many open connections\r\n",
            _ => b"-ERR max number of clients reached\r\n",
        });
    }
}
