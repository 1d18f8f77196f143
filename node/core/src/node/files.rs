//! A private node that holds the keys of saved files while they are read. See `replication/loading.rs`.

use super::Node;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{Eviction, Incarnation, NamespaceSpec, NodeId, NodeRecord, namespace};
use dcache_rdb::RdbKind;
use dcache_rdb::file::{WholeKey, WholeValue};
use dcache_state::config::Config;
use dcache_state::time::Clock;
use std::sync::Arc;
use std::time::Duration;

/// The frozen clock of a snapshot-reading node.
const CLOCK: Clock = Clock { monotonic: || Duration::from_secs(1), unix_ms: || 1000 };

/// Number of keys that [`for_each_key`] visits between checks of whether to stop.
const SCAN_STEP: usize = 1000;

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
        let node = Arc::new_cyclic(|me| {
            let mut node = Node::with_handle(config, Arc::clone(&metadata), me);
            node.keyspace.is_clock_frozen = true;
            node
        });

        node.publish(metadata, None);
        node
    }
}

/// Passes each key of a private `node` to `visit`, until that returns `false`. `visit` runs under the engine's locks.
pub fn for_each_key(node: &Node, visit: &mut dyn FnMut(WholeKey<'_>) -> bool) {
    let unix = &node.keyspace.unix;
    let mut is_wanted = true;
    let mut cursor = 0;

    loop {
        cursor = node.engine().scan(cursor, SCAN_STEP, node.unix_ms(), &mut |entry| {
            let encoded;
            let (kind, value) = match entry.value.as_string() {
                Some(text) => {
                    (RdbKind::String, WholeValue::Text { text: text.into(), is_marked: entry.class.needs_mark(text) })
                }
                None => {
                    encoded = dcache_keyspace::dump::encode(entry.value, unix.ahead_ms());
                    let (kind, value) = &encoded;
                    (*kind, WholeValue::Encoded { number: value.number, bytes: &value.value, version: value.version })
                }
            };

            let database = entry.database.into();
            let expires_at_ms = entry.expires_at_ms.map(|at| unix.at(at));
            let key = WholeKey { database, name: entry.key.into(), expires_at_ms, used: None, kind, value };
            is_wanted = is_wanted && visit(key);
        });

        if cursor == 0 || !is_wanted {
            return;
        }
    }
}
