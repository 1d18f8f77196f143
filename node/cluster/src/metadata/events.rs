//! Derives cluster events from applied commands.

use super::disk_recovery::recovery_events;
use super::{Command, Metadata, OperationStep, PinRuleChange};
use crate::events::NewEvent;
use crate::failover::{Change, Configuration, Member};
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::operation::{OperationId, OperationState, Totals};
use dcache_protocol::text::counted;
use dcache_protocol::{NodeId, NodeRecord, NodeState, PartitionId, Share};

/// The state captured before a command is applied, used to determine its effects.
pub(super) struct Before {
    /// The previous record of the node being registered or removed, or of the same-named node that it replaces.
    node: Option<NodeRecord>,
    /// The partitions served by each process that is being expired.
    served: Vec<(NodeId, Vec<PartitionId>)>,
    /// The versions of the partitions that the command may change.
    versions: Vec<u64>,
    /// A hash of the topology. See `topology_of`.
    topology: u64,
}

/// Returns a hash of the planner's inputs that `command` can change.
fn topology_of(metadata: &Metadata, command: &Command) -> u64 {
    use std::hash::{DefaultHasher, Hash, Hasher};
    // Hashes are compared only within one call to `apply`, so the algorithm need not be stable.
    let mut hasher = DefaultHasher::new();
    metadata.replica_count().hash(&mut hasher);
    if command.may_change_nodes() {
        for node in metadata.nodes.values() {
            (node.id, node.state == NodeState::Up, node.share as u8, node.weight, &node.zone).hash(&mut hasher);
        }
    }

    let mut add = |partition: &Configuration| {
        (partition.holder(), &partition.replicas).hash(&mut hasher);
        partition.moving.as_ref().map(|moving| &moving.to).hash(&mut hasher);
    };
    let mut add_some = |numbers: &mut dyn Iterator<Item = PartitionId>| {
        for partition in numbers.filter_map(|number| metadata.table.get(number.index())) {
            add(partition);
        }
    };

    match command {
        // These commands are frequent during moves, so hash only the partitions that they name.
        Command::Change { changes, .. } => add_some(&mut changes.iter().map(|(number, ..)| *number)),
        Command::StepOperation { step: OperationStep::Begin(moves), .. } => {
            add_some(&mut moves.iter().map(|(number, _)| *number))
        }
        _ => {
            for partition in &metadata.table {
                add(partition);
            }
        }
    }
    hasher.finish()
}

/// Returns the partitions served by each live process in `members`.
fn served(metadata: &Metadata, members: &[Member]) -> Vec<(NodeId, Vec<PartitionId>)> {
    let registry = metadata.registry();
    let served = |member: &Member| {
        let is_served = |p: &PartitionId| metadata.table[p.index()].primary == Some(*member);
        (member.node, (0..metadata.partitions).map(PartitionId).filter(is_served).collect())
    };
    members.iter().filter(|member| registry.is_alive(**member)).map(served).collect()
}

impl Before {
    pub fn of(metadata: &Metadata, command: &Command) -> Before {
        let topology = topology_of(metadata, command);
        let mut before = Before { node: None, served: Vec::new(), versions: Vec::new(), topology };
        match command {
            Command::Register { node } => {
                let namesake = || metadata.nodes.values().find(|other| other.name == node.name);
                before.node = metadata.nodes.get(&node.id).or_else(namesake).cloned();
            }
            Command::Expire { node, incarnation } => {
                before.served = served(metadata, &[Member { node: *node, incarnation: *incarnation }]);
            }
            Command::ExpireAll { members } => before.served = served(metadata, members),
            Command::RemoveNode { node, .. } => before.node = metadata.nodes.get(node).cloned(),
            Command::Change { changes, .. } => {
                let version = |p: &PartitionId| metadata.table.get(p.index()).map_or(u64::MAX, |held| held.version);
                before.versions = changes.iter().map(|(partition, ..)| version(partition)).collect();
            }
            _ => {}
        }
        before
    }

    /// Returns whether `command` changed the topology on which plans are based.
    pub fn is_of_topology(&self, metadata: &Metadata, command: &Command) -> bool {
        self.topology != topology_of(metadata, command)
    }

    pub fn events(self, metadata: &Metadata, command: &Command) -> Vec<NewEvent> {
        let name = |node: &NodeId| metadata.nodes.get(node).map(|node| node.name.clone()).unwrap_or_default();

        match command {
            Command::Form { spec, nodes, .. } => {
                let detail = format!(
                    "{}, {}, {} per partition",
                    counted(nodes.len(), "node"),
                    counted(spec.partitions, "partition"),
                    counted(spec.replicas, "replica")
                );
                vec![NewEvent { node: None, detail, ..NewEvent::of_node(EventKind::ClusterFormed, "") }]
            }
            Command::Register { node } => vec![self.registered(node, metadata.persists())],
            Command::Expire { .. } | Command::ExpireAll { .. } => {
                let is_served = |p: &&PartitionId| metadata.table[p.index()].primary.is_some();
                let down = |(node, served): &(NodeId, Vec<PartitionId>)| {
                    let count = served.iter().filter(is_served).count() as u64;
                    let of = served.len() as u64;
                    let level = if count < of { Severity::Critical } else { Severity::Warning };
                    NewEvent { level, count, of, ..NewEvent::of_node(EventKind::NodeDown, &name(node)) }
                };
                self.served.iter().map(down).collect()
            }
            Command::Change { from, changes } => self.changed(metadata, &name(&from.node), changes, name),
            Command::Place { replicas } => {
                vec![NewEvent {
                    level: Severity::Warning,
                    node: None,
                    count: replicas.len() as u64,
                    ..NewEvent::of_node(EventKind::ReplicasRebuilt, "")
                }]
            }
            Command::RecoverFromDisk { recoveries } => recovery_events(metadata, recoveries, name),
            Command::SetNamespace { spec } => vec![of_cluster(EventKind::NamespaceSet, &spec.name)],
            Command::DeleteNamespace { name } => vec![of_cluster(EventKind::NamespaceDeleted, name)],
            Command::AdoptDefaults { .. } => {
                metadata.namespaces.keys().map(|name| of_cluster(EventKind::NamespaceSet, name)).collect()
            }
            Command::RaisePinFence { .. } | Command::LowerPinFence { .. } => Vec::new(),
            Command::Apply { set } => {
                let deleted = set.deleted_namespaces.iter().map(|name| of_cluster(EventKind::NamespaceDeleted, name));
                let changed = set.namespaces.iter().map(|spec| of_cluster(EventKind::NamespaceSet, &spec.name));
                let settings = (!set.settings.is_empty()).then(|| settings_changed(metadata));
                deleted.chain(changed).chain(pin_rules_changed(&set.pin_rules)).chain(settings).collect()
            }
            Command::ChangeSource { name, change } => vec![change.event(name)],
            Command::ChangePinRules { change } => pin_rules_changed(change).into_iter().collect(),
            Command::SetLibrary { .. } | Command::DeleteLibrary { .. } | Command::RestoreLibraries { .. } => Vec::new(),
            // Users and tokens produce no events, because every user who can view the cluster can read events.
            Command::SetUsers { .. } | Command::DeleteUsers { .. } => Vec::new(),
            Command::AddToken { .. } | Command::DeleteToken { .. } => Vec::new(),
            // No event is needed, because the `Secure` operation reports its own progress.
            Command::ChangeAuthority { .. } => Vec::new(),
            // Join tokens produce no events. One is recorded later, when a node joins.
            Command::ChangeTokens { .. } => Vec::new(),
            Command::ChangeSettings { .. } => vec![settings_changed(metadata)],
            Command::StartOperation { .. } => {
                let detail = metadata.operations.values().next_back().map(|operation| {
                    let names: Vec<String> = operation.nodes.iter().map(&name).collect();
                    let of = if names.is_empty() { String::new() } else { format!(" of {}", names.join(", ")) };
                    let what = match (&operation.upgrade, &operation.snapshot) {
                        (Some(upgrade), _) if upgrade.to.is_empty() => counted(names.len(), "node"),
                        (Some(upgrade), _) => format!("to {}", upgrade.to),
                        (_, Some(snapshot)) => snapshot.dir.clone(),
                        (None, None) => counted(operation.moves.len(), "move"),
                    };
                    let unit = if operation.split_target().is_some() { " partitions" } else { "" };
                    let to = operation.to.as_ref().map(|to| format!(" to {to}{unit}")).unwrap_or_default();
                    format!("{} {}{of}{to}: {what}", operation.kind, operation.id)
                });
                let detail = detail.unwrap_or_default();
                vec![NewEvent { node: None, detail, ..NewEvent::of_node(EventKind::OperationStarted, "") }]
            }
            Command::StepOperation { operation, step } => stepped(metadata, *operation, step).into_iter().collect(),
            Command::ExtendInvalidationClock { .. } | Command::ReleaseZone { .. } => Vec::new(),
            Command::ReadyToSplit { .. } => split(metadata).into_iter().collect(),
            Command::SetShare { node, share } => {
                let kind = match share {
                    Share::Drained => EventKind::NodeDrained,
                    Share::Full | Share::Joined => EventKind::NodeUndrained,
                };
                vec![NewEvent::of_node(kind, &name(node))]
            }
            Command::SetZoneAndWeight { node, zone, weight } => {
                let detail = format!("zone {zone:?}, weight {weight}");
                vec![NewEvent { detail, ..NewEvent::of_node(EventKind::NodeChanged, &name(node)) }]
            }
            Command::RecordIncident { node, incident } => vec![incident.event(&name(node))],
            Command::SetMaintenance { node, until_unix_ms } => {
                let kind = if *until_unix_ms > 0 { EventKind::MaintenanceOn } else { EventKind::MaintenanceOff };
                vec![NewEvent::of_node(kind, &name(node))]
            }
            Command::SetStopping { node, .. } => vec![NewEvent::of_node(EventKind::NodeStopping, &name(node))],
            Command::RemoveNode { loses, .. } => {
                let name = self.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
                let level = if *loses { Severity::Warning } else { Severity::Info };
                vec![NewEvent { level, ..NewEvent::of_node(EventKind::NodeRemoved, &name) }]
            }
        }
    }

    /// Returns the event for a node's registration. `persists` is true if any namespace is persisted to disk.
    fn registered(self, node: &NodeRecord, persists: bool) -> NewEvent {
        let of_kind = |kind| NewEvent::of_node(kind, &node.name);
        match self.node {
            None => of_kind(EventKind::NodeJoined),
            Some(before) if before.id != node.id => {
                NewEvent { level: Severity::Warning, ..of_kind(EventKind::NodeReplaced) }
            }
            Some(before) if before.incarnation != node.incarnation => {
                let detail = if persists { "it may have keys on disk" } else { "" };
                NewEvent { detail: detail.into(), ..of_kind(EventKind::NodeRestarted) }
            }
            Some(before) if before.state == NodeState::Down => of_kind(EventKind::NodeUp),
            Some(before) if before.addresses != node.addresses => {
                NewEvent { detail: node.addresses.peers.clone(), ..of_kind(EventKind::NodeMoved) }
            }
            Some(_) => {
                let detail = format!("version {}, memory {} bytes", node.version, node.memory_bytes);
                NewEvent { detail, ..of_kind(EventKind::NodeChanged) }
            }
        }
    }

    /// Returns events for the changes that were applied, grouped by kind and node.
    fn changed(
        self,
        metadata: &Metadata,
        from: &str,
        changes: &[(PartitionId, u64, Change)],
        name: impl Fn(&NodeId) -> String,
    ) -> Vec<NewEvent> {
        let mut events: Vec<NewEvent> = Vec::new();
        for ((partition, _, change), version) in changes.iter().zip(self.versions) {
            if metadata.table.get(partition.index()).is_none_or(|held| held.version == version) {
                continue;
            }

            let (kind, level, member, detail) = match change {
                Change::Expand(member) => (EventKind::ReplicasInSync, Severity::Info, member, ""),
                Change::Shrink(member) => (EventKind::ReplicasLate, Severity::Warning, member, ""),
                Change::Transfer(member) => (EventKind::HandedOver, Severity::Info, member, from),
                // The operation reports completed moves, and a recovery is reported when it starts.
                Change::Settle | Change::RecoverFromDisk => continue,
                Change::ClearDeparted | Change::MarkDirty | Change::EndBackfill => continue,
            };

            let node = Some(name(&member.node));
            match events.iter_mut().find(|events| events.kind == kind && events.node == node) {
                Some(events) => events.count += 1,
                None => events.push(NewEvent { kind, level, node, count: 1, of: 0, detail: detail.into() }),
            }
        }
        events
    }
}

fn of_cluster(kind: EventKind, detail: &str) -> NewEvent {
    NewEvent { node: None, detail: detail.into(), ..NewEvent::of_node(kind, "") }
}

/// Returns the event for a change of the pin rules. It has no kind of its own, which the previous release could not
/// parse.
fn pin_rules_changed(change: &PinRuleChange) -> Option<NewEvent> {
    (!change.is_empty()).then(|| of_cluster(EventKind::SettingsChanged, &change.describe()))
}

/// Returns the event for the latest revision of the settings.
fn settings_changed(metadata: &Metadata) -> NewEvent {
    let changes = metadata.settings.revisions().last().map(|revision| &revision.changes[..]).unwrap_or_default();
    let texts = changes
        .iter()
        .map(|change| format!("{} {}", change.name, change.after.as_deref().unwrap_or("reset to its default")));
    of_cluster(EventKind::SettingsChanged, &texts.collect::<Vec<_>>().join(", "))
}

/// Returns the event for a split, or `None` if it still waits for other nodes.
fn split(metadata: &Metadata) -> Option<NewEvent> {
    let operation = metadata.operation().filter(|_| metadata.pending_split.is_none())?;
    let detail =
        format!("{} {} has split the slots into {} partitions", operation.kind, operation.id, metadata.partitions);

    Some(of_cluster(EventKind::OperationChanged, &detail))
}

/// Returns the event for an operation step, or `None` if the step is too minor to report.
fn stepped(metadata: &Metadata, id: OperationId, step: &OperationStep) -> Option<NewEvent> {
    let operation = metadata.operations.get(&id)?;
    let (level, what) = match step {
        OperationStep::Pause => (Severity::Info, "paused".to_string()),
        OperationStep::Resume => (Severity::Info, "resumed".to_string()),
        OperationStep::Cancel => (Severity::Info, "is being cancelled".to_string()),
        OperationStep::Held(Some(why)) => (Severity::Warning, format!("is waiting: {why}")),
        OperationStep::Held(None) => (Severity::Info, "is no longer waiting".to_string()),
        OperationStep::CancelMoves { moves, why, .. } => {
            (Severity::Warning, format!("{} rolled back: {why}", counted(moves.len(), "move")))
        }
        OperationStep::GiveUp { moves, why } => {
            (Severity::Warning, format!("{} abandoned: {why}", counted(moves.len(), "move")))
        }
        OperationStep::End { state, why } => {
            let level = if *state == OperationState::Failed { Severity::Warning } else { Severity::Info };
            let why = why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            let Totals { done, moves, .. } = operation.totals;
            let nodes = operation.nodes.len();
            let how_far = match &operation.upgrade {
                Some(upgrade) if upgrade.to.is_empty() => {
                    format!("{} of {} restarted", upgrade.done.len(), counted(nodes, "node"))
                }
                Some(upgrade) => format!("{} of {nodes} nodes run {}", upgrade.done.len(), upgrade.to),
                None if operation.snapshot.is_some() => format!("{done} of {moves} partitions written"),
                None => format!("{done} of {} completed", counted(moves, "move")),
            };
            (level, format!("{state}, {how_far}{why}"))
        }
        OperationStep::BeginNodeUpgrade(node) | OperationStep::EndNodeUpgrade(node) => {
            let name = metadata.nodes.get(node).map(|node| node.name.as_str()).unwrap_or_default();
            let what = if matches!(step, OperationStep::BeginNodeUpgrade(_)) { "in progress" } else { "done" };
            (Severity::Info, format!("{name}: {what}"))
        }
        OperationStep::Begin(_)
        | OperationStep::Snapshot(_)
        | OperationStep::PrepareSplit
        | OperationStep::Pace(_)
        | OperationStep::Wrote(_)
        | OperationStep::ManifestWritten(_) => {
            return None;
        }
    };

    let detail = format!("{} {id} {what}", operation.kind);
    Some(NewEvent { level, node: None, detail, ..NewEvent::of_node(EventKind::OperationChanged, "") })
}
