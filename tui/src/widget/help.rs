//! The help page, generated from the key bindings.

use crate::app::Screen;
use crate::keymap::{Action, BINDINGS, Binding, name};
use crate::theme::{Meaning, Theme};
use crossterm::event::KeyModifiers;
use ratatui::text::Line;

/// Returns the help for `screen`: one line per action, followed by a legend. If that exceeds `available` lines, the
/// last line counts those omitted.
pub fn lines(screen: Screen, theme: Theme, is_recorded: bool, available: usize) -> Vec<Line<'static>> {
    // Keys with the same action share a line, to keep the page short on a 24-row terminal.
    let mut rows: Vec<(Action, Vec<String>, &str)> = Vec::new();
    let is_shown = |binding: &&Binding| {
        (binding.screens.is_empty() || binding.screens.contains(&screen))
            && (is_recorded || !binding.action.is_of_recording())
    };
    for binding in BINDINGS.iter().filter(is_shown) {
        let prefix = if binding.modifiers.contains(KeyModifiers::CONTROL) { "ctrl-" } else { "" };
        let keys = binding.keys.iter().map(|key| format!("{prefix}{}", name(*key)));
        match rows.iter_mut().find(|(action, ..)| *action == binding.action) {
            Some((_, known, _)) => known.extend(keys),
            None => rows.push((binding.action, keys.collect(), binding.help)),
        }
    }
    // List quit first, so that it is visible even if the page is truncated.
    rows.sort_by_key(|(action, ..)| *action != Action::Quit);
    let line = |(_, keys, help): (Action, Vec<String>, &str)| Line::from(format!("  {:<10} {help}", keys.join(" ")));
    let mut lines: Vec<Line<'_>> = rows.into_iter().map(line).collect();
    let mark = |meaning| theme.mark(meaning);
    lines.push(Line::from(format!(
        " {} ok  {} warning  {} critical  > selected; - means no data, not 0",
        mark(Meaning::Good),
        mark(Meaning::Warning),
        mark(Meaning::Critical)
    )));
    lines.push(Line::from(" ops/s: rate since the last poll; latency: over the last 10 s"));
    if lines.len() > available {
        let hidden = lines.len() - available.saturating_sub(1);
        lines.truncate(available.saturating_sub(1));
        lines.push(Line::from(format!("  {hidden} more lines need a taller terminal; all keys: dcache top --help")));
    }
    lines
}
