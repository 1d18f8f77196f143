//! The on-disk form of invalidation records, which keeps invalidated keys from reappearing after a restart.
//!
//! The first entry of the log contains all records, and each later entry contains the new ones (`wire.rs`). The
//! persistence hook receives an entry before its invalidation is acknowledged, and also receives the records that a
//! catch-up adds. In place of the clock, an entry holds the invalidation time up to which the node had missed nothing.
//! The caller manages the file.

use super::Invalidator;
use super::catch_up::Completeness;
use super::wire::Records;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{InvalidationTarget, KnownInvalidations, MergeOptions};
use std::sync::atomic::Ordering::{Acquire, Release};

impl Invalidator<'_> {
    /// Encodes all invalidations as the first entry of a log.
    pub fn encode_all_invalidations(&self) -> Vec<u8> {
        // Read both before the records, so that neither claims a record that is not included.
        let completeness = self.completeness();
        let settled = self.engine.invalidations().settled_clock();

        let KnownInvalidations { invalidations, archived, .. } = self.engine.invalidations().all();
        let archived = if is_broken(Rule::ArchivedRecordsAreKept) { Vec::new() } else { archived };
        self.encode_log_entry([invalidations, archived].concat(), settled, Some(completeness))
    }

    /// Persists the results of a catch-up, if persistence is on. A log that cannot be read stays valid without them.
    pub(super) fn persist_invalidations(&self, records: Vec<(InvalidationTarget, u64)>, with_completeness: bool) {
        if self.invalidations.are_persisted.load(Acquire) && !self.is_invalidation_log_unreadable() {
            self.append_to_log(records, with_completeness);
        }
    }

    /// Passes new records and the current floors to the persistence hook.
    pub(super) fn append_to_log(&self, records: Vec<(InvalidationTarget, u64)>, with_completeness: bool) {
        let settled = self.engine.invalidations().settled_clock();
        let entry = self.encode_log_entry(records, settled, with_completeness.then(|| self.completeness()));
        self.replication.persist_invalidations(&entry);
    }

    /// Notes that the log could not be read at startup. The persistence hook still receives new invalidations, because
    /// the log is incomplete from then on.
    pub fn set_invalidation_log_unreadable(&self) {
        self.invalidations.is_log_unreadable.store(true, Release);
        self.set_invalidations_persisted(true);
    }

    /// Returns whether the invalidation log could not be read at startup.
    pub fn is_invalidation_log_unreadable(&self) -> bool {
        self.invalidations.is_log_unreadable.load(Acquire)
    }

    fn encode_log_entry(
        &self,
        invalidations: Vec<(InvalidationTarget, u64)>,
        logical_time: u64,
        completeness: Option<Completeness>,
    ) -> Vec<u8> {
        let (floor, prefix_floor) = self.engine.invalidations().floors();
        let known = KnownInvalidations { logical_time, floor, prefix_floor, invalidations, archived: Vec::new() };
        let mut bytes = Vec::with_capacity(32 + 20 * known.invalidations.len());
        Records { known, completeness }.encode(&mut bytes);
        bytes
    }

    /// Turns the persistence of new invalidations on or off.
    pub fn set_invalidations_persisted(&self, are_persisted: bool) {
        self.invalidations.are_persisted.store(are_persisted, Release);
    }

    /// Advances the invalidation clock to the time of keys found on disk, so that later invalidations apply to those
    /// keys. The keys are loaded only after this node has caught up.
    pub fn advance_invalidation_clock(&self, logical_time: u64) {
        self.lease.set_missing_invalidations(true);
        self.lease.hide_or_show(self.engine);
        self.engine.invalidations().raise(logical_time);
    }

    /// Loads the entries of the log. Must be called at startup, before any other invalidation is known. Returns `false`
    /// if an entry is malformed.
    pub fn load_persisted_invalidations<'r>(&self, entries: impl Iterator<Item = &'r [u8]>) -> bool {
        let mut all = KnownInvalidations::default();
        let mut completeness = None;
        for entry in entries {
            let Some(Records { known, completeness: marker }) = Records::decode(entry) else { return false };
            all.logical_time = all.logical_time.max(known.logical_time);
            all.floor = all.floor.max(known.floor);
            all.prefix_floor = all.prefix_floor.max(known.prefix_floor);
            completeness = marker.or(completeness);
            // No entry is in memory yet, so no prefix needs to be active.
            for record in known.invalidations {
                if record.0.is_tag() { all.invalidations.push(record) } else { all.archived.push(record) }
            }
        }

        self.advance_invalidation_clock(0);
        let invalidations = self.engine.invalidations();
        invalidations.merge(&all, MergeOptions::default(), self.unix_ms());
        invalidations.set_complete_until(all.logical_time);
        self.invalidations.completeness.store(completeness.unwrap_or(Completeness::INTACT).0, Release);
        true
    }
}
