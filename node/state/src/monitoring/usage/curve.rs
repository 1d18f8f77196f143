//! Merges the nodes' miss ratio curves (`engine/src/policy/curve.rs`) into a cluster-wide curve for each namespace.
//!
//! Using sampled keys, each node estimates its misses at other memory sizes relative to its misses at the current size.
//! That ratio applies to the misses that the node counted in the same period, so nodes are weighted by their miss
//! counts. If a node evicts nothing from the namespace or has no curve yet, its misses are assumed not to change.
//!
//! The reported error combines three sources:
//!
//! - Other keys would have other misses. This error is estimated from subsets of the sampled keys.
//! - The sampled keys may be larger or smaller than average, so the simulated caches represent the wrong amount of
//!   memory. This error grows with the slope of the curve.
//! - A simulated cache is only a model, and an adaptive policy would learn differently at another size. See [`MODEL`].

use super::misses::{ERRORS, with_error};
use dcache_protocol::advice::{CurvePoint, NamespaceCurve};
use dcache_protocol::misses::{Fraction, NodeMisses, SampledMisses};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Minimum number of sampled misses for a curve to be reported.
pub const SAMPLED_MIN: u64 = dcache_engine::CURVE_MISSES_MIN;

/// Standard error of a simulated change in misses, as a fraction of that change. Measured by replaying traces.
const MODEL: f64 = 0.1;

/// The current memory size, in the unit used for curve points: quarters of the current size.
const PRESENT: u64 = 4;

/// For each subset of the sampled keys, the misses at another size and the misses at the current size.
type PartialMisses = Vec<(f64, f64)>;

/// Returns the merged curve of every namespace for which at least one node has a curve.
pub fn curves(nodes: &[NodeMisses]) -> Vec<NamespaceCurve> {
    let mut by_name: BTreeMap<&str, Vec<&SampledMisses>> = BTreeMap::new();
    for namespace in nodes.iter().flat_map(|node| &node.namespaces) {
        by_name.entry(&namespace.namespace).or_default().push(namespace);
    }
    let seconds = nodes.iter().map(|node| node.window_ms).max().unwrap_or_default().max(1000) as f64 / 1000.0;
    by_name.into_iter().filter_map(|(name, of_nodes)| curve(name, &of_nodes, seconds)).collect()
}

fn curve(name: &str, of_nodes: &[&SampledMisses], seconds: f64) -> Option<NamespaceCurve> {
    let curves = || of_nodes.iter().filter_map(|node| node.curve.as_ref());
    let reads: u64 = of_nodes.iter().map(|node| node.hits + node.misses).sum();
    let memory_bytes: u64 = curves().map(|curve| curve.memory_bytes).sum();
    if reads == 0 || memory_bytes == 0 {
        return None;
    }

    let miss_ratio = of_nodes.iter().map(|node| misses_of(node)).sum::<f64>() / reads as f64;
    let mut quarters: Vec<u64> = curves().flat_map(|curve| &curve.points).map(|point| point.quarters).collect();
    quarters.sort();
    quarters.dedup();

    let estimate = |quarters: u64| {
        let estimate = with_error(&parts(of_nodes, quarters)?, |parts| {
            let (other, present) = parts.fold((0.0, 0.0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
            if present > 0.0 { other / present } else { 1.0 }
        });
        Some(estimate)
    };

    let point = |quarters: u64| {
        let (ratio, of_keys) = estimate(quarters)?;

        // Successive sizes double. Estimate the slope from the neighbouring point on the side of the current size.
        let next = match quarters.cmp(&PRESENT) {
            Ordering::Less => quarters * 2,
            Ordering::Equal => quarters,
            Ordering::Greater => quarters / 2,
        };
        let steepness = (ratio - estimate(next).map_or(1.0, |next| next.0)).abs() / std::f64::consts::LN_2;

        let points = curves().flat_map(|curve| &curve.points).filter(|point| point.quarters == quarters);
        let bytes_error = points.map(|point| point.bytes_error).fold(0.0, f64::max);
        let of_memory = ERRORS * steepness * bytes_error;
        let of_model = ERRORS * MODEL * (ratio - 1.0).abs();
        let error = of_keys.hypot(of_memory).hypot(of_model);

        let of = |whole: f64| Fraction { share: ratio * whole, error: error * whole };
        Some(CurvePoint {
            times: quarters as f64 / PRESENT as f64,
            memory_bytes: memory_bytes / PRESENT * quarters,
            miss_ratio: of(miss_ratio),
            misses: of(1.0),
        })
    };

    let sampled = curves().flat_map(|curve| &curve.points).filter(|point| point.quarters == PRESENT);
    Some(NamespaceCurve {
        namespace: name.into(),
        memory_bytes,
        reads_a_second: reads as f64 / seconds,
        reads: curves().map(|curve| curve.reads).sum(),
        miss_ratio,
        sampled: sampled.flat_map(|point| &point.misses).sum::<f64>() as u64,
        points: quarters.into_iter().filter_map(point).collect(),
    })
}

/// Returns a node's misses among its recent reads. Prefers the curve's miss ratio, because the raw count is inflated
/// while the cache warms up.
fn misses_of(node: &SampledMisses) -> f64 {
    match &node.curve {
        Some(curve) if curve.reads > 0 => (node.hits + node.misses) as f64 * curve.misses as f64 / curve.reads as f64,
        _ => node.misses as f64,
    }
}

/// Sums the nodes' per-subset misses at size `quarters`. Returns `None` if the nodes with an estimate for that size
/// account for less than half of all misses.
fn parts(of_nodes: &[&SampledMisses], quarters: u64) -> Option<PartialMisses> {
    let mut sums = PartialMisses::new();
    let mut known = 0.0;
    let mut all = 0.0;
    for node in of_nodes {
        let misses = misses_of(node);
        all += misses;

        let point = node.curve.iter().flat_map(|curve| &curve.points).find(|point| point.quarters == quarters);
        let counted = point.map_or(0.0, |point| point.at_present.iter().sum::<f64>());
        let Some(point) = point.filter(|_| counted > 0.0) else { continue };
        known += misses;

        let count = point.misses.len().min(point.at_present.len());
        sums.resize(sums.len().max(count), (0.0, 0.0));
        for (sum, (other, present)) in sums.iter_mut().zip(point.misses.iter().zip(&point.at_present)) {
            *sum = (sum.0 + other * misses / counted, sum.1 + present * misses / counted);
        }
    }

    let same = (all - known) / sums.len().max(1) as f64;
    for sum in &mut sums {
        *sum = (sum.0 + same, sum.1 + same);
    }

    (known > 0.0 && known * 2.0 >= all).then_some(sums)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::misses::{SampledCurve, SampledPoint};

    fn node(hits: u64, misses: u64, at_twice: Option<f64>) -> NodeMisses {
        let point = |quarters, misses: f64| SampledPoint {
            quarters,
            misses: vec![misses; 16],
            at_present: vec![100.0; 16],
            bytes_error: 0.05,
        };
        let curve = at_twice.map(|at_twice| SampledCurve {
            memory_bytes: 1 << 20,
            reads: hits + misses,
            misses,
            points: vec![point(4, 100.0), point(8, at_twice)],
        });
        let namespace = SampledMisses { namespace: "a".into(), hits, misses, curve, ..SampledMisses::default() };
        NodeMisses { window_ms: 10_000, namespaces: vec![namespace] }
    }

    #[test]
    fn nodes_are_weighted_by_their_misses() {
        let curves = curves(&[node(700, 300, Some(50.0)), node(900, 100, Some(90.0))]);
        let curve = &curves[0];
        assert_eq!((curve.miss_ratio, curve.memory_bytes, curve.sampled), (0.2, 2 << 20, 3200));
        let twice = curve.points.last().expect("the curve has points");
        // Doubling the memory leaves 150 of 300 misses on one node and 90 of 100 on the other.
        assert!((twice.misses.share - 0.6).abs() < 1e-9 && (twice.miss_ratio.share - 0.12).abs() < 1e-9, "{twice:?}");
        assert_eq!((twice.times, twice.memory_bytes), (2.0, 4 << 20));
    }

    #[test]
    fn warm_up_misses_are_excluded() {
        let mut filled = node(600, 400, Some(50.0));
        let curve = filled.namespaces[0].curve.as_mut().expect("the node has a curve");
        (curve.reads, curve.misses) = (500, 100);
        let curve = &curves(&[filled])[0];
        assert_eq!((curve.miss_ratio, curve.reads, curve.reads_a_second), (0.2, 500, 100.0));
        let twice = curve.points.last().expect("the curve has points");
        assert!((twice.miss_ratio.share - 0.1).abs() < 1e-9, "{twice:?}");
    }

    #[test]
    fn error_grows_with_predicted_change() {
        let error = |at_twice| curves(&[node(700, 300, Some(at_twice))])[0].points[1].misses.error;
        assert_eq!(error(100.0), 0.0, "no change means no error");
        assert!(error(50.0) > 2.0 * error(80.0) && error(80.0) > 0.04, "{} {}", error(50.0), error(80.0));
    }

    #[test]
    fn node_without_curve_keeps_current_misses() {
        let curves = curves(&[node(700, 300, Some(50.0)), node(900, 100, None)]);
        let twice = curves[0].points.last().expect("the curve has points");
        assert!((twice.misses.share - 0.625).abs() < 1e-9, "{twice:?}");
        assert!(super::curves(&[node(900, 100, None)]).is_empty());
    }
}
