//! The Sentinel port, which directs clients that are configured for Redis Sentinel to a gateway.
//!
//! It provides discovery only: the "master" is a gateway that is up. `topology.rs` chooses it, and `session.rs` speaks
//! the protocol. This file has the sockets. They share one thread, because clients ask only when they connect.

mod client;
mod session;
#[cfg(test)]
mod tests;
mod topology;

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use client::Client;
use dcache_core::ListenerKind;
use dcache_node_io::data::pool::WorkerPool;
use dcache_node_io::data::tls_acceptor::{HANDSHAKE_TIMEOUT, TLS_ONLY, is_encrypted};
use dcache_node_io::net::stream::{Incoming, Stream};
use dcache_node_io::state::protected_mode;
use dcache_node_io::sys::tasks::{self, join_all};
use dcache_node_io::sys::{process, sockets};
use dcache_node_io::telemetry::audit::AuditEvent;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::tls::TlsMode;
use dcache_protocol::token::is_hash_of;
use dcache_protocol::user::DEFAULT_USER;
use dcache_protocol::{Incarnation, NodeRecord, NodeState};
use dcache_state::access::LoginAttempt;
use parking_lot::Mutex;
use session::Session;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use topology::Topology;

/// Interval between checks for a change that subscribers must be notified of.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const REQUEST_BYTES_MAX: usize = 64 << 10;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

struct Sentinel {
    cluster: Arc<Cluster>,
    /// The hash of the password that clients must give, if any.
    password: Option<String>,
    /// The Sentinel address of each process that has been asked. It is not in the metadata, which older releases share.
    addresses: Mutex<BTreeMap<Incarnation, Option<String>>>,
    topology: watch::Sender<Arc<Topology>>,
    /// The owner of the client limit, which this port shares with the others.
    pool: WorkerPool,
    next_client_id: AtomicI64,
}

/// The properties of a connection that are recorded for a failed login.
#[derive(Clone, Copy)]
struct ConnectionInfo {
    remote: SocketAddr,
    local: SocketAddr,
    is_encrypted: bool,
}

/// Serves the Sentinel port until the process exits.
pub async fn serve(listener: std::net::TcpListener, cluster: Arc<Cluster>, password: Option<String>, pool: WorkerPool) {
    let sentinel = Arc::new(Sentinel {
        cluster,
        password,
        addresses: Mutex::default(),
        topology: watch::Sender::default(),
        pool,
        next_client_id: AtomicI64::new(1),
    });
    for listener in sockets::with_beside(listener) {
        match TcpListener::from_std(listener) {
            Ok(listener) => drop(tasks::spawn(sentinel.clone().accept(listener))),
            Err(error) => tracing::error!("cannot accept Sentinel clients: {error}"),
        }
    }
    tasks::spawn(sentinel.clone().find_others());
    loop {
        sentinel.refresh();
        sleep(POLL_INTERVAL).await;
    }
}

impl Sentinel {
    /// Returns the current topology, and notifies the connections if it has changed.
    fn refresh(&self) -> Arc<Topology> {
        let shared = &self.cluster.shared;
        let metadata = self.cluster.metadata();
        // Leases can lapse during an election, which does not mean that this node is cut off.
        let recently = process::monotonic().saturating_sub(metadata.failure_timeout().gateway_retry());
        let is_current = !metadata.is_formed() || shared.core.has_lease(recently);
        let now = Arc::new(Topology::of(&metadata, shared.id, &self.addresses.lock(), is_current));
        self.topology.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
        now
    }

    async fn find_others(self: Arc<Self>) {
        loop {
            let metadata = self.cluster.metadata();
            let is_new = |node: &&NodeRecord| {
                node.id != self.cluster.shared.id
                    && node.state == NodeState::Up
                    && !self.addresses.lock().contains_key(&node.incarnation)
            };
            let new: Vec<_> = metadata.nodes.values().filter(is_new).map(|node| node.id).collect();
            let mut calls = Vec::new();
            for node in new {
                calls.push(self.cluster.call(node, &Call::Identify, metadata.failure_timeout().handshake()));
            }
            for response in join_all(calls).await {
                if let Ok(Response::Identity(identity)) = response {
                    let mut addresses = self.addresses.lock();
                    addresses.retain(|process, _| metadata.nodes.values().any(|node| node.incarnation == *process));
                    addresses.insert(identity.node.incarnation, identity.sentinel);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let mut refusals = sockets::Refusals::of("the Sentinel port");
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.spawn_or_refuse(stream),
                Err(error) => {
                    refusals.note(&error);
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Serves a client if the limit allows. Otherwise closes it at once, so that a burst holds no file descriptors.
    fn spawn_or_refuse(self: &Arc<Self>, stream: TcpStream) {
        let Some(permit) = self.pool.reserve() else {
            self.cluster.shared.core.clients().refuse();
            if let Ok(stream) = stream.into_std() {
                Incoming::plain(stream).refuse(b"-ERR max number of clients reached\r\n");
            }
            return;
        };

        let sentinel = self.clone();
        tasks::spawn(async move {
            // An error means that the client has gone.
            let _ = sentinel.admit(stream).await;
            drop(permit);
        });
    }

    /// Applies the gateway port's rules for TLS and remote clients, and then serves the client.
    async fn admit(&self, mut stream: TcpStream) -> io::Result<()> {
        let shared = &self.cluster.shared;
        sockets::tune_client(&stream, sockets::CLIENT_KEEPALIVE)?;
        let remote = stream.peer_addr()?;
        let local = stream.local_addr()?;
        let mut connection = ConnectionInfo { remote, local, is_encrypted: false };

        let mut stream = match shared.tls.as_ref().map(|tls| (tls, tls.settings.listeners.gateway)) {
            Some((tls, TlsMode::Optional | TlsMode::Required)) if is_encrypted(&stream).await? == Some(true) => {
                let (stream, session) = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??.into_inner();
                connection.is_encrypted = true;
                Stream::new(Incoming { stream: stream.into_std()?, session: Some(Box::new(session.into())) })?
            }
            Some((_, TlsMode::Required)) => return stream.write_all(format!("-ERR {TLS_ONLY}\r\n").as_bytes()).await,
            _ => Stream::new(Incoming::plain(stream.into_std()?))?,
        };

        match protected_mode::refusal(shared, ListenerKind::Gateway, || protected_mode::is_remote(remote, local)) {
            Some(refusal) => stream.write_all(refusal.as_bytes()).await,
            None => self.converse(stream, connection).await,
        }
    }

    async fn converse(&self, mut stream: Stream, connection: ConnectionInfo) -> io::Result<()> {
        let mut input = Vec::new();
        let mut out = Vec::new();
        let mut changes = self.topology.subscribe();
        let mut parser = Parser::new(Limits { request_bytes_max: REQUEST_BYTES_MAX, ..Limits::default() });

        let client = Client::new(self.next_client_id.fetch_add(1, Relaxed), connection.remote, connection.local);
        let mut session = Session::new(client, self.password.is_none());
        let address = Some(connection.remote.ip());

        while !session.is_closed {
            let mut delay = Duration::ZERO;
            let mut log_in = |user: &str, password: &[u8]| {
                let is_accepted = self.accepts(user, password);
                if !is_accepted {
                    self.record_failed_login(user, connection);
                }

                let attempt = LoginAttempt { address, user: user.as_bytes(), password, is_accepted };
                delay += self.cluster.shared.core.login_delay(attempt);
                is_accepted
            };
            match parser.parse(&input) {
                Ok(Progress::Request { consumed }) => {
                    let args: Vec<&[u8]> = parser.args(&input).iter().collect();
                    session.execute(&args, &self.refresh(), &mut log_in, &mut out);
                    input.drain(..consumed);
                }
                Ok(Progress::Empty { consumed }) => drop(input.drain(..consumed)),
                Ok(Progress::Incomplete { .. }) => tokio::select! {
                    read = stream.read_buf(&mut input) => session.is_closed = read? == 0 || input.len() > 4 * REQUEST_BYTES_MAX,
                    _ = changes.changed() => session.notify(&self.topology.borrow(), &mut out),
                },
                Err(error) => {
                    session.is_closed = true;
                    out.extend(format!("-ERR {error}\r\n").bytes());
                }
            }

            if !delay.is_zero() {
                sleep(delay).await;
            }
            timeout(WRITE_TIMEOUT, stream.write_all(&out)).await??;
            out.clear();
        }
        Ok(())
    }

    fn record_failed_login(&self, user: &str, connection: ConnectionInfo) {
        let shared = &self.cluster.shared;
        let event = AuditEvent::failed_login("sentinel", connection.remote, connection.is_encrypted);

        shared.audit.record_counted(AuditEvent { user: Some(user.into()), ..event });
        shared.core.note_failed_login(user, connection.remote, connection.local);
    }

    /// Checks a login against the Sentinel password or, if there is none, against the cluster's users.
    fn accepts(&self, user: &str, password: &[u8]) -> bool {
        let view = self.cluster.shared.core.view();
        match &self.password {
            Some(hash) => user == DEFAULT_USER && is_hash_of(hash, password),
            None => view.users().find(user).is_some_and(|user| user.account.accepts(password, process::unix_ms())),
        }
    }
}
