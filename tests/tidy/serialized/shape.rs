//! The shape of a serialized type, and its text form in the golden file.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Everything about a type that determines its serialized form.
#[derive(Debug)]
pub struct Shape {
    /// The type itself.
    pub container: Entry,
    /// Variants and fields by serialized name. A variant's fields are named `variant.field`.
    pub members: BTreeMap<String, Entry>,
}

/// A type, variant or field.
#[derive(Debug)]
pub struct Entry {
    /// Rust name.
    pub label: String,
    /// Kind of a type or variant, or value type of a field. Contains no spaces.
    pub kind: String,
    /// The serde attributes that affect the format.
    pub attributes: BTreeSet<String>,
}

impl Entry {
    /// Returns the kind and attributes as they appear in the golden file.
    pub fn format(&self) -> String {
        self.attributes.iter().fold(self.kind.clone(), |text, attribute| format!("{text} {attribute}"))
    }

    fn parse(label: &str, format: &str) -> Entry {
        let mut words = format.split_whitespace().map(str::to_owned);
        Entry { label: label.to_owned(), kind: words.next().unwrap(), attributes: words.collect() }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{}: {}", self.container.label, self.container.format())?;
        self.members.iter().try_for_each(|(name, entry)| writeln!(f, "  {name}: {}  # {}", entry.format(), entry.label))
    }
}

/// Parses the golden file.
pub fn parse(text: &str) -> Vec<Shape> {
    let mut shapes: Vec<Shape> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, rest) = line.split_once(": ").unwrap_or_else(|| panic!("malformed golden line: {line}"));
        match name.strip_prefix("  ") {
            Some(name) => {
                let (format, label) = rest.split_once("  # ").unwrap_or((rest, ""));
                shapes.last_mut().unwrap().members.insert(name.to_owned(), Entry::parse(label, format));
            }
            None => shapes.push(Shape { container: Entry::parse(name, rest), members: BTreeMap::new() }),
        }
    }
    shapes
}
