//! The state and lag of the sources. Only the leader exports them.

use super::table::MetricKind::{Counter, Gauge};
use super::table::Metrics;
use dcache_protocol::source::{SourceState, SourceStatus};

pub fn source_metrics(metrics: &mut Metrics, sources: &[SourceStatus]) {
    let help = "1 for the current state of a source, otherwise 0. Exported only by the leader.";
    let metric = metrics.begin("dcache_source_state", Gauge, help);
    for source in sources {
        for state in SourceState::ALL {
            metric.add(&[("source", &source.name), ("state", state.name())], u64::from(state == source.state));
        }
    }

    let help = "Age of a source's oldest change that may not be invalidated yet. Exported only by the leader.";
    let metric = metrics.begin("dcache_source_lag_seconds", Gauge, help);
    for (name, lag_ms) in sources.iter().filter_map(|source| Some((&source.name, source.lag_ms?))) {
        metric.add(&[("source", name)], lag_ms as f64 / 1000.0);
    }

    let help = "WAL that a source's slot has not confirmed. Exported only by the leader.";
    let metric = metrics.begin("dcache_source_lag_bytes", Gauge, help);
    for (name, lag_bytes) in sources.iter().filter_map(|source| Some((&source.name, source.lag_bytes?))) {
        metric.add(&[("source", name)], lag_bytes);
    }

    let help = "Row changes that a source's active follower has received. Exported only by the leader.";
    let metric = metrics.begin("dcache_source_changes_total", Counter, help);
    for source in sources {
        metric.add(&[("source", &source.name)], source.changes);
    }

    let help = "Times that a source invalidated a whole table instead of single rows. Exported only by the leader.";
    let metric = metrics.begin("dcache_source_table_invalidations_total", Counter, help);
    for source in sources {
        metric.add(&[("source", &source.name)], source.table_invalidations);
    }
}
