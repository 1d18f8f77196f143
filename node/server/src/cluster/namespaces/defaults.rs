//! Gives the namespaces of an upgraded cluster or node the current defaults, once every node supports them.

use crate::cluster::Cluster;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_protocol::control::NodeReport;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::{EvictionScope, NamespaceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Proposes the new defaults if this node leads and they are due. Does nothing if it cannot decide yet.
pub async fn adopt_if_due(cluster: Arc<Cluster>) {
    let metadata = cluster.metadata();
    let is_due = metadata.level >= SAFE_DEFAULTS && metadata.has_outdated_defaults();
    if !is_due || cluster.lead().leader != Some(cluster.shared.id) {
        return;
    }

    // Keys that are still on disk are missing from the reports.
    if metadata.table.iter().any(|config| config.primary.is_none() || config.disk_recovery.is_some()) {
        return;
    }
    let Ok((_, reports)) = cluster.memory_usage().await else { return };

    let keep_data = with_room_for_data(&metadata, &reports);
    if let Ok(Ok(_)) = cluster.propose(Command::AdoptDefaults { keep_data }).await {
        tracing::info!("all nodes are upgraded, so the namespaces now have this release's defaults");
    }
}

/// Returns the namespaces that can stop evicting data, because it fills less than half of their memory on every node.
fn with_room_for_data(metadata: &Metadata, reports: &[NodeReport]) -> BTreeSet<String> {
    let kept_bytes = |report: &NodeReport, spec: &NamespaceSpec| {
        let stats = report.namespaces.iter().find(|stats| stats.name == spec.name);
        stats.map_or(0, |stats| match spec.evict {
            EvictionScope::All => stats.data_bytes.max(stats.required_bytes(spec)),
            _ => stats.required_bytes(spec),
        })
    };

    let has_room = |spec: &&NamespaceSpec| {
        reports.iter().all(|report| {
            let on_node: u64 = metadata.namespaces.values().map(|other| kept_bytes(report, other)).sum();
            let fits_namespace = spec.memory_max_bytes.is_none_or(|max| kept_bytes(report, spec) < max / 2);
            fits_namespace && on_node < report.memory_limit_bytes / 2
        })
    };
    metadata.namespaces.values().filter(has_room).map(|spec| spec.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::NamespaceStats;

    #[test]
    fn data_is_kept_if_it_fills_under_half() {
        let mut metadata = Metadata::empty();
        let small =
            NamespaceSpec { name: "small".into(), memory_max_bytes: Some(100), ..NamespaceSpec::default_namespace() };
        metadata.namespaces.insert(small.name.clone(), small);

        let kept = |in_default, in_small| {
            let stats = |name: &str, data_bytes| NamespaceStats { name: name.into(), data_bytes, ..Default::default() };
            let namespaces = vec![stats("default", in_default), stats("small", in_small)];
            let report = NodeReport { memory_limit_bytes: 1000, namespaces, ..NodeReport::default() };
            with_room_for_data(&metadata, &[report]).into_iter().collect::<Vec<_>>()
        };

        assert_eq!(kept(400, 49), ["default", "small"]);
        assert_eq!(kept(400, 50), ["default"]);
        assert_eq!(kept(460, 40), [""; 0]);
    }
}
