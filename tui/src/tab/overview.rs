//! The Overview screen: metric tiles, the node table, findings and recent events.
//!
//! On a small terminal, the tiles shrink to two lines before the node table loses any space.

use super::{event_lines, is_current, ms, percent, serves, table};
use crate::app::App;
use crate::history::Sample;
use crate::theme::Meaning;
use crate::widget::bars::{rows, sparkline};
use crate::widget::wrap::wrap;
use dcache_protocol::control::{ClusterStatus, Latency, Severity};
use dcache_protocol::size::{format_count, format_size};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

pub fn draw(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let tall = area.height >= 26 && area.width >= 100;
    let tiles = if tall { 7 } else { 2 };
    let least = match area.height {
        0..14 => 0,
        14..20 => 5,
        20..26 => 6,
        _ => 10,
    };
    // Give the rows that the table does not need to the findings and events panels.
    let table = u16::try_from(status.nodes.len()).unwrap_or(u16::MAX).saturating_add(3).max(6);
    let notes = area.height.saturating_sub(tiles).saturating_sub(table).max(least);
    let [top, middle, bottom] =
        Layout::vertical([Constraint::Length(tiles), Constraint::Min(3), Constraint::Length(notes)]).areas(area);
    let tiles = tile_texts(app, status);
    if tall {
        let areas: [Rect; 4] = Layout::horizontal([Constraint::Fill(1); 4]).areas(top);
        for (tile, area) in tiles.iter().zip(areas) {
            draw_tile(app, tile, frame, area);
        }
    } else {
        let half = usize::from(area.width / 2).saturating_sub(2);
        let pair =
            |a: &Tile, b: &Tile| Line::from(format!(" {:<half$} {}", one_line(app, a, half), one_line(app, b, half)));
        frame.render_widget(Paragraph::new(vec![pair(&tiles[0], &tiles[1]), pair(&tiles[2], &tiles[3])]), top);
    }
    table::draw(app, frame, middle);
    if notes > 0 {
        let wide = area.width >= 100;
        let areas: [Rect; 2] = match wide {
            true => Layout::horizontal([Constraint::Fill(1); 2]).areas(bottom),
            false => Layout::vertical([Constraint::Fill(1); 2]).areas(bottom),
        };
        if wide || notes >= 6 {
            draw_attention(app, status, frame, areas[0]);
            draw_events(app, frame, areas[1]);
        } else {
            draw_attention(app, status, frame, bottom);
        }
    }
}

struct Tile {
    title: &'static str,
    short: String,
    lines: [String; 2],
    values: Vec<Option<f64>>,
    /// The value of a full-height bar, or `None` to scale to the largest value.
    top: Option<f64>,
}

fn tile_texts(app: &App, status: &ClusterStatus) -> [Tile; 4] {
    let sample = app.cluster.latest().filter(|_| is_current(app));
    let of = |metric: fn(&Sample) -> Option<f64>| app.cluster.last(600, metric);
    let rate = |metric: fn(&Sample) -> f64| sample.as_ref().map_or("-".into(), |s| format_count(metric(s)));
    let reports = || status.nodes.iter().filter(|node| serves(app, node)).filter_map(|node| node.report.as_ref());
    // Show dashes instead of zeros if no node responds.
    let known = |text: String| if reports().next().is_some() { text } else { "-".into() };
    let (used, limit) = reports().fold((0, 0), |(u, l), r| (u + r.memory_used_bytes, l + r.memory_limit_bytes));
    let share = if limit == 0 { "-".into() } else { format!("{:.0}", used as f64 / limit as f64 * 100.0) };
    let (used, limit) = (known(format_size(used)), known(format_size(limit)));
    // Percentiles cannot be combined across nodes, so show the worst node's and label the tile accordingly.
    let worst = |metric: fn(&Latency) -> f64| {
        let busy = reports().map(|report| &report.latency).filter(|latency| latency.count > 0);
        busy.map(metric).reduce(f64::max).map_or("-".into(), ms)
    };
    let hit = sample.as_ref().and_then(|s| s.hit_ratio);
    let items = known(format_count(reports().map(|r| r.items).sum::<u64>() as f64));
    let ops = rate(|s| s.ops_per_second);
    let (p50, p99) = (worst(|l| l.p50_us), worst(|l| l.p99_us));
    [
        Tile {
            title: "Ops/s",
            short: format!("ops/s {ops}"),
            lines: [format!("{ops}/s"), format!("errors {}/s", rate(|s| s.errors_per_second))],
            values: of(|s| Some(s.ops_per_second)),
            top: None,
        },
        Tile {
            title: "Hit ratio",
            short: format!("hit {} %", percent(hit)),
            lines: [format!("{} %", percent(hit)), format!("{items} keys")],
            values: of(|s| s.hit_ratio),
            top: Some(1.0),
        },
        Tile {
            title: "Latency, worst node",
            short: format!("p50 {p50} p99 {p99} ms"),
            lines: [format!("p50 {p50} ms  p99 {p99} ms"), format!("p99.9 {} ms", worst(|l| l.p999_us))],
            values: of(|s| s.p99_us),
            top: None,
        },
        Tile {
            title: "Memory",
            short: format!("mem {share} % of {limit}"),
            lines: [
                format!("{used} / {limit}  {share} %"),
                format!(
                    "evict {}/s  expire {}/s",
                    rate(|s| s.evictions_per_second),
                    rate(|s| s.expirations_per_second)
                ),
            ],
            values: of(|s| Some(s.memory)),
            top: Some(1.0),
        },
    ]
}

fn one_line(app: &App, tile: &Tile, width: usize) -> String {
    let available = width.saturating_sub(23).min(20);
    format!("{:<22} {}", tile.short, sparkline(&app.theme, &tile.values, available, tile.top))
}

fn draw_tile(app: &App, tile: &Tile, frame: &mut Frame<'_>, area: Rect) {
    let block = app.theme.block(tile.title);
    let inner = block.inner(area);
    let width = usize::from(inner.width).saturating_sub(2);
    let height = usize::from(inner.height).saturating_sub(2);
    let mut lines: Vec<Line<'_>> = tile.lines.iter().map(|line| Line::from(format!(" {line}"))).collect();
    let bars = rows(&app.theme, &tile.values, width, height, tile.top);
    lines.extend(bars.into_iter().map(|row| Line::styled(format!(" {row}"), app.theme.style(Meaning::Good))));
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Returns a one-line summary of the operation in progress. If there is none, returns the number of moving partitions,
/// if any.
pub fn operation(status: &ClusterStatus) -> Option<(Meaning, String)> {
    let moving = match status.partitions_moving {
        0 => String::new(),
        moving => format!(", {moving} partitions moving"),
    };
    let Some(brief) = &status.operation else {
        let text = moving.strip_prefix(", ").map(str::to_string);
        return text.map(|text| (Meaning::Plain, text));
    };
    let of = if brief.nodes.is_empty() { String::new() } else { format!(" of {}", brief.nodes.join(", ")) };
    let held = brief.held.as_ref().map(|held| format!(", held: {held}")).unwrap_or_default();
    let meaning = if brief.held.is_some() { Meaning::Warning } else { Meaning::Plain };
    let (done, total) = (brief.moves_done, brief.moves_total);
    Some((meaning, format!("{} {}{of} {}: {done}/{total} moves{moving}{held}", brief.kind, brief.id, brief.state)))
}

fn draw_attention(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let block = app.theme.block("Needs attention");
    if !is_current(app) {
        let text = match app.needs_login {
            true => [" press q, then run: dcache login", ""],
            false => {
                [" check that nodes are up, and read their logs", " try another node: dcache top --endpoint HOST:PORT"]
            }
        };
        return frame.render_widget(Paragraph::new(text.map(Line::from).to_vec()).block(block), area);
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
    let (served, all) = (status.partitions_served, status.partitions);
    let leader = status.leader.as_deref().unwrap_or("unknown");
    let quorum = if status.quorum { "quorum" } else { "NO QUORUM" };
    summary.push((Meaning::Plain, format!("{served}/{all} partitions served, leader {leader}, {quorum}")));
    let (name, took) = (&status.reported_by, status.collected_in_ms);
    summary.push((Meaning::Plain, format!("reported by {name} in {took} ms")));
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
