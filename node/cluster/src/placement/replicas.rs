//! Replica placement, given the primaries.
//!
//! Each replica is placed on a different node from its primary, and in a different zone where possible. Every node
//! receives its share, and as few replicas as possible move. In this module an *assignment* is one partition on one
//! node, as either primary or replica, and `replicas` is the size of a replica set including the primary.
//!
//! The problem is solved as a minimum-cost flow, following Garage's layout (A. Auvolat, M. Meyer, "Optimal assignment
//! of partitions", 2022). Flow runs from each partition through its zones, each capped per partition, to the nodes,
//! each capped at its share. An edge costs 0 if the node already holds the partition, and 1 otherwise. Existing
//! assignments are kept first. Each missing replica then takes the cheapest augmenting path, displacing others if
//! necessary. No table with the same shares needs fewer moves.
//!
//! With 1024 partitions, a join or leave moves that node's share. With replica sets of 2, that is 512 assignments among
//! 3 nodes and 186 among 10. With sets of 3, it is 31 among 100 nodes in 3 zones; among 10 nodes in 5 zones, 283 move
//! for a share of 279, because primaries move too.
//!
//! The parent module chooses the primaries. Pacing is handled elsewhere.

use super::{Assignment, Candidate, distinct};
use dcache_protocol::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Returns `table` with replicas added, so that each partition has `replicas` holders including its primary, if there
/// are enough nodes. `today` is the current placement.
pub fn place_replicas(
    table: &[Assignment],
    nodes: &[Candidate],
    replicas: usize,
    today: &[Assignment],
) -> Vec<Assignment> {
    place_replicas_around(table, nodes, replicas, today, &Around::default())
}

/// Existing assignments that replica placement must not change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Around {
    /// Partitions that keep their current holders.
    pub fixed: BTreeSet<usize>,
    /// For each partition, the zones of holders that it keeps on nodes outside the candidate list.
    pub elsewhere: BTreeMap<usize, Vec<String>>,
}

impl Around {
    /// Returns the number of holders that `partition` needs among `nodes` candidates to reach `replicas` holders in
    /// total.
    fn wanted(&self, partition: usize, replicas: usize, nodes: usize) -> usize {
        let elsewhere = self.elsewhere.get(&partition).map_or(0, Vec::len);
        replicas.saturating_sub(elsewhere).clamp(1, nodes.max(1))
    }
}

/// Behaves like [`place_replicas`], but preserves the assignments in `around`.
pub(crate) fn place_replicas_around(
    table: &[Assignment],
    nodes: &[Candidate],
    replicas: usize,
    today: &[Assignment],
    around: &Around,
) -> Vec<Assignment> {
    let mut flow = Flow::new(table, nodes, replicas, today, around);
    flow.keep();
    flow.fill();
    flow.table(table)
}

/// Returns the number of partitions that each node should hold, as primary or replica. `primaries` gives the number
/// that each node should be the primary of.
pub(crate) fn replica_shares(
    nodes: &[Candidate],
    replicas: usize,
    today: &[Assignment],
    around: &Around,
    primaries: &BTreeMap<NodeId, u16>,
) -> BTreeMap<NodeId, u64> {
    let ground = Ground::new(nodes, replicas, today.len(), today, around);
    let mut floors: Vec<u64> =
        ground.nodes.iter().map(|node| primaries.get(node).copied().unwrap_or_default().into()).collect();
    for partition in &around.fixed {
        for node in ground.backups_today(today, *partition) {
            floors[node] += 1;
        }
    }

    let shares = ground.shares(&floors);
    ground.nodes.into_iter().zip(shares).collect()
}

/// Chooses the holders of each partition without deciding which is the primary. Each node gets its share, with as few
/// new holders as possible.
pub(crate) fn place_holders(
    nodes: &[Candidate],
    replicas: usize,
    today: &[Assignment],
    around: &Around,
    shares: &BTreeMap<NodeId, u64>,
) -> Vec<Vec<NodeId>> {
    let unassigned = vec![Assignment::default(); today.len()];
    let mut flow = Flow::new(&unassigned, nodes, replicas, today, around);
    flow.capacity = flow.nodes.iter().map(|node| shares.get(node).copied().unwrap_or_default() as usize).collect();

    for partition in 0..today.len() {
        if around.fixed.contains(&partition) {
            flow.backups[partition] = flow.today[partition].clone();
            for node in &flow.today[partition] {
                flow.capacity[*node] = flow.capacity[*node].saturating_sub(1);
            }
            flow.wanted[partition] = flow.backups[partition].len();
        } else {
            flow.wanted[partition] += 1;
        }
    }

    flow.keep();
    flow.fill();
    flow.table(&unassigned).into_iter().map(|holders| holders.backups).collect()
}

/// Returns the lowest per-zone limit on a partition's holders that still lets all of them be placed.
pub(crate) fn zone_cap(nodes: &[Candidate], replicas: usize) -> usize {
    Ground::new(nodes, replicas, 0, &[], &Around::default()).zone_cap
}

/// Divides the load `total`, in bytes or requests per second, among `nodes` by weight. A zone gets at most
/// `most_in_zone`, unless its nodes' minimums in `floors` add up to more.
pub(crate) fn targets(nodes: &[Candidate], total: u64, most_in_zone: u64, floors: &[u64]) -> Vec<u64> {
    let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (number, node) in nodes.iter().enumerate() {
        zones.entry(&node.zone).or_default().push(number);
    }

    let sum = |of: &dyn Fn(usize) -> u64, members: &[usize]| members.iter().map(|number| of(*number)).sum();
    let weight = |number: usize| u64::from(nodes[number].weight);
    let of_zones: Vec<Quota> = zones
        .values()
        .map(|members| Quota {
            weight: sum(&weight, members),
            floor: sum(&|number| floors[number], members),
            cap: most_in_zone.max(sum(&|number| floors[number], members)),
            held: 0,
        })
        .collect();

    let mut targets = vec![0; nodes.len()];
    for (members, total) in zones.values().zip(shares(total, &of_zones)) {
        let wanted = |number: &usize| Quota { weight: weight(*number), floor: floors[*number], cap: u64::MAX, held: 0 };
        let of_nodes: Vec<Quota> = members.iter().map(wanted).collect();
        for (number, share) in members.iter().zip(shares(total, &of_nodes)) {
            targets[*number] = share;
        }
    }
    targets
}

/// Divides `total` into integer parts by weight, each between its floor and its cap. Rounding up favours entries that
/// already hold more than their part, then the largest remainder, then the lowest index.
fn shares(total: u64, wanted: &[Quota]) -> Vec<u64> {
    let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
    let mut parts = vec![None; wanted.len()];

    // Clamp the entries that would fall below their floor or exceed their cap, and divide the rest among the others.
    loop {
        let taken: u64 = parts.iter().flatten().sum();
        let open = || wanted.iter().zip(&parts).enumerate().filter(|(_, (_, part))| part.is_none());
        let weight: u64 = open().map(|(_, (wanted, _))| wanted.weight).sum();
        let left = total.saturating_sub(taken);

        let low: Vec<(usize, u64)> = open()
            .filter(|(_, (wanted, _))| product(left, wanted.weight) < product(wanted.floor, weight))
            .map(|(index, (wanted, _))| (index, wanted.floor))
            .collect();
        let full: Vec<(usize, u64)> = open()
            .filter(|(_, (wanted, _))| product(left, wanted.weight) > product(wanted.cap, weight))
            .map(|(index, (wanted, _))| (index, wanted.cap))
            .collect();
        let bound = if low.is_empty() { full } else { low };

        if bound.is_empty() {
            let mut order: Vec<(bool, u64, usize)> = Vec::new();
            let mut sum = 0;
            let floors: Vec<(usize, u64)> = open()
                .map(|(index, (wanted, _))| (index, (product(left, wanted.weight) / u128::from(weight.max(1))) as u64))
                .collect();
            for (index, floor) in floors {
                let remainder = (product(left, wanted[index].weight) % u128::from(weight.max(1))) as u64;
                sum += floor;
                parts[index] = Some(floor);
                order.push((wanted[index].held > floor, remainder, index));
            }

            order.sort_by_key(|(holds_more, remainder, index)| (!holds_more, std::cmp::Reverse(*remainder), *index));
            let rounded_up =
                order.into_iter().filter(|(_, remainder, _)| *remainder > 0).take((left - sum.min(left)) as usize);
            for (_, _, index) in rounded_up {
                parts[index] = parts[index].map(|part: u64| part + 1);
            }
            return parts.into_iter().flatten().collect();
        }

        for (index, part) in bound {
            parts[index] = Some(part);
        }
    }
}

struct Quota {
    weight: u64,
    floor: u64,
    cap: u64,
    held: u64,
}

/// A vertex of the flow graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathPlace {
    /// A partition that needs another replica.
    Partition(usize),
    /// A partition and the zone in which it needs another replica.
    Zone(usize, usize),
    /// A node that has just received another replica.
    Node(usize),
}

/// Scratch state that is reused across augmenting path searches.
struct PathSearch {
    costs: Vec<i32>,
    before: Vec<Option<PathPlace>>,
    is_queued: Vec<bool>,
    /// Whether each vertex is dead: it has no path to a node with spare capacity. Later augmenting paths never pass
    /// through a dead vertex, so it stays dead.
    is_dead: Vec<bool>,
    reached: Vec<usize>,
}

impl PathSearch {
    fn new(size: usize) -> PathSearch {
        PathSearch {
            costs: vec![i32::MAX; size],
            before: vec![None; size],
            is_queued: vec![false; size],
            is_dead: vec![false; size],
            reached: Vec::new(),
        }
    }

    fn begin(&mut self) {
        for place in self.reached.drain(..) {
            self.costs[place] = i32::MAX;
            self.before[place] = None;
            self.is_queued[place] = false;
        }
    }

    fn reach(&mut self, place: usize, cost: i32, before: Option<PathPlace>) {
        if self.costs[place] == i32::MAX {
            self.reached.push(place);
        }
        self.costs[place] = cost;
        self.before[place] = before;
    }

    /// Marks all visited vertices as dead after a search that found no node with spare capacity.
    fn give_up(&mut self) {
        for place in &self.reached {
            self.is_dead[*place] = true;
        }
    }
}

/// The candidate nodes and their zones, identified by index, with the inputs for computing each node's share.
struct Ground {
    nodes: Vec<NodeId>,
    number_of: BTreeMap<NodeId, usize>,
    weights: Vec<u64>,
    zone_of: Vec<usize>,
    zone_names: Vec<String>,
    /// Maximum number of a partition's holders in one zone, including the primary.
    zone_cap: usize,
    partitions: usize,
    /// Total number of assignments to distribute among these nodes.
    total: u64,
    /// Each node's current number of assignments.
    held: Vec<u64>,
}

impl Ground {
    fn new(nodes: &[Candidate], replicas: usize, partitions: usize, today: &[Assignment], around: &Around) -> Ground {
        let by_id = distinct(nodes);
        let ids: Vec<NodeId> = by_id.keys().copied().collect();
        let mut names: Vec<String> = by_id.values().map(|node| node.zone.clone()).collect();
        names.sort();
        names.dedup();
        let zone_of: Vec<usize> = by_id.values().map(|node| names.partition_point(|name| *name < node.zone)).collect();

        let bounded = replicas.clamp(1, ids.len().max(1));
        let sizes: Vec<usize> = (0..names.len()).map(|zone| zone_of.iter().filter(|of| **of == zone).count()).collect();
        let fits = |cap: &usize| sizes.iter().map(|size| (*size).min(*cap)).sum::<usize>() >= bounded;
        let zone_cap = (bounded.div_ceil(names.len().max(1))..=bounded).find(fits).unwrap_or(bounded);

        let mut ground = Ground {
            number_of: ids.iter().enumerate().map(|(number, id)| (*id, number)).collect(),
            weights: by_id.values().map(|node| u64::from(node.weight)).collect(),
            held: vec![0; ids.len()],
            nodes: ids,
            zone_of,
            zone_names: names,
            zone_cap,
            partitions,
            total: 0,
        };

        for partition in 0..partitions {
            let numbers = today.get(partition).map(|today| ground.numbers(today)).unwrap_or_default();
            ground.total += match around.fixed.contains(&partition) {
                true => numbers.len(),
                false => around.wanted(partition, replicas, ground.nodes.len()),
            } as u64;
            for node in numbers {
                ground.held[node] += 1;
            }
        }
        ground
    }

    fn numbers(&self, assignment: &Assignment) -> Vec<usize> {
        let all = assignment.primary.iter().chain(&assignment.backups);
        all.filter_map(|id| self.number_of.get(id).copied()).collect()
    }

    fn backups_today(&self, today: &[Assignment], partition: usize) -> Vec<usize> {
        let backups = today.get(partition).map(|today| today.backups.as_slice()).unwrap_or_default();
        backups.iter().filter_map(|id| self.number_of.get(id).copied()).collect()
    }

    /// Returns each node's target number of assignments, which is at least its floor. The total is divided among zones
    /// first, then within each zone.
    fn shares(&self, floors: &[u64]) -> Vec<u64> {
        let in_zone = |zone: usize| (0..self.nodes.len()).filter(move |node| self.zone_of[*node] == zone);
        let of_zones: Vec<Quota> = (0..self.zone_names.len())
            .map(|zone| Quota {
                weight: in_zone(zone).map(|node| self.weights[node]).sum(),
                floor: in_zone(zone).map(|node| floors[node]).sum(),
                cap: (self.zone_cap.min(in_zone(zone).count()) * self.partitions) as u64,
                held: in_zone(zone).map(|node| self.held[node]).sum(),
            })
            .collect();

        let mut parts = vec![0; self.nodes.len()];
        for (zone, total) in shares(self.total, &of_zones).into_iter().enumerate() {
            let wanted = |node: usize| Quota {
                weight: self.weights[node],
                floor: floors[node],
                cap: self.partitions as u64,
                held: self.held[node],
            };
            let of_nodes: Vec<Quota> = in_zone(zone).map(wanted).collect();
            for (node, share) in in_zone(zone).zip(shares(total, &of_nodes)) {
                parts[node] = share;
            }
        }
        parts
    }
}

/// The flow network. Partitions, zones and nodes are identified by index.
struct Flow {
    nodes: Vec<NodeId>,
    zone_of: Vec<usize>,
    zones: usize,
    nodes_in: Vec<Vec<usize>>,
    /// Maximum number of a partition's holders in one zone, including the primary.
    zone_cap: usize,
    /// Maximum number of replicas on each node.
    capacity: Vec<usize>,
    /// Number of replicas that each partition needs.
    wanted: Vec<usize>,
    primary: Vec<Option<usize>>,
    /// The nodes that currently hold each partition's data.
    today: Vec<Vec<usize>>,
    /// For each partition, the zones of holders that remain on non-candidate nodes.
    elsewhere: Vec<Vec<usize>>,
    backups: Vec<Vec<usize>>,
    /// The partitions that each node is a replica of, unordered. Fixed partitions are excluded.
    held: Vec<Vec<usize>>,
}

impl Flow {
    fn new(table: &[Assignment], nodes: &[Candidate], replicas: usize, today: &[Assignment], around: &Around) -> Flow {
        let partitions = table.len();
        let ground = Ground::new(nodes, replicas, partitions, today, around);
        let number_of = |id: &NodeId| ground.number_of.get(id).copied();
        let primary: Vec<Option<usize>> = table.iter().map(|assignment| number_of(&assignment.primary?)).collect();

        let mut floors = vec![0u64; ground.nodes.len()];
        for node in primary.iter().flatten() {
            floors[*node] += 1;
        }
        let mut backups = vec![Vec::new(); partitions];
        for partition in &around.fixed {
            backups[*partition] = ground.backups_today(today, *partition);
            for node in &backups[*partition] {
                floors[*node] += 1;
            }
        }

        let capacity =
            ground.shares(&floors).into_iter().zip(&floors).map(|(share, floor)| share.saturating_sub(*floor) as usize);
        let wanted = |partition: usize| match around.fixed.contains(&partition) {
            true => backups[partition].len(),
            false => around.wanted(partition, replicas, ground.nodes.len()) - 1,
        };
        let zone = |name: &String| ground.zone_names.binary_search(name).ok();
        let zones =
            |partition: usize| around.elsewhere.get(&partition).into_iter().flatten().filter_map(zone).collect();

        Flow {
            capacity: capacity.collect(),
            wanted: (0..partitions).map(wanted).collect(),
            today: (0..partitions).map(|p| today.get(p).map(|all| ground.numbers(all)).unwrap_or_default()).collect(),
            elsewhere: (0..partitions).map(zones).collect(),
            held: vec![Vec::new(); ground.nodes.len()],
            zones: ground.zone_names.len(),
            nodes_in: (0..ground.zone_names.len())
                .map(|zone| (0..ground.nodes.len()).filter(|node| ground.zone_of[*node] == zone).collect())
                .collect(),
            zone_cap: ground.zone_cap,
            zone_of: ground.zone_of,
            nodes: ground.nodes,
            primary,
            backups,
        }
    }

    fn is_free(&self, partition: usize, node: usize) -> bool {
        self.primary[partition] != Some(node) && !self.backups[partition].contains(&node)
    }

    fn in_zone(&self, partition: usize, zone: usize) -> usize {
        let replicas = self.primary[partition].iter().chain(&self.backups[partition]);
        let elsewhere = self.elsewhere[partition].iter().filter(|other| **other == zone).count();
        elsewhere + replicas.filter(|node| self.zone_of[**node] == zone).count()
    }

    fn cost(&self, partition: usize, node: usize) -> i32 {
        i32::from(!self.today[partition].contains(&node))
    }

    fn add(&mut self, partition: usize, node: usize) {
        self.backups[partition].push(node);
        self.held[node].push(partition);
    }

    fn take(&mut self, partition: usize, node: usize) {
        self.backups[partition].retain(|other| *other != node);
        self.held[node].retain(|other| *other != partition);
    }

    /// Keeps as many replicas as possible on their current nodes.
    fn keep(&mut self) {
        for partition in 0..self.backups.len() {
            for node in self.today[partition].clone() {
                let has_capacity = self.held[node].len() < self.capacity[node];
                let fits = self.in_zone(partition, self.zone_of[node]) < self.zone_cap;
                if self.backups[partition].len() < self.wanted[partition]
                    && has_capacity
                    && fits
                    && self.is_free(partition, node)
                {
                    self.add(partition, node);
                }
            }
        }

        // Swapping which existing holders are kept may allow more replicas to stay.
        self.complete(false);
    }

    fn fill(&mut self) {
        for partition in 0..self.backups.len() {
            while self.backups[partition].len() < self.wanted[partition] && self.put(partition) {}
        }
        self.complete(true);
    }

    /// Places one replica on an eligible node, preferring one that already holds the data, and then the one with the
    /// largest fraction of its capacity free. Returns `false` if no node is eligible.
    fn put(&mut self, partition: usize) -> bool {
        let has_capacity = |node: &usize| self.held[*node].len() < self.capacity[*node];
        let fits = |node: &usize| self.in_zone(partition, self.zone_of[*node]) < self.zone_cap;
        let free =
            (0..self.nodes.len()).filter(has_capacity).filter(|node| self.is_free(partition, *node)).filter(fits);

        // Break ties by a node order that rotates with the primary and the partition, so that different primaries
        // choose different nodes.
        let from = self.primary[partition].unwrap_or(partition);
        let best = free.max_by_key(|node| {
            let left = (self.capacity[*node] - self.held[*node].len()) * 64 / self.capacity[*node].max(1);
            let distance = (node + self.nodes.len() - from % self.nodes.len() + partition) % self.nodes.len();
            (-self.cost(partition, *node), left, std::cmp::Reverse(distance))
        });
        best.map(|node| self.add(partition, node)).is_some()
    }

    /// Places the missing replicas along the cheapest paths, while paths exist. Unless `may_move` is set, only nodes
    /// that already hold the data are used.
    fn complete(&mut self, may_move: bool) {
        let mut search = PathSearch::new(self.backups.len() * (1 + self.zones) + self.nodes.len());
        for partition in 0..self.backups.len() {
            let stays = |node: &usize| self.is_free(partition, *node);
            if !may_move && !self.today[partition].iter().any(stays) {
                continue;
            }
            while self.backups[partition].len() < self.wanted[partition] {
                let Some(path) = self.cheapest(partition, may_move, &mut search) else { break };
                self.follow(&path);
            }
        }
    }

    fn index(&self, place: PathPlace) -> usize {
        let partitions = self.backups.len();
        match place {
            PathPlace::Partition(partition) => partition,
            PathPlace::Zone(partition, zone) => partitions + partition * self.zones + zone,
            PathPlace::Node(node) => partitions * (1 + self.zones) + node,
        }
    }

    /// Finds the cheapest path to a node with spare capacity, using queue-based Bellman-Ford.
    ///
    /// The search stops at the first path with the lowest possible cost. That is 0 while replicas are being kept in
    /// place, and 1 afterwards, because a cheaper path would have let another replica stay.
    fn cheapest(&self, partition: usize, may_move: bool, search: &mut PathSearch) -> Option<Vec<PathPlace>> {
        search.begin();
        let start = PathPlace::Partition(partition);
        search.reach(self.index(start), 0, None);
        let mut queue = VecDeque::from([start]);

        let has_capacity = |node: usize| self.held[node].len() < self.capacity[node];
        let mut end: Option<usize> = None;
        while let Some(place) = queue.pop_front().filter(|_| end.is_none()) {
            let at = self.index(place);
            search.is_queued[at] = false;
            self.steps(place, may_move, |next, cost| {
                let to = self.index(next);
                let cost = search.costs[at] + cost;
                if search.is_dead[to] || cost >= search.costs[to] {
                    return;
                }
                search.reach(to, cost, Some(place));
                if !std::mem::replace(&mut search.is_queued[to], true) {
                    queue.push_back(next);
                }
                if let PathPlace::Node(node) = next
                    && has_capacity(node)
                    && cost <= i32::from(may_move)
                {
                    end = end.or(Some(node));
                }
            });
        }

        let cost_of = |node: &usize| search.costs[self.index(PathPlace::Node(*node))];
        let reached = |node: &usize| has_capacity(*node) && cost_of(node) < i32::MAX;
        let Some(end) = end.or_else(|| (0..self.nodes.len()).filter(reached).min_by_key(cost_of)) else {
            search.give_up();
            return None;
        };

        let mut path = vec![PathPlace::Node(end)];
        while let Some(previous) = search.before[self.index(path[path.len() - 1])] {
            path.push(previous);
        }
        path.reverse();
        Some(path)
    }

    fn steps(&self, place: PathPlace, may_move: bool, mut step: impl FnMut(PathPlace, i32)) {
        match place {
            PathPlace::Partition(partition) => {
                let open = |zone: &usize| self.in_zone(partition, *zone) < self.zone_cap;
                for zone in (0..self.zones).filter(open) {
                    step(PathPlace::Zone(partition, zone), 0);
                }
            }
            PathPlace::Zone(partition, zone) => {
                // Only the current holders have zero cost.
                let candidates = if may_move { &self.nodes_in[zone] } else { &self.today[partition] };
                for &node in candidates {
                    if self.zone_of[node] == zone && self.is_free(partition, node) {
                        step(PathPlace::Node(node), self.cost(partition, node));
                    }
                }

                if self.backups[partition].iter().any(|node| self.zone_of[*node] == zone) {
                    step(PathPlace::Partition(partition), 0);
                }
            }
            PathPlace::Node(node) => {
                let zone = self.zone_of[node];
                for partition in &self.held[node] {
                    step(PathPlace::Zone(*partition, zone), -self.cost(*partition, node));
                }
            }
        }
    }

    fn follow(&mut self, path: &[PathPlace]) {
        for step in path.windows(2) {
            match (step[0], step[1]) {
                (PathPlace::Zone(partition, _), PathPlace::Node(node)) => self.add(partition, node),
                (PathPlace::Node(node), PathPlace::Zone(partition, _)) => self.take(partition, node),
                _ => {}
            }
        }
    }

    /// Returns `table` with the chosen replicas in promotion order. Nodes that already hold the data come first.
    fn table(self, table: &[Assignment]) -> Vec<Assignment> {
        let backups = |partition: usize| {
            let mut backups = self.backups[partition].clone();
            let place =
                |node: &usize| self.today[partition].iter().position(|other| other == node).unwrap_or(usize::MAX);
            backups.sort_by_key(|node| (place(node), *node));
            backups.into_iter().map(|node| self.nodes[node]).collect()
        };
        let whole = |(partition, assignment): (usize, &Assignment)| Assignment {
            primary: assignment.primary,
            backups: backups(partition),
        };
        table.iter().enumerate().map(whole).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::place;
    use super::*;
    use proptest::prelude::*;

    fn node(id: u64, weight: u32, zone: &str) -> Candidate {
        Candidate { id: NodeId(id), weight, zone: zone.into() }
    }

    fn zoned(count: u64, zones: &[&str]) -> Vec<Candidate> {
        (1..=count).map(|id| node(id, 100, zones[id as usize % zones.len()])).collect()
    }

    fn all_of(assignment: &Assignment) -> Vec<NodeId> {
        assignment.primary.iter().chain(&assignment.backups).copied().collect()
    }

    fn counts(table: &[Assignment]) -> BTreeMap<NodeId, usize> {
        let mut counts = BTreeMap::new();
        table.iter().flat_map(all_of).for_each(|node| *counts.entry(node).or_default() += 1);
        counts
    }

    /// Counts the assignments in `next` that are not in `today`.
    fn moved(today: &[Assignment], next: &[Assignment]) -> usize {
        let new = |(before, after): (&Assignment, &Assignment)| {
            let before = all_of(before);
            all_of(after).into_iter().filter(|node| !before.contains(node)).count()
        };
        today.iter().zip(next).map(new).sum()
    }

    fn placed(partitions: u16, nodes: &[Candidate], replicas: usize, today: &[Assignment]) -> Vec<Assignment> {
        place_replicas(&place(partitions, nodes, today), nodes, replicas, today)
    }

    /// Asserts that each partition has as many distinct holders as possible, spread evenly across zones.
    fn check(table: &[Assignment], nodes: &[Candidate], replicas: usize) {
        let zone_of: BTreeMap<NodeId, &str> = nodes.iter().map(|node| (node.id, node.zone.as_str())).collect();
        let zones: std::collections::BTreeSet<&str> = zone_of.values().copied().collect();
        let is_even =
            zones.iter().all(|zone| zone_of.values().filter(|of| *of == zone).count() * zones.len() >= replicas);
        for assignment in table {
            let mut all = all_of(assignment);
            for zone in &zones {
                let here = all.iter().filter(|node| zone_of[node] == *zone).count();
                assert!(here <= replicas.div_ceil(zones.len()) || !is_even, "{assignment:?} in {zone_of:?}");
            }
            all.sort_unstable();
            all.dedup();
            assert_eq!(all.len(), replicas.min(nodes.len()), "{assignment:?}");
        }
    }

    #[test]
    fn primary_outside_the_candidates_is_tolerated() {
        let nodes: Vec<Candidate> =
            (1..=3).map(|id| Candidate { id: NodeId(id), weight: 100, zone: String::new() }).collect();
        let gone = Assignment { primary: Some(NodeId(9)), backups: Vec::new() };
        let placed = place_replicas(&vec![gone; 64], &nodes, 2, &[]);
        assert!(placed.iter().all(|assignment| assignment.backups.len() == 1), "{placed:?}");
    }

    #[test]
    fn replicas_are_balanced_across_zones_and_nodes() {
        for (count, zones, replicas) in
            [(3, &["a"][..], 2), (6, &["a", "b", "c"], 3), (10, &["a", "b", "c", "d", "e"], 3), (9, &["a", "b"], 2)]
        {
            let nodes = zoned(count, zones);
            let table = placed(1024, &nodes, replicas, &[]);
            check(&table, &nodes, replicas);
            let counts = counts(&table);
            let (least, most) = (counts.values().min(), counts.values().max());
            let mean = 1024 * replicas / count as usize;
            let is_even = (count as usize).is_multiple_of(zones.len());
            assert!(least >= Some(&(mean - 1)) && most <= Some(&(mean + 2)) || !is_even, "{count} nodes: {counts:?}");
        }
    }

    #[test]
    fn join_or_leave_moves_about_one_share() {
        for (count, zones, replicas) in
            [(3, &["a"][..], 2), (10, &["a"], 3), (9, &["a", "b", "c"], 3), (10, &["a", "b", "c", "d", "e"], 3)]
        {
            let before = zoned(count, zones);
            let mut after = before.clone();
            after.push(node(99, 100, zones[0]));
            let today = placed(1024, &before, replicas, &[]);
            assert_eq!(moved(&today, &placed(1024, &before, replicas, &today)), 0, "nothing changed");
            let joined = placed(1024, &after, replicas, &today);
            check(&joined, &after, replicas);
            let share = counts(&joined)[&NodeId(99)];
            let moves = moved(&today, &joined);
            assert!(
                moves <= share + share / 50 + 1,
                "{count} nodes in {zones:?}: {moves} moves for a share of {share}"
            );
            let left = placed(1024, &before, replicas, &joined);
            check(&left, &before, replicas);
            let moves = moved(&joined, &left);
            assert!(moves <= share + share / 50 + 1, "{count} nodes in {zones:?}: {moves} moves for {share}");
        }
    }

    #[test]
    fn failover_load_is_spread_across_nodes() {
        let nodes = zoned(10, &["a"]);
        let table = placed(1024, &nodes, 2, &[]);
        let mut next: BTreeMap<NodeId, usize> = BTreeMap::new();
        let of_first = table.iter().filter(|assignment| assignment.primary == Some(NodeId(1)));
        of_first.for_each(|assignment| *next.entry(assignment.backups[0]).or_default() += 1);
        assert!(next.values().all(|count| *count <= 30), "102 partitions across 9 nodes: {next:?}");
    }

    #[test]
    fn replica_count_is_limited_by_node_count() {
        let nodes = zoned(2, &["a", "b"]);
        let table = placed(64, &nodes, 3, &[]);
        assert!(table.iter().all(|assignment| assignment.backups.len() == 1));
        assert_eq!(placed(64, &[], 3, &table), vec![Assignment::default(); 64]);
    }

    proptest! {
        #[test]
        fn replicas_are_distinct_and_stable_in_any_cluster(
            first in prop::collection::btree_map(1u64..50, (1u32..=4, 0usize..4), 1..9),
            second in prop::collection::btree_map(1u64..50, (1u32..=4, 0usize..4), 1..9),
            replicas in 1usize..4,
        ) {
            let nodes = |nodes: &BTreeMap<u64, (u32, usize)>| -> Vec<Candidate> {
                nodes.iter().map(|(id, (weight, zone))| node(*id, weight * 100, ["a", "b", "c", "d"][*zone])).collect()
            };
            let (before, after) = (nodes(&first), nodes(&second));
            let today = placed(64, &before, replicas, &[]);
            let next = placed(64, &after, replicas, &today);
            for (table, nodes) in [(&today, &before), (&next, &after)] {
                for assignment in table {
                    let mut all = all_of(assignment);
                    all.sort_unstable();
                    all.dedup();
                    prop_assert_eq!(all.len(), assignment.backups.len() + 1);
                    prop_assert!(all.iter().all(|id| nodes.iter().any(|node| node.id == *id)));
                    prop_assert_eq!(all.len(), replicas.min(nodes.len()));
                }
            }
            prop_assert_eq!(moved(&next, &placed(64, &after, replicas, &next)), 0);
        }
    }
}
