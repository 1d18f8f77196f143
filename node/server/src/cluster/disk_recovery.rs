//! The metadata leader asks all nodes what they have on their disks while partitions are lost, and has it agreed which node reads which
//! (`revival` in `cluster`).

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

/// On the leader, about once a second.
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
        tracing::debug!("where lost partitions go on is not agreed yet: {error}");
    }
}
