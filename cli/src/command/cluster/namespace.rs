//! `dcache namespace`: manages groups of keys that have their own policy. Changes apply to all nodes.

pub(super) mod change;
mod flags;
pub(super) mod persistence;

use crate::args::namespace::NamespaceVerb;
use change::{delete, edit, set};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{ClusterStatus, KeyCounts, NamespaceStatus, PolicyChoice};
use dcache_protocol::namespace::{Inheritable, NamespaceSpecs, Reads, source_of};
use dcache_protocol::size::{format_count, format_exact_duration_ms, format_size};
use dcache_protocol::text::counted_as;
use dcache_protocol::time::rfc3339;
use dcache_protocol::{Consistency, EvictionScope, NamespaceSpec, Persist, Placement};

pub async fn run(app: &App, verb: NamespaceVerb) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with spec", "figures", "missing (nodes that did not respond)"];
        app.out.describe(COLUMNS, "NamespaceList, Namespace", &fields)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    match verb {
        NamespaceVerb::List => list(app, &control).await,
        NamespaceVerb::Show(args) => show(app, &control, &args.name).await,
        NamespaceVerb::Set(args) => set(app, &control, &args).await,
        NamespaceVerb::Edit(args) => edit(app, &control, &args.name).await,
        NamespaceVerb::Delete(args) => delete(app, &control, &args.name, args.dry_run).await,
    }
}

/// Width of the labels of `namespace show`.
const LABEL_WIDTH: usize = "stale-while-revalidate".len();

const COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("MATCH", "key prefix or database that the namespace matches"),
    Column::new("EVICTION", "eviction policy"),
    Column::new("CONSISTENCY", "consistency level"),
    Column::new("READS", "nodes that serve reads, and their maximum staleness").wide(),
    Column::new("STRONG-READ", "mechanism that makes a strong read return the latest value").wide(),
    Column::new("MIN-IN-SYNC", "number of in-sync nodes that a write needs, including the primary").number().wide(),
    Column::new("MINORITY-WRITES", "whether a primary without a quorum accepts writes").wide(),
    Column::new("REPLICAS", "number of replicas, or - for the cluster's replica count").number().wide(),
    Column::new("KEYS", "number of keys, excluding replicas; approximate while replicas are syncing").number(),
    Column::new("STORED", "size of keys and values, including replicas").number().wide(),
    Column::new("MEM", "memory used on all nodes, including replicas").number(),
    Column::new("MEMORY-MAX", "memory limit per node").number(),
    Column::new("MEMORY-MIN", "memory per node that other namespaces cannot take").number().wide(),
    Column::new("DEFAULT-TTL", "TTL for writes that do not specify one").number(),
    Column::new("MAX-TTL", "maximum TTL").number(),
    Column::new("TTL-JITTER", "maximum random reduction of a TTL").number().wide(),
    Column::new("STALE-WHILE-REVALIDATE", "time that an expired value is served while one client refreshes it")
        .number()
        .wide(),
    Column::new("LEASE", "time that a client has to refresh a value").number().wide(),
    Column::new("REFRESH-AHEAD", "time before expiry at which a refresh starts").number().wide(),
    Column::new("FILL-GUARD", "longest time from a miss to its write").number().wide(),
    Column::new("SOURCE-LAG", "maximum lag of the data source after an invalidation").number().wide(),
    Column::new("TAGS", "rules that derive tags from key names").wide(),
    Column::new("PERSIST", "schedule for writing keys to disk").wide(),
    Column::new("HIT", "hit ratio since the nodes started").number(),
    Column::new("EVICTED", "number of keys evicted").number(),
    Column::new("EXPIRED", "number of keys expired").number().wide(),
    Column::new("REFUSED", "number of writes rejected for lack of memory").number().wide(),
];

/// Formats a namespace as a table row.
fn cells(namespace: &NamespaceStatus, cluster: &ClusterStatus, keys: u64) -> Vec<String> {
    let spec = &namespace.spec;
    let stats = &namespace.stats;
    let none = || "-".to_string();
    let lookups = stats.hits + stats.misses;
    let hit = match lookups {
        0 => none(),
        _ => format!("{:.1}%", stats.hits as f64 * 100.0 / lookups as f64),
    };

    vec![
        clean(&spec.name),
        spec.matches.as_ref().map_or_else(|| "everything else".into(), |matches| clean(&matches.to_string())),
        spec.eviction.to_string(),
        spec.consistency.to_string(),
        reads(spec),
        if spec.consistency == Consistency::Strong { spec.strong_read.to_string() } else { none() },
        spec.min_in_sync.unwrap_or(1).to_string(),
        spec.minority_writes.to_string(),
        spec.replicas.map_or_else(none, |replicas| replicas.to_string()),
        format_count(keys as f64),
        format_size(stats.stored_bytes),
        format_size(stats.memory_used_bytes),
        spec.memory_max_bytes.map_or_else(none, a_node),
        spec.memory_min_bytes.map_or_else(none, a_node),
        spec.default_ttl_ms.map_or_else(none, format_exact_duration_ms),
        spec.max_ttl_ms.map_or_else(none, format_exact_duration_ms),
        spec.ttl_jitter_percent.map_or_else(none, format_percent),
        spec.grace_ms.map_or_else(none, format_exact_duration_ms),
        spec.lease().map_or_else(none, format_exact_duration_ms),
        spec.ahead_ms.map_or_else(none, format_exact_duration_ms),
        spec.fills_ms.map_or_else(none, format_exact_duration_ms),
        spec.settle_ms.map_or_else(none, format_exact_duration_ms),
        if spec.tags.is_empty() { none() } else { clean(&spec.tags.join(" ")) },
        effective_persist(spec, cluster).map_or_else(none, |persist| persist.to_string()),
        hit,
        format_count(stats.evictions as f64),
        format_count(stats.expirations as f64),
        format_count(stats.refused as f64),
    ]
}

/// Returns the persistence mode that applies. A cluster with replicas does not save unreplicated keys.
fn effective_persist(spec: &NamespaceSpec, cluster: &ClusterStatus) -> Option<Persist> {
    if spec.replicas == Some(0) && cluster.replicas > 0 { Some(Persist::Off) } else { spec.persist }
}

async fn count_keys(control: &Control, name: &str) -> Result<u64> {
    let (status, namespaces) = tokio::try_join!(control.cluster(), control.namespaces())?;
    Ok(KeyCounts::new(&status, &namespaces).get(name))
}

/// Formats a per-node limit, labeled to distinguish it from the cluster-wide memory usage next to it.
fn a_node(bytes: u64) -> String {
    format!("{} per node", format_size(bytes))
}

fn reads(spec: &NamespaceSpec) -> String {
    match spec.reads {
        Reads::Primary => spec.reads.to_string(),
        Reads::Any | Reads::Zone => {
            format!(
                "{}, at most {} stale",
                spec.reads,
                format_exact_duration_ms(spec.max_staleness().as_millis() as u64)
            )
        }
    }
}

async fn list(app: &App, control: &Control) -> Result<Exit> {
    let namespaces = control.namespaces().await?;
    if app.out.is_machine() {
        app.out.list("NamespaceList", &namespaces)?;
    } else {
        let status = control.cluster().await?;
        let keys = KeyCounts::new(&status, &namespaces);
        let mut table = Table::new(COLUMNS);
        for namespace in &namespaces {
            table.row(cells(namespace, &status, keys.get(&namespace.spec.name)));
        }
        app.out.table(&table)?;
    }
    Ok(namespaces.first().map_or(Exit::Ok, |first| warn_missing_nodes(app, first)))
}

/// Prints a warning and returns [`Exit::Partial`] if the statistics of any node are missing.
fn warn_missing_nodes(app: &App, namespace: &NamespaceStatus) -> Exit {
    if namespace.missing.is_empty() {
        return Exit::Ok;
    }
    app.out.status(&format!("statistics are incomplete: no response from {}", clean(&namespace.missing.join(", "))));
    Exit::Partial
}

async fn show(app: &App, control: &Control, name: &str) -> Result<Exit> {
    let namespace = find(control, name).await?;
    if app.out.is_machine() {
        app.out.object("Namespace", &namespace)?;
    } else if app.out.format == Format::Name {
        app.out.line(&clean(name))?;
    } else {
        app.out.line(&paint(Style::Bold, &clean(name)))?;
        let (status, all) = tokio::try_join!(control.cluster(), control.namespaces())?;
        let keys = KeyCounts::new(&status, &all).get(name);
        let specs: NamespaceSpecs = all.into_iter().map(|known| (known.spec.name.clone(), known.spec)).collect();
        let persist = effective_persist(&namespace.spec, &status);
        let effective = NamespaceSpec { persist, ..namespace.spec.clone() };
        let origin = |label: &str| origin(&specs, &effective, label);

        for (column, value) in COLUMNS.iter().zip(cells(&namespace, &status, keys)).skip(1) {
            let label = column.name.to_lowercase();
            app.out.line(&format!("  {label:LABEL_WIDTH$}  {value}{}", origin(&label)))?;
        }
        app.out.line(&format!("  {:LABEL_WIDTH$}  {}{}", "evict", eviction_scope(&namespace), origin("evict")))?;
        if namespace.spec.placement != Placement::default() {
            app.out.line(&format!("  {:LABEL_WIDTH$}  {}", "placement", namespace.spec.placement))?;
        }
        for line in compression(&namespace).into_iter().chain(chosen(&namespace.stats.chosen)) {
            app.out.line(&line)?;
        }
    }

    Ok(warn_missing_nodes(app, &namespace))
}

/// Says where the setting named `label` comes from, unless it is the namespace's own.
fn origin(specs: &NamespaceSpecs, spec: &NamespaceSpec, label: &str) -> String {
    let setting = Inheritable::ALL.into_iter().find(|setting| setting.name() == label);
    let Some(setting) = setting.filter(|setting| spec.inherits(*setting)) else { return String::new() };

    let initial = NamespaceSpec::initial();
    match source_of(specs, spec, setting) {
        _ if spec.inherited.is_none() => String::new(),
        source if !setting.is_same(spec, source.unwrap_or(&initial)) => " (needed by another setting)".into(),
        Some(source) => format!(" (inherited from {})", clean(&source.name)),
        None => String::new(),
    }
}

/// Describes the keys that may be evicted, and the size of the others.
fn eviction_scope(namespace: &NamespaceStatus) -> String {
    let spec = &namespace.spec;
    let scope = format!("{} ({})", spec.evict.name(), spec.maxmemory_policy());
    let bytes = format_size(namespace.stats.protected_bytes);

    match spec.evict {
        EvictionScope::All => scope,
        EvictionScope::Expiring => format!("{scope}; keys without a TTL take about {bytes}"),
        EvictionScope::Cached => format!("{scope}; data takes about {bytes}"),
    }
}

/// Describes the compression mode, and its effect and cost on all nodes.
fn compression(namespace: &NamespaceStatus) -> Vec<String> {
    let mode = format!("  {:LABEL_WIDTH$}  {}", "compress", namespace.spec.compress.name());
    let Some(stats) = &namespace.stats.compression else { return vec![mode] };

    let [original, stored, dictionaries] =
        [stats.original_bytes, namespace.stats.stored_bytes, stats.dictionary_bytes].map(format_size);
    let [compressed, items] = [stats.compressed_items, namespace.stats.items].map(|count| format_count(count as f64));
    let [compress, decompress, train] =
        [stats.compress_cpu_us, stats.decompress_cpu_us, stats.train_cpu_us].map(|us| us as f64 / 1e6);

    vec![
        format!("{mode}, ratio {:.2}: {original} stored in {stored}", stats.ratio),
        format!(
            "  {:LABEL_WIDTH$}  {compressed} of {}, including replicas; {dictionaries} of dictionaries",
            "",
            counted_as(items, "entry", "entries")
        ),
        format!(
            "  {:LABEL_WIDTH$}  CPU: {compress:.2}s to compress, {decompress:.2}s to decompress, {train:.2}s to train",
            ""
        ),
    ]
}

/// Describes the policy that `auto` eviction selected on each node, with the time and the reason.
fn chosen(choices: &[PolicyChoice]) -> Vec<String> {
    let mut lines = Vec::new();
    for choice in choices {
        let since = match choice.since_ms {
            None => "since startup".to_string(),
            Some(at_ms) => format!("since {}", rfc3339(at_ms)),
        };
        lines.push(format!("  {:LABEL_WIDTH$}  {} on {} {since}", "auto", choice.policy, clean(&choice.node)));
        lines.push(format!("  {:LABEL_WIDTH$}  {}", "", clean(&choice.reason)));
    }
    lines
}

/// Fetches the namespace `name`. If there is none, the error suggests similar names.
async fn find(control: &Control, name: &str) -> Result<NamespaceStatus> {
    let mut all = control.namespaces().await?;
    match all.iter().position(|namespace| namespace.spec.name == name) {
        Some(index) => Ok(all.swap_remove(index)),
        None => Err(CliError::no_such("namespace", name, all.iter().map(|namespace| namespace.spec.name.as_str()))),
    }
}

fn format_percent(percent: u64) -> String {
    format!("{percent}%")
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::Eviction;

    #[test]
    fn auto_eviction_choice_is_reported_per_node() {
        let choice = |node: &str, since_ms| PolicyChoice {
            node: node.into(),
            policy: Eviction::Lhd,
            since_ms,
            reason: "it misses 0.2, lru 0.3".into(),
            ..PolicyChoice::default()
        };
        assert_eq!(
            chosen(&[choice("n1", None), choice("n2", Some(1_000))]),
            [
                "  auto                    lhd on n1 since startup",
                "                          it misses 0.2, lru 0.3",
                "  auto                    lhd on n2 since 1970-01-01T00:00:01.000Z",
                "                          it misses 0.2, lru 0.3",
            ]
        );
    }
}
