//! The dashboard's colours and symbols.
//!
//! Colour has only four meanings, and each also has a symbol, so that no information depends on colour alone. The theme
//! uses the 16-colour palette, or no colour if `NO_COLOR` is set. Symbols and borders are ASCII if the locale is not
//! UTF-8.

use ratatui::style::{Color, Modifier, Style};
use ratatui::symbols::border;
use ratatui::widgets::{Block, BorderType};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    Plain,
    Good,
    Warning,
    Critical,
    Selected,
    Dim,
}

/// The display capabilities of the terminal.
#[derive(Clone, Copy, Debug)]
pub struct Theme {
    /// Whether to use colour.
    pub colour: bool,
    /// Whether to use only ASCII characters.
    pub ascii: bool,
}

const ASCII_BORDER: border::Set<'static> = border::Set {
    top_left: "+",
    top_right: "+",
    bottom_left: "+",
    bottom_right: "+",
    vertical_left: "|",
    vertical_right: "|",
    horizontal_top: "-",
    horizontal_bottom: "-",
};

impl Theme {
    /// Returns the text style for `meaning`.
    pub fn style(&self, meaning: Meaning) -> Style {
        let plain = Style::new();
        match (meaning, self.colour) {
            (Meaning::Plain, _) => plain,
            (Meaning::Selected, true) => plain.fg(Color::Cyan).add_modifier(Modifier::BOLD),
            (Meaning::Selected, false) => plain.add_modifier(Modifier::BOLD),
            (Meaning::Dim, true) => plain.fg(Color::DarkGray),
            (Meaning::Good, true) => plain.fg(Color::Green),
            (Meaning::Warning, true) => plain.fg(Color::Yellow),
            (Meaning::Critical, true) => plain.fg(Color::Red).add_modifier(Modifier::BOLD),
            (_, false) => plain,
        }
    }

    /// Returns the style that is overlaid on stale data.
    pub fn old(&self) -> Style {
        self.style(Meaning::Dim).remove_modifier(Modifier::BOLD)
    }

    /// Returns the arrow that indicates the sort direction.
    pub fn arrow(&self, is_rising: bool) -> &'static str {
        match (is_rising, self.ascii) {
            (true, false) => "↑",
            (false, false) => "↓",
            (true, true) => "^",
            (false, true) => "v",
        }
    }

    /// Returns the symbol for `meaning`.
    pub fn mark(&self, meaning: Meaning) -> &'static str {
        match (meaning, self.ascii) {
            (Meaning::Good, false) => "●",
            (Meaning::Warning, false) => "▲",
            (Meaning::Critical, false) => "✖",
            (Meaning::Good, true) => "o",
            (Meaning::Warning, true) => "!",
            (Meaning::Critical, true) => "X",
            _ => "·",
        }
    }

    /// Returns a bordered panel with this title.
    pub fn block(&self, title: impl Into<String>) -> Block<'static> {
        // Dim the border so that the data stands out.
        let block = Block::bordered()
            .border_style(self.style(Meaning::Dim))
            .title_style(Style::new().fg(Color::Reset))
            .title(format!(" {} ", title.into()));
        match self.ascii {
            true => block.border_set(ASCII_BORDER),
            false => block.border_type(BorderType::Rounded),
        }
    }

    /// Returns the characters for eight bar heights, lowest first.
    pub fn bars(&self) -> [char; 8] {
        match self.ascii {
            true => ['_', '.', '-', '-', '=', '=', '#', '#'],
            false => ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'],
        }
    }

    /// Returns the characters for the five heat levels, from idle to hottest.
    pub fn heat(&self) -> [char; 5] {
        match self.ascii {
            true => ['.', '-', '+', '*', '#'],
            false => ['·', '░', '▒', '▓', '█'],
        }
    }
}
