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
mod events;
mod keys;
mod nodes;
mod overview;
mod prompt;
mod rebalance;
mod replication;
mod slots;
mod table;

use crate::app::{App, LineInput, Playing, Screen, SeenEvent};
use crate::keymap;
use crate::theme::{Meaning, Theme};
use crate::widget::help;
use crate::widget::slot_map::Grid;
use crate::widget::wrap::wrap;
use dcache_protocol::control::{Health, NodeStatus, Severity};
use dcache_protocol::size::{format_count, format_duration_ms};
use dcache_protocol::text::is_unsafe_to_display;
use dcache_protocol::time::rfc3339_seconds;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect, Size};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, Paragraph};
use std::time::Duration;

/// Maximum width of the context name in cells, so that a long address list cannot push the age of the data out of the
/// header.
const CONTEXT_MAX: usize = 24;

/// Minimum terminal width for full tab titles.
const WIDE_TABS: u16 = 90;

/// Minimum terminal width for short tab titles. Below it, only the current tab has a title.
const SHORT_TABS: u16 = 70;

pub fn draw(app: &App, frame: &mut Frame<'_>) {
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
        return app.prompt.iter().for_each(|prompt| prompt::draw(app, prompt, frame, area));
    }
    let [top, tabs, body, bottom] = split(area);
    frame.render_widget(header(app, top.width), top);
    frame.render_widget(tab_line(app, tabs.width), tabs);
    let whole = body;
    let [notice, body] = below_notice(app, body);
    frame.render_widget(Paragraph::new(silence(app, body.width)), notice);
    match (&app.status, app.screen) {
        (None, _) if app.needs_login => frame.render_widget(Paragraph::new(login_banner(app, body.width)), body),
        (None, _) => {
            let text = app.error.as_ref().map_or("connecting ...".into(), |why| format!("no response: {why}"));
            frame.render_widget(Paragraph::new(format!(" {text}")), body);
        }
        (Some(status), Screen::Overview) => overview::draw(app, status, frame, body),
        (Some(_), Screen::Nodes) => nodes::draw(app, frame, body),
        (Some(status), Screen::Slots) => slots::draw(app, status, frame, body),
        (Some(status), Screen::Replication) => replication::draw(app, status, frame, body),
        (Some(status), Screen::Rebalance) => rebalance::draw(app, status, frame, body),
        (Some(_), Screen::Keys) => keys::draw(app, frame, body),
        (Some(_), Screen::Events) => events::draw(app, frame, body),
        (Some(_), Screen::Curve) => curve::draw(app, frame, body),
    }
    if app.status.is_some() && !is_current(app) {
        frame.buffer_mut().set_style(body, app.theme.old());
    }
    frame.render_widget(footer(app, usize::from(bottom.width)), bottom);
    if app.help {
        let lines =
            help::lines(app.screen, app.theme, app.playing.is_some(), usize::from(area.height).saturating_sub(2));
        let width = lines.iter().map(Line::width).max().unwrap_or(0) as u16 + 4;
        let area = centre(area, width, lines.len() as u16 + 2);
        frame.render_widget(Clear, area);
        frame.render_widget(
            Paragraph::new(lines).block(app.theme.block(format!("{} help (any key closes)", app.screen.title()))),
            area,
        );
    }
    app.prompt.iter().for_each(|prompt| prompt::draw(app, prompt, frame, whole));
}

/// Splits `area` into the header, tabs, body and footer.
fn split(area: Rect) -> [Rect; 4] {
    Layout::vertical([Constraint::Length(1), Constraint::Length(1), Constraint::Min(1), Constraint::Length(1)])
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
    let Some(status) = app.status.as_ref().filter(|_| !is_current(app)) else { return Vec::new() };
    let why = app.error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
    let (seconds, at) = (age(app).as_secs(), clock(status.at_unix_ms));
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

/// Returns `true` if the displayed data is current. A paused display counts as current, because the user froze it on
/// purpose.
fn is_current(app: &App) -> bool {
    app.paused || (app.error.is_none() && !is_stale(app))
}

/// Returns `true` if current data shows that `node` is serving.
fn serves(app: &App, node: &NodeStatus) -> bool {
    is_current(app) && node.serves()
}

/// Formats a count with its noun, such as `1 warning` or `2 warnings`.
fn counted(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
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
    let (width, height) = (width.min(area.width), height.min(area.height));
    Rect { x: area.x + (area.width - width) / 2, y: area.y + (area.height - height) / 2, width, height }
}

/// Returns the cluster's health label and its severity. Stale data is never reported as healthy.
fn health(app: &App) -> (&'static str, Meaning) {
    if app.needs_login && !app.paused {
        return ("NO LOGIN", Meaning::Critical);
    }
    if !is_current(app) {
        return ("STALE", Meaning::Critical);
    }
    match app.status.as_ref().map(|status| status.health) {
        Some(Health::Healthy) => ("HEALTHY", Meaning::Good),
        Some(Health::Degraded) => ("DEGRADED", Meaning::Warning),
        Some(Health::Critical) => ("CRITICAL", Meaning::Critical),
        None => ("WAITING", Meaning::Warning),
    }
}

fn age(app: &App) -> Duration {
    app.now.saturating_sub(app.fetched_at)
}

fn is_stale(app: &App) -> bool {
    !app.paused && app.status.is_some() && age(app) > app.stale_after
}

fn header(app: &App, width: u16) -> Line<'static> {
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
        let served = match is_current(app) {
            true => status.nodes.iter().filter(|node| node.serves()).count().to_string(),
            false => "?".into(),
        };
        spans.push(Span::raw(format!("  {served}/{} nodes", status.nodes.len())));
        if width >= 100 && is_current(app) {
            let level = |level: Severity| status.findings.iter().filter(|finding| finding.level == level).count();
            spans.push(Span::raw(format!(
                "  {} critical  {}  epoch {}",
                level(Severity::Critical),
                counted(level(Severity::Warning), "warning"),
                status.epoch
            )));
        }
    }
    let seconds = age(app).as_secs();
    let freshness = match (app.paused, &app.status) {
        _ if app.playing.is_some() => played(app),
        (true, _) => format!("PAUSED {seconds}s"),
        (_, Some(_)) if !is_current(app) => format!("STALE {seconds}s"),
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
    let meaning = if app.paused || !is_current(app) { Meaning::Warning } else { Meaning::Plain };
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

fn tab_line(app: &App, width: u16) -> Line<'static> {
    let tab = |(index, screen): (usize, &Screen)| {
        let title = if width < WIDE_TABS { screen.short_title() } else { screen.title() };
        let title = match width < SHORT_TABS && *screen != app.screen {
            true => (index + 1).to_string(),
            false => format!("{} {title}", index + 1),
        };
        match *screen == app.screen {
            true => Span::styled(format!(" [{title}]"), app.theme.style(Meaning::Selected)),
            false => Span::raw(format!("  {title} ")),
        }
    };
    Line::from(Screen::ALL.iter().enumerate().map(tab).collect::<Vec<_>>())
}

fn footer(app: &App, width: usize) -> Line<'static> {
    match &app.input {
        Some(LineInput::Filter(text)) => {
            return Line::from(format!(" filter: {text}_   enter: apply, esc: clear"));
        }
        Some(LineInput::Go(text)) => {
            return Line::from(format!(" go to partition or key: {text}_   enter: go, esc: cancel"));
        }
        None => {}
    }
    if let Some(prompt) = &app.prompt {
        return Line::styled(format!(" {}", prompt::keys(prompt)), app.theme.style(Meaning::Dim));
    }
    if let Some(notice) = &app.notice {
        return Line::styled(format!(" {notice}"), app.theme.style(Meaning::Warning));
    }
    let mut hints: Vec<String> = keymap::footer(app.screen, app.read_only, app.playing.is_some())
        .map(|(key, word)| format!("{key} {word}"))
        .collect();
    // Drop the hints that do not fit, but keep the first and the last, which are help and quit.
    while hints.len() > 2 && hints.iter().map(|hint| hint.chars().count() + 2).sum::<usize>() > width {
        hints.remove(hints.len() - 2);
    }
    Line::styled(format!(" {}", hints.join("  ")), app.theme.style(Meaning::Dim))
}

/// Draws the compact view for terminals smaller than 60x15: cluster totals and as many nodes as fit.
fn small(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let (word, meaning) = health(app);
    let paused = if app.paused { "  PAUSED" } else { "" };
    let mut lines = vec![Line::styled(
        format!("{} {word} {}{paused}", app.theme.mark(meaning), app.context),
        app.theme.style(meaning),
    )];
    let sample = app.cluster.latest().filter(|_| is_current(app));
    let ops = sample.map_or("-".into(), |s| format_count(s.ops_per_second));
    let hit = sample.and_then(|s| s.hit_ratio).map_or("-".into(), |hit| format!("{:.1}%", hit * 100.0));
    let p99 = sample.and_then(|s| s.p99_us).map_or("-".into(), |us| format!("{:.2}ms", us / 1000.0));
    lines.push(Line::from(format!("ops/s {ops}  hit {hit}  p99 {p99}")));
    if !is_current(app) {
        lines.extend(silence(app, area.width));
    } else if let Some((meaning, text)) = app.status.as_ref().and_then(overview::operation) {
        lines.push(Line::styled(text, app.theme.style(meaning)));
    }
    lines.extend(app.notice.iter().map(|notice| Line::styled(notice.clone(), app.theme.style(Meaning::Warning))));
    for node in app.listed() {
        let (state, meaning) = table::state(app, node);
        let ops = match serves(app, node) {
            true => app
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

/// Formats a Unix time in milliseconds as `HH:MM:SS` in UTC.
pub fn clock(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000 % 86_400;
    format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

fn uptime(ms: u64) -> String {
    format_duration_ms(ms)
}

/// Formats microseconds as milliseconds, with fewer decimals for larger values so that the width stays nearly constant.
fn ms(us: f64) -> String {
    match us / 1000.0 {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

fn percent(share: Option<f64>) -> String {
    share.map_or("-".into(), |share| format!("{:.1}", share * 100.0))
}
