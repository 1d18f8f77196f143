//! The tables with a row per node, and those of one node. A node that does not respond shows dashes.

use super::{duration, meter, ms, or_dash, percent, size, whole};
use crate::app::App;
use crate::history::{memory_share, p99_us};
use crate::table::{Builder, Cell, Table, Target};
use crate::theme::Meaning;
use crate::widget::bars::sparkline;
use dcache_protocol::control::{LinkLag, NodeReport, NodeStatus};
use dcache_protocol::size::format_count;
use dcache_protocol::text::counted;
use dcache_protocol::{NodeState, Share};

/// Lag at which a link is highlighted, because a failover could lose a significant number of writes to an eventual
/// namespace.
const LATE_MS: f64 = 1000.0;

/// Maximum number of replica columns in the lag table.
const LAG_COLUMNS_MAX: usize = 32;

pub fn nodes(app: &App) -> Table {
    let sample = |node: &NodeStatus| app.history.nodes.get(&node.name)?.latest().filter(|_| app.serves(node));
    let (trend_width, meter_width) = if app.size.width >= 140 { (24, 12) } else { (10, 4) };
    let trend = |node: &NodeStatus| {
        let values = app.history.nodes.get(&node.name).map(|ring| ring.last(trend_width, |s| Some(s.ops_per_second)));
        let text = sparkline(&app.theme, &values.unwrap_or_default(), trend_width, None);
        Cell {
            text,
            value: sample(node).map(|s| s.ops_per_second),
            meaning: Meaning::Series(app.colour_of(&node.name)),
        }
    };
    let role = |node: &NodeStatus| if node.leader { Some("leader") } else { node.voter.then_some("voter") };

    per_node(app, format!("Nodes ({})", app.nodes().len()))
        .text("ZONE", 7, |node| or_dash(Some(&node.zone)))
        .text_cells("STATE", 1, &|node| {
            let (word, meaning) = state(app, node);
            Cell::text(&format!("{} {word}", app.theme.mark(meaning))).styled(meaning)
        })
        .text("ROLE", 10, |node| or_dash(role(node).filter(|_| app.is_current())))
        .number("PART", 8, whole, |node| app.is_current().then_some(node.partitions.into()))
        .number("OPS/S", 4, format_count, |node| Some(sample(node)?.ops_per_second))
        .number_cells("TREND", 6, &trend)
        .number("HIT%", 3, percent, |node| sample(node)?.hit_ratio)
        .number("P50ms", 11, ms, |node| Some(app.report(node)?.recent_latency()?.p50_us))
        .number("P99ms", 2, ms, |node| p99_us(app.report(node)?))
        .number("MEMORY", 9, size, |node| Some(app.report(node)?.memory_used_bytes as f64))
        .number_cells("USED", 5, &|node| meter(&app.theme, app.report(node).map(memory_share), meter_width))
        .number("CONN", 12, format_count, |node| Some(app.report(node)?.connections as f64))
        .number("UPTIME", 13, duration, |node| Some(app.report(node)?.uptime_ms as f64))
        .or_else("no nodes")
}

/// Returns each node's share of the partitions, requests and keys.
pub fn owners(app: &App) -> Table {
    let ops =
        |node: &NodeStatus| app.report(node).and(app.history.nodes.get(&node.name)?.latest()).map(|s| s.ops_per_second);
    let share = |value: &dyn Fn(&NodeStatus) -> Option<f64>| app.nodes().iter().filter_map(value).sum::<f64>().max(1.0);
    let partitions = share(&|node| Some(node.partitions.into()));
    let all_ops = share(&ops);
    let width = (usize::from(app.size.width) / 7).min(30);

    per_node(app, "Balance".into())
        .number("PRIMARY", 1, whole, |node| Some(node.partitions.into()))
        .number("REPLICA", 4, whole, |node| Some(node.backups.into()))
        .number_cells("PARTITIONS", 2, &|node| meter(&app.theme, Some(f64::from(node.partitions) / partitions), width))
        .number_cells("REQUESTS", 3, &|node| meter(&app.theme, ops(node).map(|ops| ops / all_ops), width))
        .number("KEYS", 5, format_count, |node| Some(app.report(node)?.items as f64))
        .number("MEMORY", 6, size, |node| Some(app.report(node)?.memory_used_bytes as f64))
        .or_else("no nodes")
}

/// Returns the replication lag, with a row per primary and a column per replica.
pub fn lag(app: &App) -> Table {
    let cell = |lag: Option<u64>| match lag.map(|ms| ms as f64) {
        Some(ms) if ms >= LATE_MS => Cell::number(Some(ms), |ms| format!("{ms}!")).styled(Meaning::Warning),
        lag => Cell::number(lag, whole),
    };
    let mut table = per_node(app, "Lag of each node's replicas, ms".into())
        .number_cells("WORST", 1, &|from| cell(links(app, from).iter().map(|link| link.lag_ms).max()));
    for to in app.nodes().iter().take(LAG_COLUMNS_MAX) {
        let lag = |from: &NodeStatus| links(app, from).iter().find(|link| link.node == to.name).map(|link| link.lag_ms);
        table = table.number_cells(&format!("on {}", to.name), 2, &|from| cell(lag(from)));
    }
    table.or_else("no nodes")
}

pub fn replicas(app: &App) -> Table {
    let (in_sync, all) = app.status.as_ref().map_or((0, 0), |status| (status.partitions_in_sync, status.partitions));
    let mut building = std::collections::BTreeMap::<&str, f64>::new();
    for link in app.nodes().iter().flat_map(|from| links(app, from)) {
        *building.entry(&link.node).or_default() += f64::from(link.building);
    }

    let stat = |node: &NodeStatus, value: fn(&NodeReport) -> u64| Some(value(app.report(node)?) as f64);
    per_node(app, format!("Replicas  {in_sync} of {all} partitions fully in sync"))
        .number("PRIMARY", 1, whole, |node| Some(node.partitions.into()))
        .number("REPLICA", 1, whole, |node| Some(node.backups.into()))
        .number("IN SYNC", 1, whole, |node| Some(node.backups_in_sync.into()))
        .number("SYNCING", 1, whole, |node| building.get(node.name.as_str()).copied().or(Some(0.0)))
        .number("UNREPLICATED", 3, format_count, |node| {
            stat(node, |r| r.replication.links.iter().map(|link| link.entries).sum())
        })
        .number("LOG", 4, size, |node| stat(node, |r| r.replication.log_bytes))
        .number("PROMOTED", 5, format_count, |node| stat(node, |r| r.replication.taken_over))
        .number_cells("LOST WRITES", 2, &|node| super::alarming(stat(node, |r| r.replication.discarded)))
        .number("RESENT", 6, format_count, |node| stat(node, |r| r.replication.overflowed))
        .or_else("no nodes")
}

pub fn commands(report: &NodeReport) -> Table {
    let each = report.commands.iter().map(|command| (command.name.as_str(), &command.latency));
    let mut recent: Vec<_> = [("all", &report.latency)].into_iter().chain(each).filter(|row| row.1.count > 0).collect();
    recent.extend(report.forwarded_latency.as_ref().map(|latency| ("forwarded", latency)));

    Table::of("Latency by command, last 10 s (ms)", &recent)
        .text("COMMAND", 0, |row| row.0.into())
        .number("P50", 2, ms, |row| Some(row.1.p50_us))
        .number("P99", 1, ms, |row| Some(row.1.p99_us))
        .number("P99.9", 4, ms, |row| Some(row.1.p999_us))
        .number("MAX", 3, ms, |row| Some(row.1.max_us))
        .targets(|row| (row.0.into(), Target::None))
        .or_else("no requests")
}

/// Returns a node's state label and its severity.
pub fn state(app: &App, node: &NodeStatus) -> (&'static str, Meaning) {
    if !app.is_current() {
        return ("unknown", Meaning::Warning);
    }
    let is_worked_on = node.maintenance_until_unix_ms > 0;
    match (node.state, node.reachable) {
        (NodeState::Down, _) if is_worked_on => ("away", Meaning::Warning),
        (NodeState::Down, _) => ("down", Meaning::Critical),
        (NodeState::Up, false) => ("silent", Meaning::Critical),
        (NodeState::Up, true) if node.restarted => ("starts", Meaning::Warning),
        (NodeState::Up, true) if is_worked_on => ("maint.", Meaning::Warning),
        (NodeState::Up, true) => match node.share {
            Share::Full => ("up", Meaning::Good),
            Share::Joined => ("joined", Meaning::Warning),
            Share::Drained if node.partitions > 0 || node.backups > 0 => ("drains", Meaning::Warning),
            Share::Drained => ("drained", Meaning::Warning),
        },
    }
}

/// Describes a node that is in maintenance, newly joined, draining or drained. Returns `None` for any other node.
pub fn describe_state(node: &NodeStatus) -> Option<String> {
    if node.maintenance_until_unix_ms > 0 {
        return Some(format!("in maintenance until {}Z", super::clock(node.maintenance_until_unix_ms)));
    }
    match node.share {
        Share::Full => None,
        Share::Joined => Some("joined, no partitions yet: dcache cluster add".into()),
        Share::Drained if node.partitions > 0 || node.backups > 0 => Some(format!(
            "draining: still holds {} and {}",
            counted(node.partitions, "partition"),
            counted(node.backups, "replica")
        )),
        Share::Drained => Some("drained: acts only as a proxy".into()),
    }
}

/// Starts a table with a row per node.
fn per_node(app: &App, title: String) -> Builder<'_, NodeStatus> {
    Table::of(title, app.nodes())
        .text_cells("NODE", 0, &|node| Cell::text(&node.name).styled(Meaning::Series(app.colour_of(&node.name))))
        .targets(|node| (node.name.clone(), Target::Node(node.name.clone())))
        .meanings(|node| if app.is_current() && !node.serves() { Meaning::Critical } else { Meaning::Plain })
}

fn links<'a>(app: &App, from: &'a NodeStatus) -> &'a [LinkLag] {
    app.report(from).map_or(&[], |report| &report.replication.links)
}
