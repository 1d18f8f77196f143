//! Checks that the namespaces of a source's values have the fill guard, and that `all` covers those values.
//!
//! Templates are compared with prefixes and tag rules by example: each column is given the value 1. An application may
//! also set tags itself, which cannot be checked, so a tag that no rule derives is only a warning.

use super::Problem;
use crate::file::{Source, Table};
use dcache_protocol::names::{Filled, NameKind};
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::tag_rule::TagRule;
use dcache_protocol::text::quoted;
use dcache_protocol::{Match, NamespaceSpec};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// The flag that the fixes suggest. Its value must exceed the time from a miss to its write.
const FILL_GUARD: &str = "--fill-guard 30s";

/// Maximum number of characters that a suggested namespace name takes from its prefix.
const NAME_LETTERS_MAX: usize = 48;

/// The namespaces of the cluster, and the database of the source's keys.
struct Cache<'a> {
    namespaces: &'a [NamespaceSpec],
    database: u16,
    /// The prefix of each new namespace that a fix suggests, by its name.
    suggested: RefCell<BTreeMap<String, String>>,
}

/// An example of a key that a name invalidates.
struct Example<'a> {
    namespace: &'a NamespaceSpec,
    key: Vec<u8>,
}

/// Returns the problems of the namespaces that hold values of `source`.
pub fn problems(source: &Source, namespaces: &[NamespaceSpec]) -> Vec<Problem> {
    let cache = Cache { namespaces, database: source.database, suggested: RefCell::default() };
    let mut problems: Vec<Problem> = Vec::new();

    for table in &source.tables {
        for problem in cache.check_table(table) {
            if !problems.contains(&problem) {
                problems.push(problem);
            }
        }
    }
    problems
}

impl<'a> Cache<'a> {
    fn check_table(&self, table: &Table) -> Vec<Problem> {
        let mut problems = Vec::new();

        for (text, template) in &table.templates {
            let Filled::Name(name) = template.fill(|_| Some("1")) else { continue };
            let examples = self.examples(template.kind(), &name);

            if examples.is_empty() {
                problems.push(self.underived_tag(table, text, template.literal_prefix()));
            }
            for example in &examples {
                problems.extend(self.check_guard(example.namespace, template.kind(), template.literal_prefix()));

                // The fix for a missing guard may move the keys to another namespace.
                if example.namespace.fills_ms.is_some() {
                    problems.extend(check_covered(table, text, example, self.database));
                }
            }
        }

        for (kind, name) in &table.all {
            let examples = self.examples(*kind, name);
            problems.extend(examples.iter().filter_map(|example| self.check_guard(example.namespace, *kind, name)));

            if examples.is_empty() && table.templates.is_empty() {
                problems.push(self.underived_tag(table, name, ""));
            }
        }
        problems
    }

    fn has_guard(&self) -> bool {
        self.namespaces.iter().any(|spec| spec.fills_ms.is_some())
    }

    /// Returns the namespace of `key`: that of the longest prefix, or else of the database, or else the default one.
    fn namespace_of(&self, key: &[u8]) -> Option<&'a NamespaceSpec> {
        let rank = |spec: &NamespaceSpec| match &spec.matches {
            Some(Match::Prefix(prefix)) => key.starts_with(prefix.as_bytes()).then_some(2 + prefix.len()),
            Some(Match::Database(number)) => (*number == self.database).then_some(1),
            None => Some(0),
        };
        self.namespaces.iter().filter(|spec| rank(spec).is_some()).max_by_key(|spec| rank(spec))
    }

    fn examples(&self, kind: NameKind, name: &str) -> Vec<Example<'a>> {
        let own = self.namespace_of(name.as_bytes()).map(|namespace| Example { namespace, key: name.into() });
        let mut examples: Vec<Example<'a>> = own.into_iter().filter(|_| kind != NameKind::Tag).collect();

        for namespace in self.namespaces {
            match (kind, &namespace.matches) {
                (NameKind::Tag, _) => {
                    let keys = rules_of(namespace).filter_map(|rule| rule.example_key(name.as_bytes()));
                    examples.extend(keys.map(|key| Example { namespace, key }));
                }
                (NameKind::Prefix, Some(Match::Prefix(prefix))) if prefix.starts_with(name) => {
                    examples.push(Example { namespace, key: prefix.clone().into() });
                }
                _ => {}
            }
        }
        examples
    }

    /// Reports a tag that only values stored with `TAGS` can have. The fix assumes that keys are named like the tag.
    fn underived_tag(&self, table: &Table, text: &str, prefix: &str) -> Problem {
        if prefix.is_empty() || prefix == text {
            let message = format!("no tag rule derives {text}, so the application must set it with TAGS");
            let problem = if self.has_guard() { Problem::warning(message) } else { Problem::error(message) };
            let rule = if text.contains('{') { "PATTERN" } else { "PREFIX*" };
            let rule = quoted(&format!("{rule}={text}"));

            return problem.command(format!("dcache namespace set NAME --prefix PREFIX {FILL_GUARD} --tags {rule}"));
        }

        let namespace = self.namespace_of(prefix.as_bytes()).filter(|spec| spec.name != DEFAULT);
        let has_guard = namespace.map_or(self.has_guard(), |spec| spec.fills_ms.is_some());

        let mut rules = namespace.map(|spec| spec.tags.clone()).unwrap_or_default();
        rules.push(format!("{text}={text}"));
        for (_, tag) in table.all.iter().filter(|(kind, _)| *kind == NameKind::Tag).take(1) {
            rules.push(format!("{prefix}*={tag}"));
        }

        let mut seen = BTreeSet::new();
        rules.retain(|rule| seen.insert(rule.clone()));

        let mut command = self.set_command(namespace, prefix);
        if namespace.is_none_or(|spec| spec.fills_ms.is_none()) {
            command = format!("{command} {FILL_GUARD}");
        }
        if rules.iter().all(|rule| rule.parse::<TagRule>().is_ok()) {
            command.extend(rules.iter().map(|rule| format!(" --tags {}", quoted(rule))));
        }

        let problem = match has_guard {
            true => Problem::warning(format!(
                "no tag rule derives {text}, so the application must set it with TAGS, in a namespace with the fill \
                 guard; if its keys are named like the tag, run this instead"
            )),
            false => Problem::error(format!(
                "no namespace with the fill guard derives the tag {text}; if the keys are named like the tag, run"
            )),
        };
        problem.command(command)
    }

    /// Returns the start of a command that changes `namespace`, or creates one for `prefix`.
    fn set_command(&self, namespace: Option<&NamespaceSpec>, prefix: &str) -> String {
        match namespace {
            Some(spec) => format!("dcache namespace set {}", spec.name),
            None if prefix.is_empty() => format!("dcache namespace set {DEFAULT}"),
            None => format!("dcache namespace set {} --prefix {}", self.new_name(prefix), quoted(prefix)),
        }
    }

    /// Returns a name for a new namespace. Setting one that is in use would move its keys to the default namespace.
    fn new_name(&self, prefix: &str) -> String {
        let letters: String = prefix.chars().filter(char::is_ascii_alphanumeric).take(NAME_LETTERS_MAX).collect();
        let stem = if letters.is_empty() { "cached".into() } else { letters };

        let mut suggested = self.suggested.borrow_mut();
        let is_free = |name: &String| {
            self.namespaces.iter().all(|spec| spec.name != *name) && suggested.get(name).is_none_or(|it| it == prefix)
        };

        let numbered = (2..).map(|number: u32| format!("{stem}-{number}"));
        let name = std::iter::once(stem.clone()).chain(numbered).find(is_free).expect("the numbers do not run out");

        suggested.insert(name.clone(), prefix.into());
        name
    }

    /// Checks a namespace that holds the keys of a name that starts with `prefix`.
    fn check_guard(&self, namespace: &NamespaceSpec, kind: NameKind, prefix: &str) -> Option<Problem> {
        let name = &namespace.name;

        if namespace.fills_ms.is_none() {
            // The guard must not apply to the sessions and locks in the default namespace.
            let is_shared = name == DEFAULT && kind != NameKind::Tag;
            let command = self.set_command((!is_shared).then_some(namespace), prefix);

            let keys = if is_shared { format!(", which holds {prefix}*,") } else { String::new() };
            let message =
                format!("namespace {name}{keys} has no fill guard, so a slow reader could store an old row again");
            return Some(Problem::error(message).command(format!("{command} {FILL_GUARD}")));
        }

        (namespace.minority_writes && kind != NameKind::Tag).then(|| {
            Problem::warning(format!(
                "namespace {name} has --minority-writes, so an isolated node serves invalidated keys"
            ))
        })
    }
}

fn rules_of(namespace: &NamespaceSpec) -> impl Iterator<Item = TagRule> {
    namespace.tags.iter().filter_map(|rule| rule.parse().ok())
}

/// Checks that the table's `all` invalidates a key that its template `text` invalidates.
fn check_covered(table: &Table, text: &str, example: &Example<'_>, database: u16) -> Option<Problem> {
    let Example { namespace, key } = example;
    let is_elsewhere = matches!(namespace.matches, Some(Match::Database(number)) if number != database);

    let covers = |(kind, name): &(NameKind, String)| match kind {
        NameKind::Tag => rules_of(namespace).any(|rule| rule.tag_of(key).is_some_and(|tag| tag == name.as_bytes())),
        _ if is_elsewhere => false,
        NameKind::Prefix => key.starts_with(name.as_bytes()),
        NameKind::Key => key == name.as_bytes(),
    };
    if table.all.iter().any(covers) {
        return None;
    }

    let key = String::from_utf8_lossy(key);
    let gap = format!("`all` of {} does not cover the keys of {text}, such as {key}", table.name);

    let Some((_, tag)) = table.all.iter().find(|(kind, _)| *kind == NameKind::Tag) else {
        return Some(Problem::error(format!("{gap}; add their prefix to it, and check `database`")));
    };

    let rule = format!("{}*={tag}", key.split_once('1').map_or(&*key, |(before, _)| before));
    let flags: String = namespace.tags.iter().chain([&rule]).map(|rule| format!(" --tags {}", quoted(rule))).collect();

    let problem = Problem::warning(format!("{gap}, unless the application gives them the tag {tag}"));
    Some(problem.command(format!("dcache namespace set {}{flags}", namespace.name)))
}
