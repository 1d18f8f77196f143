//! A member whose metadata log stopped, as when its disk is full or broken: the vote goes, the data stays. It has others tell it
//! what was agreed, has the leader propose for it, and keeps its lease as before; the leader has another node vote in its place
//! (`dcache_cluster::repair`).
//!
//! What it is told was agreed, so acting on it is as safe as acting on a log; it only knows it a moment later. Its own log on
//! disk stays as it was when it last answered the leader. From time to time the node tries to write it anew, and goes on from there
//! when that works: disks that were full at the same time may have cost the cluster its majority.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::heartbeat;
use dcache_node_raft::MetadataLog;
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often it asks; a lease must not run out over it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often it is tried whether the disk takes the log again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

impl Cluster {
    /// Until the disk takes the log again, or the process ends.
    pub(crate) async fn run_without_log(self: &Arc<Cluster>) -> MetadataLog {
        let (mut turn, mut tried_at) = (0, Instant::now());
        loop {
            if tried_at.elapsed() >= REOPEN_INTERVAL {
                tried_at = Instant::now();
                match self.make_log(true).await {
                    Ok(log) => {
                        *self.leader_hint.lock() = None;
                        tracing::info!("the metadata log can be written again: this node takes part in it");
                        return log;
                    }
                    Err(error) => tracing::debug!("still without a metadata log: {}", error.message),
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

    /// What a [`Call::Metadata`] gets.
    pub(crate) fn metadata_after(&self, epoch: Epoch) -> Response {
        let (lead, metadata) = (self.lead(), self.metadata());
        let newer = (metadata.is_formed() && metadata.epoch > epoch).then(|| Box::new((*metadata).clone()));
        Response::Metadata { leader: lead.leader.filter(|_| lead.quorum), metadata: newer }
    }
}
