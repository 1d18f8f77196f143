//! Accepts and serves connections on the control API port.
//!
//! Idle monitors, unfinished requests and dead hosts must not use up the file descriptors that clients need. A
//! connection is closed if it sends no complete request header in time, and the least recently used connection is
//! evicted when there are too many.
//!
//! If TLS is enabled, the first byte of a connection shows whether it is encrypted, as on the client ports.

use super::access::Caller;
use super::error;
use crate::cluster::Cluster;
use axum::Router;
use dcache_node_io::data::tls_acceptor::{HANDSHAKE_TIMEOUT, is_encrypted};
use dcache_node_io::net::tls::{common_name, explain_handshake_error};
use dcache_node_io::state::protected_mode;
use dcache_node_io::sys::sockets;
use dcache_node_io::sys::tasks;
use dcache_protocol::tls::TlsMode;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Timeout for receiving a request header, including the idle time before it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of open connections.
const CONNECTIONS_MAX: usize = 100;

/// Delay after a failed `accept`.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Serves connections until the future is dropped.
pub async fn serve(listener: TcpListener, router: Router, cluster: Arc<Cluster>, host_names: Arc<[String]>) {
    let mut open: BTreeMap<u64, OpenConnections> = BTreeMap::new();
    let uses = Arc::new(AtomicU64::new(0));
    let mut refusals = sockets::Refusals::of("the control API port");

    for number in 0..u64::MAX {
        let (stream, remote) = loop {
            match listener.accept().await {
                Ok(accepted) => break accepted,
                Err(error) => {
                    refusals.note(&error);
                    tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                }
            }
        };

        open.retain(|_, connection| !connection.task.is_finished());
        if open.len() >= CONNECTIONS_MAX
            && let Some(oldest) = open.iter().min_by_key(|(_, open)| open.used.load(Relaxed)).map(|(number, _)| *number)
            && let Some(oldest) = open.remove(&oldest)
        {
            oldest.task.abort();
        }

        let used = Arc::new(AtomicU64::new(uses.fetch_add(1, Relaxed)));
        let is_remote = stream.local_addr().is_ok_and(|local| protected_mode::is_remote(remote, local));
        let caller = Caller {
            cluster: cluster.clone(),
            remote,
            is_encrypted: false,
            certified_name: None,
            known: Arc::default(),
            is_remote,
            host_names: host_names.clone(),
        };
        let uses = ConnectionUse { used: used.clone(), uses: uses.clone() };
        let task = tasks::spawn(carry(stream, router.clone(), caller, uses));
        open.insert(number, OpenConnections { used, task });
    }
}

struct OpenConnections {
    /// The value of the shared use counter at this connection's last request. The lowest value marks the least recently
    /// used connection.
    used: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

/// The counters with which a connection records each use, for LRU eviction.
struct ConnectionUse {
    used: Arc<AtomicU64>,
    uses: Arc<AtomicU64>,
}

async fn carry(stream: TcpStream, router: Router, caller: Caller, uses: ConnectionUse) {
    let shared = caller.cluster.shared.clone();
    if sockets::tune_client(&stream, sockets::CLIENT_KEEPALIVE).is_err() {
        return;
    }

    let counts = &shared.connections.control;
    let Some((tls, mode)) = shared.tls.as_ref().map(|tls| (tls, tls.settings.listeners.control)) else {
        counts.accept(false);
        return converse(stream, router, caller, uses).await;
    };

    let is_encrypted = match mode {
        TlsMode::Off => Ok(None),
        TlsMode::Optional | TlsMode::Required => is_encrypted(&stream).await,
    };
    match (is_encrypted, mode) {
        (Ok(Some(true)), _) => match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => {
                counts.accept(true);
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let certified_name = certificate.and_then(common_name).map(Arc::from);
                let caller = Caller { is_encrypted: true, certified_name, ..caller };
                converse(stream, router, caller, uses).await;
            }
            Ok(Err(error)) => {
                counts.failed.fetch_add(1, Relaxed);
                tracing::debug!("TLS handshake failed on the control API port: {}", explain_handshake_error(&error));
            }
            Err(_) => drop(counts.failed.fetch_add(1, Relaxed)),
        },
        (Ok(_), TlsMode::Required) => {
            counts.refused.fetch_add(1, Relaxed);
            converse(stream, Router::new().fallback(error::tls_only), caller, uses).await;
        }
        (Ok(_), TlsMode::Off | TlsMode::Optional) => {
            counts.accept(false);
            converse(stream, router, caller, uses).await;
        }
        // The connection failed before it sent any data.
        (Err(_), _) => {}
    }
}

async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin, router: Router, caller: Caller, uses: ConnectionUse) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<Incoming>| {
        uses.used.store(uses.uses.fetch_add(1, Relaxed), Relaxed);
        request.extensions_mut().insert(caller.clone());
        router.call(request)
    });
    let mut connection = http1::Builder::new();
    connection.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT);
    // Ignore errors: they only mean that the client disconnected or sent no valid request.
    let _ = connection.serve_connection(TokioIo::new(stream), service).await;
}
