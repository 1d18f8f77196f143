//! The control API's request for a switchover, which `dcache_node_control::switchover` performs.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, unavailable};
use dcache_node_control::switchover::{self, Switched};
use dcache_protocol::control::{ApiError, ErrorCode, FailoverResult};
use std::sync::Arc;

impl Cluster {
    /// Switches over the partitions of the node called `name` (`POST /v1/nodes/{name}/failover`). Any node can handle
    /// the request.
    pub async fn failover(self: &Arc<Cluster>, name: &str) -> Result<FailoverResult, ApiError> {
        let metadata = self.metadata();
        let Some(node) = metadata.nodes.values().find(|node| node.name == name) else {
            return Err(ApiError {
                code: ErrorCode::NotFound,
                message: format!("no node named {name:?}"),
                why: None,
                hints: vec!["list the nodes: dcache node list".into()],
            });
        };
        if node.id == self.shared.id {
            return Ok(self.hand_over().await);
        }
        match self.call(node.id, &Call::HandOver, self.shared.failure_timeout().switchover() * 2).await {
            Ok(Response::HandedOver(result)) => Ok(result),
            Ok(Response::Failed(error)) => Err(error),
            Ok(_) => Err(unavailable(format!("{name} sent an unexpected response"))),
            Err(error) => Err(error.to_api()),
        }
    }

    /// Switches over this node's partitions.
    pub(crate) async fn hand_over(&self) -> FailoverResult {
        let Switched { moved, kept, took } = switchover::hand_over(self).await;
        FailoverResult { node: self.me.read().name.clone(), moved, kept, took_ms: took.as_millis() as u64 }
    }
}
