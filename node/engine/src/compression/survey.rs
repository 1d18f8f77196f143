//! Samples a namespace's strings and divides them into key groups.
//!
//! A group is a key prefix that ends in a separator and holds a sizable share of the bytes, such as `app:session:`. The
//! empty prefix takes the remaining keys.

use super::trial::Trial;
use crate::stripe::StoredString;
use crate::{Engine, NamespaceCounters, NamespaceId};
use std::collections::BTreeMap;

/// Number of entries in a sample.
const SAMPLE_ENTRIES: u64 = 2048;

/// Maximum number of groups, and the inverse of a new group's minimum share of the bytes.
pub const GROUPS_MAX: usize = 16;
const SHARE_DIVISOR: u64 = 32;

/// Minimum number of sampled values in a new group.
const GROUP_VALUES_MIN: usize = 16;

/// Maximum length of a prefix.
const PREFIX_BYTES_MAX: usize = 96;

/// The predicted effect of compressing a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompressionEstimate {
    /// Bytes by which the values would shrink.
    pub saved_bytes: u64,
    /// Bytes that the dictionaries would take.
    pub dictionary_bytes: u64,
}

/// The sample of one group.
#[derive(Debug)]
pub struct GroupSample {
    pub prefix: Box<[u8]>,
    /// The stripe and place of each value, in random order.
    pub values: Vec<(usize, StoredString)>,
    /// Estimated size of all of the group's values: uncompressed, and as they are stored.
    pub original_bytes: u64,
    pub stored_bytes: u64,
}

struct SampledKey {
    start: Box<[u8]>,
    stripe: usize,
    string: StoredString,
}

impl Engine {
    /// Trains dictionaries for a namespace without using them. Takes tens of milliseconds per key group. Returns
    /// `None` if `is_late` ends the work early.
    pub fn estimate_compression(
        &self,
        namespace: NamespaceId,
        is_late: &dyn Fn() -> bool,
    ) -> Option<CompressionEstimate> {
        let mut estimate = (!is_late()).then(CompressionEstimate::default)?;
        for group in self.survey(namespace, &[]) {
            if is_late() {
                return None;
            }
            let trial = Trial::run(self, namespace, &group, None, 1.0);
            if let Some(dictionary) = trial.replacement {
                estimate.saved_bytes +=
                    group.stored_bytes.saturating_sub((group.original_bytes as f64 * trial.share) as u64);
                estimate.dictionary_bytes += dictionary.bytes() as u64;
            }
        }
        Some(estimate)
    }

    /// Returns the groups that have values, longest prefix first. The `known` prefixes stay groups at a smaller share.
    pub(super) fn survey(&self, namespace: NamespaceId, known: &[&[u8]]) -> Vec<GroupSample> {
        let (mut keys, weight) = self.sample_keys(namespace);
        keys.sort_unstable_by_key(|key| key.string.hash);

        let mut groups = Vec::new();
        let mut rest = keys.iter().collect::<Vec<_>>();
        let least = original_bytes(&rest) / SHARE_DIVISOR;
        for prefix in frequent_prefixes(&keys) {
            let (own, others): (Vec<_>, _) = rest.iter().partition(|key| key.start.starts_with(prefix));
            let scale = if known.contains(&prefix) { 4 } else { 1 };
            let is_large = own.len() * scale >= GROUP_VALUES_MIN && original_bytes(&own) * scale as u64 >= least;
            if (prefix.is_empty() && !own.is_empty()) || (is_large && groups.len() + 1 < GROUPS_MAX) {
                groups.push(GroupSample {
                    prefix: prefix.into(),
                    values: own.iter().map(|key| (key.stripe, key.string)).collect(),
                    original_bytes: (original_bytes(&own) as f64 * weight) as u64,
                    stored_bytes: own.iter().map(|key| f64::from(key.string.stored_bytes) * weight).sum::<f64>() as u64,
                });
                rest = others;
            }
        }

        groups
    }

    /// Returns a uniform sample of the eligible strings, and the number of entries that each one stands for.
    fn sample_keys(&self, namespace: NamespaceId) -> (Vec<SampledKey>, f64) {
        let mut all = NamespaceCounters::default();
        for stripe in &self.stripes {
            all.add(&stripe.lock().counters(namespace));
        }

        let stride = all.items.div_ceil(SAMPLE_ENTRIES).max(1);
        let mut keys = Vec::new();
        let mut sampled_bytes = 0;
        let mut passed = 0;
        for (stripe, locked) in self.stripes.iter().enumerate() {
            let segments = locked.lock().segments_of(namespace);
            for (segment, items) in segments {
                let wanted = (passed % stride + u64::from(items)) / stride;
                passed += u64::from(items);
                if wanted > 0 {
                    // A segment's first entry tends to be long, because it did not fit in the previous one.
                    let spare = u64::from(items) - wanted;
                    let first = (self.hash(0, &passed.to_le_bytes()) % (spare + 1).min(24)) as usize;
                    let range = first..first + wanted as usize;

                    sampled_bytes += locked.lock().each_string(namespace, segment, range, &mut |key, string| {
                        let start = key[..key.len().min(PREFIX_BYTES_MAX)].into();
                        keys.push(SampledKey { start, stripe, string });
                    });
                }
            }
        }

        // Scaling by bytes cancels the sampling error of the mean size. The bound applies if a few huge values distort it.
        let weight = all.stored_bytes as f64 / sampled_bytes.max(1) as f64;
        (keys, weight.clamp(stride as f64 * 0.8, stride as f64 * 1.25))
    }
}

fn original_bytes(keys: &[&SampledKey]) -> u64 {
    keys.iter().map(|key| u64::from(key.string.original_bytes)).sum()
}

/// Returns the prefixes that several keys share, longest first, and then the empty one.
fn frequent_prefixes(keys: &[SampledKey]) -> Vec<&[u8]> {
    let mut counts: BTreeMap<&[u8], usize> = BTreeMap::new();
    for SampledKey { start, .. } in keys {
        let ends = (1..start.len()).filter(|at| b":/._-|#".contains(&start[*at]));
        for at in ends.take(8) {
            *counts.entry(&start[..=at]).or_default() += 1;
        }
    }
    counts.retain(|_, count| *count * 4 >= GROUP_VALUES_MIN);

    let mut prefixes: Vec<&[u8]> = counts.into_keys().chain([&[][..]]).collect();
    prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.len()));
    prefixes
}
