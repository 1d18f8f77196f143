//! Health checks of the cluster's layout: how voters and replicas are spread across zones.

use crate::metadata::Metadata;
use crate::placement::{Candidate, zone_cap};
use crate::repair::can_spread;
use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, NodeStatus};
use dcache_protocol::{NodeId, Share};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the layout findings.
pub(super) fn findings(metadata: &Metadata, nodes: &[NodeStatus]) -> Vec<Finding> {
    let voters = nodes.iter().filter(|node| node.voter).map(|node| node.id).collect();
    crowded_voters(metadata, &voters).into_iter().chain(crowded_replicas(metadata)).collect()
}

/// Returns the zone that contains the most of `nodes`, and how many of them it contains.
fn fullest_zone<'m>(metadata: &'m Metadata, nodes: impl Iterator<Item = &'m NodeId>) -> Option<(&'m str, usize)> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes.filter_map(|node| metadata.nodes.get(node)) {
        *counts.entry(&node.zone).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count)
}

fn crowded_voters(metadata: &Metadata, voters: &BTreeSet<NodeId>) -> Option<Finding> {
    let (zone, count) = fullest_zone(metadata, voters.iter())?;
    let zones: BTreeSet<&str> = metadata.nodes.values().map(|node| node.zone.as_str()).collect();
    if zones.len() < 2 || voters.len() - count > voters.len() / 2 {
        return None;
    }
    let message = format!("{count} of {} voters are in zone {zone:?}; losing it would lose the quorum", voters.len());
    Some(match can_spread(metadata, voters) {
        true => finding("ZONE-01", None, message, Some("the leader spreads the voters once all of them are up".into())),
        false => finding("ZONE-02", None, message, Some("run a node in each of three zones".into())),
    })
}

fn crowded_replicas(metadata: &Metadata) -> Option<Finding> {
    if !metadata.is_formed() || metadata.operation().is_some() {
        return None;
    }
    let holders = metadata.nodes.values().filter(|node| node.share == Share::Full);
    let holders: Vec<Candidate> =
        holders.map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
    if holders.iter().all(|node| node.zone == holders[0].zone) {
        return None;
    }
    let cap = zone_cap(&holders, (usize::from(metadata.replica_count()) + 1).min(holders.len()));
    let fullest = metadata.table.iter().filter_map(|partition| fullest_zone(metadata, partition.replicas.iter()));
    let crowded = fullest.filter(|(_, count)| *count > cap).count();
    (crowded > 0).then(|| {
        let message = format!("{crowded} of {} partitions have too many replicas in one zone", metadata.partitions);
        finding("ZONE-03", None, message, Some("spread them: dcache rebalance".into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::cluster;
    use crate::plan::{Load, plan};
    use dcache_protocol::operation::{OperationKind, PlanRequest};

    fn in_zones(zones: &str) -> Metadata {
        let mut metadata = cluster(zones.len() as u64);
        metadata.nodes.values_mut().zip(zones.chars()).for_each(|(node, zone)| node.zone = zone.into());
        metadata
    }

    #[test]
    fn quorum_in_one_zone_is_reported() {
        let found = |zones, voters: [u64; 3]| {
            crowded_voters(&in_zones(zones), &voters.map(NodeId).into()).map(|finding| finding.check)
        };
        assert_eq!(found("aabbcc", [1, 2, 3]).as_deref(), Some("ZONE-01"));
        assert_eq!(found("aabb", [1, 2, 3]).as_deref(), Some("ZONE-02"));
        assert_eq!(found("aabbcc", [1, 3, 5]), None);
        assert_eq!(found("aaaa", [1, 2, 3]), None);
    }

    #[test]
    fn rebalance_resolves_replicas_in_one_zone() {
        let mut metadata = in_zones("aabbcc");
        assert!(crowded_replicas(&metadata).is_some(), "the replicas were placed before the zones were set");
        let planned = plan(&metadata, &Load::default(), &PlanRequest::of(OperationKind::Rebalance)).expect("a plan");
        let ids: BTreeMap<String, NodeId> = metadata.nodes.values().map(|node| (node.name.clone(), node.id)).collect();
        for moved in planned.moves {
            let partition = metadata.table.get_mut(moved.partition.index()).expect("in range");
            partition.replicas = moved.to.iter().map(|name| ids[name]).collect();
        }
        assert_eq!(crowded_replicas(&metadata), None);
    }
}
