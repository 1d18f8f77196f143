//! Partitions: contiguous ranges of slots that are replicated and moved as a unit. Their assignment to nodes is stored
//! in the metadata.

use crate::slot::{SLOTS, Slot, SlotRange};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A partition number, from 0 to the cluster's partition count minus one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionId(pub u16);

impl PartitionId {
    /// Returns the partition number as an index.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns the partition that contains `slot`. `partitions` is the cluster's partition count and must be a power of
    /// two up to [`SLOTS`].
    pub fn of(slot: Slot, partitions: u16) -> PartitionId {
        debug_assert!(partitions.is_power_of_two() && partitions <= SLOTS);
        PartitionId(slot.number() / (SLOTS / partitions))
    }

    /// Returns the slots of this partition in a cluster with `partitions` partitions.
    pub fn slots(self, partitions: u16) -> SlotRange {
        let width = SLOTS / partitions;
        let slot = |number| Slot::new(number).expect("partition number is below the partition count");
        SlotRange { first: slot(self.0 * width), last: slot(self.0 * width + (width - 1)) }
    }

    /// Returns the partitions that hold the slots of this one after a split from `before` to `after` partitions. There
    /// are none if its number is not below `before`.
    pub fn children(self, before: u16, after: u16) -> impl Iterator<Item = PartitionId> + Clone {
        debug_assert!(before <= after, "partitions are never merged");

        let factor = after / before;
        let numbers = if self.0 < before { self.0 * factor..(self.0 + 1) * factor } else { 0..0 };
        numbers.map(PartitionId)
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04}", self.0)
    }
}

/// A fencing number for assignments. It increases with every metadata change that is visible to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A position in a partition's replication log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Seq(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_cover_every_slot_once() {
        for partitions in [1u16, 2, 1024, 16384] {
            for slot in Slot::all() {
                assert!(PartitionId::of(slot, partitions).slots(partitions).contains(slot));
            }
            let total: usize = (0..partitions).map(|p| PartitionId(p).slots(partitions).len()).sum();
            assert_eq!(total, usize::from(SLOTS));
        }
    }

    #[test]
    fn children_hold_the_slots_of_their_parent() {
        for (before, after) in [(1, 1), (1, 16384), (4, 8), (64, 1024)] {
            for parent in (0..before).map(PartitionId) {
                let slots = parent.children(before, after).map(|child| child.slots(after));
                assert_eq!(SlotRange::join(slots), [parent.slots(before)]);
            }
            assert_eq!(PartitionId(before).children(before, after).count(), 0);
        }
    }
}
