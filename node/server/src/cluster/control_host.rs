//! Connects the tasks of `dcache_node_control` to this process and its peer connections.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_node_control::{ControlState, Host, Lead, Verdict, proposals};
use dcache_node_io::state::Shared;
use dcache_node_raft::MetadataLog;
use dcache_protocol::control::ApiError;
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

impl Cluster {
    /// Runs the control tasks until the process exits.
    pub async fn run_control_tasks(self: Arc<Cluster>) {
        dcache_node_control::run(&*self).await;
    }
}

impl Host for Cluster {
    fn shared(&self) -> &Shared {
        &self.shared
    }

    fn control(&self) -> &ControlState {
        &self.control
    }

    fn log(&self) -> Option<MetadataLog> {
        Cluster::log(self)
    }

    fn lead(&self) -> Lead {
        Cluster::lead(self)
    }

    fn metadata(&self) -> Arc<Metadata> {
        Cluster::metadata(self)
    }

    fn watch_metadata(&self) -> watch::Receiver<Arc<Metadata>> {
        Cluster::watch_metadata(self)
    }

    fn is_ready(&self) -> bool {
        self.unready().is_none()
    }

    fn has_sentinel_port(&self) -> bool {
        self.sentinel.get().is_some()
    }

    async fn commit(&self, command: Command, timeout: Duration) -> Result<Verdict, ApiError> {
        match self.log() {
            Some(log) => proposals::commit(self, &log, command, timeout).await,
            None => self.apply_alone(command).await,
        }
    }

    async fn forward(&self, leader: NodeId, command: Command, timeout: Duration) -> Result<Verdict, String> {
        match self.call(leader, &Call::Propose { command }, timeout).await {
            Ok(Response::Proposed { epoch }) => Ok(Ok(epoch)),
            Ok(Response::Refused { refusal }) => Ok(Err(refusal)),
            Ok(Response::Failed(error)) => Err(error.message),
            Ok(_) => Err("the leader is changing".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn has_applied(&self, node: NodeId, epoch: Epoch, timeout: Duration) -> Option<bool> {
        let before = Call::Metadata { epoch: Epoch(epoch.0.saturating_sub(1)) };

        match self.call(node, &before, timeout).await {
            Ok(Response::Metadata { metadata: newer, .. }) => Some(newer.is_some()),
            _ => None,
        }
    }

    async fn stored_partitions(&self, member: Member, timeout: Duration) -> Option<Vec<StoredPartition>> {
        match self.call(member.node, &Call::Stored, timeout).await {
            Ok(Response::Stored { incarnation, files }) if incarnation == member.incarnation => Some(files),
            _ => None,
        }
    }

    async fn request_failback(&self, node: NodeId, timeout: Duration) {
        let _ = self.call(node, &Call::Failback { to: self.shared.core.config().member() }, timeout).await;
    }
}
