//! A map from ranges of hash slots to values.
//!
//! Unlike partition numbers, slots keep their meaning when the partitions are split. The children share their parent's
//! value until one of them is changed.

use dcache_protocol::{PartitionId, Slot, SlotRange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The range of all slots.
pub const ALL_SLOTS: SlotRange = SlotRange { first: Slot::FIRST, last: Slot::LAST };

/// Disjoint ranges of slots, each with a value. A range is keyed by its first slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMap<T>(BTreeMap<Slot, (Slot, T)>);

impl<T> Default for SlotMap<T> {
    fn default() -> SlotMap<T> {
        SlotMap(BTreeMap::new())
    }
}

impl<T: Clone> SlotMap<T> {
    /// Returns `true` if no slot has a value.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value of the range that contains all of `slots`.
    pub fn get(&self, slots: SlotRange) -> Option<&T> {
        let (_, (last, value)) = self.0.range(..=slots.first).next_back()?;
        (*last >= slots.last).then_some(value)
    }

    /// Returns whether any of `slots` has a value.
    pub fn overlaps(&self, slots: SlotRange) -> bool {
        self.0.range(..=slots.last).next_back().is_some_and(|(_, (last, _))| *last >= slots.first)
    }

    /// Replaces the values of `slots`.
    pub fn insert(&mut self, slots: SlotRange, value: T) {
        self.remove(slots);
        self.0.insert(slots.first, (slots.last, value));
    }

    /// Removes the values of `slots`.
    pub fn remove(&mut self, slots: SlotRange) {
        self.cut_around(slots);

        while let Some((&first, _)) = self.0.range(slots.first..=slots.last).next() {
            self.0.remove(&first);
        }
    }

    /// Iterates over the values of `slots`, which are no longer shared with other slots.
    pub fn values_in(&mut self, slots: SlotRange) -> impl Iterator<Item = &mut T> {
        self.cut_around(slots);
        self.0.range_mut(slots.first..=slots.last).map(|(_, (_, value))| value)
    }

    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (SlotRange, &T)> {
        self.0.iter().map(|(first, (last, value))| (SlotRange { first: *first, last: *last }, value))
    }

    /// Iterates over the values, once for each range.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.values().map(|(_, value)| value)
    }

    /// Keeps only the ranges for which `is_kept` returns `true`.
    pub fn retain(&mut self, mut is_kept: impl FnMut(&mut T) -> bool) {
        self.0.retain(|_, (_, value)| is_kept(value));
    }

    /// Returns whether every range consists of whole partitions. If not, `count` is from before a split.
    pub fn fits(&self, count: u16) -> bool {
        let is_whole = |slots: SlotRange| {
            let [first, last] = [slots.first, slots.last].map(|slot| PartitionId::of(slot, count).slots(count));
            first.first == slots.first && last.last == slots.last
        };

        self.iter().all(|(slots, _)| count > 0 && is_whole(slots))
    }

    /// Returns the value of each of `count` partitions that has one, or `None` if the ranges do not [fit](Self::fits).
    pub fn by_partition(&self, count: u16) -> Option<BTreeMap<PartitionId, T>> {
        if !self.fits(count) {
            return None;
        }

        let mut values = BTreeMap::new();
        for (slots, value) in self.iter() {
            let numbers = PartitionId::of(slots.first, count).0..=PartitionId::of(slots.last, count).0;
            values.extend(numbers.map(|number| (PartitionId(number), value.clone())));
        }
        Some(values)
    }

    /// Divides the ranges that extend beyond either end of `slots`.
    fn cut_around(&mut self, slots: SlotRange) {
        self.cut_before(slots.first);
        if let Some(next) = Slot::new(slots.last.number() + 1) {
            self.cut_before(next);
        }
    }

    fn cut_before(&mut self, slot: Slot) {
        let Some((_, (last, value))) = self.0.range_mut(..slot).next_back().filter(|(_, (last, _))| *last >= slot)
        else {
            return;
        };

        let rest = (*last, value.clone());
        *last = Slot::new(slot.number() - 1).expect("the range starts before this slot");
        self.0.insert(slot, rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(map: &SlotMap<char>, count: u16) -> Option<String> {
        let values = map.by_partition(count)?;
        Some((0..count).map(|number| values.get(&PartitionId(number)).unwrap_or(&'.')).collect())
    }

    #[test]
    fn children_share_a_value_until_one_changes() {
        let mut map = SlotMap::default();
        map.insert(PartitionId(0).slots(2), 'a');
        assert_eq!(values(&map, 8).as_deref(), Some("aaaa...."));

        map.insert(PartitionId(1).slots(8), 'b');
        map.remove(PartitionId(2).slots(8));
        assert_eq!(values(&map, 8).as_deref(), Some("ab.a...."));
        assert_eq!(values(&map, 4), None);
        assert_eq!(map.get(PartitionId(0).slots(4)), None);
        assert!(map.overlaps(PartitionId(1).slots(4)) && !map.overlaps(PartitionId(2).slots(8)));

        for value in map.values_in(PartitionId(7).slots(16)) {
            *value = 'c';
        }
        assert_eq!(values(&map, 16).as_deref(), Some("aabb..ac........"));

        map.insert(ALL_SLOTS, 'd');
        assert_eq!(values(&map, 1).as_deref(), Some("d"));
    }
}
