//! The numbers of existing keys that a change of the namespaces or the pins would affect.

use crate::PartitionId;
use serde::{Deserialize, Serialize};

/// The keys of some partitions, counted by the effect that a change would have on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMoves {
    /// The partitions whose keys have all been counted.
    pub partitions: Vec<PartitionId>,
    /// The number of keys that would be stored elsewhere.
    pub relocated: u64,
    /// The keys by their namespaces before and after the change, including those that stay in theirs.
    pub between: Vec<KeyMove>,
}

/// The keys that are in one namespace before a change, and in the same or another one after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMove {
    /// The namespace before the change.
    pub from: String,
    /// The namespace after the change.
    pub to: String,
    /// The number of keys.
    pub keys: u64,
}

impl KeyMoves {
    /// Adds the counts of other partitions.
    pub fn add(&mut self, other: KeyMoves) {
        self.partitions.extend(other.partitions);
        self.relocated += other.relocated;
        self.between.extend(other.between);
    }

    /// Returns the number of keys that would move from one namespace to another.
    pub fn keys(&self, from: &str, to: &str) -> u64 {
        self.between.iter().filter(|counted| counted.from == from && counted.to == to).map(|counted| counted.keys).sum()
    }

    /// Returns the fraction of the keys of `from` that would be in `to`.
    pub fn share(&self, from: &str, to: &str) -> f64 {
        let all: u64 = self.between.iter().filter(|counted| counted.from == from).map(|counted| counted.keys).sum();

        self.keys(from, to) as f64 / all.max(1) as f64
    }
}
