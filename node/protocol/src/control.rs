//! Bodies of the HTTP control API, version 1: what `/v1/...` takes and answers, as JSON in camelCase.
//!
//! Every answer is an [`Envelope`]: `apiVersion`, `kind`, the body's own fields, `warnings`. Every error is an [`ErrorBody`].
//! Counters are totals since the node's start, raw (bytes, counts, milliseconds, microseconds where the name says so);
//! rates over recent time are in [`Window`]s. HTTP itself is in the node; calling it is in the client crate.

mod forming;
mod stats;
mod tokens;
mod users;

pub use forming::*;
pub use stats::*;
pub use tokens::*;
pub use users::*;

use crate::failure_timeout::FailureTimeout;
use crate::level::level_first;
use crate::operation::{MoveProgress, OperationId, OperationKind, OperationState, UpgradeStatus};
use crate::tls::{LinkStats, LinkStatus, ListenerModes};
use crate::{Addresses, Epoch, Eviction, Incarnation, NamespaceSpec, NodeId, NodeState, Share, SlotRange};
use serde::{Deserialize, Serialize};

pub const API_VERSION: &str = "dcache/v1";

/// What every successful answer is wrapped in.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Envelope<T> {
    pub api_version: String,
    pub kind: String,
    #[serde(flatten)]
    pub body: T,
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl<T> Envelope<T> {
    pub fn new(kind: &str, body: T) -> Envelope<T> {
        Envelope { api_version: API_VERSION.into(), kind: kind.into(), body, warnings: Vec::new() }
    }
}

/// A list answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct List<T> {
    pub items: Vec<T>,
}

/// What every failed answer carries, whatever its HTTP status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    pub error: ApiError,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiError {
    pub code: ErrorCode,
    /// What failed, one phrase.
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<String>,
}

/// Typed errors of the control API; the command line maps them to exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorCode {
    /// The request itself is wrong. HTTP 400.
    Invalid,
    /// HTTP 404.
    NotFound,
    /// A precondition failed: already initialised differently, name in use. HTTP 409.
    Conflict,
    /// No quorum, no leader, or a node that is needed does not answer. HTTP 503.
    Unavailable,
    /// A deadline passed; the outcome may be unknown and the message says so. HTTP 504.
    Timeout,
    /// Out of memory or over a fixed bound. HTTP 507.
    Limit,
    /// Whoever asks has to log in, or could not. HTTP 401.
    Unauthenticated,
    /// Not for whoever asks. HTTP 403.
    Forbidden,
    /// HTTP 500.
    Internal,
    /// One of a newer release.
    #[serde(other)]
    Unknown,
}

/// `GET /v1/cluster`: the whole cluster as any node sees it. Kind `ClusterStatus`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// `standalone` until `cluster init` formed one.
    pub name: String,
    /// 16 hex digits; empty until formed.
    pub id: String,
    pub formed: bool,
    pub epoch: Epoch,
    /// Of what its nodes say to each other: the lowest of theirs, which never goes down ([`crate::level`]).
    #[serde(default = "level_first")]
    pub level: u16,
    /// The time a node may be unresponsive before it loses its partitions.
    #[serde(default, rename = "failureTimeoutMs")]
    pub failure_timeout: FailureTimeout,
    /// Name of the metadata leader this node knows of.
    pub leader: Option<String>,
    /// Whether metadata can change now: the leader answered within its lease.
    pub quorum: bool,
    pub health: Health,
    pub findings: Vec<Finding>,
    pub partitions: u16,
    /// Partitions whose owner is up and answers.
    pub partitions_served: u16,
    /// Further copies that each partition is to have.
    #[serde(rename = "copies", default)]
    pub replicas: u8,
    /// Partitions with all their copies in sync.
    #[serde(default)]
    pub partitions_in_sync: u16,
    /// Partitions on their way to other nodes.
    #[serde(default)]
    pub partitions_moving: u16,
    /// The operation under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationBrief>,
    /// How links between nodes are protected.
    #[serde(default)]
    pub links: LinkStatus,
    /// Slots nobody serves now.
    pub slots_unserved: Vec<SlotRange>,
    pub nodes: Vec<NodeStatus>,
    /// Name of the node that made this answer.
    #[serde(rename = "answeredBy")]
    pub reported_by: String,
    /// Wall clock of that node, milliseconds since 1970.
    pub at_unix_ms: u64,
    /// How long collecting from all nodes took.
    pub collected_in_ms: u64,
}

/// An operation in a few words; all of it is at `GET /v1/operations/{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationBrief {
    pub id: OperationId,
    pub kind: OperationKind,
    pub nodes: Vec<String>,
    pub state: OperationState,
    /// Of links that go over to encryption: stages.
    pub moves_done: u64,
    pub moves_total: u64,
    pub held: Option<String>,
    /// Of an upgrade, which has turns where others have moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStatus>,
}

impl OperationBrief {
    /// `2 of 3 nodes`, `338 of 512 moves`, `1 of 2 stages`.
    pub fn how_far(&self) -> String {
        match &self.upgrade {
            Some(upgrade) => format!("{} of {} nodes", upgrade.done.len(), self.nodes.len()),
            None if self.kind == OperationKind::Secure => format!("{} of {} stages", self.moves_done, self.moves_total),
            None if self.kind == OperationKind::Snapshot => {
                format!("{} of {} partitions", self.moves_done, self.moves_total)
            }
            None => format!("{} of {} moves", self.moves_done, self.moves_total),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Healthy,
    /// At least one warning.
    Degraded,
    /// At least one critical finding: some slot is not served, or metadata cannot change.
    Critical,
}

/// One thing an operator should know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub level: Severity,
    /// Stable id, as `NODE-01`.
    pub check: String,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Name of the node it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Info,
    Warning,
    Critical,
}

impl ClusterStatus {
    /// Names of the nodes that were started with `--insecure`, in words for an operator; none: there are none.
    pub fn open_nodes(&self) -> Option<String> {
        let is_open = |node: &&NodeStatus| node.report.as_ref().is_some_and(|report| report.insecure);
        let names: Vec<&str> = self.nodes.iter().filter(is_open).map(|node| node.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("started with --insecure: {}", names.join(", ")))
    }
}

/// One node of a [`ClusterStatus`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub weight: u32,
    pub version: String,
    pub addresses: Addresses,
    /// What the cluster agreed on.
    pub state: NodeState,
    /// Whether it answered this collection; `state` up and not reachable means: look.
    pub reachable: bool,
    /// It answers as a process that is not agreed on yet: it started again a moment ago, empty, and serves nothing until then.
    #[serde(default)]
    pub restarted: bool,
    /// Whether it is to hold partitions.
    #[serde(default)]
    pub share: Share,
    /// Until when it is being worked on, milliseconds since 1970; 0: it is not.
    #[serde(default)]
    pub maintenance_until_unix_ms: u64,
    /// Holds the metadata lead.
    pub leader: bool,
    /// Votes on metadata.
    pub voter: bool,
    pub partitions: u16,
    /// Partitions it holds a further copy of, or is to hold one of.
    #[serde(default)]
    pub backups: u16,
    /// Of these, in sync.
    #[serde(default)]
    pub backups_in_sync: u16,
    pub slots: u16,
    /// Its primary slots, ascending, fewest ranges.
    pub slot_ranges: Vec<SlotRange>,
    pub memory_limit_bytes: u64,
    /// Its figures; none when it did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<NodeReport>,
    /// Why there is no report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A node that has run for so long does not change what it serves by itself.
const SETTLED_MS: u64 = 60_000;

impl ClusterStatus {
    /// Nodes that serve less than half of their share while others do their work, and that share. One that has just started takes it back by
    /// itself.
    pub fn idle_nodes(&self) -> Vec<(&NodeStatus, u64)> {
        let may_serve =
            |node: &&NodeStatus| node.serves() && node.share == Share::Full && node.maintenance_until_unix_ms == 0;
        let weight: u64 = self.nodes.iter().filter(may_serve).map(|node| u64::from(node.weight)).sum();
        let partitions: u64 = self.nodes.iter().map(|node| u64::from(node.partitions)).sum();
        let is_settled = |node: &&NodeStatus| {
            self.operation.is_none() && node.report.as_ref().is_some_and(|report| report.uptime_ms >= SETTLED_MS)
        };
        let idle = self.nodes.iter().filter(may_serve).filter(is_settled).filter_map(|node| {
            let share = (partitions * u64::from(node.weight)).checked_div(weight)?;
            (u64::from(node.partitions) * 2 < share).then_some((node, share))
        });
        idle.collect()
    }
}

impl NodeStatus {
    /// Whether it serves its slots, as far as the collection could see.
    pub fn serves(&self) -> bool {
        self.state == NodeState::Up && self.reachable && !self.restarted
    }

    /// Why it does not, in words behind its name.
    pub fn absence(&self) -> &'static str {
        match self.state {
            NodeState::Down => "is down",
            NodeState::Up if self.restarted => "started again and has not taken its place yet",
            NodeState::Up => "does not answer",
        }
    }
}

/// `GET /v1/partitions`: every partition of the cluster, as columns indexed by partition number. Kind `PartitionTable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartitionTable {
    pub epoch: Epoch,
    /// Node names that the other columns point at.
    pub nodes: Vec<String>,
    /// Index into `nodes` of each partition's primary; none: not placed.
    pub primary: Vec<Option<u16>>,
    /// Whether that primary is up and answered.
    pub served: Vec<bool>,
    /// Requests since the primary's start.
    pub ops: Vec<u64>,
    pub items: Vec<u64>,
    pub memory_bytes: Vec<u64>,
    /// Of these bytes, about, those of namespaces without copies.
    #[serde(default)]
    pub uncopied_bytes: Vec<u64>,
    /// Requests a second over the last minute, or since the primary's start.
    #[serde(default)]
    pub ops_a_second: Vec<u64>,
    /// Whether the partition is on its way to other nodes.
    #[serde(default)]
    pub moving: Vec<bool>,
}

/// One entry of the cluster's own log of what happened to it. `GET /v1/events?after=SEQ`; kind `EventList`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterEvent {
    /// Grows by one; an event that goes on is shown again under a new one, in place of the old.
    pub seq: u64,
    /// Wall clock of the metadata leader, milliseconds since 1970.
    pub at_unix_ms: u64,
    pub level: Severity,
    pub kind: EventKind,
    /// Name of the node it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Partitions, where the kind has them.
    #[serde(default)]
    pub count: u64,
    /// Out of so many.
    #[serde(default)]
    pub of: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    ClusterFormed,
    NodeJoined,
    /// With an empty data directory, under the name of one that is gone.
    NodeReplaced,
    NodeRestarted,
    NodeUp,
    NodeDown,
    NodeMoved,
    NodeChanged,
    #[serde(rename = "copies-in-sync")]
    ReplicasInSync,
    #[serde(rename = "copies-late")]
    ReplicasLate,
    #[serde(rename = "copies-rebuilt")]
    ReplicasRebuilt,
    HandedOver,
    NamespaceSet,
    NamespaceDeleted,
    SettingsChanged,
    OperationStarted,
    OperationChanged,
    NodeDrained,
    NodeUndrained,
    NodeRemoved,
    MaintenanceOn,
    MaintenanceOff,
    NodeStopping,
    /// Partitions whose copies were all gone go on from a node's disk.
    #[serde(rename = "revived")]
    RecoveredFromDisk,
    /// Such partitions of which no disk had anything.
    BegunEmpty,
}

impl ClusterEvent {
    /// In words, without the node's name.
    pub fn message(&self) -> String {
        let ClusterEvent { count, of, detail, .. } = self;
        let partitions = format!("{count} partition{}", if *count == 1 { "" } else { "s" });
        match self.kind {
            EventKind::ClusterFormed => format!("cluster formed: {detail}"),
            EventKind::NodeJoined => "joined".into(),
            EventKind::NodeReplaced => "takes the place of the node of its name, whose data directory is gone".into(),
            EventKind::NodeRestarted if detail.is_empty() => "started again, empty".into(),
            EventKind::NodeRestarted => format!("started again; {detail}"),
            EventKind::NodeUp => "is up again".into(),
            EventKind::NodeDown if *of == 0 => "is down; it served nothing".into(),
            EventKind::NodeDown => format!("is down; {count} of its {of} partitions are served by other copies"),
            EventKind::NodeMoved => format!("is reached at {detail} now"),
            EventKind::NodeChanged => format!("changed: {detail}"),
            EventKind::ReplicasInSync => format!("has its copies of {partitions} in sync"),
            EventKind::ReplicasLate => format!("fell behind with its copies of {partitions}, which are not waited for"),
            EventKind::ReplicasRebuilt => format!("copies of {partitions} are built on other nodes"),
            EventKind::HandedOver => format!("took over {partitions} from {detail}"),
            EventKind::NamespaceSet => format!("namespace {detail} set"),
            EventKind::NamespaceDeleted => format!("namespace {detail} deleted"),
            EventKind::SettingsChanged => format!("settings changed: {detail}"),
            EventKind::OperationStarted | EventKind::OperationChanged => detail.clone(),
            EventKind::NodeDrained => "is to hold nothing".into(),
            EventKind::NodeUndrained => "may hold its share again".into(),
            EventKind::NodeRemoved => "has left the cluster".into(),
            EventKind::MaintenanceOn => "is being worked on".into(),
            EventKind::NodeStopping => "is about to stop, and hands over what it serves".into(),
            EventKind::RecoveredFromDisk => format!("reads {partitions} from its disk, {detail}"),
            EventKind::BegunEmpty => format!("{count} partitions begin anew, empty: no node has them on its disk"),
            EventKind::MaintenanceOff => "is not being worked on any more".into(),
        }
    }
}

/// A node that looks at its certificate files again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reload {
    pub node: String,
    /// False: it was started without any.
    pub has_files: bool,
}

/// `POST /v1/reload`. Kind `ReloadList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloads {
    pub items: Vec<Reload>,
    /// Nodes that did not answer.
    pub missing: Vec<String>,
}

/// What changing something about a node answers. Kind `Node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeName {
    pub name: String,
}

/// `PUT /v1/nodes/{name}/maintenance`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// Milliseconds since 1970; 0: it is over.
    pub until_unix_ms: u64,
}

/// A namespace with its figures summed over the nodes that answered. Kind `Namespace`; `NamespaceList` for all.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NamespaceStatus {
    pub spec: NamespaceSpec,
    #[serde(rename = "figures")]
    pub stats: NamespaceStats,
    /// Names of nodes that did not answer, whose share is missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// Answer of `POST /v1/cluster/recover`. Kind `RecoverResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoverResult {
    /// The node that went on alone.
    pub node: String,
    /// Voters that did not answer, and vote no more.
    pub lost: Vec<String>,
}

/// Answer of `POST /v1/nodes/{name}/failover`. Kind `FailoverResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailoverResult {
    pub node: String,
    /// Partitions that other nodes took over.
    pub moved: u16,
    /// Partitions that stayed: no other copy of them is in sync.
    pub kept: u16,
    pub took_ms: u64,
}

/// `GET /v1/node`: who this node is. Kind `Node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeIdentity {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub weight: u32,
    pub version: String,
    pub addresses: Addresses,
    pub memory_bytes: u64,
    pub pid: u32,
    /// Id of the cluster it belongs to; empty: none.
    pub cluster_id: String,
    pub cluster_name: String,
    /// The failure timeout of its cluster.
    #[serde(default, rename = "failureTimeoutMs", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
    pub data_dir: String,
    /// Keys it holds now.
    pub items: u64,
    /// Which of its doors take TLS. Nodes of earlier releases take none.
    #[serde(default)]
    pub tls: ListenerModes,
}

/// `GET /v1/locate?key=...` (or `keyBase64`). Kind `Location`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Location {
    pub slot: u16,
    pub partition: u16,
    pub node: Option<String>,
    pub namespace: String,
}

/// Ends what was written before with one of these tags, under keys that begin so, or under these keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct InvalidateRequest {
    pub tags: Vec<String>,
    pub prefixes: Vec<String>,
    pub keys: Vec<String>,
    /// Of the prefixes and keys; tags are those of all databases.
    pub database: u16,
    /// Values are past their time, and not gone: one reader makes each anew, others get the old one meanwhile.
    pub soft: bool,
    /// Names the event: one that was done in the last ten minutes is not done again.
    pub id: Option<String>,
}

/// What was invalidated: how many names there were of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Invalidation {
    pub tags: usize,
    pub prefixes: usize,
    pub keys: usize,
    /// An event of this id was done before, and nothing was done now.
    pub was_done: bool,
}
