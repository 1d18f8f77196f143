//! Cluster-wide reports on stored keys, merged from the largest keys and random samples that nodes collect on request.

use dcache_protocol::usage::{KeySample, LargestKeys, NamespaceSample, SampledKeys, StoredKey};
use std::collections::BTreeMap;

/// Merges the nodes' largest keys into the cluster's `count` largest. Each element of `nodes` includes the node's name.
pub fn largest(
    nodes: Vec<(String, LargestKeys)>,
    missing: Vec<String>,
    count: usize,
    namespace: Option<&str>,
) -> LargestKeys {
    let mut all = LargestKeys { missing, ..LargestKeys::default() };
    for (node, of) in nodes {
        all.others_at_most = all.others_at_most.max(of.others_at_most);
        let items = of.items.into_iter().filter(|key| namespace.is_none_or(|namespace| namespace == key.namespace));
        all.items.extend(items.map(|key| StoredKey { node: Some(node.clone()), ..key }));
    }
    all.items.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.name.cmp(&b.name)));
    if let Some(next) = all.items.get(count) {
        all.others_at_most = all.others_at_most.max(next.bytes);
    }
    all.items.truncate(count);
    all
}

/// Pairs each sampled key with its weight, the number of stored keys that it represents.
pub(super) fn weighted(nodes: Vec<SampledKeys>) -> impl Iterator<Item = (StoredKey, f64)> {
    nodes.into_iter().flat_map(|node| {
        let weight = node.items as f64 / node.keys.len().max(1) as f64;
        node.keys.into_iter().map(move |key| (key, weight))
    })
}

/// Summarizes the sizes, TTLs and types of each namespace's keys from the samples of all nodes.
pub fn summary(nodes: Vec<SampledKeys>, missing: Vec<String>) -> KeySample {
    let mut namespaces: BTreeMap<String, Vec<(StoredKey, f64)>> = BTreeMap::new();
    for (key, weight) in weighted(nodes) {
        namespaces.entry(key.namespace.clone()).or_default().push((key, weight));
    }
    let sampled = namespaces.values().map(|keys| keys.len() as u64).sum();
    let items = namespaces.into_iter().map(|(name, keys)| summary_of(name, &keys)).collect();
    KeySample { sampled, items, missing }
}

fn summary_of(namespace: String, keys: &[(StoredKey, f64)]) -> NamespaceSample {
    let all: f64 = keys.iter().map(|(_, weight)| weight).sum();
    let sizes = || keys.iter().map(|(key, weight)| (key.bytes, *weight));
    let ttls = || keys.iter().filter_map(|(key, weight)| Some((key.ttl_ms?, *weight)));

    let mut types: BTreeMap<String, f64> = BTreeMap::new();
    for (key, weight) in keys {
        *types.entry(key.kind.clone()).or_default() += weight / all;
    }

    NamespaceSample {
        namespace,
        keys: all.round() as u64,
        bytes: sizes().map(|(bytes, weight)| bytes as f64 * weight).sum::<f64>() as u64,
        sampled: keys.len() as u64,
        bytes_p50: quantile(sizes(), 0.5).unwrap_or_default(),
        bytes_p99: quantile(sizes(), 0.99).unwrap_or_default(),
        bytes_max: sizes().map(|(bytes, _)| bytes).max().unwrap_or_default(),
        // An empty `sum` of floats is -0.
        expiring: ttls().fold(0.0, |sum, (_, weight)| sum + weight) / all,
        ttl_ms_p50: quantile(ttls(), 0.5),
        ttl_ms_p99: quantile(ttls(), 0.99),
        types,
    }
}

/// Returns the weighted `quantile` of `numbers`, or `None` if there are no numbers.
pub(super) fn quantile(numbers: impl Iterator<Item = (u64, f64)>, quantile: f64) -> Option<u64> {
    let mut sorted: Vec<(u64, f64)> = numbers.collect();
    sorted.sort_by_key(|(number, _)| *number);
    let wanted = sorted.iter().map(|(_, weight)| weight).sum::<f64>() * quantile;
    let mut seen = 0.0;
    let found = sorted.iter().find(|(_, weight)| {
        seen += weight;
        seen >= wanted
    });
    found.or(sorted.last()).map(|(number, _)| *number)
}
