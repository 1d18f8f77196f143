//! A process's worker thread: the production event loop, connections and links, on simulated sockets and time.

use crate::links::SimDialer;
use crate::net::{self, MS, now};
use crate::process::Process;
use crate::script_threads::OUTSIDE;
use crate::socket::SimSocket;
use crate::volume::DATA_DIR;
use crate::world::World;
use dcache_core::{ListenerKind, Node};
use dcache_node_io::GuestLoop;
use dcache_node_io::data::worker::{Worker, activity_signals};
use dcache_node_io::data::{connection, forward, replication_link};
use dcache_node_io::net::stream::Stream;
use dcache_node_io::net::tls::links::LinkTls;
use dcache_node_io::net::tls::secret::ClusterSecret;
use dcache_node_io::persist::Store;
use dcache_node_io::state::host::Host;
use dcache_node_io::state::memory::Monitor;
use dcache_node_io::state::watchdog::Watchdog;
use dcache_node_io::state::{Buffers, Shared, StopPhase, replica_links};
use dcache_node_io::telemetry::audit::Audit;
use dcache_node_io::telemetry::options::AuditTo;
use dcache_protocol::peer::LinkKind;
use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Wake, Waker};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The number of turns that a busy loop takes per millisecond. Without a limit, it would stop the simulated clock.
const TURNS_PER_MS: u32 = 1000;

pub struct WorkerThread {
    worker: Rc<Worker>,
    /// `None` once the process has died.
    event_loop: RefCell<Option<GuestLoop>>,
    turn_due: Arc<TurnDue>,
    stop: watch::Sender<StopPhase>,
    has_finished: Rc<Notify>,
}

#[derive(Default)]
struct TurnDue(Notify);

impl Wake for TurnDue {
    fn wake(self: Arc<TurnDue>) {
        self.0.notify_one();
    }
}

impl WorkerThread {
    /// Creates the worker of node `index`. It runs once [`give_turns`] does.
    pub fn new(world: &Rc<World>, index: usize, core: Arc<Node>, store: Arc<Store>) -> WorkerThread {
        let activity = activity_signals(&core).remove(0);
        let (stop, stopping) = watch::channel(StopPhase::No);
        let shared = Arc::new(shared_state(core, store, stopping));
        replica_links::send_log_acks(&shared);

        let dialer = SimDialer { world: Rc::downgrade(world), from: index };
        let worker = Worker::new(0, shared, Box::new(dialer), OUTSIDE);

        let turn_due = Arc::new(TurnDue::default());
        let event_loop = GuestLoop::new(Waker::from(turn_due.clone()));
        let has_finished = Rc::new(Notify::new());
        let main = (worker.clone(), has_finished.clone());
        event_loop.spawn(async move {
            let (worker, has_finished) = main;

            worker.run(&activity).await;
            worker.finish().await;
            has_finished.notify_one();
        });

        WorkerThread { worker, event_loop: RefCell::new(Some(event_loop)), turn_due, stop, has_finished }
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.worker.shared
    }

    /// Returns the client's end of a new connection. Without a `port`, it is one of the node's own.
    pub fn serve_client(&self, port: Option<ListenerKind>) -> SimSocket {
        let [client, server] = SimSocket::local_pair();

        self.spawn(connection::serve(server.into_stream(), port, self.worker.clone()));
        client
    }

    /// Serves a link that another node has opened.
    pub fn serve_link(&self, stream: Stream, kind: LinkKind) {
        match kind {
            LinkKind::Data => self.spawn(forward::serve(stream, self.worker.clone())),
            LinkKind::Replication => self.spawn(replication_link::serve(stream, self.worker.clone())),
            other => unreachable!("a worker serves no {other:?} link"),
        }
    }

    /// Shuts the worker down gracefully.
    pub async fn stop(&self) {
        self.stop.send_replace(StopPhase::Orderly);
        self.has_finished.notified().await;
        self.kill();
    }

    /// Drops the worker's tasks, which closes their sockets.
    pub fn kill(&self) {
        self.event_loop.take();
    }

    /// Drops `task` if the worker has ended, or is about to and accepts no connections.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(event_loop) = &*self.event_loop.borrow()
            && *self.stop.borrow() == StopPhase::No
        {
            event_loop.spawn(task);
        }
    }
}

/// Gives the event loop of `process` a turn whenever it has work, unless the process is paused.
pub async fn give_turns(process: Rc<Process>, world: Rc<World>) {
    let thread = &process.worker;
    let mut turned_at = now();
    let mut turns = 0;

    loop {
        world.net.awake(process.index).await;
        let Some(until_due) = process.with(|_| thread.event_loop.borrow().as_ref().map(GuestLoop::turn)) else {
            return;
        };

        // The turn may have delivered the reply for which a script waits.
        process.scripts_due.notify();

        turns = if turned_at == now() { turns + 1 } else { 0 };
        turned_at = now();
        match until_due {
            _ if turns >= TURNS_PER_MS => sleep(MS).await,
            Some(time) if time.is_zero() => tokio::task::yield_now().await,
            Some(time) => _ = timeout(time, thread.turn_due.0.notified()).await,
            None => thread.turn_due.0.notified().await,
        }
    }
}

/// Returns the state of a node that has no TLS, no password and no audit log.
fn shared_state(core: Arc<Node>, store: Arc<Store>, stop: watch::Receiver<StopPhase>) -> Shared {
    let id = core.config().id;
    let dir = Path::new(DATA_DIR);

    Shared {
        id,
        watchdog: Watchdog::new(1, net::monotonic()),
        buffers: Buffers::new(&core),
        core,
        store,
        stop,
        memory: Monitor::of_engine(),
        host: Host::new(dir.into()),
        links: Arc::new(LinkTls::new(dir, id).expect("a key can be generated")),
        secret: ClusterSecret::random().expect("a key can be generated"),
        audit: Arc::new(Audit::start(AuditTo::Off, dir, "").expect("no thread is needed")),

        tls: None,
        spans: None,
        account_token: None,
        is_insecure: true,
        tolerates_unencrypted_cluster: true,
        allows_anonymous: true,
        is_gateway_open: true,
        needed_login: false,
        guards_extra_ports: false,

        book: Default::default(),
        leaving: Default::default(),
        cut: Default::default(),
        connections: Default::default(),
        replication_links: Default::default(),
        zone_traffic: Default::default(),
        inbound_data_links: Default::default(),
        is_shedding: Default::default(),
        admin_token: Default::default(),
        requests: Default::default(),
    }
}
