//! The cluster and the namespaces of a run.

use super::features::{Feature, Features};
use crate::world::{Layout, MAX_STALENESS};
use dcache_protocol::compression::Compress;
use dcache_protocol::namespace::{DEFAULT, Placement, Reads, StrongRead};
use dcache_protocol::{Consistency, Eviction, EvictionScope, Match, NamespaceSpec, Persist};
use dcache_sim::random::Random;

/// The key prefix of each namespace. The first namespace is the default.
pub const PREFIXES: [&str; 3] = ["", "a:", "b:"];

/// The prefix of the keys that scans must find. Their namespace has no limit.
pub const SCANNED_PREFIX: &str = "scanned:";

/// The memory limit of a namespace that is meant to fill up.
const LIMIT_BYTES: u64 = 128 << 10;

/// Chooses the layout. Switching a feature off leaves the other choices unchanged.
pub fn choose(seed: u64, features: Features) -> Layout {
    let mut random = Random::new(seed ^ 0x6c61_796f);
    let founders = *random.pick(&[1, 2, 3, 3, 3, 3, 3, 5]);
    let partitions = *random.pick(&[4, 8, 8, 16]);
    let partitions = if features.has(Feature::OnePartition) { 1 } else { partitions };
    let replicas = *random.pick(&[1, 1, 1, 2]);
    let replicas = if features.has(Feature::Replicas) { replicas.min(founders - 1) } else { 0 };

    let mut namespaces: Vec<_> =
        PREFIXES.iter().map(|prefix| namespace(&mut random, features, prefix, replicas)).collect();
    namespaces.push(NamespaceSpec {
        name: "scanned".into(),
        matches: Some(Match::Prefix(SCANNED_PREFIX.into())),
        eviction: Eviction::None,
        ..NamespaceSpec::default_namespace()
    });

    Layout {
        nodes: founders + usize::from(features.has(Feature::Joins)),
        founders,
        partitions,
        replicas: replicas as u8,
        rebuild_after_ms: 300_000,
        namespaces,
    }
}

/// Names every field, so that a new setting does not compile until the simulator knows it.
fn namespace(random: &mut Random, features: Features, prefix: &str, replicas: usize) -> NamespaceSpec {
    let is_default = prefix.is_empty();
    let policies: Vec<_> = Eviction::ALL.into_iter().filter(|policy| *policy != Eviction::None).collect();
    let policy = *random.pick(&policies);
    let scope = *random.pick(&EvictionScope::ALL);
    let strong_read = *random.pick(&StrongRead::ALL);
    let persist = *random.pick(&[Persist::Stop, Persist::Every(1000), Persist::Every(1000)]);
    let persist = if features.has(Feature::WriteLog) { Persist::Log } else { persist };

    let mut uses = |feature, per_mille| random.chance(per_mille) && features.has(feature);
    let is_strong = uses(Feature::Strong, 650);
    let is_protected = uses(Feature::MemoryLimit, 650);
    let evicts = uses(Feature::Eviction, 500) && !is_protected;
    let is_unreplicated = uses(Feature::Unreplicated, 400) && !is_strong && !is_default;
    let needs_replica = uses(Feature::MinInSync, 500) && replicas > 0 && !is_unreplicated;
    let reads_replicas = uses(Feature::ReplicaReads, 500) && !is_strong && !is_unreplicated;
    let is_pinned = uses(Feature::Pinning, 500) && !is_default;
    let is_compressed = uses(Feature::Compression, 650);

    NamespaceSpec {
        name: if is_default { DEFAULT.into() } else { prefix.replace(':', "") },
        matches: (!is_default).then(|| Match::Prefix(prefix.into())),
        eviction: if is_protected { Eviction::None } else { policy },
        evict: if evicts { scope } else { EvictionScope::All },
        compress: if is_compressed { Compress::Auto } else { Compress::Off },
        memory_max_bytes: (evicts || is_protected).then_some(LIMIT_BYTES),
        consistency: if is_strong { Consistency::Strong } else { Consistency::Eventual },
        replicas: is_unreplicated.then_some(0),
        min_in_sync: needs_replica.then_some(2),
        strong_read: if is_strong { strong_read } else { StrongRead::Lease },
        reads: if reads_replicas { Reads::Any } else { Reads::Primary },
        max_staleness_ms: reads_replicas.then_some(MAX_STALENESS.as_millis() as u64),
        placement: if is_pinned { Placement::Pinned } else { Placement::Sharded },
        // The other namespaces inherit the mode.
        persist: (is_default && features.has(Feature::Persistence)).then_some(persist),

        // Only the namespaces have limits, so there is no competition for a node's memory.
        memory_min_bytes: None,
        // These settings exist to make replies differ from those of Redis.
        default_ttl_ms: None,
        max_ttl_ms: None,
        ttl_jitter_percent: None,
        grace_ms: None,
        lease_ms: None,
        ahead_ms: None,
        fills_ms: None,
        settle_ms: None,
        tags: Vec::new(),
        minority_writes: false,
        inherited: None,
    }
}
