//! Tests that a large entry is not evicted by its own write, or before the older entries of other stripes.

use dcache_engine::*;

const NAMESPACE: NamespaceId = NamespaceId(0);
const SLOTS: u16 = 16;
const LARGE_BYTES: usize = 12 << 20;

fn set(engine: &Engine, key: &[u8], value: &[u8], now_ms: u64) {
    let bytes = charge(key.len(), value.len() as u64);
    let mut guard = engine.reserve_and_lock(key[0].into(), NAMESPACE, bytes, now_ms).expect("eviction makes room");
    guard.set(0, key, ValueRef::String(value), None, NAMESPACE, now_ms).expect("reserved");
}

fn small_key(number: u16) -> [u8; 3] {
    let [high, low] = number.to_be_bytes();
    [low % SLOTS as u8, high, low]
}

fn engine_with(policy: Policy) -> Engine {
    let slot_of = |_, key: &[u8]| u16::from(key[0]);
    let engine = Engine::with_seed(EngineConfig { memory_bytes: 64 << 20, slots: SLOTS, threads: 4, slot_of }, 7);

    engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
    engine
}

fn has_large(engine: &Engine) -> bool {
    engine.lock(0).peek(0, b"\0large", 0).is_some()
}

fn set_small(engine: &Engine, numbers: std::ops::Range<u16>) {
    for number in numbers {
        set(engine, &small_key(number), &[7; 10_000], number.into());
    }
}

#[test]
fn large_value_is_evicted_in_its_turn() {
    for policy in [Policy::Auto, Policy::Lru, Policy::Fifo, Policy::S3Fifo] {
        let engine = engine_with(policy);

        set_small(&engine, 0..8000);
        set(&engine, b"\0large", &vec![1; LARGE_BYTES], 8000);
        set_small(&engine, 8000..9500);
        assert!(has_large(&engine), "{policy}");

        set_small(&engine, 9500..30_000);
        assert!(!has_large(&engine), "{policy}");
    }
}

#[test]
fn large_value_outlasts_its_own_write() {
    for policy in [Policy::Auto, Policy::Lhd, Policy::Cost, Policy::S3Fifo, Policy::WTinyLfu, Policy::Lfu] {
        let engine = engine_with(policy);
        for first in (0..12_000).step_by(100) {
            set_small(&engine, first..first + 100);
            for number in (first..first + 100).chain(first..first + 100) {
                let key = small_key(number);
                engine.lock(key[0].into()).get(0, &key, NAMESPACE, number.into());
            }
        }

        // The small values stand for the buffers that replicate the large one.
        set(&engine, b"\0large", &vec![1; LARGE_BYTES], 12_000);
        set_small(&engine, 12_000..12_900);
        assert!(has_large(&engine), "{policy}");
    }
}

#[test]
fn new_large_values_evict_each_other() {
    let engine = engine_with(Policy::Auto);
    for number in 0..200 {
        set(&engine, &small_key(number), &vec![1; 2 << 20], 0);
    }

    let last = small_key(199);
    assert!(engine.lock(last[0].into()).peek(0, &last, 0).is_some());
}
