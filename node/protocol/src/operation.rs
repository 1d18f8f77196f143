//! Operations, which are long-running cluster tasks, and the plans that they execute.
//!
//! An [`Operation`] is stored in the replicated metadata from its start, so it survives the failure of the requesting
//! client, the metadata leader or any other node. At most one is in progress at a time.
//!
//! A [`Plan`] describes what an operation would do, in a form that can be reviewed and saved to a file. It refers to
//! nodes by name, records sizes as of planning time, and is valid only for the topology it was made for.
//!
//! Planning is in `cluster::plan`, and execution is in `cluster::operation`.

use crate::snapshot::Snapshot;
use crate::{Epoch, Incarnation, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, str::FromStr};

/// An operation's ID, which is unique and increasing within a cluster. Formatted as at least 4 hex digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u64);

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}", self.0)
    }
}

impl FromStr for OperationId {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<OperationId, Self::Err> {
        u64::from_str_radix(text, 16).map(OperationId)
    }
}

impl Serialize for OperationId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for OperationId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<OperationId, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(|e| serde::de::Error::custom(format!("invalid operation ID {text:?}: {e}")))
    }
}

/// The type of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// Redistributes partitions across all nodes by weight.
    Rebalance,
    /// Assigns partitions to nodes that hold none.
    Add,
    /// Moves all partitions off a node.
    Drain,
    /// Drains a node and then removes it from the cluster.
    Remove,
    /// Performs a rolling upgrade to another build.
    Upgrade,
    /// Enables encryption on peer connections.
    Secure,
    /// Performs a rolling restart.
    Restart,
    /// Writes all keys to a directory.
    Snapshot,
    /// Changes the number of replicas per partition.
    Replicas,
    /// Changes the zone of nodes, and spreads the replicas across the new zones.
    Zone,
}

impl OperationKind {
    /// Returns `true` if the operation changes the replica count or a zone.
    pub fn changes_layout(self) -> bool {
        matches!(self, OperationKind::Replicas | OperationKind::Zone)
    }

    /// Returns the partition count that an operation with the target `to` splits to, if it does.
    pub fn split_target(self, to: Option<&str>) -> Option<u16> {
        to.filter(|_| self == OperationKind::Rebalance)?.parse().ok()
    }

    /// Returns the kind that statuses report. Released clients reject a whole response that contains an unknown kind.
    pub fn reported(self) -> OperationKind {
        if self.changes_layout() { OperationKind::Rebalance } else { self }
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OperationKind::Rebalance => "rebalance",
            OperationKind::Add => "add",
            OperationKind::Drain => "drain",
            OperationKind::Remove => "remove",
            OperationKind::Upgrade => "upgrade",
            OperationKind::Secure => "secure",
            OperationKind::Restart => "restart",
            OperationKind::Snapshot => "snapshot",
            OperationKind::Replicas => "replicas",
            OperationKind::Zone => "zone",
        })
    }
}

/// The lifecycle state of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationState {
    /// The operation is in progress.
    Running,
    /// No new moves start. Moves already in progress run to completion.
    Paused,
    /// Moves in progress are being rolled back.
    Cancelling,
    /// The operation completed successfully.
    Done,
    /// Part of the operation could not be completed. [`Operation::why`] gives the reason.
    Failed,
    /// The operation was cancelled.
    Cancelled,
}

impl OperationState {
    /// Returns `true` if the operation has completed, failed or been cancelled.
    pub fn is_over(self) -> bool {
        matches!(self, OperationState::Done | OperationState::Failed | OperationState::Cancelled)
    }
}

impl fmt::Display for OperationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OperationState::Running => "running",
            OperationState::Paused => "paused",
            OperationState::Cancelling => "cancelling",
            OperationState::Done => "done",
            OperationState::Failed => "failed",
            OperationState::Cancelled => "cancelled",
        })
    }
}

/// The throttling limits of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Pace {
    /// The maximum bytes per second that one node sends for moves, or 0 for no limit.
    pub rate_bytes: u64,
    /// The maximum number of concurrent moves per node, from 1 to 64. Above 1, a batch of small moves counts as one.
    pub moves_at_once: u16,
    /// The allowed rise in clients' p99 latency, in microseconds. The operation slows down if it is exceeded. 0
    /// disables the check.
    pub guard_p99_us: u64,
}

impl Pace {
    /// Upper bound for `moves_at_once`.
    pub const MAX_CONCURRENT_MOVES: u16 = 64;

    /// The size of a batch of small moves, which counts as one move against `moves_at_once`.
    pub const BATCH_BYTES: u64 = 4 << 20;

    /// The maximum number of moves in a batch. Even an empty partition pauses its clients for a round trip.
    const BATCH_MOVES_MAX: u64 = 16;

    /// Returns the part of a batch that a move of `bytes` occupies. It is a power of two, so that batches fill up.
    pub fn cost(&self, bytes: u64) -> u64 {
        match self.moves_at_once {
            1 => Pace::BATCH_BYTES,
            _ => bytes.clamp(Pace::BATCH_BYTES / Pace::BATCH_MOVES_MAX, Pace::BATCH_BYTES).next_power_of_two(),
        }
    }

    /// Returns the minimum interval between two rounds of `moves_at_once` batches on one node.
    pub fn turn(&self) -> Duration {
        match self.rate_bytes {
            0 => Duration::ZERO,
            rate => {
                let bytes = Pace::BATCH_BYTES * u64::from(self.moves_at_once);
                Duration::from_secs_f64(bytes as f64 / rate as f64)
            }
        }
    }
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { rate_bytes: 32 << 20, moves_at_once: 2, guard_p99_us: 2000 }
    }
}

/// The state of one partition move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MoveState {
    /// The move has not started.
    #[default]
    Waiting,
    /// The new replicas are being built, or the switchover is in progress.
    Moving,
    /// The move completed.
    Done,
    /// The move was rolled back or never started. The partition is still on its original nodes.
    Failed,
}

/// The move of one partition to a new replica set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Move {
    /// The partition to move.
    pub partition: PartitionId,
    /// The replica set before the move, primary first.
    pub from: Vec<NodeId>,
    /// The replica set after the move, primary first.
    pub to: Vec<NodeId>,
    /// The number of bytes to copy, as estimated by the plan.
    pub bytes: u64,
    /// The move's current state.
    #[serde(default)]
    pub state: MoveState,
}

/// A notable event in an operation's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Note {
    /// Time of the event, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// A description of the event.
    pub text: String,
}

/// A long-running operation, as stored in the replicated metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// The operation's ID.
    pub id: OperationId,
    /// The type of operation.
    pub kind: OperationKind,
    /// The nodes that the operation targets. Empty for a rebalance.
    #[serde(default)]
    pub nodes: Vec<NodeId>,
    /// The target nodes' names at the start of the operation, kept in case the nodes are removed.
    #[serde(default)]
    pub names: Vec<String>,
    /// The operation's current state.
    pub state: OperationState,
    /// The ID of the plan that the operation executes.
    pub plan: String,
    /// Start time, in Unix milliseconds.
    pub started_unix_ms: u64,
    /// End time in Unix milliseconds, or `None` if the operation has not ended.
    pub ended_unix_ms: Option<u64>,
    /// The throttling limits.
    pub pace: Pace,
    /// The reason why a running operation is currently blocked, if it is.
    pub held: Option<String>,
    /// The reason why the operation failed or deviated from its plan.
    pub why: Option<String>,
    /// Progress of an upgrade or restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<Upgrade>,
    /// Progress of a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Snapshot>,
    /// The new replica count, zone or partition count, if the operation changes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The partition moves. For a snapshot, these list the partitions to write, which do not move. Cleared when the
    /// operation ends.
    pub moves: Vec<Move>,
    /// A summary of the moves. It is set at the start and updated only when the operation ends.
    pub totals: Totals,
    /// The most recent notes, oldest first.
    pub notes: Vec<Note>,
}

/// Progress of a rolling upgrade or restart, which processes the operation's nodes one at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Upgrade {
    /// The target version. Empty for a restart.
    pub to: String,
    /// For a restart, the incarnation of each node's process that must be replaced.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub before: BTreeMap<NodeId, Incarnation>,
    /// The node being processed. It is switching over its partitions, or has done so and its new process is awaited.
    pub current: Option<NodeId>,
    /// The nodes that have been processed.
    pub done: Vec<NodeId>,
}

/// Move and byte counts of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Totals {
    /// The total number of moves.
    pub moves: u64,
    /// The number of completed moves.
    pub done: u64,
    /// The number of failed moves.
    pub failed: u64,
    /// The total bytes to copy.
    pub bytes: u64,
    /// The bytes copied by completed moves.
    pub bytes_done: u64,
}

impl Totals {
    /// Computes the totals of `moves`.
    pub fn of(moves: &[Move]) -> Totals {
        let count = |state| moves.iter().filter(|each| each.state == state).count() as u64;
        Totals {
            moves: moves.len() as u64,
            done: count(MoveState::Done),
            failed: count(MoveState::Failed),
            bytes: moves.iter().map(|each| each.bytes).sum(),
            bytes_done: moves.iter().filter(|each| each.state == MoveState::Done).map(|each| each.bytes).sum(),
        }
    }
}

impl Operation {
    /// Maximum number of notes retained per operation.
    pub const NOTES_MAX: usize = 50;

    /// Returns the number of moves in the given state.
    pub fn count(&self, state: MoveState) -> usize {
        self.moves.iter().filter(|each| each.state == state).count()
    }

    /// Returns the partition count that the operation splits to, if it does.
    pub fn split_target(&self) -> Option<u16> {
        self.kind.split_target(self.to.as_deref())
    }
}

/// The metric that a plan balances across nodes, in proportion to their weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Balance {
    /// The number of partitions.
    #[default]
    Count,
    /// The memory used by partitions.
    Memory,
    /// The recent request rate of partitions.
    Load,
}

impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Balance::Count => "count",
            Balance::Memory => "memory",
            Balance::Load => "load",
        })
    }
}

/// The body of `POST /v1/plan`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlanRequest {
    /// The type of operation to plan.
    pub kind: OperationKind,
    /// Names of the target nodes. If empty, an add targets all nodes that are up and hold no partitions, and a restart
    /// targets all nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The metric to balance.
    #[serde(default)]
    pub by: Balance,
    /// Partitions that must not be moved.
    #[serde(default)]
    pub pins: Vec<PartitionId>,
    /// The target version of an upgrade, the new replica count, the new zone, or the partition count that a rebalance
    /// first splits to. For a `Secure` operation, either `None` or [`crate::tls::NEW_ROOT`].
    #[serde(default)]
    pub to: Option<String>,
}

impl PlanRequest {
    /// Creates a request that balances by partition count and names no nodes.
    pub fn of(kind: OperationKind) -> PlanRequest {
        PlanRequest { kind, nodes: Vec::new(), by: Balance::Count, pins: Vec::new(), to: None }
    }
}

/// A description of what an operation would do. Kind `Plan`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Plan {
    /// A hash of the plan's actions, as 8 hex digits. Measured sizes are not included, so equivalent plans have the
    /// same ID.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// The topology that the plan was made for: the epoch of the last change to the nodes or their partition
    /// assignments.
    pub epoch: Epoch,
    /// The type of operation. Serialised as `operation`, because the envelope uses `kind`.
    #[serde(rename = "operation")]
    pub kind: OperationKind,
    /// Names of the target nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The balanced metric.
    #[serde(default)]
    pub by: Balance,
    /// The percentage by which the most loaded node exceeds its weighted target for the balanced metric, before the
    /// plan runs.
    pub imbalance_before: f64,
    /// The percentage by which the most loaded node exceeds its weighted target for the balanced metric, after the plan
    /// runs.
    pub imbalance_after: f64,
    /// The total bytes that the moves copy.
    pub bytes: u64,
    /// The target version of an upgrade, the new replica count, the new zone, or the partition count that a rebalance
    /// first splits to. Moves use the numbers after the split. Nodes are upgraded in the order of `nodes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The moves, in the order in which they start.
    pub moves: Vec<PlannedMove>,
    /// The assignments of every node that holds partitions before or after the plan, ordered by name.
    pub shares: Vec<PlannedShare>,
    /// Warnings to review before running the plan. Serialised as `remarks`, because the envelope uses `warnings`.
    #[serde(default, rename = "remarks")]
    pub warnings: Vec<String>,
}

impl Plan {
    /// Returns the partition count that the plan splits to, if it does.
    pub fn split_target(&self) -> Option<u16> {
        self.kind.split_target(self.to.as_deref())
    }
}

/// One move in a plan, with nodes identified by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PlannedMove {
    /// The partition to move.
    pub partition: PartitionId,
    /// The replica set before the move, primary first.
    pub from: Vec<String>,
    /// The replica set after the move, primary first.
    pub to: Vec<String>,
    /// The estimated number of bytes to copy.
    pub bytes: u64,
}

/// A node's assigned partitions and memory use before and after a plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PlannedShare {
    /// The node's name.
    pub node: String,
    /// The node's availability zone.
    #[serde(default)]
    pub zone: String,
    /// The number of primary partitions before the plan.
    pub primaries_before: u16,
    /// The number of primary partitions after the plan.
    pub primaries_after: u16,
    /// The number of replicas before the plan.
    #[serde(rename = "copiesBefore")]
    pub replicas_before: u16,
    /// The number of replicas after the plan.
    #[serde(rename = "copiesAfter")]
    pub replicas_after: u16,
    /// The node's cache memory limit.
    pub memory_bytes: u64,
    /// Memory in use before the plan.
    pub used_bytes_before: u64,
    /// Estimated memory in use after the plan, assuming that partition sizes do not change.
    pub used_bytes_after: u64,
}

/// The body of `POST /v1/operations`, which starts an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StartRequest {
    /// The plan to execute.
    pub plan: Plan,
    /// The throttling limits.
    #[serde(default)]
    pub pace: Pace,
    /// Safety checks to override: `last-replica` or `memory`.
    #[serde(default)]
    pub force: Vec<String>,
}

/// The status of an operation, returned by `GET /v1/operations/{id}` and by requests that start or modify one. Kind
/// `Operation`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationStatus {
    /// The operation's ID.
    pub id: OperationId,
    /// The type of operation. Serialised as `operation`, because the envelope uses `kind`.
    #[serde(rename = "operation")]
    pub kind: OperationKind,
    /// Names of the target nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The operation's current state.
    pub state: OperationState,
    /// The ID of the plan that the operation executes.
    pub plan: String,
    /// Start time, in Unix milliseconds.
    pub started_unix_ms: u64,
    /// End time in Unix milliseconds, or `None` if the operation has not ended.
    pub ended_unix_ms: Option<u64>,
    /// The throttling limits.
    pub pace: Pace,
    /// The reason why a running operation is currently blocked, if it is.
    pub held: Option<String>,
    /// The reason why the operation failed or deviated from its plan.
    pub why: Option<String>,
    /// The total number of moves. Counts stages for a `Secure` operation and partitions for a `Snapshot`.
    pub moves_total: u64,
    /// The completed part of `moves_total`.
    pub moves_done: u64,
    /// The failed part of `moves_total`.
    pub moves_failed: u64,
    /// The total bytes to copy.
    pub bytes_total: u64,
    /// The bytes copied so far, including by moves in progress.
    pub bytes_done: u64,
    /// The recent transfer rate in bytes per second, or 0 if unknown.
    #[serde(default)]
    pub bytes_a_second: u64,
    /// The rise in clients' p99 latency since the operation started, in microseconds.
    #[serde(default)]
    pub p99_rise_us: i64,
    /// Progress of an upgrade or restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStatus>,
    /// The directory of a snapshot on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Either `replicas` or `zone`, if the operation is a rebalance that changes the replica count or a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purpose: Option<OperationKind>,
    /// The new replica count, zone or partition count, if the operation changes one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The moves in progress.
    #[serde(default)]
    pub moving: Vec<MoveStatus>,
    /// All moves. Included only if a single operation is requested with `?moves=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MoveStatus>,
    /// The most recent notes, oldest first.
    #[serde(default)]
    pub notes: Vec<Note>,
}

impl OperationStatus {
    /// Returns the operation in progress among `all`. A snapshot is returned only if no other operation runs beside it.
    pub fn in_progress<'a>(all: impl IntoIterator<Item = &'a OperationStatus>) -> Option<&'a OperationStatus> {
        let running = all.into_iter().filter(|status| !status.state.is_over());
        running.min_by_key(|status| status.kind == OperationKind::Snapshot)
    }

    /// Returns the kind of the operation's plan.
    pub fn planned_kind(&self) -> OperationKind {
        self.purpose.unwrap_or(self.kind)
    }

    /// Returns the completed and total number of steps: nodes for an upgrade or restart, and moves otherwise.
    pub fn steps(&self) -> (u64, u64) {
        match &self.upgrade {
            Some(upgrade) => (upgrade.done.len() as u64, self.nodes.len() as u64),
            None => (self.moves_done, self.moves_total),
        }
    }
}

/// Progress of a rolling upgrade or restart, with nodes identified by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeStatus {
    /// The target version. Empty for a restart.
    pub to: String,
    /// The node being processed.
    pub current: Option<String>,
    /// The phase of the node being processed.
    #[serde(rename = "doing", default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<UpgradePhase>,
    /// The nodes that have been processed.
    pub done: Vec<String>,
}

/// The phase of the node that a rolling upgrade or restart is processing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradePhase {
    /// The node is switching over its partitions.
    HandsOver,
    /// The node has switched over all the partitions it can, and its new process is awaited.
    Restarts,
    /// The new process is running, but its replicas are not in sync yet.
    ComesInSync,
    /// The node has been processed.
    Done,
}

/// Progress of a move, as reported by the partition's primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MoveProgress {
    /// The partition number.
    pub partition: u16,
    /// The percentage of bytes copied.
    pub percent: u8,
}

/// The status of one move, with nodes identified by name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// The partition being moved.
    pub partition: PartitionId,
    /// The replica set before the move, primary first.
    pub from: Vec<String>,
    /// The replica set after the move, primary first.
    pub to: Vec<String>,
    /// The move's current state.
    pub state: MoveState,
    /// The estimated number of bytes to copy.
    pub bytes: u64,
    /// The percentage of bytes copied.
    #[serde(default)]
    pub percent: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_id_is_formatted_as_hex() {
        assert_eq!(OperationId(0xb57).to_string(), "0b57");
        assert_eq!("0b57".parse(), Ok(OperationId(0xb57)));
        assert_eq!(serde_json::to_string(&OperationId(0x12345)).expect("writes"), "\"12345\"");
        assert!(serde_json::from_str::<OperationId>("\"x\"").is_err());
    }

    fn a_plan() -> Plan {
        Plan {
            id: "0badcafe".into(),
            cluster: "c".into(),
            epoch: Epoch(4),
            kind: OperationKind::Rebalance,
            nodes: Vec::new(),
            by: Balance::Count,
            imbalance_before: 1.0,
            imbalance_after: 0.5,
            bytes: 1,
            to: None,
            moves: Vec::new(),
            shares: Vec::new(),
            warnings: vec!["n3 is down".into()],
        }
    }

    #[test]
    fn responses_round_trip_through_envelope() {
        let plan = crate::control::Envelope::new("Plan", a_plan());
        let text = serde_json::to_string(&plan).expect("writes");
        assert_eq!(serde_json::from_str::<crate::control::Envelope<Plan>>(&text).expect("reads"), plan);
        let status = OperationStatus {
            id: OperationId(7),
            kind: OperationKind::Drain,
            nodes: vec!["n1".into()],
            state: OperationState::Running,
            plan: "0badcafe".into(),
            started_unix_ms: 1,
            ended_unix_ms: None,
            pace: Pace::default(),
            held: None,
            why: None,
            moves_total: 1,
            moves_done: 0,
            moves_failed: 0,
            bytes_total: 5,
            bytes_done: 0,
            bytes_a_second: 0,
            p99_rise_us: -3,
            upgrade: None,
            snapshot: None,
            purpose: None,
            to: None,
            moving: Vec::new(),
            moves: Vec::new(),
            notes: Vec::new(),
        };
        let status = crate::control::Envelope::new("Operation", status);
        let text = serde_json::to_string(&status).expect("writes");
        assert_eq!(serde_json::from_str::<crate::control::Envelope<OperationStatus>>(&text).expect("reads"), status);
    }

    #[test]
    fn plan_with_unknown_field_is_rejected() {
        let whole = a_plan();
        let mut json = serde_json::to_value(&whole).expect("writes");
        assert_eq!(serde_json::from_value::<Plan>(json.clone()).expect("reads"), whole);
        json["move"] = serde_json::json!([]);
        assert!(serde_json::from_value::<Plan>(json).is_err());
    }
}
