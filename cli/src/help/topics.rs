//! The topics of `dcache help`: the pages of the manual in `cli/docs`, and the reference lists.

use dcache_protocol::checks::troubleshooting_page;

macro_rules! pages {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../docs/", $name, ".md")))),*]
    };
}

/// The hand-written pages, as (topic, Markdown), in reading order.
const PAGES: &[(&str, &str)] = &pages![
    "quickstart",
    "architecture",
    "guarantees",
    "limits",
    "install",
    "production",
    "clients",
    "transactions",
    "migration",
    "namespaces",
    "invalidation",
    "postgres",
    "replication",
    "scaling",
    "upgrade-notes",
    "sizing",
    "persistence",
    "backup",
    "security",
    "monitoring",
    "api",
];

/// The page that is generated from the table of health checks.
const TROUBLESHOOTING: &str = "troubleshooting";

/// Topics that are not pages of the manual.
const REFERENCES: [&str; 7] = ["commands", "options", "exit-codes", "environment", "formats", "patterns", "glossary"];

/// Subjects that have no page of their own, each with the page that covers it. The listing omits them.
pub const SECTIONS: [(&str, &str); 22] = [
    ("acl", "security"),
    ("audit", "security"),
    ("benchmarking", "monitoring"),
    ("cli", "quickstart"),
    ("compression", "namespaces"),
    ("dashboard", "monitoring"),
    ("declarative", "namespaces"),
    ("frameworks", "invalidation"),
    ("import-export", "migration"),
    ("kubernetes", "install"),
    ("nodes", "production"),
    ("observability", "monitoring"),
    ("pages", "postgres"),
    ("postgresql", "postgres"),
    ("redis", "migration"),
    ("redis-conf", "migration"),
    ("scripting", "quickstart"),
    ("sentinel", "clients"),
    ("snapshots", "backup"),
    ("stampede", "invalidation"),
    ("tls", "security"),
    ("users", "security"),
];

/// Returns the names of the manual's pages.
pub fn pages() -> impl Iterator<Item = &'static str> {
    PAGES.iter().map(|(name, _)| *name).chain([TROUBLESHOOTING])
}

/// Returns the names of all topics, without the sections.
pub fn names() -> impl Iterator<Item = &'static str> {
    pages().chain(REFERENCES)
}

/// Returns the page that covers the section `name`, or `name` itself.
pub fn resolve(name: &str) -> &str {
    SECTIONS.iter().find(|(section, _)| *section == name).map_or(name, |(_, page)| page)
}

/// Returns `true` if `name` is a topic or a section.
pub fn exists(name: &str) -> bool {
    names().any(|topic| topic == resolve(name))
}

/// Returns the Markdown source of a page, given its name or that of a section.
pub fn markdown(name: &str) -> Option<String> {
    match resolve(name) {
        TROUBLESHOOTING => Some(troubleshooting_page()),
        name => PAGES.iter().find(|(page, _)| *page == name).map(|(_, text)| (*text).into()),
    }
}

/// Returns the list of topics for the top-level help.
pub fn listing() -> String {
    names().collect::<Vec<_>>().join(", ")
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
    fn sections_open_their_page() {
        for (section, page) in SECTIONS {
            assert!(pages().any(|name| name == page), "{page}");
            assert!(names().all(|name| name != section), "{section} hides a topic");
            assert_eq!(markdown(section), markdown(page));
        }
    }
}
