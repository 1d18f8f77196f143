//! The memory limit of a node that stands in for a Redis server, which follows `maxmemory`.
//!
//! `maxmemory` is the maximum of the default namespace. If it rises, the engine's limit rises with it. If it falls, the
//! namespace's maximum is enough to enforce it. A cluster plans with the limit that each member registered, so only a
//! standalone node follows.

use crate::config::Config;
use crate::view::View;
use dcache_engine::Engine;
use dcache_protocol::namespace::DEFAULT;

/// The share of the machine's memory that a node may use without `maxmemory`. Redis would grow until it is killed.
pub const UNLIMITED_PERCENT: u64 = 80;

/// Returns the `--memory` of a node whose keys may take `bytes`. The rest is for hash tables and buffers.
pub fn node_memory_for(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 4).saturating_add(32 << 20)
}

/// Returns whether the node's memory limit follows the maximum of `namespace`.
pub(crate) fn is_followed(config: &Config, view: &View, namespace: &str) -> bool {
    config.memory_ceiling_bytes.is_some() && namespace == DEFAULT && !view.metadata.is_formed()
}

/// Raises the engine's limit so that the default namespace can reach its maximum.
pub(super) fn follow(config: &Config, engine: &Engine, view: &View) {
    if let Some(spec) = view.metadata.namespaces.get(DEFAULT)
        && is_followed(config, view, DEFAULT)
    {
        let unlimited = engine.ceiling_bytes() / 100 * UNLIMITED_PERCENT;
        engine.raise_limit(spec.memory_max_bytes.map_or(unlimited, node_memory_for));
    }
}
