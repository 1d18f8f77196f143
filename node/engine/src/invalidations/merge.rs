//! Exports a node's invalidation records, and merges those of another node or of the node's own log.
//!
//! A merge keeps the later time of each record, so the order of merges does not matter. Floors are different: a node
//! adopts another node's floor only if the discarded records may include some that it has missed.

use super::{EVERY_DATABASE, Forgetting, InvalidationTarget, Invalidations};
use std::sync::atomic::Ordering::{Acquire, Release};

/// A snapshot of a node's invalidation records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownInvalidations {
    /// The value of the node's invalidation clock.
    pub logical_time: u64,
    /// The invalidation time up to which tag records may have been discarded.
    pub floor: u64,
    /// The invalidation time up to which prefix records may have been discarded.
    pub prefix_floor: u64,
    /// The tags and the active prefixes, each with its invalidation time.
    pub invalidations: Vec<(InvalidationTarget, u64)>,
    /// The retired prefixes and the keys, each with its invalidation time.
    pub archived: Vec<(InvalidationTarget, u64)>,
}

/// Options that describe the entries that this node already holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct MergeOptions {
    /// Whether the node may hold entries that predate the records that it has missed.
    pub holds_entries: bool,
    /// Whether a missed record is advanced past the node's own entries. This is necessary if the other nodes do not
    /// skip the clock of a node that is down.
    pub advances_records: bool,
}

/// The result of a merge.
#[derive(Debug, Default)]
pub struct Merged {
    /// The records that were new to this node.
    pub added: Vec<(InvalidationTarget, u64)>,
    /// Whether entries were invalidated because records that could apply to them are gone.
    pub has_unverified: bool,
}

impl Invalidations {
    /// Returns a snapshot of all records.
    pub fn all(&self) -> KnownInvalidations {
        // LOCK: keeps a record from moving to the archive or being discarded in the middle of the snapshot.
        let _forgetting = self.forgetting.lock();

        let mut invalidations = self.prefixes.read().targets(|_| true);
        invalidations.retain(|(target, _)| !matches!(target, InvalidationTarget::Prefix(EVERY_DATABASE, _)));
        for table in &self.tables {
            table.each(|hash, logical_time| invalidations.push((InvalidationTarget::Tag(hash), logical_time)));
        }
        for table in &self.soft {
            table.each(|hash, logical_time| invalidations.push((InvalidationTarget::SoftTag(hash), logical_time)));
        }

        let archived = self.archive.read().all();
        let (floor, prefix_floor) = self.floors();
        KnownInvalidations { logical_time: self.clock(), floor, prefix_floor, invalidations, archived }
    }

    /// Returns the invalidation times up to which tag records and prefix records may have been discarded.
    pub fn floors(&self) -> (u64, u64) {
        (self.floor.load(Acquire), self.archive.read().prefix_floor())
    }

    /// Merges a snapshot into this node's records. A tag record that does not fit raises the floor instead.
    pub fn merge(&self, theirs: &KnownInvalidations, options: MergeOptions, now_ms: u64) -> Merged {
        let mut forgetting = self.forgetting.lock();
        let complete_until = self.complete_until();
        let mut merged = Merged::default();

        self.raise(theirs.logical_time.max(theirs.floor).max(theirs.prefix_floor));
        if theirs.floor > complete_until {
            merged.has_unverified |= self.raise_floor(theirs.floor, options.holds_entries);
        }
        if theirs.prefix_floor > complete_until.max(self.archive.read().prefix_floor()) {
            self.archive.write().raise_prefix_floor(theirs.prefix_floor);
            if options.holds_entries {
                self.activate_prefix((EVERY_DATABASE, &[], false), theirs.prefix_floor, false, now_ms);
                merged.has_unverified = true;
            }
        }

        // Oldest first, so that a full archive discards the oldest records.
        let mut archived: Vec<_> = theirs.archived.iter().collect();
        archived.sort_unstable_by_key(|(_, logical_time)| *logical_time);
        for (target, logical_time) in archived {
            self.raise(*logical_time);
            let is_missed = self.logical_time_of(target) < *logical_time;
            match target.as_prefix().filter(|_| is_missed && options.holds_entries && *logical_time > complete_until) {
                Some(prefix) => self.activate_prefix(prefix, *logical_time, false, now_ms),
                None => self.archive(target, *logical_time),
            }
            merged.added.extend(is_missed.then(|| (target.clone(), *logical_time)));
            forgetting.unsettled.settle(target, *logical_time);
        }

        // Newest first, so that full tables leave out the oldest records.
        let mut active: Vec<_> = theirs.invalidations.iter().collect();
        active.sort_unstable_by_key(|(_, logical_time)| std::cmp::Reverse(*logical_time));
        for (target, logical_time) in active {
            let is_missed = self.logical_time_of(target) < *logical_time;
            let least = if is_missed && options.advances_records { complete_until + 1 } else { 0 };
            let logical_time = least.max(*logical_time);
            self.raise(logical_time);

            if let Some(prefix) = target.as_prefix() {
                // The other node may still replicate older entries, so a new process also needs the prefixes from its
                // own log. Any other node may have written entries without an invalidation time since it retired them.
                if is_missed || !options.holds_entries {
                    self.activate_prefix(prefix, logical_time, false, now_ms);
                }
            } else if is_missed && !self.store_missed_tag(&mut forgetting, target, logical_time, now_ms) {
                merged.has_unverified |= self.raise_floor(logical_time, options.holds_entries);
            }

            if is_missed {
                self.note_arrival(logical_time, now_ms);
                merged.added.push((target.clone(), logical_time));
            }
            forgetting.unsettled.settle(target, logical_time);
        }

        self.puts.fetch_add(1, Release);
        self.rotate_when_due(&mut forgetting, now_ms);
        merged
    }

    /// Stores a tag record in whichever table has room. Returns `false` if neither has.
    fn store_missed_tag(
        &self,
        forgetting: &mut Forgetting,
        target: &InvalidationTarget,
        logical_time: u64,
        now_ms: u64,
    ) -> bool {
        if self.put_tag(forgetting.present, target, logical_time).is_ok() {
            return true;
        }

        forgetting.turned_at_ms = now_ms;
        forgetting.aside_since = Some(self.clock());
        self.put_tag(forgetting.present ^ 1, target, logical_time).is_ok()
    }

    /// Returns the invalidation time up to which `target` is covered by a record or a floor.
    fn logical_time_of(&self, target: &InvalidationTarget) -> u64 {
        if let Some((tables, hash)) = self.tables_of(target) {
            return tables.iter().map(|table| table.covered_until(hash)).fold(self.floor.load(Acquire), u64::max);
        }

        let active = target.as_prefix().and_then(|(database, prefix, is_soft)| {
            self.prefixes.read().get(database, prefix).map(|record| record.time(is_soft))
        });
        self.archive.read().logical_time_of(target).max(active.unwrap_or(0))
    }

    /// Raises the floor without a sweep. Returns `true` if that may have invalidated valid entries.
    fn raise_floor(&self, floor: u64, holds_entries: bool) -> bool {
        let has_unverified = self.floor.fetch_max(floor, Release) < floor && holds_entries;
        self.distrusts_untimed.fetch_or(has_unverified, Release);
        has_unverified
    }

    /// Invalidates all tagged entries that were written before now or before `at_least`. Used when invalidation records
    /// have been lost.
    pub fn invalidate_all_tagged(&self, at_least: u64) {
        let _forgetting = self.forgetting.lock();
        let floor = at_least.max(self.clock() + 1);
        self.raise(floor);
        self.raise_floor(floor, true);
        self.puts.fetch_add(1, Release);
    }
}
