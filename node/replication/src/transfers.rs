//! Tracks the progress of replication streams that have a backlog, so that timeouts measure silence and not size.
//!
//! A large write can take seconds to arrive, and all later messages on its stream wait for it, including the
//! acknowledgements for other partitions. The I/O layer reports progress in either direction. A primary counts it as a
//! sign of life of that node's replicas.

use super::Replicator;
use dcache_cluster::replication::Replica;
use dcache_protocol::NodeId;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Interval at which a stream with a backlog reports its progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);

/// Time after its last progress for which a transfer counts as being in progress.
const RETENTION: Duration = Duration::from_millis(500);

/// Maximum time by which a transfer in progress delays the timeout of a reply.
const EXTENSION_MAX: Duration = Duration::from_secs(30);

/// The last progress of the transfers to and from each node.
#[derive(Debug, Default)]
pub struct Transfers {
    /// LOCK: a leaf lock.
    progress_at: RwLock<BTreeMap<NodeId, Duration>>,
    /// The time until which any transfer is in progress, in microseconds.
    active_until: AtomicU64,
    /// The time until which this node, as a primary, waits for the transfer of a large write, in microseconds.
    awaited_until: AtomicU64,
}

impl Transfers {
    /// Records that a stream to or from `node` has a backlog, and has made progress.
    pub fn note_progress(&self, node: NodeId, now: Duration) {
        let mut progress_at = self.progress_at.write();
        progress_at.retain(|_, at| *at + RETENTION > now);
        progress_at.insert(node, now);

        self.active_until.fetch_max(micros(now + RETENTION), Relaxed);
    }

    /// Records that a write has just sent another of its parts.
    pub fn note_part(&self, now: Duration) {
        self.awaited_until.fetch_max(micros(now + RETENTION), Relaxed);
    }

    /// Returns whether a large write is still on its way to a replica. Its reply is late, but no node has failed.
    pub fn is_write_in_transit(&self, now: Duration) -> bool {
        micros(now) < self.awaited_until.load(Relaxed)
    }

    /// Passes any recent progress on to a partition, before it checks its timeouts.
    #[inline]
    pub(super) fn inform(&self, replica: &mut Replica, now: Duration) {
        let active_until = self.active_until.load(Relaxed);
        if active_until == 0 || micros(now) >= active_until {
            return;
        }

        let progress_at = self.progress_at.read();
        replica.note_transfers(|member| progress_at.get(&member.node).copied().unwrap_or_default());
        if replica.is_primary() && replica.large_writes().next().is_some() {
            self.awaited_until.fetch_max(active_until, Relaxed);
        }
    }
}

impl Replicator<'_> {
    /// Returns how long a reply that has been held for `waited` may wait for the replicas. The result grows while a
    /// large write is in transit, so check again when it has passed.
    pub fn confirmation_timeout(&self, waited: Duration) -> Duration {
        let timeout = self.lease.failure_timeout().write_confirmation();
        let is_extended =
            waited < timeout + EXTENSION_MAX && self.replication.transfers.is_write_in_transit(self.now());

        if is_extended { timeout.max(waited + RETENTION) } else { timeout }
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}
