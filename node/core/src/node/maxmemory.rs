//! The memory limit of a node that stands in for a Redis server, which follows `maxmemory`.
//!
//! `maxmemory` is the maximum of the default namespace. If it rises, the engine's limit rises with it. If it falls, the
//! namespace's maximum is enough to enforce it. A cluster plans with the limit that each member registered, so only a
//! standalone node follows.
//!
//! Redis loads its keys whatever `maxmemory` says. During a load, the limits are therefore *lifted* to those of a node
//! without `maxmemory`. Afterwards the engine keeps enough memory for the loaded keys, and the namespace's maximum evicts
//! or refuses writes, as it does after `maxmemory` was lowered.

use super::Node;
use dcache_engine::{Engine, NamespaceId};
use dcache_protocol::namespace::DEFAULT;
use dcache_state::config::Config;
use dcache_state::view::View;
use parking_lot::Mutex;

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

/// Lifts the limits until [`end_load`], and after that for as long as no partition is served.
pub fn begin_load(node: &Node) {
    node.memory_limits.update(node.engine(), |state| state.load = Load::InProgress);
}

/// Enforces `maxmemory` again. Call this before clients may write.
pub fn end_load(node: &Node) {
    node.memory_limits.update(node.engine(), |state| state.load = Load::Ended);

    // The keys that may be evicted are trimmed in the background.
    node.mark_active();
}

/// The owner of the engine's limit.
#[derive(Debug)]
pub(super) struct MemoryLimits {
    /// LOCK: taken before the engine's locks.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The engine's limit unless it is lifted, in bytes. It never decreases.
    limit_bytes: u64,
    load: Load,
    is_standalone: bool,
    /// Whether any partition is served.
    is_serving: bool,
    is_lifted: bool,
}

/// The progress of the load that clients see as `-LOADING`.
#[derive(Clone, Copy, Debug, Default)]
enum Load {
    /// The node has no Redis configuration.
    #[default]
    Never,
    InProgress,
    Ended,
}

impl MemoryLimits {
    /// Starts from the engine's initial limit.
    pub fn new(engine: &Engine) -> MemoryLimits {
        let state = State { limit_bytes: engine.limit_bytes(), ..State::default() };
        MemoryLimits { state: Mutex::new(state) }
    }

    /// Adapts the limits to `view`, so that the default namespace can reach its maximum.
    pub fn follow(&self, config: &Config, engine: &Engine, view: &View) {
        let Some(spec) = view.metadata.namespaces.get(DEFAULT) else { return };

        self.update(engine, |state| {
            state.is_standalone = !view.metadata.is_formed();
            state.is_serving = view.metadata.table.iter().any(|partition| partition.primary.is_some());

            if is_followed(config, view, DEFAULT) {
                let wanted = spec.memory_max_bytes.map_or(unlimited_bytes(engine), node_memory_for);
                state.limit_bytes = state.limit_bytes.max(wanted);
            }
        });
    }

    fn update(&self, engine: &Engine, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);

        let lifted_bytes = state.limit_bytes.max(unlimited_bytes(engine));
        let was_lifted = state.is_lifted;
        state.is_lifted = state.is_standalone && state.is_loading();

        if was_lifted && !state.is_lifted {
            let needed = node_memory_for(engine.namespace_bytes(NamespaceId::DEFAULT));
            state.limit_bytes = needed.clamp(state.limit_bytes, lifted_bytes);
        }

        engine.suspend_default_max(state.is_lifted);
        engine.resize(if state.is_lifted { lifted_bytes } else { state.limit_bytes });
    }
}

impl State {
    fn is_loading(&self) -> bool {
        match self.load {
            Load::Never => false,
            Load::InProgress => true,
            // Files that were unreadable at the start are loaded later.
            Load::Ended => !self.is_serving,
        }
    }
}

/// Returns the limit of a node without `maxmemory`.
fn unlimited_bytes(engine: &Engine) -> u64 {
    engine.ceiling_bytes() / 100 * UNLIMITED_PERCENT
}
