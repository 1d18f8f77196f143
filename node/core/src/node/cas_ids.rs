//! The state behind memcached's CAS IDs, which `memcached/cas.rs` describes.

use dcache_keyspace::Context;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Number of words in the filter, which takes 128 KiB.
const WORDS: usize = 1 << 14;

/// Number of bits below the time in a stored ID.
const COUNTER_BITS: u32 = 20;

/// A node's source of CAS IDs.
#[derive(Debug, Default)]
pub(crate) struct CasIds {
    newest: AtomicU64,
    /// A filter of the keys whose ID a client has seen. A false positive only costs the memory of an ID. The lock on a
    /// key's slot orders the accesses to its bit.
    revealed: OnceLock<Box<[AtomicU64]>>,
}

impl CasIds {
    /// Returns an ID to store.
    pub(crate) fn next(&self, context: &Context<'_>) -> u64 {
        // The random part separates the IDs of two primaries whose clocks differ.
        let random = context.keyspace.random.draw() >> (u64::BITS - COUNTER_BITS + 1);
        self.newest.fetch_max(context.now_ms << COUNTER_BITS | random, Relaxed);
        self.newest.fetch_add(1, Relaxed)
    }

    /// Records that a client has seen the ID of the key with this hash.
    pub(crate) fn reveal(&self, hash: u64) {
        let words = self.revealed.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        words[(hash >> 6) as usize % WORDS].fetch_or(1 << (hash % 64), Relaxed);
    }

    /// Returns `false` if no client has seen the ID of the key with this hash.
    pub(crate) fn may_be_revealed(&self, hash: u64) -> bool {
        let Some(words) = self.revealed.get() else { return false };
        words[(hash >> 6) as usize % WORDS].load(Relaxed) & (1 << (hash % 64)) != 0
    }
}
