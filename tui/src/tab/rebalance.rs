//! The Rebalance screen: the current operation of any kind, and the outcome of recent ones.
//!
//! It shows the operation's progress, rate, active moves and notes. Stale data is labelled, and no rate or ETA is shown
//! for it.

use super::{clock, nodes, short, table};
use crate::app::{App, OperationPoll};
use crate::table::Pane;
use crate::theme::Meaning;
use crate::widget::bars::gauge;
use crate::widget::chart;
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::operation::{MoveStatus, OperationState, OperationStatus};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::text::counted_as;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::Line;
use ratatui::widgets::Paragraph;

/// Minimum width for showing the notes next to the past operations.
const WIDE: u16 = 100;

type StyledLines = Vec<(Meaning, String)>;

pub fn draw(app: &App, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
    let Some(operations) = &app.operations else {
        let text = match &app.operations_error {
            _ if app.paused => "no operations yet: paused, space resumes".into(),
            Some(why) => format!("no operations: {why}"),
            None => "loading operations ...".into(),
        };
        return frame.render_widget(Paragraph::new(format!(" {text}")), area);
    };
    let old = staleness(app, operations);
    let view = RebalanceView { app, width: area.width, old };
    match operations.in_progress() {
        Some(operation) => view.draw_in_progress(operation, frame, area),
        None => view.draw_idle(operations, status, frame, area),
    }
}

/// Returns the `STALE` label and the reason if the operations are out of date.
fn staleness(app: &App, operations: &OperationPoll) -> Option<(String, String)> {
    let age = app.now.saturating_sub(operations.at);
    let word = format!("  STALE {}s", age.as_secs());
    match (&app.operations_error, &app.error) {
        _ if app.paused => None,
        (Some(why), _) | (None, Some(why)) => Some((word, format!(": {why}"))),
        // Operations are polled only on this screen, so they are stale after time spent on another one.
        (None, None) if !app.is_current() || age > app.stale_after() => Some((word, String::new())),
        (None, None) => None,
    }
}

struct RebalanceView<'a> {
    app: &'a App,
    width: u16,
    old: Option<(String, String)>,
}

impl RebalanceView<'_> {
    fn draw_in_progress(&self, operation: &OperationStatus, frame: &mut Frame<'_>, area: Rect) {
        let lines = self.progress(operation, area.height >= 20);
        let top = u16::try_from(lines.len() + 2).unwrap_or(u16::MAX).min(area.height);
        let left = area.height - top;
        let moving = u16::try_from(operation.moving.len() + 2).unwrap_or(u16::MAX).max(3);
        let middle = if left < 7 { left } else { moving.clamp(4, (left / 2).max(4)) };
        let [top, middle, bottom] =
            Layout::vertical([Constraint::Length(top), Constraint::Length(middle), Constraint::Min(0)]).areas(area);

        let nodes = if operation.nodes.is_empty() { String::new() } else { format!(" {}", operation.nodes.join(", ")) };
        let resumes = match operation.state {
            OperationState::Paused if !self.app.read_only => ", p resumes",
            _ => "",
        };
        let state = state(operation).to_uppercase();
        let title = format!("{} {}{nodes}  {state}{resumes}", operation.id, operation.kind);
        self.boxed(&title, self.why_old(), lines, frame, top);

        let in_progress = operation.moving.len() as u64;
        let waiting = operation
            .moves_total
            .saturating_sub(operation.moves_done)
            .saturating_sub(operation.moves_failed)
            .saturating_sub(in_progress);
        let title = format!("Moving now ({in_progress})  waiting {waiting}");
        self.boxed(&title, "", self.moving(operation, middle), frame, middle);

        let bottom = self.draw_balance(10, frame, bottom);
        let [notes, last] = match (area.width >= WIDE, bottom.height) {
            (true, _) => Layout::horizontal([Constraint::Fill(1); 2]).areas(bottom),
            (false, 0..9) => [bottom, Rect::ZERO],
            (false, _) => Layout::vertical([Constraint::Fill(1); 2]).areas(bottom),
        };
        self.boxed("Notes, newest first", "", notes_of(operation), frame, notes);
        table::draw(self.app, Pane::Operations, frame, last);
    }

    fn draw_idle(&self, operations: &OperationPoll, status: &ClusterStatus, frame: &mut Frame<'_>, area: Rect) {
        let mut lines = vec![(Meaning::Plain, "no moves are scheduled".into())];
        if status.partitions_moving > 0 {
            lines.push((
                Meaning::Plain,
                format!("{} still moving", counted_as(status.partitions_moving, "partition is", "partitions are")),
            ));
        }
        lines.push((Meaning::Dim, "preview a rebalance: dcache rebalance --plan".into()));
        if !self.app.read_only {
            lines.push((Meaning::Dim, "drain a node: 2, select it, D".into()));
        }

        let top = u16::try_from(lines.len() + 2).unwrap_or(u16::MAX);
        let [top, bottom] = Layout::vertical([Constraint::Length(top), Constraint::Min(0)]).areas(area);
        self.boxed("No active operation", self.why_old(), lines, frame, top);

        let bottom = self.draw_balance(operations.all.len().min(10) as u16 + 3, frame, bottom);
        table::draw(self.app, Pane::Operations, frame, bottom);
    }

    /// Draws the nodes' shares below the first `kept` lines of `area`, if they fit. Returns the rest of `area`.
    fn draw_balance(&self, kept: u16, frame: &mut Frame<'_>, area: Rect) -> Rect {
        if area.height < kept + 6 {
            return area;
        }
        let [rest, below] = Layout::vertical([Constraint::Length(kept), Constraint::Min(0)]).areas(area);
        nodes::draw_with_charts(self.app, Pane::Owners, &[chart::MEMORY, chart::OPS], frame, below);
        rest
    }

    fn why_old(&self) -> &str {
        self.old.as_ref().map_or("", |(_, why)| why)
    }

    /// Draws a panel. `why` is the reason for stale data, which callers pass for only one panel per screen.
    fn boxed(&self, title: &str, why: &str, lines: StyledLines, frame: &mut Frame<'_>, area: Rect) {
        if area.is_empty() {
            return;
        }
        let available = usize::from(area.width.saturating_sub(4));
        let old = self.old.as_ref().map_or("", |(word, _)| word);
        let title = short(&format!("{title}{old}{why}"), available, &self.app.theme);
        let line = |(meaning, text): (Meaning, String)| {
            let meaning = if self.old.is_some() && meaning != Meaning::Critical { Meaning::Dim } else { meaning };
            Line::styled(format!(" {}", short(&text, available, &self.app.theme)), self.app.theme.style(meaning))
        };
        let lines: Vec<Line<'_>> = lines.into_iter().map(line).collect();
        frame.render_widget(Paragraph::new(lines).block(self.app.theme.block(title)), area);
    }

    /// Returns the lines of the progress panel. If `is_tall` is set, adds a hint for following the operation from the
    /// CLI.
    fn progress(&self, operation: &OperationStatus, is_tall: bool) -> StyledLines {
        let mark = |meaning| self.app.theme.mark(meaning);
        let width = usize::from(self.width).saturating_sub(46).clamp(10, 60);
        let bar = |done: u64, of: u64| {
            let share = if of == 0 { 0.0 } else { done as f64 / of as f64 };
            (gauge(&self.app.theme, share, width), format!("{:.0} %", (share * 100.0).floor()))
        };

        let (moves, moves_share) = bar(operation.moves_done, operation.moves_total);
        let (bytes, bytes_share) = bar(operation.bytes_done, operation.bytes_total);
        let failed = match operation.moves_failed {
            0 => String::new(),
            failed => format!("  {} {failed} failed", mark(Meaning::Critical)),
        };
        let meaning = if operation.moves_failed > 0 { Meaning::Critical } else { Meaning::Plain };
        let mut lines = vec![
            (
                meaning,
                format!("moves {moves} {}/{}  {moves_share}{failed}", operation.moves_done, operation.moves_total),
            ),
            (
                Meaning::Plain,
                format!(
                    "bytes {bytes} {}/{}  {bytes_share}",
                    format_size(operation.bytes_done),
                    format_size(operation.bytes_total)
                ),
            ),
            (Meaning::Plain, self.rate(operation)),
            guard(operation),
        ];

        let why = |what: &str, why: &String| (Meaning::Warning, format!("{} {what}: {why}", mark(Meaning::Warning)));
        lines.extend(operation.held.iter().map(|held| why("held", held)));
        lines.extend(operation.why.iter().map(|differs| why("not as planned", differs)));

        let since = self.app.unix_ms.saturating_sub(operation.started_unix_ms);
        lines.push((
            Meaning::Plain,
            format!(
                "plan  {}  began {}Z, {} ago",
                operation.plan,
                clock(operation.started_unix_ms),
                format_duration_ms(since / 1000 * 1000)
            ),
        ));
        if is_tall {
            let text = format!("it continues if you quit; to follow it: dcache op watch {}", operation.id);
            lines.push((Meaning::Dim, text));
        }
        lines
    }

    /// Formats the transfer rate, its limits, and the ETA if it can be estimated.
    fn rate(&self, operation: &OperationStatus) -> String {
        let pace = operation.pace;
        let is_going = operation.state == OperationState::Running && self.old.is_none() && operation.bytes_a_second > 0;
        let left = operation.bytes_total.saturating_sub(operation.bytes_done);
        let (rate, eta) = match is_going {
            true => (
                format!("{}/s", format_size(operation.bytes_a_second)),
                format_duration_ms((left / operation.bytes_a_second).saturating_mul(1000).max(1000)),
            ),
            false => ("-".into(), "-".into()),
        };
        let limit = match pace.rate_bytes {
            0 => "no limit".into(),
            rate => format!("max {}/s per node", format_size(rate)),
        };
        format!("rate  {rate}  eta {eta}  {limit}, concurrency {}", pace.moves_at_once)
    }

    fn moving(&self, operation: &OperationStatus, area: Rect) -> StyledLines {
        let available = usize::from(area.height.saturating_sub(2));
        let moving = &operation.moving;
        if moving.is_empty() {
            let why = match (operation.state, &operation.held) {
                (OperationState::Paused, _) => "none: paused".to_string(),
                (_, Some(held)) => format!("none: {held}"),
                _ => "none right now".into(),
            };
            return vec![(Meaning::Plain, why)];
        }

        let shown = if moving.len() > available { available.saturating_sub(1) } else { moving.len() };
        let bar = usize::from(self.width).saturating_sub(60).clamp(10, 40);
        let row = |each: &MoveStatus| {
            let way = format!("{} -> {}", from_of(each), to_of(each));
            let way = short(&way, 32, &self.app.theme);
            let share = f64::from(each.percent) / 100.0;
            let bar = gauge(&self.app.theme, share, bar);
            let text =
                format!("{:04} {way:<23} {bar} {:>3} % {:>8}", each.partition.0, each.percent, format_size(each.bytes));
            (Meaning::Plain, text)
        };

        let mut lines: StyledLines = moving.iter().take(shown).map(row).collect();
        if shown < moving.len() {
            lines.push((Meaning::Dim, format!("and {} more", moving.len() - shown)));
        }
        lines
    }
}

fn state(operation: &OperationStatus) -> String {
    match (operation.state, &operation.held) {
        (OperationState::Running, Some(_)) => "running, held".into(),
        (state, _) => state.to_string(),
    }
}

fn guard(operation: &OperationStatus) -> (Meaning, String) {
    let guard = operation.pace.guard_p99_us;
    if guard == 0 {
        return (Meaning::Plain, "guard off: client p99 is not monitored".into());
    }

    let rise = operation.p99_rise_us as f64 / 1000.0;
    let allowed = guard as f64 / 1000.0;
    let is_over = operation.p99_rise_us > i64::try_from(guard).unwrap_or(i64::MAX);
    let meaning = if is_over { Meaning::Warning } else { Meaning::Plain };
    let slow = if is_over { ": throttling" } else { "" };
    (meaning, format!("guard p99 {rise:+.1} ms of +{allowed:.1} ms allowed{slow}"))
}

fn notes_of(operation: &OperationStatus) -> StyledLines {
    if operation.notes.is_empty() {
        return vec![(Meaning::Plain, "nothing yet".into())];
    }
    let line =
        |note: &dcache_protocol::operation::Note| (Meaning::Plain, format!("{} {}", clock(note.at_unix_ms), note.text));
    operation.notes.iter().rev().map(line).collect()
}

/// Returns the nodes that leave the partition's replica set, or its current primary if none does.
fn from_of(each: &MoveStatus) -> String {
    lacking(&each.from, &each.to)
}

/// Returns the nodes that join the partition's replica set, or its new primary if none does.
fn to_of(each: &MoveStatus) -> String {
    lacking(&each.to, &each.from)
}

fn lacking(these: &[String], those: &[String]) -> String {
    let only: Vec<&str> = these.iter().filter(|name| !those.contains(name)).map(String::as_str).collect();
    match only.is_empty() {
        true => these.first().map_or("none", String::as_str).to_string(),
        false => only.join(","),
    }
}
