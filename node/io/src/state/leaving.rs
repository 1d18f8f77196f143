//! The drained nodes, whose data links outlive their removal for a moment.
//!
//! A node forwards its clients' requests until it learns that it was removed. If the other nodes closed its links first,
//! those requests would fail. A node that was down when it was removed gets no such time.

use dcache_protocol::{NodeId, NodeRecord, NodeState, Share};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time for which a removed node may still forward requests.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The nodes that are drained and up, or were until their removal, each with the time of that removal.
#[derive(Debug, Default)]
pub struct LeavingNodes(Mutex<BTreeMap<NodeId, Option<Instant>>>);

impl LeavingNodes {
    /// Updates the list from the cluster's `members` at the time `now`.
    pub fn follow(&self, members: &BTreeMap<NodeId, NodeRecord>, now: Instant) {
        let mut leaving = self.0.lock();
        leaving.retain(|node, removed_at| {
            !members.contains_key(node) && now < *removed_at.get_or_insert(now) + GRACE_PERIOD
        });

        let drained = members.values().filter(|node| node.share == Share::Drained && node.state == NodeState::Up);
        leaving.extend(drained.map(|node| (node.id, None)));
    }

    /// Returns whether `node` may forward requests at the time `now`, even if it is no longer a member.
    pub fn contains(&self, node: NodeId, now: Instant) -> bool {
        self.0.lock().get(&node).is_some_and(|removed_at| removed_at.is_none_or(|at| now < at + GRACE_PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::Incarnation;

    #[test]
    fn only_a_running_drained_node_gets_time() {
        let node = |id, share, state| NodeRecord { share, state, ..NodeRecord::new(NodeId(id), Incarnation(1), "n") };
        let nodes = [
            node(1, Share::Drained, NodeState::Up),
            node(2, Share::Drained, NodeState::Down),
            node(3, Share::Joined, NodeState::Up),
        ];

        let leaving = LeavingNodes::default();
        let now = Instant::now();
        leaving.follow(&nodes.map(|node| (node.id, node)).into(), now);
        leaving.follow(&BTreeMap::new(), now);

        assert_eq!([1, 2, 3].map(|id| leaving.contains(NodeId(id), now)), [true, false, false]);
        assert!(!leaving.contains(NodeId(1), now + GRACE_PERIOD));
    }
}
