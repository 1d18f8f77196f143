//! The connection of a control link.
//!
//! When peer TLS is enabled, an unencrypted connection keeps carrying calls until its encrypted replacement is ready.
//! The peer accepts connections at a low priority, so on a busy machine a handshake can outlast a lease, and a gap in
//! the heartbeats would mark a healthy node down.

use super::{CALLS_MAX, CONTROL_FRAME_BYTES_MAX, CallError, IDENTIFY_ID, OutgoingCall, read_frame, write_frame};
use super::{Call, PeerIdentity, Response};
use dcache_node_io::data::dial;
use dcache_node_io::net::stream::Stream;
use dcache_node_io::net::tls::links::OpenLink;
use dcache_node_io::state::Shared;
use dcache_protocol::peer::{Hello, LinkKind};
use dcache_protocol::{LEVEL_OLDEST, NodeRecord};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};

/// Poll interval while a closing connection waits for its outstanding responses.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum number of attempts to replace a connection if they time out. Together they outlast the longest stall of a
/// thread that a node survives.
const REPLACEMENT_ATTEMPTS: usize = 3;

/// The calls that await a response, by ID. Dropping it fails them.
type PendingCalls = Arc<Mutex<HashMap<u64, oneshot::Sender<Result<Response, CallError>>>>>;

/// The other end of a control link.
#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    pub shared: &'a Shared,
    pub address: &'a str,
    pub kind: LinkKind,
}

impl Peer<'_> {
    /// Opens a connection and identifies the peer. The inner error is the reason why that peer cannot be called.
    pub async fn connect(self) -> io::Result<Result<Connection, CallError>> {
        let (mut stream, opened) = dial::reach(self.shared, None, self.address).await?;
        stream.write_all(&Hello { kind: self.kind, is_addressed: false }.encode()).await?;
        let (mut reader, mut writer) = tokio::io::split(stream);

        let identified = identify(self.address, &mut reader, &mut writer);
        let identified = tokio::time::timeout(self.shared.failure_timeout().handshake(), identified).await??;

        Ok(identified.map(|node| {
            let pending = PendingCalls::default();
            let reading = Box::pin(read_responses(reader, pending.clone()));
            Connection { opened, reading, sender: CallSender { node, writer, pending } }
        }))
    }

    /// Waits until `opened` must be replaced, and opens the replacement. Returns `None` if that fails.
    async fn replacement(self, opened: &OpenLink) -> Option<Connection> {
        opened.outdated().await;

        for _ in 0..REPLACEMENT_ATTEMPTS {
            match self.connect().await {
                Ok(connection) => return connection.ok(),
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                Err(_) => return None,
            }
        }
        None
    }
}

/// An open connection to an identified peer.
pub(super) struct Connection {
    opened: OpenLink,
    /// Delivers the responses, and completes when the connection fails. It is kept because it may have read part of a
    /// frame.
    reading: BoxFuture<'static, io::Result<!>>,
    sender: CallSender,
}

impl Connection {
    /// Sends the calls from `outgoing` until an encrypted connection is ready to replace this one, and returns it.
    ///
    /// Returns `None` once `outgoing` is closed and empty. If no replacement can be opened, this closes `outgoing`, so
    /// that the unencrypted connection does not hold up `cluster secure`.
    pub async fn send_until_replaced(
        &mut self,
        peer: Peer<'_>,
        outgoing: &mut mpsc::Receiver<OutgoingCall>,
    ) -> io::Result<Option<Connection>> {
        let Connection { opened, reading, sender } = self;

        let writing = async {
            let mut replacement = pin!(peer.replacement(opened));
            let mut is_closing = false;

            loop {
                tokio::select! {
                    call = outgoing.recv() => match call {
                        Some(call) => sender.send(peer.address, call).await?,
                        None => return Ok(None),
                    },
                    encrypted = &mut replacement, if !is_closing => {
                        if encrypted.is_some() {
                            return Ok(encrypted);
                        }

                        is_closing = true;
                        outgoing.close();
                    }
                }
            }
        };

        tokio::select! {
            Err(error) = reading => Err(error),
            result = writing => result,
        }
    }

    /// Waits for the outstanding responses, and then closes the connection.
    pub async fn drain(mut self) {
        let pending = &self.sender.pending;
        let answered = async {
            while !pending.lock().values().all(oneshot::Sender::is_closed) {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            // If the connection fails, dropping it fails the outstanding calls.
            _ = &mut self.reading => {}
            () = answered => {}
        }
    }
}

/// The sending half of a connection.
struct CallSender {
    /// The node that listens at the link's address.
    node: NodeRecord,
    writer: WriteHalf<Stream>,
    pending: PendingCalls,
}

impl CallSender {
    async fn send(&mut self, address: &str, call: OutgoingCall) -> io::Result<()> {
        let OutgoingCall { id, to, body, responder } = call;

        // Keep the connection open, because other calls may be meant for the node that now has this address. It closes
        // when that node goes away.
        if to.is_some_and(|node| node != self.node.id) {
            let outsider = CallError::WrongNode { address: address.into(), name: self.node.name.clone() };
            // The caller may have timed out already.
            let _ = responder.send(Err(outsider));
            return Ok(());
        }

        {
            let mut pending = self.pending.lock();
            // Callers that timed out leave closed senders behind.
            if pending.len() >= CALLS_MAX {
                pending.retain(|_, waiting| !waiting.is_closed());
            }
            if pending.len() >= CALLS_MAX {
                return Err(io::Error::other("the peer is not responding"));
            }
            pending.insert(id, responder);
        }

        write_frame(&mut self.writer, id, &body).await
    }
}

/// Asks the peer at `address` to identify itself. Returns its record, or the reason why it cannot be called.
async fn identify(
    address: &str,
    reader: &mut ReadHalf<Stream>,
    writer: &mut WriteHalf<Stream>,
) -> io::Result<Result<NodeRecord, CallError>> {
    write_frame(writer, IDENTIFY_ID, &serde_json::to_vec(&Call::Identify)?).await?;
    let (_, body) = read_frame(reader, CONTROL_FRAME_BYTES_MAX).await?;

    let address = address.to_owned();
    match serde_json::from_slice(&body)? {
        // An old build accepts this node's handshake, and would otherwise vote for it and register it.
        Response::Identity(PeerIdentity { node, .. }) if node.level < LEVEL_OLDEST => {
            Ok(Err(CallError::TooOld { address, name: node.name, version: node.version }))
        }
        Response::Identity(identity) => Ok(Ok(identity.node)),
        Response::Failed(error) => Ok(Err(CallError::Refused { address, why: error.message })),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer did not identify itself")),
    }
}

/// Delivers responses until the connection fails, and returns the error.
async fn read_responses(mut reader: ReadHalf<Stream>, pending: PendingCalls) -> io::Result<!> {
    loop {
        let (id, body) = read_frame(&mut reader, CONTROL_FRAME_BYTES_MAX).await?;
        let response: Response = serde_json::from_slice(&body)?;
        let waiting = pending.lock().remove(&id);
        if let Some(waiting) = waiting {
            // The caller may have timed out, in which case the response is dropped.
            let _ = waiting.send(Ok(response));
        }
    }
}
