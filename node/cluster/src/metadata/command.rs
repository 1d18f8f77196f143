//! The commands of the metadata log, and the protocol level that each one requires.

use super::authority::{Authority, AuthorityChange};
use super::join_tokens::JoinTokenChange;
use super::libraries::{Libraries, Library, Restore};
use super::users::{UserRoles, UserRules, Users};
use super::{ChangeSet, OperationStep, PinFence, PinRuleChange, PinRules, SourceChange, Start};
use crate::disk_recovery::RecoveryDecision;
use crate::events::Incident;
use crate::failover::{Change, Member};
use crate::placement::{Assignment, runs};
use dcache_protocol::control::ClusterSpec;
use dcache_protocol::level::{
    APPLY, FAILURE_TIMEOUT, FUNCTIONS, INCIDENTS, INVALIDATION_CLOCK, LAYOUT_CHANGES, PARTITION_SPLITS, PERSIST,
    PIN_RULES, RESTARTS, SAFE_DEFAULTS, SECURE_LINKS, SETTINGS, SNAPSHOTS, SOURCES, USERS, ZONE_CHANGES, level_first,
};
use dcache_protocol::operation::{OperationId, OperationKind};
use dcache_protocol::settings::SettingValues;
use dcache_protocol::token::Token;
use dcache_protocol::{Epoch, Incarnation, NamespaceSpec, NodeId, NodeRecord, PartitionId, Share};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A change to the metadata, replicated through the metadata log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Command {
    /// Forms the cluster. This is the first command in a cluster's log.
    Form {
        /// The random ID of the new cluster.
        cluster_id: NodeId,
        /// The arguments of `cluster init`.
        spec: ClusterSpec,
        /// The initial nodes.
        nodes: Vec<NodeRecord>,
        /// The initial assignment of each partition.
        #[serde(with = "runs")]
        table: Vec<Assignment>,
        /// The initial namespaces.
        namespaces: Vec<NamespaceSpec>,
        /// The users of the node that received the request to form the cluster.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        users: Users,
        /// The initial pin rules.
        #[serde(default, rename = "pinRules", skip_serializing_if = "PinRules::is_empty")]
        pin_rules: PinRules,
        /// The cluster CA, or `None` if the cluster is formed with `--insecure`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        authority: Option<Box<Authority>>,
    },
    /// Adds or updates a node's record. Proposed when a node starts, changes its addresses, or returns after being
    /// marked down.
    Register {
        /// The node's current record.
        node: NodeRecord,
    },
    /// Marks a process as down because the leader received no heartbeat from it for a whole lease period.
    Expire {
        /// The node whose lease expired.
        node: NodeId,
        /// The process that held the lease.
        incarnation: Incarnation,
    },
    /// Expires several processes at once. A partition held only by these processes is served by the first to return.
    ExpireAll {
        /// The processes whose leases expired.
        members: Vec<Member>,
    },
    /// Applies changes proposed by the primary of some partitions. A partition whose version has changed since the
    /// proposal is skipped.
    Change {
        /// The proposing process.
        from: Member,
        /// Each partition, its expected configuration version, and the change.
        changes: Vec<(PartitionId, u64, Change)>,
    },
    /// Assigns new replica sets, as proposed by the leader. A partition whose version has changed since the proposal is
    /// skipped.
    Place {
        /// Each partition, its expected configuration version, and its new replica set.
        #[serde(rename = "copies")]
        replicas: Vec<(PartitionId, u64, Vec<NodeId>)>,
    },
    /// Starts the recovery of lost partitions, as proposed by the leader. A partition whose version has changed since
    /// the proposal is skipped.
    #[serde(rename = "revive")]
    RecoverFromDisk {
        /// The decision for each partition.
        #[serde(rename = "revivals")]
        recoveries: Vec<RecoveryDecision>,
    },
    /// Creates or updates a namespace.
    SetNamespace {
        /// The namespace's complete definition.
        spec: Box<NamespaceSpec>,
    },
    /// Deletes a namespace other than `default`.
    DeleteNamespace {
        /// The namespace's name.
        name: String,
    },
    /// Adds or removes pin rules.
    ChangePinRules {
        /// The change to apply.
        change: PinRuleChange,
    },
    /// Gives the namespaces that an earlier release stored the defaults of this one.
    AdoptDefaults {
        /// The namespaces that have the memory to stop evicting data.
        keep_data: BTreeSet<String>,
    },
    /// Stops the writes to the keys that a change of the pins would relocate.
    RaisePinFence {
        /// The change, and the node that checks it.
        fence: PinFence,
    },
    /// Lowers a node's pin fence without changing the pins.
    LowerPinFence {
        /// The node that raised the fence.
        node: NodeId,
    },
    /// Loads a function library.
    SetLibrary {
        /// The library's name.
        name: String,
        /// The library's code and functions.
        library: Arc<Library>,
        /// Whether an existing library of the same name may be replaced.
        replaces: bool,
    },
    /// Deletes a function library.
    DeleteLibrary {
        /// The library's name.
        name: String,
    },
    /// Restores several function libraries atomically.
    RestoreLibraries {
        /// The libraries to restore.
        libraries: Libraries,
        /// The policy for existing libraries.
        policy: Restore,
    },
    /// Creates or updates users.
    SetUsers {
        /// The ACL rules to apply to each user.
        rules: UserRules,
        /// New roles for some of these users.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        roles: UserRoles,
    },
    /// Deletes users other than `default`.
    DeleteUsers {
        /// The users' names.
        names: Vec<String>,
    },
    /// Adds an API token to a user.
    AddToken {
        /// The user's name.
        user: String,
        /// The token, with the hash of its secret.
        token: Token,
    },
    /// Revokes an API token.
    DeleteToken {
        /// The token's ID.
        id: String,
    },
    /// Changes the cluster CA or the TLS mode of peer connections.
    ChangeAuthority {
        /// The change to apply.
        change: AuthorityChange,
    },
    /// Creates or redeems a join token.
    ChangeTokens {
        /// The change to apply.
        change: JoinTokenChange,
    },
    /// Changes cluster-wide settings.
    ChangeSettings {
        /// The new values by name. `None` resets a setting to its default.
        values: SettingValues,
        /// The user who requested the change, or an empty string if unknown.
        by: String,
        /// The expected settings revision. If it is set and no longer current, the command is refused.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// Starts an operation, unless another one is in progress.
    StartOperation {
        /// The operation's parameters.
        start: Start,
    },
    /// Advances the operation in progress.
    StepOperation {
        /// The operation's ID.
        operation: OperationId,
        /// The step to apply.
        step: OperationStep,
    },
    /// Sets whether a node is eligible for partition assignments. This command moves no partitions.
    SetShare {
        /// The node to change.
        node: NodeId,
        /// The node's new eligibility for partition assignments.
        share: Share,
    },
    /// Changes a node's zone and weight. No partitions move until the next rebalance.
    SetZoneAndWeight {
        /// The node to change.
        node: NodeId,
        /// The node's new zone.
        zone: String,
        /// The node's new weight.
        weight: u32,
    },
    /// Adds an event for a failure that a node has observed.
    RecordIncident {
        /// The reporting node.
        node: NodeId,
        /// The failure.
        incident: Incident,
    },
    /// Starts or ends a node's maintenance window.
    SetMaintenance {
        /// The node under maintenance.
        node: NodeId,
        /// The end of the window as a Unix time in milliseconds, or 0 to end maintenance.
        until_unix_ms: u64,
    },
    /// Records that a process is about to shut down.
    SetStopping {
        /// The node that is shutting down.
        node: NodeId,
        /// The process that is shutting down.
        incarnation: Incarnation,
    },
    /// Removes a node from the cluster. A node that is up must hold no partitions; one that is down is removed together
    /// with its data.
    RemoveNode {
        /// The node to remove.
        node: NodeId,
        /// Whether to remove the node even if it is the last in-sync holder of some partitions.
        loses: bool,
    },
    /// Extends the range of invalidation times that nodes may use.
    ExtendInvalidationClock {
        /// The new end of the range.
        end: u64,
    },
    /// Lets a node's configuration determine its zone again, because it now matches the assigned zone.
    ReleaseZone {
        /// The proposing node.
        node: NodeId,
        /// The zone that the node is configured with.
        zone: String,
    },
    /// Changes namespaces, pin rules, users and settings atomically.
    Apply {
        /// The changes.
        set: Box<ChangeSet>,
    },
    /// Records that a process has paused for a split. The last such command splits the partitions.
    ReadyToSplit {
        /// The process that has paused.
        from: Member,
        /// The attempt for which it has paused.
        attempt: Epoch,
    },
    /// Changes the record of a source.
    ChangeSource {
        /// The source's name.
        name: String,
        /// The change.
        change: SourceChange,
    },
}

impl Command {
    /// Returns `false` for frequent commands that never change a node's record, so that applying them can skip the
    /// comparison of all nodes.
    pub(super) fn may_change_nodes(&self) -> bool {
        !matches!(self, Command::Change { .. } | Command::Place { .. })
    }

    /// Returns whether an attempt to split the partitions continues after this command.
    pub(super) fn is_part_of_split(&self) -> bool {
        matches!(self, Command::ReadyToSplit { .. } | Command::StepOperation { step: OperationStep::PrepareSplit, .. })
    }

    /// Returns the protocol level that a node needs to read this command.
    pub(super) fn level(&self) -> u16 {
        match self {
            Command::RecoverFromDisk { .. } => PERSIST,
            Command::SetNamespace { spec } => spec.level(),
            Command::SetLibrary { .. } | Command::DeleteLibrary { .. } | Command::RestoreLibraries { .. } => FUNCTIONS,
            Command::SetUsers { .. } | Command::DeleteUsers { .. } => USERS,
            Command::AddToken { .. } | Command::DeleteToken { .. } => USERS,
            Command::ChangePinRules { .. } => PIN_RULES,
            Command::AdoptDefaults { .. } | Command::RaisePinFence { .. } | Command::LowerPinFence { .. } => {
                SAFE_DEFAULTS
            }
            Command::Form { namespaces, .. } if namespaces.iter().any(|spec| spec.level() >= SAFE_DEFAULTS) => {
                SAFE_DEFAULTS
            }
            Command::Form { authority: Some(_), .. } => SAFE_DEFAULTS,
            Command::Form { pin_rules, .. } if !pin_rules.is_empty() => PIN_RULES,
            Command::Form { spec, .. } if !spec.failure_timeout.is_default() => FAILURE_TIMEOUT,
            Command::Form { users, .. } if !users.is_empty() => USERS,
            Command::Form { namespaces, .. } => {
                namespaces.iter().map(NamespaceSpec::level).max().unwrap_or_else(level_first)
            }
            Command::ChangeAuthority { .. } | Command::ChangeTokens { .. } => SECURE_LINKS,
            Command::ChangeSettings { .. } => SETTINGS,
            Command::SetZoneAndWeight { .. } => ZONE_CHANGES,
            Command::RecordIncident { .. } => INCIDENTS,
            Command::ExtendInvalidationClock { .. } => INVALIDATION_CLOCK,
            Command::StartOperation { start } if start.kind == OperationKind::Secure => SECURE_LINKS,
            Command::StartOperation { start } if start.kind == OperationKind::Restart => RESTARTS,
            Command::StartOperation { start } if start.kind == OperationKind::Snapshot => SNAPSHOTS,
            Command::StartOperation { start } if start.kind.changes_layout() => LAYOUT_CHANGES,
            Command::StartOperation { start } if start.split_target().is_some() => PARTITION_SPLITS,
            Command::StepOperation { step: OperationStep::PrepareSplit, .. } => PARTITION_SPLITS,
            Command::StepOperation { step: OperationStep::Snapshot(_), .. } => SAFE_DEFAULTS,
            Command::ReadyToSplit { .. } => PARTITION_SPLITS,
            Command::ChangeSource { .. } => SOURCES,
            Command::ReleaseZone { .. } => LAYOUT_CHANGES,
            Command::Apply { set } if !set.pin_rules.is_empty() => PIN_RULES,
            Command::Apply { set } => set.namespaces.iter().map(NamespaceSpec::level).fold(APPLY, u16::max),
            _ => level_first(),
        }
    }
}
