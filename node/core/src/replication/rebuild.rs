//! Rebuilds the replicas that lack keys, once a change of the namespaces makes those keys matter.
//!
//! A failover or a recovery from disk can continue from any in-sync replica. A replica may have evicted keys, which is
//! acceptable until they become protected. It has never received the keys that were written with `--replicas 0`. Once they
//! are replicated, it needs them even in a plain cache: as a primary it would ignore their deletion, and a failback would
//! restore them.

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

        let has_keys = |id: NamespaceId| self.engine.stats().get(usize::from(id.0)).is_some_and(|it| it.items > 0);
        let has_unreplicated_keys = |id: NamespaceId| before.namespace(id).replicas == Some(0) && has_keys(id);
        let was_unreplicated = transitions.iter().any(|(old, _)| has_unreplicated_keys(*old));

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
