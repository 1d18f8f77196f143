//! Keeps the memory of the whole process, not only that of its entries, close to the limit.
//!
//! ```text
//! resident = entries, tables │ heap collections, freed heap blocks │ replication logs and queues │ client buffers
//!            └── engine ───┘   └──────────────────────── overhead, measured here ───────────────────────────────┘
//! ```
//!
//! The engine keeps its own memory within the limit, and the overhead has an allowance. Overhead that stays above the
//! allowance is subtracted from the engine's limit, so that later writes evict entries to make up for it. Before that,
//! the heap's free memory is released (`memory/heap.rs`). Client buffers are the only part of the overhead that is
//! treated differently ([`outside_max`]).
//!
//! Large writes fill buffers faster than a timer could notice. On a nearly full node, the workers therefore also take a
//! sample as they receive data or find a replication link blocked, and subtract the excess immediately.
//! Transactions and scripts reserve their memory, and entries are evicted before it is allocated.

mod heap;

use crate::state::{Buffers, Shared};
use crate::sys::exemption::Exemption;
use crate::sys::os;
use dcache_core::Node;
use dcache_engine::{BURST_BYTES_MAX, burst_bytes_max};
use heap::Heap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between memory samples.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between memory samples while the node is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A worker takes a sample whenever it has received 1/`RECEIVED_PART` of the limit, but at least `RECEIVED_BYTES_MIN`.
const RECEIVED_PART: u64 = 256;
const RECEIVED_BYTES_MIN: u64 = 256 << 10;

/// Each timed sample restores 1/`RESTORED_PART` of the limit, but at most `RESTORED_BYTES_MAX`. This is slow on purpose,
/// because another burst often follows.
const RESTORED_PART: u64 = 24;
const RESTORED_BYTES_MAX: u64 = 4 << 20;

/// Maximum number of eviction steps per sample while resident memory is close to the documented bound.
const URGENT_TRIM_STEPS: usize = 64;

/// The memory that one eviction step frees if the entries are very small.
const TRIM_STEP_BYTES_MIN: u64 = 2 << 10;

/// The amount by which eviction may fall short of a reservation, because other threads write meanwhile.
const RESERVED_SLACK_BYTES: u64 = 1 << 20;

/// The minimum distance from the documented bound that is kept for the growth between two samples.
const HEADROOM_BYTES: u64 = 6 << 20;

/// Number of consecutive samples that must show an excess before it counts, so that a brief large request evicts
/// nothing.
const CONSECUTIVE_SAMPLES: usize = 5;

/// The overhead allowance is `ALLOWED_BYTES` plus 1/`ALLOWED_PART` of the memory limit.
const ALLOWED_BYTES: u64 = 9 << 20;
const ALLOWED_PART: u64 = 16;

/// The documented bound on resident memory is the limit, plus `OVERHEAD_PERCENT` of it, plus `CODE_BYTES`.
const OVERHEAD_PERCENT: u64 = 15;
const CODE_BYTES: u64 = 28 << 20;

/// Minimum interval between two calls of [`os::unmap_code`].
const UNMAP_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum interval between two samples on behalf of clients that do not read.
const STALLED_SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

/// Trimming the heap on behalf of clients takes at most 1/`TRIM_TIME_PART` of the time.
const TRIM_TIME_PART: u32 = 8;

/// Time after the last such trim for which the allocator keeps little free memory.
const SCARCITY_DURATION: Duration = Duration::from_secs(5);

/// Makes the node evict entries whenever transactions, scripts and other client state need their memory.
pub fn make_room_on_demand(shared: &Arc<Shared>) {
    let weak = Arc::downgrade(shared);
    let make_room = move |bytes| {
        weak.upgrade().is_none_or(|shared| shared.memory.make_room(&shared.core, &shared.buffers, bytes as u64))
    };
    shared.core.clients().memory().on_growth(Box::new(make_room));
}

/// The monitor of the process's memory.
#[derive(Debug)]
pub struct Monitor {
    deduction: Mutex<Deduction>,
    /// Returns the process's anonymous and file-backed resident bytes.
    resident_bytes: fn(&Node) -> (u64, u64),
}

/// The amount that is subtracted from the engine's limit, and its inputs.
#[derive(Debug, Default)]
struct Deduction {
    bytes: u64,
    excess: Excess,
    burst: u64,
    unmapped_at: Option<Instant>,
    stalled_sample_at: Option<Instant>,
    next_trim_at: Option<Instant>,
    /// The engine's largest size since the heap was last trimmed for having shrunk.
    engine_peak: u64,
}

impl Monitor {
    /// Creates a monitor of this process.
    pub fn of_process() -> Monitor {
        Monitor { deduction: Mutex::default(), resident_bytes: counted_bytes }
    }

    /// Creates a monitor for a node that shares its process with others. It counts only the engine's memory.
    pub fn of_engine() -> Monitor {
        Monitor { deduction: Mutex::default(), resident_bytes: |core| (core.memory().0, 0) }
    }

    /// Samples the process's memory and adjusts the engine's limit. Runs until the process exits.
    pub fn watch(&self, core: &Node, buffers: &Buffers) {
        let mut heap = Heap::new(core.config().memory_bytes);
        let mut is_settled = false;
        let mut engine_before = u64::MAX;

        loop {
            std::thread::sleep(if core.is_idle() && is_settled && !buffers.is_full() {
                IDLE_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            });

            self.release_deleted(core);
            let resident @ (taken, _) = match is_value_moving(core) {
                true => self.resident_after_trim(core, buffers),
                false => (self.resident_bytes)(core),
            };
            let (engine, limit) = core.memory();
            let mut deduction = self.deduction.lock();
            deduction.excess.observe(taken, engine, limit);
            deduction.burst = deduction.burst.saturating_sub(RESTORED_BYTES_MAX.min(limit / RESTORED_PART));
            deduction.update(core, buffers, resident);

            let unexplained = deduction.excess.reported.saturating_sub(buffers.held());
            // A node that loads its files counts as idle.
            is_settled = std::mem::replace(&mut engine_before, engine) == engine && deduction.bytes == 0;
            if deduction.next_trim_at.take_if(|at| at.elapsed() > SCARCITY_DURATION).is_some() {
                heap::retain_freed_blocks(limit);
            }
            drop(deduction);

            core.replicator().update_client_limits();
            is_settled &= core.clients().memory().limit() == core.clients().memory().limit_max();
            buffers.evict_stalled();
            heap.maintain(core, taken.saturating_sub(engine), unexplained);
        }
    }

    /// Takes a sample on a worker. Returns the number of received bytes after which the next one is due.
    pub fn check_burst(&self, core: &Node, buffers: &Buffers) -> usize {
        core.replicator().update_client_limits();
        buffers.evict_stalled();

        let (engine, limit) = core.memory();
        if engine + BURST_BYTES_MAX + self.deduction.lock().bytes > limit {
            self.release_deleted(core);
            let resident = match are_clients_greedy(core, buffers) || is_value_moving(core) {
                true => self.resident_after_trim(core, buffers),
                false => (self.resident_bytes)(core),
            };
            self.deduction.lock().update(core, buffers, resident);
            // A gateway's buffers can grow without a write of its own.
            if core.trim_step() && spare_bytes(resident, limit) < 2 * HEADROOM_BYTES {
                // Eviction has fallen behind. Catch up before receiving more, and release the freed pages.
                let _ = (1..URGENT_TRIM_STEPS).all(|_| core.trim_step());
                core.engine().set_outside_bytes(self.deduction.lock().bytes);
            }
        }
        (limit / RECEIVED_PART).max(RECEIVED_BYTES_MIN) as usize
    }

    /// Takes a sample for a client with unread replies, unless one was just taken. Replies grow without much being received.
    pub fn check_stalled(&self, core: &Node, buffers: &Buffers) {
        let mut deduction = self.deduction.lock();
        if deduction.stalled_sample_at.is_some_and(|at| at.elapsed() < STALLED_SAMPLE_INTERVAL) {
            return;
        }
        deduction.stalled_sample_at = Some(Instant::now());
        drop(deduction);

        self.resident_after_trim(core, buffers);
        self.check_burst(core, buffers);
    }

    /// Evicts entries before `bytes` of reserved memory are allocated. Returns `false` if too few can be evicted.
    fn make_room(&self, core: &Node, buffers: &Buffers, bytes: u64) -> bool {
        let memory = core.clients().memory();
        let (engine, limit) = core.memory();
        if engine + buffers.held() + BURST_BYTES_MAX <= limit {
            return true;
        }

        let excess = memory.reserved().saturating_sub(memory.limit_max() / 4) as u64;
        let (taken, code) = self.resident_after_trim(core, buffers);
        let mut deduction = self.deduction.lock();
        let burst_before = deduction.burst;
        deduction.burst = burst_before.max(excess);
        deduction.update(core, buffers, (taken + bytes, code));
        drop(deduction);

        // Other threads may keep writing, so the number of steps is limited.
        let steps = URGENT_TRIM_STEPS as u64 + (bytes + RESERVED_SLACK_BYTES) / TRIM_STEP_BYTES_MIN;
        let has_room = || core.engine().used_bytes() + excess <= limit + RESERVED_SLACK_BYTES;
        let can_free_more = (0..steps).all(|_| core.trim_step() || (!has_room() && core.compact_step()));
        let fits = can_free_more || has_room();

        let mut deduction = self.deduction.lock();
        if !fits {
            deduction.burst = burst_before;
            deduction.update(core, buffers, (taken, code));
        }
        // This releases the pages of the evicted entries.
        core.engine().set_outside_bytes(deduction.bytes);

        fits
    }

    /// Trims the heap if the engine has shrunk by much. The blocks of deleted collections would otherwise count as
    /// overhead, and take the place of new entries.
    fn release_deleted(&self, core: &Node) {
        let (engine, limit) = core.memory();
        let mut deduction = self.deduction.lock();
        deduction.engine_peak = deduction.engine_peak.max(engine);
        if deduction.engine_peak - engine <= limit / ALLOWED_PART {
            return;
        }

        deduction.engine_peak = engine;
        drop(deduction);
        os::trim_heap();
    }

    /// Returns the resident memory. Close to the documented bound, or while a value moves, first releases the free
    /// heap: each thread has its own, so a script, a transaction or the moved value on another thread cannot reuse it.
    fn resident_after_trim(&self, core: &Node, buffers: &Buffers) -> (u64, u64) {
        let (engine, limit) = core.memory();
        let resident = (self.resident_bytes)(core);
        let has_free_heap = resident.0 > engine + buffers.held() + ALLOWED_BYTES;
        let is_needed = spare_bytes(resident, limit) <= 2 * HEADROOM_BYTES || is_value_moving(core);
        if !has_free_heap || !is_needed {
            return resident;
        }

        let began = Instant::now();
        if self.deduction.lock().next_trim_at.is_some_and(|at| began < at) {
            return resident;
        }

        heap::release_freed_blocks();
        self.deduction.lock().next_trim_at = Some(began + began.elapsed() * TRIM_TIME_PART);
        (self.resident_bytes)(core)
    }
}

impl Deduction {
    fn update(&mut self, core: &Node, buffers: &Buffers, (taken, code): (u64, u64)) {
        let (engine, limit) = core.memory();
        let burst = burst_of((taken, code), engine, buffers.held(), limit).max(self.burst);
        // Below half the limit, a deduction could only reject the large value that is arriving.
        self.burst = if engine + self.bytes > limit / 2 { burst } else { 0 };

        let bytes = self.excess.reported.min(outside_max(buffers.held(), limit)).max(self.burst);
        // Set the value even if it is unchanged, because the call also returns the pages that entries have freed to the
        // system.
        if std::mem::replace(&mut self.bytes, bytes) > 0 || bytes > 0 {
            core.engine().set_outside_bytes(bytes);
        }

        // Much of the mapped code has run only once, for example during startup.
        let spare = spare_bytes((taken, code), limit);
        let is_in_the_way = (code > CODE_BYTES + HEADROOM_BYTES && spare < CODE_BYTES)
            || (code > CODE_BYTES && spare < HEADROOM_BYTES / 2)
            || (are_clients_greedy(core, buffers) && spare < 2 * HEADROOM_BYTES);

        if is_in_the_way && self.unmapped_at.is_none_or(|at| at.elapsed() > UNMAP_INTERVAL) {
            os::unmap_code();
            self.unmapped_at = Some(Instant::now());
        }
    }
}

/// Returns the process's anonymous and file-backed resident bytes. During an [`Exemption`], only the engine's count.
/// The undo data of values that move between nodes does not count either, as far as the node has allowed for it.
fn counted_bytes(core: &Node) -> (u64, u64) {
    let is_exempt = Exemption::is_active();
    let (taken, code) = os::anonymous_and_file_bytes();

    let overhead = taken.saturating_sub(core.memory().0);
    let exempt = if is_exempt { overhead } else { overhead.min(core.allowance_bytes()) };
    (taken - exempt, code)
}

/// Returns whether a large value may be moving away from its key. If this node also stores the target, the engine does
/// not shrink, although the source's blocks are freed.
fn is_value_moving(core: &Node) -> bool {
    core.allowance_bytes() > 0
}

/// Returns whether clients hold more than the buffers of an ordinary load, which justifies slower ways to free memory.
fn are_clients_greedy(core: &Node, buffers: &Buffers) -> bool {
    let memory = core.clients().memory();
    let is_scarce = memory.limit() < memory.limit_max() / 2;

    buffers.is_crowded() || is_scarce || memory.reserved() > memory.buffer_limit() / 2
}

/// Returns the bytes of overhead above the allowance. `taken` is the total that the process has allocated.
fn above_allowance(taken: u64, engine: u64, limit: u64) -> u64 {
    taken.saturating_sub(engine).saturating_sub(ALLOWED_BYTES + limit / ALLOWED_PART)
}

/// Returns the maximum lasting excess that may be subtracted from the engine's limit.
///
/// While client buffers are large, the maximum is half the limit: those buffers are temporary, and a large value needs
/// space in the cache. Otherwise only the engine's own cap applies, because heap pages pinned by a few collections are
/// freed only when those collections are evicted.
fn outside_max(buffered: u64, limit: u64) -> u64 {
    if buffered > limit / ALLOWED_PART { limit / 2 } else { limit }
}

/// Returns the amount to subtract from the limit immediately, without waiting for further samples.
///
/// Mapped `code` takes most of what the bound grants a small node. Below 64 MiB it counts less and less, because too
/// little would be left for entries.
fn burst_of((taken, code): (u64, u64), engine: u64, buffered: u64, limit: u64) -> u64 {
    // One flush can fill a replication queue, which holds up to 1/16 of the limit.
    let headroom = HEADROOM_BYTES.max(limit / 16);
    let within_bound = granted_overhead(limit).saturating_sub(code.min(CODE_BYTES + HEADROOM_BYTES) + headroom);
    let above_bound = taken.saturating_sub(engine + within_bound.max((64u64 << 20).saturating_sub(limit) / 3));
    above_allowance(taken, engine, limit).max(above_bound).min(burst_bytes_max(buffered, limit))
}

fn granted_overhead(limit: u64) -> u64 {
    limit * OVERHEAD_PERCENT / 100 + CODE_BYTES
}

/// Returns the distance of resident memory from the documented bound.
fn spare_bytes((taken, code): (u64, u64), limit: u64) -> u64 {
    (limit + granted_overhead(limit)).saturating_sub(taken + code)
}

/// A tracker of the overhead that stays above the allowance for several samples.
#[derive(Debug, Default)]
struct Excess {
    last: [u64; CONSECUTIVE_SAMPLES],
    next: usize,
    reported: u64,
}

impl Excess {
    /// Records one sample: the bytes that the process has allocated, the engine's bytes, and the engine's limit.
    fn observe(&mut self, taken: u64, engine: u64, limit: u64) {
        self.last[self.next] = above_allowance(taken, engine, limit);
        self.next = (self.next + 1) % CONSECUTIVE_SAMPLES;
        let lasting = self.last.iter().copied().min().unwrap_or(0);
        // Ignore small changes.
        if lasting.abs_diff(self.reported) > limit / 256 || lasting == 0 {
            self.reported = lasting;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn burst_deduction_allows_for_code_and_is_bounded() {
        let deducted =
            |[limit, overhead, code]: [u64; 3]| burst_of((overhead * MIB, code * MIB), 0, 0, limit * MIB) / MIB;
        assert_eq!([[64, 13, 18], [64, 20, 18], [64, 20, 28], [64, 400, 18]].map(deducted), [0, 7, 16, 42]);
        assert_eq!([[16, 10, 45], [256, 16, 45], [256, 25, 45], [1024, 73, 45]].map(deducted), [0, 0, 8, 0]);
    }

    #[test]
    fn queues_to_slow_peers_are_deducted_in_full() {
        let deducted = |buffered: u64| burst_of((125 * MIB, 25 * MIB), 0, buffered * MIB, 256 * MIB) / MIB;
        assert_eq!([16, 100].map(deducted), [100, 64]);
    }

    #[test]
    fn client_buffers_take_at_most_half_the_limit() {
        let taken_off = |buffered: u64| (90 * MIB).min(outside_max(buffered, 96 * MIB));
        assert_eq!([0, 6 * MIB, 7 * MIB, 500 * MIB].map(taken_off), [90 * MIB, 90 * MIB, 48 * MIB, 48 * MIB]);
    }

    #[test]
    fn only_sustained_excess_lowers_the_limit() {
        let mut excess = Excess::default();
        let limit = 160 * MIB;
        let allowed = ALLOWED_BYTES + 10 * MIB;
        let mut after = |samples: usize, taken: u64, engine: u64| {
            (0..samples).for_each(|_| excess.observe(taken, engine, limit));
            excess.reported
        };
        assert_eq!(after(20, 100 * MIB + allowed, 100 * MIB), 0);
        assert_eq!(after(CONSECUTIVE_SAMPLES - 1, 400 * MIB, 100 * MIB), 0, "a short peak evicts nothing");
        assert_eq!(after(1, 100 * MIB, 100 * MIB), 0);
        assert_eq!(after(CONSECUTIVE_SAMPLES, 130 * MIB + allowed, 100 * MIB), 30 * MIB);
        assert_eq!(after(1, 100 * MIB + allowed, 70 * MIB), 30 * MIB, "the engine shrank, but the overhead did not");
        assert_eq!(after(1, 80 * MIB, 70 * MIB), 0);
    }
}
