//! Word wrapping and two-column layout for help text. Data tables are rendered by `dcache_app::output`.

use std::fmt::Write as _;
use textwrap::{Options, WordSplitter};

pub const WIDTH: usize = 80;

pub fn wrapped(text: &str, indent: usize) -> String {
    wrapped_after(text, indent, indent)
}

/// Wraps `text` at [`WIDTH`] columns, indenting the first line by `first` spaces and later lines by `rest`.
pub fn wrapped_after(text: &str, first: usize, rest: usize) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let first = " ".repeat(first);
    let rest = " ".repeat(rest);

    // Flags, URLs and paths stay whole, so that they can be copied.
    let options = Options::new(WIDTH).break_words(false).word_splitter(WordSplitter::NoHyphenation);
    textwrap::fill(&text, options.initial_indent(&first).subsequent_indent(&rest)) + "\n"
}

/// Formats a two-column entry: the one-character `mark`, the term `what`, and the description `about` starting at
/// column `at`. The description starts on the next line if the term is too long.
pub fn beside(mark: &str, what: &str, about: &str, at: usize) -> String {
    let about = wrapped(about, at);
    match what.chars().count() + 4 <= at {
        true => format!("{:at$}{}", format!("{mark} {what}"), about.trim_start()),
        // A term that is longer than one line wraps with a hanging indent.
        false => format!("{mark} {}{about}", wrapped(what, 6).trim_start()),
    }
}

/// Formats command lines with their comments: beside them if all fit, and otherwise above them.
pub fn commented(examples: &[(&str, &str)]) -> String {
    let width = examples.iter().map(|(line, _)| line.len()).max().unwrap_or(0);
    let aligned: Vec<String> = examples.iter().map(|(line, about)| format!("  {line:width$}  # {about}")).collect();
    if aligned.iter().all(|line| line.chars().count() <= WIDTH) {
        return aligned.join("\n") + "\n";
    }

    let mut text = String::new();
    for (line, about) in examples {
        for comment in wrapped(about, 4).lines() {
            let _ = writeln!(text, "  # {}", comment.trim_start());
        }
        let _ = writeln!(text, "  {line}");
    }
    text
}
