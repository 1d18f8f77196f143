//! The peer listener: accepts connections from other nodes, and passes data and replication links to the workers and
//! heartbeat links to the heartbeat thread.
//!
//! | Connection | Peer TLS off or optional | Peer TLS required |
//! |---|---|---|
//! | TLS, with a member's certificate | accepted | accepted |
//! | TLS, with a removed node's certificate | closed, with an explanation | closed, with an explanation |
//! | TLS, without a certificate | must enroll with a token | must enroll with a token |
//! | TLS, with the key of the cluster secret | may send one introduction | may send one introduction |
//! | unencrypted | see below | closed, with an explanation |
//!
//! A drained node may still open data links for a moment after its removal.
//!
//! Unencrypted connections need `--insecure`. The exception is a member of a cluster that has not secured itself yet,
//! which would otherwise cut itself off during an upgrade.
//!
//! TLS handshakes run on a dedicated thread, so that a burst of them delays neither Raft nor established links. The
//! number of connections that have not identified themselves is limited, and a new one evicts the oldest. Members
//! identify themselves immediately, so idle connections cannot lock them out.

use crate::cluster::Cluster;
use crate::cluster::rpc::{CALLS_MAX, CONTROL_FRAME_BYTES_MAX, Call, IDENTIFY_ID, Response, read_frame, write_frame};
use crate::cluster::{catch_up, enroll};
use dcache_node_io::data::pool::{Arrival, WorkerPool};
use dcache_node_io::data::tls_acceptor::is_encrypted;
use dcache_node_io::net::stream::{Incoming, Stream};
use dcache_node_io::net::tls::links::peer_of;
use dcache_node_io::net::tls::secret::SERVER_NAME;
use dcache_node_io::state::Shared;
use dcache_node_io::sys::tasks;
use dcache_node_io::sys::{sockets, threads};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::peer::{Addressee, Hello, HelloError, LinkKind, WELCOME};
use dcache_protocol::tls::TlsMode;
use parking_lot::Mutex;
use rustls::server::Acceptor;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// Maximum number of connections that have not identified themselves yet.
const ARRIVING_MAX: usize = 256;

/// Number of those connections that are allowed even if clients have used up their limit.
const ARRIVING_RESERVED: usize = 32;

/// Limits the number of concurrent enrollments.
static ENROLLMENT_PERMITS: Semaphore = Semaphore::const_new(64);

/// Maximum size of the first request read from a peer that is being rejected.
const QUESTION_BYTES_MAX: usize = 64 << 10;

/// Error sent to a peer that connects without TLS when the cluster requires it.
const ENCRYPTED_ONLY: &str = "this cluster requires encrypted peer connections: join with its --cluster-secret-file, or \
     create a token with `dcache cluster token create` and join with --token-file";

/// Error sent to a peer that connects without TLS when this node was started without `--insecure`.
const NEEDS_SECRET: &str = "that node was started without --insecure, so it accepts only nodes that have its cluster secret. Start \
     every node with the same --cluster-secret-file, and without --insecure";

/// Accepts connections on the peer port until the node stops.
pub async fn accept(listener: std::net::TcpListener, cluster: Arc<Cluster>, pool: WorkerPool) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!("cannot accept peer connections: {error}");
            return;
        }
    };
    let handshakes = match handshake_thread() {
        Ok(handshakes) => handshakes,
        Err(error) => {
            tracing::error!("cannot accept peer connections: failed to start the TLS handshake thread: {error}");
            return;
        }
    };

    let stop = cluster.shared.stop.clone();
    let mut refusals = sockets::Refusals::of("the peer port");
    // An older node retries several times a second, so its rejections are logged at a limited rate.
    let old_peers = Arc::new(Mutex::new(sockets::Refusals::of("the peer port")));
    let mut arriving = Unidentified::default();
    loop {
        match listener.accept().await {
            Ok((stream, remote)) => {
                let cluster = cluster.clone();
                let pool = pool.clone();
                let stop = stop.clone();
                let handshakes = handshakes.clone();
                let old_peers = Arc::clone(&old_peers);
                let lost_place = arriving.take_place(pool.room());
                tasks::spawn(async move {
                    let greeted = tokio::select! {
                        greeted = greet(stream, &cluster, &handshakes) => greeted,
                        _ = lost_place => Err(io::Error::other("evicted by newer connections before it identified itself")),
                    };
                    let served = match greeted {
                        Ok(greeted) => serve(greeted, cluster, pool, stop).await,
                        Err(error) => Err(error),
                    };

                    match served {
                        Ok(()) => {}
                        Err(error) if is_from_older_release(&error) => {
                            old_peers.lock().note(&io::Error::other(format!("{}: {error}", remote.ip())));
                        }
                        Err(error) => tracing::debug!(peer = %remote, "peer connection failed: {error}"),
                    }
                });
            }
            Err(error) => {
                refusals.note(&error);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Returns `true` if a connection failed because its [`Hello`] has an unsupported wire version.
fn is_from_older_release(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<HelloError>());
    matches!(cause, Some(HelloError::Version(_)))
}

/// Connections that have not identified themselves yet, oldest first. Dropping an entry closes its connection.
#[derive(Default)]
struct Unidentified(VecDeque<oneshot::Sender<()>>);

impl Unidentified {
    /// Registers a new connection, evicting the oldest if the queue is full. The returned receiver completes if the
    /// connection is evicted, and dropping it releases the entry.
    ///
    /// `room` is the unused part of the client limit, whose file descriptors the queue may borrow.
    fn take_place(&mut self, room: usize) -> oneshot::Receiver<()> {
        let limit = ARRIVING_MAX.min(ARRIVING_RESERVED + room);
        if self.0.len() >= limit {
            self.0.retain(|place| !place.is_closed());
        }
        while self.0.len() >= limit {
            self.0.pop_front();
        }
        let (place, lost_place) = oneshot::channel();
        self.0.push_back(place);
        lost_place
    }
}

/// Starts the thread that performs TLS handshakes with peers. The thread runs until the process exits.
fn handshake_thread() -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();

    // A node's first lease waits for a handshake, so a busy machine must not starve this thread.
    threads::spawn("link-tls", move || runtime.block_on(std::future::pending()))?;
    Ok(handle)
}

/// An incoming connection whose purpose is known.
enum Greeted {
    Link(LinkKind, Incoming),
    /// A TLS connection without a client certificate, which may only enroll with a join token.
    Enters(Box<TlsStream<TcpStream>>),
    /// A TLS connection from a node that has the cluster secret.
    Introduces(Box<TlsStream<TcpStream>>),
}

/// Performs the TLS handshake with the key of the cluster secret if the peer asks for it, and otherwise with this
/// node's certificate.
async fn shake_hands(stream: std::net::TcpStream, shared: &Shared) -> io::Result<TlsStream<TcpStream>> {
    let started = LazyConfigAcceptor::new(Acceptor::default(), TcpStream::from_std(stream)?).await?;

    let config = match started.client_hello().server_name() {
        Some(SERVER_NAME) => shared.secret.server(),
        _ => shared.links.server().ok_or_else(|| io::Error::other("this node has no certificate yet"))?,
    };
    started.into_stream(config).await
}

/// Returns the reason to reject an unencrypted connection, or `None` to accept it.
fn refusal_of_unencrypted(cluster: &Cluster) -> Option<&'static str> {
    let shared = &cluster.shared;
    let has_unencrypted_peers =
        || shared.tolerates_unencrypted_cluster && cluster.is_member() && !shared.book.all().is_empty();

    match shared.links.mode() {
        TlsMode::Required => Some(ENCRYPTED_ONLY),
        _ if shared.is_insecure || has_unencrypted_peers() => None,
        _ => Some(NEEDS_SECRET),
    }
}

async fn greet(mut stream: TcpStream, cluster: &Cluster, handshakes: &Handle) -> io::Result<Greeted> {
    let links = cluster.shared.links.clone();
    let timeout = cluster.shared.failure_timeout().handshake();

    let (kind, incoming) = match is_encrypted(&stream).await? {
        Some(true) => {
            let shared = Arc::clone(&cluster.shared);
            let stream = stream.into_std()?;
            let mut shaking = JoinSet::new();
            // If the connection is evicted, dropping the `JoinSet` aborts the handshake.
            shaking.spawn_on(
                async move {
                    // A new node does not know its cluster's failure timeout yet, so this limit is generous.
                    let timeout = shared.failure_timeout().bootstrap();
                    tokio::time::timeout(timeout, shake_hands(stream, &shared))
                        .await
                        .unwrap_or_else(|late| Err(late.into()))
                },
                handshakes,
            );
            let shaken = shaking.join_next().await.ok_or_else(|| io::Error::other("the TLS handshake did not run"))?;
            let shaken = shaken.unwrap_or_else(|error| Err(io::Error::other(error)));
            let mut encrypted = shaken.inspect_err(|_| links.note_refused())?;

            if encrypted.get_ref().1.server_name() == Some(SERVER_NAME) {
                debug_assert!(encrypted.get_ref().1.peer_certificates().is_some(), "the secret's key is mandatory");
                return Ok(Greeted::Introduces(Box::new(encrypted)));
            }
            if encrypted.get_ref().1.peer_certificates().is_none() {
                return Ok(Greeted::Enters(Box::new(encrypted)));
            }

            let there = peer_of(encrypted.get_ref().1);
            // Read the epoch first, so that the refusal never claims a later epoch than the one it is based on.
            let epoch = cluster.shared.core.view().metadata.epoch;
            let is_member = there.is_some_and(|there| cluster.shared.is_of_cluster(there));
            if !is_member && !cluster.shared.is_leaving(there) {
                links.note_refused();
                let why = catch_up::not_a_member(epoch);
                // The connection is closed whether or not the peer receives the reason.
                let _ = tokio::time::timeout(timeout, refuse(&mut encrypted, &why)).await;
                return Err(io::Error::other(format!(
                    "the peer's certificate identifies {there:?}, which is not a member"
                )));
            }

            let kind = read_hello(&mut encrypted, cluster).await?;
            if !is_member && kind != LinkKind::Data {
                return Err(io::Error::other("a node that has just been removed may only forward requests"));
            }

            let (stream, session) = encrypted.into_inner();
            (kind, Incoming { stream: stream.into_std()?, session: Some(Box::new(session.into())) })
        }
        _ => {
            if let Some(why) = refusal_of_unencrypted(cluster) {
                links.note_refused();
                let result = tokio::time::timeout(timeout, refuse(&mut stream, why)).await;
                return Err(io::Error::other(format!(
                    "rejected an unencrypted connection (sending the reason returned {result:?})"
                )));
            }
            (read_hello(&mut stream, cluster).await?, Incoming::plain(stream.into_std()?))
        }
    };
    Ok(Greeted::Link(kind, incoming))
}

async fn serve(
    greeted: Greeted,
    cluster: Arc<Cluster>,
    pool: WorkerPool,
    stop: watch::Receiver<dcache_node_io::state::StopPhase>,
) -> io::Result<()> {
    let (kind, incoming) = match greeted {
        Greeted::Link(kind, incoming) => (kind, incoming),
        Greeted::Enters(mut encrypted) => {
            // If no permit is free, close the connection. The peer retries later.
            let _permit = ENROLLMENT_PERMITS.try_acquire().map_err(io::Error::other)?;
            let remote = encrypted.get_ref().0.peer_addr()?;
            let entered = async {
                read_hello(&mut encrypted, &cluster).await?;
                enroll::respond(&mut encrypted, remote, &cluster).await
            };
            return tokio::time::timeout(cluster.shared.failure_timeout().bootstrap(), entered).await?;
        }
        Greeted::Introduces(mut encrypted) => return cluster.serve_introduction(&mut encrypted).await,
    };
    match kind {
        LinkKind::Control => serve_calls(incoming, cluster, stop).await,
        LinkKind::Heartbeat => {
            let runtime = cluster.heartbeats.clone();
            tasks::run_on(&runtime, Box::pin(serve_calls(incoming, cluster, stop))).await.map_err(io::Error::other)?
        }
        // A stopping node accepts no more links. Dropping the `Arrival` closes the socket.
        LinkKind::Replication => pool.give(Arrival::Replication(incoming)).map_err(|_| io::Error::other("stopping")),
        LinkKind::Data => {
            let arrival = Arrival::Peer(incoming, cluster.shared.inbound_data_links.open());
            pool.give(arrival).map_err(|_| io::Error::other("stopping"))
        }
    }
}

/// Responds to the peer's first request with `why`. Data and replication links get no explanation: they send no such
/// request, and they come from members, which already know the TLS mode.
async fn refuse(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), why: &str) -> io::Result<()> {
    let mut hello = [0; Hello::BYTES];
    stream.read_exact(&mut hello).await?;
    if let Hello { kind: LinkKind::Control | LinkKind::Heartbeat, .. } =
        Hello::decode(hello).map_err(io::Error::other)?
    {
        let (id, _) = read_frame(stream, QUESTION_BYTES_MAX).await?;
        let message = why.into();
        let refusal = Response::Failed(ApiError { code: ErrorCode::Forbidden, message, why: None, hints: Vec::new() });
        write_frame(stream, id, &serde_json::to_vec(&refusal)?).await?;
        stream.shutdown().await?;
    }
    Ok(())
}

/// Reads the peer's [`Hello`] and returns the kind of link. Fails if the link is addressed to another node or cluster.
async fn read_hello(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), cluster: &Cluster) -> io::Result<LinkKind> {
    let timeout = cluster.shared.failure_timeout().handshake();
    let mut hello = [0; Hello::BYTES];
    tokio::time::timeout(timeout, stream.read_exact(&mut hello)).await??;
    let Hello { kind, is_addressed } = Hello::decode(hello).map_err(io::Error::other)?;

    if is_addressed {
        let mut addressee = [0; Addressee::BYTES];
        tokio::time::timeout(timeout, stream.read_exact(&mut addressee)).await??;
        let Addressee { cluster: meant, node } = Addressee::decode(addressee);
        if node != cluster.shared.id || cluster.cluster_id() != Some(meant) {
            return Err(io::Error::other("the connection is for another node that previously had this address"));
        }
        stream.write_all(&[WELCOME]).await?;
    }
    Ok(kind)
}

async fn serve_calls(
    incoming: Incoming,
    cluster: Arc<Cluster>,
    mut stop: watch::Receiver<dcache_node_io::state::StopPhase>,
) -> io::Result<()> {
    let stream = Stream::new(incoming)?;
    stream.stream().tune_link(cluster.shared.failure_timeout())?;
    let peer = stream.node();
    let (mut reader, mut writer) = tokio::io::split(stream);

    let (responses, mut ready) = mpsc::channel::<(u64, Vec<u8>)>(CALLS_MAX);
    let in_progress = Arc::new(Semaphore::new(CALLS_MAX));
    let reading = async {
        loop {
            let (id, body) = read_frame(&mut reader, CONTROL_FRAME_BYTES_MAX).await?;
            cluster.shared.still_admits(peer)?;
            let call: Call = serde_json::from_slice(&body)?;

            let cluster = cluster.clone();
            let responses = responses.clone();
            let permit = in_progress.clone().acquire_owned().await.map_err(io::Error::other)?;
            tasks::spawn(async move {
                let _permit = permit;
                let response = match call {
                    // Omit the addresses. They are unused, and in an election every node opens a link to each voter.
                    Call::Identify if id == IDENTIFY_ID => Response::Identity(cluster.identify()),
                    call => cluster.handle_call(call).await,
                };
                let body = serde_json::to_vec(&response).expect("responses have only string keys");
                // If the link has closed, the caller detects that on its side.
                let _ = responses.send((id, body)).await;
            });
        }
    };

    let writing = async {
        while let Some((id, body)) = ready.recv().await {
            write_frame(&mut writer, id, &body).await?;
        }
        io::Result::Ok(())
    };

    tokio::select! {
        result = reading => result,
        result = writing => result,
        _ = stop.wait_for(|stop| *stop >= dcache_node_io::state::StopPhase::Orderly) => Ok(()),
    }
}
