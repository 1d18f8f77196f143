//! Links that carry copies of partitions between nodes: one stream from each node to each other one, on which it sends what
//! its partitions have for that node, and what it answers to that node's partitions.
//!
//! Any thread that has something to send writes it to the socket itself, as far as the socket takes it, with the link's lock; a task of
//! one worker connects, writes the rest, and notices when the stream breaks. What waits for a node that is not connected is dropped: the
//! machines in `core` send again what is not answered.

use crate::data::dial;
use crate::data::forward::Frames;
use crate::data::worker::Worker;
use crate::net::stream::Stream;
use crate::state::replica_links::ReplicationLink;
use crate::sys::sockets;
use dcache_cluster::failover::Member;
use dcache_protocol::peer::{LinkKind, ReplicationHello};
use dcache_protocol::{Incarnation, NodeId};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};

/// Pause before a link is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps this worker's share of the links up.
pub async fn tend(worker: Rc<Worker>, workers: usize) {
    let mut carried = BTreeMap::new();
    loop {
        let view = worker.shared.core.view();
        let others: Vec<NodeId> = match view.has_replicas() {
            true => view.nodes().iter().map(|node| node.id).filter(|node| *node != worker.shared.id).collect(),
            false => Vec::new(),
        };
        drop(view);
        carried.retain(|_, task: &mut tokio::task::JoinHandle<()>| !task.is_finished());
        for node in others.into_iter().filter(|node| worker_of(*node, workers) == worker.index) {
            carried.entry(node).or_insert_with(|| tokio::task::spawn_local(carry(node, worker.clone())));
        }
        worker.pulse.next().await;
    }
}

/// Which worker carries the link to a node. By the node alone, never by what others there are: nodes come and go, and two workers
/// with a link to the same node would take each other's stream away.
fn worker_of(node: NodeId, workers: usize) -> usize {
    (node.0 % workers.max(1) as u64) as usize
}

/// Carries the link to one node for as long as the cluster has it.
async fn carry(node: NodeId, worker: Rc<Worker>) {
    let shared = &worker.shared;
    let queue = shared.core.replication().queues.of(node);
    let link = shared.replication_links.of(node, &queue);
    while shared.core.view().node(node).is_some() {
        match carry_once(node, &link, &worker).await {
            // Copies go by the old stream until the new one is there.
            Ok(StreamEnd::Outdated) => continue,
            Ok(StreamEnd::Gone) => {}
            Err(error) => tracing::debug!(peer = %node, "link for copies: {error}"),
        }
        link.disconnect();
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Why a stream is carried no more.
enum StreamEnd {
    /// Its node is gone, or is another process now.
    Gone,
    /// It is plain, and links are encrypted by now.
    Outdated,
}

async fn carry_once(node: NodeId, link: &ReplicationLink, worker: &Worker) -> io::Result<StreamEnd> {
    let shared = &worker.shared;
    let address = shared.book.peer_address(node).ok_or_else(|| io::Error::other("no address is known"))?;
    let me = shared.core.config().member();
    let process = || shared.core.view().process_of(node);
    let known = process();
    let (mut stream, opened) = dial::open_link(shared, node, &address, LinkKind::Replication).await?;
    stream.write_all(&ReplicationHello { node: me.node, incarnation: me.incarnation }.encode()).await?;
    let number = link.connect(stream);
    let mut nothing = [0; 16];
    let mut is_full = false;
    loop {
        let interest = if is_full { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        tokio::select! {
            () = worker.pulse.next() => {
                // The node started again, maybe elsewhere: what listens where it was may be another one, which would end nothing.
                if process().is_some_and(|now| known != Some(now)) {
                    return Ok(StreamEnd::Gone);
                }
                if opened.is_outdated() {
                    return Ok(StreamEnd::Outdated);
                }
            }
            ready = link.ready(number, interest) => {
                let ready = ready?;
                if is_full && ready.is_writable() {
                    is_full = false;
                    link.write();
                }
                // The other side sends nothing here; it can only end the stream.
                match link.with(number, |stream| stream.try_read(&mut nothing)) {
                    Ok(0) => return Ok(StreamEnd::Gone),
                    Ok(_) => return Err(io::Error::from(io::ErrorKind::InvalidData)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
                // Waiting for a socket that is ready does not give way.
                tokio::task::yield_now().await;
            }
            () = link.is_full.notified() => is_full = true,
        }
        // Whoever writes may have noticed first that it broke.
        link.with(number, |_| Ok(()))?;
    }
}

/// Serves the link of another node.
pub async fn serve(mut stream: Stream, worker: Rc<Worker>) {
    if let Err(error) = receive(&mut stream, &worker).await {
        let peer = stream.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
        tracing::debug!(peer, "link for copies from a peer: {error}");
    }
}

async fn receive(stream: &mut Stream, worker: &Rc<Worker>) -> io::Result<()> {
    let timeout = worker.shared.failure_timeout();
    sockets::tune_link(stream.stream(), timeout)?;
    let peer = stream.node();
    let mut hello = [0; ReplicationHello::BYTES];
    tokio::time::timeout(timeout.replication_hello(), stream.read_exact(&mut hello)).await??;
    let ReplicationHello { node, incarnation } = ReplicationHello::decode(hello);
    let from = Member { node: NodeId(node.0), incarnation: Incarnation(incarnation.0) };
    let shared = &worker.shared;
    let mut input = Frames::default();
    loop {
        stream.ready(Interest::READABLE).await?;
        if worker.is_stopping() || !input.read(stream, &mut worker.scratch.borrow_mut().input)? {
            return Ok(());
        }
        shared.still_admits(peer)?;
        input.all(|frames| match shared.core.receive_replication_frames(from, frames) {
            true => Ok(()),
            false => Err(io::Error::from(io::ErrorKind::InvalidData)),
        })?;
        shared.replication_links.flush(&shared.core);
        // Waiting for a socket that is ready does not give way, and a full sync sends for seconds: clients have their turn between.
        tokio::task::yield_now().await;
    }
}
