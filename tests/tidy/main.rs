//! Repository rules that the compiler does not check.
//!
//! Generated files must be up to date, every Rust file must start with a module header, and no placeholder or
//! machine-specific path may be left. `UPDATE=1` regenerates the generated files.

#![allow(clippy::unwrap_used)]

mod density;
mod layering;
mod limits;
mod manual;
mod openapi;
mod profiles;
mod serialized;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_path_buf()
}

/// Collects the files under `dir`, skipping build output and downloaded dependencies.
fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let is_skipped = ["target", ".git", "node_modules", "corpus", "artifacts", ".venv", "__pycache__"];
        // Check the name before the type, because `.git` is a file with an absolute path in a linked worktree.
        if is_skipped.iter().any(|skipped| name == *skipped) {
            continue;
        }
        if path.is_dir() {
            files(&path, found);
        } else {
            found.push(path);
        }
    }
}

fn rust_files() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    files(&root(), &mut found);
    found.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    assert!(found.len() > 50, "only {} Rust files were found", found.len());
    found.into_iter().map(|path| (path.clone(), std::fs::read_to_string(path).unwrap())).collect()
}

fn content(dir: &Path) -> BTreeMap<String, String> {
    let mut found = Vec::new();
    files(dir, &mut found);
    let name = |path: &Path| path.file_name().unwrap().to_string_lossy().into_owned();
    found.into_iter().map(|path| (name(&path), std::fs::read_to_string(&path).unwrap())).collect()
}

/// Runs `dcache VERB --out`, and returns the files by name.
fn generate(verb: &str) -> BTreeMap<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dcache"));
    // Help output includes the current values of environment variables.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("DCACHE_")) {
        command.env_remove(name);
    }

    let dir = tempfile::tempdir().unwrap();
    let status = command.args([verb, "--out"]).arg(dir.path()).status().unwrap();
    assert!(status.success());

    content(dir.path())
}

/// Makes `dir` hold exactly `fresh`. Leaves unchanged files alone, because other tests are reading them.
fn update(dir: &Path, fresh: &BTreeMap<String, String>) {
    let old = content(dir);
    for name in old.keys().filter(|name| !fresh.contains_key(*name)) {
        std::fs::remove_file(dir.join(name)).unwrap();
    }

    for (name, text) in fresh {
        if old.get(name) != Some(text) {
            std::fs::write(dir.join(name), text).unwrap();
        }
    }
}

fn generated_is_fresh(verb: &str, checked_in: &str) {
    let checked_in = root().join(checked_in);
    let fresh = generate(verb);
    if std::env::var_os("UPDATE").is_some() {
        update(&checked_in, &fresh);
    }

    let old = content(&checked_in);
    let names = |files: &BTreeMap<String, String>| files.keys().cloned().collect::<Vec<_>>();
    let how = format!("regenerate it with: UPDATE=1 cargo test -p dcache --test tidy ({})", checked_in.display());
    assert_eq!(names(&old), names(&fresh), "{how}");
    for (name, text) in &fresh {
        assert!(old[name] == *text, "{name} is out of date; {how}");
    }
}

#[test]
fn completions_are_fresh() {
    generated_is_fresh("completions", "completions");
}

#[test]
fn man_pages_are_fresh() {
    generated_is_fresh("man", "man");
}

/// The node crates name flags in their messages, and clap cannot check those.
#[test]
fn flags_mentioned_by_nodes_exist() {
    let manual = generate("man").into_iter().filter(|(name, _)| name.ends_with(".1"));
    let manual = manual.map(|(_, text)| text).collect::<String>().replace("\\-", "-");
    let is_of_node = |path: &Path| path.starts_with(root().join("node")) && path.iter().any(|part| part == "src");
    for (path, text) in rust_files().into_iter().filter(|(path, _)| is_of_node(path) && !path.ends_with("tests.rs")) {
        for rest in text.split("#[cfg(test)]\nmod tests {").next().unwrap().split(" --").skip(1) {
            let flag = rest.split(|letter: char| !letter.is_ascii_lowercase() && letter != '-').next().unwrap();
            assert!(flag.starts_with('-') || manual.contains(&format!("--{flag}")), "{}: --{flag}", path.display());
        }
    }
}

#[test]
fn every_file_has_a_module_header() {
    for (path, text) in rust_files() {
        let first = text.lines().next().unwrap_or_default();
        assert!(first.starts_with("//! ") && first.len() > 20, "{} begins with {first:?}", path.display());
    }
}

#[test]
fn no_placeholders_or_ignored_tests() {
    // The words are split so that this file does not match itself.
    let words = [("to", "do!("), ("unimplemen", "ted!("), ("TO", "DO"), ("FIX", "ME"), ("XX", "X:"), ("#[ign", "ore")];
    for (path, text) in rust_files() {
        for (number, line) in text.lines().enumerate() {
            for (first, second) in words {
                let word = format!("{first}{second}");
                assert!(!line.contains(&word), "{}:{}: {word}", path.display(), number + 1);
            }
        }
    }
}

/// Looking for doctests costs time in every crate, so those that have none set `doctest = false`.
#[test]
fn no_doctest_is_skipped() {
    for (path, text) in rust_files() {
        let docs = text.lines().map(str::trim).filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
        let mut languages = docs.filter_map(|line| line.trim().strip_prefix("```")).step_by(2);
        if !languages.any(|language| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&language)) {
            continue;
        }

        let manifest = path.ancestors().find_map(|dir| std::fs::read_to_string(dir.join("Cargo.toml")).ok()).unwrap();
        assert!(!manifest.contains("doctest = false"), "{}: enable this crate's doctests", path.display());
    }
}

#[test]
fn no_machine_specific_paths() {
    let mut found = Vec::new();
    files(&root(), &mut found);
    let paths = [["/wo", "rk/"], ["/ro", "ot/"], ["/ho", "me/"], ["/Use", "rs/"]].map(|parts| parts.concat());
    for path in found {
        // Skip binary files.
        let Ok(text) = std::fs::read_to_string(&path) else { continue };
        for (number, line) in text.lines().enumerate() {
            for machine_path in &paths {
                assert!(!line.contains(machine_path.as_str()), "{}:{}: {line}", path.display(), number + 1);
            }
        }
    }
}
