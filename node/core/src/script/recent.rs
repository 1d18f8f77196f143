//! Each thread's copies of the cached scripts that it has run last.
//!
//! A hit neither locks the node's cache nor writes to a reference count that other threads use. The copies are dropped
//! whenever that cache changes, so they never outlive their scripts, and the cache's LRU order stays right.

use super::Scripts;
use super::cache::{Script, Sum};
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Acquire};

const SCRIPTS_MAX: usize = 16;

/// Length above which a source is not worth keeping alive. An idle thread drops no copies.
const SOURCE_BYTES_MAX: usize = 64 << 10;

thread_local! {
    static RECENT: RefCell<Recent> = RefCell::default();
}

/// The way in which a request identifies its script.
#[derive(Clone, Copy)]
pub(super) enum Name<'a> {
    Digest(&'a Sum),
    Source(&'a [u8]),
}

#[derive(Default)]
struct Recent {
    /// The change counter of the cache that the copies come from, and its value at that time.
    changes: Arc<AtomicU64>,
    seen: u64,
    /// The copies, oldest first.
    scripts: Vec<Arc<Script>>,
}

/// Looks up a script in the node's cache.
pub(super) fn find(scripts: &Scripts, name: Name<'_>) -> Option<Arc<Script>> {
    RECENT.with_borrow_mut(|recent| {
        recent.follow(&scripts.changes);
        recent.find(name).or_else(|| recent.fetch(scripts, name))
    })
}

impl Recent {
    fn follow(&mut self, changes: &Arc<AtomicU64>) {
        let count = changes.load(Acquire);
        if Arc::ptr_eq(&self.changes, changes) && self.seen == count {
            return;
        }

        self.changes = Arc::clone(changes);
        self.seen = count;
        self.scripts.clear();
    }

    fn find(&self, name: Name<'_>) -> Option<Arc<Script>> {
        let is_named = |script: &&Arc<Script>| match name {
            Name::Digest(sum) => script.sum == *sum,
            Name::Source(text) => *script.text == *text,
        };
        self.scripts.iter().find(is_named).cloned()
    }

    fn fetch(&mut self, scripts: &Scripts, name: Name<'_>) -> Option<Arc<Script>> {
        let script = match name {
            Name::Digest(sum) => scripts.cache.lock().find(sum)?,
            Name::Source(text) => scripts.cache.lock().find_by_source(text)?,
        };
        if script.text.len() > SOURCE_BYTES_MAX {
            return Some(script);
        }

        if self.scripts.len() == SCRIPTS_MAX {
            self.scripts.remove(0);
        }

        let copy = Arc::new(Script::clone(&script));
        self.scripts.push(Arc::clone(&copy));
        Some(copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::cache::sum_of;
    use dcache_state::clients::Clients;

    fn scripts_with(text: &[u8]) -> Scripts {
        let scripts = Scripts::new(1, 1, Clients::new(1, 64 << 20).memory());
        scripts.cache.lock().add(sum_of(text), text, false);
        scripts
    }

    #[test]
    fn second_lookup_needs_no_lock() {
        let scripts = scripts_with(b"return 1");
        assert!(find(&scripts, Name::Source(b"return 1")).is_some());

        let _locked = scripts.cache.lock();
        assert!(find(&scripts, Name::Digest(&sum_of(b"return 1"))).is_some());
    }

    #[test]
    fn copies_follow_their_cache() {
        let scripts = scripts_with(b"return 1");
        let name = Name::Source(b"return 1");

        assert!(find(&scripts, name).is_some());
        assert!(find(&scripts_with(b"return 2"), name).is_none(), "another node");

        assert!(find(&scripts, name).is_some());
        scripts.cache.lock().clear();
        assert!(find(&scripts, name).is_none());
    }

    #[test]
    fn script_in_use_is_not_evicted() {
        let scripts = scripts_with(b"return 1");

        for number in 2..2000 {
            let text = format!("return {number}").into_bytes();
            scripts.cache.lock().add(sum_of(&text), &text, false);

            assert!(find(&scripts, Name::Digest(&sum_of(b"return 1"))).is_some(), "after {number}");
        }
    }
}
