//! The outgoing replication queues, one byte buffer for each stream to a peer.
//!
//! A partition always uses the same stream. Messages that concern the whole node use the first one.
//!
//! A thread appends a message while holding the partition's lock, so each partition's messages stay in order even if
//! they come from different threads. The I/O layer moves the bytes to the socket.
//!
//! Each queue is bounded. A message that does not fit is dropped, and the state machine retransmits it as it would
//! after a network loss.

use dcache_protocol::{NodeId, PartitionId};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The range to which a queue's size limit is clamped. The queues for one peer share 1/16 of the node's memory.
const BYTES_MAX: std::ops::RangeInclusive<u64> = 4 << 20..=16 << 20;

/// Queue length above which resends wait.
const CONGESTED_BYTES: usize = 128 << 10;

/// A buffer with a larger capacity is freed when it is emptied.
const SPARE_BYTES_MAX: usize = 1 << 20;

/// One of the replication streams to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// The receiving node.
    pub node: NodeId,
    /// The stream's number, from 0.
    pub index: usize,
}

/// The replication messages waiting to be sent on one stream.
#[derive(Debug)]
pub struct ReplicationQueue {
    bytes: Mutex<Vec<u8>>,
    bytes_max: usize,
    /// Set if a message has been added since the queue was last drained.
    is_filled: AtomicBool,
    lost: AtomicU64,
    clearings: AtomicU64,
}

impl ReplicationQueue {
    /// Appends a length-prefixed frame whose content `write` produces. If the queue is full, the frame is dropped and
    /// `write` is not called.
    pub(crate) fn push(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.bytes.lock();
        if bytes.len() > self.bytes_max {
            self.lost.fetch_add(1, Relaxed);
            return;
        }
        let start = bytes.len();
        bytes.extend_from_slice(&[0; 4]);
        write(&mut bytes);
        let length = (bytes.len() - start - 4) as u32;
        bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
        self.is_filled.store(true, Relaxed);
    }

    /// Moves all queued bytes to the end of `out`.
    pub fn drain_into(&self, out: &mut Vec<u8>) {
        if !self.is_filled.load(Relaxed) {
            return;
        }
        let mut bytes = self.bytes.lock();
        self.is_filled.store(false, Relaxed);
        if out.is_empty() {
            std::mem::swap(out, &mut bytes);
        } else {
            out.extend_from_slice(&bytes);
        }
        empty(&mut bytes);
    }

    /// Returns `true` if the queue contains messages.
    pub fn is_filled(&self) -> bool {
        self.is_filled.load(Relaxed)
    }

    /// Drops all queued messages. Called when the peer is unreachable.
    pub fn clear(&self) {
        let mut bytes = self.bytes.lock();
        empty(&mut bytes);
        self.is_filled.store(false, Relaxed);
        self.clearings.fetch_add(1, Relaxed);
    }

    /// Returns the number of times that the queue has been cleared. While it is unchanged, the connection has not
    /// failed, so queued messages are in transit or delivered.
    pub(crate) fn clearings(&self) -> u64 {
        self.clearings.load(Relaxed)
    }

    /// Returns `true` if the queue is too full for low-priority data such as full-sync chunks.
    pub(crate) fn is_busy(&self) -> bool {
        self.bytes.lock().len() > self.bytes_max / 4
    }

    /// Returns `true` if messages are queued faster than they are sent, so a late acknowledgement suggests no loss.
    pub(crate) fn is_congested(&self) -> bool {
        self.bytes.lock().len() > CONGESTED_BYTES
    }

    /// Returns the number of messages dropped because the queue was full.
    pub fn lost(&self) -> u64 {
        self.lost.load(Relaxed)
    }
}

/// Clears a buffer, and frees its memory if it is large.
pub fn empty(bytes: &mut Vec<u8>) {
    if bytes.capacity() > SPARE_BYTES_MAX { *bytes = Vec::new() } else { bytes.clear() }
}

/// The outgoing queues for all other nodes.
#[derive(Debug)]
pub struct Queues {
    all: RwLock<BTreeMap<StreamId, Arc<ReplicationQueue>>>,
    streams: usize,
    bytes_max: usize,
}

impl Queues {
    pub(crate) fn new(memory_bytes: u64, streams: usize) -> Queues {
        assert!(streams > 0, "a node needs a replication stream");

        let bytes_max = (memory_bytes / 16 / streams as u64).clamp(*BYTES_MAX.start(), *BYTES_MAX.end()) as usize;
        Queues { all: RwLock::default(), streams, bytes_max }
    }

    /// Returns the streams to `node`.
    pub fn streams_to(&self, node: NodeId) -> impl Iterator<Item = StreamId> + use<> {
        (0..self.streams).map(move |index| StreamId { node, index })
    }

    /// Returns the queue for messages to `node` that concern no single partition.
    pub fn of(&self, node: NodeId) -> Arc<ReplicationQueue> {
        self.of_stream(StreamId { node, index: 0 })
    }

    /// Returns the queue for a partition's messages to `node`.
    pub(crate) fn of_partition(&self, node: NodeId, partition: PartitionId) -> Arc<ReplicationQueue> {
        // Placement repeats with a short period, so a remainder could give all of a peer's partitions the same stream.
        let hash = u32::from(partition.0).wrapping_mul(0x9e37_79b9);
        let index = ((u64::from(hash) * self.streams as u64) >> 32) as usize;

        self.of_stream(StreamId { node, index })
    }

    /// Returns the queue of `stream`, creating it if necessary.
    pub fn of_stream(&self, stream: StreamId) -> Arc<ReplicationQueue> {
        if let Some(queue) = self.all.read().get(&stream) {
            return Arc::clone(queue);
        }

        let empty = || {
            Arc::new(ReplicationQueue {
                bytes: Default::default(),
                bytes_max: self.bytes_max,
                is_filled: Default::default(),
                lost: Default::default(),
                clearings: Default::default(),
            })
        };
        Arc::clone(self.all.write().entry(stream).or_insert_with(empty))
    }

    /// Returns the total number of messages dropped because a queue was full.
    pub fn lost(&self) -> u64 {
        self.all.read().values().map(|queue| queue.lost()).sum()
    }

    /// Returns the non-empty queues and their streams.
    pub fn filled(&self) -> Vec<(StreamId, Arc<ReplicationQueue>)> {
        let queues = self.all.read();
        let filled = queues.iter().filter(|(_, queue)| queue.is_filled());
        filled.map(|(stream, queue)| (*stream, Arc::clone(queue))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_preserves_order_and_is_bounded() {
        let queues = Queues::new(1 << 40, 1);
        let queue = queues.of(NodeId(1));
        assert!(queues.filled().is_empty());
        queue.push(|out| out.extend_from_slice(b"ab"));
        queue.push(|_| ());
        assert_eq!(queues.filled().len(), 1);
        let mut out = vec![9];
        queue.drain_into(&mut out);
        assert_eq!(out, [9, 2, 0, 0, 0, b'a', b'b', 0, 0, 0, 0]);
        assert!(!queue.is_filled());
        for _ in 0..20 {
            queue.push(|out| out.resize(out.len() + (1 << 20), 0));
        }
        assert_eq!(queue.lost(), 4, "16 frames of 1 MiB plus their length prefixes exceed the limit");
        out.clear();
        queue.drain_into(&mut out);
        assert!(out.len() < 18 << 20);
    }

    #[test]
    fn regular_placement_uses_every_stream() {
        for (streams, period) in [(2, 2), (3, 3), (4, 4), (8, 8), (4, 6)] {
            let queues = Queues::new(1 << 30, streams);
            for partition in (0..256).step_by(period) {
                queues.of_partition(NodeId(1), PartitionId(partition)).push(|_| ());
            }

            assert_eq!(queues.filled().len(), streams, "every {period}th partition");
        }
    }
}
