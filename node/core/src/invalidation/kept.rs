//! Marks as a node's disk has them, beside the keys there: what was invalidated stays so after a start.
//!
//! ```text
//!  record   era u64 │ floor u64 │ each mark: era u64, length u32, its word          the first has all marks, each later one what was put
//! ```
//!
//! Whoever keeps the records gets each before the invalidation is answered. When all nodes were down at once, none of them can tell the others
//! which marks there were, but all disks together can. Left out: the file.

use super::{append_marks, marks_of};
use crate::node::Node;
use dcache_engine::{KnownMarks, MarkSubject, MarksFull};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

impl Node {
    /// All marks, as the first record.
    pub fn marks_for_disk(&self) -> Vec<u8> {
        record(&self.engine().marks().all())
    }

    /// Tells the disk of marks that were put.
    pub(super) fn keep_marks(&self, subjects: &[MarkSubject], era: u64) {
        if self.marks.are_kept.load(Relaxed) {
            let marks = subjects.iter().map(|subject| (subject.clone(), era)).collect();
            self.replication().keep_marks(&record(&KnownMarks { era, floor: 0, marks }));
        }
    }

    /// From now on, or no more, the disk has all marks that there are.
    pub fn are_marks_kept(&self, are_kept: bool) {
        self.marks.are_kept.store(are_kept, Release);
    }

    pub(super) fn has_kept_marks(&self) -> bool {
        self.marks.were_kept.load(Acquire)
    }

    /// The disk has keys of this era: marks that are put from now on are newer.
    pub fn raise_era(&self, era: u64) {
        self.marks.disk_era.fetch_max(era, Relaxed);
        self.engine().marks().raise(era);
    }

    /// Takes over what the disk has, at the start and before anything else is known. False: it is of no use.
    pub fn take_kept_marks<'r>(&self, records: impl Iterator<Item = &'r [u8]>) -> bool {
        let (mut all, mut newest) = (KnownMarks::default(), BTreeMap::new());
        for record in records {
            let Some(known) = read(record) else { return false };
            (all.era, all.floor) = (all.era.max(known.era), all.floor.max(known.floor));
            for (subject, era) in known.marks {
                let kept = newest.entry(subject).or_insert(era);
                *kept = era.max(*kept);
            }
        }
        all.marks = newest.into_iter().collect();
        let merged: Result<(), MarksFull> = self.engine().marks().merge(&all, self.unix_ms());
        self.raise_era(all.era);
        self.marks.were_kept.store(merged.is_ok(), Release);
        merged.is_ok()
    }
}

fn record(known: &KnownMarks) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + 20 * known.marks.len());
    bytes.extend_from_slice(&known.era.to_le_bytes());
    bytes.extend_from_slice(&known.floor.to_le_bytes());
    append_marks(&known.marks, &mut bytes);
    bytes
}

fn read(record: &[u8]) -> Option<KnownMarks> {
    let (era, rest) = record.split_first_chunk::<8>()?;
    let (floor, rest) = rest.split_first_chunk::<8>()?;
    Some(KnownMarks { era: u64::from_le_bytes(*era), floor: u64::from_le_bytes(*floor), marks: marks_of(rest)? })
}
