//! Validates a change of the replica count, the partition count or a node's zone.
//!
//! Each is planned as a rebalance of the cluster as it will be after the change.

use super::{Metadata, OperationKind, PlanError, node_named};
use crate::health::namespaces::shape;
use crate::metadata::is_partition_count;
use dcache_protocol::control::partitions_for;
use dcache_protocol::level::{LAYOUT_CHANGES, PARTITION_SPLITS};
use dcache_protocol::namespace::{ClusterShape, MisfitKind, REPLICAS_MAX, is_name};
use dcache_protocol::text::counted;
use dcache_protocol::{Consistency, NodeState, SLOTS, Share};
use std::borrow::Cow;

/// Number of partitions per node below which a cluster cannot be balanced to within a tenth.
const PARTITIONS_PER_NODE_MIN: usize = 10;

/// Returns the metadata with the replica count, partition count or zone `to`. Other kinds of operation leave it unchanged.
pub(super) fn changed<'a>(
    metadata: &'a Metadata,
    kind: OperationKind,
    nodes: &[String],
    to: Option<&str>,
) -> Result<Cow<'a, Metadata>, PlanError> {
    if kind == OperationKind::Rebalance
        && let Some(to) = to
    {
        return split(metadata, to);
    }
    if !kind.changes_layout() {
        return Ok(Cow::Borrowed(metadata));
    }
    metadata.require_level(LAYOUT_CHANGES).map_err(|why| PlanError::Unsafe(why.to_string()))?;

    let mut after = metadata.clone();
    let to = to.unwrap_or_default();
    if kind == OperationKind::Replicas {
        let count = to.parse().ok().filter(|count| *count <= REPLICAS_MAX);
        let invalid = || PlanError::Target(format!("invalid replica count {to:?}: must be from 0 to {REPLICAS_MAX}"));
        check_replicas(metadata, count.ok_or_else(invalid)?)?;
        after.replicas = count;
        // A reduction in progress must not limit the count of this plan.
        after.operations.clear();
    } else if is_name(to) {
        for name in nodes {
            after.assign_zone(node_named(metadata, name)?.id, to);
        }
    } else {
        return Err(PlanError::Target(format!(
            "invalid zone {to:?}: must be 1 to 64 letters, digits, '-', '_' or '.'"
        )));
    }
    Ok(Cow::Owned(after))
}

fn split<'a>(metadata: &'a Metadata, to: &str) -> Result<Cow<'a, Metadata>, PlanError> {
    let Some(count) = to.parse().ok().filter(|count| is_partition_count(*count)) else {
        return Err(PlanError::Target(format!("invalid partition count {to:?}: must be a power of two up to {SLOTS}")));
    };

    if count == metadata.partitions {
        return Ok(Cow::Borrowed(metadata));
    }
    if count < metadata.partitions {
        return Err(PlanError::Unsafe(format!(
            "cannot reduce the partition count from {} to {count}; restore a snapshot into a new cluster instead",
            metadata.partitions
        )));
    }
    metadata.require_level(PARTITION_SPLITS).map_err(|why| PlanError::Unsafe(why.to_string()))?;

    let mut after = metadata.clone();
    after.split_table(count);
    Ok(Cow::Owned(after))
}

/// Returns the advice to split, if the cluster has too few partitions to balance `nodes` nodes.
pub(super) fn outgrown(metadata: &Metadata, nodes: usize) -> Option<String> {
    let is_outgrown = nodes > 1 && usize::from(metadata.partitions) < nodes * PARTITIONS_PER_NODE_MIN;
    let count = partitions_for(nodes);
    if !is_outgrown || count <= metadata.partitions || metadata.level < PARTITION_SPLITS {
        return None;
    }

    let partitions = counted(metadata.partitions, "partition");
    Some(format!(
        "{nodes} nodes share only {partitions}; to split them permanently: dcache rebalance --partitions {count}"
    ))
}

/// Returns warnings about the nodes and namespaces that the change from `before` to `after` affects.
pub(super) fn warnings(before: &Metadata, after: &Metadata) -> Vec<String> {
    if before.partitions != after.partitions {
        let down = before.nodes.values().filter(|node| node.state == NodeState::Down);
        let warning = |name| format!("the split waits until {name} is up, and this plan leaves it out; start it first");
        return down.map(|node| warning(&node.name)).collect();
    }

    if before.replica_count() == after.replica_count() {
        return Vec::new();
    }

    let known = crate::health::namespaces::findings(before);
    let found = crate::health::namespaces::findings(after).into_iter().filter(|found| !known.contains(found));
    let mut warnings: Vec<String> = found.map(|found| found.message).collect();

    let count = after.replica_count();
    for spec in after.namespaces.values().filter(|spec| count < before.replica_count() && spec.replicas != Some(0)) {
        if count == 0 && spec.consistency == Consistency::Strong {
            warnings.push(format!("strong namespace {} will lose acknowledged writes if one node fails", spec.name));
        } else if spec.min_in_sync == Some(count + 1) {
            warnings.push(format!("namespace {} will reject writes while one node is down (min-in-sync)", spec.name));
        }
    }
    warnings
}

fn check_replicas(metadata: &Metadata, count: u8) -> Result<(), PlanError> {
    let refuse = |why: String| Err(PlanError::Unsafe(format!("cannot set the replica count to {count}: {why}")));
    // The planner keeps the replicas of a node that is down, so a reduction would drop live ones instead.
    if let Some(node) = metadata.nodes.values().find(|node| node.state == NodeState::Down && node.share == Share::Full)
    {
        return refuse(format!("{0} is down; start it, or run dcache cluster forget {0}", node.name));
    }

    let now = shape(metadata);
    if count > metadata.replica_count() && usize::from(count) >= now.nodes {
        return refuse(format!("that needs {} nodes, but only {} can hold partitions", count + 1, now.nodes));
    }

    for spec in metadata.namespaces.values() {
        let impossible = |shape| spec.misfits(shape).into_iter().filter(|misfit| misfit.kind == MisfitKind::Impossible);
        let is_new = |misfit: &_| impossible(now).all(|known| known != *misfit);
        if let Some(misfit) = impossible(ClusterShape { replicas: Some(count), ..now }).find(is_new) {
            return refuse(format!("change namespace {} first: {}", spec.name, misfit.message));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use crate::metadata::{ChangeRefused, Command, OperationStep, Start};
    use crate::plan::{Load, check, plan};
    use dcache_protocol::operation::{OperationState, Pace, PlanRequest};
    use dcache_protocol::{NodeId, NodeRecord};

    fn start(metadata: &Metadata, kind: OperationKind, to: &str) -> Result<Command, PlanError> {
        let nodes = Vec::from_iter((kind == OperationKind::Zone).then_some(NodeId(1)));
        let names = nodes.iter().map(|_| "n1".into()).collect();
        let request = PlanRequest { nodes: names, to: Some(to.into()), ..PlanRequest::of(kind) };
        let plan = plan(metadata, &Load::default(), &request)?;
        let (moves, pace) = (check(&plan, metadata)?, Pace::default());
        let start = Start { kind, nodes, plan: plan.id, topology: plan.epoch, pace, moves, to: plan.to };
        Ok(Command::StartOperation { start })
    }

    /// Runs an operation, and returns the replica count during and after it.
    fn run(metadata: &mut Metadata, kind: OperationKind, to: &str, state: OperationState) -> (u8, u8) {
        metadata.apply(&start(metadata, kind, to).expect("a plan"), 0).expect("no other operation");
        let (during, operation) = (metadata.replica_count(), metadata.operation().expect("started").id);
        let step = OperationStep::End { state, why: None };
        metadata.apply(&Command::StepOperation { operation, step }, 0).expect("no move has started");
        (during, metadata.replica_count())
    }

    #[test]
    fn lower_count_applies_until_the_operation_succeeds() {
        let mut metadata = Metadata { replicas: Some(1), ..cluster(3) };
        let mut change = |to, state| run(&mut metadata, OperationKind::Replicas, to, state);
        assert_eq!(change("2", OperationState::Failed), (1, 1));
        assert_eq!(change("2", OperationState::Done), (1, 2));
        assert_eq!(change("1", OperationState::Cancelled), (1, 2));
        assert_eq!(change("1", OperationState::Done), (1, 1));
    }

    #[test]
    fn count_cannot_change_while_a_node_is_down() {
        let mut metadata = cluster(3);
        metadata.apply(&Command::Expire { node: NodeId(2), incarnation: node(2, 1).incarnation }, 0).expect("up");
        assert!(start(&metadata, OperationKind::Replicas, "1").expect_err("down").to_string().contains("n2 is down"));
    }

    #[test]
    fn split_warns_about_a_node_that_is_down() {
        let mut metadata = cluster(3);
        metadata.apply(&Command::Expire { node: NodeId(2), incarnation: node(2, 1).incarnation }, 0).expect("up");

        let to = Some((2 * metadata.partitions).to_string());
        let request = PlanRequest { to, ..PlanRequest::of(OperationKind::Rebalance) };
        let warnings = plan(&metadata, &Load::default(), &request).expect("a plan").warnings;

        assert!(warnings.iter().any(|warning| warning.contains("waits until n2 is up")), "{warnings:?}");
    }

    #[test]
    fn older_nodes_block_layout_changes() {
        for kind in [OperationKind::Replicas, OperationKind::Zone] {
            let mut metadata = cluster(3);
            let command = start(&metadata, kind, "2").expect("a plan");
            metadata.level = LAYOUT_CHANGES - 1;
            metadata.nodes.entry(NodeId(3)).and_modify(|node| node.level = LAYOUT_CHANGES - 1);
            assert!(start(&metadata, kind, "2").expect_err("too early").to_string().contains("upgraded: n3 runs"));
            assert!(matches!(metadata.apply(&command, 0), Err(ChangeRefused::TooEarly(_))));
        }
    }

    #[test]
    fn assigned_zone_overrides_the_flag_until_they_agree() {
        let mut metadata = cluster(3);
        run(&mut metadata, OperationKind::Zone, "b", OperationState::Done);
        for (incarnation, (flag, zone, warnings)) in
            (2..).zip([("a", "b", 1), ("", "b", 0), ("b", "b", 0), ("c", "c", 0)])
        {
            let me = NodeRecord { zone: flag.into(), ..node(1, incarnation) };
            metadata.apply(&Command::Register { node: me.clone() }, 0).expect("a new process");
            while let Some(change) = metadata.zone_and_weight_change(&me, Some(200)) {
                metadata.apply(&change, 0).expect("a change");
            }
            assert_eq!(metadata.nodes[&me.id].zone, zone);
            assert_eq!(metadata.zone_and_weight_warnings(&me, None).len(), warnings);
        }
    }
}
