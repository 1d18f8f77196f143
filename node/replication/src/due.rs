//! Tracks the partitions that may need background work, so that a tick does not touch the memory of the others.
//!
//! The marks of all partitions share a few cache lines. Each changes at most twice per tick, so workers rarely contend.

use super::{Partition, Partitions};
use dcache_protocol::PartitionId;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// One bit per partition.
#[derive(Clone, Debug)]
pub(super) struct Marks(Arc<[AtomicU64]>);

impl Marks {
    pub fn new(partitions: u16) -> Marks {
        Marks((0..partitions.div_ceil(64)).map(|_| AtomicU64::new(0)).collect())
    }

    #[inline]
    fn set(&self, index: usize) {
        let word = &self.0[index / 64];
        let bit = 1 << (index % 64);
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
    }

    fn clear(&self, index: usize) {
        self.0[index / 64].fetch_and(!(1 << (index % 64)), SeqCst);
    }

    /// Returns the indexes of the marked partitions, in ascending order.
    fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().enumerate().flat_map(|(number, word)| {
            let mut bits = word.load(Relaxed);
            std::iter::from_fn(move || {
                let lowest = bits.trailing_zeros() as usize;
                bits &= bits.checked_sub(1)?;
                Some(number * 64 + lowest)
            })
        })
    }
}

impl Partition {
    /// Sets one of the [`Partition::work_flags`], and marks the partition as due.
    #[inline]
    pub(super) fn raise(&self, flag: &AtomicBool) {
        flag.store(true, SeqCst);
        if let Some((marks, index)) = &self.due {
            marks.set(*index);
        }
    }

    /// Returns the flags that keep the partition due.
    fn work_flags(&self) -> [&AtomicBool; 3] {
        [&self.is_busy, &self.has_stale, &self.has_inherited]
    }
}

impl Partitions {
    /// Returns a worker's partitions that have work, and unmarks those that no longer do.
    pub(super) fn due(&self, worker: usize, workers: usize) -> impl Iterator<Item = (PartitionId, &Partition)> {
        self.due.iter().filter(move |index| index % workers.max(1) == worker).filter_map(|index| {
            let partition = &self.list[index];
            let has_work = || partition.work_flags().iter().any(|flag| flag.load(SeqCst));
            if !has_work() {
                self.due.clear(index);
                // A concurrent `raise` may still have seen the mark.
                has_work().then(|| self.due.set(index))?;
            }
            Some((PartitionId(index as u16), partition))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_is_due_until_its_work_is_done() {
        let all = Partitions::new(8);
        let due = |worker| all.due(worker, 2).map(|(number, _)| number.0).collect::<Vec<_>>();
        for flag in [&all.list[5].is_busy, &all.list[5].has_stale, &all.list[5].has_inherited] {
            all.list[5].raise(flag);
            assert_eq!([0, 1, 1].map(due), [vec![], vec![5], vec![5]]);
            flag.store(false, Relaxed);
            assert!(due(1).is_empty() && all.due.iter().next().is_none());
        }
    }

    #[test]
    fn marks_are_independent_across_words() {
        let marks = Marks::new(130);
        [129, 64, 63, 1, 0].into_iter().for_each(|index| marks.set(index));
        marks.clear(1);
        assert_eq!(marks.iter().collect::<Vec<_>>(), [0, 63, 64, 129]);
    }
}
