//! CAS IDs, which change with every write.
//!
//! Storing an ID would cost each item a second entry, although most are never read with `gets`. An item without
//! metadata therefore has a *default ID*, a hash of its value. Once a client has seen such an ID, every write to that key
//! stores a new one, so that the old ID cannot become valid again. Only the primary remembers these keys, so default
//! IDs also depend on its term.
//!
//! Stored IDs ascend with time and exceed all default IDs, because `ms` with the flag `I` compares them.

use crate::node::Node;
use dcache_keyspace::Context;
use dcache_protocol::Slot;
use dcache_state::view::View;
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
    pub(super) fn next(&self, context: &Context<'_>) -> u64 {
        // The random part separates the IDs of two primaries whose clocks differ.
        let random = context.keyspace.random.draw() >> (u64::BITS - COUNTER_BITS + 1);
        self.newest.fetch_max(context.now_ms << COUNTER_BITS | random, Relaxed);
        self.newest.fetch_add(1, Relaxed)
    }

    /// Records that a client has seen the ID of the key with this hash.
    pub(super) fn reveal(&self, hash: u64) {
        let words = self.revealed.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        words[(hash >> 6) as usize % WORDS].fetch_or(1 << (hash % 64), Relaxed);
    }

    /// Returns `false` if no client has seen the ID of the key with this hash.
    pub(super) fn may_be_revealed(&self, hash: u64) -> bool {
        let Some(words) = self.revealed.get() else { return false };
        words[(hash >> 6) as usize % WORDS].load(Relaxed) & (1 << (hash % 64)) != 0
    }
}

/// Returns the default CAS ID of a value in `slot`, which is never 0.
pub(super) fn default_id(node: &Node, view: &View, slot: Slot, value: &[u8]) -> u64 {
    let primary = [node.config.incarnation.0, view.metadata.of_slot(slot).term].map(u64::to_le_bytes);
    (value_hash(value) ^ value_hash(primary.as_flattened())) >> 4 | 1
}

/// Returns an odd hash of a value. Stored metadata contains it, so it is the same on every node and in every release. It
/// is FNV-1a over 8-byte words, with a splitmix64-style finalizer.
pub(super) fn value_hash(value: &[u8]) -> u64 {
    let (words, rest) = value.as_chunks::<8>();
    let last = (!rest.is_empty()).then(|| rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));

    let mut hash = 0xcbf2_9ce4_8422_2325_u64 ^ value.len() as u64;
    for word in words.iter().map(|word| u64::from_be_bytes(*word)).chain(last) {
        hash = (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash ^= hash >> 29;
    }

    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    (hash ^ (hash >> 31)) >> 1 | 1
}
