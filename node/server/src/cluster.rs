//! This node as a member: what it acts on, how a change is agreed, and what it answers to other nodes' calls.
//!
//! A standalone node agrees with itself: commands apply at once and are kept in `node.json`. A member agrees through the
//! metadata log (`node/raft`). Either way the result reaches the control machine as [`ControlInput::Committed`]. Forming and joining are in
//! `bootstrap.rs`, collecting figures from all nodes in `query/status.rs`.

pub mod bootstrap;
pub mod certificates;
pub mod control_loop;
pub mod degraded;
pub mod disk_recovery;
pub mod enroll;
pub mod event_log;
pub mod failback;
pub mod heartbeat;
pub mod listener;
pub mod operations;
pub mod proposer;
pub mod query;
pub mod readiness;
pub mod recover;
pub mod rpc;
pub mod switchover;
pub mod systemd;

use crate::config::data_dir::{Identity, KnownMembership};
use dcache_cluster::control::ControlInput;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_core::PartitionStats;
use dcache_node_io::state::Shared;
use dcache_node_io::telemetry;
use dcache_node_raft::{LogDirectory, LogOptions, MetadataLog, ProposeError, Transport, TransportError};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::peer::LinkKind;
use dcache_protocol::{Addresses, Epoch, Incarnation, LEVEL, NodeId, NodeRecord};
use parking_lot::{Mutex, RwLock};
use query::logs;
use readiness::FirstSync;
use rpc::{Call, CallError, PartitionColumns, PeerIdentity, Peers, Response};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};

/// Pause between two tries to reach the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Shared by the control loop, the peers door and the HTTP API.
pub struct Cluster {
    pub shared: Arc<Shared>,
    pub peers: Arc<Peers>,
    pub(crate) identity: Mutex<Identity>,
    pub(crate) me: RwLock<NodeRecord>,
    pub(crate) log: RwLock<Option<MetadataLog>>,
    /// What this node acts on now.
    acting: watch::Sender<Arc<Metadata>>,
    /// What a standalone node applied last, perhaps a moment before it acts on it.
    applied: Mutex<Option<Arc<Metadata>>>,
    pub(crate) inputs: mpsc::UnboundedSender<ControlInput>,
    beats: mpsc::UnboundedSender<heartbeat::HeartbeatInput>,
    /// The heartbeat thread's.
    pub heartbeats: tokio::runtime::Handle,
    /// One forming or joining at a time.
    pub(crate) forming: tokio::sync::Mutex<()>,
    /// The control thread's.
    pub(crate) runtime: tokio::runtime::Handle,
    /// Who leads, as others say, for a node whose own log stopped.
    pub(crate) leader_hint: Mutex<Option<NodeId>>,
    /// As leader: by how much the p99 of clients rose since the operation under way began.
    pub(crate) p99_rise_us: Mutex<i64>,
    /// The process is about to end, and asks for no lease any more.
    pub(crate) is_leaving: AtomicBool,
    /// Others may serve in this node's place what it is to take back.
    pub(crate) wants_failback: AtomicBool,
    /// Why the process is to end.
    pub(crate) shutdown_reason: watch::Sender<Option<ShutdownReason>>,
    pub(crate) speeds: Mutex<Option<crate::cluster::operations::Speed>>,
    pub(crate) first_sync: FirstSync,
}

/// Why a process ends without a signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownReason {
    /// The cluster has this node no more.
    Removed,
    /// It is to make room for a new one of the same node.
    Restart,
    /// The cluster has agreed on things that this build may not be able to read.
    Outdated { level: u16 },
}

/// Who leads, as this node knows it.
#[derive(Clone, Debug, Default)]
pub struct Lead {
    pub leader: Option<NodeId>,
    /// Whether metadata can change now, as far as this node can tell.
    pub quorum: bool,
    pub voters: Vec<NodeId>,
}

impl Cluster {
    /// `runtime` is the control thread's, `heartbeats` the heartbeat thread's.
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
            identity: Mutex::new(identity),
            me: RwLock::new(me),
            log: RwLock::new(None),
            acting: watch::channel(metadata).0,
            applied: Mutex::default(),
            inputs,
            forming: tokio::sync::Mutex::new(()),
            runtime,
            leader_hint: Mutex::default(),
            p99_rise_us: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            wants_failback: AtomicBool::new(true),
            shutdown_reason: watch::channel(None).0,
            speeds: Mutex::default(),
            first_sync: FirstSync::default(),
        })
    }

    pub fn metadata(&self) -> Arc<Metadata> {
        self.acting.borrow().clone()
    }

    /// Has this process make room for a new one, if it is the one that is meant. What is agreed on may still tell of the one before it.
    pub(crate) fn start_again(&self, process: Incarnation) {
        if process == self.shared.core.config().incarnation
            && self.shutdown_reason.send_replace(Some(ShutdownReason::Restart)).is_none()
        {
            tracing::info!("asked to start again");
        }
    }

    /// The cluster goes on without this node, which must not come back as if it had been away.
    fn note_removed(&self) {
        let mut identity = self.identity.lock();
        identity.state.is_removed = true;
        if let Err(error) = identity.save() {
            tracing::warn!("cannot write node.json: {error}; do not start this node again with its data directory");
        }
        self.shutdown_reason.send_replace(Some(ShutdownReason::Removed));
    }

    /// For the next start, which may be another build's.
    fn note_level(&self, level: u16) {
        let mut identity = self.identity.lock();
        if identity.state.level >= level {
            return;
        }
        identity.state.level = level;
        if let Err(error) = identity.save() {
            tracing::warn!("cannot write node.json: {error}; do not start an older build with this data directory");
        }
    }

    pub fn watch_metadata(&self) -> watch::Receiver<Arc<Metadata>> {
        self.acting.subscribe()
    }

    /// Called by the control loop when it publishes.
    pub fn acts_on(&self, metadata: Arc<Metadata>) {
        let has_me = |metadata: &Metadata| metadata.is_formed() && metadata.nodes.contains_key(&self.shared.id);
        if metadata.is_formed() && !has_me(&metadata) && has_me(&self.metadata()) {
            self.note_removed();
        }
        let others = metadata.nodes.values().filter(|node| node.id != self.shared.id);
        self.shared.book.follow(others.map(|node| (node.id, &node.addresses)));
        self.acting.send_replace(metadata);
    }

    /// Whether this node was taken into a cluster, formed or being formed.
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

    /// Opens the metadata log in the data directory and feeds what it commits to the control loop.
    pub async fn open_log(self: &Arc<Cluster>) -> Result<(), ApiError> {
        let log = self.make_log(false).await?;
        self.runtime.spawn(self.clone().follow_log(log));
        Ok(())
    }

    /// Opens the log, maybe after a write to it failed, and takes part in it.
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
        let disk = LogDirectory::open(&dir).map_err(|error| failed(&error))?;
        let options = LogOptions {
            id: self.shared.id,
            disk,
            transport,
            unix_ms: dcache_node_io::sys::process::unix_ms,
            had_write_failure,
            failure_timeout: self.shared.failure_timeout(),
        };
        let log = MetadataLog::open(options).await.map_err(|error| failed(&error))?;
        *self.log.write() = Some(log.clone());
        self.runtime.spawn(heartbeat::follow_leadership(self.clone(), log.leadership()));
        Ok(log)
    }

    /// Until the log is shut down. One that stopped by itself is opened again when its disk allows it.
    async fn follow_log(self: Arc<Cluster>, mut log: MetadataLog) {
        loop {
            let (mut committed, mut leadership) = (log.committed(), log.leadership());
            self.feed(&committed.borrow_and_update().clone(), leadership.borrow_and_update().leader);
            loop {
                let changed = tokio::select! {
                    changed = committed.changed() => changed,
                    changed = leadership.changed() => changed,
                };
                if changed.is_err() {
                    break;
                }
                let (metadata, lead) = (committed.borrow_and_update().clone(), leadership.borrow_and_update().clone());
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
            self.note_level(metadata.level);
        }
        let leadership = ControlInput::Leadership { leader };
        // A log that is opened again begins with an earlier state than the one this node acts on.
        let has_changed = metadata.is_formed() && metadata.epoch >= self.metadata().epoch;
        let committed = has_changed.then(|| ControlInput::Committed(metadata.clone()));
        for input in committed.into_iter().chain([leadership]) {
            // The control loop ends only with the process.
            let _ = self.inputs.send(input);
        }
    }

    /// Has `command` agreed, wherever the leader is. `Ok(Err(..))`: agreed that it changes nothing.
    pub async fn propose(&self, command: Command) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        self.propose_with_timeout(command, self.shared.failure_timeout().proposal()).await
    }

    /// Proposes `command` like [`Cluster::propose`], but gives up after `timeout`.
    pub(crate) async fn propose_with_timeout(
        &self,
        command: Command,
        timeout: Duration,
    ) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        let Some(log) = self.log() else { return self.apply_alone(&command) };
        let until = Instant::now() + timeout;
        let mut reason = String::from("no leader is known");
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ApiError {
                    code: ErrorCode::Unavailable,
                    message: "the cluster did not agree in time; nothing may be concluded about the change".into(),
                    why: Some(reason),
                    hints: vec!["see which nodes are up: dcache cluster status".into()],
                });
            }
            let leader = match log.propose(command.clone(), left).await {
                Ok(result) => return Ok(result),
                Err(error) => {
                    reason = error.to_string();
                    match error {
                        ProposeError::NotLeader { leader } => leader,
                        // It may have been agreed just before: then it changes nothing now.
                        ProposeError::Stopped(_) => self.lead().leader,
                        ProposeError::NoQuorum | ProposeError::TimedOut => None,
                    }
                }
            };
            match leader.filter(|leader| *leader != self.shared.id) {
                None => {}
                Some(leader) => match self.call(leader, &Call::Propose { command: command.clone() }, left).await {
                    Ok(Response::Proposed { epoch }) => return Ok(Ok(epoch)),
                    Ok(Response::Refused { refusal }) => return Ok(Err(refusal)),
                    Ok(Response::Failed(error)) => reason = error.message,
                    Ok(_) => reason = "the leader is changing".into(),
                    Err(error) => reason = error.to_string(),
                },
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Only on the leader: what another node's [`Call::Propose`] gets.
    async fn propose_here(&self, command: Command) -> Response {
        let Some(log) = self.log() else { return Response::NotLeader { leader: None } };
        match log.propose(command, self.shared.failure_timeout().proposal()).await {
            Ok(Ok(epoch)) => Response::Proposed { epoch },
            Ok(Err(refusal)) => Response::Refused { refusal },
            Err(ProposeError::NotLeader { leader }) => Response::NotLeader { leader },
            Err(error) => Response::Failed(unavailable(error.to_string())),
        }
    }

    /// Applies a command of a standalone node, durably.
    fn apply_alone(&self, command: &Command) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        let mut identity = self.identity.lock();
        let mut applied = self.applied.lock();
        let mut metadata = (**applied.get_or_insert_with(|| self.metadata())).clone();
        let result = metadata.apply(command, dcache_node_io::sys::process::unix_ms());
        if result.is_ok() {
            identity.state.standalone = Some(metadata.clone());
            identity.save().map_err(|error| internal(format!("cannot write node.json: {error}")))?;
            let metadata = Arc::new(metadata);
            *applied = Some(metadata.clone());
            // The control loop has the node act on it, and ends only with the process.
            let _ = self.inputs.send(ControlInput::Committed(metadata));
        }
        Ok(result)
    }

    /// Asks a node by its id.
    pub async fn call(&self, node: NodeId, call: &Call, deadline: Duration) -> Result<Response, CallError> {
        let address = self.shared.book.peer_address(node).ok_or(CallError::NoAddress)?;
        let response = self.peers.call_node(node, &address, call, deadline).await;
        if response.is_err() {
            self.shared.book.missed(node, &address);
        }
        response
    }

    /// Answers another node's call.
    pub async fn handle_call(self: &Arc<Cluster>, call: Call) -> Response {
        match call {
            Call::Raft { rpc } => match self.log() {
                Some(log) => match String::from_utf8(log.handle(rpc.as_bytes()).await) {
                    Ok(rpc) => Response::Raft { rpc },
                    Err(error) => Response::Failed(internal(format!("the metadata log answered no text: {error}"))),
                },
                None => Response::Failed(unavailable("this node takes part in no cluster".into())),
            },
            Call::Heartbeat { cluster_id, node, clock } => {
                if let Some(clock) = clock.filter(|_| self.cluster_id() == Some(cluster_id)) {
                    self.shared.core.receive_clock(node.id, &clock);
                }
                self.on_heartbeat(cluster_id, node).await
            }
            Call::Propose { command } => self.propose_here(command).await,
            Call::Identify => Response::Identity(self.identify()),
            Call::Adopt { cluster_id, cluster_name, known, drop_keys, failure_timeout } => {
                match self.adopt(KnownMembership { cluster_id, cluster_name, failure_timeout }, known, drop_keys).await
                {
                    Ok(()) => Response::Adopted,
                    Err(error) => Response::Failed(error),
                }
            }
            Call::Join { node } => self.take_in(node).await,
            Call::Report => Response::Report(Box::new(self.report())),
            Call::Partitions => Response::Partitions(self.own_partitions()),
            call @ (Call::Usage { .. }
            | Call::LargestKeys { .. }
            | Call::SampledKeys
            | Call::SlowLog { .. }
            | Call::Misses
            | Call::Errors
            | Call::Trace { .. }) => self.handle_usage_call(call).await,
            Call::Log(query) => Response::Log(telemetry::recent::lines(&query)),
            Call::LogFilter { change } => logs::change_filter(change),
            Call::HandOver => Response::HandedOver(self.hand_over().await),
            Call::Reload => Response::Reloading { has_files: self.reload_files() },
            Call::Restart { process } => {
                self.start_again(process);
                Response::Restarting
            }
            Call::Failback { to } => {
                self.fail_back(to);
                Response::FailingBack
            }
            Call::Metadata { epoch } => self.metadata_after(epoch),
            Call::Receiver => match self.shared.links.receiver() {
                Ok(public) => Response::Receiver { public },
                Err(why) => Response::Failed(internal(why)),
            },
            Call::TakeKey { sealed } => self.take_key(&sealed),
            Call::Renew => self.renew_certificate(),
            Call::Enroll { .. } => {
                Response::Failed(unavailable("only a node without a certificate needs to enter".into()))
            }
            Call::ProbeDir { dir } => match self.shared.store.probe_dir(&dir, self.shared.id) {
                Ok(()) => Response::CanWrite,
                Err(error) => Response::Failed(error),
            },
            Call::Rise => Response::Rise { p99_us: *self.p99_rise_us.lock() },
            Call::Stored => {
                let incarnation = self.shared.core.config().incarnation;
                Response::Stored { incarnation, files: self.shared.store.stored() }
            }
        }
    }

    async fn on_heartbeat(&self, cluster_id: NodeId, node: NodeRecord) -> Response {
        let mut lease = None;
        if self.cluster_id() == Some(cluster_id) {
            self.shared.book.meet(node.id, &node.addresses);
            let (responder, receiver) = oneshot::channel();
            // The heartbeat thread ends only with the process.
            let _ = self.beats.send(heartbeat::HeartbeatInput::Heartbeat { cluster_id, node, responder });
            lease = receiver.await.unwrap_or(None);
        }
        let lead = self.lead();
        let leader = lead.leader.filter(|_| lead.quorum);
        let known = match leader {
            Some(leader) => {
                let mut known = self.known();
                known.retain(|node, _| *node == self.shared.id || *node == leader);
                known
            }
            // All may have moved at once. Whoever is to be elected has to find its voters, and this node may be the only one that
            // all of them were told of.
            None => self.known_of(self.shared.book.met()),
        };
        Response::Heartbeat { leader, known, lease, clock: Some(self.shared.core.clock_response()) }
    }

    /// Tells the heartbeat thread.
    pub fn beat(&self, input: dcache_cluster::heartbeat::Input) {
        // It ends only with the process.
        let _ = self.beats.send(heartbeat::HeartbeatInput::Machine(input));
    }

    /// The cluster this node was taken into, formed or being formed.
    pub fn cluster_id(&self) -> Option<NodeId> {
        self.identity.lock().state.cluster.as_ref().map(|cluster| cluster.cluster_id)
    }

    /// Every address this node knows, its own included.
    pub fn known(&self) -> BTreeMap<NodeId, Addresses> {
        self.known_of(self.shared.book.all())
    }

    fn known_of(&self, mut others: BTreeMap<NodeId, Addresses>) -> BTreeMap<NodeId, Addresses> {
        others.insert(self.shared.id, self.me.read().addresses.clone());
        others
    }

    pub fn identify(&self) -> PeerIdentity {
        let identity = self.identity.lock();
        let cluster = identity.state.cluster.as_ref();
        PeerIdentity {
            node: self.me.read().clone(),
            cluster_id: cluster.map(|c| c.cluster_id),
            cluster_name: cluster.map(|c| c.cluster_name.clone()).unwrap_or_default(),
            formed: self.metadata().is_formed(),
            items: self.shared.core.items(),
            known: self.known(),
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

    /// Keeps the addresses known now for the next start.
    pub fn remember_addresses(&self) {
        let known = self.known();
        let mut identity = self.identity.lock();
        if identity.state.cluster.is_some() && identity.state.known != known {
            identity.state.known = known;
            if let Err(error) = identity.save() {
                tracing::warn!("cannot write node.json: {error}; the next start may need --join");
            }
        }
    }
}

pub fn internal(message: String) -> ApiError {
    ApiError { code: ErrorCode::Internal, message, why: None, hints: Vec::new() }
}

pub fn unavailable(message: String) -> ApiError {
    ApiError { code: ErrorCode::Unavailable, message, why: None, hints: Vec::new() }
}

/// The metadata log's messages as calls over control links.
struct RaftTransport {
    shared: Arc<Shared>,
    peers: Arc<Peers>,
    /// Where each was called last: a node that is removed is to hear of that, and is in the address book no more.
    addresses: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

/// Doors that are remembered; more are of nodes that are long gone.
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
        let (shared, peers, endpoint) = (self.shared.clone(), self.peers.clone(), self.address_of(to));
        Box::pin(async move {
            let failed = |why: String| TransportError { why };
            let address = endpoint.ok_or_else(|| failed("no address is known".into()))?;
            let rpc = String::from_utf8(rpc).map_err(|error| failed(error.to_string()))?;
            let why = match peers.call_node(to, &address, &Call::Raft { rpc }, deadline).await {
                Ok(Response::Raft { rpc }) => return Ok(rpc.into_bytes()),
                Ok(Response::Failed(error)) => error.message,
                Ok(_) => "not an answer of a metadata log".into(),
                Err(error) => error.to_string(),
            };
            shared.book.missed(to, &address);
            Err(failed(why))
        })
    }
}
