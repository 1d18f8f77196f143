//! Failback: returns partitions to their preferred primary after a restart or maintenance.
//!
//! The first node in a partition's replica list is its preferred primary. Failover does not reorder the list, so
//! without failback a rolling restart would leave the last node idle. The preferred node must be in sync before it is
//! promoted; no data moves, and writes pause for one round trip.
//!
//! Partitions moved by `dcache cluster failover` stay where they are until their old primary restarts.

use crate::Host;
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{NodeId, NodeRecord, NodeState, PartitionId, Share};
use futures_util::future::join_all;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Poll interval while this node has partitions to fail back.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Poll interval while there is nothing to fail back. It can be long, because new work always comes with a metadata
/// change.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of partitions that a node fails back at once. Each one is briefly without a primary.
const MAX_CONCURRENT: usize = 16;

/// Requests failback after startup and after each maintenance window, until this node is the primary of all
/// partitions that prefer it.
pub(crate) async fn run(host: &impl Host) {
    let me = host.shared().core.config().member();
    let mut changes = host.watch_metadata();
    let mut visited = Instant::now();

    loop {
        // Inspect every metadata change, because a maintenance window may end before the next poll.
        let interval =
            if host.control().wants_failback.load(Ordering::Acquire) { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        let is_time = timeout_at(dcache_timers::after(visited, interval), changes.changed()).await.is_err();
        if is_time {
            visited = Instant::now();
        }

        let metadata = host.metadata();
        let Some(record) = metadata.nodes.get(&me.node).filter(|_| metadata.is_formed()) else { continue };
        if record.maintenance_until_unix_ms > 0 {
            host.control().wants_failback.store(true, Ordering::Release);
        }
        let may = is_time && may_fail_back(&metadata, record);
        if !host.control().wants_failback.load(Ordering::Acquire) || !may || !host.is_ready() {
            continue;
        }

        let served: Vec<NodeId> =
            failback_candidates(&metadata, me).filter_map(|partition| Some(partition.primary?.node)).collect();
        if served.is_empty() {
            host.control().wants_failback.store(false, Ordering::Release);
            continue;
        }

        let others = metadata.nodes.keys().filter(|node| served.contains(node));
        // Ignore failures: the request is repeated at the next poll.
        let timeout = host.shared().failure_timeout().quick_request();
        join_all(others.map(|node| host.request_failback(*node, timeout))).await;
    }
}

/// Starts a switchover of up to [`MAX_CONCURRENT`] partitions that this node serves and whose preferred primary is
/// `to`.
pub fn fail_back(host: &impl Host, to: Member) {
    let metadata = host.metadata();
    let me = host.shared().core.config().member();

    // Writes pause until the switchover commits. Skip it if the leader is down or stopping, or they would wait for
    // an election.
    let leader = host.lead().leader.and_then(|leader| metadata.nodes.get(&leader));
    if !leader.is_some_and(|leader| leader.state == NodeState::Up && !leader.is_stopping) {
        return;
    }

    let needs_failback = |partition: &Configuration| partition.primary == Some(me) && prefers_primary(partition, to);
    let candidates = metadata.table.iter().enumerate().filter(|(_, partition)| needs_failback(partition));
    for (number, _) in candidates.take(MAX_CONCURRENT) {
        host.shared().core.replicator().hand_over(PartitionId(number as u16));
    }
    host.shared().replication_links.flush(&host.shared().core);
}

/// Returns whether partitions are about to fail back to one of `nodes`.
pub fn is_failback_pending(metadata: &Metadata, nodes: &[NodeId]) -> bool {
    let mut records = nodes.iter().filter_map(|node| metadata.nodes.get(node));
    records.any(|record| {
        let member = Member { node: record.id, incarnation: record.incarnation };
        may_fail_back(metadata, record) && failback_candidates(metadata, member).next().is_some()
    })
}

fn may_fail_back(metadata: &Metadata, node: &NodeRecord) -> bool {
    node.maintenance_until_unix_ms == 0
        && !node.is_stopping
        && node.share == Share::Full
        && metadata.is_failback_enabled()
}

/// Returns the partitions that are ready to fail back to `of`: it is their preferred primary and in sync, but does not
/// serve them.
fn failback_candidates(metadata: &Metadata, of: Member) -> impl Iterator<Item = &Configuration> {
    metadata.table.iter().filter(move |partition| partition.primary != Some(of) && prefers_primary(partition, of))
}

fn prefers_primary(partition: &Configuration, of: Member) -> bool {
    partition.moving.is_none() && partition.replicas.first() == Some(&of.node) && partition.in_sync.contains(&of)
}
