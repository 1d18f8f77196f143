//! Keeps the memory of the whole process near its limit, and not that of its entries alone.
//!
//! ```text
//!   resident = entries, tables │ collections on the heap, what the heap keeps of freed ones │ logs and queues for copies │ clients' buffers
//!              └── counted by the engine, within its limit ──┘└───────────── measured here: the rest ─────────────────────────────────────┘
//! ```
//!
//! The rest may be an allowance. What it is above that for longer than a moment is taken off the engine's limit, so that the next
//! writes make room for it; before, the heap is asked to give back what it keeps. On a node that is nearly full, the first
//! [`BURST_BYTES_MAX`] of it are taken off at once. Only clients' buffers are told apart from the rest ([`outside_max`]).
//!
//! How much the heap keeps is set here too ([`bound_heap`]). Left out: the bounds of logs, queues and buffers, which are where those are.

use crate::state::Buffers;
use crate::sys::os;
use crate::sys::process;
use dcache_core::Node;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// How often the memory is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The same while the node rests.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The same while entries have most of the limit, and requests come: a burst of large writes fills buffers and logs in a tenth of a second.
const FULL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What is taken off the limit at the first look, at most, and in how many looks that goes back to entries.
const BURST_BYTES_MAX: u64 = 24 << 20;
const BURST_SAMPLES: u64 = 128;

/// Looks in a row that must all show too much: a large request that is over soon costs no entry.
const CONSECUTIVE_SAMPLES: usize = 5;

/// What the process may take beside its entries: so much, and a part of the limit.
const ALLOWED_BYTES: u64 = 9 << 20;
const ALLOWED_PART: u64 = 16;

/// The heap is asked to give back memory when it may keep so much, and not again before the time is over.
const HEAP_KEEPS_BYTES: u64 = 8 << 20;
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const TRIM_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Blocks from this part of the limit on come from the system and go back to it when they are freed. The upper bound is glibc's.
const MAPPED_PART: u64 = 64;
const MAPPED_BYTES: RangeInclusive<u64> = 1 << 20..=32 << 20;

/// Runs until the process ends.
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
            // What is not given back is in use: it costs time to find that out again.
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
        // Also when it is the same: pages that entries have given up meanwhile go back to the system.
        if before > 0 || excess.reported > 0 || burst > 0 {
            core.set_outside_bytes(excess.reported.max(burst).min(outside_max(buffers.held(), limit)));
        }
    }
}

/// What others than entries take above their allowance. `taken`: all that the process allocated.
fn above_allowance(taken: u64, engine: u64, limit: u64) -> u64 {
    taken.saturating_sub(engine).saturating_sub(ALLOWED_BYTES + limit / ALLOWED_PART)
}

/// The most that is taken off the limit. Large requests and unread replies pass, and a large value needs its room: they cost half of it at
/// most. Pages of the heap that a few collections hold on to stay until those are evicted, so for them entries give way further.
fn outside_max(buffered: u64, limit: u64) -> u64 {
    if buffered > limit / ALLOWED_PART { limit / 2 } else { limit }
}

/// What is taken off the limit without waiting whether it lasts. It goes down slowly, since the next burst is often near.
fn burst_after(before: u64, taken: u64, engine: u64, limit: u64) -> u64 {
    let most = BURST_BYTES_MAX.min(limit / 8 * 3);
    above_allowance(taken, engine, limit).min(most).max(before.saturating_sub(most / BURST_SAMPLES))
}

/// What others than entries take above their allowance.
#[derive(Debug, Default)]
struct Excess {
    last: [u64; CONSECUTIVE_SAMPLES],
    next: usize,
    reported: u64,
}

impl Excess {
    /// One look: bytes the process allocated, those of the engine, and the engine's limit.
    fn observe(&mut self, taken: u64, engine: u64, limit: u64) {
        self.last[self.next] = above_allowance(taken, engine, limit);
        self.next = (self.next + 1) % CONSECUTIVE_SAMPLES;
        let lasting = self.last.iter().copied().min().unwrap_or(0);
        // Not for each page.
        if lasting.abs_diff(self.reported) > limit / 256 || lasting == 0 {
            self.reported = lasting;
        }
    }
}

/// Left to itself, glibc keeps freed blocks of up to 32 MiB once it has seen one, and twice that at the end of each thread's heap, where
/// [`os::trim_heap`] does not reach. After a burst of large writes that is up to a quarter of a node of 256 MiB. A lower bound has its price:
/// a value above it takes twice the CPU, for fresh pages.
fn bound_heap(limit: u64) {
    os::set_mmap_threshold((limit / MAPPED_PART).clamp(*MAPPED_BYTES.start(), *MAPPED_BYTES.end()) as i32);
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_burst_is_taken_off_at_once_up_to_a_bound_and_given_back_by_and_by() {
        let (limit, allowed) = (64 * MIB, ALLOWED_BYTES + 4 * MIB);
        assert_eq!(burst_after(0, 60 * MIB + allowed, 60 * MIB, limit), 0);
        assert_eq!(burst_after(0, 65 * MIB + allowed, 60 * MIB, limit), 5 * MIB);
        let most = burst_after(0, 400 * MIB, 60 * MIB, limit);
        let after = |samples| (0..samples).fold(most, |burst, _| burst_after(burst, 50 * MIB, 50 * MIB, limit));
        assert_eq!([most, after(BURST_SAMPLES / 2), after(BURST_SAMPLES)], [24 * MIB, 12 * MIB, 0]);
    }

    #[test]
    fn buffers_of_clients_cost_entries_half_of_the_limit_at_most() {
        let taken_off = |buffered: u64| (90 * MIB).min(outside_max(buffered, 96 * MIB));
        assert_eq!([0, 6 * MIB, 7 * MIB, 500 * MIB].map(taken_off), [90 * MIB, 90 * MIB, 48 * MIB, 48 * MIB]);
    }

    #[test]
    fn what_lasts_above_the_allowance_is_taken_off_the_limit_and_given_back() {
        let mut excess = Excess::default();
        let limit = 160 * MIB;
        let allowed = ALLOWED_BYTES + 10 * MIB;
        let mut after = |samples: usize, taken: u64, engine: u64| {
            (0..samples).for_each(|_| excess.observe(taken, engine, limit));
            excess.reported
        };
        assert_eq!(after(20, 100 * MIB + allowed, 100 * MIB), 0);
        assert_eq!(after(CONSECUTIVE_SAMPLES - 1, 400 * MIB, 100 * MIB), 0, "a short peak costs no entry");
        assert_eq!(after(1, 100 * MIB, 100 * MIB), 0);
        assert_eq!(after(CONSECUTIVE_SAMPLES, 130 * MIB + allowed, 100 * MIB), 30 * MIB);
        assert_eq!(after(1, 100 * MIB + allowed, 70 * MIB), 30 * MIB, "the engine gave way, the others did not");
        assert_eq!(after(1, 80 * MIB, 70 * MIB), 0);
    }
}
