//! Counters for the memcached `stats` command, with memcached's semantics.
//!
//! Operations on a key are counted by the node that owns the key. Each thread has its own row of counters, to avoid
//! cache line contention between workers.

use dcache_protocol::control::Traffic;
use dcache_protocol::text::escape_word;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Number of separate sets of counters. If there are more threads than this, some threads share a set.
const ROWS: usize = 16;

/// Maximum number of key prefixes that `stats detail` tracks.
const PREFIXES_MAX: usize = 10_000;

/// The byte that terminates a key prefix.
const DELIMITER: u8 = b':';

/// Identifies a memcached counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of memcached's stats")]
pub enum MemcachedCounter {
    GetHits,
    GetMisses,
    GetExpired,
    SetCommands,
    FlushCommands,
    MetaCommands,
    ItemsStored,
    DeleteHits,
    DeleteMisses,
    IncrHits,
    IncrMisses,
    DecrHits,
    DecrMisses,
    CasHits,
    CasMisses,
    CasBadValues,
    TouchHits,
    TouchMisses,
    AuthCommands,
    AuthErrors,
    TooLarge,
    NoMemory,
}

const COUNTS: usize = MemcachedCounter::NoMemory as usize + 1;

/// One thread's counters, possibly shared with other threads. Aligned so that two sets of counters never share a cache
/// line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CounterRow([AtomicU64; COUNTS]);

/// One node's memcached counters.
#[derive(Debug, Default)]
pub struct MemcachedStats {
    rows: [CounterRow; ROWS],
    /// The counter values at the last `stats reset`.
    base: Mutex<[u64; COUNTS]>,
    /// The node-wide totals, for clients of all protocols, at the last `stats reset`.
    pub node_base: Mutex<NodeTotals>,
    has_details: AtomicBool,
    details: Mutex<BTreeMap<Box<[u8]>, Detail>>,
}

/// The node's counters that memcached's `stats` reports too.
#[derive(Debug, Default)]
pub struct NodeTotals {
    /// The network traffic.
    pub traffic: Traffic,
    /// Number of accepted connections.
    pub connections: u64,
    /// Number of rejected connections.
    pub rejected: u64,
}

/// Operation counts for one key prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Detail {
    gets: u64,
    hits: u64,
    sets: u64,
    deletes: u64,
}

/// An operation that `stats detail` counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetailOp {
    /// A read.
    Get {
        /// Whether the key was found.
        is_hit: bool,
    },
    /// A write.
    Set,
    /// A deletion.
    Delete,
}

fn row_of_thread() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static ROW: usize = NEXT.fetch_add(1, Relaxed) % ROWS;
    }
    ROW.with(|row| *row)
}

impl MemcachedStats {
    /// Increments a counter.
    pub fn count(&self, what: MemcachedCounter) {
        self.rows[row_of_thread()].0[what as usize].fetch_add(1, Relaxed);
    }

    /// Returns a counter's value since the last reset.
    pub fn read(&self, what: MemcachedCounter) -> u64 {
        self.total(what as usize).saturating_sub(self.base.lock()[what as usize])
    }

    fn total(&self, index: usize) -> u64 {
        self.rows.iter().map(|row| row.0[index].load(Relaxed)).sum()
    }

    /// Restarts all counters from zero, for `stats reset`.
    pub fn reset(&self) {
        *self.base.lock() = std::array::from_fn(|index| self.total(index));
        self.details.lock().clear();
    }

    /// Returns whether `stats detail` is on.
    pub fn has_details(&self) -> bool {
        self.has_details.load(Relaxed)
    }

    /// Turns `stats detail` on or off.
    pub fn set_details(&self, on: bool) {
        self.has_details.store(on, Relaxed);
    }

    /// Counts `op` under the part of `key` before its first colon, if `stats detail` is on. Keys without a colon are
    /// not counted.
    pub fn detail(&self, key: &[u8], op: DetailOp) {
        if !self.has_details() {
            return;
        }
        let Some(end) = key.iter().position(|byte| *byte == DELIMITER) else { return };
        let mut details = self.details.lock();
        if details.len() >= PREFIXES_MAX && !details.contains_key(&key[..end]) {
            return;
        }
        let detail = details.entry(key[..end].into()).or_default();
        match op {
            DetailOp::Get { is_hit } => {
                detail.gets += 1;
                detail.hits += u64::from(is_hit);
            }
            DetailOp::Set => detail.sets += 1,
            DetailOp::Delete => detail.deletes += 1,
        }
    }

    /// Returns one line per prefix, such as `PREFIX sessions get 2 hit 1 set 1 del 0`.
    pub fn details(&self) -> Vec<u8> {
        let mut lines = Vec::new();
        for (prefix, Detail { gets, hits, sets, deletes }) in &*self.details.lock() {
            lines.extend_from_slice(b"PREFIX ");
            lines.extend_from_slice(escape_word(prefix).as_bytes());
            lines.extend_from_slice(format!(" get {gets} hit {hits} set {sets} del {deletes}\r\n").as_bytes());
        }
        lines
    }
}
