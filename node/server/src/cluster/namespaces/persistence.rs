//! Waits until the nodes' disks follow a change of persistence.

use crate::cluster::Cluster;
use dcache_protocol::control::NodeReport;
use dcache_protocol::{Epoch, NodeState};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time for which a request waits for the checkpoints.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for the checkpoints that the latest change has started. Returns a warning if they take longer, or fail.
pub async fn await_checkpoints(cluster: &Arc<Cluster>) -> Option<String> {
    let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
    let epoch = cluster.metadata().epoch;

    loop {
        let pending = pending_nodes(cluster, epoch).await;
        if pending.is_empty() {
            return None;
        }

        if Instant::now() >= deadline {
            let nodes = pending.join(", ");
            return Some(format!(
                "the new persistence takes effect with a checkpoint, which is not complete on {nodes}"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the names of the running nodes whose disks do not follow the namespaces at `epoch`.
async fn pending_nodes(cluster: &Arc<Cluster>, epoch: Epoch) -> Vec<String> {
    let is_done = |report: NodeReport| report.epoch >= epoch && !report.disk.is_some_and(|disk| disk.pending);
    let metadata = cluster.metadata();

    let running = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
    let checks =
        running.map(async |node| (!cluster.report_of(node).await.is_ok_and(is_done)).then(|| node.name.clone()));
    join_all(checks).await.into_iter().flatten().collect()
}
