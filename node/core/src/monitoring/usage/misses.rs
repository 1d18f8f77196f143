//! Why reads miss, from what nodes count of sampled keys (`engine/src/stripe/miss_causes.rs`), and how far off that may be.
//!
//! Misses of one key are alike, so their number says little of the error: a single key may have most of them. Nodes count by parts of the
//! sampled keys. How much an estimate changes when one part is left out, for each part, gives its error (the jackknife).

use dcache_protocol::misses::{Fraction, MissCounts, Misses, NamespaceMisses, NodeMisses, SampledMisses};
use dcache_protocol::sort::ColdSort;
use std::collections::BTreeMap;

/// Within so many standard errors an estimate is right in 95 of 100 cases, where 16 parts give the error (Student's t).
pub const ERRORS: f64 = 2.13;

/// An estimate from all parts, and within what it is right in 95 of 100 cases.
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

/// The cluster's answer from those of its nodes.
pub fn merge(nodes: Vec<NodeMisses>, missing: Vec<String>) -> Misses {
    let window_ms = nodes.iter().map(|node| node.window_ms).max().unwrap_or_default();
    let mut by_name: BTreeMap<String, SampledMisses> = BTreeMap::new();
    for namespace in nodes.into_iter().flat_map(|node| node.namespaces) {
        let sum = by_name.entry(namespace.namespace).or_default();
        sum.sampled += namespace.sampled;
        sum.recent.resize(sum.recent.len().max(namespace.recent.len()), MissCounts::default());
        sum.recent.iter_mut().zip(&namespace.recent).for_each(|(sum, part)| sum.add(part));
    }
    let seconds = window_ms.max(1000) as f64 / 1000.0;
    let mut items: Vec<NamespaceMisses> =
        by_name.into_iter().filter_map(|(name, sum)| summary(name, &sum, seconds)).collect();
    items.cold_sort_by(|a, b| b.misses_a_second.total_cmp(&a.misses_a_second));
    Misses { window_ms, items, missing }
}

/// None: nothing was missed.
fn summary(namespace: String, sampled: &SampledMisses, seconds: f64) -> Option<NamespaceMisses> {
    let misses: u64 = sampled.recent.iter().map(MissCounts::misses).sum();
    if misses == 0 {
        return None;
    }
    // What was looked at is sure: where that is everything, there is no error.
    let unseen = (1.0 - sampled.sampled as f64 / misses as f64).max(0.0).sqrt();
    let share = |part: fn(&MissCounts) -> u64, whole: fn(&MissCounts) -> u64| {
        let (share, error) = with_error(&sampled.recent, |parts| {
            let (part, whole) = parts.fold((0, 0), |sum, counts| (sum.0 + part(counts), sum.1 + whole(counts)));
            part as f64 / whole.max(1) as f64
        });
        // Part and whole are estimated apart, where the sample changed between them.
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
    fn what_was_all_looked_at_has_no_error() {
        let parts = vec![MissCounts { new: 30, expired: 5, ..MissCounts::default() }, MissCounts::default()];
        let response = merge(vec![node(35, parts.clone()), node(35, parts)], Vec::new());
        let of_all = &response.items[0];
        assert_eq!((of_all.misses_a_second, of_all.sampled), (7.0, 70));
        assert_eq!((of_all.expired, of_all.evicted), (Fraction { share: 1.0 / 7.0, error: 0.0 }, Fraction::default()));
        assert_eq!((of_all.evicted_soon, of_all.expired_soon), (None, Some(Fraction::default())));
    }

    #[test]
    fn parts_that_differ_make_an_error() {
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
