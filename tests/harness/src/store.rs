//! Faults in a node's `store/` directory.

use crate::wait_until;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the paths of the two copies of the manifest.
pub fn manifests(store: &Path) -> [PathBuf; 2] {
    ["manifest.1", "manifest.2"].map(|name| store.join(name))
}

/// Returns the partition files.
pub fn partition_files(store: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(store).into_iter().flatten().flatten().map(|entry| entry.path());

    paths.filter(|path| path.extension().is_some_and(|extension| extension == "part")).collect()
}

/// Makes every commit of the manifest fail, until the returned directory is removed.
pub fn obstruct_commits(store: &Path) -> PathBuf {
    let [path, _] = manifests(store);

    wait_until("a directory has replaced the file", || {
        // A running node may write the file again at any moment.
        let _ = fs::remove_file(&path);
        fs::create_dir_all(&path).ok()
    });
    path
}
