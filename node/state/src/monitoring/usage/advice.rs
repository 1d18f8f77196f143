//! Suggests more memory, less memory, compression or a longer TTL for each namespace, with the command that applies
//! the change.
//!
//! To rule out chance, a gain in hits must be at least three times its standard error. If there is not enough data, the
//! report says what is missing.

use super::curve::{self, SAMPLED_MIN};
use super::misses;
use dcache_protocol::advice::{Advice, CurvePoint, NamespaceCurve, Suggestion};
use dcache_protocol::compression::CompressionForecast;
use dcache_protocol::misses::{Fraction, NamespaceMisses, NodeMisses};
use dcache_protocol::namespace::NamespaceSpec;
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use std::collections::BTreeMap;

/// A gain must be this many times its displayed error, which is a 95% confidence interval.
const SURE: f64 = 1.5;

/// The minimum fraction of misses that a suggestion must save, and the maximum fraction that a memory reduction may
/// add.
const WORTH: f64 = 0.02;
const HARMLESS: f64 = 0.01;

/// The minimum factor by which compression must shrink the memory of a namespace.
const COMPRESSION_WORTH: f64 = 1.25;

/// The cluster configuration that the advice applies to.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSetup<'a> {
    /// The configuration of each namespace.
    pub namespaces: &'a [&'a NamespaceSpec],
    /// The memory limit of each node.
    pub node_bytes: &'a [u64],
}

/// Derives suggestions from the nodes' miss statistics and compression forecasts.
pub fn advise(
    nodes: Vec<NodeMisses>,
    forecasts: Vec<CompressionForecast>,
    missing: Vec<String>,
    setting: ClusterSetup<'_>,
) -> Advice {
    let mut curves = curve::curves(&nodes);
    let misses = misses::merge(nodes, Vec::new()).items;
    let mut found: Vec<(f64, Suggestion)> = Vec::new();
    let mut open = Vec::new();
    for of_one in &misses {
        let Some(spec) = setting.namespaces.iter().find(|spec| spec.name == of_one.namespace) else { continue };
        found.extend(longer_life(of_one, spec));
        match curves.iter().find(|curve| curve.namespace == of_one.namespace) {
            Some(curve) if curve.sampled >= SAMPLED_MIN => {
                found.extend(more_memory(curve, spec, setting));
                found.extend(less_memory(curve, setting));
            }
            curve => open.push(unsaid(of_one, curve)),
        }
    }
    curves.retain(|curve| curve.sampled >= SAMPLED_MIN);
    let compression = sum_forecasts(forecasts);
    found.extend(compression.iter().filter_map(|forecast| compress(forecast, &curves)));
    found.sort_by(|a, b| b.0.total_cmp(&a.0));
    Advice { items: found.into_iter().map(|(_, suggestion)| suggestion).collect(), open, curves, compression, missing }
}

fn unsaid(misses: &NamespaceMisses, curve: Option<&NamespaceCurve>) -> String {
    let name = &misses.namespace;
    match (curve, misses.evicted_soon) {
        (Some(curve), _) => format!(
            "{name}: estimating the effect of memory size needs {SAMPLED_MIN} sampled misses; there are {}",
            curve.sampled
        ),
        (None, Some(_)) => {
            format!("{name}: not enough data to estimate the effect of memory size; try again after more reads")
        }
        (None, None) => format!("{name}: no recent evictions; more memory would not raise the hit ratio"),
    }
}

fn at(curve: &NamespaceCurve, times: f64) -> Option<&CurvePoint> {
    curve.points.iter().find(|point| point.times == times)
}

fn more_memory(curve: &NamespaceCurve, spec: &NamespaceSpec, setting: ClusterSetup<'_>) -> Option<(f64, Suggestion)> {
    let twice = at(curve, 2.0)?;
    let saved = saved_at(twice)?;
    let reads = curve.reads_a_second * curve.miss_ratio * saved.share;
    let message = format!(
        "doubling the memory to {} from {} would avoid {} of the misses in {}: {} fewer backend reads per second",
        format_size(twice.memory_bytes),
        format_size(curve.memory_bytes),
        saved.text("±"),
        curve.namespace,
        format_count(reads)
    );
    let smallest = setting.node_bytes.iter().min().copied().unwrap_or_default();
    let command = match spec.memory_max_bytes {
        // Raise the namespace's limit if the doubled limit fits on every node. Otherwise the nodes need more memory.
        Some(max) if max * 2 <= smallest => namespace_memory(&curve.namespace, max * 2),
        _ => format!("dcache node start --memory {}", argument(smallest * 2)),
    };
    Some((reads, suggestion("MEM-A1", &curve.namespace, message, Some(command))))
}

fn less_memory(curve: &NamespaceCurve, setting: ClusterSetup<'_>) -> Option<(f64, Suggestion)> {
    let is_harmless =
        |point: &&CurvePoint| point.times < 1.0 && point.misses.share - 1.0 + point.misses.error * SURE <= HARMLESS;
    let enough = curve.points.iter().find(is_harmless)?;
    let message = format!(
        "{} would miss no more often with {} than with {}; the rest could be freed",
        curve.namespace,
        format_size(enough.memory_bytes),
        format_size(curve.memory_bytes)
    );
    // The limit applies per node, and must also cover memory that entries leave unused.
    let of_node = enough.memory_bytes / setting.node_bytes.len().max(1) as u64;
    let command = namespace_memory(&curve.namespace, of_node + of_node / 8);
    Some((0.0, suggestion("MEM-A2", &curve.namespace, message, Some(command))))
}

/// Merges the nodes' forecasts into one per namespace.
fn sum_forecasts(forecasts: Vec<CompressionForecast>) -> Vec<CompressionForecast> {
    let mut sums: BTreeMap<String, CompressionForecast> = BTreeMap::new();
    for part in forecasts {
        let add = |sum: &mut CompressionForecast| {
            let stored_bytes = sum.original_bytes as f64 / sum.ratio + part.original_bytes as f64 / part.ratio;
            sum.original_bytes += part.original_bytes;
            sum.ratio = dcache_protocol::compression::ratio(sum.original_bytes, stored_bytes as u64);
            sum.memory_bytes += part.memory_bytes;
            sum.compressed_memory_bytes += part.compressed_memory_bytes;
        };
        sums.entry(part.namespace.clone()).and_modify(add).or_insert(part);
    }
    sums.into_values().collect()
}

fn compress(forecast: &CompressionForecast, curves: &[NamespaceCurve]) -> Option<(f64, Suggestion)> {
    let CompressionForecast { namespace, ratio, memory_bytes, compressed_memory_bytes, .. } = forecast;
    let times = *memory_bytes as f64 / (*compressed_memory_bytes).max(1) as f64;
    if times < COMPRESSION_WORTH {
        return None;
    }

    let before = format_size(*memory_bytes);
    let after = format_size(*compressed_memory_bytes);
    let mut message =
        format!("compression would shrink the data in {namespace} {ratio:.1}x: {after} of memory instead of {before}");

    let mut reads = 0.0;
    // The largest size on the curve that compression reaches gives a lower bound.
    if let Some(curve) = curves.iter().find(|curve| curve.namespace == *namespace)
        && let Some(point) = curve.points.iter().rfind(|point| point.times <= times)
        && let Some(saved) = saved_at(point)
    {
        reads = curve.reads_a_second * curve.miss_ratio * saved.share;
        message += &format!(", or at least {} fewer misses in the same memory", saved.text("±"));
    }

    Some((
        reads,
        suggestion("MEM-A3", namespace, message, Some(format!("dcache namespace set {namespace} --compress auto"))),
    ))
}

/// Returns the share of the misses that a size would avoid, if that is clearly worthwhile.
fn saved_at(point: &CurvePoint) -> Option<Fraction> {
    let saved = Fraction { share: 1.0 - point.misses.share, error: point.misses.error };
    (saved.share >= WORTH && saved.share >= saved.error * SURE).then_some(saved)
}

fn longer_life(misses: &NamespaceMisses, spec: &NamespaceSpec) -> Option<(f64, Suggestion)> {
    let soon = misses.expired_soon.filter(|soon| soon.share > soon.error * SURE)?;
    let saved = misses.expired.share * soon.share;
    if saved < WORTH || misses.expired.share < misses.expired.error * SURE || misses.sampled < SAMPLED_MIN {
        return None;
    }
    let what = format!("{} of the misses in {} are for expired keys", misses.expired.text("±"), misses.namespace);
    let twice = spec.default_ttl_ms.map(|ms| ms.saturating_mul(2));
    let (message, command) = match (twice, spec.max_ttl_ms) {
        (Some(twice), max) if max.is_none_or(|max| twice <= max) => (
            format!("{what}; with a TTL of {}, {} of these would be hits", format_duration_ms(twice), soon.text("±")),
            Some(format!("dcache namespace set {} --default-ttl {}", misses.namespace, format_duration_ms(twice))),
        ),
        (_, Some(max)) => (
            format!("{what}; with twice the TTL, {} of these would be hits", soon.text("±")),
            Some(format!(
                "dcache namespace set {} --max-ttl {}",
                misses.namespace,
                format_duration_ms(max.saturating_mul(2))
            )),
        ),
        _ => (format!("{what}; if clients set twice the TTL, {} of these would be hits", soon.text("±")), None),
    };
    Some((misses.misses_a_second * saved, suggestion("TTL-A1", &misses.namespace, message, command)))
}

fn suggestion(id: &str, namespace: &str, message: String, command: Option<String>) -> Suggestion {
    Suggestion { id: id.into(), namespace: namespace.into(), message, command }
}

fn namespace_memory(name: &str, bytes: u64) -> String {
    format!("dcache namespace set {name} --memory-max {}", argument(bytes))
}

/// Formats a size as a command-line argument, rounded up to whole MiB.
fn argument(bytes: u64) -> String {
    format!("{}MiB", bytes.div_ceil(1 << 20).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::misses::{MissCounts, SampledCurve, SampledMisses, SampledPoint};

    fn spec(name: &str, change: impl FnOnce(&mut NamespaceSpec)) -> NamespaceSpec {
        let mut spec = NamespaceSpec { name: name.into(), ..NamespaceSpec::default_namespace() };
        change(&mut spec);
        spec
    }

    /// Builds one node's stats for a namespace with 100 misses per second. Each element of `sizes` is a memory size in
    /// quarters of the current size, and the misses at that size relative to the current misses.
    fn counted(name: &str, recent: MissCounts, sizes: &[(u64, f64)]) -> SampledMisses {
        let point = |(quarters, misses): &(u64, f64)| SampledPoint {
            quarters: *quarters,
            misses: vec![misses * 100.0; 16],
            at_present: vec![100.0; 16],
            bytes_error: 0.0,
        };
        let curve = SampledCurve {
            memory_bytes: 64 << 20,
            reads: 10_000,
            misses: 1_000,
            points: sizes.iter().map(point).collect(),
        };
        SampledMisses {
            namespace: name.into(),
            sampled: 1600,
            hits: 9_000,
            misses: 1_000,
            total: MissCounts::default(),
            recent: vec![recent; 16],
            curve: (!sizes.is_empty()).then_some(curve),
        }
    }

    fn advice(namespaces: Vec<SampledMisses>, specs: &[&NamespaceSpec]) -> Advice {
        let nodes = vec![NodeMisses { window_ms: 10_000, namespaces }];
        advise(nodes, Vec::new(), Vec::new(), ClusterSetup { namespaces: specs, node_bytes: &[1 << 30] })
    }

    #[test]
    fn compression_advice_sums_nodes_and_predicts_misses() {
        let forecast = |name: &str, ratio: f64| CompressionForecast {
            namespace: name.into(),
            ratio,
            original_bytes: 12 << 20,
            memory_bytes: 12 << 20,
            compressed_memory_bytes: (f64::from(12 << 20) / ratio) as u64,
        };
        let namespaces = vec![counted("pages", MissCounts::default(), &[(4, 1.0), (8, 0.6), (16, 0.5)])];
        let forecasts = vec![forecast("pages", 2.0), forecast("images", 1.0), forecast("pages", 6.0)];
        let setup = ClusterSetup { namespaces: &[], node_bytes: &[] };
        let advice = advise(vec![NodeMisses { window_ms: 10_000, namespaces }], forecasts, Vec::new(), setup);
        let [Suggestion { message, .. }] = &advice.items[..] else { panic!("{advice:?}") };
        assert!(message.contains("pages 3.0x: 8") && message.contains("at least 40.0%"), "{message}");
    }

    #[test]
    fn each_namespace_gets_matching_suggestion() {
        let evicted = MissCounts { evicted: 100, evictions: 100, ..MissCounts::default() };
        let expired = MissCounts { expired: 80, new: 20, expired_soon: 40, ..MissCounts::default() };
        let steep = spec("steep", |spec| spec.memory_max_bytes = Some(80 << 20));
        let (flat, brief) = (spec("flat", |_| {}), spec("brief", |spec| spec.default_ttl_ms = Some(2000)));
        let counted = vec![
            counted("steep", evicted, &[(1, 1.9), (2, 1.5), (4, 1.0), (8, 0.6), (16, 0.5)]),
            counted("flat", evicted, &[(1, 1.3), (2, 1.001), (4, 1.0), (8, 0.999)]),
            counted("brief", expired, &[]),
        ];
        let advice = advice(counted, &[&steep, &flat, &brief]);
        let by_id =
            |id: &str| advice.items.iter().find(|one| one.id == id).unwrap_or_else(|| panic!("{id}: {advice:?}"));
        let more = by_id("MEM-A1");
        assert_eq!(more.command.as_deref(), Some("dcache namespace set steep --memory-max 160MiB"));
        assert!(
            more.message.contains("avoid 40.0% ± 8.5 of the misses in steep: 40 fewer backend reads per second"),
            "{}",
            more.message
        );
        let less = by_id("MEM-A2");
        assert_eq!(less.command.as_deref(), Some("dcache namespace set flat --memory-max 36MiB"), "{less:?}");
        let longer = by_id("TTL-A1");
        assert_eq!(longer.command.as_deref(), Some("dcache namespace set brief --default-ttl 4s"));
        assert!(longer.message.contains("80.0%") && longer.message.contains("50.0% of these"), "{}", longer.message);
        assert_eq!(advice.items.len(), 3, "{advice:?}");
        assert!(advice.open.len() == 1 && advice.open[0].contains("brief: no recent evictions"), "{:?}", advice.open);
    }

    #[test]
    fn insufficient_data_is_reported() {
        let recent = MissCounts { evicted: 1, evictions: 2, ..MissCounts::default() };
        let mut few = counted("few", recent, &[(4, 0.1), (8, 0.05)]);
        few.curve.iter_mut().flat_map(|curve| &mut curve.points).for_each(|point| point.misses.truncate(2));
        let few_spec = spec("few", |_| {});
        let advice = advice(vec![few], &[&few_spec]);
        assert!(advice.items.is_empty() && advice.curves.is_empty(), "{advice:?}");
        assert!(advice.open[0].contains("1000 sampled misses; there are 20"), "{:?}", advice.open);
    }
}
