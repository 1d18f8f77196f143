//! Detects the changes of namespaces after which `WAITAOF` cannot know whether a client's earlier writes are logged.

use dcache_cluster::metadata::Metadata;

/// Returns whether a key that was written under `before` may be unlogged under `after` without its writer's record of that.
pub(super) fn may_hide_unlogged_keys(before: &Metadata, after: &Metadata) -> bool {
    // Without any log, nothing is recorded.
    if !before.has_write_log() {
        return after.has_write_log();
    }

    let has_lost_keys = before.namespaces.values().any(|old| match after.namespaces.get(&old.name) {
        Some(new) => new.matches != old.matches || (before.is_logged(old) && !after.is_logged(new)),
        None => true,
    });
    let mut added = after.namespaces.values().filter(|new| !before.namespaces.contains_key(&new.name));

    has_lost_keys || added.any(|new| !after.is_logged(new))
}
