//! Pin rules: patterns such as `bull:*:`, which keep each group of related keys in one slot.
//!
//! The text that `*` matches acts like a hash tag, for libraries that do not put one in their keys.
//! [`Pins`](super::Pins) maps it to a slot.

use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// The rules that a new cluster starts with, each with the libraries whose default key names it matches.
pub const DEFAULT_PIN_RULES: [(&str, &str); 2] = [("bq:*:", "bee-queue"), ("bull:*:", "BullMQ, Bull")];

/// Maximum number of pin rules in a cluster. A key that resembles one of them is compared with each.
pub const PIN_RULES_MAX: usize = 32;

/// Maximum length of a pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 256;

/// A rule that keeps each group of related keys in one partition. Kind `PinRule`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinRule {
    /// A key prefix with one `*`, such as `bull:*:`. Keys share a slot if `*` matches the same text in them.
    pub pattern: String,
}

/// The parsed pattern of a [`PinRule`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinPattern {
    prefix: Box<str>,
    delimiter: Box<str>,
}

/// The reason why a text is not a [`PinPattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPinPattern {
    /// The text is too long.
    #[error("a pattern can have at most {PATTERN_BYTES_MAX} bytes")]
    TooLong,
    /// The text does not have exactly one `*` with text on both sides.
    #[error("a pattern needs exactly one `*`, with text before and after it, as in `bull:*:`")]
    Wildcard,
    /// The text has a brace or a control character.
    #[error("a pattern cannot contain control characters or braces, which mark a hash tag")]
    Character,
}

impl PinPattern {
    /// Returns the text before `*`.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the part of `key` that `*` matches: the text from the prefix to the first delimiter. Returns `None` if
    /// the key does not match, or if that text is empty.
    pub fn group_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(self.prefix.as_bytes())?;
        let length = match self.delimiter.as_bytes() {
            [delimiter] => rest.iter().position(|byte| byte == delimiter)?,
            delimiter => rest.windows(delimiter.len()).position(|window| window == delimiter)?,
        };

        (length > 0).then(|| &rest[..length])
    }
}

impl FromStr for PinPattern {
    type Err = InvalidPinPattern;

    fn from_str(text: &str) -> Result<PinPattern, InvalidPinPattern> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(InvalidPinPattern::TooLong);
        }
        if text.contains(['{', '}']) || text.contains(char::is_control) {
            return Err(InvalidPinPattern::Character);
        }

        let (prefix, delimiter) = text.split_once('*').ok_or(InvalidPinPattern::Wildcard)?;
        if prefix.is_empty() || delimiter.is_empty() || delimiter.contains('*') {
            return Err(InvalidPinPattern::Wildcard);
        }
        Ok(PinPattern { prefix: prefix.into(), delimiter: delimiter.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_matches_up_to_the_first_delimiter() {
        for (pattern, key, group) in [
            ("bull:*:", "bull:mail:1:lock", Some("mail")),
            ("bull:*:", "bull:mail:", Some("mail")),
            ("bull:*:", "bull:mail", None),
            ("bull:*:", "bull::wait", None),
            ("bull:*:", "a:bull:mail:1", None),
            ("q/*::", "q/a:b::c::d", Some("a:b")),
            ("q/*::", "q/a:", None),
        ] {
            let pattern: PinPattern = pattern.parse().expect("valid");
            assert_eq!(pattern.group_of(key.as_bytes()), group.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn malformed_patterns_are_rejected() {
        let error = |text: &str| text.parse::<PinPattern>().err();

        for text in ["", "bull:", "*", "*:", "bull:*", "a*b*c"] {
            assert_eq!(error(text), Some(InvalidPinPattern::Wildcard), "{text:?}");
        }
        assert_eq!([error("bull:{*}"), error("a\n*:")], [Some(InvalidPinPattern::Character); 2]);
        assert_eq!(error(&format!("{}*:", "a".repeat(255))), Some(InvalidPinPattern::TooLong));
    }
}
