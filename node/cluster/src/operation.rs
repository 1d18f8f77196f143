//! Drives the operation in progress: decides which moves start or roll back, and when the operation waits or ends.
//!
//! [`Operations::step`] runs on the metadata leader and returns commands to propose. Each command is validated when it
//! is applied.
//!
//! ```text
//! waiting ── its nodes are up and have capacity ─► moving ── the partition settles ─► done
//!    ▲                                               │
//!    └── a target node is down for a while ──────────┤
//!      cancelled, or a target is removed or full ────┴─► failed: the move is rolled back
//! ```
//!
//! All durable state is in the metadata, so a new leader resumes where the previous one stopped. Only state that can be
//! rediscovered is kept here: how long each node has been down, and the current throttle.
//!
//! A move is defined by its target nodes, never by the partition's current location. The current primary completes it,
//! even after a failover.
//!
//! If the clients' p99 latency has risen since the start of the operation by more than the pace allows, the number of
//! concurrent moves is halved, down to zero. Otherwise it grows by one at each check (additive increase, multiplicative
//! decrease; V. Jacobson, "Congestion avoidance and control", SIGCOMM 1988).
//!
//! Moves start in rounds. All nodes start as many moves as they may at the same time, so that the resulting metadata
//! changes are batched. Small moves count in proportion to their size ([`Pace::cost`]).
//!
//! A rebalance that splits the partitions does so before its first move (`operation/split.rs`).
//!
//! [`crate::plan`] decides which partitions move, and [`crate::replication`] moves a single partition.

mod split;

use crate::failover::Configuration;
use crate::metadata::{Command, Metadata, OperationStep};
use crate::repair::{Members, leaving_nodes, quorum_depends_on};
use dcache_protocol::operation::{Move, MoveState, Operation, OperationId, OperationKind, OperationState, Pace};
use dcache_protocol::text::{counted, counted_as};
use dcache_protocol::{NodeId, NodeState, PartitionId, Share};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which a target node may be down before its moves are rolled back. They are retried when it returns.
const AWAY_MAX: Duration = Duration::from_secs(5);

/// Time for which a target node may be down before its moves are abandoned.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);

/// Minimum interval between adjustments of the throttle.
const ADAPT_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of moves that one command starts.
const BEGIN_MAX: usize = 256;

/// Time for which a target node may decline data before its moves fail. Other moves may free its memory meanwhile.
const OUT_OF_MEMORY_TIMEOUT: Duration = Duration::from_secs(20);

/// The current strain on the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// The highest recent p99 latency of any node, in microseconds, or `None` if unknown.
    pub p99_us: Option<u64>,
    /// The nodes that have no memory for some of their replicas.
    pub full_nodes: BTreeSet<NodeId>,
}

/// The leader's volatile state for the operation in progress.
#[derive(Debug, Default)]
pub struct Operations {
    of: Option<OperationId>,
    away_since: BTreeMap<NodeId, Duration>,
    /// The time since which each running move has been waiting for a node that is out of memory.
    blocked_since: BTreeMap<PartitionId, Duration>,
    calm_p99_us: Option<u64>,
    /// The throttled limit on concurrent moves per node. If `None`, the limit from the operation's pace applies.
    allowed: Option<u16>,
    adapted_at: Duration,
    /// The start of the last round of moves.
    last_turn: Option<Duration>,
    /// The minimum interval between rounds at the operation's current pace.
    turn_interval: Duration,
    split: split::SplitAttempts,
}

impl Operations {
    /// Discards all state. Called when this node is no longer the leader.
    pub fn follow(&mut self) {
        *self = Operations::default();
    }

    /// Returns the rise in client p99 latency, in microseconds, since the operation started or this node became the
    /// leader.
    pub fn p99_rise_us(&self, pressure: &Pressure) -> i64 {
        match (pressure.p99_us, self.calm_p99_us) {
            (Some(now), Some(calm)) => now as i64 - calm as i64,
            _ => 0,
        }
    }

    /// Returns the time until the next round of moves may start, or zero if it is due.
    pub fn until_turn(&self, now: Duration) -> Duration {
        self.last_turn.map_or(Duration::ZERO, |last| (last + self.turn_interval).saturating_sub(now))
    }

    /// Returns the commands to propose now. While an operation is in progress, call this frequently and after every
    /// metadata change.
    pub fn step(&mut self, now: Duration, metadata: &Metadata, members: &Members, pressure: &Pressure) -> Vec<Command> {
        let Some(operation) = metadata.operation() else {
            self.follow();
            return Vec::new();
        };
        if self.of != Some(operation.id) {
            *self = Operations { of: Some(operation.id), calm_p99_us: pressure.p99_us, ..Operations::default() };
        }

        let is_down = |node: &NodeId| metadata.nodes.get(node).is_none_or(|node| node.state == NodeState::Down);
        self.away_since.retain(|node, _| is_down(node));
        let mut goals: Vec<NodeId> = operation.moves.iter().flat_map(|each| each.to.iter().copied()).collect();
        goals.sort();
        goals.dedup();
        for node in goals.into_iter().filter(is_down) {
            self.away_since.entry(node).or_insert(now);
        }
        self.turn_interval = operation.pace.turn();
        self.adapt(now, operation, pressure);

        let id = operation.id;
        let steps = match operation.state {
            // These operations have no moves. The server crate proposes their steps.
            _ if matches!(operation.kind, OperationKind::Upgrade | OperationKind::Secure | OperationKind::Restart)
                && operation.state != OperationState::Cancelling =>
            {
                Vec::new()
            }
            _ if operation.kind == OperationKind::Snapshot => Vec::new(),
            OperationState::Cancelling => self.cancel(operation, metadata),
            _ if metadata.wanted_split().is_some() => {
                self.split.step(now, metadata, operation).map(NextAction::Step).into_iter().collect()
            }
            _ => self.resume(now, operation, metadata, members, pressure),
        };
        steps.into_iter().map(|step| self.command(id, step)).collect()
    }

    fn command(&self, operation: OperationId, step: NextAction) -> Command {
        match step {
            NextAction::Step(step) => Command::StepOperation { operation, step },
            NextAction::Remove(node) => Command::RemoveNode { node, loses: false },
        }
    }

    fn adapt(&mut self, now: Duration, operation: &Operation, pressure: &Pressure) {
        let guard = operation.pace.guard_p99_us;
        let most = operation.pace.moves_at_once;
        if self.calm_p99_us.is_none() {
            self.calm_p99_us = pressure.p99_us;
        }

        if guard == 0 || pressure.p99_us.is_none() {
            self.allowed = None;
            return;
        }
        if now.saturating_sub(self.adapted_at) < ADAPT_INTERVAL {
            return;
        }

        self.adapted_at = now;
        let allowed = self.allowed.unwrap_or(most);
        let next = if self.p99_rise_us(pressure) > guard as i64 { allowed / 2 } else { allowed + 1 };
        self.allowed = Some(next).filter(|next| *next < most);
    }

    fn resume(
        &mut self,
        now: Duration,
        operation: &Operation,
        metadata: &Metadata,
        members: &Members,
        pressure: &Pressure,
    ) -> Vec<NextAction> {
        let mut steps = self.fail_moves_to_full_nodes(now, operation, metadata, pressure);
        let away = |node: &NodeId| self.away_since.get(node).map(|since| now.saturating_sub(*since));
        let longest_away = |each: &Move| each.to.iter().filter_map(|node| Some((away(node)?, *node))).max();
        let name = |node: NodeId| metadata.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
        // Roll back running moves whose target was removed or has been down for `AWAY_MAX`.
        for (each, partition) in of_state(operation, metadata, MoveState::Moving) {
            let Some((long, node)) = longest_away(each) else {
                // Removing a source node ends the partition's move, so it must be started again.
                if partition.moving.is_none() {
                    let why = "a source node is no longer in the cluster".into();
                    push_cancel_move(&mut steps, (each.partition, partition.version), true, why);
                }
                continue;
            };
            let is_gone = !metadata.nodes.contains_key(&node);
            if long >= AWAY_MAX || is_gone || partition.moving.is_none() {
                let why = format!("{} is {}", name(node), if is_gone { "no longer in the cluster" } else { "down" });
                push_cancel_move(&mut steps, (each.partition, partition.version), !is_gone, why);
            }
        }
        // Abandon waiting moves whose target was removed or has been down too long.
        for (each, _) in of_state(operation, metadata, MoveState::Waiting) {
            let gone = each.to.iter().find(|node| !metadata.nodes.contains_key(node));
            let lost = longest_away(each).filter(|(long, _)| *long >= GIVE_UP_AFTER).map(|(_, node)| node);
            let why = match (gone.copied(), lost) {
                (Some(node), _) => format!("{} is no longer in the cluster", name(node)),
                (None, Some(node)) => format!("{} has been down too long", name(node)),
                (None, None) => continue,
            };
            push_give_up(&mut steps, each.partition, why);
        }
        if !steps.is_empty() {
            return steps;
        }

        let is_in_progress = |each: &Move| matches!(each.state, MoveState::Waiting | MoveState::Moving);
        let has_moves = operation.moves.iter().any(is_in_progress);
        if !has_moves && let Some(why) = quorum_hold(metadata, members) {
            if operation.held.as_ref() != Some(&why) {
                steps.push(NextAction::Step(OperationStep::Held(Some(why))));
            }
            return steps;
        }

        if operation.state == OperationState::Running {
            let (begin, held) = self.begin(now, operation, metadata, pressure);
            if !begin.is_empty() {
                self.last_turn = Some(now);
                steps.push(NextAction::Step(OperationStep::Begin(begin)));
            }
            if operation.held != held {
                steps.push(NextAction::Step(OperationStep::Held(held)));
            }
        }
        if !has_moves {
            steps.extend(end(operation, metadata));
        }
        steps
    }

    /// Returns the steps that end all moves to a node which has been unable to store one of them for too long.
    fn fail_moves_to_full_nodes(
        &mut self,
        now: Duration,
        operation: &Operation,
        metadata: &Metadata,
        pressure: &Pressure,
    ) -> Vec<NextAction> {
        let full_target = |each: &Move, partition: &Configuration| {
            let is_in_sync = |node: &NodeId| partition.in_sync.iter().any(|member| member.node == *node);
            each.to.iter().copied().find(|node| pressure.full_nodes.contains(node) && !is_in_sync(node))
        };

        let before = std::mem::take(&mut self.blocked_since);
        let mut exhausted = None;
        for (each, partition) in of_state(operation, metadata, MoveState::Moving) {
            if let Some(node) = full_target(each, partition) {
                let since = before.get(&each.partition).copied().unwrap_or(now);
                self.blocked_since.insert(each.partition, since);
                if now >= since + OUT_OF_MEMORY_TIMEOUT {
                    exhausted = metadata.nodes.get(&node);
                }
            }
        }

        let mut steps = Vec::new();
        let Some(node) = exhausted else { return steps };
        let why = format!("{} has no memory for keys that must not be evicted", node.name);
        let is_blocked = |(each, partition): &(&Move, &Configuration)| full_target(each, partition) == Some(node.id);

        for (each, _) in of_state(operation, metadata, MoveState::Waiting).filter(is_blocked) {
            push_give_up(&mut steps, each.partition, why.clone());
        }
        for (each, partition) in of_state(operation, metadata, MoveState::Moving).filter(is_blocked) {
            push_cancel_move(&mut steps, (each.partition, partition.version), false, why.clone());
        }
        steps
    }

    /// Returns the moves to start now. If no move is running or can start, also returns the reason.
    fn begin(
        &self,
        now: Duration,
        operation: &Operation,
        metadata: &Metadata,
        pressure: &Pressure,
    ) -> (Vec<(PartitionId, u64)>, Option<String>) {
        let concurrency = u64::from(self.allowed.unwrap_or(operation.pace.moves_at_once));
        let is_turn = self.until_turn(now).is_zero();
        let mut busy: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut begin = Vec::new();
        for (each, partition) in of_state(operation, metadata, MoveState::Moving) {
            let cost = operation.pace.cost(each.bytes);
            for node in parts_of(each, partition) {
                *busy.entry(node).or_default() += cost;
            }
        }

        let mut is_any = !busy.is_empty();
        let mut held = None;
        for (each, partition) in of_state(operation, metadata, MoveState::Waiting) {
            if let Some(node) = each.to.iter().find(|node| self.away_since.contains_key(node)) {
                let name = metadata.nodes.get(node).map(|node| node.name.clone()).unwrap_or_default();
                held.get_or_insert(format!("{name} is down"));
                continue;
            }
            if partition.primary.is_none() {
                held.get_or_insert(format!(
                    "partition {} is unavailable until an in-sync node returns",
                    each.partition
                ));
                continue;
            }
            if concurrency == 0 {
                let rise = self.p99_rise_us(pressure) as f64 / 1000.0;
                let allowed = operation.pace.guard_p99_us as f64 / 1000.0;
                held.get_or_insert(format!("client p99 latency rose by {rise:.1} ms; the limit is {allowed:.1} ms"));
                continue;
            }

            let parts = parts_of(each, partition);
            let cost = operation.pace.cost(each.bytes);
            let is_full =
                |node: &NodeId| busy.get(node).is_some_and(|busy| busy + cost > concurrency * Pace::BATCH_BYTES);
            if !is_turn {
                is_any = true;
            } else if begin.len() < BEGIN_MAX && partition.moving.is_none() && !parts.iter().any(is_full) {
                for node in parts {
                    *busy.entry(node).or_default() += cost;
                }
                begin.push((each.partition, partition.version));
                is_any = true;
            }
        }

        (begin, held.filter(|_| !is_any))
    }

    fn cancel(&self, operation: &Operation, metadata: &Metadata) -> Vec<NextAction> {
        let mut steps = Vec::new();
        let mut is_any = false;
        for (each, partition) in of_state(operation, metadata, MoveState::Moving) {
            is_any = true;
            // A move that has already switched over to a new node is left to complete, unless a target node is down.
            let can_go_back = partition.primary.is_some_and(|primary| {
                partition.moving.as_ref().is_none_or(|moving| moving.from.contains(&primary.node))
            });
            let is_away = each.to.iter().any(|node| self.away_since.contains_key(node));
            if can_go_back || is_away {
                push_cancel_move(&mut steps, (each.partition, partition.version), false, "cancelled".into());
            }
        }

        if !is_any {
            let done = operation.count(MoveState::Done);
            let why = Some(format!("by an operator; {done} of {} moves had completed", operation.moves.len()));
            steps.push(NextAction::Step(OperationStep::End { state: OperationState::Cancelled, why }));
        }
        steps
    }
}

enum NextAction {
    Step(OperationStep),
    Remove(NodeId),
}

fn of_state<'a>(
    operation: &'a Operation,
    metadata: &'a Metadata,
    state: MoveState,
) -> impl Iterator<Item = (&'a Move, &'a Configuration)> {
    let moves = operation.moves.iter().filter(move |each| each.state == state);
    moves.filter_map(|each| Some((each, metadata.table.get(each.partition.index())?)))
}

/// Returns the nodes involved in a move: the source, and the nodes that gain or drop the partition.
fn parts_of(each: &Move, partition: &Configuration) -> BTreeSet<NodeId> {
    let before = partition.moving.as_ref().map_or(&partition.replicas, |moving| &moving.from);
    let differ = |some: &[NodeId], others: &[NodeId]| -> Vec<NodeId> {
        some.iter().filter(|node| !others.contains(node)).copied().collect()
    };
    let changed = differ(&each.to, before).into_iter().chain(differ(before, &each.to));
    partition.holder().into_iter().chain(changed).collect()
}

fn push_cancel_move(steps: &mut Vec<NextAction>, each: (PartitionId, u64), again: bool, reason: String) {
    let same = steps.iter_mut().find_map(|step| match step {
        NextAction::Step(OperationStep::CancelMoves { moves, waits, why }) if *waits == again && *why == reason => {
            Some(moves)
        }
        _ => None,
    });
    match same {
        Some(moves) => moves.push(each),
        None => {
            steps.push(NextAction::Step(OperationStep::CancelMoves { moves: vec![each], waits: again, why: reason }))
        }
    }
}

fn push_give_up(steps: &mut Vec<NextAction>, partition: PartitionId, reason: String) {
    let same = steps.iter_mut().find_map(|step| match step {
        NextAction::Step(OperationStep::GiveUp { moves, why }) if *why == reason => Some(moves),
        _ => None,
    });
    match same {
        Some(moves) => moves.push(partition),
        None => steps.push(NextAction::Step(OperationStep::GiveUp { moves: vec![partition], why: reason })),
    }
}

/// Returns the reason why the drained nodes cannot be removed yet, if their votes are still needed.
fn quorum_hold(metadata: &Metadata, members: &Members) -> Option<String> {
    let leaving = leaving_nodes(metadata);
    if !quorum_depends_on(&leaving, metadata, members) {
        return None;
    }

    let names: Vec<&str> = leaving.iter().map(|node| metadata.nodes[node].name.as_str()).collect();
    Some(format!("the quorum still depends on {}", names.join(", ")))
}

/// Returns the final steps of an operation whose moves have all completed or failed.
fn end(operation: &Operation, metadata: &Metadata) -> Vec<NextAction> {
    let failed = operation.count(MoveState::Failed);
    let lacks = |node: &NodeId| metadata.table.iter().filter(|partition| partition.replicas.contains(node)).count();
    let is_emptied = matches!(operation.kind, OperationKind::Drain | OperationKind::Remove);
    let left: usize = operation.nodes.iter().filter(|_| is_emptied).map(lacks).sum();
    let why = match (failed, left) {
        (0, 0) => None,
        (_, 0) => Some(format!("{failed} of {} failed", counted(operation.moves.len(), "move"))),
        // A move failed, or the plan missed partitions, such as those assigned by a concurrent failover or repair.
        (_, left) => {
            Some(format!("{} on the drained nodes", counted_as(left, "partition remains", "partitions remain")))
        }
    };

    let state = if why.is_some() { OperationState::Failed } else { OperationState::Done };

    let mut steps = Vec::new();
    if operation.kind == OperationKind::Remove && state == OperationState::Done {
        let is_member = |node: &&NodeId| metadata.nodes.get(node).is_some_and(|node| node.share == Share::Drained);
        steps.extend(operation.nodes.iter().filter(is_member).map(|node| NextAction::Remove(*node)));
        if !steps.is_empty() {
            return steps;
        }
    }
    steps.push(NextAction::Step(OperationStep::End { state, why }));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Start;
    use crate::metadata::tests::{cluster, node};
    use crate::plan;
    use dcache_protocol::level;
    use dcache_protocol::operation::PlanRequest;

    /// Returns a cluster of three nodes with an operation in progress that adds a fourth.
    fn growing(pace: Pace) -> Metadata {
        let mut metadata = cluster(3);
        metadata.apply(&Command::Register { node: node(4, 1) }, 0).expect("a new node");
        with_operation(metadata, OperationKind::Add, pace)
    }

    /// Starts an operation on the fourth node.
    fn with_operation(mut metadata: Metadata, kind: OperationKind, pace: Pace) -> Metadata {
        let request = PlanRequest { nodes: vec!["n4".into()], ..PlanRequest::of(kind) };
        let plan = plan::plan(&metadata, &plan::Load::default(), &request).expect("a plan");
        let moves = plan::check(&plan, &metadata).expect("the plan is current");
        let moves = moves.into_iter().map(|each| Move { bytes: Pace::BATCH_BYTES, ..each }).collect();
        let start = Start {
            kind: plan.kind,
            nodes: vec![NodeId(4)],
            plan: plan.id,
            topology: plan.epoch,
            pace,
            moves,
            to: None,
        };
        metadata.apply(&Command::StartOperation { start }, 0).expect("no operation is in progress");
        metadata
    }

    /// Steps through the milliseconds in `ms`, and returns when moves started and how many. Each move is rolled back
    /// immediately so that it can start again.
    fn begun(metadata: &mut Metadata, ms: std::ops::Range<u64>) -> Vec<(u64, usize)> {
        let (mut operations, mut begun) = (Operations::default(), Vec::new());
        for ms in ms {
            for command in
                operations.step(Duration::from_millis(ms), metadata, &Members::default(), &Pressure::default())
            {
                metadata.apply(&command, 0).expect("the proposal is valid");
                let Command::StepOperation { operation, step: OperationStep::Begin(moves) } = command else { continue };
                begun.push((ms, moves.len()));
                let moves = moves.iter().map(|(number, _)| (*number, metadata.table[number.index()].version)).collect();
                let step = OperationStep::CancelMoves { moves, waits: true, why: String::new() };
                metadata.apply(&Command::StepOperation { operation, step }, 0).expect("the moves are in progress");
            }
        }
        begun
    }

    #[test]
    fn pause_overtakes_a_proposed_move() {
        // Older nodes start the move, and all nodes must apply the log alike.
        for (level, is_started) in [(level::STRICT_PAUSES, false), (level::STRICT_PAUSES - 1, true)] {
            let mut metadata = Metadata { level, ..growing(Pace::default()) };
            metadata.nodes.entry(NodeId(1)).and_modify(|record| record.level = level);

            let now = Duration::from_secs(1);
            let proposed = Operations::default().step(now, &metadata, &Members::default(), &Pressure::default());

            let operation = metadata.operation().expect("in progress").id;
            metadata.apply(&Command::StepOperation { operation, step: OperationStep::Pause }, 0).expect("running");
            for command in proposed {
                _ = metadata.apply(&command, 0);
            }

            assert_eq!(metadata.table.iter().any(|partition| partition.moving.is_some()), is_started);
        }
    }

    #[test]
    fn moves_restart_after_their_source_is_forgotten() {
        let pace = Pace { rate_bytes: 0, moves_at_once: 1, guard_p99_us: 0 };
        let mut metadata = with_operation(cluster(4), OperationKind::Drain, pace);
        let mut operations = Operations::default();
        let mut is_moving_after = |metadata: &mut Metadata, seconds: std::ops::Range<u64>| {
            for now in seconds.map(Duration::from_secs) {
                for command in operations.step(now, metadata, &Members::default(), &Pressure::default()) {
                    metadata.apply(&command, 0).expect("the proposal is valid");
                }
            }
            let operation = metadata.operation().expect("in progress");
            let mut running = of_state(operation, metadata, MoveState::Moving);
            operation.count(MoveState::Moving) > 0 && running.all(|(_, partition)| partition.moving.is_some())
        };
        assert!(is_moving_after(&mut metadata, 1..2));
        metadata.apply(&Command::Expire { node: NodeId(4), incarnation: node(4, 1).incarnation }, 0).expect("up");
        metadata.apply(&Command::RemoveNode { node: NodeId(4), loses: true }, 0).expect("down");
        assert!(is_moving_after(&mut metadata, 2..4));
    }

    #[test]
    fn moves_to_a_full_node_fail_in_the_end() {
        let mut metadata = growing(Pace::default());
        let mut operations = Operations::default();
        let pressure = Pressure { p99_us: None, full_nodes: [NodeId(4)].into() };
        let is_assigned = |metadata: &Metadata| metadata.table.iter().any(|each| each.replicas.contains(&NodeId(4)));

        for now in (1..30).map(Duration::from_secs) {
            for command in operations.step(now, &metadata, &Members::default(), &pressure) {
                metadata.apply(&command, 0).expect("the proposal is valid");
            }
            assert!(is_assigned(&metadata) || now > OUT_OF_MEMORY_TIMEOUT, "other moves may still free memory");
        }

        assert!(!is_assigned(&metadata));
    }

    #[test]
    fn small_moves_start_in_batches() {
        for (moves_at_once, bytes, started) in [(2, 0, 32), (2, 1 << 20, 8), (2, 1 << 30, 2), (1, 0, 1)] {
            let mut metadata = growing(Pace { moves_at_once, ..Pace::default() });
            let operation = std::sync::Arc::make_mut(metadata.operations.values_mut().next().expect("in progress"));
            operation.moves.retain(|each| each.to.contains(&NodeId(4)));
            operation.moves.iter_mut().for_each(|each| each.bytes = bytes);
            assert_eq!(begun(&mut metadata, 1000..1001), [(1000, started)]);
        }
    }

    #[test]
    fn raised_rate_applies_immediately() {
        let slow = Pace { rate_bytes: 64 << 10, moves_at_once: 1, guard_p99_us: 0 };
        let (mut metadata, mut operations, now) = (growing(slow), Operations::default(), Duration::from_secs(1));
        operations.step(now, &metadata, &Members::default(), &Pressure::default());
        assert_eq!(operations.until_turn(now), Duration::from_secs(64));
        let operation = metadata.operation().expect("in progress").id;
        let step = OperationStep::Pace(Pace { rate_bytes: 0, ..slow });
        metadata.apply(&Command::StepOperation { operation, step }, 0).expect("a valid pace");
        operations.step(now, &metadata, &Members::default(), &Pressure::default());
        assert_eq!(operations.until_turn(now), Duration::ZERO);
    }

    #[test]
    fn moves_start_in_rounds_up_to_concurrency_limit() {
        // Each move has 4 MiB, so a round takes 750 ms.
        let pace = Pace { rate_bytes: 16 << 20, moves_at_once: 3, guard_p99_us: 0 };
        // The new node takes part in every move.
        let in_turns = [(1000, 3), (1750, 3), (2500, 3)];
        assert_eq!(begun(&mut growing(pace), 1000..3000), in_turns);
        let concurrency: Vec<_> = (1000..1010).map(|ms| (ms, 3)).collect();
        assert_eq!(
            begun(&mut growing(Pace { rate_bytes: 0, ..pace }), 1000..1010),
            concurrency,
            "without a rate limit, there are no rounds"
        );
    }
}
