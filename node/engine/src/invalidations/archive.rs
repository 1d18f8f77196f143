//! The archive of records that no entry in memory needs any more: retired prefixes, and invalidated keys.
//!
//! Partition files, and nodes that were down, may still hold entries that these records apply to. Each kind is kept in
//! two generations of bounded size. When the current generation is full, the previous one is discarded.

use super::prefixes::PrefixRecords;
use super::{InvalidationTarget, KeyHash, Validity};
use std::collections::BTreeMap;

/// Size of a generation of prefixes. At the rate limit, it holds about nine hours of short prefixes.
const PREFIX_BYTES_MAX: u64 = 4 << 20;

/// Approximate memory use of a record, not counting the bytes of its prefix.
const PREFIX_BYTES: u64 = 96;
const KEY_BYTES: u64 = 32;

/// A generation of keys may use 1/128 of the memory limit, within these bounds.
const KEY_SHARE_OF_MEMORY: u64 = 128;
const KEY_BYTES_MIN: u64 = 1 << 20;
const KEY_BYTES_MAX: u64 = 8 << 20;

#[derive(Debug)]
pub(super) struct Archive {
    prefixes: Generations<PrefixRecords>,
    keys: Generations<BTreeMap<KeyHash, u64>>,
}

#[derive(Debug, Default)]
struct Generations<T> {
    current: T,
    previous: T,
    bytes: u64,
    bytes_max: u64,
    /// The highest invalidation times of all records, of the previous generation, and of the discarded ones.
    newest: u64,
    previous_until: u64,
    floor: u64,
}

impl<T: Default> Generations<T> {
    fn both(&self) -> [&T; 2] {
        [&self.previous, &self.current]
    }

    /// Accounts for a record that was added to the current generation.
    fn added(&mut self, bytes: u64, logical_time: u64) {
        self.newest = self.newest.max(logical_time);
        self.bytes += bytes;
        if self.bytes >= self.bytes_max {
            self.previous = std::mem::take(&mut self.current);
            self.floor = self.floor.max(self.previous_until);
            self.previous_until = self.newest;
            self.bytes = 0;
        }
    }
}

impl Archive {
    pub fn new(memory_bytes: u64) -> Archive {
        let key_bytes = (memory_bytes / KEY_SHARE_OF_MEMORY).clamp(KEY_BYTES_MIN, KEY_BYTES_MAX);
        Archive {
            prefixes: Generations { bytes_max: PREFIX_BYTES_MAX, ..Generations::default() },
            keys: Generations { bytes_max: key_bytes, ..Generations::default() },
        }
    }

    /// Adds a prefix or key record, unless the archive already covers it.
    pub fn add(&mut self, target: &InvalidationTarget, logical_time: u64) {
        if self.logical_time_of(target) >= logical_time {
            return;
        }
        if let Some((database, prefix, is_soft)) = target.as_prefix() {
            let is_new = self.prefixes.current.get(database, prefix).is_none();
            self.prefixes.current.entry(database, prefix).advance(is_soft, logical_time);
            self.prefixes.added(if is_new { PREFIX_BYTES + prefix.len() as u64 } else { 0 }, logical_time);
        } else if let InvalidationTarget::Key(hash) = target {
            let is_new = self.keys.current.insert(*hash, logical_time).is_none();
            self.keys.added(if is_new { KEY_BYTES } else { 0 }, logical_time);
        }
    }

    /// Returns the invalidation time of the record for `target`. If there is none, returns the time up to which it may
    /// have been discarded.
    pub fn logical_time_of(&self, target: &InvalidationTarget) -> u64 {
        if let Some((database, prefix, is_soft)) = target.as_prefix() {
            let records = self.prefixes.both().into_iter().filter_map(|records| records.get(database, prefix));
            records.map(|record| record.time(is_soft)).fold(self.prefixes.floor, u64::max)
        } else if let InvalidationTarget::Key(hash) = target {
            self.key_time(*hash).max(self.keys.floor)
        } else {
            0
        }
    }

    fn key_time(&self, hash: KeyHash) -> u64 {
        self.keys.both().into_iter().filter_map(|keys| keys.get(&hash).copied()).max().unwrap_or(0)
    }

    /// Returns whether a prefix of the key was invalidated after `logical_time`.
    pub fn has_prefix_of(&self, database: u16, key: &[u8], logical_time: u64) -> bool {
        let applies = |records: &PrefixRecords| records.verdict(database, key, logical_time) != Validity::Lives;
        self.prefixes.newest > logical_time && self.prefixes.both().into_iter().any(applies)
    }

    /// Returns whether a key was invalidated by name after `logical_time`.
    pub fn has_key(&self, hash: impl FnOnce() -> KeyHash, logical_time: u64) -> bool {
        self.keys.newest > logical_time && self.key_time(hash()) > logical_time
    }

    /// Returns the invalidation time of the newest prefix that was ever archived.
    pub fn newest_prefix(&self) -> u64 {
        self.prefixes.newest
    }

    /// Returns the invalidation time up to which prefix records may have been discarded.
    pub fn prefix_floor(&self) -> u64 {
        self.prefixes.floor
    }

    pub fn raise_prefix_floor(&mut self, floor: u64) {
        self.prefixes.floor = self.prefixes.floor.max(floor);
        self.prefixes.newest = self.prefixes.newest.max(floor);
    }

    /// Returns the invalidation time of the newest record that has been discarded or will be discarded next.
    pub fn discards_until(&self) -> u64 {
        self.prefixes.previous_until.max(self.prefixes.floor).max(self.keys.previous_until)
    }

    pub fn all(&self) -> Vec<(InvalidationTarget, u64)> {
        let prefixes = self.prefixes.both().into_iter().flat_map(|records| records.targets(|_| true));
        let keys = self.keys.both().into_iter().flatten();
        prefixes.chain(keys.map(|(hash, time)| (InvalidationTarget::Key(*hash), *time))).collect()
    }
}
