//! Control links: requests and answers between nodes about the cluster itself, as JSON frames.
//!
//! One link a peer, opened when needed, with any number of calls under way; every call has a deadline, also while connecting. The
//! first thing asked on a link is who answers: a call that is meant for one node is never put to another one that has its address
//! now.
//! What a call means is in `cluster.rs`, and where calls arrive in `listener.rs`; forwarded client requests have links of their own
//! (`link.rs`).

use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::data::dial;
use dcache_node_io::net::stream::Stream;
use dcache_node_io::net::tls::handover::SealedKey;
use dcache_node_io::net::tls::links::OpenLink;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::state::Shared;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::clock::ClockReading;
use dcache_protocol::control::{ApiError, ErrorCode, FailoverResult, NodeReport};
use dcache_protocol::log::{LogFilter, LogFilterChange, LogLine, LogQuery};
use dcache_protocol::misses::NodeMisses;
use dcache_protocol::peer::{Hello, LinkKind};
use dcache_protocol::tls::NodeCertificate;
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::{LargestKeys, SampledKeys, SampledUsage, SlowLogReason, SlowRequests, UsageBy};
use dcache_protocol::{Addresses, Epoch, FailureTimeout, Incarnation, NodeId, NodeRecord};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

/// What one node asks of another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Call {
    /// A message of the metadata log, opaque here.
    Raft {
        rpc: String,
    },
    /// The sender is alive and is this.
    /// It asks for a lease.
    Heartbeat {
        cluster_id: NodeId,
        node: NodeRecord,
        /// Nodes of earlier releases say nothing of their clocks.
        #[serde(default)]
        clock: Option<ClockReading>,
    },
    /// To be proposed by the leader.
    Propose {
        command: Command,
    },
    Identify,
    /// `cluster init` takes this node in: it starts its metadata log and waits for the first entry.
    Adopt {
        cluster_id: NodeId,
        cluster_name: String,
        known: BTreeMap<NodeId, Addresses>,
        drop_keys: bool,
        #[serde(default, rename = "failure_timeout_ms", skip_serializing_if = "FailureTimeout::is_default")]
        failure_timeout: FailureTimeout,
    },
    /// A fresh node asks the leader to take it into a formed cluster.
    Join {
        node: NodeRecord,
    },
    Report,
    Partitions,
    /// To have others take over what the node serves.
    HandOver,
    /// To look at its certificate files.
    Reload,
    /// To stop in order and start again, unless it has: that process is meant.
    Restart {
        process: Incarnation,
    },
    /// The sender, back and in sync, would serve again what others serve in its place.
    #[serde(rename = "giveBack")]
    Failback {
        to: Member,
    },
    /// A member without a log of its own asks for what was agreed after this.
    Metadata {
        epoch: Epoch,
    },
    /// With what the key of the cluster's authority is to be sealed for this node.
    Receiver,
    /// The sender hands that key over.
    TakeKey {
        sealed: SealedKey,
    },
    /// To make itself a new certificate.
    Renew,
    /// A node without a certificate has this secret of a token, and wants what it needs for one.
    #[serde(rename = "enter")]
    Enroll {
        secret: String,
        node: NodeId,
    },
    /// What its clients asked for in the last minute.
    Usage {
        by: UsageBy,
    },
    LargestKeys {
        count: usize,
    },
    SampledKeys,
    SlowLog {
        which: SlowLogReason,
        count: usize,
    },
    /// Why reads missed there.
    Misses,
    /// Errors that its clients were answered.
    Errors,
    /// Requests of its clients, as they are answered.
    Trace {
        id: u64,
        filter: TraceFilter,
    },
    /// The newest lines of its log.
    Log(LogQuery),
    /// What its log takes; and to take something else from now on.
    LogFilter {
        change: Option<LogFilterChange>,
    },
    /// By how much the p99 of clients rose since the operation under way began, which the leader knows.
    Rise,
    /// Which partitions it has on its disk.
    Stored,
    /// Whether it could write a snapshot's files there.
    #[serde(rename = "tryFolder")]
    ProbeDir {
        dir: String,
    },
}

/// What the other node says.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    Raft {
        rpc: String,
    },
    Heartbeat {
        leader: Option<NodeId>,
        /// Where the one who answers and the leader are.
        known: BTreeMap<NodeId, Addresses>,
        /// The sender has a lease, from the moment it sent the heartbeat, once it acts on this epoch.
        lease: Option<Epoch>,
        #[serde(default)]
        clock: Option<ClockReading>,
    },
    Proposed {
        epoch: Epoch,
    },
    /// The log agreed that the command changes nothing.
    Refused {
        refusal: ChangeRefused,
    },
    /// Ask this node instead.
    NotLeader {
        leader: Option<NodeId>,
    },
    Identity(PeerIdentity),
    Adopted,
    Joined {
        cluster_id: NodeId,
        cluster_name: String,
        known: BTreeMap<NodeId, Addresses>,
        #[serde(default, rename = "failure_timeout_ms", skip_serializing_if = "FailureTimeout::is_default")]
        failure_timeout: FailureTimeout,
    },
    Report(Box<NodeReport>),
    Partitions(PartitionColumns),
    Usage(SampledUsage),
    LargestKeys(LargestKeys),
    SampledKeys(SampledKeys),
    SlowLog(SlowRequests),
    Misses(NodeMisses),
    Errors(ClientErrors),
    Traced(TracedRequests),
    Log(Vec<LogLine>),
    LogFilter(LogFilter),
    HandedOver(FailoverResult),
    Restarting,
    Reloading {
        has_files: bool,
    },
    /// Who leads, and what was agreed; none: nothing new.
    Metadata {
        leader: Option<NodeId>,
        metadata: Option<Box<Metadata>>,
    },
    Rise {
        p99_us: i64,
    },
    /// It can.
    CanWrite,
    /// Some of it is on its way.
    #[serde(rename = "givingBack")]
    FailingBack,
    /// Its public key.
    Receiver {
        public: String,
    },
    /// It has the key, and a certificate made with it.
    HoldsKey,
    Renewed {
        certificate: NodeCertificate,
    },
    #[serde(rename = "entered")]
    Enrolled(Box<Enrollment>),
    Stored {
        /// Of the process that says so.
        incarnation: Incarnation,
        files: Vec<StoredPartition>,
    },
    Failed(ApiError),
}

/// One node's partitions, as columns by partition number; partitions of other nodes are 0.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartitionColumns {
    /// Of the process that says so; 0: it does not say.
    #[serde(default)]
    pub incarnation: Incarnation,
    pub ops: Vec<u64>,
    pub items: Vec<u64>,
    pub memory_bytes: Vec<u64>,
    #[serde(default)]
    pub uncopied_bytes: Vec<u64>,
    #[serde(default)]
    pub ops_a_second: Vec<u64>,
}

/// Who answers at an address.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerIdentity {
    pub node: NodeRecord,
    /// Cluster it belongs to; none: standalone.
    pub cluster_id: Option<NodeId>,
    pub cluster_name: String,
    /// Whether that cluster's first entry was committed as far as it knows.
    pub formed: bool,
    pub items: u64,
    pub known: BTreeMap<NodeId, Addresses>,
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("no address of this node is known")]
    NoAddress,
    #[error("no connection to {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error("no answer from {address} within {deadline:?}")]
    TimedOut { address: String, deadline: Duration },
    #[error("{address} refuses this node: {why}")]
    Refused { address: String, why: String },
    #[error("{address} is another node's now: {name} answers there")]
    WrongNode { address: String, name: String },
}

impl CallError {
    pub fn to_api(&self) -> ApiError {
        let code = match self {
            CallError::TimedOut { .. } => ErrorCode::Timeout,
            CallError::Refused { .. } => ErrorCode::Forbidden,
            _ => ErrorCode::Unavailable,
        };
        ApiError { code, message: self.to_string(), why: None, hints: Vec::new() }
    }
}

/// Largest control frame: a snapshot of the metadata with room to spare.
pub const CONTROL_FRAME_BYTES_MAX: usize = 16 << 20;

/// Memory for the body of a frame before any of it has come.
const BODY_BYTES_FIRST: usize = 4 << 10;

/// How often it is looked whether a link that ends has its last answer.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Calls waiting on one link; more fail at once.
pub const CALLS_MAX: usize = 1024;

type PendingCalls = Arc<Mutex<Option<HashMap<u64, oneshot::Sender<Result<Response, CallError>>>>>>;

/// The calling side, shared by everything that asks other nodes. Links live on the runtime it was made with.
pub struct Peers {
    shared: Arc<Shared>,
    runtime: tokio::runtime::Handle,
    kind: LinkKind,
    links: Mutex<HashMap<String, ControlLink>>,
}

/// A call on its way, and who waits for its answer.
struct OutgoingCall {
    id: u64,
    /// Whom it is meant for; none: whoever answers.
    to: Option<NodeId>,
    body: Vec<u8>,
    responder: oneshot::Sender<Result<Response, CallError>>,
}

/// The id of the question who answers; those of calls follow.
const IDENTIFY_ID: u64 = 0;

#[derive(Clone)]
struct ControlLink {
    frames: mpsc::Sender<OutgoingCall>,
    next_id: Arc<AtomicU64>,
}

impl Peers {
    pub fn new(shared: Arc<Shared>, runtime: tokio::runtime::Handle, kind: LinkKind) -> Peers {
        Peers { shared, runtime, kind, links: Mutex::default() }
    }

    /// Asks whatever node is behind `address`, a peers door.
    pub async fn call(&self, address: &str, call: &Call, deadline: Duration) -> Result<Response, CallError> {
        self.request(address, None, call, deadline).await
    }

    /// Asks this node, which is behind `address` as far as is known, and no other.
    pub async fn call_node(
        &self,
        node: NodeId,
        address: &str,
        call: &Call,
        deadline: Duration,
    ) -> Result<Response, CallError> {
        self.request(address, Some(node), call, deadline).await
    }

    async fn request(
        &self,
        address: &str,
        to: Option<NodeId>,
        call: &Call,
        deadline: Duration,
    ) -> Result<Response, CallError> {
        let body = serde_json::to_vec(call).expect("calls have only string keys");
        let exchange = async {
            let (responder, receiver) = oneshot::channel();
            let unreachable = |why: &str| CallError::Unreachable { address: address.into(), why: why.into() };
            let mut outgoing = OutgoingCall { id: 0, to, body, responder };
            for is_last in [false, true] {
                let link = self.link(address);
                outgoing.id = link.next_id.fetch_add(1, Ordering::Relaxed);
                outgoing = match link.frames.try_send(outgoing) {
                    Ok(()) => break,
                    Err(mpsc::error::TrySendError::Full(_)) => return Err(unreachable("too many calls are waiting")),
                    Err(mpsc::error::TrySendError::Closed(_)) if is_last => return Err(unreachable("the link broke")),
                    // It ended just now; there is another one next.
                    Err(mpsc::error::TrySendError::Closed(outgoing)) => outgoing,
                };
            }
            receiver.await.map_err(|_| unreachable("connection refused or lost"))?
        };
        match tokio::time::timeout(deadline, exchange).await {
            Ok(responder) => responder,
            Err(_) => Err(CallError::TimedOut { address: address.into(), deadline }),
        }
    }

    fn link(&self, address: &str) -> ControlLink {
        let mut links = self.links.lock();
        if let Some(link) = links.get(address)
            && !link.frames.is_closed()
        {
            return link.clone();
        }
        links.retain(|_, link| !link.frames.is_closed());
        let (frames, outgoing) = mpsc::channel(CALLS_MAX);
        let link = ControlLink { frames, next_id: Arc::new(AtomicU64::new(IDENTIFY_ID + 1)) };
        links.insert(address.to_string(), link.clone());
        let (shared, address, kind) = (self.shared.clone(), address.to_string(), self.kind);
        self.runtime.spawn(async move {
            if let Err(error) = carry(&shared, &address, kind, outgoing).await {
                tracing::debug!(peer = address, "control link: {error}");
            }
        });
        link
    }
}

async fn carry(
    shared: &Shared,
    address: &str,
    kind: LinkKind,
    mut outgoing: mpsc::Receiver<OutgoingCall>,
) -> io::Result<()> {
    let (mut stream, opened) = dial::reach(shared, None, address).await?;
    stream.write_all(&Hello { kind, is_addressed: false }.encode()).await?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let there =
        match tokio::time::timeout(shared.failure_timeout().handshake(), identify(&mut reader, &mut writer)).await?? {
            Ok(there) => there,
            Err(why) => {
                outgoing.close();
                while let Some(OutgoingCall { responder, .. }) = outgoing.recv().await {
                    // A caller past its deadline is gone.
                    let _ = responder.send(Err(CallError::Refused { address: address.into(), why: why.clone() }));
                }
                return Err(io::Error::other(why));
            }
        };
    let pending: PendingCalls = Arc::new(Mutex::new(Some(HashMap::new())));
    let reading = read_responses(reader, pending.clone());
    let writing = async {
        while let Some(OutgoingCall { id, to, body, responder }) = next_call(&mut outgoing, &opened).await {
            if to.is_some_and(|node| node != there.id) {
                let outsider = CallError::WrongNode { address: address.into(), name: there.name.clone() };
                // A caller past its deadline is gone.
                let _ = responder.send(Err(outsider));
                // Others do mean this node, which may have the address of one that is gone. When it goes itself, the link ends.
                continue;
            }
            {
                let mut pending = pending.lock();
                let Some(pending) = pending.as_mut() else { return Ok(()) };
                // Callers that gave up at their deadline leave closed senders behind.
                if pending.len() >= CALLS_MAX {
                    pending.retain(|_, waiting| !waiting.is_closed());
                }
                if pending.len() >= CALLS_MAX {
                    return Err(io::Error::other("the peer does not answer"));
                }
                pending.insert(id, responder);
            }
            write_frame(&mut writer, id, &body).await?;
        }
        // What was asked is answered before the link ends.
        let has_response =
            || pending.lock().as_ref().is_none_or(|pending| pending.values().all(|call| call.is_closed()));
        while !has_response() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        Ok(())
    };
    let result = tokio::select! { result = reading => result, result = writing => result };
    // Dropping the senders tells every caller.
    pending.lock().take();
    result
}

/// None: no more calls go out here. A plain link takes none once links are encrypted, but for those that wait in it.
async fn next_call(outgoing: &mut mpsc::Receiver<OutgoingCall>, opened: &OpenLink) -> Option<OutgoingCall> {
    if !opened.is_outdated() {
        tokio::select! {
            call = outgoing.recv() => return call,
            () = opened.outdated() => {}
        }
    }
    outgoing.close();
    outgoing.recv().await
}

/// Who answers on this link, or why it refuses this node.
async fn identify(
    reader: &mut ReadHalf<Stream>,
    writer: &mut WriteHalf<Stream>,
) -> io::Result<Result<NodeRecord, String>> {
    write_frame(writer, IDENTIFY_ID, &serde_json::to_vec(&Call::Identify)?).await?;
    let (_, body) = read_frame(reader, CONTROL_FRAME_BYTES_MAX).await?;
    match serde_json::from_slice(&body)? {
        Response::Identity(identity) => Ok(Ok(identity.node)),
        Response::Failed(error) => Ok(Err(error.message)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it does not say who it is")),
    }
}

async fn read_responses(mut reader: ReadHalf<Stream>, pending: PendingCalls) -> io::Result<()> {
    loop {
        let (id, body) = read_frame(&mut reader, CONTROL_FRAME_BYTES_MAX).await?;
        let response: Response = serde_json::from_slice(&body)?;
        let waiting = pending.lock().as_mut().and_then(|pending| pending.remove(&id));
        if let Some(waiting) = waiting {
            // A caller past its deadline is gone; its answer has no use.
            let _ = waiting.send(Ok(response));
        }
    }
}

/// Frame: `u32` length of what follows, `u64` id, JSON.
pub async fn write_frame(writer: &mut (impl AsyncWrite + Unpin), id: u64, body: &[u8]) -> io::Result<()> {
    let mut frame = Vec::with_capacity(12 + body.len());
    frame.extend_from_slice(&((8 + body.len()) as u32).to_le_bytes());
    frame.extend_from_slice(&id.to_le_bytes());
    frame.extend_from_slice(body);
    writer.write_all(&frame).await
}

pub async fn read_frame(reader: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<(u64, Vec<u8>)> {
    let mut head = [0; 12];
    reader.read_exact(&mut head).await?;
    let (length, id) = head.split_at(4);
    let length = u32::from_le_bytes(length.try_into().unwrap_or_default()) as usize;
    let id = u64::from_le_bytes(id.try_into().unwrap_or_default());
    if !(8..=bytes_max).contains(&length) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("control frame of {length} bytes")));
    }
    // Most are small. `take` makes the buffer of a larger one grow with what arrives, not with what was announced.
    let mut body = Vec::with_capacity((length - 8).min(BODY_BYTES_FIRST));
    reader.take((length - 8) as u64).read_to_end(&mut body).await?;
    if body.len() != length - 8 {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
    }
    Ok((id, body))
}
