//! The copy-on-write partition table of the metadata.
//!
//! Every metadata change creates a new state but touches only a few of about a thousand partitions. A clone therefore
//! shares each entry with the original until one of them modifies it.

use crate::failover::Configuration;
use serde::{Deserialize, Serialize};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// The configuration of each partition, indexed by partition number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Configurations(#[serde(with = "crate::placement::runs")] Vec<Arc<Configuration>>);

impl Configurations {
    /// Returns the number of partitions.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the table has no partitions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the configuration at `index`, or `None` if it is out of range.
    pub fn get(&self, index: usize) -> Option<&Configuration> {
        self.0.get(index).map(|entry| &**entry)
    }

    /// Returns the configuration at `index` for modification, cloning it first if it is shared.
    pub fn get_mut(&mut self, index: usize) -> Option<&mut Configuration> {
        self.0.get_mut(index).map(Arc::make_mut)
    }

    /// Iterates over the configurations in partition order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Configuration> + ExactSizeIterator + Clone {
        self.0.iter().map(|entry| &**entry)
    }

    /// Iterates mutably over the configurations, cloning each one that is shared.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Configuration> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    /// Iterates mutably over the configurations that satisfy `filter`. The others stay shared.
    pub fn filter_mut(&mut self, filter: impl Fn(&Configuration) -> bool) -> impl Iterator<Item = &mut Configuration> {
        self.0.iter_mut().filter(move |entry| filter(entry)).map(Arc::make_mut)
    }

    /// Returns whether both tables have the same entry at `index`. This usually takes only a pointer comparison.
    pub fn is_same(&self, other: &Configurations, index: usize) -> bool {
        match (self.0.get(index), other.0.get(index)) {
            (Some(own), Some(theirs)) => Arc::ptr_eq(own, theirs) || own == theirs,
            (own, theirs) => own.is_none() && theirs.is_none(),
        }
    }
}

impl<'a> IntoIterator for &'a Configurations {
    type Item = &'a Configuration;
    type IntoIter =
        std::iter::Map<std::slice::Iter<'a, Arc<Configuration>>, fn(&'a Arc<Configuration>) -> &'a Configuration>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter().map(|entry| &**entry)
    }
}

impl Index<usize> for Configurations {
    type Output = Configuration;

    fn index(&self, index: usize) -> &Configuration {
        &self.0[index]
    }
}

impl IndexMut<usize> for Configurations {
    fn index_mut(&mut self, index: usize) -> &mut Configuration {
        Arc::make_mut(&mut self.0[index])
    }
}

impl FromIterator<Configuration> for Configurations {
    fn from_iter<I: IntoIterator<Item = Configuration>>(entries: I) -> Configurations {
        Configurations(entries.into_iter().map(Arc::new).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::NodeId;

    fn held_by(node: u64) -> Configuration {
        Configuration::new(vec![NodeId(node)])
    }

    #[test]
    fn clones_share_unchanged_entries() {
        let before: Configurations = (0..4).map(held_by).collect();
        let mut after = before.clone();
        after[2] = held_by(9);
        *after.get_mut(3).expect("the table has four entries") = held_by(3);
        assert_eq!((&before[2], &after[2]), (&held_by(2), &held_by(9)));
        assert!(before.get(4).is_none() && after.get_mut(4).is_none());
        let same: Vec<bool> = (0..5).map(|index| before.is_same(&after, index)).collect();
        assert_eq!(same, [true, true, false, true, true]);
        assert!(Arc::ptr_eq(&before.0[1], &after.0[1]) && !Arc::ptr_eq(&before.0[3], &after.0[3]));
    }
}
