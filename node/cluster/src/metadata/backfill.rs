//! Requests a backfill of every partition when keys become replicated or unreplicated.
//!
//! The primaries carry it out, and report its end for each partition (`replication/backfill.rs`).

use super::Metadata;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::namespace::{NamespaceChange, NamespaceSpecs, Transition};
use std::collections::BTreeSet;

impl Metadata {
    /// Returns the number of partitions whose in-sync replicas may still lack keys that have become replicated.
    pub fn pending_backfills(&self) -> usize {
        self.table.iter().filter(|config| config.backfill.is_some() && config.in_sync.len() > 1).count()
    }

    /// Follows the change of the namespaces from `before` to the current ones.
    pub(super) fn request_backfill(&mut self, before: &NamespaceSpecs) {
        if self.level < SAFE_DEFAULTS {
            return;
        }

        if self.pending_backfills() == 0 {
            self.backfilled_namespaces.clear();
        }

        // The keys of a pending backfill may move to another namespace.
        let transitions = NamespaceChange { before, after: &self.namespaces }.transitions();
        let is_backfilled =
            |it: &&Transition<'_>| it.gains_replicas() || self.backfilled_namespaces.contains(&it.from.name);
        let names: BTreeSet<String> = transitions.iter().filter(is_backfilled).map(|it| it.to.name.clone()).collect();
        self.backfilled_namespaces = names;

        if !transitions.iter().any(Transition::changes_replication) {
            return;
        }
        for config in self.table.filter_mut(|config| config.is_replicated()) {
            config.version += 1;
            config.backfill = Some(config.version);
        }
    }
}
