//! Tests of tag and prefix invalidation: which entries it affects, how it interacts with other changes, and that
//! discarding old records never revives an entry.

use dcache_engine::*;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const SLOTS: u16 = 16;
pub const NS: NamespaceId = NamespaceId::DEFAULT;

pub fn slot_of(key: &[u8]) -> u16 {
    u16::from(*key.last().unwrap_or(&0)) % SLOTS
}

pub fn engine() -> Engine {
    Engine::new(EngineConfig { memory_bytes: 8 << 20, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) })
}

pub fn hashes(names: &[&str]) -> Vec<TagHash> {
    names.iter().map(|name| TagHash::of(name.as_bytes())).collect()
}

pub fn set(engine: &Engine, key: &str, value: ValueRef<'_>, tags: Option<&[&str]>) {
    let key = key.as_bytes();
    let mut guard = engine.reserve_and_lock(slot_of(key), NS, charge(key.len() + 64, value.bytes()), 0).unwrap();
    if let Some(tags) = tags {
        guard.tag(hashes(tags));
    }
    guard.set(0, key, value, None, NS, 0).unwrap();
}

pub fn has(engine: &Engine, key: &str) -> bool {
    engine.lock(slot_of(key.as_bytes())).peek(0, key.as_bytes(), 0).is_some()
}

/// Invalidates `subjects` as a standalone node does.
pub fn invalidate(engine: &Engine, subjects: &[InvalidationTarget], now_ms: u64) {
    let invalidations = engine.invalidations();
    let logical_time = invalidations.clock() + 1;
    assert_eq!(invalidations.put(subjects, logical_time, false, now_ms), Ok(logical_time));
}

pub fn tag(name: &str) -> InvalidationTarget {
    InvalidationTarget::Tag(TagHash::of(name.as_bytes()))
}

pub fn sweep(engine: &Engine, now_ms: u64) -> usize {
    let mut dropped = 0;
    for stripe in 0..engine.stripes() {
        loop {
            let (some, is_done) = engine.expire_step(stripe, now_ms, 100);
            dropped += some;
            if is_done {
                break;
            }
        }
    }
    dropped
}

#[test]
fn tag_invalidation_affects_only_earlier_writes() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    set(&engine, "both", text, Some(&["a", "b"]));
    set(&engine, "other", text, Some(&["b"]));
    set(&engine, "plain", text, None);
    invalidate(&engine, &[tag("a")], 0);
    assert_eq!(["both", "other", "plain"].map(|key| has(&engine, key)), [false, true, true]);
    set(&engine, "both", text, Some(&["a", "b"]));
    assert!(has(&engine, "both"), "written after the invalidation");
    invalidate(&engine, &[tag("b")], 0);
    assert_eq!(["both", "other", "plain"].map(|key| has(&engine, key)), [false, false, true]);
    assert_eq!(engine.stats()[0].invalidations, 3);
}

#[test]
fn updates_keep_tags_unless_untagged() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    for key in ["changed", "replaced", "expiring", "spliced", "long"] {
        set(&engine, key, text, Some(&["t"]));
    }
    set(&engine, "changed", ValueRef::String(b"7"), None);
    let key = |name: &'static str| (slot_of(name.as_bytes()), name.as_bytes());
    let (slot, replaced) = key("replaced");
    let mut guard = engine.lock(slot);
    guard.untag();
    guard.set(0, replaced, text, None, NS, 0).unwrap();
    drop(guard);
    let (slot, expiring) = key("expiring");
    assert!(engine.lock(slot).set_expiry(0, expiring, Some(1 << 41), 0).unwrap());
    let (slot, spliced) = key("spliced");
    assert_eq!(engine.lock(slot).splice((0, spliced), 5, &[b'x'; 3000], true, 0), Ok(Spliced::Done));
    invalidate(&engine, &[tag("t")], 0);
    let left = ["changed", "replaced", "expiring", "spliced", "long"].map(|key| has(&engine, key));
    assert_eq!(left, [false, true, false, false, false]);
}

#[test]
fn tagging_existing_values_ignores_earlier_invalidations() {
    let engine = engine();
    for (key, members) in [("small", 3), ("large", 5000)] {
        let slot = slot_of(key.as_bytes());
        let added = engine.lock(slot).edit((0, key.as_bytes()), Kind::Set, NS, None, 100_000, 0, |edit| {
            (0..members).for_each(|n| _ = edit.add(n.to_string().as_bytes()));
        });
        added.unwrap();
        invalidate(&engine, &[tag("t")], 0);
        assert!(engine.lock(slot).set_tags(0, key.as_bytes(), hashes(&["t"]), 0).unwrap());
        assert!(has(&engine, key), "tagged after the invalidation");
        let mut guard = engine.lock(slot);
        let entry = guard.peek(0, key.as_bytes(), 0).unwrap();
        assert_eq!(
            (entry.tags().hashes().collect::<Vec<_>>(), entry.value().as_set().unwrap().len()),
            (hashes(&["t"]), members)
        );
        drop(guard);
        invalidate(&engine, &[tag("t")], 0);
        assert!(!has(&engine, key));
    }
    assert!(!engine.lock(0).set_tags(0, b"none", hashes(&["t"]), 0).unwrap());
}

#[test]
fn prefix_invalidation_affects_only_earlier_matching_keys() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    for key in ["page:1", "page:2", "pages", "other"] {
        set(&engine, key, text, None);
    }
    invalidate(
        &engine,
        &[InvalidationTarget::Prefix(0, b"page:"[..].into()), InvalidationTarget::Prefix(3, b"other"[..].into())],
        0,
    );
    set(&engine, "page:new", text, None);
    assert_eq!(["page:1", "pages", "other", "page:new"].map(|key| has(&engine, key)), [false, true, true, true]);
    assert_eq!(sweep(&engine, 1000), 1, "the other entry was removed by its lookup");
    assert_eq!(engine.invalidations().count(), (0, 2));
    sweep(&engine, 200_000);
    assert_eq!(engine.invalidations().count(), (0, 0), "the records are retired once no entry can match");
    assert!(has(&engine, "page:new"));
}

/// The first reader refreshes the value, and the others get the stale one until the stale-while-revalidate window ends.
#[test]
fn soft_invalidation_expires_entries() {
    let engine = engine();
    let refresh = Refresh { grace_ms: 1000, lease_ms: 100, ahead_ms: 0 };
    let kept = NamespaceConfig { refresh, ..NamespaceConfig::default() };
    let text = ValueRef::String(b"value");
    for (config, values) in [(kept, [false, true, true]), (NamespaceConfig::default(), [false; 3])] {
        engine.configure(&[Some(config)]);
        for (key, subject) in [
            ("tagged", InvalidationTarget::SoftTag(TagHash::of(b"t"))),
            ("p:1", InvalidationTarget::SoftPrefix(0, b"p:"[..].into())),
        ] {
            set(&engine, key, text, Some(&["t"]));
            set(&engine, "other", text, Some(&["u"]));
            invalidate(&engine, &[subject], 0);
            let get = |key: &str| engine.lock(slot_of(key.as_bytes())).get(0, key.as_bytes(), NS, 10).is_some();
            assert_eq!([get(key), get(key), get(key)], values, "{key}");
            assert!(get("other") && !has(&engine, key));
            set(&engine, key, text, Some(&["t"]));
            assert!(get(key) && has(&engine, key), "written after the invalidation");
        }
    }
}

#[test]
fn tagged_entries_hide_while_invalidations_may_be_missing() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    set(&engine, "tagged", text, Some(&["t"]));
    set(&engine, "plain", text, None);
    engine.invalidations().hide(true);
    let is_hidden = |key: &str| engine.lock(slot_of(key.as_bytes())).is_hidden(0, key.as_bytes());
    assert_eq!(["tagged", "plain", "missing"].map(is_hidden), [true, false, false]);
    assert!(has(&engine, "tagged"), "a hidden entry is not absent");
    engine.invalidations().hide(false);
    assert!(!is_hidden("tagged"));
    engine.invalidations().invalidate_all_tagged(0);
    assert_eq!(["tagged", "plain"].map(|key| has(&engine, key)), [false, true]);
}

#[test]
fn sweep_frees_memory_of_invalidated_entries() {
    let engine = engine();
    let value = [7; 500];
    for number in 0..5000 {
        set(&engine, &number.to_string(), ValueRef::String(&value), Some(&["all"]));
    }
    let before = engine.stats()[0];
    invalidate(&engine, &[tag("all")], 0);
    assert_eq!(sweep(&engine, 10), 5000);
    let after = engine.stats()[0];
    assert_eq!((before.items, after.items, after.invalidations), (5000, 0, 5000));
    assert!(after.bytes < before.bytes / 10, "{} of {}", after.bytes, before.bytes);
}

/// Invalidates enough tags that old records must be discarded several times.
#[test]
fn discarding_records_does_not_revive_entries() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    set(&engine, "lives", text, Some(&["never"]));
    for round in 1..=6 {
        let now_ms = round * 100_000;
        set(&engine, "dies", text, Some(&["once"]));
        invalidate(&engine, &[tag("once")], now_ms);
        let many: Vec<InvalidationTarget> = (0..33_000).map(|n| tag(&format!("{round} {n}"))).collect();
        invalidate(&engine, &many, now_ms + 1);
        sweep(&engine, now_ms + 70_000);
        assert_eq!(["lives", "dies"].map(|key| has(&engine, key)), [true, false], "round {round}");
        assert!(engine.invalidations().count().0 < 80_000);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Set(u8, Vec<u8>),
    Change(u8),
    Retag(u8, Vec<u8>),
    Rename(u8, u8),
    Expiry(u8, bool),
    Remove(u8),
    Invalidate(Vec<u8>),
    Sweep,
}

fn step() -> impl Strategy<Value = Step> {
    let tags = || prop::collection::vec(0..6u8, 0..4);
    let key = || 0..24u8;
    prop_oneof![
        6 => (key(), tags()).prop_map(|(key, tags)| Step::Set(key, tags)),
        3 => key().prop_map(Step::Change),
        2 => (key(), tags()).prop_map(|(key, tags)| Step::Retag(key, tags)),
        2 => (key(), key()).prop_map(|(from, to)| Step::Rename(from, to / SLOTS as u8 * SLOTS as u8 + from % SLOTS as u8)),
        1 => (key(), any::<bool>()).prop_map(|(key, on)| Step::Expiry(key, on)),
        1 => key().prop_map(Step::Remove),
        3 => tags().prop_map(Step::Invalidate),
        1 => Just(Step::Sweep),
    ]
}

fn numbered(tag: u8) -> TagHash {
    TagHash::of(&[tag])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Compares against a model that tracks each key's tags and deletes matching keys.
    #[test]
    fn invalidation_is_equivalent_to_deleting_tagged_keys(steps in prop::collection::vec(step(), 1..120)) {
        let engine = engine();
        let mut model: BTreeMap<u8, BTreeSet<u8>> = BTreeMap::new();
        let value = [1; 40];
        let lock = |key: u8| engine.reserve_and_lock(slot_of(&[key]), NS, charge(100, 100), 0).unwrap();
        for step in steps {
            match step {
                Step::Set(key, tags) => {
                    let mut guard = lock(key);
                    guard.tag(tags.iter().copied().map(numbered));
                    guard.set(0, &[key], ValueRef::String(&value), None, NS, 0).unwrap();
                    model.insert(key, tags.into_iter().collect());
                }
                Step::Change(key) => {
                    lock(key).set(0, &[key], ValueRef::String(&value[..key.into()]), None, NS, 0).unwrap();
                    model.entry(key).or_default();
                }
                Step::Retag(key, tags) => {
                    let is_there = lock(key).set_tags(0, &[key], tags.iter().copied().map(numbered), 0).unwrap();
                    prop_assert_eq!(is_there, model.contains_key(&key));
                    model.entry(key).and_modify(|of_key| *of_key = tags.into_iter().collect());
                }
                Step::Rename(from, to) => {
                    let mut guard = lock(from);
                    let tags = guard.tags(0, &[from], 0);
                    if guard.remove(0, &[from], 0).unwrap() {
                        guard.tag_as(Tags::decode(&tags).unwrap());
                        guard.set(0, &[to], ValueRef::String(&value), None, NS, 0).unwrap();
                        let tags = model.remove(&from).unwrap();
                        model.insert(to, tags);
                    }
                }
                Step::Expiry(key, on) => {
                    let is_there = lock(key).set_expiry(0, &[key], on.then_some(1 << 40), 0).unwrap();
                    prop_assert_eq!(is_there, model.contains_key(&key));
                }
                Step::Remove(key) => {
                    prop_assert_eq!(lock(key).remove(0, &[key], 0).unwrap(), model.remove(&key).is_some());
                }
                Step::Invalidate(tags) => {
                    let subjects: Vec<InvalidationTarget> = tags.iter().map(|tag| InvalidationTarget::Tag(numbered(*tag))).collect();
                    invalidate(&engine, &subjects, 0);
                    model.retain(|_, of_key| !tags.iter().any(|tag| of_key.contains(tag)));
                }
                Step::Sweep => _ = sweep(&engine, 0),
            }
            let mut seen = BTreeSet::new();
            let mut cursor = 0;
            loop {
                cursor = engine.scan(cursor, 10, 0, &mut |entry| _ = seen.insert(entry.key[0]));
                if cursor == 0 {
                    break;
                }
            }
            prop_assert_eq!(seen, model.keys().copied().collect::<BTreeSet<_>>());
        }
    }
}

/// Tags derived from key names also apply to keys that were written before the rule was set.
#[test]
fn tags_are_derived_from_key_names() {
    let engine = engine();
    let text = ValueRef::String(b"value");
    set(&engine, "page:1:a", text, None);
    let first_number = |_: u16, key: &[u8]| key.get(..6).map(TagHash::of).into_iter().collect();
    engine.set_named_tags(&[NS], std::sync::Arc::new(first_number));
    for key in ["page:1:b", "page:2:a"] {
        set(&engine, key, text, None);
    }
    invalidate(&engine, &[tag("page:1")], 0);
    set(&engine, "page:1:new", text, None);
    assert_eq!(
        ["page:1:a", "page:1:b", "page:2:a", "page:1:new"].map(|key| has(&engine, key)),
        [false, false, true, true]
    );
    set(&engine, "page:1:c", text, None);
    invalidate(&engine, &[tag("page:1")], 1);
    assert_eq!(sweep(&engine, 100), 2);
    engine.set_named_tags(&[], std::sync::Arc::new(|_, _| Vec::new()));
    assert!(has(&engine, "page:2:a"));
}

#[test]
fn promoted_replica_sweeps_invalidated_entries() {
    let engine = engine();
    set(&engine, "k", ValueRef::String(b"v"), Some(&["t"]));
    engine.set_role(slot_of(b"k"), SlotRole::Kept);
    invalidate(&engine, &[tag("t")], 0);
    assert_eq!(sweep(&engine, 1), 0);
    engine.set_role(slot_of(b"k"), SlotRole::Own);
    assert_eq!(sweep(&engine, 2), 1);
}
