//! The Replication screen: the lag between each pair of nodes, replica counts, and recent failovers.

use crate::app::{App, seen_of};
use crate::theme::Meaning;
use dcache_protocol::control::{ClusterEvent, ClusterStatus, EventKind, LinkLag, NodeStatus};
use dcache_protocol::size::{format_count, format_size};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

/// Lag at which a link is highlighted, because a failover could lose a significant number of writes to an eventual
/// namespace.
const LATE_MS: u64 = 1000;

pub fn draw(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    if status.replicas == 0 {
        let text = " this cluster has no replicas: if a node fails, its data is lost";
        return frame.render_widget(Paragraph::new(text).block(app.theme.block("Replication")), area);
    }
    let rows = u16::try_from(status.nodes.len()).unwrap_or(u16::MAX).saturating_add(3);
    let least = if area.height >= 20 { 8 } else { 6 };
    let top = rows.min(area.height.saturating_sub(least));
    let [top, bottom] = Layout::vertical([Constraint::Length(top), Constraint::Min(0)]).areas(area);
    draw_matrix(app, status, frame, top);
    let [bottom, log] = match bottom.height > rows + 4 {
        true => Layout::vertical([Constraint::Length(rows.max(7)), Constraint::Min(0)]).areas(bottom),
        false => [bottom, Rect::ZERO],
    };
    draw_log(app, frame, log);
    if area.width < 100 {
        return draw_replicas(app, status, frame, bottom);
    }
    let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).areas(bottom);
    draw_replicas(app, status, frame, left);
    draw_counters(app, status, frame, right);
}

/// Draws the recent events that concern primaries and replicas, newest first.
fn draw_log(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let is_about_replicas = |event: &&ClusterEvent| {
        !matches!(
            event.kind,
            EventKind::NodeMoved
                | EventKind::NodeChanged
                | EventKind::NamespaceSet
                | EventKind::NamespaceDeleted
                | EventKind::SettingsChanged
        )
    };
    let lines: Vec<Line<'_>> = match &app.log {
        None => vec![Line::from(" loading ...")],
        Some(Err(why)) => vec![Line::styled(format!(" error: {why}"), app.theme.style(Meaning::Critical))],
        Some(Ok(log)) => {
            let events = log.iter().rev().filter(is_about_replicas).take(usize::from(area.height)).map(seen_of);
            events.flat_map(|seen| super::event_lines(app, &seen, area.width)).collect()
        }
    };
    frame.render_widget(Paragraph::new(lines).block(app.theme.block("Failovers and replicas (dcache events)")), area);
}

fn lag(node: &NodeStatus, to: &str) -> Option<LinkLag> {
    node.report.as_ref()?.replication.links.iter().find(|link| link.node == to).cloned()
}

/// Draws the lag matrix, with a row per primary and as many replica columns as fit.
fn draw_matrix(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let name = |node: &NodeStatus, width: usize| super::short(&node.name, width, &app.theme);
    let columns = (usize::from(area.width).saturating_sub(2 + 14) / 11).min(status.nodes.len());
    let shown = &status.nodes[..columns];
    let head: String = shown.iter().map(|node| format!("{:>11}", name(node, 10))).collect();
    let mut lines = vec![Line::from(format!(" {:<12}{head}", "FROM \\ TO"))];
    for from in &status.nodes {
        let cell = |to: &NodeStatus| match (from.serves(), lag(from, &to.name)) {
            (false, _) => "?".to_string(),
            (true, None) => "-".to_string(),
            (true, Some(link)) => format!("{}{}", link.lag_ms, if link.lag_ms >= LATE_MS { "!" } else { "" }),
        };
        let cells: String = shown.iter().map(|to| format!("{:>11}", cell(to))).collect();
        let is_late = shown.iter().any(|to| lag(from, &to.name).is_some_and(|link| link.lag_ms >= LATE_MS));
        let meaning = match (from.serves(), is_late) {
            (false, _) => Meaning::Critical,
            (true, true) => Meaning::Warning,
            (true, false) => Meaning::Plain,
        };
        lines.push(Line::styled(format!(" {:<12}{cells}", name(from, 12)), app.theme.style(meaning)));
    }
    let title = if columns < status.nodes.len() { "Lag, ms (widen for all columns)" } else { "Lag, ms" };
    frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), area);
}

fn draw_replicas(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let title = format!("Replicas  {} of {} partitions fully in sync", status.partitions_in_sync, status.partitions);
    let head = format!(" {:<12}{:>9}{:>9}{:>9}{:>10}", "NODE", "SERVES", "COPIES", "IN SYNC", "BUILDS");
    let mut lines = vec![Line::styled(head, app.theme.style(Meaning::Dim))];
    let available = usize::from(area.height).saturating_sub(3);
    let shown = if status.nodes.len() > available { available.saturating_sub(1) } else { status.nodes.len() };
    lines.extend(status.nodes.iter().take(shown).map(|node| {
        let builds: u64 =
            status.nodes.iter().filter_map(|from| lag(from, &node.name)).map(|link| u64::from(link.building)).sum();
        Line::from(format!(
            " {:<12}{:>9}{:>9}{:>9}{:>10}",
            super::short(&node.name, 12, &app.theme),
            node.partitions,
            node.backups,
            node.backups_in_sync,
            builds
        ))
    }));
    if shown < status.nodes.len() {
        lines.push(Line::from(format!(" and {} more", status.nodes.len() - shown)));
    }
    frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), area);
}

fn draw_counters(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let reports = || status.nodes.iter().filter(|node| node.serves()).filter_map(|node| node.report.as_ref());
    let sum = |metric: fn(&dcache_protocol::control::ReplicationStats) -> u64| -> u64 {
        reports().map(|report| metric(&report.replication)).sum()
    };
    let behind: u64 = reports().flat_map(|report| &report.replication.links).map(|link| link.entries).sum();
    let lines = [
        ("unreplicated entries", format_count(behind as f64)),
        ("replication log", format_size(sum(|r| r.log_bytes))),
        ("partitions promoted", format_count(sum(|r| r.taken_over) as f64)),
        ("entries lost in failovers", format_count(sum(|r| r.discarded) as f64)),
        ("messages resent", format_count(sum(|r| r.overflowed) as f64)),
    ];
    let lines: Vec<Line<'_>> =
        lines.into_iter().map(|(what, value)| Line::from(format!(" {what:<28}{value:>10}"))).collect();
    frame.render_widget(Paragraph::new(lines).block(app.theme.block("Since node startup")), area);
}
