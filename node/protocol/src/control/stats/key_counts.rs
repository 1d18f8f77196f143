//! The number of keys in each namespace, without their replicas.
//!
//! A node reports how many keys it serves as primary, but its count for a namespace includes replicas. The cluster's
//! total is therefore divided among the namespaces by their entries and replica counts. The result is exact if all
//! replicas are in sync or one namespace has all the replicated keys, and an estimate otherwise.

use crate::control::{ClusterStatus, NamespaceStatus};
use std::collections::BTreeMap;

/// Key counts by namespace name.
#[derive(Clone, Debug)]
pub struct KeyCounts(BTreeMap<String, u64>);

impl KeyCounts {
    /// Counts the keys on the nodes that responded. `namespaces` lists all of the cluster's namespaces.
    pub fn new(status: &ClusterStatus, namespaces: &[NamespaceStatus]) -> KeyCounts {
        let mut replicated_keys: u64 = 0;
        let mut entries: BTreeMap<&str, u64> = BTreeMap::new();
        for report in status.nodes.iter().filter_map(|node| node.report.as_ref()) {
            replicated_keys += report.items;
            for stats in &report.namespaces {
                *entries.entry(&stats.name).or_default() += stats.items;
            }
        }

        let in_sync: f64 = status.nodes.iter().map(|node| f64::from(node.backups_in_sync)).sum();
        let mean_replicas = in_sync / f64::from(status.partitions.max(1));

        let mut counts = BTreeMap::new();
        let mut weights = Vec::new();
        for (name, entries) in entries {
            let namespace = namespaces.iter().find(|namespace| namespace.spec.name == name);
            let limit = namespace.and_then(|namespace| namespace.spec.replicas);

            if limit == Some(0) || entries == 0 {
                replicated_keys = replicated_keys.saturating_sub(entries);
                counts.insert(name.into(), entries);
            } else {
                let replicas = limit.map_or(mean_replicas, |limit| mean_replicas.min(limit.into()));
                weights.push((name, entries as f64 / (1.0 + replicas)));
            }
        }

        let total_weight: f64 = weights.iter().map(|(_, weight)| weight).sum();
        for (name, weight) in weights {
            let keys = replicated_keys as f64 * weight / total_weight;
            counts.insert(name.into(), keys.round() as u64);
        }

        KeyCounts(counts)
    }

    /// Returns the number of keys in a namespace.
    pub fn get(&self, namespace: &str) -> u64 {
        self.0.get(namespace).copied().unwrap_or_default()
    }
}
