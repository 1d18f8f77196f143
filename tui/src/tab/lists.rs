//! The layouts of the screens that consist mainly of tables.

use super::{below_table, chart_areas, grid, table};
use crate::app::App;
use crate::table::Pane;
use crate::widget::chart::{self, Series};
use dcache_protocol::control::ClusterStatus;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::widgets::Paragraph;

/// Minimum width for two tables side by side.
const WIDE: u16 = 120;

pub fn draw_focused(app: &App, frame: &mut Frame<'_>, area: Rect) {
    if let Some(pane) = app.focused() {
        table::draw(app, pane, frame, area);
    }
}

pub fn draw_keys(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let areas = if area.width >= WIDE {
        let halves = grid(area, 1, 2);
        [vec![halves[0]], grid(halves[1], 2, 1)].concat()
    } else {
        grid(area, 1, 3)
    };
    draw_each(app, &areas, frame);
}

pub fn draw_replication(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    if status.replicas == 0 {
        let text = " this cluster has no replicas: if a node fails, its data is lost";
        return frame.render_widget(Paragraph::new(text).block(app.theme.block("Replication")), area);
    }
    let height = fitted(status.nodes.len(), area.height / if area.height >= 20 { 3 } else { 2 });
    draw_each(app, &Layout::vertical([height, height, Constraint::Min(0)]).split(area), frame);
}

pub fn draw_clients(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let height = fitted(app.table(Pane::Clients).rows.len() + 1, area.height / 2);
    draw_each(app, &Layout::vertical([height, Constraint::Min(0)]).split(area), frame);
}

pub fn draw_slow_log(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let height = fitted(app.table(Pane::Large).rows.len() + 1, area.height / 3);
    draw_each(app, &Layout::vertical([Constraint::Min(0), height]).split(area), frame);
}

pub fn draw_namespaces(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let namespaces = app.table(Pane::Namespaces);
    let [top, bottom] = below_table(area, namespaces.rows.len() + usize::from(namespaces.warning.is_some()), 6);
    table::draw(app, Pane::Namespaces, frame, top);
    let selected = app.selected(Pane::Namespaces).and_then(|row| app.history.namespaces.get_key_value(&row.id));
    let Some((label, samples)) = selected else { return };
    let metrics = [chart::OPS, chart::EVICTIONS, chart::HITS, chart::MEMORY];
    for (colour, (metric, area)) in metrics.into_iter().zip(chart_areas(bottom, metrics.len())).enumerate() {
        chart::draw(app, metric.name, metric, &[Series { label, colour, samples }], frame, area);
    }
}

fn draw_each(app: &App, areas: &[Rect], frame: &mut Frame<'_>) {
    for (pane, area) in app.screen.panes().iter().zip(areas) {
        table::draw(app, *pane, frame, *area);
    }
}

/// Returns the height of a table of `rows` rows, up to `max` lines.
fn fitted(rows: usize, max: u16) -> Constraint {
    Constraint::Length((rows + 3).min(max.into()) as u16)
}
