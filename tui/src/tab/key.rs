//! The view of one key: its attributes, location and traffic, above a page of its value.

use super::{clock, table};
use crate::app::App;
use crate::query::{Content, KeyPage};
use crate::table::{Pane, width_of};
use crate::theme::Meaning;
use crate::value::preview;
use dcache_protocol::size::{format_count, format_size};
use dcache_protocol::usage::name_text;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let mut lines = vec![Line::default()];
    for (label, value) in app.key.page.iter().flat_map(|page| attributes(app, page)) {
        let value = preview(value.as_bytes());
        if lines.last().is_some_and(|line| line.width() + label.len() + width_of(&value) + 5 > area.width.into()) {
            lines.push(Line::default());
        }
        let spans = [Span::styled(format!(" {label} "), app.theme.style(Meaning::Dim)), Span::raw(value + "  ")];
        if let Some(line) = lines.last_mut() {
            line.extend(spans);
        }
    }

    let [top, bottom] = Layout::vertical([Constraint::Length(lines.len() as u16 + 2), Constraint::Min(4)]).areas(area);
    frame.render_widget(
        Paragraph::new(lines).block(app.theme.block(format!("Key {}", preview(&app.key.key.name)))),
        top,
    );
    table::draw(app, Pane::Value, frame, bottom);
}

fn attributes(app: &App, page: &KeyPage) -> Vec<(&'static str, String)> {
    let KeyPage { listed, location, also_in, length, .. } = page;
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let replicas =
        location.replicas.as_ref().map(|names| if names.is_empty() { "none".into() } else { names.join(", ") });
    let mut attributes = vec![
        ("type", or_dash(listed.kind.clone())),
        (if matches!(page.content, Content::Elements(..)) { "elements" } else { "bytes" }, length.to_string()),
        ("memory", or_dash(listed.bytes.map(|bytes| format_size(bytes as u64)))),
        ("TTL", crate::rows::keys::ttl(listed).text),
        ("namespace", location.namespace.clone()),
        ("db", listed.key.database.to_string()),
        ("node", or_dash(location.node.clone())),
        ("replicas", or_dash(replicas)),
        ("slot", location.slot.to_string()),
        ("read at", format!("{}Z", clock(app.key.read_at_ms))),
    ];
    attributes.extend(also_in.iter().map(|database| ("same name in db", database.to_string())));

    let name = name_text(&listed.key.name);
    // Usage is polled only on the Keys screen.
    if let Some(hot) = app.hot_keys.iter().find(|hot| app.screen == crate::Screen::Keys && *hot.name == *name) {
        attributes.push((
            "requests",
            format!("{}/s, {:.1} % of all", format_count(hot.requests_a_second), hot.share * 100.0),
        ));
        attributes.push(("mostly from", hot.clients.join(", ")));
    }
    attributes
}
