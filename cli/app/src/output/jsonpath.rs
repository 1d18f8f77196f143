//! Templates for `-o jsonpath=TEMPLATE`, in kubectl's syntax, which differs from RFC 9535.
//!
//! A template is text with `{PATH}`, `{"literal"}` and `{range PATH}…{end}`. A path consists of `.field`, `['field']`,
//! `[N]`, `[*]` and `[?(@.field==VALUE)]`, or `!=`. Slices, unions and recursive descent are rejected.

use serde_json::Value;

/// Maximum length of a template. This also bounds its nesting.
const TEMPLATE_BYTES_MAX: usize = 2048;

/// A parsed template.
#[derive(Clone, Debug)]
pub struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Path(Vec<Step>),
    Range(Vec<Step>, Template),
}

#[derive(Clone, Debug)]
enum Step {
    Root,
    Field(String),
    /// An array index. A negative one counts from the end.
    Index(isize),
    All,
    Filter {
        path: Vec<Step>,
        value: Value,
        is_equal: bool,
    },
}

impl Template {
    /// Parses a template.
    pub fn parse(mut text: &str) -> Result<Template, String> {
        if !text.contains('{') || text.len() > TEMPLATE_BYTES_MAX {
            return Err(format!("expected up to {TEMPLATE_BYTES_MAX} bytes such as jsonpath='{{.items[*].name}}'"));
        }
        parse_parts(&mut text, false)
    }

    /// Appends the template's output for `root` to `text`. Returns whether any path matched a value.
    pub fn render(&self, root: &Value, text: &mut String) -> bool {
        self.render_at(root, root, text)
    }

    fn render_at(&self, root: &Value, current: &Value, text: &mut String) -> bool {
        let mut has_match = false;
        for part in &self.0 {
            match part {
                Part::Text(literal) => text.push_str(literal),
                Part::Path(path) => {
                    let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), String::from);
                    let found: Vec<String> = select(path, root, current).into_iter().map(plain).collect();
                    has_match |= !found.is_empty();
                    text.push_str(&found.join(" "));
                }
                Part::Range(path, body) => {
                    for item in select(path, root, current) {
                        has_match |= body.render_at(root, item, text);
                    }
                }
            }
        }
        has_match
    }
}

fn parse_parts(rest: &mut &str, is_in_range: bool) -> Result<Template, String> {
    let mut parts = Vec::new();
    while let Some((text, after)) = rest.split_once('{') {
        parts.push(Part::Text(text.into()));
        let (action, after) = split_unquoted(after, '}')?;
        *rest = after;
        let action = action.trim();
        parts.push(match (action.strip_prefix("range "), literal(action)) {
            _ if action == "end" && is_in_range => return Ok(Template(parts)),
            (Some(path), _) => Part::Range(parse_path(path)?, parse_parts(rest, true)?),
            (_, Some(Value::String(text))) => Part::Text(text),
            _ => Part::Path(parse_path(action)?),
        });
    }
    parts.push(Part::Text((*rest).into()));
    if is_in_range { Err("missing {end}".into()) } else { Ok(Template(parts)) }
}

/// Splits `text` at the first `end` outside quotes.
fn split_unquoted(text: &str, end: char) -> Result<(&str, &str), String> {
    let mut quote = None;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match (quote, c) {
            (None, _) if c == end => return Ok((&text[..at], &text[at + 1..])),
            (None, '"' | '\'') => quote = Some(c),
            (Some(_), '\\') => _ = chars.next(),
            (Some(open), _) if c == open => quote = None,
            _ => {}
        }
    }

    Err(format!("missing {end}"))
}

/// Parses a JSON value, or a string in single quotes.
fn literal(text: &str) -> Option<Value> {
    match text.trim().strip_prefix('\'').and_then(|text| text.strip_suffix('\'')) {
        Some(text) if !text.contains('\'') => serde_json::from_str(&format!("\"{}\"", text.replace('"', "\\\""))).ok(),
        _ => serde_json::from_str(text).ok(),
    }
}

fn parse_path(text: &str) -> Result<Vec<Step>, String> {
    let text = text.trim();
    let unsupported = || format!("unsupported path {text:?}; see dcache help formats");

    let mut steps = Vec::from_iter(text.starts_with('$').then_some(Step::Root));
    let mut rest = text.strip_prefix(['$', '@']).unwrap_or(text);
    while !matches!(rest, "" | ".") {
        let (step, after) = if let Some(after) = rest.strip_prefix('[') {
            let (subscript, after) = split_unquoted(after, ']')?;
            (parse_subscript(subscript), after)
        } else {
            let after = rest.strip_prefix('.').ok_or_else(unsupported)?;
            let (name, after) = after.split_at(after.find(['.', '[']).unwrap_or(after.len()));
            let is_name = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "-_:".contains(c));
            (if name == "*" { Some(Step::All) } else { is_name.then(|| Step::Field(name.into())) }, after)
        };

        steps.push(step.ok_or_else(unsupported)?);
        rest = after;
    }

    Ok(steps)
}

fn parse_subscript(text: &str) -> Option<Step> {
    if let Some(filter) = text.strip_prefix("?(") {
        let (left, right) = filter.strip_suffix(')')?.split_once('=')?;
        let (path, value, is_equal) = match left.strip_suffix('!') {
            Some(path) => (path, right, false),
            None => (left, right.strip_prefix('=')?, true),
        };
        return Some(Step::Filter { path: parse_path(path).ok()?, value: literal(value)?, is_equal });
    }
    match literal(text) {
        Some(Value::String(name)) => Some(Step::Field(name)),
        _ if text == "*" => Some(Step::All),
        _ => text.parse().ok().map(Step::Index),
    }
}

fn select<'a>(path: &[Step], root: &'a Value, current: &'a Value) -> Vec<&'a Value> {
    let apply = |step: &Step, parent: &'a Value| -> Vec<&'a Value> {
        let items = parent.as_array().map_or(&[][..], Vec::as_slice);
        let children = items.iter().chain(parent.as_object().into_iter().flat_map(|fields| fields.values()));
        match step {
            Step::Root => vec![root],
            Step::Field(name) => Vec::from_iter(parent.get(name)),
            Step::Index(index) => {
                let start = if *index < 0 { items.len() } else { 0 };
                Vec::from_iter(start.checked_add_signed(*index).and_then(|index| items.get(index)))
            }
            Step::All => children.collect(),
            Step::Filter { path, value, is_equal } => {
                children.filter(|child| select(path, root, child).contains(&value) == *is_equal).collect()
            }
        }
    };
    path.iter().fold(vec![current], |found, step| found.into_iter().flat_map(|parent| apply(step, parent)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_select_and_format_values() {
        let root = serde_json::json!({"kind": "L", "items": [{"name": "a", "n": 1}, {"name": "b}", "n": 2}]});
        for (template, expected) in [
            ("{.items[*].name}", "a b}"),
            ("n={.items[-1]['n']}!", "n=2!"),
            (r#"{range .items[*]}{$.kind}{.n}{"\n"}{end}"#, "L1\nL2\n"),
            (r#"{.items[?(@.name=="b}")].n}"#, "2"),
            ("{.items[?(@.n != 2)].name}", "a"),
            ("{.items[-3]}{.missing}", ""),
        ] {
            let mut text = String::new();
            let has_match = Template::parse(template).expect(template).render(&root, &mut text);
            assert_eq!((text.as_str(), has_match), (expected, !expected.is_empty()));
        }
    }

    #[test]
    fn unsupported_syntax_is_rejected() {
        for text in ["", ".a", "{.a", "{..a}", "{.a[1:2]}", "{['a','b']}", "{range .a}", "{end}", "{.a[?(@.n>=1)]}"] {
            assert!(Template::parse(text).is_err(), "{text}");
        }
    }
}
