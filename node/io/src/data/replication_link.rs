//! Links that carry copies of partitions between nodes: one stream from each node to each other one, on which it sends what
//! its partitions have for that node, and what it answers to that node's partitions.
//!
//! Any thread that has something to send writes it to the socket itself, as far as the socket takes it, with the link's lock; a task of
//! one worker connects, writes the rest, and notices when the stream breaks. What waits for a node that is not connected is dropped: the
//! machines in `core` send again what is not answered.

use crate::dial;
use crate::link::Frames;
use crate::sockets;
use crate::wire::Wire;
use crate::worker::Worker;
use dcache_cluster::failover::Member;
use dcache_core::replication::queue::{CopyQueue, empty};
use dcache_protocol::peer::{CopiesHello, LinkKind};
use dcache_protocol::{Incarnation, NodeId};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest, Ready};
use tokio::sync::Notify;

/// How long a node that opened a link may take to say who it is.
const HELLO_WITHIN: Duration = Duration::from_millis(500);

/// Pause before a link is tried again.
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// Links to all other nodes.
#[derive(Default)]
pub struct CopyLinks(RwLock<BTreeMap<NodeId, Arc<CopyLink>>>);

struct CopyLink {
    queue: Arc<CopyQueue>,
    carrier: Mutex<Carrier>,
    /// The socket did not take all, or broke.
    is_full: Notify,
}

#[derive(Default)]
struct Carrier {
    wire: Option<Wire>,
    /// Which of the link's streams it is.
    number: u64,
    unsent: Vec<u8>,
    /// Bytes of `unsent` that the socket took.
    sent: usize,
}

impl CopyLinks {
    fn of(&self, node: NodeId, queue: &Arc<CopyQueue>) -> Arc<CopyLink> {
        if let Some(link) = self.0.read().get(&node) {
            return link.clone();
        }
        let link = || CopyLink { queue: queue.clone(), carrier: Mutex::default(), is_full: Notify::new() };
        self.0.write().entry(node).or_insert_with(|| Arc::new(link())).clone()
    }

    /// Sends what partitions have for other nodes.
    pub fn flush(&self, core: &dcache_core::Node) {
        core.replication().flush();
        for (node, queue) in core.replication().queues.filled() {
            self.of(node, &queue).write();
        }
    }
}

impl CopyLink {
    /// Writes what the socket takes now.
    fn write(&self) {
        let mut carrier = self.carrier.lock();
        let Carrier { wire, unsent, sent, .. } = &mut *carrier;
        let Some(connected) = wire else {
            self.queue.clear();
            return;
        };
        loop {
            if *sent == unsent.len() {
                empty(unsent);
                *sent = 0;
                self.queue.drain_into(unsent);
                if unsent.is_empty() {
                    return;
                }
            }
            match connected.try_write(&unsent[*sent..]) {
                Ok(length) => *sent += length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.is_full.notify_one();
                    return;
                }
                Err(_) => {
                    // The link's task connects again.
                    *wire = None;
                    self.is_full.notify_one();
                    return;
                }
            }
        }
    }

    /// The link's next stream, which has the number that is returned. What waits goes there, if the one before was good to its end.
    fn connect(&self, wire: Wire) -> u64 {
        let mut carrier = self.carrier.lock();
        let number = carrier.number + 1;
        let was_good = carrier.wire.is_some();
        *carrier = Carrier { wire: Some(wire), number, ..Carrier::default() };
        drop(carrier);
        match was_good {
            true => self.write(),
            false => self.queue.clear(),
        }
        number
    }

    /// There is no node to send to.
    fn disconnect(&self) {
        self.carrier.lock().wire = None;
        self.queue.clear();
    }

    /// Does something with the stream of this number. What another one is in the place of would be left without an end.
    fn with<T>(&self, number: u64, act: impl FnOnce(&mut Wire) -> io::Result<T>) -> io::Result<T> {
        let mut carrier = self.carrier.lock();
        match &mut *carrier {
            Carrier { wire: Some(wire), number: now, .. } if *now == number => act(wire),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    async fn ready(&self, number: u64, interest: Interest) -> io::Result<Ready> {
        poll_fn(|context| match self.with(number, |wire| Ok(wire.poll_ready(interest, context))) {
            Ok(ready) => ready,
            Err(error) => Poll::Ready(Err(error)),
        })
        .await
    }
}

/// Keeps this worker's share of the links up.
pub async fn tend(worker: Rc<Worker>, workers: usize) {
    let mut carried = BTreeMap::new();
    loop {
        let view = worker.shared.core.view();
        let others: Vec<NodeId> = match view.has_copies() {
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
    let link = shared.copies.of(node, &queue);
    while shared.core.view().node(node).is_some() {
        match carry_once(node, &link, &worker).await {
            // Copies go by the old stream until the new one is there.
            Ok(StreamEnd::Outdated) => continue,
            Ok(StreamEnd::Gone) => {}
            Err(error) => tracing::debug!(peer = %node, "link for copies: {error}"),
        }
        link.disconnect();
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Why a stream is carried no more.
enum StreamEnd {
    /// Its node is gone, or is another process now.
    Gone,
    /// It is plain, and links are encrypted by now.
    Outdated,
}

async fn carry_once(node: NodeId, link: &CopyLink, worker: &Worker) -> io::Result<StreamEnd> {
    let shared = &worker.shared;
    let address = shared.book.peers_door(node).ok_or_else(|| io::Error::other("no address is known"))?;
    let me = shared.core.config().member();
    let process = || shared.core.view().process_of(node);
    let known = process();
    let (mut wire, opened) = dial::open_link(shared, node, &address, LinkKind::Copies).await?;
    wire.write_all(&CopiesHello { node: me.node, incarnation: me.incarnation }.encode()).await?;
    let number = link.connect(wire);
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
                match link.with(number, |wire| wire.try_read(&mut nothing)) {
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
pub async fn serve(mut wire: Wire, worker: Rc<Worker>) {
    if let Err(error) = receive(&mut wire, &worker).await {
        let peer = wire.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
        tracing::debug!(peer, "link for copies from a peer: {error}");
    }
}

async fn receive(wire: &mut Wire, worker: &Rc<Worker>) -> io::Result<()> {
    sockets::tune_link(wire.stream())?;
    let peer = wire.node();
    let mut hello = [0; CopiesHello::BYTES];
    tokio::time::timeout(HELLO_WITHIN, wire.read_exact(&mut hello)).await??;
    let CopiesHello { node, incarnation } = CopiesHello::decode(hello);
    let from = Member { node: NodeId(node.0), incarnation: Incarnation(incarnation.0) };
    let shared = &worker.shared;
    let mut input = Frames::default();
    loop {
        wire.ready(Interest::READABLE).await?;
        if worker.is_stopping() || !input.read(wire, &mut worker.scratch.borrow_mut().input)? {
            return Ok(());
        }
        shared.still_admits(peer)?;
        input.all(|frames| match shared.core.receive_copies(from, frames) {
            true => Ok(()),
            false => Err(io::Error::from(io::ErrorKind::InvalidData)),
        })?;
        shared.copies.flush(&shared.core);
        // Waiting for a socket that is ready does not give way, and a full sync sends for seconds: clients have their turn between.
        tokio::task::yield_now().await;
    }
}
