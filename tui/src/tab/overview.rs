//! The Overview screen: charts of the cluster, the node table, sources, findings and recent events.
//!
//! On a small terminal, the charts shrink to lines of text before the node table loses any space.

use super::{event_lines, grid, percent, table};
use crate::app::App;
use crate::history::Sample;
use crate::rows::ms;
use crate::table::Pane;
use crate::theme::Meaning;
use crate::widget::bars::sparkline;
use crate::widget::chart::{self, Metric, Series};
use crate::widget::wrap::wrap;
use dcache_protocol::control::{ClusterStatus, Latency, Severity};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::source::{SourceState, SourceStatus};
use dcache_protocol::text::counted;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

/// Maximum number of lines for sources.
const SOURCE_ROWS_MAX: usize = 4;

pub fn draw(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let notes = if area.height < 14 { 0 } else { (area.height / 4).max(6) };
    let table = u16::try_from(status.nodes.len()).unwrap_or(u16::MAX).saturating_add(3);
    let sources = source_lines(app, status);
    let source_rows = sources.len() as u16;
    let tiles = area.height.saturating_sub(notes).saturating_sub(table).saturating_sub(source_rows);
    let [top, middle, below_nodes, bottom] = Layout::vertical([
        Constraint::Length(if tiles < 7 { 2 } else { tiles }),
        Constraint::Min(3),
        Constraint::Length(source_rows),
        Constraint::Length(notes),
    ])
    .areas(area);

    let second = if top.height >= 12 { top.height / 2 } else { 1 };
    let rows: [Rect; 2] = Layout::vertical([Constraint::Fill(1), Constraint::Length(second)]).areas(top);
    let areas = rows.into_iter().flat_map(|row| grid(row, 2, 1));
    for (colour, (tile, area)) in tile_texts(app, status).iter().zip(areas).enumerate() {
        draw_tile(app, tile, colour, frame, area);
    }

    table::draw(app, Pane::Nodes, frame, middle);
    frame.render_widget(Paragraph::new(sources), below_nodes);

    let findings = findings(app, status);
    let shares = if findings.is_empty() {
        [0, 100]
    } else if area.width < 100 {
        [100, 0]
    } else {
        [50, 50]
    };
    let [left, right] = Layout::horizontal(shares.map(Constraint::Percentage)).areas(bottom);
    draw_findings(app, findings, frame, left);
    draw_events(app, frame, right);
}

/// Returns a line with the state and lag of each source, worst first, and at most [`SOURCE_ROWS_MAX`] lines.
fn source_lines(app: &App, status: &ClusterStatus) -> Vec<Line<'static>> {
    let mut sources: Vec<&SourceStatus> = status.sources.iter().filter(|_| app.is_current()).collect();
    sources.sort_by_key(|source| std::cmp::Reverse((source.state, source.lag_ms.unwrap_or(0) / 1000)));

    let line = |source: &&SourceStatus| {
        let meaning = if source.state == SourceState::Streaming { Meaning::Good } else { Meaning::Warning };
        let lag = source.lag_ms.map_or("-".into(), format_duration_ms);
        let changes = counted(format_count(source.changes as f64), "change");
        let text =
            format!(" {} source {}  {}  lag {lag}  {changes}", app.theme.mark(meaning), source.name, source.state);

        Line::styled(text, app.theme.style(meaning))
    };
    let mut lines: Vec<Line<'static>> = sources.iter().map(line).collect();

    if lines.len() > SOURCE_ROWS_MAX {
        let hidden = lines.split_off(SOURCE_ROWS_MAX - 1).len();
        lines.push(Line::from(format!("   and {hidden} more: dcache source list")));
    }
    lines
}

/// A cluster-wide metric with its current values.
struct Tile {
    metric: Metric,
    short: String,
    /// Further values for a wide chart.
    more: String,
}

fn tile_texts(app: &App, status: &ClusterStatus) -> [Tile; 4] {
    let sample = app.history.cluster.latest().filter(|_| app.is_current());
    let rate = |metric: fn(&Sample) -> f64| sample.as_ref().map_or("-".into(), |s| format_count(metric(s)));
    let reports = || status.nodes.iter().filter(|node| app.serves(node)).filter_map(|node| node.report.as_ref());
    // Show dashes instead of zeros if no node responds.
    let known = |text: String| if reports().next().is_some() { text } else { "-".into() };

    let (used, limit) = reports().fold((0, 0), |(u, l), r| (u + r.memory_used_bytes, l + r.memory_limit_bytes));
    let share = if limit == 0 { "-".into() } else { format!("{:.0}", used as f64 / limit as f64 * 100.0) };
    let used = known(format_size(used));
    let limit = known(format_size(limit));

    // Percentiles cannot be combined across nodes, so show the worst node's and label the tile accordingly.
    let worst = |metric: fn(&Latency) -> f64| {
        let busy = reports().map(|report| &report.latency).filter(|latency| latency.count > 0);
        busy.map(metric).reduce(f64::max).map_or("-".into(), ms)
    };

    let hit = sample.as_ref().and_then(|s| s.hit_ratio);
    let items = known(format_count(reports().map(|r| r.items).sum::<u64>() as f64));
    let ops = rate(|s| s.ops_per_second);
    let p50 = worst(|l| l.p50_us);
    let p99 = worst(|l| l.p99_us);
    let evicted = rate(|s| s.evictions_per_second);
    let expired = rate(|s| s.expirations_per_second);

    [
        (chart::OPS, format!("ops/s {ops}"), format!("errors {}/s", rate(|s| s.errors_per_second))),
        (chart::P99, format!("p50 {p50} p99 {p99} ms"), format!("p99.9 {}  (p99 of worst node)", worst(|l| l.p999_us))),
        (chart::HITS, format!("hit {} %", percent(hit)), format!("{} in {used}", counted(items, "key"))),
        (chart::MEMORY, format!("mem {share} % of {limit}"), format!("evict {evicted}/s  expire {expired}/s")),
    ]
    .map(|(metric, short, more)| Tile { metric, short, more })
}

fn draw_tile(app: &App, Tile { metric, short, more }: &Tile, colour: usize, frame: &mut Frame<'_>, area: Rect) {
    let samples = &app.history.cluster;
    let width = usize::from(area.width);

    if area.height == 1 {
        let width = width.saturating_sub(26);
        let bars = sparkline(&app.theme, &samples.last(width, metric.value), width, metric.top);
        let line = Span::raw(format!("  {short:<22} ")) + Span::styled(bars, app.theme.style(Meaning::Series(colour)));
        return frame.render_widget(line, area);
    }

    let title = if short.len() + more.len() + 6 <= width { &format!("{short}  {more}") } else { short };
    chart::draw(app, title, *metric, &[Series { label: "", colour, samples }], frame, area);
}

/// Returns a one-line summary of the operation in progress. If there is none, returns the number of moving partitions,
/// if any.
pub fn operation(status: &ClusterStatus) -> Option<(Meaning, String)> {
    let moving = match status.partitions_moving {
        0 => String::new(),
        moving => format!(", {} moving", counted(moving, "partition")),
    };
    let Some(brief) = &status.operation else {
        let text = moving.strip_prefix(", ").map(str::to_string);
        return text.map(|text| (Meaning::Plain, text));
    };

    let of = if brief.nodes.is_empty() { String::new() } else { format!(" of {}", brief.nodes.join(", ")) };
    let held = brief.held.as_ref().map(|held| format!(", held: {held}")).unwrap_or_default();
    let meaning = if brief.held.is_some() { Meaning::Warning } else { Meaning::Plain };
    let done = brief.moves_done;
    let total = brief.moves_total;
    Some((meaning, format!("{} {}{of} {}: {done}/{total} moves{moving}{held}", brief.kind, brief.id, brief.state)))
}

fn findings(app: &App, status: &ClusterStatus) -> Vec<(Meaning, String)> {
    if !app.is_current() {
        let hints: &[&str] = match app.needs_login {
            true => &["press q, then run: dcache login"],
            false => {
                &["check that nodes are up, and read their logs", "try another node: dcache top --endpoint HOST:PORT"]
            }
        };
        return hints.iter().map(|hint| (Meaning::Plain, hint.to_string())).collect();
    }

    let mut summary: Vec<(Meaning, String)> = operation(status).into_iter().collect();
    for finding in &status.findings {
        let meaning = match finding.level {
            Severity::Critical => Meaning::Critical,
            Severity::Warning => Meaning::Warning,
            Severity::Info => Meaning::Plain,
        };
        let hint = finding.hint.as_ref().map(|hint| format!(": {hint}")).unwrap_or_default();
        summary.push((meaning, format!("{}{hint}", finding.message)));
    }
    summary.extend(status.open_nodes().map(|open| (Meaning::Warning, open)));
    summary
}

fn draw_findings(app: &App, summary: Vec<(Meaning, String)>, frame: &mut Frame<'_>, area: Rect) {
    let block = app.theme.block(format!("Needs attention ({}, dcache doctor)", summary.len()));
    let available = usize::from(area.width).saturating_sub(4);
    let lines = |(meaning, text): (Meaning, String)| {
        let lines = wrap(&format!("{} {text}", app.theme.mark(meaning)), available, 2).into_iter();
        lines.map(move |line| Line::styled(format!(" {line}"), app.theme.style(meaning)))
    };
    let lines: Vec<Line<'_>> = summary.into_iter().flat_map(lines).collect();
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

fn draw_events(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let newest = app.events().into_iter().take(usize::from(area.height));
    let mut lines: Vec<Line<'_>> = newest.flat_map(|seen| event_lines(app, &seen, area.width)).collect();
    if lines.is_empty() {
        lines.push(Line::from(" no events yet"));
    }
    frame.render_widget(Paragraph::new(lines).block(app.theme.block("Events, newest first")), area);
}
