//! Characters that look like YAML's spaces and punctuation. They come with text that is pasted from a document or chat.

/// A character, its name, and the replacement that the author probably intended.
#[derive(Clone, Copy)]
pub struct Lookalike(char, &'static str, &'static str);

const INVISIBLE: [Lookalike; 6] = [
    Lookalike('\u{a0}', "a no-break space", "a regular space"),
    Lookalike('\u{2007}', "a figure space", "a regular space"),
    Lookalike('\u{202f}', "a narrow no-break space", "a regular space"),
    Lookalike('\u{3000}', "an ideographic space", "a regular space"),
    Lookalike('\u{200b}', "a zero-width space", "nothing"),
    Lookalike('\u{feff}', "a stray byte-order mark", "nothing"),
];

const PUNCTUATION: [Lookalike; 6] = [
    Lookalike('\u{201c}', "a curly quote", "\""),
    Lookalike('\u{201d}', "a curly quote", "\""),
    Lookalike('\u{201e}', "a curly quote", "\""),
    Lookalike('\u{2018}', "a curly apostrophe", "'"),
    Lookalike('\u{2019}', "a curly apostrophe", "'"),
    Lookalike('\u{ff1a}', "a full-width colon", "an ASCII colon and a space"),
];

const TAB: Lookalike = Lookalike('\t', "a tab", "spaces");

impl Lookalike {
    /// Finds an indenting tab, or a lookalike before the first comment or quote.
    pub fn in_line(line: &str) -> Option<Lookalike> {
        if line.trim_start_matches(' ').starts_with('\t') {
            return Some(TAB);
        }

        let code = line.split(['#', '"', '\'']).next().unwrap_or_default();
        code.chars().find_map(|c| INVISIBLE.into_iter().chain(PUNCTUATION).find(|known| known.0 == c))
    }

    /// Finds an invisible character anywhere in `value`, or punctuation at its start. Elsewhere, punctuation is text.
    pub fn in_value(value: &str) -> Option<Lookalike> {
        let first = PUNCTUATION.into_iter().find(|known| value.starts_with(known.0));
        first.or_else(|| INVISIBLE.into_iter().find(|known| value.contains(known.0)))
    }

    /// Returns the message for an occurrence on `line`.
    pub fn describe(self, line: usize) -> String {
        let Lookalike(_, name, meant) = self;
        format!("line {line} has {name}; replace it with {meant}")
    }
}
