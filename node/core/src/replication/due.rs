//! Tracks the partitions that may need background work, so that a tick does not touch the memory of the others.
//!
//! The marks of all partitions share a few cache lines. Each changes at most twice per tick, so workers rarely contend.

use super::{Partition, Partitions};
use dcache_protocol::PartitionId;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

/// One mark per partition.
pub(super) type Marks = Arc<[AtomicBool]>;

impl Partition {
    /// Sets `flag`, which is `is_busy` or `has_stale`, and marks the partition as due.
    #[inline]
    pub(super) fn raise(&self, flag: &AtomicBool) {
        flag.store(true, SeqCst);
        if let Some((marks, index)) = &self.due
            && !marks[*index].load(SeqCst)
        {
            marks[*index].store(true, SeqCst);
        }
    }
}

impl Partitions {
    /// Returns a worker's partitions that have work, and unmarks those that no longer do.
    pub(super) fn due(&self, worker: usize, workers: usize) -> impl Iterator<Item = (PartitionId, &Partition)> {
        let own = (worker..self.list.len()).step_by(workers.max(1));
        own.filter(|index| self.due[*index].load(Relaxed)).filter_map(|index| {
            let partition = &self.list[index];
            let has_work = || partition.is_busy.load(SeqCst) || partition.has_stale.load(SeqCst);
            if !has_work() {
                self.due[index].store(false, SeqCst);
                // A concurrent `raise` may still have seen the mark.
                has_work().then(|| self.due[index].store(true, SeqCst))?;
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
        for flag in [&all.list[5].is_busy, &all.list[5].has_stale] {
            all.list[5].raise(flag);
            assert_eq!([0, 1, 1].map(due), [vec![], vec![5], vec![5]]);
            flag.store(false, Relaxed);
            assert!(due(1).is_empty() && !all.due[5].load(Relaxed));
        }
    }
}
