//! The Events screen: all known cluster events, newest first.

use crate::app::App;
use crate::theme::Meaning;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let events = app.events();
    let mut lines: Vec<Line<'_>> = match &app.log {
        Some(Err(why)) => vec![Line::styled(format!(" error: {why}"), app.theme.style(Meaning::Critical))],
        None => vec![Line::from(" loading ...")],
        Some(Ok(_)) if events.is_empty() => vec![Line::from(" no events yet")],
        Some(Ok(_)) => Vec::new(),
    };
    lines.extend(
        events.iter().take(usize::from(area.height)).flat_map(|seen| super::event_lines(app, seen, area.width)),
    );
    frame.render_widget(Paragraph::new(lines).block(app.theme.block("Events, newest first (dcache events)")), area);
}
