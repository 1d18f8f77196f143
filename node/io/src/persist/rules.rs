//! Derives the persistence rules from the namespace settings.

use dcache_cluster::metadata::Metadata;
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::{Match, NamespaceSpec, Persist};

/// A summary of which keys are persisted, and when.
#[derive(Debug)]
pub struct DiskRules {
    pub sum: u32,
    /// The shortest write interval of any namespace in milliseconds, or `None` if files are written only at shutdown.
    pub every_ms: Option<u64>,
    /// The intervals of the default namespace alone, and of the others that have a setting of their own.
    pub default_every_ms: Option<u64>,
    pub other_every_ms: Option<u64>,
    /// Whether any namespace is written while the node is running.
    pub survives_crash: bool,
    /// Whether every persisted namespace has a write log.
    pub is_all_logged: bool,
    /// Whether any namespace is persisted only at shutdown.
    pub has_stop: bool,
    /// Whether any persisted namespace has no replicas, so that its writes are not in the replication log.
    pub has_unlogged: bool,
    /// Whether any namespace is not persisted.
    pub has_off: bool,
}

impl DiskRules {
    /// Returns the rules for `metadata`, or `None` if no namespace is persisted.
    pub fn of(metadata: &Metadata) -> Option<DiskRules> {
        let rule =
            |spec: &'_ NamespaceSpec| (spec.matches.clone(), metadata.persist_of(spec), spec.replicas == Some(0));
        let all: Vec<(Option<Match>, Persist, bool)> = metadata.namespaces.values().map(rule).collect();
        let saved = || all.iter().filter(|(_, persist, _)| *persist != Persist::Off);
        let specs = || metadata.namespaces.values();
        let every_ms = |spec: &NamespaceSpec| spec.persist?.every_ms();

        metadata.persists().then(|| DiskRules {
            default_every_ms: metadata.namespaces.get(DEFAULT).and_then(every_ms),
            other_every_ms: specs().filter(|spec| spec.name != DEFAULT).filter_map(every_ms).min(),
            survives_crash: saved().any(|(_, persist, _)| persist.survives_crash()),
            is_all_logged: metadata.is_all_logged(),
            sum: crc32fast::hash(&serde_json::to_vec(&all).unwrap_or_default()),
            every_ms: saved().filter_map(|(_, persist, _)| persist.every_ms()).min(),
            has_stop: metadata.has_stop_namespace(),
            has_off: all.iter().any(|(_, persist, _)| *persist == Persist::Off),
            has_unlogged: saved().any(|(.., is_unlogged)| *is_unlogged),
        })
    }
}
