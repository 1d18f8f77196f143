//! `/metrics` in the Prometheus text format, version 0.0.4
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! Names follow the pattern `dcache_<noun>_<unit|total>`, and metrics are labelled by namespace wherever possible. All
//! metrics describe this node, except for the cluster-wide ones that the leader adds (`metrics/whole.rs`).

mod compression;
mod failures;
mod sources;
mod table;
mod whole;
mod zones;

pub use self::table::{Metric, MetricKind, MetricValue, Metrics, Point};

use self::table::HistogramBuckets;
use self::table::MetricKind::{Counter, Gauge, Histogram, Untyped};
use crate::cluster::Cluster;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use dcache_node_io::state::ConnectionCounts;
use dcache_node_io::sys::process;
use dcache_protocol::control::{LinkLag, NamespaceStats, NodeReport, ReplicationStats};
use dcache_protocol::misses::{MissCause, NodeMisses};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Upper bounds of the latency histogram's buckets.
const LATENCY_BOUNDS: [Duration; 12] = [
    Duration::from_micros(10),
    Duration::from_micros(25),
    Duration::from_micros(50),
    Duration::from_micros(100),
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2500),
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
];

/// Returns this node's metrics in the Prometheus text format.
pub async fn metrics(State(cluster): State<Arc<Cluster>>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], all(&cluster).await.text())
}

/// Collects the current value of every metric on this node.
pub async fn all(cluster: &Arc<Cluster>) -> Metrics {
    let mut metrics = Metrics::default();
    let report = cluster.with_engine(Cluster::report).await;
    let misses = cluster.with_engine(|cluster| cluster.shared.core.misses()).await;

    node_metrics(&mut metrics, cluster, &report);
    listener_metrics(&mut metrics, cluster);
    link_metrics(&mut metrics, cluster);
    zones::zone_metrics(&mut metrics, cluster);
    disk_metrics(&mut metrics, &report);
    command_metrics(&mut metrics, cluster);
    namespace_metrics(&mut metrics, &report, &misses);
    replication_metrics(&mut metrics, &report.replication);
    failures::node_metrics(&mut metrics, &report);
    failures::lost_partition_metrics(&mut metrics, &cluster.metadata());
    span_metrics(&mut metrics, cluster);
    change_event_metrics(&mut metrics);
    process_metrics(&mut metrics);
    if cluster.lead().leader == Some(cluster.shared.id) {
        let status = cluster.status().await;
        whole::cluster_metrics(&mut metrics, &status);
        sources::source_metrics(&mut metrics, &status.sources);
        failures::snapshot_metrics(&mut metrics, &cluster.metadata());
    }
    metrics
}

fn node_metrics(metrics: &mut Metrics, cluster: &Cluster, report: &NodeReport) {
    let traffic = &report.traffic;
    let cut = &cluster.shared.cut;

    let metric = metrics.begin("dcache_build_info", Gauge, "Version of this node.");
    metric.add(&[("version", dcache_protocol::VERSION), ("node", &report.name)], 1u64);

    let gauges = [
        ("dcache_uptime_seconds", "Time since the node started.", report.uptime_ms / 1000),
        ("dcache_epoch", "Epoch of the metadata in effect on this node.", report.epoch.0),
        (
            "dcache_memory_used_bytes",
            "Memory used by entries, including keys, values and overhead.",
            report.memory_used_bytes,
        ),
        ("dcache_memory_limit_bytes", "Memory limit for entries.", report.memory_limit_bytes),
        ("dcache_resident_bytes", "Resident memory of the process.", report.resident_bytes),
        ("dcache_buffer_bytes", "Memory used by connection buffers, transactions and scripts.", report.buffer_bytes),
        ("dcache_items", "Number of entries stored.", report.items),
        ("dcache_connections", "Number of connected clients.", report.connections),
    ];
    for (name, help, value) in gauges {
        metrics.one(name, Gauge, help, value);
    }

    let counters = [
        ("dcache_connections_accepted_total", "Client connections accepted.", report.connections_total),
        (
            "dcache_connections_rejected_total",
            "Client connections rejected because of the connection limit.",
            report.connections_rejected,
        ),
        ("dcache_received_bytes_total", "Bytes received from clients.", traffic.bytes_in),
        ("dcache_sent_bytes_total", "Bytes sent to clients.", traffic.bytes_out),
        ("dcache_forwarded_total", "Requests forwarded to a primary or a replica.", traffic.forwarded),
        (
            "dcache_forward_errors_total",
            "Forwarded requests that received no reply from the primary.",
            traffic.forward_errors,
        ),
        ("dcache_copy_reads_total", "Reads served by replicas.", traffic.replica_reads),
        ("dcache_served_for_peers_total", "Requests served on behalf of other nodes.", traffic.served_for_peers),
        ("dcache_round_trips_total", "Waits for other nodes on behalf of clients.", traffic.round_trips),
        (
            "dcache_round_retries_total",
            "Attempts of transactions and scripts that were repeated.",
            traffic.round_retries,
        ),
    ];
    for (name, help, value) in counters {
        metrics.one(name, Counter, help, value);
    }

    // Existing dashboards use this name. As a counter it would belong to the metric family `dcache_connections` and
    // clash with that gauge, so it is untyped.
    metrics.one(
        "dcache_connections_total",
        Untyped,
        "Alias of dcache_connections_accepted_total.",
        report.connections_total,
    );

    let metric = metrics.begin(
        "dcache_clients_closed_total",
        Counter,
        "Client connections closed for exceeding a limit, by reason.",
    );
    metric.add(&[("reason", "unread_replies")], cut.unread.load(Relaxed) + cut.stalled.load(Relaxed));
    metric.add(&[("reason", "buffers_full")], cut.buffers_full.load(Relaxed));
}

/// Adds the standard Prometheus process metrics.
fn process_metrics(metrics: &mut Metrics) {
    metrics.one(
        "process_cpu_seconds_total",
        Counter,
        "Total user and system CPU time in seconds.",
        process::cpu_time().iter().sum::<Duration>().as_secs_f64(),
    );

    let gauges = [
        ("process_resident_memory_bytes", "Resident memory size in bytes.", Some(process::resident_bytes())),
        ("process_open_fds", "Number of open file descriptors.", process::open_files()),
        ("process_max_fds", "Maximum number of open file descriptors.", process::open_files_max()),
        (
            "process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch.",
            Some(process::started_at()),
        ),
    ];
    for (name, help, value) in gauges {
        if let Some(value) = value {
            metrics.one(name, Gauge, help, value);
        }
    }
}

fn listener_metrics(metrics: &mut Metrics, cluster: &Cluster) {
    let shared = &cluster.shared;
    let metric = metrics.begin(
        "dcache_door_connections_total",
        Counter,
        "Connections accepted, by listener and by whether they use TLS.",
    );
    for (listener, counts) in shared.connections.all() {
        metric.add(&[("door", listener), ("tls", "no")], counts.plain.load(Relaxed));
        metric.add(&[("door", listener), ("tls", "yes")], counts.encrypted.load(Relaxed));
    }

    let Some(tls) = &shared.tls else { return };
    type Getter = fn(&ConnectionCounts) -> &AtomicU64;
    let counters: [(&str, &str, Getter); 2] = [
        ("dcache_tls_handshakes_failed_total", "TLS handshakes that failed.", |counts| &counts.failed),
        ("dcache_tls_plain_refused_total", "Unencrypted connections rejected because TLS is required.", |counts| {
            &counts.refused
        }),
    ];
    for (name, help, value_of) in counters {
        let metric = metrics.begin(name, Counter, help);
        for (listener, counts) in shared.connections.all() {
            metric.add(&[("door", listener)], value_of(counts).load(Relaxed));
        }
    }

    metrics.one(
        "dcache_tls_certificate_expiry_timestamp_seconds",
        Gauge,
        "Expiry time of this node's certificate, in seconds since the Unix epoch.",
        u64::try_from(tls.certificate().expires_at).unwrap_or_default(),
    );
}

fn change_event_metrics(metrics: &mut Metrics) {
    use super::change_events::{MATCHED_EVENTS, SKIPPED_NAMES, UNMATCHED_EVENTS};
    let help = "Database change events received, by whether they had the fields of any template.";
    let metric = metrics.begin("dcache_change_events_total", Counter, help);
    metric.add(&[("result", "matched")], MATCHED_EVENTS.load(Relaxed));
    metric.add(&[("result", "unmatched")], UNMATCHED_EVENTS.load(Relaxed));
    let help = "Tags, prefixes and keys of change events that were empty or too long to invalidate.";
    metrics.begin("dcache_change_event_names_skipped_total", Counter, help).add(&[], SKIPPED_NAMES.load(Relaxed));
}

/// Adds the span counters if OTLP export is enabled.
fn span_metrics(metrics: &mut Metrics, cluster: &Cluster) {
    let Some(counts) = &cluster.shared.spans else { return };
    let help = "Request spans, by whether they were sent to the OpenTelemetry collector or dropped.";
    let metric = metrics.begin("dcache_spans_total", Counter, help);
    metric.add(&[("result", "sent")], counts.sent.load(Relaxed));
    metric.add(&[("result", "dropped")], counts.dropped.load(Relaxed));
}

/// Adds the disk metrics if persistence is enabled.
fn disk_metrics(metrics: &mut Metrics, report: &NodeReport) {
    let Some(disk) = &report.disk else { return };
    let stats = [
        ("dcache_disk_partitions", Gauge, "Partitions that have a data file on disk.", disk.partitions),
        ("dcache_disk_bytes", Gauge, "Total size of the data files.", disk.bytes),
        ("dcache_disk_oldest_seconds", Gauge, "Age of the oldest data file.", disk.oldest_ms / 1000),
        ("dcache_disk_partitions_read_total", Counter, "Partitions loaded from disk.", disk.partitions_read),
        ("dcache_disk_read_bytes_total", Counter, "Bytes of data read from disk.", disk.bytes_read),
        ("dcache_disk_written_bytes_total", Counter, "Bytes of data written to disk.", disk.bytes_written),
        ("dcache_disk_errors_total", Counter, "Failed reads and writes of data files.", disk.errors),
    ];
    for (name, kind, help, value) in stats {
        metrics.one(name, kind, help, value);
    }
}

/// Adds the peer TLS metrics if `cluster secure` has been run.
fn link_metrics(metrics: &mut Metrics, cluster: &Cluster) {
    let stats = cluster.shared.links.stats();
    let Some(certificate) = stats.certificate else { return };

    let metric = metrics.begin("dcache_links", Gauge, "Open outbound peer connections, by whether they use TLS.");
    metric.add(&[("tls", "no")], stats.plain);
    metric.add(&[("tls", "yes")], stats.encrypted);

    let metric = metrics.begin(
        "dcache_links_refused_total",
        Counter,
        "Connections rejected on the peer port because they had no valid certificate.",
    );
    metric.add(&[], stats.refused);

    metrics.one(
        "dcache_links_certificate_expiry_timestamp_seconds",
        Gauge,
        "Expiry time of this node's peer certificate unless it is renewed, in seconds since the Unix epoch.",
        certificate.expires_unix_ms / 1000,
    );
}

fn command_metrics(metrics: &mut Metrics, cluster: &Cluster) {
    let called = cluster.shared.core.latencies_by_command();
    let metric = metrics.begin("dcache_requests_total", Counter, "Client requests, by command and result.");
    for (command, totals, _) in &called {
        let ok = totals.calls - totals.failed.min(totals.calls);
        for (result, value) in [("ok", ok), ("error", totals.failed), ("rejected", totals.rejected)] {
            metric.add(&[("command", command), ("result", result)], value);
        }
    }

    let metric = metrics.begin("dcache_errors_total", Counter, "Error replies, by error prefix.");
    for (kind, count) in cluster.shared.core.errors_by_kind() {
        metric.add(&[("kind", &kind)], count);
    }

    let metric = metrics.begin(
        "dcache_stage_seconds_total",
        Counter,
        "Total time that clients waited for replies, by stage: queueing, execution, other nodes and \
             replication.",
    );
    let stages = cluster.shared.core.stages();
    for (stage, time) in
        [("queue", stages.queue), ("run", stages.run), ("node", stages.node), ("copies", stages.replication)]
    {
        metric.add(&[("stage", stage)], time.as_secs_f64());
    }

    let metric = metrics.begin(
        "dcache_request_duration_seconds",
        Histogram,
        "Request latency, including queueing, execution, other nodes and replication.",
    );
    for (command, totals, latencies) in &called {
        let bounds = LATENCY_BOUNDS.iter().map(Duration::as_secs_f64);
        let buckets = HistogramBuckets {
            cumulative: bounds.zip(latencies.cumulative(&LATENCY_BOUNDS)).collect(),
            sum: totals.nanoseconds as f64 / 1e9,
            count: latencies.count(),
        };
        metric.add(&[("command", command)], buckets);
    }
}

fn namespace_metrics(metrics: &mut Metrics, report: &NodeReport, misses: &NodeMisses) {
    type Getter = fn(&NamespaceStats) -> u64;
    let stats: [(&str, MetricKind, &str, Getter); 13] = [
        ("dcache_namespace_items", Gauge, "Number of entries in the namespace.", |n| n.items),
        ("dcache_namespace_stored_bytes", Gauge, "Size of the namespace's keys and values.", |n| n.stored_bytes),
        ("dcache_namespace_memory_used_bytes", Gauge, "Memory used by the namespace's entries.", |n| {
            n.memory_used_bytes
        }),
        ("dcache_hits_total", Counter, "Lookups that found their key.", |n| n.hits),
        ("dcache_misses_total", Counter, "Lookups that did not find their key.", |n| n.misses),
        ("dcache_sets_total", Counter, "Entries written.", |n| n.sets),
        ("dcache_deletes_total", Counter, "Entries deleted by clients.", |n| n.deletes),
        ("dcache_evictions_total", Counter, "Entries evicted to free memory.", |n| n.evictions),
        ("dcache_expirations_total", Counter, "Entries that expired.", |n| n.expirations),
        ("dcache_invalidations_total", Counter, "Entries invalidated by tag or prefix.", |n| n.invalidations),
        ("dcache_refused_writes_total", Counter, "Writes rejected for lack of memory.", |n| n.refused),
        ("dcache_stale_hits_total", Counter, "Hits that returned a stale value.", |n| n.stale_hits),
        ("dcache_leases_total", Counter, "Leases granted to clients to recompute a value.", |n| n.leases),
    ];
    for (name, kind, help, value_of) in stats {
        let metric = metrics.begin(name, kind, help);
        for namespace in &report.namespaces {
            metric.add(&[("namespace", &namespace.name)], value_of(namespace));
        }
    }

    compression::namespace_metrics(metrics, report);

    let metric = metrics.begin("dcache_sampled_misses_total", Counter, "Misses by cause, estimated from sampled keys.");
    for namespace in &misses.namespaces {
        for cause in MissCause::ALL {
            let labels = [("namespace", &*namespace.namespace), ("cause", cause.name())];
            metric.add(&labels, namespace.total.of(cause));
        }
    }

    let metric = metrics.begin(
        "dcache_miss_ratio_at",
        Gauge,
        "Predicted miss ratio with 0.25 to 4 times the current memory, estimated from sampled keys.",
    );
    for curve in dcache_state::monitoring::usage::curves(misses) {
        for point in &curve.points {
            let labels = [("namespace", &*curve.namespace), ("memory", &*point.times.to_string())];
            metric.add(&labels, point.miss_ratio.share);
        }
    }

    let metric = metrics.begin(
        "dcache_namespace_memory_max_bytes",
        Gauge,
        "Memory limit of the namespace on this node, if it has one.",
    );
    for namespace in &report.namespaces {
        if let Some(max) = namespace.memory_max_bytes {
            metric.add(&[("namespace", &namespace.name)], max);
        }
    }

    let help = "Always 1. The eviction label is the configured policy, and the policy label is the one in effect.";
    let metric = metrics.begin("dcache_namespace_policy_info", Gauge, help);
    for namespace in &report.namespaces {
        let policy = namespace.chosen.first().map_or(namespace.eviction, |choice| choice.policy);
        let labels =
            [("namespace", &*namespace.name), ("eviction", namespace.eviction.name()), ("policy", policy.name())];
        metric.add(&labels, 1u64);
    }
}

fn replication_metrics(metrics: &mut Metrics, stats: &ReplicationStats) {
    type Getter = fn(&LinkLag) -> f64;
    let of_link: [(&str, &str, Getter); 4] = [
        (
            "dcache_replication_copies_in_sync",
            "In-sync replicas of the partitions that this node serves, by replica node.",
            |l| l.in_sync.into(),
        ),
        ("dcache_replication_copies_building", "Replicas of this node's partitions that are still being built.", |l| {
            l.building.into()
        }),
        (
            "dcache_replication_lag_entries",
            "Replication log entries that in-sync replicas have not acknowledged.",
            |l| l.entries as f64,
        ),
        ("dcache_replication_lag_seconds", "Age of the oldest unacknowledged replication log entry.", |l| {
            l.lag_ms as f64 / 1000.0
        }),
    ];
    for (name, help, value_of) in of_link {
        let metric = metrics.begin(name, Gauge, help);
        for link in &stats.links {
            metric.add(&[("to", &link.node)], value_of(link));
        }
    }

    let others = [
        ("dcache_replication_log_bytes", Gauge, "Size of the replication log.", stats.log_bytes),
        (
            "dcache_replication_taken_over_total",
            Counter,
            "Partitions for which this node was promoted to primary.",
            stats.taken_over,
        ),
        (
            "dcache_replication_discarded_total",
            Counter,
            "Unreplicated entries discarded after another node was promoted.",
            stats.discarded,
        ),
        (
            "dcache_replication_compared_total",
            Counter,
            "Replicas loaded from disk that needed only a differential sync.",
            stats.compared,
        ),
        ("dcache_replication_copied_total", Counter, "Replicas that needed a full sync.", stats.copied),
        (
            "dcache_replication_sync_bytes_total",
            Counter,
            "Bytes transferred to sync the replicas on this node.",
            stats.sync_bytes,
        ),
        (
            "dcache_replication_overflowed_total",
            Counter,
            "Replication messages resent because the send queue was full.",
            stats.overflowed,
        ),
    ];
    for (name, kind, help, value) in others {
        metrics.one(name, kind, help, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::misses::{SampledCurve, SampledMisses, SampledPoint};

    #[test]
    fn exports_predicted_miss_ratio_by_memory_size() {
        let point = |quarters, misses: f64| SampledPoint {
            quarters,
            misses: vec![misses; 16],
            at_present: vec![100.0; 16],
            bytes_error: 0.01,
        };
        let points = vec![point(4, 100.0), point(8, 50.0)];
        let curve = Some(SampledCurve { memory_bytes: 1 << 20, reads: 1000, misses: 200, points });
        let of = |namespace: &str, curve| SampledMisses {
            namespace: namespace.into(),
            hits: 800,
            misses: 200,
            curve,
            ..SampledMisses::default()
        };
        let misses = NodeMisses { window_ms: 60_000, namespaces: vec![of("a", curve), of("b", None)] };
        let mut metrics = Metrics::default();
        namespace_metrics(&mut metrics, &NodeReport::default(), &misses);
        let text = metrics.text();
        let reported: Vec<&str> = text.lines().filter(|line| line.starts_with("dcache_miss_ratio_at")).collect();
        let line = |memory, ratio| format!("dcache_miss_ratio_at{{namespace=\"a\",memory=\"{memory}\"}} {ratio}");
        assert_eq!(reported, [line("1", "0.2"), line("2", "0.1")]);
    }
}
