//! Health checks of namespace settings that do not take effect in this cluster.

use crate::metadata::Metadata;
use dcache_protocol::checks::finding;
use dcache_protocol::control::Finding;
use dcache_protocol::namespace::{ClusterShape, MisfitKind};
use dcache_protocol::size::format_size;
use dcache_protocol::{Persist, Share};

/// Returns the cluster's replica count, node count and smallest node memory, which limit namespace settings.
pub fn shape(metadata: &Metadata) -> ClusterShape {
    let holders = || metadata.nodes.values().filter(|node| node.share == Share::Full);
    let zones = || metadata.nodes.values().map(|node| &node.zone);
    ClusterShape {
        replicas: metadata.spec.as_ref().map(|_| metadata.replica_count()),
        nodes: holders().count(),
        memory_bytes: holders().map(|node| node.memory_bytes).min(),
        has_zones: zones().min() != zones().max(),
    }
}

/// Returns a finding for each namespace setting that does not take effect.
pub fn findings(metadata: &Metadata) -> Vec<Finding> {
    let shape = shape(metadata);
    let mut findings = Vec::new();
    for spec in metadata.namespaces.values() {
        findings.extend(spec.misfits(shape).into_iter().map(|misfit| {
            let check = if misfit.kind == MisfitKind::Ignored { "NS-02" } else { "NS-01" };
            let hint = format!("change it: dcache namespace set {}", spec.name);
            finding(check, None, format!("namespace {}: {}", spec.name, misfit.message), Some(hint))
        }));

        let inherits_persistence = spec.own_persist().is_none() && metadata.persist_of(spec).survives_crash();
        if inherits_persistence && spec.replicas == Some(0) && shape.replicas.is_some_and(|kept| kept > 0) {
            let name = &spec.name;
            let message =
                format!("namespace {name} inherits persistence, but with replicas 0 a restart drops its keys");
            let hint = format!("dcache namespace set {name} --replicas none, or --persist off");
            findings.push(finding("NS-01", None, message, Some(hint)));
        } else if inherits_persistence && metadata.persist_of(spec) == Persist::Log && !metadata.is_logged(spec) {
            let name = &spec.name;
            let message = format!("namespace {name} inherits persist log, but with replicas 0 it is not logged");
            let hint = format!("dcache namespace set {name} --replicas none");
            findings.push(finding("NS-01", None, message, Some(hint)));
        }
    }

    let minimums = || metadata.namespaces.values().filter_map(|spec| spec.memory_min_bytes);
    let reserved = minimums().fold(0, u64::saturating_add);
    if let Some(limit) = shape.memory_bytes.filter(|limit| reserved > *limit && minimums().count() > 1) {
        let reserved = format_size(reserved);
        let limit = format_size(limit);
        let message = format!("the namespaces reserve {reserved} per node, but the smallest node has only {limit}");
        findings.push(finding("NS-01", None, message, Some("lower their --memory-min".into())));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::cluster;
    use dcache_protocol::NamespaceSpec;

    #[test]
    fn existing_impossible_settings_are_reported() {
        let mut metadata = cluster(3);
        assert_eq!(findings(&metadata), []);
        for name in ["a", "b"] {
            let spec = NamespaceSpec { memory_min_bytes: Some(600 << 20), ..NamespaceSpec::default_namespace() };
            metadata.namespaces.insert(name.into(), NamespaceSpec { name: name.into(), ..spec });
        }
        metadata.namespaces.get_mut("a").expect("inserted").min_in_sync = Some(3);
        let messages: Vec<String> = findings(&metadata).into_iter().map(|finding| finding.message).collect();
        assert!(messages[0].starts_with("namespace a: min-in-sync 3 rejects every write"), "{messages:?}");
        assert!(messages[1].starts_with("the namespaces reserve"), "{messages:?}");
    }

    #[test]
    fn inherited_persistence_without_replicas_is_reported() {
        let mut metadata = cluster(3);
        let default = NamespaceSpec::default_namespace();
        let unreplicated = NamespaceSpec { name: "a".into(), replicas: Some(0), ..default.clone() };
        metadata.namespaces.insert("a".into(), unreplicated);
        assert_eq!(findings(&metadata), []);

        metadata.namespaces.insert("default".into(), NamespaceSpec { persist: Some(Persist::Stop), ..default.clone() });
        assert_eq!(findings(&metadata), [], "the default raises no finding");

        metadata.namespaces.insert("default".into(), NamespaceSpec { persist: Some(Persist::Every(1000)), ..default });
        assert!(findings(&metadata)[0].message.starts_with("namespace a inherits persistence"));
    }
}
