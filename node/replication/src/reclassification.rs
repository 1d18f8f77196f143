//! Gives the journal and the sweep of stale entries a key's new namespace before the entry itself has been reclassified
//! (`node/upkeep.rs`).
//!
//! Saves and full syncs select keys by their names. If the journal went by the entry's old namespace, a file or a replica
//! could get a key, but not its deletion.

use super::effect::Effect;
use dcache_engine::NamespaceId;
use dcache_keyspace::namespaces::Namespaces;
use dcache_state::view::View;
use parking_lot::RwLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The namespaces that entries are about to get.
#[derive(Debug, Default)]
pub struct Reclassification {
    /// LOCK: a leaf lock, which is taken under the stripe locks.
    target: RwLock<Option<Namespaces>>,
    /// Whether there is a target.
    is_in_effect: AtomicBool,
}

impl Reclassification {
    /// Follows a change of the view.
    pub(super) fn follow(&self, before: &View, next: &View) {
        let mut target = self.target.write();
        if !before.classifies_as(next) {
            *target = Some(next.by_key().clone());
        }

        self.is_in_effect.store(target.is_some(), Release);
    }

    /// Returns whether some entries may still have their previous namespace.
    #[inline]
    pub(super) fn is_in_effect(&self) -> bool {
        self.is_in_effect.load(Acquire)
    }

    /// Reports that all entries have been reclassified.
    pub fn end(&self) {
        let mut target = self.target.write();

        *target = None;
        self.is_in_effect.store(false, Release);
    }

    /// Returns the namespace of the key that `effect` changes. `stored` is the namespace in its entry.
    #[inline]
    pub(super) fn namespace_of(&self, effect: &Effect<'_>, stored: NamespaceId) -> NamespaceId {
        if self.is_in_effect() { self.look_up(effect).unwrap_or(stored) } else { stored }
    }

    /// Returns the namespace of `key`. `stored` is the namespace in its entry.
    pub(super) fn namespace_of_key(&self, database: u16, key: &[u8], stored: NamespaceId) -> NamespaceId {
        if !self.is_in_effect() {
            return stored;
        }

        self.target.read().as_ref().map_or(stored, |target| target.of(database, key))
    }

    #[cold]
    fn look_up(&self, effect: &Effect<'_>) -> Option<NamespaceId> {
        let (database, _, key) = effect.place()?;
        Some(self.target.read().as_ref()?.of(database, key))
    }
}
