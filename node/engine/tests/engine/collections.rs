//! Tests of collections in the engine.
//!
//! A collection is either intact or removed entirely, despite eviction, expiry and clearing. Its heap memory counts
//! against the limit, and a large one is freed in steps.

use dcache_engine::*;
use dcache_test_size::sized;
use std::collections::BTreeMap;

const SLOTS: u16 = 8;
const NS: NamespaceId = NamespaceId::DEFAULT;

fn slot_of(key: &[u8]) -> u16 {
    u16::from(key[0]) % SLOTS
}

fn engine(memory_bytes: u64, policy: Policy) -> Engine {
    let engine =
        Engine::with_seed(EngineConfig { memory_bytes, slots: SLOTS, threads: 1, slot_of: |_, key| slot_of(key) }, 3);
    engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
    engine
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

/// Adds members to a set and returns its new size.
fn add(engine: &Engine, key: &[u8], members: impl Iterator<Item = Vec<u8>>, now_ms: u64) -> Result<usize, Unedited> {
    let members: Vec<Vec<u8>> = members.collect();
    let reserve: usize = members.iter().map(|member| member.len() + 64).sum();
    let needed = charge(key.len(), reserve as u64);
    let mut guard =
        engine.reserve_and_lock(slot_of(key), NS, needed, now_ms).map_err(|why| Unedited::Refused(why.into()))?;
    guard.edit((0, key), Kind::Set, NS, None, reserve, now_ms, |set| {
        members.iter().for_each(|member| _ = set.add(member));
        set.value().as_set().unwrap().len()
    })
}

/// Adds `count` members of 50 bytes each to a set in `namespace`.
fn add_to(engine: &Engine, namespace: NamespaceId, key: &[u8], count: u32, now_ms: u64) -> Result<(), Unedited> {
    let reserve = count as usize * (50 + 64);
    let needed = charge(key.len(), 4096);
    let mut guard = engine
        .reserve_and_lock(slot_of(key), namespace, needed, now_ms)
        .map_err(|why| Unedited::Refused(why.into()))?;
    guard.edit((0, key), Kind::Set, namespace, None, reserve, now_ms, |set| {
        (0..count).for_each(|number| _ = set.add(format!("{number:050}").as_bytes()));
    })
}

/// Frees all deleted collections and returns the number of steps taken.
fn free_all(engine: &Engine) -> usize {
    let of_stripe =
        |stripe: usize| std::iter::repeat_with(|| engine.free_step(stripe)).take_while(|is_done| !is_done).count();
    (0..engine.stripes()).map(of_stripe).sum()
}

fn members_of(engine: &Engine, key: &[u8], now_ms: u64) -> Option<Vec<Vec<u8>>> {
    let mut guard = engine.lock(slot_of(key));
    let entry = guard.peek(0, key, now_ms)?;
    let mut members = Vec::new();
    entry.value().as_set().unwrap().each(|member| members.push(member.to_vec()));
    members.sort();
    Some(members)
}

#[test]
fn eviction_removes_whole_collections_within_limit() {
    for policy in [Policy::Lru, Policy::S3Fifo, Policy::Cost, Policy::Auto].into_iter().take(sized(1, 4)) {
        let engine = engine(1 << 20, policy);
        let mut random = Random(policy as u64 + 1);
        let mut model: BTreeMap<Vec<u8>, Vec<Vec<u8>>> = BTreeMap::new();
        for step in 0..sized(400, 1500u64) {
            let key = vec![random.below(8) as u8, random.below(40) as u8];
            let count = [1, 5, 60, 900][random.below(4) as usize];
            let of =
                |random: &mut Random| format!("{:0width$}", random.below(5000), width = 10 + count % 30).into_bytes();
            match random.below(10) {
                0..7 => {
                    let new: Vec<Vec<u8>> = (0..count).map(|_| of(&mut random)).collect();
                    let present = members_of(&engine, &key, step);
                    let result = add(&engine, &key, new.iter().cloned(), step);
                    let mut expected = present.clone().unwrap_or_default();
                    expected.extend(new);
                    expected.sort();
                    expected.dedup();
                    let now = members_of(&engine, &key, step);
                    // Reserving space may have evicted this set, either before or after the members were added.
                    assert!(result.is_err() || now.as_ref().is_some_and(|now| now.len() <= expected.len()));
                    model.insert(key, now.unwrap_or_default());
                }
                7 => {
                    engine.lock(slot_of(&key)).remove(0, &key, step).unwrap();
                    model.remove(&key);
                }
                8 => {
                    engine.lock(slot_of(&key)).set_expiry(0, &key, Some(step + 3000), step).unwrap();
                }
                _ => {
                    let now = members_of(&engine, &key, step);
                    let expected = model.get(&key).cloned().unwrap_or_default();
                    assert!(now.is_none() || now == Some(expected), "the collection lost some of its members");
                    engine.free_step(0);
                }
            }
            assert!(engine.used_bytes() <= engine.limit_bytes());
        }
        let stats = engine.stats()[0];
        assert!(stats.evictions > 5, "{policy:?}: {}", stats.evictions);
        assert_eq!(stats.items, engine.count(0));
        engine.clear();
        free_all(&engine);
        assert!(engine.used_bytes() < 512 << 10, "{policy:?}: {} bytes are left", engine.used_bytes());
        assert_eq!(engine.stats()[0].stored_bytes, 0);
    }
}

#[test]
fn large_collection_is_charged_and_freed_in_steps() {
    let engine = engine(256 << 20, Policy::Lru);
    let empty = engine.used_bytes();
    for batch in 0..200u64 {
        add(&engine, b"big", (0..1000).map(|n| (batch * 1000 + n).to_string().into_bytes()), 0).unwrap();
    }
    let taken = engine.used_bytes() - empty;
    let reported = engine.lock(slot_of(b"big")).peek(0, b"big", 0).unwrap().charged_bytes();
    assert!(taken >= reported && taken < reported + (256 << 10), "{taken} bytes for {reported}");
    assert!(reported < 200_000 * 30, "{} bytes per member", reported / 200_000);
    assert_eq!(engine.slot_stats().iter().map(|slot| slot.2).sum::<u64>() / 1000, reported / 1000);
    assert!(engine.lock(slot_of(b"big")).remove(0, b"big", 0).unwrap());
    assert!(engine.used_bytes() > taken / 2, "the removal does not free the collection at once");
    let steps = free_all(&engine);
    assert!(steps > 10, "{steps}");
    assert!(engine.used_bytes() <= empty + (64 << 10), "{} bytes are left", engine.used_bytes() - empty);
}

#[test]
fn stream_and_groups_are_charged_and_freed_incrementally() {
    let engine = engine(256 << 20, Policy::Lru);
    let empty = engine.used_bytes();
    let change = |reserve: usize, change: &mut dyn FnMut(&mut Edit)| {
        let mut guard = engine.lock(slot_of(b"log"));
        guard.edit((0, b"log"), Kind::Stream, NS, None, reserve, 0, |edit| change(edit)).unwrap();
    };
    for batch in 0..100u64 {
        change(1000 * 100, &mut |edit| {
            for number in 0..1000 {
                let id = StreamId::new(batch, number + 1);
                assert!(edit.append_entry(id, &[(b"name", b"some value"), (b"other", number.to_string().as_bytes())]));
            }
        });
    }
    let entries = engine.used_bytes() - empty;
    assert!(entries < 100_000 * 35, "{} bytes per entry", entries / 100_000);
    change(100_000 * 100, &mut |edit| {
        edit.put_group(b"group", StreamId::MAX, None);
        (0..100_000).for_each(|n| edit.put_pending(b"group", StreamId::new(n / 1000, n % 1000 + 1), b"consumer", 1, 1));
    });
    let taken = engine.used_bytes() - empty;
    let reported = engine.lock(slot_of(b"log")).peek(0, b"log", 0).unwrap().charged_bytes();
    assert!(taken >= reported && taken < reported + (256 << 10), "{taken} bytes for {reported}");
    assert!(taken > entries + 100_000 * 50, "pending entries are counted");
    assert!(engine.lock(slot_of(b"log")).remove(0, b"log", 0).unwrap());
    let steps = free_all(&engine);
    assert!(steps > 10, "{steps}");
    assert!(engine.used_bytes() <= empty + (64 << 10), "{} bytes are left", engine.used_bytes() - empty);
}

#[test]
fn sweeper_removes_expired_hash_fields() {
    let engine = engine(16 << 20, Policy::Lru);
    for (key, count) in [(b"a1", 5), (b"b2", 500)] {
        let mut guard = engine.reserve_and_lock(slot_of(key), NS, 1000, 0).unwrap();
        let put = |hash: &mut Edit| {
            for number in 0..count {
                let expiry = (number % 2 == 0).then_some(1000 + number as u64);
                hash.put_field(format!("field{number}").as_bytes(), b"value", expiry);
            }
        };
        guard.edit((0, key), Kind::Hash, NS, None, count * 100, 0, put).unwrap();
    }
    let held = || {
        let mut counts = Vec::new();
        engine.scan(0, 100, 0, &mut |visit| counts.push(visit.value.as_hash(0).unwrap().len()));
        counts.sort();
        counts
    };
    let expire = |now_ms| (0..engine.stripes()).for_each(|stripe| while !engine.expire_step(stripe, now_ms, 1000).1 {});
    expire(900);
    assert_eq!(held(), [5, 500]);
    expire(2000);
    assert_eq!(held(), [2, 250]);
}

#[test]
fn reclassifying_moves_collection_memory_to_new_namespace() {
    let engine = engine(64 << 20, Policy::Lru);
    add(&engine, b"key", (0..5000).map(|n: u32| format!("member{n}").into_bytes()), 0).unwrap();
    let before = members_of(&engine, b"key", 0);
    let bytes = engine.stats()[0].bytes;
    engine.reclassify_slot(slot_of(b"key"), 0, &|_, _| NamespaceId(1));
    let stats = engine.stats();
    assert!(stats[1].bytes > bytes / 2 && stats[0].bytes < bytes / 2, "{stats:?}");
    assert_eq!(members_of(&engine, b"key", 0), before);
    engine.lock(slot_of(b"key")).remove(0, b"key", 0).unwrap();
    free_all(&engine);
    assert!(engine.used_bytes() < 256 << 10);
}

/// A list's items and expiry time.
type Listed = (Vec<Vec<u8>>, Option<u64>);

/// Lists keep changing size, in place or by relocation, and some have an expiry. Each must match its model while sweeps
/// and compaction run.
#[test]
fn resized_lists_match_model() {
    for seed in 0..6 {
        let engine = engine(if seed % 2 == 0 { 64 << 20 } else { 2 << 20 }, Policy::Lru);
        let mut random = Random(seed);
        let mut model: BTreeMap<Vec<u8>, Listed> = BTreeMap::new();
        let mut now_ms = 1000;
        for _ in 0..20_000 {
            let key = vec![random.below(4) as u8, random.below(60) as u8];
            now_ms += random.below(3);
            if model.get(&key).is_some_and(|(_, at)| at.is_some_and(|at| at <= now_ms)) {
                model.remove(&key);
            }
            let item = vec![b'a' + random.below(26) as u8; random.below(90) as usize];
            let mut guard = engine.reserve_and_lock(slot_of(&key), NS, 16 << 10, now_ms).unwrap();
            match random.below(12) {
                0..4 => {
                    let at_front = random.below(2) == 0;
                    let push = |list: &mut Edit| if at_front { list.push_front(&item) } else { list.push_back(&item) };
                    guard.edit((0, &key), Kind::List, NS, None, 200, now_ms, push).unwrap();
                    let items = &mut model.entry(key).or_default().0;
                    items.insert(if at_front { 0 } else { items.len() }, item);
                }
                4..9 => {
                    let count = model.get(&key).map_or(0, |(items, _)| items.len());
                    let range = if count == 0 { 0..0 } else { 0..(1 + random.below(2) as usize).min(count) };
                    guard
                        .edit((0, &key), Kind::List, NS, None, 0, now_ms, |list| {
                            list.remove_items(range.clone(), |_| {})
                        })
                        .unwrap();
                    if let Some((items, _)) = model.get_mut(&key) {
                        items.drain(range);
                        if items.is_empty() {
                            model.remove(&key);
                        }
                    }
                }
                9 => {
                    let expires_at_ms = (random.below(4) > 0).then(|| now_ms + random.below(400));
                    guard.set_expiry(0, &key, expires_at_ms, now_ms).unwrap();
                    if let Some(entry) = model.get_mut(&key) {
                        entry.1 = expires_at_ms;
                    }
                }
                10 => {
                    let _ = guard.remove(0, &key, now_ms).unwrap();
                    model.remove(&key);
                }
                _ => {
                    drop(guard);
                    for stripe in 0..engine.stripes() {
                        engine.expire_step(stripe, now_ms, 1 + random.below(40) as usize);
                    }
                }
            }
        }
        assert_eq!(engine.stats()[0].evictions, 0);
        let held = |engine: &Engine| {
            let mut held = BTreeMap::new();
            let mut cursor = 0;
            loop {
                cursor = engine.scan(cursor, 100, now_ms, &mut |visit| {
                    let mut items = Vec::new();
                    let list = visit.value.as_list().unwrap();
                    list.each(0..list.len(), |item| {
                        items.push(item.to_vec());
                        true
                    });
                    held.insert(visit.key.to_vec(), items);
                });
                if cursor == 0 {
                    break;
                }
            }
            held
        };
        model.retain(|_, (_, at)| at.is_none_or(|at| at > now_ms));
        assert_eq!(held(&engine), model.iter().map(|(key, (items, _))| (key.clone(), items.clone())).collect());
        // Sweep twice: the sweep in progress finishes first, and its segment's next sweep is a second later.
        for later_ms in [2000, 4000] {
            (0..engine.stripes()).for_each(|stripe| while !engine.expire_step(stripe, now_ms + later_ms, 1000).1 {});
        }
        let living = model.values().filter(|(_, at)| at.is_none()).count() as u64;
        assert_eq!(engine.count(0), living, "the sweeper removed all entries with an expiry");
        engine.clear();
        assert_eq!((engine.stats()[0].stored_bytes, engine.slot_stats().len()), (0, 0));
    }
}

#[test]
fn expiry_set_during_sweep_is_not_missed() {
    let engine = engine(16 << 20, Policy::Lru);
    let keys: Vec<Vec<u8>> = (0..100u8).map(|n| vec![0, n]).collect();
    for key in &keys {
        let mut guard = engine.reserve_and_lock(slot_of(key), NS, 1000, 0).unwrap();
        guard.set(0, key, ValueRef::String(b"value"), Some(1_000_000), NS, 0).unwrap();
    }
    // Expiring the first key starts a sweep. Then expire keys on both sides of the sweep's position.
    engine.lock(slot_of(&keys[0])).set_expiry(0, &keys[0], Some(10), 0).unwrap();
    let stripes = 0..engine.stripes();
    stripes.clone().for_each(|stripe| _ = engine.expire_step(stripe, 20, 30));
    for key in &keys[1..] {
        engine.lock(slot_of(key)).set_expiry(0, key, Some(50), 20).unwrap();
    }
    for now_ms in [60, 5000, 10_000] {
        stripes.clone().for_each(|stripe| while !engine.expire_step(stripe, now_ms, 30).1 {});
    }
    assert_eq!(engine.count(0), 0);
}

/// Memory used outside the engine, such as memory that the allocator retains, can increase suddenly.
#[test]
fn collection_grows_after_limit_drops_sharply() {
    let engine = engine(32 << 20, Policy::Lru);
    assert!(engine.stripes() > 1);
    let large = |number: u8| vec![number, b'h'];
    for number in 0..8 {
        add(&engine, &large(number), (0..200).map(|n: u32| format!("{n:0100}").into_bytes()), 0).unwrap();
    }
    for number in 0..20_000u32 {
        let key = [&[number as u8 % 8][..], &number.to_le_bytes()].concat();
        let mut guard = engine.reserve_and_lock(slot_of(&key), NS, charge(key.len(), 2000), 0).unwrap();
        guard.set(0, &key, ValueRef::String(&[7; 2000]), None, NS, 0).unwrap();
    }
    engine.set_outside_bytes(16 << 20);
    for round in 1..40u32 {
        for number in 0..8 {
            let members = (0..20).map(|n| format!("{:0100}", round * 1000 + n).into_bytes());
            add(&engine, &large(number), members, u64::from(round)).unwrap();
        }
    }
    assert!(engine.used_bytes() <= 16 << 20);
}

/// Some collections are alone in a segment with dead space, which must be compacted rather than requeued whole.
#[test]
#[cfg(feature = "volume")]
fn collections_evict_each_other_after_limit_drops() {
    let config = EngineConfig { memory_bytes: 96 << 20, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) };
    let engine = Engine::with_seed(config, 3);
    engine.configure(&[Some(NamespaceConfig { policy: Policy::Auto, ..NamespaceConfig::default() })]);
    let mut random = Random(7);
    for step in 0..120_000u64 {
        if step == 60_000 {
            engine.set_outside_bytes(60 << 20);
        }
        let number = random.below(3000) as u32;
        let key = [&[number as u8][..], &number.to_le_bytes()].concat();
        let members: Vec<Vec<u8>> = (0..20).map(|_| format!("{:060}", random.below(1 << 40)).into_bytes()).collect();
        add(&engine, &key, members.into_iter(), step / 1000).unwrap();
    }
    assert!(engine.used_bytes() <= 48 << 20);
}

/// Only a namespace's own entries can make space under its own maximum.
#[test]
fn write_above_namespace_maximum_spares_other_namespaces() {
    for policy in [Policy::Lru, Policy::None] {
        let engine = engine(32 << 20, Policy::Lru);
        let small = NamespaceId(1);
        let config = NamespaceConfig { policy, memory_max_bytes: Some(1 << 20), ..NamespaceConfig::default() };
        engine.configure(&[Some(NamespaceConfig::default()), Some(config)]);
        let write = |namespace, key: &[u8], length: usize| -> Result<(), Refused> {
            let reserve = charge(key.len(), length as u64);
            let mut guard = engine.reserve_and_lock(slot_of(key), namespace, reserve, 0)?;
            guard.set(0, key, ValueRef::String(&vec![7; length]), None, namespace, 0)
        };
        (0..4000u32).for_each(|number| write(NS, &number.to_le_bytes(), 2000).unwrap());
        (0..6u8).for_each(|number| write(small, &[number, 1, 1], 100_000).unwrap());
        let has_capacity = write(small, b"large", 450_000).is_ok();
        assert_eq!(has_capacity, policy == Policy::Lru);
        // A growing collection must not evict from other namespaces either.
        add_to(&engine, small, b"set", 3000, 0).unwrap_or_default();
        add_to(&engine, small, b"set", 9000, 0).unwrap_or_default();
        let others = (0..4000u32).filter(|number| {
            let key = number.to_le_bytes();
            engine.lock(slot_of(&key)).peek(0, &key, 0).is_some()
        });
        assert_eq!(others.count(), 4000, "{policy:?}");
    }
}

#[test]
fn replayed_edit_fits_wherever_the_original_did() {
    let member = vec![b'x'; 30_000];
    let limited =
        NamespaceConfig { memory_max_bytes: Some(128 << 10), policy: Policy::None, ..NamespaceConfig::default() };

    for op in [Op::Add { member: &member }, Op::Drop { key: &member }] {
        let engine = engine(64 << 20, Policy::None);
        add(&engine, b"set", [vec![b'y'; 20_000]].into_iter(), 0).unwrap();
        engine.configure(&[Some(limited)]);

        let mut ops = Vec::new();
        op.encode(&mut ops);
        assert!(engine.lock(slot_of(b"set")).repeat(0, b"set", &ops, 0).is_ok());
    }
}
