//! Worker threads, and the pool that distributes connections among them.
//!
//! Each worker is one thread with an event loop. A connection never moves to another worker.

use crate::data::dial::Dialer;
use crate::data::worker::{self, Worker};
use crate::data::{connection, forward, replication_link, script_threads};
use crate::event_loop;
use crate::net::stream::{Incoming, Stream};
use crate::state::{OpenLink, Shared, protected_mode};
use crate::sys::{allocator, threads};
use dcache_core::ListenerKind;
use dcache_core::script::STACK_BYTES;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use tokio::sync::{Notify, mpsc};

/// Number of connections beyond the client limit that may be waiting for TLS detection or a handshake.
const ARRIVING_ABOVE_MAX: usize = 64;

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

/// Starts the worker threads. Each runs until the stop signal is received and its connections have closed.
pub fn start(shared: &Arc<Shared>, clients_max: usize) -> io::Result<(WorkerPool, Vec<JoinHandle<()>>)> {
    let mut pool = Vec::new();
    let mut running = Vec::new();
    let dialer = Dialer::start(shared.clone())?;

    for (index, activity) in worker::activity_signals(&shared.core).into_iter().enumerate() {
        let (arrivals, incoming) = mpsc::unbounded_channel();
        let connections = Arc::new(AtomicUsize::new(0));
        pool.push(WorkerHandle { arrivals, connections: connections.clone() });

        let shared = shared.clone();
        let dialer = dialer.clone();
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        let body = move || run(index, shared, dialer, incoming, (connections, activity));
        running.push(threads::spawn_by(builder, &format!("worker-{index}"), body)?);
    }

    let pool = WorkerPool { workers: Arc::new(pool), clients_max, arriving: Arc::default(), reserved: Arc::default() };
    Ok((pool, running))
}

fn run(
    index: usize,
    shared: Arc<Shared>,
    dialer: Dialer,
    mut incoming: mpsc::UnboundedReceiver<Arrival>,
    (connections, activity): (Arc<AtomicUsize>, Arc<Notify>),
) {
    shared.watchdog.attach_worker(index);
    let worker = Worker::new(index, shared.clone(), Box::new(dialer), script_threads::OUTSIDE);

    allocator::enable_cache();
    event_loop::on_receive(Box::new(move || shared.memory.check_burst(&shared.core, &shared.buffers)));

    let served = event_loop::block_on(async move {
        let accept = async {
            while let Some(arrival) = incoming.recv().await {
                welcome(arrival, &worker, &connections);
            }
        };
        tokio::select! {
            () = worker.run(&activity) => {}
            () = accept => {}
        }

        worker.finish().await;
    });
    served.expect("the worker's event loop failed");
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
