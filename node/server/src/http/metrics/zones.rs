//! Metrics for the traffic between availability zones.

use super::MetricKind::Counter;
use super::Metrics;
use crate::cluster::Cluster;

pub(super) fn zone_metrics(metrics: &mut Metrics, cluster: &Cluster) {
    let shared = &cluster.shared;
    let totals = cluster.shared.core.stats().totals();

    let help = "Keys that allow replica reads, but that this gateway read from a primary in another zone.";
    metrics.one("dcache_cross_zone_reads_total", Counter, help, totals.cross_zone_reads);

    let help = "Reads that went to the primary after trying another node in this zone, by reason.";
    let metric = metrics.begin("dcache_zone_read_fallbacks_total", Counter, help);
    metric.add(&[("reason", "refused")], totals.zone_reads_refused);
    metric.add(&[("reason", "no_reply")], totals.zone_reads_unanswered);

    let help =
        "Bytes of this node's forwarded requests, their replies and its replication, by source and destination zone.";
    let metric = metrics.begin("dcache_zone_sent_bytes_total", Counter, help);
    for (flow, bytes) in shared.zone_traffic.totals(&shared.core) {
        metric.add(&[("from_zone", &flow.from), ("to_zone", &flow.to), ("kind", flow.kind)], bytes);
    }
}
