//! Metrics of compression, by namespace.

use super::table::MetricKind::{Counter, Gauge};
use super::table::Metrics;
use dcache_protocol::compression::CompressionStats;
use dcache_protocol::control::NodeReport;

pub fn namespace_metrics(metrics: &mut Metrics, report: &NodeReport) {
    type Getter = fn(&CompressionStats) -> f64;
    let namespaces = || report.namespaces.iter().filter_map(|stats| Some((&*stats.name, stats.compression?)));
    let gauges: [(&str, &str, Getter); 4] = [
        ("dcache_compression_ratio", "Original size of the keys and values divided by their stored size.", |n| n.ratio),
        ("dcache_compression_original_bytes", "Original size of the keys and values.", |n| n.original_bytes as f64),
        ("dcache_compression_items", "Number of compressed values.", |n| n.compressed_items as f64),
        ("dcache_compression_dictionary_bytes", "Memory used by dictionaries.", |n| n.dictionary_bytes as f64),
    ];
    for (name, help, value_of) in gauges {
        let metric = metrics.begin(name, Gauge, help);
        for (namespace, stats) in namespaces() {
            metric.add(&[("namespace", namespace)], value_of(&stats));
        }
    }

    let metric = metrics.begin("dcache_compression_cpu_seconds_total", Counter, "Estimated CPU time of compression.");
    // A counter starts at zero, so that its first increase is not lost.
    for (namespace, stats) in report.namespaces.iter().map(|it| (&*it.name, it.compression.unwrap_or_default())) {
        let times = [
            ("compress", stats.compress_cpu_us),
            ("decompress", stats.decompress_cpu_us),
            ("train", stats.train_cpu_us),
        ];
        for (operation, micros) in times {
            metric.add(&[("namespace", namespace), ("operation", operation)], micros as f64 / 1e6);
        }
    }
}
