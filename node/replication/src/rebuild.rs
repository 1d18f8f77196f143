//! Adapts the replicas to a change of the namespaces that alters which keys they must hold.
//!
//! A failover or a recovery from disk can continue from any in-sync replica. A replica may have evicted keys, which is
//! acceptable until they become protected; it is then rebuilt. It drops the keys that become unreplicated (`stale.rs`), and
//! receives those that become replicated (`backfill.rs`).

use super::{PRIMARY, Partition, Replicator};
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::Replica;
use dcache_engine::NamespaceId;
use dcache_protocol::PartitionId;
use dcache_protocol::namespace::{DATABASES, Evictable, Match};
use dcache_state::view::View;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Acquire;

/// The effect of a change of the namespaces on the keys that replicas must hold.
#[derive(Default)]
pub(super) struct NamespaceChange {
    /// The former namespaces of the keys that become replicated.
    replicated: Vec<NamespaceId>,
    /// Whether an earlier change has yet to reach some entries, which are then counted in the wrong namespace.
    has_outdated_counts: bool,
    /// Whether any keys become unreplicated.
    ends_replication: bool,
    /// Whether any replicated keys become protected from eviction.
    protects_keys: bool,
}

impl Replicator<'_> {
    /// Returns the change from the current view to `next`, or `None` if their namespaces are the same.
    pub(super) fn namespace_change(&self, next: &View) -> Option<NamespaceChange> {
        let before = self.view();
        if before.metadata.namespaces == next.metadata.namespaces {
            return None;
        }

        let has_outdated_counts = self.replication.reclassification.is_in_effect();
        let mut change = NamespaceChange { has_outdated_counts, ..NamespaceChange::default() };

        for (old_id, new_id) in namespace_transitions(&before, next) {
            let old = before.namespace(old_id);
            let new = next.namespace(new_id);

            if new.replicas == Some(0) {
                change.ends_replication |= old.replicas != Some(0);
                continue;
            }

            if old.replicas == Some(0) {
                change.replicated.push(old_id);
            }

            let was_evictable = old.evictable(Some(before.metadata.persist_of(old)));
            let is_evictable = new.evictable(Some(next.metadata.persist_of(new)));
            let loses_tags = is_evictable == Evictable::Cached && old.tags.iter().any(|rule| !new.tags.contains(rule));
            change.protects_keys |= was_evictable.exceeds(is_evictable) || loses_tags;
        }
        Some(change)
    }

    /// Drops the stale keys that `change` would preserve. Call it while the old namespaces are in effect.
    pub(super) fn prepare_replicas_for(&self, change: &NamespaceChange) {
        if !change.replicated.is_empty() {
            self.finish_dropping_unreplicated(self.all_partitions());
        }
    }

    /// Rebuilds the replicas that may lack keys after `change`, and drops the copies that it makes obsolete. `next`
    /// is the metadata with that change.
    pub(super) fn adapt_replicas_to(&self, change: &NamespaceChange, next: &Metadata) {
        if change.ends_replication {
            self.drop_leftovers(self.all_partitions());
        }

        let gains_replicas = !change.replicated.is_empty();
        if !change.protects_keys && !gains_replicas {
            return;
        }

        // Count only now, because until the new namespaces took effect, clients could write unreplicated keys.
        let has_keys = |id: &NamespaceId| self.engine.stats().get(usize::from(id.0)).is_some_and(|it| it.items > 0);
        let has_unreplicated_keys = change.replicated.iter().any(|id| change.has_outdated_counts || has_keys(id));
        let me = self.config.member();

        for (number, partition) in (0..).map(PartitionId).zip(self.all_partitions()) {
            let config = &next.table[PartitionId::of(partition.slots.first, next.partitions).index()];
            // The destination of a move may have such keys in its log only, where they are not counted.
            let is_receiving = gains_replicas && partition.is_goal.load(Acquire);
            // A learner may have been synced by a primary that knew of the change, and have dropped those keys since.
            let is_learner = gains_replicas && config.up_to_date().all(|member| *member != me);

            self.step(number, partition, |replica, _, _| {
                let lacks_protected_keys = change.protects_keys && !replica.is_primary() && replica.is_lossy();
                if lacks_protected_keys || (is_learner && !replica.holds_nothing()) {
                    replica.note_incomplete();
                }

                if is_receiving || (has_unreplicated_keys && replica.is_primary()) {
                    replica.note_surplus();

                    // Until all nodes are upgraded there is no backfill, so a primary replaces its replicas instead.
                    if config.backfill.is_none() {
                        replica.note_lossy();
                    }
                }
            });
        }
    }

    /// Returns whether this node is about to backfill or replace the replicas of a partition. Until it has, a recovery may
    /// use their files instead of its own.
    pub fn is_replacing_replicas(&self) -> bool {
        let is_replacing = |replica: &Replica| replica.is_lossy() || replica.configuration().backfill.is_some();

        self.all_partitions().iter().any(|partition| {
            let is_primary = partition.role.load(Acquire) == PRIMARY;
            is_primary
                && partition.is_busy.load(Acquire)
                && partition.state.lock().replica.as_ref().is_some_and(is_replacing)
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
