//! Connecting to other nodes: names that take their time, addresses that belong to somebody else by now.
//!
//! A name is looked up anew for each connection, since nodes move; while that takes long, the addresses it had before are tried.
//! Links that carry clients' data name whom they are meant for, and wait for a welcome. So what is meant for a node that is gone
//! never reaches another one in its place, be that a node of another cluster. On an encrypted link a certificate says the same, before
//! anything is said.

use crate::net::stream::Stream;
use crate::net::tls::encrypted::Encrypted;
use crate::net::tls::links::{OpenLink, peer_of};
use crate::state::Shared;
use crate::sys::sockets;
use dcache_protocol::FailureTimeout;
use dcache_protocol::NodeId;
use dcache_protocol::level::ADDRESSED;
use dcache_protocol::peer::{Addressee, Hello, LinkKind, WELCOME};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A resolver asks its next server after 5 s (resolv.conf(5)).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// A name whose addresses are known is waited for no longer than this.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// Names remembered; a cluster has one a node.
const NAMES_MAX: usize = 10_000;

/// What each name led to last.
static NAMES: Mutex<Option<HashMap<String, Vec<SocketAddr>>>> = Mutex::new(None);

/// All addresses behind `HOST:PORT`.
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
        // The look-up goes on, for the next connection.
        Some(known) => match tokio::time::timeout(REFRESH_TIMEOUT, task).await {
            Ok(Ok(Ok(found))) => found,
            _ => known,
        },
        None => task.await.map_err(io::Error::other)??,
    };
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{address} has no address")));
    }
    Ok(found)
}

/// Connects to whichever address of a name takes it.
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

/// Reaches a peers door, encrypted if links are. `to`: this node is meant and no other.
pub async fn reach(shared: &Shared, to: Option<NodeId>, address: &str) -> io::Result<(Stream, OpenLink)> {
    let link = shared.links.open_link();
    let timeout = shared.failure_timeout();
    let stream = connect(address, timeout).await?;
    let Some(config) = &link.config else { return Ok((Stream::Plain(stream), link)) };
    // No name is sent or compared: the certificate has the node's id.
    let nameless = stream.peer_addr()?.ip().into();
    let shaken = TlsConnector::from(Arc::clone(config)).connect(nameless, stream);
    let (stream, session) = tokio::time::timeout(timeout.handshake(), shaken).await??.into_inner();
    let there = peer_of(&session).filter(|there| shared.is_of_cluster(*there));
    if there.is_none_or(|there| to.is_some_and(|to| to != there)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "another node answers there, by its certificate"));
    }
    Ok((Stream::Tls(Box::new(Encrypted::new(stream, session.into()))), link))
}

/// Opens a link for clients' data to a node of this cluster, and to no other.
pub async fn open_link(shared: &Shared, to: NodeId, address: &str, kind: LinkKind) -> io::Result<(Stream, OpenLink)> {
    let cluster = {
        let view = shared.core.view();
        // Nodes of an older release know no addressees.
        view.cluster_id().filter(|_| view.level() >= ADDRESSED)
    };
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
