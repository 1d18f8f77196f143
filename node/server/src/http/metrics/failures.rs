//! Metrics for failures that no client sees as an error: lost keys, and background jobs that have stopped succeeding.

use super::table::MetricKind::{Counter, Gauge};
use super::table::Metrics;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::snapshot::schedule::last_success;
use dcache_protocol::control::{LossCause, NodeReport};

/// Adds this node's lost keys and background jobs.
pub fn node_metrics(metrics: &mut Metrics, report: &NodeReport) {
    let help = "Keys dropped for a reason other than expiry, eviction, deletion or invalidation, by cause.";
    let metric = metrics.begin("dcache_lost_keys_total", Counter, help);
    for cause in LossCause::ALL {
        metric.add(&[("cause", cause.name())], report.lost_keys.of(cause));
    }
    // Prometheus reserves the label `job` for the scrape job.
    let help = "Time of a background job's last success, in seconds since the Unix epoch; 0 if it has only failed.";
    let metric = metrics.begin("dcache_job_last_success_timestamp_seconds", Gauge, help);
    for job in &report.jobs {
        metric.add(&[("task", &job.name)], job.last_success_unix_ms.unwrap_or(0) / 1000);
    }
    let metric = metrics.begin("dcache_job_failing", Gauge, "1 if a background job's latest run failed, otherwise 0.");
    for job in &report.jobs {
        metric.add(&[("task", &job.name)], u64::from(job.error.is_some()));
    }
}

/// Adds the number of lost partitions. Every node exports it, so that a change of leader does not hide an increase.
pub fn lost_partition_metrics(metrics: &mut Metrics, metadata: &Metadata) {
    metrics.one(
        "dcache_lost_partitions_total",
        Counter,
        "Times that a partition of the cluster restarted empty because no node had its data.",
        metadata.lost_partitions.map_or(0, |lost| lost.count),
    );
    metrics.one(
        "dcache_last_partition_loss_timestamp_seconds",
        Gauge,
        "Time at which a partition last restarted empty, in seconds since the Unix epoch; 0 if none has.",
        metadata.lost_partitions.map_or(0, |lost| lost.last_unix_ms / 1000),
    );
}

/// Adds the cluster's snapshot metrics. Called on the leader.
pub fn snapshot_metrics(metrics: &mut Metrics, metadata: &Metadata) {
    metrics.one(
        "dcache_snapshot_last_success_timestamp_seconds",
        Gauge,
        "Completion time of the last snapshot, in seconds since the Unix epoch; 0 if none. Exported only by the leader.",
        last_success(metadata).and_then(|operation| operation.ended_unix_ms).unwrap_or(0) / 1000,
    );
    metrics.one(
        "dcache_snapshot_interval_seconds",
        Gauge,
        "Interval between scheduled snapshots; 0 if there is no schedule. Exported only by the leader.",
        metadata.snapshot_schedule().map_or(0, |schedule| schedule.every_ms / 1000),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::LostKeys;

    #[test]
    fn lost_keys_are_exported_by_cause() {
        let report =
            NodeReport { lost_keys: LostKeys { unreadable: 3, ..LostKeys::default() }, ..NodeReport::default() };
        let mut metrics = Metrics::default();
        node_metrics(&mut metrics, &report);
        let text = metrics.text();
        assert!(text.contains("dcache_lost_keys_total{cause=\"unreadable\"} 3\n"), "{text}");
        assert!(text.contains("dcache_lost_keys_total{cause=\"no_memory\"} 0\n"), "{text}");
    }
}
