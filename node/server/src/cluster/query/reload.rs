//! `dcache node reload`: makes nodes reload their client-facing TLS certificates and keys without being sent a signal.
//!
//! Each node writes the outcome to its own log.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_protocol::control::{ApiError, Reload, Reloads};
use std::sync::Arc;

impl Cluster {
    /// Schedules a reload of the TLS files. Returns `false` if this node has none.
    pub(crate) fn reload_files(&self) -> bool {
        if let Some(tls) = &self.shared.tls {
            tls.schedule_check();
        }
        self.shared.tls.is_some()
    }

    /// Requests a reload on one node or on all nodes (`POST /v1/reload`).
    pub async fn reload(self: &Arc<Cluster>, node: Option<&str>) -> Result<Reloads, ApiError> {
        let extract = |response| match response {
            Response::Reloading { has_files } => Some(has_files),
            _ => None,
        };
        let (nodes, missing) = self.query_named(node, Call::Reload, extract).await?;
        let mut items: Vec<Reload> = nodes.into_iter().map(|(node, has_files)| Reload { node, has_files }).collect();
        items.sort_by(|one, other| one.node.cmp(&other.node));
        Ok(Reloads { items, missing })
    }
}
