//! Estimates which keys and clients were the busiest in the last minute, without a scan or a profiling session.
//!
//! Each node keeps a random sample of its clients' requests (`sampler.rs`), and a report merges the samples of all
//! nodes. Each sampled request is weighted by the average number of requests that it represents. The sum is therefore
//! unbiased, and its error can be computed from the weights.

pub mod advice;
mod curve;
pub mod errors;
pub mod groups;
pub mod keys;
pub mod misses;
mod node_sum;
pub mod sampler;

use dcache_protocol::advice::NamespaceCurve;
use dcache_protocol::misses::NodeMisses;
use dcache_protocol::usage::{
    RequestCounts, SampledKeys, SampledRow, SampledUsage, StoredKey, Usage, UsageBy, UsageRow,
};
use std::collections::{BTreeMap, BTreeSet};

pub use node_sum::{rows_of_a_node, sum};

/// Maximum number of clients listed for a key.
const CLIENTS_SHOWN: usize = 3;

/// Number of standard errors in a 95% confidence interval.
const ERRORS: f64 = 1.96;

/// Returns the miss ratio curve of each namespace that has enough sampled misses.
pub fn curves(node: &NodeMisses) -> Vec<NamespaceCurve> {
    let mut curves = curve::curves(std::slice::from_ref(node));
    curves.retain(|curve| curve.sampled >= curve::SAMPLED_MIN);
    curves
}

/// The parameters of a cluster-wide usage report.
#[derive(Clone, Debug)]
pub struct Question {
    /// Selects whether rows are keys, key groups or clients.
    pub by: UsageBy,
    /// Restricts the report to one namespace.
    pub namespace: Option<String>,
    /// Maximum number of rows.
    pub rows: usize,
}

fn keep_most(rows: &mut Vec<SampledRow>, most: usize) {
    rows.sort_by(|a, b| b.counts.requests.total_cmp(&a.counts.requests).then_with(|| a.name.cmp(&b.name)));
    rows.truncate(most);
}

/// Merges the nodes' samples into a cluster-wide report.
///
/// `stored` holds the nodes' samples of stored keys, which are used for key groups. `serving` returns the name of a
/// partition's primary.
pub fn merge(
    question: &Question,
    nodes: Vec<SampledUsage>,
    stored: Vec<SampledKeys>,
    missing: Vec<String>,
    serving: impl Fn(u16) -> Option<String>,
) -> Usage {
    // A node that started later had no clients before then, so its sample effectively covers the same window as the
    // others.
    let window_ms = nodes.iter().map(|usage| usage.window_ms).max().unwrap_or_default();
    let seconds = window_ms.max(1000) as f64 / 1000.0;
    let sampled = nodes.iter().map(|usage| usage.sampled).sum();
    let all: f64 = nodes.iter().map(|usage| usage.requests).sum();

    // Use the same variance for every request, because a key that was sampled at a low weight may have had more
    // requests later.
    let variance = nodes.iter().map(|usage| usage.variance).sum::<f64>() / all.max(1.0);
    let error = |requests: f64| (requests * variance).sqrt() * ERRORS;

    let is_selected = |namespace: &str| question.namespace.as_ref().is_none_or(|requested| requested == namespace);
    let mut rows = RowsByName::default();
    for row in nodes.into_iter().flat_map(|usage| usage.rows).filter(|row| is_selected(&row.namespace)) {
        rows.merge(row);
    }

    let stored: Vec<(StoredKey, f64)> = keys::weighted(stored).filter(|(key, _)| is_selected(&key.namespace)).collect();
    let (mut rows, groups) = match question.by {
        UsageBy::Groups => group(rows, &stored),
        UsageBy::Keys | UsageBy::Clients => (rows.0.into_values().collect(), StoredGroups::new()),
    };

    if question.by == UsageBy::Keys {
        // Drop keys whose error exceeds their estimate. A key that was sampled once may have had one request or a
        // hundred.
        rows.retain(|row| error(row.counts.requests) <= row.counts.requests);
    }
    keep_most(&mut rows, question.rows);

    let items = rows.into_iter().map(|row| {
        let RequestCounts { requests, reads, hits, errors, bytes_in, bytes_out } = row.counts;
        let stored = groups.get(&(row.namespace.clone(), row.name.clone())).map(Vec::as_slice).unwrap_or_default();
        let sum = |metric: fn(&StoredKey) -> u64| -> Option<u64> {
            let weighted = stored.iter().map(|(key, weight)| metric(key) as f64 * weight);
            (!stored.is_empty()).then(|| weighted.sum::<f64>().round() as u64)
        };

        let mut clients: Vec<(String, f64)> = row.clients.into_iter().filter(|(name, _)| !name.is_empty()).collect();
        clients.sort_by(|a, b| b.1.total_cmp(&a.1));

        UsageRow {
            name: row.name,
            namespace: Some(row.namespace).filter(|namespace| !namespace.is_empty()),
            requests_a_second: requests / seconds,
            share: requests / all.max(1.0),
            share_error: error(requests) / all.max(1.0),
            hit_ratio: (reads > 0.0).then(|| hits / reads),
            errors_a_second: errors / seconds,
            bytes_in_a_second: bytes_in / seconds,
            bytes_out_a_second: bytes_out / seconds,
            node: row.partition.and_then(&serving),
            clients: clients.into_iter().take(CLIENTS_SHOWN).map(|(name, _)| name).collect(),
            keys: sum(|_| 1),
            memory_bytes: sum(|key| key.bytes),
            ttl_ms: keys::quantile(stored.iter().filter_map(|(key, weight)| Some((key.ttl_ms?, *weight))), 0.5),
        }
    });
    let items = items.collect();
    Usage { by: question.by, window_ms, requests: all as u64, sampled, items, missing }
}

/// Sampled stored keys and their weights, by namespace and group.
type StoredGroups = BTreeMap<(String, String), Vec<(StoredKey, f64)>>;

/// Merges per-key rows into per-group rows. Groups also include stored keys that had no requests.
fn group(rows: RowsByName, stored: &[(StoredKey, f64)]) -> (Vec<SampledRow>, StoredGroups) {
    let requested = rows.0.keys().map(|(_, name)| name.as_str());
    let names: BTreeSet<&str> = requested.chain(stored.iter().map(|(key, _)| key.name.as_str())).collect();
    let names: Vec<&str> = names.into_iter().collect();
    let groups: BTreeMap<&str, String> = names.iter().copied().zip(groups::groups(&names)).collect();

    let mut grouped = RowsByName::default();
    let mut stored_groups = StoredGroups::new();
    for (key, weight) in stored {
        let group = groups[key.name.as_str()].clone();
        let namespace = key.namespace.clone();
        stored_groups.entry((namespace.clone(), group.clone())).or_default().push((key.clone(), *weight));
        grouped.merge(SampledRow { name: group, namespace, ..SampledRow::default() });
    }

    for row in rows.0.values() {
        let name = groups[row.name.as_str()].clone();
        grouped.merge(SampledRow { name, partition: None, ..row.clone() });
    }

    (grouped.0.into_values().collect(), stored_groups)
}

/// Rows indexed by namespace and name.
#[derive(Default)]
struct RowsByName(BTreeMap<(String, String), SampledRow>);

impl RowsByName {
    /// Adds `row` to the row with the same namespace and name.
    fn merge(&mut self, row: SampledRow) {
        let found = self.0.entry((row.namespace.clone(), row.name.clone())).or_insert_with(|| SampledRow {
            name: row.name,
            namespace: row.namespace,
            partition: row.partition,
            ..SampledRow::default()
        });
        found.counts.add(&row.counts);
        for (client, requests) in row.clients {
            *found.clients.entry(client).or_default() += requests;
        }
    }
}

#[cfg(test)]
mod tests;
