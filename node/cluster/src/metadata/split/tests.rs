//! Tests of the commands that split the partitions, and of the leader that proposes them.

use super::*;
use crate::failover::Change;
use crate::metadata::tests::cluster;
use crate::metadata::{Command, OperationStep, Start};
use crate::operation::{Operations, Pressure};
use crate::plan::{Load, check, plan};
use crate::repair::Members;
use dcache_protocol::operation::{OperationKind, Pace, PlanRequest};
use dcache_protocol::{Incarnation, Slot};
use std::time::Duration;

fn request(count: impl ToString) -> PlanRequest {
    PlanRequest { to: Some(count.to_string()), ..PlanRequest::of(OperationKind::Rebalance) }
}

/// Returns a cluster of three nodes whose replicas are in sync, with an operation that quadruples its partitions.
fn splitting() -> Metadata {
    let mut metadata = cluster(3);
    let registry = metadata.registry();
    for config in metadata.table.iter_mut() {
        config.in_sync.extend(config.learners(&registry));
    }

    let plan = plan(&metadata, &Load::default(), &request(metadata.partitions * 4)).expect("a plan");
    let moves = check(&plan, &metadata).expect("the plan is current");
    let start = Start {
        kind: plan.kind,
        nodes: Vec::new(),
        plan: plan.id,
        topology: plan.epoch,
        pace: Pace::default(),
        moves,
        to: plan.to,
    };

    metadata.apply(&Command::StartOperation { start }, 0).expect("no other operation");
    metadata
}

fn step(metadata: &mut Metadata, step: OperationStep) -> Result<Epoch, ChangeRefused> {
    let operation = metadata.operation().expect("an operation").id;
    metadata.apply(&Command::StepOperation { operation, step }, 0)
}

fn prepare(metadata: &mut Metadata) -> Epoch {
    step(metadata, OperationStep::PrepareSplit).expect("the cluster is healthy");
    metadata.pending_split.as_ref().expect("an attempt").attempt
}

fn members(metadata: &Metadata) -> Vec<Member> {
    metadata.nodes.values().map(|node| Member { node: node.id, incarnation: node.incarnation }).collect()
}

fn ready(metadata: &mut Metadata, from: Member, attempt: Epoch) -> Result<Epoch, ChangeRefused> {
    metadata.apply(&Command::ReadyToSplit { from, attempt }, 0)
}

fn split(metadata: &mut Metadata) {
    let attempt = prepare(metadata);
    for member in members(metadata) {
        ready(metadata, member, attempt).expect("the attempt is current");
    }
}

#[test]
fn children_keep_their_members_and_failover_count() {
    let mut metadata = splitting();
    metadata.table[1].term += 5;
    let before = metadata.clone();

    split(&mut metadata);

    assert_eq!(metadata.partitions, before.partitions * 4);
    assert_eq!(metadata.initial_partitions(), before.partitions);
    assert!(metadata.topology > before.topology);
    metadata.check().expect("the table has one entry per partition");

    for slot in Slot::all() {
        let (parent, child) = (before.of_slot(slot), metadata.of_slot(slot));
        assert_eq!((child.primary, &child.in_sync), (parent.primary, &parent.in_sync));
        assert_eq!((child.generation, child.failovers()), (parent.generation, parent.failovers()));
        assert!(child.term > before.table[1].term);
    }
}

#[test]
fn old_partition_numbers_match_nothing() {
    let mut metadata = splitting();
    let before = metadata.table[1].clone();
    split(&mut metadata);

    for from in members(&metadata) {
        let changes = vec![(PartitionId(1), before.version, Change::ClearDeparted)];
        assert_eq!(metadata.apply(&Command::Change { from, changes }, 0), Err(ChangeRefused::NoChange));
    }

    let successor = |term| metadata.splits.successor(PartitionId(1), term, metadata.partitions);
    assert_eq!(successor(before.term), Some(PartitionId(4)));
    assert_eq!(successor(metadata.table[1].term), Some(PartitionId(1)));
}

#[test]
fn any_other_change_ends_an_attempt() {
    let mut metadata = splitting();
    let [first, second, third] = members(&metadata)[..] else { panic!("three nodes") };

    let old = prepare(&mut metadata);
    ready(&mut metadata, first, old).expect("the attempt is current");
    ready(&mut metadata, second, old).expect("the attempt is current");
    metadata.apply(&Command::SetMaintenance { node: first.node, until_unix_ms: 1 }, 0).expect("a change");
    assert_eq!(metadata.pending_split, None);

    let new = prepare(&mut metadata);
    let restarted = Member { incarnation: Incarnation(third.incarnation.0 + 1), ..third };
    assert_eq!(ready(&mut metadata, third, old), Err(ChangeRefused::NoChange));
    assert_eq!(ready(&mut metadata, restarted, new), Err(ChangeRefused::NoChange));

    ready(&mut metadata, third, new).expect("the attempt is current");
    assert!(metadata.splits.is_empty(), "the first two nodes may have resumed");
}

#[test]
fn split_waits_for_a_node_that_is_down() {
    let mut metadata = splitting();
    metadata.apply(&Command::ExpireAll { members: members(&metadata)[..1].to_vec() }, 0).expect("the node is up");

    assert_eq!(step(&mut metadata, OperationStep::PrepareSplit), Err(ChangeRefused::NoChange));
    assert_eq!(metadata.split_obstacle().as_deref(), Some("n1 is down, and a split needs all nodes"));
}

#[test]
fn leader_ends_a_slow_attempt_and_retries() {
    let mut metadata = splitting();
    let mut operations = Operations::default();
    let mut is_pending_at = |ms| {
        let now = Duration::from_millis(ms);
        for command in operations.step(now, &metadata, &Members::default(), &Pressure::default()) {
            metadata.apply(&command, 0).expect("the step is current");
        }
        metadata.pending_split.is_some()
    };

    let states = [0, 10, 400, 600, 700, 1500, 2800].map(&mut is_pending_at);
    assert_eq!(states, [true, true, true, false, false, false, true]);
}

#[test]
fn planner_rejects_impossible_counts() {
    let metadata = cluster(3);
    let planned = |count: &str| plan(&metadata, &Load::default(), &request(count)).map(|plan| plan.to);

    assert_eq!(planned(&metadata.partitions.to_string()), Ok(None));
    for count in ["0", "1", "3000", "32768", "many"] {
        assert!(planned(count).is_err(), "{count}");
    }

    let older = Metadata { level: dcache_protocol::level::PARTITION_SPLITS - 1, ..metadata.clone() };
    assert!(plan(&older, &Load::default(), &request(16384)).is_err());
}

#[test]
fn children_prefer_their_current_primary() {
    let mut metadata = splitting();
    for config in metadata.table.iter_mut() {
        config.replicas.reverse();
    }
    assert!(metadata.table.iter().any(|config| config.replicas.first().copied() != config.holder()));

    metadata.split_table(metadata.partitions * 2);
    assert!(metadata.table.iter().all(|config| config.replicas.first().copied() == config.holder()));
}
