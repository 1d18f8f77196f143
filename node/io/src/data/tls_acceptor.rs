//! New connections at doors that take TLS. The first byte tells: 0x16 begins a TLS handshake, and no request of RESP, memcached or
//! HTTP. In all of them the client speaks first, so one port does for plain and encrypted ones.
//!
//! Handshakes take a third of a millisecond each: a thread of its own makes them, so that many clients that come at once hold up
//! nobody who is connected. A worker is given a connection that is ready for requests.

use crate::data::worker::{ArrivalPermit, admit};
use crate::net::stream::Incoming;
use crate::net::tls::ListenerTls;
use crate::state::{ConnectionCounts, Shared};
use crate::sys::sockets::Refusals;
use dcache_core::ListenerKind;
use dcache_protocol::tls::TlsMode;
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

/// First byte of a TLS record with a part of a handshake (RFC 8446, 5.1).
const HANDSHAKE: u8 = 0x16;

/// How long a client may take for its first byte, and then for the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handshakes under way at once; further clients wait, within their time.
const HANDSHAKES_MAX: usize = 1024;

/// How long a client that is refused may take to read why.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a plain client is told at a door that takes TLS only.
pub const TLS_ONLY: &str = "this port takes TLS only";

/// Where new clients of doors that take TLS wait until a worker can serve them.
pub struct ClientAcceptor {
    tls: Arc<ListenerTls>,
    /// Of the thread that makes handshakes.
    handshakes: Handle,
    in_progress: Semaphore,
    failures: Mutex<Refusals>,
}

impl ClientAcceptor {
    pub fn new(tls: Arc<ListenerTls>, handshakes: Handle) -> ClientAcceptor {
        let failures = Mutex::new(Refusals::of("a door that takes TLS"));
        ClientAcceptor { tls, handshakes, in_progress: Semaphore::new(HANDSHAKES_MAX), failures }
    }

    pub fn mode(&self, listener_kind: ListenerKind) -> TlsMode {
        crate::net::tls::mode_of(&self.tls.settings.listeners, listener_kind)
    }

    /// Brings a new client to a worker, or tells it why not.
    pub async fn receive(
        self: Arc<Self>,
        stream: TcpStream,
        listener_kind: ListenerKind,
        arriving: ArrivalPermit,
        shared: Arc<Shared>,
    ) {
        let counts = shared.connections.of(listener_kind);
        match (is_encrypted(&stream).await, self.mode(listener_kind)) {
            (Ok(Some(true)), _) => {
                let Ok(stream) = stream.into_std() else { return };
                let handshakes = self.handshakes.clone();
                handshakes.spawn(async move { self.handshake(stream, listener_kind, arriving, shared).await });
            }
            // A client that is silent this long is no encrypted one.
            (Ok(Some(false) | None), TlsMode::Off | TlsMode::Optional) => {
                let Ok(stream) = stream.into_std() else { return };
                admit(Incoming::plain(stream), listener_kind, arriving.pool(), &shared);
            }
            (Ok(Some(false)), TlsMode::Required) => {
                counts.refused.fetch_add(1, Relaxed);
                let words = match listener_kind {
                    ListenerKind::Memcached => format!("SERVER_ERROR {TLS_ONLY}\r\n"),
                    _ => format!("-ERR {TLS_ONLY}: use rediss:// or --tls\r\n"),
                };
                // A client that does not listen is closed without.
                let _ = tokio::time::timeout(LEAVE_TIMEOUT, dismiss(stream, words.as_bytes())).await;
            }
            // It left, or said nothing.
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
        self.failures.lock().note(&io::Error::other(format!("TLS handshake with {client}: {error}")));
    }
}

impl ListenerTls {
    /// Makes the node's part of one handshake.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.config()).accept(stream).await
    }
}

/// Whether the client's first byte begins a handshake; none: it says nothing yet. An error when it left.
pub async fn is_encrypted(stream: &TcpStream) -> io::Result<Option<bool>> {
    let mut first = [0];
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await {
        Ok(Ok(0)) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(Ok(_)) => Ok(Some(first[0] == HANDSHAKE)),
        Ok(Err(error)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// Says a last word. What the client sent is read first and until it leaves: a socket that is closed with bytes unread takes the
/// word back.
async fn dismiss(mut stream: TcpStream, words: &[u8]) -> io::Result<()> {
    stream.write_all(words).await?;
    stream.shutdown().await?;
    let mut unread = [0; 4096];
    while stream.read(&mut unread).await? > 0 {}
    Ok(())
}
