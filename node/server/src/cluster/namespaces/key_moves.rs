//! Has every primary count the keys that a change of the namespaces or the pins would affect.

use super::error;
use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::metadata::Metadata;
use dcache_core::key_moves;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::namespace::{KeyMoves, NamespaceSpecs, Pinning};
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, NodeState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Time allowed for a node to visit all of its keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(120);

/// Poll interval while transactions that began before a pin fence are still running.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The cluster's keys, counted at most once and only if a check needs them.
pub(super) struct Census<'a> {
    cluster: &'a Arc<Cluster>,
    before: &'a Metadata,
    after: &'a Metadata,
    moves: Option<KeyMoves>,
}

impl<'a> Census<'a> {
    pub fn new(cluster: &'a Arc<Cluster>, before: &'a Metadata, after: &'a Metadata) -> Census<'a> {
        Census { cluster, before, after, moves: None }
    }

    /// Returns the counts, or `None` if some partition could not be counted.
    pub async fn complete(&mut self) -> Option<&KeyMoves> {
        let partitions = usize::from(self.before.partitions);
        let moves = self.moves().await;

        (moves.partitions.iter().collect::<BTreeSet<_>>().len() == partitions).then_some(moves)
    }

    /// Returns `false` only if it is certain that no key would move from one namespace to the other.
    pub async fn may_move(&mut self, from: &str, to: &str) -> bool {
        self.complete().await.is_none_or(|moves| moves.keys(from, to) > 0)
    }

    /// Fails unless it is certain that the change relocates no key.
    pub async fn require_no_relocated_keys(&mut self) -> Result<(), ApiError> {
        let relocated = self.moves().await.relocated;
        if relocated > 0 {
            let message = format!(
                "cannot change the pins: {} would be lost or protected differently, because pins decide where keys are \
                 stored, and keys under a rule are not evicted",
                counted(relocated, "key")
            );
            let hint = "stop their writers, create a snapshot, delete them, make the change, and restore the snapshot";
            return Err(error(ErrorCode::Conflict, message, Some(hint)));
        }

        if self.complete().await.is_none() {
            let message = "cannot change the pins: the keys of some partitions could not be checked".into();
            let hint = "try again once every partition is served: dcache cluster status";
            return Err(error(ErrorCode::Unavailable, message, Some(hint)));
        }
        Ok(())
    }

    async fn moves(&mut self) -> &KeyMoves {
        let moves = match self.moves.take() {
            Some(moves) => moves,
            None => self.count().await,
        };
        self.moves.insert(moves)
    }

    async fn count(&self) -> KeyMoves {
        let Census { cluster, before, after, .. } = *self;
        let mut moves = KeyMoves::default();
        if before.level < SAFE_DEFAULTS {
            return moves;
        }

        let namespaces = after.namespaces.clone();
        let call = Call::KeyMoves { epoch: before.epoch, namespaces, pinning: after.pinning() };
        let calls = before.nodes.values().filter(|node| node.state == NodeState::Up).map(|node| async {
            match node.id == cluster.shared.id {
                true => Some(cluster.handle_call(call.clone()).await),
                false => cluster.call(node.id, &call, COUNT_TIMEOUT).await.ok(),
            }
        });

        for response in join_all(calls).await {
            if let Some(Response::KeyMoves(counted)) = response {
                moves.add(counted);
            }
        }
        moves
    }
}

impl Cluster {
    /// Handles [`Call::KeyMoves`]. No partition is reported as counted if this node does not reach `epoch` in time.
    pub(crate) async fn count_key_moves(
        self: &Arc<Cluster>,
        epoch: Epoch,
        namespaces: NamespaceSpecs,
        pinning: Pinning,
    ) -> KeyMoves {
        let timeout = self.shared.failure_timeout().proposal();
        if tokio::time::timeout(timeout, self.until_requests_follow(epoch)).await.is_err() {
            return KeyMoves::default();
        }

        self.with_engine(move |cluster| key_moves::count(&cluster.shared.core, &namespaces, &pinning)).await
    }

    /// Waits until this node acts on `epoch`, and no request that is still running has missed its pin fence.
    async fn until_requests_follow(self: &Arc<Cluster>, epoch: Epoch) {
        let _ = self.watch_metadata().wait_for(|metadata| metadata.epoch >= epoch).await;
        if self.metadata().pin_fence.is_none() {
            return;
        }

        let mut locked = self.with_engine(|cluster| key_moves::await_earlier_batches(&cluster.shared.core)).await;
        while !locked.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            key_moves::retain_locked(&self.shared.core, &mut locked);
        }
    }
}
