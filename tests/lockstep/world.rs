//! Stands in for the items of the simulator's world that the shared `layout` module imports.

use dcache_protocol::NamespaceSpec;
use std::time::Duration;

pub const MAX_STALENESS: Duration = Duration::from_millis(200);

/// The shape of a cluster.
#[allow(dead_code, reason = "only the partitions and the namespaces vary here")]
pub struct Layout {
    pub nodes: usize,
    pub founders: usize,
    pub partitions: u16,
    pub replicas: u8,
    pub rebuild_after_ms: u64,
    pub namespaces: Vec<NamespaceSpec>,
}
