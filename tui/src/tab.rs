//! Draws the dashboard from its state: the header, the tabs, the current screen and the footer.
//!
//! While the cluster is not responding, a banner says so. No node is then shown as up, no partition as served, and no
//! metric as current. The layout depends on the terminal size:
//!
//! ```text
//! at least 60x15   the full screens, dropping columns and panels that do not fit
//! at least 20x5    cluster totals and as many nodes as fit
//! smaller          the health status in one word
//! ```

mod curve;
mod footer;
mod header;
mod key;
mod lists;
mod nodes;
mod overview;
mod prompt;
mod rebalance;
mod slots;

use crate::app::{App, Screen, SeenEvent};
use crate::rows::{clock, nodes::state};
use crate::table::Pane;
use crate::theme::{Meaning, Theme};
use crate::widget::slot_map::Grid;
use crate::widget::wrap::wrap;
use crate::widget::{help, table};
use dcache_protocol::control::Health;
use dcache_protocol::size::format_count;
use dcache_protocol::text::is_unsafe_to_display;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect, Size};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Paragraph};

pub fn draw(app: &App, frame: &mut Frame<'_>) {
    app.clicks.borrow_mut().clear();
    draw_widgets(app, frame);
    // Key and client names come from applications, and could otherwise reverse the text that follows them.
    for cell in &mut frame.buffer_mut().content {
        if cell.symbol().contains(is_unsafe_to_display) {
            let visible = cell.symbol().replace(is_unsafe_to_display, "");
            cell.set_symbol(if visible.is_empty() { " " } else { &visible });
        }
    }
}

fn draw_widgets(app: &App, frame: &mut Frame<'_>) {
    let area = frame.area();
    if area.width < 20 || area.height < 5 {
        let (word, meaning) = health(app);
        frame.render_widget(Span::styled(word, app.theme.style(meaning)), area);
        return;
    }
    if area.width < 60 || area.height < 15 {
        small(app, frame, area);
        if let Some(prompt) = &app.prompt {
            prompt::draw(app, prompt, frame, area);
        }
        return;
    }

    let [top, tabs, body, bottom] = split(area);
    frame.render_widget(header::header(app, top.width), top);
    header::draw_tabs(app, frame, tabs);

    let whole = body;
    let [notice, body] = below_notice(app, body);
    frame.render_widget(Paragraph::new(silence(app, body.width)), notice);

    match (&app.status, app.screen) {
        _ if app.views.last() == Some(&Pane::Value) => key::draw(app, frame, body),
        _ if !app.views.is_empty() => lists::draw_focused(app, frame, body),
        (None, _) if app.needs_login => frame.render_widget(Paragraph::new(login_banner(app, body.width)), body),
        (None, _) => {
            let text = app.error.as_ref().map_or("connecting ...".into(), |why| format!("no response: {why}"));
            frame.render_widget(Paragraph::new(format!(" {text}")), body);
        }
        (Some(status), Screen::Overview) => overview::draw(app, status, frame, body),
        (Some(_), Screen::Nodes) => nodes::draw(app, frame, body),
        (Some(_), Screen::Slots) => slots::draw(app, frame, body),
        (Some(status), Screen::Replication) => lists::draw_replication(app, status, frame, body),
        (Some(status), Screen::Rebalance) => rebalance::draw(app, status, frame, body),
        (Some(_), Screen::Keys) => lists::draw_keys(app, frame, body),
        (Some(_), Screen::Namespaces) => lists::draw_namespaces(app, frame, body),
        (Some(_), Screen::Clients) => lists::draw_clients(app, frame, body),
        (Some(_), Screen::Slowlog) => lists::draw_slow_log(app, frame, body),
        (Some(_), Screen::Events | Screen::Browser | Screen::Logs) => lists::draw_focused(app, frame, body),
        (Some(_), Screen::Curve) => curve::draw(app, frame, body),
    }

    if app.status.is_some() && !app.is_current() {
        frame.buffer_mut().set_style(body, app.theme.old());
    }

    footer::draw(app, frame, bottom);
    if app.help {
        let lines = help::lines(app.place(), app.theme, usize::from(area.height).saturating_sub(2));
        let width = lines.iter().map(Line::width).max().unwrap_or(0) as u16 + 4;
        let area = centre(area, width, lines.len() as u16 + 2);
        frame.render_widget(Clear, area);
        frame.render_widget(
            Paragraph::new(lines).block(app.theme.block(format!("{} help (any key closes)", app.screen.title()))),
            area,
        );
    }

    if let Some(prompt) = &app.prompt {
        prompt::draw(app, prompt, frame, whole);
    }
}

/// Splits `area` into the header, tabs, body and footer.
fn split(area: Rect) -> [Rect; 4] {
    Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(header::tab_rows(area)),
        Constraint::Min(1),
        Constraint::Length(1),
    ])
    .areas(area)
}

/// Returns the grid that the Slots screen draws in a terminal of this size.
pub fn slot_grid(app: &App, size: Size) -> Grid {
    let [_, _, body, _] = split(Rect::from(size));
    let [_, body] = below_notice(app, body);
    slots::grid(app, body)
}

/// Splits `body` into the stale data banner and the screen below it. The banner's area is empty if the data is current.
fn below_notice(app: &App, body: Rect) -> [Rect; 2] {
    let height = u16::try_from(silence(app, body.width).len()).unwrap_or(u16::MAX).min(body.height / 3);
    Layout::vertical([Constraint::Length(height), Constraint::Min(0)]).areas(body)
}

/// Returns the banner that explains why the data is stale. It is empty if the data is current or none has arrived yet.
fn silence(app: &App, width: u16) -> Vec<Line<'static>> {
    let Some(status) = app.status.as_ref().filter(|_| !app.is_current()) else { return Vec::new() };
    let why = app.error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let seconds = app.age().as_secs();
    let at = clock(status.at_unix_ms);
    let what = match app.needs_login {
        true => "login expired; log in again with dcache login".to_owned(),
        false => format!("no response for {seconds} s"),
    };

    let text = format!(
        "{} {what}{why}. Showing data as of {at}Z from {}",
        app.theme.mark(Meaning::Critical),
        status.reported_by
    );

    let available = usize::from(width).saturating_sub(2);
    let lines = wrap(&text, available, 2).into_iter();
    lines.map(|line| Line::styled(format!(" {line}"), app.theme.style(Meaning::Critical))).collect()
}

/// Returns the login instructions. The dashboard does not prompt for a password, because it treats typed characters as
/// commands.
fn login_banner(app: &App, width: u16) -> Vec<Line<'static>> {
    let title = format!(" {} login required", app.theme.mark(Meaning::Critical));
    let mut lines = vec![Line::from(""), Line::styled(title, app.theme.style(Meaning::Critical)), Line::from("")];
    let why = app.error.as_deref().unwrap_or_default();
    lines.extend(
        wrap(why, usize::from(width).saturating_sub(4), 4).into_iter().map(|line| Line::from(format!("   {line}"))),
    );
    lines.extend(["", "   press q, then run:  dcache login"].map(Line::from));
    lines
}

/// Truncates `text` to `width` characters, marking the cut with an ellipsis.
fn short(text: &str, width: usize, theme: &Theme) -> String {
    if text.chars().count() <= width {
        return text.into();
    }
    let more = if theme.ascii { "~" } else { "…" };
    text.chars().take(width.saturating_sub(1)).collect::<String>() + more
}

fn centre(area: Rect, width: u16, height: u16) -> Rect {
    let width = width.min(area.width);
    let height = height.min(area.height);
    Rect { x: area.x + (area.width - width) / 2, y: area.y + (area.height - height) / 2, width, height }
}

/// Returns the cluster's health label and its severity. Stale data is never reported as healthy.
fn health(app: &App) -> (&'static str, Meaning) {
    if app.needs_login && !app.paused {
        return ("NO LOGIN", Meaning::Critical);
    }
    if !app.is_current() {
        return ("STALE", Meaning::Critical);
    }
    match app.status.as_ref().map(|status| status.health) {
        Some(Health::Healthy) => ("HEALTHY", Meaning::Good),
        Some(Health::Degraded) => ("DEGRADED", Meaning::Warning),
        Some(Health::Critical) => ("CRITICAL", Meaning::Critical),
        None => ("WAITING", Meaning::Warning),
    }
}

/// Draws the compact view for terminals smaller than 60x15: cluster totals and as many nodes as fit.
fn small(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let (word, meaning) = health(app);
    let paused = if app.paused { "  PAUSED" } else { "" };
    let mut lines = vec![Line::styled(
        format!("{} {word} {}{paused}", app.theme.mark(meaning), app.context),
        app.theme.style(meaning),
    )];

    let sample = app.history.cluster.latest().filter(|_| app.is_current());
    let ops = sample.map_or("-".into(), |s| format_count(s.ops_per_second));
    let hit = sample.and_then(|s| s.hit_ratio).map_or("-".into(), |hit| format!("{:.1}%", hit * 100.0));
    let p99 = sample.and_then(|s| s.p99_us).map_or("-".into(), |us| format!("{:.2}ms", us / 1000.0));
    lines.push(Line::from(format!("ops/s {ops}  hit {hit}  p99 {p99}")));

    if !app.is_current() {
        lines.extend(silence(app, area.width));
    } else if let Some((meaning, text)) = app.status.as_ref().and_then(overview::operation) {
        lines.push(Line::styled(text, app.theme.style(meaning)));
    }
    lines.extend(app.notice.iter().map(|notice| Line::styled(notice.clone(), app.theme.style(Meaning::Warning))));

    for node in app.nodes() {
        let (state, meaning) = state(app, node);
        let ops = match app.serves(node) {
            true => app
                .history
                .nodes
                .get(&node.name)
                .and_then(|h| h.latest())
                .map_or("-".into(), |s| format_count(s.ops_per_second)),
            false => "-".into(),
        };
        let text = format!("{} {:<10} {state:<8} {ops:>6}", app.theme.mark(meaning), node.name);
        lines.push(Line::styled(text, app.theme.style(meaning)));
    }

    frame.render_widget(Paragraph::new(lines), area);
}

/// Formats an event as lines wrapped for a panel of this width.
fn event_lines(app: &App, seen: &SeenEvent, width: u16) -> Vec<Line<'static>> {
    let text = format!("{} {} {}", clock(seen.unix_ms), app.theme.mark(seen.meaning), seen.text);
    let lines = wrap(&text, usize::from(width).saturating_sub(4), 11).into_iter();
    lines.map(|line| Line::styled(format!(" {line}"), app.theme.style(seen.meaning))).collect()
}

/// Splits `area` into equal cells, row by row.
fn grid(area: Rect, columns: usize, rows: usize) -> Vec<Rect> {
    let rows = Layout::vertical(vec![Constraint::Fill(1); rows]).split(area);
    rows.iter().flat_map(|row| Layout::horizontal(vec![Constraint::Fill(1); columns]).split(*row).to_vec()).collect()
}

/// Splits `area` into a table of `rows` rows, and the rest. The table takes all if fewer than `rest_min` lines would be
/// left.
fn below_table(area: Rect, rows: usize, rest_min: u16) -> [Rect; 2] {
    let height = u16::try_from(rows.max(1) + 3).unwrap_or(u16::MAX);
    let height = if area.height.saturating_sub(height) < rest_min { area.height } else { height };
    Layout::vertical([Constraint::Length(height), Constraint::Min(0)]).areas(area)
}

/// Returns a grid of up to `count` areas that are large enough for a chart.
fn chart_areas(area: Rect, count: usize) -> Vec<Rect> {
    grid(area, 2, usize::from(area.height / 7).clamp(1, count / 2))
}

fn percent(share: Option<f64>) -> String {
    share.map_or("-".into(), crate::rows::percent)
}
