//! The leader's part in snapshots: starts the scheduled ones, reports those that cannot start, and ends each one.

use crate::cluster::Cluster;
use dcache_cluster::events::Incident;
use dcache_cluster::metadata::Command;
use dcache_cluster::snapshot::SnapshotWatch;
use dcache_cluster::snapshot::schedule::is_due;
use dcache_node_io::sys::process;
use dcache_protocol::control::{Job, JobStatus};
use dcache_protocol::snapshot::SnapshotRequest;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for whether a snapshot is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying a snapshot that failed to start, unless the schedule changes.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Starts each scheduled snapshot when it is due, and watches the one in progress. Runs until the process exits.
pub async fn run(cluster: Arc<Cluster>) {
    let mut acting = cluster.watch_metadata();
    let jobs = cluster.shared.core.jobs();
    let mut watch = SnapshotWatch::default();
    let mut known = None;
    let mut not_before = Duration::ZERO;

    loop {
        let metadata = acting.borrow_and_update().clone();
        let is_alone = !cluster.is_member() && !metadata.is_formed();
        let leads = is_alone || cluster.log().is_some_and(|log| log.leads_with_quorum());

        match metadata.snapshot_operation().filter(|_| leads) {
            Some(operation) => {
                // After a failure, the next iteration derives its step from the committed metadata.
                if let Some(step) = watch.step(process::monotonic(), &metadata, operation) {
                    let _ = cluster.propose(Command::StepOperation { operation: operation.id, step }).await;
                }
            }
            None => watch = SnapshotWatch::default(),
        }

        let schedule = metadata.snapshot_schedule().filter(|_| leads);
        if schedule != known {
            jobs.remove(Job::SnapshotStart);
            known = schedule;
            not_before = Duration::ZERO;
        }

        if let Some(schedule) = &known
            && metadata.snapshot_operation().is_none()
            && process::monotonic() >= not_before
        {
            if is_due(&metadata, process::unix_ms()) {
                start(&cluster, &schedule.to).await;
                not_before = process::monotonic() + RETRY_DELAY;
            } else {
                // This clears an earlier error once an operator has taken the snapshot.
                jobs.record(Job::SnapshotStart, process::unix_ms(), Ok(()));
            }
        }

        // The sender lives as long as the process.
        if metadata.snapshot_schedule().is_some() || metadata.snapshot_operation().is_some() {
            let _ = tokio::time::timeout(POLL_INTERVAL, acting.changed()).await;
        } else {
            let _ = acting.changed().await;
        }
    }
}

async fn start(cluster: &Arc<Cluster>, to: &str) {
    let jobs = cluster.shared.core.jobs();
    match cluster.start_snapshot(SnapshotRequest { to: to.into(), rate_bytes: None }).await {
        Ok(status) => {
            tracing::info!(operation = %status.id, "scheduled snapshot started");
            jobs.record(Job::SnapshotStart, process::unix_ms(), Ok(()));
        }
        // An operator's snapshot started first.
        Err(_) if cluster.metadata().snapshot_operation().is_some() => {}
        Err(error) => {
            // Messages differ in details such as free space, so report only the first of consecutive failures.
            let is_failing = |job: &JobStatus| job.name == Job::SnapshotStart.name() && job.error.is_some();
            let was_failing = jobs.statuses().iter().any(is_failing);
            jobs.record(Job::SnapshotStart, process::unix_ms(), Err(error.message.clone()));
            if !was_failing {
                tracing::error!("cannot start the scheduled snapshot: {}", error.message);
                cluster.record_incident(Incident::SnapshotFailed { why: error.message }).await;
            }
        }
    }
}
