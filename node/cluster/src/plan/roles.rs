//! Exchanges primaries between nodes to avoid data transfers.
//!
//! A node that already holds its share should become the primary of partitions that it holds, not of others. The
//! typical case is a node that returns after a failover: it has all its replicas but no primaries. Giving it arbitrary
//! partitions would transfer those to it and others away from it, whereas promoting its replicas transfers nothing.
//!
//! This is a minimum-cost flow that assigns each partition to one node and keeps each node's number of primaries. It is
//! optimised by cancelling negative cycles (M. Klein, 1967). The costs are:
//!
//! - 1 for a partition whose primary changes;
//! - [`REPLICA_COST`] for each new partition that a node receives beyond its deficit;
//! - [`REPLICA_COST`] if the zone limit would displace a replica that could otherwise stay.
//!
//! Bellman-Ford searches for cycles among nodes rather than partitions, because there are far fewer nodes. Each node
//! has two vertices, one for partitions whose data it holds and one for new partitions:
//!
//! ```text
//!                  ┌──────────┐
//! gains a held ──► │   held   │ ──► loses a held partition
//! partition        └──┬────▲──┘
//!      one transfer   │    │   one transfer more, which has a cost
//!      fewer          │    │   if the node has no deficit
//!                  ┌──▼────┴──┐
//! gains a new  ──► │   new    │ ──► loses a new partition
//! partition        └──────────┘
//! ```

use super::NodeId;
use super::situation::Situation;
use crate::placement::zone_cap;
use std::collections::BTreeMap;

/// Cost of copying one partition to a new holder. It exceeds the cost of all primary changes combined.
const REPLICA_COST: i64 = 1 << 20;

/// Exchanges primaries to minimise transfers. A node's deficit is its entry in `shares` minus the number of partitions
/// that it holds now.
pub(super) fn exchange(situation: &Situation, shares: &BTreeMap<NodeId, u64>, primary: &mut [Option<NodeId>]) {
    let mut lacks: BTreeMap<NodeId, i64> = shares.iter().map(|(node, share)| (*node, *share as i64)).collect();
    for node in situation.today.iter().flatten() {
        lacks.entry(*node).and_modify(|lacks| *lacks -= 1);
    }
    let cap = zone_cap(&situation.nodes, situation.replicas);
    let zones = zones(situation);
    let full = |number: usize| full_zones(situation, &zones, number, cap);
    let full = (0..primary.len()).map(full).collect();
    Graph::new(situation, lacks, &situation.today, full, primary).improve(primary);
}

/// Reassigns primaries so that each is one of its partition's `holders`, with as few changes as possible. Returns
/// `false` if that is impossible.
pub(super) fn confine(situation: &Situation, holders: &[Vec<NodeId>], primary: &mut [Option<NodeId>]) -> bool {
    let lacks = situation.nodes.iter().map(|node| (node.id, 0)).collect();
    Graph::new(situation, lacks, holders, vec![Vec::new(); holders.len()], primary).improve(primary);
    let is_held = |number: usize| primary[number].is_some_and(|node| holders[number].contains(&node));
    (0..holders.len()).all(|number| situation.is_fixed(number) || is_held(number))
}

/// An edge: the cheapest partition to move from one vertex to another.
#[derive(Clone, Copy)]
struct Arc {
    cost: i64,
    /// The increase in slot range fragmentation, which breaks ties between edges of equal cost.
    frays: i64,
    partition: usize,
}

struct Graph {
    nodes: Vec<NodeId>,
    /// The current choice of primary for each partition, or `None` if the partition must not move.
    owner: Vec<Option<usize>>,
    /// For each node, the partitions for which it is the chosen primary.
    owned: Vec<Vec<usize>>,
    /// For each partition, the nodes that hold its data.
    held: Vec<Vec<usize>>,
    primary_today: Vec<Option<usize>>,
    zone_of: Vec<String>,
    /// For each partition, the zones in which a new holder would displace a replica that could otherwise stay.
    full: Vec<Vec<String>>,
    /// Each node's deficit: the number of partitions that it needs to reach its share.
    lacks: Vec<i64>,
    /// For each node, the number of partitions for which it is the chosen primary but does not hold the data.
    new: Vec<i64>,
    /// The adjacency matrix. Node `n` has vertex `2 * n` for held partitions and `2 * n + 1` for new ones.
    arcs: Vec<Vec<Option<Arc>>>,
}

impl Graph {
    /// Builds the graph. `held` lists each partition's current or planned holders, which can become primary without a
    /// transfer. For `full`, see [`Graph::full`].
    fn new(
        situation: &Situation,
        lacks: BTreeMap<NodeId, i64>,
        held: &[Vec<NodeId>],
        full: Vec<Vec<String>>,
        primary: &[Option<NodeId>],
    ) -> Graph {
        let nodes: Vec<NodeId> = lacks.keys().copied().collect();
        let number_of = |node: &NodeId| nodes.binary_search(node).ok();
        let owner = |(number, node): (usize, &Option<NodeId>)| match situation.is_fixed(number) {
            true => None,
            false => number_of(node.as_ref()?),
        };
        let zones = zones(situation);

        let mut graph = Graph {
            owner: primary.iter().enumerate().map(owner).collect(),
            owned: vec![Vec::new(); nodes.len()],
            held: held.iter().map(|holders| holders.iter().filter_map(number_of).collect()).collect(),
            primary_today: situation.today.iter().map(|holders| number_of(holders.first()?)).collect(),
            zone_of: nodes.iter().map(|node| zones.get(node).copied().unwrap_or_default().to_string()).collect(),
            lacks: lacks.into_values().map(|lacks| lacks.max(0)).collect(),
            new: vec![0; nodes.len()],
            arcs: vec![vec![None; 2 * nodes.len()]; 2 * nodes.len()],
            full,
            nodes,
        };

        for number in 0..graph.owner.len() {
            let Some(node) = graph.owner[number] else { continue };
            graph.owned[node].push(number);
            graph.new[node] += i64::from(graph.is_new(number, node));
        }

        if graph.is_wasteful() {
            for node in 0..graph.nodes.len() {
                graph.update_edges(node);
            }
        }
        graph
    }

    /// Cancels negative cycles until none remain, and writes the result to `primary`.
    fn improve(mut self, primary: &mut [Option<NodeId>]) {
        if !self.is_wasteful() {
            return;
        }

        // Each cycle lowers the cost, so the loop terminates. The bound is only a safeguard.
        for _ in 0..4 * primary.len() {
            let Some(cycle) = self.negative_cycle() else { break };
            self.cancel(&cycle);
        }

        for (number, node) in self.owner.iter().enumerate() {
            if let Some(node) = node {
                primary[number] = Some(self.nodes[*node]);
            }
        }
    }

    fn is_new(&self, partition: usize, node: usize) -> bool {
        !self.held[partition].contains(&node)
    }

    fn is_wasteful(&self) -> bool {
        let owners = || self.owner.iter().enumerate().filter_map(|(number, owner)| Some((number, (*owner)?)));
        self.new.iter().zip(&self.lacks).any(|(new, lacks)| new > lacks)
            || owners().any(|(number, owner)| self.is_crowded(number, owner))
    }

    fn place(&self, partition: usize, node: usize) -> usize {
        2 * node + usize::from(self.is_new(partition, node))
    }

    fn is_crowded(&self, partition: usize, node: usize) -> bool {
        self.full[partition].contains(&self.zone_of[node]) && self.is_new(partition, node)
    }

    fn cost(&self, partition: usize, node: usize) -> i64 {
        let crowds = if self.is_crowded(partition, node) { REPLICA_COST } else { 0 };
        crowds + i64::from(self.primary_today[partition] != Some(node))
    }

    /// Returns the change in the number of slot ranges if `partition` moves: the number of adjacent partitions on
    /// `from` minus the number on `to`.
    fn frays(&self, partition: usize, from: usize, to: usize) -> i64 {
        let beside = [partition.checked_sub(1), Some(partition + 1)];
        let owners = beside.into_iter().flatten().filter_map(|at| self.owner.get(at).copied().flatten());
        owners.map(|owner| i64::from(owner == from) - i64::from(owner == to)).sum()
    }

    /// Recomputes the outgoing edges of both vertices of `node`.
    fn update_edges(&mut self, node: usize) {
        for from in [2 * node, 2 * node + 1] {
            self.arcs[from].fill(None);
        }

        for index in 0..self.owned[node].len() {
            let partition = self.owned[node][index];
            let from = self.place(partition, node);
            for other in (0..self.nodes.len()).filter(|other| *other != node) {
                let to = self.place(partition, other);
                let cost = self.cost(partition, other) - self.cost(partition, node);
                let frays = self.frays(partition, node, other);
                if self.arcs[from][to].is_none_or(|arc| (cost, frays) < (arc.cost, arc.frays)) {
                    self.arcs[from][to] = Some(Arc { cost, frays, partition });
                }
            }
        }

        let new = self.new[node];
        let lacks = self.lacks[node];
        let has = 2 * node;
        let has_not = 2 * node + 1;
        let nothing = usize::MAX;
        if new > 0 {
            let cost = if new > lacks { -REPLICA_COST } else { 0 };
            self.arcs[has][has_not] = Some(Arc { cost, frays: 0, partition: nothing });
        }
        let cost = if new >= lacks { REPLICA_COST } else { 0 };
        self.arcs[has_not][has] = Some(Arc { cost, frays: 0, partition: nothing });
    }

    /// Returns the vertices of a cycle with a negative total cost, in order.
    fn negative_cycle(&self) -> Option<Vec<usize>> {
        let size = self.arcs.len();
        let mut costs = vec![0i64; size];
        let mut before = vec![None; size];
        // The cost of each vertex when its edges were last relaxed. Relaxing them again at that cost changes nothing.
        let mut relaxed_at = vec![None; size];

        for _ in 0..size {
            let mut is_changed = false;
            for from in 0..size {
                if relaxed_at[from].replace(costs[from]) == Some(costs[from]) {
                    continue;
                }
                for (to, arc) in self.arcs[from].iter().enumerate() {
                    let Some(arc) = arc else { continue };
                    if costs[from] + arc.cost < costs[to] {
                        costs[to] = costs[from] + arc.cost;
                        before[to] = Some(from);
                        is_changed = true;
                    }
                }
            }

            if !is_changed {
                return None;
            }
            if let Some(cycle) = cycle_in(&before) {
                return Some(cycle);
            }
        }
        None
    }

    fn cancel(&mut self, cycle: &[usize]) {
        let steps = cycle.iter().zip(cycle.iter().cycle().skip(1));
        let arcs: Vec<(usize, usize, Arc)> =
            steps.filter_map(|(from, to)| Some((*from, *to, self.arcs[*from][*to]?))).collect();

        for (from, to, arc) in arcs.iter().filter(|(.., arc)| arc.partition != usize::MAX) {
            let giver = from / 2;
            let taker = to / 2;
            self.new[giver] -= i64::from(self.is_new(arc.partition, giver));
            self.new[taker] += i64::from(self.is_new(arc.partition, taker));
            self.owner[arc.partition] = Some(taker);
            self.owned[giver].retain(|other| *other != arc.partition);
            self.owned[taker].push(arc.partition);
        }

        let mut touched: Vec<usize> = cycle.iter().map(|place| place / 2).collect();
        touched.sort();
        touched.dedup();
        for node in touched {
            self.update_edges(node);
        }
    }
}

fn zones(situation: &Situation) -> BTreeMap<NodeId, &str> {
    situation.nodes.iter().map(|node| (node.id, node.zone.as_str())).collect()
}

/// Returns the zones that have reached `cap` for `partition`. If the replica set is already complete, a new primary
/// displaces a holder anyway, so no zone counts as full.
fn full_zones(situation: &Situation, zones: &BTreeMap<NodeId, &str>, partition: usize, cap: usize) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let holders = situation.today[partition].iter();
    let elsewhere = situation.around.elsewhere.get(&partition).into_iter().flatten().map(String::as_str);
    let stay = holders.filter_map(|node| zones.get(node).copied());
    for zone in stay.chain(elsewhere) {
        *counts.entry(zone).or_default() += 1;
    }

    if counts.values().map(|count| (*count).min(cap)).sum::<usize>() >= situation.replicas {
        return Vec::new();
    }
    counts.into_iter().filter(|(_, count)| *count >= cap).map(|(zone, _)| zone.to_string()).collect()
}

/// Finds a cycle in the predecessor list, and returns it in edge direction.
fn cycle_in(before: &[Option<usize>]) -> Option<Vec<usize>> {
    let mut met_from = vec![usize::MAX; before.len()];
    for start in 0..before.len() {
        let mut at = start;
        while met_from[at] == usize::MAX {
            met_from[at] = start;
            match before[at] {
                Some(previous) => at = previous,
                None => break,
            }
        }

        if met_from[at] == start && before[at].is_some() {
            let mut cycle = vec![at];
            let mut previous = before[at]?;
            while previous != at {
                cycle.push(previous);
                previous = before[previous]?;
            }
            cycle.reverse();
            return Some(cycle);
        }
    }
    None
}
