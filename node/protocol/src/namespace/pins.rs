//! Pinned prefixes: keys whose slot is determined by their prefix instead of their name.

use super::{Match, NamespaceSpec, PINNED, Placement};
use crate::{Slot, slot_in, slot_of};

/// A prefix is pinned to one of the 63 nonzero multiples of this. The engine can store any key in those slots.
const SLOT_STEP: u16 = 257;
const SLOT_COUNT: u16 = 63;

/// The pinned prefixes of a cluster, longest first. The empty prefix stands for database 0, which is pinned through the
/// default namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pins(Vec<(Box<[u8]>, Slot)>);

impl NamespaceSpec {
    /// Returns the prefix that this namespace pins, which is empty for the default namespace.
    pub fn pinned_prefix(&self) -> Option<&str> {
        match &self.matches {
            _ if self.placement != Placement::Pinned => None,
            Some(Match::Prefix(prefix)) => Some(prefix),
            Some(Match::Database(_)) => None,
            None => Some(""),
        }
    }
}

impl Pins {
    /// No pinned prefix.
    pub const NONE: Pins = Pins(Vec::new());

    /// Creates the table from each [`NamespaceSpec::pinned_prefix`].
    pub fn new<'a>(prefixes: impl IntoIterator<Item = &'a str>) -> Pins {
        let mut pins: Vec<(Box<[u8]>, Slot)> = Vec::new();
        for prefix in prefixes.into_iter().map(str::as_bytes) {
            let slot =
                Slot::new((slot_of(prefix).number() % SLOT_COUNT + 1) * SLOT_STEP).expect("63 steps are in range");
            pins.insert(pins.partition_point(|(other, _)| other.len() >= prefix.len()), (prefix.into(), slot));
        }
        Pins(pins)
    }

    /// Returns `true` if no prefix is pinned.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the slot of `key` in `database`.
    #[inline]
    pub fn slot_in(&self, database: u16, key: &[u8]) -> Slot {
        self.find(database, key).unwrap_or_else(|| slot_in(database, key))
    }

    /// Returns the slot of the longest pinned prefix of `key`. Prefixes have no effect in a pinned database.
    #[inline]
    pub fn find(&self, database: u16, key: &[u8]) -> Option<Slot> {
        if self.is_empty() { None } else { self.search(database, key) }
    }

    /// Returns the slots of all pinned prefixes.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.0.iter().map(|(_, slot)| *slot)
    }

    fn search(&self, database: u16, key: &[u8]) -> Option<Slot> {
        let (prefix, slot) = self.0.iter().find(|(prefix, _)| key.starts_with(prefix))?;
        (database == 0 || (!prefix.is_empty() && database & PINNED == 0)).then_some(*slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_pinned_prefix_picks_a_stable_slot() {
        let pins = Pins::new(["foo", "", "foo:bar"]);
        let find = |database, key: &str| pins.find(database, key.as_bytes()).map(Slot::number);
        // Partition files depend on these numbers.
        assert_eq!([find(0, "other"), find(0, "foo:{tag}"), find(1, "foo")], [257, 6168, 6168].map(Some));
        assert_ne!(find(0, "foo:bar:1"), find(0, "foo:1"));
        assert_eq!([find(1, "other"), find(1 | PINNED, "foo")], [None; 2]);
    }
}
