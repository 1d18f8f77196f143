//! Namespaces that evict only entries with an expiry.

use dcache_engine::*;
use dcache_test_size::sized;

const NAMESPACE: NamespaceId = NamespaceId(0);
const LATER: Option<u64> = Some(1 << 40);

fn engine(policy: Policy, evicts_only_expiring: bool) -> Engine {
    let slot_of = |_, key: &[u8]| u16::from(key[3] % 16);
    let engine = Engine::new(EngineConfig { memory_bytes: 8 << 20, slots: 16, threads: 2, slot_of });
    configure(&engine, policy, evicts_only_expiring);
    engine
}

fn configure(engine: &Engine, policy: Policy, evicts_only_expiring: bool) {
    let scope = if evicts_only_expiring { Scope::Expiring } else { Scope::All };
    engine.configure(&[Some(NamespaceConfig { policy, scope, ..NamespaceConfig::default() })]);
}

/// Writes 1 kB, or a value with a segment of its own for every 101st key.
fn set(engine: &Engine, key: u32, expiry: Option<u64>) -> Result<(), Refused> {
    let (value, now) = (vec![7; if key.is_multiple_of(101) { 20_000 } else { 1000 }], u64::from(key));
    let mut guard = engine.reserve_and_lock(key as u16 % 16, NAMESPACE, charge(4, value.len() as u64), now)?;
    guard.set(0, &key.to_be_bytes(), ValueRef::String(&value), expiry, NAMESPACE, now)
}

fn set_expiry(engine: &Engine, key: u32, expiry: Option<u64>) {
    assert_eq!(engine.lock(key as u16 % 16).set_expiry(0, &key.to_be_bytes(), expiry, 0), Ok(true));
}

fn held(engine: &Engine, keys: std::ops::Range<u32>) -> usize {
    keys.filter(|key| engine.lock(*key as u16 % 16).peek(0, &key.to_be_bytes(), 0).is_some()).count()
}

fn flood(engine: &Engine) {
    (100_000..130_000).for_each(|key| set(engine, key, LATER).unwrap());
}

#[test]
#[cfg(feature = "volume")]
fn every_policy_keeps_entries_without_expiry() {
    for policy in Policy::ALL.into_iter().filter(|policy| *policy != Policy::None) {
        let engine = engine(policy, false);
        (0..1000).for_each(|key| set(&engine, key, None).unwrap());
        configure(&engine, policy, true);
        (1000..4000).for_each(|key| set(&engine, key, LATER.filter(|_| key >= 2000)).unwrap());
        (2000..3000).for_each(|key| set_expiry(&engine, key, None));
        (3000..4000).for_each(|key| set(&engine, key, None).unwrap());
        flood(&engine);
        assert_eq!(held(&engine, 0..4000), 4000, "{policy}");
        assert!(held(&engine, 100_000..130_000) > 1000, "{policy}");
    }
}

#[test]
fn entries_become_evictable_by_expiry_or_setting() {
    let engine = engine(Policy::Fifo, true);
    (0..3000).for_each(|key| set(&engine, key, None).unwrap());
    (0..1000).for_each(|key| set_expiry(&engine, key, LATER));
    for key in 1000..2000u32 {
        // The shorter value would fit in place.
        engine.lock(key as u16 % 16).set(0, &key.to_be_bytes(), ValueRef::String(b"v"), LATER, NAMESPACE, 0).unwrap();
    }
    flood(&engine);
    assert_eq!((held(&engine, 0..2000), held(&engine, 2000..3000)), (0, 1000));
    configure(&engine, Policy::Fifo, false);
    flood(&engine);
    assert_eq!((held(&engine, 0..3000), engine.stats()[0].protected_bytes), (0, 0));
}

#[test]
fn full_namespace_refuses_writes_until_keys_are_deleted() {
    let engine = engine(Policy::Auto, true);
    flood(&engine);
    let count = (0..100_000).take_while(|key| set(&engine, *key, None).is_ok()).count() as u32;
    assert!((5000..8000).contains(&count), "{count}");
    assert_eq!((held(&engine, 0..count), held(&engine, 100_000..130_000)), (count as usize, 0));
    assert!(engine.stats()[0].protected_bytes > 6 << 20);
    for key in (0..count).step_by(7) {
        engine.lock(key as u16 % 16).remove(0, &key.to_be_bytes(), 0).unwrap();
    }
    (count..count + 300).for_each(|key| set(&engine, key, None).unwrap());
}

#[test]
fn refused_write_moves_no_entries() {
    for length in (2000..8000).step_by(500) {
        let (engine, value) = (engine(Policy::None, false), vec![0; length]);
        let set = |key: u32| {
            let mut guard = engine.reserve_and_lock(key as u16 % 16, NAMESPACE, charge(4, length as u64), 0)?;
            guard.set(0, &key.to_be_bytes(), ValueRef::String(&value), None, NAMESPACE, 0)
        };
        let count = (0..100_000).take_while(|key| set(*key).is_ok()).count() as u32;
        let address = |key: u32| {
            let mut guard = engine.lock(key as u16 % 16);
            guard.peek(0, &key.to_be_bytes(), 0).unwrap().value().as_string().unwrap().as_ptr()
        };
        let before: Vec<_> = (0..count).map(address).collect();
        let _: Result<(), Refused> = set(count);
        assert!((0..count).map(address).eq(before), "{length}");
    }
}

/// Returns a full engine and its number of keys, for each way to protect keys.
fn full_engines() -> [(Engine, u32); 2] {
    [engine(Policy::None, false), engine(Policy::Lru, true)].map(|engine| {
        let count = (0..100_000).take_while(|key| set(&engine, *key, None).is_ok()).count();
        (engine, count as u32)
    })
}

#[test]
fn overdraft_is_bounded_and_can_be_repaid() {
    for (engine, full) in full_engines() {
        let load = |key: &u32| Overdraft::Small.allow(|| set(&engine, *key, None)).is_ok();
        let count = full + (full..100_000).take_while(load).count() as u32;

        assert!((full + full / 16..full + full / 8).contains(&count), "{full} grew to {count}");
        assert_eq!(held(&engine, 0..count), count as usize);
        assert!(set(&engine, 101_000, None).is_err(), "other writes get no overdraft");

        for key in (0..count).step_by(5) {
            engine.lock(key as u16 % 16).remove(0, &key.to_be_bytes(), 0).unwrap();
        }
        set(&engine, 101_000, None).unwrap();
        assert!(engine.used_bytes() <= engine.limit_bytes());
    }
}

#[test]
fn expiry_on_a_full_engine_keeps_the_key() {
    let engine = engine(Policy::None, false);
    let key = 0u32.to_be_bytes();
    let mut guard = engine.reserve_and_lock(0, NAMESPACE, charge(4, 5 << 20), 0).unwrap();
    guard.set(0, &key, ValueRef::String(&vec![7; 5 << 20]), None, NAMESPACE, 0).unwrap();
    drop(guard);

    set_expiry(&engine, 0, LATER);

    assert_eq!(held(&engine, 0..1), 1);
    assert!(engine.used_bytes() <= engine.limit_bytes());
}

#[test]
fn new_namespace_keeps_protected_keys_above_its_maximum() {
    for (engine, count) in full_engines() {
        let unlimited = NamespaceConfig { policy: Policy::None, ..NamespaceConfig::default() };
        engine.configure(&[Some(unlimited), Some(NamespaceConfig { memory_max_bytes: Some(1 << 20), ..unlimited })]);

        for slot in 0..16 {
            engine.reclassify_slot(slot, 0, &|_, _| NamespaceId(1));
            assert!(engine.used_bytes() <= engine.limit_bytes() / 8 * 9);
        }

        assert_eq!(held(&engine, 0..count), count as usize);
        assert_eq!(engine.stats()[1].items, u64::from(count));
    }
}

#[test]
fn pages_charged_ahead_do_not_refuse_a_write() {
    let slot_of = |_, key: &[u8]| u16::from(key[0]);
    let engine = Engine::new(EngineConfig { memory_bytes: 256 << 20, slots: 16, threads: 4, slot_of });
    let memory_max_bytes = Some(512 << 10);
    let config = NamespaceConfig { scope: Scope::Expiring, memory_max_bytes, ..NamespaceConfig::default() };
    engine.configure(&[Some(config)]);

    // Each stripe gets a set that is just too large to be packed.
    for member in [&[1; 2000][..], &[2; 3000], &[3; 4000], b"small"] {
        for slot in 0..16 {
            let add = |set: &mut Edit| set.add(member);
            let added = engine.lock(slot.into()).edit((0, &[slot]), Kind::Set, NAMESPACE, None, member.len(), 0, add);
            assert!(added.is_ok(), "{} bytes in slot {slot}", member.len());
        }
    }
}

#[test]
fn namespace_maximum_never_evicts_other_namespaces() {
    const LIMITED: NamespaceId = NamespaceId(1);

    for max_kib in (64..400).step_by(12) {
        for (length, is_list) in [(100, false), (3000, false), (100, true), (3000, true), (20_000, true)] {
            let slot_of = |_, key: &[u8]| u16::from(key[3] % 16);
            let engine = Engine::new(EngineConfig { memory_bytes: 64 << 20, slots: 16, threads: 1, slot_of });
            let memory_max_bytes = Some(max_kib << 10);
            let limited = NamespaceConfig { scope: Scope::Expiring, memory_max_bytes, ..NamespaceConfig::default() };
            engine.configure(&[Some(NamespaceConfig::default()), Some(limited)]);
            (1..100).for_each(|key| set(&engine, key, None).unwrap());

            let value = vec![7; length];
            let write = |number: u32| {
                let key = u32::to_be_bytes(if is_list { 1024 } else { 1024 + 16 * number });
                let push = |list: &mut Edit| list.push_back(&value);
                let mut guard = engine.reserve_and_lock(0, LIMITED, charge(4, length as u64), 0).ok()?;
                guard.edit((0, &key), Kind::List, LIMITED, None, length, 0, push).ok()
            };
            assert!((0..5000).any(|number| write(number).is_none()), "the namespace fills up");
            assert_eq!(held(&engine, 1..100), 99, "{max_kib} KiB, {length} bytes");
        }
    }
}

#[test]
fn write_that_cannot_fit_evicts_nothing() {
    for memory_max_bytes in [None, Some(7 << 20)] {
        let engine = engine(Policy::Fifo, true);
        let config = NamespaceConfig { policy: Policy::Fifo, scope: Scope::Expiring, ..NamespaceConfig::default() };
        engine.configure(&[Some(NamespaceConfig { memory_max_bytes, ..config })]);
        (0..3500).for_each(|key| set(&engine, key, None).unwrap());
        (3500..4000).for_each(|key| set(&engine, key, LATER).unwrap());

        assert!(engine.reserve_and_lock(0, NAMESPACE, 5 << 20, 0).is_err());
        assert_eq!(held(&engine, 0..4000), 4000);
    }
}

/// Writes keys of mixed sizes, most without an expiry, until many have been refused.
fn fill_up(engine: &Engine, seed: u32) {
    let evictions = || engine.stats().first().map_or(0, |stats| stats.evictions);
    let mut refused = 0;

    for key in 0u32.. {
        let random = (key ^ (seed << 20)).wrapping_mul(0x9e37_79b9).rotate_left(13).wrapping_mul(0x85eb_ca6b) >> 8;
        let value = vec![7; [30, 300, 3000, 9000][random as usize % 4] + random as usize % 997];
        let expiry = LATER.filter(|_| random % 7 < 2);

        let before = evictions();
        if let Ok(mut guard) = engine.reserve_and_lock(key as u16 % 16, NAMESPACE, charge(4, value.len() as u64), 0) {
            guard.set(0, &key.to_be_bytes(), ValueRef::String(&value), expiry, NAMESPACE, 0).unwrap();
            continue;
        }
        assert_eq!(evictions(), before, "seed {seed}: key {key} of {} bytes", value.len());

        refused += 1;
        if refused == 200 {
            return;
        }
    }
}

#[test]
fn write_near_the_limit_evicts_only_if_it_fits() {
    for memory_max_bytes in [Some(128 << 10), Some(3 << 20), None] {
        for seed in 0..sized(20, 100) {
            let engine = engine(Policy::Fifo, true);
            let config = NamespaceConfig { policy: Policy::Fifo, scope: Scope::Expiring, ..NamespaceConfig::default() };
            engine.configure(&[Some(NamespaceConfig { memory_max_bytes, ..config })]);

            fill_up(&engine, seed);

            let limit = memory_max_bytes.unwrap_or(engine.limit_bytes());
            assert!(engine.stats()[0].stored_bytes > limit / 2, "seed {seed}");
        }
    }
}
