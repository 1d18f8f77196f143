//! Finds the protections that keys would lose in a change of the namespaces, although the change does not name them.
//!
//! A change *names* a protection if it sets the weaker value itself, as `--eviction lru` does. A protection that is lost
//! because a field is omitted, a namespace is deleted, or keys move to another namespace is unnamed. The server refuses
//! such a change unless the request accepts the loss.

use super::inheritance::{Inheritable, NamespaceSpecs, is_explicitly_strong, source_of};
use super::{Consistency, Match, NamespaceSpec, StrongRead, namespace_of};
use crate::persist::Persist;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A setting that protects keys from loss or from stale reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protection {
    /// Strong consistency, including the sync of the write log before every reply.
    Consistency,
    /// Confirmed reads.
    StrongRead,
    /// The minimum number of in-sync nodes.
    MinInSync,
    /// Replication.
    Replicas,
    /// The protection from eviction that `eviction` and `evict` give.
    Eviction,
    /// Persistence.
    Persist,
    /// Tag rules.
    Tags,
}

impl Protection {
    /// Returns the name as written in requests.
    pub fn name(self) -> &'static str {
        match self {
            Protection::Consistency => "consistency",
            Protection::StrongRead => "strong-read",
            Protection::MinInSync => "min-in-sync",
            Protection::Replicas => "replicas",
            Protection::Eviction => "eviction",
            Protection::Persist => "persist",
            Protection::Tags => "tags",
        }
    }
}

/// A protection that some keys would lose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionLoss {
    /// The namespace that the keys are in.
    pub from: String,
    /// The namespace that the keys would be in. It is the same as `from` unless they move.
    pub to: String,
    /// The protection.
    pub protection: Protection,
    /// The change of the setting, such as `strong -> eventual`.
    pub change: String,
}

impl fmt::Display for ProtectionLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProtectionLoss { from, to, protection, change } = self;

        match from == to {
            true => write!(f, "namespace {from}: {} {change}", protection.name()),
            false => write!(f, "keys that move from {from} to {to}: {} {change}", protection.name()),
        }
    }
}

/// The keys that are in one namespace before a change, and in the same or another one after it.
#[derive(Clone, Debug)]
pub struct Transition<'a> {
    /// The namespace before the change.
    pub from: &'a NamespaceSpec,
    /// The namespace after the change.
    pub to: &'a NamespaceSpec,
    /// The prefixes that the keys can have.
    prefixes: BTreeSet<&'a str>,
}

impl Transition<'_> {
    /// Returns whether the keys become replicated.
    pub fn gains_replicas(&self) -> bool {
        self.from.replicas == Some(0) && self.to.replicas != Some(0)
    }

    /// Returns whether the keys become replicated or unreplicated.
    pub fn changes_replication(&self) -> bool {
        (self.from.replicas == Some(0)) != (self.to.replicas == Some(0))
    }
}

/// A change of the namespaces.
#[derive(Clone, Copy, Debug)]
pub struct NamespaceChange<'a> {
    /// The namespaces before the change.
    pub before: &'a NamespaceSpecs,
    /// The namespaces after the change.
    pub after: &'a NamespaceSpecs,
}

impl<'a> NamespaceChange<'a> {
    /// Returns every pair of namespaces that a key can be in before and after the change.
    pub fn transitions(self) -> Vec<Transition<'a>> {
        let mut prefixes = BTreeSet::from([""]);
        let mut databases = BTreeSet::from([0]);
        for spec in self.before.values().chain(self.after.values()) {
            match &spec.matches {
                Some(Match::Prefix(prefix)) => _ = prefixes.insert(prefix),
                Some(Match::Database(number)) => _ = databases.insert(*number),
                None => {}
            }
        }

        // A key is classified like the longest of these prefixes that it has.
        let [before, after] = [self.before, self.after].map(|specs| specs.values().cloned().collect::<Vec<_>>());
        let mut pairs: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
        for database in databases {
            for prefix in &prefixes {
                let pair = [&before, &after].map(|specs| namespace_of(specs, database, prefix.as_bytes()));
                pairs.entry(pair).or_default().insert(prefix);
            }
        }

        let transition = |([from, to], prefixes): ([&str; 2], _)| {
            Some(Transition { from: self.before.get(from)?, to: self.after.get(to)?, prefixes })
        };
        pairs.into_iter().filter_map(transition).collect()
    }

    /// Returns the losses that the change does not name. Those of keys that move apply only if such keys exist.
    pub fn unnamed_losses(self) -> Vec<ProtectionLoss> {
        let mut losses = Vec::new();

        for transition in self.transitions() {
            let Transition { from, to, .. } = transition;
            let found = [
                (Protection::Consistency, self.lost_consistency(from, to)),
                (Protection::StrongRead, lost_confirmation(from, to)),
                (Protection::MinInSync, self.lost_min_in_sync(from, to)),
                (Protection::Replicas, self.lost_replicas(from, to)),
                (Protection::Eviction, self.lost_retention(from, to)),
                (Protection::Persist, self.lost_persistence(from, to)),
                (Protection::Tags, self.lost_tags(&transition)),
            ];

            for (protection, change) in found {
                let Some(change) = change else { continue };
                losses.push(ProtectionLoss { from: from.name.clone(), to: to.name.clone(), protection, change });
            }
        }
        losses
    }

    fn lost_consistency(self, from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
        if self.names(to, Inheritable::Consistency) {
            return None;
        }

        if from.consistency == Consistency::Strong && to.consistency == Consistency::Eventual {
            let names_stale_reads = self.sets(to, |spec| spec.required_consistency() == Some(Consistency::Eventual));
            return (!names_stale_reads).then(|| "strong -> eventual".into());
        }

        let is_logged = persist_of(self.before, from) == Persist::Log && persist_of(self.after, to) == Persist::Log;
        let loses_sync = is_explicitly_strong(self.before, from) && !is_explicitly_strong(self.after, to);
        (is_logged && loses_sync).then(|| "strong, syncing the log for every write -> strong, every second".into())
    }

    fn lost_min_in_sync(self, from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
        let [old, new] = [from, to].map(|spec| spec.min_in_sync.unwrap_or(1));
        let is_named = self.sets(to, |spec| spec.min_in_sync == Some(new));

        (new < old && !is_named).then(|| format!("{old} -> {new}"))
    }

    fn lost_replicas(self, from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
        let is_unreplicated = |spec: &NamespaceSpec| spec.replicas == Some(0);
        let is_lost = !is_unreplicated(from) && is_unreplicated(to);

        (is_lost && !self.sets(to, is_unreplicated)).then(|| "replicated -> 0".into())
    }

    fn lost_retention(self, from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
        // The keys that only the write log protects are covered by the loss of persistence.
        let persist = Some(persist_of(self.before, from));
        let is_lost = to.evictable(persist).exceeds(from.evictable(persist));

        let is_named = |setting: Inheritable| !setting.is_same(from, to) && self.names(to, setting);
        if !is_lost || is_named(Inheritable::Eviction) || is_named(Inheritable::Evict) {
            return None;
        }

        let describe = |spec: &NamespaceSpec| match spec.eviction {
            super::Eviction::None => "none".to_string(),
            policy => format!("{policy} with --evict {}", spec.evict.name()),
        };
        Some(format!("{} -> {}", describe(from), describe(to)))
    }

    fn lost_persistence(self, from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
        let old = persist_of(self.before, from);
        let new = persist_of(self.after, to);

        // Only replicated keys are written to disk while a node runs.
        let stops_writing = old.survives_crash() && from.replicas != Some(0) && to.replicas == Some(0);
        if stops_writing && !self.names(to, Inheritable::Persist) {
            return Some(format!("{old} -> none after a crash, because the keys are not replicated"));
        }

        (exposure(new) > exposure(old) && !self.names(to, Inheritable::Persist)).then(|| format!("{old} -> {new}"))
    }

    fn lost_tags(self, Transition { from, to, prefixes }: &Transition<'_>) -> Option<String> {
        // A namespace's first rules replace the inherited ones, which the operator may not have in mind.
        let source = source_of(self.after, to, Inheritable::Tags);
        let old_source = source_of(self.before, from, Inheritable::Tags);
        let edits_own_rules = source.map(|spec| &spec.name) == old_source.map(|spec| &spec.name);
        if self.names(to, Inheritable::Tags) && (edits_own_rules || to.tags.is_empty()) {
            return None;
        }

        let may_apply = |rule: &&String| {
            let literal = rule.split(['{', '*', '=']).next().unwrap_or_default();
            prefixes.iter().any(|prefix| prefix.starts_with(literal) || literal.starts_with(prefix))
        };
        let lost = from.tags.iter().filter(|rule| !to.tags.contains(rule)).filter(may_apply);
        let lost: Vec<&str> = lost.map(String::as_str).collect();

        (!lost.is_empty()).then(|| format!("{} would no longer apply", lost.join(" ")))
    }

    /// Returns whether the change sets the value that `spec` gets for `setting`, in `spec` or where it inherits it.
    fn names(self, spec: &NamespaceSpec, setting: Inheritable) -> bool {
        let Some(source) = source_of(self.after, spec, setting) else { return false };

        self.sets(source, |other| !other.inherits(setting) && setting.is_same(other, source))
    }

    /// Returns whether the change gives `spec` a property that it did not have.
    fn sets(self, spec: &NamespaceSpec, has_property: impl Fn(&NamespaceSpec) -> bool) -> bool {
        has_property(spec) && !self.before.get(&spec.name).is_some_and(has_property)
    }
}

fn lost_confirmation(from: &NamespaceSpec, to: &NamespaceSpec) -> Option<String> {
    let is_lost = from.strong_read == StrongRead::Confirm && to.strong_read == StrongRead::Lease;

    (is_lost && to.consistency == Consistency::Strong).then(|| "confirm -> lease".into())
}

fn persist_of(specs: &NamespaceSpecs, spec: &NamespaceSpec) -> Persist {
    spec.persist.or_else(|| specs.get(super::DEFAULT)?.persist).unwrap_or_default()
}

/// Returns a number that grows with the writes that `persist` can lose.
fn exposure(persist: Persist) -> u64 {
    match persist {
        Persist::Log => 0,
        Persist::Every(ms) => ms,
        Persist::Stop => u64::MAX - 1,
        Persist::Off => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::super::declaration::merge;
    use super::super::declaration::tests::{changed, declared};
    use super::*;
    use serde_json::{Value, json};

    fn jobs() -> NamespaceSpecs {
        declared(json!([
            {"name": "default", "consistency": "eventual", "evict": "all"},
            {"name": "jobs", "match": {"prefix": "job:"}, "consistency": "strong", "eviction": "none", "persist": "log",
             "tags": ["job:mail:*=mail"]},
            {"name": "two", "match": {"database": 2}, "eviction": "none"},
        ]))
    }

    fn losses(after: &NamespaceSpecs) -> Vec<String> {
        let before = jobs();
        let describe = |loss: ProtectionLoss| format!("{}>{} {}", loss.from, loss.to, loss.protection.name());

        NamespaceChange { before: &before, after }.unnamed_losses().into_iter().map(describe).collect()
    }

    fn losses_of(declaration: Value) -> Vec<String> {
        losses(&changed(&jobs(), json!([declaration])))
    }

    #[test]
    fn omitted_fields_are_unnamed_losses() {
        assert_eq!(
            losses_of(json!({"name": "jobs", "match": {"prefix": "job:"}})),
            ["jobs>jobs consistency", "jobs>jobs eviction", "jobs>jobs persist", "jobs>jobs tags"]
        );
    }

    #[test]
    fn stated_values_name_their_loss() {
        let weaker = json!({"name": "jobs", "match": {"prefix": "job:"}, "consistency": "eventual", "eviction": "lru",
            "persist": "off", "tags": ["job:*=job"], "replicas": 0});
        assert_eq!(losses_of(weaker), [""; 0]);
    }

    #[test]
    fn deletion_and_new_prefix_release_keys() {
        let released =
            ["jobs>default consistency", "jobs>default eviction", "jobs>default persist", "jobs>default tags"];
        assert_eq!(losses(&merge(&jobs(), &[], &["jobs".into()], crate::LEVEL))[..4], released);

        let moved = NamespaceSpec { matches: Some(Match::Prefix("task:".into())), ..jobs()["jobs"].clone() };
        assert_eq!(losses_of(json!(moved))[..4], released);
    }

    #[test]
    fn new_prefix_of_weaker_namespace_names_no_loss() {
        let cache = |prefix: &str| json!([{"name": "c", "match": {"prefix": prefix}, "eviction": "lru"}]);
        let before = changed(&jobs(), cache("page:"));
        let after = changed(&before, cache("job:x:"));

        let losses = NamespaceChange { before: &before, after: &after }.unnamed_losses();
        assert!(losses.iter().any(|loss| loss.from == "jobs" && loss.protection == Protection::Eviction), "{losses:?}");
    }

    #[test]
    fn unreplicated_keys_lose_the_inherited_log() {
        let nested = json!({"name": "n", "match": {"prefix": "job:x:"}, "consistency": "eventual", "replicas": 0});
        assert_eq!(losses_of(nested), ["jobs>n persist"]);
    }

    #[test]
    fn nested_namespace_loses_nothing() {
        assert_eq!(losses_of(json!({"name": "mail", "match": {"prefix": "job:mail:"}, "defaultTtlMs": 9})), [""; 0]);
    }

    #[test]
    fn prefix_takes_keys_from_a_protected_database() {
        assert_eq!(losses_of(json!({"name": "pages", "match": {"prefix": "page:"}})), ["two>pages eviction"]);
    }

    #[test]
    fn own_rules_must_not_hide_an_inherited_one() {
        let nested = |prefix: &str| json!({"name": "n", "match": {"prefix": prefix}, "tags": ["job:{id}=id:{id}"]});

        assert_eq!(losses_of(nested("job:mail:")), ["jobs>n tags"]);
        assert_eq!(losses_of(nested("job:video:")), [""; 0]);
    }

    #[test]
    fn fill_guard_does_not_name_eviction() {
        let guarded = json!({"name": "n", "match": {"prefix": "job:x:"}, "fillsMs": 1000});
        assert_eq!(losses_of(guarded), ["jobs>n eviction"]);
    }

    #[test]
    fn stale_reads_name_eventual_consistency() {
        assert_eq!(losses_of(json!({"name": "n", "match": {"prefix": "job:x:"}, "reads": "any"})), [""; 0]);
    }
}
