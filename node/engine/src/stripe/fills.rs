//! A log of a stripe's recent misses and deletions, used to detect values that were computed before an invalidation.
//!
//! The log is bounded and is not replicated. A key whose history is unknown counts as possibly deleted.
//! `guard/fills.rs` makes the decisions.

use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::ops::RangeInclusive;

/// Each generation holds one record per this many bytes of the stripe's memory, clamped to `RECORDS`.
const BYTES_PER_RECORD: u64 = 16 << 10;
const RECORDS: RangeInclusive<u64> = 1 << 10..=1 << 14;

/// A time in milliseconds, with a counter in the low bits that orders events within one millisecond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(u64);

impl Stamp {
    const COUNT_BITS: u32 = 16;

    pub fn at(ms: u64) -> Stamp {
        Stamp(ms << Stamp::COUNT_BITS)
    }

    pub fn ms(self) -> u64 {
        self.0 >> Stamp::COUNT_BITS
    }
}

/// The moment at which a client started to compute a value. `stamp` is compared with deletions, and `logical_time` with
/// invalidation records.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub stamp: Stamp,
    pub logical_time: u64,
}

/// The misses of one key by one client host.
#[derive(Clone, Copy, Debug)]
pub struct KeyMisses {
    pub oldest: Moment,
    pub newest: Moment,
    /// Number of misses that have not been followed by a write yet.
    pub open: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Deletion {
    /// Time of the last deletion.
    hard: Stamp,
    /// Time of the last deletion or soft invalidation.
    any: Stamp,
}

/// A bounded map with two generations. When the young generation is full, the old one is dropped.
#[derive(Debug)]
struct Generations<V> {
    young: HashMap<u64, V, FixedState>,
    old: HashMap<u64, V, FixedState>,
    records_max: usize,
    /// Start time of the young generation. `complete_since` is the start time of the old one.
    young_since: Stamp,
    complete_since: Stamp,
}

impl<V: Copy> Generations<V> {
    fn new(records_max: usize) -> Generations<V> {
        Generations {
            young: HashMap::default(),
            old: HashMap::default(),
            records_max,
            young_since: Stamp::default(),
            complete_since: Stamp::default(),
        }
    }

    fn get(&self, id: u64) -> Option<V> {
        self.young.get(&id).or_else(|| self.old.get(&id)).copied()
    }

    fn put(&mut self, id: u64, record: V, now: Stamp) {
        if self.young.len() >= self.records_max {
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.complete_since = std::mem::replace(&mut self.young_since, now);
        }
        self.young.insert(id, record);
    }
}

#[derive(Debug)]
pub struct FillLog {
    last: Stamp,
    /// Misses, keyed by the key's hash and the client's host.
    misses: Generations<KeyMisses>,
    deletions: Generations<Deletion>,
    /// Latest allowed expiry of possibly stale values, keyed by the key's hash.
    deadlines: Generations<u64>,
    /// Time at which each slot was taken over from another process, whose deletions are unknown here.
    taken_over: HashMap<u16, Stamp, FixedState>,
    flushed: Stamp,
}

impl FillLog {
    pub fn new(stripe_bytes: u64) -> FillLog {
        // Stay within the 7/8 load factor at which a `HashMap` doubles.
        let records = (stripe_bytes / BYTES_PER_RECORD).clamp(*RECORDS.start(), *RECORDS.end());
        let records = (1 << records.ilog2()) / 8 * 7;
        FillLog {
            last: Stamp::default(),
            misses: Generations::new(records),
            deletions: Generations::new(records),
            deadlines: Generations::new(records),
            taken_over: HashMap::default(),
            flushed: Stamp::default(),
        }
    }

    fn next_stamp(&mut self, now_ms: u64) -> Stamp {
        self.last = Stamp(self.last.0 + 1).max(Stamp::at(now_ms));
        self.last
    }

    /// Records a miss. Earlier misses count as abandoned if all of them are older than `window_ms`.
    pub fn note_miss(&mut self, hash: u64, host: u64, logical_time: u64, window_ms: u64, now_ms: u64) {
        let newest = Moment { stamp: self.next_stamp(now_ms), logical_time };
        let misses = match self.misses(hash, host, window_ms, now_ms).filter(|misses| misses.open > 0) {
            Some(misses) => KeyMisses { newest, open: misses.open.saturating_add(1), ..misses },
            None => KeyMisses { oldest: newest, newest, open: 1 },
        };
        self.misses.put(hash ^ host, misses, self.last);
    }

    /// Returns a host's misses of a key, resolved or not. Returns `None` if all are older than `window_ms`.
    pub fn misses(&self, hash: u64, host: u64, window_ms: u64, now_ms: u64) -> Option<KeyMisses> {
        self.misses.get(hash ^ host).filter(|misses| misses.newest.stamp.ms() + window_ms >= now_ms)
    }

    /// Matches a write to one unresolved miss, and returns the misses as they were before. Returns `None` if none is
    /// unresolved.
    pub fn resolve_miss(&mut self, hash: u64, host: u64, window_ms: u64, now_ms: u64) -> Option<KeyMisses> {
        let misses = self.misses(hash, host, window_ms, now_ms).filter(|misses| misses.open > 0)?;
        self.misses.put(hash ^ host, KeyMisses { open: misses.open - 1, ..misses }, self.last);
        Some(misses)
    }

    pub fn note_deletion(&mut self, hash: u64, is_soft: bool, now_ms: u64) {
        let any = self.next_stamp(now_ms);
        let hard = if is_soft { self.deletions.get(hash).unwrap_or_default().hard } else { any };
        self.deletions.put(hash, Deletion { hard, any }, any);
    }

    pub fn note_takeover(&mut self, slot: u16, now_ms: u64) {
        let now = self.next_stamp(now_ms);
        self.taken_over.insert(slot, now);
    }

    /// Records a flush, which may have deleted any key.
    pub fn note_flush(&mut self) {
        self.flushed = self.next_stamp(0);
    }

    pub fn was_flushed_since(&self, since: Stamp) -> bool {
        self.flushed > since
    }

    pub fn was_deleted_since(&self, hash: u64, since: Stamp) -> bool {
        self.deletions.get(hash).is_some_and(|deletion| deletion.hard > since)
    }

    pub fn may_be_deleted_since(&self, slot: u16, hash: u64, since: Stamp) -> bool {
        self.deletions.get(hash).is_some_and(|deletion| deletion.any > since)
            || self.deletions.complete_since > since
            || self.taken_over.get(&slot).is_some_and(|at| *at > since)
    }

    /// Sets the latest allowed expiry of the value being written, or clears it if `None`.
    pub fn set_deadline(&mut self, hash: u64, deadline_ms: Option<u64>) {
        if deadline_ms.is_some() || self.deadlines.get(hash).is_some() {
            self.deadlines.put(hash, deadline_ms.unwrap_or(0), self.last);
        }
    }

    pub fn deadline(&self, hash: u64, now_ms: u64) -> Option<u64> {
        self.deadlines.get(hash).filter(|deadline_ms| *deadline_ms > now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_deletion_still_counts_as_possible() {
        let mut log = FillLog::new(0);
        log.note_deletion(7, false, 1_000);
        assert!(log.was_deleted_since(7, Stamp::at(999)) && !log.may_be_deleted_since(0, 8, Stamp::at(999)));
        (100..100_000).for_each(|hash| log.note_deletion(hash, false, 2_000));
        assert!(log.deletions.young.capacity() + log.deletions.old.capacity() <= 2 << 10);
        assert!(!log.was_deleted_since(7, Stamp::at(999)) && log.may_be_deleted_since(0, 7, Stamp::at(999)));
        assert!(!log.may_be_deleted_since(0, 7, Stamp::at(3_000)), "recent history is complete");
    }
}
