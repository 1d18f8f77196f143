//! The Slots screen: a heat map of all partitions, details of the selected one, and partition counts per node.

use crate::app::{App, Click, MapColouring, PartitionPoll};
use crate::table::Pane;
use crate::theme::Meaning;
use crate::widget::slot_map::{self, Grid};
use dcache_protocol::size::{format_count, format_size};
use dcache_protocol::text::counted;
use dcache_protocol::{PartitionId, SLOTS};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let Some(partitions) = &app.partitions else {
        let text = match &app.partitions_error {
            _ if app.paused => "no partitions yet: paused, space resumes".into(),
            Some(why) => format!("no partitions: {why}"),
            None => "loading partitions ...".into(),
        };
        frame.render_widget(Paragraph::new(format!(" {text}")), area);
        return;
    };

    let [map, details, bottom] = split(app, area);
    draw_map(app, partitions, frame, map, details.is_empty());
    if !details.is_empty() {
        let title = format!("Partition {:04}", app.partition);
        let lines: Vec<Line<'_>> = details_of(partitions, app.partition).into_iter().map(Line::from).collect();
        frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), details);
    }
    if !bottom.is_empty() {
        super::table::draw(app, Pane::Owners, frame, bottom);
    }
}

/// Splits `area` into the map, details and owners panels. The last two are empty if they do not fit.
fn split(app: &App, area: Rect) -> [Rect; 3] {
    let nodes = app.status.as_ref().map_or(0, |status| status.nodes.len()).min(usize::from(u16::MAX) / 2) as u16;
    let owners = if area.height >= 30 { (nodes + 3).min(area.height / 3) } else { 0 };
    let [top, bottom] = Layout::vertical([Constraint::Min(5), Constraint::Length(owners)]).areas(area);
    let side = if (111..137).contains(&area.width) || area.width >= 175 { 38 } else { 0 };
    let [map, details] = Layout::horizontal([Constraint::Min(20), Constraint::Length(side)]).areas(top);
    [map, details, bottom]
}

/// Returns the layout of the heat map within `body`.
pub fn grid(app: &App, body: Rect) -> Grid {
    let [map, details, _] = split(app, body);
    let count = app.partitions.as_ref().map_or(0, |partitions| partitions.table.primary.len());
    grid_in(app, map, count, details.is_empty())
}

fn grid_in(app: &App, map: Rect, count: usize, with_details: bool) -> Grid {
    let inner = app.theme.block("").inner(map);
    let below = if with_details { 2 } else { 1 };
    Grid::fit(count, usize::from(inner.width).saturating_sub(7), usize::from(inner.height).saturating_sub(below))
}

fn draw_map(app: &App, partitions: &PartitionPoll, frame: &mut Frame<'_>, area: Rect, with_details: bool) {
    let count = partitions.table.primary.len();
    let what = match app.view {
        MapColouring::Ops => "ops/s",
        MapColouring::Memory => "memory",
        MapColouring::Keys => "keys",
        MapColouring::Owner => "owner",
    };
    let grid = grid_in(app, area, count, with_details);
    let per_cell = match (grid.group, app.view) {
        (1, _) => "1 cell = 1 partition".into(),
        (group, MapColouring::Owner) => format!("cell = first of {group}"),
        (group, _) => format!("cell = highest of {group}"),
    };
    let old = app.partitions_error.as_ref().map(|why| format!(", STALE: {why}")).unwrap_or_default();
    let moving = match partitions.table.moving.iter().filter(|is_moving| **is_moving).count() {
        0 => String::new(),
        moving => format!(", {moving} moving"),
    };
    let block = app.theme.block(format!("{what} of {count} partitions, {per_cell}{moving}{old}"));

    let hottest = (0..count).filter_map(|p| slot_map::value(partitions, app.view, p)).fold(0.0, f64::max);
    let selected = app.partition / grid.group;
    // Enlarge the cells to fill the panel.
    let wide = (usize::from(area.width).saturating_sub(9) / grid.columns).max(1);
    let tall = (usize::from(area.height).saturating_sub(4) / grid.rows.max(1)).max(1);
    let heat = app.theme.heat();

    let mut lines = Vec::new();
    for row in 0..grid.rows {
        let mut spans =
            vec![Span::styled(format!("{:>5} ", row * grid.columns * grid.group), app.theme.style(Meaning::Dim))];
        for cell in row * grid.columns..((row + 1) * grid.columns).min(count.div_ceil(grid.group)) {
            let picture = slot_map::cell(&app.theme, partitions, app.view, grid, cell, hottest);
            let meaning = match picture {
                slot_map::NOT_SERVED => Meaning::Critical,
                slot_map::MOVING => Meaning::Warning,
                _ if cell == selected => Meaning::Selected,
                _ if app.view == MapColouring::Owner => {
                    Meaning::Series(app.colour_of(owner(partitions, cell * grid.group)))
                }
                _ => Meaning::Heat(heat.iter().position(|symbol| *symbol == picture).unwrap_or_default()),
            };
            let mut style = app.theme.style(meaning);
            if cell == selected {
                style = style.add_modifier(ratatui::style::Modifier::REVERSED);
            }

            spans.push(Span::styled(picture.to_string().repeat(wide), style));
            let [x, y, width, height] = [7 + cell % grid.columns * wide, 1 + row * tall, wide, tall].map(|n| n as u16);
            app.on_click(Rect::new(area.x + x, area.y + y, width, height), Click::Partition(cell * grid.group));
        }

        lines.push(Line::from(spans.clone()));
        spans[0] = Span::raw("      ");
        lines.extend(vec![Line::from(spans); tall - 1]);
    }

    lines.push(match app.view {
        MapColouring::Owner => {
            let names = partitions.table.nodes.iter().enumerate();
            let letters: Vec<String> =
                names.take(8).map(|(i, name)| format!("{} {name}", slot_map::owner_letter(i as u16))).collect();
            Line::from(format!(" {}  > moving  X not served", letters.join("  ")))
        }
        _ => {
            let levels = heat
                .iter()
                .enumerate()
                .map(|(level, symbol)| Span::styled(symbol.to_string(), app.theme.style(Meaning::Heat(level))));
            [" ".into()]
                .into_iter()
                .chain(levels)
                .chain([" idle to hottest (log)  > moving  X not served".into()])
                .collect()
        }
    });
    if with_details {
        lines.push(Line::from(format!(" [{:04}] {}", app.partition, short_details(partitions, app.partition))));
    }

    frame.render_widget(Paragraph::new(lines).block(block), area);
}

fn owner(partitions: &PartitionPoll, partition: usize) -> &str {
    let index = partitions.table.primary.get(partition).copied().flatten();
    index.and_then(|index| partitions.table.nodes.get(usize::from(index))).map_or("none", String::as_str)
}

fn is_served(partitions: &PartitionPoll, partition: usize) -> bool {
    partitions.table.served.get(partition).copied().unwrap_or_default()
}

fn is_moving(partitions: &PartitionPoll, partition: usize) -> bool {
    partitions.table.moving.get(partition).copied().unwrap_or_default()
}

fn rate(partitions: &PartitionPoll, partition: usize) -> String {
    let ops = partitions.ops_per_second.get(partition).copied().flatten();
    ops.map_or("-".into(), |ops| format!("{}/s", format_count(ops)))
}

fn keys(partitions: &PartitionPoll, partition: usize) -> String {
    partitions.table.items.get(partition).map_or("-".into(), |items| format_count(*items as f64))
}

fn memory(partitions: &PartitionPoll, partition: usize) -> String {
    partitions.table.memory_bytes.get(partition).map_or("-".into(), |bytes| format_size(*bytes))
}

fn short_details(partitions: &PartitionPoll, partition: usize) -> String {
    if !is_served(partitions, partition) {
        return format!("owner {}: not served", owner(partitions, partition));
    }
    format!(
        "owner {}{}  {}  {}  {}",
        owner(partitions, partition),
        if is_moving(partitions, partition) { ", moving" } else { "" },
        rate(partitions, partition),
        counted(keys(partitions, partition), "key"),
        memory(partitions, partition)
    )
}

fn details_of(partitions: &PartitionPoll, partition: usize) -> Vec<String> {
    let count = partitions.table.primary.len();
    if partition >= count || !count.is_power_of_two() || count > usize::from(SLOTS) {
        return vec![" no such partition".into()];
    }

    let slots = PartitionId(partition as u16).slots(count as u16);
    let mut lines = vec![format!(" owner   {}", owner(partitions, partition)), format!(" slots   {slots}")];
    if !is_served(partitions, partition) {
        lines.push(" NOT SERVED: its owner is down".into());
        return lines;
    }
    if is_moving(partitions, partition) {
        lines.push(" moving  to other nodes (screen 5)".into());
    }

    let total: f64 = partitions.ops_per_second.iter().flatten().sum();
    let ops = partitions.ops_per_second.get(partition).copied().flatten();
    let share = ops.filter(|_| total > 0.0).map_or("-".into(), |ops| format!("{:.1} %", ops / total * 100.0));
    lines.push(format!(" ops/s   {}  share {share}", rate(partitions, partition)));
    lines.push(format!(" keys    {}", keys(partitions, partition)));
    lines.push(format!(" memory  {}", memory(partitions, partition)));
    lines
}
