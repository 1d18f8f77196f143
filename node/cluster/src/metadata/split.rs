//! Applies the commands that split every partition into a power of two of smaller ones.
//!
//! ```text
//! leader:     PrepareSplit ─────────────────────────────────► any other command ends the attempt
//! each node:       └─► ends its requests, pauses ─► ReadyToSplit ─► the last one splits the table ─► nodes resume
//! ```
//!
//! Partitions are ranges of slots, so no key moves: a child has the members and the data of its parent. The partitions
//! are renumbered, however. All children start with a term and a version that no partition has had, so a message or
//! proposal that uses an old number matches nothing, and a term identifies the numbering that it belongs to.
//!
//! [`crate::operation`] decides when to make an attempt.

use super::{ChangeRefused, Metadata, is_partition_count};
use crate::failover::{Configuration, Member};
use dcache_protocol::operation::OperationState;
use dcache_protocol::{Epoch, NodeId, NodeState, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One attempt to split the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingSplit {
    /// The epoch before the attempt began, which identifies it.
    pub attempt: Epoch,
    /// The partition count after the split.
    pub partitions: u16,
    /// The nodes that have paused, and stay paused until the attempt ends.
    pub ready: BTreeSet<NodeId>,
}

/// The completed splits of a cluster, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SplitHistory(Vec<CompletedSplit>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CompletedSplit {
    partitions_before: u16,
    /// The term with which all children started.
    first_term: u64,
}

impl SplitHistory {
    /// Returns `true` if the cluster still has its initial partitions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the partition count during `term`, or `None` if there has been no split since.
    #[inline]
    pub fn former_count(&self, term: u64) -> Option<u16> {
        self.0.iter().find(|split| term < split.first_term).map(|split| split.partitions_before)
    }

    /// Returns the first descendant, among `count` partitions, of the partition that had the given number in `term`.
    pub fn successor(&self, partition: PartitionId, term: u64, count: u16) -> Option<PartitionId> {
        partition.children(self.former_count(term).unwrap_or(count), count).next()
    }
}

impl Metadata {
    /// Returns the partition count with which the cluster was formed.
    pub fn initial_partitions(&self) -> u16 {
        self.splits.former_count(0).unwrap_or(self.partitions)
    }

    /// Returns the partition count that the operation in progress has yet to split to.
    pub fn wanted_split(&self) -> Option<u16> {
        let count = self.operation()?.split_target()?;
        (count > self.partitions && is_partition_count(count)).then_some(count)
    }

    /// Returns the reason why the partitions cannot be split at the moment, if there is one.
    ///
    /// Every process must take part, because one that missed the pause could have requests open when it learns of the
    /// split.
    pub fn split_obstacle(&self) -> Option<String> {
        for node in self.nodes.values() {
            if node.state != NodeState::Up {
                return Some(format!("{} is down, and a split needs all nodes", node.name));
            }
            if node.is_stopping {
                return Some(format!("{} is stopping, and a split needs all nodes", node.name));
            }
        }

        let is_settled = |config: &Configuration| {
            config.primary.is_some()
                && config.in_sync.len() == config.replicas.len()
                && config.moving.is_none()
                && config.departed.is_empty()
        };
        let unsettled = !self.table.iter().all(is_settled);
        unsettled.then(|| "a split needs all replicas to be in sync".into())
    }

    /// Starts an attempt to split the partitions.
    pub(super) fn prepare_split(&mut self) -> Result<(), ChangeRefused> {
        let is_running = self.operation().is_some_and(|operation| operation.state == OperationState::Running);
        let partitions = self.wanted_split().ok_or(ChangeRefused::NoChange)?;
        if !is_running || self.pending_split.is_some() || self.split_obstacle().is_some() {
            return Err(ChangeRefused::NoChange);
        }

        self.pending_split = Some(PendingSplit { attempt: self.epoch, partitions, ready: BTreeSet::new() });
        self.clear_hold();
        Ok(())
    }

    /// Records that a process has paused, and splits the partitions if it is the last one.
    pub(super) fn note_ready_to_split(
        &mut self,
        from: Member,
        attempt: Epoch,
        at_unix_ms: u64,
    ) -> Result<(), ChangeRefused> {
        let is_registered = self.nodes.get(&from.node).is_some_and(|node| node.incarnation == from.incarnation);
        let pending = self.pending_split.as_mut().filter(|pending| pending.attempt == attempt && is_registered);
        let Some(pending) = pending else { return Err(ChangeRefused::NoChange) };

        if !pending.ready.insert(from.node) {
            return Err(ChangeRefused::NoChange);
        }
        if pending.ready.len() < self.nodes.len() {
            return Ok(());
        }

        let partitions = pending.partitions;
        self.add_note(at_unix_ms, format!("the partition count rose from {} to {partitions}", self.partitions));
        self.split_table(partitions);
        Ok(())
    }

    /// Replaces each partition with its children.
    pub(crate) fn split_table(&mut self, partitions: u16) {
        debug_assert!(is_partition_count(partitions) && partitions > self.partitions);

        let term = self.table.iter().map(|config| config.term).max().unwrap_or(0) + 1;
        let version = self.table.iter().map(|config| config.version).max().unwrap_or(0) + 1;
        let factor = usize::from(partitions / self.partitions);

        let children_of = |parent: &Configuration| {
            // A split loses no write, so it counts as no failover.
            let switchovers = term - parent.failovers();
            let mut child = Configuration { term, version, switchovers, ..parent.clone() };

            // The operation's moves are planned for the current primaries, so a failback would undo their balance.
            child.replicas.sort_by_key(|node| Some(*node) != parent.holder());
            std::iter::repeat_n(child, factor)
        };
        self.table = self.table.iter().flat_map(children_of).collect();

        self.splits.0.push(CompletedSplit { partitions_before: self.partitions, first_term: term });
        self.partitions = partitions;
        self.pending_split = None;
    }
}

#[cfg(test)]
mod tests;
