//! Size limits for packed collections and stream nodes.
//!
//! These mirror Redis's settings and defaults, which clients can observe through `OBJECT ENCODING`. A changed limit
//! applies only to later writes.

use super::{Kind, stream::node};
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};

/// A configurable limit of the packed encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Maximum number of fields in a packed hash.
    HashElements,
    /// Maximum size of a field or value in a packed hash, in bytes.
    HashBytes,
    /// Maximum number of members in a packed set.
    SetElements,
    /// Maximum size of a member of a packed set, in bytes.
    SetBytes,
    /// Maximum number of members in a packed set that holds only integers.
    SetIntegers,
    /// Maximum number of members in a packed sorted set.
    SortedSetElements,
    /// Maximum size of a member of a packed sorted set, in bytes.
    SortedSetBytes,
    /// Maximum number of items in a packed list. As in Redis, a negative value limits the total size instead: -1 is 4
    /// KiB, and each step down to -5 doubles that.
    List,
    /// Maximum number of entries in a stream node.
    NodeEntries,
}

/// Default, minimum and maximum of each limit.
const LIMITS: [(i32, i32, i32); 9] = [
    (128, 0, ELEMENTS_MAX),
    (64, 0, ELEMENT_BYTES_MAX),
    (128, 0, ELEMENTS_MAX),
    (64, 0, ELEMENT_BYTES_MAX),
    (512, 0, ELEMENTS_MAX),
    (128, 0, ELEMENTS_MAX),
    (64, 0, ELEMENT_BYTES_MAX),
    (-2, -5, ELEMENTS_MAX),
    (node::ENTRIES_MAX as i32, 1, node::ENTRIES_MAX as i32),
];

/// A block stores its element count in two bytes.
const ELEMENTS_MAX: i32 = u16::MAX as i32;
const ELEMENT_BYTES_MAX: i32 = 1 << 16;

/// Hard limit on a block's size, whatever the settings, because every change copies the block.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// An engine's current packing limits.
#[derive(Debug)]
pub(crate) struct PackingLimits([AtomicI32; LIMITS.len()]);

impl Default for PackingLimits {
    fn default() -> PackingLimits {
        PackingLimits(LIMITS.map(|(usual, ..)| AtomicI32::new(usual)))
    }
}

impl PackingLimits {
    pub fn get(&self, limit: Limit) -> i32 {
        self.0[limit as usize].load(Relaxed)
    }

    /// Sets a limit, clamped to its valid range.
    pub fn set(&self, limit: Limit, value: i64) {
        let (_, least, most) = LIMITS[limit as usize];
        // In Redis, 0 means that nodes are unbounded.
        let value = if limit == Limit::NodeEntries && value == 0 { most.into() } else { value };
        let value = value.clamp(least.into(), most.into());
        self.0[limit as usize].store(value as i32, Relaxed);
    }

    /// Returns the limits for one type.
    pub fn of(&self, kind: Kind) -> Fits {
        let get = |limit| self.get(limit) as usize;
        let (elements, element_bytes, integers) = match kind {
            Kind::Hash => (get(Limit::HashElements), get(Limit::HashBytes), 0),
            Kind::Set => (get(Limit::SetElements), get(Limit::SetBytes), get(Limit::SetIntegers)),
            Kind::SortedSet => (get(Limit::SortedSetElements), get(Limit::SortedSetBytes), 0),
            Kind::List => {
                let (elements, block_bytes) = match self.get(Limit::List) {
                    bytes @ ..0 => (usize::from(u16::MAX), 2048 << -bytes),
                    // Redis treats 0 as 1.
                    items => (items.max(1) as usize, 8 << 10),
                };
                return Fits { elements, element_bytes: 0, integers: elements, block_bytes };
            }
            Kind::Stream => (get(Limit::NodeEntries), 0, 0),
            Kind::String => (0, 0, 0),
        };
        Fits { elements, element_bytes, integers, block_bytes: BLOCK_BYTES_MAX }
    }
}

/// The packing limits for one collection type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fits {
    pub elements: usize,
    pub element_bytes: usize,
    pub integers: usize,
    pub block_bytes: usize,
}
