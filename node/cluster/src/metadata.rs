//! The replicated state and its commands. [`Metadata::apply`] is deterministic: same state, same command, same result on
//! every node; time and randomness enter only as fields of commands. Storage and agreement (Raft) are in the node.
//!
//! A node that belongs to no cluster has a [`Metadata::standalone`] of its own: one node that owns every partition.

pub mod authority;
mod disk_recovery;
mod events;
pub mod join_tokens;
pub mod libraries;
mod operations;
pub mod settings;
mod table;
pub mod users;

pub use operations::{OPERATIONS_MAX, OperationStep, Start};
pub use table::Configurations;

use crate::disk_recovery::RecoveryDecision;
use crate::events::EventLog;
use crate::failover::{Change, Configuration, Member, Registry};
use crate::placement::{Assignment, runs};
use authority::{Authority, AuthorityChange};
use dcache_protocol::control::ClusterSpec;
use dcache_protocol::level::{
    FAILURE_TIMEOUT, FUNCTIONS, LEVEL, PERSIST, RESTARTS, SECURE_LINKS, SETTINGS, SNAPSHOTS, USERS, level_first,
};
use dcache_protocol::operation::{Operation, OperationId, OperationKind, OperationState};
use dcache_protocol::settings::SettingValues;
use dcache_protocol::token::Token;
use dcache_protocol::{
    Addresses, Epoch, FailureTimeout, Incarnation, NamespaceSpec, NodeId, NodeRecord, NodeState, PartitionId, SLOTS,
    Share, Slot, namespace,
};
use disk_recovery::recover;
use events::Before;
use join_tokens::{JoinTokenChange, JoinTokenRecord};
use libraries::{Libraries, Library, Restore};
use serde::{Deserialize, Serialize};
use settings::ClusterSettings;
use std::collections::BTreeMap;
use std::sync::Arc;
use users::{UserRoles, UserRules, Users};

/// Version of this struct's serialized form.
pub const FORMAT: u32 = 2;

/// All that the cluster agrees on. Small (some 100 KB with 300 nodes), kept whole in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    pub format: u32,
    /// Random 64 bits made at `cluster init`; none: standalone.
    pub cluster_id: Option<NodeId>,
    pub name: String,
    /// Power of two, 1 to 16384; fixed for the cluster's life.
    pub partitions: u16,
    /// What all nodes can say and read, so what may be agreed on; never goes down ([`dcache_protocol::level`]).
    #[serde(default = "level_first")]
    pub level: u16,
    /// Grows with every change.
    pub epoch: Epoch,
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// One entry a partition, by number.
    pub table: Configurations,
    /// By name; `default` is always there.
    pub namespaces: BTreeMap<String, NamespaceSpec>,
    /// Of functions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub libraries: Libraries,
    /// By name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub users: Users,
    /// Of certificates by which nodes know each other; none: links are plain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<Authority>,
    /// With which nodes join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<JoinTokenRecord>,
    /// That hold on all nodes.
    #[serde(default, skip_serializing_if = "ClusterSettings::is_untouched")]
    pub settings: ClusterSettings,
    /// What `cluster init` was given, to tell a repeat from another request.
    pub spec: Option<ClusterSpec>,
    #[serde(default)]
    pub events: EventLog,
    /// The epoch of the last change of nodes, of their shares or of who holds what: what a plan is made for.
    #[serde(default)]
    pub topology: Epoch,
    /// The newest; at most the last one is under way.
    #[serde(default)]
    pub operations: BTreeMap<OperationId, Arc<Operation>>,
    /// Number of the last operation there was.
    #[serde(default)]
    pub last_operation: u64,
}

/// A change of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Command {
    /// First entry of a cluster's log.
    Form {
        cluster_id: NodeId,
        spec: ClusterSpec,
        nodes: Vec<NodeRecord>,
        #[serde(with = "runs")]
        table: Vec<Assignment>,
        namespaces: Vec<NamespaceSpec>,
        /// Those of the node that was asked to form it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        users: Users,
    },
    /// A node says who and where it is now: at its start, when its addresses change, and when it was taken for down.
    Register {
        node: NodeRecord,
    },
    /// The leader saw no heartbeat of this process for a lease.
    Expire {
        node: NodeId,
        incarnation: Incarnation,
    },
    /// As [`Command::Expire`], of several at the same moment: what they alone held is kept by whoever comes back.
    ExpireAll {
        members: Vec<Member>,
    },
    /// What the primary of some partitions asks for, each compared with the version it saw; those that changed meanwhile stay
    /// as they are.
    Change {
        from: Member,
        changes: Vec<(PartitionId, u64, Change)>,
    },
    /// The leader gives some partitions other copies, each compared with the version it saw.
    Place {
        #[serde(rename = "copies")]
        replicas: Vec<(PartitionId, u64, Vec<NodeId>)>,
    },
    /// The leader decides where partitions go on whose copies are all gone, each compared with the version it saw.
    #[serde(rename = "revive")]
    RecoverFromDisk {
        #[serde(rename = "revivals")]
        recoveries: Vec<RecoveryDecision>,
    },
    SetNamespace {
        spec: Box<NamespaceSpec>,
    },
    DeleteNamespace {
        name: String,
    },
    SetLibrary {
        name: String,
        library: Arc<Library>,
        replaces: bool,
    },
    DeleteLibrary {
        name: String,
    },
    RestoreLibraries {
        libraries: Libraries,
        policy: Restore,
    },
    SetUsers {
        rules: UserRules,
        /// Of some of these users.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        roles: UserRoles,
    },
    DeleteUsers {
        names: Vec<String>,
    },
    AddToken {
        user: String,
        token: Token,
    },
    DeleteToken {
        id: String,
    },
    ChangeAuthority {
        change: AuthorityChange,
    },
    ChangeTokens {
        change: JoinTokenChange,
    },
    ChangeSettings {
        values: SettingValues,
        /// The user who asks for it; empty: it is not known.
        by: String,
        /// Refused when others changed settings since.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    StartOperation {
        start: Start,
    },
    StepOperation {
        operation: OperationId,
        step: OperationStep,
    },
    SetShare {
        node: NodeId,
        share: Share,
    },
    /// A node is being worked on until then; 0: no more.
    SetMaintenance {
        node: NodeId,
        until_unix_ms: u64,
    },
    /// A process is about to end.
    SetStopping {
        node: NodeId,
        incarnation: Incarnation,
    },
    /// A node that holds nothing leaves; one that is down is forgotten with what it holds, with its only copies if `loses`.
    RemoveNode {
        node: NodeId,
        loses: bool,
    },
}

impl Command {
    /// Of the nodes that can read it.
    fn level(&self) -> u16 {
        match self {
            Command::RecoverFromDisk { .. } => PERSIST,
            Command::SetNamespace { spec } => spec.level(),
            Command::SetLibrary { .. } | Command::DeleteLibrary { .. } | Command::RestoreLibraries { .. } => FUNCTIONS,
            Command::SetUsers { .. } | Command::DeleteUsers { .. } => USERS,
            Command::AddToken { .. } | Command::DeleteToken { .. } => USERS,
            Command::Form { spec, .. } if !spec.failure_timeout.is_default() => FAILURE_TIMEOUT,
            Command::Form { users, .. } if !users.is_empty() => USERS,
            Command::Form { namespaces, .. } => {
                namespaces.iter().map(NamespaceSpec::level).max().unwrap_or_else(level_first)
            }
            Command::ChangeAuthority { .. } | Command::ChangeTokens { .. } => SECURE_LINKS,
            Command::ChangeSettings { .. } => SETTINGS,
            Command::StartOperation { start } if start.kind == OperationKind::Secure => SECURE_LINKS,
            Command::StartOperation { start } if start.kind == OperationKind::Restart => RESTARTS,
            Command::StartOperation { start } if start.kind == OperationKind::Snapshot => SNAPSHOTS,
            _ => level_first(),
        }
    }
}

/// Why a command changed nothing. Deterministic too: it is part of the agreed result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefused {
    #[error("the cluster is already formed")]
    AlreadyFormed,
    #[error("node name {0:?} is used by another node")]
    NameInUse(String),
    #[error("no namespace named {0:?}")]
    NoSuchNamespace(String),
    #[error("{0}")]
    Invalid(String),
    /// Not every node could read it.
    #[error("{0}")]
    TooEarly(String),
    #[error("{kind} {id} is under way")]
    OperationRuns { id: OperationId, kind: OperationKind },
    #[error("the plan was made for epoch {}, the cluster is at {}", planned.0, now.0)]
    Stale { planned: Epoch, now: Epoch },
    #[error("others changed settings meanwhile: they are at revision {now}, and this was made for {planned}")]
    StaleSettings { planned: u64, now: u64 },
    #[error("there is no operation {0}")]
    NoSuchOperation(OperationId),
    #[error("operation {id} is {state}")]
    OperationOver { id: OperationId, state: OperationState },
    #[error("there is no node {0}")]
    NoSuchNode(NodeId),
    #[error("{name} has the only copy of {partitions} partitions")]
    #[serde(rename = "LastCopies")]
    LastReplicas { name: String, partitions: u64 },
    /// Nothing to change: the state already is as asked.
    #[error("already so")]
    NoChange,
}

impl Metadata {
    /// What a node that belongs to no cluster acts on.
    pub fn standalone(node: NodeRecord) -> Metadata {
        let partitions = dcache_protocol::control::partitions_default();
        let mut placed = Configuration::new(vec![node.id]);
        placed.recover(&Registry::of([&node].into_iter()));
        Metadata {
            format: FORMAT,
            cluster_id: None,
            name: "standalone".into(),
            partitions,
            level: LEVEL,
            epoch: Epoch(1),
            table: std::iter::repeat_n(placed, usize::from(partitions)).collect(),
            nodes: BTreeMap::from([(node.id, node)]),
            namespaces: BTreeMap::from([(namespace::DEFAULT.to_string(), NamespaceSpec::default_namespace())]),
            libraries: Libraries::new(),
            users: Users::new(),
            authority: None,
            tokens: Vec::new(),
            settings: ClusterSettings::default(),
            spec: None,
            events: EventLog::default(),
            topology: Epoch(0),
            operations: BTreeMap::new(),
            last_operation: 0,
        }
    }

    /// What a member has before its first committed entry: nobody owns anything.
    pub fn empty() -> Metadata {
        Metadata {
            format: FORMAT,
            cluster_id: None,
            name: String::new(),
            partitions: 1,
            level: level_first(),
            epoch: Epoch(0),
            nodes: BTreeMap::new(),
            table: Configurations::from_iter([Configuration::default()]),
            namespaces: BTreeMap::from([(namespace::DEFAULT.to_string(), NamespaceSpec::default_namespace())]),
            libraries: Libraries::new(),
            users: Users::new(),
            authority: None,
            tokens: Vec::new(),
            settings: ClusterSettings::default(),
            spec: None,
            events: EventLog::default(),
            topology: Epoch(0),
            operations: BTreeMap::new(),
            last_operation: 0,
        }
    }

    pub fn is_formed(&self) -> bool {
        self.cluster_id.is_some()
    }

    /// Returns the failure timeout set by `cluster init`, or the default if the cluster is not formed.
    pub fn failure_timeout(&self) -> FailureTimeout {
        self.spec.as_ref().map_or(FailureTimeout::DEFAULT, |spec| spec.failure_timeout)
    }

    /// What makes this unfit to act on, in words for an operator; for metadata read from a file or received whole.
    pub fn check(&self) -> Result<(), String> {
        if self.format != FORMAT {
            return Err(format!(
                "metadata of format {} was written by another version; this one reads format {FORMAT}",
                self.format
            ));
        }
        if self.level > LEVEL {
            return Err(format!("metadata of level {}, of a newer release; this one reads up to {LEVEL}", self.level));
        }
        if !is_partition_count(self.partitions) || self.table.len() != usize::from(self.partitions) {
            return Err(format!("a table of {} for {} partitions", self.table.len(), self.partitions));
        }
        if !self.namespaces.contains_key(namespace::DEFAULT) {
            return Err("there is no namespace `default`".into());
        }
        Ok(())
    }

    /// The node that serves a slot, or is waited for to serve it again.
    pub fn holder_of(&self, slot: Slot) -> Option<&NodeRecord> {
        self.nodes.get(&self.of_slot(slot).holder()?)
    }

    /// What is agreed about the copies of a slot.
    pub fn of_slot(&self, slot: Slot) -> &Configuration {
        &self.table[PartitionId::of(slot, self.partitions).index()]
    }

    /// Partitions a node is primary of, or waited for, ascending.
    pub fn partitions_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        (0..self.partitions).map(PartitionId).filter(move |p| self.table[p.index()].holder() == Some(node))
    }

    /// Partitions a node holds a further copy of, or is to hold one of, ascending.
    pub fn backups_of(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        let is_backup = move |p: &PartitionId| self.table[p.index()].backups().any(|other| other == node);
        (0..self.partitions).map(PartitionId).filter(is_backup)
    }

    /// The registered processes, and whether their leases run.
    pub fn registry(&self) -> Registry {
        Registry::of(self.nodes.values())
    }

    /// Whether every node can read a command. Asked before it is written anywhere, too: an older node cannot even read an entry
    /// that changes nothing.
    pub fn check_level(&self, command: &Command) -> Result<(), ChangeRefused> {
        // Before there is a cluster, its nodes say themselves what they can read.
        let (nodes, level): (Vec<&NodeRecord>, u16) = match command {
            Command::Form { nodes, .. } => {
                (nodes.iter().collect(), nodes.iter().map(|node| node.level).min().unwrap_or(self.level))
            }
            _ => (self.nodes.values().collect(), self.level),
        };
        if command.level() <= level {
            return Ok(());
        }
        let old = |node: &&NodeRecord| node.level < command.level();
        let old: Vec<String> =
            nodes.into_iter().filter(old).map(|node| format!("{} runs {}", node.name, node.version)).collect();
        Err(ChangeRefused::TooEarly(format!(
            "this is of level {}, which comes when all nodes run a newer release; the cluster is at level {}: {}",
            command.level(),
            level,
            old.join(", ")
        )))
    }

    /// Applies one command, proposed at that time. On a refusal nothing changes, the epoch included.
    pub fn apply(&mut self, command: &Command, at_unix_ms: u64) -> Result<Epoch, ChangeRefused> {
        self.check_level(command)?;
        let before = Before::of(self, command);
        match command {
            Command::Form { cluster_id, spec, nodes, table, namespaces, users } => {
                self.form(*cluster_id, spec, nodes, table, namespaces)?;
                self.users = users.clone();
            }
            Command::Register { node } => self.register(node)?,
            Command::Expire { node, incarnation } => {
                self.expire(&[Member { node: *node, incarnation: *incarnation }])?;
            }
            Command::ExpireAll { members } => self.expire(members)?,
            Command::Change { from, changes } => self.change(*from, changes)?,
            Command::Place { replicas } => self.place(replicas)?,
            Command::RecoverFromDisk { recoveries } => self.recover_from_disk(recoveries)?,
            Command::SetNamespace { spec } => self.set_namespace(spec)?,
            Command::DeleteNamespace { name } => self.delete_namespace(name)?,
            Command::SetLibrary { name, library, replaces } => self.set_library(name, library, *replaces)?,
            Command::DeleteLibrary { name } => self.delete_library(name)?,
            Command::RestoreLibraries { libraries, policy } => self.restore_libraries(libraries, *policy)?,
            Command::SetUsers { rules, roles } => self.set_users(rules, roles)?,
            Command::DeleteUsers { names } => self.delete_users(names)?,
            Command::AddToken { user, token } => self.add_token(user, token, at_unix_ms)?,
            Command::DeleteToken { id } => self.delete_token(id)?,
            Command::ChangeAuthority { change } => self.change_authority(change)?,
            Command::ChangeTokens { change } => self.change_tokens(change, at_unix_ms)?,
            Command::ChangeSettings { values, by, revision } => {
                self.change_settings(values, by, *revision, at_unix_ms)?;
            }
            Command::StartOperation { start } => self.start(start, at_unix_ms)?,
            Command::StepOperation { operation, step } => self.step_operation(*operation, step, at_unix_ms)?,
            Command::SetShare { node, share } => self.set_share(*node, *share)?,
            Command::SetMaintenance { node, until_unix_ms } => self.set_maintenance(*node, *until_unix_ms)?,
            Command::SetStopping { node, incarnation } => self.set_stopping(*node, *incarnation)?,
            Command::RemoveNode { node, loses } => self.remove_node(*node, *loses)?,
        }
        self.epoch = Epoch(self.epoch.0 + 1);
        let lowest = self.nodes.values().map(|node| node.level).min().unwrap_or(self.level);
        self.level = self.level.max(lowest);
        if before.is_of_topology(self, command) {
            self.topology = self.epoch;
        }
        for event in before.events(self, command) {
            self.events.record(at_unix_ms, event);
        }
        Ok(self.epoch)
    }

    fn form(
        &mut self,
        cluster_id: NodeId,
        spec: &ClusterSpec,
        nodes: &[NodeRecord],
        table: &[Assignment],
        namespaces: &[NamespaceSpec],
    ) -> Result<(), ChangeRefused> {
        if self.is_formed() {
            return Err(ChangeRefused::AlreadyFormed);
        }
        let mut formed = Metadata {
            cluster_id: Some(cluster_id),
            name: spec.name.clone(),
            partitions: spec.partitions,
            epoch: self.epoch,
            spec: Some(spec.clone()),
            ..Metadata::empty()
        };
        for node in nodes {
            changed_or_so(formed.register(node))?;
        }
        let placed = table.iter().all(|a| a.primary.is_some_and(|p| formed.nodes.contains_key(&p)));
        if !is_partition_count(spec.partitions) || table.len() != usize::from(spec.partitions) || !placed {
            return Err(ChangeRefused::Invalid(
                "the table does not place every partition on a node of the list".into(),
            ));
        }
        let registry = formed.registry();
        formed.table = table.iter().map(|assignment| first_of(assignment, &registry)).collect();
        if let Some(wrong) = formed.table.iter().find_map(|partition| partition.check().err()) {
            return Err(ChangeRefused::Invalid(format!("the table has a partition with {wrong}")));
        }
        for namespace in namespaces {
            changed_or_so(formed.set_namespace(namespace))?;
        }
        *self = formed;
        Ok(())
    }

    fn register(&mut self, node: &NodeRecord) -> Result<(), ChangeRefused> {
        if node.level < self.level {
            let why = format!(
                "node {} runs {}, which speaks level {}; the cluster is at {}: start a newer build",
                node.name, node.version, node.level, self.level
            );
            return Err(ChangeRefused::Invalid(why));
        }
        let namesake = self.nodes.values().find(|other| other.name == node.name && other.id != node.id);
        let replaced = match namesake {
            Some(other) if other.state == NodeState::Up => return Err(ChangeRefused::NameInUse(node.name.clone())),
            // Its data directory is gone: this one takes its place.
            other => other.map(|other| other.id),
        };
        let mut share = None;
        if let Some(replaced) = replaced {
            share = self.nodes.remove(&replaced).map(|replaced| replaced.share);
            self.table.iter_mut().for_each(|partition| partition.replace(replaced, node.id));
            self.replace_in_operation(replaced, node.id);
        }
        let mut record = NodeRecord { state: NodeState::Up, share: share.unwrap_or(node.share), ..node.clone() };
        if let Some(known) = self.nodes.get(&node.id) {
            // What shapes the table; a restart with other settings must not change it unseen.
            record.weight = known.weight;
            record.zone = known.zone.clone();
            record.share = known.share;
            record.maintenance_until_unix_ms = known.maintenance_until_unix_ms;
            record.is_stopping = known.is_stopping && known.incarnation == node.incarnation;
        }
        if self.nodes.get(&node.id) == Some(&record) {
            return Err(ChangeRefused::NoChange);
        }
        self.note_joined(node.id);
        let before = self.nodes.insert(node.id, record);
        let is_new = before
            .as_ref()
            .is_none_or(|before| before.incarnation != node.incarnation || before.state == NodeState::Down);
        if is_new {
            let (registry, persists) = (self.registry(), self.persists());
            for partition in self.table.iter_mut() {
                if let Some(before) = before.as_ref().filter(|before| before.incarnation != node.incarnation) {
                    // Its process holds the data directory's lock: the one before is gone, and its memory with it.
                    partition.expire(&[Member { node: node.id, incarnation: before.incarnation }], &registry);
                }
                recover(partition, &registry, persists);
            }
        }
        Ok(())
    }

    fn expire(&mut self, members: &[Member]) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let members: Vec<Member> = members.iter().copied().filter(|member| registry.is_alive(*member)).collect();
        if members.is_empty() {
            return Err(ChangeRefused::NoChange);
        }
        for member in &members {
            self.nodes.entry(member.node).and_modify(|record| record.state = NodeState::Down);
        }
        let (registry, persists) = (self.registry(), self.persists());
        for partition in self.table.iter_mut() {
            partition.expire(&members, &registry);
            recover(partition, &registry, persists);
        }
        Ok(())
    }

    fn change(&mut self, from: Member, changes: &[(PartitionId, u64, Change)]) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let mut changed = 0;
        for (partition, version, change) in changes {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            // What is stale is asked for again by whoever still wants it, from what it sees then.
            changed += usize::from(partition.change(*version, from, *change, &registry).is_ok());
        }
        let is_settled = |(number, ..): &&(PartitionId, u64, Change)| {
            self.table.get(number.index()).is_some_and(|p| p.moving.is_none())
        };
        let settled = changes.iter().filter(|(.., change)| *change == Change::Settle).filter(is_settled);
        self.note_settled(settled.map(|(number, ..)| *number).collect::<Vec<_>>().into_iter());
        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }

    fn place(&mut self, replicas: &[(PartitionId, u64, Vec<NodeId>)]) -> Result<(), ChangeRefused> {
        let is_known = |node: &NodeId| self.nodes.contains_key(node);
        let known: Vec<_> = replicas.iter().filter(|(.., nodes)| nodes.iter().all(is_known)).collect();
        let mut changed = 0;
        for (partition, version, nodes) in known {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            changed += usize::from(partition.place(*version, nodes).is_ok());
        }
        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }

    fn set_namespace(&mut self, spec: &NamespaceSpec) -> Result<(), ChangeRefused> {
        spec.check().map_err(ChangeRefused::Invalid)?;
        let clash = self.namespaces.values().find(|n| n.name != spec.name && n.matches == spec.matches);
        if let Some(other) = clash {
            return Err(ChangeRefused::Invalid(format!("namespace `{}` already matches the same keys", other.name)));
        }
        if self.namespaces.get(&spec.name) == Some(spec) {
            return Err(ChangeRefused::NoChange);
        }
        if self.namespaces.len() >= namespace::NAMESPACES_MAX && !self.namespaces.contains_key(&spec.name) {
            return Err(ChangeRefused::Invalid(format!(
                "a cluster has at most {} namespaces",
                namespace::NAMESPACES_MAX
            )));
        }
        self.namespaces.insert(spec.name.clone(), spec.clone());
        Ok(())
    }

    fn delete_namespace(&mut self, name: &str) -> Result<(), ChangeRefused> {
        if name == namespace::DEFAULT {
            return Err(ChangeRefused::Invalid(
                "namespace `default` cannot be deleted; it takes what nothing else matches".into(),
            ));
        }
        self.namespaces.remove(name).map(|_| ()).ok_or_else(|| ChangeRefused::NoSuchNamespace(name.into()))
    }

    /// Addresses of every node's peers door but one's own.
    pub fn peers_besides(&self, me: NodeId) -> impl Iterator<Item = (NodeId, &Addresses)> {
        self.nodes.values().filter(move |n| n.id != me).map(|n| (n.id, &n.addresses))
    }
}

/// A partition that begins with these copies, the primary alone in sync.
fn first_of(assignment: &Assignment, registry: &Registry) -> Configuration {
    let mut replicas: Vec<NodeId> = assignment.primary.into_iter().collect();
    replicas.extend(&assignment.backups);
    let mut partition = Configuration::new(replicas);
    partition.recover(registry);
    partition
}

/// Repeats within one command are no mistake.
fn changed_or_so(result: Result<(), ChangeRefused>) -> Result<(), ChangeRefused> {
    match result {
        Err(ChangeRefused::NoChange) => Ok(()),
        other => other,
    }
}

fn is_partition_count(partitions: u16) -> bool {
    partitions.is_power_of_two() && partitions <= SLOTS
}

#[cfg(test)]
pub(crate) mod tests;
