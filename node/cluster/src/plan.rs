//! The planner: decides which partitions move, and in which order, so that every node holds its share.
//!
//! The planner is pure. The same metadata, load and request give the same plan on every node.
//!
//! ```text
//! metadata ─► situation ─┬─ by count: count, roles, placement ─┐
//! request ────┘          └─ by memory or load: weighted ───────┴─► target table ─► ordered moves
//! ```
//!
//! Nodes that are up and have [`Share::Full`] receive partitions in proportion to their weight. An add includes its
//! nodes in this set; a drain or remove excludes them. All other nodes that are up give away their partitions.
//! Under-replicated partitions receive new replicas if there are enough nodes, so a plan leaves no work for
//! [`crate::repair`].
//!
//! A node that is down receives nothing, but keeps its replicas unless the plan drains or removes it. It may still
//! return with its data, and repair decides when to stop waiting for it. A partition whose primary is up can move even
//! if its replicas are down, because the data is read from the primary. A partition without a primary cannot be read,
//! so it stays in place and the plan has a warning. If it is on a drained node, it must be moved by another plan once
//! it is available, or be abandoned.
//!
//! A move costs one transfer of the partition for each new holder. A switchover among in-sync nodes transfers only the
//! unreplicated namespaces. Among the balanced tables, the planner therefore minimises the number of new holders first,
//! and the number of primary changes second.
//!
//! [`crate::operation`] schedules and paces the moves. Upgrades involve no moves and are not planned here.

mod check;
mod count;
mod layout;
mod order;
mod roles;
mod shares;
mod situation;
mod weighted;

pub use check::check;
pub use situation::node_named;

use crate::metadata::Metadata;
use dcache_protocol::operation::{Balance, OperationKind, Plan, PlanRequest, PlannedMove};
use dcache_protocol::{Epoch, NodeId, PartitionId, Share};
use situation::Situation;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Write};

/// The measured load of partitions and nodes. It may be incomplete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The load of each partition, indexed by number. Partitions beyond the end count as having no load.
    pub partitions: Vec<PartitionLoad>,
    /// The load of each node that responded.
    pub nodes: BTreeMap<NodeId, NodeLoad>,
}

/// The measured load of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionLoad {
    /// Memory used by the partition's entries on its primary.
    pub bytes: u64,
    /// The part of `bytes` that belongs to unreplicated namespaces.
    pub uncopied_bytes: u64,
    /// Requests per second.
    pub ops: u64,
}

impl PartitionLoad {
    /// Returns the number of bytes that each replica holds.
    fn copied_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.uncopied_bytes)
    }

    fn held_by(&self, holders: &[NodeId], node: NodeId) -> u64 {
        match holders.iter().position(|holder| *holder == node) {
            None => 0,
            Some(0) => self.bytes,
            Some(_) => self.copied_bytes(),
        }
    }
}

/// The measured memory usage of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The cache memory limit. If 0, the limit from the node's registration applies.
    pub memory_bytes: u64,
    /// The cache memory in use.
    pub used_bytes: u64,
}

impl Load {
    pub(crate) fn of(&self, partition: usize) -> PartitionLoad {
        self.partitions.get(partition).copied().unwrap_or_default()
    }

    /// Returns the estimated load once each partition has been split into `factor` equal parts.
    fn split(&self, factor: u16) -> Load {
        let share = |total: u64| total / u64::from(factor);
        let children = |parent: &PartitionLoad| {
            let child = PartitionLoad {
                bytes: share(parent.bytes),
                uncopied_bytes: share(parent.uncopied_bytes),
                ops: share(parent.ops),
            };
            std::iter::repeat_n(child, usize::from(factor))
        };

        Load { partitions: self.partitions.iter().flat_map(children).collect(), nodes: self.nodes.clone() }
    }
}

/// The reason why a plan cannot be made or executed. The operator must resolve it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// This kind of operation has no moves.
    #[error("{0} operations have no moves to plan")]
    NotPlanned(OperationKind),
    /// No node has the given name.
    #[error("node {name:?} does not exist{}", did_you_mean(near))]
    NoSuchNode {
        /// The requested name.
        name: String,
        /// The most similar node names.
        near: Vec<String>,
    },
    /// The partition number is out of range. The second field is the highest valid number.
    #[error("partition {} does not exist: valid numbers are 0 to {}", .0.0, .1)]
    NoSuchPartition(PartitionId, u16),
    /// The request names nodes where none are allowed, or names none where some are required.
    #[error("{0}")]
    Nodes(String),
    /// The requested replica count or zone is malformed.
    #[error("{0}")]
    Target(String),
    /// The replica count or zone cannot safely change in the cluster's current state.
    #[error("{0}")]
    Unsafe(String),
    /// The node to add is down.
    #[error("node {0} is down and cannot receive partitions until it is back")]
    Down(String),
    /// No eligible node remains for the partitions of the named nodes.
    #[error("cannot place the partitions of {0}: no other eligible node is up")]
    NoNodeLeft(String),
    /// A pinned partition is on a node that is being drained or removed.
    #[error("partition {} is pinned but must move off {node}: remove the pin", partition.0)]
    Pinned {
        /// The pinned partition.
        partition: PartitionId,
        /// The name of the node that is being drained or removed.
        node: String,
    },
    /// The cluster has changed since the plan was made.
    #[error("{}", stale(*planned, *now, *partition))]
    Stale {
        /// The topology epoch that the plan was made for.
        planned: Epoch,
        /// The current topology epoch.
        now: Epoch,
        /// The partition whose holders differ from the plan, if that is the cause.
        partition: Option<PartitionId>,
    },
    /// The plan is invalid, typically because it was edited manually.
    #[error("the plan cannot be executed: {0}")]
    Invalid(String),
}

fn did_you_mean(near: &[String]) -> String {
    if near.is_empty() { String::new() } else { format!("; did you mean {}?", near.join(", ")) }
}

fn stale(planned: Epoch, now: Epoch, partition: Option<PartitionId>) -> String {
    let what = match partition {
        Some(partition) => format!("partition {} is not on the nodes that the plan expects", partition.0),
        None => format!("the plan was made for the topology of epoch {}, which changed at epoch {}", planned.0, now.0),
    };
    format!("{what}: create a new plan")
}

/// Returns the epoch of the last change to the nodes, their eligibility for partitions, or the partition assignments.
pub fn topology_of(metadata: &Metadata) -> Epoch {
    metadata.topology
}

/// Returns the metadata and the load to which the partition numbers in the moves of `plan` refer.
pub fn after_split<'a>(
    plan: &Plan,
    metadata: &'a Metadata,
    load: &Load,
) -> Result<(Cow<'a, Metadata>, Load), PlanError> {
    let after = match plan.split_target() {
        Some(_) => layout::changed(metadata, plan.kind, &plan.nodes, plan.to.as_deref())?,
        None => Cow::Borrowed(metadata),
    };

    let load = load.split(after.partitions / metadata.partitions);
    Ok((after, load))
}

/// Computes the plan for `request`.
pub fn plan(metadata: &Metadata, load: &Load, request: &PlanRequest) -> Result<Plan, PlanError> {
    let changed = layout::changed(metadata, request.kind, &request.nodes, request.to.as_deref())?;
    let mut warnings = layout::warnings(metadata, &changed);
    let factor = changed.partitions / metadata.partitions;
    let load = &load.split(factor);

    let metadata = &*changed;
    let situation = Situation::of(metadata, request)?;
    warnings.extend(situation.warnings(metadata));
    if matches!(request.kind, OperationKind::Rebalance | OperationKind::Add) {
        warnings.extend(layout::outgrown(metadata, situation.nodes.len()));
    }
    warnings.extend(shares::unreported_nodes(metadata, load, &situation));

    let name = |node: &NodeId| metadata.nodes.get(node).map(|node| node.name.clone()).unwrap_or_default();
    let after = match request.by {
        Balance::Count => count::place(&situation),
        Balance::Memory | Balance::Load => match weighted::place(&situation, load, request.by) {
            Some(weighted) => {
                warnings.extend(weighted.giants.iter().map(|giant| giant.warning(name)));
                weighted.after
            }
            None => {
                warnings
                    .push(format!("no metrics are available to balance by {}; balancing by count instead", request.by));
                count::place(&situation)
            }
        },
    };

    let changed: Vec<usize> =
        (0..after.len()).filter(|partition| !is_same(&situation.today[*partition], &after[*partition])).collect();
    let ordered = order::of(&changed, &situation.today, &after, load);
    warnings.extend(ordered.hot.iter().map(|hot| hot.warning(request.kind, name)));

    let planned = |partition: &usize| PlannedMove {
        partition: PartitionId(*partition as u16),
        from: situation.today[*partition].iter().map(&name).collect(),
        to: after[*partition].iter().map(&name).collect(),
        bytes: copied(&situation.today[*partition], &after[*partition], load.of(*partition)),
    };
    let moves: Vec<PlannedMove> = ordered.partitions.iter().map(planned).collect();

    let shares = shares::of(metadata, load, &situation.today, &after);
    warnings.extend(shares.iter().filter_map(shares::memory_warning));
    warnings.extend(shares::small_nodes(metadata, &shares));
    warnings.extend(shares::joined_nodes(metadata, &situation));

    let imbalance = |table| shares::imbalance(&situation, request.by, load, table, &after);
    let mut plan = Plan {
        id: String::new(),
        cluster: metadata.name.clone(),
        epoch: topology_of(metadata),
        kind: request.kind,
        nodes: situation.named.iter().map(&name).collect(),
        by: request.by,
        imbalance_before: imbalance(&situation.today),
        imbalance_after: imbalance(&after),
        bytes: moves.iter().map(|each| each.bytes).sum(),
        to: request.to.clone().filter(|_| request.kind.changes_layout() || factor > 1),
        moves,
        shares,
        warnings,
    };
    plan.id = id_of(&plan);
    Ok(plan)
}

/// Returns whether two replica sets have the same primary and the same nodes. A different promotion order does not
/// justify a move.
fn is_same(before: &[NodeId], after: &[NodeId]) -> bool {
    before.len() == after.len() && before.first() == after.first() && after.iter().all(|node| before.contains(node))
}

/// Returns the number of bytes that a move transfers: the replicated data to each new holder, plus the unreplicated
/// data if the primary changes.
fn copied(before: &[NodeId], after: &[NodeId], load: PartitionLoad) -> u64 {
    let new = after.iter().filter(|node| !before.contains(node)).count() as u64;
    let is_handed_over = before.first() != after.first();
    new * load.copied_bytes() + if is_handed_over { load.bytes - load.copied_bytes() } else { 0 }
}

/// Returns a plan's ID: a 64-bit FNV-1a hash (Fowler, Noll, Vo; draft-eastlake-fnv) of its actions, folded to 32 bits.
///
/// Measured load is excluded, so that small fluctuations do not change the ID. The hash covers `Debug` output, because
/// this crate writes no JSON and IDs are compared only within one build.
fn id_of(plan: &Plan) -> String {
    struct Fnv(u64);
    impl Write for Fnv {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for byte in text.bytes() {
                self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
            }
            Ok(())
        }
    }

    let mut hash = Fnv(0xcbf2_9ce4_8422_2325);
    let Plan { cluster, epoch, kind, nodes, by, moves, to, .. } = plan;
    let mut moves: Vec<_> = moves.iter().map(|each| (each.partition, &each.from, &each.to)).collect();
    moves.sort();
    // Writing to the hasher cannot fail.
    let _ = write!(hash, "{:?}", (cluster, epoch, kind, nodes, by, moves, to));
    format!("{:08x}", (hash.0 >> 32) as u32 ^ hash.0 as u32)
}

#[cfg(test)]
mod tests;
