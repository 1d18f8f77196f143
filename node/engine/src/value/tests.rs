//! Model tests of collections against the standard library's.
//!
//! They check that packed and large collections match the model, that replaying the journal produces an equal replica,
//! and that a rollback leaves no trace.

use super::edit::{EditedCollection, JournalNote};
use super::*;
use crate::Hasher;
use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn hasher() -> Hasher {
    Hasher(SeedableRandomState::with_seed(7, SharedSeed::global_fixed()))
}

/// A collection, and a replica that receives its journaled changes.
struct Pair {
    kind: Kind,
    body: Option<EditedCollection>,
    replica: Option<EditedCollection>,
}

impl Pair {
    fn new(kind: Kind) -> Pair {
        Pair { kind, body: None, replica: None }
    }

    fn value(&self) -> ValueRef<'_> {
        self.body.as_ref().expect("no step is in progress").value()
    }

    /// Applies `change` and replicates it. If `rolls_back` is set, first applies it and rolls it back.
    fn step<R: PartialEq + std::fmt::Debug>(&mut self, rolls_back: bool, change: impl Fn(&mut Edit) -> R) -> R {
        let hasher = hasher();
        let begin = |body| Edit::new(body, &hasher, PackingLimits::default().of(self.kind), 0, true);
        let mut edit = begin(self.body.take().unwrap_or_else(|| EditedCollection::empty(self.kind)));
        let mut result = change(&mut edit);
        if rolls_back && edit.was_large() {
            edit.roll_back();
            edit = begin(edit.into_body());
            let again = change(&mut edit);
            assert_eq!(again, result, "the rollback restored the previous state");
            result = again;
        }
        let replica = match edit.journal_note() {
            JournalNote::Ops(ops) => {
                let mut replica = begin(self.replica.take().expect("a large collection has been replicated before"));
                // Replay the journaled operations on the replica.
                ops_in(ops).for_each(|op| replica.repeat(&op));
                replica.into_body()
            }
            JournalNote::Whole => match edit.value() {
                ValueRef::Packed(block) => EditedCollection::Packed(block.to_vec()),
                value => {
                    let mut large = Large::empty(self.kind, &hasher);
                    ops_in(&value.ops()).for_each(|op| large.apply(&op));
                    EditedCollection::Large(Box::new(large))
                }
            },
        };
        (self.replica, self.body) = (Some(replica), Some(edit.into_body()));
        result
    }

    /// Rebuilds a large collection from parts of about `bytes` each, as a full sync would.
    fn rebuilt_from_parts(&self, bytes: usize) -> Option<EditedCollection> {
        let Some(EditedCollection::Large(large)) = &self.body else { return None };
        let mut replica = Large::empty(self.kind, &hasher());
        let mut place = 0;
        loop {
            let mut ops = Vec::new();
            place = large.walk(place, bytes, &mut |op| op.encode(&mut ops));
            ops_in(&ops).for_each(|op| replica.apply(&op));
            if place == 0 {
                return Some(EditedCollection::Large(Box::new(replica)));
            }
        }
    }

    fn each_replica(&self, bytes: usize, check: impl Fn(ValueRef<'_>)) {
        check(self.value());
        check(self.replica.as_ref().expect("the replica exists").value());
        if let Some(replica) = self.rebuilt_from_parts(bytes) {
            check(replica.value());
        }
    }
}

fn member(number: u16, long: bool) -> Vec<u8> {
    match number % 3 {
        0 if !long => number.to_string().into_bytes(),
        _ if long && number.is_multiple_of(50) => vec![number as u8; 100],
        _ => format!("member:{number}").into_bytes(),
    }
}

fn fields_of(value: ValueRef<'_>) -> BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)> {
    let mut fields = BTreeMap::new();
    let hash = value.as_hash(0).expect("a hash");
    hash.each_whole(|field, value, at| {
        assert!(fields.insert(field.to_vec(), (value.to_vec(), at)).is_none(), "duplicate field");
    });
    assert_eq!(hash.len(), fields.len());
    for (field, (value, at)) in &fields {
        assert_eq!(hash.find(field), Some((&value[..], *at)));
    }
    fields
}

fn walked(walk: impl Fn(u64, &mut dyn FnMut(ScannedElement<'_>)) -> u64) -> BTreeSet<Vec<u8>> {
    let (mut cursor, mut seen) = (0, BTreeSet::new());
    loop {
        cursor = walk(cursor, &mut |met| {
            let (ScannedElement::Field(key, _) | ScannedElement::Member(key) | ScannedElement::Scored(key, _)) = met;
            assert!(seen.insert(key.to_vec()), "a scan without changes returns no duplicates");
        });
        assert!(cursor < 1 << 48);
        if cursor == 0 {
            return seen;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn hash_matches_model(
        steps in proptest::collection::vec((0u16..400, 0u8..10, 0usize..90), 1..900),
        long in any::<bool>(),
    ) {
        let (mut pair, mut model) = (Pair::new(Kind::Hash), BTreeMap::new());
        for (index, (number, action, length)) in steps.into_iter().enumerate() {
            let field = member(number, long);
            let value = vec![index as u8; if long { length } else { length % 60 }];
            let expiry = (action == 5).then_some(1000 + u64::from(number));
            if action < 7 {
                let is_new = pair.step(index % 5 == 0, |edit| edit.put_field(&field, &value, expiry));
                prop_assert_eq!(is_new, model.insert(field, (value, expiry)).is_none());
            } else {
                let is_removed = pair.step(index % 5 == 0, |edit| edit.remove_field(&field));
                prop_assert_eq!(is_removed, model.remove(&field).is_some());
            }
        }
        pair.each_replica(200, |value| assert_eq!(fields_of(value), model));
        let hash = pair.value().as_hash(0).expect("a hash");
        prop_assert_eq!(walked(|cursor, visit| hash.walk(cursor, 3, visit)), model.keys().cloned().collect());
        let later = pair.value().as_hash(1200).expect("a hash");
        prop_assert_eq!(later.len(), model.values().filter(|value| value.1.is_none_or(|at| at > 1200)).count());
        prop_assert_eq!(later.soonest_ms(), model.values().filter_map(|value| value.1).min());
        let removed = model.values().filter(|value| value.1.is_some_and(|at| at <= 1200)).count();
        let mut edit = Edit::new(pair.body.take().expect("a body"), &hasher(), PackingLimits::default().of(Kind::Hash), 1200, false);
        prop_assert_eq!(edit.remove_expired(), removed);
        prop_assert_eq!(fields_of(edit.value()).len(), model.len() - removed);
    }

    #[test]
    fn set_matches_model(steps in proptest::collection::vec((0u16..700, 0u8..10), 1..1500), kind in 0u8..3) {
        let (mut pair, mut model) = (Pair::new(Kind::Set), BTreeSet::new());
        for (index, (number, action)) in steps.into_iter().enumerate() {
            let member = match kind {
                0 => (i64::from(number) * if number % 90 == 0 { 100_000_000 } else { -3 }).to_string().into_bytes(),
                kind => member(number, kind == 1),
            };
            if action < 7 {
                let is_new = pair.step(index % 5 == 0, |edit| edit.add(&member));
                prop_assert_eq!(is_new, model.insert(member));
            } else {
                let is_removed = pair.step(index % 5 == 0, |edit| edit.remove_member(&member));
                prop_assert_eq!(is_removed, model.remove(&member));
            }
        }
        pair.each_replica(100, |value| {
            let (set, mut seen) = (value.as_set().expect("a set"), BTreeSet::new());
            set.each(|member| assert!(seen.insert(member.to_vec())));
            assert_eq!((set.len(), &seen), (model.len(), &model));
            assert!(model.iter().all(|member| set.contains(member)) && !set.contains(b"other"));
        });
        let set = pair.value().as_set().expect("a set");
        prop_assert_eq!(walked(|cursor, visit| set.walk(cursor, 3, visit)), model.clone());
        let mut seed = 1u64;
        let mut rng = || { seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407); seed >> 11 };
        for _ in 0..20 {
            prop_assert!(set.draw(&mut rng).is_none_or(|member| model.contains(&member)));
        }
    }

    #[test]
    fn sorted_set_matches_model(steps in proptest::collection::vec((0u16..400, 0u8..10, -9i16..9), 1..900), long in any::<bool>()) {
        let (mut pair, mut model) = (Pair::new(Kind::SortedSet), BTreeMap::new());
        for (index, (number, action, score)) in steps.into_iter().enumerate() {
            let member = member(number, long);
            let score = f64::from(score) * if score % 2 == 0 { 1.0 } else { 1e9 / 7.0 };
            if action < 7 {
                let is_new = pair.step(index % 5 == 0, |edit| edit.put_score(&member, score));
                prop_assert_eq!(is_new, model.insert(member, score).is_none());
            } else {
                let is_removed = pair.step(index % 5 == 0, |edit| edit.remove_scored(&member));
                prop_assert_eq!(is_removed, model.remove(&member).is_some());
            }
        }
        let mut order: Vec<(f64, Vec<u8>)> = model.iter().map(|(member, score)| (*score, member.clone())).collect();
        order.sort_by(|a, b| a.partial_cmp(b).expect("numbers"));
        pair.each_replica(100, |value| {
            let (set, mut seen) = (value.as_sorted_set().expect("a sorted set"), Vec::new());
            set.each(0..set.len(), |member, score| { seen.push((score, member.to_vec())); true });
            assert_eq!((set.len(), &seen), (order.len(), &order));
            seen.clear();
            set.each_back(0..set.len(), |member, score| { seen.push((score, member.to_vec())); true });
            seen.reverse();
            assert_eq!(seen, order);
            for (rank, (score, member)) in order.iter().enumerate() {
                assert_eq!((set.score(member), set.rank(member)), (Some(*score), Some((rank, *score))));
            }
            for bound in [-1e10, -2.0, 0.0, 4.0, 1e10] {
                let before = order.iter().filter(|(score, _)| *score < bound).count();
                assert_eq!(set.partition_point(|score, _| score < bound), before);
            }
        });
        let set = pair.value().as_sorted_set().expect("a sorted set");
        prop_assert_eq!(walked(|cursor, visit| set.walk(cursor, 3, visit)), model.keys().cloned().collect());
    }

    #[test]
    fn list_matches_model(steps in proptest::collection::vec((any::<u16>(), 0u8..12, 0usize..120), 1..900), integers in 0usize..1200) {
        let (mut pair, mut model) = (Pair::new(Kind::List), Vec::new());
        for (index, (at, action, length)) in steps.into_iter().enumerate() {
            // The integers grow, so that their list is widened.
            let integer = (60 - length as i64) << (index / 16);
            let item = if index + 400 < integers { integer.to_string().into_bytes() } else { vec![index as u8; length] };
            let place = usize::from(at) % (model.len() + 1);
            let back = index % 5 == 0;
            match action {
                0..=2 => {
                    model.push(item.clone());
                    pair.step(back, |edit| edit.push_back(&item));
                }
                3..=5 => {
                    model.insert(0, item.clone());
                    pair.step(back, |edit| edit.push_front(&item));
                }
                6 | 7 => {
                    model.insert(place, item.clone());
                    pair.step(back, |edit| edit.insert(place, &item));
                }
                11 if length > 60 && model.len() > 3 => {
                    let indexes: Vec<usize> = (0..model.len()).filter(|index| (index + place) % (length % 7 + 2) == 0).collect();
                    indexes.iter().rev().for_each(|index| _ = model.remove(*index));
                    pair.step(back, |edit| edit.remove_each(&indexes));
                }
                8 if place < model.len() => {
                    model[place] = item.clone();
                    pair.step(back, |edit| edit.set_item(place, &item));
                }
                _ => {
                    let end = (place + 1 + length % 5).min(model.len());
                    if place < end {
                        let removed: Vec<Vec<u8>> = model.drain(place..end).collect();
                        let seen = pair.step(back, |edit| {
                            let mut seen = Vec::new();
                            edit.remove_items(place..end, |item| seen.push(item.to_vec()));
                            seen
                        });
                        prop_assert_eq!(seen, removed);
                    }
                    if model.is_empty() {
                        // An empty list is deleted, so start from scratch.
                        pair = Pair::new(Kind::List);
                    }
                }
            }
        }
        if pair.body.is_some() {
            pair.each_replica(100, |value| {
                let (list, mut seen) = (value.as_list().expect("a list"), Vec::new());
                list.each(0..list.len(), |item| { seen.push(item.to_vec()); true });
                assert_eq!(seen, model);
                let half = model.len() / 2;
                seen.clear();
                list.each_back(half..model.len(), |item| { seen.push(item.to_vec()); true });
                seen.reverse();
                assert_eq!(seen, &model[half..]);
                assert!((0..model.len()).all(|index| list.get(index).as_deref() == Some(&model[index][..])));
                assert_eq!(list.get(model.len()), None);
            });
        }
    }
}

/// A cursor scan returns every member that is present throughout, despite concurrent additions and removals.
#[test]
fn scan_returns_all_surviving_members() {
    for (grows, shrinks) in [(true, false), (false, true), (true, true)] {
        let mut pair = Pair::new(Kind::Set);
        let name = |number: usize| format!("m{number}").into_bytes();
        for number in 0..4000 {
            pair.step(false, |edit| edit.add(&name(number)));
        }
        let (mut cursor, mut seen, mut next) = (0, BTreeSet::new(), 4000);
        loop {
            let set = pair.value().as_set().expect("a set");
            cursor = set.walk(cursor, 10, |met| {
                if let ScannedElement::Member(member) = met {
                    seen.insert(member.to_vec());
                }
            });
            if cursor == 0 {
                break;
            }
            for _ in 0..20 {
                if shrinks {
                    pair.step(false, |edit| edit.remove_member(&name(next - 3000)));
                }
                if grows {
                    pair.step(false, |edit| edit.add(&name(next)));
                }
                next += 1;
            }
        }
        assert!((0..1000).all(|number| seen.contains(&name(number))), "{grows} {shrinks}");
    }
}

/// Scans a set of 4,000 members, and moves on to an engine with another seed after every `stay` calls, up to `moves`
/// times. Checks that no member is missed, and returns the number of duplicates.
fn duplicates_across_engines(stay: u64, moves: u64) -> usize {
    let set_with = |seed: u64| {
        let hasher = Hasher(SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()));
        let limits = PackingLimits::default().of(Kind::Set);
        let mut edit = Edit::new(EditedCollection::empty(Kind::Set), &hasher, limits, 0, false);
        for number in 0..4000 {
            edit.add(format!("m{number}").as_bytes());
        }
        edit
    };
    let sets = [set_with(1), set_with(2)];

    let mut seen = Vec::new();
    let mut cursor = 0;
    for call in 0..2000u64 {
        let engine = (call / stay).min(moves) as usize % sets.len();
        let set = sets[engine].value().as_set().expect("a set");
        cursor = set.walk(cursor, 10, |met| {
            if let ScannedElement::Member(member) = met {
                seen.push(member.to_vec());
            }
        });
        if cursor == 0 {
            assert_eq!(seen.iter().collect::<BTreeSet<_>>().len(), 4000);
            return seen.len() - 4000;
        }
    }
    panic!("the scan did not end");
}

#[test]
fn scan_continues_in_another_engine() {
    assert_eq!(duplicates_across_engines(100, 0), 0);
    assert!(duplicates_across_engines(100, 1) < 4000);
}

#[test]
fn scan_ends_although_engines_keep_changing() {
    for stay in [1, 20] {
        duplicates_across_engines(stay, u64::MAX);
    }
}

/// Freeing takes many steps and releases nearly all of the reported heap size.
#[test]
fn large_collection_is_freed_incrementally() {
    let mut large = Large::empty(Kind::SortedSet, &hasher());
    for number in 0..100_000u32 {
        let member = format!("member:{number:06}");
        large.apply(&Op::Score { member: member.as_bytes(), score: f64::from(number) });
    }
    assert!(large.heap_bytes() < 100_000 * 80, "{} bytes per element", large.heap_bytes() / 100_000);
    let (all, mut freed, mut steps) = (large.heap_bytes(), 0, 0);
    while let Some(bytes) = large.free_step(64) {
        (freed, steps) = (freed + bytes, steps + 1);
    }
    assert!(steps > 40 && freed <= all && freed > all * 9 / 10, "{steps} steps, {freed} of {all}");
}

#[test]
fn extreme_list_item_numbers_are_rejected() {
    for (number, is_valid) in [(-5, true), (1 << 40, true), (i64::MAX, false), (i64::MIN, false)] {
        let mut bytes = Vec::new();
        Op::At { number, item: b"a" }.encode(&mut bytes);
        assert_eq!(Op::take(&mut &bytes[..]).is_some(), is_valid, "{number}");
    }
}

#[test]
fn list_of_integers_is_compact() {
    let fits = PackingLimits::default().of(Kind::List);
    let mut edit = Edit::new(EditedCollection::empty(Kind::List), &hasher(), fits, 0, false);
    let id = |number: u64| (10u64.pow(17) + number).to_string().into_bytes();

    for number in 0..400 {
        edit.push_back(&id(number));
    }
    assert_eq!(edit.value().bytes() / 400, 8);
    assert!(packed::is_block(edit.value().beside_key()));

    for number in 400..1100 {
        edit.push_back(&id(number));
    }
    let list = edit.value().as_list().expect("a list");
    assert_eq!(edit.value().encoding(), Some("quicklist"));
    assert!((0..1100).all(|index| list.get(index).expect("in range") == id(index as u64)));
}
