//! A hash table of tag invalidation records, with lock-free readers and a single writer.
//!
//! ```text
//!  level 0   256 buckets of 8 words, indexed by the top 8 bits of the narrow hash
//!  level 1   512 buckets, indexed by 9 bits, and so on; each level is allocated on first use
//!  word      low 24 bits of the hash │ invalidation time u40          0: free
//! ```
//!
//! The high 32 bits of each hash are in a second array, which only a lookup with a matching word reads.
//!
//! A record is stored in the first level whose bucket has a free word, so a lookup can stop at the first free word.
//! Records are only added or advanced in time. They are never removed individually; the whole table is cleared at once.

use super::InvalidationsFull;
use crate::tags::{LOGICAL_TIME_END, TagHash};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64};

/// Words per bucket: one CPU cache line.
const BUCKET: usize = 8;
const FIRST_BITS: u32 = 8;
const LEVELS_MAX: usize = 20;

#[derive(Debug)]
pub(super) struct InvalidationTable {
    levels: Vec<OnceLock<Level>>,
    count: AtomicU64,
    max_entries: u64,
}

#[derive(Debug)]
struct Level {
    words: Box<[AtomicU64]>,
    /// The high 32 bits of each word's hash. They are written before the word.
    highs: Box<[AtomicU32]>,
}

impl Level {
    fn new(number: usize) -> Level {
        let places = || 0..BUCKET << (FIRST_BITS as usize + number);
        Level {
            words: places().map(|_| AtomicU64::new(0)).collect(),
            highs: places().map(|_| AtomicU32::new(0)).collect(),
        }
    }

    /// Returns the hash of the record at `place`, given its `low` bits.
    fn hash_at(&self, place: usize, low: u32) -> TagHash {
        TagHash(u64::from(self.highs[place].load(Relaxed)) << u32::BITS | u64::from(low))
    }
}

fn key_of(hash: TagHash) -> u64 {
    u64::from(hash.low() << FIRST_BITS >> FIRST_BITS) * LOGICAL_TIME_END
}

fn bucket_of(level: usize, hash: TagHash) -> usize {
    (hash.low() >> (u32::BITS - FIRST_BITS - level as u32)) as usize * BUCKET
}

impl InvalidationTable {
    /// Creates a table that holds up to `max_entries` records.
    pub fn new(max_entries: u64) -> InvalidationTable {
        let words = |levels: usize| ((BUCKET << FIRST_BITS) * ((1 << levels) - 1)) as u64;
        // Buckets fill unevenly, so allow twice the capacity. The last level takes the overflow.
        let levels = (1..LEVELS_MAX).find(|levels| words(*levels) >= 2 * max_entries).unwrap_or(LEVELS_MAX);
        InvalidationTable {
            levels: (0..levels).map(|_| OnceLock::new()).collect(),
            count: AtomicU64::new(0),
            max_entries,
        }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    pub fn max_entries(&self) -> u64 {
        self.max_entries
    }

    pub fn is_half_full(&self) -> bool {
        self.count() >= self.max_entries / 2
    }

    /// Returns the latest invalidation time of the records that may be for a tag, or 0 if there is none.
    pub fn logical_time_of(&self, hash: TagHash) -> u64 {
        self.latest(hash, TagHash::matches)
    }

    /// Like [`InvalidationTable::logical_time_of`], for the records that make one for `hash` redundant.
    pub fn covered_until(&self, hash: TagHash) -> u64 {
        self.latest(hash, TagHash::covers)
    }

    #[inline]
    fn latest(&self, hash: TagHash, applies: impl Fn(TagHash, TagHash) -> bool) -> u64 {
        let key = key_of(hash);
        let mut latest = 0;

        for (number, level) in self.levels.iter().map_while(OnceLock::get).enumerate() {
            let at = bucket_of(number, hash);
            for place in at..at + BUCKET {
                let word = level.words[place].load(Acquire);
                if word == 0 {
                    return latest;
                }
                if word / LOGICAL_TIME_END * LOGICAL_TIME_END == key && applies(level.hash_at(place, hash.low()), hash)
                {
                    latest = latest.max(word % LOGICAL_TIME_END);
                }
            }
        }
        latest
    }

    /// Adds a record or advances its time. Must be called by one thread at a time.
    pub fn put(&self, hash: TagHash, logical_time: u64) -> Result<(), InvalidationsFull> {
        let key = key_of(hash);
        for (number, level) in self.levels.iter().enumerate() {
            let level = level.get_or_init(|| Level::new(number));

            let at = bucket_of(number, hash);
            for place in at..at + BUCKET {
                let word = &level.words[place];
                let present = word.load(Relaxed);
                if present == 0 {
                    if self.count() >= self.max_entries {
                        return Err(InvalidationsFull);
                    }
                    self.count.fetch_add(1, Relaxed);
                    level.highs[place].store((hash.0 >> u32::BITS) as u32, Relaxed);
                    word.store(key | logical_time, Release);
                    return Ok(());
                }
                if present / LOGICAL_TIME_END * LOGICAL_TIME_END == key && level.hash_at(place, hash.low()) == hash {
                    word.store(present.max(key | logical_time), Release);
                    return Ok(());
                }
            }
        }

        Err(InvalidationsFull)
    }

    pub fn each(&self, mut visit: impl FnMut(TagHash, u64)) {
        for (number, level) in self.levels.iter().map_while(OnceLock::get).enumerate() {
            for (place, word) in level.words.iter().enumerate() {
                let word = word.load(Acquire);
                if word != 0 {
                    let highest = ((place / BUCKET) >> number) as u32;
                    let low = highest << (u32::BITS - FIRST_BITS) | (word / LOGICAL_TIME_END) as u32;
                    visit(level.hash_at(place, low), word % LOGICAL_TIME_END);
                }
            }
        }
    }

    /// Removes all records. Must be called by one thread at a time, once no reader depends on them.
    pub fn clear(&self) {
        for level in self.levels.iter().filter_map(OnceLock::get) {
            for word in &level.words {
                word.store(0, Release);
            }
        }
        self.count.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn hash_of(number: u32) -> TagHash {
        TagHash::of(&number.to_le_bytes())
    }

    #[test]
    fn only_narrow_hashes_match_by_their_low_bits() {
        let [narrow, first, second] = [7, 1 << 32 | 7, 2 << 32 | 7].map(TagHash);
        let table = InvalidationTable::new(100);
        let times = || [narrow, first, second].map(|hash| table.logical_time_of(hash));

        assert_eq!(table.put(first, 5), Ok(()));
        assert_eq!((times(), table.covered_until(narrow)), ([5, 5, 0], 0));

        assert_eq!(table.put(narrow, 3), Ok(()));
        assert_eq!(times(), [5, 5, 3]);
    }

    #[test]
    fn records_are_found_and_times_only_advance() {
        let table = InvalidationTable::new(10_000);
        for number in 0..10_000 {
            assert_eq!(table.put(hash_of(number), u64::from(number) + 1), Ok(()));
        }
        assert_eq!(table.put(hash_of(7), 3), Ok(()), "an older record changes nothing");
        assert_eq!(table.put(hash_of(8), LOGICAL_TIME_END - 1), Ok(()));
        assert_eq!(table.put(hash_of(10_000), 1), Err(InvalidationsFull));
        let wanted = |number: u32| if number == 8 { LOGICAL_TIME_END - 1 } else { u64::from(number) + 1 };
        assert!((0..10_000).all(|number| table.logical_time_of(hash_of(number)) == wanted(number)));
        assert!((10_001..20_000).all(|number| table.logical_time_of(hash_of(number)) == 0));
        let mut all = BTreeMap::new();
        table.each(|hash, logical_time| _ = all.insert(hash, logical_time));
        assert_eq!(all, (0..10_000).map(|number| (hash_of(number), wanted(number))).collect());
        table.clear();
        assert_eq!((table.count(), table.logical_time_of(hash_of(8))), (0, 0));
    }
}
