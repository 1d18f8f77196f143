//! The footer: the line that is being typed, a notice, or the key hints.

use super::prompt;
use crate::app::{App, Click, LineInput, Purpose};
use crate::keymap::{self, Action};
use crate::table::width_of;
use crate::theme::Meaning;
use crate::widget::wrap::wrap;
use dcache_protocol::text::escape_unsafe;
use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::text::{Line, Span};
use ratatui::widgets::Clear;

const QUIT: &str = "q quit";

/// Maximum number of lines that a notice may cover.
const NOTICE_LINES_MAX: usize = 4;

pub fn draw(app: &App, frame: &mut Frame<'_>, area: Rect) {
    match (&app.input, &app.prompt) {
        (Some(input), _) => draw_input(app, input, frame, area),
        (_, Some(prompt)) => {
            return frame.render_widget(Line::styled(format!(" {}", prompt::keys(prompt)), app.theme.old()), area);
        }
        _ if app.notice.is_none() => draw_hints(app, frame, area),
        _ => {}
    }

    let Some(notice) = &app.notice else { return };
    let width = usize::from(area.width) - 2;
    let lines = wrap(&super::short(&escape_unsafe(notice, &[]), width * (NOTICE_LINES_MAX - 1), &app.theme), width, 0);
    let last = area.y - u16::from(app.input.is_some());
    for (text, y) in lines.iter().rev().zip((0..=last).rev()) {
        frame.render_widget(Clear, Rect { y, ..area });
        frame.render_widget(Line::styled(format!(" {text}"), app.theme.style(Meaning::Warning)), Rect { y, ..area });
    }
}

fn draw_input(app: &App, input: &LineInput, frame: &mut Frame<'_>, area: Rect) {
    let (label, hint) = input.purpose.labels();
    let is_command = input.purpose == Purpose::Command;
    let label =
        if is_command && app.database() != 0 { format!(" [{}]{label}", app.database()) } else { format!(" {label}") };

    let hint = match input.completions.as_slice() {
        _ if !is_command || input.before.is_empty() => hint.into(),
        [_, others @ ..] if !others.is_empty() => others.join("  "),
        _ => match app.completions(&input.before) {
            lines if lines.iter().any(|line| *line != input.before) => lines.join("  "),
            _ => app.syntax(&input.before).unwrap_or_default().into(),
        },
    };

    // Scroll a long line, so that the cursor stays visible.
    let before = escape_unsafe(&input.before, &[]);
    let mut cursor = label.len();
    let hidden = before.trim_end_matches(|c: char| {
        cursor += width_of(c.encode_utf8(&mut [0; 4]));
        cursor + 8 < area.width.into()
    });

    let start = Span::styled(label, app.theme.style(Meaning::Selected)) + Span::raw(&before[hidden.len()..]);
    frame.set_cursor_position((area.x + start.width() as u16, area.y));
    let after = Span::raw(escape_unsafe(&input.after, &[]));
    let hint = Span::styled(format!("   {hint}"), app.theme.old());
    frame.render_widget(start + after + hint, area);
}

fn draw_hints(app: &App, frame: &mut Frame<'_>, area: Rect) {
    let mut used = QUIT.len() + 1;
    let hints = keymap::bindings(app.place())
        .map(|binding| (binding.hint, binding.keys[0].1))
        .filter(|(hint, action)| !(hint.is_empty() || (app.read_only && action.is_change())))
        .take_while(|(hint, _)| {
            used += hint.len() + 2;
            used <= area.width.into()
        });

    let mut x = area.x + 1;
    for (hint, action) in hints.chain([(QUIT, Action::Quit)]) {
        let (key, label) = hint.split_at(hint.find(' ').unwrap_or_default());
        let place = Rect { x, width: hint.len() as u16, ..area };
        frame.render_widget(Span::styled(key, app.theme.style(Meaning::Selected)) + Span::raw(label), place);
        app.on_click(place, Click::Action(action));
        x = place.right() + 2;
    }
}
