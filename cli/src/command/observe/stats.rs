//! `dcache stats`: shows statistics for one node, or summed over all nodes that responded.
//!
//! Rates and totals can be summed, but percentiles cannot. Each cluster-wide latency percentile is therefore that of
//! the slowest node, and is labeled as such. If a node does not respond, the totals are incomplete, so the command
//! names the node and exits with code 9.

use super::{errors, key_usage, misses};
use crate::args::observe::{Section, StatsArgs as Args};
use crate::command::cluster::node;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::format_us;
use dcache_app::output::{Column, Output, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{
    ClusterStatus, CommandSummary, Envelope, KeyCounts, Latency, LinkLag, NamespaceStats, NodeReport, NodeStatus,
    ReplicaLag, ReplicationStats, Window,
};
use dcache_protocol::size::{format_count, format_size};
use dcache_protocol::text::counted;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

const SECTIONS: [Section; 6] =
    [Section::Rates, Section::Latency, Section::Memory, Section::Replication, Section::Commands, Section::Namespaces];

pub async fn stats(app: &App, args: &Args) -> Result<Exit> {
    let alone = args.sections.iter().find_map(|section| Some((section, section.alone()?)));
    if let Some((section, name)) = alone {
        if args.sections.len() > 1 || args.watch.is_some() || args.node.is_some() {
            return Err(CliError::usage(format!(
                "the {name} section cannot be combined with other sections, --node or --watch"
            ))
            .hint(format!("run it on its own: dcache stats {name}")));
        }
        return match section {
            Section::Clients => key_usage::clients(app).await,
            Section::Errors => errors::run(app).await,
            _ => misses::run(app).await,
        };
    }

    if is_describing(app) {
        let fields = [
            "cluster",
            "node",
            "atUnixMs",
            "rates",
            "latency",
            "memory",
            "clients",
            "replication",
            "commands",
            "namespaces",
            "missing",
        ];
        app.out.describe(&[], "Stats", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    if args.prometheus {
        return prometheus(app, &control, args.node.as_deref()).await;
    }
    let Some(interval) = args.watch else {
        let (status, keys) = fetch(app, args, &control).await?;
        let summary = Summary::of(&status, keys, args.node.as_deref())?;
        print(app, args, &summary, false)?;
        return Ok(warn_missing_nodes(app, &summary));
    };
    watch(app, args, &control, interval).await
}

/// Fetches the status and, if the cluster's namespace table will be printed, its key counts.
async fn fetch(app: &App, args: &Args, control: &Control) -> Result<(ClusterStatus, Option<KeyCounts>)> {
    let has_namespaces = args.sections.is_empty() || args.sections.contains(&Section::Namespaces);
    if !has_namespaces || app.out.is_machine() || args.node.is_some() {
        return Ok((control.cluster().await?, None));
    }

    let (status, namespaces) = tokio::try_join!(control.cluster(), control.namespaces())?;
    let keys = KeyCounts::new(&status, &namespaces);
    Ok((status, Some(keys)))
}

async fn prometheus(app: &App, control: &Control, node: Option<&str>) -> Result<Exit> {
    let text = match node {
        None => control.metrics().await?,
        Some(name) => {
            let status = control.cluster().await?;
            let endpoint = control.beside(&node::find(&status, name)?.addresses.control);
            app.control_at(&[endpoint], app.global.timeout)?.metrics().await?
        }
    };
    app.out.data(text.as_bytes())?;
    Ok(Exit::Ok)
}

async fn watch(app: &App, args: &Args, control: &Control, interval: Duration) -> Result<Exit> {
    loop {
        match fetch(app, args, control).await {
            Ok((status, keys)) => {
                if app.out.is_terminal && !app.out.is_machine() {
                    // Move the cursor to the top left and clear the screen.
                    app.out.data(b"\x1b[H\x1b[2J")?;
                }
                let summary = Summary::of(&status, keys, args.node.as_deref())?;
                print(app, args, &summary, true)?;
                warn_missing_nodes(app, &summary);
            }
            Err(error) => app.out.error(&error),
        }
        tokio::time::sleep(interval).await;
    }
}

fn warn_missing_nodes(app: &App, summary: &Summary) -> Exit {
    if summary.missing.is_empty() {
        return Exit::Ok;
    }
    app.out.status(&format!("results are incomplete: no response from {}", clean(&summary.missing.join(", "))));
    Exit::Partial
}

/// The statistics to display, which are also the machine-readable output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    cluster: String,
    /// The node's name, if the statistics cover a single node.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    at_unix_ms: u64,
    rates: Vec<Window>,
    latency: Latency,
    memory: MemoryRow,
    clients: ClientTotals,
    replication: ReplicationTotals,
    commands: Vec<Calls>,
    namespaces: Vec<NamespaceStats>,
    /// Nodes whose statistics are not included.
    missing: Vec<String>,
    #[serde(skip)]
    keys: Option<KeyCounts>,
    #[serde(skip)]
    forwarded_latency: Latency,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemoryRow {
    used_bytes: u64,
    limit_bytes: u64,
    resident_bytes: u64,
    items: u64,
    evictions: u64,
    expirations: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ClientTotals {
    connections: u64,
    connections_total: u64,
    connections_rejected: u64,
    buffer_bytes: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReplicationTotals {
    log_bytes: u64,
    taken_over: u64,
    discarded: u64,
    overflowed: u64,
    compared: u64,
    copied: u64,
    sync_bytes: u64,
    links: Vec<LinkOf>,
    behind: Vec<ReplicaLagRow>,
}

/// The lag of one replica behind the primary `from`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReplicaLagRow {
    from: String,
    #[serde(flatten)]
    lag: ReplicaLag,
}

/// The combined lag of the replicas on one node behind the primary `from`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LinkOf {
    from: String,
    #[serde(flatten)]
    lag: LinkLag,
}

impl ReplicationTotals {
    fn of(reports: &[&NodeReport]) -> ReplicationTotals {
        let sum = |metric: fn(&ReplicationStats) -> u64| reports.iter().map(|r| metric(&r.replication)).sum();
        let links = |report: &&NodeReport| -> Vec<LinkOf> {
            let link = |lag: &LinkLag| LinkOf { from: report.name.clone(), lag: lag.clone() };
            report.replication.links.iter().map(link).collect()
        };
        let behind = |report: &&NodeReport| -> Vec<ReplicaLagRow> {
            let replica = |lag: &ReplicaLag| ReplicaLagRow { from: report.name.clone(), lag: lag.clone() };
            report.replication.behind.iter().map(replica).collect()
        };
        ReplicationTotals {
            log_bytes: sum(|r| r.log_bytes),
            taken_over: sum(|r| r.taken_over),
            discarded: sum(|r| r.discarded),
            overflowed: sum(|r| r.overflowed),
            compared: sum(|r| r.compared),
            copied: sum(|r| r.copied),
            sync_bytes: sum(|r| r.sync_bytes),
            links: reports.iter().flat_map(links).collect(),
            behind: reports.iter().flat_map(behind).collect(),
        }
    }
}

#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Calls {
    name: String,
    calls: u64,
    errors: u64,
    /// The slowest node's p99 latency over the last 10 seconds, in microseconds.
    p99_us: f64,
}

impl Summary {
    fn of(status: &ClusterStatus, keys: Option<KeyCounts>, name: Option<&str>) -> Result<Summary> {
        let nodes: Vec<&NodeStatus> = match name {
            Some(name) => vec![node::find(status, name)?],
            None => status.nodes.iter().collect(),
        };
        let reports: Vec<&NodeReport> = nodes.iter().filter_map(|node| node.report.as_ref()).collect();
        let missing = nodes.iter().filter(|node| node.report.is_none()).map(|node| node.name.clone()).collect();
        let sum = |metric: fn(&NodeReport) -> u64| reports.iter().map(|report| metric(report)).sum();

        Ok(Summary {
            cluster: status.name.clone(),
            node: name.map(Into::into),
            at_unix_ms: status.at_unix_ms,
            rates: rates(&reports),
            latency: slowest(reports.iter().map(|report| &report.latency)),
            memory: MemoryRow {
                used_bytes: sum(|r| r.memory_used_bytes),
                limit_bytes: nodes.iter().map(|node| node.memory_limit_bytes).sum(),
                resident_bytes: sum(|r| r.resident_bytes),
                items: sum(|r| r.items),
                evictions: sum(|r| r.traffic.evictions),
                expirations: sum(|r| r.traffic.expirations),
            },
            clients: ClientTotals {
                connections: sum(|r| r.connections),
                connections_total: sum(|r| r.connections_total),
                connections_rejected: sum(|r| r.connections_rejected),
                buffer_bytes: sum(|r| r.buffer_bytes),
            },
            replication: ReplicationTotals::of(&reports),
            commands: calls(&reports),
            namespaces: namespaces(&reports),
            missing,
            keys,
            forwarded_latency: slowest(reports.iter().filter_map(|report| report.forwarded_latency.as_ref())),
        })
    }
}

/// Sums the nodes' rates for each time window. Skips a window that some node does not have yet, because it would look
/// like a drop in traffic.
fn rates(reports: &[&NodeReport]) -> Vec<Window> {
    let Some(first) = reports.first() else { return Vec::new() };
    let names = first.windows.iter().map(|window| window.name.as_str());
    let summed = names.filter_map(|name| {
        let mut sum = Window { name: name.into(), ..Window::default() };
        for report in reports {
            let window = report.windows.iter().find(|window| window.name == name)?;
            sum.seconds = sum.seconds.max(window.seconds);
            sum.ops_per_second += window.ops_per_second;
            let served = window.served_per_second.unwrap_or(window.ops_per_second);
            sum.served_per_second = Some(sum.served_per_second.unwrap_or_default() + served);
            sum.hits_per_second += window.hits_per_second;
            sum.misses_per_second += window.misses_per_second;
            sum.errors_per_second += window.errors_per_second;
            sum.evictions_per_second += window.evictions_per_second;
            sum.expirations_per_second += window.expirations_per_second;
            sum.bytes_in_per_second += window.bytes_in_per_second;
            sum.bytes_out_per_second += window.bytes_out_per_second;
        }
        Some(sum)
    });
    summed.collect()
}

fn slowest<'a>(latencies: impl Iterator<Item = &'a Latency>) -> Latency {
    latencies.fold(Latency::default(), |sum, one| Latency {
        count: sum.count + one.count,
        p50_us: sum.p50_us.max(one.p50_us),
        p90_us: sum.p90_us.max(one.p90_us),
        p99_us: sum.p99_us.max(one.p99_us),
        p999_us: sum.p999_us.max(one.p999_us),
        max_us: sum.max_us.max(one.max_us),
    })
}

fn calls(reports: &[&NodeReport]) -> Vec<Calls> {
    let mut by_name: BTreeMap<&str, Calls> = BTreeMap::new();
    for stats in reports.iter().flat_map(|report| &report.commands) {
        let CommandSummary { name, calls, errors, latency } = stats;
        let sum = by_name.entry(name).or_insert_with(|| Calls { name: name.clone(), ..Calls::default() });
        sum.calls += calls;
        sum.errors += errors;
        sum.p99_us = sum.p99_us.max(latency.p99_us);
    }
    let mut sums: Vec<Calls> = by_name.into_values().collect();
    // Sort by call count, descending. The sort is stable, so ties stay in name order.
    sums.sort_by_key(|calls| std::cmp::Reverse(calls.calls));
    sums
}

fn namespaces(reports: &[&NodeReport]) -> Vec<NamespaceStats> {
    let mut by_name: BTreeMap<&str, NamespaceStats> = BTreeMap::new();
    for stats in reports.iter().flat_map(|report| &report.namespaces) {
        let sum = by_name.entry(&stats.name).or_insert_with(|| NamespaceStats {
            name: stats.name.clone(),
            eviction: stats.eviction,
            ..NamespaceStats::default()
        });
        sum.add(stats);
        sum.memory_max_bytes = match (sum.memory_max_bytes, stats.memory_max_bytes) {
            (sum, Some(max)) => Some(sum.unwrap_or(0) + max),
            (sum, None) => sum,
        };
    }
    by_name.into_values().collect()
}

fn print(app: &App, args: &Args, summary: &Summary, is_stream: bool) -> Result<()> {
    let out = &app.out;
    if !out.is_machine() {
        return print_text(out, args, summary);
    }

    // In watch mode, print one line per refresh, even with `-o json`.
    let is_line = is_stream && out.format != Format::Yaml;
    match args.sections.as_slice() {
        [Section::Memory] if is_line => out.json_line(&Envelope::new("MemoryStats", &summary.memory)),
        [Section::Memory] => out.object("MemoryStats", &summary.memory),
        [Section::Latency] if is_line => out.json_line(&Envelope::new("LatencyStats", &summary.latency)),
        [Section::Latency] => out.object("LatencyStats", &summary.latency),
        [Section::Replication] if is_line => out.json_line(&Envelope::new("ReplicationStats", &summary.replication)),
        [Section::Replication] => out.object("ReplicationStats", &summary.replication),
        [Section::Rates] if !is_stream => out.list("RateList", &summary.rates),
        [Section::Commands] if !is_stream => out.list("CommandList", &summary.commands),
        [Section::Namespaces] if !is_stream => out.list("NamespaceFiguresList", &summary.namespaces),
        _ if is_line => out.json_line(&Envelope::new("Stats", summary)),
        _ => out.object("Stats", summary),
    }
}

fn print_text(out: &Output, args: &Args, summary: &Summary) -> Result<()> {
    let of = match &summary.node {
        Some(node) => format!("{} in cluster {}", clean(node), clean(&summary.cluster)),
        None => clean(&summary.cluster),
    };
    if !out.is_bare() {
        out.line(&paint(Style::Bold, &of))?;
    }

    let sections = if args.sections.is_empty() { &SECTIONS[..] } else { &args.sections[..] };
    sections.iter().try_for_each(|section| match section {
        Section::Rates => print_rates(out, summary),
        Section::Latency => print_latency(out, summary),
        Section::Memory => print_memory(out, summary),
        Section::Replication => print_replication(out, &summary.replication),
        Section::Commands => print_calls(out, &summary.commands),
        Section::Namespaces => print_namespaces(out, summary),
        // These sections are handled separately in `stats`.
        Section::Clients | Section::Misses | Section::Errors => Ok(()),
    })
}

fn print_rates(out: &Output, summary: &Summary) -> Result<()> {
    type Getter = fn(&Window) -> String;
    let rows: [(&str, Getter); 7] = [
        ("", |w| w.name.clone()),
        // For a node, show the requests that it served. For the cluster, show the requests that clients sent.
        match summary.node {
            Some(_) => ("ops/s", |w| format_count(w.served_per_second.unwrap_or(w.ops_per_second))),
            None => ("ops/s", |w| format_count(w.ops_per_second)),
        },
        ("hit ratio", |w| w.hit_ratio().map_or_else(|| "-".into(), |ratio| format!("{:.1}%", ratio * 100.0))),
        ("errors/s", |w| format_count(w.errors_per_second)),
        ("evictions/s", |w| format_count(w.evictions_per_second)),
        ("in/s", |w| format_size(w.bytes_in_per_second as u64)),
        ("out/s", |w| format_size(w.bytes_out_per_second as u64)),
    ];
    for (name, metric) in rows {
        let cells: String = summary.rates.iter().map(|window| format!("{:>12}", metric(window))).collect();
        out.line(&format!("{name:12}{cells}"))?;
    }
    Ok(())
}

fn print_latency(out: &Output, summary: &Summary) -> Result<()> {
    let (latency, whose) = match summary.node {
        None => (&summary.latency, "   (slowest node)"),
        Some(_) if summary.latency.count == 0 => (&summary.forwarded_latency, "   (forwarded requests)"),
        Some(_) => (&summary.latency, ""),
    };
    if latency.count == 0 {
        return out.line("latency     no requests in the last 10 s");
    }
    out.line(&format!(
        "latency     p50 {}   p90 {}   p99 {}   p99.9 {}   max {}{whose}",
        format_us(latency.p50_us),
        format_us(latency.p90_us),
        format_us(latency.p99_us),
        format_us(latency.p999_us),
        format_us(latency.max_us)
    ))
}

fn print_memory(out: &Output, summary: &Summary) -> Result<()> {
    let memory = &summary.memory;
    let clients = &summary.clients;
    let share = match memory.limit_bytes {
        0 => 0.0,
        limit => memory.used_bytes as f64 * 100.0 / limit as f64,
    };

    out.line(&format!(
        "memory      {} / {}   {share:.0}%   {}   evicted {}   expired {}   resident {}",
        format_size(memory.used_bytes),
        format_size(memory.limit_bytes),
        counted(format_count(memory.items as f64), "key"),
        format_count(memory.evictions as f64),
        format_count(memory.expirations as f64),
        format_size(memory.resident_bytes)
    ))?;
    out.line(&format!(
        "clients     {} connected   {} in total   {} rejected   buffers {}",
        clients.connections,
        clients.connections_total,
        clients.connections_rejected,
        format_size(clients.buffer_bytes)
    ))
}

const LINK_COLUMNS: &[Column] = &[
    Column::new("FROM", "primary node"),
    Column::new("TO", "replica node"),
    Column::new("IN SYNC", "number of in-sync replicas, which can be promoted").number(),
    Column::new("SYNCING", "number of replicas that are still syncing").number(),
    Column::new("BEHIND", "log entries that in-sync replicas have not acknowledged").number(),
    Column::new("LAG", "age of the oldest unacknowledged entry").number(),
];

/// Prints the replication section, or nothing if there are no replicas.
fn print_replication(out: &Output, replication: &ReplicationTotals) -> Result<()> {
    if replication.links.is_empty() {
        return Ok(());
    }

    out.line(&format!(
        "replication log {}   promotions {}   discarded {}   resent {}",
        format_size(replication.log_bytes),
        format_count(replication.taken_over as f64),
        format_count(replication.discarded as f64),
        format_count(replication.overflowed as f64)
    ))?;
    if replication.sync_bytes > 0 {
        out.line(&format!(
            "syncs       incremental {}   full {}   transferred {}",
            replication.compared,
            replication.copied,
            format_size(replication.sync_bytes)
        ))?;
    }

    let mut table = Table::new(LINK_COLUMNS);
    for LinkOf { from, lag } in &replication.links {
        table.row(vec![
            clean(from),
            clean(&lag.node),
            lag.in_sync.to_string(),
            lag.building.to_string(),
            format_count(lag.entries as f64),
            format!("{} ms", lag.lag_ms),
        ]);
    }
    out.table(&table)?;

    // Skip replicas with no unacknowledged entries. The table above already counts those that are still syncing.
    let mut behind: Vec<&ReplicaLagRow> = replication.behind.iter().filter(|replica| replica.lag.entries > 0).collect();
    behind.sort_by_key(|replica| Reverse((replica.lag.lag_ms, replica.lag.entries)));
    if behind.is_empty() {
        return Ok(());
    }

    let mut table = Table::new(REPLICA_COLUMNS);
    for ReplicaLagRow { from, lag } in behind.into_iter().take(REPLICAS_SHOWN) {
        table.row(vec![
            lag.partition.to_string(),
            clean(from),
            clean(&lag.node),
            if lag.in_sync { "in sync" } else { "syncing" }.into(),
            format_count(lag.entries as f64),
            format!("{} ms", lag.lag_ms),
        ]);
    }
    out.table(&table)
}

/// Maximum number of lagging replicas to list in the table. JSON output has more for each node.
const REPLICAS_SHOWN: usize = 10;

const REPLICA_COLUMNS: &[Column] = &[
    Column::new("PARTITION", "partition number; lists up to 10, most lagging first"),
    Column::new("FROM", "primary node"),
    Column::new("TO", "replica node"),
    Column::new("STATE", "whether the replica is in sync"),
    Column::new("BEHIND", "log entries that the replica has not acknowledged").number(),
    Column::new("LAG", "age of the oldest unacknowledged entry").number(),
];

const CALL_COLUMNS: &[Column] = &[
    Column::new("COMMAND", "command name"),
    Column::new("CALLS", "number of calls since the nodes started").number(),
    Column::new("ERRORS", "number of calls that failed").number(),
    Column::new("P99", "99th percentile latency on the slowest node").number(),
];

fn print_calls(out: &Output, calls: &[Calls]) -> Result<()> {
    let mut table = Table::new(CALL_COLUMNS);
    for one in calls {
        let p99 = if one.p99_us > 0.0 { format_us(one.p99_us) } else { "-".into() };
        table.row(vec![clean(&one.name), one.calls.to_string(), one.errors.to_string(), p99]);
    }
    out.table(&table)
}

const NAMESPACE_COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("KEYS", "number of keys, excluding replicas; - with --node").number(),
    Column::new("WITH REPLICAS", "number of keys, including replicas").number(),
    Column::new("MEM", "memory used, including replicas").number(),
    Column::new("HITS", "number of cache hits").number(),
    Column::new("MISSES", "number of cache misses").number(),
    Column::new("EVICTED", "number of keys evicted").number(),
    Column::new("INVALIDATED", "number of keys invalidated by tag or prefix").number().wide(),
    Column::new("STALE", "number of hits that returned a stale value").number().wide(),
    Column::new("LEASES", "number of refresh leases granted to clients").number().wide(),
];

fn print_namespaces(out: &Output, summary: &Summary) -> Result<()> {
    let mut table = Table::new(NAMESPACE_COLUMNS);
    for one in &summary.namespaces {
        table.row(vec![
            clean(&one.name),
            summary.keys.as_ref().map_or_else(|| "-".into(), |keys| format_count(keys.get(&one.name) as f64)),
            format_count(one.items as f64),
            format_size(one.memory_used_bytes),
            format_count(one.hits as f64),
            format_count(one.misses as f64),
            format_count(one.evictions as f64),
            format_count(one.invalidations as f64),
            format_count(one.stale_hits as f64),
            format_count(one.leases as f64),
        ]);
    }
    out.table(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(ops: f64, windows: &[&str], p99_us: f64) -> NodeReport {
        let window = |name: &&str| Window { name: (*name).into(), ops_per_second: ops, ..Window::default() };
        NodeReport {
            windows: windows.iter().map(window).collect(),
            latency: Latency { count: 1, p99_us, ..Latency::default() },
            commands: vec![CommandSummary { name: "get".into(), calls: 3, ..CommandSummary::default() }],
            ..NodeReport::default()
        }
    }

    #[test]
    fn rates_are_summed_and_percentiles_take_maximum() {
        let (a, b) = (report(10.0, &["now", "1m"], 500.0), report(5.0, &["now"], 900.0));
        let both = [&a, &b];
        let summed = rates(&both);
        assert_eq!(summed.len(), 1, "a window that one node does not have yet is skipped");
        assert_eq!(summed[0].ops_per_second, 15.0);
        assert_eq!(slowest(both.iter().map(|r| &r.latency)).p99_us, 900.0);
        assert_eq!(calls(&both), [Calls { name: "get".into(), calls: 6, errors: 0, p99_us: 0.0 }]);
        assert!(rates(&[]).is_empty());
    }
}
