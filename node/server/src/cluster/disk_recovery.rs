//! Recovers lost partitions from disk.
//!
//! While any partition is lost, the leader asks every node which partitions it has on disk, and proposes which node
//! should load each one. The decision is made in `dcache_cluster::disk_recovery`. An operator can give up files
//! that a node cannot read, so that recovery stops waiting for them.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal, unavailable};
use dcache_cluster::disk_recovery::{LostSince, StoredPartition, lost};
use dcache_cluster::failover::Member;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_node_raft::MetadataLog;
use dcache_protocol::NodeState;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::PERSIST;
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
            return Some((member, cluster.shared.store.report()?));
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

impl Cluster {
    /// Deletes the unreadable files of the node called `name` (`POST /v1/nodes/{name}/discard-files`).
    pub async fn discard_files(self: &Arc<Cluster>, name: &str) -> Result<(), ApiError> {
        let metadata = self.metadata();
        let Some(node) = metadata.nodes.values().find(|node| node.name == name) else {
            let hints = vec!["list the nodes: dcache node list".into()];
            return Err(ApiError {
                code: ErrorCode::NotFound,
                message: format!("no node named {name:?}"),
                why: None,
                hints,
            });
        };
        if node.id == self.shared.id {
            return self.discard_own_files().await;
        }

        match self.call(node.id, &Call::DiscardFiles, self.shared.failure_timeout().proposal()).await {
            Ok(Response::FilesDiscarded) => Ok(()),
            Ok(Response::Failed(error)) => Err(error),
            Ok(_) => Err(unavailable(format!("{name} sent an unexpected response"))),
            Err(error) => Err(error.to_api()),
        }
    }

    /// Deletes this node's unreadable files, on a thread that may block.
    pub(crate) async fn discard_own_files(&self) -> Result<(), ApiError> {
        let store = self.shared.store.clone();
        let discarded = self.unblock(move || store.discard_unreadable()).await?;
        discarded.map(drop).map_err(|error| internal(format!("cannot delete the unreadable files: {error}")))
    }
}
