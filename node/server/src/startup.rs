//! Starts a node: binds its ports, opens its data directory and starts its threads.
//!
//! ```text
//! thread        responsibility
//! main          signal handling; sequences startup and shutdown
//! acceptor      accepts client connections and passes them to the workers
//! worker-0..n   client connections, data links and background memory maintenance
//! control       the control loop, the metadata log, control links and the peer listener
//! heartbeat     renews this node's lease and, on the leader, grants leases
//! http          the control API
//! sentinel      the Sentinel port, if it is enabled
//! import        imports the dump of a Redis configuration, at the first start
//! tls           TLS handshakes with clients, if TLS is enabled
//! link-tls      TLS handshakes with peers
//! dialer        opens the workers' links to other nodes
//! memory        monitors the memory that the process uses beyond its entries
//! compress      trains compression dictionaries and recompresses values
//! audit         writes the audit log
//! otlp          exports metrics and spans, if a collector is configured
//! disk          writes keys to disk, and loads them after a restart
//! recorder      writes flushes and invalidations to disk
//! log           appends changes to the write log
//! log-sync      syncs the write log
//! save          carries out SAVE, BGSAVE and SHUTDOWN, on a node with a Redis configuration
//! snapshot      writes or probes one snapshot directory; started on demand
//! ```

mod acl_store;
mod banner;
mod hooks;
mod listeners;
mod redis;

pub use hooks::{Hooks, ImportRequest, KeyFilter};

use crate::cluster::configured_users::ConfiguredUsers;
use crate::cluster::older_releases::ReleaseCheck;
use crate::cluster::operations::snapshots;
use crate::cluster::warnings::ConfigWarnings;
use crate::cluster::{Cluster, ShutdownReason, needs_login, node_file, self_report};
use crate::cluster::{certificates, control_loop, enroll, heartbeat, listener, operations, proposer, rpc};
use crate::config::Config;
use crate::config::data_dir::{Identity, IdentityFile};
use crate::http::{self, otlp};
use crate::shutdown::{StopSignals, wait_and_stop};
use crate::{ExitAction, StartError, UNSAVED_KEYS, sentinel};
use anyhow::Context as _;
use banner::banner;
use dcache_base::error::ConfigError;
use dcache_cluster::control::ControlInput;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_core::{Clock, ListenerKind};
use dcache_node_io::data::accept::{ClientListener, accept_all};
use dcache_node_io::data::tls_acceptor::ClientAcceptor;
use dcache_node_io::data::{pool, script_threads};
use dcache_node_io::net::tls;
use dcache_node_io::net::tls::ListenerTls;
use dcache_node_io::net::tls::links::LinkTls;
use dcache_node_io::net::tls::secret::ClusterSecret;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::net::tls::token::JoinSecret;
use dcache_node_io::persist::Store;
use dcache_node_io::state::admin_token::AdminToken;
use dcache_node_io::state::api_queue::ApiRequests;
use dcache_node_io::state::replica_links::{self, ReplicationLinks};
use dcache_node_io::state::watchdog::{Thread, Watchdog};
use dcache_node_io::state::{
    AddressBook, Buffers, Connections, CutCounters, LinkCount, Shared, StopPhase, compression,
};
use dcache_node_io::state::{account_token, host, memory, watchdog};
use dcache_node_io::sys::tasks;
use dcache_node_io::sys::{os, process, sockets, threads, timers};
use dcache_node_io::telemetry::audit;
use dcache_node_io::telemetry::audit::Audit;
use dcache_node_io::{persist, telemetry};
use dcache_protocol::peer::LinkKind;
use dcache_protocol::{LEVEL, LEVEL_OLDEST, NodeId, NodeRecord, VERSION};
use dcache_state::monitoring::process::ProcessPaths;
use listeners::{BoundAddresses, Listeners, OwnedFile};
use redis::Saver;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// File descriptors reserved for peer connections, files and listeners.
const FILES_RESERVED: u64 = 256;

/// Time for which clients wait for the keys to be loaded, before they get `-LOADING`.
const LOADING_GRACE: Duration = Duration::from_millis(200);

/// Maximum number of clients, regardless of the open file limit.
const CLIENTS_MAX: u64 = 100_000;

/// The keys and certificates with which the node authenticates itself.
struct Credentials {
    tls: Option<Arc<ListenerTls>>,
    links: LinkTls,
    secret: ClusterSecret,
}

/// Starts a node and runs it until it shuts down.
pub fn run(mut config: Config, hooks: Hooks) -> Result<ExitAction, StartError> {
    let begun = Instant::now();
    let tls = config.tls.clone().map(ListenerTls::open).transpose()?.map(Arc::new);
    process::monotonic();
    process::decline_huge_pages();
    process::separate_heaps();

    let log_file = config.redis.path("logfile").map(|path| {
        let failed = ConfigError::failed(format!("cannot write to the logfile {}", path.display()));
        telemetry::LogFile::open(path).map_err(|error| failed.why(error.to_string()))
    });
    let umask = process::keep_files_private();
    config.redis.dump_mode = umask.file_mode();
    telemetry::start(config.log, log_file.transpose()?, config.redis.log_filter());

    // This comes before the ports are bound, or nodes that start together would wait for each other's responses.
    check_peer_releases(&config)?;
    let listeners = Listeners::bind(&config, &umask)?;
    let secret = cluster_secret(&config)?;
    let newcomer = newcomer(&config)?;

    // The data directory is unchanged up to here.
    if !config.join.is_empty()
        && let Some(retired) = Identity::retire(&config.data_dir)?
    {
        tracing::warn!(
            "this node was removed from its cluster, so it joins as a new node; its old files are in {}",
            retired.display()
        );
    }
    let mut identity = Identity::open(&config.data_dir, newcomer.as_ref().map(|(node, _)| *node))?;
    let links = LinkTls::open(&identity.dir, identity.state.id)?;
    if let Some((_, enrollment)) = newcomer {
        let failed = |why: String| ConfigError::failed("cannot save the certificate for peer connections").why(why);
        let addresses = listeners.bound.advertised(config.announce.as_deref());
        links.enter_with(&enrollment, &certificates::hosts_of(&addresses)).map_err(failed)?;
        identity.state.known = enrollment.known;
        identity.save().map_err(|error| failed(error.to_string()))?;
    }

    let admin_token = AdminToken::make(&config.data_dir)?;
    let _pid_file = redis::write_pid_file(&config.redis);
    let temporary = config.redis.is_data_dir_temporary.then(|| config.data_dir.clone());
    let served = serve(config, Credentials { tls, links, secret }, listeners, identity, admin_token, hooks, begun);

    if let Some(Err(error)) = temporary.map(std::fs::remove_dir_all) {
        tracing::warn!("cannot remove the temporary data directory: {error}");
    }
    telemetry::finish();
    served.map_err(|error| error.downcast::<StartError>().unwrap_or_else(StartError::Failed))
}

/// Opens the configured cluster secret, or else that of the account.
fn cluster_secret(config: &Config) -> Result<ClusterSecret, ConfigError> {
    if let Some(path) = &config.cluster_secret_file {
        return ClusterSecret::open(path);
    }
    if config.redis.is_peer_port_off {
        return ClusterSecret::random();
    }

    // A node without a home directory can still form a cluster alone, and admit other nodes by token.
    ClusterSecret::of_account().or_else(|error| {
        let why = error.why.map(|why| format!(": {why}")).unwrap_or_default();
        tracing::warn!("this node shares no cluster secret with others: {}{why}", error.message);
        ClusterSecret::random()
    })
}

/// Returns whether the node is a member whose cluster required a login when the node last knew its users.
fn needed_login(state: &IdentityFile) -> bool {
    state.cluster.is_some() && state.needs_login.unwrap_or_else(|| needs_login(&state.own_users()))
}

/// Creates the token with which this account's CLI passes a guarded control API port, and the guard that removes it.
fn account_token(config: &Config, control: &TcpListener) -> Option<(AdminToken, OwnedFile)> {
    let address = control.local_addr().ok().filter(|_| config.redis.guards_extra_ports)?;

    let token = account_token::create(address);
    let token = token.inspect_err(|error| tracing::info!("the CLI will need --token-file: {error}")).ok()?;
    let file = OwnedFile::new(&token.path, 0o600).ok()?;
    Some((token, file))
}

/// Fails if a running peer has a release that this one cannot run beside. Writes nothing to disk.
fn check_peer_releases(config: &Config) -> Result<(), StartError> {
    // If the file is unusable, opening the directory reports the reason.
    let Ok(state) = stored_identity(config) else { return Ok(()) };

    match state.filter(|state| state.cluster.is_some()) {
        Some(member) if member.level >= LEVEL_OLDEST => Ok(()),
        Some(member) => ReleaseCheck::for_member(&config.data_dir, &member, &config.join)?.run_blocking(),
        // The peers respond only after the node has enrolled, so `newcomer` checks them.
        None if config.token_file.is_some() => Ok(()),
        None => ReleaseCheck::for_joining(&config.join).run_blocking(),
    }
}

/// Reads `node.json`. Returns `None` for a new node, including one that replaces a removed node in its directory.
fn stored_identity(config: &Config) -> Result<Option<IdentityFile>, ConfigError> {
    if !config.join.is_empty() && Identity::is_removed(&config.data_dir) {
        return Ok(None);
    }
    Identity::peek(&config.data_dir)
}

/// Enrolls this node if it has a join token and is not in a cluster yet. Returns the node id and the enrollment data.
/// Writes nothing to disk.
fn newcomer(config: &Config) -> Result<Option<(NodeId, Enrollment)>, StartError> {
    let Some(path) = &config.token_file else { return Ok(None) };
    let node = match stored_identity(config)? {
        Some(state) if state.cluster.is_some() => return Ok(None),
        Some(state) => state.id,
        None => NodeId(process::random_u64().map_err(|error| StartError::Failed(error.into()))?),
    };

    let token = JoinSecret::from_file(path.clone())?;
    let enrollment = enroll::enroll(&config.join, &token, node).map_err(StartError::Refused)?;

    ReleaseCheck::for_enrolled(node, &enrollment).map_err(StartError::Failed)?.run_blocking()?;
    Ok(Some((node, enrollment)))
}

fn serve(
    config: Config,
    Credentials { tls, links, secret }: Credentials,
    listeners: Listeners,
    mut identity: Identity,
    admin_token: AdminToken,
    hooks: Hooks,
    begun: Instant,
) -> anyhow::Result<ExitAction> {
    let Listeners { clients, control: control_listener, peers, sentinel, bound, socket_files: _socket_files } =
        listeners;
    let me = node_record(&config, &identity, &bound);
    let mut metadata = identity.first_metadata(&me, !config.join.is_empty());
    let import = redis::apply(&config, &mut identity, &mut metadata)?;
    let users = ConfiguredUsers::of(&config);
    users.apply_alone(&mut identity, &mut metadata).map_err(StartError::from)?;
    let (account_token, _account_token_file) = account_token(&config, &control_listener).unzip();

    let (stop, stopping) = watch::channel(StopPhase::No);
    let clients_max = raise_client_limit(&config);
    let core = new_core(&config, &identity, &me, &metadata, clients_max)?;

    redis::prepare_core(&config, &core);

    let store = Store::open(core.clone(), &config.data_dir, identity.owners(), &config.persist_keys)
        .context("cannot open the persisted data")?;
    persist::recover_standalone(&store, &mut metadata);
    let metadata = Arc::new(metadata);
    core.publish(metadata.clone(), None);

    let audit = Audit::start(config.audit, &config.data_dir, &config.name).context("cannot start the audit log")?;
    let shared = Arc::new(Shared {
        watchdog: Watchdog::new(config.workers, process::monotonic()),
        buffers: Buffers::new(&core),
        core,
        store,
        id: me.id,
        book: address_book(&identity, me.id),
        leaving: Default::default(),
        memory: memory::Monitor::of_process(),
        cut: CutCounters::default(),
        host: host::Host::new(identity.dir.clone()),
        connections: Connections::default(),
        tls: tls.clone(),
        links: Arc::new(links),
        secret,
        replication_links: ReplicationLinks::default(),
        zone_traffic: Default::default(),
        inbound_data_links: LinkCount::default(),
        stop: stopping,
        is_insecure: config.insecure,
        tolerates_unencrypted_cluster: config.tolerates_unencrypted_cluster(),
        allows_anonymous: config.allows_anonymous,
        is_gateway_open: config.redis.value("protected-mode") == "no",
        is_shedding: Default::default(),
        needed_login: needed_login(&identity.state),
        guards_extra_ports: config.redis.guards_extra_ports,
        account_token,
        admin_token,
        audit: Arc::new(audit),
        requests: ApiRequests::default(),
        spans: config.otlp.is_some().then(Arc::default),
    });

    connect_audit(&shared, config.insecure);

    script_threads::start(&shared).context("cannot start the script threads")?;
    shared.core.process().set_system_memory(os::memory_bytes().unwrap_or(0));
    let (pool, workers) = pool::start(&shared, clients_max).context("cannot start the workers")?;

    let runtime = timers::Runtime::new;
    let control_runtime = runtime().context("cannot create the control runtime")?;
    let (inputs, control_inputs) = mpsc::unbounded_channel::<ControlInput>();
    let heartbeat_runtime = runtime().context("cannot create the heartbeat runtime")?;
    let (beats, heartbeat_messages) = mpsc::unbounded_channel();
    let handles = [&control_runtime, &heartbeat_runtime].map(|runtime| runtime.handle().clone());
    let cluster = Cluster::new(shared.clone(), identity, me.clone(), metadata, inputs, beats, handles);
    acl_store::install(&config, &cluster);
    start_configured_users(users, &cluster, !config.join.is_empty());
    announce(&config, &me, &cluster, &bound);

    let main_runtime = runtime().context("cannot create the signal runtime")?;
    // Listen before the node reports that it is ready: from then on it may receive SIGTERM.
    let signals = main_runtime.block_on(async { StopSignals::listen(tls, &config.redis) })?;
    let saver = config.redis.is_given().then(|| Saver::start(&config, &cluster)).transpose()?;
    import.map(|import| import.start(&cluster, pool.clone(), hooks.import)).transpose()?;
    if config.debug_commands {
        shared.core.allow_debug();
    }

    start_control(control_runtime, &cluster, pool.clone(), peers, control_inputs, config.join.clone())?;
    start_heartbeat(heartbeat_runtime, &cluster, heartbeat_messages)?;
    let http = start_http(&cluster, control_listener, config.host_names.as_slice().into())?;
    let acceptor = start_acceptor(&cluster, clients, pool.clone(), hooks.on_accepting)?;
    if let Some(listener) = sentinel {
        let runtime = runtime().context("cannot create the Sentinel runtime")?;
        let serve = sentinel::serve(listener, cluster.clone(), config.sentinel_password, pool);
        threads::spawn_beside("sentinel", move || runtime.block_on(serve))?;
    }
    let export = config.otlp.and_then(|endpoint| {
        // The node can serve without its exporter.
        otlp::OtlpExporter::start(endpoint, &cluster).map_err(|why| cluster.add_config_warning(why)).ok()
    });
    start_memory(&shared)?;
    start_disk(&cluster)?;

    // Only threads that serve clients are joined. The others end with the process.
    let running = [http, acceptor].into_iter().chain(workers).collect();
    let finish_dump = saver.map(|saver| move || saver.finish());
    let (shutdown_reason, saved) = main_runtime.block_on(wait_and_stop(
        signals,
        stop,
        &cluster,
        running,
        finish_dump,
        config.persist_timeout,
        begun,
    ));

    finish(&cluster, export, &main_runtime);
    shared.audit.finish();

    exit_action(shutdown_reason, saved, &cluster, &me, &config.join, &config.data_dir)
}

fn node_record(config: &Config, identity: &Identity, bound: &BoundAddresses) -> NodeRecord {
    NodeRecord {
        zone: config.zone.clone(),
        weight: config.weight.unwrap_or(NodeRecord::WEIGHT_DEFAULT),
        addresses: bound.advertised(config.announce.as_deref()),
        memory_bytes: config.memory_bytes,
        ..NodeRecord::new(identity.state.id, identity.incarnation, &config.name)
    }
}

/// Raises the open file limit, and returns the maximum number of clients under that limit and `maxclients`.
fn raise_client_limit(config: &Config) -> usize {
    let files = process::raise_open_files();
    let clients_max = files.saturating_sub(FILES_RESERVED).clamp(16, CLIENTS_MAX) as usize;
    clients_max.min(config.redis.value("maxclients").parse().unwrap_or(usize::MAX))
}

fn new_core(
    config: &Config,
    identity: &Identity,
    me: &NodeRecord,
    metadata: &Metadata,
    clients_max: usize,
) -> anyhow::Result<Arc<dcache_core::Node>> {
    let core = dcache_core::Node::new(
        dcache_core::Config {
            id: me.id,
            incarnation: me.incarnation,
            workers: config.workers,
            replication_streams: dcache_core::Config::streams_for(config.workers),
            memory_bytes: config.memory_bytes,
            memory_ceiling_bytes: config.redis.memory_ceiling_bytes,
            renames: config.redis.renames.clone(),
            clock: Clock { monotonic: process::monotonic, unix_ms: process::unix_ms },
            clients_max,
            seed: process::random_u64().context("cannot generate a random seed")?,
            hash_seed: None,
            fill_secret: |bytes| rand::fill(bytes),
            process_id: std::process::id(),
        },
        Arc::new(metadata.clone()),
    );

    compression::prepare(&core);
    core.show_directives(config.redis.values.clone());

    // A line break would add a field to `INFO`.
    let shown = |path: Option<PathBuf>| path.unwrap_or_default().to_string_lossy().replace(['\r', '\n'], " ");
    let executable = shown(std::env::current_exe().ok());
    core.process().set_paths(ProcessPaths { executable, config_file: shown(config.redis.file.clone()) });

    if let Some(cluster) = &identity.state.cluster {
        core.set_failure_timeout(cluster.failure_timeout);
    }
    Ok(core)
}

/// Returns the stored addresses of every node except `me`.
fn address_book(identity: &Identity, me: NodeId) -> AddressBook {
    let book = AddressBook::default();
    for (id, addresses) in identity.state.known.iter().filter(|(id, _)| **id != me) {
        book.learn(*id, addresses);
    }
    book
}

/// Sends the core's events to the audit log, and records a start with `--insecure`.
fn connect_audit(shared: &Shared, is_insecure: bool) {
    audit::listen(&shared.core, shared.audit.clone());
    if is_insecure {
        shared.audit.record(audit::AuditEvent {
            event: "insecure".into(),
            result: "ok",
            ..audit::AuditEvent::default()
        });
    }
}

/// Publishes the node's warnings and further addresses, and prints its banner.
fn announce(config: &Config, me: &NodeRecord, cluster: &Arc<Cluster>, bound: &BoundAddresses) {
    *cluster.warnings.lock() = ConfigWarnings::of(config);
    advertise_sentinel(config, me, cluster, bound);
    advertise_socket(config, cluster);

    banner(config, me, cluster, bound);
}

/// Sets the advertised address of the Sentinel port, if it is enabled.
fn advertise_sentinel(config: &Config, me: &NodeRecord, cluster: &Cluster, bound: &BoundAddresses) {
    if let Some(address) = bound.sentinel {
        let host = me.addresses.gateway.rsplit_once(':').map(|(host, _)| host);
        let host = config.announce.as_deref().or(host.filter(|_| address.ip().is_unspecified()));
        cluster.sentinel.get_or_init(|| listeners::advertised(address, host));
    }
}

/// Sets the path of the Unix socket that the CLI uses if the gateway port is turned off.
fn advertise_socket(config: &Config, cluster: &Cluster) {
    if let Some((path, _)) = config.sockets.iter().find(|(_, kind)| *kind == dcache_core::ListenerKind::Gateway)
        && let Ok(path) = std::path::absolute(path)
    {
        cluster.socket.get_or_init(|| path.display().to_string());
    }
}

/// Saves the peers' addresses, then stops the exporter and the metadata log.
fn finish(cluster: &Arc<Cluster>, export: Option<otlp::OtlpExporter>, runtime: &timers::Runtime) {
    cluster.remember_addresses();
    if let Some(exporter) = export {
        exporter.finish();
    }
    if let Some(log) = cluster.log() {
        runtime.block_on(async {
            // Committed entries are already on disk, so it is safe to exit if the log does not stop in time.
            let _ = tokio::time::timeout(Duration::from_secs(1), log.shutdown()).await;
        });
    }
}

/// Decides whether a stopped node exits, restarts or fails. `saved` is the result of writing its keys to disk.
fn exit_action(
    shutdown_reason: Option<ShutdownReason>,
    saved: std::io::Result<()>,
    cluster: &Cluster,
    me: &NodeRecord,
    join: &[String],
    data_dir: &Path,
) -> anyhow::Result<ExitAction> {
    if let Some(ShutdownReason::Outdated { level }) = shutdown_reason {
        anyhow::bail!(
            "the cluster is at protocol level {level}, but {VERSION} supports only up to level {LEVEL}: \
                 start a newer build; a cluster cannot be downgraded once every node has run a newer release"
        );
    }

    if let Some(ShutdownReason::OlderPeer(error)) = &shutdown_reason {
        return Err(StartError::OlderPeer(error.clone()).into());
    }

    // A node that is started with `--join` after its removal is meant to join again, which takes a new identity.
    let rejoins = shutdown_reason == Some(ShutdownReason::Removed)
        && !join.is_empty()
        && !cluster.was_registered.load(Ordering::Relaxed)
        && Identity::is_removed(data_dir);
    if rejoins || shutdown_reason == Some(ShutdownReason::Restart) {
        tracing::info!(node = me.name, "stopped, restarting");
        return Ok(ExitAction::Restart);
    }

    saved.context(UNSAVED_KEYS)?;
    tracing::info!(node = me.name, "stopped, bye");
    Ok(ExitAction::Stop)
}

fn start_configured_users(users: ConfiguredUsers, cluster: &Arc<Cluster>, is_joining: bool) {
    let is_pending = users.may_be_pending(&cluster.identity.lock().state, is_joining);
    cluster.has_pending_users.store(is_pending, Ordering::Release);

    let _in_runtime = cluster.runtime.enter();
    threads::spawn_task("the configured users task", users.apply_to_cluster(Arc::clone(cluster)));
}

fn start_control(
    runtime: timers::Runtime,
    cluster: &Arc<Cluster>,
    pool: pool::WorkerPool,
    peers: Option<TcpListener>,
    inputs: mpsc::UnboundedReceiver<ControlInput>,
    join: Vec<String>,
) -> std::io::Result<()> {
    let control = control_thread(cluster.clone(), pool, peers, inputs, join);
    threads::spawn_beside("control", move || runtime.block_on(control)).map(drop)
}

fn start_heartbeat(
    runtime: timers::Runtime,
    cluster: &Arc<Cluster>,
    messages: mpsc::UnboundedReceiver<heartbeat::HeartbeatInput>,
) -> std::io::Result<()> {
    let cluster = cluster.clone();
    let run = move || {
        let peers = rpc::Peers::new(cluster.shared.clone(), runtime.handle().clone(), LinkKind::Heartbeat);
        runtime.block_on(heartbeat::run(cluster, messages, Arc::new(peers)));
    };
    threads::spawn("heartbeat", run).map(drop)
}

fn start_http(
    cluster: &Arc<Cluster>,
    listener: TcpListener,
    host_names: Arc<[String]>,
) -> anyhow::Result<JoinHandle<()>> {
    let runtime = timers::Runtime::new().context("cannot create the HTTP runtime")?;
    let cluster = cluster.clone();
    let listeners = sockets::with_beside(listener);
    Ok(threads::spawn_beside("http", move || runtime.block_on(http::serve(listeners, cluster, host_names)))?)
}

/// Starts the thread that accepts clients and passes them to the workers.
///
/// The clients of a Redis server do not expect `CLUSTERDOWN` while it loads its keys. They get `-LOADING` on the
/// gateway port, and wait on the others.
fn start_acceptor(
    cluster: &Arc<Cluster>,
    listeners: Vec<ClientListener>,
    pool: pool::WorkerPool,
    on_accepting: fn(),
) -> anyhow::Result<JoinHandle<()>> {
    let cluster = cluster.clone();
    let shared = cluster.shared.clone();
    let acceptor = shared.tls.as_ref().map(|tls| start_tls_acceptor(tls, &shared)).transpose()?;
    let runtime = timers::Runtime::new().context("cannot create the acceptor runtime")?;

    Ok(threads::spawn("acceptor", move || {
        runtime.block_on(async {
            tasks::spawn(watchdog::keep(Thread::Acceptor, shared.clone()));
            cluster.until_in_place().await;

            // Like Redis, a node with few keys is ready for its first client.
            let _ = tokio::time::timeout(LOADING_GRACE, until_loaded(&cluster)).await;

            let (gateways, others) = listeners.into_iter().partition(|listener| listener.kind == ListenerKind::Gateway);
            let accept_others = async {
                until_loaded(&cluster).await;
                on_accepting();
                accept_all(others, pool.clone(), acceptor.clone(), shared.clone()).await;
            };
            tokio::join!(accept_all(gateways, pool.clone(), acceptor.clone(), shared.clone()), accept_others);
        });
    })?)
}

/// Waits until clients no longer get `-LOADING`, or the node is stopping.
async fn until_loaded(cluster: &Cluster) {
    while cluster.poll_loading() && *cluster.shared.stop.borrow() == StopPhase::No {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn start_memory(shared: &Arc<Shared>) -> std::io::Result<()> {
    memory::make_room_on_demand(shared);

    let core = shared.core.clone();
    let shared = shared.clone();
    threads::spawn_beside("compress", move || compression::run(&core))?;
    threads::spawn_beside("memory", move || shared.memory.watch(&shared.core, &shared.buffers)).map(drop)
}

fn start_disk(cluster: &Arc<Cluster>) -> std::io::Result<()> {
    replica_links::send_log_acks(&cluster.shared);

    let store = cluster.shared.store.clone();
    threads::spawn("recorder", move || persist::run_recorder(&store))?;

    let store = cluster.shared.store.clone();
    let syncer = threads::spawn("log-sync", move || persist::run_log_sync(&store))?;
    let store = cluster.shared.store.clone();
    threads::spawn("log", move || persist::run_log(&store, || syncer.thread().unpark()))?;

    let cluster = BlockingCluster(cluster.clone());
    threads::spawn_beside("disk", move || persist::run(&cluster.0.shared.store, &cluster)).map(drop)
}

/// Blocking access to the cluster, for a thread that has no async runtime.
struct BlockingCluster(Arc<Cluster>);

impl persist::MetadataAccess for BlockingCluster {
    fn metadata(&self) -> Arc<Metadata> {
        self.0.metadata()
    }

    fn propose(&self, command: Command) -> Result<(), String> {
        self.0.runtime.block_on(self.0.propose(command)).map(drop).map_err(|error| error.message)
    }
}

/// Starts the thread that performs client TLS handshakes and watches the certificate files. The thread runs until the
/// process exits.
fn start_tls_acceptor(tls: &Arc<ListenerTls>, shared: &Arc<Shared>) -> anyhow::Result<Arc<ClientAcceptor>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot create the TLS runtime")?;
    let acceptor = Arc::new(ClientAcceptor::new(tls.clone(), runtime.handle().clone()));
    shared.core.set_certificate(tls.certificate());

    let tls = tls.clone();
    let core = shared.core.clone();
    threads::spawn_beside("tls", move || runtime.block_on(tls::watch(tls, core)))?;
    Ok(acceptor)
}

async fn control_thread(
    cluster: Arc<Cluster>,
    pool: pool::WorkerPool,
    peers: Option<TcpListener>,
    inputs: mpsc::UnboundedReceiver<ControlInput>,
    join: Vec<String>,
) {
    let startup_progress = tasks::spawn(watchdog::keep(Thread::Control, cluster.shared.clone()));
    if let Some(peers) = peers {
        threads::spawn_task("the peer listener", listener::accept(peers, cluster.clone(), pool));
    }
    if cluster.is_member()
        && let Err(error) = cluster.open_log().await
    {
        // Without the log, the node's partition table could be arbitrarily stale, so it must not serve.
        tracing::error!("{}; this node will not serve requests until that is fixed", error.message);
    }

    threads::spawn_task("the release check", cluster.clone().watch_for_older_releases(join.clone()));
    if !join.is_empty() {
        let cluster = cluster.clone();
        threads::spawn_task("the cluster discovery task", async move { cluster.find_cluster(join).await });
    }
    threads::spawn_task("the membership poller", cluster.clone().catch_up());
    threads::spawn_task("the operation driver", operations::drive(cluster.clone()));
    threads::spawn_task("the snapshot scheduler", snapshots::schedule::run(cluster.clone()));
    threads::spawn_task("the snapshot dispatcher", snapshots::threads::run_writers(cluster.clone()));
    threads::spawn_task("the self-report task", self_report::run(cluster.clone()));
    threads::spawn_task("the node file task", node_file::run(cluster.clone()));
    threads::spawn_task("the control tasks", cluster.clone().run_control_tasks());
    threads::spawn_task("the certificate renewal task", cluster.clone().tend_certificate());
    threads::spawn_task("the peer encryption task", cluster.clone().secure_when_possible());
    threads::spawn_task("the function library proposer", proposer::run(cluster.clone()));

    // The loop records its own progress, so that the watchdog also notices if it waits for ever.
    startup_progress.abort();
    control_loop::run(cluster, inputs).await;
}
