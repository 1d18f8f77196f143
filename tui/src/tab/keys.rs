//! The Keys screen: the most requested keys, the largest keys, and usage by key group.
//!
//! Estimates are shown with their margin of error.

use super::short;
use crate::app::App;
use crate::theme::Meaning;
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::usage::{StoredKey, Usage, UsageRow};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

/// Minimum width for showing the largest keys next to the groups.
const WIDE: u16 = 110;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let Some(poll) = &app.usage else {
        return frame.render_widget(Paragraph::new(" querying nodes ...").block(app.theme.block("Keys")), area);
    };
    let usage = &poll.usage;
    let [top, bottom] = Layout::vertical([Constraint::Fill(1); 2]).areas(area);
    let (groups, big) = match area.width >= WIDE {
        true => {
            let [left, right] = Layout::horizontal([Constraint::Fill(3), Constraint::Fill(2)]).areas(bottom);
            (left, right)
        }
        false => {
            let [upper, lower] = Layout::vertical([Constraint::Fill(1); 2]).areas(bottom);
            (upper, lower)
        }
    };
    let describe = |usage: &Usage| match usage.sampled {
        sampled if sampled == usage.requests => format!("all {} requests", format_count(sampled as f64)),
        sampled => format!("{} of {} requests", format_count(sampled as f64), format_count(usage.requests as f64)),
    };
    let title = match &usage.hot {
        Ok(hot) => format!("Hottest, from {} in the last {} s (dcache keys hot)", describe(hot), hot.window_ms / 1000),
        Err(_) => "Hottest (dcache keys hot)".into(),
    };
    let from = if area.width >= WIDE { 30 } else { 0 };
    let hot = |width: usize| {
        let available = width.saturating_sub(49 + from);
        let head =
            format!("{:<available$}{:>8}{:>13}{:>6}{:>11}  {:<9}", "KEY", "REQ/S", "SHARE", "HIT", "OUT/S", "NODE");
        let row = |row: &UsageRow| {
            let node = short(row.node.as_deref().unwrap_or("-"), 8, &app.theme);
            let clients = if from > 0 { short(&row.clients.join(", "), from, &app.theme) } else { String::new() };
            format!(
                "{}{:>11}  {node:<9}{clients}",
                row_label(app, row, available),
                format_size(row.bytes_out_a_second as u64)
            )
        };
        (
            if from > 0 { head + "MOSTLY FROM" } else { head },
            usage.hot.as_ref().map(|hot| hot.items.iter().map(row).collect()),
        )
    };
    list(app, frame, top, title, hot);
    list(app, frame, groups, "Groups (dcache keys groups)".into(), |width| {
        let available = width.saturating_sub(53);
        let head = format!(
            "{:<available$}{:>8}{:>13}{:>6}{:>8}{:>10}{:>8}",
            "GROUP", "REQ/S", "SHARE", "HIT", "KEYS", "MEMORY", "TTL"
        );
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
        let row = |row: &UsageRow| {
            let keys = or_dash(row.keys.map(|keys| format_count(keys as f64)));
            let (memory, ttl) =
                (or_dash(row.memory_bytes.map(format_size)), or_dash(row.ttl_ms.map(format_duration_ms)));
            format!("{}{keys:>8}{memory:>10}{ttl:>8}", row_label(app, row, available))
        };
        (head, usage.groups.as_ref().map(|groups| groups.items.iter().map(row).collect()))
    });
    list(app, frame, big, "Largest (dcache keys big)".into(), |width| {
        let available = width.saturating_sub(28);
        let head = format!("{:<available$}{:>10}  {:<7}{:<8}", "KEY", "SIZE", "TYPE", "NODE");
        let row = |key: &StoredKey| {
            let (name, node) =
                (short(&key.name, available.saturating_sub(1), &app.theme), key.node.as_deref().unwrap_or("-"));
            format!(
                "{name:<available$}{:>10}  {:<7}{:<8}",
                format_size(key.bytes),
                key.kind,
                short(node, 8, &app.theme)
            )
        };
        (head, usage.largest.as_ref().map(|largest| largest.items.iter().map(row).collect()))
    });
}

/// Formats the columns common to keys and groups: name, request rate, share of requests and hit ratio.
fn row_label(app: &App, row: &UsageRow, available: usize) -> String {
    let share = row.format_share(if app.theme.ascii { "+-" } else { "±" });
    let name = short(&row.name, available.saturating_sub(1), &app.theme);
    format!("{name:<available$}{:>8}{share:>13}{:>6}", format_count(row.requests_a_second), row.format_hits())
}

/// Draws a panel with a table or an error. `made` receives the available width and returns the heading and the rows.
fn list<'a>(
    app: &App,
    frame: &mut Frame<'_>,
    area: Rect,
    title: String,
    made: impl FnOnce(usize) -> (String, Result<Vec<String>, &'a String>),
) {
    let (head, rows) = made(usize::from(area.width).saturating_sub(4));
    let mut lines = vec![Line::styled(format!(" {head}"), app.theme.style(Meaning::Dim))];
    match rows {
        Ok(rows) if rows.is_empty() => lines.push(Line::from(" none found")),
        Ok(rows) => {
            lines.extend(rows.into_iter().take(usize::from(area.height)).map(|row| Line::from(format!(" {row}"))))
        }
        Err(why) => lines = vec![Line::styled(format!(" {why}"), app.theme.style(Meaning::Warning))],
    }
    frame.render_widget(Paragraph::new(lines).block(app.theme.block(title)), area);
}
