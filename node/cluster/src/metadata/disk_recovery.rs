//! Applies the leader's disk recovery decisions ([`crate::disk_recovery`]) to lost partitions.

use super::{ChangeRefused, Metadata};
use crate::disk_recovery::RecoveryDecision;
use crate::events::NewEvent;
use crate::failover::{Configuration, Registry};
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::{Consistency, NamespaceSpec, NodeId, Persist};
use std::collections::BTreeMap;

impl Metadata {
    /// Returns a namespace's persistence policy. If it has none, it inherits that of the `default` namespace.
    pub fn persist_of(&self, spec: &NamespaceSpec) -> Persist {
        let default = || self.namespaces.get(DEFAULT).and_then(|spec| spec.persist);
        spec.persist.or_else(default).unwrap_or_default()
    }

    /// Returns whether any namespace is persisted to disk.
    pub fn persists(&self) -> bool {
        self.namespaces.values().any(|spec| self.persist_of(spec) != Persist::Off)
    }

    pub(super) fn recover_from_disk(&mut self, recoveries: &[RecoveryDecision]) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let mut changed = 0;
        for RecoveryDecision { partition, version, from } in recoveries {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            changed += usize::from(match from {
                Some((disk_recovery, _)) => partition.begin_disk_recovery(*version, *disk_recovery, &registry).is_ok(),
                None => partition.version == *version && partition.begin_empty(&registry),
            });
        }
        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }
}

/// Returns the events for a recovery: one per loading node and file completeness, and one for all partitions that
/// restart empty.
pub(super) fn recovery_events(
    metadata: &Metadata,
    recoveries: &[RecoveryDecision],
    name: impl Fn(&NodeId) -> String,
) -> Vec<NewEvent> {
    let mut by_node: BTreeMap<(NodeId, bool), (u64, u64)> = BTreeMap::new();
    let mut empty = 0;
    for recovery in recoveries {
        let Some((disk_recovery, age_ms)) = recovery.from else {
            empty += 1;
            continue;
        };
        let (count, oldest_ms) = by_node.entry((disk_recovery.member.node, disk_recovery.is_complete)).or_default();
        (*count, *oldest_ms) = (*count + 1, (*oldest_ms).max(age_ms));
    }
    let has_strong = metadata.namespaces.values().any(|spec| spec.consistency == Consistency::Strong);
    let describe = |((node, is_complete), (count, oldest_ms)): ((NodeId, bool), (u64, u64))| {
        let (level, detail) = match is_complete {
            true => (Severity::Info, "with all acknowledged writes".to_string()),
            false => {
                let strong = if has_strong { "; strong namespaces start empty" } else { "" };
                let age = format_duration_ms(oldest_ms);
                (Severity::Warning, format!("with data up to {age} old{strong}"))
            }
        };
        NewEvent { level, count, detail, ..NewEvent::of_node(EventKind::RecoveredFromDisk, &name(&node)) }
    };
    let mut events: Vec<NewEvent> = by_node.into_iter().map(describe).collect();
    if empty > 0 {
        let lost = NewEvent::of_node(EventKind::BegunEmpty, "");
        events.push(NewEvent { level: Severity::Critical, node: None, count: empty, ..lost });
    }
    events
}

/// Chooses a primary if there is none. If `persists` is set, a lost partition waits for disk recovery instead of
/// restarting empty.
pub(super) fn recover(partition: &mut Configuration, registry: &Registry, persists: bool) {
    match persists {
        true => partition.recover_kept(registry),
        false => partition.recover(registry),
    };
}
