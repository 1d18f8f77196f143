//! The header line and the tabs.

use super::{clock, health, short};
use crate::app::{App, Click, Playing, Screen};
use crate::keymap::Action;
use crate::theme::Meaning;
use dcache_protocol::control::Severity;
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};

/// Maximum width of the context name in cells, so that a long address list cannot push the age of the data out of the
/// header.
const CONTEXT_MAX: usize = 24;

/// Width of all tabs with their titles.
const TABS_WIDTH: u16 = 140;

pub fn header(app: &App, width: u16) -> Line<'static> {
    let (word, meaning) = health(app);
    let style = app.theme.style(meaning);
    let context = if app.protected { Meaning::Critical } else { Meaning::Plain };
    let mut spans = vec![
        Span::raw(if width < 80 { " " } else { " dcache top  " }),
        Span::styled(
            short(&app.context, CONTEXT_MAX.min(usize::from(width) / 4), &app.theme),
            app.theme.style(context),
        ),
        Span::raw("  "),
        Span::styled(format!("{} {word}", app.theme.mark(meaning)), style),
    ];

    if let Some(status) = &app.status {
        let served = match app.is_current() {
            true => status.nodes.iter().filter(|node| node.serves()).count().to_string(),
            false => "?".into(),
        };
        spans.push(Span::raw(format!("  {served}/{} nodes", status.nodes.len())));
        if width >= 100 && app.is_current() {
            let level = |level: Severity| status.findings.iter().filter(|finding| finding.level == level).count();
            spans.push(Span::raw(format!(
                "  {} critical  {}  epoch {}",
                level(Severity::Critical),
                counted(level(Severity::Warning), "warning"),
                status.epoch
            )));
        }
    }
    if app.read_only && app.playing.is_none() && width >= 80 {
        spans.push(Span::styled("  read-only", app.theme.style(Meaning::Warning)));
    }

    let seconds = app.age().as_secs();
    let freshness = match (app.paused, &app.status) {
        _ if app.playing.is_some() => played(app),
        (true, _) => format!("PAUSED {seconds}s"),
        (_, Some(_)) if !app.is_current() => format!("STALE {seconds}s"),
        (_, Some(_)) if app.is_recorded == Some(false) => format!("NOT RECORDED {seconds}s"),
        (_, Some(_)) if app.is_recorded == Some(true) => format!("recorded {seconds}s"),
        (_, Some(_)) => format!("live {seconds}s"),
        (_, None) => "no data".into(),
    };

    let used: usize = spans.iter().map(Span::width).sum();
    // Drop the clock if space is short, but always show the age of the data.
    let available = usize::from(width).saturating_sub(used + 1);
    let day = app.playing.map_or(String::new(), |_| format!("{} ", &rfc3339_seconds(app.unix_ms)[..10]));
    let with_clock = format!("{freshness}  {day}{}Z ", clock(app.unix_ms));
    let right = match with_clock.chars().count() <= available {
        true => with_clock,
        false => short(&freshness, available, &app.theme),
    };

    let gap = usize::from(width).saturating_sub(used + right.chars().count());
    spans.push(Span::raw(" ".repeat(gap.max(1))));
    let meaning = if app.paused || !app.is_current() { Meaning::Warning } else { Meaning::Plain };
    spans.push(Span::styled(right, app.theme.style(meaning)));
    Line::from(spans)
}

/// Returns the playback status, which replaces the age of the data in the header.
fn played(app: &App) -> String {
    let Some(playing) = app.playing else { return String::new() };
    match playing {
        _ if app.paused => "RECORDED, paused".into(),
        Playing { is_over: true, .. } => "RECORDED, ended".into(),
        Playing { speed, .. } if speed != 1.0 => format!("RECORDED x{speed}"),
        Playing { .. } => "RECORDED".into(),
    }
}

/// Returns the number of lines for the tabs in a terminal of this size.
pub fn tab_rows(terminal: Rect) -> u16 {
    if (80..TABS_WIDTH).contains(&terminal.width) && terminal.height >= 24 { 2 } else { 1 }
}

/// Draws the tabs. If space is short, only the current one has a title.
pub fn draw_tabs(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let has_titles = area.height > 1 || area.width >= TABS_WIDTH;
    let mut x = area.x;
    let mut y = area.y;
    for (key, screen) in Screen::ALL {
        let title = if has_titles { format!(" {} ", screen.title()) } else { " ".into() };
        let tab = match screen == app.screen {
            true => Line::styled(format!("[{key} {}]", screen.title()), app.theme.highlight(Meaning::Plain)),
            false => Span::styled(format!(" {key}"), app.theme.style(Meaning::Selected)) + Span::raw(title),
        };

        let width = tab.width() as u16;
        if x + width > area.right() {
            x = area.x;
            y += 1;
        }

        let place = Rect::new(x, y, width, 1).intersection(area);
        frame.render_widget(tab, place);
        app.on_click(place, Click::Action(Action::Show(screen)));
        x += width;
    }
}
