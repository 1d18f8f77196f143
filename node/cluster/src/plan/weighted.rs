//! Balancing by memory or by request rate instead of by partition count.
//!
//! A node's bytes include its replicas. Its requests include only its primaries, which serve them. Its target is its
//! weighted share of the total; for bytes, the zone limit also caps the target. Hitting the target exactly is a packing
//! problem, and the metrics change while partitions move. A node therefore counts as balanced if it is within 5% of its
//! target or within one average partition, whichever is larger.
//!
//! The search is greedy. Partitions that must move go first, largest first, each to the node with the lowest load for
//! its weight (R. Graham's longest processing time first, 1969). Then, while a node is out of tolerance, one partition
//! moves from a node above its target to a node below. It is the largest that overshoots neither target, or else the
//! smallest that still narrows the gap. If there is none, two partitions are exchanged. Each step reduces the sum of
//! squared deviations, so the search terminates. Moving large partitions first needs few moves, though not provably the
//! fewest.
//!
//! Requests follow the primary, and a switchover transfers no replicated data. A switchover is therefore preferred if
//! it shifts at least half as much load as the best transfer.
//!
//! A partition that exceeds its node's entire share fits no better elsewhere. It stays, it sets a minimum for that
//! node's target, and the other nodes share the rest.
//!
//! Partition counts are not balanced here. When balancing by memory, a node may end up with few primaries; when
//! balancing by requests, a new node receives only the partitions that it becomes the primary of.

use super::count::holders;
use super::situation::Situation;
use super::{Balance, Load, NodeId};
use crate::placement::{targets, zone_cap};
use std::collections::{BTreeMap, BTreeSet};

/// Tolerated deviation of a node from its target, in percent.
const TOLERANCE_PERCENT: i128 = 5;

pub(super) struct Weighted {
    /// The new holders of each partition, primary first.
    pub after: Vec<Vec<NodeId>>,
    /// Partitions that alone exceed the share of their node.
    pub giants: Vec<Giant>,
}

pub(super) struct Giant {
    pub partition: usize,
    pub node: NodeId,
    percent: u64,
    by: Balance,
}

impl Giant {
    pub fn warning(&self, name: impl Fn(&NodeId) -> String) -> String {
        let what = if self.by == Balance::Memory { "bytes" } else { "requests" };
        let node = name(&self.node);
        let Giant { partition, percent, .. } = self;
        format!(
            "partition {partition} alone has {percent} % of all {what}, more than the fair share of \
                 {node}; moving it would not help"
        )
    }
}

/// Balances the partitions by memory or request rate. Returns `None` if the measured total is zero.
pub(super) fn place(situation: &Situation, load: &Load, by: Balance) -> Option<Weighted> {
    let mut table = LoadTable::new(situation, load, by);
    table.place_what_must_move();
    let total: i128 = table.held.iter().sum();
    if total == 0 {
        return None;
    }

    let giants = table.aim(total);
    table.even_out();

    let after = (0..table.after.len()).map(|number| {
        let primary = table.after[number].first().copied();
        let others = table.after[number].iter().skip(1);
        // `holders` adds back the replicas on nodes that are down.
        let others = others.filter(|node| table.numbers.contains_key(node)).copied().collect();
        holders(situation, number, primary, others)
    });
    Some(Weighted { after: after.collect(), giants })
}

/// A step that reduces the imbalance between two nodes.
enum BalancingStep {
    One(usize),
    /// The overloaded node gives away the first partition and receives the second.
    Exchange(usize, usize),
}

struct LoadTable<'a> {
    situation: &'a Situation,
    load: &'a Load,
    by: Balance,
    nodes: Vec<NodeId>,
    numbers: BTreeMap<NodeId, usize>,
    zones: BTreeMap<NodeId, &'a str>,
    zone_cap: usize,
    after: Vec<Vec<NodeId>>,
    /// Each node's current load.
    held: Vec<i128>,
    /// Each node's target load. `tolerance` holds the permitted deviation.
    target: Vec<i128>,
    tolerance: Vec<i128>,
    /// The partitions that each node could give away.
    at: Vec<BTreeSet<usize>>,
    giants: BTreeSet<usize>,
}

impl<'a> LoadTable<'a> {
    fn new(situation: &'a Situation, load: &'a Load, by: Balance) -> LoadTable<'a> {
        let nodes: Vec<NodeId> = situation.nodes.iter().map(|node| node.id).collect();
        LoadTable {
            numbers: nodes.iter().enumerate().map(|(number, node)| (*node, number)).collect(),
            zones: situation.nodes.iter().map(|node| (node.id, node.zone.as_str())).collect(),
            zone_cap: zone_cap(&situation.nodes, situation.replicas),
            after: situation.today.clone(),
            held: vec![0; nodes.len()],
            target: vec![0; nodes.len()],
            tolerance: vec![0; nodes.len()],
            at: vec![BTreeSet::new(); nodes.len()],
            giants: BTreeSet::new(),
            situation,
            load,
            by,
            nodes,
        }
    }

    /// Returns the load that `partition` puts on `node`.
    fn value(&self, partition: usize, node: NodeId) -> i128 {
        let load = self.load.of(partition);
        let holders = &self.after[partition];
        match self.by {
            Balance::Load if holders.first() == Some(&node) => load.ops.into(),
            Balance::Load => 0,
            Balance::Memory | Balance::Count => load.held_by(holders, node).into(),
        }
    }

    /// Returns whether `node` can shed load by giving away `partition`.
    fn moves_with_donor(&self, partition: usize, node: NodeId) -> bool {
        match self.by {
            Balance::Load => self.after[partition].first() == Some(&node),
            Balance::Memory | Balance::Count => self.after[partition].contains(&node),
        }
    }

    fn enter(&mut self, partition: usize) {
        for node in self.after[partition].clone() {
            let Some(number) = self.numbers.get(&node).copied() else { continue };
            self.held[number] += self.value(partition, node);
            let stays = self.situation.is_fixed(partition) || self.giants.contains(&partition);
            if self.moves_with_donor(partition, node) && !stays {
                self.at[number].insert(partition);
            }
        }
    }

    fn leave(&mut self, partition: usize) {
        for node in self.after[partition].clone() {
            let Some(number) = self.numbers.get(&node).copied() else { continue };
            self.held[number] -= self.value(partition, node);
            self.at[number].remove(&partition);
        }
    }

    /// Returns whether the zone of `node` can take another holder of `partition`, not counting the holder `without`.
    fn zone_has_capacity(&self, partition: usize, node: NodeId, without: Option<NodeId>) -> bool {
        let zone = self.zones[&node];
        let holders = self.after[partition].iter().filter(|other| Some(**other) != without);
        let here = holders.filter(|other| self.zones.get(other) == Some(&zone)).count();
        let elsewhere = self.situation.around.elsewhere.get(&partition).into_iter().flatten();
        here + elsewhere.filter(|other| *other == zone).count() < self.zone_cap
    }

    /// Moves partitions off ineligible nodes, and brings every replica set to the desired size.
    fn place_what_must_move(&mut self) {
        let mut missing: Vec<usize> = Vec::new();
        for partition in 0..self.after.len() {
            if !self.situation.is_fixed(partition) {
                let down = self.situation.down.get(&partition).map_or(0, Vec::len);
                let wanted = (self.situation.replicas - down).clamp(1, self.nodes.len());
                let had = self.after[partition].first().copied();
                let known = &self.numbers;
                self.after[partition].retain(|node| known.contains_key(node));
                self.after[partition].truncate(wanted);
                if self.after[partition].len() < wanted || self.after[partition].first().copied() != had {
                    missing.push(partition);
                    continue;
                }
            }
            self.enter(partition);
        }

        let all = |partition: &usize| (self.load.of(*partition).ops, self.load.of(*partition).bytes);
        missing.sort_by_key(|partition| {
            let (ops, bytes) = all(partition);
            (std::cmp::Reverse(if self.by == Balance::Load { ops } else { bytes }), *partition)
        });

        let mut replicas = vec![0i128; self.nodes.len()];
        for node in self.after.iter().flatten() {
            if let Some(number) = self.numbers.get(node) {
                replicas[*number] += 1;
            }
        }

        for partition in missing {
            let down = self.situation.down.get(&partition).map_or(0, Vec::len);
            let wanted = (self.situation.replicas - down).clamp(1, self.nodes.len());
            while self.after[partition].len() < wanted {
                let free = self.nodes.iter().enumerate().filter(|(_, node)| !self.after[partition].contains(node));
                let emptiest = free.min_by(|(a, of_a), (b, of_b)| {
                    let full = |node: &NodeId| !self.zone_has_capacity(partition, *node, None);
                    let by_weight = |held: &[i128]| self.for_weight(held[*a], *a, held[*b], *b);
                    let less = by_weight(&self.held).then(by_weight(&replicas));
                    full(of_a).cmp(&full(of_b)).then(less).then(a.cmp(b))
                });
                let Some((number, node)) = emptiest.map(|(number, node)| (number, *node)) else { break };
                replicas[number] += 1;
                self.after[partition].push(node);
            }
            self.choose_primary(partition);
            self.enter(partition);
        }
    }

    /// Compares the loads of nodes `a` and `b` relative to their weights.
    fn for_weight(&self, of_a: i128, a: usize, of_b: i128, b: usize) -> std::cmp::Ordering {
        let weight = |number: usize| i128::from(self.situation.nodes[number].weight);
        (of_a * weight(b)).cmp(&(of_b * weight(a)))
    }

    /// Chooses a new primary if the old one is leaving. When balancing by requests, this is the holder with the lowest
    /// load for its weight; otherwise it is the next in promotion order.
    fn choose_primary(&mut self, partition: usize) {
        let today = self.situation.today[partition].first();
        if self.by != Balance::Load || self.after[partition].first() == today {
            return;
        }
        let numbers = self.after[partition].iter().map(|node| self.numbers[node]).enumerate();
        let least = numbers.min_by(|(_, a), (_, b)| self.for_weight(self.held[*a], *a, self.held[*b], *b));
        if let Some((place, _)) = least {
            self.after[partition].swap(0, place);
        }
    }

    /// Computes the targets and tolerances. Returns the partitions that alone exceed the share of their node.
    fn aim(&mut self, total: i128) -> Vec<Giant> {
        let weight = |number: usize| i128::from(self.situation.nodes[number].weight);
        let weights: i128 = (0..self.nodes.len()).map(weight).sum();

        let mut giants = Vec::new();
        let mut floor = vec![0u64; self.nodes.len()];
        let mut replicas = 0i128;
        for partition in 0..self.after.len() {
            for node in self.after[partition].clone() {
                let Some(number) = self.numbers.get(&node).copied() else { continue };
                let value = self.value(partition, node);
                replicas += i128::from(self.moves_with_donor(partition, node));
                if value * weights > total * weight(number) {
                    floor[number] += value as u64;
                    self.giants.insert(partition);
                    let percent = ((value * 200 + total) / (total * 2)) as u64;
                    giants.push(Giant { partition, node, percent, by: self.by });
                } else if self.situation.is_fixed(partition) {
                    floor[number] += value as u64;
                }
            }
        }

        for at in &mut self.at {
            at.retain(|partition| !self.giants.contains(partition));
        }

        self.target = targets(&self.situation.nodes, total as u64, self.most_in_zone(total), &floor)
            .into_iter()
            .map(i128::from)
            .collect();
        let mean = total / replicas.max(1);
        self.tolerance = self.target.iter().map(|target| (target * TOLERANCE_PERCENT / 100).max(mean)).collect();
        giants
    }

    /// Returns the maximum load of one zone. The zone limit caps its bytes but not its requests, because primaries can
    /// be in any zone.
    fn most_in_zone(&self, total: i128) -> u64 {
        match self.by {
            Balance::Load => total as u64,
            Balance::Memory | Balance::Count => {
                let bytes: u64 = (0..self.after.len()).map(|partition| self.load.of(partition).bytes).sum();
                bytes.saturating_mul(self.zone_cap as u64)
            }
        }
    }

    /// Returns a node's load minus its target.
    fn excess(&self, number: usize) -> i128 {
        self.held[number] - self.target[number]
    }

    fn even_out(&mut self) {
        // Nodes for which no step was found. They are retried at the end if other nodes have changed since.
        let mut stuck: BTreeSet<usize> = BTreeSet::new();
        let mut is_changed = false;

        // Each step brings nodes closer to their targets, so the loop terminates. The bound is only a safeguard.
        for _ in 0..8 * self.after.len() {
            let outside = |number: &usize| self.excess(*number).abs() - self.tolerance[*number];
            let worst = (0..self.nodes.len()).filter(|number| outside(number) > 0 && !stuck.contains(number));
            let Some(worst) = worst.max_by_key(|number| (outside(number), std::cmp::Reverse(*number))) else {
                if !std::mem::take(&mut is_changed) || stuck.is_empty() {
                    return;
                }
                stuck.clear();
                continue;
            };

            let is_giver = self.excess(worst) > 0;
            let mut others: Vec<usize> =
                (0..self.nodes.len()).filter(|number| (self.excess(*number) > 0) != is_giver).collect();
            others.sort_by_key(|number| (std::cmp::Reverse(self.excess(*number).abs()), *number));
            let pair = |other: usize| if is_giver { (worst, other) } else { (other, worst) };
            let one = others.iter().find_map(|other| Some((pair(*other), self.one(pair(*other))?)));
            let step =
                one.or_else(|| others.iter().find_map(|other| Some((pair(*other), self.exchange(pair(*other))?))));
            let Some(((giver, taker), step)) = step else {
                stuck.insert(worst);
                continue;
            };

            is_changed = true;
            stuck.remove(&giver);
            stuck.remove(&taker);
            match step {
                BalancingStep::One(partition) => self.shift(partition, giver, taker),
                BalancingStep::Exchange(goes, comes) => {
                    self.shift(goes, giver, taker);
                    self.shift(comes, taker, giver);
                }
            }
        }
    }

    /// Returns whether `partition` may move from `giver` to `taker`.
    fn can_go(&self, partition: usize, giver: usize, taker: usize) -> bool {
        let from = self.nodes[giver];
        let to = self.nodes[taker];
        match self.after[partition].contains(&to) {
            true => self.by == Balance::Load,
            false => self.zone_has_capacity(partition, to, Some(from)),
        }
    }

    /// Finds the single move that best balances two nodes.
    fn one(&self, (giver, taker): (usize, usize)) -> Option<BalancingStep> {
        let excess = self.excess(giver);
        let lack = -self.excess(taker);
        let fits = excess.min(lack);
        let closer = excess + lack;
        let node = self.nodes[giver];

        // Prefer the largest partition that overshoots neither node's target, or else the smallest one.
        let rank = |value: i128| if value <= fits { (true, value) } else { (false, -value) };
        let mut best: [Option<((bool, i128), usize)>; 2] = [None, None];
        for partition in self.at[giver].iter().copied() {
            let value = self.value(partition, node);
            if value <= 0 || value >= closer || !self.can_go(partition, giver, taker) {
                continue;
            }
            let is_held = self.after[partition].contains(&self.nodes[taker]);
            // On a tie, move a replica rather than a primary, because moving a primary redirects clients.
            let is_better = |(other, number): ((bool, i128), usize)| {
                let is_backup = |partition: usize| self.after[partition].first() != Some(&node);
                (rank(value), is_backup(partition)) > (other, is_backup(number))
            };
            let best = &mut best[usize::from(is_held)];
            if best.is_none_or(is_better) {
                *best = Some((rank(value), partition));
            }
        }

        let [copied, free] = best;
        match (copied, free) {
            (Some(((_, copied), one)), Some(((fits, value), other))) => {
                Some(BalancingStep::One(if fits && value * 2 >= copied { other } else { one }))
            }
            (one, other) => one.or(other).map(|(_, partition)| BalancingStep::One(partition)),
        }
    }

    /// Finds the exchange of two partitions that best balances two nodes.
    fn exchange(&self, (giver, taker): (usize, usize)) -> Option<BalancingStep> {
        let excess = self.excess(giver);
        let lack = -self.excess(taker);
        let fits = excess.min(lack);
        let values = |number: usize| {
            let node = self.nodes[number];
            let mut values: Vec<(i128, usize)> =
                self.at[number].iter().map(|partition| (self.value(*partition, node), *partition)).collect();
            values.sort();
            values
        };
        let gives = values(giver);
        let takes = values(taker);

        let mut best: Option<(i128, usize, usize)> = None;
        for (value, goes) in gives.into_iter().filter(|(_, goes)| self.can_go(*goes, giver, taker)) {
            // Start at the smallest partition to receive that keeps the net transfer from overshooting.
            let first = takes.partition_point(|(other, _)| value - other > fits);
            let comes = takes[first..].iter().find(|(_, comes)| self.can_go(*comes, taker, giver));
            let Some((other, comes)) = comes else { continue };
            let less = value - other;
            if less > 0 && best.is_none_or(|(most, ..)| less > most) {
                best = Some((less, goes, *comes));
            }
        }
        best.map(|(_, goes, comes)| BalancingStep::Exchange(goes, comes))
    }

    fn shift(&mut self, partition: usize, giver: usize, taker: usize) {
        let from = self.nodes[giver];
        let to = self.nodes[taker];
        self.leave(partition);
        let holders = &mut self.after[partition];
        match holders.iter().position(|node| *node == to) {
            // The target is already a replica, so switch over and keep the old primary as a replica.
            Some(place) => holders.swap(0, place),
            None => {
                for node in holders {
                    if *node == from {
                        *node = to;
                    }
                }
            }
        }
        self.enter(partition);
    }
}
