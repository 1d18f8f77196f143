//! Tests that the miss ratio curve predicts the real misses at other memory sizes.

use dcache_engine::*;
use dcache_test_size::sized;

const NS: NamespaceId = NamespaceId::DEFAULT;
const START_MS: u64 = 1_700_000_000_000;
const KEYS: u64 = 500_000;

fn slot_of(key: &[u8]) -> u16 {
    u16::from(key[0]) % 64
}

/// Simulated cache-aside clients, which read keys with skewed popularity and write each key that they miss.
struct Clients {
    engine: Engine,
    rng: u64,
    requests: u64,
    life_ms: Option<u64>,
}

impl Clients {
    fn new(memory_bytes: u64, policy: Policy, life_ms: Option<u64>) -> Clients {
        let engine =
            Engine::with_seed(EngineConfig { memory_bytes, slots: 64, threads: 1, slot_of: |_, key| slot_of(key) }, 5);
        engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
        Clients { engine, rng: 7, requests: 0, life_ms }
    }

    fn random(&mut self) -> f64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 11) as f64 / (1u64 << 53) as f64
    }

    fn now_ms(&self) -> u64 {
        START_MS + self.requests / 20
    }

    /// Performs `reads` reads and returns their miss ratio.
    fn misses(&mut self, reads: u32) -> f64 {
        let mut misses = 0;
        for _ in 0..reads {
            self.requests += 1;
            // Skewed popularity: half of the reads go to 2% of the keys.
            let number = (KEYS as f64 * self.random().powf(5.6)) as u64;
            let (key, now_ms) = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes(), self.now_ms());
            let slot = slot_of(&key);
            if self.engine.lock(slot).get(0, &key, NS, now_ms).is_some() {
                continue;
            }
            misses += 1;
            let value = [b'v'; 150];
            let mut guard = self.engine.reserve_and_lock(slot, NS, charge(8, 150), now_ms).unwrap();
            let expires_at_ms = self.life_ms.map(|life| now_ms + life);
            guard.set(0, &key, ValueRef::String(&value), expires_at_ms, NS, now_ms).unwrap();
        }
        f64::from(misses) / f64::from(reads)
    }

    /// Returns the engine's estimate of the misses at a size, relative to the current misses.
    fn estimate(&self, quarters: u64) -> Option<f64> {
        let curve = self.engine.curve(NS)?;
        let point = curve.points.iter().find(|point| point.quarters == quarters)?;
        Some(f64::from(point.misses.iter().sum::<f32>()) / f64::from(point.at_present.iter().sum::<f32>()))
    }
}

/// Warms up a cache of `memory_bytes`. Returns its steady-state miss ratio and its clients.
fn settled(memory_bytes: u64, policy: Policy, life_ms: Option<u64>) -> (f64, Clients) {
    let mut clients = Clients::new(memory_bytes, policy, life_ms);
    clients.misses(4_000_000);
    (clients.misses(300_000), clients)
}

#[test]
#[cfg(feature = "volume")]
fn curve_predicts_misses_at_other_sizes() {
    let (half, twice) = ((2, 16 << 20), (8, 64 << 20));
    let mut cases = vec![(Policy::Auto, None, vec![half])];
    // Each size takes 4.3 million reads.
    if sized(false, true) {
        cases.extend([(Policy::Lru, None, vec![half, twice]), (Policy::Lru, Some(20_000), vec![half])]);
    }
    for (policy, life_ms, others) in cases {
        let (now, clients) = settled(32 << 20, policy, life_ms);
        for (quarters, memory_bytes) in others {
            let (truth, reported) =
                (settled(memory_bytes, policy, life_ms).0, now * clients.estimate(quarters).unwrap());
            // The tolerance allows for a single seed, and for a sample of 2,000 entries that represents 100 times as
            // many.
            let why = format!("{policy} {quarters}: current {now}, predicted {reported}, actual {truth}");
            assert!((truth - reported).abs() < 0.025 && (truth - now).abs() > 0.04, "{why}");
        }
    }
}

#[test]
fn no_curve_without_evictions() {
    let mut clients = Clients::new(256 << 20, Policy::Lru, None);
    clients.misses(100_000);
    assert_eq!(clients.engine.curve(NS), None);
    let mut clients = Clients::new(8 << 20, Policy::Lru, None);
    clients.misses(300_000);
    assert!(clients.engine.curve(NS).is_some());
    clients.engine.clear_database(0);
    assert_eq!(clients.engine.curve(NS), None, "a flush resets the curve");
}
