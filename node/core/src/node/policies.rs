//! Applies namespace settings to the engine, and reports the eviction policies that the engine chose.

use dcache_engine::{Engine, KeptKeys, NamespaceConfig, NamespaceId, Policy, Refresh, Scope, TagHash};
use dcache_protocol::control::{PolicyCandidate, PolicyChoice};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::tag_rule::TagRule;
use dcache_protocol::{Eviction, EvictionScope};
use dcache_state::view::View;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maps each user-facing eviction setting to its engine policy.
const POLICIES: [(Eviction, Policy); 10] = [
    (Eviction::Auto, Policy::Auto),
    (Eviction::Lru, Policy::Lru),
    (Eviction::Lfu, Policy::Lfu),
    (Eviction::Fifo, Policy::Fifo),
    (Eviction::S3Fifo, Policy::S3Fifo),
    (Eviction::WTinyLfu, Policy::WTinyLfu),
    (Eviction::Lhd, Policy::Lhd),
    (Eviction::Cost, Policy::Cost),
    (Eviction::Random, Policy::Random),
    (Eviction::None, Policy::None),
];

/// Converts the choice that the `auto` policy made on `node` to its control API form.
pub(super) fn policy_choice(node: &str, choice: dcache_engine::Choice) -> PolicyChoice {
    let eviction = |policy| POLICIES.iter().find(|pair| pair.1 == policy).map_or_else(Eviction::default, |pair| pair.0);
    let candidates = choice.candidates.into_iter();
    PolicyChoice {
        node: node.to_owned(),
        policy: eviction(choice.policy),
        since_ms: (choice.since_ms > 0).then_some(choice.since_ms),
        changes: choice.changes,
        sampled_entries: choice.sampled_entries,
        sample_rate: choice.sample_rate,
        candidates: candidates
            .map(|(policy, miss_ratio)| PolicyCandidate { policy: eviction(policy), miss_ratio })
            .collect(),
        reason: choice.reason,
    }
}

/// Applies each namespace's settings to the engine.
pub(super) fn configure(engine: &Engine, view: &View) {
    let mut configs = vec![None; 1];
    for (id, spec) in view.namespaces() {
        let index = usize::from(id.0);
        configs.resize(configs.len().max(index + 1), None);
        let policy = POLICIES.iter().find(|pair| pair.0 == spec.eviction).map_or_else(Policy::default, |pair| pair.1);
        let memory_min_bytes = spec.memory_min_bytes.unwrap_or(0);
        let refresh = spec.grace_ms.map_or_else(Refresh::default, |grace_ms| Refresh {
            grace_ms,
            lease_ms: spec.lease().unwrap_or(0),
            ahead_ms: spec.ahead_ms.unwrap_or(0),
        });
        let memory_max_bytes = spec.memory_max_bytes;
        let scope = match spec.evict {
            EvictionScope::All => Scope::All,
            EvictionScope::Expiring => Scope::Expiring,
            EvictionScope::Cached => Scope::Cached,
        };
        let compresses = spec.compress != dcache_protocol::compression::Compress::Off;
        configs[index] = Some(NamespaceConfig {
            policy,
            scope,
            is_durable: view.metadata.is_logged(spec),
            compresses,
            memory_max_bytes,
            memory_min_bytes,
            refresh,
        });
    }

    engine.set_kept_keys(&keys_under_pin_rules(view));
    engine.configure(&configs);
    engine.share_classes(view.level() >= SAFE_DEFAULTS);
    engine.invalidations().set_lookback(view.namespaces().map(|(_, spec)| spec.lookback_ms()).max().unwrap_or(0));
}

fn keys_under_pin_rules(view: &View) -> KeptKeys {
    let first_bytes = view.metadata.pin_rules.iter().filter_map(|pattern| pattern.bytes().next());
    let pins = view.by_key().pins.clone();
    KeptKeys::new(first_bytes, move |key| pins.has_rule_for(key))
}

/// Returns whether the entries of each namespace are protected from eviction by the same rule in both views. The
/// pin rules are not compared.
pub(super) fn protect_alike(before: &View, next: &View) -> bool {
    next.namespaces().all(|(id, new)| {
        let old = before.namespace(id);
        let is_logged_alike = before.metadata.is_logged(old) == next.metadata.is_logged(new);
        old.evict == new.evict && old.tags == new.tags && is_logged_alike
    })
}

/// Notifies the engine of the slots that this node has just taken over from another process. The fill guard needs to
/// know, because this node has no record of earlier deletions in those slots.
pub(super) fn note_takeovers(engine: &Engine, before: &View, view: &View, now_ms: u64) {
    if !view.by_key().has_fills() {
        return;
    }

    let is_taken_over = |slot| {
        let term = view.metadata.of_slot(slot).term;
        view.is_mine(slot) && term > 1 && (!before.is_mine(slot) || before.metadata.of_slot(slot).term != term)
    };
    for slot in view.slots_where(before, is_taken_over) {
        engine.lock(slot.number()).note_takeover(now_ms);
    }
}

/// Gives the engine the rules that derive tags from key names, if the rules have changed.
pub(super) fn configure_tags(engine: &Engine, before: Option<&View>, view: &View) {
    let rules_of = |view: &View| -> Vec<(NamespaceId, Vec<String>)> {
        let with_rules = view.namespaces().filter(|(_, spec)| !spec.tags.is_empty());
        with_rules.map(|(id, spec)| (id, spec.tags.clone())).collect()
    };
    let now = rules_of(view);
    let is_as_before = |before: &View| rules_of(before) == now && before.by_key().classify_as(view.by_key());
    if now.is_empty() && before.is_none_or(|before| rules_of(before).is_empty()) || before.is_some_and(is_as_before) {
        return;
    }
    let mut by_namespace: BTreeMap<NamespaceId, Vec<TagRule>> = BTreeMap::new();
    for (id, texts) in now {
        // The rules were validated before they were committed.
        by_namespace.insert(id, texts.iter().filter_map(|text| text.parse().ok()).collect());
    }
    let namespaces: Vec<NamespaceId> = by_namespace.keys().copied().collect();
    let ids = view.by_key().clone();
    let tags_of = move |database: u16, key: &[u8]| -> Vec<TagHash> {
        let rules = by_namespace.get(&ids.of(database, key)).into_iter().flatten();
        rules.filter_map(|rule| rule.tag_of(key)).map(|tag| TagHash::of(&tag)).collect()
    };
    engine.set_named_tags(&namespaces, Arc::new(tags_of));
}
