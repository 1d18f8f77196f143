//! Tag rules, which derive a tag from a key's name.
//!
//! ```text
//! page:product:{id}:*=product:{id}        gives the key page:product:42:nl the tag product:42
//! ```
//!
//! A rule is a key pattern, `=`, and a tag template. In the pattern, `{name}` captures one or more bytes, up to the
//! next literal character of the pattern. `*` is allowed only at the end of the pattern and matches the rest of the
//! key. All other characters are literal.

use std::str::FromStr;

/// Maximum length of a rule, in bytes.
const RULE_BYTES_MAX: usize = 512;

/// Maximum number of tag rules per namespace.
pub const TAG_RULES_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(Box<[u8]>),
    /// A `{name}` placeholder, identified by its index among the pattern's placeholders.
    Field(usize),
    Rest,
}

/// A parsed tag rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TagRule {
    pattern: Vec<TemplatePart>,
    tag: Vec<TemplatePart>,
}

/// Splits a pattern or tag template such as `a{name}b` into parts. A pattern adds its placeholders to `names`, and a
/// template may use only those.
fn pieces(text: &str, names: &mut Vec<String>, is_pattern: bool) -> Result<Vec<TemplatePart>, String> {
    let mut pieces = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(['{', '}', '*']) {
        let (before, special) = rest.split_at(at);
        if !before.is_empty() {
            pieces.push(TemplatePart::Text(before.as_bytes().into()));
        }
        if special == "*" && is_pattern {
            pieces.push(TemplatePart::Rest);
            return Ok(pieces);
        }

        let field = special.strip_prefix('{').and_then(|field| field.split_once('}'));
        let Some((name, after)) = field.filter(|(name, _)| !name.is_empty() && !name.contains(['{', '*'])) else {
            return Err(match special.starts_with('*') {
                true => "`*` is only allowed at the end of the key pattern".into(),
                false => "a field must be written as {name}".into(),
            });
        };

        let known = names.iter().position(|known| known == name);
        match (is_pattern, known) {
            (true, None) => {
                if matches!(pieces.last(), Some(TemplatePart::Field(_))) {
                    return Err("fields must be separated by literal text".into());
                }
                names.push(name.into());
                pieces.push(TemplatePart::Field(names.len() - 1));
            }
            (true, Some(_)) => return Err(format!("{{{name}}} appears twice in the key pattern")),
            (false, Some(place)) => pieces.push(TemplatePart::Field(place)),
            (false, None) => return Err(format!("{{{name}}} does not appear in the key pattern")),
        }
        rest = after;
    }

    if !rest.is_empty() {
        pieces.push(TemplatePart::Text(rest.as_bytes().into()));
    }
    Ok(pieces)
}

impl FromStr for TagRule {
    type Err = String;

    fn from_str(text: &str) -> Result<TagRule, String> {
        let wrong = |why: &str| format!("invalid tag rule {text:?}: {why}");
        if text.len() > RULE_BYTES_MAX {
            return Err(format!("a tag rule must not exceed {RULE_BYTES_MAX} bytes"));
        }
        let Some((pattern, tag)) = text.split_once('=') else {
            return Err(wrong("expected a key pattern, `=` and a tag, such as page:{id}:*=product:{id}"));
        };
        if pattern.is_empty() || tag.is_empty() {
            return Err(wrong("the key pattern and the tag must not be empty"));
        }

        let mut names = Vec::new();
        let pattern = pieces(pattern, &mut names, true).map_err(|why| wrong(&why))?;
        let tag = pieces(tag, &mut names, false).map_err(|why| wrong(&why))?;
        Ok(TagRule { pattern, tag })
    }
}

impl TagRule {
    /// Returns the tag for `key`, or `None` if the key does not match the pattern.
    pub fn tag_of(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut fields: Vec<&[u8]> = Vec::new();
        capture(&self.pattern, key, |_, value| fields.push(value))?;

        Some(substitute(&self.tag, |place| fields[place], b""))
    }

    /// Returns an example of a key that gets `tag` from this rule. A rule without literal text in its tag has none,
    /// because it would fit every tag.
    pub fn example_key(&self, tag: &[u8]) -> Option<Vec<u8>> {
        self.tag.iter().find(|piece| matches!(piece, TemplatePart::Text(_)))?;

        let mut fields: Vec<(usize, &[u8])> = Vec::new();
        capture(&self.tag, tag, |place, value| fields.push((place, value)))?;

        let value_of = |place| fields.iter().find(|(known, _)| *known == place).map_or(&b"1"[..], |(_, value)| value);
        Some(substitute(&self.pattern, value_of, b"1"))
    }
}

/// Matches `text` against `pieces`, and calls `found` with the index and the value of each placeholder.
fn capture<'a>(pieces: &[TemplatePart], text: &'a [u8], mut found: impl FnMut(usize, &'a [u8])) -> Option<()> {
    let mut rest = text;

    for (at, piece) in pieces.iter().enumerate() {
        match piece {
            TemplatePart::Text(text) => rest = rest.strip_prefix(&text[..])?,
            TemplatePart::Rest => rest = &[],
            TemplatePart::Field(place) => {
                let next = match pieces.get(at + 1) {
                    Some(TemplatePart::Text(text)) => rest.iter().position(|byte| *byte == text[0])?,
                    _ => rest.len(),
                };
                if next == 0 {
                    return None;
                }
                found(*place, &rest[..next]);
                rest = &rest[next..];
            }
        }
    }
    rest.is_empty().then_some(())
}

fn substitute<'a>(pieces: &'a [TemplatePart], value_of: impl Fn(usize) -> &'a [u8], rest: &'a [u8]) -> Vec<u8> {
    let mut text = Vec::new();

    for piece in pieces {
        text.extend_from_slice(match piece {
            TemplatePart::Text(literal) => literal,
            TemplatePart::Field(place) => value_of(*place),
            TemplatePart::Rest => rest,
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(rule: &str, key: &str) -> Option<String> {
        let rule: TagRule = rule.parse().expect("a rule");
        rule.tag_of(key.as_bytes()).map(|tag| String::from_utf8(tag).expect("text"))
    }

    #[test]
    fn tag_is_derived_from_key_name() {
        let rule = "page:product:{id}:*=product:{id}";
        assert_eq!(tag(rule, "page:product:42:nl").as_deref(), Some("product:42"));
        assert_eq!(tag(rule, "page:product:42:").as_deref(), Some("product:42"));
        for other in ["page:product:42", "page:product::nl", "page:user:42:nl", "page:product:"] {
            assert_eq!(tag(rule, other), None, "{other}");
        }
        assert_eq!(tag("{shop}/{id}=p-{id}@{shop}", "nl/7").as_deref(), Some("p-7@nl"));
        assert_eq!(tag("{all}=everything", "x").as_deref(), Some("everything"));
        assert_eq!(tag("user:1=me", "user:1").as_deref(), Some("me"));
        assert_eq!(tag("user:1=me", "user:10"), None);
    }

    #[test]
    fn invalid_rule_error_explains_the_problem() {
        for (rule, why) in [
            ("page", "expected a key pattern"),
            ("=a", "must not be empty"),
            ("a=", "must not be empty"),
            ("a{x=b", "written as {name}"),
            ("a{}=b", "written as {name}"),
            ("a}=b", "written as {name}"),
            ("a*b=c", "at the end"),
            ("a=b*", "at the end"),
            ("{a}{b}=c", "separated by literal text"),
            ("{a}-{a}=c", "twice"),
            ("a{x}=b{y}", "{y} does not appear in the key pattern"),
        ] {
            let error = rule.parse::<TagRule>().expect_err(rule);
            assert!(error.contains(why), "{rule}: {error}");
        }
    }
}
