//! The templates in the query string of a change event, such as `tag=product:{after.id}`.

use super::TOKEN_PARAMETER;
use super::fields::Fields;
use crate::http::error::Failure;

/// Maximum number of templates in a query string.
const TEMPLATES_MAX: usize = 64;

/// Maximum number of names in a dotted path.
const PATH_DEPTH_MAX: usize = 16;

/// The longest tag or prefix that `INVALIDATE` accepts.
const TAG_BYTES_MAX: usize = 1024;

/// Maximum length of a key. It bounds the names of one event, since a template can repeat a large column.
const KEY_BYTES_MAX: usize = 64 << 10;

/// The way in which a name selects keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameKind {
    Tag,
    Prefix,
    Key,
}

/// A template with an event's values substituted.
#[derive(Debug, PartialEq, Eq)]
pub enum Filled {
    Name(String),
    /// The name is empty or too long.
    Unusable,
}

/// The parsed query string.
#[derive(Debug, Default)]
pub struct Templates {
    pub database: u16,
    pub soft: bool,
    templates: Vec<(NameKind, Vec<Part>)>,
    fields: Fields,
}

#[derive(Debug)]
enum Part {
    Literal(String),
    /// An index into the result of [`Fields::read`].
    Field(usize),
}

impl Templates {
    /// Parses the parameters of a query string.
    pub fn parse(query: Vec<(String, String)>) -> Result<Templates, Failure> {
        let mut parsed = Templates::default();
        for (name, value) in query {
            match (name.as_str(), value.as_str()) {
                ("tag", _) => parsed.add(NameKind::Tag, &value)?,
                ("prefix", _) => parsed.add(NameKind::Prefix, &value)?,
                ("key", _) => parsed.add(NameKind::Key, &value)?,
                ("soft", "" | "true" | "1" | "yes" | "on") => parsed.soft = true,
                ("soft", "false" | "0" | "no" | "off") => parsed.soft = false,
                ("soft", _) => return Err(Failure::invalid(format!("soft must be true or false, not {value:?}"))),
                ("database", _) => {
                    let number = value.parse();
                    parsed.database = number.map_err(|_| Failure::invalid(format!("no such database: {value}")))?;
                }
                (TOKEN_PARAMETER, _) => {}
                _ => {
                    return Err(Failure::invalid(format!(
                        "unknown parameter {name:?}; expected tag, prefix, key, soft, database or token"
                    )));
                }
            }
        }
        if parsed.templates.is_empty() {
            return Err(Failure::invalid("the URL has no tag, prefix or key to invalidate".into())
                .hint("/v1/invalidate/change?tag=product:{after.id}&tag=product:{before.id}".into()));
        }
        Ok(parsed)
    }

    /// Substitutes the values of `event` into each template. Omits a template if a value is missing, such as `before`
    /// for an inserted row.
    pub fn fill(&self, event: &str) -> Vec<(NameKind, Filled)> {
        let values = self.fields.read(event);
        let fill = |(kind, parts): &(NameKind, Vec<Part>)| {
            let mut texts = Vec::with_capacity(parts.len());
            for part in parts {
                texts.push(match part {
                    Part::Literal(text) => text.as_str(),
                    Part::Field(index) => values[*index].as_deref()?,
                });
            }
            let bytes_max = if *kind == NameKind::Key { KEY_BYTES_MAX } else { TAG_BYTES_MAX };
            let is_usable = (1..=bytes_max).contains(&texts.iter().map(|text| text.len()).sum::<usize>());
            Some((*kind, if is_usable { Filled::Name(texts.concat()) } else { Filled::Unusable }))
        };
        self.templates.iter().filter_map(fill).collect()
    }

    fn add(&mut self, kind: NameKind, template: &str) -> Result<(), Failure> {
        if self.templates.len() == TEMPLATES_MAX {
            return Err(Failure::invalid(format!("at most {TEMPLATES_MAX} templates are allowed")));
        }

        let invalid = |why: &str| Failure::invalid(format!("the template {template:?} can never match: {why}"));
        let mut parts = Vec::new();
        let mut rest = template;
        while let Some((before, after)) = rest.split_once('{') {
            let (path, after) = after.split_once('}').ok_or_else(|| invalid("a brace is not closed"))?;
            if path.is_empty() || path.split('.').count() > PATH_DEPTH_MAX {
                return Err(invalid(&format!("braces must contain a path of 1 to {PATH_DEPTH_MAX} field names")));
            }
            parts.extend([Part::Literal(before.into()), Part::Field(self.fields.add(path))]);
            rest = after;
        }
        parts.push(Part::Literal(rest.into()));

        self.templates.push((kind, parts));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<Templates, Failure> {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        Templates::parse(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn query_string_parses_into_templates() {
        let templates = parse("tag=a:{id}/{id}&key={gone}&prefix=p:&database=3&soft=0&token=t").expect("valid");
        let name = |text: &str| Filled::Name(text.into());
        assert_eq!(templates.fill(r#"{"id":7}"#), [(NameKind::Tag, name("a:7/7")), (NameKind::Prefix, name("p:"))]);
        assert_eq!((templates.database, templates.soft), (3, false));
        for wrong in ["", "database=1", "tags=a", "tag=a&database=x", "tag={id", "tag={}", "tag=a&soft=maybe"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn empty_and_overlong_names_are_unusable() {
        let templates = parse("prefix={id}").expect("valid");
        for id in [String::new(), "x".repeat(TAG_BYTES_MAX + 1)] {
            assert_eq!(templates.fill(&format!(r#"{{"id":"{id}"}}"#)), [(NameKind::Prefix, Filled::Unusable)]);
        }
    }
}
