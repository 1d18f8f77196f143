//! Accepts connections on all client listeners, and passes each to the worker with the fewest connections.
//!
//! Cache clients keep a few long-lived connections, which `SO_REUSEPORT` would spread unevenly across cores. It would
//! also let a second process bind the same port unnoticed. The hand-off costs nothing per request.

use crate::data::tls_acceptor::ClientAcceptor;
use crate::data::worker::{WorkerPool, admit};
use crate::net::stream::Incoming;
use crate::state::{Shared, StopPhase};
use crate::sys::sockets::{self, Refusals};
use dcache_core::ListenerKind;
use dcache_protocol::tls::TlsMode;
use futures_util::FutureExt;
use futures_util::future::join_all;
use socket2::Socket;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};

/// A non-blocking TCP or Unix socket on which clients connect.
#[derive(Debug)]
pub struct ClientListener {
    /// The listening socket.
    pub socket: Socket,
    /// The kind of its clients.
    pub kind: ListenerKind,
    /// Whether clients may or must use TLS.
    pub tls: TlsMode,
    /// Idle time before the first TCP keepalive probe, or zero for no probes.
    pub keepalive: Duration,
}

/// Accepts clients on all `listeners` until the node stops.
///
/// The future is boxed so that it is compiled, and optimised, in this crate instead of the caller's.
pub fn accept_all(
    listeners: Vec<ClientListener>,
    pool: WorkerPool,
    acceptor: Option<Arc<ClientAcceptor>>,
    shared: Arc<Shared>,
) -> Pin<Box<dyn Future<Output = ()>>> {
    let accept = |listener| accept(listener, pool.clone(), acceptor.clone(), shared.clone());
    Box::pin(join_all(listeners.into_iter().map(accept)).map(drop))
}

async fn accept(
    listener: ClientListener,
    pool: WorkerPool,
    acceptor: Option<Arc<ClientAcceptor>>,
    shared: Arc<Shared>,
) {
    let ClientListener { socket, kind, tls, keepalive } = listener;
    let socket = match Registered::new(socket) {
        Ok(socket) => socket,
        Err(error) => return tracing::error!("cannot accept clients: {error}"),
    };

    let pass_on = |client: Socket| -> io::Result<()> {
        if let Registered::Tcp(_) = socket {
            sockets::tune_client(&client, keepalive)?;
        }
        match acceptor.clone().filter(|_| tls != TlsMode::Off).map(|acceptor| (acceptor, pool.arrive())) {
            None => admit(Incoming::plain(client.into()), kind, &pool, &shared),
            Some((_, None)) => shared.core.clients().refuse(),
            Some((acceptor, Some(arriving))) => {
                let stream = tokio::net::TcpStream::from_std(client.into())?;
                tokio::spawn(acceptor.receive(stream, (kind, tls), arriving, shared.clone()));
            }
        }
        Ok(())
    };

    let mut stop = shared.stop.clone();
    let mut refusals = Refusals::of(match kind {
        ListenerKind::Gateway => "the gateway port",
        ListenerKind::Cluster => "the cluster port",
        ListenerKind::Memcached => "the memcached port",
        ListenerKind::Peer => "the peer port",
    });

    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            _ = stop.wait_for(|stop| *stop >= StopPhase::Orderly) => return,
        };
        match accepted.map(pass_on) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!("client disconnected immediately after connecting: {error}"),
            Err(error) => {
                // Errors such as running out of file descriptors are often temporary, so retry after a short delay.
                refusals.note(&error);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// A listener that is registered with this thread's runtime.
enum Registered {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Registered {
    fn new(socket: Socket) -> io::Result<Registered> {
        match socket.local_addr()?.is_unix() {
            true => UnixListener::from_std(socket.into()).map(Registered::Unix),
            false => TcpListener::from_std(socket.into()).map(Registered::Tcp),
        }
    }

    async fn accept(&self) -> io::Result<Socket> {
        Ok(match self {
            Registered::Tcp(listener) => listener.accept().await?.0.into_std()?.into(),
            Registered::Unix(listener) => listener.accept().await?.0.into_std()?.into(),
        })
    }
}
