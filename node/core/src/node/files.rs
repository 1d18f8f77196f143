//! A private node that holds the keys of saved files while they are read. See `replication/loading.rs`.

use super::Node;
use crate::config::Config;
use crate::time::Clock;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{Eviction, Incarnation, NamespaceSpec, NodeId, NodeRecord, namespace};
use std::sync::Arc;
use std::time::Duration;

/// The frozen clock of a snapshot-reading node.
const CLOCK: Clock = Clock { monotonic: || Duration::from_secs(1), unix_ms: || 1000 };

impl Node {
    /// Creates a node for reading a snapshot that has `partitions` partitions and the given namespaces and pin rules.
    pub fn for_files(
        partitions: u16,
        namespaces: &[NamespaceSpec],
        pin_rules: &[String],
        memory_bytes: u64,
    ) -> Arc<Node> {
        let config = Config {
            id: NodeId(1),
            incarnation: Incarnation(1),
            workers: 1,
            replication_streams: 1,
            memory_bytes,
            clock: CLOCK,
            clients_max: 1,
            seed: 1,
            hash_seed: None,
            fill_secret: |bytes| bytes.fill(0),
            process_id: 0,
            memory_ceiling_bytes: None,
            renames: Default::default(),
        };

        let mut metadata = Metadata::standalone(NodeRecord::new(config.id, config.incarnation, "files"));
        metadata.table = metadata.table.iter().take(1).cycle().take(usize::from(partitions)).cloned().collect();
        metadata.partitions = partitions;

        for NamespaceSpec { name, matches, placement, .. } in namespaces {
            let spec = NamespaceSpec {
                name: name.clone(),
                matches: matches.clone(),
                placement: *placement,
                eviction: Eviction::None,
                ..NamespaceSpec::default_namespace()
            };
            metadata.namespaces.insert(name.clone(), spec);
        }
        if let Some(default) = metadata.namespaces.get_mut(namespace::DEFAULT) {
            default.eviction = Eviction::None;
        }

        metadata.pin_rules.extend(pin_rules.iter().cloned());

        let metadata = Arc::new(metadata);
        let node = Arc::new(Node::new(config, Arc::clone(&metadata)));
        node.publish(metadata, None);
        node
    }
}
