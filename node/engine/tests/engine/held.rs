//! Tests that expiry and eviction leave held slots alone, within their bounds.

use dcache_engine::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

const NAMESPACE: NamespaceId = NamespaceId(0);
const SLOTS: u16 = 16;
const LAG_MS: u64 = 5000;

/// A journal that reports the slots below this number as held.
#[derive(Debug)]
struct HeldBelow(AtomicU16);

impl Journal for HeldBelow {
    fn record(&self, _: u16, _: EntryChange<'_>) -> bool {
        true
    }

    fn is_held(&self, slot: u16) -> bool {
        slot < self.0.load(Relaxed)
    }

    fn clock_lag_ms(&self, slot: u16) -> u64 {
        if self.is_held(slot) { LAG_MS } else { 0 }
    }
}

fn engine(policy: Policy, held_below: u16) -> (Engine, Arc<HeldBelow>) {
    let slot_of = |_, key: &[u8]| u16::from(key[0]);
    let engine = Engine::with_seed(EngineConfig { memory_bytes: 4 << 20, slots: SLOTS, threads: 1, slot_of }, 7);
    engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);

    let journal = Arc::new(HeldBelow(AtomicU16::new(held_below)));
    engine.set_journal(Arc::clone(&journal) as Arc<dyn Journal>);
    (engine, journal)
}

fn set(engine: &Engine, slot: u8, number: u16, expires_at_ms: Option<u64>) {
    let [high, low] = number.to_be_bytes();
    let now_ms = u64::from(number) * 10;

    let mut guard =
        engine.reserve_and_lock(slot.into(), NAMESPACE, charge(3, 1000), now_ms).expect("eviction makes room");
    guard.set(0, &[slot, high, low], ValueRef::String(&[7; 1000]), expires_at_ms, NAMESPACE, now_ms).expect("reserved");
}

/// Runs expiry, and returns the number of entries in the first two slots.
fn expire(engine: &Engine, now_ms: u64) -> [u64; 2] {
    while !engine.expire_step(0, now_ms, 64).1 {}
    [0, 1].map(|slot| engine.count_in_slot_of_all(slot))
}

#[test]
fn held_entry_expires_after_its_release() {
    let (engine, journal) = engine(Policy::Lru, 1);
    set(&engine, 0, 0, Some(100));
    set(&engine, 1, 0, Some(100));
    assert_eq!(expire(&engine, 200), [1, 0]);

    journal.0.store(0, Relaxed);
    assert_eq!(expire(&engine, 1200), [0, 0]);
}

#[test]
fn held_entry_expires_by_the_holders_clock() {
    let (engine, _) = engine(Policy::Lru, 1);
    set(&engine, 0, 0, Some(100));

    assert_eq!(expire(&engine, LAG_MS), [1, 0]);
    assert_eq!(expire(&engine, LAG_MS + 1000), [0, 0]);
}

#[test]
fn eviction_skips_held_slots() {
    for policy in [Policy::Fifo, Policy::Lru] {
        let (engine, _) = engine(policy, 1);
        for number in 0..100 {
            set(&engine, 0, number, None);
        }
        for number in 0..12_000 {
            set(&engine, 1, number, None);
        }

        assert_eq!(engine.count_in_slot_of_all(0), 100, "{policy:?}");
    }
}

#[test]
fn eviction_continues_if_every_slot_is_held() {
    let (engine, _) = engine(Policy::Lru, SLOTS);
    for number in 0..12_000 {
        set(&engine, 0, number, None);
    }

    assert!(engine.count_in_slot_of_all(0) < 12_000);
    assert!(engine.stats().iter().any(|stats| stats.held_evictions > 0));
}

#[test]
fn trimming_waits_for_held_entries() {
    let (engine, journal) = engine(Policy::Lru, SLOTS);
    for number in 0..500 {
        set(&engine, 0, number, None);
    }
    let lowered =
        NamespaceConfig { policy: Policy::Lru, memory_max_bytes: Some(128 << 10), ..NamespaceConfig::default() };
    engine.configure(&[Some(lowered)]);

    let comes_to_rest = || (0..1000).any(|_| engine.trim_step(24, 0) == 0);
    assert!(comes_to_rest());
    assert_eq!(engine.count_in_slot_of_all(0), 500);

    journal.0.store(0, Relaxed);
    assert!(comes_to_rest());
    assert!(engine.count_in_slot_of_all(0) < 128);
}
