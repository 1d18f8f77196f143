//! Marks as a node's disk has them, beside the keys there: what was invalidated stays so after a start.
//!
//! ```text
//!  record   era u64 │ floor u64 │ each mark: era u64, length u32, its word          the first has all marks, each later one what was put
//! ```
//!
//! Whoever keeps the records gets each before the invalidation is answered. When all nodes were down at once, none of them can tell the others
//! which marks there were, but all disks together can. Left out: the file.

use super::{append_invalidations, decode_invalidations};
use crate::node::Node;
use dcache_engine::{InvalidationTarget, InvalidationsFull, KnownInvalidations};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

impl Node {
    /// All marks, as the first record.
    pub fn encode_all_invalidations(&self) -> Vec<u8> {
        record(&self.engine().invalidations().all())
    }

    /// Tells the disk of marks that were put.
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

    /// From now on, or no more, the disk has all marks that there are.
    pub fn set_invalidations_persisted(&self, are_persisted: bool) {
        self.invalidations.are_persisted.store(are_persisted, Release);
    }

    pub(super) fn has_persisted_invalidations(&self) -> bool {
        self.invalidations.were_persisted.load(Acquire)
    }

    /// The disk has keys of this era: marks that are put from now on are newer.
    pub fn advance_invalidation_clock(&self, logical_time: u64) {
        self.invalidations.persisted_clock.fetch_max(logical_time, Relaxed);
        self.engine().invalidations().raise(logical_time);
    }

    /// Takes over what the disk has, at the start and before anything else is known. False: it is of no use.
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
