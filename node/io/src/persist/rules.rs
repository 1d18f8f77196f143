//! Which keys go to disk, as the namespaces say.

use dcache_cluster::metadata::Metadata;
use dcache_protocol::{Match, NamespaceSpec, Persist};

/// Which keys go to disk, and when.
#[derive(Debug)]
pub struct DiskRules {
    pub sum: u32,
    /// While the node runs; none: at a stop only.
    pub every_ms: Option<u64>,
    /// Some keys are written at a stop only.
    pub has_stop: bool,
    /// Some are not copied, and so in no log.
    pub has_unlogged: bool,
    /// Some do not go to disk.
    pub has_off: bool,
}

impl DiskRules {
    /// None: no keys do.
    pub fn of(metadata: &Metadata) -> Option<DiskRules> {
        let rule =
            |spec: &'_ NamespaceSpec| (spec.matches.clone(), metadata.persist_of(spec), spec.replicas == Some(0));
        let all: Vec<(Option<Match>, Persist, bool)> = metadata.namespaces.values().map(rule).collect();
        let saved = || all.iter().filter(|(_, persist, _)| *persist != Persist::Off);
        metadata.persists().then(|| DiskRules {
            sum: crc32fast::hash(&serde_json::to_vec(&all).unwrap_or_default()),
            every_ms: saved().filter_map(|(_, persist, _)| persist.every_ms()).min(),
            has_stop: saved().any(|(_, persist, _)| *persist == Persist::Stop),
            has_off: all.iter().any(|(_, persist, _)| *persist == Persist::Off),
            has_unlogged: saved().any(|(.., is_unlogged)| *is_unlogged),
        })
    }
}
