//! The counter behind memcached's CAS IDs.
//!
//! IDs ascend with time, so they do not repeat after a restart or a change of primary, and `ms` with the flag `I` can
//! compare them.

use dcache_keyspace::Context;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Number of bits below the time in an ID.
const COUNTER_BITS: u32 = 20;

/// A node's source of CAS IDs.
#[derive(Debug, Default)]
pub(crate) struct CasIds {
    newest: AtomicU64,
}

impl CasIds {
    /// Returns a new ID, which is never 0.
    pub(crate) fn next(&self, context: &Context<'_>) -> u64 {
        // The random part separates the IDs of two primaries whose clocks differ.
        let random = context.keyspace.random.draw() >> (u64::BITS - COUNTER_BITS + 1);
        self.newest.fetch_max(context.now_ms << COUNTER_BITS | random, Relaxed);
        self.newest.fetch_add(1, Relaxed) + 1
    }
}
