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
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};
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
    pub value: RowValue,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    #[serde(default, deserialize_with = "expiry", skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    #[serde(default, deserialize_with = "expiry", skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The TTL, as a duration such as `10m` or a number of seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Value>,
    #[serde(default, deserialize_with = "database", skip_serializing_if = "is_first")]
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

/// The value of a row.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum RowValue {
    Text(String),
    /// Unparsed JSON, so that numbers such as `19.90` keep their digits.
    Json(Box<RawValue>),
}

impl Default for RowValue {
    fn default() -> RowValue {
        RowValue::Json(RawValue::NULL.to_owned())
    }
}

impl<'de> Deserialize<'de> for RowValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RowValue, D::Error> {
        Box::deserialize(deserializer).map(RowValue::Json)
    }
}

/// An entry in the value of a stream.
#[derive(Deserialize)]
struct StreamEntry<'a> {
    #[serde(default)]
    id: Value,
    #[serde(default, borrow)]
    fields: Vec<&'a RawValue>,
}

#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_first(database: &u16) -> bool {
    *database == 0
}

/// Reads an expiry in milliseconds, which may be [`NO_EXPIRY`].
fn expiry<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    match Value::deserialize(deserializer)? {
        value if value.as_f64() == Some(NO_EXPIRY as f64) => Ok(None),
        value if value.as_f64().is_some_and(|ms| ms < 0.0) => {
            Err(serde::de::Error::custom(format!("an expiry is {value}; {NEGATIVE_EXPIRY}")))
        }
        value => integer("an expiry", &value).map_err(serde::de::Error::custom),
    }
}

fn database<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    let number = integer("database", &Value::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
    u16::try_from(number.unwrap_or(0)).map_err(|_| serde::de::Error::custom("database is out of range"))
}

/// Reads the field `name` as an optional integer. If a column has an empty cell, pandas writes `null` and `1.0`.
fn integer(name: &str, value: &Value) -> Result<Option<u64>, String> {
    let whole = || value.as_f64().filter(|number| *number >= 0.0 && number.fract() == 0.0).map(|number| number as u64);
    let number = match value {
        Value::Null => return Ok(None),
        Value::String(text) => text.parse().ok(),
        _ => value.as_u64().or_else(whole),
    };

    number.map(Some).ok_or_else(|| format!("{name} is {value}; write a whole number"))
}

const KINDS: [RdbKind; 6] =
    [RdbKind::String, RdbKind::List, RdbKind::Set, RdbKind::SortedSet, RdbKind::Hash, RdbKind::Stream];

impl Row {
    /// Sets the value to the text of a CSV cell.
    pub fn with_text(self, text: &str) -> Row {
        Row { value: RowValue::Text(text.into()), ..self }
    }

    /// Converts the row into the equivalent RDB records. The error is a message for the user.
    pub fn records(self, now_ms: u64) -> Result<Vec<Record>, String> {
        let kind = match &self.kind {
            Some(name) => KINDS.into_iter().find(|kind| kind.name().eq_ignore_ascii_case(name)),
            None => match &self.value {
                RowValue::Json(json) if json.get().starts_with('[') => Some(RdbKind::List),
                RowValue::Json(json) if json.get().starts_with('{') => Some(RdbKind::Hash),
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

        let elements = elements_of(kind, &self.value, self.encoding.as_deref())?;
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
fn text_of(json: &RawValue, encoding: Option<&str>) -> Result<Vec<u8>, String> {
    match json.get().as_bytes() {
        [b'"', ..] => {
            let text: String = serde_json::from_str(json.get()).map_err(|_| "a string has an unpaired surrogate")?;
            bytes_of(&text, encoding)
        }
        b"null" => Err("missing value".into()),
        [b'[' | b'{', ..] => Err("expected a string, found an array or an object".into()),
        literal => Ok(literal.to_vec()),
    }
}

fn score_of(json: &RawValue) -> Result<f64, String> {
    let score: Option<f64> = json.get().trim_matches('"').trim().parse().ok();
    score.filter(|score| !score.is_nan()).ok_or_else(|| format!("{json} is not a valid score"))
}

/// Converts a row's value into elements. In a CSV file, the value of a collection is text that holds JSON.
fn elements_of(kind: RdbKind, value: &RowValue, encoding: Option<&str>) -> Result<Vec<Element>, String> {
    let json = match (kind, value) {
        (RdbKind::String, RowValue::Text(text)) => return Ok(vec![Element::Text(bytes_of(text, encoding)?)]),
        (_, RowValue::Text(text)) => {
            serde_json::from_str(text).map_err(|_| "the value must be JSON unless its type is string")?
        }
        (_, RowValue::Json(json)) => &**json,
    };

    let text = |json| text_of(json, encoding);
    let wanted = |what: &str| format!("the value of a {} must be {what}", kind.name());
    let array = || serde_json::from_str::<Vec<&RawValue>>(json.get()).map_err(|_| wanted("an array"));
    let object = || serde_json::from_str::<BTreeMap<String, &RawValue>>(json.get()).map_err(|_| wanted("an object"));

    match kind {
        RdbKind::String => Ok(vec![Element::Text(text(json)?)]),
        RdbKind::List => array()?.into_iter().map(|item| Ok(Element::Item(text(item)?))).collect(),
        RdbKind::Set => array()?.into_iter().map(|member| Ok(Element::Member(text(member)?))).collect(),
        RdbKind::SortedSet => {
            let scored = |(member, score): (String, _)| {
                Ok(Element::Scored { member: bytes_of(&member, encoding)?, score: score_of(score)? })
            };
            object()?.into_iter().map(scored).collect()
        }
        RdbKind::Hash => {
            let field = |(field, value): (String, _)| {
                Ok(Element::Field { field: bytes_of(&field, encoding)?, value: text(value)?, expires_at_ms: None })
            };
            object()?.into_iter().map(field).collect()
        }
        RdbKind::Stream => stream_elements(&array()?, encoding),
    }
}

fn stream_elements(entries: &[&RawValue], encoding: Option<&str>) -> Result<Vec<Element>, String> {
    const NO_FIELDS: &str = "a stream entry must have fields: an array of alternating names and values";

    let mut elements = Vec::new();
    let mut last_id = Id::default();
    for entry in entries {
        let entry: StreamEntry<'_> = serde_json::from_str(entry.get()).map_err(|_| NO_FIELDS)?;
        let id = entry.id.as_str().and_then(id_in).filter(|id| *id > last_id);
        last_id = id.ok_or("stream entries must have increasing IDs, such as 1-1")?;

        let words = entry.fields.iter().map(|word| text_of(word, encoding)).collect::<Result<Vec<_>, String>>()?;
        let pairs = match words.as_chunks::<2>() {
            ([], []) => return Err(NO_FIELDS.into()),
            (pairs, []) => pairs,
            _ => return Err("a field of a stream entry has no value".into()),
        };

        let fields = pairs.iter().map(|[name, value]| (name.clone(), value.clone())).collect();
        elements.push(Element::Entry { id: last_id, begins: elements.is_empty(), fields });
    }

    if !elements.is_empty() {
        elements.push(Element::State { last_id, counts: None });
    }
    Ok(elements)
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
                return Row { kept, ..self.finished(key, kind, RowValue::Text(whole.text), encoding, lost) };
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
        let json = to_raw_value(&value).expect("a JSON value can be serialized");
        self.finished(key, kind, RowValue::Json(json), encoding, lost)
    }

    fn finished(
        &mut self,
        key: KeyRecord,
        kind: RdbKind,
        value: RowValue,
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
    fn numbers_keep_their_digits() {
        for number in ["19.90", "1e3", "-0", "123456789012345678901234567890"] {
            for (value, stored) in [("N", r#""N""#), ("[N]", r#"["N"]"#), (r#"{"f": N}"#, r#"{"f":"N"}"#)] {
                let row = again(&format!(r#"{{"key":"a","value": {}}}"#, value.replace('N', number))).unwrap();
                assert!(row.ends_with(&format!(r#""value":{}}}"#, stored.replace('N', number))), "{row}");
            }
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
            (
                r#"{"key":"a","value":"b","ttlMs":5.0,"database":1.0}"#,
                r#"{"key":"a","type":"string","value":"b","expiresAtMs":1000005,"database":1}"#,
            ),
            (r#"{"key":"a","value":"b","database":null}"#, r#"{"key":"a","type":"string","value":"b"}"#),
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
