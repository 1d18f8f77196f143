//! A ghost table: fingerprints of evicted keys, each with one byte of policy data. Takes about 2 bytes per cached
//! entry.
//!
//! The table is 4-way set-associative, and replaces the oldest fingerprint in a set. About one lookup in 64 is a false
//! positive.

use super::cells::Cells;
use crate::pages::Arena;
use std::sync::Arc;

/// A table of 8-bit fingerprints with one data byte each.
#[derive(Debug, Clone)]
pub struct Ghost {
    sets: Cells<8>,
}

impl Ghost {
    pub fn new() -> Self {
        Self { sets: Cells::new() }
    }

    /// See [`Cells::use_arena`].
    pub fn use_arena(&mut self, arena: &Arc<Arena>) {
        self.sets.use_arena(arena);
    }

    /// Grows the table to hold `items` fingerprints, keeping its contents.
    pub fn fit(&mut self, items: u64) {
        self.sets.grow_to(items as usize / 4);
    }

    /// Returns the memory used, in bytes.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        self.sets.memory()
    }

    /// Records an evicted key with its data byte.
    pub fn put(&mut self, hash: u64, held: u8) {
        // The oldest fingerprint is shifted out at the high end.
        let set = u64::from_le_bytes(self.sets.get(hash >> 8)) << 16 | u64::from(tag(hash) | u16::from(held));
        self.sets.set(hash >> 8, set.to_le_bytes());
    }

    /// Removes a key and returns its data byte, if it was recorded.
    pub fn take(&mut self, hash: u64) -> Option<u8> {
        let set = u64::from_le_bytes(self.sets.get(hash >> 8));
        let shift = (0..64).step_by(16).find(|shift| (set >> shift) as u16 & 0xff00 == tag(hash))?;
        self.sets.set(hash >> 8, (set & !(0xffff << shift)).to_le_bytes());
        Some((set >> shift) as u8)
    }
}

/// Returns a key's fingerprint in the upper byte. It is never 0, which marks an empty position.
fn tag(hash: u64) -> u16 {
    ((hash >> 56) as u16).max(1) << 8
}

impl Default for Ghost {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_survives_growth_and_is_taken_once() {
        let mut ghost = Ghost::new();
        ghost.put(0xfeed_0000_0000_1200, 7);
        ghost.fit(1000);
        assert_eq!(ghost.take(0xfeed_0000_0000_1200), Some(7));
        assert_eq!(ghost.take(0xfeed_0000_0000_1200), None);
    }
}
