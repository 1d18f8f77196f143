//! Gives up files that a node cannot read, so that the recovery of lost partitions stops waiting for them.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal, unavailable};
use dcache_protocol::control::{ApiError, ErrorCode};
use std::sync::Arc;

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
