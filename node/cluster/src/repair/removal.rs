//! Keeps the quorum while nodes are removed.
//!
//! A node exits as soon as its removal commits, and a change of voters needs a majority of the old ones. A voter that
//! the others cannot do without, such as one of two, must therefore lose its vote first:
//!
//! ```text
//! the node is drained ──► repair elects voters without it ──► the operation removes it
//! ```

use super::Members;
use crate::metadata::Metadata;
use dcache_protocol::operation::OperationKind;
use dcache_protocol::{NodeId, Share};
use std::collections::BTreeSet;

/// Returns the drained nodes that the operation in progress is about to remove.
pub fn leaving_nodes(metadata: &Metadata) -> BTreeSet<NodeId> {
    let mut leaving = BTreeSet::new();
    let Some(operation) = metadata.operation().filter(|operation| operation.kind == OperationKind::Remove) else {
        return leaving;
    };

    for node in &operation.nodes {
        let is_drained = metadata.nodes.get(node).is_some_and(|record| record.share == Share::Drained);
        if is_drained && !metadata.table.iter().any(|partition| partition.replicas.contains(node)) {
            leaving.insert(*node);
        }
    }

    leaving
}

/// Returns whether the exit of the `leaving` nodes would leave the metadata log without a quorum.
pub fn quorum_depends_on(leaving: &BTreeSet<NodeId>, metadata: &Metadata, members: &Members) -> bool {
    if members.voters.is_disjoint(leaving) {
        return false;
    }

    let stays = |voter: &NodeId| metadata.nodes.contains_key(voter) && !leaving.contains(voter);
    !is_majority(&members.voters, |voter| stays(voter) && !members.silent.contains(voter))
}

/// Returns whether more than half of `voters` satisfy `responds`.
pub(super) fn is_majority(voters: &BTreeSet<NodeId>, responds: impl Fn(&NodeId) -> bool) -> bool {
    voters.iter().filter(|voter| responds(voter)).count() > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use crate::metadata::{Command, Start};
    use crate::operation::{Operations, Pressure};
    use crate::repair::{Repair, Task};
    use dcache_protocol::operation::Pace;
    use std::time::Duration;

    /// The leader of a cluster whose nodes all vote, while it removes some that hold no partitions.
    struct Leader {
        metadata: Metadata,
        members: Members,
        operations: Operations,
        repair: Repair,
    }

    impl Leader {
        fn new(staying: u64, leaving: &[u64]) -> Leader {
            let mut metadata = cluster(staying);
            for id in leaving {
                metadata.apply(&Command::Register { node: node(*id, 1) }, 0).expect("a new node");
            }

            let start = Start {
                kind: OperationKind::Remove,
                nodes: leaving.iter().copied().map(NodeId).collect(),
                plan: Default::default(),
                topology: metadata.topology,
                pace: Pace::default(),
                moves: Vec::new(),
                to: None,
            };
            metadata.apply(&Command::StartOperation { start }, 0).expect("no operation is in progress");

            let all: BTreeSet<NodeId> = metadata.nodes.keys().copied().collect();
            let members = Members { voters: all.clone(), current: all.clone(), all, ..Members::default() };
            Leader { metadata, members, operations: Operations::default(), repair: Repair::default() }
        }

        /// Runs the operation and the repair for half a minute, and asserts that the log never loses its quorum.
        fn run(&mut self) {
            for now in (1..30).map(Duration::from_secs) {
                for command in self.operations.step(now, &self.metadata, &self.members, &Pressure::default()) {
                    self.metadata.apply(&command, 0).expect("the proposal is valid");
                }
                self.assert_quorum();

                for task in self.repair.step(now, &self.metadata, &self.members) {
                    if let Task::Elect(voters) = task {
                        self.members.voters = voters;
                    }
                }
                self.assert_quorum();
            }
        }

        fn assert_quorum(&self) {
            let responds =
                |voter: &NodeId| self.metadata.nodes.contains_key(voter) && !self.members.silent.contains(voter);
            assert!(is_majority(&self.members.voters, responds), "{:?}", self.members);
        }
    }

    #[test]
    fn removal_keeps_the_quorum_at_every_step() {
        for (staying, leaving) in [(1, &[2][..]), (1, &[2, 3]), (2, &[3])] {
            let mut leader = Leader::new(staying, leaving);
            leader.run();

            assert!(leader.metadata.operation().is_none());
            assert!(leader.metadata.nodes.keys().eq(&leader.members.voters));
            assert_eq!(leader.members.voters.len() as u64, staying);
        }
    }

    #[test]
    fn removal_waits_for_a_silent_voter() {
        let mut leader = Leader::new(2, &[3]);
        leader.members.silent.insert(NodeId(2));
        leader.run();

        let held = leader.metadata.operation().and_then(|operation| operation.held.as_deref());
        assert_eq!(held, Some("the quorum still depends on n3"));

        leader.members.silent.clear();
        leader.run();
        assert!(!leader.metadata.nodes.contains_key(&NodeId(3)));
    }
}
