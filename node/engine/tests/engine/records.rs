//! Tests of invalidation records that arrive late, come from another node, or apply to partition files.

use crate::tags::{NS, engine, has, hashes, invalidate, set, slot_of, sweep, tag};
use dcache_engine::*;

const TEXT: ValueRef<'static> = ValueRef::String(b"value");
const RETURNING: MergeOptions = MergeOptions { holds_entries: true, advances_records: false };

fn prefix(bytes: &str) -> InvalidationTarget {
    InvalidationTarget::Prefix(0, bytes.as_bytes().into())
}

fn stored_tags(engine: &Engine, key: &str) -> Vec<u8> {
    engine.lock(slot_of(key.as_bytes())).tags(0, key.as_bytes(), 0)
}

/// Stores an entry as a replica does.
fn receive(engine: &Engine, key: &str, tags: Tags<'_>) {
    let key = key.as_bytes();
    let mut guard = engine.reserve_and_lock(slot_of(key), NS, 1000, 0).unwrap();
    guard.tag_as_received(0, key, tags);
    guard.set(0, key, TEXT, None, NS, 0).unwrap();
}

fn check_saved(engine: &Engine, key: &str, tags: &[u8], saved_at: u64) -> SavedEntry {
    engine.lock(slot_of(key.as_bytes())).check_saved(0, key.as_bytes(), Tags::of_entry(tags), saved_at, true)
}

/// Invalidates enough tags to discard all earlier records.
fn overflow_tables(engine: &Engine) {
    for round in 1..=2 {
        let many: Vec<InvalidationTarget> = (0..33_000).map(|n| tag(&format!("{round} {n}"))).collect();
        invalidate(engine, &many, round * 100_000);
        sweep(engine, round * 100_000 + 70_000);
    }
    assert!(engine.invalidations().floors().0 > 0);
}

#[test]
fn late_first_round_spares_newer_entries() {
    let engine = engine();
    invalidate(&engine, &[tag("t")], 0);
    set(&engine, "newer", TEXT, Some(&["t"]));
    assert_eq!(engine.invalidations().put(&[tag("t")], 2, false, 0), Ok(3));
    assert!(has(&engine, "newer"));
}

#[test]
fn retagging_between_rounds_does_not_escape_the_second() {
    let engine = engine();
    engine.invalidations().raise(10);
    set(&engine, "k", TEXT, Some(&["t"]));
    assert_eq!(engine.invalidations().put(&[tag("t")], 5, false, 0), Ok(11));
    engine.invalidations().raise(20);
    assert_eq!(engine.invalidations().settled_clock(), 10);
    assert!(engine.lock(slot_of(b"k")).set_tags(0, b"k", hashes(&["t", "u"]), 0).unwrap());
    engine.invalidations().put(&[tag("t")], 11, true, 0).unwrap();
    assert!(!has(&engine, "k"));
    assert_eq!(engine.invalidations().settled_clock(), 20);
}

#[test]
fn merge_spares_entries_received_after_the_record() {
    for advances_records in [false, true] {
        let (primary, replica) = (engine(), engine());
        set(&replica, "old", TEXT, Some(&["t"]));
        replica.invalidations().hide(true);
        invalidate(&primary, &[tag("t")], 0);
        set(&primary, "new", TEXT, Some(&["t"]));
        replica.invalidations().raise(primary.invalidations().clock());
        receive(&replica, "new", Tags::of_entry(&stored_tags(&primary, "new")));
        replica.invalidations().merge(
            &primary.invalidations().all(),
            MergeOptions { advances_records, ..RETURNING },
            0,
        );
        replica.invalidations().hide(false);
        assert_eq!(["old", "new"].map(|key| has(&replica, key)), [false, true]);
    }
}

#[test]
fn older_cluster_advances_records_past_local_entries() {
    let (one, ahead) = (engine(), engine());
    ahead.invalidations().raise(50);
    set(&ahead, "k", TEXT, Some(&["t"]));
    invalidate(&one, &[tag("t")], 0);
    ahead.invalidations().merge(&one.invalidations().all(), MergeOptions { advances_records: true, ..RETURNING }, 0);
    assert!(!has(&ahead, "k"));
}

#[test]
fn floor_is_adopted_only_if_records_were_missed() {
    let source = engine();
    overflow_tables(&source);
    for (complete_until, is_kept) in [(source.invalidations().clock(), true), (1, false)] {
        let node = engine();
        set(&node, "tagged", TEXT, Some(&["t"]));
        set(&node, "plain", TEXT, None);
        node.invalidations().raise(complete_until);
        let merged = node.invalidations().merge(&source.invalidations().all(), RETURNING, 0);
        assert_eq!(["tagged", "plain"].map(|key| has(&node, key)), [is_kept, true]);
        assert_eq!((merged.has_unverified, node.invalidations().take_unverified()), (!is_kept, u64::from(!is_kept)));
    }
}

#[test]
fn returning_node_applies_any_number_of_retired_prefixes() {
    let (source, node) = (engine(), engine());
    set(&node, "0:0:k", TEXT, None);
    set(&node, "other", TEXT, None);
    for minute in 0..3 {
        let prefixes: Vec<_> = (0..40).map(|n| prefix(&format!("{minute}:{n}:"))).collect();
        invalidate(&source, &prefixes, minute * 200_000);
        sweep(&source, minute * 200_000 + 100_000);
    }
    assert_eq!(source.invalidations().count().1, 0);
    node.invalidations().merge(&source.invalidations().all(), RETURNING, 0);
    assert_eq!(["0:0:k", "other"].map(|key| has(&node, key)), [false, true]);
    invalidate(&node, &[prefix("missed prefixes do not count towards the limit")], 0);
}

#[test]
fn replica_keeps_writes_made_after_a_prefix_retires() {
    let (primary, replica) = (engine(), engine());
    [&primary, &replica].iter().for_each(|node| invalidate(node, &[prefix("p:")], 0));
    sweep(&primary, 100_000);
    let mut time = Default::default();
    let tags = Tags::NONE.or_time(primary.invalidations().newest_retired(), &mut time);
    receive(&replica, "p:new", tags);
    assert!(has(&replica, "p:new"));
    sweep(&replica, 100_000);
    receive(&replica, "p:later", tags);
    assert!(has(&replica, "p:later") && stored_tags(&replica, "p:later").is_empty());
}

#[test]
fn merge_does_not_reactivate_a_retired_prefix() {
    let (node, other) = (engine(), engine());
    [&node, &other].iter().for_each(|node| invalidate(node, &[prefix("p:")], 0));
    sweep(&node, 100_000);
    set(&node, "p:new", TEXT, None);
    node.invalidations().merge(&other.invalidations().all(), RETURNING, 100_000);
    assert!(has(&node, "p:new"));
}

#[test]
fn saved_entries_are_checked_against_archived_records() {
    let engine = engine();
    let key = InvalidationTarget::Key(KeyHash::of(slot_of(b"named"), 0, b"named"));
    invalidate(&engine, &[prefix("p:"), key], 0);
    sweep(&engine, 100_000);
    let unchanged = SavedEntry::Valid(Vec::new());
    for key in ["p:1", "named"] {
        assert_eq!(check_saved(&engine, key, &[], 1), SavedEntry::Invalidated);
        assert_eq!(check_saved(&engine, key, &[], 2), unchanged);
    }
    assert_eq!(check_saved(&engine, "other", &[], 1), unchanged);
}

#[test]
fn tag_floor_spares_saved_entries_without_tags() {
    let engine = engine();
    set(&engine, "tagged", TEXT, Some(&["t"]));
    let tags = stored_tags(&engine, "tagged");
    overflow_tables(&engine);
    assert_eq!(check_saved(&engine, "plain", &[], 1), SavedEntry::Valid(Vec::new()));
    assert_eq!(check_saved(&engine, "tagged", &tags, 1), SavedEntry::Unverified);
    let rewritten_at = engine.invalidations().oldest_safe_file();
    assert!(matches!(check_saved(&engine, "tagged", &tags, rewritten_at), SavedEntry::Valid(_)));
}

#[test]
fn new_tag_rule_keeps_existing_keys_after_a_rotation() {
    let engine = engine();
    set(&engine, "k", TEXT, None);
    overflow_tables(&engine);
    engine.set_named_tags(&[NS], std::sync::Arc::new(|_, _| hashes(&["derived"])));
    assert!(has(&engine, "k"));
}
