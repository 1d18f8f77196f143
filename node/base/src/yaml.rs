//! Reads dcache's YAML files, tolerating the ways in which editors and shells save them.
//!
//! Invalid or ambiguous input is rejected with an error that uses the file's own terms and points at the line with a
//! caret.

mod lookalike;
mod unquoted;

pub use unquoted::check_unquoted;

use crate::error::ConfigError;
use crate::text;
use lookalike::Lookalike;
use serde::Deserializer;
use serde::de::{DeserializeOwned, SeqAccess, Visitor};
use serde_yaml::Error;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum length of an IPv6 address in brackets. It bounds the search for the closing bracket.
const BRACKETED_IPV6_BYTES_MAX: usize = 47;

/// Words that are not fields, each with the field to suggest instead.
const SYNONYMS: [(&str, &str); 7] = [
    ("copies", "replicas"),
    ("grace", "stale-while-revalidate"),
    ("ahead", "refresh-ahead"),
    ("fills", "fill-guard"),
    ("settle", "source-lag"),
    ("persist-within", "persist-timeout"),
    ("persistWithin", "persist-timeout"),
];

/// Reads and parses a YAML file of at most 1 MiB. Rejects unknown fields and duplicate keys. Errors include an excerpt
/// with a caret.
pub fn load_yaml<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let file = path.display().to_string();
    parse_yaml(&read_config(File::open(path), &file)?, &file)
}

/// Reads and decodes at most 1 MiB from `source`, which is the result of opening `file`.
pub fn read_config(source: std::io::Result<impl Read>, file: &str) -> Result<String, ConfigError> {
    let unreadable = |error: std::io::Error| ConfigError::usage(format!("cannot read {file}")).why(error.to_string());
    let source = source.map_err(|error| unreadable(error).hint("check the path and its permissions"))?;

    text::read(source, FILE_BYTES_MAX).map_err(unreadable)
}

/// Parses one YAML document. `file` is its name in error messages.
pub fn parse_yaml<T: DeserializeOwned>(text: &str, file: &str) -> Result<T, ConfigError> {
    let text = plain(text);
    check_unquoted(&text).map_err(|why| ConfigError::usage(format!("{file}: {why}")))?;

    // Templates quote every value, as in `weight: "100"`.
    let options = serde_yaml::options! { coerce_quoted_scalars: true };

    serde_yaml::from_str_with_options(&text, options).map_err(|error| {
        let printed = error.to_string();
        // The parser prints a headline, then `--> <input>:line:column` and the excerpt.
        let excerpt = printed.split_once('\n').map_or("", |(_, excerpt)| excerpt);
        let (message, near) = describe_error(error.without_snippet(), &text);
        let mut result = ConfigError::usage(format!("{file}: {message}"));
        if !excerpt.is_empty() {
            // Drop the text after the caret, which repeats the message.
            let pointed = |line: &str| line.rfind('^').map_or(line, |caret| &line[..=caret]).to_string();
            let excerpt: Vec<String> = excerpt.replace("<input>", file).lines().map(pointed).collect();
            result = result.why(format!("\n{}", excerpt.join("\n")));
        }
        if let Some(near) = near {
            result = result.hint(format!("did you mean `{near}`?"));
        }
        result
    })
}

/// Fixes input that YAML would misread, without changing line numbers. Quotes addresses such as `[::1]:7000`, which
/// would parse as a list, and blanks out Markdown code fences copied from documentation.
fn plain(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        if line.trim_start().starts_with("```") {
            quoted.push('\n');
            continue;
        }
        let mut rest = line;
        let mut open = None;
        while let Some(c) = rest.chars().next() {
            match (open, c) {
                (None, '"' | '\'') => open = Some(c),
                (Some(quote), _) if quote == c => open = None,
                (None, '[') => {
                    if let Some(length) = address_length(rest) {
                        quoted.push_str(&format!("\"{}\"", &rest[..length]));
                        rest = &rest[length..];
                        continue;
                    }
                }
                _ => {}
            }
            quoted.push(c);
            rest = &rest[c.len_utf8()..];
        }
    }
    quoted
}

/// Returns the length in bytes of the `[IPv6]:port` address at the start of `text`, if there is one.
fn address_length(text: &str) -> Option<usize> {
    let close = text.bytes().take(BRACKETED_IPV6_BYTES_MAX).position(|byte| byte == b']')?;
    text[1..close].parse::<std::net::Ipv6Addr>().ok()?;
    let port = text[close + 1..].strip_prefix(':')?;
    let digits = port.bytes().take_while(u8::is_ascii_digit).count();
    (digits > 0).then_some(close + 2 + digits)
}

/// Describes a parse error in terms of the file. For an unknown field or value, also returns the closest valid name.
fn describe_error(error: &Error, text: &str) -> (String, Option<String>) {
    let line_of = |line: u64| text.lines().nth(usize::try_from(line).unwrap_or(usize::MAX).saturating_sub(1));
    let line = error.location().map_or(0, |location| location.line());
    let column = error.location().map_or(0, |location| usize::try_from(location.column()).unwrap_or(usize::MAX));
    let subject = || match line_of(line).and_then(|line| field_at(line, column)) {
        Some(name) => format!("`{name}`"),
        None => "a value".into(),
    };

    if let Some(name) = line_of(line).and_then(field_with_final_colon) {
        return (
            format!("`{name}` ends with a colon, which YAML reads as the start of a mapping; quote the value"),
            None,
        );
    }

    let message = match error {
        _ if text.trim().is_empty() => "the file is empty".into(),
        Error::NullIntoString { .. } => format!("{} is empty", subject()),
        Error::DuplicateMappingKey { key: Some(key), .. } => match first_line_of(key, line, text) {
            Some(first) => format!("duplicate key `{key}` on lines {first} and {line}"),
            None => format!("duplicate key `{key}`"),
        },
        Error::SerdeUnknownField { field, expected, .. } => {
            let near = nearest(field, expected);
            return (format!("unknown field `{field}`, expected one of {}", list(expected)), near);
        }
        Error::SerdeUnknownVariant { variant, expected, .. } => {
            let near = nearest(variant, expected);
            return (format!("{} cannot be `{variant}`, expected one of {}", subject(), list(expected)), near);
        }
        Error::SerdeMissingField { field, .. } => format!("`{field}` is missing"),
        Error::SerdeInvalidType { unexpected, expected, .. }
        | Error::SerdeInvalidValue { unexpected, expected, .. } => {
            format!("{} is {}, but must be {}", subject(), unexpected, plain_type(expected))
        }
        Error::InvalidScalar { ty, .. } => format!("{} must be {}", subject(), plain_type(ty)),
        Error::Unexpected { expected, .. }
            if plain_type(expected) == "a string" && line_of(line).is_some_and(has_item_with_final_colon) =>
        {
            "an item ends with a colon, which YAML reads as the start of a mapping; quote the item".into()
        }
        Error::Unexpected { expected, .. } => format!("{} must be {}", subject(), plain_type(expected)),
        other => {
            // Strip the location, because the excerpt shows it.
            let text = other.to_string();
            let first = text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_string();
            first.split_once(" at line ").map_or(first.clone(), |(message, _)| message.to_string())
        }
    };

    // A lookalike character or a missing space usually causes a parse error somewhere else, so report it first.
    let lookalike = text.lines().zip(1..).find_map(|(text, line)| Some(Lookalike::in_line(text)?.describe(line)));
    let cause = lookalike.or_else(|| {
        let line = (line.saturating_sub(1).max(1)..=line).find(|line| line_of(*line).is_some_and(lacks_space))?;
        Some(format!("line {line} needs a space after its colon"))
    });

    match cause {
        Some(cause) => (format!("{cause} ({message})"), None),
        None => (message, None),
    }
}

/// Returns the field on `line` whose unquoted value ends with a colon, as in `prefix: session:`.
fn field_with_final_colon(line: &str) -> Option<&str> {
    let code = line.split(" #").next()?;

    code.split(['}', ',']).find_map(|entry| {
        let (before, value) = entry.trim_end().rsplit_once(": ")?;
        let name = before.rsplit('{').next()?;
        let value = value.trim();
        let is_unquoted = !value.starts_with(['"', '\'']);
        (is_unquoted && value.ends_with(':')).then(|| name.trim_start_matches([' ', '-']))
    })
}

/// Returns the name of the last field that starts at or before `column`. A line of JSON has several.
fn field_at(line: &str, column: usize) -> Option<&str> {
    let position = line.char_indices().nth(column).map_or(line.len(), |(position, _)| position);
    let before = &line[..position];
    let end = before.rfind(": ").max(before.rfind("\":")).or_else(|| line.find(':'))?;

    let name = line[..end].rsplit([',', '{']).next()?;
    let name = name.trim().trim_start_matches("- ").trim_matches(['"', '\'', ' ']);
    (!name.is_empty()).then_some(name)
}

/// Returns whether an item of a list on `line` ends with a colon, as in `[product:]` or `- product:`.
fn has_item_with_final_colon(line: &str) -> bool {
    let code = line.split(" #").next().unwrap_or_default().trim();
    let items = code.strip_prefix("- ").or_else(|| Some(code.split_once('[')?.1));

    items.is_some_and(|items| items.split([',', ']']).any(|item| item.trim_end().ends_with(':')))
}

/// Returns whether `line` is a field whose colon has no space after it, as in `default-ttl:30m`.
fn lacks_space(line: &str) -> bool {
    let Some((name, value)) = line.trim().split_once(':') else { return false };
    let is_name = name.starts_with(char::is_alphabetic) && name.chars().all(|c| c.is_alphabetic() || c == '-');

    is_name && !value.is_empty() && !value.starts_with(char::is_whitespace)
}

/// Returns the line of the earlier occurrence of `key`, which is duplicated on line `again`.
fn first_line_of(key: &str, again: u64, text: &str) -> Option<usize> {
    let again = usize::try_from(again).ok()?;
    // Match only keys with the same indentation as the duplicate. A list dash counts as indentation.
    let depth = |line: &str| line.len() - line.trim_start_matches([' ', '-']).len();
    let lines: Vec<&str> = text.lines().collect();
    let second = depth(lines.get(again.checked_sub(1)?)?);
    let is_it = |line: &str| {
        let name = line.trim_start_matches([' ', '-']).split(':').next().unwrap_or_default();
        depth(line) == second && name.trim().trim_matches(['"', '\'']) == key
    };
    lines[..again - 1].iter().rposition(|line| is_it(line)).map(|index| index + 1)
}

/// Translates a serde type name into a description for error messages.
fn plain_type(name: &str) -> &str {
    match name {
        "u8" | "u16" | "u32" | "u64" | "usize" | "i64" | "integer" => "an integer",
        "bool" | "boolean" | "a boolean" => "true or false",
        "f64" | "float" => "a number",
        "string scalar" | "a string" | "string" | "scalar" => "a string",
        "sequence start" | "a sequence" => "a list",
        "mapping start" | "a map" => "a YAML mapping, such as `name: value`",
        other => other,
    }
}

/// Returns `names` without the JSON spellings that `-o yaml` prints, which are accepted but never suggested.
fn documented<'a>(names: &[&'a str]) -> Vec<&'a str> {
    let has_unit = |name: &str| ["Ms", "Bytes", "Percent"].iter().any(|unit| name.ends_with(unit));
    let plain = |name: &str| name.replace(['-', '_'], "").to_lowercase();
    let mut shown: Vec<&str> = Vec::new();
    for name in names {
        if !has_unit(name) && !shown.iter().any(|other| plain(other) == plain(name)) {
            shown.push(name);
        }
    }
    shown
}

fn list(names: &[&str]) -> String {
    documented(names).iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

fn nearest(given: &str, known: &[&str]) -> Option<String> {
    let given = ["-ms", "-bytes", "-percent"].iter().find_map(|unit| given.strip_suffix(unit)).unwrap_or(given);
    if let Some((_, name)) = SYNONYMS.iter().find(|(synonym, name)| *synonym == given && known.contains(name)) {
        return Some((*name).into());
    }

    let known = documented(known);
    let near = known.iter().map(|name| (strsim::levenshtein(&given.to_lowercase(), &name.to_lowercase()), *name));
    near.filter(|(d, name)| *d <= 2.max(name.len() / 3)).min().map(|(_, name)| name.into())
}

/// Deserializes a list of strings that may also be written as one string: `join: a:7402` or `join: [a:7402, b:7402]`.
pub fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct OneOrMany;

    impl<'de> Visitor<'de> for OneOrMany {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string or a list of strings")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Vec<String>, E> {
            Ok(text.split(',').map(|part| part.trim().to_string()).filter(|part| !part.is_empty()).collect())
        }

        fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Vec<String>, E> {
            Ok(vec![number.to_string()])
        }

        fn visit_unit<E: serde::de::Error>(self) -> Result<Vec<String>, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<String>, A::Error> {
            let mut all = Vec::new();
            while let Some(item) = items.next_element::<String>()? {
                all.push(item);
            }
            Ok(all)
        }
    }

    deserializer.deserialize_any(OneOrMany)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
    struct Sample {
        name: String,
        weight: u32,
        #[serde(alias = "dataDir")]
        data_dir: String,
        #[serde(deserialize_with = "one_or_many")]
        join: Vec<String>,
    }

    fn read(text: &str) -> Result<Sample, ConfigError> {
        parse_yaml(text, "a.yaml")
    }

    fn refusal(text: &str) -> ConfigError {
        read(text).expect_err(text)
    }

    #[test]
    fn unquoted_value_with_a_final_colon_is_explained() {
        for field in ["name: session:", "name: session:  # keys", "join:\n  - name: a:b:"] {
            let message = refusal(&format!("weight: 1\n{field}\n")).message;
            assert!(message.contains("`name` ends with a colon") && message.contains("quote"), "{field}: {message}");
        }

        assert!(refusal("{name: session:, weight: 1}").message.contains("`name` ends with a colon"));
        assert!(!refusal("join: [product:{id}]").message.contains("ends with a colon"));
        assert_eq!(read("name: 'session:'").expect("quoted").name, "session:");
    }

    #[test]
    fn lists_accept_scalars_and_unquoted_ipv6_addresses() {
        for (text, expected) in [
            ("join: a:7402", &["a:7402"][..]),
            ("join: a:7402, b:7402", &["a:7402", "b:7402"]),
            ("join: [a:7402, b:7402]", &["a:7402", "b:7402"]),
            ("join: [::1]:7402", &["[::1]:7402"]),
            ("join: [[::1]:7402, '[::2]:7402']", &["[::1]:7402", "[::2]:7402"]),
            ("join: 7402", &["7402"]),
            ("```yaml\njoin: a\n```\n", &["a"]),
            ("join:", &[]),
        ] {
            assert_eq!(read(text).expect(text).join, expected, "{text}");
        }
    }

    #[test]
    fn quoted_number_is_accepted() {
        assert_eq!(read("weight: \"16\"").expect("a number").weight, 16);
    }

    #[test]
    fn errors_name_the_field_and_line() {
        assert_eq!(refusal("weight: 1\nname:\n").message, "a.yaml: `name` is empty");
        assert_eq!(refusal("name: a\nweight: 1\nname: b\n").message, "a.yaml: duplicate key `name` on lines 1 and 3");
        assert_eq!(refusal("weight: heavy\n").message, "a.yaml: `weight` must be an integer");
        assert_eq!(refusal("name: [a]\n").message, "a.yaml: `name` must be a string");
        let unknown = refusal("name: a\nwieght: 1\n");
        assert_eq!(
            unknown.message,
            "a.yaml: unknown field `wieght`, expected one of `name`, `weight`, `data-dir`, `join`"
        );
        assert_eq!(unknown.hints, ["did you mean `weight`?"]);
        let why = unknown.why.expect("excerpt");
        assert!(why.contains("a.yaml:2:1") && why.contains("2 | wieght: 1") && why.contains('^'), "{why}");
    }

    #[test]
    fn errors_name_lookalike_characters() {
        assert!(refusal("name:\u{a0}a\nweight: 1\n").message.contains("line 1 has a no-break space"));
        assert!(refusal("name: a\n\tweight: 1\n").message.contains("line 2 has a tab"));
        assert_eq!(read("name: \"a\u{a0}b\"  # a\u{a0}comment\n").expect("allowed inside quotes").name, "a\u{a0}b");
    }

    #[test]
    fn pasted_characters_do_not_become_values() {
        for (value, name) in [("“s”", "curly quote"), ("‘s’", "curly apostrophe"), ("s\u{a0}", "no-break space")]
        {
            let message = refusal(&format!("weight: 1\nname: {value}\n")).message;
            assert!(message.contains(&format!("line 2 has a {name}")), "{message}");
        }

        assert_eq!(read("name: Ada’s").expect("text").name, "Ada’s");
    }

    #[test]
    fn errors_name_the_right_field_of_a_line() {
        for text in [r#"{"name":"a","weight":"heavy"}"#, "{name: a, weight: heavy}"] {
            assert_eq!(refusal(text).message, "a.yaml: `weight` must be an integer");
        }
    }

    #[test]
    fn misplaced_colons_are_explained() {
        for (text, why) in [
            ("join: [product:]", "an item ends with a colon"),
            ("join:\n  - product:\n", "an item ends with a colon"),
            ("name: a\nweight:1\n", "line 2 needs a space"),
            ("weight:1\nname: a\n", "line 1 needs a space"),
        ] {
            let message = refusal(text).message;
            assert!(message.contains(why), "{text}: {message}");
        }
    }

    #[test]
    fn endless_and_deeply_nested_input_is_rejected() {
        let endless = load_yaml::<Sample>(Path::new("/dev/zero")).expect_err("too large");
        assert!(endless.why.is_some_and(|why| why.contains("limited to")));
        assert!(read(&"[".repeat(1_000_000)).is_err());
    }

    #[test]
    fn words_are_not_lost_to_anchors_or_tags() {
        for field in ["name: &news:* ~*", "name: &* ~*", "join: &a", "join: [&a, b]", "name: !a b"] {
            let message = refusal(&format!("weight: 1\n{field}\n\ndata-dir: d\n")).message;
            assert!(message.contains("line 2") && message.contains("quote the value"), "{field}: {message}");
        }

        for (text, name) in
            [("name: '&a b'", "&a b"), ("data-dir: &a b\nname: *a", "b"), ("name: !!str 1", "1"), ("name: &a b", "b")]
        {
            assert_eq!(read(text).expect(text).name, name);
        }
    }
}
