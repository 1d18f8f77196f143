//! The tables of namespaces, for the cluster and for one node.

use super::{alarming, duration, meter, percent, size};
use crate::app::App;
use crate::table::{Cell, Table, Target};
use crate::theme::Meaning;
use dcache_protocol::control::{KeyCounts, NamespaceStats, NamespaceStatus, NodeReport};
use dcache_protocol::namespace::Match;
use dcache_protocol::size::format_count;

pub fn of_cluster(app: &App, namespaces: &[NamespaceStatus]) -> Table {
    let sample =
        |ns: &NamespaceStatus| app.history.namespaces.get(&ns.spec.name)?.latest().filter(|_| app.is_current());
    let matches = |ns: &NamespaceStatus| match &ns.spec.matches {
        Some(Match::Prefix(prefix)) => format!("{prefix}*"),
        Some(Match::Database(number)) => format!("db {number}"),
        None => "the rest".into(),
    };
    let state = |ns: &NamespaceStatus| match sample(ns) {
        Some(sample) if sample.errors_per_second > 0.0 => Cell::text("full").styled(Meaning::Critical),
        Some(sample) if sample.evictions_per_second > 0.0 => Cell::text("evicting").styled(Meaning::Warning),
        Some(_) => Cell::text("ok").styled(Meaning::Good),
        None => Cell::text("-"),
    };
    let keys = app.status.as_ref().map(|status| KeyCounts::new(status, namespaces));

    let mut table = Table::of("Namespaces (dcache namespace list)", namespaces)
        .text("NAME", 0, |ns| ns.spec.name.clone())
        .text_cells("STATE", 1, &state)
        .text("MATCH", 7, matches)
        .number("OPS/S", 4, format_count, |ns| Some(sample(ns)?.ops_per_second))
        .number("HIT%", 3, percent, |ns| sample(ns)?.hit_ratio)
        .number_cells("EVICT/S", 1, &|ns| alarming(sample(ns).map(|sample| sample.evictions_per_second)))
        .number_cells("OOM/S", 5, &|ns| alarming(sample(ns).map(|sample| sample.errors_per_second)))
        .number("EVICTED", 10, format_count, |ns| Some(ns.stats.evictions as f64))
        .number("KEYS", 2, format_count, |ns| Some(keys.as_ref()?.get(&ns.spec.name) as f64))
        .number("WITH REPLICAS", 13, format_count, |ns| Some(ns.stats.items as f64))
        .number("MEMORY", 6, size, |ns| Some(ns.stats.memory_used_bytes as f64))
        .number("MAX/NODE", 2, size, |ns| Some(ns.spec.memory_max_bytes? as f64))
        .number_cells("USED", 2, &|ns| meter(&app.theme, sample(ns).map(|sample| sample.memory), 4));
    if namespaces.iter().any(|ns| ns.stats.compression.is_some()) {
        table = table.number("ZSTD", 2, |ratio| format!("{ratio:.1}x"), |ns| Some(ns.stats.compression?.ratio));
        table =
            table.number("ZSTD CPU%", 3, percent, |ns| Some(ns.stats.compression.and(sample(ns))?.compression_cores));
    }
    table
        .text("EVICTION", 9, |ns| policy(&ns.stats))
        .number("TTL", 12, duration, |ns| Some(ns.spec.default_ttl_ms? as f64))
        .text("CONSISTENCY", 11, |ns| ns.spec.consistency.to_string())
        .targets(|ns| (ns.spec.name.clone(), Target::Namespace(ns.spec.name.clone())))
        .or_else("none")
        .without(namespaces.first().map_or(&[], |ns| &ns.missing))
}

pub fn of_node(report: &NodeReport) -> Table {
    let mut namespaces: Vec<_> = report.namespaces.iter().collect();
    namespaces.sort_by_key(|namespace| std::cmp::Reverse(namespace.memory_used_bytes));
    Table::of("Memory by namespace, with replicas", &namespaces)
        .text("NAME", 0, |ns| ns.name.clone())
        .text("EVICTION", 4, |ns| policy(ns))
        .number("ENTRIES", 3, format_count, |ns| Some(ns.items as f64))
        .number("MEMORY", 1, size, |ns| Some(ns.memory_used_bytes as f64))
        .number("EVICTED", 2, format_count, |ns| Some(ns.evictions as f64))
        .targets(|ns| (ns.name.clone(), Target::None))
        .or_else("none")
}

/// Formats the eviction policy. For `auto`, appends the chosen policy if all nodes agree on it.
fn policy(namespace: &NamespaceStats) -> String {
    match namespace.chosen.first().filter(|first| namespace.chosen.iter().all(|other| other.policy == first.policy)) {
        Some(choice) => format!("{}:{}", namespace.eviction, choice.policy),
        None => namespace.eviction.to_string(),
    }
}
