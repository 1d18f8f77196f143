//! Fetches the membership changes that the metadata log cannot deliver to a member without a lease.
//!
//! With peer TLS, a node accepts only the certificates of the members that it knows. If a node that joined in its
//! absence is now the leader, it would reject the only source of the log entry that admits that leader. And no leader
//! replicates to a node that was removed while it was down.
//!
//! A member without a lease therefore asks the nodes that it does know for their metadata. That metadata is committed,
//! so it is safe to act on before the local log reaches it, as in `degraded.rs`.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, CallError, Response};
use dcache_node_io::sys::process;
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// Interval between polls. Each poll goes to one node.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The start of the error sent to a node whose certificate is valid but that is not a member. The sender's epoch
/// follows.
const NOT_A_MEMBER: &str = "it is not a member of the cluster at epoch ";

/// Returns the error for a node that is not a member in the metadata of `epoch`.
pub(super) fn not_a_member(epoch: Epoch) -> String {
    format!("{NOT_A_MEMBER}{}", epoch.0)
}

impl Cluster {
    /// Polls the known nodes in turn whenever this node is a member without a lease. Runs until the process exits.
    pub async fn catch_up(self: Arc<Cluster>) {
        // Start after this node's own ID. Otherwise, all nodes would request the whole metadata from the same node.
        let mut last = Some(self.shared.id);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let has_lease = || self.metadata().is_formed() && self.shared.core.has_lease(process::monotonic());
            if self.log().is_none() || has_lease() {
                continue;
            }

            let known: Vec<NodeId> = self.shared.book.all().into_keys().collect();
            last = known.iter().find(|node| Some(**node) > last).or(known.first()).copied();
            if let Some(node) = last {
                self.poll_membership(node).await;
            }
        }
    }

    async fn poll_membership(&self, node: NodeId) {
        let call = Call::Metadata { epoch: self.metadata().epoch };
        let response = self.call(node, &call, self.shared.failure_timeout().quick_request()).await;
        let own = self.metadata();
        match response {
            Ok(Response::Metadata { metadata: Some(newer), .. })
                if newer.cluster_id == self.cluster_id() && !newer.nodes.keys().eq(own.nodes.keys()) =>
            {
                self.feed(&Arc::new(*newer), self.lead().leader);
            }
            Err(CallError::Refused { why, .. }) => {
                // A node with older metadata may only be unaware that this one has joined.
                let epoch = why.strip_prefix(NOT_A_MEMBER).and_then(|epoch| epoch.parse().ok()).map(Epoch);
                if own.is_formed() && epoch.is_some_and(|epoch| epoch > own.epoch) {
                    self.note_removed();
                }
            }
            _ => {}
        }
    }
}
