//! A metadata-only store that drives a policy the way the engine does. Used by `auto`'s shadows, the miss ratio curve
//! and the simulator.
//!
//! It counts the bytes of live entries but stores no keys or values. As in `stripe.rs`, entries are grouped into
//! segments and segments into queues, but there are no pages and no segment compaction. Takes about 32 bytes per entry.

use std::collections::VecDeque;

use super::{EvenSequence, Meta, QUEUES, QueueStats, Replacement, Verdict};

const NIL: u32 = u32::MAX;

/// Maximum number of consecutive entries that a policy may keep; the next one is evicted regardless. A lower limit
/// would distort policies that keep most of a segment, which is common.
const KEPT_MAX: u32 = 256;

/// When the entry array is full, it grows by its length divided by this.
const GROWTH: usize = 16;

/// Number of entries that each write checks for expiry.
const SWEPT: usize = 2;

/// Number of unused array positions that is always tolerated before compacting.
const SPARE: usize = 64;

#[derive(Debug, Clone, Copy)]
struct MiniEntry {
    hash: u64,
    /// Size of the entry, or 0 if it was removed and remains in its segment as dead space.
    bytes: u32,
    used: u32,
    /// Tick at which the entry expires, or 0 if it does not.
    expires: u32,
    uses: u8,
    queue: u8,
    /// The next entry in the same segment, or in the free list.
    next: u32,
    /// The next entry in the same hash bucket.
    chain: u32,
}

fn is_over(entry: &MiniEntry, now: u32) -> bool {
    entry.expires != 0 && entry.expires.wrapping_sub(now).cast_signed() <= 0
}

/// A linked list of entries, including dead ones.
#[derive(Debug, Clone, Copy)]
struct MiniSegment {
    first: u32,
    last: u32,
    bytes: u64,
    begun: u32,
}

/// Bytes evicted and copied by reclamation.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ReclaimWork {
    pub evicted: u64,
    pub copied: u64,
}

/// A simulated cache that stores entry metadata but no keys or values.
#[derive(Debug, Clone)]
pub struct Mini {
    capacity: u64,
    /// Target number of segments.
    segments: u64,
    bytes: u64,
    items: usize,
    /// Heads of the hash chains. The length is a power of two.
    buckets: Vec<u32>,
    entries: Vec<MiniEntry>,
    free: u32,
    queues: [VecDeque<MiniSegment>; QUEUES],
    stats: [QueueStats; QUEUES],
    /// The next entry in the segment being reclaimed.
    walked: u32,
    kept: u32,
    /// Index of the entry last checked for expiry.
    swept: usize,
    sampled: EvenSequence,
    pub work: ReclaimWork,
}

impl Mini {
    /// Creates a store that holds `capacity` bytes in about `segments` segments.
    pub fn new(capacity: u64, segments: u64) -> Mini {
        Mini {
            capacity,
            segments,
            bytes: 0,
            items: 0,
            buckets: Vec::new(),
            entries: Vec::new(),
            free: NIL,
            queues: Default::default(),
            stats: Default::default(),
            walked: NIL,
            kept: 0,
            swept: 0,
            sampled: EvenSequence::default(),
            work: ReclaimWork::default(),
        }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.items
    }

    /// Returns the relative standard error of the total size, treating the entries as a random sample.
    pub fn bytes_error(&self) -> f32 {
        let squares: f64 = self.entries.iter().map(|entry| f64::from(entry.bytes).powi(2)).sum();
        (squares.sqrt() / self.bytes.max(1) as f64) as f32
    }

    /// Returns the total size of the entries in bytes.
    #[cfg(test)]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the capacity. A reduction takes effect on the next insert.
    pub fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
    }

    /// Returns the memory used, in bytes.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        let segments: usize = self.queues.iter().map(VecDeque::capacity).sum();
        self.buckets.capacity() * size_of::<u32>()
            + self.entries.capacity() * size_of::<MiniEntry>()
            + segments * size_of::<MiniSegment>()
    }

    /// Simulates a request and returns whether it hit. Inserts a missing key, or updates the size of an existing one.
    pub fn request(&mut self, policy: &mut dyn Replacement, hash: u64, bytes: u32, now: u32) -> bool {
        let bytes = bytes.max(1);
        let Some(index) = self.find(hash) else {
            self.insert(policy, hash, bytes, None, now);
            return false;
        };

        let entry = self.entries[index as usize];
        let uses = policy.hit(&meta(&entry), now);
        let held = &mut self.entries[index as usize];
        held.uses = uses;
        held.used = now;

        if bytes < entry.bytes {
            // Shrink in place, as the engine does.
            held.bytes = bytes;
            let shrunk = u64::from(entry.bytes - bytes);
            self.bytes -= shrunk;
            self.stats[usize::from(entry.queue)].bytes -= shrunk;
        } else if bytes > entry.bytes {
            self.remove(hash);
            self.insert(policy, hash, bytes, Some((entry.queue, uses)), now);
        }
        true
    }

    /// Simulates a read and returns whether it found an unexpired entry. Does not insert a missing key.
    pub fn read(&mut self, policy: &mut dyn Replacement, hash: u64, now: u32) -> bool {
        let Some(index) = self.find(hash) else { return false };
        let entry = self.entries[index as usize];
        if is_over(&entry, now) {
            self.forget(index);
            return false;
        }

        let uses = policy.hit(&meta(&entry), now);
        let held = &mut self.entries[index as usize];
        held.uses = uses;
        held.used = now;
        true
    }

    /// Simulates a write that expires at tick `expires`, or never if 0. Also removes a few expired entries.
    pub fn write(&mut self, policy: &mut dyn Replacement, hash: u64, bytes: u32, expires: u32, now: u32) {
        for _ in 0..SWEPT.min(self.entries.len()) {
            self.swept = if self.swept + 1 < self.entries.len() { self.swept + 1 } else { 0 };
            let entry = self.entries[self.swept];
            if entry.bytes > 0 && is_over(&entry, now) {
                self.forget(self.swept as u32);
            }
        }

        // Removed entries stay in their segments. If nothing is being reclaimed, only compaction frees them.
        if self.entries.len() > self.items + self.items / 4 + SPARE {
            self.compact();
        }

        if let Some(index) = self.find(hash).filter(|index| is_over(&self.entries[*index as usize], now)) {
            self.forget(index);
        }
        self.request(policy, hash, bytes, now);
        if let Some(index) = self.find(hash) {
            self.entries[index as usize].expires = expires;
        }
    }

    /// Removes a key.
    pub fn remove(&mut self, hash: u64) {
        if let Some(index) = self.find(hash) {
            self.forget(index);
        }
    }

    /// Removes all keys for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        for index in 0..self.entries.len() {
            let entry = self.entries[index];
            if entry.bytes > 0 && !keep(entry.hash) {
                self.forget(index as u32);
            }
        }
        self.compact();
    }

    /// Rebuilds the entry array without dead and free positions.
    fn compact(&mut self) {
        let before = std::mem::take(&mut self.entries);
        self.entries.reserve_exact(self.items + self.items / GROWTH);

        let mut moved = |first: u32| {
            let mut at = first;
            let mut list = (NIL, NIL);
            while at != NIL {
                let entry = before[at as usize];
                if entry.bytes > 0 {
                    let index = self.entries.len() as u32;
                    match self.entries.get_mut(list.1 as usize) {
                        Some(last) => last.next = index,
                        None => list.0 = index,
                    }
                    list.1 = index;
                    self.entries.push(MiniEntry { next: NIL, ..entry });
                }
                at = entry.next;
            }
            list
        };

        for queue in &mut self.queues {
            queue.retain_mut(|segment| {
                (segment.first, segment.last) = moved(segment.first);
                segment.first != NIL
            });
        }
        self.walked = moved(self.walked).0;

        self.free = NIL;
        self.rehash();
    }

    fn bucket(&self, hash: u64) -> usize {
        (hash >> 20) as usize & (self.buckets.len() - 1)
    }

    fn find(&self, hash: u64) -> Option<u32> {
        let mut index = *self.buckets.get(if self.buckets.is_empty() { 0 } else { self.bucket(hash) })?;
        while index != NIL {
            let entry = &self.entries[index as usize];
            if entry.hash == hash {
                return Some(index);
            }
            index = entry.chain;
        }
        None
    }

    /// Removes an entry from the hash map and the counters. It remains in its segment as dead space.
    fn forget(&mut self, index: u32) {
        let MiniEntry { hash, bytes, queue, chain, .. } = self.entries[index as usize];
        let bucket = self.bucket(hash);
        if self.buckets[bucket] == index {
            self.buckets[bucket] = chain;
        } else {
            let mut before = self.buckets[bucket];
            while self.entries[before as usize].chain != index {
                before = self.entries[before as usize].chain;
            }
            self.entries[before as usize].chain = chain;
        }

        self.entries[index as usize].bytes = 0;
        self.count_out(queue, bytes);
        self.bytes -= u64::from(bytes);
        self.items -= 1;
    }

    fn count_out(&mut self, queue: u8, bytes: u32) {
        let stats = &mut self.stats[usize::from(queue)];
        stats.bytes -= u64::from(bytes);
        stats.items -= 1;
    }

    /// Inserts an entry, evicting as necessary. `target` is the queue and `uses` to retain if an existing entry has
    /// grown.
    fn insert(&mut self, policy: &mut dyn Replacement, hash: u64, bytes: u32, target: Option<(u8, u8)>, now: u32) {
        if u64::from(bytes) > self.capacity {
            return;
        }

        while self.bytes + u64::from(bytes) > self.capacity {
            self.reclaim(policy, now);
        }

        let new = Meta { hash, bytes, used: now, uses: 0, queue: 0 };
        let (queue, uses) = target.unwrap_or_else(|| policy.insert(&new, now));
        let queue = queue % QUEUES as u8;

        if self.items >= self.buckets.len() {
            self.rehash();
        }
        let bucket = self.bucket(hash);
        let entry =
            MiniEntry { hash, bytes, used: now, expires: 0, uses, queue, next: NIL, chain: self.buckets[bucket] };
        let index = self.place(entry);
        self.buckets[bucket] = index;

        self.bytes += u64::from(bytes);
        self.items += 1;
        self.append(index, now);
    }

    fn place(&mut self, entry: MiniEntry) -> u32 {
        if self.free == NIL {
            if self.entries.len() == self.entries.capacity() {
                self.entries.reserve_exact(self.entries.len() / GROWTH + 16);
            }
            self.entries.push(entry);
            return self.entries.len() as u32 - 1;
        }
        let index = self.free;
        self.free = std::mem::replace(&mut self.entries[index as usize], entry).next;
        index
    }

    /// Rebuilds the hash buckets, sized for the current number of entries.
    fn rehash(&mut self) {
        self.buckets = vec![NIL; (self.items * 2).next_power_of_two().max(16)];
        for index in 0..self.entries.len() {
            if self.entries[index].bytes > 0 {
                let bucket = self.bucket(self.entries[index].hash);
                self.entries[index].chain = std::mem::replace(&mut self.buckets[bucket], index as u32);
            }
        }
    }

    /// Appends a live entry to its queue.
    fn append(&mut self, index: u32, now: u32) {
        let MiniEntry { bytes, queue, .. } = self.entries[index as usize];
        let queue = usize::from(queue);
        let bytes = u64::from(bytes);
        // The segment size grows with the stored bytes, as in the engine.
        let target = self.bytes / self.segments;
        match self.queues[queue].back_mut() {
            Some(open) if open.bytes + bytes <= target => {
                self.entries[open.last as usize].next = index;
                open.last = index;
                open.bytes += bytes;
            }
            _ => self.queues[queue].push_back(MiniSegment { first: index, last: index, bytes, begun: now }),
        }
        let stats = &mut self.stats[queue];
        stats.bytes += bytes;
        stats.items += 1;
    }

    /// Evaluates one entry of the segment being walked, or starts on the next segment.
    fn reclaim(&mut self, policy: &mut dyn Replacement, now: u32) {
        if self.walked == NIL {
            self.walked = self.next_walk(policy, now);
            return;
        }
        let index = self.walked;
        self.walked = std::mem::replace(&mut self.entries[index as usize].next, NIL);
        self.evaluate(policy, index, now);
    }

    /// Dequeues the next segment to reclaim and returns its first entry.
    fn next_walk(&mut self, policy: &mut dyn Replacement, now: u32) -> u32 {
        for (stats, queue) in self.stats.iter_mut().zip(&self.queues) {
            stats.segments = queue.len() as u32;
            stats.begun = queue.front().map_or(now, |segment| segment.begun);
        }

        let positions = (0..4 * self.entries.len()).map(|_| self.sampled.below(self.entries.len()));
        let live = positions.map(|index| &self.entries[index]).filter(|entry| entry.bytes > 0);
        for entry in live.take(policy.samples_wanted()) {
            policy.sample(&meta(entry), 1, now);
        }

        let wanted = usize::from(policy.reclaim_from(&self.stats, now)) % QUEUES;
        let filled = std::iter::once(wanted).chain(0..QUEUES).find(|queue| !self.queues[*queue].is_empty());
        filled.and_then(|queue| self.queues[queue].pop_front()).map_or(NIL, |segment| segment.first)
    }

    fn evaluate(&mut self, policy: &mut dyn Replacement, index: u32, now: u32) {
        let entry = self.entries[index as usize];
        if entry.bytes > 0 {
            match policy.verdict(&meta(&entry), now) {
                Verdict::Keep { queue, uses } if self.kept < KEPT_MAX => {
                    self.kept += 1;
                    self.count_out(entry.queue, entry.bytes);
                    let kept = &mut self.entries[index as usize];
                    kept.queue = queue % QUEUES as u8;
                    kept.uses = uses;
                    self.work.copied += u64::from(entry.bytes);
                    return self.append(index, now);
                }
                _ => {
                    self.kept = 0;
                    self.work.evicted += u64::from(entry.bytes);
                    self.forget(index);
                }
            }
        }

        self.entries[index as usize].next = self.free;
        self.free = index;
    }
}

fn meta(entry: &MiniEntry) -> Meta {
    Meta { hash: entry.hash, bytes: entry.bytes, used: entry.used, uses: entry.uses, queue: entry.queue }
}

#[cfg(test)]
mod tests {
    use super::super::fifo::Fifo;
    use super::*;

    /// Returns the hash for key `number`.
    fn key(number: u64) -> u64 {
        (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    #[test]
    fn never_exceeds_capacity() {
        let (mut store, mut policy) = (Mini::new(1000, 10), Fifo);
        for number in 0..100 {
            assert!(!store.request(&mut policy, key(number), 50, number as u32));
            assert!(store.bytes() <= 1000 && store.len() as u64 * 50 == store.bytes());
        }
        assert!(store.request(&mut policy, key(99), 50, 100));
        assert!(!store.request(&mut policy, key(3), 50, 101));
        assert!(store.entries.len() <= 22, "positions of evicted entries are reused");
    }

    #[test]
    fn size_changes_are_counted() {
        let (mut store, mut policy) = (Mini::new(1000, 10), Fifo);
        store.request(&mut policy, key(1), 50, 0);
        for bytes in [70, 30] {
            assert!(store.request(&mut policy, key(1), bytes, 1));
            assert_eq!((store.bytes(), store.len()), (u64::from(bytes), 1));
        }
        store.remove(key(1));
        assert_eq!((store.bytes(), store.len()), (0, 0));
    }

    #[test]
    fn expired_entries_are_removed_and_compacted() {
        let (mut store, mut policy) = (Mini::new(u64::MAX, 10), Fifo);
        for now in 1..20_000 {
            store.write(&mut policy, key(now.into()), 50, now + 100, now);
            store.write(&mut policy, key(0), 50, 0, now);
        }
        assert!(store.read(&mut policy, key(19_950), 19_999) && store.read(&mut policy, key(0), 19_999));
        assert!(!store.read(&mut policy, key(19_890), 19_999) && !store.read(&mut policy, key(20_001), 19_999));
        assert!(store.len() < 400 && store.entries.len() < 600, "{} {}", store.len(), store.entries.len());
    }

    #[test]
    fn retain_keeps_only_matching_keys() {
        let (mut store, mut policy) = (Mini::new(10_000, 10), Fifo);
        (0..100).for_each(|number| _ = store.request(&mut policy, key(number), 50, 0));
        store.retain(|hash| hash % 2 == 0);
        let held: Vec<u64> = (0..100).filter(|number| store.find(key(*number)).is_some()).collect();
        assert_eq!(held.len(), store.len());
        assert!(held.iter().all(|number| key(*number).is_multiple_of(2)));
        assert_eq!(store.entries.len(), held.len(), "the other entries' positions are freed");
        // The remaining entries are evicted in insertion order.
        store.set_capacity(1000);
        store.request(&mut policy, key(1000), 50, 0);
        let left: Vec<u64> = (0..100).filter(|number| store.find(key(*number)).is_some()).collect();
        assert_eq!(left, held[held.len() - left.len()..]);
        assert_eq!(left.len() + 1, store.len());
    }

    /// A policy that tries to keep every entry.
    #[derive(Debug)]
    struct Miser;

    impl Replacement for Miser {
        fn insert(&mut self, _: &Meta, _: u32) -> (u8, u8) {
            (0, 0)
        }
        fn hit(&mut self, _: &Meta, _: u32) -> u8 {
            0
        }
        fn reclaim_from(&mut self, _: &[QueueStats; QUEUES], _: u32) -> u8 {
            0
        }
        fn verdict(&mut self, _: &Meta, _: u32) -> Verdict {
            Verdict::Keep { queue: 0, uses: 0 }
        }
    }

    #[test]
    fn policy_cannot_keep_every_entry() {
        let mut store = Mini::new(1000, 10);
        (0..500).for_each(|number| _ = store.request(&mut Miser, key(number), 50, 0));
        assert!(store.bytes() <= 1000);
    }
}
