//! Finds unquoted values that YAML would read differently from their author.
//!
//! In `rules: &news ~*`, the first word is an anchor and not part of the value. A word that starts with `!` is a tag.
//! An anchor is taken to be intended if an alias refers to it, or if it labels a single word that is no ACL rule, as in
//! `memory: &size 1GiB`.
//!
//! YAML also keeps the curly quotes and invisible spaces of pasted text, so `prefix: “s:”` would match no key.

use super::lookalike::Lookalike;
use serde_yaml::granit_parser::{Event, Parser, ScalarStyle};
use std::collections::BTreeMap;

/// Fails if an unquoted value has an unused anchor, an unknown tag or a lookalike character. The message does not quote
/// the value, which may be a secret. Syntax errors are left to the deserializer.
pub fn check_unquoted(text: &str) -> Result<(), String> {
    let mut unused_anchors = BTreeMap::new();
    let mut is_after_rules_key = false;

    for event in Parser::new_from_str(text) {
        let Ok((event, span)) = event else { return Ok(()) };
        let is_rule = is_after_rules_key;
        is_after_rules_key = matches!(&event, Event::Scalar { value, .. } if value == "rules");

        if let Event::Alias { anchor_id, .. } = event {
            unused_anchors.remove(&anchor_id);
        }

        let Event::Scalar { value, style: ScalarStyle::Plain { .. }, anchor_id, tag, .. } = event else { continue };
        let line = span.start.line();
        if let Some(lookalike) = Lookalike::in_value(&value) {
            return Err(format!("{}, or quote the value to keep it", lookalike.describe(line)));
        }

        if tag.is_some_and(|tag| !tag.is_yaml_core_schema()) {
            return Err(message(line, '!', "a tag"));
        }

        if anchor_id != 0 && (is_rule || !is_ordinary_word(&value)) {
            unused_anchors.insert(anchor_id, line);
        }
    }

    match unused_anchors.into_values().next() {
        Some(line) => Err(message(line, '&', "an anchor")),
        None => Ok(()),
    }
}

fn is_ordinary_word(value: &str) -> bool {
    !value.is_empty() && !value.starts_with(['~', '+', '-', '%']) && !value.contains(char::is_whitespace)
}

fn message(line: usize, sign: char, meaning: &str) -> String {
    format!(
        "line {line}: YAML drops the word that starts with `{sign}` as {meaning}; quote the value or remove the word"
    )
}
