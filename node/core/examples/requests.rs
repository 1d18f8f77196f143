//! Instruction-count benchmark: runs `COUNT` requests of one kind through a single session.
//!
//! The program does nothing else, so that a profiler can count its instructions, which vary far less than timings do.
//! `tests/bench/instructions` runs it.

mod standalone;

use dcache_core::{Clock, Node, Session};
use standalone::request;
use std::time::Duration;

const KEYS: u64 = 10_000;
const IN_A_BATCH: u64 = 16;

/// Builds pipelined batches with one request for each key. The keys are scattered to defeat hardware prefetching.
fn batches(made: impl Fn(u64) -> String) -> Vec<String> {
    let batch = |first: u64| (first..first + IN_A_BATCH).map(|number| made(number * 7919 % KEYS)).collect();
    (0..KEYS).step_by(IN_A_BATCH as usize).map(batch).collect()
}

fn run(node: &Node, session: &mut Session, count: u64, batches: &[String]) {
    let mut out = Vec::new();
    for batch in batches.iter().cycle().take((count / IN_A_BATCH) as usize) {
        out.clear();
        let done = session.advance(node, batch.as_bytes(), &mut out);
        assert_eq!(done.consumed, batch.len(), "{:?}", done.step);
        assert!(!out.starts_with(b"-"), "{}", String::from_utf8_lossy(&out));
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, count] = arguments.as_slice() else { panic!("usage: requests get|set COUNT") };
    let count: u64 = count.parse().expect("a count");
    let clock = Clock { monotonic: || Duration::from_secs(100), unix_ms: || 1_700_000_000_000 };
    let (node, mut session) = standalone::start(64 << 20, clock);
    let value = "v".repeat(64);
    let sets = batches(|key| request(&["SET", &format!("key:{key:012}"), &value]));
    run(&node, &mut session, KEYS, &sets);
    match kind.as_str() {
        "get" => run(&node, &mut session, count, &batches(|key| request(&["GET", &format!("key:{key:012}")]))),
        "set" => run(&node, &mut session, count, &sets),
        other => panic!("unknown request kind {other}: expected get or set"),
    }
}
