//! Loads snapshot files into a private node, so that the caller can read their contents with ordinary commands.
//!
//! The node is standalone and never evicts, and its clock is frozen at a time before any expiry. Keys are therefore
//! returned with their expiry times, and the caller decides which of them have expired. Chunks have the format written
//! by [`Node::save_on`]. The caller reads the files.

use super::apply::Applier;
use super::effect;
use crate::node::{Config, Node};
use crate::time::Clock;
use dcache_cluster::metadata::Metadata;
use dcache_engine::Tags;
use dcache_protocol::{Eviction, Incarnation, NamespaceSpec, NodeId, NodeRecord, PartitionId, namespace};
use std::sync::Arc;
use std::time::Duration;

/// The frozen clock of a snapshot-reading node.
const CLOCK: Clock = Clock { monotonic: || Duration::from_secs(1), unix_ms: || 1000 };

impl Node {
    /// Creates a node for reading a snapshot that has `partitions` partitions and the given namespaces.
    pub fn for_files(partitions: u16, namespaces: &[NamespaceSpec], memory_bytes: u64) -> Arc<Node> {
        let config = Config {
            id: NodeId(1),
            incarnation: Incarnation(1),
            workers: 1,
            memory_bytes,
            clock: CLOCK,
            clients_max: 1,
            seed: 1,
            fill_secret: |bytes| bytes.fill(0),
            process_id: 0,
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
        let metadata = Arc::new(metadata);
        let node = Arc::new(Node::new(config, Arc::clone(&metadata)));
        node.publish(metadata, None);
        node
    }

    /// Loads a chunk. If `only` is set, keys in other namespaces are skipped. Returns `false` if the data did not fit
    /// in memory.
    pub fn load(&self, number: PartitionId, chunk: &[u8], only: Option<&str>) -> bool {
        let (view, Some(partition)) = (self.view(), self.replication.of(number)) else { return false };
        let (me, now_ms, stagings) = (self.config.id, self.unix_ms(), partition.stagings.lock());
        let mut applier = Applier { engine: self.engine(), view: &view, now_ms, partition, me, stagings };
        let is_wanted = |(database, _, key): (u16, u16, &[u8])| {
            only.is_none_or(|only| view.namespace(view.namespace_of(database, key)).name == only)
        };
        let mut has_capacity = true;
        for (tags, effect) in effect::decode_chunk(chunk) {
            if effect.place().is_none_or(is_wanted) {
                has_capacity &= applier.apply((tags, effect));
            }
        }
        has_capacity
    }

    /// Removes all of a partition's entries.
    pub fn unload(&self, number: PartitionId) {
        if let Some(partition) = self.replication.of(number) {
            partition.stagings.lock().clear();
            self.drop_everything(partition, false);
        }
    }

    /// Returns the hashes of a key's tags, in the form that [`dcache_keyspace::dump`] accepts.
    pub fn tags_of(&self, database: u16, key: &[u8]) -> Vec<u32> {
        let view = self.view();
        let database = view.database(database);
        let slot = view.slot_in(database, key).number();
        let tags = self.engine().lock(slot).tags(database, key, self.unix_ms());
        Tags::of_entry(&tags).hashes().map(|hash| hash.0).collect()
    }
}
