//! CAS IDs, which change with every write.
//!
//! Storing an ID would cost each item a second entry, although most are never read with `gets`. An item without
//! metadata therefore has a *default ID*, a hash of its value. Once a client has seen such an ID, every write to that key
//! stores a new one, so that the old ID cannot become valid again. Only the primary remembers these keys, so default
//! IDs also depend on its term.
//!
//! Stored IDs ascend with time and exceed all default IDs, because `ms` with the flag `I` compares them.

use crate::node::Node;
use dcache_protocol::Slot;
use dcache_state::view::View;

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
