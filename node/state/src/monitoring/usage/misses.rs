//! Estimates the causes of misses, with error bounds, from the nodes' counts for sampled keys
//! (`engine/src/stripe/miss_causes.rs`).
//!
//! Misses for the same key are correlated, and a single key may account for most of them, so the number of misses says
//! little about the error. Nodes therefore count separately for subsets of the sampled keys. The error is derived from
//! how much the estimate changes when each subset in turn is omitted (the jackknife method).

use dcache_protocol::misses::{Fraction, MissCounts, Misses, NamespaceMisses, NodeMisses, SampledMisses};
use std::collections::BTreeMap;

/// Number of standard errors in a 95% confidence interval estimated from 16 subsets (Student's t).
pub const ERRORS: f64 = 2.13;

/// Returns the estimate over all `parts` and the half-width of its 95% confidence interval.
pub fn with_error<P>(parts: &[P], estimate: impl Fn(&mut dyn Iterator<Item = &P>) -> f64) -> (f64, f64) {
    let count = parts.len() as f64;
    let without = |left_out: usize| {
        let mut others = parts.iter().enumerate().filter(|(index, _)| *index != left_out).map(|(_, part)| part);
        estimate(&mut others)
    };
    let estimates: Vec<f64> = (0..parts.len()).map(without).collect();
    let mean = estimates.iter().sum::<f64>() / count.max(1.0);
    let spread = estimates.iter().map(|estimate| (estimate - mean).powi(2)).sum::<f64>();
    (estimate(&mut parts.iter()), ERRORS * (spread * (count - 1.0).max(0.0) / count.max(1.0)).sqrt())
}

/// Merges the nodes' miss counts into a cluster-wide report.
pub fn merge(nodes: Vec<NodeMisses>, missing: Vec<String>) -> Misses {
    let window_ms = nodes.iter().map(|node| node.window_ms).max().unwrap_or_default();

    let mut by_name: BTreeMap<String, SampledMisses> = BTreeMap::new();
    for namespace in nodes.into_iter().flat_map(|node| node.namespaces) {
        let sum = by_name.entry(namespace.namespace).or_default();
        sum.sampled += namespace.sampled;
        sum.recent.resize(sum.recent.len().max(namespace.recent.len()), MissCounts::default());
        for (sum, part) in sum.recent.iter_mut().zip(&namespace.recent) {
            sum.add(part);
        }
    }

    let seconds = window_ms.max(1000) as f64 / 1000.0;
    let mut items: Vec<NamespaceMisses> =
        by_name.into_iter().filter_map(|(name, sum)| summary(name, &sum, seconds)).collect();
    items.sort_by(|a, b| b.misses_a_second.total_cmp(&a.misses_a_second));
    Misses { window_ms, items, missing }
}

/// Summarizes one namespace's miss causes. Returns `None` if it had no misses.
fn summary(namespace: String, sampled: &SampledMisses, seconds: f64) -> Option<NamespaceMisses> {
    let misses: u64 = sampled.recent.iter().map(MissCounts::misses).sum();
    if misses == 0 {
        return None;
    }
    // Finite population correction: if every miss was sampled, there is no sampling error.
    let unseen = (1.0 - sampled.sampled as f64 / misses as f64).max(0.0).sqrt();
    let share = |part: fn(&MissCounts) -> u64, whole: fn(&MissCounts) -> u64| {
        let (share, error) = with_error(&sampled.recent, |parts| {
            let (part, whole) = parts.fold((0, 0), |sum, counts| (sum.0 + part(counts), sum.1 + whole(counts)));
            part as f64 / whole.max(1) as f64
        });
        // Cap the share at 1. If the sample changed, the numerator and denominator were estimated from different keys.
        Fraction { share: share.min(1.0), error: error * unseen }
    };
    let is_any = |whole: fn(&MissCounts) -> u64| sampled.recent.iter().any(|counts| whole(counts) > 0);
    Some(NamespaceMisses {
        namespace,
        misses_a_second: misses as f64 / seconds,
        sampled: sampled.sampled,
        new: share(|counts| counts.new, MissCounts::misses),
        expired: share(|counts| counts.expired, MissCounts::misses),
        evicted: share(|counts| counts.evicted, MissCounts::misses),
        deleted: share(|counts| counts.deleted, MissCounts::misses),
        evicted_soon: is_any(|counts| counts.evictions).then(|| share(|c| c.evicted_soon, |c| c.evictions)),
        expired_soon: is_any(|counts| counts.expired).then(|| share(|c| c.expired_soon, |c| c.expired)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(sampled: u64, recent: Vec<MissCounts>) -> NodeMisses {
        let namespace = SampledMisses { namespace: "a".into(), sampled, recent, ..SampledMisses::default() };
        NodeMisses { window_ms: 10_000, namespaces: vec![namespace] }
    }

    #[test]
    fn fully_sampled_misses_have_no_error() {
        let parts = vec![MissCounts { new: 30, expired: 5, ..MissCounts::default() }, MissCounts::default()];
        let response = merge(vec![node(35, parts.clone()), node(35, parts)], Vec::new());
        let of_all = &response.items[0];
        assert_eq!((of_all.misses_a_second, of_all.sampled), (7.0, 70));
        assert_eq!((of_all.expired, of_all.evicted), (Fraction { share: 1.0 / 7.0, error: 0.0 }, Fraction::default()));
        assert_eq!((of_all.evicted_soon, of_all.expired_soon), (None, Some(Fraction::default())));
    }

    #[test]
    fn error_grows_with_spread_between_subsets() {
        let parts = |spread: u64| {
            let part =
                |number: u64| MissCounts { new: 100 + spread * (number % 2), evicted: 100, ..MissCounts::default() };
            (0..16).map(part).collect()
        };
        let error = |spread| merge(vec![node(10, parts(spread))], Vec::new()).items[0].new.error;
        assert!(error(0) < 1e-9 && error(20) > 0.01 && error(80) > error(20), "{} {}", error(20), error(80));
        assert!(merge(vec![node(0, vec![MissCounts::default(); 16])], vec!["n2".into()]).items.is_empty());
    }
}
