//! The topics of `dcache help`: the pages of the manual in `cli/docs`, and the reference lists.

use dcache_protocol::checks::troubleshooting_page;

macro_rules! pages {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../docs/", $name, ".md")))),*]
    };
}

/// The hand-written pages, as (topic, Markdown), in reading order.
const PAGES: &[(&str, &str)] = &pages![
    "architecture",
    "install",
    "kubernetes",
    "nodes",
    "production",
    "quickstart",
    "cli",
    "clients",
    "guarantees",
    "transactions",
    "scripting",
    "migration",
    "redis-conf",
    "sentinel",
    "import-export",
    "namespaces",
    "invalidation",
    "postgres",
    "pages",
    "frameworks",
    "stampede",
    "compression",
    "sizing",
    "replication",
    "scaling",
    "upgrade-notes",
    "persistence",
    "backup",
    "config",
    "declarative",
    "users",
    "security",
    "tls",
    "audit",
    "dashboard",
    "monitoring",
    "observability",
    "benchmarking",
    "api",
];

/// The page that is generated from the table of health checks.
const TROUBLESHOOTING: &str = "troubleshooting";

/// Topics that are not pages of the manual.
const REFERENCES: [&str; 7] = ["commands", "options", "exit-codes", "environment", "formats", "patterns", "glossary"];

/// Other names for topics, each with the page that it refers to.
pub const ALIASES: [(&str, &str); 9] = [
    ("postgresql", "postgres"),
    ("acl", "users"),
    ("copies", "replication"),
    ("moving", "scaling"),
    ("disk", "persistence"),
    ("snapshots", "backup"),
    ("usage", "observability"),
    ("load", "benchmarking"),
    ("redis", "migration"),
];

/// Returns the names of the manual's pages.
pub fn pages() -> impl Iterator<Item = &'static str> {
    PAGES.iter().map(|(name, _)| *name).chain([TROUBLESHOOTING])
}

/// Returns the names of all topics, without aliases.
pub fn names() -> impl Iterator<Item = &'static str> {
    pages().chain(REFERENCES)
}

/// Returns the topic that `name` is an alias for, or `name` itself.
pub fn resolve(name: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, topic)| topic)
}

/// Returns the Markdown source of a page, given its name or an alias.
pub fn markdown(name: &str) -> Option<String> {
    match resolve(name) {
        TROUBLESHOOTING => Some(troubleshooting_page()),
        name => PAGES.iter().find(|(page, _)| *page == name).map(|(_, text)| (*text).into()),
    }
}

/// Returns the list of topics for the top-level help, with aliases in parentheses.
pub fn listing() -> String {
    let entry = |name: &str| match ALIASES.iter().find(|(_, topic)| *topic == name) {
        Some((alias, _)) => format!("{name} ({alias})"),
        None => name.into(),
    };
    names().map(entry).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_manual_is_a_topic() {
        let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/cli/docs")).expect("the manual");
        for file in dir.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()) {
            assert!(file.strip_suffix(".md").is_none_or(|name| pages().any(|page| page == name)), "{file}");
        }
    }

    #[test]
    fn released_topics_still_open() {
        let released = "install nodes clients namespaces invalidation usage load users security copies disk snapshots \
                        moving redis tls config commands exit-codes environment formats patterns glossary";
        for name in released.split(' ') {
            assert!(crate::help::topic(name).is_some() && listing().contains(name), "{name}");
        }
        assert_eq!(markdown("copies"), markdown("replication"));
    }
}
