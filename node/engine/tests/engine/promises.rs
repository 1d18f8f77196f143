//! Scenario tests of the engine's guarantees: eviction, rejected writes, namespace isolation, expiry, scans and
//! concurrent access.
//!
//! Randomized model tests are in `model.rs`.

use dcache_engine::*;
use dcache_test_size::sized;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const SLOTS: u16 = 16;
const NS0: NamespaceId = NamespaceId(0);
const NS1: NamespaceId = NamespaceId(1);
const NS2: NamespaceId = NamespaceId(2);
const MIB: u64 = 1 << 20;

fn slot_of(key: &[u8]) -> u16 {
    u16::from(*key.last().unwrap_or(&0)) % SLOTS
}

fn engine(memory_bytes: u64) -> Engine {
    Engine::new(EngineConfig { memory_bytes, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) })
}

fn config(policy: Policy) -> NamespaceConfig {
    NamespaceConfig { policy, ..NamespaceConfig::default() }
}

/// Returns a 1,000-byte value that identifies the key `number`.
fn value_of(number: u32) -> Vec<u8> {
    number.to_be_bytes().repeat(250)
}

fn set_sized(engine: &Engine, namespace: NamespaceId, key: &[u8], value: &[u8], now_ms: u64) -> Result<(), Refused> {
    let reserve = charge(key.len(), value.len() as u64);
    let mut guard = engine.reserve_and_lock(slot_of(key), namespace, reserve, now_ms)?;
    guard.set(0, key, ValueRef::String(value), None, namespace, now_ms)
}

fn set(engine: &Engine, namespace: NamespaceId, numbers: impl IntoIterator<Item = u32>, now_ms: u64) {
    for number in numbers {
        set_sized(engine, namespace, &number.to_be_bytes(), &value_of(number), now_ms).unwrap();
    }
}

fn get(engine: &Engine, namespace: NamespaceId, numbers: impl IntoIterator<Item = u32>, now_ms: u64) {
    for number in numbers {
        let key = number.to_be_bytes();
        engine.lock(slot_of(&key)).get(0, &key, namespace, now_ms);
    }
}

/// Returns how many of the keys in `numbers` are stored, and checks their values.
fn held(engine: &Engine, numbers: impl IntoIterator<Item = u32>) -> usize {
    let is_held = |number: &u32| {
        let key = number.to_be_bytes();
        let mut guard = engine.lock(slot_of(&key));
        let found = guard.peek(0, &key, 0);
        found.is_some_and(|entry| {
            assert_eq!(entry.value().as_string().unwrap(), value_of(*number));
            true
        })
    };
    numbers.into_iter().filter(is_held).count()
}

/// Keeps reading 400 of 1,600 initial keys while writing new ones. Returns how many of the 400 survive.
fn kept_of_a_quarter_in_use(policy: Policy, reads: u64) -> usize {
    let engine = engine(2 * MIB);
    engine.configure(&[Some(config(policy))]);
    let in_use = || (0..1600).step_by(4);
    set(&engine, NS0, 0..1600, 0);
    for round in 0..8u32 {
        let now_ms = u64::from(round + 1) * 1000;
        (0..reads).for_each(|read| get(&engine, NS0, in_use(), now_ms + read * 100));
        set(&engine, NS0, 10_000 * (round + 1)..10_000 * (round + 1) + 500, now_ms + 900);
    }
    held(&engine, in_use())
}

/// Policies that ignore accesses.
const BLIND: [Policy; 3] = [Policy::Fifo, Policy::Random, Policy::None];

#[test]
fn access_aware_policies_keep_hot_entries() {
    for policy in Policy::ALL.into_iter().filter(|policy| !BLIND.contains(policy)) {
        let kept = kept_of_a_quarter_in_use(policy, 2);
        assert!(kept > 360, "{policy:?} keeps {kept} of 400");
    }
    assert!(kept_of_a_quarter_in_use(Policy::Random, 2) < 200);
    assert_eq!(kept_of_a_quarter_in_use(Policy::Fifo, 2), 0, "fifo ignores reads");
}

#[test]
fn policy_none_rejects_and_counts_writes_when_full() {
    let engine = engine(2 * MIB);
    engine.configure(&[Some(config(Policy::None))]);
    let mut written = 0;
    while set_sized(&engine, NS0, &u32::to_be_bytes(written), &value_of(written), 0).is_ok() {
        written += 1;
    }
    let stats = engine.stats()[0];
    assert_eq!((stats.items, stats.evictions, stats.refused), (u64::from(written), 0, 1));
    assert!(u64::from(written) * 1000 > MIB, "{written}");
    assert_eq!(held(&engine, 0..written), written as usize);
    // Deleting entries frees space for new writes.
    for number in (0..written).step_by(2) {
        let key = number.to_be_bytes();
        assert_eq!(engine.lock(slot_of(&key)).remove(0, &key, 0), Ok(true));
    }
    set(&engine, NS0, written..written + written / 4, 0);
}

#[test]
fn write_larger_than_limit_evicts_nothing() {
    let engine = engine(2 * MIB);
    engine.configure(&[
        Some(config(Policy::Lru)),
        Some(NamespaceConfig { memory_max_bytes: Some(256 << 10), ..config(Policy::Lru) }),
    ]);
    set(&engine, NS0, 0..1000, 0);
    assert_eq!(set_sized(&engine, NS0, b"large", &vec![1; 3 << 20], 0), Err(Refused::OutOfMemory(OutOfMemory)));
    assert_eq!(set_sized(&engine, NS1, b"large", &vec![1; 300 << 10], 0), Err(Refused::OutOfMemory(OutOfMemory)));
    assert_eq!(held(&engine, 0..1000), 1000);
}

#[test]
fn namespace_under_its_minimum_is_not_evicted() {
    let engine = engine(4 * MIB);
    let safe = NamespaceConfig { memory_min_bytes: MIB, ..config(Policy::Lru) };
    engine.configure(&[Some(config(Policy::Lru)), Some(safe), Some(config(Policy::Lru))]);
    set(&engine, NS1, 0..700, 0);
    let before = engine.stats()[1];
    assert!(before.bytes <= MIB, "{}", before.bytes);
    set(&engine, NS0, 10_000..sized(13_000, 20_000), 1000);
    set(&engine, NS2, 20_000..sized(21_000, 30_000), 2000);
    assert_eq!(held(&engine, 0..700), 700);
    assert_eq!(engine.stats()[1].evictions, 0);
    // Above its minimum, the namespace is evicted like any other, but only down to the minimum.
    set(&engine, NS1, 700..sized(2_500, 3_500), 3000);
    set(&engine, NS0, 30_000..sized(31_500, 40_000), 4000);
    let after = engine.stats()[1];
    assert!(after.evictions > 0 && after.bytes > MIB - (64 << 10), "{after:?}");
}

#[test]
fn namespace_at_its_maximum_evicts_own_entries() {
    let engine = engine(8 * MIB);
    let bounded = NamespaceConfig { memory_max_bytes: Some(MIB), ..config(Policy::Lru) };
    engine.configure(&[Some(config(Policy::Lru)), Some(bounded)]);
    set(&engine, NS0, 0..2000, 0);
    set(&engine, NS1, 10_000..sized(12_000, 20_000), 1000);
    assert_eq!(held(&engine, 0..2000), 2000);
    let stats = engine.stats()[1];
    assert!(stats.bytes <= MIB && stats.stored_bytes > MIB * 3 / 4, "{stats:?}");
}

#[test]
#[cfg(feature = "volume")]
fn namespace_reaches_its_maximum_in_a_full_engine() {
    let engine = engine(8 * MIB);
    let bounded = NamespaceConfig { memory_max_bytes: Some(3 * MIB), ..config(Policy::None) };
    engine.configure(&[Some(config(Policy::Lru)), Some(bounded)]);
    set(&engine, NS0, 10_000..30_000, 0);
    for number in 0..10_000u32 {
        // Growing buffers take the memory that eviction frees in advance.
        engine.set_outside_bytes(u64::from(number) * 1100);
        if set_sized(&engine, NS1, &number.to_be_bytes(), &value_of(number), 0).is_err() {
            break;
        }
    }
    let percent = engine.stats()[1].bytes * 100 / (3 * MIB);
    assert!(percent >= 92, "writes were rejected at {percent} % of the maximum");
}

#[test]
#[cfg(feature = "volume")]
fn largest_namespace_is_evicted_first() {
    let engine = engine(8 * MIB);
    engine.configure(&[Some(config(Policy::Lru)), Some(config(Policy::Lru)), Some(config(Policy::None))]);
    set(&engine, NS2, 0..500, 0);
    set(&engine, NS1, 10_000..11_000, 0);
    set(&engine, NS0, 20_000..60_000, 1000);
    assert_eq!((held(&engine, 0..500), held(&engine, 10_000..11_000)), (500, 1000));
    // The growing namespace gets about as much memory as the largest one, and no more.
    set(&engine, NS1, 100_000..140_000, 2000);
    let stats = engine.stats();
    let (large, new) = (stats[0].bytes, stats[1].bytes);
    assert!(large.abs_diff(new) < 2 * MIB, "{large} and {new}");
}

#[test]
fn trimming_enforces_lowered_maximum() {
    let engine = engine(8 * MIB);
    set(&engine, NS0, 0..4000, 0);
    engine.configure(&[Some(NamespaceConfig { memory_max_bytes: Some(MIB), ..config(Policy::Lru) })]);
    assert_eq!(engine.count(0), 4000);
    let mut steps = 0;
    while engine.trim_step(100, 0) > 0 {
        steps += 1;
        assert!(steps < 1000);
    }
    let stats = engine.stats()[0];
    assert!(stats.bytes <= MIB && stats.items > 500, "{stats:?}");
    assert_eq!(stats.items + stats.evictions, 4000);
}

#[test]
#[cfg(feature = "volume")]
fn trimming_frees_memory_for_outside_use() {
    let engine = engine(8 * MIB);
    engine.configure(&[Some(config(Policy::Lru)), Some(config(Policy::None))]);
    set(&engine, NS1, 0..500, 0);
    set(&engine, NS0, 10_000..30_000, 0);
    engine.set_outside_bytes(3 * MIB);
    assert!(engine.used_bytes() > 5 * MIB);
    let steps = (0..10_000).take_while(|_| engine.trim_step(100, 0) > 0).count();
    assert!((1..10_000).contains(&steps), "{steps}");
    let used = engine.used_bytes();
    assert!((4 * MIB..=5 * MIB).contains(&used), "{used}");
    assert_eq!(held(&engine, 0..500), 500, "a namespace that never evicts keeps its entries");
}

#[test]
#[cfg(feature = "volume")]
fn outside_memory_use_does_not_reject_writes() {
    let engine = engine(64 * MIB);
    for key in 0..600_000_u32 {
        set_sized(&engine, NS0, &key.to_be_bytes(), &[0; 100], 0).expect("eviction makes space");
    }
    // Grow in steps of the size that a node uses.
    for step in 1..=16_u32 {
        engine.set_outside_bytes(u64::from(step) * MIB);
        set_sized(&engine, NS0, &step.to_be_bytes(), &[0; 5000], 0).expect("eviction makes space");
    }
    assert!((0..100_000).any(|_| engine.trim_step(1000, 0) == 0));
    assert!(engine.used_bytes() <= 48 * MIB, "{}", engine.used_bytes());
}

#[test]
fn unconfigured_namespaces_use_default_policy() {
    let engine = engine(2 * MIB);
    engine.configure(&[Some(config(Policy::None)), Some(config(Policy::Lru))]);
    let fill = |from: u32| {
        (from..from + 5000).take_while(|n| set_sized(&engine, NS2, &n.to_be_bytes(), &value_of(*n), 0).is_ok()).count()
    };
    assert!(fill(0) < 5000);
    engine.configure(&[Some(config(Policy::Fifo))]);
    assert_eq!(fill(10_000), 5000);
}

#[test]
fn policy_change_keeps_every_entry() {
    let engine = engine(4 * MIB);
    set(&engine, NS0, 0..3000, 0);
    for policy in Policy::ALL {
        engine.configure(&[Some(config(policy))]);
        get(&engine, NS0, 0..3000, 10);
        assert_eq!(held(&engine, 0..3000), 3000, "{policy:?}");
    }
    // Each policy can also evict from the queues that the previous one left.
    for (round, policy) in (1u32..).zip(Policy::ALL.into_iter().filter(|policy| *policy != Policy::None)) {
        engine.configure(&[Some(config(policy))]);
        set(&engine, NS0, round * 10_000..round * 10_000 + 5000, u64::from(round) * 100);
        assert!(engine.stats()[0].items > 2500, "{policy:?}");
    }
}

#[test]
fn entries_expire_on_lookup_and_in_steps() {
    let engine = engine(4 * MIB);
    for number in 0..1000u32 {
        let key = number.to_be_bytes();
        let mut guard = engine.reserve_and_lock(slot_of(&key), NS0, charge(4, 1000), 0).unwrap();
        let expires_at_ms = (number % 2 == 0).then_some(u64::from(number) + 1);
        guard.set(0, &key, ValueRef::String(&value_of(number)), expires_at_ms, NS0, 0).unwrap();
    }
    assert_eq!(engine.count_expiring(0), 500);
    let key = 2u32.to_be_bytes();
    assert_eq!(engine.lock(slot_of(&key)).get(0, &key, NS0, 2).unwrap().expires_at_ms(), Some(3));
    assert!(engine.lock(slot_of(&key)).get(0, &key, NS0, 3).is_none(), "the entry expires at exactly its expiry time");
    let sweep = |now_ms: u64| {
        let mut dropped = 0;
        for stripe in 0..engine.stripes() {
            for _ in 0..10_000 {
                let (step, is_done) = engine.expire_step(stripe, now_ms, 10);
                dropped += step;
                if is_done {
                    break;
                }
            }
        }
        dropped
    };
    assert_eq!(sweep(0), 0);
    assert_eq!(sweep(10_000), 499);
    assert_eq!((engine.count(0), engine.count_expiring(0), engine.stats()[0].expirations), (500, 0, 500));
    assert_eq!(held(&engine, (1..1000).step_by(2)), 500);
    for number in (1..1000u32).step_by(2) {
        let key = number.to_be_bytes();
        assert_eq!(engine.lock(slot_of(&key)).set_expiry(0, &key, Some(20_000), 10_000), Ok(true));
    }
    assert_eq!(sweep(20_000), 500);
    let left = engine.used_bytes();
    assert!(left <= 16 << 10, "{left} bytes are still used after everything has expired");
}

#[test]
fn entry_tracks_idle_time_and_frequency() {
    let engine = engine(MIB);
    engine.configure(&[Some(config(Policy::Lfu))]);
    let mut guard = engine.reserve_and_lock(1, NS0, 1000, 0).unwrap();
    guard.set(3, b"\x01", ValueRef::String(b"abc"), None, NS0, 0).unwrap();
    assert!(guard.touch(3, b"\x01", 800) && !guard.touch(2, b"\x01", 800));
    let entry = guard.peek(3, b"\x01", 8800).unwrap();
    assert_eq!((entry.idle_ms(8800), entry.value().kind().name()), (8000, "string"));
    let uses = entry.frequency();
    assert!(uses > 0);
    assert_eq!(guard.get(3, b"\x01", NS1, 9000).unwrap().idle_ms(9000), 0);
    assert_eq!(guard.set_expiry(2, b"\x01", Some(1), 9000), Ok(false));
    drop(guard);
    assert_eq!((engine.stats()[0].hits, engine.stats()[1].hits), (0, 1));
}

#[test]
fn values_round_trip_and_release_their_memory() {
    let engine = engine(64 * MIB);
    let value = |length: usize| (0..length).map(|at| (at * 31 + length) as u8).collect::<Vec<u8>>();
    let lengths = [0, 1, 63, 64, 4095, 4096, 8191, 65_535, 65_536, 1 << 20, (8 << 20) + 1];
    for round in 0..3 {
        for length in lengths {
            let key = (length as u64).to_be_bytes();
            set_sized(&engine, NS0, &key, &value(length), round).unwrap();
            assert_eq!(
                engine.lock(slot_of(&key)).peek(0, &key, round).unwrap().value().as_string().unwrap(),
                value(length)
            );
        }
    }
    // Grow and shrink the value of one key.
    for length in lengths.into_iter().chain(lengths.into_iter().rev()) {
        set_sized(&engine, NS0, b"changing", &value(length), 9).unwrap();
        let mut guard = engine.lock(slot_of(b"changing"));
        assert_eq!(guard.peek(0, b"changing", 9).unwrap().value().as_string().unwrap(), value(length));
    }
    for length in lengths {
        let key = (length as u64).to_be_bytes();
        assert_eq!(engine.lock(slot_of(&key)).remove(0, &key, 9), Ok(true));
    }
    assert_eq!(engine.lock(slot_of(b"changing")).remove(0, b"changing", 9), Ok(true));
    assert!(engine.used_bytes() < MIB, "{}", engine.used_bytes());
}

#[test]
fn concurrent_access_respects_limits_and_values() {
    const LIMIT: u64 = 4 * MIB;
    const MAX: u64 = MIB;
    let engine = engine(LIMIT);
    engine.configure(&[
        Some(config(Policy::Lru)),
        Some(NamespaceConfig { memory_max_bytes: Some(MAX), ..config(Policy::Lfu) }),
        Some(NamespaceConfig { memory_min_bytes: MAX, ..config(Policy::S3Fifo) }),
    ]);
    let work = |thread: u64| {
        let mut state = thread + 1;
        let mut refused = 0u32;
        for step in 0..20_000u64 {
            // Use xorshift64 for a distinct, reproducible sequence on each thread.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            let number = (state % 6000) as u32;
            let namespace = NamespaceId((number % 3) as u8);
            let (key, bytes) = (number.to_be_bytes(), (state >> 32) as usize % 2000 + 4);
            let slot = slot_of(&key);
            match state >> 20 & 7 {
                0 => _ = engine.lock(slot).remove(0, &key, step),
                1 | 2 => {
                    if let Some(entry) = engine.lock(slot).get(0, &key, namespace, step) {
                        let value = entry.value().as_string().unwrap();
                        assert!(value[..4] == key && value[4..].iter().all(|byte| *byte == key[3]));
                    }
                }
                3 if state >> 24 & 0xff == 0 => _ = engine.clear_slot(slot),
                4 => _ = engine.expire_step(usize::from(slot) % engine.stripes(), step, 3),
                5 if state >> 24 & 0xff == 0 => _ = engine.scan(state >> 30, 20, step, &mut |_| {}),
                _ => {
                    let value = [&key[..], &vec![key[3]; bytes - 4]].concat();
                    // Reserve more than needed, so that unused space is released constantly.
                    match engine.reserve_and_lock(slot, namespace, charge(4, bytes as u64) + 50, step) {
                        Ok(mut guard) => {
                            let expires_at_ms = state.is_multiple_of(5).then_some(step + 50);
                            _ = guard.set(0, &key, ValueRef::String(&value), expires_at_ms, namespace, step);
                        }
                        Err(_) => refused += 1,
                    }
                }
            }
            assert!(engine.used_bytes() <= LIMIT);
        }
        refused
    };
    let refused: u32 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|thread| scope.spawn(move || work(thread))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(refused, 0, "there is always something to evict");
    let stats = engine.stats();
    assert!(stats[1].bytes <= MAX && stats[..2].iter().all(|stats| stats.evictions > 0), "{stats:?}");
    let (mut stored, mut keys) = (0, BTreeSet::new());
    engine.scan(0, usize::MAX, 0, &mut |visit| {
        stored += (visit.key.len() + visit.value.as_string().unwrap().len()) as u64;
        assert!(keys.insert(visit.key.to_vec()));
    });
    assert_eq!(stored, stats.iter().map(|stats| stats.stored_bytes).sum::<u64>());
    assert_eq!(keys.len() as u64, stats.iter().map(|stats| stats.items).sum::<u64>());
    engine.clear();
    assert_eq!(engine.used_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn scan_returns_each_surviving_key_once(
        staying in prop::collection::btree_set(0u32..2000, 0..200),
        steps in prop::collection::vec((1usize..30, prop::collection::vec((0u32..2000, any::<bool>()), 0..60)), 1..40),
    ) {
        let engine = engine(16 * MIB);
        let set = |number: u32| set_sized(&engine, NS0, &number.to_be_bytes(), b"v", 0).unwrap();
        (0..400).step_by(3).chain(staying.iter().copied()).for_each(set);
        let mut seen: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
        let mut cursor = 0;
        for (count, changes) in steps.iter().cycle() {
            cursor = engine.scan(cursor, *count, 0, &mut |visit| {
                *seen.entry(visit.key.to_vec()).or_default() += 1;
            });
            prop_assert!(cursor < 1 << 38);
            if cursor == 0 {
                break;
            }
            for (number, is_written) in changes {
                if *is_written {
                    set(*number);
                } else if !staying.contains(number) {
                    let key = number.to_be_bytes();
                    engine.lock(slot_of(&key)).remove(0, &key, 0).unwrap();
                }
            }
        }
        for number in &staying {
            prop_assert_eq!(seen.get(&number.to_be_bytes()[..]), Some(&1), "key {}", number);
        }
    }
}

#[test]
fn listing_agrees_with_a_scan() {
    // The counts give slots that are listed together, scanned with a cursor, and split into several tables.
    for &count in sized::<&[u32]>(&[0, 1000, 3000], &[0, 1000, 3000, 30_000]) {
        let engine = engine(64 * MIB);
        for number in 0..count {
            let key = number.to_be_bytes();
            let database = u16::from(number % 7 == 0);
            let expires_at_ms = (number % 5 == 0).then_some(10);

            let mut guard = engine.reserve_and_lock(slot_of(&key), NS0, charge(key.len(), 1), 0).unwrap();
            guard.set(database, &key, ValueRef::String(b"v"), expires_at_ms, NS0, 0).unwrap();
        }

        for database in [0, 1] {
            let wanted = |slot| slot != 3;
            let mut listed = Vec::new();
            let mut scanned = Vec::new();

            engine.list(wanted, |_, _| true, database, 20, &mut |key| listed.push(key.to_vec()));
            engine
                .scan_slots(&wanted, Some(database), 0, usize::MAX, 20, &mut |visit| scanned.push(visit.key.to_vec()));

            listed.sort();
            scanned.sort();
            assert_eq!(listed, scanned, "{count} keys");
            assert_eq!(listed.is_empty(), count == 0);
        }
    }
}

#[test]
fn slot_is_cleared_in_bounded_steps() {
    // The counts range from a single table to a slot that is split into many tables.
    for count in [10, 700, 30_000] {
        let engine = engine(64 * MIB);
        engine.configure(&[Some(config(Policy::Lru)), Some(config(Policy::Lru))]);
        let (mut stays, mut goes) = (0, 0);
        for number in 0..count {
            let namespace = if number % 3 == 0 { NS1 } else { NS0 };
            *(if number % 3 == 0 { &mut goes } else { &mut stays }) += 1;
            // The last byte selects the slot.
            let key = [&u32::to_be_bytes(number)[..], &[0]].concat();
            set_sized(&engine, namespace, &key, b"value", 0).unwrap();
        }
        let (mut next, mut steps, mut before) = (Some(0), 0, engine.count_in_slot(0, 0));
        while let Some(from) = next {
            next = engine.clear_slot_step_where(0, from, &|_, _, namespace| namespace == NS1);
            let now = engine.count_in_slot(0, 0);
            assert!(before - now <= 256, "{} entries in one step", before - now);
            (before, steps) = (now, steps + 1);
        }
        assert_eq!(before, stays, "{goes} of {count} entries should have been removed");
        assert!(steps <= 2 + count / 256, "{steps} steps for {count}");
        let mut next = Some(0);
        while let Some(from) = next {
            next = engine.clear_slot_step(0, from);
        }
        assert_eq!(engine.count_in_slot(0, 0), 0);
    }
}

/// A key's slot may depend on its database, so reclamation must use both to find its table.
#[test]
fn eviction_finds_entries_in_all_databases() {
    let slot_in = |database: u16, key: &[u8]| (slot_of(key) + database) % SLOTS;
    let config = EngineConfig { memory_bytes: MIB, slots: SLOTS, threads: 1, slot_of: slot_in };
    let engine = Engine::new(config);
    for number in 0..20_000_u32 {
        let (database, key) = ((number % 3) as u16, number.to_be_bytes());
        let slot = slot_in(database, &key);
        let mut guard = engine.reserve_and_lock(slot, NS0, charge(4, 100), 0).unwrap();
        guard.set(database, &key, ValueRef::String(&[7; 100]), None, NS0, 0).unwrap();
    }
    let stats = engine.stats()[0];
    assert_eq!(stats.items + stats.evictions, 20_000);
    let mut seen = 0;
    let mut cursor = 0;
    loop {
        cursor = engine.scan(cursor, 1000, 0, &mut |_| seen += 1);
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(seen, stats.items);
}
