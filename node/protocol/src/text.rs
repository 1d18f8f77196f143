//! Makes untrusted text, such as key names and script messages, safe to show in a terminal or a log.

use std::borrow::Cow;

/// Returns `true` if `c` can change how the text around it is displayed: a control character, a line or paragraph
/// separator, or a bidirectional formatting character.
pub fn is_unsafe_to_display(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each character that is [unsafe to display](is_unsafe_to_display) with its escape sequence, unless it is in
/// `allowed`.
pub fn escape_unsafe<'a>(text: &'a str, allowed: &[char]) -> Cow<'a, str> {
    let needs_escape = |c: char| is_unsafe_to_display(c) && !allowed.contains(&c);
    if !text.contains(needs_escape) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// Returns `count` followed by `noun`, which gets an `s` unless the count is 1.
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Quotes `word` for a POSIX shell, if it needs quoting.
pub fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_and_direction_overrides_are_escaped() {
        assert_eq!(escape_unsafe("a\r\nb\u{202e}c\u{2028}", &[]), "a\\r\\nb\\u{202e}c\\u{2028}");
        assert_eq!(escape_unsafe("שלום\té\n", &['\t']), "שלום\té\\n");
    }
}
