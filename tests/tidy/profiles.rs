//! `cargo test` reuses everything that `cargo build` has compiled.

use crate::root;
use std::collections::BTreeSet;
use std::process::Command;

/// Returns each package that `cargo tree` selects with `flags`, together with its features.
fn packages(flags: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--locked", "--prefix=none", "--color=never", "--format={p} {f}"]).args(flags);

    let output = tree.current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn tests_enable_no_other_features_than_the_product() {
    let product = packages(&["--edges=normal,build"]);
    let with_tests = packages(&["--workspace"]);

    let rebuilt: Vec<_> = product.difference(&with_tests).collect();
    assert!(rebuilt.is_empty(), "enable the features that the tests add in Cargo.toml too: {rebuilt:#?}");
}
