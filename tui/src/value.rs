//! Renders stored bytes and Redis replies as lines of text that are safe to display.

use crate::table::width_of;
use dcache_client::Value;
use dcache_protocol::text::{counted, escape_unsafe};
use serde::de::IgnoredAny;
use std::fmt::Write as _;

/// Size of one page of a long value.
pub const PAGE_BYTES: usize = 32 << 10;

/// Maximum number of bytes of a name or an element in one table cell.
pub const CELL_BYTES: usize = 256;

/// Size at which the text of an array reply is truncated.
const REPLY_BYTES_MAX: usize = 256 << 10;

/// Nesting depth beyond which JSON is not indented further.
const INDENT_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Text,
    Json,
    Hex,
}

impl Format {
    /// Guesses the format of a value from its first page.
    pub fn detect(page: &[u8]) -> Format {
        let is_cut = page.len() + 4 > PAGE_BYTES;
        let parses =
            || serde_json::from_slice::<IgnoredAny>(page).map_or_else(|error| is_cut && error.is_eof(), |_| true);
        match page.trim_ascii_start().first() {
            _ if page.contains(&0) || str::from_utf8(page).is_err() => Format::Hex,
            Some(b'{' | b'[') if parses() => Format::Json,
            _ => Format::Text,
        }
    }

    pub fn next(self) -> Format {
        match self {
            Format::Json => Format::Text,
            Format::Text => Format::Hex,
            Format::Hex => Format::Json,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Format::Text => "text",
            Format::Json => "JSON",
            Format::Hex => "hex",
        }
    }
}

/// Returns the first page of `bytes`, without splitting a UTF-8 sequence.
pub fn first_page(bytes: &[u8]) -> &[u8] {
    let page = &bytes[..bytes.len().min(PAGE_BYTES)];
    match str::from_utf8(page) {
        Err(error) if page.len() == PAGE_BYTES && error.error_len().is_none() => &page[..error.valid_up_to()],
        _ => page,
    }
}

/// The state of the JSON formatter, which carries over from one page to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JsonState {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl JsonState {
    /// Indents a piece of JSON. Only whitespace changes, so numbers and the order of fields stay as they are stored.
    pub fn indent(&mut self, json: &[u8]) -> Vec<u8> {
        let mut out = b"  ".repeat(self.depth.min(INDENT_MAX));
        let mut previous = b' ';
        for &byte in json {
            if self.in_string {
                self.in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
            } else if byte.is_ascii_whitespace() {
                continue;
            } else {
                let closes = matches!(byte, b'}' | b']');
                self.depth = self.depth.saturating_sub(closes.into());
                if previous == b',' || matches!(previous, b'{' | b'[') != closes {
                    out.push(b'\n');
                    out.extend(b"  ".repeat(self.depth.min(INDENT_MAX)));
                } else if previous == b':' {
                    out.push(b' ');
                }

                self.depth += usize::from(matches!(byte, b'{' | b'['));
                self.in_string = byte == b'"';
                previous = byte;
            }
            out.push(byte);
        }
        out
    }
}

/// Renders a page that starts at `offset` of its value, in lines of at most `width` cells.
pub fn lines(page: &[u8], offset: usize, format: Format, mut json: JsonState, width: usize) -> Vec<String> {
    match format {
        _ if page.is_empty() => Vec::new(),
        Format::Hex => hex(page, offset, if width >= 76 { 16 } else { 8 }),
        Format::Json => folded(&json.indent(page), width),
        Format::Text => folded(page, width),
    }
}

/// Returns `bytes` as text, with escapes for control characters and invalid UTF-8.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        let _ = write!(text, "{}{}", escape_unsafe(chunk.valid(), &[]), chunk.invalid().escape_ascii());
    }
    text
}

/// Returns the start of `bytes` as text for a table cell.
pub fn preview(bytes: &[u8]) -> String {
    escaped(&bytes[..bytes.len().min(CELL_BYTES)]) + if bytes.len() > CELL_BYTES { "..." } else { "" }
}

/// Renders a reply like `redis-cli`. A string is returned as it is, so that it can be shown in any format.
pub fn reply(value: Value) -> Vec<u8> {
    if let Value::Bulk(bytes) = value {
        return bytes;
    }
    let mut text = String::new();
    write_reply(&value, 0, &mut text);
    text.pop();
    text.into_bytes()
}

fn write_reply(value: &Value, indent: usize, out: &mut String) {
    let _ = match value {
        Value::Simple(text) => writeln!(out, "{text}"),
        Value::Error(text) => writeln!(out, "(error) {text}"),
        Value::Integer(number) => writeln!(out, "(integer) {number}"),
        Value::Bulk(bytes) => writeln!(out, "\"{}\"", preview(bytes)),
        Value::Null => writeln!(out, "(nil)"),
        Value::Array(items) if items.is_empty() => writeln!(out, "(empty array)"),
        Value::Array(items) => {
            let digits = items.len().to_string().len();
            for (index, item) in items.iter().enumerate() {
                if out.len() > REPLY_BYTES_MAX {
                    let _ = writeln!(
                        out,
                        "({}; dcache exec prints them all)",
                        counted(items.len() - index, "more element")
                    );
                    break;
                }
                let _ = write!(out, "{:>1$}) ", index + 1, if index == 0 { digits } else { indent + digits });
                write_reply(item, indent + digits + 2, out);
            }
            Ok(())
        }
        // The dashboard uses RESP2, which has no other types.
        other => writeln!(out, "{other:?}"),
    };
}

fn folded(bytes: &[u8], width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
        let mut current = String::new();
        let mut used = 0;
        for c in escaped(line).chars() {
            let cells = width_of(c.encode_utf8(&mut [0; 4]));
            if used + cells > width {
                lines.push(std::mem::take(&mut current));
                used = 0;
            }
            current.push(c);
            used += cells;
        }
        lines.push(current);
    }
    lines
}

fn hex(bytes: &[u8], offset: usize, per_line: usize) -> Vec<String> {
    let line = |(index, chunk): (usize, &[u8])| {
        let digits: Vec<String> = chunk.iter().map(|byte| format!("{byte:02x}")).collect();
        let text: String =
            chunk.iter().map(|&byte| if matches!(byte, b' '..=b'~') { byte.into() } else { '.' }).collect();
        format!("{:08x}  {:<2$} {text}", offset + index * per_line, digits.join(" "), per_line * 3)
    };
    bytes.chunks(per_line).enumerate().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::text::is_unsafe_to_display;
    use proptest::prelude::*;

    #[test]
    fn json_keeps_order_numbers_and_strings_across_pages() {
        let json = br#"{"z":1.10,"a":[],"s":"x, \"{ ","n":[18446744073709551617]}"#;
        let expected =
            "{\n  \"z\": 1.10,\n  \"a\": [],\n  \"s\": \"x, \\\"{ \",\n  \"n\": [\n    18446744073709551617\n  ]\n}";
        assert_eq!(lines(json, 0, Format::detect(json), JsonState::default(), 80).join("\n"), expected);
        let mut state = JsonState::default();
        state.indent(&json[..26]);
        assert_eq!(lines(&json[26..], 26, Format::Json, state, 80)[..2], ["  \"{ \",", "  \"n\": ["]);
    }

    #[test]
    fn format_is_detected_from_the_first_page() {
        let long = format!("[\"x{}\"]", "ü".repeat(PAGE_BYTES));
        let formats =
            [long.as_bytes(), b"[1, 2", b"[note] text", b"\xac\xed"].map(|bytes| Format::detect(first_page(bytes)));
        assert_eq!(formats, [Format::Json, Format::Text, Format::Text, Format::Hex]);
    }

    #[test]
    fn nested_replies_are_numbered_and_bounded() {
        let inner = Value::Array(vec![Value::Bulk(b"a\n".into()), Value::Null]);
        assert_eq!(reply(Value::Array(vec![Value::Integer(0), inner])), b"1) (integer) 0\n2) 1) \"a\\n\"\n   2) (nil)");
        assert!(reply(Value::Array(vec![Value::Null; 100_000])).ends_with(b"dcache exec prints them all)"));
    }

    proptest! {
        #[test]
        fn any_bytes_become_safe_lines(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            for format in [Format::Text, Format::Json, Format::Hex] {
                for line in lines(&bytes, 0, format, JsonState::default(), 56) {
                    prop_assert!(!line.contains(is_unsafe_to_display) && width_of(&line) <= 56, "{line:?}");
                }
            }
        }
    }
}
