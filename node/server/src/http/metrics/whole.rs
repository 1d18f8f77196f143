//! Cluster-wide metrics.
//!
//! Only the metadata leader exports them, so sums across nodes are correct, and an alert on their absence detects a
//! missing leader.

use super::table::{MetricKind, Metrics};
use dcache_protocol::control::{ClusterStatus, Health, NodeStatus, Severity};
use std::collections::BTreeMap;

pub fn cluster_metrics(metrics: &mut Metrics, status: &ClusterStatus) {
    let health = match status.health {
        Health::Healthy => 0u64,
        Health::Degraded => 1,
        Health::Critical => 2,
    };
    let help = "Cluster health: 0 healthy, 1 degraded, 2 critical. Exported only by the leader.";
    metrics.one("dcache_health", MetricKind::Gauge, help, health);

    let metric = metrics.begin(
        "dcache_finding",
        MetricKind::Gauge,
        "Number of health findings, by check and severity. Exported only by the leader.",
    );
    let mut findings: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for finding in &status.findings {
        let level = match finding.level {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        };
        *findings.entry((&finding.check, level)).or_default() += 1;
    }
    for ((check, level), count) in findings {
        metric.add(&[("check", check), ("level", level)], count);
    }

    let metric = metrics.begin(
        "dcache_nodes",
        MetricKind::Gauge,
        "Nodes in the cluster, by state. Exported only by the leader.",
    );
    let up = status.nodes.iter().filter(|node| NodeStatus::serves(node)).count();
    metric.add(&[("state", "up")], up);
    metric.add(&[("state", "down")], status.nodes.len() - up);

    let metric = metrics.begin(
        "dcache_partitions",
        MetricKind::Gauge,
        "Partitions by state: all, served, fully in sync, or moving. Exported only by the leader.",
    );
    let states = [
        ("all", status.partitions),
        ("served", status.partitions_served),
        ("in_sync", status.partitions_in_sync),
        ("moving", status.partitions_moving),
    ];
    for (state, count) in states {
        metric.add(&[("state", state)], count);
    }
}
