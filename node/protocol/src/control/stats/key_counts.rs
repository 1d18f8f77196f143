//! The number of keys in each namespace, without their replicas.
//!
//! A node reports how many keys it serves as primary, but its count for a namespace includes replicas. The cluster's
//! total is therefore divided among the namespaces by their entries. The result is exact if all keys of replicated
//! namespaces have the same number of replicas, or one namespace has all of those keys, and an estimate otherwise.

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

        // A namespace has either no replicas or all of the cluster's.
        let mut counts = BTreeMap::new();
        let mut replicated = Vec::new();
        for (name, entries) in entries {
            let namespace = namespaces.iter().find(|namespace| namespace.spec.name == name);
            let is_unreplicated = namespace.is_some_and(|namespace| namespace.spec.replicas == Some(0));

            if is_unreplicated || entries == 0 {
                replicated_keys = replicated_keys.saturating_sub(entries);
                counts.insert(name.into(), entries);
            } else {
                replicated.push((name, entries as f64));
            }
        }

        let replicated_entries: f64 = replicated.iter().map(|(_, entries)| entries).sum();
        for (name, entries) in replicated {
            let keys = replicated_keys as f64 * entries / replicated_entries;
            counts.insert(name.into(), keys.round() as u64);
        }

        KeyCounts(counts)
    }

    /// Returns the number of keys in a namespace.
    pub fn get(&self, namespace: &str) -> u64 {
        self.0.get(namespace).copied().unwrap_or_default()
    }
}
