//! Tracks the causes of misses for a sample of one namespace's keys in one stripe.
//!
//! Writing a sampled key creates a 12-byte record, and removing the key stores the cause in it. A later miss looks up
//! whether the key expired, was evicted or was deleted. If there is no record, the key never existed or was removed
//! more than [`KNOWN_MS`] ago.
//!
//! Keys are sampled by hash, so either all or none of a key's misses are seen. If the records of the last [`KNOWN_MS`]
//! do not fit, the sampling rate is halved. Each sampled miss is weighted by the inverse of the rate. Counts are split
//! into [`GROUPS`] by key hash, and the variance between groups indicates the sampling error.

use crate::item::TICK_MS;

/// Minimum time for which the cause of a key's removal is remembered.
pub const KNOWN_MS: u64 = 30 * 60 * 1000;
const KNOWN: u32 = (KNOWN_MS / TICK_MS) as u32;

/// A miss within this many ticks of the key's eviction counts as `evicted_soon`.
const SOON: u32 = (60_000 / TICK_MS) as u32;

/// Number of groups into which the sampled keys are split for counting.
pub const GROUPS: usize = 16;

/// Approximate maximum number of records per namespace, across all stripes. Each stripe may have at least
/// `RECORDS_LEAST`.
const RECORDS: usize = 8192;
const RECORDS_LEAST: usize = 128;

/// The records of all namespaces may use at most 1/100 of the memory limit.
const MEMORY_SHARE: u64 = 100;

/// Associativity of the table: the number of records searched for a key.
const WAYS: usize = 8;

/// Number of records that a namespace starts with, even if the capacity is exhausted.
const FIRST: usize = 32;

/// Resolution of stored TTLs, in ticks.
const LIFE_UNIT: u32 = 16;
const LIFE_MAX: u32 = (1 << 27) - 1;

/// Estimated miss counts by cause, extrapolated from the sampled keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissCauseCounts {
    /// Misses of keys that never existed or were removed long ago.
    pub new: u64,
    /// Misses of keys that had expired.
    pub expired: u64,
    /// Misses of keys that had been evicted.
    pub evicted: u64,
    /// Misses of keys that had been deleted, invalidated or flushed.
    pub deleted: u64,
    /// Number of keys evicted.
    pub evictions: u64,
    /// Number of evicted keys that were requested again within a minute.
    pub evicted_soon: u64,
    /// Misses of expired keys that would have been hits with twice the TTL.
    pub expired_soon: u64,
}

impl MissCauseCounts {
    /// Adds the counts of `other` to these.
    pub fn add(&mut self, other: &MissCauseCounts) {
        self.new += other.new;
        self.expired += other.expired;
        self.evicted += other.evicted;
        self.deleted += other.deleted;
        self.evictions += other.evictions;
        self.evicted_soon += other.evicted_soon;
        self.expired_soon += other.expired_soon;
    }
}

/// The causes of one namespace's misses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissStats {
    /// Counts since the engine was created.
    pub total: MissCauseCounts,
    /// Counts for each group of sampled keys, over a recent window of between one and two times [`KNOWN_MS`].
    pub recent: [MissCauseCounts; GROUPS],
    /// Number of sampled misses that `recent` is based on.
    pub sampled: u64,
    /// Exact number of hits in the window of `recent`.
    pub hits: u64,
    /// Exact number of misses in the window of `recent`.
    pub misses: u64,
}

impl MissStats {
    pub(crate) fn add(&mut self, other: &MissStats) {
        self.total.add(&other.total);
        for (sum, other) in self.recent.iter_mut().zip(&other.recent) {
            sum.add(other);
        }
        self.sampled += other.sampled;
        self.hits += other.hits;
        self.misses += other.misses;
    }
}

/// The last known event for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RemovalCause {
    /// The key was written. If it is missing now, it was flushed.
    Written = 1,
    Expired,
    Evicted,
    Deleted,
}

const CAUSE_MASK: u32 = 7;
/// Flag: the key has been requested since its removal.
const REQUESTED: u32 = 8;
/// Flag: the key's last miss would have been a hit with twice the TTL. The next miss then would not, because the key
/// would have expired in between.
const SPARED: u32 = 16;
const LIFE_SHIFT: u32 = 5;

#[derive(Clone, Copy, Debug, Default)]
struct RemovalRecord {
    tag: u32,
    /// Tick at which the key was written or removed.
    at: u32,
    /// The cause ([`CAUSE_MASK`], 0 for an empty record), the `REQUESTED` and `SPARED` flags, and the TTL.
    bits: u32,
}

impl RemovalRecord {
    fn cause(self) -> Option<RemovalCause> {
        [RemovalCause::Written, RemovalCause::Expired, RemovalCause::Evicted, RemovalCause::Deleted]
            .into_iter()
            .find(|cause| *cause as u32 == self.bits & CAUSE_MASK)
    }

    fn age(self, now: u32) -> u32 {
        // An expiry time may be slightly ahead of this caller's clock, so clamp the age to 0.
        u32::try_from(now.wrapping_sub(self.at).cast_signed()).unwrap_or(0)
    }

    fn life(self) -> u32 {
        (self.bits >> LIFE_SHIFT) * LIFE_UNIT
    }
}

#[derive(Debug, Default)]
struct MissPeriod {
    counts: [[u32; 7]; GROUPS],
    sampled: u32,
    /// The namespace's hit and miss counts at the start of the period.
    reads: (u64, u64),
}

/// Returns the maximum number of records, across all namespaces, for a stripe of this size.
pub fn record_capacity(stripe_bytes: u64) -> usize {
    usize::try_from(stripe_bytes / MEMORY_SHARE).unwrap_or(usize::MAX) / size_of::<RemovalRecord>()
}

#[derive(Debug)]
pub struct MissTracker {
    /// One key in 2^`halvings` is recorded. Misses are counted for one key in 2^`counted`, because keys that recently
    /// joined the sample may have no record yet.
    halvings: u32,
    counted: u32,
    /// Buckets of [`WAYS`] records each. The number of buckets is 0 or a power of two.
    records: Vec<RemovalRecord>,
    records_max: usize,
    /// Number of the current period. Each period lasts [`KNOWN_MS`].
    period: u32,
    present: MissPeriod,
    previous: MissPeriod,
    total: MissCauseCounts,
}

impl MissTracker {
    /// Creates the tracker for one stripe of an engine with `stripes` stripes.
    pub fn new(stripes: usize) -> MissTracker {
        let most = (RECORDS / stripes.max(1)).max(RECORDS_LEAST);
        MissTracker {
            halvings: 0,
            counted: 0,
            records: Vec::new(),
            records_max: 1 << most.ilog2(),
            period: 0,
            present: MissPeriod::default(),
            previous: MissPeriod::default(),
            total: MissCauseCounts::default(),
        }
    }

    /// Returns whether a key is sampled.
    #[inline]
    pub fn has(&self, hash: u64) -> bool {
        is_sampled(tag_of(hash), self.halvings)
    }

    /// Records the write of a sampled key. `life` is its TTL in ticks.
    #[cold]
    pub fn written(&mut self, hash: u64, life: Option<u32>, now: u32, capacity: &mut usize) {
        let life = life.map_or(0, |ticks| ticks / LIFE_UNIT).min(LIFE_MAX);
        let spared = self.find(hash).map_or(0, |record| record.bits & SPARED);
        self.put(hash, RemovalCause::Written as u32 | spared | life << LIFE_SHIFT, now, now, capacity);
    }

    /// Records the removal of a sampled key at tick `at`. If the cause is `None`, the key's record is dropped. `reads`
    /// is the namespace's hit and miss counts.
    #[cold]
    pub fn went(
        &mut self,
        hash: u64,
        (cause, at): (Option<RemovalCause>, u32),
        now: u32,
        reads: (u64, u64),
        capacity: &mut usize,
    ) {
        self.rotate(now, reads);

        let before = self.find(hash).map_or(0, |record| record.bits);
        match cause {
            Some(cause) => self.put(hash, before & !(CAUSE_MASK | REQUESTED) | cause as u32, at, now, capacity),
            None => {
                if let Some(record) = self.find(hash) {
                    *record = RemovalRecord::default();
                }
            }
        }

        if cause == Some(RemovalCause::Evicted) && is_sampled(tag_of(hash), self.counted) {
            self.count(hash, 4, |total| &mut total.evictions);
        }
    }

    /// Counts a miss of a sampled key. `is_there` means that its entry has expired but is still stored.
    #[cold]
    pub fn missed(&mut self, hash: u64, is_there: bool, now: u32, reads: (u64, u64)) {
        self.rotate(now, reads);
        if !is_sampled(tag_of(hash), self.counted) {
            return;
        }

        self.present.sampled = self.present.sampled.saturating_add(1);
        let Some(found) = self.find(hash) else {
            return match is_there {
                true => self.count(hash, 1, |total| &mut total.expired),
                false => self.count(hash, 0, |total| &mut total.new),
            };
        };

        let record = *found;
        let is_first = record.bits & REQUESTED == 0;
        found.bits |= REQUESTED;

        match record.cause() {
            Some(RemovalCause::Evicted) => {
                self.count(hash, 2, |total| &mut total.evicted);
                if is_first && record.age(now) <= SOON {
                    self.count(hash, 5, |total| &mut total.evicted_soon);
                }
            }
            Some(RemovalCause::Expired) if !is_there => {
                self.count(hash, 1, |total| &mut total.expired);
                if is_first {
                    let is_spared = record.bits & SPARED == 0 && record.age(now) < record.life();
                    if let Some(found) = self.find(hash) {
                        found.bits = found.bits & !SPARED | if is_spared { SPARED } else { 0 };
                    }
                    if is_spared {
                        self.count(hash, 6, |total| &mut total.expired_soon);
                    }
                }
            }
            _ if is_there => self.count(hash, 1, |total| &mut total.expired),
            _ => self.count(hash, 3, |total| &mut total.deleted),
        }
    }

    fn count(&mut self, hash: u64, column: usize, total: fn(&mut MissCauseCounts) -> &mut u64) {
        let weight = 1u32 << self.counted;
        let count = &mut self.present.counts[(tag_of(hash) >> 28) as usize % GROUPS][column];
        *count = count.saturating_add(weight);
        *total(&mut self.total) += u64::from(weight);
    }

    /// Starts the next period if it is due.
    fn rotate(&mut self, now: u32, reads: (u64, u64)) {
        let period = now / KNOWN;
        // Callers' clocks may disagree slightly around a period boundary.
        if period == self.period || period.wrapping_add(1) == self.period {
            return;
        }

        let is_next = period == self.period.wrapping_add(1);
        let ended = std::mem::replace(&mut self.present, MissPeriod { reads, ..MissPeriod::default() });
        // If a period was skipped, it had no misses.
        self.previous = if is_next { ended } else { MissPeriod { reads, ..MissPeriod::default() } };
        self.period = period;

        // Every key that was sampled during the last period has a record by now.
        self.counted = self.halvings;
        let young = self.records.iter().filter(|record| record.cause().is_some() && record.age(now) < KNOWN).count();
        if young * 8 < self.records.len() && self.halvings > 0 {
            self.halvings -= 1;
        }
    }

    /// Returns the bucket for a key, or an empty slice if no records are allocated.
    fn bucket(&mut self, tag: u32) -> &mut [RemovalRecord] {
        let buckets = self.records.len() / WAYS;
        let first = if buckets == 0 { 0 } else { (tag as usize & (buckets - 1)) * WAYS };
        let end = self.records.len().min(first + WAYS);
        &mut self.records[first..end]
    }

    fn find(&mut self, hash: u64) -> Option<&mut RemovalRecord> {
        let tag = tag_of(hash);
        self.bucket(tag).iter_mut().find(|record| record.bits & CAUSE_MASK != 0 && record.tag == tag)
    }

    fn put(&mut self, hash: u64, bits: u32, at: u32, now: u32, capacity: &mut usize) {
        let new = RemovalRecord { tag: tag_of(hash), at, bits };
        while self.has(hash) {
            if let Some(found) = self.find(hash) {
                *found = new;
                return;
            }

            let age = |record: &RemovalRecord| if record.cause().is_none() { u32::MAX } else { record.age(now) };
            let oldest = self.bucket(new.tag).iter_mut().max_by_key(|record| age(record));
            if let Some(oldest) = oldest.filter(|oldest| age(oldest) >= KNOWN) {
                *oldest = new;
                return;
            }

            self.grow_or_thin(capacity);
        }
    }

    /// Doubles the number of records if the limits allow it. Otherwise halves the sampling rate.
    fn grow_or_thin(&mut self, capacity: &mut usize) {
        let held = self.records.len();
        let wanted = (held * 2).max(FIRST);
        if held == 0 || (wanted <= self.records_max && wanted - held <= *capacity) {
            *capacity = capacity.saturating_sub(wanted - held);
            let before = std::mem::replace(&mut self.records, vec![RemovalRecord::default(); wanted]);
            for record in before.into_iter().filter(|record| record.bits & CAUSE_MASK != 0) {
                let free = self.bucket(record.tag).iter_mut().find(|record| record.bits & CAUSE_MASK == 0);
                *free.expect("each bucket is split into two") = record;
            }
            return;
        }

        self.halvings += 1;
        self.counted = self.counted.max(self.halvings);
        for record in &mut self.records {
            if !is_sampled(record.tag, self.halvings) {
                *record = RemovalRecord::default();
            }
        }
    }

    pub fn stats(&mut self, now: u32, reads: (u64, u64)) -> MissStats {
        self.rotate(now, reads);

        let mut recent = [MissCauseCounts::default(); GROUPS];
        for period in [&self.previous, &self.present] {
            for (sum, counts) in recent.iter_mut().zip(&period.counts) {
                let [new, expired, evicted, deleted, evictions, evicted_soon, expired_soon] = counts.map(u64::from);
                sum.add(&MissCauseCounts { new, expired, evicted, deleted, evictions, evicted_soon, expired_soon });
            }
        }

        let sampled = u64::from(self.previous.sampled) + u64::from(self.present.sampled);
        let hits = reads.0 - self.previous.reads.0;
        let misses = reads.1 - self.previous.reads.1;
        MissStats { total: self.total, recent, sampled, hits, misses }
    }
}

fn tag_of(hash: u64) -> u32 {
    hash as u32
}

/// Returns whether a key is sampled. The tag is remixed so that sampling is independent of the bucket index.
#[inline]
fn is_sampled(tag: u32, halvings: u32) -> bool {
    tag.wrapping_mul(0x9e37_79b1) <= u32::MAX >> halvings.min(31)
}
