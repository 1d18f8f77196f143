//! `dcache node reload`: has nodes look at their files again without a signal on their machines. These are certificates and keys for clients;
//! what came of it is in the node's log.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_protocol::control::{ApiError, Reload, Reloads};
use dcache_protocol::sort::ColdSort;
use std::sync::Arc;

impl Cluster {
    /// Whether there are any.
    pub(crate) fn reload_files(&self) -> bool {
        self.shared.tls.iter().for_each(|tls| tls.schedule_check());
        self.shared.tls.is_some()
    }

    /// `POST /v1/reload`, to one node or to all.
    pub async fn reload(self: &Arc<Cluster>, node: Option<&str>) -> Result<Reloads, ApiError> {
        let extract = |response| match response {
            Response::Reloading { has_files } => Some(has_files),
            _ => None,
        };
        let (nodes, missing) = self.query_named(node, Call::Reload, extract).await?;
        let mut items: Vec<Reload> = nodes.into_iter().map(|(node, has_files)| Reload { node, has_files }).collect();
        items.cold_sort_by(|one, other| one.node.cmp(&other.node));
        Ok(Reloads { items, missing })
    }
}
