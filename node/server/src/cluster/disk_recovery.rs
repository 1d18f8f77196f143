//! Recovers lost partitions from disk.
//!
//! While any partition is lost, the leader asks every node which partitions it has on disk, and proposes which node
//! should load each one. The decision is made in `dcache_cluster::disk_recovery`.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::disk_recovery::{LostSince, StoredPartition, lost};
use dcache_cluster::failover::Member;
use dcache_node_io::sys::process;
use dcache_node_raft::MetadataLog;
use dcache_protocol::NodeState;
use dcache_protocol::level::PERSIST;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Runs one round of disk recovery. Called on the leader about once per second.
pub async fn decide(cluster: &Arc<Cluster>, log: &MetadataLog, waiting: &mut LostSince) {
    let metadata = cluster.metadata();
    if metadata.level < PERSIST || lost(&metadata).next().is_none() {
        *waiting = LostSince::default();
        return;
    }
    let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
    let calls = up.map(|node| async move {
        let member = Member { node: node.id, incarnation: node.incarnation };
        if node.id == cluster.shared.id {
            return Some((member, cluster.shared.store.stored()));
        }
        match cluster.call(node.id, &Call::Stored, cluster.shared.failure_timeout().quick_request()).await {
            Ok(Response::Stored { incarnation, files }) if incarnation == node.incarnation => Some((member, files)),
            _ => None,
        }
    });
    let files: BTreeMap<Member, Vec<StoredPartition>> = join_all(calls).await.into_iter().flatten().collect();
    if let Some(command) = waiting.step(process::monotonic(), &metadata, &files)
        && let Err(error) = log.propose(command, cluster.shared.failure_timeout().quick_request()).await
    {
        tracing::debug!("disk recovery of lost partitions is not committed yet: {error}");
    }
}
