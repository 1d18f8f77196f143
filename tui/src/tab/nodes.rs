//! The Nodes screen: the full node table, or one node's throughput, command latency, memory and traffic.

use super::{below_table, chart_areas, grid};
use crate::app::App;
use crate::rows::nodes::{describe_state, state};
use crate::table::Pane;
use crate::theme::{Meaning, SERIES};
use crate::widget::chart::{self, Metric, Series};
use crate::widget::table;
use dcache_protocol::control::{NodeReport, NodeStatus};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::counted_as;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

const METRICS: [Metric; 6] = [chart::OPS, chart::P99, chart::MEMORY, chart::HITS, chart::EVICTIONS, chart::ERRORS];

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let Some(node) = app.opened_node() else { return draw_with_charts(app, Pane::Nodes, &METRICS, frame, area) };

    let identity = identity(app, node);
    let [head, body] = Layout::vertical([Constraint::Length(identity.len() as u16), Constraint::Min(1)]).areas(area);
    frame.render_widget(Paragraph::new(identity), head);

    let Some(report) = app.report(node) else {
        frame.render_widget(Paragraph::new(lost(app, node)).block(app.theme.block("No metrics")), body);
        return;
    };

    let [charts, tables, bottom] = match body.height {
        ..18 => Layout::vertical([Constraint::Length(0), Constraint::Fill(1), Constraint::Length(5)]),
        _ => Layout::vertical([Constraint::Fill(3), Constraint::Fill(2), Constraint::Length(5)]),
    }
    .areas(body);
    draw_charts(app, std::slice::from_ref(node), &METRICS[..4], frame, charts);
    for (pane, area) in [Pane::NodeCommands, Pane::NodeNamespaces].into_iter().zip(grid(tables, 2, 1)) {
        table::draw(app, pane, frame, area);
    }
    frame.render_widget(Paragraph::new(totals(report)).block(app.theme.block("Memory and traffic")), bottom);
}

/// Draws a table of nodes and, below it, charts of as many nodes around the selected one as there are colours.
pub fn draw_with_charts(app: &App, pane: Pane, metrics: &[Metric], frame: &mut Frame<'_>, area: Rect) {
    let [top, bottom] = below_table(area, app.nodes().len(), 6);
    table::draw(app, pane, frame, top);
    let selected = app.selected(pane).map_or(0, |row| app.colour_of(&row.id));
    draw_charts(
        app,
        app.nodes().chunks(SERIES.len()).nth(selected / SERIES.len()).unwrap_or_default(),
        metrics,
        frame,
        bottom,
    );
}

fn draw_charts(app: &App, nodes: &[NodeStatus], metrics: &[Metric], frame: &mut Frame<'_>, area: Rect) {
    let rings = nodes.iter().filter_map(|node| app.history.nodes.get_key_value(&node.name));
    let series: Vec<_> =
        rings.map(|(label, samples)| Series { label, colour: app.colour_of(label), samples }).collect();
    for (metric, area) in metrics.iter().zip(chart_areas(area, metrics.len())) {
        chart::draw(app, metric.name, *metric, &series, frame, area);
    }
}

fn identity(app: &App, node: &NodeStatus) -> Vec<Line<'static>> {
    let (state, meaning) = state(app, node);
    let up =
        node.report.as_ref().map(|report| format!("  up {}", format_duration_ms(report.uptime_ms))).unwrap_or_default();
    let role = if node.leader { "  metadata leader" } else { "" };

    let mut lines = vec![
        Line::styled(
            format!(
                " Nodes > {}  {} {state}{role}  v{}{up}  esc back",
                node.name,
                app.theme.mark(meaning),
                node.version
            ),
            app.theme.style(meaning),
        ),
        Line::from(format!(
            "   gateway {}  cluster {}  control {}",
            node.addresses.gateway, node.addresses.cluster, node.addresses.control
        )),
    ];

    let words = describe_state(node);
    lines.extend(words.map(|words| Line::styled(format!("   {words}"), app.theme.style(Meaning::Warning))));
    lines
}

fn lost(app: &App, node: &NodeStatus) -> Vec<Line<'static>> {
    let seen = match app.history.last_seen.get(&node.name) {
        _ if node.restarted => node.absence().into(),
        _ if !app.is_current() => "the node's state is unknown".into(),
        Some(at) => format!("last seen {} s ago", app.now.saturating_sub(*at).as_secs()),
        None => "no response since the dashboard was opened".into(),
    };
    let mut lines = vec![Line::styled(
        format!(" {} {seen}", app.theme.mark(Meaning::Critical)),
        app.theme.style(Meaning::Critical),
    )];
    lines.extend(node.error.iter().map(|why| Line::from(format!("   {why}"))));
    if !app.is_current() {
        return lines;
    }

    let ranges: Vec<String> = node.slot_ranges.iter().take(8).map(ToString::to_string).collect();
    if node.slots > 0 {
        lines.push(Line::from(format!(
            "   {} not served: {}",
            counted_as(node.slots, "slot is", "slots are"),
            ranges.join(", ")
        )));
    }
    if !node.restarted {
        lines.push(Line::from("   restart it with its data directory"));
    }
    lines
}

fn totals(report: &NodeReport) -> String {
    let traffic = &report.traffic;
    let now = report.windows.iter().find(|window| window.name == "now");
    let [used, limit, resident, buffers] =
        [report.memory_used_bytes, report.memory_limit_bytes, report.resident_bytes, report.buffer_bytes]
            .map(format_size);
    let [received, sent] = [now.map(|now| now.bytes_in_per_second), now.map(|now| now.bytes_out_per_second)]
        .map(|rate| rate.map_or("-".into(), |bytes| format_size(bytes as u64)));

    let count = |count: u64| format_count(count as f64);
    let [clients, accepted, refused] =
        [report.connections, report.connections_total, report.connections_rejected].map(count);
    let [forwarded, failed, served, expired] =
        [traffic.forwarded, traffic.forward_errors, traffic.served_for_peers, traffic.expirations].map(count);

    format!(
        " memory {used} / {limit}  resident {resident}  buffers {buffers}\n \
         clients {clients}  accepted {accepted}  refused {refused}  in {received}/s  out {sent}/s\n \
         forwarded {forwarded}  failed {failed}  served for other nodes {served}  expired {expired}"
    )
}
