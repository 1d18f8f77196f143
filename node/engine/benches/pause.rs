//! Measures the engine's worst-case operation latency, both while it grows from empty and while it evicts at full
//! speed.
//!
//! `cargo bench -p dcache-engine --bench pause [-- ENTRIES] [POLICY…]` prints a latency histogram for each phase. Next
//! to it is the machine's own jitter: the gaps seen by a loop that only reads the clock.
//!
//! Preemption inflates wall time only, so operations slower than 100 µs are also reported in thread CPU time. Time
//! stolen by a hypervisor still counts as CPU time. Each phase therefore runs three times with the same seed, so that
//! each operation does identical work, and an operation's CPU time is the minimum of the three.

// Unlike the engine, a benchmark may read the clock and print.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::unwrap_used)]

use dcache_engine::*;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Number of times each phase runs.
const ROUNDS: usize = 3;

/// Seed of the engines' hash function.
const SEED: u64 = 3;

const VALUE: [u8; 32] = [7; 32];

/// Wall time above which an operation's CPU time is measured too.
const LONG: Duration = Duration::from_micros(100);

fn on_core() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// A latency histogram with power-of-two nanosecond buckets, plus the maximum.
#[derive(Default)]
struct Histogram {
    counts: [u64; 32],
    longest: Duration,
    /// CPU time of each operation that took at least [`LONG`] in wall time, by operation number.
    on_core: HashMap<u64, Duration>,
}

impl Histogram {
    fn note(&mut self, took: Duration) {
        self.counts[(took.as_nanos().max(1).ilog2() as usize).min(31)] += 1;
        self.longest = self.longest.max(took);
    }

    /// Merges in another run of the same operations.
    fn join(&mut self, other: &Histogram) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, others)| *count += others);
        self.longest = self.longest.max(other.longest);
    }
}

/// Prints the combined histogram of all rounds, and the slowest operation of each round.
fn print(what: &str, rounds: &[Histogram], jitter: &Histogram) {
    let mut all = Histogram::default();
    rounds.iter().for_each(|round| all.join(round));
    println!("\n{what}: {} operations in {} rounds", all.counts.iter().sum::<u64>(), rounds.len());
    println!("  {:>12}  {:>12}  {:>12}", "up to", "operations", "clock jitter");
    for (power, (count, of_clock)) in all.counts.iter().zip(jitter.counts).enumerate() {
        if *count > 0 || of_clock > 0 {
            println!("  {:>12}  {count:>12}  {of_clock:>12}", format!("{:?}", Duration::from_nanos(2 << power)));
        }
    }
    println!("  slowest in wall time {:?}; longest clock jitter {:?}", all.longest, jitter.longest);
    let slowest: Vec<Duration> = rounds.iter().filter_map(|round| round.on_core.values().max().copied()).collect();
    println!("  slowest in CPU time per round, among operations of {LONG:?} or more: {slowest:?}");
    // An operation counts as slow only if it was slow in every round.
    let least = |number| rounds.iter().map(|round| round.on_core.get(number).copied()).min().flatten();
    let slowest = rounds[0].on_core.keys().filter_map(least).max();
    println!("  slowest in CPU time, taking each operation's best round: {:?}", slowest.unwrap_or(LONG));
}

/// Records the gaps between consecutive clock reads for the duration `span`.
fn jitter(span: Duration) -> Histogram {
    let mut seen = Histogram::default();
    let begun = Instant::now();
    let mut last = begun;
    while last.duration_since(begun) < span {
        let now = Instant::now();
        seen.note(now.duration_since(last));
        last = now;
    }
    seen
}

fn slot_of(key: &[u8]) -> u16 {
    u16::from_be_bytes([key[0], key[1]]) & 0x3fff
}

/// Returns the key for `number`. Consecutive numbers are spread over the slots.
fn key_of(number: u64) -> [u8; 16] {
    let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut key = [0; 16];
    key[..8].copy_from_slice(&mixed.to_be_bytes());
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

fn set(engine: &Engine, number: u64, value: &[u8], now_ms: u64) {
    let key = key_of(number);
    let reserve = charge(key.len(), value.len() as u64);
    let mut guard = engine.reserve_and_lock(slot_of(&key), NamespaceId::DEFAULT, reserve, now_ms).unwrap();
    guard.set(0, &key, ValueRef::String(value), None, NamespaceId::DEFAULT, now_ms).unwrap();
}

fn phase(numbers: std::ops::Range<u64>, mut op: impl FnMut(u64)) -> Histogram {
    let mut seen = Histogram::default();
    // Reading the CPU time costs a system call, so do it only every 16 operations and after a slow one.
    let mut before = on_core();
    for number in numbers {
        let start = Instant::now();
        op(number);
        let took = start.elapsed();
        seen.note(took);
        if took >= LONG {
            let now = on_core();
            seen.on_core.insert(number, took.min(now - before));
            before = now;
        } else if number % 16 == 0 {
            before = on_core();
        }
    }
    seen
}

fn grow(entries: u64) -> Histogram {
    // The limit is large enough for all entries.
    let engine = Engine::with_seed(
        EngineConfig { memory_bytes: entries * 100, slots: 16384, threads: 2, slot_of: |_, key| slot_of(key) },
        SEED,
    );
    let seen = phase(0..entries, |n| set(&engine, n, &VALUE, n >> 12));
    assert_eq!(engine.count(0), entries);
    seen
}

fn evict(policy: Policy, entries: u64) -> Histogram {
    // The limit holds about half of the data written below.
    let engine = Engine::with_seed(
        EngineConfig { memory_bytes: entries * 20, slots: 16384, threads: 2, slot_of: |_, key| slot_of(key) },
        SEED,
    );
    engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
    (0..entries / 2).for_each(|n| set(&engine, n, &VALUE, n >> 12));
    let seen = phase(entries / 2..entries, |n| {
        if n % 4 == 0 {
            let key = key_of(n - n % 100_000);
            engine.lock(slot_of(&key)).get(0, &key, NamespaceId::DEFAULT, n >> 12);
        } else {
            set(&engine, n, &VALUE, n >> 12);
        }
    });
    assert!(engine.stats()[0].evictions > 0);
    seen
}

fn show(what: &str, round: impl Fn() -> Histogram) {
    let begun = Instant::now();
    let rounds: Vec<Histogram> = (0..ROUNDS).map(|_| round()).collect();
    print(what, &rounds, &jitter(begun.elapsed()));
}

fn main() {
    let entries: u64 = std::env::args().skip(1).find_map(|arg| arg.parse().ok()).unwrap_or(10_000_000);
    show(&format!("growing from 0 to {entries} entries of 16 + 32 B"), || grow(entries));
    let named: Vec<Policy> = std::env::args().skip(1).filter_map(|arg| arg.parse().ok()).collect();
    let is_wanted = |policy: &Policy| *policy != Policy::None && (named.is_empty() || named.contains(policy));
    for policy in Policy::ALL.into_iter().filter(is_wanted) {
        show(&format!("evicting with {policy}: 75% writes, 25% reads"), || evict(policy, entries));
    }
}
