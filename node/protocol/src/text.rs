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

/// Replaces the characters of serialized JSON that are [unsafe to display](is_unsafe_to_display) with `\u` escapes,
/// which keeps its meaning. A serializer escapes only those below U+0020.
pub fn escape_json(json: &[u8]) -> Cow<'_, [u8]> {
    if json.is_ascii() && !json.contains(&0x7f) {
        return json.into();
    }

    let mut escaped = String::with_capacity(json.len());
    for c in String::from_utf8_lossy(json).chars() {
        if c > ' ' && is_unsafe_to_display(c) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped.into_bytes().into()
}

/// Percent-encodes the spaces and [unsafe characters](is_unsafe_to_display) of `bytes`, and any invalid UTF-8, so that
/// the result is one word of a text line.
pub fn escape_word(bytes: &[u8]) -> String {
    let encoded = |byte: u8| format!("%{byte:02X}");
    let mut word = String::with_capacity(bytes.len());

    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == ' ' || is_unsafe_to_display(c) {
                word.extend(c.encode_utf8(&mut [0; 4]).bytes().map(encoded));
            } else {
                word.push(c);
            }
        }
        word.extend(chunk.invalid().iter().copied().map(encoded));
    }
    word
}

/// Returns `count` followed by `noun`, which gets an `s` unless the count is 1.
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    counted_as(count, noun, &format!("{noun}s"))
}

/// Returns `count` followed by `singular` if it is 1, and by `plural` otherwise.
pub fn counted_as(count: impl std::fmt::Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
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
