//! Orders the changes that replicate or unreplicate existing keys, and waits for their backfills.

use super::error;
use crate::cluster::Cluster;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::namespace::{NamespaceChange, Transition};
use dcache_protocol::text::counted;
use std::time::Duration;

/// Time for which a request waits for a backfill.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(5);

const STATUS_HINT: &str = "wait until dcache cluster status shows all replicas in sync";

/// Returns whether the change from `before` to `after` starts a backfill.
pub fn is_needed(before: &Metadata, after: &Metadata) -> bool {
    let change = NamespaceChange { before: &before.namespaces, after: &after.namespaces };

    change.transitions().iter().any(Transition::changes_replication)
}

/// Fails if `change` replicates keys while an older node would rebuild its replicas to do so.
pub(super) fn require_support(change: NamespaceChange<'_>, before: &Metadata) -> Result<(), ApiError> {
    let gains_replicas = before.replica_count() > 0 && change.transitions().iter().any(Transition::gains_replicas);
    if before.level >= SAFE_DEFAULTS || !gains_replicas {
        return Ok(());
    }

    let message = "cannot replicate keys that have replicas 0 until all nodes are upgraded".into();
    Err(error(ErrorCode::Conflict, message, Some("list the nodes' versions: dcache node list -o wide")))
}

/// Waits for the backfill of an earlier change. Until it ends, a replica could apply an outdated write after the next one.
pub async fn await_previous(cluster: &Cluster) -> Result<(), ApiError> {
    match await_end(cluster).await {
        Some(_) => {
            let message = "the replicas have yet to catch up with the previous change of the namespaces".into();
            Err(error(ErrorCode::Conflict, message, Some(STATUS_HINT)))
        }
        None => Ok(()),
    }
}

/// Waits for the pending backfills. Returns a warning if they take longer.
pub async fn await_end(cluster: &Cluster) -> Option<String> {
    let mut metadata = cluster.watch_metadata();
    let end = metadata.wait_for(|metadata| metadata.pending_backfills() == 0);
    if tokio::time::timeout(BACKFILL_TIMEOUT, end).await.is_ok() {
        return None;
    }

    let partitions = counted(cluster.metadata().pending_backfills(), "partition");
    Some(format!("the replicas of {partitions} are still receiving the existing keys; {STATUS_HINT}"))
}
