//! Orders the moves of a plan.
//!
//! The moves of each source and target pair are spread evenly over the plan, so that all nodes share the work at any
//! time and no target becomes a bottleneck. This is stride scheduling (C. Waldspurger, W. Weihl, 1995), with each move
//! due at the middle of its stride. Hot partitions move last, so that the effect of the other moves is known before
//! deciding to move them.

use super::{Load, NodeId, OperationKind};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Percentage of its node's requests that a partition must exceed to be hot.
const HOT_PERCENT: u64 = 10;
/// Multiple of the mean request rate per partition that a partition must also reach to be hot. On a node with few
/// partitions, all of them may exceed [`HOT_PERCENT`].
const HOT_MEANS: u64 = 5;

pub(super) struct MoveOrder {
    pub partitions: Vec<usize>,
    /// The hot partitions among `partitions`.
    pub hot: Vec<Hot>,
}

pub(super) struct Hot {
    partition: usize,
    node: NodeId,
    percent: u64,
}

impl Hot {
    pub fn warning(&self, kind: OperationKind, name: impl Fn(&NodeId) -> String) -> String {
        let Hot { partition, node, percent } = self;
        let node = name(node);
        let warning = format!("partition {partition} is hot ({percent} % of the requests on {node}) and moves last");
        match kind {
            // Only `dcache rebalance` has this flag. A drain, for example, cannot leave a partition behind.
            OperationKind::Rebalance => format!("{warning}; use --pin {partition} to keep it in place"),
            _ => warning,
        }
    }
}

pub(super) fn of(changed: &[usize], before: &[Vec<NodeId>], after: &[Vec<NodeId>], load: &Load) -> MoveOrder {
    let hot = hot(changed, before, load);
    let is_hot = |partition: &usize| hot.binary_search_by_key(partition, |hot| hot.partition).is_ok();
    let (late, early): (Vec<usize>, Vec<usize>) = changed.iter().copied().partition(is_hot);
    let mut partitions = interleaved(&early, before, after);
    partitions.extend(interleaved(&late, before, after));
    MoveOrder { partitions, hot }
}

fn hot(changed: &[usize], before: &[Vec<NodeId>], load: &Load) -> Vec<Hot> {
    let mut of_node: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut total = 0u64;
    for (partition, holders) in before.iter().enumerate() {
        let ops = load.of(partition).ops;
        total = total.saturating_add(ops);
        if let Some(node) = holders.first() {
            *of_node.entry(*node).or_default() += ops;
        }
    }

    let is_hot = |partition: &usize| -> Option<Hot> {
        let ops = load.of(*partition).ops;
        let node = *before[*partition].first()?;
        let of_node = of_node[&node];
        let is_hot = ops * 100 > of_node * HOT_PERCENT && ops * before.len() as u64 >= total * HOT_MEANS;
        let percent = (ops * 200 + of_node) / (of_node * 2).max(1);
        is_hot.then_some(Hot { partition: *partition, node, percent })
    };
    changed.iter().filter_map(is_hot).collect()
}

/// Returns a move's source and its main target: the first new holder, or else the new primary.
fn pair(before: &[NodeId], after: &[NodeId]) -> (Option<NodeId>, Option<NodeId>) {
    let new = after.iter().find(|node| !before.contains(node));
    (before.first().copied(), new.or(after.first()).copied())
}

fn interleaved(changed: &[usize], before: &[Vec<NodeId>], after: &[Vec<NodeId>]) -> Vec<usize> {
    let mut pairs: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for partition in changed {
        pairs.entry(pair(&before[*partition], &after[*partition])).or_default().push(*partition);
    }

    struct Due {
        stride: u64,
        strides: u64,
        partition: usize,
    }

    let mut due: Vec<Due> = Vec::with_capacity(changed.len());
    for partitions in pairs.values() {
        let strides = partitions.len() as u64;
        let of_pair =
            partitions.iter().zip(0..).map(|(partition, stride)| Due { stride, strides, partition: *partition });
        due.extend(of_pair);
    }

    // Compare the stride midpoints as fractions. The sort is stable, so ties keep the order of their pairs.
    let middle =
        |a: &Due, b: &Due| -> Ordering { ((2 * a.stride + 1) * b.strides).cmp(&((2 * b.stride + 1) * a.strides)) };
    due.sort_by(middle);
    due.into_iter().map(|due| due.partition).collect()
}

#[cfg(test)]
mod tests {
    use super::super::PartitionLoad;
    use super::*;

    fn holders(nodes: &[u64]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn moves_are_interleaved_across_source_nodes() {
        // Nodes 1, 2 and 3 each send a run of 60 partitions to node 4.
        let before: Vec<Vec<NodeId>> = (0..180).map(|partition| holders(&[1 + partition / 60])).collect();
        let after = vec![holders(&[4]); 180];
        let changed: Vec<usize> = (0..180).collect();
        let order = of(&changed, &before, &after, &Load::default()).partitions;
        for window in order.windows(6) {
            let mut senders: Vec<usize> = window.iter().map(|partition| partition / 60).collect();
            senders.sort_unstable();
            assert_eq!(senders, [0, 0, 1, 1, 2, 2]);
        }
    }

    #[test]
    fn hot_partitions_move_last_with_a_warning() {
        let before: Vec<Vec<NodeId>> = (0..30).map(|partition| holders(&[1 + partition / 10])).collect();
        let after = vec![holders(&[4]); 30];
        let mut load =
            Load { partitions: vec![PartitionLoad { ops: 100, ..PartitionLoad::default() }; 30], ..Load::default() };
        load.partitions[13].ops = 1100;
        let ordered = of(&(10..20).collect::<Vec<_>>(), &before, &after, &load);
        assert_eq!(ordered.partitions, [10, 11, 12, 14, 15, 16, 17, 18, 19, 13]);
        let warnings: Vec<String> = ordered
            .hot
            .iter()
            .map(|hot| hot.warning(OperationKind::Rebalance, |node| format!("n{}", node.0)))
            .collect();
        assert_eq!(
            warnings,
            ["partition 13 is hot (55 % of the requests on n2) and moves last; use --pin 13 to keep it in place"]
        );
        assert!(ordered.hot[0].warning(OperationKind::Drain, |_| "n2".into()).ends_with("moves last"));
        // Each partition has 10% of its node's requests, but none is above the mean.
        load.partitions[13].ops = 100;
        assert!(of(&[1, 13], &before, &after, &load).hot.is_empty());
    }
}
