//! The planner's input: the eligible nodes, the current holders, and the partitions that must not move.
//!
//! This module resolves the node names in a request and rejects invalid requests. The other modules decide the moves.

use super::{Metadata, NodeId, OperationKind, PlanError, PlanRequest, Share};
use crate::placement::{Around, Candidate};
use dcache_protocol::{NodeRecord, NodeState};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone)]
pub(super) struct Situation {
    /// The nodes that the request applies to, including those selected implicitly.
    pub named: Vec<NodeId>,
    /// The nodes that are eligible to hold partitions.
    pub nodes: Vec<Candidate>,
    /// The desired replica set size, including the primary.
    pub replicas: usize,
    /// The current holders of each partition. The first is the primary, or the node whose return is awaited.
    pub today: Vec<Vec<NodeId>>,
    pub around: Around,
    /// For each partition, the replicas that stay on nodes that are down.
    pub down: BTreeMap<usize, Vec<NodeId>>,
    /// Partitions without a live primary, whose data cannot be read.
    pub waiting: BTreeSet<usize>,
}

impl Situation {
    pub fn of(metadata: &Metadata, request: &PlanRequest) -> Result<Situation, PlanError> {
        let named = named(metadata, request)?;
        let is_full = |node: &NodeRecord| match request.kind {
            OperationKind::Add => node.share == Share::Full || named.contains(&node.id),
            OperationKind::Drain | OperationKind::Remove => node.share == Share::Full && !named.contains(&node.id),
            _ => node.share == Share::Full,
        };
        let full: BTreeSet<NodeId> = metadata.nodes.values().filter(|node| is_full(node)).map(|node| node.id).collect();

        let is_up = |node: &NodeId| metadata.nodes.get(node).is_some_and(|node| node.state == NodeState::Up);
        let holding = |node: &&NodeRecord| full.contains(&node.id) && is_up(&node.id) && node.weight > 0;
        let nodes: Vec<Candidate> = metadata
            .nodes
            .values()
            .filter(holding)
            .map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() })
            .collect();

        let is_held = metadata.table.iter().any(|partition| !partition.replicas.is_empty());
        if nodes.is_empty() && is_held {
            let names: Vec<&str> = named.iter().map(|node| metadata.nodes[node].name.as_str()).collect();
            return Err(PlanError::NoNodeLeft(if names.is_empty() { "the cluster".into() } else { names.join(", ") }));
        }

        let replicas = usize::from(metadata.replica_count()) + 1;
        let mut situation = Situation {
            named,
            nodes,
            replicas,
            today: Vec::new(),
            around: Around::default(),
            down: BTreeMap::new(),
            waiting: BTreeSet::new(),
        };

        for (number, partition) in metadata.table.iter().enumerate() {
            let mut holders: Vec<NodeId> = partition.holder().into_iter().collect();
            holders.extend(partition.backups());
            if !partition.primary.is_some_and(|primary| is_up(&primary.node)) {
                situation.waiting.insert(number);
                situation.around.fixed.insert(number);
            }

            // Keep at most `replicas - 1` holders that are down, so that there is room for a primary on a live node.
            let stays = |node: &&NodeId| full.contains(node) && !is_up(node);
            let down: Vec<NodeId> = holders.iter().filter(stays).take(replicas - 1).copied().collect();
            if !down.is_empty() {
                let zone = |node: &NodeId| metadata.nodes[node].zone.clone();
                situation.around.elsewhere.insert(number, down.iter().map(zone).collect());
                situation.down.insert(number, down);
            }
            situation.today.push(holders);
        }

        situation.pin(metadata, request)?;
        Ok(situation)
    }

    fn pin(&mut self, metadata: &Metadata, request: &PlanRequest) -> Result<(), PlanError> {
        let is_emptied = matches!(request.kind, OperationKind::Drain | OperationKind::Remove);
        for pin in &request.pins {
            let Some(holders) = self.today.get(pin.index()) else {
                return Err(PlanError::NoSuchPartition(*pin, metadata.partitions - 1));
            };
            if let Some(node) = self.named.iter().find(|node| is_emptied && holders.contains(node)) {
                return Err(PlanError::Pinned { partition: *pin, node: metadata.nodes[node].name.clone() });
            }
            self.around.fixed.insert(pin.index());
        }
        Ok(())
    }

    pub fn is_fixed(&self, partition: usize) -> bool {
        self.around.fixed.contains(&partition)
    }

    /// Returns warnings about nodes that are down, unavailable partitions and too few nodes.
    pub fn warnings(&self, metadata: &Metadata) -> Vec<String> {
        let mut warnings = Vec::new();
        let count = |count: usize| if count == 1 { "1 partition".to_string() } else { format!("{count} partitions") };
        for node in metadata.nodes.values().filter(|node| node.state == NodeState::Down) {
            let keeps = self.down.values().filter(|nodes| nodes.contains(&node.id)).count();
            if keeps > 0 {
                let name = &node.name;
                warnings
                    .push(format!("{name} is down: it receives nothing, and keeps its replicas of {}", count(keeps)));
            }
        }

        if !self.waiting.is_empty() {
            let first = self.waiting.iter().take(3).map(|number| number.to_string()).collect::<Vec<_>>().join(", ");
            let more = if self.waiting.len() > 3 { ", …" } else { "" };
            warnings.push(format!(
                "cannot move {} without a primary to read from: {first}{more}",
                count(self.waiting.len())
            ));
        }

        if self.nodes.len() < self.replicas {
            let have = self.nodes.len();
            let want = self.replicas;
            let nodes = if have == 1 { "1 node".to_string() } else { format!("{have} nodes") };
            warnings.push(format!(
                "only {nodes} can hold partitions, so replica sets will have size {have} instead of {want}"
            ));
        }
        warnings
    }
}

fn named(metadata: &Metadata, request: &PlanRequest) -> Result<Vec<NodeId>, PlanError> {
    let mut named: Vec<NodeId> = Vec::new();
    for name in &request.nodes {
        let node = node_named(metadata, name)?;
        if request.kind == OperationKind::Add && node.state == NodeState::Down {
            return Err(PlanError::Down(name.clone()));
        }
        if !named.contains(&node.id) {
            named.push(node.id);
        }
    }

    match request.kind {
        OperationKind::Upgrade | OperationKind::Secure | OperationKind::Restart | OperationKind::Snapshot => {
            Err(PlanError::NotPlanned(request.kind))
        }
        OperationKind::Rebalance if !named.is_empty() => {
            Err(PlanError::Nodes("a rebalance applies to all nodes and takes no node names".into()))
        }
        OperationKind::Replicas if !named.is_empty() => {
            Err(PlanError::Nodes("the replica count applies to all nodes and takes no node names".into()))
        }
        OperationKind::Zone | OperationKind::Drain | OperationKind::Remove if named.is_empty() => {
            Err(PlanError::Nodes(format!("a {} requires at least one node name", request.kind)))
        }
        OperationKind::Add if named.is_empty() => {
            let is_new = |node: &&NodeRecord| node.share == Share::Joined && node.state == NodeState::Up;
            let mut new: Vec<&NodeRecord> = metadata.nodes.values().filter(is_new).collect();
            new.sort_by_key(|node| &node.name);
            match new.is_empty() {
                true => Err(PlanError::Nodes("no live node is waiting to be added".into())),
                false => Ok(new.into_iter().map(|node| node.id).collect()),
            }
        }
        _ => Ok(named),
    }
}

/// Returns the node called `name`. If there is none, the error suggests the most similar names.
pub fn node_named<'a>(metadata: &'a Metadata, name: &str) -> Result<&'a NodeRecord, PlanError> {
    let found = metadata.nodes.values().find(|node| node.name == name);
    found.ok_or_else(|| {
        let mut near: Vec<&str> = metadata.nodes.values().map(|node| node.name.as_str()).collect();
        near.sort_by_key(|other| (strsim::levenshtein(name, other), *other));
        PlanError::NoSuchNode { name: name.into(), near: near.into_iter().take(3).map(String::from).collect() }
    })
}
