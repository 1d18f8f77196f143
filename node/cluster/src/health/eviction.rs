//! The health check that offers the scope `cached` to namespaces whose data can be evicted.

use crate::metadata::Metadata;
use dcache_protocol::NamespaceSpec;
use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, NamespaceStats, NodeReport, NodeStatus};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::size::format_size;

/// Returns a finding for each namespace that may evict any key, if a node has much data.
///
/// An upgrade leaves a namespace so if data fills half of the memory. The threshold here is a quarter, so that the offer
/// stands while the operator makes room.
pub fn evictable_data(metadata: &Metadata, nodes: &[NodeStatus]) -> Vec<Finding> {
    if metadata.level < SAFE_DEFAULTS {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for spec in metadata.namespaces.values().filter(|spec| !spec.protects_keys()) {
        let reports = nodes.iter().filter_map(|node| node.report.as_ref());
        let Some(bytes) = reports.filter_map(|report| data_at_risk(metadata, spec, report)).max() else { continue };

        let name = &spec.name;
        let message = format!("namespace {name} may evict data such as queues: up to {} per node", format_size(bytes));
        let hint = format!("to evict only cached values: dcache namespace set {name} --evict cached");
        findings.push(finding("MEM-06", None, message, Some(hint)));
    }
    findings
}

/// Returns the bytes of a namespace's data on one node, if data takes a quarter of the node or of the namespace's limit.
fn data_at_risk(metadata: &Metadata, spec: &NamespaceSpec, report: &NodeReport) -> Option<u64> {
    let data_bytes = |spec: &NamespaceSpec| {
        let stats = report.namespaces.iter().find(|stats| stats.name == spec.name);
        stats.map_or(0, |stats: &NamespaceStats| stats.data_bytes.max(stats.required_bytes(spec)))
    };

    let own = data_bytes(spec);
    let total: u64 = metadata.namespaces.values().map(data_bytes).sum();
    let is_much = total >= report.memory_limit_bytes / 4 || spec.memory_max_bytes.is_some_and(|max| own >= max / 4);

    (own > 0 && is_much).then_some(own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::node;
    use dcache_protocol::{EvictionScope, NodeState};

    fn hints(evict: EvictionScope, level: u16, data_bytes: u64) -> Vec<String> {
        let spec = NamespaceSpec { evict, ..NamespaceSpec::default_namespace() };
        let namespaces = vec![NamespaceStats { name: spec.name.clone(), data_bytes, ..NamespaceStats::default() }];
        let report = NodeReport { memory_limit_bytes: 1000, namespaces, ..NodeReport::default() };
        let status = NodeStatus { report: Some(report), ..node("n1", NodeState::Up, true, 1) };
        let metadata = Metadata { level, namespaces: [(spec.name.clone(), spec)].into(), ..Metadata::empty() };

        evictable_data(&metadata, &[status]).into_iter().filter_map(|finding| finding.hint).collect()
    }

    #[test]
    fn cached_scope_is_offered_for_much_data() {
        assert!(hints(EvictionScope::All, SAFE_DEFAULTS, 600)[0].ends_with("namespace set default --evict cached"));

        assert_eq!(hints(EvictionScope::All, SAFE_DEFAULTS, 100), [""; 0]);
        assert_eq!(hints(EvictionScope::Cached, SAFE_DEFAULTS, 600), [""; 0]);
        assert_eq!(hints(EvictionScope::All, SAFE_DEFAULTS - 1, 600), [""; 0]);
    }
}
