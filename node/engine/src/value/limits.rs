//! Up to which size a collection is one block, and a stream's node takes entries: Redis's settings and its defaults, which
//! `OBJECT ENCODING` tells clients of. A change is for what is written from then on.

use super::{Kind, stream::node};
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};

/// One of the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Fields of a hash.
    HashElements,
    /// Bytes of a field, or of a value.
    HashBytes,
    SetElements,
    /// Bytes of a member.
    SetBytes,
    /// Whole numbers in a set of nothing else.
    SetIntegers,
    SortedSetElements,
    /// Bytes of a member.
    SortedSetBytes,
    /// Items of a list; below 0 bytes of all, as Redis has it: -1 are 4 KiB, and each further one doubles that, down to -5.
    List,
    /// Entries of a stream's node.
    NodeEntries,
}

/// What each is without being told otherwise, and the values it takes.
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

/// A block counts its elements in two bytes.
const ELEMENTS_MAX: i32 = u16::MAX as i32;
const ELEMENT_BYTES_MAX: i32 = 1 << 16;

/// A block is copied when it is changed, so whatever the limits, it becomes no larger than this.
const BLOCK_BYTES_MAX: usize = 64 << 10;

/// All limits of an engine.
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

    /// Takes the nearest value that there can be.
    pub fn set(&self, limit: Limit, value: i64) {
        let (_, least, most) = LIMITS[limit as usize];
        // Redis takes 0 for a node without bounds.
        let value = if limit == Limit::NodeEntries && value == 0 { most.into() } else { value };
        let value = value.clamp(least.into(), most.into());
        self.0[limit as usize].store(value as i32, Relaxed);
    }

    pub fn of(&self, kind: Kind) -> Fits {
        let get = |limit| self.get(limit) as usize;
        let (elements, element_bytes, integers) = match kind {
            Kind::Hash => (get(Limit::HashElements), get(Limit::HashBytes), 0),
            Kind::Set => (get(Limit::SetElements), get(Limit::SetBytes), get(Limit::SetIntegers)),
            Kind::SortedSet => (get(Limit::SortedSetElements), get(Limit::SortedSetBytes), 0),
            Kind::List => match self.get(Limit::List) {
                bytes @ ..0 => {
                    return Fits { elements: usize::from(u16::MAX), block_bytes: 2048 << -bytes, ..Fits::NONE };
                }
                // Redis takes 0 for 1.
                items => return Fits { elements: items.max(1) as usize, block_bytes: 8 << 10, ..Fits::NONE },
            },
            Kind::Stream => (get(Limit::NodeEntries), 0, 0),
            Kind::String => (0, 0, 0),
        };
        Fits { elements, element_bytes, integers, block_bytes: BLOCK_BYTES_MAX }
    }
}

/// What fits into the block of a collection of one kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fits {
    pub elements: usize,
    pub element_bytes: usize,
    pub integers: usize,
    pub block_bytes: usize,
}

impl Fits {
    const NONE: Fits = Fits { elements: 0, element_bytes: 0, integers: 0, block_bytes: 0 };
}
