//! This node's view of the cluster: its current metadata, proposals to change it, and the handlers for peer RPCs.
//!
//! A standalone node applies each command immediately and stores the result in `node.json`. A cluster member commits
//! commands through the metadata log (`node/raft`). In both cases the result reaches the control state machine as
//! [`ControlInput::Committed`]. See `cluster/bootstrap.rs` and `cluster/join.rs` for forming and joining a cluster, and
//! `cluster/query/status.rs` for collecting stats from all nodes.

pub mod apply;
pub mod bootstrap;
mod capacity;
pub mod catch_up;
pub mod certificates;
pub mod configured_users;
mod control_host;
pub mod control_loop;
pub mod degraded;
pub mod enroll;
pub mod event_log;
pub mod heartbeat;
mod introduction;
mod join;
mod join_failures;
pub mod listener;
pub mod namespaces;
pub mod node_file;
pub mod older_releases;
pub mod operations;
pub mod proposer;
pub mod query;
pub mod readiness;
pub mod recover;
pub mod rpc;
pub mod self_report;
mod source_heartbeats;
pub mod switchover;
pub mod systemd;
mod unreadable_files;
pub mod warnings;

use crate::config::data_dir::{Identity, KnownMembership};
use bootstrap::Adoption;
use dcache_base::error::ConfigError;
use dcache_cluster::control::ControlInput;
use dcache_cluster::heartbeat::AddressHints;
use dcache_cluster::metadata::users::{Users, find};
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_core::PartitionStats;
use dcache_node_control::{ControlState, Host, Lead, failback};
use dcache_node_io::state::Shared;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks;
use dcache_node_io::telemetry;
use dcache_node_raft::{LogDirectory, LogOptions, MetadataLog, ProposeError, Transport, TransportError};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::peer::LinkKind;
use dcache_protocol::user::DEFAULT_USER;
use dcache_protocol::{Addresses, Epoch, Incarnation, LEVEL, NodeId, NodeRecord};
use node_file::SharedIdentity;
use operations::snapshots::threads::DirectoryThreads;
use parking_lot::{Mutex, RwLock};
use query::logs;
use readiness::FirstSync;
use rpc::{Call, CallError, PartitionColumns, PeerIdentity, Peers, Response};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Cluster state shared by the control loop, the peer listener and the control API.
pub struct Cluster {
    pub shared: Arc<Shared>,
    pub peers: Arc<Peers>,
    pub(crate) identity: Arc<SharedIdentity>,
    pub(crate) me: RwLock<NodeRecord>,
    pub(crate) log: RwLock<Option<MetadataLog>>,
    /// The metadata that is currently in effect on this node.
    acting: watch::Sender<Arc<Metadata>>,
    /// The metadata that a standalone node applied last. It can be briefly ahead of `acting`.
    applied: Arc<Mutex<Option<Arc<Metadata>>>>,
    pub(crate) inputs: mpsc::UnboundedSender<ControlInput>,
    beats: mpsc::UnboundedSender<heartbeat::HeartbeatInput>,
    /// Handle to the heartbeat thread's runtime.
    pub heartbeats: tokio::runtime::Handle,
    /// Held during `cluster init` and `cluster recover`, so that only one of them runs at a time.
    pub(crate) forming: tokio::sync::Mutex<()>,
    /// Held while this node has a pin fence raised for a request.
    changing_pins: tokio::sync::Mutex<()>,
    /// Handle to the control thread's runtime.
    pub(crate) runtime: tokio::runtime::Handle,
    /// The leader as reported by other nodes. Used while this node's own metadata log is stopped.
    pub(crate) leader_hint: Mutex<Option<NodeId>>,
    address_hints: Mutex<AddressHints>,
    /// Increase in client p99 latency since the current operation started, in microseconds. Updated only on the leader.
    pub(crate) p99_rise_us: Mutex<i64>,
    /// The state of the control tasks.
    pub(crate) control: ControlState,
    /// Whether the dump of a Redis configuration is being imported.
    pub(crate) is_importing: AtomicBool,
    /// Whether the users of this node's configuration may still have to be applied to the cluster.
    pub(crate) has_pending_users: AtomicBool,
    /// The advertised address of the Sentinel port, if it is enabled.
    pub(crate) sentinel: std::sync::OnceLock<String>,
    /// The absolute path of the Unix socket for Redis clients, if there is one.
    pub(crate) socket: std::sync::OnceLock<String>,
    /// The reason that the process must exit, once there is one.
    pub(crate) shutdown_reason: watch::Sender<Option<ShutdownReason>>,
    pub(crate) speeds: Mutex<Option<crate::cluster::operations::Speed>>,
    pub(crate) first_sync: FirstSync,
    /// The threads that check whether snapshot directories are writable.
    pub(crate) snapshot_probes: DirectoryThreads,
    /// Held while the peer TLS settings are written to disk.
    pub(crate) following_links: Mutex<()>,
    /// Set once the metadata has listed this process, as opposed to an earlier process of the same node.
    pub(crate) was_registered: AtomicBool,
    pub(crate) warnings: Mutex<warnings::ConfigWarnings>,
    pub(crate) source_heartbeats: source_heartbeats::SourceHeartbeats,
}

/// A reason, other than a signal, for the process to exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownReason {
    /// The node was removed from the cluster.
    Removed,
    /// A node with a Redis configuration was asked to stop. If `keeps_files` is set, it saves nothing more.
    Requested { keeps_files: bool },
    /// The node was asked to restart.
    Restart,
    /// The cluster's protocol level is higher than this build supports, so the metadata may be unreadable.
    Outdated { level: u16 },
    /// The node has not registered, and a peer runs a release that it cannot run beside.
    OlderPeer(ConfigError),
}

impl Cluster {
    /// Creates the cluster state. `runtime` belongs to the control thread and `heartbeats` to the heartbeat thread.
    pub fn new(
        shared: Arc<Shared>,
        identity: Identity,
        me: NodeRecord,
        metadata: Arc<Metadata>,
        inputs: mpsc::UnboundedSender<ControlInput>,
        beats: mpsc::UnboundedSender<heartbeat::HeartbeatInput>,
        [runtime, heartbeats]: [tokio::runtime::Handle; 2],
    ) -> Arc<Cluster> {
        Arc::new(Cluster {
            peers: Arc::new(Peers::new(shared.clone(), runtime.clone(), LinkKind::Control)),
            beats,
            heartbeats,
            shared,
            identity: Arc::new(SharedIdentity::new(identity)),
            me: RwLock::new(me),
            log: RwLock::new(None),
            acting: watch::channel(metadata).0,
            applied: Arc::default(),
            inputs,
            forming: tokio::sync::Mutex::new(()),
            changing_pins: tokio::sync::Mutex::new(()),
            runtime,
            leader_hint: Mutex::default(),
            address_hints: Mutex::default(),
            p99_rise_us: Mutex::default(),
            control: ControlState::default(),
            is_importing: AtomicBool::new(false),
            has_pending_users: AtomicBool::new(false),
            sentinel: Default::default(),
            socket: Default::default(),
            shutdown_reason: watch::channel(None).0,
            speeds: Mutex::default(),
            first_sync: FirstSync::default(),
            snapshot_probes: DirectoryThreads::default(),
            following_links: Mutex::default(),
            was_registered: AtomicBool::new(false),
            warnings: Mutex::default(),
            source_heartbeats: Default::default(),
        })
    }

    pub fn metadata(&self) -> Arc<Metadata> {
        self.acting.borrow().clone()
    }

    /// Requests a restart if `process` is this process's incarnation. The check is needed because the committed
    /// metadata may still name the previous process.
    pub(crate) fn start_again(&self, process: Incarnation) {
        if process == self.shared.core.config().incarnation
            && self.shutdown_reason.send_replace(Some(ShutdownReason::Restart)).is_none()
        {
            tracing::info!("restart requested");
        }
    }

    pub fn watch_metadata(&self) -> watch::Receiver<Arc<Metadata>> {
        self.acting.subscribe()
    }

    /// Puts `metadata` into effect on this node. Called by the control loop each time it publishes metadata.
    pub fn acts_on(&self, metadata: Arc<Metadata>) {
        let has_me = |metadata: &Metadata| metadata.is_formed() && metadata.nodes.contains_key(&self.shared.id);
        if metadata.is_formed() && !has_me(&metadata) && has_me(&self.metadata()) {
            self.note_removed();
        }
        let incarnation = self.shared.core.config().incarnation;
        if metadata.nodes.get(&self.shared.id).is_some_and(|me| me.incarnation == incarnation) {
            self.was_registered.store(true, Ordering::Relaxed);
        }

        if metadata.is_formed() {
            self.note_needs_login(needs_login(&metadata.users));
        }

        self.config_warnings(&metadata);
        let others = metadata.nodes.values().filter(|node| node.id != self.shared.id);
        self.shared.book.follow(others.map(|node| (node.id, &node.addresses)));
        self.shared.leaving.follow(&metadata.nodes, std::time::Instant::now());
        self.acting.send_replace(metadata);
    }

    /// Returns `true` if this node belongs to a cluster, including one that is still being formed.
    pub fn is_member(&self) -> bool {
        self.identity.lock().state.cluster.is_some()
    }

    pub fn log(&self) -> Option<MetadataLog> {
        self.log.read().clone()
    }

    pub fn lead(&self) -> Lead {
        match self.log() {
            None => Lead { leader: Some(self.shared.id), quorum: true, voters: vec![self.shared.id] },
            Some(log) => {
                let leadership = log.leadership().borrow().clone();
                let (leader, quorum) = match leadership.stopped {
                    None => (leadership.leader, leadership.has_quorum()),
                    Some(_) => {
                        let leader = *self.leader_hint.lock();
                        (leader, leader.is_some())
                    }
                };
                Lead { leader, quorum, voters: leadership.voters.into_iter().collect() }
            }
        }
    }

    /// Opens the metadata log in the data directory and forwards its committed state to the control loop.
    pub async fn open_log(self: &Arc<Cluster>) -> Result<(), ApiError> {
        let log = self.make_log(false).await?;
        tasks::spawn_on(&self.runtime, self.clone().follow_log(log));
        Ok(())
    }

    /// Opens the metadata log and starts participating in Raft. Set `had_write_failure` when reopening after a failed
    /// write.
    pub(crate) async fn make_log(self: &Arc<Cluster>, had_write_failure: bool) -> Result<MetadataLog, ApiError> {
        let dir = self.identity.lock().raft_dir();
        let transport = Arc::new(RaftTransport {
            shared: self.shared.clone(),
            peers: self.peers.clone(),
            addresses: Arc::default(),
        });

        let failed = |error: &dyn std::fmt::Display| {
            internal(format!("cannot open the metadata log in {}: {error}", dir.display()))
        };
        let log_dir = LogDirectory::open(&dir).map_err(|error| failed(&error))?;
        let options = LogOptions {
            id: self.shared.id,
            dir: log_dir,
            transport,
            unix_ms: process::unix_ms,
            had_write_failure,
            failure_timeout: self.shared.failure_timeout(),
        };
        let log = MetadataLog::open(options).await.map_err(|error| failed(&error))?;

        *self.log.write() = Some(log.clone());
        tasks::spawn_on(&self.runtime, heartbeat::follow_leadership(self.clone(), log.leadership()));
        Ok(log)
    }

    /// Forwards commits and leadership changes to the control loop until the log is shut down. If the log stops on an
    /// error, it is reopened once the disk is writable again.
    async fn follow_log(self: Arc<Cluster>, mut log: MetadataLog) {
        loop {
            let mut committed = log.committed();
            let mut leadership = log.leadership();
            self.feed(&committed.borrow_and_update().clone(), leadership.borrow_and_update().leader);

            loop {
                let changed = tokio::select! {
                    changed = committed.changed() => changed,
                    changed = leadership.changed() => changed,
                };
                if changed.is_err() {
                    break;
                }
                let metadata = committed.borrow_and_update().clone();
                let lead = leadership.borrow_and_update().clone();
                self.feed(&metadata, lead.leader);
            }

            if leadership.borrow().stopped.is_none() {
                return;
            }
            log = self.run_without_log().await;
        }
    }

    pub(crate) fn feed(&self, metadata: &Arc<Metadata>, leader: Option<NodeId>) {
        if metadata.level > LEVEL {
            self.shutdown_reason.send_replace(Some(ShutdownReason::Outdated { level: metadata.level }));
            return;
        }
        if metadata.is_formed() {
            self.note_level(metadata);
        }
        let leadership = ControlInput::Leadership { leader };
        // A reopened log starts from an older state than the one in effect, so ignore older epochs. A standalone
        // node's epoch is unrelated to the log's, and stays in effect until the control loop has applied the reset.
        let acting = self.metadata();
        let is_outdated = acting.is_formed() && metadata.epoch < acting.epoch;

        // A new member replays the log from its start. Acting on a state from before it joined would restore old users
        // and an old CA, and make it reject a leader that joined after that state.
        let is_before_join = !acting.is_formed() && !metadata.nodes.contains_key(&self.shared.id);
        let has_changed = metadata.is_formed() && !is_outdated && !is_before_join;
        let committed = has_changed.then(|| ControlInput::Committed(metadata.clone()));
        for input in committed.into_iter().chain([leadership]) {
            // The send fails only if the process is exiting.
            let _ = self.inputs.send(input);
        }
    }

    /// Proposes `command`, forwarding it to the leader if necessary, and waits for it to commit. Returns `Ok(Err(..))`
    /// if the command was committed but refused, which leaves the metadata unchanged.
    pub async fn propose(&self, command: Command) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        self.commit(command, self.shared.failure_timeout().proposal()).await
    }

    /// Handles another node's [`Call::Propose`]. Succeeds only on the leader.
    async fn propose_here(&self, command: Command) -> Response {
        let Some(log) = self.log() else { return Response::NotLeader { leader: None } };
        match log.propose(command, self.shared.failure_timeout().proposal()).await {
            Ok(Ok(epoch)) => Response::Proposed { epoch },
            Ok(Err(refusal)) => Response::Refused { refusal },
            Err(ProposeError::NotLeader { leader }) => Response::NotLeader { leader },
            Err(error) => Response::Failed(unavailable(error.to_string())),
        }
    }

    /// Sends `call` to the node with the given id and waits for its response.
    pub async fn call(&self, node: NodeId, call: &Call, deadline: Duration) -> Result<Response, CallError> {
        let address = self.shared.book.peer_address(node).ok_or(CallError::NoAddress)?;
        let response = self.peers.call_node(node, &address, call, deadline).await;
        if response.is_err() {
            self.shared.book.missed(node, &address);
        }
        response
    }

    /// Handles an RPC from another node.
    pub async fn handle_call(self: &Arc<Cluster>, call: Call) -> Response {
        match call {
            Call::Raft { rpc } => match self.log() {
                Some(log) => match String::from_utf8(log.handle(rpc.as_bytes()).await) {
                    Ok(rpc) => Response::Raft { rpc },
                    Err(error) => {
                        Response::Failed(internal(format!("the metadata log's response is not valid UTF-8: {error}")))
                    }
                },
                None => Response::Failed(unavailable("this node is not a member of a cluster".into())),
            },
            Call::Heartbeat { cluster_id, node, clock } => {
                if let Some(clock) = clock.filter(|_| self.cluster_id() == Some(cluster_id)) {
                    self.shared.core.receive_clock(node.id, &clock);
                }
                self.on_heartbeat(cluster_id, node).await
            }
            Call::Propose { command } => self.propose_here(command).await,
            Call::Identify => Response::Identity(self.identify_fully().await),
            Call::Adopt { cluster_id, cluster_name, known, drop_keys, failure_timeout } => {
                let membership = KnownMembership { cluster_id, cluster_name, failure_timeout };
                match self.adopt(Adoption { membership, known, drop_keys, enrollment: None }).await {
                    Ok(()) => Response::Adopted,
                    Err(error) => Response::Failed(error),
                }
            }
            Call::Join { node } => self.take_in(node).await,
            Call::Report => Response::Report(Box::new(self.with_engine(Cluster::report).await)),
            Call::Partitions => Response::Partitions(self.with_engine(Cluster::own_partitions).await),
            call @ (Call::Usage { .. }
            | Call::LargestKeys { .. }
            | Call::SampledKeys
            | Call::SlowLog { .. }
            | Call::Misses
            | Call::History
            | Call::CompressionForecasts
            | Call::Errors
            | Call::Trace { .. }) => self.handle_usage_call(call).await,
            Call::KeyMoves { epoch, namespaces, pinning } => {
                Response::KeyMoves(self.count_key_moves(epoch, namespaces, pinning).await)
            }
            Call::Log(query) => Response::Log(telemetry::recent::lines(&query)),
            Call::LogFilter { change } => logs::change_filter(change),
            Call::HandOver => Response::HandedOver(self.hand_over().await),
            Call::Reload => Response::Reloading { has_files: self.reload_files() },
            Call::Restart { process } => {
                self.start_again(process);
                Response::Restarting
            }
            Call::Failback { to } => {
                self.with_engine(move |cluster| failback::fail_back(cluster, to)).await;
                Response::FailingBack
            }
            Call::Busy { node } => {
                self.shared.core.note_busy(node);
                Response::Waiting
            }
            Call::Metadata { epoch } => self.metadata_after(epoch),
            Call::Receiver => match self.shared.links.receiver() {
                Ok(public) => Response::Receiver { public },
                Err(why) => Response::Failed(internal(why)),
            },
            Call::TakeKey { sealed } => self.respond_blocking(move |cluster| cluster.take_key(&sealed)).await,
            Call::Renew => self.respond_blocking(Cluster::renew_certificate).await,
            Call::Enroll { .. } => Response::Failed(unavailable("only a node without a certificate can enroll".into())),
            Call::ListSnapshots { dir } => {
                self.own_snapshots(&dir).await.map_or_else(Response::Failed, |listed| Response::Snapshots { listed })
            }
            Call::ReadSnapshotFile(query) => {
                self.own_snapshot_file(query).await.map_or_else(Response::Failed, Response::SnapshotFile)
            }
            Call::ProbeDir { dir } => match self.probe_own_dir(&dir).await {
                Ok(()) => Response::CanWrite,
                Err(error) => Response::Failed(error),
            },
            Call::Rise => Response::Rise { p99_us: *self.p99_rise_us.lock() },
            Call::DiscardFiles => {
                self.discard_own_files().await.map_or_else(Response::Failed, |()| Response::FilesDiscarded)
            }
            Call::Stored => {
                let incarnation = self.shared.core.config().incarnation;
                match self.shared.store.report() {
                    Some(files) => Response::Stored { incarnation, files },
                    None => Response::Failed(unavailable("the node is catching up with the metadata".into())),
                }
            }
        }
    }

    /// Runs an RPC handler that writes to the data directory on a blocking thread.
    pub(crate) async fn respond_blocking(
        self: &Arc<Cluster>,
        handler: impl FnOnce(&Cluster) -> Response + Send + 'static,
    ) -> Response {
        let cluster = self.clone();
        self.unblock(move || handler(&cluster)).await.unwrap_or_else(Response::Failed)
    }

    async fn on_heartbeat(&self, cluster_id: NodeId, node: NodeRecord) -> Response {
        let mut lease = None;
        if self.cluster_id() == Some(cluster_id) {
            self.shared.book.meet(node.id, &node.addresses);
            let (responder, receiver) = oneshot::channel();
            // The send fails only if the process is exiting.
            let _ = self.beats.send(heartbeat::HeartbeatInput::Heartbeat { cluster_id, node, responder });
            lease = receiver.await.unwrap_or(None);
        }

        let lead = self.lead();
        let leader = lead.leader.filter(|_| lead.quorum);
        // Without a leader, pass on only first-hand addresses, because the committed ones may all be out of date.
        let load = || if leader.is_some() { self.shared.book.all() } else { self.shared.book.met() };
        let hints = self.address_hints.lock().select(process::monotonic(), leader, &lead.voters, load);
        let known = self.known_of(hints);
        Response::Heartbeat { leader, known, lease, clock: Some(self.shared.core.clock_response()) }
    }

    /// Sends `input` to the heartbeat thread.
    pub fn beat(&self, input: dcache_cluster::heartbeat::Input) {
        // The send fails only if the process is exiting.
        let _ = self.beats.send(heartbeat::HeartbeatInput::Machine(input));
    }

    /// Returns the id of the cluster that this node belongs to, even if the cluster is still being formed.
    pub fn cluster_id(&self) -> Option<NodeId> {
        self.identity.lock().state.cluster.as_ref().map(|cluster| cluster.cluster_id)
    }

    /// Returns the addresses of all known nodes, including this one.
    pub fn known(&self) -> BTreeMap<NodeId, Addresses> {
        self.known_of(self.shared.book.all())
    }

    fn known_of(&self, mut others: BTreeMap<NodeId, Addresses>) -> BTreeMap<NodeId, Addresses> {
        others.insert(self.shared.id, self.me.read().addresses.clone());
        others
    }

    /// Returns this node's identity, without the addresses of other nodes.
    pub fn identify(&self) -> PeerIdentity {
        let identity = self.identity.lock();
        let cluster = identity.state.cluster.as_ref();
        PeerIdentity {
            node: self.me.read().clone(),
            cluster_id: cluster.map(|c| c.cluster_id),
            cluster_name: cluster.map(|c| c.cluster_name.clone()).unwrap_or_default(),
            formed: self.metadata().is_formed(),
            items: 0,
            sentinel: self.sentinel.get().cloned(),
            known: BTreeMap::new(),
        }
    }

    /// Returns this node's identity, with the addresses of other nodes and the number of its keys.
    async fn identify_fully(self: &Arc<Cluster>) -> PeerIdentity {
        let items = self.with_engine(|cluster| cluster.shared.core.items()).await;
        PeerIdentity { known: self.known(), items, ..self.identify() }
    }

    /// Runs `work`, which takes the engine's locks, on a blocking thread. A long command can hold those locks for
    /// seconds, and must not stop Raft or the health probes.
    pub(crate) async fn with_engine<T: Send + 'static>(
        self: &Arc<Cluster>,
        work: impl FnOnce(&Cluster) -> T + Send + 'static,
    ) -> T {
        let cluster = Arc::clone(self);

        match tasks::run_blocking(&self.runtime, move || work(&cluster)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The work is cancelled only while the process exits.
            Err(_) => std::future::pending().await,
        }
    }

    pub fn own_partitions(&self) -> PartitionColumns {
        let stats = self.shared.core.partition_stats();
        let PartitionStats { ops, items, memory_bytes, uncopied_bytes, ops_a_second } = stats;
        PartitionColumns {
            incarnation: self.me.read().incarnation,
            ops,
            items,
            memory_bytes,
            uncopied_bytes,
            ops_a_second,
        }
    }
}

/// Returns whether a client must log in, because the `default` user has a password or is disabled.
pub fn needs_login(users: &Users) -> bool {
    find(users, DEFAULT_USER).is_some_and(|user| !(user.rules.is_open && user.rules.is_on))
}

pub fn internal(message: String) -> ApiError {
    ApiError { code: ErrorCode::Internal, message, why: None, hints: Vec::new() }
}

pub fn unavailable(message: String) -> ApiError {
    ApiError { code: ErrorCode::Unavailable, message, why: None, hints: Vec::new() }
}

/// Raft transport that sends the metadata log's messages as RPCs over control links.
struct RaftTransport {
    shared: Arc<Shared>,
    peers: Arc<Peers>,
    /// The last address used for each node. A removed node is no longer in the address book, but must still be notified
    /// of its removal.
    addresses: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

/// Maximum number of cached addresses. A cache this large consists mostly of long-removed nodes, so it is cleared.
const ADDRESSES_MAX: usize = 1000;

impl RaftTransport {
    fn address_of(&self, node: NodeId) -> Option<String> {
        let mut addresses = self.addresses.lock();
        let Some(address) = self.shared.book.peer_address(node) else { return addresses.get(&node).cloned() };
        if addresses.get(&node) != Some(&address) {
            if addresses.len() >= ADDRESSES_MAX {
                addresses.clear();
            }
            addresses.insert(node, address.clone());
        }
        Some(address)
    }
}

impl Transport for RaftTransport {
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>> {
        let shared = self.shared.clone();
        let peers = self.peers.clone();
        let endpoint = self.address_of(to);
        Box::pin(async move {
            let failed = |why: String| TransportError { why };
            let address = endpoint.ok_or_else(|| failed("no address is known".into()))?;
            let rpc = String::from_utf8(rpc).map_err(|error| failed(error.to_string()))?;
            let why = match peers.call_node(to, &address, &Call::Raft { rpc }, deadline).await {
                Ok(Response::Raft { rpc }) => return Ok(rpc.into_bytes()),
                Ok(Response::Failed(error)) => error.message,
                Ok(_) => "unexpected response to a Raft message".into(),
                Err(error) => error.to_string(),
            };
            shared.book.missed(to, &address);
            Err(failed(why))
        })
    }
}
