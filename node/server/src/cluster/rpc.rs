//! Control links: RPCs between nodes about the cluster itself, sent as JSON frames.
//!
//! There is one link per peer. It is opened on demand and carries many concurrent calls. Every call has a timeout,
//! which includes the time to connect. The first request on a link identifies the peer, so a call for one node never
//! reaches a different node that has since taken its address.
//!
//! `rpc/connection.rs` opens a link's connection, and replaces it when peer TLS is enabled.
//!
//! Calls are received in `listener.rs` and handled in `cluster.rs`. Forwarded client requests use separate links
//! (`data/forward.rs` in `node/io`).

mod connection;
mod messages;

pub use messages::{Call, PartitionColumns, PeerIdentity, Response};

use connection::Peer;
use dcache_node_io::state::Shared;
use dcache_node_io::sys::tasks;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::peer::LinkKind;
use dcache_protocol::{NodeId, VERSION};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

/// The reason that a call received no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("the node's address is unknown")]
    NoAddress,
    #[error("cannot connect to {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error("no response from {address} within {deadline:?}")]
    TimedOut { address: String, deadline: Duration },
    #[error("{address} rejected this node: {why}")]
    Refused { address: String, why: String },
    #[error("{address} now belongs to a different node, {name}")]
    WrongNode { address: String, name: String },
    #[error("{name} at {address} runs {version}, which is too old to share a cluster with {VERSION}")]
    TooOld { address: String, name: String, version: String },
}

/// Instructions for an operator whose nodes run releases that cannot share a cluster.
pub const UPGRADE_HINTS: [&str; 2] = [
    "upgrade every node to 0.3.0 first, or stop all nodes and start them all with this release",
    "remove members that will not return, because they hold back the upgrade: dcache cluster forget NODE",
];

impl CallError {
    pub fn to_api(&self) -> ApiError {
        let code = match self {
            CallError::TimedOut { .. } => ErrorCode::Timeout,
            CallError::Refused { .. } => ErrorCode::Forbidden,
            CallError::TooOld { .. } => ErrorCode::Conflict,
            _ => ErrorCode::Unavailable,
        };
        let hints = match self {
            CallError::TooOld { .. } => UPGRADE_HINTS.map(String::from).into(),
            _ => Vec::new(),
        };

        ApiError { code, message: self.to_string(), why: None, hints }
    }
}

/// Maximum size of a control frame. Large enough for a metadata snapshot, with a wide margin.
pub const CONTROL_FRAME_BYTES_MAX: usize = 16 << 20;

/// Maximum buffer allocated for a frame's body before any of it has arrived.
const BODY_BYTES_FIRST: usize = 4 << 10;

/// Maximum number of calls waiting on one link. Further calls fail immediately.
pub const CALLS_MAX: usize = 1024;

/// The RPC client, shared by all tasks that call other nodes. Its links run on the runtime passed to [`Peers::new`].
pub struct Peers {
    shared: Arc<Shared>,
    runtime: tokio::runtime::Handle,
    kind: LinkKind,
    links: Mutex<HashMap<String, ControlLink>>,
}

/// A queued call and the channel for its response.
struct OutgoingCall {
    id: u64,
    /// The intended node, or `None` for any node at the address.
    to: Option<NodeId>,
    body: Vec<u8>,
    responder: oneshot::Sender<Result<Response, CallError>>,
}

/// Id of the [`Call::Identify`] request that opens each link. Other calls use higher ids.
pub const IDENTIFY_ID: u64 = 0;

struct ControlLink {
    frames: mpsc::Sender<OutgoingCall>,
    next_id: u64,
}

impl ControlLink {
    /// Assigns the next ID to `call` and queues it.
    fn try_send(&mut self, call: OutgoingCall) -> Result<(), TrySendError<OutgoingCall>> {
        let id = self.next_id;
        self.next_id += 1;

        self.frames.try_send(OutgoingCall { id, ..call })
    }
}

impl Peers {
    pub fn new(shared: Arc<Shared>, runtime: tokio::runtime::Handle, kind: LinkKind) -> Peers {
        Peers { shared, runtime, kind, links: Mutex::default() }
    }

    /// Sends `call` to the peer port at `address`, regardless of which node listens there.
    pub async fn call(&self, address: &str, call: &Call, deadline: Duration) -> Result<Response, CallError> {
        self.request(address, None, call, deadline).await
    }

    /// Sends `call` to `node` at `address`. Fails with [`CallError::WrongNode`] if a different node listens there.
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

            if !self.enqueue(address, OutgoingCall { id: 0, to, body, responder }) {
                return Err(unreachable("too many pending calls"));
            }
            receiver.await.map_err(|_| unreachable("connection refused or lost"))?
        };
        match tokio::time::timeout(deadline, exchange).await {
            Ok(responder) => responder,
            Err(_) => Err(CallError::TimedOut { address: address.into(), deadline }),
        }
    }

    /// Queues `call` on the link to `address`, which is opened if necessary. Returns `false` if its queue is full.
    fn enqueue(&self, address: &str, mut call: OutgoingCall) -> bool {
        let mut links = self.links.lock();
        if let Some(link) = links.get_mut(address) {
            call = match link.try_send(call) {
                Ok(()) => return true,
                Err(TrySendError::Full(_)) => return false,
                Err(TrySendError::Closed(call)) => call,
            };
        }

        // Queue the call before the link starts. Otherwise the peer could refuse the link first, and the caller would
        // not learn why.
        let (frames, outgoing) = mpsc::channel(CALLS_MAX);
        let mut link = ControlLink { frames, next_id: IDENTIFY_ID + 1 };
        let queued = link.try_send(call);
        debug_assert!(queued.is_ok(), "a new queue is open and empty");

        links.retain(|_, link| !link.frames.is_closed());
        links.insert(address.to_string(), link);

        let shared = self.shared.clone();
        let address = address.to_string();
        let kind = self.kind;
        tasks::spawn_on(&self.runtime, async move {
            if let Err(error) = carry(&shared, &address, kind, outgoing).await {
                tracing::debug!(peer = address, "control link failed: {error}");
            }
        });
        true
    }
}

/// Sends the calls of one link until its connection fails.
async fn carry(
    shared: &Shared,
    address: &str,
    kind: LinkKind,
    mut outgoing: mpsc::Receiver<OutgoingCall>,
) -> io::Result<()> {
    let peer = Peer { shared, address, kind };
    let mut connection = match peer.connect().await? {
        Ok(connection) => connection,
        Err(error) => {
            outgoing.close();
            while let Some(OutgoingCall { responder, .. }) = outgoing.recv().await {
                // The caller may have timed out already.
                let _ = responder.send(Err(error.clone()));
            }
            return Err(io::Error::other(error));
        }
    };

    while let Some(encrypted) = connection.send_until_replaced(peer, &mut outgoing).await? {
        let replaced = std::mem::replace(&mut connection, encrypted);
        tasks::spawn(replaced.drain());
    }

    connection.drain().await;
    Ok(())
}

/// Writes a frame: the length of the rest as a `u32`, the id as a `u64` (both little-endian), and the JSON body.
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
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid control frame length: {length} bytes"),
        ));
    }

    // Most frames are small. For a large one, grow the buffer as data arrives instead of trusting the declared length.
    let mut body = Vec::with_capacity((length - 8).min(BODY_BYTES_FIRST));
    reader.take((length - 8) as u64).read_to_end(&mut body).await?;
    if body.len() != length - 8 {
        return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
    }
    Ok((id, body))
}
