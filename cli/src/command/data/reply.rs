//! Formats Redis replies as redis-cli does: annotated for a terminal, raw for a pipe, or as JSON.

use dcache_app::output::clean;
use dcache_client::Value;
use dcache_transfer::encoding::Encoded;
use serde_json::{Value as Json, json};

/// Returns the lines of a reply, with quoted strings and numbered lists.
pub fn annotated(value: &Value) -> Vec<String> {
    let Some(items) = elements(value) else {
        return vec![match value {
            Value::Simple(text) => clean(text),
            Value::Error(text) => format!("(error) {}", clean(text)),
            Value::Integer(number) => format!("(integer) {number}"),
            Value::Null => "(nil)".into(),
            _ => format!("\"{}\"", escaped(&scalar(value)).replace('"', "\\\"")),
        }];
    };
    if items.is_empty() {
        return vec!["(empty array)".into()];
    }

    let width = items.len().to_string().len();
    let mut lines = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let mut prefix = format!("{:width$}) ", index + 1);
        for line in annotated(item) {
            lines.push(std::mem::replace(&mut prefix, " ".repeat(width + 2)) + &line);
        }
    }
    lines
}

/// Returns each scalar in a reply unchanged, followed by a newline.
pub fn raw(value: &Value) -> Vec<u8> {
    match elements(value) {
        Some(items) => items.into_iter().flat_map(raw).collect(),
        None => [&scalar(value)[..], b"\n"].concat(),
    }
}

/// Converts a reply to JSON. A binary string becomes `{"base64": …}`, and a map with such a key a list of pairs.
pub fn to_json(value: &Value) -> Json {
    match value {
        Value::Null => Json::Null,
        Value::Integer(number) => json!(number),
        Value::Double(number) if number.is_finite() => json!(number),
        Value::Boolean(flag) => json!(flag),
        Value::Error(text) => json!({ "error": text }),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => items.iter().map(to_json).collect(),
        Value::Map(pairs) => {
            let field = |(key, value): &(Value, Value)| Some((to_json(key).as_str()?.to_owned(), to_json(value)));
            let as_pairs = || pairs.iter().map(|(key, value)| json!([to_json(key), to_json(value)])).collect();
            pairs.iter().map(field).collect::<Option<_>>().map_or_else(as_pairs, Json::Object)
        }
        _ => match Encoded::new(&scalar(value)) {
            Encoded { text, encoding: "utf8" } => json!(text),
            Encoded { text, .. } => json!({ "base64": text }),
        },
    }
}

/// Escapes backslashes, control characters and invalid UTF-8.
pub fn escaped(bytes: &[u8]) -> String {
    let escape = |chunk: std::str::Utf8Chunk<'_>| {
        clean(&chunk.valid().replace('\\', r"\\")) + &chunk.invalid().escape_ascii().to_string()
    };
    bytes.utf8_chunks().map(escape).collect()
}

fn elements(value: &Value) -> Option<Vec<&Value>> {
    match value {
        Value::Map(pairs) => Some(pairs.iter().flat_map(|(key, value)| [key, value]).collect()),
        _ => value.as_slice().map(|items| items.iter().collect()),
    }
}

fn scalar(value: &Value) -> Vec<u8> {
    match value {
        Value::Integer(number) => number.to_string().into(),
        Value::Double(number) => number.to_string().into(),
        Value::Boolean(flag) => flag.to_string().into(),
        Value::Error(text) => text.as_bytes().into(),
        _ => value.as_bytes().unwrap_or_default().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_binary_replies_survive_every_format() {
        let map = Value::Map(vec![(Value::Bulk(b"\xff\"\n".into()), Value::Null)]);
        let reply = Value::Array(vec![Value::Integer(1), map]);
        assert_eq!(annotated(&reply), ["1) (integer) 1", r#"2) 1) "\xff\"\n""#, "   2) (nil)"]);
        assert_eq!(raw(&reply), b"1\n\xff\"\n\n\n");
        assert_eq!(to_json(&reply), json!([1, [[{"base64": "/yIK"}, null]]]));
    }
}
