//! Switchover: a planned transfer of a node's primary roles to in-sync replicas.
//!
//! Partitions are switched in batches, so that each one is without a primary only briefly. Unplanned failover is not
//! handled here; it is triggered by an expired lease.

use crate::Host;
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{Epoch, NodeId, NodeState, PartitionId};
use futures_util::future::join_all;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time to wait for a down node or a lost quorum. The node may just be restarting, as in a rolling restart.
pub(crate) const RETURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time that a stopping node waits for the other nodes to learn that it is down.
pub(crate) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between progress checks.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a switchover.
#[derive(Clone, Copy, Debug)]
pub struct Switched {
    /// The number of partitions that have a new primary.
    pub moved: u16,
    /// The number of partitions that this node still serves.
    pub kept: u16,
    /// The duration of the switchover.
    pub took: Duration,
}

/// Switches over every partition that this node serves and that a replica can take without losing writes.
pub async fn hand_over(host: &impl Host) -> Switched {
    // Otherwise a recently started node would request failback of the same partitions.
    host.control().wants_failback.store(false, Ordering::Release);
    let result = hand_over_with_timeout(host, host.shared().failure_timeout().switchover()).await;

    // The operator's next request may go to any node. One that is slower than this is not worth an error.
    let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, until_others_apply(host, host.metadata().epoch)).await;
    result
}

/// Waits until every other node that responds has applied `epoch`.
pub async fn until_others_apply(host: &impl Host, epoch: Epoch) {
    let metadata = host.metadata();
    let others = metadata
        .nodes
        .values()
        .filter(|node| node.id != host.shared().id && node.state == NodeState::Up && !node.is_stopping);

    let each = others.map(|node| async {
        while host.has_applied(node.id, epoch, PROPAGATION_TIMEOUT).await == Some(false) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    join_all(each).await;
}

pub(crate) async fn hand_over_with_timeout(host: &impl Host, timeout: Duration) -> Switched {
    let begun = Instant::now();
    let me = host.shared().core.config().member();
    let mut acting = host.watch_metadata();
    let served = |metadata: &Metadata| -> Vec<PartitionId> {
        let is_mine = |partition: &Configuration| partition.primary == Some(me);
        let all = metadata.table.iter().enumerate().filter(|(_, partition)| is_mine(partition));
        all.map(|(number, _)| PartitionId(number as u16)).collect()
    };
    let at_first = served(&acting.borrow_and_update()).len();

    loop {
        let metadata = acting.borrow_and_update().clone();
        let stays =
            |member: &Member| *member != me && metadata.nodes.get(&member.node).is_some_and(|node| !node.is_stopping);
        let may_go = |number: &PartitionId| metadata.table[number.index()].in_sync.iter().any(stays);
        let left = served(&metadata);
        let going: Vec<PartitionId> =
            left.iter().copied().filter(may_go).take(host.control().switchover_batch).collect();

        // If a partition has no in-sync replica, this node holds its only copy. Keep waiting while a replica may
        // still catch up.
        let builds = |node: &NodeId| {
            let known = metadata.nodes.get(node).filter(|node| node.id != me.node);
            known.is_some_and(|node| match node.state {
                NodeState::Up => !node.is_stopping,
                NodeState::Down => begun.elapsed() < RETURN_TIMEOUT,
            })
        };
        let may_come = left.iter().any(|number| metadata.table[number.index()].replicas.iter().any(builds));
        if (going.is_empty() && !may_come) || begun.elapsed() >= timeout {
            break;
        }

        for number in going {
            host.shared().core.replicator().hand_over(number);
        }
        host.shared().replication_links.flush(&host.shared().core);

        // Check again after a metadata change or the timeout.
        let _ = tokio::time::timeout(POLL_INTERVAL, acting.changed()).await;
    }

    let kept = served(&acting.borrow()).len();
    Switched { moved: at_first.saturating_sub(kept) as u16, kept: kept as u16, took: begun.elapsed() }
}
