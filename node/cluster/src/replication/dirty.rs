//! Tracks keys with uncommitted writes, mapping each key's hash to the sequence number of its last write.
//!
//! This is a specialised hash table because every read queries it and every write updates it. Committed entries block
//! no reads, so they are removed lazily, when the table fills up. The table's size therefore follows the number of
//! concurrent uncommitted writes.

/// Minimum number of slots once the table is allocated.
const SLOTS: usize = 32;

/// An open-addressing table with a power-of-two number of slots. Sequence number 0 marks a free slot.
#[derive(Debug, Default)]
pub struct Dirty {
    slots: Vec<(u64, u64)>,
    used: usize,
    /// The previous allocation, reused by the next rebuild.
    spare: Vec<(u64, u64)>,
}

impl Dirty {
    /// Returns the sequence number of the last write to `key`. Without an uncommitted write, returns 0 or a committed
    /// sequence number.
    pub fn seq(&self, key: u64) -> u64 {
        if self.slots.is_empty() { 0 } else { self.slots[self.place(key)].1 }
    }

    pub fn clear(&mut self) {
        self.slots = Vec::new();
        self.used = 0;
        self.spare = Vec::new();
    }

    /// Frees the table if a burst has enlarged it. All writes must be committed.
    pub fn shrink(&mut self) {
        if self.slots.len() > 4 * SLOTS {
            self.clear();
        }
    }

    /// Records a write to `key`. Entries up to `commit` may be dropped.
    pub fn note(&mut self, key: u64, seq: u64, commit: u64) {
        debug_assert!(seq > 0, "sequence number 0 marks a free slot");

        if (self.used + 1) * 2 > self.slots.len() {
            self.renew(commit);
        }
        let place = self.place(key);
        self.used += usize::from(self.slots[place].1 == 0);
        self.slots[place] = (key, seq);
        debug_assert!(self.used * 2 <= self.slots.len(), "at least half of the slots stay free");
    }

    /// Returns the slot of `key`, or the free slot for it. At least half of the slots are always free.
    fn place(&self, key: u64) -> usize {
        let mask = self.slots.len() - 1;
        // Remix the hash, because all keys of a partition share the bits that selected the partition.
        let mixed = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let mut at = mixed as usize & mask;
        while self.slots[at].1 != 0 && self.slots[at].0 != key {
            at = (at + 1) & mask;
        }
        at
    }

    fn renew(&mut self, commit: u64) {
        let is_held_up = |slot: &&(u64, u64)| slot.1 > commit;
        self.used = self.slots.iter().filter(is_held_up).count();
        let size = (self.used * 4 + 2).next_power_of_two().max(SLOTS);

        let mut slots = std::mem::take(&mut self.spare);
        slots.clear();
        slots.resize(size, (0, 0));

        let old = std::mem::replace(&mut self.slots, slots);
        for slot in old.iter().filter(is_held_up) {
            let place = self.place(slot.0);
            self.slots[place] = *slot;
        }

        // Do not keep a large allocation left over from a burst of writes.
        self.spare = if old.len() > size * 2 { Vec::new() } else { old };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn tracks_uncommitted_writes_in_bounded_space() {
        let (mut dirty, mut known) = (Dirty::default(), BTreeMap::new());
        assert_eq!(dirty.seq(3), 0);
        for seq in 1..=20_000u64 {
            let key = seq.wrapping_mul(seq) % 97 * 1024;
            let commit = if seq < 5000 { 0 } else { seq - 10 };
            dirty.note(key, seq, commit);
            known.insert(key, seq);
            if seq % 50 == 0 {
                for (key, seq) in &known {
                    assert!(dirty.seq(*key) == *seq || (*seq <= commit && dirty.seq(*key) <= commit), "{key}");
                }
            }
        }
        assert!(dirty.slots.len() <= 128, "{}", dirty.slots.len());
        dirty.clear();
        assert_eq!(dirty.seq(0), 0);
    }
}
