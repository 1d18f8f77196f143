//! The sending side of the replication links, which any thread may write to under the link's lock.
//!
//! The tasks that connect the links and finish partial writes are in `data/replication_link.rs`.

use crate::net::stream::Stream;
use dcache_core::replication::queue::{ReplicationQueue, empty};
use dcache_protocol::NodeId;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use tokio::io::{Interest, Ready};
use tokio::sync::Notify;

/// Links to all other nodes.
#[derive(Default)]
pub struct ReplicationLinks(RwLock<BTreeMap<NodeId, Arc<ReplicationLink>>>);

pub(crate) struct ReplicationLink {
    pub queue: Arc<ReplicationQueue>,
    pub carrier: Mutex<Carrier>,
    /// The socket did not take all, or broke.
    pub is_full: Notify,
}

#[derive(Default)]
pub(crate) struct Carrier {
    pub stream: Option<Stream>,
    /// Which of the link's streams it is.
    pub number: u64,
    pub unsent: Vec<u8>,
    /// Bytes of `unsent` that the socket took.
    pub sent: usize,
}

impl ReplicationLinks {
    pub(crate) fn of(&self, node: NodeId, queue: &Arc<ReplicationQueue>) -> Arc<ReplicationLink> {
        if let Some(link) = self.0.read().get(&node) {
            return link.clone();
        }
        let link = || ReplicationLink { queue: queue.clone(), carrier: Mutex::default(), is_full: Notify::new() };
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

impl ReplicationLink {
    /// Writes what the socket takes now.
    pub(crate) fn write(&self) {
        let mut carrier = self.carrier.lock();
        let Carrier { stream, unsent, sent, .. } = &mut *carrier;
        let Some(connected) = stream else {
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
                    *stream = None;
                    self.is_full.notify_one();
                    return;
                }
            }
        }
    }

    /// The link's next stream, which has the number that is returned. What waits goes there, if the one before was good to its end.
    pub(crate) fn connect(&self, stream: Stream) -> u64 {
        let mut carrier = self.carrier.lock();
        let number = carrier.number + 1;
        let was_good = carrier.stream.is_some();
        *carrier = Carrier { stream: Some(stream), number, ..Carrier::default() };
        drop(carrier);
        match was_good {
            true => self.write(),
            false => self.queue.clear(),
        }
        number
    }

    /// There is no node to send to.
    pub(crate) fn disconnect(&self) {
        self.carrier.lock().stream = None;
        self.queue.clear();
    }

    /// Does something with the stream of this number. What another one is in the place of would be left without an end.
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
