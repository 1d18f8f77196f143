//! Applies the leader's disk recovery decisions ([`crate::disk_recovery`]) to lost partitions.

use super::{ChangeRefused, Metadata};
use crate::disk_recovery::{RecoveryDecision, Shortfall};
use crate::events::NewEvent;
use crate::failover::{Configuration, Registry};
use crate::mutant::{Rule, is_broken};
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::level::{DEPARTURES, RECORDED_FLUSHES};
use dcache_protocol::namespace::{DEFAULT, is_explicitly_strong};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::{Match, NamespaceSpec, NodeId, NodeRecord, NodeState, Persist};
use std::collections::BTreeMap;

/// The persistence of every key. If two values are equal, so is each key's persistence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persistence(Vec<(Option<Match>, Persist, bool)>);

impl Metadata {
    /// Returns how the keys are persisted.
    pub fn persistence(&self) -> Persistence {
        let rule = |spec: &NamespaceSpec| (spec.matches.clone(), self.persist_of(spec), self.is_logged(spec));
        let mut rules: Vec<_> = self.namespaces.values().map(rule).collect();

        // It then does not matter which namespace a key belongs to.
        if rules.array_windows().all(|[one, next]| (one.1, one.2) == (next.1, next.2)) {
            rules.retain(|(matches, ..)| matches.is_none());
        }
        Persistence(rules)
    }

    /// Returns a namespace's persistence policy. If it has none, it inherits that of the `default` namespace.
    pub fn persist_of(&self, spec: &NamespaceSpec) -> Persist {
        let default = || self.namespaces.get(DEFAULT).and_then(|spec| spec.persist);
        spec.persist.or_else(default).unwrap_or_default()
    }

    /// Returns whether any namespace is persisted to disk.
    pub fn persists(&self) -> bool {
        self.namespaces.values().any(|spec| self.persist_of(spec) != Persist::Off)
    }

    /// Returns whether any namespace is saved only at shutdown. Its keys are loaded only from a complete file.
    pub fn has_stop_namespace(&self) -> bool {
        self.namespaces.values().any(|spec| self.persist_of(spec) == Persist::Stop)
    }

    /// Returns whether keys are saved, but only at shutdown. A file that lacks a write is then of no use for recovery.
    pub fn saves_only_at_stop(&self) -> bool {
        self.has_stop_namespace() && !self.namespaces.values().any(|spec| self.persist_of(spec).survives_crash())
    }

    /// Returns whether every persisted namespace has the write log.
    pub fn is_all_logged(&self) -> bool {
        self.namespaces.values().all(|spec| self.is_logged(spec) || self.persist_of(spec) == Persist::Off)
    }

    /// Returns the nodes that are down and for which a partition without a primary waits.
    pub fn awaited_by(&self, config: &Configuration) -> Vec<&NodeRecord> {
        if config.primary.is_some() || config.disk_recovery.is_some() {
            return Vec::new();
        }

        let holders = config.replicas.iter().filter_map(|node| self.nodes.get(node));
        let down = holders.filter(|node| node.state != NodeState::Up);
        let (complete, others): (Vec<_>, Vec<_>) = down.partition(|node| config.may_be_complete_on(node.id));

        // The older files of the others matter only if there is no complete one.
        let may_use_older = self.persists() && !self.saves_only_at_stop();
        if complete.is_empty() && may_use_older { others } else { complete }
    }

    /// Returns whether a namespace's changes go to the write log. In a cluster, an unreplicated namespace has no log.
    pub fn is_logged(&self, spec: &NamespaceSpec) -> bool {
        self.persist_of(spec) == Persist::Log && (spec.replicas != Some(0) || !self.is_formed())
    }

    /// Returns whether any namespace's changes go to the write log.
    pub fn has_write_log(&self) -> bool {
        self.namespaces.values().any(|spec| self.is_logged(spec))
    }

    /// Returns whether a partition is recovered from the other nodes' files after its last in-sync node is replaced or
    /// removed.
    pub(super) fn keeps_files_of_removed(&self) -> bool {
        self.level >= RECORDED_FLUSHES && self.persists() && !is_broken(Rule::FilesOutliveInSyncNodes)
    }

    /// Returns whether partitions maintain [`Configuration::departed`]. That delays commits after a failover by one
    /// metadata change, so it is done only if a namespace is persisted.
    pub(super) fn tracks_departures(&self) -> bool {
        self.level >= DEPARTURES && self.persists() && !is_broken(Rule::DeparturesAreTracked)
    }

    pub(super) fn recover_from_disk(&mut self, recoveries: &[RecoveryDecision]) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let mut changed = 0;
        for RecoveryDecision { partition, version, from, clean, .. } in recoveries {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            let is_accepted = match from {
                Some((disk_recovery, _)) => partition.begin_disk_recovery(*version, *disk_recovery, &registry).is_ok(),
                None => partition.version == *version && partition.begin_empty(&registry),
            };

            if is_accepted {
                partition.clean = *clean;
                changed += 1;
            }
        }

        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }
}

/// Returns the events for a recovery: one per loading node and outcome, and one per reason for which partitions restart
/// empty.
pub(super) fn recovery_events(
    metadata: &Metadata,
    recoveries: &[RecoveryDecision],
    name: impl Fn(&NodeId) -> String,
) -> Vec<NewEvent> {
    let mut loaded: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    let mut empty: BTreeMap<Option<Shortfall>, u64> = BTreeMap::new();
    for RecoveryDecision { from, shortfall, .. } in recoveries {
        let Some((source, age_ms)) = from else {
            *empty.entry(*shortfall).or_default() += 1;
            continue;
        };
        let (count, oldest_ms) = loaded.entry((source.member.node, source.is_complete, *shortfall)).or_default();
        *count += 1;
        *oldest_ms = (*oldest_ms).max(*age_ms);
    }

    let is_strong_log =
        |spec: &NamespaceSpec| is_explicitly_strong(&metadata.namespaces, spec) && metadata.is_logged(spec);
    let emptied = match (metadata.has_stop_namespace(), metadata.namespaces.values().any(is_strong_log)) {
        (true, true) => "; namespaces with persist stop, or with a log that is always synced, start empty",
        (true, false) => "; namespaces with persist stop start empty",
        (false, true) => "; namespaces with a log that is always synced start empty",
        (false, false) => "",
    };

    let mut events = Vec::new();
    for ((node, is_complete, shortfall), (count, oldest_ms)) in loaded {
        let (level, detail) = match is_complete {
            true => (Severity::Info, "with all acknowledged writes".to_string()),
            false => {
                let why = match shortfall {
                    Some(Shortfall::Damaged) => "; another node's files are damaged",
                    Some(Shortfall::Missing) => "; another node's files are missing",
                    Some(Shortfall::Flushed) | None => "",
                };
                let age = format_duration_ms(oldest_ms);
                (Severity::Warning, format!("with data up to {age} old{why}{emptied}"))
            }
        };
        events.push(NewEvent { level, count, detail, ..NewEvent::of_node(EventKind::RecoveredFromDisk, &name(&node)) });
    }

    for (shortfall, count) in empty {
        let (level, detail) = match shortfall {
            Some(Shortfall::Flushed) => (Severity::Warning, "they were flushed or empty when last recorded on disk"),
            Some(Shortfall::Damaged) => (Severity::Critical, "their files are damaged, and their keys are lost"),
            Some(Shortfall::Missing) | None => (Severity::Critical, ""),
        };
        let event = NewEvent::of_node(EventKind::BegunEmpty, "");
        events.push(NewEvent { level, node: None, count, detail: detail.into(), ..event });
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
