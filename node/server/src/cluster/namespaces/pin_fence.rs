//! Commits a change of the pins behind a fence. `dcache_cluster::metadata::PinFence` describes the steps.

use super::error;
use super::key_moves::Census;
use crate::cluster::Cluster;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata, PinFence};
use dcache_protocol::Epoch;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::SAFE_DEFAULTS;
use std::sync::Arc;

/// Fails if some node would ignore the fence.
pub(super) fn require_support(metadata: &Metadata) -> Result<(), ApiError> {
    if metadata.level >= SAFE_DEFAULTS {
        return Ok(());
    }

    let message = "cannot change the pins until all nodes are upgraded".into();
    Err(error(ErrorCode::Conflict, message, Some("list the nodes' versions: dcache node list -o wide")))
}

/// Proposes `command`, which leads to `after`, unless a key that it would relocate exists.
pub(super) async fn propose(
    cluster: &Arc<Cluster>,
    command: Command,
    after: Metadata,
) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
    let _is_checking = cluster.changing_pins.lock().await;
    let node = cluster.shared.id;

    let fence = PinFence { node, pinning: after.pinning() };
    match cluster.propose(Command::RaisePinFence { fence: fence.clone() }).await? {
        Ok(_) | Err(ChangeRefused::NoChange) => {}
        Err(refusal) => return Ok(Err(refusal)),
    }

    let result = check_and_propose(cluster, command, &after, &fence).await;
    if !matches!(result, Ok(Ok(_))) {
        // If this fails too, `lower_if_abandoned` repeats it.
        let _ = cluster.propose(Command::LowerPinFence { node }).await;
    }
    result
}

/// Lowers this node's fence if no request is using it, as after a restart or a cancelled request.
pub async fn lower_if_abandoned(cluster: Arc<Cluster>) {
    let node = cluster.shared.id;
    let Ok(_is_unused) = cluster.changing_pins.try_lock() else { return };

    if cluster.metadata().pin_fence.as_ref().is_some_and(|fence| fence.node == node) {
        let _ = cluster.propose(Command::LowerPinFence { node }).await;
    }
}

async fn check_and_propose(
    cluster: &Arc<Cluster>,
    command: Command,
    after: &Metadata,
    fence: &PinFence,
) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
    let mut acting = cluster.watch_metadata();
    let raised = acting.wait_for(|metadata| metadata.pin_fence.as_ref() == Some(fence));
    let fenced = match tokio::time::timeout(cluster.shared.failure_timeout().apply(), raised).await {
        Ok(Ok(metadata)) => Arc::clone(&metadata),
        _ => return Ok(Err(ChangeRefused::PinsChanging)),
    };

    Census::new(cluster, &fenced, after).require_no_relocated_keys().await?;
    cluster.propose(command).await
}
