//! Replication links, which carry replication messages between nodes.
//!
//! Each node opens one stream to every other node, or several if it has many workers. It uses them both for the messages of
//! its own partitions and for its replies to the other node's partitions.
//!
//! Any thread with data to send takes the link's lock and writes as much as the socket accepts. A task on one worker
//! opens the connection, writes the remainder, and detects when the stream breaks. Messages for a disconnected node are
//! dropped, because the state machines in `dcache-cluster` retransmit anything that is not acknowledged.
//!
//! While a message takes long to arrive, its receiver sends single bytes in the other direction. They show the sender
//! that the stream is making progress (`transfers.rs` in `dcache-replication`).

use crate::data::forward::Frames;
use crate::data::worker::Worker;
use crate::event_loop;
use crate::net::stream::Stream;
use crate::state::replica_links::ReplicationLink;
use dcache_cluster::failover::Member;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::peer::{LinkKind, ReplicationHello};
use dcache_protocol::{Incarnation, NodeId};
use dcache_replication::queue::StreamId;
use dcache_replication::transfers::PROGRESS_INTERVAL;
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::time::Instant;

/// Delay before reconnecting a failed link.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Maintains the replication links that are assigned to this worker.
pub async fn tend(worker: Rc<Worker>, workers: usize) {
    let mut carried = BTreeMap::new();
    loop {
        let view = worker.shared.core.view();
        let others: Vec<NodeId> = match view.has_replicas() {
            true => view.nodes().iter().map(|node| node.id).filter(|node| *node != worker.shared.id).collect(),
            false => Vec::new(),
        };
        drop(view);

        let queues = &worker.shared.core.replication().queues;
        let streams = others.into_iter().flat_map(|node| queues.streams_to(node));

        carried.retain(|_, task: &mut Weak<StreamId>| task.strong_count() > 0);
        for id in streams.filter(|id| worker_of(*id, workers) == worker.index) {
            carried.entry(id).or_insert_with(|| {
                let id = Rc::new(id);
                let worker = worker.clone();
                let task = Rc::downgrade(&id);
                event_loop::spawn(async move { carry(*id, worker).await });
                task
            });
        }

        worker.pulse.next().await;
    }
}

/// Returns the index of the worker that owns the link for stream `id`.
///
/// The result must not depend on which other nodes exist. Otherwise a membership change could leave two workers with a
/// link to the same node, each replacing the other's stream.
fn worker_of(id: StreamId, workers: usize) -> usize {
    (id.node.0.wrapping_add(id.index as u64) % workers.max(1) as u64) as usize
}

/// Keeps a link connected for as long as its node is a cluster member.
async fn carry(id: StreamId, worker: Rc<Worker>) {
    let shared = &worker.shared;
    let node = id.node;
    let queue = shared.core.replication().queues.of_stream(id);
    let link = shared.replication_links.of(id, &queue);

    while shared.core.view().node(node).is_some() {
        match carry_once(node, &link, &worker).await {
            // Replication continues on the old stream until the new one is connected.
            Ok(StreamEnd::Outdated) => continue,
            Ok(StreamEnd::Gone) => {}
            Err(error) => tracing::debug!(peer = %node, "replication link: {error}"),
        }
        link.disconnect();
        event_loop::sleep(RETRY_INTERVAL).await;
    }
}

/// The reason why a replication stream ended.
enum StreamEnd {
    /// The peer closed the stream or restarted.
    Gone,
    /// The stream is unencrypted, and peer encryption has since been enabled.
    Outdated,
}

async fn carry_once(node: NodeId, link: &ReplicationLink, worker: &Worker) -> io::Result<StreamEnd> {
    let shared = &worker.shared;
    let address = shared.book.peer_address(node).ok_or_else(|| io::Error::other("the node's address is unknown"))?;
    let me = shared.core.config().member();
    let process = || shared.core.view().process_of(node);
    let known = process();

    let (mut stream, opened) = worker.dialer.open(node, &address, LinkKind::Replication).await?;
    stream.write_all(&ReplicationHello { node: me.node, incarnation: me.incarnation }.encode()).await?;
    let number = link.connect(stream, shared.zone_traffic.of(node));

    let mut notices = [0; 64];
    let mut is_full = false;
    loop {
        let interest = if is_full { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        tokio::select! {
            () = worker.pulse.next() => {
                // The node has restarted, possibly at a new address. A different node may now be listening at the old
                // address and would never close this stream.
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
                match link.with(number, |stream| stream.try_read(&mut notices)) {
                    Ok(0) => return Ok(StreamEnd::Gone),
                    Ok(_) => note_progress(worker, node),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
                // Awaiting a socket that is already ready does not yield.
                event_loop::yield_now().await;
            }
            () = link.is_full.notified() => is_full = true,
        }

        // A writer on another thread may already have found that the stream is broken.
        link.with(number, |_| Ok(()))?;
    }
}

/// Serves an incoming replication link until it closes.
pub async fn serve(mut stream: Stream, worker: Rc<Worker>) {
    if let Err(error) = receive(&mut stream, &worker).await {
        let [peer, _] = stream.addresses();
        tracing::debug!(peer, "replication link from a peer: {error}");
    }
}

async fn receive(stream: &mut Stream, worker: &Rc<Worker>) -> io::Result<()> {
    let timeout = worker.shared.failure_timeout();
    stream.stream().tune_link(timeout)?;
    let peer = stream.node();

    let mut hello = [0; ReplicationHello::BYTES];
    event_loop::timeout(timeout.replication_hello(), stream.read_exact(&mut hello)).await??;
    let ReplicationHello { node, incarnation } = ReplicationHello::decode(hello);
    let from = Member { node: NodeId(node.0), incarnation: Incarnation(incarnation.0) };

    let shared = &worker.shared;
    let mut input = Frames::default();
    let mut backlog = Backlog::default();
    loop {
        stream.ready(Interest::READABLE).await?;
        if worker.is_stopping() || !input.read(stream, &mut worker.scratch.borrow_mut().input)? {
            return Ok(());
        }

        shared.still_admits(peer)?;
        input.all(|frames| match shared.core.replicator().receive_replication_frames(from, frames) {
            true => Ok(()),
            false => Err(io::Error::from(io::ErrorKind::InvalidData)),
        })?;

        if backlog.is_notice_due(&input) {
            note_progress(worker, from.node);
            send_notice(stream, worker)?;
        }

        shared.replication_links.write_queued(&shared.core);
        worker.flush_replication();
        // Yield to clients. Awaiting a socket that is already ready does not yield, and a full sync keeps it ready for
        // seconds.
        event_loop::yield_now().await;
    }
}

/// The state of an incoming stream whose reads keep ending within a frame.
#[derive(Default)]
struct Backlog {
    /// The time of the first such read or of the last notice, and the bytes that the stream had received by then.
    since: Option<(Instant, u64)>,
}

impl Backlog {
    /// Returns whether the progress of `input` must be reported now. Call it after each read.
    fn is_notice_due(&mut self, input: &Frames) -> bool {
        if !input.is_within_frame() {
            self.since = None;
            return false;
        }

        let now = Instant::now();
        let (since, received) = *self.since.get_or_insert((now, input.received_bytes()));
        let is_due = now >= since + PROGRESS_INTERVAL && input.received_bytes() > received;
        if is_due {
            self.since = Some((now, input.received_bytes()));
        }
        is_due
    }
}

fn note_progress(worker: &Worker, node: NodeId) {
    let core = &worker.shared.core;
    core.replication().transfers.note_progress(node, core.monotonic());
}

/// Notifies the sender of `stream` of its progress, unless the socket is full. Release 0.3.0 would close the stream.
fn send_notice(stream: &mut Stream, worker: &Worker) -> io::Result<()> {
    if worker.shared.core.view().level() < SAFE_DEFAULTS {
        return Ok(());
    }

    match stream.try_write(&[0]) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}
