//! Adds and removes pin rules.
//!
//! A rule changes the slot of the keys that it matches, so the default rules are part of the command that forms a
//! cluster. An existing cluster never gains them by an upgrade.

use super::{ChangeRefused, Metadata};
use dcache_protocol::NodeRecord;
use dcache_protocol::level::PIN_RULES;
use dcache_protocol::namespace::{DEFAULT_PIN_RULES, PIN_RULES_MAX, PinPattern};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The patterns of a cluster's pin rules.
pub type PinRules = BTreeSet<String>;

/// Pin rules to add and to remove in one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRuleChange {
    /// The patterns to add, unless they exist.
    pub added: PinRules,
    /// The patterns to remove, if they exist.
    pub removed: PinRules,
}

/// Returns the rules for a new cluster of `nodes`: those `inherited` from a standalone node, and the default rules that
/// fit beside them. The defaults are left out if a node runs a release that does not support them.
pub fn initial_pin_rules(nodes: &[NodeRecord], inherited: PinRules) -> PinRules {
    let mut rules = inherited;
    if nodes.iter().any(|node| node.level < PIN_RULES) {
        return rules;
    }

    for (pattern, _) in DEFAULT_PIN_RULES {
        if rules.insert(pattern.into()) && check(&rules).is_err() {
            rules.remove(pattern);
        }
    }
    rules
}

impl PinRuleChange {
    /// Returns the change that turns `before` into `after`.
    pub fn between(before: &PinRules, after: &PinRules) -> PinRuleChange {
        PinRuleChange { added: after - before, removed: before - after }
    }

    /// Returns `true` if the change adds and removes nothing.
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Describes the change for the event log.
    pub(super) fn describe(&self) -> String {
        let removed = self.removed.iter().map(|pattern| format!("pin rule {pattern} removed"));
        let added = self.added.iter().map(|pattern| format!("pin rule {pattern} added"));

        removed.chain(added).collect::<Vec<_>>().join(", ")
    }
}

impl Metadata {
    pub(super) fn change_pin_rules(&mut self, change: &PinRuleChange) -> Result<(), ChangeRefused> {
        let mut rules = &self.pin_rules - &change.removed;
        rules.extend(change.added.iter().cloned());

        check(&rules).map_err(ChangeRefused::Invalid)?;
        if rules == self.pin_rules {
            return Err(ChangeRefused::NoChange);
        }

        self.pin_rules = rules;
        Ok(())
    }
}

/// Checks that every pattern is valid, and that the longest match of a key is unique.
fn check(rules: &PinRules) -> Result<(), String> {
    if rules.len() > PIN_RULES_MAX {
        return Err(format!("a cluster can have at most {PIN_RULES_MAX} pin rules"));
    }

    let mut by_prefix = BTreeMap::new();
    for text in rules {
        let pattern: PinPattern = text.parse().map_err(|why| format!("invalid pin rule {text:?}: {why}"))?;
        if let Some(other) = by_prefix.insert(pattern.prefix().to_owned(), text) {
            return Err(format!("the pin rules {other:?} and {text:?} have the same text before `*`; keep only one"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::cluster;
    use crate::metadata::{ChangeSet, Command};

    fn rules(patterns: &[&str]) -> PinRules {
        patterns.iter().map(ToString::to_string).collect()
    }

    fn add(patterns: &[&str]) -> Command {
        Command::ChangePinRules { change: PinRuleChange::between(&PinRules::new(), &rules(patterns)) }
    }

    #[test]
    fn defaults_need_support_from_every_node() {
        let mut nodes: Vec<NodeRecord> = cluster(3).nodes.into_values().collect();
        assert_eq!(initial_pin_rules(&nodes, PinRules::new()), rules(&["bq:*:", "bull:*:"]));
        assert_eq!(initial_pin_rules(&nodes, rules(&["bq:*/"])), rules(&["bq:*/", "bull:*:"]));

        nodes[2].level = PIN_RULES - 1;
        assert_eq!(initial_pin_rules(&nodes, PinRules::new()), PinRules::new());
    }

    #[test]
    fn rules_require_their_protocol_level() {
        let mut metadata = Metadata { level: PIN_RULES - 1, ..cluster(3) };
        let pin_rules = PinRuleChange::between(&PinRules::new(), &rules(&["q:*:"]));
        let declared = Command::Apply { set: Box::new(ChangeSet { pin_rules, ..ChangeSet::default() }) };

        for command in [add(&["q:*:"]), declared] {
            assert!(matches!(metadata.apply(&command, 0), Err(ChangeRefused::TooEarly(_))));
        }
    }

    #[test]
    fn invalid_or_ambiguous_rules_change_nothing() {
        let mut metadata = cluster(3);
        metadata.pin_rules = rules(&["q:*:"]);
        assert_eq!(metadata.apply(&add(&["q:*:"]), 0), Err(ChangeRefused::NoChange));

        let many: Vec<String> = (0..PIN_RULES_MAX).map(|number| format!("{number}:*:")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        for patterns in [&["r:*:", "q:*/"][..], &["r:*"], &many] {
            assert!(matches!(metadata.apply(&add(patterns), 0), Err(ChangeRefused::Invalid(_))), "{patterns:?}");
        }
        assert_eq!(metadata.pin_rules, rules(&["q:*:"]));
    }
}
