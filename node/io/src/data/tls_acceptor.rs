//! Accepts new connections on client ports that have TLS enabled.
//!
//! The first byte identifies the protocol: 0x16 starts a TLS handshake and never starts a RESP, memcached or HTTP
//! request. The client sends first in all of these protocols, so one port can serve both TLS and unencrypted clients.
//!
//! A handshake takes about a third of a millisecond. Handshakes run on a dedicated thread, so that a burst of new
//! clients does not delay connected ones. A worker receives the connection once it is ready for requests.

use crate::data::pool::{ArrivalPermit, admit};
use crate::net::stream::Incoming;
use crate::net::tls::{ListenerTls, explain_handshake_error};
use crate::state::{ConnectionCounts, Shared};
use crate::sys::sockets::Refusals;
use dcache_core::ListenerKind;
use dcache_protocol::tls::TlsMode;
use dcache_state::clients::wire_format::{FrameId, WireFormat};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// First byte of a TLS handshake record (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 0x16;

/// Timeout for a client's first byte, and separately for its TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of concurrent handshakes. Further clients wait, and the wait counts towards their timeout.
const HANDSHAKES_MAX: usize = 1024;

/// Time allowed for a rejected client to read the error message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error message for an unencrypted client on a port that requires TLS.
pub const TLS_ONLY: &str = "this port requires TLS";

/// Detects TLS on new client connections and completes the handshake before passing them to a worker.
pub struct ClientAcceptor {
    tls: Arc<ListenerTls>,
    /// The runtime of the handshake thread.
    handshakes: Handle,
    in_progress: Semaphore,
    failures: Mutex<Refusals>,
}

impl ClientAcceptor {
    /// Creates an acceptor that runs its handshakes on the runtime `handshakes`.
    pub fn new(tls: Arc<ListenerTls>, handshakes: Handle) -> ClientAcceptor {
        let failures = Mutex::new(Refusals::of("a TLS port"));
        ClientAcceptor { tls, handshakes, in_progress: Semaphore::new(HANDSHAKES_MAX), failures }
    }

    /// Passes a new client to a worker, after a handshake if it uses TLS. Sends an error to an unencrypted client if
    /// TLS is required.
    pub async fn receive(
        self: Arc<Self>,
        stream: TcpStream,
        (listener_kind, mode): (ListenerKind, TlsMode),
        arriving: ArrivalPermit,
        shared: Arc<Shared>,
    ) {
        let counts = shared.connections.of(listener_kind);
        match (is_encrypted(&stream).await, mode) {
            (Ok(Some(true)), _) => {
                let Ok(stream) = stream.into_std() else { return };
                let handshakes = self.handshakes.clone();
                handshakes.spawn(async move { self.handshake(stream, listener_kind, arriving, shared).await });
            }
            // A client that sends nothing before the timeout is treated as unencrypted.
            (Ok(Some(false) | None), TlsMode::Off | TlsMode::Optional) => {
                let Ok(stream) = stream.into_std() else { return };
                admit(Incoming::plain(stream), listener_kind, arriving.pool(), &shared);
            }
            (Ok(Some(false)), TlsMode::Required) => {
                counts.refused.fetch_add(1, Relaxed);

                let words = match listener_kind {
                    ListenerKind::Memcached => {
                        let mut header = [0; 24];
                        let length = stream.peek(&mut header).await.unwrap_or(0);
                        let format = FrameId::of(&header[..length])
                            .map_or(WireFormat::MemcachedText, WireFormat::MemcachedBinary);
                        format.error(TLS_ONLY.as_bytes())
                    }
                    _ => format!("-ERR {TLS_ONLY}: use rediss:// or --tls\r\n").into_bytes(),
                };

                // Close the connection even if the client does not read the error.
                let _ = tokio::time::timeout(LEAVE_TIMEOUT, dismiss(stream, &words)).await;
            }
            // The client disconnected or sent nothing.
            (Ok(None) | Err(_), _) => {}
        }
    }

    async fn handshake(
        &self,
        stream: std::net::TcpStream,
        listener_kind: ListenerKind,
        arriving: ArrivalPermit,
        shared: Arc<Shared>,
    ) {
        let client = stream.peer_addr().map(|address| address.to_string()).unwrap_or_default();
        let shaken = async {
            // The semaphore is never closed.
            let _permit = self.in_progress.acquire().await.map_err(io::Error::other)?;
            self.tls.accept(TcpStream::from_std(stream)?).await
        };
        let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, shaken).await.unwrap_or_else(|late| Err(late.into()));

        let incoming = shaken.and_then(|encrypted| {
            let (stream, session) = encrypted.into_inner();
            Ok(Incoming { stream: stream.into_std()?, session: Some(Box::new(session.into())) })
        });
        match incoming {
            Ok(incoming) => admit(incoming, listener_kind, arriving.pool(), &shared),
            Err(error) => self.note_failure(shared.connections.of(listener_kind), &client, &error),
        }
    }

    fn note_failure(&self, counts: &ConnectionCounts, client: &str, error: &io::Error) {
        counts.failed.fetch_add(1, Relaxed);
        let why = explain_handshake_error(error);
        self.failures.lock().note(&io::Error::other(format!("TLS handshake with {client}: {why}")));
    }
}

impl ListenerTls {
    /// Performs the server side of a TLS handshake.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.config()).accept(stream).await
    }
}

/// Peeks at the client's first byte and returns whether it starts a TLS handshake.
///
/// Returns `None` if nothing arrives within [`HANDSHAKE_TIMEOUT`], and an error if the client disconnects.
pub async fn is_encrypted(stream: &TcpStream) -> io::Result<Option<bool>> {
    let mut first = [0];
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await {
        Ok(Ok(0)) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(Ok(_)) => Ok(Some(first[0] == HANDSHAKE)),
        Ok(Err(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Sends a final message, then discards input until the client disconnects.
///
/// Closing a socket with unread data resets the connection, and the client could lose the message.
async fn dismiss(mut stream: TcpStream, words: &[u8]) -> io::Result<()> {
    stream.write_all(words).await?;
    stream.shutdown().await?;
    let mut unread = [0; 4096];
    while stream.read(&mut unread).await? > 0 {}
    Ok(())
}
