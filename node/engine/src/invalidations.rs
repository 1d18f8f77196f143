//! Invalidations: "what has this tag and was written before is dead", and what decides about *before*.
//!
//! ```text
//!  entry   era 7, tags a b        dead if a mark of a or b has a greater era than 7
//!  mark    tag a, era 9
//! ```
//!
//! An era is a number of this node that only grows, and that each mark takes up to its own; how nodes agree on it is not said here. A
//! tagged entry gets the present one when it is written. One that is not older than the newest mark needs no look at the marks.
//!
//! Invalidations of a beginning of keys are a short list, and concern every entry. While there are any, each entry that is written gets an era; one
//! without is older than they are.
//!
//! Invalidations are forgotten when the table is half full. It is put aside then and another one begins; the sweeper (`stripe/invalid.rs`) goes over
//! all entries and gives those that live the present era. After that no living entry is older than the marks put aside, which go, and
//! whatever says that it is older is dead by the *floor*.

mod table;
mod timeline;

use crate::tags::{LOGICAL_TIME_END, TagHash, Tags, encode};
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use table::InvalidationTable;
use timeline::Timeline;

/// Most beginnings of keys that are marked at a time.
pub const PREFIXES_MAX: usize = 64;

/// Of the memory, one part in so many may be marks of tags; and so many there may be in any case.
const SHARE_OF_MEMORY: u64 = 64;
const MIN_ENTRIES: u64 = 1 << 16;

/// Invalidations stay so long at least: copies that lag behind bring older entries.
const KEPT_MS: u64 = 60_000;

/// There is no room for a mark, until old ones are forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many tags or prefixes were invalidated in the last minute")]
pub struct InvalidationsFull;

/// What a mark is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InvalidationTarget {
    Tag(TagHash),
    /// Keys of a database that begin with these bytes.
    Prefix(u16, Box<[u8]>),
    /// The same, whose entries are not dead but past their time.
    SoftTag(TagHash),
    SoftPrefix(u16, Box<[u8]>),
}

/// What marks make of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    Lives,
    /// Its time is over.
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

/// All marks of a node, as other nodes are told them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownInvalidations {
    pub logical_time: u64,
    pub floor: u64,
    pub invalidations: Vec<(InvalidationTarget, u64)>,
}

/// The marks of one node.
#[derive(Debug)]
pub struct Invalidations {
    clock: AtomicU64,
    /// Of the newest mark of a tag.
    newest: AtomicU64,
    /// Tagged entries that are older are dead.
    floor: AtomicU64,
    /// Counts how often tagged entries were hidden or shown again. Odd while they are hidden: this node may lack marks that others have.
    switches: AtomicU64,
    /// The present table and the one put aside, in turns; and the same of soft marks.
    tables: [InvalidationTable; 2],
    soft: [InvalidationTable; 2],
    has_prefixes: AtomicBool,
    prefixes: RwLock<Vec<PrefixInvalidation>>,
    /// LOCK: taken by who adds marks, before `prefixes`.
    forgetting: Mutex<Forgetting>,
    /// Invalidations that were put, ever: the sweeper goes on when there are more.
    puts: AtomicU64,
    /// LOCK: a leaf.
    timeline: RwLock<Timeline>,
    /// How long marks of prefixes and the timeline are kept: as far as any namespace looks back, [`KEPT_MS`] at least.
    kept_ms: AtomicU64,
}

/// How marks are being forgotten.
#[derive(Debug, Default)]
struct Forgetting {
    /// Which table is the present one.
    present: usize,
    turned_at_ms: u64,
    /// The other one is put aside: entries get this era in the sweeper's passes.
    aside_since: Option<u64>,
    /// By stripe, what its last pass gave entries, and when it began.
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

    /// The present era.
    pub fn clock(&self) -> u64 {
        self.clock.load(Acquire)
    }

    /// The present era, once the marks that raised it can be seen: an entry that lives after this call lived in that era.
    pub fn settled_clock(&self) -> u64 {
        let _no_insert_in_progress = self.forgetting.lock();
        self.clock()
    }

    /// An era below those of all marks that arrived at `since_ms` or later.
    pub(crate) fn logical_time_before(&self, since_ms: u64) -> u64 {
        let present = self.clock();
        self.timeline.read().lowest_since(since_ms).map_or(present, |lowest| lowest.saturating_sub(1))
    }

    /// Sets how far back any namespace looks when it judges a [`crate::Fill`].
    pub fn set_lookback(&self, ms: u64) {
        self.kept_ms.store(ms.max(KEPT_MS), Relaxed);
    }

    /// Whether anything was ever invalidated by a mark, here or where this was heard of.
    pub fn are_used(&self) -> bool {
        self.clock() > 1
    }

    /// Another node is in this era.
    pub fn raise(&self, logical_time: u64) {
        if self.clock.load(Relaxed) < logical_time {
            self.clock.fetch_max(logical_time.min(LOGICAL_TIME_END - 1), Release);
        }
    }

    /// Puts marks of an era. The answer is the present era, which no entry has that was written before: if it is above that of the marks,
    /// they are to be put again with it. `is_last`: it was asked for before.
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
        // Entries here end at once, not with the next round: one that lived on into the new era could pass its tags on to a page.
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

    /// What becomes of an entry; `key` with its database, `named`: tags that it has by its name.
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

    /// Whether tagged entries are there but not to be shown.
    #[inline]
    pub fn hides(&self) -> bool {
        self.shown_since().is_none()
    }

    /// A number that stays the same for as long as tagged entries are shown; none while they are hidden.
    #[inline]
    pub fn shown_since(&self) -> Option<u64> {
        Some(self.switches.load(Acquire)).filter(|switches| switches % 2 == 0)
    }

    /// Tagged entries are shown or not from now on: a node that others do not wait for may lack marks.
    pub fn hide(&self, hides: bool) {
        let switched = |switches: u64| ((switches % 2 == 1) != hides).then_some(switches + 1);
        _ = self.switches.fetch_update(Release, Relaxed, switched);
    }

    /// The tags of an entry that is written now.
    pub(crate) fn stamp(&self, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
        encode(self.clock(), hashes)
    }

    /// The tags of an entry that another copy wrote. What is older than the floor was looked at there, against marks forgotten here.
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

    /// The tags of an entry that lived in an era: no mark up to then ends it.
    pub fn since(&self, tags: Tags<'_>, logical_time: u64) -> Vec<u8> {
        match tags.logical_time() {
            _ if !self.are_used() => tags.bytes().to_vec(),
            Some(own) if own >= logical_time => tags.bytes().to_vec(),
            _ => encode(logical_time, tags.hashes()),
        }
    }

    /// Whether marks may be forgotten that are newer than an entry with these tags.
    pub fn is_forgotten(&self, tags: Tags<'_>) -> bool {
        tags.logical_time().is_some_and(|logical_time| logical_time < self.floor.load(Acquire))
    }

    /// Invalidations that were put, ever.
    pub(crate) fn puts(&self) -> u64 {
        self.puts.load(Acquire)
    }

    /// Invalidations there are: of tags, and of beginnings of keys.
    pub fn count(&self) -> (u64, u64) {
        (self.tables.iter().chain(&self.soft).map(InvalidationTable::count).sum(), self.prefixes.read().len() as u64)
    }

    /// The era that entries get which the sweeper finds living, if marks are to be forgotten after its pass.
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

    /// The sweeper has looked at all entries of a stripe: what it gave them ([`Invalidations::renews_to`]), and when it began.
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

    /// All there is, for a node that may lack some of it.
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

    /// Takes over what another node has. A mark that is new here ends what is here already: other copies of that are older than the mark,
    /// but of what this node alone has written it may have been ahead of the others.
    pub fn merge(&self, all: &KnownInvalidations, now_ms: u64) -> Result<(), InvalidationsFull> {
        self.merge_over(all, |_| u64::MAX, now_ms)
    }

    /// The same where the caller knows more: `own_time` is the highest era of the entries that a mark has to end here whatever its own era
    /// is. A mark that is raised without need also ends living entries that other nodes send later.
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

    /// Of a mark; 0: there is none.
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

    /// What has tags and was written until now is dead: nobody knows which marks there were.
    pub fn invalidate_all_tagged(&self) {
        let logical_time = self.clock.fetch_add(1, Release) + 1;
        self.floor.fetch_max(logical_time, Release);
        self.puts.fetch_add(1, Release);
    }
}
