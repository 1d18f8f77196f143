//! Opens connections to other nodes, allowing for slow DNS and for addresses that have been reassigned.
//!
//! A host name is resolved again for each connection, because nodes move. If the lookup is slow, the previous addresses
//! are used. A link that carries client data names its intended recipient and waits for a welcome byte. Data for a node
//! that no longer exists therefore never reaches another node at the same address, even one from another cluster. On a
//! TLS link, the certificate also identifies the peer before any data is sent.

use crate::net::socket::Socket;
use crate::net::stream::Stream;
use crate::net::tls::encrypted::Encrypted;
use crate::net::tls::links::{OpenLink, peer_of};
use crate::state::Shared;
use crate::sys::{sockets, threads};
use dcache_protocol::FailureTimeout;
use dcache_protocol::NodeId;
use dcache_protocol::peer::{Addressee, Hello, LinkKind, WELCOME};
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// DNS lookup timeout. It allows for a resolver that waits 5 s before trying its next server (resolv.conf(5)).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time to wait for a DNS lookup before falling back to the cached addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum number of cached host names. A cluster needs one per node.
const NAMES_MAX: usize = 10_000;

/// The most recently resolved addresses of each host name.
static NAMES: Mutex<Option<HashMap<String, Vec<SocketAddr>>>> = Mutex::new(None);

/// Resolves `HOST:PORT` to all of its socket addresses.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }

    let name = address.to_string();
    let task = tokio::spawn(async move {
        let found = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(&name)).await??;
        let found: Vec<SocketAddr> = found.collect();
        let mut names = NAMES.lock();
        let names = names.get_or_insert_default();
        if !found.is_empty() && (names.len() < NAMES_MAX || names.contains_key(&name)) {
            names.insert(name, found.clone());
        }
        io::Result::Ok(found)
    });

    let known = NAMES.lock().as_ref().and_then(|names| names.get(address).cloned());
    let found = match known {
        // After a timeout, the lookup continues in the background and updates the cache for the next connection.
        Some(known) => match tokio::time::timeout(REFRESH_TIMEOUT, task).await {
            Ok(Ok(Ok(found))) => found,
            _ => known,
        },
        None => task.await.map_err(io::Error::other)??,
    };

    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{address} did not resolve to any address")));
    }
    Ok(found)
}

/// Tries each resolved address in order and returns the first connection that succeeds.
pub async fn connect(address: &str, timeout: FailureTimeout) -> io::Result<TcpStream> {
    let mut failed = io::Error::from(io::ErrorKind::NotFound);
    for address in resolve(address).await? {
        match tokio::time::timeout(timeout.connect(), TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                sockets::tune_link(&stream, timeout)?;
                return Ok(stream);
            }
            Ok(Err(error)) => failed = error,
            Err(late) => failed = late.into(),
        }
    }
    Err(failed)
}

/// Connects to a peer port, using TLS if peer encryption is enabled. If `to` is set, the peer's certificate must name
/// that node.
pub async fn reach(shared: &Shared, to: Option<NodeId>, address: &str) -> io::Result<(Stream, OpenLink)> {
    let link = shared.links.open_link();
    let timeout = shared.failure_timeout();
    let stream = connect(address, timeout).await?;
    let Some(config) = &link.config else { return Ok((Stream::Plain(Socket::Tokio(stream)), link)) };

    // No server name is sent or verified, because the certificate identifies the peer by node ID.
    let nameless = stream.peer_addr()?.ip().into();
    let shaken = TlsConnector::from(Arc::clone(config)).connect(nameless, stream);
    let (stream, session) = tokio::time::timeout(timeout.handshake(), shaken).await??.into_inner();

    let there = peer_of(&session).filter(|there| shared.is_of_cluster(*there));
    if there.is_none_or(|there| to.is_some_and(|to| to != there)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer's certificate belongs to a different node"));
    }
    Ok((Stream::Tls(Box::new(Encrypted::new(Socket::Tokio(stream), session.into()))), link))
}

/// A worker's means of opening links to other nodes.
pub trait Dial {
    /// Opens a link to node `to` for the running task. Dropping the future cancels the attempt.
    fn open(&self, to: NodeId, address: &str, kind: LinkKind) -> LocalBoxFuture<'_, io::Result<(Stream, OpenLink)>>;
}

/// A thread that opens the workers' links, so that lookups and handshakes do not delay requests.
#[derive(Clone)]
pub(super) struct Dialer {
    runtime: tokio::runtime::Handle,
    shared: Arc<Shared>,
}

impl Dialer {
    pub fn start(shared: Arc<Shared>) -> io::Result<Dialer> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let dialer = Dialer { runtime: runtime.handle().clone(), shared };
        threads::spawn("dialer", move || runtime.block_on(std::future::pending()))?;
        Ok(dialer)
    }
}

impl Dial for Dialer {
    fn open(&self, to: NodeId, address: &str, kind: LinkKind) -> LocalBoxFuture<'_, io::Result<(Stream, OpenLink)>> {
        let shared = self.shared.clone();
        let address = address.to_owned();
        let mut attempt = JoinSet::new();
        attempt.spawn_on(async move { open_link(&shared, to, &address, kind).await }, &self.runtime);

        Box::pin(async move {
            let (mut stream, link) = attempt.join_next().await.expect("one task")??;
            stream.move_to_worker()?;
            Ok((stream, link))
        })
    }
}

/// Opens a link for client data to node `to`. Fails if a different node accepts the connection.
async fn open_link(shared: &Shared, to: NodeId, address: &str, kind: LinkKind) -> io::Result<(Stream, OpenLink)> {
    let cluster = shared.core.view().cluster_id();

    let opening = async {
        let (mut stream, link) = reach(shared, Some(to), address).await?;
        stream.write_all(&Hello { kind, is_addressed: cluster.is_some() }.encode()).await?;
        if let Some(cluster) = cluster {
            stream.write_all(&Addressee { cluster, node: to }.encode()).await?;
            let welcome = tokio::time::timeout(shared.failure_timeout().welcome(), stream.read_u8()).await??;
            if welcome != WELCOME {
                return Err(io::Error::from(io::ErrorKind::InvalidData));
            }
        }
        Ok((stream, link))
    };
    opening.await.inspect_err(|_| shared.book.missed(to, address))
}
