//! The help page, generated from the key bindings.

use crate::keymap::{Place, bindings};
use crate::theme::{Meaning, Theme};
use dcache_protocol::text::counted_as;
use ratatui::text::{Line, Span};

/// Returns the help for `place`: one line per binding, followed by a legend. If that exceeds `available` lines, the
/// last line counts those omitted.
pub fn lines(place: Place, theme: Theme, available: usize) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for binding in bindings(place).filter(|binding| !binding.help.is_empty()) {
        lines.push(
            Span::styled(format!(" {:<16}", binding.names()), theme.style(Meaning::Selected)) + Span::raw(binding.help),
        );
    }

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
        lines.push(Line::from(format!(
            "  {} a taller terminal; all keys: dcache top --help",
            counted_as(hidden, "more line needs", "more lines need")
        )));
    }
    lines
}
