//! The tags, prefixes and keys that a database's changes invalidate: their templates, and batches of them.
//!
//! The change-event endpoint and `dcache source` both fill templates such as `product:{id}` from rows.

use crate::control::InvalidateRequest;
use std::collections::BTreeSet;

/// Approximate memory of a batch at which it should be sent. Its JSON then fits in a request, however it is escaped.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// Approximate memory of a name in a batch, beyond its text.
const NAME_OVERHEAD_BYTES: usize = 64;

/// The way in which a name selects keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameKind {
    /// The keys that have the tag.
    Tag,
    /// The keys that start with the name.
    Prefix,
    /// One key.
    Key,
}

/// A name with placeholders, such as `product:{id}`. `{{` is a literal brace, and `}}` closes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameTemplate {
    kind: NameKind,
    parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Literal(String),
    /// A field, with the index that the caller of [`NameTemplate::parse`] has given it.
    Field(usize),
}

/// The result of filling a template.
#[derive(Debug, PartialEq, Eq)]
pub enum Filled {
    /// The name to invalidate.
    Name(String),
    /// A field has no value, so the template does not apply.
    Missing,
    /// The name is empty or too long.
    Unusable,
}

/// Distinct names that have not been invalidated yet.
#[derive(Debug, Default)]
pub struct NameBatch {
    names: BTreeSet<(NameKind, String)>,
    bytes: usize,
}

impl NameKind {
    /// Returns the maximum length of a name. For keys, it only bounds the memory of one row's names.
    pub fn bytes_max(self) -> usize {
        match self {
            NameKind::Tag | NameKind::Prefix => 1024,
            NameKind::Key => 64 << 10,
        }
    }
}

impl NameTemplate {
    /// Parses `text`. `index_of` checks the text of each placeholder, and returns its index for [`NameTemplate::fill`].
    pub fn parse(
        kind: NameKind,
        text: &str,
        mut index_of: impl FnMut(&str) -> Result<usize, String>,
    ) -> Result<NameTemplate, String> {
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut open_braces = 0;
        let mut rest = text;

        while let Some(first) = rest.chars().next() {
            if let Some(after) = rest.strip_prefix("{{") {
                open_braces += 1;
                literal.push('{');
                rest = after;
            } else if let Some(after) = rest.strip_prefix("}}").filter(|_| open_braces > 0) {
                open_braces -= 1;
                literal.push('}');
                rest = after;
            } else if first == '{' {
                let (field, after) = rest[1..].split_once('}').ok_or("a brace is not closed")?;
                parts.push(Part::Literal(std::mem::take(&mut literal)));
                parts.push(Part::Field(index_of(field)?));
                rest = after;
            } else {
                literal.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }

        parts.push(Part::Literal(literal));
        Ok(NameTemplate { kind, parts })
    }

    /// Returns the kind of the names.
    pub fn kind(&self) -> NameKind {
        self.kind
    }

    /// Returns the text before the first placeholder.
    pub fn literal_prefix(&self) -> &str {
        match self.parts.first() {
            Some(Part::Literal(text)) => text,
            _ => "",
        }
    }

    /// Substitutes the value of each field. Values are inserted as they are, and never parsed.
    pub fn fill<'a>(&'a self, value_of: impl Fn(usize) -> Option<&'a str>) -> Filled {
        let mut texts = Vec::with_capacity(self.parts.len());
        for part in &self.parts {
            let text = match part {
                Part::Literal(text) => Some(text.as_str()),
                Part::Field(index) => value_of(*index),
            };
            let Some(text) = text else { return Filled::Missing };
            texts.push(text);
        }

        let bytes = texts.iter().map(|text| text.len()).sum::<usize>();
        match (1..=self.kind.bytes_max()).contains(&bytes) {
            true => Filled::Name(texts.concat()),
            false => Filled::Unusable,
        }
    }
}

impl NameBatch {
    /// Adds a name, unless the batch has it.
    pub fn add(&mut self, kind: NameKind, name: String) {
        let bytes = name.len() + NAME_OVERHEAD_BYTES;
        if self.names.insert((kind, name)) {
            self.bytes += bytes;
        }
    }

    /// Returns `true` if the batch has no names.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns `true` if the batch should be sent before more names are added.
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES_MAX
    }

    /// Empties the batch, and returns a request for its names with the other fields of `options`.
    pub fn take(&mut self, options: &InvalidateRequest) -> InvalidateRequest {
        let mut request = options.clone();

        for (kind, name) in std::mem::take(self).names {
            match kind {
                NameKind::Tag => request.tags.push(name),
                NameKind::Prefix => request.prefixes.push(name),
                NameKind::Key => request.keys.push(name),
            }
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(text: &str, value: Option<&str>) -> Filled {
        NameTemplate::parse(NameKind::Tag, text, |_| Ok(0)).expect("the template is valid").fill(|_| value)
    }

    #[test]
    fn doubled_braces_are_literal() {
        for (text, name) in [("{{user:{id}}}:é", "{user:7}:é"), ("{{{id}}}", "{7}"), ("a}}{id}}", "a}}7}")] {
            assert_eq!(fill(text, Some("7")), Filled::Name(name.into()), "{text}");
        }
    }

    #[test]
    fn values_stay_text() {
        assert_eq!(fill("a:{id}", Some("{id} *\r\n")), Filled::Name("a:{id} *\r\n".into()));
    }

    #[test]
    fn missing_and_unusable_names_differ() {
        assert_eq!(fill("a:{id}", None), Filled::Missing);
        assert_eq!(fill("{id}", Some("")), Filled::Unusable);
        assert_eq!(fill("a{id}", Some(&"x".repeat(1024))), Filled::Unusable);
    }
}
