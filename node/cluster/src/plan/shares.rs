//! A plan's summary: each node's partitions before and after, the imbalance, and warnings for the operator.

use super::situation::Situation;
use super::{Balance, Load, Metadata, NodeId};
use dcache_protocol::operation::PlannedShare;
use dcache_protocol::size::format_size;
use dcache_protocol::{NodeRecord, NodeState, Share};
use std::collections::BTreeMap;

/// Memory usage, as a percentage of the limit, above which a node is expected to evict.
const MEMORY_PERCENT: u64 = 90;

/// Summarises each node that holds partitions before or after the plan, sorted by name.
pub(super) fn of(metadata: &Metadata, load: &Load, before: &[Vec<NodeId>], after: &[Vec<NodeId>]) -> Vec<PlannedShare> {
    let mut nodes: Vec<&NodeRecord> = metadata.nodes.values().collect();
    nodes.sort_by_key(|node| &node.name);
    let tables = [before, after].map(|table| holdings(table, load));

    let share = |node: &&NodeRecord| {
        let [before, after] = tables.each_ref().map(|table| table.get(&node.id).copied().unwrap_or_default());
        let known = load.nodes.get(&node.id).copied().unwrap_or_default();
        PlannedShare {
            node: node.name.clone(),
            zone: node.zone.clone(),
            primaries_before: before.primaries,
            primaries_after: after.primaries,
            replicas_before: before.replicas,
            replicas_after: after.replicas,
            memory_bytes: if known.memory_bytes > 0 { known.memory_bytes } else { node.memory_bytes },
            used_bytes_before: known.used_bytes,
            used_bytes_after: (known.used_bytes + after.bytes).saturating_sub(before.bytes),
        }
    };

    let holds = |share: &PlannedShare| share.replicas_before > 0 || share.replicas_after > 0;
    nodes.iter().map(share).filter(holds).collect()
}

/// The totals of one node's partitions.
#[derive(Clone, Copy, Default)]
struct Holding {
    primaries: u16,
    /// The number of partitions held, including the primaries.
    replicas: u16,
    bytes: u64,
    ops: u64,
}

/// Returns the totals of each node that holds partitions under `table`.
fn holdings(table: &[Vec<NodeId>], load: &Load) -> BTreeMap<NodeId, Holding> {
    let mut holdings: BTreeMap<NodeId, Holding> = BTreeMap::new();
    for (partition, holders) in table.iter().enumerate() {
        let load = load.of(partition);
        for node in holders {
            let holding = holdings.entry(*node).or_default();
            holding.replicas += 1;
            holding.bytes += load.held_by(holders, *node);
            if holders.first() == Some(node) {
                holding.primaries += 1;
                holding.ops += load.ops;
            }
        }
    }
    holdings
}

pub(super) fn memory_warning(share: &PlannedShare) -> Option<String> {
    let limit = share.memory_bytes / 100 * MEMORY_PERCENT;
    let after = share.used_bytes_after;
    let memory = share.memory_bytes;
    if memory == 0 || after <= limit || after <= share.used_bytes_before {
        return None;
    }

    let percent = u128::from(after) * 100 / u128::from(memory);
    let evicted = (after - limit) as f64 / f64::from(1 << 30);
    let node = &share.node;
    Some(format!(
        "{node} would reach {percent} % of its memory, above the {MEMORY_PERCENT} % threshold, and evict \
             about {evicted:.1} GiB"
    ))
}

/// Returns a warning for each node that gains partitions but has at most half as much memory per unit of weight as
/// another node. It would start to evict long before the others.
pub(super) fn small_nodes(metadata: &Metadata, shares: &[PlannedShare]) -> Vec<String> {
    let per_weight = |share: &PlannedShare| {
        let node = metadata.nodes.values().find(|node| node.name == share.node);
        share.memory_bytes / u64::from(node.map_or(1, |node| node.weight.max(1)))
    };
    let holders = shares.iter().filter(|share| share.replicas_after > 0);
    let Some(largest) = holders.max_by_key(|share| per_weight(share)) else { return Vec::new() };

    let is_small = |share: &&PlannedShare| {
        share.replicas_after > share.replicas_before && (1..=per_weight(largest) / 2).contains(&per_weight(share))
    };
    let warning = |small: &PlannedShare| {
        format!(
            "{} has {} of memory and {} has {}, but partitions are assigned by weight; restart {0} with more \
             --memory or a lower --weight",
            small.node,
            format_size(small.memory_bytes),
            largest.node,
            format_size(largest.memory_bytes)
        )
    };
    shares.iter().filter(is_small).map(warning).collect()
}

/// Returns a warning for each node that has joined but gets no partitions from this plan.
pub(super) fn joined_nodes(metadata: &Metadata, situation: &Situation) -> Vec<String> {
    let is_waiting = |node: &&NodeRecord| {
        node.share == Share::Joined && node.state == NodeState::Up && !situation.named.contains(&node.id)
    };
    let warning = |node: &NodeRecord| {
        format!("{0} has joined but gets no partitions until it is added: dcache cluster add {0}", node.name)
    };
    metadata.nodes.values().filter(is_waiting).map(warning).collect()
}

/// Returns a warning for each involved node that is up but did not report its load.
pub(super) fn unreported_nodes(metadata: &Metadata, load: &Load, situation: &Situation) -> Vec<String> {
    let mut silent: Vec<&NodeRecord> = metadata
        .nodes
        .values()
        .filter(|node| node.state == NodeState::Up && !load.nodes.contains_key(&node.id))
        .filter(|node| {
            let is_candidate = situation.nodes.iter().any(|candidate| candidate.id == node.id);
            is_candidate || situation.today.iter().any(|holders| holders.contains(&node.id))
        })
        .collect();
    silent.sort_by_key(|node| &node.name);

    let warning = |node: &NodeRecord| {
        format!(
            "{} did not respond: the plan assumes that its partitions are empty and idle, and its memory is \
             unused",
            node.name
        )
    };
    silent.into_iter().map(warning).collect()
}

/// Returns the largest percentage by which a node exceeds its weighted share under `table`.
///
/// Shares refer to the state after the plan, so before an add the existing nodes appear overloaded. Nodes that should
/// hold nothing are ignored.
pub(super) fn imbalance(
    situation: &Situation,
    by: Balance,
    load: &Load,
    table: &[Vec<NodeId>],
    after: &[Vec<NodeId>],
) -> f64 {
    let table = &holdings(table, load);
    let after = &holdings(after, load);
    let held = |table: &BTreeMap<NodeId, Holding>, node: NodeId| -> u64 {
        let holding = table.get(&node).copied().unwrap_or_default();
        match by {
            Balance::Count => holding.primaries.into(),
            Balance::Memory => holding.bytes,
            Balance::Load => holding.ops,
        }
    };

    let total: u64 = situation.nodes.iter().map(|node| held(after, node.id)).sum();
    let weights: u64 = situation.nodes.iter().map(|node| u64::from(node.weight)).sum();
    let excess = |id: NodeId, weight: u32| {
        let share = total as f64 * f64::from(weight) / weights as f64;
        if share > 0.0 { (held(table, id) as f64 / share - 1.0) * 100.0 } else { 0.0 }
    };
    let most = situation.nodes.iter().map(|node| excess(node.id, node.weight)).fold(0.0, f64::max);
    (most * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_warning_requires_growth_above_the_threshold() {
        let share = |before: u64, after: u64| PlannedShare {
            node: "cache-d1".into(),
            zone: String::new(),
            primaries_before: 0,
            primaries_after: 0,
            replicas_before: 0,
            replicas_after: 0,
            memory_bytes: 10 << 30,
            used_bytes_before: before << 20,
            used_bytes_after: after << 20,
        };
        let warning = memory_warning(&share(1024, 9540)).expect("over 90 %");
        assert_eq!(
            warning,
            "cache-d1 would reach 93 % of its memory, above the 90 % threshold, and evict about 0.3 GiB"
        );
        assert_eq!(memory_warning(&share(1024, 9200)), None);
        assert_eq!(memory_warning(&share(9700, 9600)), None, "usage decreases");
    }
}
