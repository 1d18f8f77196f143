//! Checks of the manual that need no cluster. `tests/manual/run` runs its shell blocks.

use crate::{files, root};
use dcache_protocol::checks::troubleshooting_page;

#[test]
fn troubleshooting_page_is_fresh() {
    let path = root().join("cli/docs/troubleshooting.md");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, troubleshooting_page()).unwrap();
    }
    let is_fresh = std::fs::read_to_string(path).unwrap() == troubleshooting_page();
    assert!(is_fresh, "troubleshooting.md is out of date. Run: UPDATE=1 cargo test --workspace --test tidy");
}

#[test]
fn markdown_links_resolve() {
    let mut pages = Vec::new();
    files(&root(), &mut pages);
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    assert!(pages.len() > 20, "only {} pages were found", pages.len());
    for page in pages {
        for link in std::fs::read_to_string(&page).unwrap().split("](").skip(1) {
            let target = link.split([')', '#']).next().unwrap();
            assert!(target.contains("://") || page.with_file_name(target).exists(), "{}: {target}", page.display());
        }
    }
}
