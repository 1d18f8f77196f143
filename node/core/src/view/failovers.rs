//! The order in which this node has learned of failovers, so that `WAIT` knows whether one followed a write.
//!
//! Switchovers and moves lose no write, and are left out. The metadata counts both kinds of term, so a view that skips
//! versions of it misses no failover.

use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_protocol::level::COUNTED_SWITCHOVERS;

/// A logical clock that is local to this node, and the time of each partition's last failover on it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failovers {
    /// The number of views so far that have shown a new failover.
    pub clock: u64,
    /// For each partition, the value of `clock` in the first view that showed its last failover.
    last: Vec<u64>,
}

impl Failovers {
    /// Creates the record for a node's first view.
    pub(super) fn new(metadata: &Metadata) -> Failovers {
        Failovers { clock: 0, last: vec![0; metadata.table.len()] }
    }

    /// Returns the record for `after`, given that this is the one for `before`.
    pub(super) fn follow(&self, before: &Metadata, after: &Metadata) -> Failovers {
        let clock = self.clock + 1;
        if before.cluster_id != after.cluster_id || before.table.len() != after.table.len() {
            return Failovers { clock, last: vec![clock; after.table.len()] };
        }

        let mut next = self.clone();
        // Below this level, every switchover would look like a failover.
        if before.level < COUNTED_SWITCHOVERS {
            return next;
        }

        for (index, (old, new)) in before.table.iter().zip(after.table.iter()).enumerate() {
            if old.failovers() != new.failovers() {
                next.clock = clock;
                next.last[index] = clock;
            }
        }
        next
    }

    /// Returns whether `partition` has failed over, or ceased to exist, since the clock read `clock`.
    pub fn has_failed_since(&self, partition: PartitionId, clock: u64) -> bool {
        self.last.get(partition.index()).is_none_or(|last| *last > clock)
    }
}
