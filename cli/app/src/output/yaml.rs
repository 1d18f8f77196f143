//! Writes YAML in which every character that is unsafe to display is escaped.
//!
//! The serializer leaves bidirectional formatting characters as they are. Only a double-quoted scalar can contain
//! escapes, so the scalars with such characters are rewritten in that style.

use super::Printable;
use dcache_protocol::text::{escape_json, is_unsafe_to_display};
use serde_yaml::granit_parser::{Event, Parser, ScalarStyle};

/// Serializes `value` as a YAML document.
pub fn to_yaml(value: &dyn Printable) -> anyhow::Result<String> {
    let text = serde_yaml::to_string(&value)?;
    if !text.contains(|c| c != '\n' && is_unsafe_to_display(c)) {
        return Ok(text);
    }

    let text = serde_yaml::to_string_with_options(&value, serde_yaml::ser_options! { prefer_block_scalars: false })?;
    let mut quoted = String::with_capacity(text.len());
    let mut copied = 0;
    for event in Parser::new_from_str(&text) {
        if let (Event::Scalar { value: scalar, style, .. }, span) = event?
            && matches!(style, ScalarStyle::Plain { .. } | ScalarStyle::SingleQuoted { .. })
            && scalar.contains(is_unsafe_to_display)
            && let Some(range) = span.byte_range()
        {
            quoted.push_str(&text[copied..range.start]);
            quoted.push_str(&serde_json::to_string(&scalar)?);
            copied = range.end;
        }
    }
    quoted.push_str(&text[copied..]);

    // JSON's escapes have the same meaning in a double-quoted scalar.
    Ok(String::from_utf8(escape_json(quoted.as_bytes()).into_owned())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn unsafe_characters_are_escaped_and_round_trip() -> anyhow::Result<()> {
        for c in ('\0'..'\u{2100}').filter(|c| is_unsafe_to_display(*c)) {
            let texts = [format!("ä{c}"), format!("a\n{c}\n"), format!("'{c}: \\\""), format!("a{c} b").repeat(40)];
            let value = json!({ format!("k{c}"): texts });

            let yaml = to_yaml(&value)?;

            assert!(!yaml.contains(|c| c != '\n' && is_unsafe_to_display(c)), "{yaml:?}");
            assert_eq!(serde_yaml::from_str::<Value>(&yaml)?, value);
        }
        Ok(())
    }
}
