//! Tests that the reported causes of misses match the real ones.

use dcache_engine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
const START_MS: u64 = 1_700_000_000_000;

fn slot_of(key: &[u8]) -> u16 {
    u16::from(key[key.len() - 1]) % 64
}

fn engine(memory_bytes: u64) -> Engine {
    Engine::with_seed(EngineConfig { memory_bytes, slots: 64, threads: 1, slot_of: |_, key| slot_of(key) }, 3)
}

fn key(kind: &str, number: u32) -> Vec<u8> {
    format!("{kind}:{number}").into_bytes()
}

fn set(engine: &Engine, key: &[u8], life_ms: Option<u64>, now_ms: u64) {
    let value = [b'v'; 100];
    let mut guard = engine.reserve_and_lock(slot_of(key), NS, charge(key.len(), 100), now_ms).unwrap();
    guard.set(0, key, ValueRef::String(&value), life_ms.map(|life| now_ms + life), NS, now_ms).unwrap();
}

fn get(engine: &Engine, key: &[u8], now_ms: u64) -> bool {
    engine.lock(slot_of(key)).get(0, key, NS, now_ms).is_some()
}

/// Returns the recent misses as `[new, expired, evicted, deleted]`, and the full counts.
fn causes(engine: &Engine, now_ms: u64) -> ([u64; 4], MissCauseCounts) {
    let stats = engine.miss_stats(now_ms)[0];
    let mut recent = MissCauseCounts::default();
    stats.recent.iter().for_each(|group| recent.add(group));
    assert_eq!(recent, stats.total, "all misses are recent");
    ([recent.new, recent.expired, recent.evicted, recent.deleted], recent)
}

fn assert_near(shares: [u64; 4], expected: [u64; 4]) {
    let (sum, of_all) = (shares.iter().sum::<u64>() as f64, expected.iter().sum::<u64>() as f64);
    for (share, expected) in shares.iter().zip(expected) {
        let off = *share as f64 / sum - expected as f64 / of_all;
        assert!(off.abs() < 0.03, "{shares:?} {expected:?}");
    }
}

#[test]
fn causes_are_exact_for_few_keys() {
    let engine = engine(16 << 20);
    for number in 0..100 {
        set(&engine, &key("expires", number), Some(5_000), START_MS);
        set(&engine, &key("deleted", number), None, START_MS);
        engine.lock(slot_of(&key("deleted", number))).remove(0, &key("deleted", number), START_MS).unwrap();
    }
    let now_ms = START_MS + 6_000;
    for number in 0..100 {
        for kind in ["expires", "deleted", "never"] {
            assert!(!get(&engine, &key(kind, number), now_ms));
        }
    }
    let (shares, counts) = causes(&engine, now_ms);
    assert_eq!(shares, [100, 100, 0, 100]);
    assert_eq!(counts.expired_soon, 100, "the reads were one second past a five-second TTL");
    assert_eq!(engine.miss_stats(now_ms)[0].sampled, 300);
}

#[test]
fn flushed_keys_count_as_deleted() {
    let engine = engine(16 << 20);
    (0..100).for_each(|number| set(&engine, &key("k", number), None, START_MS));
    engine.clear_database(0);
    (0..200).for_each(|number| _ = get(&engine, &key("k", number), START_MS + 1));
    assert_eq!(causes(&engine, START_MS + 1).0, [100, 0, 0, 100]);
}

#[test]
#[cfg(feature = "volume")]
fn causes_are_estimated_from_sample_for_many_keys() {
    const KEYS: u32 = 100_000;
    let engine = engine(64 << 20);
    let mut now_ms = START_MS;
    for number in 0..KEYS {
        now_ms = START_MS + u64::from(number) / 100;
        set(&engine, &key("expires", number), Some(2_000), now_ms);
        set(&engine, &key("deleted", number), None, now_ms);
        engine.lock(slot_of(&key("deleted", number))).remove(0, &key("deleted", number), now_ms).unwrap();
    }
    now_ms += 10_000;
    (0..engine.stripes()).for_each(|stripe| while !engine.expire_step(stripe, now_ms, 1000).1 {});
    for number in 0..KEYS {
        _ = get(&engine, &key("expires", number), now_ms);
        if number % 2 == 0 {
            _ = get(&engine, &key("deleted", number), now_ms);
            _ = get(&engine, &key("never", number), now_ms);
        }
    }
    assert_near(causes(&engine, now_ms).0, [1, 2, 0, 1]);
    let sampled = engine.miss_stats(now_ms)[0].sampled;
    assert!((1000..20_000).contains(&sampled), "{sampled}");
}

#[test]
fn misses_soon_after_eviction_are_counted() {
    const KEYS: u32 = 60_000;
    let engine = engine(4 << 20);
    (0..KEYS).for_each(|number| set(&engine, &key("k", number), None, START_MS + u64::from(number)));
    let mut missed = 0;
    let now_ms = START_MS + u64::from(KEYS) + 10_000;
    for number in 0..KEYS {
        missed += u64::from(!get(&engine, &key("k", number), now_ms));
        _ = get(&engine, &key("never", number), now_ms);
    }
    assert!(missed > u64::from(KEYS) / 3, "{missed}");
    let (shares, counts) = causes(&engine, now_ms);
    assert_near(shares, [u64::from(KEYS), 0, missed, 0]);
    let soon = counts.evicted_soon as f64 / counts.evictions as f64;
    // All keys were evicted within the last minute. The sample shrank meanwhile, so both counts are estimates.
    assert!((0.95..1.05).contains(&soon), "{soon}");
}

#[test]
#[cfg(feature = "volume")]
fn old_records_are_replaced_by_new_ones() {
    let engine = engine(64 << 20);
    for hour in 0..40u64 {
        let now_ms = START_MS + hour * 3_600_000;
        for number in 0..20_000 {
            set(&engine, &key("k", number + hour as u32 * 20_000), Some(1000), now_ms);
        }
        for number in 0..20_000 {
            _ = get(&engine, &key("k", number + hour as u32 * 20_000), now_ms + 2000);
        }
    }
    let now_ms = START_MS + 39 * 3_600_000 + 2000;
    let stats = engine.miss_stats(now_ms)[0];
    assert!(stats.total.expired > 700_000 && stats.total.new * 20 < stats.total.expired, "{:?}", stats.total);
    let lately: u64 = stats.recent.iter().map(|group| group.expired).sum();
    assert!((15_000..25_000).contains(&lately), "{lately}");
}
