//! Freezes the serialized name of every variant and field in production code.
//!
//! serde derives wire and disk names from Rust names, so a rename can break rolling upgrades, existing data
//! directories and API clients while every other test passes. This test reads the shape of each serialized
//! type from the sources and compares it with `tests/fixtures/serialized-names.txt`.
//!
//! Files may move, types may be renamed and fields may be reordered. A renamed field or variant must keep its
//! serialized name with `#[serde(rename)]`. `UPDATE=1` records additions but never removes or changes a name.
//!
//! The test does not see the keys of `json!` literals, the text produced by `Display`, the values of custom
//! defaults, or the types of other crates such as openraft.

mod compare;
mod describe;
mod shape;
pub mod sources;

use shape::Shape;

const GOLDEN: &str = "tests/fixtures/serialized-names.txt";

const HEADER: &str = "\
# The shape of every serialized type, checked by tests/tidy/serialized.rs. Released nodes, their data
# directories and API clients depend on these names: do not change them to make a rename pass.
#
#   RustType: kind and serde attributes
#     serializedName: value type and serde attributes  # rust_name
#
# Rust names are only labels. `_` is a struct, an enum or a type parameter; `..` is a flattened field.
# To record new names and refresh the labels, run: UPDATE=1 cargo test --workspace --test tidy serialized
";

#[test]
fn serialized_names_are_frozen() {
    let path = crate::root().join(GOLDEN);
    let golden = shape::parse(&std::fs::read_to_string(&path).unwrap());
    let current = describe::shapes(&sources::read_workspace(&crate::root()));
    let changes = compare::compare(&golden, &current);
    assert!(
        changes.breaking.is_empty(),
        "The serialized format changed:\n\n{}\n\n\
         Keep the old name of a renamed field or variant with `#[serde(rename = \"oldName\")]`.\n\
         If no released version depends on the old format, edit {GOLDEN} by hand.",
        changes.breaking.join("\n"),
    );
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, HEADER.to_owned() + &current.iter().map(Shape::to_string).collect::<String>()).unwrap();
    } else {
        assert!(
            changes.added.is_empty(),
            "{GOLDEN} is out of date:\n\n{}\n\nRun: UPDATE=1 cargo test --workspace --test tidy serialized",
            changes.added.join("\n"),
        );
    }
}

const RELEASED: &str = r#"
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    enum Call { GiveBack { from: u64, to: u64 }, Stop }

    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Config { #[serde(default, alias = "n")] copy_count: u8, nodes: Vec<String> }
"#;

/// Returns the changes that result from applying the text replacements in `edits` to [`RELEASED`].
fn changes_after(edits: &[(&str, &str)]) -> compare::Changes {
    let edited = edits.iter().fold(RELEASED.to_owned(), |source, (old, new)| {
        assert!(source.contains(old), "{old}");
        source.replace(old, new)
    });
    let golden: String = describe::shapes(&sources::read_text(RELEASED)).iter().map(Shape::to_string).collect();
    compare::compare(&shape::parse(&golden), &describe::shapes(&sources::read_text(&edited)))
}

#[test]
fn refactorings_that_keep_the_format_pass() {
    let refactorings: [&[_]; 7] = [
        &[("enum Call", "enum Request")],
        &[("enum Call", "enum Request"), ("struct Config", "struct Call")],
        &[("GiveBack", r#"#[serde(rename = "giveBack")] Failback"#)],
        &[("copy_count", r#"#[serde(rename = "copyCount")] replicas"#)],
        &[("from: u64, to: u64", "to: u64, from: u64")],
        &[("Vec<String> }", "Arc<[Name]> } type Name = Box<str>;")],
        &[("Stop }", "Stop, #[cfg(test)] Fake } #[cfg(test)] mod tests { #[derive(Serialize)] struct T; }")],
    ];
    for edits in refactorings {
        assert_eq!(changes_after(edits), compare::Changes::default(), "{edits:?}");
    }
}

#[test]
fn format_changes_are_breaking_and_name_the_type() {
    let changes: [(&str, &[_]); 11] = [
        ("Call", &[("GiveBack", "Failback")]),
        ("Request", &[("enum Call", "enum Request"), ("GiveBack", "Failback")]),
        ("Call", &[("from: u64, to", r#"#[serde(rename = "to")] from: u64, #[serde(rename = "from")] to"#)]),
        ("Call", &[(", Stop", "")]),
        ("Call", &[("enum Call", r#"#[serde(tag = "type")] enum Call"#)]),
        ("Config", &[("Vec<String>", "String")]),
        ("Config", &[("default, ", "")]),
        ("Config", &[(r#", alias = "n""#, "")]),
        ("Config", &[("nodes", "#[serde(skip)] nodes")]),
        ("Config", &[("nodes", "#[serde(flatten)] nodes")]),
        ("Config", &[("struct Config", "#[serde(deny_unknown_fields)] struct Config")]),
    ];
    for (name, edits) in changes {
        let breaking = changes_after(edits).breaking;
        assert!(!breaking.is_empty() && breaking.iter().all(|line| line.contains(name)), "{edits:?}: {breaking:?}");
    }
}

#[test]
fn additions_are_reported_but_not_breaking() {
    let additions = [
        ("Stop }", "Stop, Start }"),
        ("nodes", r#"#[serde(default, alias = "members")] nodes"#),
        ("Stop }", "Stop } fn print() { if true { #[derive(Serialize)] struct Row { key: String } } }"),
        ("Stop }", "Stop } impl Serialize for Id { fn serialize(&self, s: S) { s.collect_str(self) } }"),
        ("Stop }", "Stop } macro_rules! id { ($name:ident) => { #[derive(Serialize)] struct $name(u8); } } id!(Id);"),
    ];
    for edit in additions {
        let changes = changes_after(&[edit]);
        assert_eq!((changes.breaking.len(), changes.added.len()), (0, 1), "{edit:?}: {changes:?}");
    }
}
