//! Pins: keys whose slot is chosen by the cluster's configuration instead of the hash of their name.
//!
//! The first of these that applies to a key decides its slot:
//!
//! ```text
//! pinned database   one slot for all of its keys
//! pinned prefix     one slot for all keys with that prefix; the longest prefix wins
//! hash tag          the slot of the tag, as in Redis Cluster
//! pin rule          one slot for each text that `*` matches; the longest text before `*` wins
//! otherwise         the slot of the whole key
//! ```
//!
//! Every request looks up its key here, so lookup tables reject most keys by their first bytes.

use super::{Match, NamespaceSpec, PINNED, PinPattern, Placement};
use crate::slot::hash_tag;
use crate::{Slot, slot_in, slot_of};
use std::cmp::Reverse;

/// A key is pinned to one of the 63 nonzero multiples of this. The engine can store any key in those slots.
const SLOT_STEP: u16 = 257;
const SLOT_COUNT: u16 = 63;

/// The pinned prefixes and the pin rules of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pins {
    /// The pinned prefixes, longest first. The empty prefix stands for database 0, which is pinned through the default
    /// namespace.
    prefixes: Vec<(Box<[u8]>, Slot)>,
    /// The patterns of the pin rules, with the longest text before `*` first.
    patterns: Vec<PinPattern>,
    /// For each of the first positions in a key, whether a pinned key can have each byte there.
    leading_bytes: [[bool; 256]; 4],
}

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
    /// No pinned prefix and no pin rule.
    pub const NONE: Pins = Pins { prefixes: Vec::new(), patterns: Vec::new(), leading_bytes: [[false; 256]; 4] };

    /// Creates the table from each [`NamespaceSpec::pinned_prefix`].
    pub fn new<'a>(prefixes: impl IntoIterator<Item = &'a str>) -> Pins {
        let mut pins = Pins::NONE;
        for prefix in prefixes.into_iter().map(str::as_bytes) {
            let index = pins.prefixes.partition_point(|(other, _)| other.len() >= prefix.len());
            pins.prefixes.insert(index, (prefix.into(), pinned_slot(prefix)));
            pins.add_leading_bytes(prefix);
        }
        pins
    }

    /// Adds pin rules. Skips an invalid pattern, which the metadata never contains.
    pub fn with_rules<'a>(mut self, patterns: impl IntoIterator<Item = &'a String>) -> Pins {
        for pattern in patterns.into_iter().filter_map(|text| text.parse::<PinPattern>().ok()) {
            self.add_leading_bytes(pattern.prefix().as_bytes());

            let order = |pattern: &PinPattern| Reverse(pattern.prefix().len());
            let index = self.patterns.partition_point(|other| order(other) <= order(&pattern));
            self.patterns.insert(index, pattern);
        }
        self
    }

    /// Returns `true` if there is no pinned prefix and no pin rule.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.patterns.is_empty()
    }

    /// Returns `true` if a prefix or database 0 is pinned.
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }

    /// Returns the slot of `key` in `database`.
    #[inline]
    pub fn slot_in(&self, database: u16, key: &[u8]) -> Slot {
        if self.may_pin(key) { self.search_or_hash(database, key) } else { slot_in(database, key) }
    }

    /// Returns the slot to which a prefix or a rule pins `key`. Neither has an effect in a pinned database.
    #[inline]
    pub fn find(&self, database: u16, key: &[u8]) -> Option<Slot> {
        if self.may_pin(key) { self.search(database, key) } else { None }
    }

    /// Returns the slot of the longest pinned prefix of `key`.
    pub fn find_by_prefix(&self, database: u16, key: &[u8]) -> Option<Slot> {
        let (prefix, slot) = self.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix))?;
        (database == 0 || (!prefix.is_empty() && database & PINNED == 0)).then_some(*slot)
    }

    /// Returns the slot of `key` if neither its database nor a prefix of it is pinned.
    pub fn slot_by_name(&self, key: &[u8]) -> Slot {
        self.find_by_rule(key).unwrap_or_else(|| slot_of(key))
    }

    /// Returns whether a pin rule matches `key`, even if a hash tag or a pinned prefix decides its slot.
    pub fn has_rule_for(&self, key: &[u8]) -> bool {
        self.patterns.iter().any(|pattern| pattern.group_of(key).is_some())
    }

    /// Returns the slots of all pinned prefixes.
    pub fn prefix_slots(&self) -> impl Iterator<Item = Slot> {
        self.prefixes.iter().map(|(_, slot)| *slot)
    }

    fn add_leading_bytes(&mut self, prefix: &[u8]) {
        for (index, allowed) in self.leading_bytes.iter_mut().enumerate() {
            match prefix.get(index) {
                Some(&byte) => allowed[usize::from(byte)] = true,
                None => allowed.fill(true),
            }
        }
    }

    #[inline]
    fn may_pin(&self, key: &[u8]) -> bool {
        key.first().is_none_or(|&first| self.leading_bytes[0][usize::from(first)])
    }

    /// Never inlined, so that the common path of [`Pins::slot_in`] saves no registers for it.
    #[cold]
    #[inline(never)]
    fn search_or_hash(&self, database: u16, key: &[u8]) -> Slot {
        self.search(database, key).unwrap_or_else(|| slot_in(database, key))
    }

    #[inline(never)]
    fn search(&self, database: u16, key: &[u8]) -> Option<Slot> {
        let may_match = self.leading_bytes.iter().zip(key).all(|(allowed, &byte)| allowed[usize::from(byte)]);
        if !may_match || database & PINNED != 0 {
            return None;
        }
        self.find_by_prefix(database, key).or_else(|| self.find_by_rule(key))
    }

    fn find_by_rule(&self, key: &[u8]) -> Option<Slot> {
        let group = self.patterns.iter().find_map(|pattern| pattern.group_of(key))?;
        hash_tag(key).is_none().then(|| pinned_slot(group))
    }
}

/// Returns the slot for the keys that share the prefix or group `name`.
fn pinned_slot(name: &[u8]) -> Slot {
    Slot::new((slot_of(name).number() % SLOT_COUNT + 1) * SLOT_STEP).expect("63 steps are in range")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn pins(prefixes: &[&str], patterns: &[&str]) -> Pins {
        let patterns: Vec<String> = patterns.iter().map(ToString::to_string).collect();
        Pins::new(prefixes.iter().copied()).with_rules(&patterns)
    }

    #[test]
    fn longest_pinned_prefix_picks_a_stable_slot() {
        let pins = Pins::new(["foo", "", "foo:bar"]);
        let find = |database, key: &str| pins.find(database, key.as_bytes()).map(Slot::number);
        // Partition files depend on these numbers.
        assert_eq!([find(0, "other"), find(0, "foo:{tag}"), find(1, "foo")], [257, 6168, 6168].map(Some));
        assert_ne!(find(0, "foo:bar:1"), find(0, "foo:1"));
        assert_eq!([find(1, "other"), find(1 | PINNED, "foo")], [None; 2]);
    }

    #[test]
    fn short_prefixes_and_keys_pass_the_filter() {
        for (prefix, key) in [("", ""), ("", "x"), ("", "xy"), ("a", "a"), ("a", "az"), ("ab", "ab")] {
            assert!(Pins::new([prefix]).find(0, key.as_bytes()).is_some(), "{key:?} under {prefix:?}");
        }
        assert!(pins(&[], &["a*:"]).find(0, b"az:").is_some());
    }

    #[test]
    fn rule_gives_each_queue_a_stable_slot() {
        let pins = pins(&[], &["bull:*:"]);
        let find = |database, key: &str| pins.find(database, key.as_bytes()).map(Slot::number);

        // Partition files depend on this number.
        assert_eq!([find(0, "bull:foo:"), find(0, "bull:foo:1:lock"), find(1, "bull:foo:wait")], [Some(6168); 3]);
        assert_eq!([find(0, "bull:foo"), find(0, "bulk:foo:1"), find(1 | PINNED, "bull:foo:1")], [None; 3]);

        let slots: BTreeSet<_> = (0..1000).map(|queue| find(0, &format!("bull:queue{queue}:wait"))).collect();
        assert_eq!(slots.len(), usize::from(SLOT_COUNT));
    }

    #[test]
    fn hash_tag_wins_over_a_rule() {
        let pins = pins(&[], &["bull:*:"]);

        assert_eq!(pins.slot_in(0, b"bull:{mail}:wait"), slot_of(b"mail"));
        assert_eq!(pins.slot_in(0, b"bull:mail:{job}"), slot_of(b"job"));
        assert_eq!(pins.slot_in(0, b"bull:mail:{}"), pins.slot_in(0, b"bull:mail:wait"), "an empty tag is no tag");
    }

    #[test]
    fn pinned_prefix_wins_over_a_rule() {
        let pins = pins(&["bull:mail:", ""], &["bull:*:"]);

        assert_eq!(pins.find(1, b"bull:mail:wait"), Some(pinned_slot(b"bull:mail:")));
        assert_eq!(pins.find(0, b"bull:foo:wait"), Some(pinned_slot(b"")));
        assert_eq!(pins.find(1, b"bull:foo:wait"), Some(pinned_slot(b"foo")));
    }

    #[test]
    fn longest_matching_rule_wins() {
        let pins = pins(&[], &["bull:*:", "bull:eu:*:"]);

        assert_eq!(pins.find(0, b"bull:eu:mail:wait"), Some(pinned_slot(b"mail")));
        assert_eq!(pins.find(0, b"bull:eu:wait"), Some(pinned_slot(b"eu")));
    }
}
