//! Inheritance: the settings that a namespace takes from the namespace that encloses it.
//!
//! ```text
//! prefix shop:cart: ──► prefix shop: ──► default ──► NamespaceSpec::initial()
//!                          database 3 ──┘
//! ```
//!
//! A [`NamespaceSpec`] always holds the values in effect, so the data path never follows this chain. [`resolve`] copies
//! them down after every change. It is part of applying a Raft command, so every release must reach the same result.
//!
//! A namespace that an earlier release stored has no list of inherited settings, and is left as it is until
//! [`adopt_defaults`] gives it one.

use super::{Consistency, Eviction, EvictionScope, Match, NamespaceSpec, Reads, StrongRead};
use crate::persist::Persist;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The namespaces of a cluster, by name.
pub type NamespaceSpecs = BTreeMap<String, NamespaceSpec>;

/// A setting that a namespace can inherit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Inheritable {
    /// The consistency guarantee.
    Consistency,
    /// The eviction policy.
    Eviction,
    /// The keys that may be evicted.
    Evict,
    /// The persistence mode.
    Persist,
    /// The tag rules.
    Tags,
}

impl Inheritable {
    /// All inheritable settings.
    pub const ALL: [Inheritable; 5] =
        [Inheritable::Consistency, Inheritable::Eviction, Inheritable::Evict, Inheritable::Persist, Inheritable::Tags];

    /// Returns the setting's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Inheritable::Consistency => "consistency",
            Inheritable::Eviction => "eviction",
            Inheritable::Evict => "evict",
            Inheritable::Persist => "persist",
            Inheritable::Tags => "tags",
        }
    }

    /// Returns whether two namespaces have the same value in effect.
    pub fn is_same(self, one: &NamespaceSpec, other: &NamespaceSpec) -> bool {
        match self {
            Inheritable::Consistency => one.consistency == other.consistency,
            Inheritable::Eviction => one.eviction == other.eviction,
            Inheritable::Evict => one.evict == other.evict,
            Inheritable::Persist => one.persist == other.persist,
            Inheritable::Tags => one.tags == other.tags,
        }
    }

    /// Gives `heir` the value of `source`, unless another of its settings rules that value out.
    fn pass(self, source: &NamespaceSpec, heir: &mut NamespaceSpec) {
        match self {
            Inheritable::Consistency => heir.consistency = heir.required_consistency().unwrap_or(source.consistency),
            Inheritable::Eviction if source.eviction == Eviction::None && heir.needs_eviction() => {
                heir.eviction = Eviction::Auto;
            }
            Inheritable::Eviction => heir.eviction = source.eviction,
            Inheritable::Evict => heir.evict = source.evict,
            Inheritable::Persist => heir.persist = source.persist,
            Inheritable::Tags => heir.tags = source.tags.clone(),
        }
    }
}

impl NamespaceSpec {
    /// Returns whether the namespace has no value of its own for `setting`.
    pub fn inherits(&self, setting: Inheritable) -> bool {
        match &self.inherited {
            Some(inherited) => inherited.contains(&setting),
            None => setting == Inheritable::Persist && self.persist.is_none(),
        }
    }

    /// Makes the current value of `setting` the namespace's own.
    pub fn make_own(&mut self, setting: Inheritable) {
        if let Some(inherited) = &mut self.inherited {
            inherited.remove(&setting);
        }
    }

    /// Returns the persistence mode, unless it is inherited.
    pub fn own_persist(&self) -> Option<Persist> {
        self.persist.filter(|_| !self.inherits(Inheritable::Persist))
    }

    /// Makes the write log of the `default` namespace sync before every reply, or lets it sync every second again.
    pub fn set_always_synced(&mut self, is_always_synced: bool) {
        debug_assert!(self.matches.is_none(), "only the default namespace inherits the initial consistency");

        if is_always_synced {
            self.consistency = Consistency::Strong;
            self.make_own(Inheritable::Consistency);
            return;
        }

        if self.consistency == Consistency::Strong && self.strong_read == StrongRead::Lease {
            match &mut self.inherited {
                Some(inherited) => _ = inherited.insert(Inheritable::Consistency),
                None => self.consistency = Consistency::Eventual,
            }
        }
    }

    /// Returns the consistency that the namespace's other settings need, if they work with only one.
    pub fn required_consistency(&self) -> Option<Consistency> {
        let allows_stale_reads =
            self.reads != Reads::Primary || self.max_staleness_ms.is_some() || self.grace_ms.is_some();

        if allows_stale_reads || self.minority_writes {
            return Some(Consistency::Eventual);
        }
        (self.strong_read == StrongRead::Confirm).then_some(Consistency::Strong)
    }

    /// Returns whether the namespace has a setting that drops values early, which eviction policy `none` forbids.
    fn needs_eviction(&self) -> bool {
        self.grace_ms.is_some() || self.lookback_ms() > 0
    }

    /// Returns a number that is greater than that of every namespace which encloses this one.
    pub fn depth(&self) -> usize {
        match &self.matches {
            None => 0,
            Some(Match::Database(_)) => 1,
            Some(Match::Prefix(prefix)) => 1 + prefix.len(),
        }
    }

    fn encloses(&self, other: &NamespaceSpec) -> bool {
        let covers = match (&self.matches, &other.matches) {
            (None, _) => true,
            (Some(Match::Prefix(outer)), Some(Match::Prefix(inner))) => inner.starts_with(outer),
            _ => false,
        };

        covers && self.depth() < other.depth()
    }
}

/// Returns the namespace that sets the value of `setting` for `spec`, which may be `spec` itself. Returns `None` if the
/// initial value applies.
pub fn source_of<'a>(
    specs: &'a NamespaceSpecs,
    spec: &'a NamespaceSpec,
    setting: Inheritable,
) -> Option<&'a NamespaceSpec> {
    match &spec.inherited {
        _ if !spec.inherits(setting) => Some(spec),
        Some(_) => enclosing_source(specs, spec, setting),
        None => specs.get(super::DEFAULT).filter(|default| !default.inherits(setting)),
    }
}

/// Returns whether an operator has asked for the strong consistency of `spec`. Only then does a write log sync before
/// every reply.
pub fn is_explicitly_strong(specs: &NamespaceSpecs, spec: &NamespaceSpec) -> bool {
    let source = source_of(specs, spec, Inheritable::Consistency);

    spec.consistency == Consistency::Strong && source.is_some_and(|source| source.consistency == Consistency::Strong)
}

/// Gives every inherited setting its value. `initial` has the values that `default` inherits.
///
/// A value that a request states always takes effect. If `is_stated` holds for a setting and inheritance would give it
/// another value, it becomes the namespace's own.
pub fn resolve(specs: &mut NamespaceSpecs, initial: &NamespaceSpec, is_stated: impl Fn(&str, Inheritable) -> bool) {
    for mut spec in outermost_first(specs) {
        for setting in spec.inherited.clone().unwrap_or_default() {
            let source = enclosing_source(specs, &spec, setting).unwrap_or(initial);
            let mut heir = spec.clone();
            setting.pass(source, &mut heir);

            let is_inherited_value = setting.is_same(&spec, source) || setting.is_same(&spec, &heir);
            match is_stated(&spec.name, setting) && !is_inherited_value {
                true => spec.make_own(setting),
                false => spec = heir,
            }
        }

        specs.insert(spec.name.clone(), spec);
    }
}

/// Converts the namespaces that an earlier release stored. They become strong unless another setting needs eventual
/// consistency, and are saved at a graceful stop unless they have a persistence mode. Those in `keep_data` stop
/// evicting data. Every other value stays in effect.
pub fn adopt_defaults(specs: &mut NamespaceSpecs, keep_data: &BTreeSet<String>) {
    let initial = NamespaceSpec::initial();
    let default_persist = match specs.get(super::DEFAULT) {
        Some(default) if default.inherited.is_some() || default.persist.is_some() => default.persist,
        _ => initial.persist,
    };

    for mut spec in outermost_first(specs).into_iter().filter(|spec| spec.inherited.is_none()) {
        let unset = [
            (Inheritable::Consistency, spec.consistency == Consistency::Eventual),
            (Inheritable::Eviction, spec.eviction == Eviction::Auto),
            (Inheritable::Evict, spec.evict == EvictionScope::All),
            (Inheritable::Persist, spec.persist.is_none()),
            (Inheritable::Tags, spec.tags.is_empty()),
        ];

        spec.consistency = spec.required_consistency().unwrap_or(Consistency::Strong);
        spec.persist = spec.persist.or(default_persist);
        if spec.evict == EvictionScope::All && keep_data.contains(&spec.name) {
            spec.evict = EvictionScope::Cached;
        }

        let stays_the_same = |setting: &Inheritable| {
            let mut heir = spec.clone();
            setting.pass(enclosing_source(specs, &spec, *setting).unwrap_or(&initial), &mut heir);
            heir == spec
        };
        let unset = unset.into_iter().filter_map(|(setting, is_unset)| is_unset.then_some(setting));
        spec.inherited = Some(unset.filter(stays_the_same).collect());

        specs.insert(spec.name.clone(), spec);
    }

    resolve(specs, &initial, |_, _| false);
}

/// Returns the innermost namespace that encloses `spec` and has its own value for `setting`.
fn enclosing_source<'a>(
    specs: &'a NamespaceSpecs,
    spec: &NamespaceSpec,
    setting: Inheritable,
) -> Option<&'a NamespaceSpec> {
    let sources = specs.values().filter(|other| other.encloses(spec) && !other.inherits(setting));

    sources.max_by_key(|source| source.depth())
}

fn outermost_first(specs: &NamespaceSpecs) -> Vec<NamespaceSpec> {
    let mut ordered: Vec<NamespaceSpec> = specs.values().cloned().collect();
    ordered.sort_by_key(NamespaceSpec::depth);
    ordered
}

#[cfg(test)]
mod tests {
    use super::super::declaration::tests::{declared, stored};
    use super::*;
    use serde_json::json;

    #[test]
    fn nearest_enclosing_namespace_supplies_the_value() {
        let specs = declared(json!([
            {"name": "default", "persist": "15m", "defaultTtlMs": 1000},
            {"name": "shop", "match": {"prefix": "shop:"}, "eviction": "none", "tags": ["shop:*=shop"]},
            {"name": "cart", "match": {"prefix": "shop:cart:"}, "memoryMaxBytes": 1024},
            {"name": "three", "match": {"database": 3}},
        ]));

        let cart = &specs["cart"];
        assert_eq!((cart.eviction, cart.persist), (Eviction::None, Some(Persist::Every(900_000))));
        assert_eq!((cart.consistency, cart.default_ttl_ms), (Consistency::Strong, None));
        assert_eq!(cart.tags, ["shop:*=shop"]);
        assert_eq!(specs["three"].eviction, Eviction::Auto);

        let source = |setting| source_of(&specs, cart, setting).map(|source| source.name.as_str());
        assert_eq!(Inheritable::ALL.map(source), [None, Some("shop"), None, Some("default"), Some("shop")]);
    }

    #[test]
    fn stale_reads_select_eventual_for_one_namespace() {
        for (field, value) in [("reads", json!("any")), ("graceMs", json!(5000)), ("minorityWrites", json!(true))] {
            let specs = declared(json!([{"name": "default", field: value}, {"name": "a", "match": {"prefix": "a:"}}]));

            assert_eq!(specs["default"].consistency, Consistency::Eventual, "{field}");
            assert_eq!(specs["a"].consistency, Consistency::Strong, "{field}");
        }
    }

    #[test]
    fn only_requested_strong_consistency_is_explicit() {
        let specs = declared(json!([
            {"name": "jobs", "match": {"prefix": "job:"}, "consistency": "strong"},
            {"name": "mail", "match": {"prefix": "job:mail:"}},
        ]));

        let is_explicit = |name: &str| is_explicitly_strong(&specs, &specs[name]);
        assert_eq!(["default", "jobs", "mail"].map(is_explicit), [false, true, true]);
    }

    #[test]
    fn upgrade_changes_only_the_unsafe_defaults() {
        let mut specs = stored(json!([
            {"name": "default"},
            {"name": "shop", "match": {"prefix": "shop:"}, "eviction": "none", "persist": "log", "tags": ["shop:*=s"]},
            {"name": "cart", "match": {"prefix": "shop:cart:"}},
            {"name": "pages", "match": {"prefix": "page:"}, "reads": "any", "persist": "off"},
        ]));
        adopt_defaults(&mut specs, &["default".into(), "cart".into()].into());

        let cart = &specs["cart"];
        assert_eq!((cart.consistency, cart.eviction), (Consistency::Strong, Eviction::Auto));
        assert_eq!((cart.evict, cart.persist, cart.tags.len()), (EvictionScope::Cached, Persist::INITIAL, 0));

        let pages = &specs["pages"];
        assert_eq!((pages.consistency, pages.evict), (Consistency::Eventual, EvictionScope::All));
        assert_eq!(pages.persist, Some(Persist::Off));

        assert!(!is_explicitly_strong(&specs, &specs["shop"]));
        assert!(specs.values().all(|spec| spec.inherited.is_some() && spec.check().is_ok()));
    }
}
