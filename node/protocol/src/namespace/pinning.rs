//! The settings that decide where keys are stored, and the keys that a change of them would relocate.
//!
//! No data moves when these settings change, so a change is accepted only while none of those keys exists.

use super::{DATABASES, Match, NamespaceSpec, PINNED, Pins, Placement};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The pinned namespaces and the pin rules of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pinning {
    /// The pinned prefixes. The empty prefix stands for database 0.
    pub prefixes: BTreeSet<String>,
    /// The other pinned databases.
    pub databases: BTreeSet<u16>,
    /// The patterns of the pin rules.
    pub rules: BTreeSet<String>,
}

impl Pinning {
    /// Collects the pins of `specs` and `rules`.
    pub fn new<'a>(specs: impl IntoIterator<Item = &'a NamespaceSpec>, rules: &BTreeSet<String>) -> Pinning {
        let mut pinning = Pinning { rules: rules.clone(), ..Pinning::default() };

        for spec in specs.into_iter().filter(|spec| spec.placement == Placement::Pinned) {
            match &spec.matches {
                Some(Match::Database(number)) => _ = pinning.databases.insert(*number),
                _ => pinning.prefixes.extend(spec.pinned_prefix().map(String::from)),
            }
        }
        pinning
    }

    fn pins(&self) -> Pins {
        Pins::new(self.prefixes.iter().map(String::as_str)).with_rules(&self.rules)
    }
}

/// The keys whose place, or whose protection from eviction, differs between two [`Pinning`]s.
#[derive(Clone, Debug)]
pub struct Relocated {
    before: Pins,
    after: Pins,
    /// The databases that become pinned or unpinned.
    databases: BTreeSet<u16>,
}

impl Relocated {
    /// Prepares to compare the places of keys `before` and `after` a change.
    pub fn new(before: &Pinning, after: &Pinning) -> Relocated {
        Relocated { before: before.pins(), after: after.pins(), databases: &before.databases ^ &after.databases }
    }

    /// Returns whether `key` would be stored elsewhere, or would gain or lose a pin rule. `database` is its internal
    /// number before the change.
    pub fn contains(&self, database: u16, key: &[u8]) -> bool {
        let number = database & !PINNED;
        if number >= DATABASES {
            return false;
        }

        self.databases.contains(&number)
            || self.before.slot_in(database, key) != self.after.slot_in(database, key)
            || self.before.has_rule_for(key) != self.after.has_rule_for(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_whose_place_or_rule_changes_count() {
        let before = Pinning { databases: [1].into(), ..Pinning::default() };
        let after = Pinning { databases: [1, 2].into(), rules: ["q:*:".into()].into(), ..Pinning::default() };
        let relocated = Relocated::new(&before, &after);

        assert!(relocated.contains(0, b"q:mail:1") && relocated.contains(2, b"other"));
        assert!(relocated.contains(0, b"q:{mail}:1") && relocated.contains(1 | PINNED, b"q:mail:1"));
        assert!(!relocated.contains(0, b"other") && !relocated.contains(1 | PINNED, b"other"));
    }
}
