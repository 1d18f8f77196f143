//! Measures how long a step of background work keeps a worker from its requests, with a million keys.

#![allow(clippy::print_stdout, clippy::disallowed_methods)]

mod standalone;

use dcache_core::{Clock, Node};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const KEYS: usize = 1_000_000;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
static SKIPPED_SECONDS: AtomicU64 = AtomicU64::new(0);

fn now() -> Duration {
    STARTED.elapsed() + Duration::from_secs(SKIPPED_SECONDS.load(Relaxed))
}

/// Runs steps until no work is left, but at least `steps_min`, and prints their durations.
fn measure(name: &str, node: &Node, steps_min: usize) {
    let (mut times, mut has_more) = (Vec::new(), true);
    while has_more || times.len() < steps_min {
        let begun = Instant::now();
        has_more = node.maintain(0, 1);
        times.push(begun.elapsed().as_micros());
    }
    times.sort_unstable();
    let [median, p99, longest] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    println!("{name:24} {:6} steps, median {median:4} µs, p99 {p99:4} µs, longest {longest:5} µs", times.len());
}

fn main() {
    let clock = Clock { monotonic: now, unix_ms: || 1_700_000_000_000 + now().as_millis() as u64 };
    let (node, mut session) = standalone::start(256 << 20, clock);
    let mut run = |count: usize, template: &str| {
        for number in 0..count {
            let (line, mut out) = (template.replace('#', &format!("{number:060}")), Vec::new());
            session.advance(&node, standalone::request(&line.split(' ').collect::<Vec<_>>()).as_bytes(), &mut out);
            assert!(matches!(out.first(), Some(b'+' | b':')), "{line}: {}", String::from_utf8_lossy(&out));
        }
    };
    run(KEYS, "SET # # EX 100");
    measure("nothing due", &node, 1000);
    SKIPPED_SECONDS.store(200, Relaxed);
    measure("all keys expire", &node, 1);
    run(KEYS, "SADD set #");
    run(1, "DEL set");
    measure("a large set is deleted", &node, 1);
    run(KEYS, "SET # #");
    node.engine().set_outside_bytes(192 << 20);
    measure("the limit is lowered", &node, 1);
}
