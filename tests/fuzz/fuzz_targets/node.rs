//! The node that the fuzz targets share: standalone, with little memory and a frozen clock.

use dcache_cluster::metadata::Metadata;
use dcache_core::{Clock, Config, Node};
use dcache_protocol::{Incarnation, NodeId, NodeRecord};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub const MEMORY_BYTES: u64 = 4 << 20;

pub fn node() -> &'static Arc<Node> {
    static NODE: OnceLock<Arc<Node>> = OnceLock::new();
    NODE.get_or_init(|| {
        let id = NodeId(1);
        let incarnation = Incarnation(1);
        let record = NodeRecord { memory_bytes: MEMORY_BYTES, ..NodeRecord::new(id, incarnation, "n1") };
        let clock = Clock { monotonic: || Duration::from_secs(1), unix_ms: || 1_700_000_000_000 };
        let config = Config {
            id,
            incarnation,
            workers: 1,
            replication_streams: 1,
            memory_bytes: MEMORY_BYTES,
            clock,
            clients_max: 16,
            seed: 7,
            hash_seed: Some(1),
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
            memory_ceiling_bytes: None,
            renames: Default::default(),
        };
        Node::new(config, Arc::new(Metadata::standalone(record)))
    })
}

/// Panics if the node exceeds its memory limit. Only every 64th call checks, because a report costs more than most
/// inputs.
pub fn check_memory() {
    static INPUTS: AtomicU64 = AtomicU64::new(0);
    if INPUTS.fetch_add(1, Relaxed) % 64 == 0 {
        assert!(node().report(0, 0).memory_used_bytes <= MEMORY_BYTES);
    }
}
