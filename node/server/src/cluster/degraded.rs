//! Degraded mode: keeps a member serving after its metadata log has stopped, for example because its disk is full or
//! broken.
//!
//! The node loses its vote but keeps its data and its lease. It polls other nodes for committed metadata and forwards
//! its proposals to the leader. The leader replaces it with another voter (`dcache_cluster::repair`).
//!
//! Polled metadata is already committed, so it is as safe to use as a local log; it only arrives slightly later. The
//! log on disk stays as it was when the node last responded to the leader. The node periodically tries to rewrite the
//! log and resumes from that state on success, because several disks that filled up together may have cost the cluster
//! its quorum.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::heartbeat;
use dcache_node_raft::MetadataLog;
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between metadata polls. It must be short enough that the lease does not expire between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between attempts to reopen the metadata log.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

impl Cluster {
    /// Polls other nodes for metadata until the log can be reopened, and returns the reopened log.
    pub(crate) async fn run_without_log(self: &Arc<Cluster>) -> MetadataLog {
        let mut turn = 0;
        let mut tried_at = Instant::now();

        loop {
            if tried_at.elapsed() >= REOPEN_INTERVAL {
                tried_at = Instant::now();
                match self.make_log(true).await {
                    Ok(log) => {
                        *self.leader_hint.lock() = None;
                        tracing::info!("the metadata log is writable again and has been reopened");
                        return log;
                    }
                    Err(error) => tracing::debug!("cannot reopen the metadata log yet: {}", error.message),
                }
            }

            let metadata = self.metadata();
            let others: Vec<NodeId> = metadata.peers_besides(self.shared.id).map(|(node, _)| node).collect();
            let leader_hint = *self.leader_hint.lock();
            let target = leader_hint
                .filter(|leader| *leader != self.shared.id)
                .or_else(|| others.get(turn % others.len().max(1)).copied());
            turn += 1;

            let call = Call::Metadata { epoch: metadata.epoch };
            let response = match target {
                Some(node) => self.call(node, &call, self.shared.failure_timeout().metadata_poll()).await.ok(),
                None => None,
            };
            let (leader, newer) = match response {
                Some(Response::Metadata { leader, metadata }) => (leader, metadata.map(|newer| Arc::new(*newer))),
                _ => (None, None),
            };
            let newer = newer.filter(|newer| newer.cluster_id == metadata.cluster_id);

            *self.leader_hint.lock() = leader;
            if newer.is_some() || leader != leader_hint {
                self.feed(newer.as_ref().unwrap_or(&metadata), leader);
                self.beat(heartbeat::Input::Leadership { leader, lead: None });
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Handles [`Call::Metadata`]: returns the leader, and the metadata if it is newer than `epoch`.
    pub(crate) fn metadata_after(&self, epoch: Epoch) -> Response {
        let lead = self.lead();
        let metadata = self.metadata();
        let newer = (metadata.is_formed() && metadata.epoch > epoch).then(|| Box::new((*metadata).clone()));
        Response::Metadata { leader: lead.leader.filter(|_| lead.quorum), metadata: newer }
    }
}
