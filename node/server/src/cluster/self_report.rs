//! Reports this node's own problems and changes: lost keys, namespace settings without effect, and a new zone or
//! weight.
//!
//! Problems go to the log immediately. Lost keys also become cluster events, as soon as the metadata log accepts them.

use crate::cluster::Cluster;
use dcache_cluster::events::Incident;
use dcache_cluster::health::namespaces;
use dcache_cluster::metadata::Command;
use dcache_node_io::sys::process;
use dcache_protocol::control::{LossCause, LostKeys};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks. It also limits the rate of log lines and events while keys keep being lost.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the process exits.
pub async fn run(cluster: Arc<Cluster>) {
    let mut logged = LostKeys::default();
    let mut recorded = [0; LossCause::ALL.len()];
    let mut acting = cluster.watch_metadata();
    let mut warned = Vec::new();
    acting.mark_changed();

    loop {
        let lost = cluster.shared.core.lost_keys().totals();
        for cause in LossCause::ALL.into_iter().filter(|cause| lost.of(*cause) > logged.of(*cause)) {
            let keys = lost.of(cause) - logged.of(cause);
            tracing::error!(keys, cause = cause.name(), "lost keys: {}", cause.explanation());
            cluster.shared.core.lost_keys().set_last_loss(process::unix_ms());
        }
        logged = lost;

        let has_changed = acting.has_changed().unwrap_or_default();
        let metadata = acting.borrow_and_update().clone();
        if metadata.nodes.contains_key(&cluster.shared.id) {
            for (cause, recorded) in LossCause::ALL.into_iter().zip(&mut recorded) {
                let keys = lost.of(cause) - *recorded;
                if keys > 0 && cluster.record_incident(Incident::KeysLost { cause, keys }).await {
                    *recorded += keys;
                }
            }
        }

        let weight = cluster.warnings.lock().weight;
        let me = cluster.me.read().clone();
        if let Some(change) = metadata.zone_and_weight_change(&me, weight) {
            // A failed proposal is retried in the next iteration.
            let _ = cluster.propose(change).await;
        }

        if has_changed {
            let warnings: Vec<String> =
                namespaces::findings(&metadata).into_iter().map(|found| found.message).collect();
            for warning in warnings.iter().filter(|warning| !warned.contains(*warning)) {
                tracing::warn!("{warning}");
            }
            warned = warnings;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// Adds `incident` to the cluster's events. Returns `false` if the proposal timed out and should be repeated.
    ///
    /// While some nodes are too old to read the command, the incident is not recorded.
    pub(crate) async fn record_incident(&self, incident: Incident) -> bool {
        let command = Command::RecordIncident { node: self.shared.id, incident };
        self.metadata().check_level(&command).is_err() || self.propose(command).await.is_ok()
    }
}
