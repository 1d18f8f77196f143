//! Draws the confirmation prompt: a preview of the change, the equivalent CLI command, the choices, and later the
//! result.
//!
//! Preview lines that do not fit are replaced by a count. The choices are always shown.

use super::{centre, short};
use crate::app::{App, PendingChange, Stage};
use crate::theme::Meaning;
use crate::widget::wrap::wrap;
use dcache_protocol::text::counted_as;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::{Clear, Paragraph};

const WIDTH_MAX: u16 = 72;

pub fn draw(app: &App, prompt: &PendingChange, frame: &mut Frame<'_>, area: Rect) {
    let width = WIDTH_MAX.min(area.width.saturating_sub(2)).max(1);
    // Allow for the border and one cell of padding on each side.
    let available = usize::from(width.saturating_sub(4)).max(1);
    let below = below(app, prompt, available);

    let mut lines: Vec<(Meaning, String)> = Vec::new();
    for (meaning, text) in &above(app, prompt) {
        let mark = match meaning {
            Meaning::Plain => String::new(),
            marked => format!("{} ", app.theme.mark(*marked)),
        };
        lines.extend(wrap(&format!("{mark}{text}"), available, 2).into_iter().map(|line| (*meaning, line)));
    }

    let available = usize::from(area.height).saturating_sub(2 + below.len());
    if lines.len() > available {
        let hidden = lines.len() - available.saturating_sub(1);
        lines.truncate(available.saturating_sub(1));
        lines.push((
            Meaning::Warning,
            format!("{} a larger terminal", counted_as(hidden, "more line needs", "more lines need")),
        ));
    }
    lines.extend(below);

    let height = u16::try_from(lines.len() + 2).unwrap_or(u16::MAX);
    let place = centre(area, width, height);
    let lines: Vec<Line<'_>> =
        lines.into_iter().map(|(meaning, text)| Line::styled(format!(" {text}"), app.theme.style(meaning))).collect();

    let name = prompt.change.name();
    let title = match prompt.stage {
        Stage::Planning | Stage::Confirming(_) => format!("{}?", capitalised(&name)),
        Stage::Running => format!("{} ...", capitalised(&name)),
        Stage::Done | Stage::Failed => capitalised(&name),
    };

    frame.render_widget(Clear, place);
    let block = app.theme.block(title).border_style(app.theme.style(Meaning::Warning));
    frame.render_widget(Paragraph::new(lines).block(block), place);
}

fn above(app: &App, prompt: &PendingChange) -> Vec<(Meaning, String)> {
    let mut lines = prompt.notice.clone();
    match prompt.stage {
        Stage::Planning => lines.push((Meaning::Plain, "requesting a plan ...".into())),
        Stage::Running => lines.push((Meaning::Plain, "waiting for the response ...".into())),
        // A drain plan has just been fetched, so it is current even if the screen behind it is stale.
        Stage::Confirming(crate::event::ApiCall::Drain { .. }) | Stage::Done | Stage::Failed => {}
        Stage::Confirming(_) if app.paused || !app.is_current() => {
            let text = format!("this data is {} s old", app.age().as_secs());
            lines.push((Meaning::Warning, text));
        }
        Stage::Confirming(_) => {}
    }
    lines
}

fn below(app: &App, prompt: &PendingChange, available: usize) -> Vec<(Meaning, String)> {
    let mut lines = vec![(Meaning::Plain, String::new())];
    if !matches!(prompt.stage, Stage::Done) {
        let same = short(&format!("same as: {}", app.cli_command(&prompt.change)), available * 3, &app.theme);
        lines.extend(wrap(&same, available, 2).into_iter().map(|line| (Meaning::Plain, line)));
    }
    lines.push((Meaning::Selected, choices(prompt)));
    lines
}

/// Returns the two choices, with the selected one in brackets. In stages without a choice, returns the key hints.
fn choices(prompt: &PendingChange) -> String {
    let name = capitalised(&prompt.change.name());
    match (&prompt.stage, prompt.is_yes_selected) {
        (Stage::Confirming(_), false) => format!("[ Go back ]    {name}"),
        (Stage::Confirming(_), true) => format!("  Go back    [ {name} ]"),
        _ => keys(prompt).into(),
    }
}

/// Returns the key hints for the prompt's current stage.
pub fn keys(prompt: &PendingChange) -> &'static str {
    match prompt.stage {
        Stage::Planning => "n or esc abort",
        Stage::Confirming(_) => "y confirm  n or esc abort  arrows and enter choose",
        Stage::Running => "esc closes this; the request continues",
        Stage::Done | Stage::Failed => "any key closes",
    }
}

fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}
