//! Why reads miss: what became of the keys of one namespace in one stripe, for a sample of them.
//!
//! A sampled key that is written leaves a record of 12 bytes, and when the key goes, the record says how. A read that misses finds it
//! there: the key expired, was evicted or was deleted. Without a record it was never there, or went more than [`KNOWN_MS`] ago.
//!
//! A key is of the sample by its hash, so all of its misses are seen or none. When records of the last [`KNOWN_MS`] have no room, every
//! other key leaves the sample; each miss that is seen stands for as many as there are keys for one sampled. Counts are kept in
//! [`GROUPS`] by the key's hash: how much these differ tells how far off a sum may be.

use crate::item::TICK_MS;

/// Keys that went this long ago are still known, at least.
pub const KNOWN_MS: u64 = 30 * 60 * 1000;
const KNOWN: u32 = (KNOWN_MS / TICK_MS) as u32;

/// A key that was evicted is asked for again soon when it is within this.
const SOON: u32 = (60_000 / TICK_MS) as u32;

/// Parts of the sampled keys that are counted apart.
pub const GROUPS: usize = 16;

/// Records a namespace has in all stripes together, about, and in one of them at least.
const RECORDS: usize = 8192;
const RECORDS_LEAST: usize = 128;

/// Of the memory limit, the records of all namespaces take one part in so many at most.
const MEMORY_SHARE: u64 = 100;

/// Records that are looked through for one key.
const WAYS: usize = 8;

/// Records that a namespace begins with, whatever there is room for.
const FIRST: usize = 32;

/// A time to live is kept in units of so many ticks.
const LIFE_UNIT: u32 = 16;
const LIFE_MAX: u32 = (1 << 27) - 1;

/// Misses of sampled keys, each with its weight, so these are estimates of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissCauseCounts {
    /// Of keys that were never there, or went long ago.
    pub new: u64,
    pub expired: u64,
    pub evicted: u64,
    /// Of keys that were deleted, invalidated or flushed.
    pub deleted: u64,
    /// Keys that were evicted, and those of them that were asked for again within a minute.
    pub evictions: u64,
    pub evicted_soon: u64,
    /// Misses of expired keys that would have been hits had the keys had twice the time to live.
    pub expired_soon: u64,
}

impl MissCauseCounts {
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

/// Why reads of one namespace missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MissStats {
    /// Since the engine was made.
    pub total: MissCauseCounts,
    /// Of the last [`KNOWN_MS`] to twice that, by parts of the sampled keys.
    pub recent: [MissCauseCounts; GROUPS],
    /// Misses that were seen for those of `recent`.
    pub sampled: u64,
    /// Reads of that time, all counted.
    pub hits: u64,
    pub misses: u64,
}

impl MissStats {
    pub(crate) fn add(&mut self, other: &MissStats) {
        self.total.add(&other.total);
        self.recent.iter_mut().zip(&other.recent).for_each(|(sum, other)| sum.add(other));
        self.sampled += other.sampled;
        self.hits += other.hits;
        self.misses += other.misses;
    }
}

/// What became of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RemovalCause {
    /// It was written; if it is not there, all keys were dropped at once.
    Written = 1,
    Expired,
    Evicted,
    Deleted,
}

const CAUSE_MASK: u32 = 7;
/// It was asked for since it went.
const REQUESTED: u32 = 8;
/// Its last miss would have been a hit with twice the time to live. Then the next would not: the key would have expired meanwhile.
const SPARED: u32 = 16;
const LIFE_SHIFT: u32 = 5;

#[derive(Clone, Copy, Debug, Default)]
struct RemovalRecord {
    tag: u32,
    /// Tick at which it was written, or went.
    at: u32,
    /// [`CAUSE_MASK`], which is 0 where there is no record, the bits above, and the time to live.
    bits: u32,
}

impl RemovalRecord {
    fn cause(self) -> Option<RemovalCause> {
        [RemovalCause::Written, RemovalCause::Expired, RemovalCause::Evicted, RemovalCause::Deleted]
            .into_iter()
            .find(|cause| *cause as u32 == self.bits & CAUSE_MASK)
    }

    fn age(self, now: u32) -> u32 {
        // One that expired may be told of with a time that is not over everywhere.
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
    /// Hits and misses of the namespace when it began.
    reads: (u64, u64),
}

/// Records that a stripe of so many bytes may have for all namespaces.
pub fn record_capacity(stripe_bytes: u64) -> usize {
    usize::try_from(stripe_bytes / MEMORY_SHARE).unwrap_or(usize::MAX) / size_of::<RemovalRecord>()
}

#[derive(Debug)]
pub struct MissTracker {
    /// One key of 2^halvings leaves records. Misses are counted of one key of 2^counted: of keys that came to the sample lately there
    /// may be no record yet.
    halvings: u32,
    counted: u32,
    /// Buckets of [`WAYS`]; a power of two of them, or none.
    records: Vec<RemovalRecord>,
    records_max: usize,
    /// Number of the present period, which is [`KNOWN_MS`] long.
    period: u32,
    present: MissPeriod,
    previous: MissPeriod,
    total: MissCauseCounts,
}

impl MissTracker {
    /// For one of so many stripes.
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

    /// Whether a key is of the sample.
    #[inline]
    pub fn has(&self, hash: u64) -> bool {
        is_sampled(tag_of(hash), self.halvings)
    }

    /// A key of the sample was written that was not there; `life`: the ticks after which it expires.
    #[cold]
    pub fn written(&mut self, hash: u64, life: Option<u32>, now: u32, capacity: &mut usize) {
        let life = life.map_or(0, |ticks| ticks / LIFE_UNIT).min(LIFE_MAX);
        let spared = self.find(hash).map_or(0, |record| record.bits & SPARED);
        self.put(hash, RemovalCause::Written as u32 | spared | life << LIFE_SHIFT, now, now, capacity);
    }

    /// A key of the sample went at a tick; no fate: nobody said why. `reads`: hits and misses of the namespace.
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
            None => _ = self.find(hash).map(|record| *record = RemovalRecord::default()),
        }
        if cause == Some(RemovalCause::Evicted) && is_sampled(tag_of(hash), self.counted) {
            self.count(hash, 4, |total| &mut total.evictions);
        }
    }

    /// A read missed a key of the sample; `is_there`: past its time, but not gone yet.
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

    /// Begins the next period when its time has come.
    fn rotate(&mut self, now: u32, reads: (u64, u64)) {
        let period = now / KNOWN;
        // Clocks of two callers may differ where one period ends.
        if period == self.period || period.wrapping_add(1) == self.period {
            return;
        }
        let is_next = period == self.period.wrapping_add(1);
        let ended = std::mem::replace(&mut self.present, MissPeriod { reads, ..MissPeriod::default() });
        // Nothing was missed in a period that was not begun.
        self.previous = if is_next { ended } else { MissPeriod { reads, ..MissPeriod::default() } };
        self.period = period;
        // By now there are records of all keys that were of the sample in the last period.
        self.counted = self.halvings;
        let young = self.records.iter().filter(|record| record.cause().is_some() && record.age(now) < KNOWN).count();
        if young * 8 < self.records.len() && self.halvings > 0 {
            self.halvings -= 1;
        }
    }

    /// The records among which that of a key is; none as long as there are none at all.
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

    /// More records if there may be more; otherwise every other key leaves the sample.
    fn grow_or_thin(&mut self, capacity: &mut usize) {
        let (held, wanted) = (self.records.len(), (self.records.len() * 2).max(FIRST));
        if held == 0 || wanted <= self.records_max && wanted - held <= *capacity {
            *capacity = capacity.saturating_sub(wanted - held);
            let before = std::mem::replace(&mut self.records, vec![RemovalRecord::default(); wanted]);
            for record in before.into_iter().filter(|record| record.bits & CAUSE_MASK != 0) {
                let free = self.bucket(record.tag).iter_mut().find(|record| record.bits & CAUSE_MASK == 0);
                *free.expect("a bucket's records go to two") = record;
            }
            return;
        }
        self.halvings += 1;
        self.counted = self.counted.max(self.halvings);
        let halvings = self.halvings;
        let left = self.records.iter_mut().filter(|record| !is_sampled(record.tag, halvings));
        left.for_each(|record| *record = RemovalRecord::default());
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
        let (hits, misses) = (reads.0 - self.previous.reads.0, reads.1 - self.previous.reads.1);
        MissStats { total: self.total, recent, sampled, hits, misses }
    }
}

fn tag_of(hash: u64) -> u32 {
    hash as u32
}

/// Other bits than those that say where a key's record is.
#[inline]
fn is_sampled(tag: u32, halvings: u32) -> bool {
    tag.wrapping_mul(0x9e37_79b1) <= u32::MAX >> halvings.min(31)
}
