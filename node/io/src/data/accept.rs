//! Accepts connections on all client listeners, and passes each to the worker with the fewest connections.
//!
//! Cache clients keep a few long-lived connections, which `SO_REUSEPORT` would spread unevenly across cores. It would
//! also let a second process bind the same port unnoticed. The hand-off costs nothing per request.

use crate::data::pool::{WorkerPool, admit};
use crate::data::tls_acceptor::ClientAcceptor;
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
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Whether an accepted socket has the TCP options of its listener, which saves five system calls.
const SOCKETS_INHERIT_OPTIONS: bool = cfg!(target_os = "linux");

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
    let mut socket = match Registered::new(socket, keepalive) {
        Ok(socket) => socket,
        Err(error) => return tracing::error!("cannot accept clients: {error}"),
    };

    let pass_on = |client: Socket| -> io::Result<()> {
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
        match accepted.map(|client| socket.prepare(&client).and_then(|()| pass_on(client))) {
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

/// A listener that is registered with this thread's runtime. The sockets that it returns are not.
struct Registered {
    socket: AsyncFd<Socket>,
    /// The keepalive time to set on each new socket, or `None` if they need no TCP options or inherit them.
    keepalive: Option<Duration>,
}

impl Registered {
    fn new(socket: Socket, keepalive: Duration) -> io::Result<Registered> {
        let is_tcp = !socket.local_addr()?.is_unix();
        if is_tcp {
            sockets::tune_client(&socket, keepalive)?;
        }

        #[allow(unsafe_code)]
        // SAFETY: the socket owns its descriptor, and is never replaced or borrowed mutably.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Registered { socket, keepalive: is_tcp.then_some(keepalive) })
    }

    async fn accept(&mut self) -> io::Result<Socket> {
        let accept = |socket: &Socket| {
            let accepted = socket.accept();

            // Once the backlog is empty, all further connections are made after the listener got its options.
            let is_empty = matches!(&accepted, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
            if is_empty && SOCKETS_INHERIT_OPTIONS {
                self.keepalive = None;
            }
            accepted
        };

        let (client, _) = self.socket.async_io(Interest::READABLE, accept).await?;
        Ok(client)
    }

    /// Makes an accepted socket non-blocking, and gives it the TCP options of a client.
    fn prepare(&self, client: &Socket) -> io::Result<()> {
        rustix::io::ioctl_fionbio(client, true)?;
        self.keepalive.map_or(Ok(()), |keepalive| sockets::tune_client(client, keepalive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[tokio::test]
    async fn early_and_late_clients_get_tcp_options() {
        let keepalive = Duration::from_secs(77);
        let listener = sockets::listen(([127, 0, 0, 1], 0).into(), false).expect("a free port");
        let address = listener.local_addr().expect("bound");

        let _early = TcpStream::connect(address).expect("connected");
        let mut listener = Registered::new(listener.into(), keepalive).expect("registered");

        for _ in 0..2 {
            let client = listener.accept().await.expect("accepted");
            listener.prepare(&client).expect("prepared");

            assert!(client.tcp_nodelay().expect("set") && client.keepalive().expect("set"));
            assert_eq!(client.tcp_keepalive_time().expect("set"), keepalive);

            assert!(listener.accept().now_or_never().is_none());
            TcpStream::connect(address).expect("connected");
        }
    }
}
