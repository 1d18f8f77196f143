//! The order in which this node has learned of failovers, so that `WAIT` knows whether one followed a write.
//!
//! Switchovers and moves lose no write, and are left out. The metadata counts both kinds of term, so a view that skips
//! versions of it misses no failover.
//!
//! It also counts the times that a node has stopped, which `WAITAOF` needs after a script.

use dcache_cluster::metadata::Metadata;
use dcache_protocol::level::COUNTED_SWITCHOVERS;
use dcache_protocol::{NodeState, PartitionId};

/// A logical clock that is local to this node, and the time of each partition's last failover on it.
#[derive(Clone, Debug, Default)]
pub struct Failovers {
    /// Starts at 1, and increases with each view that shows a new failover or split.
    pub clock: u64,
    /// For each partition, the value of `clock` in the first view that showed its last failover.
    last: Vec<u64>,
    /// Number of views in which a node has gone down, restarted or left.
    pub stops: u64,
}

impl Failovers {
    /// Creates the record for a node's first view.
    pub(super) fn new(metadata: &Metadata) -> Failovers {
        Failovers { clock: 1, last: vec![0; metadata.table.len()], stops: 0 }
    }

    /// Returns the record for `after`, given that this is the one for `before`.
    pub(super) fn follow(&self, before: &Metadata, after: &Metadata) -> Failovers {
        let clock = self.clock + 1;
        let stops = self.stops + u64::from(has_node_stopped(before, after));

        if before.cluster_id != after.cluster_id || before.table.len() > after.table.len() {
            return Failovers { clock, last: vec![clock; after.table.len()], stops };
        }

        let factor = after.table.len() / before.table.len();
        let last = self.last.iter().flat_map(|last| std::iter::repeat_n(*last, factor)).collect();
        let mut next = Failovers { clock: if factor > 1 { clock } else { self.clock }, last, stops };

        // Below this level, every switchover would look like a failover.
        if before.level < COUNTED_SWITCHOVERS {
            return next;
        }

        for (index, new) in after.table.iter().enumerate() {
            if before.table[index / factor].failovers() != new.failovers() {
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

fn has_node_stopped(before: &Metadata, after: &Metadata) -> bool {
    let mut running = before.nodes.values().filter(|old| old.state == NodeState::Up);

    running.any(|old| {
        let new = after.nodes.get(&old.id);
        new.is_none_or(|new| new.state != NodeState::Up || new.incarnation != old.incarnation)
    })
}
