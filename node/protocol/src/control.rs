//! Request and response bodies of the HTTP control API (`/v1/...`), serialised as camelCase JSON.
//!
//! Every successful response is an [`Envelope`]: `apiVersion`, `kind`, the body's own fields and `warnings`. Every
//! error is an [`ErrorBody`]. Counters are totals since the node started, in raw units: bytes, counts, milliseconds, or
//! microseconds if the name says so. Recent rates are reported in [`Window`]s.
//!
//! The HTTP server is in the server crate, and the HTTP client is in the client crate.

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
use crate::source::SourceStatus;
use crate::tls::{LinkStats, LinkStatus, ListenerModes};
use crate::{Addresses, Epoch, Eviction, Incarnation, NamespaceSpec, NodeId, NodeState, Share, SlotRange};
use serde::{Deserialize, Serialize};

/// The `apiVersion` of every response.
pub const API_VERSION: &str = "dcache/v1";

/// The wrapper around every successful response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Envelope<T> {
    /// The API version, [`API_VERSION`].
    pub api_version: String,
    /// The name of the body's type, such as `ClusterStatus`.
    pub kind: String,
    /// The body. Its fields are serialised inline.
    #[serde(flatten)]
    pub body: T,
    /// Warnings for the caller.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl<T> Envelope<T> {
    /// Wraps `body` in an envelope with no warnings.
    pub fn new(kind: &str, body: T) -> Envelope<T> {
        Envelope { api_version: API_VERSION.into(), kind: kind.into(), body, warnings: Vec::new() }
    }
}

/// A response body that is a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct List<T> {
    /// The elements of the list.
    pub items: Vec<T>,
}

/// The body of every error response, regardless of its HTTP status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error.
    pub error: ApiError,
}

/// An error returned by the control API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiError {
    /// The error's category.
    pub code: ErrorCode,
    /// A short phrase that says what failed.
    pub message: String,
    /// The cause of the failure, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Suggested next steps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<String>,
}

/// Error categories of the control API. The CLI maps them to exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorCode {
    /// The request is invalid. HTTP 400.
    Invalid,
    /// The resource does not exist. HTTP 404.
    NotFound,
    /// A precondition failed, for example because a name is in use or the cluster was initialised with another spec.
    /// HTTP 409.
    Conflict,
    /// Keys would lose a protection that the request neither sets nor lists in `acceptLoss`. HTTP 409.
    LossNotAccepted,
    /// The cluster has no quorum or no leader, or a required node does not respond. HTTP 503.
    Unavailable,
    /// A deadline expired. The message says so if the outcome is unknown. HTTP 504.
    Timeout,
    /// Memory is exhausted or a fixed limit was exceeded. HTTP 507.
    Limit,
    /// Credentials are missing or invalid. HTTP 401.
    Unauthenticated,
    /// The caller is not permitted to make this request. HTTP 403.
    Forbidden,
    /// An internal error occurred. HTTP 500.
    Internal,
    /// A code from a newer release that this build does not recognise.
    #[serde(other)]
    Unknown,
}

/// The response to `GET /v1/cluster`: the state of the whole cluster, available from any node. Kind `ClusterStatus`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The cluster's name. `standalone` until `cluster init` forms a cluster.
    pub name: String,
    /// The cluster's ID as 16 hex digits. Empty until the cluster is formed.
    pub id: String,
    /// Whether `cluster init` has formed the cluster.
    pub formed: bool,
    /// The metadata epoch.
    pub epoch: Epoch,
    /// The cluster's protocol level: the lowest level among its nodes. It never decreases. See [`crate::level`].
    #[serde(default = "level_first")]
    pub level: u16,
    /// The time a node may be unresponsive before it loses its partitions.
    #[serde(default, rename = "failureTimeoutMs")]
    pub failure_timeout: FailureTimeout,
    /// Name of the metadata leader, if the reporting node knows of one.
    pub leader: Option<String>,
    /// Whether metadata can currently change, meaning that the leader responded within its lease.
    pub quorum: bool,
    /// The overall health, derived from `findings`.
    pub health: Health,
    /// Problems found by the health checks.
    pub findings: Vec<Finding>,
    /// The total number of partitions.
    pub partitions: u16,
    /// The number of partitions whose primary is up and responding.
    pub partitions_served: u16,
    /// The configured number of replicas per partition, not counting the primary.
    #[serde(rename = "copies", default)]
    pub replicas: u8,
    /// The number of partitions whose replicas are all in sync.
    #[serde(default)]
    pub partitions_in_sync: u16,
    /// The number of partitions that are being moved to other nodes.
    #[serde(default)]
    pub partitions_moving: u16,
    /// The operation in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationBrief>,
    /// The encryption state of peer connections.
    #[serde(default)]
    pub links: LinkStatus,
    /// Slots that no node currently serves.
    pub slots_unserved: Vec<SlotRange>,
    /// The status of each node.
    pub nodes: Vec<NodeStatus>,
    /// The databases that the cache follows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceStatus>,
    /// Name of the node that produced this response.
    #[serde(rename = "answeredBy")]
    pub reported_by: String,
    /// The reporting node's wall-clock time, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// Time taken to collect the status from all nodes, in milliseconds.
    pub collected_in_ms: u64,
}

/// A summary of an operation. `GET /v1/operations/{id}` returns the details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationBrief {
    /// The operation's ID.
    pub id: OperationId,
    /// The type of operation.
    pub kind: OperationKind,
    /// Names of the nodes that the operation targets.
    pub nodes: Vec<String>,
    /// The operation's current state.
    pub state: OperationState,
    /// The number of completed moves. Counts stages for a `Secure` operation and partitions for a `Snapshot`.
    pub moves_done: u64,
    /// The total amount of work, in the same unit as `moves_done`.
    pub moves_total: u64,
    /// The reason why the operation is blocked, if it is.
    pub held: Option<String>,
    /// Progress of an upgrade or restart, which is counted in nodes instead of moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStatus>,
}

impl OperationBrief {
    /// Formats the progress, such as `2 of 3 nodes`, `338 of 512 moves` or `1 of 2 stages`.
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

/// The overall health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No finding is a warning or critical.
    Healthy,
    /// At least one finding is a warning.
    Degraded,
    /// At least one finding is critical: a slot is not served, or metadata cannot change.
    Critical,
}

/// A problem or notice reported by a health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The finding's severity.
    pub level: Severity,
    /// The stable ID of the check, such as `NODE-01`.
    pub check: String,
    /// A description of the finding.
    pub message: String,
    /// A suggested next step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Name of the affected node, if the finding is about one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The severity of a finding or event, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Informational only.
    Info,
    /// A problem that needs attention.
    Warning,
    /// An outage or loss of data.
    Critical,
}

impl ClusterStatus {
    /// Returns a message that lists the nodes started with `--insecure`, or `None` if there are none.
    pub fn open_nodes(&self) -> Option<String> {
        let is_open = |node: &&NodeStatus| node.report.as_ref().is_some_and(|report| report.insecure);
        let names: Vec<&str> = self.nodes.iter().filter(is_open).map(|node| node.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("started with --insecure: {}", names.join(", ")))
    }
}

/// The status of one node in a [`ClusterStatus`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's availability zone.
    pub zone: String,
    /// The node's relative weight for partition placement.
    pub weight: u32,
    /// The dcache version that the node runs.
    pub version: String,
    /// The addresses of the node's ports.
    pub addresses: Addresses,
    /// The node's state in the committed metadata.
    pub state: NodeState,
    /// Whether the node responded to this status request. A node that is `Up` but unreachable needs investigation.
    pub reachable: bool,
    /// Whether the node has just restarted and its new process is not registered yet. Until it is, the node is empty
    /// and serves nothing.
    #[serde(default)]
    pub restarted: bool,
    /// Whether partitions may be assigned to the node.
    #[serde(default)]
    pub share: Share,
    /// End of the node's maintenance window, in Unix milliseconds. 0 if it is not in maintenance.
    #[serde(default)]
    pub maintenance_until_unix_ms: u64,
    /// Whether the node is the metadata leader.
    pub leader: bool,
    /// Whether the node is a voter in the metadata log.
    pub voter: bool,
    /// The number of partitions for which the node is primary.
    pub partitions: u16,
    /// The number of replicas assigned to the node, including those still being built.
    #[serde(default)]
    pub backups: u16,
    /// The number of the node's replicas that are in sync.
    #[serde(default)]
    pub backups_in_sync: u16,
    /// The number of slots for which the node is primary.
    pub slots: u16,
    /// The slots for which the node is primary, as merged ranges in ascending order.
    pub slot_ranges: Vec<SlotRange>,
    /// The node's cache memory limit.
    pub memory_limit_bytes: u64,
    /// The node's statistics, or `None` if it did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<NodeReport>,
    /// The reason why `report` is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Uptime after which a node is no longer expected to regain partitions by failback.
const SETTLED_MS: u64 = 60_000;

impl ClusterStatus {
    /// Returns the nodes that are primary for less than half of the partitions that their weight entitles them to, each
    /// with that expected count.
    ///
    /// Recently started nodes are skipped, because they regain their partitions by failback.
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
    /// Returns `true` if the node was serving its slots when the status was collected.
    pub fn serves(&self) -> bool {
        self.state == NodeState::Up && self.reachable && !self.restarted
    }

    /// Returns the reason why the node is not serving, as a phrase that follows its name.
    pub fn absence(&self) -> &'static str {
        match self.state {
            NodeState::Down => "is down",
            NodeState::Up if self.restarted => "restarted and has not rejoined yet",
            NodeState::Up => "is unreachable",
        }
    }
}

/// The response to `GET /v1/partitions`: all partitions, as columns indexed by partition number. Kind `PartitionTable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartitionTable {
    /// The metadata epoch.
    pub epoch: Epoch,
    /// Node names, indexed by the values in `primary`.
    pub nodes: Vec<String>,
    /// The index into `nodes` of each partition's primary, or `None` if the partition is unassigned.
    pub primary: Vec<Option<u16>>,
    /// Whether each partition's primary is up and responded.
    pub served: Vec<bool>,
    /// Requests to each partition since its primary started.
    pub ops: Vec<u64>,
    /// The number of entries in each partition.
    pub items: Vec<u64>,
    /// Memory used by each partition.
    pub memory_bytes: Vec<u64>,
    /// The approximate part of `memory_bytes` that belongs to namespaces without replicas.
    #[serde(default)]
    pub uncopied_bytes: Vec<u64>,
    /// Requests per second over the last minute, or since the primary started if that is more recent.
    #[serde(default)]
    pub ops_a_second: Vec<u64>,
    /// Whether each partition is being moved to other nodes.
    #[serde(default)]
    pub moving: Vec<bool>,
    /// The pinned prefixes. The empty one stands for database 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_prefixes: Vec<String>,
    /// The patterns of the pin rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pin_rules: Vec<String>,
}

impl PartitionTable {
    /// Returns the slot of a key in database 0.
    pub fn slot_of(&self, key: &[u8]) -> crate::Slot {
        let prefixes = self.pinned_prefixes.iter().map(String::as_str);
        crate::namespace::Pins::new(prefixes).with_rules(&self.pin_rules).slot_in(0, key)
    }
}

/// An entry in the cluster's event log, returned by `GET /v1/events?after=SEQ`. Kind `EventList`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterEvent {
    /// The sequence number, which increases by one per event. If an ongoing event is updated, it replaces its old entry
    /// and gets a new number.
    pub seq: u64,
    /// The metadata leader's wall-clock time, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The event's severity.
    pub level: Severity,
    /// The type of event.
    pub kind: EventKind,
    /// Name of the affected node, if the event is about one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The number of affected partitions, for event kinds that have one.
    #[serde(default)]
    pub count: u64,
    /// The total that `count` is a part of.
    #[serde(default)]
    pub of: u64,
    /// Additional text, whose meaning depends on `kind`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// The type of a [`ClusterEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// The cluster was formed.
    ClusterFormed,
    /// A new node joined.
    NodeJoined,
    /// A node with an empty data directory registered under the name of a lost node.
    NodeReplaced,
    /// A known node registered with a new process.
    NodeRestarted,
    /// A node that was down is up again.
    NodeUp,
    /// A node was marked down.
    NodeDown,
    /// A node's addresses changed.
    NodeMoved,
    /// Another property of a node changed, such as its version or memory limit.
    NodeChanged,
    /// A node lost keys for a reason other than expiry, eviction, deletion or invalidation.
    KeysLost,
    /// A scheduled snapshot could not be started.
    SnapshotFailed,
    /// A node's replicas joined the in-sync set.
    #[serde(rename = "copies-in-sync")]
    ReplicasInSync,
    /// A node's replicas fell behind and left the in-sync set.
    #[serde(rename = "copies-late")]
    ReplicasLate,
    /// The cluster started to rebuild replicas on other nodes.
    #[serde(rename = "copies-rebuilt")]
    ReplicasRebuilt,
    /// A node became primary for partitions by switchover.
    HandedOver,
    /// A namespace was created or changed.
    NamespaceSet,
    /// A namespace was deleted.
    NamespaceDeleted,
    /// Cluster settings or pin rules changed.
    SettingsChanged,
    /// An operation started.
    OperationStarted,
    /// An operation or a source changed state.
    OperationChanged,
    /// A node was marked as drained.
    NodeDrained,
    /// A node is no longer marked as drained.
    NodeUndrained,
    /// A node was removed from the cluster.
    NodeRemoved,
    /// A node entered maintenance.
    MaintenanceOn,
    /// A node left maintenance.
    MaintenanceOff,
    /// A node began a graceful shutdown.
    NodeStopping,
    /// Partitions that lost all their holders were recovered from a node's disk.
    #[serde(rename = "revived")]
    RecoveredFromDisk,
    /// Partitions that lost all their holders were reset to empty, because no node had a usable file.
    BegunEmpty,
}

impl ClusterEvent {
    /// Returns a description of the event, without the node's name.
    pub fn message(&self) -> String {
        let ClusterEvent { count, of, detail, .. } = self;
        let partitions = format!("{count} partition{}", if *count == 1 { "" } else { "s" });

        match self.kind {
            EventKind::ClusterFormed => format!("cluster formed: {detail}"),
            EventKind::NodeJoined => "joined".into(),
            EventKind::NodeReplaced => "replaced a node of the same name whose data directory was lost".into(),
            EventKind::NodeRestarted if detail.is_empty() => "restarted empty".into(),
            EventKind::NodeRestarted => format!("restarted; {detail}"),
            EventKind::NodeUp => "is up again".into(),
            EventKind::NodeDown if *of == 0 => "is down; it served nothing".into(),
            EventKind::NodeDown => format!("is down; {count} of its {of} partitions failed over to replicas"),
            EventKind::KeysLost => format!("lost {count} key{}: {detail}", if *count == 1 { "" } else { "s" }),
            EventKind::SnapshotFailed => format!("cannot start the scheduled snapshot: {detail}"),
            EventKind::NodeMoved => format!("is now at {detail}"),
            EventKind::NodeChanged => format!("changed: {detail}"),
            EventKind::ReplicasInSync => format!("has replicas of {partitions} in sync"),
            EventKind::ReplicasLate => format!("fell behind on {partitions} and left the in-sync set"),
            EventKind::ReplicasRebuilt => format!("rebuilding replicas of {partitions} elsewhere"),
            EventKind::HandedOver => format!("took over {partitions} from {detail}"),
            EventKind::NamespaceSet => format!("namespace {detail} set"),
            EventKind::NamespaceDeleted => format!("namespace {detail} deleted"),
            EventKind::SettingsChanged => format!("settings changed: {detail}"),
            EventKind::OperationStarted | EventKind::OperationChanged => detail.clone(),
            EventKind::NodeDrained => "is being drained".into(),
            EventKind::NodeUndrained => "is no longer drained".into(),
            EventKind::NodeRemoved => "has left the cluster".into(),
            EventKind::MaintenanceOn => "is in maintenance".into(),
            EventKind::NodeStopping => "is stopping and switching over its partitions".into(),
            EventKind::RecoveredFromDisk => format!("is loading {partitions} from disk, {detail}"),
            EventKind::BegunEmpty if detail.is_empty() => {
                format!("{count} partitions were reset to empty: no node has them on disk")
            }
            EventKind::BegunEmpty => format!("{count} partitions were reset to empty: {detail}"),
            EventKind::MaintenanceOff => "is no longer in maintenance".into(),
        }
    }
}

/// The result of asking one node to reload its certificate files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reload {
    /// The node's name.
    pub node: String,
    /// `false` if the node was started without certificate files.
    pub has_files: bool,
}

/// The response to `POST /v1/reload`. Kind `ReloadList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloads {
    /// The result for each node that responded.
    pub items: Vec<Reload>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// The response to a request that modifies a node. Kind `Node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeName {
    /// The node's name.
    pub name: String,
}

/// The body of `PUT /v1/nodes/{name}/maintenance`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MaintenanceRequest {
    /// End of the maintenance window, in Unix milliseconds. 0 ends maintenance now.
    pub until_unix_ms: u64,
}

/// A namespace and its statistics, summed over the nodes that responded. Kind `Namespace`, or `NamespaceList` for a
/// list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NamespaceStatus {
    /// The namespace's configuration.
    pub spec: NamespaceSpec,
    /// The summed statistics.
    #[serde(rename = "figures")]
    pub stats: NamespaceStats,
    /// Names of the nodes that did not respond and are therefore missing from `stats`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// The response to `POST /v1/cluster/recover`. Kind `RecoverResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoverResult {
    /// Name of the node that became the only voter.
    pub node: String,
    /// Names of the voters that did not respond and no longer vote.
    pub lost: Vec<String>,
}

/// The response to `POST /v1/nodes/{name}/failover`. Kind `FailoverResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailoverResult {
    /// Name of the node whose partitions were switched over.
    pub node: String,
    /// The number of partitions that were switched over to other nodes.
    pub moved: u16,
    /// The number of partitions that stayed on the node because they have no in-sync replica.
    pub kept: u16,
    /// Duration of the switchover, in milliseconds.
    pub took_ms: u64,
}

/// The response to `GET /v1/node`: the identity of the responding node. Kind `Node`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeIdentity {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's availability zone.
    pub zone: String,
    /// The node's relative weight for partition placement.
    pub weight: u32,
    /// The dcache version that the node runs.
    pub version: String,
    /// The addresses of the node's ports.
    pub addresses: Addresses,
    /// The path of the Unix socket for Redis clients, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
    /// The node's cache memory limit.
    pub memory_bytes: u64,
    /// The node's process ID.
    pub pid: u32,
    /// The ID of the node's cluster. Empty if the node does not belong to one.
    pub cluster_id: String,
    /// The name of the node's cluster.
    pub cluster_name: String,
    /// The failure timeout of the node's cluster.
    #[serde(default, rename = "failureTimeoutMs", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
    /// The path of the node's data directory.
    pub data_dir: String,
    /// The number of keys that the node currently holds.
    pub items: u64,
    /// The TLS mode of each port. Earlier releases omit this field and do not support TLS.
    #[serde(default)]
    pub tls: ListenerModes,
}

/// The response to `GET /v1/locate?key=...` (or `keyBase64`). Kind `Location`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Location {
    /// The key's hash slot.
    pub slot: u16,
    /// The partition that contains the slot.
    pub partition: u16,
    /// Name of the partition's primary, if it has one.
    pub node: Option<String>,
    /// Names of the nodes that hold an in-sync replica of the key. `None` if the node does not report them.
    #[serde(default)]
    pub replicas: Option<Vec<String>>,
    /// Name of the key's namespace.
    pub namespace: String,
}

/// A request to invalidate previously written values by tag, key prefix or key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct InvalidateRequest {
    /// The tags to invalidate.
    pub tags: Vec<String>,
    /// The key prefixes to invalidate.
    pub prefixes: Vec<String>,
    /// The individual keys to invalidate.
    pub keys: Vec<String>,
    /// The database of `prefixes` and `keys`. Tags apply to all databases.
    pub database: u16,
    /// Whether to mark the values as stale instead of deleting them. One reader then refreshes each value while the
    /// others receive the stale one.
    pub soft: bool,
    /// An idempotency key. The request is ignored if one with the same ID was applied in the last ten minutes.
    pub id: Option<String>,
    /// Whether to fail with `LIMIT` instead of using the last quarter of the room for tags and prefixes. Bulk senders set
    /// this, so that other clients can still invalidate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leave_room: bool,
}

/// The result of an [`InvalidateRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Invalidation {
    /// The number of tags invalidated.
    pub tags: usize,
    /// The number of prefixes invalidated.
    pub prefixes: usize,
    /// The number of keys invalidated.
    pub keys: usize,
    /// Whether the request was ignored because one with the same ID had already been applied.
    pub was_done: bool,
}

/// The response to `POST /v1/invalidate/change`. Kind `Invalidation`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ChangeInvalidation {
    /// The names that the events invalidated.
    #[serde(flatten)]
    pub invalidated: Invalidation,
    /// The number of events in the request.
    pub events: u64,
    /// The number of events that filled in no template, and so invalidated nothing.
    pub unmatched_events: u64,
    /// The number of names that were skipped because they were empty or too long.
    pub skipped_names: u64,
}
