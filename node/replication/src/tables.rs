//! The tables in which a node finds the replication state of a partition.
//!
//! A split replaces the table, and renumbers the partitions. Earlier tables are kept without their logs, so that readers
//! need no lock, and so that a held reply can still find out whether its entry was committed.
//!
//! A request may have loaded its view before a split. It must check [`Replication::is_numbered_as`] before it trusts
//! anything that it has looked up by a partition number from that view.

use super::{Partition, Replication, due};
use dcache_cluster::metadata::SplitHistory;
use dcache_protocol::{PartitionId, SLOTS};
use dcache_state::view::View;
use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Release};

/// Number of possible partition counts.
const SIZES: usize = SLOTS.ilog2() as usize + 1;

/// The state of all partitions for one partition count.
#[derive(Debug)]
pub(super) struct Partitions {
    slot_shift: u32,
    pub list: Box<[Partition]>,
    pub due: due::Marks,
    /// The splits that have led to this count.
    pub splits: SplitHistory,
}

/// The tables that a member of a cluster has used, by the logarithm of their size.
#[derive(Debug)]
pub(super) struct Tables {
    /// The index of the current table, or [`SIZES`] if there is none.
    current: AtomicUsize,
    by_size: [OnceLock<Partitions>; SIZES],
}

impl Partitions {
    pub fn new(count: u16) -> Partitions {
        let due = due::Marks::new(count);
        let partition = |number: PartitionId| Partition {
            due: Some((due.clone(), number.index())),
            ..Partition::new(number.slots(count))
        };

        let list = (0..count).map(PartitionId).map(partition).collect();
        Partitions { slot_shift: (SLOTS / count).ilog2(), list, due, splits: SplitHistory::default() }
    }

    #[inline]
    pub fn count(&self) -> u16 {
        self.list.len() as u16
    }
}

impl Default for Tables {
    fn default() -> Tables {
        Tables { current: AtomicUsize::new(SIZES), by_size: Default::default() }
    }
}

impl Tables {
    /// Returns the current table, or `None` if the cluster is not formed.
    #[inline]
    pub fn get(&self) -> Option<&Partitions> {
        self.by_size.get(self.current.load(Acquire))?.get()
    }

    /// Returns the current or former table of `count` partitions.
    #[inline]
    pub fn with_count(&self, count: u16) -> Option<&Partitions> {
        self.by_size.get(count.trailing_zeros() as usize)?.get()
    }

    /// Makes `partitions` the current table.
    pub fn install(&self, partitions: Partitions) -> &Partitions {
        debug_assert!(self.get().is_none_or(|current| current.count() < partitions.count()), "tables only grow");

        let index = partitions.count().trailing_zeros() as usize;
        let installed = self.by_size[index].get_or_init(|| partitions);
        self.current.store(index, Release);
        installed
    }
}

impl Replication {
    /// Returns whether the partition numbers of `view` are still valid. If so, they were also for all earlier lookups.
    #[inline]
    pub fn is_numbered_as(&self, view: &View) -> bool {
        self.has_partitions(view.metadata.partitions)
    }

    /// Returns `false` if this node is in a cluster whose partition count is not `count`.
    #[inline]
    pub fn has_partitions(&self, count: u16) -> bool {
        let current = self.partitions.current.load(Acquire);
        current == count.trailing_zeros() as usize || current == SIZES
    }

    #[inline]
    pub(super) fn table(&self) -> Option<&Partitions> {
        self.partitions.get().or_else(|| self.standalone.get())
    }

    #[inline]
    pub(super) fn of_slot(&self, slot: u16) -> Option<(PartitionId, &Partition)> {
        let table = self.table()?;
        let number = slot >> table.slot_shift;
        Some((PartitionId(number), table.list.get(usize::from(number))?))
    }

    #[inline]
    pub(super) fn of(&self, number: PartitionId) -> Option<&Partition> {
        self.table()?.list.get(number.index())
    }

    /// Returns the partition that had this number during `term`, even if it has been split since.
    #[inline]
    pub(super) fn of_term(&self, number: PartitionId, term: u64) -> Option<&Partition> {
        let current = self.table()?;
        let table = match current.splits.former_count(term) {
            Some(count) => self.partitions.with_count(count)?,
            None => current,
        };
        table.list.get(number.index())
    }
}
