//! Reconciles a member's recorded zone and weight with the ones that it was started with.
//!
//! Registration keeps the recorded values. A node that was restarted with a different `--zone` or `--weight` proposes
//! the change itself, unless the cluster file overrides that setting. If the change cannot be made, the node warns.
//!
//! A zone that an operation assigned overrides `--zone`, so that a restart with the old flag does not undo the
//! operation. The override ends once the node runs with a matching flag.

use super::{ChangeRefused, Command, Metadata};
use dcache_protocol::control::ClusterSpecNode;
use dcache_protocol::level::ZONE_CHANGES;
use dcache_protocol::{NodeId, NodeRecord};

impl Metadata {
    /// Returns the command that gives the process `me` its configured zone and `weight`, if one is due. An empty zone
    /// and a weight of `None` keep the recorded values.
    pub fn zone_and_weight_change(&self, me: &NodeRecord, weight: Option<u32>) -> Option<Command> {
        let known = self.nodes.get(&me.id).filter(|known| known.incarnation == me.incarnation)?;
        if self.obstacle().is_some() {
            return None;
        }
        if known.is_zone_assigned && known.zone == me.zone {
            return Some(Command::ReleaseZone { node: me.id, zone: me.zone.clone() });
        }

        let keeps_zone = me.zone.is_empty() || known.is_zone_assigned || self.file_sets_zone(known);
        let zone = if keeps_zone { &known.zone } else { &me.zone };
        let weight = weight.filter(|_| !self.file_sets_weight(known)).unwrap_or(known.weight);
        (*zone != known.zone || weight != known.weight).then(|| Command::SetZoneAndWeight {
            node: me.id,
            zone: zone.clone(),
            weight,
        })
    }

    /// Returns a warning for the configured zone of `me`, and for `weight`, if they cannot take effect now.
    pub fn zone_and_weight_warnings(&self, me: &NodeRecord, weight: Option<u32>) -> Vec<String> {
        let Some(known) = self.nodes.get(&me.id) else { return Vec::new() };
        let reason = |is_in_file: bool| is_in_file.then_some("the cluster file overrides it").or(self.obstacle());
        let assigned = known.is_zone_assigned.then_some("`dcache cluster zone` overrides it");

        let mut warnings = Vec::new();
        if !me.zone.is_empty()
            && me.zone != known.zone
            && let Some(reason) = assigned.or(reason(self.file_sets_zone(known)))
        {
            warnings
                .push(format!("--zone {} is ignored and the node stays in zone {:?}: {reason}", me.zone, known.zone));
        }
        if let Some(weight) = weight.filter(|weight| *weight != known.weight)
            && let Some(reason) = reason(self.file_sets_weight(known))
        {
            warnings.push(format!("--weight {weight} is ignored and the node keeps weight {}: {reason}", known.weight));
        }
        warnings
    }

    /// Returns the reason why zones and weights cannot change at present, or `None` if they can.
    fn obstacle(&self) -> Option<&'static str> {
        if self.level < ZONE_CHANGES {
            return Some("it takes effect once all nodes are upgraded");
        }
        // An operation's moves were planned for the current zones and weights.
        self.operation().map(|_| "it takes effect once the operation in progress has ended")
    }

    pub(super) fn set_zone_and_weight(&mut self, node: NodeId, zone: &str, weight: u32) -> Result<(), ChangeRefused> {
        if let Some(running) = self.operation() {
            return Err(ChangeRefused::OperationRuns { id: running.id, kind: running.kind });
        }
        let record = self.nodes.get_mut(&node).ok_or(ChangeRefused::NoSuchNode(node))?;
        // The node may have proposed this before it learned of an assigned zone.
        let is_stale = record.is_zone_assigned && record.zone != zone;
        if is_stale || (record.zone == zone && record.weight == weight) {
            return Err(ChangeRefused::NoChange);
        }

        record.zone = zone.into();
        record.weight = weight;
        Ok(())
    }

    pub(crate) fn assign_zone(&mut self, node: NodeId, zone: &str) {
        if let Some(record) = self.nodes.get_mut(&node) {
            record.zone = zone.into();
            record.is_zone_assigned = true;
        }
    }

    pub(super) fn release_zone(&mut self, node: NodeId, zone: &str) -> Result<(), ChangeRefused> {
        let record = self.nodes.get_mut(&node).filter(|record| record.is_zone_assigned && record.zone == zone);
        record.ok_or(ChangeRefused::NoChange)?.is_zone_assigned = false;
        Ok(())
    }

    fn file_sets_zone(&self, node: &NodeRecord) -> bool {
        self.file_entries(node).any(|entry| entry.zone.as_ref() == Some(&node.zone))
    }

    fn file_sets_weight(&self, node: &NodeRecord) -> bool {
        self.file_entries(node).any(|entry| entry.weight == Some(node.weight))
    }

    /// Returns the entries of the cluster file that may describe `node`. Addresses change, so an entry without a name
    /// may describe any node.
    fn file_entries(&self, node: &NodeRecord) -> impl Iterator<Item = &ClusterSpecNode> {
        let entries = self.spec.iter().flat_map(|spec| &spec.nodes);
        entries.filter(move |entry| entry.name.as_ref().is_none_or(|name| *name == node.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};

    fn in_zone(zone: &str) -> NodeRecord {
        NodeRecord { zone: zone.into(), ..node(1, 1) }
    }

    #[test]
    fn changed_zone_and_weight_take_effect() {
        let mut metadata = cluster(3);
        assert_eq!(metadata.zone_and_weight_change(&in_zone("a"), Some(100)), None);
        assert_eq!(metadata.zone_and_weight_change(&in_zone(""), None), None);
        let change = metadata.zone_and_weight_change(&in_zone("b"), Some(200)).expect("both differ");
        metadata.apply(&change, 0).expect("the node exists");
        let changed = &metadata.nodes[&NodeId(1)];
        assert_eq!((changed.zone.as_str(), changed.weight, metadata.topology), ("b", 200, metadata.epoch));
    }

    #[test]
    fn zone_that_cannot_change_is_warned_about() {
        let outcome = |metadata: &Metadata, zone| {
            assert_eq!(metadata.zone_and_weight_change(&in_zone(zone), None), None);
            metadata.zone_and_weight_warnings(&in_zone(zone), None).join("; ")
        };
        let mut metadata = cluster(3);
        assert!(outcome(&Metadata { level: ZONE_CHANGES - 1, ..metadata.clone() }, "b").ends_with("are upgraded"));
        let entry = ClusterSpecNode { peers: "n1:7402".into(), name: None, weight: None, zone: Some("a".into()) };
        metadata.spec.as_mut().expect("formed").nodes.push(entry);
        assert!(outcome(&metadata, "b").ends_with("the cluster file overrides it"));
        assert_eq!(outcome(&metadata, ""), "");
    }
}
