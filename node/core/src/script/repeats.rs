//! Deduplication of library changes that a cluster client sends to every node.
//!
//! In Redis Cluster each node has its own libraries, so clients send `FUNCTION LOAD` to all nodes. dcache has one set
//! of libraries for the whole cluster. Each node therefore remembers which libraries were loaded through its own
//! cluster port. Loading a library that another node has just received succeeds as if it were new. Loading it twice on
//! the same node fails, as in Redis. Deletion works the same way.

use dcache_cluster::metadata::libraries::{Libraries, Library};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which deleting a library still succeeds here after it was deleted through another node.
const GONE_FOR: Duration = Duration::from_secs(10);

/// Maximum number of names remembered per set.
const NAMES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Repeats(Mutex<LibraryNames>);

#[derive(Debug, Default)]
struct LibraryNames {
    /// Libraries loaded through this node's cluster port.
    brought: BTreeSet<String>,
    /// Libraries deleted through this node's cluster port whose deletion has not been applied yet.
    deleted: BTreeSet<String>,
    /// Libraries deleted through another node, with the time of deletion.
    gone: BTreeMap<String, Duration>,
}

impl Repeats {
    /// Records that a client loads a library on this node. Returns whether this repeats an identical load through
    /// another node.
    pub fn bring(&self, name: &str, code: &str, known: Option<&Library>) -> bool {
        let mut names = self.0.lock();
        names.gone.remove(name);
        let is_first = names.brought.len() < NAMES_MAX && names.brought.insert(name.to_owned());
        is_first && known.is_some_and(|known| *known.code == *code)
    }

    /// Records that a client deletes these existing libraries on this node.
    pub fn delete<'a>(&self, libraries: impl Iterator<Item = &'a String>) {
        self.0.lock().deleted.extend(libraries.cloned());
    }

    /// Records that a client flushes all libraries on this node.
    pub fn flush(&self, known: &Libraries) {
        self.delete(known.keys());
        self.0.lock().gone.clear();
    }

    /// Returns whether the library was recently deleted through another node and this is the first request to delete it
    /// here.
    pub fn has_gone(&self, name: &str, now: Duration) -> bool {
        self.0.lock().gone.remove(name).is_some_and(|at| now.saturating_sub(at) < GONE_FOR)
    }

    /// Updates the records after the cluster's libraries change from `before` to `after`.
    pub fn follow(&self, before: &Libraries, after: &Libraries, now: Duration) {
        let mut names = self.0.lock();
        names.gone.retain(|name, at| now.saturating_sub(*at) < GONE_FOR && !after.contains_key(name));
        for name in before.keys().filter(|name| !after.contains_key(*name)) {
            names.brought.remove(name);
            if !names.deleted.contains(name) && names.gone.len() < NAMES_MAX {
                names.gone.insert(name.clone(), now);
            }
        }
        names.deleted.retain(|name| after.contains_key(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn library(code: &str) -> Library {
        Library { code: code.into(), functions: Default::default() }
    }

    #[test]
    fn change_is_accepted_once_per_node() {
        let (first, second) = (Repeats::default(), Repeats::default());
        let (one, other) = (library("1"), library("2"));
        assert!(!first.bring("l", "1", None), "a new library");
        assert!(second.bring("l", "1", Some(&one)), "the same library on another node");
        assert!(
            !first.bring("l", "1", Some(&one)) && !second.bring("l", "1", Some(&one)),
            "a second load on the same node"
        );
        assert!(!Repeats::default().bring("l", "1", Some(&other)), "different code");
        first.delete([String::from("l")].iter());
        let (before, after) = (Libraries::from([("l".into(), Arc::new(one))]), Libraries::new());
        let at = Duration::from_secs(100);
        for node in [&first, &second] {
            node.follow(&before, &after, at);
        }
        assert!(!first.has_gone("l", at), "deleted through this node");
        assert!(second.has_gone("l", at) && !second.has_gone("l", at));
        second.bring("m", "1", None);
        second.follow(&Libraries::from([("m".into(), Arc::new(library("1")))]), &after, at);
        assert!(!second.has_gone("m", at + GONE_FOR), "the record has expired");
    }
}
