//! Finds the nodes and replicas in this node's availability zone.

use super::View;
use dcache_protocol::{NodeId, Slot};

impl View {
    /// Returns the zone of a node, which is empty if it has none, or `None` if the node is not a member.
    pub fn zone_of(&self, id: NodeId) -> Option<&str> {
        self.metadata.nodes.get(&id).map(|record| record.zone.as_str())
    }

    /// Returns whether a node is in this node's zone. Nodes without a zone count as one zone.
    pub fn is_in_my_zone(&self, id: NodeId) -> bool {
        self.zone_of(id) == self.zone_of(self.me)
    }

    /// Returns the other live nodes of this zone that hold an in-sync replica of `slot`. Returns none if the primary is
    /// in this zone, because it is just as near.
    pub fn zone_replicas(&self, slot: Slot) -> impl Iterator<Item = NodeId> {
        let config = self.metadata.of_slot(slot);
        let is_far = config.primary.is_some_and(|primary| !self.is_in_my_zone(primary.node));
        let members = if is_far { &config.in_sync[..] } else { &[] };
        members
            .iter()
            .filter(|member| member.node != self.me && self.is_in_my_zone(member.node))
            .filter(|member| self.process_of(member.node) == Some(member.incarnation))
            .map(|member| member.node)
    }
}
