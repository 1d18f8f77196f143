//! Applies the commands that start, advance and end operations.
//!
//! Only one operation runs at a time, and one snapshot beside it. Each step is a command from the metadata leader or an operator.
//! [`crate::operation`] decides on the next step, and this module checks that the step is allowed.

use super::{ChangeRefused, Configurations, Metadata};
use crate::failover::{Registry, StaleProposal};
use crate::snapshot::SnapshotStep;
use crate::snapshot::schedule::last_success;
use dcache_protocol::level::{LAST_SNAPSHOT, ONE_SERVER, STRICT_PAUSES};
use dcache_protocol::operation::{
    Move, MoveState, Note, Operation, OperationId, OperationKind, OperationState, Pace, Totals, Upgrade,
};
use dcache_protocol::snapshot::{Snapshot, SnapshotFile};
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, Incarnation, NodeId, NodeState, PartitionId, Share};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of operations retained, including the one in progress.
pub const OPERATIONS_MAX: usize = 16;

/// The parameters of a new operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Start {
    /// The kind of operation.
    pub kind: OperationKind,
    /// The nodes that the operation applies to.
    pub nodes: Vec<NodeId>,
    /// The ID of the plan.
    pub plan: String,
    /// The topology epoch that the plan was made for.
    pub topology: Epoch,
    /// The limits on the speed of moves.
    pub pace: Pace,
    /// The planned moves, in order.
    pub moves: Vec<Move>,
    /// The target version of an upgrade, the directory of a snapshot, `NEW_ROOT` for a CA rotation, or the new
    /// replica count, zone or partition count.
    #[serde(default)]
    pub to: Option<String>,
}

impl Start {
    /// Returns the partition count that the operation splits to, if it does.
    pub(super) fn split_target(&self) -> Option<u16> {
        self.kind.split_target(self.to.as_deref())
    }
}

/// A change to the operation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum OperationStep {
    /// Starts these moves. A move is skipped unless its partition still has the given version.
    Begin(Vec<(PartitionId, u64)>),
    /// Starts an attempt to split the partitions, for which all nodes pause.
    PrepareSplit,
    /// Ends moves in progress early.
    #[serde(rename = "takeBack")]
    CancelMoves {
        /// Each partition and its expected configuration version.
        moves: Vec<(PartitionId, u64)>,
        /// Whether the moves are retried later. Otherwise they are marked as failed.
        waits: bool,
        /// The reason, for the operation's notes.
        why: String,
    },
    /// Abandons moves that have not started.
    GiveUp {
        /// The partitions whose moves are abandoned.
        moves: Vec<PartitionId>,
        /// The reason, for the operation's notes.
        why: String,
    },
    /// Starts upgrading or restarting this node.
    #[serde(rename = "turn")]
    BeginNodeUpgrade(NodeId),
    /// Records that this node has been upgraded or restarted, and that its replicas are in sync.
    #[serde(rename = "turnOver")]
    EndNodeUpgrade(NodeId),
    /// Advances a snapshot.
    Snapshot(SnapshotStep),
    /// Records that these snapshot files are complete. Only release 0.3.0 and earlier ones propose this and the next step.
    Wrote(Vec<SnapshotFile>),
    /// Records that this node has written the snapshot's manifest.
    #[serde(rename = "told")]
    ManifestWritten(NodeId),
    /// Sets the reason why the operation is blocked, or clears it.
    Held(Option<String>),
    /// Stops starting new moves.
    Pause,
    /// Resumes a paused operation.
    Resume,
    /// Starts cancelling the operation.
    Cancel,
    /// Changes the limits on the speed of moves.
    Pace(Pace),
    /// Ends the operation. No move may be in progress.
    End {
        /// The final state.
        state: OperationState,
        /// The reason for a failure or cancellation.
        why: Option<String>,
    },
}

impl Metadata {
    /// Returns the operation in progress, if any, unless it is a snapshot that runs beside others.
    pub fn operation(&self) -> Option<&Operation> {
        let last = self.operations.values().rfind(|operation| !self.runs_beside(operation.kind))?;
        (!last.state.is_over()).then_some(last)
    }

    /// Returns the snapshot in progress, if any.
    pub fn snapshot_operation(&self) -> Option<&Operation> {
        let last = self.operations.values().rfind(|operation| operation.kind == OperationKind::Snapshot)?;
        (!last.state.is_over()).then_some(last)
    }

    /// Returns whether an operation of this kind depends neither on the topology nor on other operations.
    fn runs_beside(&self, kind: OperationKind) -> bool {
        kind == OperationKind::Snapshot && self.level >= ONE_SERVER
    }

    /// Returns the operation that [`Metadata::operation`] returns, or has returned last.
    fn last_operation_mut(&mut self) -> Option<&mut Arc<Operation>> {
        let id = self.operations.values().rfind(|operation| !self.runs_beside(operation.kind))?.id;
        self.operations.get_mut(&id)
    }

    pub(super) fn start(&mut self, start: &Start, at_unix_ms: u64) -> Result<(), ChangeRefused> {
        let runs_beside = self.runs_beside(start.kind);
        if let Some(running) = if runs_beside { self.snapshot_operation() } else { self.operation() } {
            return Err(ChangeRefused::OperationRuns { id: running.id, kind: running.kind });
        }
        if start.topology != self.topology && !runs_beside {
            return Err(ChangeRefused::Stale { planned: start.topology, now: self.topology });
        }
        let nodes = start.nodes.iter().chain(start.moves.iter().flat_map(|each| each.from.iter().chain(&each.to)));
        if let Some(node) = nodes.into_iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(ChangeRefused::Invalid(format!("node {node} does not exist")));
        }

        if start.kind == OperationKind::Secure {
            self.want_root(start.to.as_deref())?;
        }
        let share = match start.kind {
            OperationKind::Add => Some(Share::Full),
            OperationKind::Drain | OperationKind::Remove => Some(Share::Drained),
            OperationKind::Rebalance
            | OperationKind::Upgrade
            | OperationKind::Secure
            | OperationKind::Restart
            | OperationKind::Replicas
            | OperationKind::Zone
            | OperationKind::Snapshot => None,
        };
        for node in &start.nodes {
            self.nodes.entry(*node).and_modify(|record| record.share = share.unwrap_or(record.share));
            if start.kind == OperationKind::Zone
                && let Some(zone) = &start.to
            {
                self.assign_zone(*node, zone);
            }
        }

        self.last_operation += 1;
        let id = OperationId(self.last_operation);
        let operation = Operation {
            id,
            kind: start.kind,
            nodes: start.nodes.clone(),
            names: start.nodes.iter().filter_map(|node| Some(self.nodes.get(node)?.name.clone())).collect(),
            state: OperationState::Running,
            plan: start.plan.clone(),
            started_unix_ms: at_unix_ms,
            ended_unix_ms: None,
            pace: start.pace,
            held: None,
            why: None,
            upgrade: match start.kind {
                OperationKind::Upgrade => start.to.clone().map(|to| Upgrade { to, ..Upgrade::default() }),
                OperationKind::Restart => {
                    Some(Upgrade { before: self.processes_of(&start.nodes), ..Upgrade::default() })
                }
                _ => None,
            },
            snapshot: start.to.clone().filter(|_| start.kind == OperationKind::Snapshot).map(snapshot_in),
            to: start.to.clone().filter(|_| start.kind.changes_layout() || start.split_target().is_some()),
            moves: start.moves.clone(),
            totals: Totals::of(&start.moves),
            notes: Vec::new(),
        };
        self.operations.insert(id, Arc::new(operation));

        // Keep the last successful snapshot, so that a run of failures cannot hide when it was taken.
        let kept = last_success(self).filter(|_| self.level >= LAST_SNAPSHOT).map(|operation| operation.id);
        while self.operations.len() > OPERATIONS_MAX
            && let Some(oldest) = self.operations.values().find(|it| Some(it.id) != kept && it.state.is_over())
        {
            let id = oldest.id;
            self.operations.remove(&id);
        }
        Ok(())
    }

    fn processes_of(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Incarnation> {
        nodes.iter().filter_map(|node| Some((*node, self.nodes.get(node)?.incarnation))).collect()
    }

    pub(super) fn step_operation(
        &mut self,
        id: OperationId,
        step: &OperationStep,
        at_unix_ms: u64,
    ) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let is_secure = |operation: &Operation| {
            let is_continuation = matches!(operation.state, OperationState::Running | OperationState::Paused);
            operation.id == id && operation.kind == OperationKind::Secure && is_continuation
        };
        if matches!(step, OperationStep::Cancel) && self.operation().is_some_and(is_secure) {
            self.leave_links()?;
        }

        let Some(operation) = self.operations.get_mut(&id).map(Arc::make_mut) else {
            return Err(ChangeRefused::NoSuchOperation(id));
        };
        if operation.state.is_over() {
            return Err(ChangeRefused::OperationOver { id, state: operation.state });
        }

        let mut changed = 0;
        match step {
            OperationStep::Begin(_) if operation.state != OperationState::Running && self.level >= STRICT_PAUSES => {}
            OperationStep::PrepareSplit => return self.prepare_split(),
            OperationStep::Begin(moves) => changed += begin_moves(operation, &mut self.table, moves),
            OperationStep::CancelMoves { moves, waits, why } => {
                let cancelled = cancel_moves(operation, &mut self.table, &registry, moves, *waits);
                if let Some(text) = describe_partitions(&cancelled, "rolled back", why) {
                    note(operation, at_unix_ms, text);
                }
                changed += cancelled.len();
            }
            OperationStep::GiveUp { moves, why } => changed += abandon_moves(operation, moves, why, at_unix_ms),
            OperationStep::BeginNodeUpgrade(node) | OperationStep::EndNodeUpgrade(node) => {
                let name = self.nodes.get(node).map(|node| node.name.clone()).unwrap_or_default();
                let is_done = matches!(step, OperationStep::EndNodeUpgrade(_));
                record_node_upgrade(operation, *node, name, is_done, at_unix_ms)?;
                changed += 1;
            }
            OperationStep::Snapshot(step) => {
                changed += usize::from(step.apply(operation));
                if let (SnapshotStep::Restart { why, .. }, 1) = (step, changed) {
                    note(operation, at_unix_ms, format!("starting again: {why}"));
                }
            }
            OperationStep::Wrote(files) => changed += wrote(operation, files),
            OperationStep::ManifestWritten(node) => {
                if let Some(snapshot) = &mut operation.snapshot
                    && !snapshot.manifest_writers.contains(node)
                {
                    snapshot.manifest_writers.push(*node);
                    changed += 1;
                }
            }
            OperationStep::Held(held) => {
                changed += usize::from(operation.held != *held);
                if changed > 0 {
                    note(operation, at_unix_ms, held.clone().unwrap_or_else(|| "no longer waiting".into()));
                }
                operation.held.clone_from(held);
            }
            OperationStep::Pause | OperationStep::Resume | OperationStep::Cancel => {
                change_state(operation, id, step, at_unix_ms)?;
                changed += 1;
            }
            OperationStep::Pace(pace) => changed += set_pace(operation, *pace)?,
            OperationStep::End { state, why } => {
                end_operation(operation, *state, why.as_deref(), at_unix_ms)?;
                if *state == OperationState::Done {
                    self.replicas = new_replica_count(operation).or(self.replicas);
                }
                if *state == OperationState::Cancelled {
                    self.restore_shares(id);
                }
                changed += 1;
            }
        }

        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }

    /// Restores the shares of the nodes that the cancelled operation `id` applied to.
    fn restore_shares(&mut self, id: OperationId) {
        let operation = &self.operations[&id];

        // After a cancelled drain, the node keeps its remaining partitions and may receive more.
        if matches!(operation.kind, OperationKind::Drain | OperationKind::Remove) {
            for node in &operation.nodes {
                self.nodes.entry(*node).and_modify(|record| record.share = Share::Full);
            }
        }

        // After a cancelled add, nodes that received nothing go back to waiting to be added.
        if operation.kind == OperationKind::Add {
            for node in holding_nothing(&self.table, &operation.nodes) {
                self.nodes.entry(node).and_modify(|record| record.share = Share::Joined);
            }
        }
    }

    /// Records that the operation in progress is no longer waiting.
    pub(super) fn clear_hold(&mut self) {
        if let Some(operation) = self.last_operation_mut() {
            Arc::make_mut(operation).held = None;
        }
    }

    /// Adds a note to the operation in progress.
    pub(super) fn add_note(&mut self, at_unix_ms: u64, text: String) {
        if let Some(operation) = self.last_operation_mut() {
            note(Arc::make_mut(operation), at_unix_ms, text);
        }
    }

    /// Marks the moves of `partitions` as done.
    pub(super) fn note_settled(&mut self, partitions: impl Iterator<Item = PartitionId>) {
        let Some(operation) = self.last_operation_mut() else { return };
        for partition in partitions {
            let operation = Arc::make_mut(operation);
            if let Some(planned) = of(operation, partition, MoveState::Moving) {
                planned.state = MoveState::Done;
            }
        }
    }

    /// Replaces the node `gone` with `by` throughout the operation in progress.
    pub(super) fn replace_in_operation(&mut self, gone: NodeId, by: NodeId) {
        let last = self.last_operation_mut();
        let Some(operation) = last.filter(|last| !last.state.is_over()).map(Arc::make_mut) else { return };

        let lists = operation.moves.iter_mut().flat_map(|each| [&mut each.from, &mut each.to]);
        let turns =
            operation.upgrade.iter_mut().flat_map(|upgrade| upgrade.done.iter_mut().chain(&mut upgrade.current));
        for node in lists.flatten().chain(&mut operation.nodes).chain(turns) {
            if *node == gone {
                *node = by;
            }
        }
    }

    /// Sets whether `node` is eligible for partitions, is drained, or is waiting to be added.
    pub(super) fn set_share(&mut self, node: NodeId, share: Share) -> Result<(), ChangeRefused> {
        if let Some(running) = self.operation().filter(|running| running.nodes.contains(&node)) {
            return Err(ChangeRefused::OperationRuns { id: running.id, kind: running.kind });
        }
        let Some(record) = self.nodes.get_mut(&node) else { return Err(ChangeRefused::NoSuchNode(node)) };
        if record.share == share {
            return Err(ChangeRefused::NoChange);
        }
        record.share = share;
        Ok(())
    }

    pub(super) fn set_maintenance(&mut self, node: NodeId, until_unix_ms: u64) -> Result<(), ChangeRefused> {
        let Some(record) = self.nodes.get_mut(&node) else { return Err(ChangeRefused::NoSuchNode(node)) };
        if record.maintenance_until_unix_ms == until_unix_ms {
            return Err(ChangeRefused::NoChange);
        }
        record.maintenance_until_unix_ms = until_unix_ms;
        Ok(())
    }

    pub(super) fn set_stopping(&mut self, node: NodeId, incarnation: Incarnation) -> Result<(), ChangeRefused> {
        let known = self.nodes.get_mut(&node).filter(|known| known.incarnation == incarnation);
        let Some(record) = known else { return Err(ChangeRefused::NoSuchNode(node)) };
        if std::mem::replace(&mut record.is_stopping, true) { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }

    /// Removes a node from the cluster. A node that holds partitions must be down, and `loses` must be set if it is the
    /// last in-sync holder of any of them.
    pub(super) fn remove_node(&mut self, node: NodeId, loses: bool) -> Result<(), ChangeRefused> {
        let Some(record) = self.nodes.get(&node) else { return Err(ChangeRefused::NoSuchNode(node)) };
        let is_up = record.state == NodeState::Up;
        let name = record.name.clone();
        if let Some(running) = self.operation()
            && running.moves.iter().any(|each| each.from.contains(&node) || each.to.contains(&node))
            && !running.nodes.contains(&node)
        {
            return Err(ChangeRefused::OperationRuns { id: running.id, kind: running.kind });
        }

        let held: Vec<usize> = (0..self.table.len()).filter(|p| self.table[*p].replicas.contains(&node)).collect();
        if is_up && !held.is_empty() {
            return Err(ChangeRefused::Invalid(format!("{name} still holds {}", counted(held.len(), "partition"))));
        }
        let is_last = |p: &&usize| self.table[**p].in_sync.iter().all(|member| member.node == node);
        let last = held.iter().filter(is_last).count();
        if last > 0 && !loses {
            return Err(ChangeRefused::LastReplicas { name, partitions: last as u64 });
        }

        self.nodes.remove(&node);
        let registry = self.registry();
        let keeps_files = self.keeps_files_of_removed();
        for partition in held {
            let heir = self.nodes.values().find(|node| node.state == NodeState::Up && node.share == Share::Full);
            let partition = &mut self.table[partition];
            partition.forget(node, heir.map(|node| node.id));
            if keeps_files {
                partition.await_files();
            }
            super::disk_recovery::recover(partition, &registry, keeps_files);
        }
        Ok(())
    }
}

/// Returns the replica count that `operation` establishes, if it changes the count.
pub(super) fn new_replica_count(operation: &Operation) -> Option<u8> {
    operation.to.as_ref().filter(|_| operation.kind == OperationKind::Replicas)?.parse().ok()
}

/// Starts the waiting moves whose partitions still have the given versions, and returns the number started.
fn begin_moves(operation: &mut Operation, table: &mut Configurations, moves: &[(PartitionId, u64)]) -> usize {
    let mut changed = 0;
    for (partition, version) in moves {
        let Some(planned) = waiting(operation, *partition) else { continue };
        let Some(held) = table.get_mut(partition.index()) else { continue };
        if held.begin_move(*version, &planned.to) == Ok(()) {
            planned.state = MoveState::Moving;
            changed += 1;
        }
    }
    changed
}

/// Rolls back moves in progress, and returns their partitions. If `waits` is set, the moves are retried later.
fn cancel_moves(
    operation: &mut Operation,
    table: &mut Configurations,
    registry: &Registry,
    moves: &[(PartitionId, u64)],
    waits: bool,
) -> Vec<PartitionId> {
    let mut cancelled = Vec::new();
    for (partition, version) in moves {
        let Some(planned) = of(operation, *partition, MoveState::Moving) else { continue };
        let Some(held) = table.get_mut(partition.index()) else { continue };
        let is_there = held.moving.is_none();
        if !is_there && held.end_move(*version, registry) == Err(StaleProposal) {
            continue;
        }

        planned.state = if waits { MoveState::Waiting } else { MoveState::Failed };
        cancelled.push(*partition);
    }
    cancelled
}

/// Marks waiting moves as failed, and returns the number marked.
fn abandon_moves(operation: &mut Operation, moves: &[PartitionId], why: &str, at_unix_ms: u64) -> usize {
    let mut failed = Vec::new();
    for partition in moves {
        let Some(planned) = waiting(operation, *partition) else { continue };
        planned.state = MoveState::Failed;
        failed.push(*partition);
    }

    if let Some(text) = describe_partitions(&failed, "abandoned", why) {
        note(operation, at_unix_ms, text);
    }
    failed.len()
}

/// Records that the upgrade or restart of `node` has begun or, if `is_done` is set, has finished.
fn record_node_upgrade(
    operation: &mut Operation,
    node: NodeId,
    name: String,
    is_done: bool,
    at_unix_ms: u64,
) -> Result<(), ChangeRefused> {
    let Some(upgrade) = &mut operation.upgrade else {
        return Err(ChangeRefused::Invalid("the operation is not an upgrade".into()));
    };

    // A node that reverted to another build is upgraded again.
    upgrade.done.retain(|done| *done != node);
    let text = if is_done {
        upgrade.current = None;
        upgrade.done.push(node);
        match upgrade.to.as_str() {
            "" => format!("{name} has restarted"),
            version => format!("{name} runs {version}"),
        }
    } else {
        upgrade.current = Some(node);
        format!("{name}: in progress")
    };

    if !operation.nodes.contains(&node) {
        // The node joined with an old build after the upgrade started.
        operation.nodes.push(node);
        operation.names.push(name);
    }
    operation.held = None;
    note(operation, at_unix_ms, text);
    Ok(())
}

/// Applies a `Pause`, `Resume` or `Cancel` step.
fn change_state(
    operation: &mut Operation,
    id: OperationId,
    step: &OperationStep,
    at_unix_ms: u64,
) -> Result<(), ChangeRefused> {
    let (state, text) = match (step, operation.state) {
        (OperationStep::Pause, OperationState::Running) => (OperationState::Paused, "paused"),
        (OperationStep::Resume, OperationState::Paused) => (OperationState::Running, "resumed"),
        (OperationStep::Cancel, OperationState::Running | OperationState::Paused) => {
            let text = match operation.kind {
                OperationKind::Upgrade => "cancelled: every node keeps its current build",
                OperationKind::Secure => "cancelled: peer connections keep their previous security settings",
                OperationKind::Restart => "cancelled: no more nodes will be restarted",
                OperationKind::Snapshot => "cancelled: files already written are deleted",
                _ => "cancelled: moves that have not switched over are rolled back",
            };
            (OperationState::Cancelling, text)
        }
        // A repeated request changes nothing. Pausing or resuming during a cancellation is refused.
        (OperationStep::Pause, OperationState::Paused) | (OperationStep::Resume, OperationState::Running) => {
            return Err(ChangeRefused::NoChange);
        }
        (OperationStep::Cancel, OperationState::Cancelling) => return Err(ChangeRefused::NoChange),
        (_, state) => return Err(ChangeRefused::OperationOver { id, state }),
    };

    // Frozen keys would fill the nodes' memory during a pause.
    crate::snapshot::drop_capture(operation);

    operation.state = state;
    operation.held = None;
    note(operation, at_unix_ms, text.into());
    Ok(())
}

/// Validates and sets the pace. Returns 1 if it changed, and 0 otherwise.
fn set_pace(operation: &mut Operation, pace: Pace) -> Result<usize, ChangeRefused> {
    if !(1..=Pace::MAX_CONCURRENT_MOVES).contains(&pace.moves_at_once) {
        let why =
            format!("the maximum number of concurrent moves must be between 1 and {}", Pace::MAX_CONCURRENT_MOVES);
        return Err(ChangeRefused::Invalid(why));
    }

    let changed = usize::from(operation.pace != pace);
    operation.pace = pace;
    Ok(changed)
}

/// Puts the operation in its final `state`, and replaces its moves with their totals.
fn end_operation(
    operation: &mut Operation,
    state: OperationState,
    why: Option<&str>,
    at_unix_ms: u64,
) -> Result<(), ChangeRefused> {
    if !state.is_over() || operation.count(MoveState::Moving) > 0 {
        return Err(ChangeRefused::Invalid("the operation still has moves in progress".into()));
    }

    operation.totals = Totals::of(&operation.moves);
    operation.moves = Vec::new();
    if let Some(snapshot) = &mut operation.snapshot {
        *snapshot = snapshot_in(std::mem::take(&mut snapshot.dir));
    }
    operation.state = state;
    operation.held = None;
    operation.why = why.map(str::to_owned);
    operation.ended_unix_ms = Some(at_unix_ms);
    if state == OperationState::Cancelled {
        // Cancelled moves do not count as failures.
        operation.totals.failed = 0;
    }
    Ok(())
}

/// Returns the nodes in `nodes` that are in no replica set.
fn holding_nothing(table: &Configurations, nodes: &[NodeId]) -> Vec<NodeId> {
    let holds_nothing = |node: &&NodeId| !table.iter().any(|partition| partition.replicas.contains(node));
    nodes.iter().filter(holds_nothing).copied().collect()
}

fn snapshot_in(dir: String) -> Snapshot {
    Snapshot { dir, ..Snapshot::default() }
}

/// Records completed snapshot files, and returns the number that are new or changed.
fn wrote(operation: &mut Operation, files: &[SnapshotFile]) -> usize {
    let Some(snapshot) = &mut operation.snapshot else { return 0 };
    let mut changed = 0;
    for file in files {
        let Some(part) = operation.moves.get_mut(file.partition.index()) else { continue };
        part.state = MoveState::Done;
        changed += usize::from(snapshot.files.insert(file.partition, file.clone()).as_ref() != Some(file));
    }
    if changed > 0 {
        // Manifests written earlier list a different set of files.
        snapshot.manifest_writers.clear();
    }
    changed
}

fn of(operation: &mut Operation, partition: PartitionId, state: MoveState) -> Option<&mut Move> {
    operation.moves.iter_mut().find(|planned| planned.partition == partition && planned.state == state)
}

fn waiting(operation: &mut Operation, partition: PartitionId) -> Option<&mut Move> {
    of(operation, partition, MoveState::Waiting)
}

fn describe_partitions(partitions: &[PartitionId], what: &str, why: &str) -> Option<String> {
    match partitions {
        [] => None,
        [one] => Some(format!("move of partition {one} {what}: {why}")),
        [first, ..] => {
            Some(format!("{} {what} (partition {first} and others): {why}", counted(partitions.len(), "move")))
        }
    }
}

fn note(operation: &mut Operation, at_unix_ms: u64, text: String) {
    if operation.notes.last().is_some_and(|last| last.text == text) {
        return;
    }
    if operation.notes.len() >= Operation::NOTES_MAX {
        operation.notes.remove(0);
    }
    operation.notes.push(Note { at_unix_ms, text });
}
