//! A dcache node in the real world: sockets, threads, Raft, HTTP, files. It carries; what is decided is decided in `core` and
//! `cluster`.
//!
//! ```text
//! thread        runs
//! main          signals, the order of start and stop (this file)
//! acceptor      accepts clients on both client doors, hands them to workers
//! worker-0..n   clients and data links, background work on memory
//! control       the control loop, the metadata log, control links, the peers door
//! heartbeat     this node's lease, and those it grants while it leads
//! http          the control API
//! tls           handshakes of encrypted clients, where there are any
//! link-tls      handshakes of encrypted links
//! memory        what the process takes beside its entries
//! audit         the audit log
//! otlp          metrics and spans for an OpenTelemetry collector, where there is one
//! disk          keys that are written to disk, and read after a start
//! ```

mod admin_token;
mod agree;
mod audit;
mod certificates;
mod cluster;
mod collect;
pub mod config;
mod connection;
mod control;
mod copies;
mod dial;
mod entering;
mod failover;
mod file_sync;
mod forming;
mod give_back;
mod happened;
mod heartbeat;
mod host;
mod http;
mod identity;
mod interests;
mod limits;
mod link;
mod logless;
mod logs;
mod nudge;
mod operations;
mod otlp;
mod outbox;
mod peer;
mod peers_door;
mod process;
pub mod raft;
mod readiness;
mod recover;
mod reload;
mod requests;
mod resident;
mod round;
mod scripts;
mod secure;
mod shared;
mod snapshots;
mod sockets;
mod store;
mod strangers;
mod systemd;
mod telemetry;
mod threads;
mod timers;
mod tls;
mod turns;
mod upgrade;
mod usage;
mod wire;
mod worker;
mod yaml;

/// The table of commands, for those who write of it.
pub use dcache_core::command as commands;

pub use config::{CheckReport, Config, ConfigError, StartOptions, TlsOptions, check, distance, folder};
pub use http::{HttpRoute, control_routes};
pub use sockets::holder_of;
pub use store::KeySource;
pub use store::snapshot;
pub use yaml::load_yaml;

use admin_token::AdminToken;
use anyhow::Context as _;
use audit::Audit;
use cluster::{Cluster, Parted};
use copies::CopyLinks;
use dcache_cluster::metadata::users::find;
use dcache_core::control::ControlInput;
use dcache_core::{Clock, Door};
use dcache_protocol::control::API_VERSION;
use dcache_protocol::peer::LinkKind;
use dcache_protocol::size::format_size;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::user::DEFAULT_USER;
use dcache_protocol::{Addresses, LEVEL, NodeId, NodeRecord, VERSION};
use entering::Admission;
use futures_util::future::join_all;
use identity::Identity;
use shared::{AddressBook, Buffers, Connections, CutCounters, Shared, StopPhase};
use std::io::IsTerminal;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use store::Store;
use tls::DoorTls;
use tls::arrival::Entrance;
use tls::links::LinkTls;
use tls::token::JoinSecret;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use turns::{Thread, Turns};

/// File descriptors kept for what is not a client: links, files, listeners.
const FILES_RESERVED: u64 = 256;

/// Most clients a node takes, however many files it may open.
const CLIENTS_MAX: u64 = 100_000;

/// Why a node did not start or run.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster that it is to join does not let it in.
    #[error(transparent)]
    Refused(ConfigError),
    #[error("the node failed: {0:#}")]
    Failed(anyhow::Error),
}

/// How a node ended in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeEnd {
    Stopped,
    /// It was asked to start again, which the caller has to see to.
    Restarts,
}

/// Starts a node and runs it until a signal ends it.
pub fn run(options: StartOptions) -> Result<NodeEnd, StartError> {
    let begun = Instant::now();
    let config = Config::load(&options)?;
    let tls = config.tls.clone().map(DoorTls::open).transpose()?.map(Arc::new);
    process::monotonic();
    process::decline_huge_pages();
    process::keep_files_private();
    telemetry::start(config.log);
    let doors = Doors::bind(&config)?;
    let newcomer = newcomer(&config)?;
    let mut identity = Identity::open(&config.data_dir, newcomer.as_ref().map(|(node, _)| *node))?;
    identity.begin_with(config.password.as_deref())?;
    let links = LinkTls::open(&identity.dir, identity.state.id)?;
    if let Some((_, admission)) = newcomer {
        let failed =
            |why: String| ConfigError::failed("the certificate for links to other nodes cannot be kept").why(why);
        let addresses = doors.addresses(config.announce.as_deref()).map_err(|error| failed(error.to_string()))?;
        links.enter_with(&admission, &certificates::hosts_of(&addresses)).map_err(failed)?;
        identity.state.known = admission.known;
        identity.save().map_err(|error| failed(error.to_string()))?;
    }
    let admin_token = AdminToken::make(&config.data_dir)?;
    let served = serve(config, tls, links, doors, identity, admin_token, begun);
    telemetry::finish();
    served.map_err(StartError::Failed)
}

/// With a token, what a node that is in no cluster yet needs to join one, and its id there. Nothing is written before it has that.
fn newcomer(config: &Config) -> Result<Option<(NodeId, Admission)>, StartError> {
    let Some(path) = &config.token_file else { return Ok(None) };
    let node = match Identity::peek(&config.data_dir)? {
        Some(state) if state.cluster.is_some() => return Ok(None),
        Some(state) => state.id,
        None => NodeId(identity::random_u64().map_err(|error| StartError::Failed(error.into()))?),
    };
    let token = JoinSecret::from_file(path.clone())?;
    let admission = entering::enter(&config.join, &token, node).map_err(StartError::Refused)?;
    Ok(Some((node, admission)))
}

/// The listeners, bound before anything else is done.
struct Doors {
    gateway: TcpListener,
    cluster: TcpListener,
    control: TcpListener,
    peers: TcpListener,
    memcached: Option<TcpListener>,
}

impl Doors {
    fn bind(config: &Config) -> Result<Doors, ConfigError> {
        Ok(Doors {
            gateway: sockets::bind("gateway", "gateway", config.gateway)?,
            cluster: sockets::bind("cluster", "listen", config.cluster)?,
            control: sockets::bind("control", "control", config.control)?,
            peers: sockets::bind("peers", "peers", config.peers)?,
            memcached: config.memcached.map(|address| sockets::bind("memcached", "memcached", address)).transpose()?,
        })
    }

    fn addresses(&self, announce: Option<&str>) -> std::io::Result<Addresses> {
        let told = |listener: &TcpListener| {
            let address = listener.local_addr()?;
            Ok::<String, std::io::Error>(match announce {
                Some(host) => format!("{host}:{}", address.port()),
                None => address.to_string(),
            })
        };
        Ok(Addresses {
            gateway: told(&self.gateway)?,
            cluster: told(&self.cluster)?,
            control: told(&self.control)?,
            peers: told(&self.peers)?,
        })
    }
}

fn serve(
    config: Config,
    tls: Option<Arc<DoorTls>>,
    links: LinkTls,
    doors: Doors,
    identity: Identity,
    admin_token: AdminToken,
    begun: Instant,
) -> anyhow::Result<NodeEnd> {
    let me = NodeRecord {
        zone: config.zone.clone(),
        weight: config.weight,
        addresses: doors.addresses(config.announce.as_deref()).context("reading the bound addresses")?,
        memory_bytes: config.memory_bytes,
        ..NodeRecord::new(identity.state.id, identity.incarnation, &config.name)
    };
    let mut metadata = identity.first_metadata(&me, !config.join.is_empty());
    let (stop, stopping) = watch::channel(StopPhase::No);
    let files = process::raise_open_files();
    let clients_max = files.saturating_sub(FILES_RESERVED).clamp(16, CLIENTS_MAX) as usize;
    let core = Arc::new(dcache_core::Node::new(
        dcache_core::Config {
            id: me.id,
            incarnation: me.incarnation,
            workers: config.workers,
            memory_bytes: config.memory_bytes,
            clock: Clock { monotonic: process::monotonic, unix_ms: process::unix_ms },
            clients_max,
            seed: identity::random_u64().context("reading random numbers")?,
            fill_secret: |bytes| rand::RngCore::fill_bytes(&mut rand::thread_rng(), bytes),
            process_id: std::process::id(),
        },
        Arc::new(metadata.clone()),
    ));
    let owner = identity.state.cluster.as_ref().map_or(me.id, |cluster| cluster.cluster_id);
    let store = Store::open(core.clone(), &config.data_dir, owner, &config.persist_keys)
        .context("looking at the keys on disk")?;
    store::revive_alone(&mut metadata, &me, &store.stored(), identity.before);
    let metadata = Arc::new(metadata);
    core.publish(metadata.clone(), None);
    let book = AddressBook::default();
    for (id, addresses) in identity.state.known.iter().filter(|(id, _)| **id != me.id) {
        book.learn(*id, addresses);
    }
    let audit = Audit::start(config.audit, &config.data_dir, &config.name).context("starting the audit log")?;
    let shared = Arc::new(Shared {
        core,
        store,
        id: me.id,
        book,
        buffers: Buffers::new(config.memory_bytes),
        cut: CutCounters::default(),
        host: host::Host::new(identity.dir.clone()),
        connections: Connections::default(),
        tls: tls.clone(),
        links: Arc::new(links),
        copies: CopyLinks::default(),
        turns: Turns::new(config.workers, process::monotonic()),
        stop: stopping,
        is_insecure: config.insecure,
        admin_token,
        audit: Arc::new(audit),
        requests: requests::ApiRequests::new(),
        spans: config.otlp.is_some().then(Arc::default),
    });
    audit::listen(&shared);
    if config.insecure {
        shared.audit.tell(audit::AuditEvent { event: "insecure".into(), result: "ok", ..audit::AuditEvent::default() });
    }
    scripts::start(&shared).context("starting the threads for scripts")?;
    shared.core.set_system_memory(limits::memory_bytes().unwrap_or(0));
    let (hands, workers) = worker::start(&shared, config.workers, clients_max).context("starting the workers")?;
    let runtime = timers::Runtime::new;
    let control_runtime = runtime().context("making the control runtime")?;
    let (inputs, control_inputs) = mpsc::unbounded_channel::<ControlInput>();
    let heartbeat_runtime = runtime().context("making the heartbeat runtime")?;
    let (beats, heartbeat_messages) = mpsc::unbounded_channel();
    let handles = [&control_runtime, &heartbeat_runtime].map(|runtime| runtime.handle().clone());
    let cluster = Cluster::new(shared.clone(), identity, me.clone(), metadata, inputs, beats, handles);
    let memcached = doors.memcached.as_ref().and_then(|door| door.local_addr().ok());
    banner(&config, &me, &cluster, memcached);

    let mut running = Vec::new();
    let Doors { gateway, cluster: cluster_door, control: control_door, peers, memcached } = doors;
    if config.debug_commands {
        shared.core.allow_debug();
    }
    let (control_cluster, control_hands, join) = (cluster.clone(), hands.clone(), config.join.clone());
    let control_thread = threads::spawn_beside("control", move || {
        control_runtime.block_on(control_thread(control_cluster, control_hands, peers, control_inputs, join));
    })?;
    let heartbeat_cluster = cluster.clone();
    let heartbeat_thread = threads::spawn("heartbeat", move || {
        let peers = Arc::new(peer::Peers::new(
            heartbeat_cluster.shared.clone(),
            heartbeat_runtime.handle().clone(),
            LinkKind::Heartbeat,
        ));
        heartbeat_runtime.block_on(heartbeat::run(heartbeat_cluster, heartbeat_messages, peers));
    })?;
    let http_cluster = cluster.clone();
    let http_runtime = runtime().context("making the HTTP runtime")?;
    let control_doors = sockets::with_beside(control_door);
    running
        .push(threads::spawn_beside("http", move || http_runtime.block_on(http::serve(control_doors, http_cluster)))?);
    let entrance = tls.as_ref().map(|tls| open_entrance(tls, &shared)).transpose()?;
    let accept_runtime = runtime().context("making the acceptor's runtime")?;
    let (accept_shared, accept_cluster) = (shared.clone(), cluster.clone());
    running.push(threads::spawn("acceptor", move || {
        accept_runtime.block_on(async {
            tokio::spawn(turns::keep(Thread::Acceptor, accept_shared.clone()));
            accept_cluster.until_in_place().await;
            let doors = [(gateway, Door::Gateway), (cluster_door, Door::Cluster)];
            let doors = doors.into_iter().chain(memcached.map(|door| (door, Door::Memcached)));
            let listeners = doors.flat_map(|(listener, door)| {
                sockets::with_beside(listener).into_iter().map(move |listener| (listener, door))
            });
            join_all(listeners.map(|(listener, door)| {
                worker::accept(listener, door, hands.clone(), entrance.clone(), accept_shared.clone())
            }))
            .await;
        });
    })?);
    let export = otlp::OtlpExporter::start(config.otlp, &cluster).context("starting the export to OpenTelemetry")?;
    let watched = shared.clone();
    // As the two above it carries no clients, and ends with the process.
    let memory_thread = threads::spawn_beside("memory", move || resident::watch(&watched.core, &watched.buffers))?;
    let (disk_cluster, disk_runtime) = (cluster.clone(), cluster.runtime.clone());
    let disk_thread = threads::spawn_beside("disk", move || store::run(&disk_cluster, &disk_runtime))?;
    let main_runtime = runtime().context("making the signal runtime")?;
    // Before it is said that the node is ready: from then on it may be asked to stop.
    let signals = main_runtime.block_on(async { StopSignals::listen(tls) })?;
    let running = running.into_iter().chain(workers).collect();
    let parted = main_runtime.block_on(wait_and_stop(signals, stop, &cluster, running, config.persist_within, begun));
    cluster.remember_addresses();
    export.into_iter().for_each(otlp::OtlpExporter::finish);
    if let Some(log) = cluster.log() {
        main_runtime.block_on(async {
            // What was agreed is on disk; a log that does not stop in time is left to the process's end.
            let _ = tokio::time::timeout(Duration::from_secs(1), log.shutdown()).await;
        });
    }
    // These threads carry no clients; they end with the process.
    drop((control_thread, heartbeat_thread, memory_thread, disk_thread));
    shared.audit.finish();
    if let Some(Parted::Outdated { level }) = parted {
        anyhow::bail!(
            "the cluster is at level {level}, and {VERSION} speaks up to level {LEVEL}: start a newer build; \
             there is no way back once all nodes run the newer release"
        );
    }
    if parted == Some(Parted::Restarts) {
        tracing::info!(node = me.name, "stopped, starting again");
        return Ok(NodeEnd::Restarts);
    }
    tracing::info!(node = me.name, "stopped, bye");
    Ok(NodeEnd::Stopped)
}

/// Starts the thread that makes TLS handshakes and looks at the certificate's files. It ends with the process.
fn open_entrance(tls: &Arc<DoorTls>, shared: &Arc<Shared>) -> anyhow::Result<Arc<Entrance>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("making the runtime for TLS")?;
    let entrance = Arc::new(Entrance::new(tls.clone(), runtime.handle().clone()));
    shared.core.set_certificate(tls.certificate());
    let (tls, shared) = (tls.clone(), shared.clone());
    threads::spawn_beside("tls", move || runtime.block_on(tls::watch(tls, shared)))?;
    Ok(entrance)
}

async fn control_thread(
    cluster: Arc<Cluster>,
    hands: worker::Hands,
    peers: TcpListener,
    inputs: mpsc::UnboundedReceiver<ControlInput>,
    join: Vec<String>,
) {
    tokio::spawn(turns::keep(Thread::Control, cluster.shared.clone()));
    threads::spawn_task("the peers door", peers_door::accept(peers, cluster.clone(), hands));
    if cluster.is_member()
        && let Err(error) = cluster.open_log().await
    {
        // Serving without the log would be serving a table that may be long outdated.
        tracing::error!("{}; this node serves nothing until that is mended", error.message);
    }
    if !join.is_empty() {
        let cluster = cluster.clone();
        threads::spawn_task("the search for the cluster", async move { cluster.find_cluster(join).await });
    }
    threads::spawn_task("the driver of operations", operations::drive(cluster.clone()));
    threads::spawn_task("taking back what others serve", cluster.clone().take_back());
    threads::spawn_task("the certificate for links", cluster.clone().tend_certificate());
    threads::spawn_task("the proposer for clients", agree::run(cluster.clone()));
    control::run(cluster, inputs).await;
}

/// How long a node that is asked to stop may hand over what it serves.
const LEAVE_WITHIN: Duration = Duration::from_secs(10);

/// What the rest of an orderly stop may take: last replies, logs, threads that end.
const END_WITHIN: Duration = Duration::from_secs(10);

/// By which an operator asks a node to stop, and those that mean nothing to a node but would end it if nobody listened: a closed
/// terminal, a log rotation, a unit that was made for another server.
struct StopSignals {
    stop: [Signal; 2],
    hangup: Signal,
    other: [Signal; 2],
    /// Whoever closes the terminal wants the node to go.
    is_on_terminal: bool,
    /// Looks at its files at SIGHUP.
    tls: Option<Arc<DoorTls>>,
}

impl StopSignals {
    fn listen(tls: Option<Arc<DoorTls>>) -> anyhow::Result<StopSignals> {
        let listen = |kind, name| signal(kind).with_context(|| format!("listening for {name}"));
        Ok(StopSignals {
            stop: [listen(SignalKind::terminate(), "SIGTERM")?, listen(SignalKind::interrupt(), "SIGINT")?],
            hangup: listen(SignalKind::hangup(), "SIGHUP")?,
            other: [listen(SignalKind::user_defined1(), "SIGUSR1")?, listen(SignalKind::user_defined2(), "SIGUSR2")?],
            is_on_terminal: std::io::stderr().is_terminal(),
            tls,
        })
    }

    async fn recv(&mut self) {
        let [terminate, interrupt] = &mut self.stop;
        let [first, second] = &mut self.other;
        loop {
            let ignored = tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                _ = self.hangup.recv() => match self.is_on_terminal {
                    true => return,
                    false => {
                        if let Some(tls) = &self.tls {
                            tls.look_soon();
                            continue;
                        }
                        "SIGHUP"
                    }
                },
                _ = first.recv() => "SIGUSR1",
                _ = second.recv() => "SIGUSR2",
            };
            tracing::info!("{ignored} means nothing to a node and is ignored; SIGTERM stops it");
        }
    }
}

/// Waits for the first signal, or for what parts the node from its cluster, and stops in order; a second signal ends the process
/// at once.
async fn wait_and_stop(
    mut signals: StopSignals,
    stop: watch::Sender<StopPhase>,
    cluster: &Arc<Cluster>,
    threads: Vec<JoinHandle<()>>,
    persist_within: Duration,
    begun: Instant,
) -> Option<Parted> {
    let mut parts = cluster.parted.subscribe();
    let parted = tokio::select! {
        () = signals.recv() => None,
        // Its sender lives as long as the cluster.
        parted = parts.wait_for(Option::is_some) => parted.ok().and_then(|parted| parted.clone()),
        never = systemd::report(cluster) => match never {},
        never = cluster.log_readiness(begun) => match never {},
    };
    let within = LEAVE_WITHIN + persist_within + END_WITHIN;
    match &parted {
        Some(Parted::Restarts) => systemd::restarting(within),
        _ => systemd::stopping(within),
    }
    let clients = cluster.shared.core.clients().count();
    match &parted {
        Some(Parted::Removed) => tracing::info!(clients, "this node was removed from the cluster: stopping"),
        Some(Parted::Outdated { .. }) => tracing::error!(clients, "this build is too old for its cluster: stopping"),
        None | Some(Parted::Restarts) => {
            tracing::info!(clients, "stopping (SIGTERM or Ctrl-C again to force)");
            tokio::select! {
                () = cluster.leave_orderly(LEAVE_WITHIN) => {}
                () = signals.recv() => force(),
            }
        }
    }
    stop.send_replace(StopPhase::Orderly);
    let (last, is_removed) = (cluster.clone(), matches!(parted, Some(Parted::Removed)));
    let ended = tokio::task::spawn_blocking(move || {
        for thread in threads {
            // A thread that panicked has said so on stderr.
            let _ = thread.join();
        }
        // Nothing changes any more.
        match is_removed {
            true => last.shared.store.drop_all(),
            false => last.shared.store.write_last(&last.metadata(), persist_within),
        }
    });
    tokio::select! {
        _ = ended => {}
        () = signals.recv() => force(),
    }
    parted
}

fn force() {
    tracing::warn!("stopped at once on a second signal");
    telemetry::finish();
    std::process::exit(130);
}

/// First lines an operator reads, on stderr as all talk.
fn banner(config: &Config, me: &NodeRecord, cluster: &Cluster, memcached: Option<SocketAddr>) {
    let identity = cluster.identify();
    let role = match identity.cluster_id {
        Some(_) => format!("cluster {:?}", identity.cluster_name),
        None if !config.join.is_empty() => "joining".into(),
        None => "single node".into(),
    };
    let share = if config.memory_is_default { " (25 % of this machine)" } else { "" };
    let takes_tls_only = config.tls.as_ref().is_some_and(|tls| tls.doors.control == TlsMode::Required);
    let scheme = if takes_tls_only { "https" } else { "http" };
    let banner = format!(
        "dcache {VERSION}  {role}  {:?}  memory {}{share}  {} workers\n  gateway   {}   any Redis client\n  cluster   {}   cluster-aware Redis clients\n  control   {scheme}://{}   {API_VERSION}\n  peers     {}\n  data      {}",
        me.name,
        format_size(config.memory_bytes),
        config.workers,
        me.addresses.gateway,
        me.addresses.cluster,
        me.addresses.control,
        me.addresses.peers,
        config.data_dir.display(),
    );
    let memcached = memcached.map(|address| format!("\n  memcached {address}   clients of memcached's text protocol"));
    let tls =
        config.tls.as_ref().map(|tls| format!("\n  tls       {}   certificate {}", tls.doors, tls.cert.display()));
    let banner = banner + &memcached.unwrap_or_default() + &tls.unwrap_or_default();
    for line in banner.lines() {
        tracing::info!("{line}");
    }
    let tls = cluster.shared.tls.as_ref().and_then(|tls| tls.warning());
    for warning in config.warnings.iter().chain(&tls) {
        tracing::warn!("{warning}");
    }
    let open: Vec<&SocketAddr> = [&config.gateway, &config.cluster, &config.control, &config.peers]
        .into_iter()
        .chain(&config.memcached)
        .filter(|address| !address.ip().is_loopback())
        .collect();
    if !config.insecure && !config.peers.ip().is_loopback() && cluster.shared.links.mode() != TlsMode::Required {
        tracing::info!("nodes of other machines are let in once links are encrypted: dcache cluster secure");
    }
    let users = &cluster.metadata().users;
    let needs_login = find(users, DEFAULT_USER).is_some_and(|user| !(user.rules.is_open && user.rules.is_on));
    let is_member = identity.cluster_id.is_some() || !config.join.is_empty();
    match (open.is_empty(), config.insecure) {
        (true, true) => tracing::info!("started with --insecure, though only this machine is served"),
        (true, _) if needs_login || is_member => tracing::info!("only this machine is served"),
        (true, _) => tracing::info!("only this machine is served and no login is needed"),
        (false, true) if needs_login => tracing::warn!("INSECURE: nodes need no login at {open:?}"),
        (false, true) if is_member => {
            tracing::warn!(
                "INSECURE: reachable from the network, without a login unless there is a password: {open:?}"
            );
        }
        (false, true) => {
            let lacks = if config.tls.is_some() { "a login" } else { "encryption or login" };
            tracing::warn!("INSECURE: reachable from the network without {lacks}: {open:?}");
        }
        (false, false) if needs_login => tracing::info!("clients and operators log in"),
        (false, false) => {
            tracing::info!("other machines are served once there is a password: dcache user passwd default")
        }
    }
}
