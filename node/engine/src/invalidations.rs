//! Invalidation by tag or key prefix, using invalidation records and a logical clock.
//!
//! ```text
//!  entry    time 7, tags a b       invalid if a record for a or b has a time greater than 7
//!  record   tag a, time 9
//! ```
//!
//! Each node has a monotonic *invalidation clock*, and every invalidation record advances it to at least the record's
//! time. How nodes agree on that time is outside this module. A tagged entry stores the clock's value when it is
//! written. An entry that is at least as new as the newest record needs no table lookup.
//!
//! Prefix invalidations are kept in a short list and can affect any entry. While the list is not empty, every written
//! entry stores an invalidation time. An entry without one is older than all records.
//!
//! Records are discarded in generations. When the current table is half full, it is retired and a new one starts. The
//! sweeper (`stripe/invalid.rs`) then visits all entries and advances the valid ones to the time of retirement. After
//! that, no valid entry is older than the retired records, so they are dropped. That time becomes the *floor*: any
//! tagged entry older than the floor is invalid.

mod table;
mod timeline;

use crate::tags::{LOGICAL_TIME_END, TagHash, Tags, encode};
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use table::InvalidationTable;
use timeline::Timeline;

/// Maximum number of prefix invalidations that are active at once.
pub const PREFIXES_MAX: usize = 64;

/// A tag table may use 1/64 of the memory limit, but always holds at least `MIN_ENTRIES`.
const SHARE_OF_MEMORY: u64 = 64;
const MIN_ENTRIES: u64 = 1 << 16;

/// Minimum retention of invalidation records, because lagging replication may still deliver older entries.
const KEPT_MS: u64 = 60_000;

/// Error returned when no invalidation record can be added until old ones are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many tags or prefixes were invalidated in the last minute")]
pub struct InvalidationsFull;

/// The entries that an invalidation applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InvalidationTarget {
    /// Entries with this tag.
    Tag(TagHash),
    /// Keys in this database that start with these bytes.
    Prefix(u16, Box<[u8]>),
    /// Entries with this tag, which become stale instead of being removed.
    SoftTag(TagHash),
    /// Keys in this database that start with these bytes. Their entries become stale instead of being removed.
    SoftPrefix(u16, Box<[u8]>),
}

/// The state of an entry according to the invalidation records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    Lives,
    /// Soft-invalidated: treated as expired.
    Stale,
    Dead,
}

#[derive(Clone, Debug)]
struct PrefixInvalidation {
    database: u16,
    bytes: Box<[u8]>,
    is_soft: bool,
    logical_time: u64,
    put_at_ms: u64,
}

/// A snapshot of a node's invalidation records, as sent to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownInvalidations {
    /// The value of the node's invalidation clock.
    pub logical_time: u64,
    /// The invalidation time below which all tagged entries are invalid.
    pub floor: u64,
    /// Each record's target and invalidation time.
    pub invalidations: Vec<(InvalidationTarget, u64)>,
}

/// The invalidation clock and records of one node.
#[derive(Debug)]
pub struct Invalidations {
    clock: AtomicU64,
    /// Invalidation time of the newest tag record.
    newest: AtomicU64,
    /// Tagged entries with an earlier invalidation time are invalid.
    floor: AtomicU64,
    /// Number of switches between showing and hiding tagged entries. Odd while they are hidden, which is when this node
    /// may be missing records that other nodes have.
    switches: AtomicU64,
    /// The current and the retired table, which swap roles on rotation. `soft` is the equivalent for soft
    /// invalidations.
    tables: [InvalidationTable; 2],
    soft: [InvalidationTable; 2],
    has_prefixes: AtomicBool,
    prefixes: RwLock<Vec<PrefixInvalidation>>,
    /// LOCK: held while adding records; taken before `prefixes`.
    forgetting: Mutex<Forgetting>,
    /// Number of times that records were added. The sweeper starts another pass when it changes.
    puts: AtomicU64,
    /// LOCK: a leaf lock.
    timeline: RwLock<Timeline>,
    /// Retention of prefix records and the timeline: the longest lookback of any namespace, and at least [`KEPT_MS`].
    kept_ms: AtomicU64,
}

/// State of the table rotation that discards old records.
#[derive(Debug, Default)]
struct Forgetting {
    /// Index of the current table.
    present: usize,
    turned_at_ms: u64,
    /// The invalidation time at which the other table was retired, if it was. The sweeper advances valid entries to
    /// this time.
    aside_since: Option<u64>,
    /// For each stripe's last sweep: the invalidation time that it advanced entries to, and its start in Unix
    /// milliseconds.
    passes: Vec<(Option<u64>, u64)>,
}

impl PrefixInvalidation {
    fn is_of(&self, database: u16, bytes: &[u8], is_soft: bool) -> bool {
        self.database == database && *self.bytes == *bytes && self.is_soft == is_soft
    }
}

impl Invalidations {
    pub(crate) fn new(memory_bytes: u64, stripes: usize) -> Invalidations {
        let max_entries = (memory_bytes / SHARE_OF_MEMORY / 16).max(MIN_ENTRIES);
        Invalidations {
            clock: AtomicU64::new(1),
            newest: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            switches: AtomicU64::new(0),
            tables: [InvalidationTable::new(max_entries), InvalidationTable::new(max_entries)],
            soft: [InvalidationTable::new(max_entries), InvalidationTable::new(max_entries)],
            has_prefixes: AtomicBool::new(false),
            prefixes: RwLock::default(),
            forgetting: Mutex::new(Forgetting { passes: vec![(None, 0); stripes], ..Forgetting::default() }),
            puts: AtomicU64::new(0),
            timeline: RwLock::default(),
            kept_ms: AtomicU64::new(KEPT_MS),
        }
    }

    /// Returns the current invalidation time.
    pub fn clock(&self) -> u64 {
        self.clock.load(Acquire)
    }

    /// Returns the current invalidation time, after waiting until the records that advanced the clock are visible. An
    /// entry that is valid after this call was valid at the returned time.
    pub fn settled_clock(&self) -> u64 {
        let _no_insert_in_progress = self.forgetting.lock();
        self.clock()
    }

    /// Returns an invalidation time earlier than that of every record that arrived at or after `since_ms`.
    pub(crate) fn logical_time_before(&self, since_ms: u64) -> u64 {
        let present = self.clock();
        self.timeline.read().lowest_since(since_ms).map_or(present, |lowest| lowest.saturating_sub(1))
    }

    /// Sets the longest time, over all namespaces, that the check of a [`crate::Fill`] looks back.
    pub fn set_lookback(&self, ms: u64) {
        self.kept_ms.store(ms.max(KEPT_MS), Relaxed);
    }

    /// Returns whether a tag or prefix has ever been invalidated, on this node or on one whose clock it has received.
    pub fn are_used(&self) -> bool {
        self.clock() > 1
    }

    /// Advances the clock to an invalidation time received from another node.
    pub fn raise(&self, logical_time: u64) {
        if self.clock.load(Relaxed) < logical_time {
            self.clock.fetch_max(logical_time.min(LOGICAL_TIME_END - 1), Release);
        }
    }

    /// Records invalidations at `logical_time`. Returns an invalidation time that is later than that of every entry
    /// written so far.
    ///
    /// If the result is greater than `logical_time`, the caller must repeat the invalidation with that time. `is_last`
    /// marks this second round.
    pub fn put(
        &self,
        targets: &[InvalidationTarget],
        logical_time: u64,
        is_last: bool,
        now_ms: u64,
    ) -> Result<u64, InvalidationsFull> {
        let logical_time = logical_time.min(LOGICAL_TIME_END - 1);
        let mut forgetting = self.forgetting.lock();
        let before = self.clock.fetch_max(logical_time, Release);
        let after = if before >= logical_time && !is_last {
            (self.clock.fetch_add(1, Release) + 1).min(LOGICAL_TIME_END - 1)
        } else {
            before.max(logical_time)
        };
        // Invalidate local entries now, not in the second round. An entry that stayed valid at the new time could pass
        // its tags on to a cached page that is built from it.
        let logical_time = if is_last { logical_time } else { after };
        let put = targets
            .iter()
            .map(|target| self.put_one(&forgetting, target, logical_time, now_ms))
            .fold(Ok(()), Result::and);
        self.puts.fetch_add(1, Release);
        self.rotate_when_due(&mut forgetting, now_ms);
        put.map(|()| after)
    }

    fn put_one(
        &self,
        forgetting: &Forgetting,
        target: &InvalidationTarget,
        logical_time: u64,
        now_ms: u64,
    ) -> Result<(), InvalidationsFull> {
        self.timeline.write().note(logical_time, now_ms, self.kept_ms.load(Relaxed));
        match target {
            InvalidationTarget::Tag(hash) => {
                self.newest.fetch_max(logical_time, Release);
                self.tables[forgetting.present].put(*hash, logical_time)
            }
            InvalidationTarget::SoftTag(hash) => {
                self.newest.fetch_max(logical_time, Release);
                self.soft[forgetting.present].put(*hash, logical_time)
            }
            InvalidationTarget::Prefix(database, bytes) => {
                self.put_prefix(*database, bytes, false, logical_time, now_ms)
            }
            InvalidationTarget::SoftPrefix(database, bytes) => {
                self.put_prefix(*database, bytes, true, logical_time, now_ms)
            }
        }
    }

    fn put_prefix(
        &self,
        database: u16,
        bytes: &[u8],
        is_soft: bool,
        logical_time: u64,
        now_ms: u64,
    ) -> Result<(), InvalidationsFull> {
        let mut prefixes = self.prefixes.write();
        if let Some(known) = prefixes.iter_mut().find(|known| known.is_of(database, bytes, is_soft)) {
            (known.logical_time, known.put_at_ms) = (known.logical_time.max(logical_time), now_ms);
            return Ok(());
        }
        if prefixes.len() >= PREFIXES_MAX {
            return Err(InvalidationsFull);
        }
        prefixes.push(PrefixInvalidation { database, bytes: bytes.into(), is_soft, logical_time, put_at_ms: now_ms });
        self.has_prefixes.store(true, Release);
        Ok(())
    }

    /// Returns the validity of an entry. `named` holds the tags derived from its key name.
    #[inline]
    pub(crate) fn verdict(&self, database: u16, key: &[u8], tags: Tags<'_>, named: &[TagHash]) -> Validity {
        match (self.verdict_of_tags(tags, named), self.has_prefixes()) {
            (Validity::Dead, _) => Validity::Dead,
            (by_tags, true) => by_tags.max(self.verdict_of_prefixes(database, key, tags)),
            (by_tags, false) => by_tags,
        }
    }

    #[inline]
    pub(crate) fn has_prefixes(&self) -> bool {
        self.has_prefixes.load(Relaxed)
    }

    fn verdict_of_tags(&self, tags: Tags<'_>, named: &[TagHash]) -> Validity {
        if tags.hashes().len() + named.len() == 0 {
            return Validity::Lives;
        }
        let logical_time = tags.logical_time().unwrap_or(0);
        match logical_time < self.floor.load(Acquire) {
            true => Validity::Dead,
            false => self.verdict_since(logical_time, tags, named),
        }
    }

    fn verdict_since(&self, logical_time: u64, tags: Tags<'_>, named: &[TagHash]) -> Validity {
        if logical_time >= self.newest.load(Acquire) {
            return Validity::Lives;
        }
        let is_invalidated = |tables: &[InvalidationTable; 2]| {
            let mut hashes = tags.hashes().chain(named.iter().copied());
            hashes.any(|hash| tables.iter().any(|table| table.logical_time_of(hash) > logical_time))
        };
        match () {
            () if is_invalidated(&self.tables) => Validity::Dead,
            () if is_invalidated(&self.soft) => Validity::Stale,
            () => Validity::Lives,
        }
    }

    #[cold]
    fn verdict_of_prefixes(&self, database: u16, key: &[u8], tags: Tags<'_>) -> Validity {
        let logical_time = tags.logical_time().unwrap_or(0);
        let prefixes = self.prefixes.read();
        let of_key = prefixes.iter().filter(|invalidation| {
            invalidation.logical_time > logical_time
                && invalidation.database == database
                && key.starts_with(&invalidation.bytes)
        });
        of_key
            .map(|invalidation| if invalidation.is_soft { Validity::Stale } else { Validity::Dead })
            .max()
            .unwrap_or(Validity::Lives)
    }

    /// Returns whether tagged entries are currently hidden from clients.
    #[inline]
    pub fn hides(&self) -> bool {
        self.shown_since().is_none()
    }

    /// Returns a token that stays the same as long as tagged entries remain visible, or `None` while they are hidden.
    #[inline]
    pub fn shown_since(&self) -> Option<u64> {
        Some(self.switches.load(Acquire)).filter(|switches| switches % 2 == 0)
    }

    /// Hides or shows tagged entries. They must be hidden while other nodes do not wait for this one, because it may
    /// miss invalidations.
    pub fn hide(&self, hides: bool) {
        let switched = |switches: u64| ((switches % 2 == 1) != hides).then_some(switches + 1);
        _ = self.switches.fetch_update(Release, Relaxed, switched);
    }

    /// Encodes tags with the current invalidation time, for an entry that is being written.
    pub(crate) fn stamp(&self, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
        encode(self.clock(), hashes)
    }

    /// Returns the tags to store for an entry received from another node.
    ///
    /// A valid entry that is older than the floor is advanced to the floor: the sender has checked it against the
    /// records that this node has discarded.
    pub(crate) fn admit(&self, tags: Tags<'_>) -> Vec<u8> {
        let floor = self.floor.load(Acquire);
        match tags.logical_time() {
            Some(logical_time)
                if logical_time < floor && self.verdict_since(logical_time, tags, &[]) == Validity::Lives =>
            {
                encode(floor, tags.hashes())
            }
            _ => tags.bytes().to_vec(),
        }
    }

    /// Returns the tags of an entry known to be valid at `logical_time`, updated so that no record up to that time
    /// invalidates it.
    pub fn since(&self, tags: Tags<'_>, logical_time: u64) -> Vec<u8> {
        match tags.logical_time() {
            _ if !self.are_used() => tags.bytes().to_vec(),
            Some(own) if own >= logical_time => tags.bytes().to_vec(),
            _ => encode(logical_time, tags.hashes()),
        }
    }

    /// Returns whether records newer than an entry with these tags may already have been discarded.
    pub fn is_forgotten(&self, tags: Tags<'_>) -> bool {
        tags.logical_time().is_some_and(|logical_time| logical_time < self.floor.load(Acquire))
    }

    /// Returns the number of times that records were added.
    pub(crate) fn puts(&self) -> u64 {
        self.puts.load(Acquire)
    }

    /// Returns the number of tag records and the number of prefix records.
    pub fn count(&self) -> (u64, u64) {
        (self.tables.iter().chain(&self.soft).map(InvalidationTable::count).sum(), self.prefixes.read().len() as u64)
    }

    /// Returns the invalidation time that the sweeper must advance valid entries to, or `None` if no retired table is
    /// waiting to be dropped.
    pub(crate) fn renews_to(&self) -> Option<u64> {
        self.forgetting.lock().aside_since
    }

    fn rotate_when_due(&self, forgetting: &mut Forgetting, now_ms: u64) {
        let is_due = now_ms.saturating_sub(forgetting.turned_at_ms) >= KEPT_MS;
        if forgetting.aside_since.is_none()
            && is_due
            && [&self.tables, &self.soft].iter().any(|tables| tables[forgetting.present].is_half_full())
        {
            forgetting.present ^= 1;
            (forgetting.turned_at_ms, forgetting.aside_since) = (now_ms, Some(self.clock()));
        }
    }

    /// Records a completed sweep of `stripe`, and discards the records that are no longer needed. `renewed_to` is the
    /// value that [`Invalidations::renews_to`] returned when the sweep began, at `begun_ms`.
    pub(crate) fn passed(&self, stripe: usize, renewed_to: Option<u64>, begun_ms: u64, now_ms: u64) {
        let mut forgetting = self.forgetting.lock();
        forgetting.passes[stripe] = (renewed_to, begun_ms);
        let is_old = now_ms.saturating_sub(forgetting.turned_at_ms) >= KEPT_MS;
        if let Some(logical_time) = forgetting.aside_since
            && is_old
            && forgetting.passes.iter().all(|(renewed_to, _)| *renewed_to == Some(logical_time))
        {
            self.floor.fetch_max(logical_time, Release);
            self.tables[forgetting.present ^ 1].clear();
            self.soft[forgetting.present ^ 1].clear();
            forgetting.aside_since = None;
        }
        if self.has_prefixes() {
            let all_begun_ms = forgetting.passes.iter().map(|(_, begun_ms)| *begun_ms).min().unwrap_or(0);
            let (mut prefixes, kept_ms) = (self.prefixes.write(), self.kept_ms.load(Relaxed));
            prefixes.retain(|invalidation| {
                invalidation.put_at_ms >= all_begun_ms || now_ms.saturating_sub(invalidation.put_at_ms) < kept_ms
            });
            self.has_prefixes.store(!prefixes.is_empty(), Release);
        }
    }

    /// Returns a snapshot of all records, for a node that may have missed some.
    pub fn all(&self) -> KnownInvalidations {
        let mut invalidations: Vec<(InvalidationTarget, u64)> = Vec::new();
        for table in &self.tables {
            table.each(|hash, logical_time| invalidations.push((InvalidationTarget::Tag(hash), logical_time)));
        }
        for table in &self.soft {
            table.each(|hash, logical_time| invalidations.push((InvalidationTarget::SoftTag(hash), logical_time)));
        }
        invalidations.extend(self.prefixes.read().iter().map(|invalidation| {
            let target = if invalidation.is_soft { InvalidationTarget::SoftPrefix } else { InvalidationTarget::Prefix };
            (target(invalidation.database, invalidation.bytes.clone()), invalidation.logical_time)
        }));
        KnownInvalidations { logical_time: self.clock(), floor: self.floor.load(Acquire), invalidations }
    }

    /// Merges another node's records into this node's.
    ///
    /// A record that is new here is advanced past the local clock, so that it invalidates every matching local entry.
    /// Replicated entries are older than the record anyway, but entries written only on this node may carry a time that
    /// is ahead of the other nodes' clocks.
    pub fn merge(&self, all: &KnownInvalidations, now_ms: u64) -> Result<(), InvalidationsFull> {
        self.merge_over(all, |_| u64::MAX, now_ms)
    }

    /// Like [`Invalidations::merge`], but with a tighter bound on how far records are advanced.
    ///
    /// `own_time` returns the latest invalidation time of the local entries that a record must invalidate regardless of
    /// its own time. Advancing a record further than necessary would also invalidate valid entries that other nodes
    /// send later.
    pub fn merge_over(
        &self,
        all: &KnownInvalidations,
        own_time: impl Fn(&InvalidationTarget) -> u64,
        now_ms: u64,
    ) -> Result<(), InvalidationsFull> {
        let mut forgetting = self.forgetting.lock();
        let before = self.clock();
        self.raise(all.logical_time);
        let mut merged = Ok(());
        for (target, logical_time) in &all.invalidations {
            if self.logical_time_of(target) < *logical_time {
                let logical_time = (*logical_time).max(own_time(target).min(before) + 1);
                self.raise(logical_time);
                merged = merged.and(self.put_one(&forgetting, target, logical_time, now_ms));
            }
        }
        self.floor.fetch_max(all.floor, Release);
        self.puts.fetch_add(1, Release);
        self.rotate_when_due(&mut forgetting, now_ms);
        merged
    }

    /// Returns the invalidation time of the record for `target`, or 0 if there is none.
    fn logical_time_of(&self, target: &InvalidationTarget) -> u64 {
        let of_tag = |tables: &[InvalidationTable; 2], hash| {
            tables.iter().map(|table| table.logical_time_of(hash)).max().unwrap_or(0)
        };
        let of_prefix = |database: u16, bytes: &[u8], is_soft| {
            let prefixes = self.prefixes.read();
            prefixes
                .iter()
                .find(|invalidation| invalidation.is_of(database, bytes, is_soft))
                .map_or(0, |invalidation| invalidation.logical_time)
        };
        match target {
            InvalidationTarget::Tag(hash) => of_tag(&self.tables, *hash),
            InvalidationTarget::SoftTag(hash) => of_tag(&self.soft, *hash),
            InvalidationTarget::Prefix(database, bytes) => of_prefix(*database, bytes, false),
            InvalidationTarget::SoftPrefix(database, bytes) => of_prefix(*database, bytes, true),
        }
    }

    /// Invalidates all tagged entries written so far. Used when invalidation records have been lost.
    pub fn invalidate_all_tagged(&self) {
        let logical_time = self.clock.fetch_add(1, Release) + 1;
        self.floor.fetch_max(logical_time, Release);
        self.puts.fetch_add(1, Release);
    }
}
