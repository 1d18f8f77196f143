//! Keeps this node from running beside a release that it does not support.
//!
//! The data path assumes that every running node behaves as at [`LEVEL_OLDEST`] or later. Two kinds of peer do not:
//!
//! - a build whose own level is lower;
//! - the previous release while its cluster's level is lower, because it still follows the cluster's level.
//!
//! A starting node looks for both before it changes its data directory, so that the operator can go back to the old
//! binary. The requests are ones that every release understands. A peer that does not respond counts as stopped.
//!
//! An old build that starts later is kept out in both directions: `listener.rs` rejects its handshake, and `rpc.rs`
//! sends it no calls. Nodes that are serving carry on. A node that cannot register without it stops.

use crate::StartError;
use crate::cluster::rpc::{
    CONTROL_FRAME_BYTES_MAX, Call, IDENTIFY_ID, Response, UPGRADE_HINTS, read_frame, write_frame,
};
use crate::cluster::{Cluster, ShutdownReason};
use crate::config::data_dir::IdentityFile;
use dcache_base::error::ConfigError;
use dcache_node_io::data::dial;
use dcache_node_io::net::tls::links::{LinkTls, temporary_tls};
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::peer::{Hello, LinkKind};
use dcache_protocol::{Epoch, LEVEL, LEVEL_OLDEST, NodeId, NodeRecord, VERSION};
use rustls::ClientConfig;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Timeout of one DNS lookup, or of one request including its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A search for unsupported releases among a node's peers. It writes nothing to disk.
pub struct ReleaseCheck {
    /// The peer ports to ask, as `HOST:PORT`.
    addresses: Vec<String>,
    /// The cluster whose nodes count, or `None` if this node would join any cluster at those addresses.
    cluster: Option<NodeId>,
    /// The TLS configuration to connect with, or `None` for unencrypted connections.
    tls: Option<Arc<ClientConfig>>,
}

impl ReleaseCheck {
    /// Creates the check for a member, which asks the nodes in its `node.json` and those at its `join` addresses.
    pub fn for_member(data_dir: &Path, state: &IdentityFile, join: &[String]) -> Result<ReleaseCheck, ConfigError> {
        let mut addresses = join.to_vec();
        for (id, known) in &state.known {
            if *id != state.id {
                addresses.push(known.peers.clone());
            }
        }

        let cluster = state.cluster.as_ref().map(|cluster| cluster.cluster_id);
        let links = Arc::new(LinkTls::open(data_dir, state.id)?);
        let tls = links.open_link().config.clone();

        Ok(ReleaseCheck { addresses, cluster, tls })
    }

    /// Creates the check for a new node that joins without a token.
    pub fn for_joining(join: &[String]) -> ReleaseCheck {
        ReleaseCheck { addresses: join.to_vec(), cluster: None, tls: None }
    }

    /// Creates the check for a new node that has just enrolled, and has not saved a certificate yet.
    ///
    /// It asks every member, because so far only the leader is certain to know that the node was admitted.
    pub fn for_enrolled(node: NodeId, enrollment: &Enrollment) -> anyhow::Result<ReleaseCheck> {
        let addresses = enrollment.known.values().map(|known| known.peers.clone()).collect();
        let tls = temporary_tls(node, enrollment).map_err(anyhow::Error::msg)?;

        Ok(ReleaseCheck { addresses, cluster: Some(enrollment.cluster), tls: Some(tls) })
    }

    /// Runs the check on the calling thread, before the node has a runtime.
    pub fn run_blocking(&self) -> Result<(), StartError> {
        if self.addresses.is_empty() {
            return Ok(());
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| StartError::Failed(error.into()))?;
        let result = runtime.block_on(self.run());

        // Dropping the runtime would wait for DNS lookups that have timed out.
        runtime.shutdown_background();
        result.map_err(StartError::OlderPeer)
    }

    /// Returns an error for the operator if this node must not run beside one of the peers.
    async fn run(&self) -> Result<(), ConfigError> {
        let addresses = self.resolve().await;
        let peers = join_all(addresses.iter().map(|address| self.identify(*address))).await;

        let mut of_previous_release = Vec::new();
        for (address, peer) in addresses.into_iter().zip(peers) {
            match peer {
                Some(peer) if peer.level < LEVEL_OLDEST => return Err(release_too_old(&peer, address)),
                Some(peer) if peer.level < LEVEL => of_previous_release.push((address, peer)),
                _ => {}
            }
        }

        // The metadata is large, so stop at the first peer that has it.
        for (address, peer) in of_previous_release {
            match self.cluster_level(address).await {
                Some(level) if level < LEVEL_OLDEST => return Err(upgrade_unfinished(&peer, address, level)),
                Some(_) => break,
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the distinct socket addresses of the peers. One host name may resolve to every node.
    async fn resolve(&self) -> Vec<SocketAddr> {
        let mut lookups = Vec::new();
        for address in &self.addresses {
            lookups.push(timeout(REQUEST_TIMEOUT, dial::resolve(address)));
        }

        let mut resolved = Vec::new();
        for lookup in join_all(lookups).await {
            let Ok(Ok(addresses)) = lookup else { continue };
            for address in addresses {
                if !resolved.contains(&address) {
                    resolved.push(address);
                }
            }
        }
        resolved
    }

    /// Returns the record of the node at `address`, or `None` if it does not respond or is in another cluster.
    async fn identify(&self, address: SocketAddr) -> Option<NodeRecord> {
        let Response::Identity(identity) = self.ask(address, &Call::Identify).await? else { return None };

        let is_relevant = self.cluster.is_none() || identity.cluster_id == self.cluster;
        is_relevant.then_some(identity.node)
    }

    /// Returns the cluster's level according to the node at `address`, or `None` if that node has no metadata yet.
    async fn cluster_level(&self, address: SocketAddr) -> Option<u16> {
        match self.ask(address, &Call::Metadata { epoch: Epoch(0) }).await? {
            Response::Metadata { metadata: Some(metadata), .. } => Some(metadata.level),
            _ => None,
        }
    }

    async fn ask(&self, address: SocketAddr, call: &Call) -> Option<Response> {
        timeout(REQUEST_TIMEOUT, self.request(address, call)).await.ok()?.ok()
    }

    async fn request(&self, address: SocketAddr, call: &Call) -> io::Result<Response> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let Some(config) = &self.tls else { return exchange(stream, call).await };

        // No server name is verified, because the cluster's CA identifies the peer.
        let stream = TlsConnector::from(Arc::clone(config)).connect(address.ip().into(), stream).await?;
        exchange(stream, call).await
    }
}

impl Cluster {
    /// Repeats the check of the start until this process has registered, because the peers may have started later.
    pub async fn watch_for_older_releases(self: Arc<Cluster>, join: Vec<String>) {
        loop {
            // Wait first: a node that can register despite an old member must get the time to do so.
            tokio::time::sleep(self.shared.failure_timeout().bootstrap()).await;

            let is_standalone = !self.is_member() && join.is_empty();
            if is_standalone || self.is_past_older_releases() {
                return;
            }

            let mut addresses = join.clone();
            for known in self.shared.book.all().into_values() {
                addresses.push(known.peers);
            }
            if self.stop_beside_older_release(addresses).await.is_err() {
                return;
            }
        }
    }

    /// Requests a shutdown and returns the reason if this node must not run beside one of the nodes at `addresses`.
    pub(super) async fn stop_beside_older_release(&self, addresses: Vec<String>) -> Result<(), ConfigError> {
        let tls = self.shared.links.open_link().config.clone();
        let check = ReleaseCheck { addresses, cluster: self.cluster_id(), tls };

        let Err(error) = check.run().await else { return Ok(()) };
        if self.is_past_older_releases() {
            return Ok(());
        }

        self.shutdown_reason.send_replace(Some(ShutdownReason::OlderPeer(error.clone())));
        Err(error)
    }

    /// Returns `true` if the cluster has accepted this process, or has reached a level that excludes old builds.
    fn is_past_older_releases(&self) -> bool {
        let metadata = self.metadata();
        let is_upgraded = metadata.is_formed() && metadata.level >= LEVEL_OLDEST;

        is_upgraded || self.was_registered.load(Ordering::Relaxed)
    }
}

/// Opens a control link on `stream`, sends `call` and returns the response.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, call: &Call) -> io::Result<Response> {
    let hello = Hello { kind: LinkKind::Control, is_addressed: false };
    let body = serde_json::to_vec(call)?;

    stream.write_all(&hello.encode()).await?;
    write_frame(&mut stream, IDENTIFY_ID, &body).await?;
    stream.flush().await?;

    let (_, response) = read_frame(&mut stream, CONTROL_FRAME_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&response)?)
}

fn release_too_old(peer: &NodeRecord, address: SocketAddr) -> ConfigError {
    let why = format!("that release has protocol level {}, but this one needs at least {LEVEL_OLDEST}", peer.level);
    refusal(peer, address).why(why)
}

fn upgrade_unfinished(peer: &NodeRecord, address: SocketAddr, level: u16) -> ConfigError {
    let why = format!(
        "an earlier upgrade is unfinished: the cluster is at protocol level {level}, and that node behaves like an \
         older release until the cluster reaches level {LEVEL_OLDEST}"
    );
    refusal(peer, address).why(why)
}

fn refusal(peer: &NodeRecord, address: SocketAddr) -> ConfigError {
    let message = format!("{VERSION} cannot run beside {} at {address}, which runs {}", peer.name, peer.version);
    ConfigError { hints: UPGRADE_HINTS.map(String::from).into(), ..ConfigError::failed(message) }
}
