//! The on-disk form of invalidation records, which keeps invalidated keys from reappearing after a restart.
//!
//! ```text
//!  record   invalidation clock u64 │ floor u64 │ for each invalidation: time u64, length u32, target
//! ```
//!
//! The first record on disk contains all invalidations, and each later record contains the new ones. The persistence
//! hook receives each record before the invalidation is acknowledged. After a full outage, no single node is sure to
//! know all invalidations, but all disks together contain them. The caller manages the file.

use super::{append_invalidations, decode_invalidations};
use crate::node::Node;
use dcache_engine::{InvalidationTarget, InvalidationsFull, KnownInvalidations};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

impl Node {
    /// Encodes all invalidations as the first record of a file.
    pub fn encode_all_invalidations(&self) -> Vec<u8> {
        record(&self.engine().invalidations().all())
    }

    /// Passes new invalidations to the persistence hook, if persistence is on.
    pub(super) fn persist_invalidations(&self, targets: &[InvalidationTarget], logical_time: u64) {
        if self.invalidations.are_persisted.load(Relaxed) {
            let invalidations = targets.iter().map(|target| (target.clone(), logical_time)).collect();
            self.replication().persist_invalidations(&record(&KnownInvalidations {
                logical_time,
                floor: 0,
                invalidations,
            }));
        }
    }

    /// Turns the persistence of new invalidations on or off.
    pub fn set_invalidations_persisted(&self, are_persisted: bool) {
        self.invalidations.are_persisted.store(are_persisted, Release);
    }

    pub(super) fn has_persisted_invalidations(&self) -> bool {
        self.invalidations.were_persisted.load(Acquire)
    }

    /// Advances the invalidation clock to the time of keys found on disk, so that later invalidations apply to those
    /// keys.
    pub fn advance_invalidation_clock(&self, logical_time: u64) {
        self.invalidations.persisted_clock.fetch_max(logical_time, Relaxed);
        self.engine().invalidations().raise(logical_time);
    }

    /// Loads the records from disk. Must be called at startup, before any other invalidation is known. Returns `false`
    /// if the records are malformed or do not fit.
    pub fn load_persisted_invalidations<'r>(&self, records: impl Iterator<Item = &'r [u8]>) -> bool {
        let (mut all, mut newest) = (KnownInvalidations::default(), BTreeMap::new());
        for record in records {
            let Some(known) = read(record) else { return false };
            (all.logical_time, all.floor) = (all.logical_time.max(known.logical_time), all.floor.max(known.floor));
            for (target, logical_time) in known.invalidations {
                let kept = newest.entry(target).or_insert(logical_time);
                *kept = logical_time.max(*kept);
            }
        }
        all.invalidations = newest.into_iter().collect();
        let merged: Result<(), InvalidationsFull> = self.engine().invalidations().merge(&all, self.unix_ms());
        self.advance_invalidation_clock(all.logical_time);
        self.invalidations.were_persisted.store(merged.is_ok(), Release);
        merged.is_ok()
    }
}

fn record(known: &KnownInvalidations) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + 20 * known.invalidations.len());
    bytes.extend_from_slice(&known.logical_time.to_le_bytes());
    bytes.extend_from_slice(&known.floor.to_le_bytes());
    append_invalidations(&known.invalidations, &mut bytes);
    bytes
}

fn read(record: &[u8]) -> Option<KnownInvalidations> {
    let (logical_time, rest) = record.split_first_chunk::<8>()?;
    let (floor, rest) = rest.split_first_chunk::<8>()?;
    Some(KnownInvalidations {
        logical_time: u64::from_le_bytes(*logical_time),
        floor: u64::from_le_bytes(*floor),
        invalidations: decode_invalidations(rest)?,
    })
}
