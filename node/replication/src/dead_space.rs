//! Estimates the memory that deleted keys still take in namespaces with protected keys.
//!
//! The engine compacts only under pressure, so a node with few keys can look full. Measuring the dead space takes a
//! scan of all segments and their locks. It is therefore sampled, and only while the result matters.

use dcache_engine::{Engine, NAMESPACES, NamespaceId};
use dcache_state::time::Clock;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Minimum interval between samples, for each GiB of the node's memory. A larger node also has larger margins.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// The latest sample.
#[derive(Debug)]
pub(super) struct DeadSpace {
    sampled_at: Mutex<Duration>,
    namespaces: [AtomicU64; NAMESPACES],
    total: AtomicU64,
}

impl DeadSpace {
    pub fn new() -> DeadSpace {
        DeadSpace {
            sampled_at: Mutex::default(),
            namespaces: [const { AtomicU64::new(0) }; NAMESPACES],
            total: AtomicU64::new(0),
        }
    }

    pub fn bytes_of(&self, namespace: NamespaceId) -> u64 {
        self.namespaces[usize::from(namespace.0)].load(Relaxed)
    }

    pub fn total_bytes(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Takes a sample unless the last one is recent. The caller must hold no stripe lock and no partition's state.
    pub fn refresh(&self, engine: &Engine, clock: Clock, view: &View) {
        let interval = SAMPLE_INTERVAL * engine.limit_bytes().div_ceil(1 << 30) as u32;
        let mut sampled_at = self.sampled_at.lock();
        if (clock.monotonic)() < *sampled_at + interval {
            return;
        }

        let mut total = 0;
        for (id, _) in view.namespaces().filter(|(_, spec)| spec.protects_keys()) {
            let bytes = engine.unevictable_dead_bytes(id);
            self.namespaces[usize::from(id.0)].store(bytes, Relaxed);
            total += bytes;
        }

        self.total.store(total, Relaxed);
        *sampled_at = (clock.monotonic)();
    }
}
