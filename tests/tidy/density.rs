//! Production code uses loops for side effects.

use crate::{root, rust_files};

/// The files that use `for_each` on the hot path, where it compiles to faster code than a loop.
const WITH_FOR_EACH: [&str; 1] = ["node/replication/src/apply.rs"];

#[test]
fn side_effects_use_loops() {
    let mut found = production_lines();
    found.retain(|(path, line)| line.contains(".for_each(") && !WITH_FOR_EACH.contains(&path.as_str()));
    assert!(found.is_empty(), "use `for` or `if let`: {found:#?}");
}

/// Returns each line outside the tests, without its indentation and with the path of its file.
fn production_lines() -> Vec<(String, String)> {
    let test_paths = ["tests", "benches", "examples", "command/replies", "transcript", "fixture"];
    let mut lines = Vec::new();
    for (path, text) in rust_files() {
        let path = path.strip_prefix(root()).unwrap().to_str().unwrap();
        if test_paths.iter().any(|part| path.contains(part)) {
            continue;
        }

        for line in text.lines().take_while(|line| !line.ends_with("mod tests {")) {
            lines.push((path.to_owned(), line.trim().to_owned()));
        }
    }
    lines
}
