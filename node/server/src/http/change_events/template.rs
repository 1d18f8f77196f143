//! The templates in the query string of a change event, such as `tag=product:{after.id}`.

use super::TOKEN_PARAMETER;
use super::fields::Fields;
use crate::http::error::Failure;
use dcache_protocol::names::{Filled, NameKind, NameTemplate};

/// Maximum number of templates in a query string.
const TEMPLATES_MAX: usize = 64;

/// Maximum number of names in a dotted path.
const PATH_DEPTH_MAX: usize = 16;

/// The parsed query string.
#[derive(Debug, Default)]
pub struct Templates {
    pub database: u16,
    pub soft: bool,
    templates: Vec<NameTemplate>,
    fields: Fields,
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
        let fill = |template: &NameTemplate| (template.kind(), template.fill(|index| values[index].as_deref()));

        self.templates.iter().map(fill).filter(|(_, filled)| *filled != Filled::Missing).collect()
    }

    fn add(&mut self, kind: NameKind, template: &str) -> Result<(), Failure> {
        if self.templates.len() == TEMPLATES_MAX {
            return Err(Failure::invalid(format!("at most {TEMPLATES_MAX} templates are allowed")));
        }

        let index_of = |path: &str| match path.is_empty() || path.split('.').count() > PATH_DEPTH_MAX {
            true => Err(format!("braces must contain a path of 1 to {PATH_DEPTH_MAX} field names")),
            false => Ok(self.fields.add(path)),
        };
        let invalid = |why| Failure::invalid(format!("the template {template:?} can never match: {why}"));
        let parsed = NameTemplate::parse(kind, template, index_of).map_err(invalid)?;

        self.templates.push(parsed);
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
        for id in [String::new(), "x".repeat(NameKind::Prefix.bytes_max() + 1)] {
            assert_eq!(templates.fill(&format!(r#"{{"id":"{id}"}}"#)), [(NameKind::Prefix, Filled::Unusable)]);
        }
    }
}
