//! Lists, completes and removes whole snapshots.

use super::opened::{Opened, SnapshotError};
use dcache_archive::Destination;
use dcache_protocol::NodeId;
use dcache_protocol::snapshot::{MANIFEST_FILE, Manifest, SnapshotSummary};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

/// Number of attempts to remove a directory, from which other nodes may be deleting files concurrently.
const REMOVALS: u32 = 5;

/// A complete snapshot, as it was found in one place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listed {
    /// The snapshot's description.
    pub summary: SnapshotSummary,
    /// The files of which that place has no copy.
    pub missing: BTreeSet<String>,
}

/// Returns the complete snapshots in `dir`, newest first.
pub fn list(place: &Arc<dyn Destination>, dir: &Path) -> io::Result<Vec<Listed>> {
    let listed = |snapshot: Opened| {
        let missing: BTreeSet<String> = snapshot.missing_files().map(|file| file.path.clone()).collect();
        Listed { summary: snapshot.manifest.summary(snapshot.dir.display().to_string(), missing.len()), missing }
    };

    Ok(open_all(place, dir)?.into_iter().map(listed).collect())
}

/// Completes the snapshot in `dir`.
pub fn write_manifest(place: &dyn Destination, dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let text = serde_json::to_vec_pretty(manifest)?;
    let mut upload = place.create(dir.parent().unwrap_or(dir), &dir.join(MANIFEST_FILE), text.len() as u64)?;

    upload.write_all(&text)?;
    upload.finish()
}

/// Removes the oldest complete snapshots of `cluster` beside the snapshot `new`, until `keep` remain.
pub fn prune(place: &Arc<dyn Destination>, new: &Path, cluster: NodeId, keep: usize) -> io::Result<()> {
    let all = open_all(place, new.parent().unwrap_or(new))?;
    let own = all.iter().filter(|snapshot| snapshot.manifest.cluster == cluster);

    for old in own.skip(keep).filter(|old| old.dir != new) {
        tracing::info!("removing snapshot {}; keeping the newest {keep}", old.dir.display());
        remove(&**place, &old.dir)?;
    }
    Ok(())
}

/// Removes a snapshot. The manifest is deleted first, so that a partial removal never looks like a valid snapshot.
pub fn remove(place: &dyn Destination, dir: &Path) -> io::Result<()> {
    let attempt = || place.remove_file(&dir.join(MANIFEST_FILE)).and_then(|()| place.remove_dir(dir));

    (1..REMOVALS).find_map(|_| attempt().ok()).map_or_else(attempt, Ok)
}

/// Opens the complete snapshots in `dir`, newest first.
fn open_all(place: &Arc<dyn Destination>, dir: &Path) -> io::Result<Vec<Opened>> {
    let mut all = Vec::new();
    for dir in place.subdirectories(dir)? {
        match Opened::read(place.clone(), &dir) {
            Ok(snapshot) => all.push(snapshot),
            // Directories such as `lost+found` belong to other users.
            Err(SnapshotError::Unreadable { error, .. }) if error.kind() != io::ErrorKind::PermissionDenied => {
                return Err(error);
            }
            Err(_) => {}
        }
    }

    all.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.manifest.begun_unix_ms, snapshot.dir.clone())));
    Ok(all)
}
