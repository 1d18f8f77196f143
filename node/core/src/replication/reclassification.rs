//! Gives the journal a key's new namespace before the entry itself has been reclassified (`node/upkeep.rs`).
//!
//! Saves select keys by their names. If the journal went by the entry's old namespace, a key could be in a file while
//! its deletion is not in the write log.

use super::effect::Effect;
use crate::view::View;
use dcache_engine::NamespaceId;
use dcache_keyspace::namespaces::Namespaces;
use parking_lot::RwLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The namespaces that entries are about to get.
#[derive(Debug, Default)]
pub(crate) struct Reclassification {
    /// LOCK: a leaf lock, which is taken under the stripe locks.
    target: RwLock<Option<Namespaces>>,
    /// Whether there is a target, and any namespace is persisted.
    is_in_effect: AtomicBool,
}

impl Reclassification {
    /// Follows a change of the view.
    pub(super) fn follow(&self, before: &View, next: &View) {
        let mut target = self.target.write();
        if !before.classifies_as(next) {
            *target = Some(next.by_key().clone());
        }

        self.is_in_effect.store(target.is_some() && next.metadata.persists(), Release);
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
        if self.is_in_effect.load(Acquire) { self.look_up(effect).unwrap_or(stored) } else { stored }
    }

    #[cold]
    fn look_up(&self, effect: &Effect<'_>) -> Option<NamespaceId> {
        let (database, _, key) = effect.place()?;
        Some(self.target.read().as_ref()?.of(database, key))
    }
}
