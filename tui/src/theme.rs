//! The dashboard's colours and symbols.
//!
//! Each severity also has a symbol, so that it does not depend on colour alone. The colours are mid-tones of the
//! 256-colour palette that are readable on both light and dark backgrounds, so the background need not be known. There is
//! no colour if `NO_COLOR` is set. Symbols and borders are ASCII if the locale is not UTF-8.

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
    /// The series of a chart with this index, or the node that it stands for.
    Series(usize),
    /// A level of the heat map, from 0 to 4.
    Heat(usize),
}

const BLUE: u8 = 33;
const GREEN: u8 = 29;
const AMBER: u8 = 136;
const RED: u8 = 197;
const GREY: u8 = 244;

pub const SERIES: [u8; 6] = [BLUE, 166, 135, 64, 168, 30];
const HEAT: [u8; 5] = [GREY, BLUE, GREEN, AMBER, 202];

/// The display capabilities of the terminal.
#[derive(Clone, Copy, Debug, Default)]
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
            (Meaning::Selected, true) => plain.fg(Color::Indexed(BLUE)).add_modifier(Modifier::BOLD),
            (Meaning::Selected, false) => plain.add_modifier(Modifier::BOLD),
            (Meaning::Dim, true) => plain.fg(Color::Indexed(GREY)),
            (Meaning::Good, true) => plain.fg(Color::Indexed(GREEN)),
            (Meaning::Warning, true) => plain.fg(Color::Indexed(AMBER)),
            (Meaning::Critical, true) => plain.fg(Color::Indexed(RED)).add_modifier(Modifier::BOLD),
            (Meaning::Series(index), true) => plain.fg(Color::Indexed(SERIES[index % SERIES.len()])),
            (Meaning::Heat(level), true) => plain.fg(Color::Indexed(HEAT[level])),
            (_, false) => plain,
        }
    }

    /// Returns the style of a selected row or tab that has this meaning.
    pub fn highlight(&self, meaning: Meaning) -> Style {
        let background = if meaning == Meaning::Critical { 124 } else { 24 };
        match self.colour {
            true => Style::new().fg(Color::Indexed(231)).bg(Color::Indexed(background)),
            false => Style::new().add_modifier(Modifier::BOLD),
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
            (_, true) => "-",
            _ => "·",
        }
    }

    /// Returns a bordered panel with this title.
    pub fn block(&self, title: impl Into<String>) -> Block<'static> {
        // Dim the border so that the data stands out.
        let block = Block::bordered()
            .border_style(self.style(Meaning::Dim))
            .title_style(Style::new().fg(Color::Reset).add_modifier(Modifier::BOLD))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_readable_on_black_and_white() {
        for index in SERIES.into_iter().chain(HEAT).chain([RED]) {
            let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * step };
            let rgb = match index {
                232.. => [8 + 10 * (index - 232); 3],
                _ => [36, 6, 1].map(|unit| level((index - 16) / unit % 6)),
            };
            let [r, g, b] = rgb.map(|value| ((f64::from(value) / 255.0 + 0.055) / 1.055).powf(2.4));
            let luminance = 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
            assert!(luminance / 0.05 >= 4.5 && 1.05 / luminance >= 3.0, "contrast of colour {index}");
        }
    }
}
