//! The sending side of the replication links, which any thread may write to under the link's lock.
//!
//! The tasks that connect the links and finish partial writes are in `data/replication_link.rs`.

use super::Shared;
use super::zone_traffic::PeerBytes;
use crate::net::stream::Stream;
use dcache_replication::queue::{ReplicationQueue, StreamId, empty};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use tokio::io::{Interest, Ready};
use tokio::sync::Notify;

/// The outgoing replication links to all other nodes.
#[derive(Default)]
pub struct ReplicationLinks(RwLock<BTreeMap<StreamId, Arc<ReplicationLink>>>);

pub(crate) struct ReplicationLink {
    pub queue: Arc<ReplicationQueue>,
    pub carrier: Mutex<Carrier>,
    /// Signalled when a write would block or fails, so that the link's task takes over.
    pub is_full: Notify,
}

#[derive(Default)]
pub(crate) struct Carrier {
    pub stream: Option<Stream>,
    /// Sequence number of the current stream, incremented with each connection.
    pub number: u64,
    pub unsent: Vec<u8>,
    /// Number of bytes of `unsent` that have already been written.
    pub sent: usize,
    pub traffic: Arc<PeerBytes>,
}

/// Makes the write log's threads send the acknowledgements that have waited for them.
pub fn send_log_acks(shared: &Arc<Shared>) {
    let weak = Arc::downgrade(shared);

    shared.core.replication().write_log.on_acks(Arc::new(move || {
        if let Some(shared) = weak.upgrade() {
            shared.replication_links.write_queued(&shared.core);
        }
    }));
}

impl ReplicationLinks {
    pub(crate) fn of(&self, id: StreamId, queue: &Arc<ReplicationQueue>) -> Arc<ReplicationLink> {
        if let Some(link) = self.0.read().get(&id) {
            return link.clone();
        }
        let link = || ReplicationLink { queue: queue.clone(), carrier: Mutex::default(), is_full: Notify::new() };
        self.0.write().entry(id).or_insert_with(|| Arc::new(link())).clone()
    }

    /// Writes the pending replication messages of all partitions to their links. Returns the bytes that the sockets
    /// did not accept.
    pub fn flush(&self, core: &dcache_core::Node) -> usize {
        core.replication().flush();
        self.write_queued(core)
    }

    /// Writes the messages that are already queued, such as acknowledgements, without adding new log entries. Returns
    /// the bytes that the sockets did not accept.
    pub fn write_queued(&self, core: &dcache_core::Node) -> usize {
        core.replication().queues.filled().into_iter().map(|(id, queue)| self.of(id, &queue).write()).sum()
    }
}

impl ReplicationLink {
    /// Writes queued messages until none are left or the socket would block. Drops them if the link is disconnected.
    /// Returns the bytes that the socket did not accept.
    pub(crate) fn write(&self) -> usize {
        let mut carrier = self.carrier.lock();
        let Carrier { stream, unsent, sent, traffic, .. } = &mut *carrier;
        let Some(connected) = stream else {
            self.queue.clear();
            return 0;
        };

        loop {
            if *sent == unsent.len() {
                empty(unsent);
                *sent = 0;
                self.queue.drain_into(unsent);
                if unsent.is_empty() {
                    return 0;
                }
            }

            match connected.try_write(&unsent[*sent..]) {
                Ok(length) => {
                    *sent += length;
                    traffic.replication.fetch_add(length as u64, Relaxed);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.is_full.notify_one();
                    return unsent.len() - *sent;
                }
                Err(_) => {
                    // The link's task will reconnect.
                    *stream = None;
                    self.is_full.notify_one();
                    return 0;
                }
            }
        }
    }

    /// Installs a new stream and returns its number. Queued messages are sent on it if the previous stream was still
    /// healthy, and are dropped otherwise.
    pub(crate) fn connect(&self, stream: Stream, traffic: Arc<PeerBytes>) -> u64 {
        let mut carrier = self.carrier.lock();
        let number = carrier.number + 1;
        let was_good = carrier.stream.is_some();
        *carrier = Carrier { stream: Some(stream), number, traffic, ..Carrier::default() };
        drop(carrier);
        match was_good {
            true => _ = self.write(),
            false => self.queue.clear(),
        }
        number
    }

    /// Drops the stream and all queued messages.
    pub(crate) fn disconnect(&self) {
        self.carrier.lock().stream = None;
        self.queue.clear();
    }

    /// Calls `act` with the stream that has this `number`. Fails with `BrokenPipe` if that stream was closed or
    /// replaced, so that its task does not wait on it forever.
    pub(crate) fn with<T>(&self, number: u64, act: impl FnOnce(&mut Stream) -> io::Result<T>) -> io::Result<T> {
        let mut carrier = self.carrier.lock();
        match &mut *carrier {
            Carrier { stream: Some(stream), number: now, .. } if *now == number => act(stream),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    pub(crate) async fn ready(&self, number: u64, interest: Interest) -> io::Result<Ready> {
        poll_fn(|context| match self.with(number, |stream| Ok(stream.poll_ready(interest, context))) {
            Ok(ready) => ready,
            Err(error) => Poll::Ready(Err(error)),
        })
        .await
    }
}
