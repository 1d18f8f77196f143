//! Help as lines for a terminal: paragraphs, and texts beside what they are about. Tables of figures are in `output.rs`.

use std::fmt::Write as _;

pub const WIDTH: usize = 80;

pub fn wrapped(text: &str, indent: usize) -> String {
    wrapped_after(text, indent, indent)
}

/// Lines of at most [`WIDTH`], the first behind `first` spaces and others behind `rest`.
pub fn wrapped_after(text: &str, first: usize, rest: usize) -> String {
    let mut lines = String::new();
    let mut line = " ".repeat(first);
    let mut is_empty = true;
    for word in text.split_whitespace() {
        if !is_empty && line.chars().count() + 1 + word.chars().count() > WIDTH {
            let _ = writeln!(lines, "{line}");
            line = " ".repeat(rest);
            is_empty = true;
        }
        if !is_empty {
            line.push(' ');
        }
        line.push_str(word);
        is_empty = false;
    }
    let _ = writeln!(lines, "{line}");
    lines
}

/// `what` behind a mark of one character and a blank, and what there is to say about it from column `at` on: on the same line, or
/// below it where there is no room.
pub fn beside(mark: &str, what: &str, about: &str, at: usize) -> String {
    let about = wrapped(about, at);
    match what.chars().count() + 4 <= at {
        true => format!("{:at$}{}", format!("{mark} {what}"), about.trim_start()),
        // What does not fit on its line goes on below, further in.
        false => format!("{mark} {}{about}", wrapped(what, 6).trim_start()),
    }
}
