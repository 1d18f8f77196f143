//! The row format of NDJSON and CSV files, which is meant for people and scripts. Each row holds one key and its value.
//!
//! ```text
//! {"key":"user:1","type":"hash","value":{"name":"Ada"},"expiresAtMs":1767225600000}
//! string  "text"         hash  {"field": "value"}      list, set  ["a", "b"]
//! zset    {"member": 1}  stream  [{"id": "1-1", "fields": ["name", "value"]}]
//! ```
//!
//! Data that is not valid UTF-8 is base64-encoded, as indicated by `keyEncoding` and `encoding`. Each value is held in
//! memory in full. Rows cannot represent consumer groups or the TTLs of hash fields.

use crate::encoding::{Encoded, KeyEncoding};
use dcache_node::snapshot::Class;
use dcache_protocol::encoding::to_base64;
use dcache_protocol::size::parse_duration_ms;
use dcache_rdb::file::{KeyRecord, Record};
use dcache_rdb::value::Element;
use dcache_rdb::{Id, RdbKind};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The CSV column for [`Row::kept`]. A table may have columns of its own, so the name must not be a common word.
pub const KEPT_COLUMN: &str = "dcacheKept";

const BASE64: &str = "base64";

/// The TTL that Redis reports for a key without one.
pub const NO_EXPIRY: i64 = -1;

/// The explanation for any other negative TTL.
pub const NEGATIVE_EXPIRY: &str = "the only valid negative value is -1, which means no expiry";

/// One key with its value. Hand-written rows may omit most fields, and may give a TTL instead of an expiry time.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Row {
    pub key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_encoding: Option<String>,
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(default)]
    pub value: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    #[serde(default, deserialize_with = "expiry", skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    #[serde(default, deserialize_with = "expiry", skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The TTL, as a duration such as `10m` or a number of seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Value>,
    #[serde(default, skip_serializing_if = "is_first")]
    pub database: u16,
    /// Whether a string that looks like a cached value is data, which is not evicted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
    /// This field and the next are ignored, so that the output of `dcache get` and `dcache scan` can be imported.
    #[serde(default, rename = "node", skip_serializing)]
    _node: IgnoredAny,
    #[serde(default, rename = "sizeBytes", skip_serializing)]
    _size_bytes: IgnoredAny,
}

#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_first(database: &u16) -> bool {
    *database == 0
}

/// Reads an expiry in milliseconds, which may be [`NO_EXPIRY`].
fn expiry<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    match Value::deserialize(deserializer)? {
        value if value == NO_EXPIRY => Ok(None),
        value if value.as_i64().is_some_and(i64::is_negative) => {
            Err(serde::de::Error::custom(format!("an expiry is {value}; {NEGATIVE_EXPIRY}")))
        }
        value => Option::deserialize(value).map_err(serde::de::Error::custom),
    }
}

const KINDS: [RdbKind; 6] =
    [RdbKind::String, RdbKind::List, RdbKind::Set, RdbKind::SortedSet, RdbKind::Hash, RdbKind::Stream];

impl Row {
    /// Converts the row into the equivalent RDB records. The error is a message for the user.
    pub fn records(self, now_ms: u64) -> Result<Vec<Record>, String> {
        let kind = match &self.kind {
            Some(name) => KINDS.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name)),
            None => match &self.value {
                Value::Array(_) => Some(RdbKind::List),
                Value::Object(_) => Some(RdbKind::Hash),
                _ => Some(RdbKind::String),
            },
        };
        let names = || KINDS.map(RdbKind::name).join(", ");
        let kind = kind.ok_or_else(|| {
            format!("unknown type {:?}; expected one of {}", self.kind.clone().unwrap_or_default(), names())
        })?;

        let name = bytes_of(&self.key, self.key_encoding.as_deref())?;

        let ttl_ms = match (&self.ttl, self.ttl_ms) {
            (Some(Value::Null), ms) | (None, ms) => ms,
            (Some(Value::String(text)), None) => Some(parse_duration_ms(text)?),
            (Some(Value::Number(seconds)), None) if seconds.as_f64().is_some_and(|seconds| seconds >= 0.0) => {
                seconds.as_f64().map(|seconds| (seconds * 1000.0) as u64)
            }
            (Some(Value::Number(seconds)), None) if seconds.as_f64() == Some(NO_EXPIRY as f64) => None,
            (Some(Value::Number(seconds)), None) => return Err(format!("ttl is {seconds}; {NEGATIVE_EXPIRY}")),
            (Some(_), _) => return Err("ttl must be a duration such as 10m, or a number of seconds".into()),
        };
        let expires_at_ms = self.expires_at_ms.or_else(|| ttl_ms.map(|ttl| now_ms.saturating_add(ttl)));

        let elements = elements_of(kind, self.value, self.encoding.as_deref())?;
        if elements.is_empty() {
            return Err(format!("a {} must not be empty", kind.name()));
        }

        let is_marked = self.kept && matches!(&elements[..], [Element::Text(text)] if Class::Data.needs_mark(text));
        let key =
            KeyRecord { database: self.database.into(), name, expires_at_ms, used: None, kind: Ok(kind), is_marked };
        let elements = elements.into_iter().map(Record::Element);
        Ok([Record::Key(key)].into_iter().chain(elements).chain([Record::KeyEnd { lost: None }]).collect())
    }
}

fn bytes_of(text: &str, encoding: Option<&str>) -> Result<Vec<u8>, String> {
    match encoding {
        None | Some("utf8") => Ok(text.as_bytes().to_vec()),
        Some(BASE64) => KeyEncoding::Base64.decode(text.as_bytes()),
        Some(other) => Err(format!("unknown encoding {other:?}; expected utf8 or base64")),
    }
}

/// Returns the bytes of a JSON string, or the JSON text of a number or boolean.
fn text_of(value: &Value, encoding: Option<&str>) -> Result<Vec<u8>, String> {
    match value {
        Value::String(text) => bytes_of(text, encoding),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string().into_bytes()),
        Value::Null => Err("missing value".into()),
        Value::Array(_) | Value::Object(_) => Err("expected a string, found an array or an object".into()),
    }
}

fn score_of(value: &Value) -> Result<f64, String> {
    let score = match value {
        Value::String(text) => text.trim().parse().ok(),
        value => value.as_f64(),
    };
    score.filter(|score| !score.is_nan()).ok_or_else(|| format!("{value} is not a valid score"))
}

fn elements_of(kind: RdbKind, value: Value, encoding: Option<&str>) -> Result<Vec<Element>, String> {
    let text = |value: &Value| text_of(value, encoding);
    let wanted = |what: &str| format!("the value of a {} must be {what}", kind.name());
    match (kind, value) {
        (RdbKind::String, value) => Ok(vec![Element::Text(text(&value)?)]),
        (RdbKind::List, Value::Array(items)) => items.iter().map(|item| Ok(Element::Item(text(item)?))).collect(),
        (RdbKind::Set, Value::Array(members)) => {
            members.iter().map(|member| Ok(Element::Member(text(member)?))).collect()
        }
        (RdbKind::SortedSet, Value::Object(scores)) => {
            let scored = |(member, score): (&String, &Value)| {
                Ok(Element::Scored { member: bytes_of(member, encoding)?, score: score_of(score)? })
            };
            scores.iter().map(scored).collect()
        }
        (RdbKind::Hash, Value::Object(fields)) => {
            let field = |(field, value): (&String, &Value)| {
                Ok(Element::Field { field: bytes_of(field, encoding)?, value: text(value)?, expires_at_ms: None })
            };
            fields.iter().map(field).collect()
        }
        (RdbKind::Stream, Value::Array(entries)) => {
            let mut elements = Vec::new();
            let mut last_id = Id::default();
            for entry in &entries {
                let id = entry.get("id").and_then(Value::as_str).and_then(id_in).filter(|id| *id > last_id);
                last_id = id.ok_or("stream entries must have increasing IDs, such as 1-1")?;

                let fields = entry.get("fields").and_then(Value::as_array).filter(|fields| !fields.is_empty());
                let fields =
                    fields.ok_or("a stream entry must have fields: an array of alternating names and values")?;
                let words = fields.iter().map(text).collect::<Result<Vec<_>, String>>()?;
                let (pairs, []) = words.as_chunks::<2>() else {
                    return Err("a field of a stream entry has no value".into());
                };
                let fields = pairs.iter().map(|[name, value]| (name.clone(), value.clone())).collect();
                elements.push(Element::Entry { id: last_id, begins: elements.is_empty(), fields });
            }

            if !elements.is_empty() {
                elements.push(Element::State { last_id, counts: None });
            }
            Ok(elements)
        }
        (RdbKind::List | RdbKind::Set | RdbKind::Stream, _) => Err(wanted("an array")),
        (RdbKind::SortedSet | RdbKind::Hash, _) => Err(wanted("an object")),
    }
}

fn id_in(text: &str) -> Option<Id> {
    let (ms, sequence) = text.split_once('-')?;
    Some(Id::new(ms.parse().ok()?, sequence.parse().ok()?))
}

/// An incremental converter from RDB records to rows.
#[derive(Default)]
pub struct RowMaker {
    key: Option<KeyRecord>,
    elements: Vec<Element>,
    /// Number of keys with data that a row cannot represent, by the kind of data.
    pub partly: BTreeMap<&'static str, u64>,
}

impl RowMaker {
    /// Consumes a record. Returns a row if the record completes a key.
    pub fn take(&mut self, record: Record) -> Option<Row> {
        match record {
            Record::Key(key) => {
                self.elements.clear();
                self.key = Some(key);
                None
            }
            Record::Element(element) => {
                self.elements.push(element);
                None
            }
            Record::KeyEnd { .. } => {
                let key = self.key.take()?;
                let elements = std::mem::take(&mut self.elements);
                Some(self.row(key, elements))
            }
            Record::Note { .. } | Record::Library(_) | Record::End(_) => None,
        }
    }

    fn row(&mut self, key: KeyRecord, elements: Vec<Element>) -> Row {
        let kind = key.kind.unwrap_or(RdbKind::String);
        let is_text = elements.iter().all(|element| texts(element).all(|text| std::str::from_utf8(text).is_ok()));
        let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) if is_text => text.to_owned(),
            _ => to_base64(bytes),
        };

        let mut lost = BTreeMap::new();
        let value = match kind {
            RdbKind::String => {
                let parts: Vec<u8> = elements.iter().flat_map(texts).flatten().copied().collect();
                // Check the whole string for UTF-8, because a part may end in the middle of a character.
                let whole = Encoded::new(&parts);
                let encoding = (whole.encoding != "utf8").then(|| whole.encoding.to_owned());
                let kept = key.is_marked && Class::Data.needs_mark(&parts);
                return Row { kept, ..self.finished(key, kind, Value::String(whole.text), encoding, lost) };
            }
            RdbKind::List | RdbKind::Set => {
                Value::Array(elements.iter().flat_map(texts).map(|item| text(item).into()).collect())
            }
            RdbKind::SortedSet => Value::Object(
                elements
                    .iter()
                    .filter_map(|element| match element {
                        Element::Scored { member, score } => Some((text(member), score_text(*score))),
                        _ => None,
                    })
                    .collect::<Map<_, _>>(),
            ),
            RdbKind::Hash => Value::Object(
                elements
                    .iter()
                    .filter_map(|element| match element {
                        Element::Field { field, value, expires_at_ms } => {
                            if expires_at_ms.is_some() {
                                lost.insert("expiry of fields", ());
                            }
                            Some((text(field), Value::String(text(value))))
                        }
                        _ => None,
                    })
                    .collect::<Map<_, _>>(),
            ),
            RdbKind::Stream => Value::Array(
                elements
                    .iter()
                    .filter_map(|element| match element {
                        Element::Entry { id, fields, .. } => {
                            let words = fields.iter().flat_map(|(name, value)| [text(name), text(value)]);
                            let id = format!("{}-{}", id.ms, id.sequence);
                            Some(serde_json::json!({ "id": id, "fields": words.collect::<Vec<String>>() }))
                        }
                        Element::Group { .. } => {
                            lost.insert("groups of streams", ());
                            None
                        }
                        _ => None,
                    })
                    .collect(),
            ),
        };

        let encoding = (!is_text).then(|| BASE64.to_owned());
        self.finished(key, kind, value, encoding, lost)
    }

    fn finished(
        &mut self,
        key: KeyRecord,
        kind: RdbKind,
        value: Value,
        encoding: Option<String>,
        lost: BTreeMap<&'static str, ()>,
    ) -> Row {
        for what in lost.into_keys() {
            *self.partly.entry(what).or_default() += 1;
        }

        let name = Encoded::new(&key.name);
        Row {
            key_encoding: name.unusual().map(Into::into),
            key: name.text,
            kind: Some(kind.name().into()),
            value,
            encoding,
            expires_at_ms: key.expires_at_ms,
            database: u16::try_from(key.database).unwrap_or_default(),
            ..Row::default()
        }
    }
}

/// Converts a score to JSON. Infinity becomes a string, because JSON has no number for it.
fn score_text(score: f64) -> Value {
    match serde_json::Number::from_f64(score) {
        Some(number) => Value::Number(number),
        None => Value::String(if score > 0.0 { "inf".into() } else { "-inf".into() }),
    }
}

/// Returns the user-supplied byte strings in `element`.
fn texts(element: &Element) -> Box<dyn Iterator<Item = &[u8]> + '_> {
    match element {
        Element::Text(text) | Element::Item(text) | Element::Member(text) | Element::Scored { member: text, .. } => {
            Box::new([&text[..]].into_iter())
        }
        Element::Field { field, value, .. } => Box::new([&field[..], &value[..]].into_iter()),
        Element::Entry { fields, .. } => Box::new(fields.iter().flat_map(|(name, value)| [&name[..], &value[..]])),
        _ => Box::new(std::iter::empty()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn again(line: &str) -> Result<String, String> {
        let row: Row = serde_json::from_str(line).map_err(|error| error.to_string())?;
        let mut rows = RowMaker::default();
        let last = row.records(1_000_000)?.into_iter().filter_map(|record| rows.take(record)).last().unwrap();
        Ok(serde_json::to_string(&last).unwrap())
    }

    #[test]
    fn every_type_round_trips() {
        for line in [
            r#"{"key":"a","type":"string","value":"Zürich\n"}"#,
            r#"{"key":"/w==","keyEncoding":"base64","type":"string","value":"/wA=","encoding":"base64"}"#,
            r#"{"key":"a","type":"list","value":["b","a","b"],"expiresAtMs":5}"#,
            r#"{"key":"a","type":"set","value":["b"],"database":3}"#,
            r#"{"key":"a","type":"zset","value":{"b":1.5,"c":"inf"}}"#,
            r#"{"key":"a","type":"hash","value":{"/w==":"Yg=="},"encoding":"base64"}"#,
            r#"{"key":"a","type":"stream","value":[{"fields":["f","v","f","w"],"id":"1-1"},{"fields":["f","v"],"id":"1-2"}]}"#,
        ] {
            assert_eq!(again(line).as_deref(), Ok(line));
        }
    }

    #[test]
    fn handwritten_rows_parse_or_explain_errors() {
        for (line, row) in [
            (r#"{"key":"a","value":5}"#, r#"{"key":"a","type":"string","value":"5"}"#),
            (
                r#"{"key":"a","value":"b","ttl":"10m"}"#,
                r#"{"key":"a","type":"string","value":"b","expiresAtMs":1600000}"#,
            ),
            (
                r#"{"key":"a","value":"b","ttl":1.5}"#,
                r#"{"key":"a","type":"string","value":"b","expiresAtMs":1001500}"#,
            ),
            (r#"{"key":"a","value":"b","ttl":-1}"#, r#"{"key":"a","type":"string","value":"b"}"#),
            (r#"{"key":"a","value":"b","ttlMs":-1}"#, r#"{"key":"a","type":"string","value":"b"}"#),
            (r#"{"key":"a","value":{"b":true}}"#, r#"{"key":"a","type":"hash","value":{"b":"true"}}"#),
            (r#"{"key":"a","type":"ZSET","value":{"b":"2"}}"#, r#"{"key":"a","type":"zset","value":{"b":2.0}}"#),
        ] {
            assert_eq!(again(line).as_deref(), Ok(row));
        }

        for (line, why) in [
            (r#"{"key":"a"}"#, "missing value"),
            (r#"{"value":"a"}"#, "missing field `key`"),
            (r#"{"key":"a","valeu":"b"}"#, "unknown field `valeu`"),
            (r#"{"key":"a","value":[]}"#, "a list must not be empty"),
            (r#"{"key":"a","type":"set","value":"b"}"#, "the value of a set must be an array"),
            (r#"{"key":"a","type":"text","value":"b"}"#, "unknown type \"text\""),
            (r#"{"key":"a","value":"b","ttl":true}"#, "ttl must be a duration such as 10m, or a number of seconds"),
            (r#"{"key":"a","value":"b","ttl":-2}"#, "-1, which means no expiry"),
            (r#"{"key":"a","value":"b","ttlMs":-2}"#, "-1, which means no expiry"),
            (r#"{"key":"a","value":[["b"]]}"#, "expected a string, found an array or an object"),
        ] {
            let error = again(line).unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
        }
    }
}
