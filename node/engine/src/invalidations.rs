//! Invalidation by tag, key prefix or key, using invalidation records and a logical clock.
//!
//! ```text
//!  entry    time 7, tags a b       invalid if a record for a or b has a time greater than 7
//!  record   tag a, time 9
//! ```
//!
//! Each node has a monotonic *invalidation clock*, and every invalidation record advances it to at least the record's
//! time. The node that coordinates an invalidation chooses that time, and no other node changes it, so a record that
//! arrives late or twice does no harm. A tagged entry stores the clock's value when it is written.
//!
//! | record | applies to | afterwards |
//! |---|---|---|
//! | tag | entries with the tag, until the tables are full | discarded, which raises the *floor* |
//! | prefix | all entries, for a minute and until they have been swept | retired to the archive |
//! | key | no entry in memory, because the key's primary deletes it | kept in the archive |
//!
//! While a prefix is active, every written entry stores an invalidation time. An entry without one is older than all
//! active records, and newer than all retired ones.
//!
//! When the current tag table is half full, it is set aside and a new one starts. The sweeper (`stripe/invalid.rs`)
//! then visits all entries and advances the valid ones to the time of the switch. After that, no valid entry is older
//! than the records that were set aside, so they are discarded when their table is needed again. That time becomes the
//! floor: any tagged entry older than the floor is invalid.

mod archive;
mod merge;
mod prefixes;
mod saved;
mod table;
mod timeline;
mod unsettled;

pub use merge::{KnownInvalidations, MergeOptions, Merged};
pub use saved::SavedEntry;

use crate::tags::{KeyHash, LOGICAL_TIME_END, TagHash, Tags, encode, with_item};
use archive::Archive;
use parking_lot::{Mutex, RwLock};
use prefixes::PrefixRecords;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use table::InvalidationTable;
use timeline::Timeline;
use unsettled::Unsettled;

/// Maximum number of prefixes that clients can have active at once.
pub const PREFIXES_MAX: usize = 64;

/// A tag table may have one entry of 24 bytes for this many bytes of memory, but always holds at least `MIN_ENTRIES`.
const MEMORY_PER_ENTRY: u64 = 1 << 10;
const MIN_ENTRIES: u64 = 1 << 16;

/// Minimum time for which a record applies to entries in memory, because lagging replication may still deliver older
/// entries.
const KEPT_MS: u64 = 60_000;

/// The database of the empty prefix that stands in for prefix records that this node missed and no node has any more.
const EVERY_DATABASE: u16 = u16::MAX;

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
    /// One key, in partition files only.
    Key(KeyHash),
}

/// The state of an entry according to the invalidation records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    Lives,
    /// Soft-invalidated: treated as expired.
    Stale,
    Dead,
}

/// The invalidation clock and records of one node.
#[derive(Debug)]
pub struct Invalidations {
    clock: AtomicU64,
    /// Invalidation time of the newest tag record.
    newest: AtomicU64,
    /// Tagged entries with an earlier invalidation time are invalid.
    floor: AtomicU64,
    /// Set once the floor has been raised without a sweep. It then also applies to entries that have tags derived from
    /// their names but no invalidation time.
    distrusts_untimed: AtomicBool,
    /// The invalidation time that the sweeper last began to advance valid entries to.
    renewed_to: AtomicU64,
    /// Set while this node may miss invalidations, so that its tagged entries must not be served.
    hides: AtomicBool,
    /// The value of the clock when tagged entries were last hidden.
    hidden_at: AtomicU64,
    /// The current table and the one that is set aside, which swap roles on rotation. `soft` is the equivalent for soft
    /// invalidations.
    tables: [InvalidationTable; 2],
    soft: [InvalidationTable; 2],
    has_prefixes: AtomicBool,
    /// The active prefixes. LOCK: never held together with `archive`.
    prefixes: RwLock<PrefixRecords>,
    archive: RwLock<Archive>,
    /// Invalidation time of the newest retired prefix.
    newest_retired: AtomicU64,
    /// LOCK: held while adding or discarding records; taken before `prefixes` and `archive`.
    forgetting: Mutex<Forgetting>,
    /// Number of times that records were added. The sweeper starts another pass when it changes.
    puts: AtomicU64,
    /// Number of entries removed only because of a floor, since the counter was last taken.
    unverified: AtomicU64,
    /// LOCK: a leaf lock.
    timeline: RwLock<Timeline>,
    /// Retention of active prefixes and the timeline: the longest lookback of any namespace, and at least [`KEPT_MS`].
    kept_ms: AtomicU64,
}

/// State of the table rotation that discards old records.
#[derive(Debug, Default)]
struct Forgetting {
    /// Index of the current table.
    present: usize,
    turned_at_ms: u64,
    /// The invalidation time at which the other table was set aside, if it was. The sweeper advances valid entries to
    /// this time.
    aside_since: Option<u64>,
    /// For each stripe's last sweep: the invalidation time that it advanced entries to, and its start in Unix
    /// milliseconds.
    passes: Vec<(Option<u64>, u64)>,
    unsettled: Unsettled,
}

impl InvalidationTarget {
    /// Returns the database and bytes of a prefix, and whether its invalidation is soft.
    pub fn as_prefix(&self) -> Option<(u16, &[u8], bool)> {
        match self {
            InvalidationTarget::Prefix(database, bytes) => Some((*database, bytes, false)),
            InvalidationTarget::SoftPrefix(database, bytes) => Some((*database, bytes, true)),
            _ => None,
        }
    }

    /// Returns the target as releases up to 0.3.0 know it.
    pub fn narrow(self) -> InvalidationTarget {
        match self {
            InvalidationTarget::Tag(hash) => InvalidationTarget::Tag(hash.narrow()),
            InvalidationTarget::SoftTag(hash) => InvalidationTarget::SoftTag(hash.narrow()),
            other => other,
        }
    }

    /// Returns whether the target is a tag.
    pub fn is_tag(&self) -> bool {
        matches!(self, InvalidationTarget::Tag(_) | InvalidationTarget::SoftTag(_))
    }
}

impl Invalidations {
    pub(crate) fn new(memory_bytes: u64, stripes: usize) -> Invalidations {
        let max_entries = (memory_bytes / MEMORY_PER_ENTRY).max(MIN_ENTRIES);
        Invalidations {
            clock: AtomicU64::new(1),
            newest: AtomicU64::new(0),
            floor: AtomicU64::new(0),
            distrusts_untimed: AtomicBool::new(false),
            renewed_to: AtomicU64::new(0),
            hides: AtomicBool::new(false),
            hidden_at: AtomicU64::new(0),
            tables: [InvalidationTable::new(max_entries), InvalidationTable::new(max_entries)],
            soft: [InvalidationTable::new(max_entries), InvalidationTable::new(max_entries)],
            has_prefixes: AtomicBool::new(false),
            prefixes: RwLock::default(),
            archive: RwLock::new(Archive::new(memory_bytes)),
            newest_retired: AtomicU64::new(0),
            forgetting: Mutex::new(Forgetting { passes: vec![(None, 0); stripes], ..Forgetting::default() }),
            puts: AtomicU64::new(0),
            unverified: AtomicU64::new(0),
            timeline: RwLock::default(),
            kept_ms: AtomicU64::new(KEPT_MS),
        }
    }

    /// Returns the current invalidation time.
    pub fn clock(&self) -> u64 {
        self.clock.load(Acquire)
    }

    /// Returns the invalidation time up to which this node has missed no record.
    fn complete_until(&self) -> u64 {
        let clock = self.clock();
        if self.hides() { self.hidden_at.load(Acquire) } else { clock }
    }

    /// Returns the latest invalidation time up to which all records have arrived. An entry that is valid after this
    /// call was valid at the returned time.
    pub fn settled_clock(&self) -> u64 {
        let forgetting = self.forgetting.lock();
        self.complete_until().min(forgetting.unsettled.limit())
    }

    /// Returns the latest invalidation time that a valid entry with this key and these tags may be advanced to.
    pub(crate) fn settled_clock_of(&self, database: u16, key: &[u8], tags: &[TagHash]) -> u64 {
        let forgetting = self.forgetting.lock();
        self.clock().min(forgetting.unsettled.limit_where(|target| match self.tables_of(target) {
            Some((_, hash)) => tags.iter().any(|tag| tag.matches(hash)),
            None => target.as_prefix().is_some_and(|(of, prefix, _)| of == database && key.starts_with(prefix)),
        }))
    }

    /// Stops waiting for the second round of invalidations that were abandoned long ago.
    pub fn expire_unsettled(&self, now_ms: u64) {
        if self.are_used() {
            self.forgetting.lock().unsettled.expire(now_ms);
        }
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

    /// Returns whether anything has ever been invalidated, on this node or on one whose clock it has received.
    pub fn are_used(&self) -> bool {
        self.clock() > 1
    }

    /// Advances the clock to an invalidation time received from another node.
    pub fn raise(&self, logical_time: u64) {
        if self.clock.load(Relaxed) < logical_time {
            self.clock.fetch_max(logical_time.min(LOGICAL_TIME_END - 1), Release);
        }
    }

    /// Records invalidations at a new invalidation time, which is later than that of every local entry and no earlier
    /// than `at_least`. Returns that time.
    pub fn put_next(
        &self,
        targets: &[InvalidationTarget],
        at_least: u64,
        now_ms: u64,
    ) -> Result<u64, InvalidationsFull> {
        let mut forgetting = self.forgetting.lock();
        let next = |clock: u64| at_least.max(clock + 1).min(LOGICAL_TIME_END - 1);
        let (Ok(before) | Err(before)) = self.clock.try_update(Release, Relaxed, |clock| Some(next(clock)));
        self.put_all(&mut forgetting, targets, next(before), now_ms).map(|()| next(before))
    }

    /// Records invalidations at `logical_time`, as chosen by another node or in an earlier round. Returns an
    /// invalidation time that is later than that of every entry written so far.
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
        self.put_all(&mut forgetting, targets, logical_time, now_ms)?;

        if is_last || before < logical_time {
            return Ok(logical_time);
        }

        if forgetting.unsettled.is_full() {
            return Err(InvalidationsFull);
        }
        for target in targets {
            forgetting.unsettled.expect(target, before, now_ms);
        }
        Ok(before + 1)
    }

    /// Returns whether records for `tags` and `prefixes` would leave a quarter of the room for each free.
    pub fn has_spare_room<'a>(
        &self,
        tags: impl Iterator<Item = TagHash>,
        prefixes: impl Iterator<Item = (u16, &'a [u8])>,
        is_soft: bool,
        now_ms: u64,
    ) -> bool {
        let fits = |used: usize, added: usize, room: usize| added == 0 || used + added <= room / 4 * 3;

        // A caller that is refused adds no record, so nothing else may start the rotation.
        let mut forgetting = self.forgetting.lock();
        self.rotate_when_due(&mut forgetting, now_ms);

        let table = &(if is_soft { &self.soft } else { &self.tables })[forgetting.present];
        let new_tags = tags.filter(|hash| table.covered_until(*hash) == 0).count();

        let records = self.prefixes.read();
        let active = records.records().filter(|record| record.is_direct).count();
        let is_new = |(database, bytes): &(u16, &[u8])| records.get(*database, bytes).is_none_or(|it| !it.is_direct);

        fits(table.count() as usize, new_tags, table.max_entries() as usize)
            && fits(active, prefixes.filter(is_new).count(), PREFIXES_MAX)
    }

    fn put_all(
        &self,
        forgetting: &mut Forgetting,
        targets: &[InvalidationTarget],
        logical_time: u64,
        now_ms: u64,
    ) -> Result<(), InvalidationsFull> {
        let mut result = Ok(());
        for target in targets {
            result = result.and(match (target, target.as_prefix()) {
                (_, Some(prefix)) => self.put_prefix(prefix, logical_time, now_ms),
                (InvalidationTarget::Key(_), _) => {
                    self.archive(target, logical_time);
                    Ok(())
                }
                _ => self.put_tag(forgetting.present, target, logical_time),
            });
            if !forgetting.unsettled.is_empty() {
                forgetting.unsettled.settle(target, logical_time);
            }
        }

        if targets.iter().any(|target| !matches!(target, InvalidationTarget::Key(_))) {
            self.note_arrival(logical_time, now_ms);
            self.puts.fetch_add(1, Release);
            self.rotate_when_due(forgetting, now_ms);
        }

        result
    }

    fn note_arrival(&self, logical_time: u64, now_ms: u64) {
        self.timeline.write().note(logical_time, now_ms, self.kept_ms.load(Relaxed));
    }

    /// Returns the tables and the hash of a tag, or `None` for any other target.
    fn tables_of(&self, target: &InvalidationTarget) -> Option<(&[InvalidationTable; 2], TagHash)> {
        match target {
            InvalidationTarget::Tag(hash) => Some((&self.tables, *hash)),
            InvalidationTarget::SoftTag(hash) => Some((&self.soft, *hash)),
            _ => None,
        }
    }

    fn put_tag(&self, table: usize, target: &InvalidationTarget, logical_time: u64) -> Result<(), InvalidationsFull> {
        self.newest.fetch_max(logical_time, Release);
        self.tables_of(target).map_or(Ok(()), |(tables, hash)| tables[table].put(hash, logical_time))
    }

    fn put_prefix(&self, prefix: (u16, &[u8], bool), logical_time: u64, now_ms: u64) -> Result<(), InvalidationsFull> {
        let is_full = {
            let prefixes = self.prefixes.read();
            prefixes.get(prefix.0, prefix.1).is_none_or(|record| !record.is_direct)
                && prefixes.records().filter(|record| record.is_direct).count() >= PREFIXES_MAX
        };
        if is_full {
            return Err(InvalidationsFull);
        }

        self.activate_prefix(prefix, logical_time, true, now_ms);
        Ok(())
    }

    fn activate_prefix(
        &self,
        (database, bytes, is_soft): (u16, &[u8], bool),
        logical_time: u64,
        is_direct: bool,
        now_ms: u64,
    ) {
        let mut prefixes = self.prefixes.write();
        let record = prefixes.entry(database, bytes);
        record.advance(is_soft, logical_time);
        record.put_at_ms = now_ms;
        record.is_direct |= is_direct;
        self.has_prefixes.store(true, Release);
    }

    fn archive(&self, target: &InvalidationTarget, logical_time: u64) {
        let mut archive = self.archive.write();
        archive.add(target, logical_time);
        self.newest_retired.fetch_max(archive.newest_prefix(), Release);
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
        match tags.logical_time() {
            Some(logical_time) if logical_time < self.floor.load(Acquire) => Validity::Dead,
            None if self.distrusts_untimed.load(Acquire) => Validity::Dead,
            logical_time => self.verdict_since(logical_time.unwrap_or(0), tags, named),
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
    pub(crate) fn verdict_of_prefixes(&self, database: u16, key: &[u8], tags: Tags<'_>) -> Validity {
        let logical_time = tags.logical_time().unwrap_or(0);
        let prefixes = self.prefixes.read();
        prefixes.verdict(database, key, logical_time).max(prefixes.verdict(EVERY_DATABASE, key, logical_time))
    }

    /// Counts an invalid entry that is being removed as unverified, unless a record applies to it.
    pub(crate) fn note_removal(&self, database: u16, key: &[u8], tags: Tags<'_>, named: &[TagHash]) {
        let logical_time = tags.logical_time().unwrap_or(0);
        if self.verdict_since(logical_time, tags, named) == Validity::Lives
            && self.prefixes.read().verdict(database, key, logical_time) == Validity::Lives
        {
            self.unverified.fetch_add(1, Relaxed);
        }
    }

    /// Returns the number of entries that were removed as unverified since the last call.
    pub fn take_unverified(&self) -> u64 {
        self.unverified.swap(0, Relaxed)
    }

    /// Returns whether tagged entries are currently hidden from clients.
    #[inline]
    pub fn hides(&self) -> bool {
        self.hides.load(Acquire)
    }

    /// Hides or shows tagged entries. They must be hidden while other nodes do not wait for this one, because it may
    /// miss invalidations. Must be called by one thread at a time, and before the clock is raised past such a record.
    pub fn hide(&self, hides: bool) {
        if hides != self.hides() {
            self.hidden_at.store(self.clock(), Release);
            self.hides.store(hides, Release);
        }
    }

    /// Sets the invalidation time up to which this node has missed no record, while tagged entries are hidden. Called
    /// at startup, with the time that the node's previous process had reached.
    pub fn set_complete_until(&self, logical_time: u64) {
        self.raise(logical_time);
        self.hidden_at.store(logical_time, Release);
    }

    /// Encodes tags with the current invalidation time, for an entry that is being written.
    pub(crate) fn stamp(&self, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
        encode(self.clock(), hashes)
    }

    /// Returns the invalidation time to send to other nodes with a valid entry that has none, or 0 if none is needed.
    /// The receiver may not have retired the prefixes that this node has.
    #[inline]
    pub fn newest_retired(&self) -> u64 {
        self.newest_retired.load(Acquire)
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
                with_item(encode(floor, tags.hashes()), tags.item())
            }
            _ => tags.bytes().to_vec(),
        }
    }

    /// Like [`Invalidations::admit`], but with the entry's key. Removes an invalidation time that this node does not
    /// need, and advances one that the sweeper would have advanced.
    pub(crate) fn admit_key(&self, database: u16, key: &[u8], tags: Tags<'_>, named: &[TagHash]) -> Vec<u8> {
        let Some(logical_time) = tags.logical_time() else { return tags.bytes().to_vec() };
        let by_prefixes =
            |tags| if self.has_prefixes() { self.verdict_of_prefixes(database, key, tags) } else { Validity::Lives };

        if tags.hashes().len() + named.len() == 0 {
            let is_needed = logical_time > self.newest_retired() || by_prefixes(Tags::NONE) != Validity::Lives;
            return if is_needed { tags.bytes().to_vec() } else { with_item(Vec::new(), tags.item()) };
        }

        let least = self.floor.load(Acquire).max(self.renewed_to.load(Acquire));
        if logical_time < least
            && self.verdict_since(logical_time, tags, named).max(by_prefixes(tags)) == Validity::Lives
        {
            return with_item(encode(least, tags.hashes()), tags.item());
        }
        tags.bytes().to_vec()
    }

    /// Returns the number of times that records were added.
    pub(crate) fn puts(&self) -> u64 {
        self.puts.load(Acquire)
    }

    /// Returns the number of tag records and the number of active prefixes.
    pub fn count(&self) -> (u64, u64) {
        let tags = self.tables.iter().chain(&self.soft).map(InvalidationTable::count).sum();
        (tags, self.prefixes.read().records().count() as u64)
    }

    /// Returns the invalidation time that a sweep that begins now must advance valid entries to. Returns `None` if no
    /// table is set aside, or if records up to that time may still arrive.
    pub(crate) fn renews_to(&self) -> Option<u64> {
        let aside_since = self.forgetting.lock().aside_since?;
        (aside_since <= self.settled_clock()).then(|| {
            self.renewed_to.fetch_max(aside_since, Release);
            aside_since
        })
    }

    /// Returns whether the current table should be set aside.
    fn is_rotation_due(&self, forgetting: &Forgetting, now_ms: u64) -> bool {
        now_ms.saturating_sub(forgetting.turned_at_ms) >= KEPT_MS
            && [&self.tables, &self.soft].iter().any(|tables| tables[forgetting.present].is_half_full())
    }

    fn rotate_when_due(&self, forgetting: &mut Forgetting, now_ms: u64) {
        if !self.is_rotation_due(forgetting, now_ms) {
            return;
        }

        if let Some(logical_time) = forgetting.aside_since {
            if forgetting.passes.iter().any(|(renewed_to, _)| *renewed_to != Some(logical_time)) {
                return;
            }
            self.floor.fetch_max(logical_time, Release);
            self.tables[forgetting.present ^ 1].clear();
            self.soft[forgetting.present ^ 1].clear();
        }

        forgetting.present ^= 1;
        forgetting.turned_at_ms = now_ms;
        forgetting.aside_since = Some(self.clock());
        self.puts.fetch_add(1, Release);
    }

    /// Records a completed sweep of `stripe`, and discards or retires the records that entries no longer need.
    /// `renewed_to` is the value that [`Invalidations::renews_to`] returned when the sweep began, at `begun_ms`.
    pub(crate) fn passed(&self, stripe: usize, renewed_to: Option<u64>, begun_ms: u64, now_ms: u64) {
        let mut forgetting = self.forgetting.lock();
        forgetting.passes[stripe] = (renewed_to, begun_ms);
        self.rotate_when_due(&mut forgetting, now_ms);

        if !self.has_prefixes() {
            return;
        }

        let all_begun_ms = forgetting.passes.iter().map(|(_, begun_ms)| *begun_ms).min().unwrap_or(0);
        let kept_ms = self.kept_ms.load(Relaxed);
        let is_due = |record: &prefixes::PrefixRecord| {
            record.put_at_ms < all_begun_ms && now_ms.saturating_sub(record.put_at_ms) >= kept_ms
        };

        // Archive first, so that a record is never in neither place.
        let mut due = self.prefixes.read().targets(is_due);
        due.sort_unstable_by_key(|(_, logical_time)| *logical_time);
        for (target, logical_time) in &due {
            self.archive(target, *logical_time);
        }

        let mut prefixes = self.prefixes.write();
        prefixes.remove(is_due);
        self.has_prefixes.store(!prefixes.is_empty(), Release);
    }
}
