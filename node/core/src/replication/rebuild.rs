//! Rebuilds the replicas that lack keys, once a change of the namespaces makes those keys matter.
//!
//! A replica may have evicted keys, and never received those that were written with `--replicas 0`. That is acceptable
//! for a plain cache. It is not for keys that are protected, strong or logged, because a failover or a recovery from disk
//! can continue from any in-sync replica.

use super::{PRIMARY, Partition, Replicator};
use crate::view::View;
use dcache_cluster::replication::Replica;
use dcache_engine::NamespaceId;
use dcache_protocol::PartitionId;
use dcache_protocol::namespace::{DATABASES, Match};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Acquire;

impl Replicator<'_> {
    /// Rebuilds the replicas that may lack keys which they need with `next`.
    pub(super) fn rebuild_for_new_namespaces(&self, before: &View, next: &View) {
        let mut transitions = namespace_transitions(before, next);
        transitions.retain(|(_, new)| next.namespace(*new).replicas != Some(0));

        let was_evictable = transitions.iter().any(|(old, new)| {
            let old = before.namespace(*old);
            let new = next.namespace(*new);
            new.protects_keys() && (!old.protects_keys() || (new.protects(true) && !old.protects(true)))
        });
        let was_unreplicated = self.follow_primary_only_keys(before, next, &transitions);
        if !was_evictable && !was_unreplicated {
            return;
        }

        for (number, partition) in (0..).map(PartitionId).zip(self.all_partitions()) {
            self.step(number, partition, |replica, _, _| match replica.is_primary() {
                // A lossy primary replaces the other replicas with copies of itself.
                true if was_unreplicated => replica.note_lossy(),
                false if was_evictable && replica.is_lossy() => replica.note_incomplete(),
                _ => {}
            });
        }
    }

    /// Returns whether this node is about to replace the replicas of a partition. Until it has, a recovery may use their
    /// files instead of its own.
    pub(crate) fn is_replacing_replicas(&self) -> bool {
        self.all_partitions().iter().any(|partition| {
            let is_paused = partition.serving.load(Acquire) == 0 && partition.role.load(Acquire) == PRIMARY;
            is_paused && partition.state.lock().replica.as_ref().is_some_and(Replica::is_lossy)
        })
    }

    /// Updates the set of namespaces with keys that only this node has. Returns whether the replicas now need them.
    fn follow_primary_only_keys(&self, before: &View, next: &View, transitions: &BTreeSet<Transition>) -> bool {
        let mut known = self.replication.primary_only.lock();
        let has_keys = |id: NamespaceId| self.engine.stats().get(usize::from(id.0)).is_some_and(|it| it.items > 0);

        let mut namespaces = BTreeSet::new();
        for (old, new) in transitions {
            let is_primary_only = before.namespace(*old).replicas == Some(0) || known.contains(old);
            if is_primary_only && has_keys(*old) {
                namespaces.insert(*new);
            }
        }

        let mut specs = namespaces.iter().map(|id| next.namespace(*id));
        let are_needed = specs.any(|spec| spec.needs_complete_replicas() || next.metadata.is_logged(spec));

        // Replicas that are rebuilt now, or first built later, receive every key.
        if are_needed || !next.has_replicas() {
            namespaces.clear();
        }
        *known = namespaces;
        are_needed
    }

    fn all_partitions(&self) -> &[Partition] {
        self.replication.partitions.get().map_or(&[], |all| &all.list)
    }
}

/// The namespaces to which a key belongs before and after a change.
type Transition = (NamespaceId, NamespaceId);

/// Returns each pair of namespaces to which some key belongs in `before` and in `next`.
fn namespace_transitions(before: &View, next: &View) -> BTreeSet<Transition> {
    let mut keys = vec![""];
    for (_, spec) in before.namespaces().chain(next.namespaces()) {
        if let Some(Match::Prefix(prefix)) = &spec.matches {
            keys.push(prefix);
        }
    }

    let mut pairs = BTreeSet::new();
    for key in keys.into_iter().map(str::as_bytes) {
        for database in 0..DATABASES {
            pairs.insert((before.namespace_of(database, key), next.namespace_of(database, key)));
        }
    }
    pairs
}
