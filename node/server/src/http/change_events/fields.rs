//! Extracts named fields from change events without building a JSON tree.
//!
//! Values stay slices of the body until a template needs them. Numbers therefore keep all of their digits, and the
//! other columns of a row take no memory.

use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Deserializer;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fmt;

/// The envelopes in which a path is looked up, in order of preference.
const ENVELOPES: [&[&str]; 4] = [&[], &["payload"], &["data"], &["data", "payload"]];

/// Maximum nesting of JSON texts inside JSON strings. Each level may copy the text.
const TEXT_DEPTH_MAX: usize = 2;

/// Returns the elements of `json` if it is an array, or else `json` itself. `json` must be valid and trimmed.
pub fn events(json: &str) -> impl Iterator<Item = &str> {
    let mut elements = json.strip_prefix('[');
    let whole = elements.is_none().then_some(json);
    whole.into_iter().chain(std::iter::from_fn(move || {
        let rest = elements?;
        let mut stream = Deserializer::from_str(rest).into_iter::<&RawValue>();
        let element = stream.next()?.ok()?;
        elements = rest[stream.byte_offset()..].trim_start().strip_prefix(',');
        Some(element.get())
    }))
}

/// A set of dotted paths, such as `after.id`, that can be read from an event in one pass.
#[derive(Debug, Default)]
pub struct Fields {
    paths: Vec<String>,
    root: PathNode,
}

/// A node in the trie of all paths inside all envelopes.
#[derive(Debug, Default)]
struct PathNode {
    children: BTreeMap<String, PathNode>,
    /// The index and the envelope's rank of each path that ends here.
    ends: Vec<(usize, usize)>,
}

/// For each path, the best envelope's rank and the value found in it.
type Found = [Option<(usize, String)>];

impl Fields {
    /// Adds `path`, and returns its index in the result of [`Fields::read`].
    pub fn add(&mut self, path: &str) -> usize {
        if let Some(index) = self.paths.iter().position(|known| known == path) {
            return index;
        }
        let index = self.paths.len();
        self.paths.push(path.into());
        for (rank, envelope) in ENVELOPES.into_iter().enumerate() {
            let mut node = &mut self.root;
            for name in envelope.iter().copied().chain(path.split('.')) {
                node = node.children.entry(name.into()).or_default();
            }
            node.ends.push((index, rank));
        }
        index
    }

    /// Returns the text of the scalar at each path of `event`, or `None` if there is no scalar.
    pub fn read(&self, event: &str) -> Vec<Option<String>> {
        let mut found = vec![None; self.paths.len()];
        self.root.visit(event, 0, &mut found);
        found.into_iter().map(|found| found.map(|(_, text)| text)).collect()
    }
}

impl PathNode {
    /// Records the values that `json` has for this node and those below it.
    fn visit(&self, json: &str, text_depth: usize, found: &mut Found) {
        match json.trim_start().as_bytes().first() {
            Some(b'{') if !self.children.is_empty() => {
                // Only a string that merely looks like JSON can be invalid, and then it has no more fields.
                let _ = Deserializer::from_str(json).deserialize_map(ObjectVisitor { node: self, text_depth, found });
            }
            Some(b'{' | b'[' | b'n') | None => {}
            Some(b'"') => {
                let Ok(text) = serde_json::from_str::<String>(json) else { return };
                self.record(&text, found);
                // Some connectors, such as Debezium's for MongoDB, send the row as a JSON text.
                if text_depth < TEXT_DEPTH_MAX && text.trim_start().starts_with('{') {
                    self.visit(&text, text_depth + 1, found);
                }
            }
            Some(_) => self.record(json, found),
        }
    }

    fn record(&self, text: &str, found: &mut Found) {
        for &(index, rank) in &self.ends {
            if found[index].as_ref().is_none_or(|(best, _)| rank <= *best) {
                found[index] = Some((rank, text.into()));
            }
        }
    }
}

struct ObjectVisitor<'a> {
    node: &'a PathNode,
    text_depth: usize,
    found: &'a mut Found,
}

impl<'de> Visitor<'de> for ObjectVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            match self.node.children.get(&name) {
                Some(child) => child.visit(map.next_value::<&RawValue>()?.get(), self.text_depth, self.found),
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &str, event: &str) -> Option<String> {
        let mut fields = Fields::default();
        let index = fields.add(path);
        fields.read(event).swap_remove(index)
    }

    #[test]
    fn arrays_are_split_into_events() {
        let split = |json| events(json).collect::<Vec<_>>();
        assert_eq!(split(r#"[ {"a":[1,2]} , 7,null ]"#), [r#"{"a":[1,2]}"#, "7", "null"]);
        assert_eq!((split("[ ]"), split("{}")), (vec![], vec!["{}"]));
    }

    #[test]
    fn paths_resolve_inside_any_envelope() {
        let row = r#"{"before": null, "after": {"id": 42, "shop": "\u00e9 {x}", "open": true}}"#;
        for event in [row.into(), format!(r#"{{"payload": {row}}}"#), format!(r#"{{"data": {{"payload": {row}}}}}"#)] {
            let values = ["after.id", "after.shop", "after.open"].map(|path| read(path, &event).expect(path));
            assert_eq!(values, ["42", "é {x}", "true"]);
            for missing in ["before.id", "before", "after", "after.id.more", "after.shop.x"] {
                assert_eq!(read(missing, &event), None, "{missing}");
            }
        }
        assert_eq!(read("id", r#"{"id": 1, "payload": {"id": 2}}"#).as_deref(), Some("1"));
    }

    #[test]
    fn json_texts_are_parsed_and_numbers_keep_their_digits() {
        let event = r#"{"after": "{\"_id\": {\"$oid\": \"ab\"}, \"n\": 123456789012345678901234567890}"}"#;
        assert_eq!(read("after._id.$oid", event).as_deref(), Some("ab"));
        assert_eq!(read("after.n", event).as_deref(), Some("123456789012345678901234567890"));
    }
}
