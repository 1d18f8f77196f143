//! Operator-initiated recovery from the permanent loss of a majority of voters.
//!
//! One surviving node becomes the only voter, and the cluster then adds voters again. Anything that only the lost nodes
//! held is lost.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal, unavailable};
use dcache_cluster::metadata::Metadata;
use dcache_node_io::sys::tasks::join_all;
use dcache_node_raft;
use dcache_protocol::control::{ApiError, ErrorCode, RecoverResult};
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Cluster {
    /// Makes this node the only voter of a cluster that has lost its quorum (`POST /v1/cluster/recover`).
    pub async fn recover(self: &Arc<Cluster>) -> Result<RecoverResult, ApiError> {
        let _one_at_a_time = self.forming.lock().await;
        let metadata = self.metadata();
        let Some(log) = self.log().filter(|_| metadata.is_formed()) else {
            return Err(conflict("this node is not in a cluster".into(), None));
        };
        if let Some(why) = log.leadership().borrow().stopped.clone() {
            return Err(conflict(
                format!("this node cannot write its metadata log: {why}"),
                Some("repair its disk first, or run the recovery on another surviving node".into()),
            ));
        }

        let lead = self.lead();
        if lead.quorum {
            return Err(conflict(
                "the cluster has a quorum, so there is nothing to recover".into(),
                Some("to remove a node that is permanently lost: dcache cluster forget NAME".into()),
            ));
        }

        let there = self.reachable_nodes(&metadata).await;
        let is_responsive = |voter: &&NodeId| **voter == self.shared.id || there.iter().any(|(node, _)| node == *voter);
        let up = lead.voters.iter().filter(is_responsive).count();
        if up > lead.voters.len() / 2 {
            return Err(unavailable(format!(
                "{up} of {} voters are reachable and should form a quorum shortly",
                lead.voters.len()
            )));
        }
        if let Some((newer, epoch)) = there.iter().max_by_key(|(_, epoch)| *epoch).filter(|(_, e)| *e > metadata.epoch)
        {
            let known = &metadata.nodes[newer];
            return Err(conflict(
                format!("{} has newer metadata (epoch {epoch}) than this node (epoch {})", known.name, metadata.epoch),
                Some(format!(
                    "recover from that node instead: dcache cluster recover --endpoint {}",
                    known.addresses.control
                )),
            ));
        }

        let is_lost = |voter: &&NodeId| !is_responsive(voter);
        let name = |node: &NodeId| metadata.nodes.get(node).map_or(node.to_string(), |node| node.name.clone());
        let lost: Vec<String> = lead.voters.iter().filter(is_lost).map(name).collect();
        tracing::warn!(
            lost = lost.join(", "),
            "recovering from quorum loss at an operator's request: this node becomes the only voter"
        );

        self.shared.core.invalidator().distrust_invalidations();
        log.shutdown().await;
        let dir = self.identity.lock().raft_dir();
        let me = self.shared.id;
        let rewriting = self.unblock(move || {
            let disk = dcache_node_raft::LogDirectory::open(&dir).map_err(|error| error.to_string())?;
            dcache_node_raft::vote_alone(disk, me).map_err(|error| error.to_string())
        });
        let rewritten = rewriting.await?;
        // Reopen the log from disk even if the rewrite failed.
        self.open_log().await?;
        rewritten.map_err(|why| internal(format!("cannot rewrite the metadata log: {why}")))?;

        let until = Instant::now() + self.shared.failure_timeout().recovery();
        while !self.lead().quorum {
            if Instant::now() >= until {
                return Err(unavailable(
                    "this node has not become the leader yet; check: dcache cluster status".into(),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(RecoverResult { node: self.me.read().name.clone(), lost })
    }

    /// Returns the other nodes that respond, each with its metadata epoch or this node's epoch, whichever is newer.
    async fn reachable_nodes(&self, metadata: &Metadata) -> Vec<(NodeId, Epoch)> {
        let before = &Call::Metadata { epoch: metadata.epoch };
        let calls = metadata.peers_besides(self.shared.id).map(|(node, _)| async move {
            match self.call(node, before, self.shared.failure_timeout().quick_request()).await {
                Ok(Response::Metadata { metadata: newer, .. }) => {
                    Some((node, newer.map_or(metadata.epoch, |newer| newer.epoch)))
                }
                _ => None,
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

fn conflict(message: String, hint: Option<String>) -> ApiError {
    ApiError { code: ErrorCode::Conflict, message, why: None, hints: hint.into_iter().collect() }
}
