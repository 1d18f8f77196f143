//! Keeps a node that has lost contact with the cluster from serving invalidated values.
//!
//! Tagged entries are hidden as soon as the lease expires. A prefix or key can match any entry, but eventual reads
//! should outlast the election of a metadata leader. They therefore continue for [`FailureTimeout::isolated_reads`]
//! after the lease, and an invalidation by prefix or key waits equally long after a node is marked down.
//!
//! Nothing extends that time. A refused connection does not prove that the other voters are stopped, because a firewall
//! can refuse it too.
//!
//! [`FailureTimeout::isolated_reads`]: dcache_protocol::FailureTimeout::isolated_reads

use super::Invalidator;
use dcache_cluster::lease::DRIFT_PER_MILLE;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{NodeId, NodeState};
use dcache_state::view::View;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Isolation {
    /// LOCK: a leaf lock.
    others: Mutex<SilentNodes>,
}

/// The nodes that were marked down without having shut down, and so may still be serving.
#[derive(Debug, Default)]
struct SilentNodes {
    nodes: BTreeSet<NodeId>,
    /// The start of the invalidation clock's range, which changes whenever a node is marked down.
    range_start: u64,
    /// The latest time at which one of these nodes may have been entitled to serve.
    since: Duration,
}

impl Isolation {
    pub fn follow(&self, view: &View, now: Duration) {
        let silent = view.metadata.nodes.values().filter(|node| node.state != NodeState::Up && !node.is_stopping);
        let nodes: BTreeSet<NodeId> = silent.map(|node| node.id).collect();
        let range_start = view.metadata.invalidation_clock.as_ref().map_or(0, |range| range.start);
        let mut others = self.others.lock();
        let is_new = !nodes.is_subset(&others.nodes) || range_start != others.range_start;
        *others = SilentNodes { nodes, range_start, since: if is_new { now } else { others.since } };
    }

    /// Notes a lease that follows an expired one. The voters may have been down in between, and a silent node of release
    /// 0.3.0 continues to serve for as long as they are.
    pub fn note_gap(&self, now: Duration) {
        self.others.lock().since = now;
    }
}

impl Invalidator<'_> {
    /// Returns the time after which no node that is marked down serves reads.
    pub fn isolated_reads_end(&self) -> Duration {
        let others = self.invalidations.isolation.others.lock();
        let reads = self.lease.failure_timeout().isolated_reads();

        match others.nodes.is_empty() || is_broken(Rule::InvalidationsAwaitIsolatedNodes) {
            true => Duration::ZERO,
            false => others.since + reads + reads * DRIFT_PER_MILLE * 5 / 2 / 1000,
        }
    }
}
