//! Checks that a plan can be executed against the current metadata.
//!
//! A plan is a file that operators may edit, so only its contents are checked and its ID need not match them. The
//! plan's quality is not assessed.

use super::situation::node_named;
use super::{Metadata, NodeId, OperationKind, Plan, PlanError, PlannedMove, topology_of};
use dcache_protocol::NodeState;
use dcache_protocol::operation::{Move, MoveState};
use std::collections::BTreeSet;

/// Validates `plan` and returns its moves, with node names resolved to IDs.
pub fn check(plan: &Plan, metadata: &Metadata) -> Result<Vec<Move>, PlanError> {
    if plan.cluster != metadata.name {
        return Err(PlanError::Invalid(format!(
            "it was made for cluster {:?}, but this is {:?}",
            plan.cluster, metadata.name
        )));
    }
    if plan.kind == OperationKind::Snapshot {
        return Err(PlanError::NotPlanned(plan.kind));
    }
    let now = topology_of(metadata);
    if plan.epoch != now {
        return Err(PlanError::Stale { planned: plan.epoch, now, partition: None });
    }

    for name in &plan.nodes {
        node_named(metadata, name)?;
    }
    let metadata = &*super::layout::changed(metadata, plan.kind, &plan.nodes, plan.to.as_deref())?;

    let mut met = BTreeSet::new();
    let mut moves = Vec::with_capacity(plan.moves.len());
    for planned in &plan.moves {
        if !met.insert(planned.partition) {
            return Err(PlanError::Invalid(format!("partition {} is moved twice", planned.partition.0)));
        }
        moves.push(checked(planned, metadata)?);
    }
    Ok(moves)
}

fn checked(planned: &PlannedMove, metadata: &Metadata) -> Result<Move, PlanError> {
    let partition = planned.partition;
    let Some(held) = metadata.table.get(partition.index()) else {
        return Err(PlanError::NoSuchPartition(partition, metadata.partitions - 1));
    };

    let ids = |names: &[String]| -> Result<Vec<NodeId>, PlanError> {
        names.iter().map(|name| node_named(metadata, name).map(|node| node.id)).collect()
    };
    let from = ids(&planned.from)?;
    let to = ids(&planned.to)?;

    let today: Vec<NodeId> = held.holder().into_iter().chain(held.backups()).collect();
    if from.first() != today.first() || as_set(&from) != as_set(&today) || from.len() != today.len() {
        let now = topology_of(metadata);
        return Err(PlanError::Stale { planned: now, now, partition: Some(partition) });
    }

    let invalid = |what: String| Err(PlanError::Invalid(format!("partition {} {what}", partition.0)));
    if held.primary.is_none() {
        return invalid("has no primary to read from".into());
    }
    if to.is_empty() {
        return invalid("would have no holders".into());
    }
    if as_set(&to).len() != to.len() {
        return invalid(format!("would have a duplicate holder: {}", planned.to.join(", ")));
    }

    // A move may leave a replica set above the configured size, but must not grow it beyond that size.
    let most = (usize::from(metadata.replica_count()) + 1).max(from.len());
    if to.len() > most {
        return invalid(format!("would have {} holders, but at most {most} are allowed", to.len()));
    }

    let is_down = |node: &NodeId| metadata.nodes[node].state == NodeState::Down;
    let new = to.iter().position(|node| is_down(node) && !from.contains(node));
    if let Some(down) = new.or_else(|| is_down(&to[0]).then_some(0)) {
        return invalid(format!("would move to {}, which is down", planned.to[down]));
    }

    Ok(Move { partition, from, to, bytes: planned.bytes, state: MoveState::Waiting })
}

fn as_set(nodes: &[NodeId]) -> BTreeSet<NodeId> {
    nodes.iter().copied().collect()
}
