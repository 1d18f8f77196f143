//! Keeps the memory of the whole process, not only that of its entries, close to the limit.
//!
//! ```text
//! resident = entries, tables │ heap collections, freed heap blocks │ replication logs and queues │ client buffers
//!            └── engine ───┘   └──────────────────────── overhead, measured here ───────────────────────────────┘
//! ```
//!
//! The engine keeps its own memory within the limit, and the overhead has an allowance. Overhead that stays above the
//! allowance is subtracted from the engine's limit, so that later writes evict entries to make up for it. Before that,
//! the allocator is asked to release its free memory. On a nearly full node, up to [`BURST_BYTES_MAX`] of excess is
//! subtracted immediately. Client buffers are the only part of the overhead that is treated differently
//! ([`outside_max`]).
//!
//! This module also limits how much free memory the allocator retains ([`bound_heap`]). Logs, queues and buffers have
//! their own limits in their own modules.

use crate::state::Buffers;
use crate::sys::os;
use crate::sys::process;
use dcache_core::Node;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Interval between memory samples.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between memory samples while the node is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between memory samples while the node is nearly full and active. A burst of large writes can fill buffers
/// and logs in 100 ms.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum excess that is subtracted from the limit immediately, and the number of samples over which that amount
/// is restored.
const BURST_BYTES_MAX: u64 = 24 << 20;
const BURST_SAMPLES: u64 = 128;

/// Number of consecutive samples that must show an excess before it counts, so that a brief large request evicts
/// nothing.
const CONSECUTIVE_SAMPLES: usize = 5;

/// The overhead allowance is `ALLOWED_BYTES` plus 1/`ALLOWED_PART` of the memory limit.
const ALLOWED_BYTES: u64 = 9 << 20;
const ALLOWED_PART: u64 = 16;

/// The heap is trimmed when the overhead exceeds `HEAP_KEEPS_BYTES` plus 1/32 of the limit. The interval between trims
/// backs off from `TRIM_INTERVAL` to `TRIM_INTERVAL_MAX`.
const HEAP_KEEPS_BYTES: u64 = 8 << 20;
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const TRIM_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Blocks of at least 1/`MAPPED_PART` of the limit are mapped separately and returned to the system when freed. That
/// threshold is clamped to `MAPPED_BYTES`, whose upper bound is glibc's maximum.
const MAPPED_PART: u64 = 64;
const MAPPED_BYTES: RangeInclusive<u64> = 1 << 20..=32 << 20;

/// Samples the process's memory and adjusts the engine's limit. Runs until the process exits.
pub fn watch(core: &Node, buffers: &Buffers) {
    bound_heap(core.memory().1);
    let (mut excess, mut burst, mut is_full) = (Excess::default(), 0, false);
    let (mut trimmed_at, mut interval, mut counted_at) = (Instant::now(), TRIM_INTERVAL, Instant::now());
    loop {
        std::thread::sleep(match (core.is_idle(), is_full) {
            (true, false) => IDLE_POLL_INTERVAL,
            (false, true) => FULL_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        });
        let (engine, limit) = core.memory();
        let mut taken = process::anonymous_bytes();
        let before = excess.reported.max(burst);
        is_full = engine + before > limit / 4 * 3;
        if taken > engine + HEAP_KEEPS_BYTES + limit / 32 && trimmed_at.elapsed() >= interval {
            os::trim_heap();
            let after = process::anonymous_bytes();
            // If trimming released little, the memory is in use. Back off, because trimming is expensive.
            interval = if taken.saturating_sub(after) > HEAP_KEEPS_BYTES / 4 {
                TRIM_INTERVAL
            } else {
                (interval * 2).min(TRIM_INTERVAL_MAX)
            };
            (taken, trimmed_at) = (after, Instant::now());
        }
        burst = if is_full { burst_after(burst, taken, engine, limit) } else { 0 };
        if counted_at.elapsed() >= POLL_INTERVAL {
            counted_at = Instant::now();
            excess.observe(taken, engine, limit);
        }
        // Set the value even if it is unchanged, because the call also returns the pages that entries have freed to the
        // system.
        if before > 0 || excess.reported > 0 || burst > 0 {
            core.set_outside_bytes(excess.reported.max(burst).min(outside_max(buffers.held(), limit)));
        }
    }
}

/// Returns the bytes of overhead above the allowance. `taken` is the total that the process has allocated.
fn above_allowance(taken: u64, engine: u64, limit: u64) -> u64 {
    taken.saturating_sub(engine).saturating_sub(ALLOWED_BYTES + limit / ALLOWED_PART)
}

/// Returns the maximum amount that may be subtracted from the engine's limit.
///
/// While client buffers are large, the maximum is half the limit: those buffers are temporary, and a large value needs
/// space in the cache. Otherwise only the engine's own cap applies, because heap pages pinned by a few collections are
/// freed only when those collections are evicted.
fn outside_max(buffered: u64, limit: u64) -> u64 {
    if buffered > limit / ALLOWED_PART { limit / 2 } else { limit }
}

/// Returns the amount to subtract from the limit immediately, without waiting for further samples. It decays slowly,
/// because another burst often follows.
fn burst_after(before: u64, taken: u64, engine: u64, limit: u64) -> u64 {
    let most = BURST_BYTES_MAX.min(limit / 8 * 3);
    above_allowance(taken, engine, limit).min(most).max(before.saturating_sub(most / BURST_SAMPLES))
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

/// Sets the allocator's mmap threshold in proportion to the memory limit.
///
/// By default, glibc retains freed blocks of up to 32 MiB once it has seen one of that size. It also retains twice that
/// at the top of each thread's heap, which [`os::trim_heap`] cannot release. After a burst of large writes, this can be
/// a quarter of a 256 MiB node. A lower threshold has a cost: a value above it takes twice the CPU time, because it
/// needs fresh pages.
fn bound_heap(limit: u64) {
    os::set_mmap_threshold((limit / MAPPED_PART).clamp(*MAPPED_BYTES.start(), *MAPPED_BYTES.end()) as i32);
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn burst_deduction_is_immediate_bounded_and_decays() {
        let (limit, allowed) = (64 * MIB, ALLOWED_BYTES + 4 * MIB);
        assert_eq!(burst_after(0, 60 * MIB + allowed, 60 * MIB, limit), 0);
        assert_eq!(burst_after(0, 65 * MIB + allowed, 60 * MIB, limit), 5 * MIB);
        let most = burst_after(0, 400 * MIB, 60 * MIB, limit);
        let after = |samples| (0..samples).fold(most, |burst, _| burst_after(burst, 50 * MIB, 50 * MIB, limit));
        assert_eq!([most, after(BURST_SAMPLES / 2), after(BURST_SAMPLES)], [24 * MIB, 12 * MIB, 0]);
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
