//! Checks a namespace's settings against the cluster that it is in.
//!
//! [`NamespaceSpec::check`] is part of applying a Raft command, so every release must reach the same verdict. The
//! checks here run only before a change is proposed, and as health checks of the namespaces that already exist.

use super::{Consistency, Inheritable, Match, NamespaceSpec, Reads};
use crate::Share;
use crate::compression::Compress;
use crate::control::ClusterStatus;
use crate::persist::Persist;
use crate::size::format_size;

/// The properties of a cluster that limit its namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterShape {
    /// The number of replicas per partition, or `None` on a standalone node, which may yet form a cluster.
    pub replicas: Option<u8>,
    /// The number of nodes that may hold partitions.
    pub nodes: usize,
    /// The lowest memory limit among those nodes in bytes, if known.
    pub memory_bytes: Option<u64>,
    /// Whether the nodes are in more than one zone.
    pub has_zones: bool,
}

impl ClusterShape {
    /// Returns the shape of the cluster that `status` describes.
    pub fn of(status: &ClusterStatus) -> ClusterShape {
        let holders = || status.nodes.iter().filter(|node| node.share == Share::Full);
        ClusterShape {
            replicas: status.formed.then_some(status.replicas),
            nodes: holders().count(),
            memory_bytes: holders().map(|node| node.memory_limit_bytes).min(),
            has_zones: status.nodes.windows(2).any(|pair| pair[0].zone != pair[1].zone),
        }
    }
}

/// The consequence of a [`Misfit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MisfitKind {
    /// The setting can never work as intended. A change that introduces it is refused.
    Impossible,
    /// The setting does not work until the cluster grows.
    Unsatisfied,
    /// The setting is harmless but has no effect.
    Ignored,
}

/// A namespace setting that does not take effect in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misfit {
    /// The consequence.
    pub kind: MisfitKind,
    /// A description for the operator.
    pub message: String,
}

impl NamespaceSpec {
    /// Returns the settings that do not take effect in a cluster of this `shape`.
    pub fn misfits(&self, shape: ClusterShape) -> Vec<Misfit> {
        use MisfitKind::{Ignored, Impossible, Unsatisfied};
        let mut misfits = Vec::new();
        let mut add = |kind, message: String| misfits.push(Misfit { kind, message });

        if let Some(Match::Prefix(prefix)) = &self.matches
            && prefix.ends_with('*')
        {
            add(Impossible, format!("prefix {prefix:?} is matched literally, not as a pattern; omit the trailing *"));
        }

        match (self.replicas, shape.replicas) {
            (Some(wanted), Some(kept)) if wanted > kept => {
                add(Impossible, format!("replicas {wanted} exceeds the cluster's replica count of {kept}"))
            }
            (Some(wanted), Some(kept)) if wanted > 0 && wanted < kept => {
                add(
                    Ignored,
                    format!("replicas {wanted} has no effect: a namespace has either 0 or all {kept} replicas"),
                );
            }
            _ => {}
        }
        match (self.min_in_sync, shape.replicas) {
            (Some(least), Some(kept)) if least.saturating_sub(1) > kept => add(
                Impossible,
                format!(
                    "min-in-sync {least} rejects every write: the replication factor is {}, including the primary",
                    u16::from(kept) + 1
                ),
            ),
            (Some(least), _) if usize::from(least) > shape.nodes => add(
                Unsatisfied,
                format!("min-in-sync {least} exceeds the number of nodes that hold partitions, {}", shape.nodes),
            ),
            _ => {}
        }

        if self.own_persist() == Some(Persist::Log) && self.replicas == Some(0) && shape.replicas == Some(0) {
            add(Impossible, "persist log cannot be combined with replicas 0 in a cluster; omit replicas".into());
        }

        let has_replicas = shape.replicas.is_some_and(|kept| kept > 0);
        if self.replicas == Some(0) && has_replicas && self.own_persist().is_some_and(|persist| persist != Persist::Off)
        {
            let why = "in a cluster with replicas, a switchover or restart drops unreplicated keys";
            add(Impossible, format!("persist cannot be combined with replicas 0: {why}"));
        }

        if let Some(min) = self.memory_min_bytes
            && let Some(limit) = shape.memory_bytes
            && min > limit
        {
            let min = format_size(min);
            let limit = format_size(limit);
            add(Unsatisfied, format!("memory-min {min} applies per node, but the smallest node has only {limit}"));
        }

        if self.evict == super::EvictionScope::Expiring && self.eviction == super::Eviction::None {
            add(Ignored, "evict expiring has no effect with eviction none".into());
        } else if self.evict == super::EvictionScope::Expiring && self.default_ttl_ms.or(self.max_ttl_ms).is_some() {
            add(Ignored, "evict expiring protects no new key, because default-ttl or max-ttl gives each a TTL".into());
        }

        if self.max_staleness_ms.is_some() && self.reads == Reads::Primary {
            add(Ignored, "max-staleness has no effect unless reads is set to any or zone".into());
        }
        if self.reads != Reads::Primary && (self.replicas == Some(0) || shape.replicas == Some(0)) {
            add(Ignored, format!("reads {} has no effect without replicas", self.reads));
        } else if self.reads == Reads::Zone && !self.reads_in_zone() {
            add(Ignored, "reads zone has no effect with stale-while-revalidate or fill-guard".into());
        } else if self.reads == Reads::Zone && !shape.has_zones {
            add(Ignored, "reads zone uses only a gateway's own replicas unless nodes are in different zones".into());
        }

        if self.minority_writes && self.replicas == Some(0) {
            add(Ignored, "minority-writes has no effect with replicas 0".into());
        }

        misfits
    }

    /// Returns this spec with its replication settings adjusted to what a cluster of this `shape` can provide. Used to
    /// restore a namespace from another cluster.
    pub fn adapted_to(&self, shape: ClusterShape) -> NamespaceSpec {
        let Some(kept) = shape.replicas else { return self.clone() };
        let persists = self.own_persist().is_some_and(|persist| persist != Persist::Off);
        let needs_replication = (kept > 0 && persists) || self.own_persist() == Some(Persist::Log);

        NamespaceSpec {
            replicas: self.replicas.filter(|wanted| *wanted <= kept && !(*wanted == 0 && needs_replication)),
            min_in_sync: self.min_in_sync.map(|least| least.min(kept.saturating_add(1))),
            ..self.clone()
        }
    }

    /// Returns the warnings for a change from `before` to this spec.
    pub fn warnings(&self, before: Option<&NamespaceSpec>, shape: ClusterShape) -> Vec<String> {
        let mut warnings: Vec<_> = self.misfits(shape).into_iter().map(|misfit| misfit.message).collect();

        let needs_eventual = |spec: &NamespaceSpec| spec.required_consistency() == Some(Consistency::Eventual);
        if self.inherits(Inheritable::Consistency) && needs_eventual(self) && !before.is_some_and(needs_eventual) {
            warnings.push(
                "these settings need eventual consistency, which now applies to this namespace alone; a failover can \
                 lose its latest writes"
                    .into(),
            );
        }

        let Some(before) = before else { return warnings };

        if self.compress == Compress::Off && before.compress != Compress::Off && self.eviction != super::Eviction::None
        {
            warnings
                .push("without compression, a node that restarts or joins loses the keys that no longer fit".into());
        }

        warnings
    }

    /// Checks that this spec adds no impossible setting to `before`, the namespace's current spec. An impossible
    /// setting that an earlier release accepted does not block other changes.
    pub fn check_fit(&self, before: Option<&NamespaceSpec>, shape: ClusterShape) -> Result<(), String> {
        let known = before.map(|before| before.misfits(shape)).unwrap_or_default();
        let is_refused = |misfit: &Misfit| misfit.kind == MisfitKind::Impossible && !known.contains(misfit);
        match self.misfits(shape).into_iter().find(is_refused) {
            Some(misfit) => Err(format!("namespace {}: {}", self.name, misfit.message)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MisfitKind::{Ignored, Impossible, Unsatisfied};
    use super::*;

    const SHAPE: ClusterShape = ClusterShape { replicas: Some(2), nodes: 2, memory_bytes: Some(1000), has_zones: true };

    fn changed(change: impl FnOnce(&mut NamespaceSpec)) -> NamespaceSpec {
        let mut spec = NamespaceSpec::default_namespace();
        change(&mut spec);
        spec
    }

    #[test]
    fn settings_without_effect_are_classified() {
        let cases = [
            (changed(|spec| spec.replicas = Some(2)), None),
            (changed(|spec| spec.replicas = Some(0)), None),
            (changed(|spec| spec.replicas = Some(3)), Some(Impossible)),
            (changed(|spec| spec.replicas = Some(1)), Some(Ignored)),
            (changed(|spec| (spec.replicas, spec.persist) = (Some(0), Some(Persist::Stop))), Some(Impossible)),
            (changed(|spec| spec.min_in_sync = Some(2)), None),
            (changed(|spec| spec.min_in_sync = Some(3)), Some(Unsatisfied)),
            (changed(|spec| spec.min_in_sync = Some(4)), Some(Impossible)),
            (changed(|spec| spec.matches = Some(Match::Prefix("x:*".into()))), Some(Impossible)),
            (changed(|spec| spec.memory_min_bytes = Some(1001)), Some(Unsatisfied)),
            (changed(|spec| spec.max_staleness_ms = Some(100)), Some(Ignored)),
            (changed(|spec| (spec.reads, spec.replicas) = (Reads::Any, Some(0))), Some(Ignored)),
            (changed(|spec| (spec.reads, spec.max_staleness_ms) = (Reads::Zone, Some(100))), None),
            (changed(|spec| (spec.reads, spec.replicas) = (Reads::Zone, Some(0))), Some(Ignored)),
            (changed(|spec| (spec.reads, spec.fills_ms) = (Reads::Zone, Some(1000))), Some(Ignored)),
        ];
        for (spec, expected) in cases {
            assert_eq!(spec.misfits(SHAPE).first().map(|misfit| misfit.kind), expected, "{spec:?}");
        }
    }

    #[test]
    fn zone_reads_without_zones_are_reported() {
        let misfits = changed(|spec| spec.reads = Reads::Zone).misfits(ClusterShape { has_zones: false, ..SHAPE });
        assert_eq!(misfits[0].kind, Ignored);
    }

    #[test]
    fn spec_from_a_larger_cluster_is_adapted() {
        let adapted = changed(|spec| (spec.replicas, spec.min_in_sync) = (Some(4), Some(5))).adapted_to(SHAPE);
        assert_eq!((adapted.replicas, adapted.min_in_sync), (None, Some(3)));
        assert_eq!(adapted.check_fit(None, SHAPE), Ok(()));
    }

    #[test]
    fn only_new_impossible_settings_are_refused() {
        let before = changed(|spec| spec.replicas = Some(3));
        assert!(before.check_fit(None, SHAPE).is_err());
        let after = NamespaceSpec { default_ttl_ms: Some(1), ..before.clone() };
        assert_eq!(after.check_fit(Some(&before), SHAPE), Ok(()));
        assert_eq!(before.check_fit(None, ClusterShape { replicas: None, ..SHAPE }), Ok(()));
    }
}
