//! Tests that a large entry is not evicted before the older entries of other stripes.

use dcache_engine::*;

const NAMESPACE: NamespaceId = NamespaceId(0);
const SLOTS: u16 = 16;
const LARGE_BYTES: usize = 12 << 20;

fn set(engine: &Engine, key: &[u8], value: &[u8], now_ms: u64) {
    let bytes = charge(key.len(), value.len() as u64);
    let mut guard = engine.reserve_and_lock(key[0].into(), NAMESPACE, bytes, now_ms).expect("eviction makes room");
    guard.set(0, key, ValueRef::String(value), None, NAMESPACE, now_ms).expect("reserved");
}

fn set_small(engine: &Engine, numbers: std::ops::Range<u16>) {
    for number in numbers {
        let [high, low] = number.to_be_bytes();
        set(engine, &[low % SLOTS as u8, high, low], &[7; 10_000], number.into());
    }
}

#[test]
fn large_value_is_evicted_in_its_turn() {
    for policy in [Policy::Auto, Policy::Lru, Policy::Fifo, Policy::S3Fifo] {
        let slot_of = |_, key: &[u8]| u16::from(key[0]);
        let engine = Engine::with_seed(EngineConfig { memory_bytes: 64 << 20, slots: SLOTS, threads: 4, slot_of }, 7);
        engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
        let has_large = || engine.lock(0).peek(0, b"\0large", 0).is_some();

        set_small(&engine, 0..8000);
        set(&engine, b"\0large", &vec![1; LARGE_BYTES], 8000);
        set_small(&engine, 8000..9500);
        assert!(has_large(), "{policy}");

        set_small(&engine, 9500..30_000);
        assert!(!has_large(), "{policy}");
    }
}
