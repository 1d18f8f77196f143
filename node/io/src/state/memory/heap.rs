//! Returns the heap's free memory to the system: by trimming, and by moving the collections that fragment it.

use crate::sys::os;
use dcache_core::{Node, Relocation};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The heap is trimmed when the overhead exceeds this size plus 1/32 of the limit.
const KEPT_BYTES: u64 = 8 << 20;

/// Range of the interval between two attempts of one kind.
const INTERVAL: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);

/// Number of relocated blocks that are freed together.
const RETIRED_MAX: usize = 4096;

/// Blocks of at least 1/`MAPPED_PART` of the limit are mapped separately and returned to the system when freed. That
/// threshold is clamped to `MAPPED_BYTES`, whose upper bound is glibc's maximum.
const MAPPED_PART: u64 = 64;
const MAPPED_BYTES: RangeInclusive<u64> = 1 << 20..=32 << 20;

/// Replaces that threshold while memory is scarce.
const SCARCE_MAPPED_BYTES: i32 = 64 << 10;

/// The schedule of heap maintenance.
pub(super) struct Heap {
    trim: Backoff,
    defragment: Backoff,
    has_had_collections: bool,
}

impl Heap {
    /// Sets the allocator's mmap threshold in proportion to the memory limit.
    ///
    /// By default, glibc retains freed blocks of up to 32 MiB once it has seen one of that size. It also retains twice that
    /// at the top of each thread's heap, which [`os::trim_heap`] cannot release. After a burst of large writes, this can be
    /// a quarter of a 256 MiB node. A lower threshold has a cost: a value above it takes twice the CPU time, because it
    /// needs fresh pages.
    pub fn new(limit: u64) -> Heap {
        retain_freed_blocks(limit);
        let backoff = || Backoff { ended_at: Instant::now(), interval: *INTERVAL.start() };
        Heap { trim: backoff(), defragment: backoff(), has_had_collections: false }
    }

    /// Releases memory if that is due. `unexplained` is the lasting excess that client buffers do not account for.
    pub fn maintain(&mut self, core: &Node, overhead: u64, unexplained: u64) {
        let limit = core.memory().1;
        if overhead > KEPT_BYTES + limit / 32 {
            self.trim.attempt(core, os::trim_heap);
        }
        let collections = core.engine().collection_bytes();
        self.has_had_collections |= collections > 0;
        // Copying all collections must be cheap compared with the memory that it can free.
        if unexplained > limit / 16 && self.has_had_collections && collections < unexplained * 4 {
            self.defragment.attempt(core, || defragment(core));
        }
    }
}

/// Lets the allocator keep freed blocks for reuse, as it does from the start.
pub(super) fn retain_freed_blocks(limit: u64) {
    os::set_mmap_threshold((limit / MAPPED_PART).clamp(*MAPPED_BYTES.start(), *MAPPED_BYTES.end()) as i32);
}

/// Releases the free heap, and makes the allocator keep little of it until [`retain_freed_blocks`] is called.
pub(super) fn release_freed_blocks() {
    os::set_mmap_threshold(SCARCE_MAPPED_BYTES);
    os::trim_heap();
}

struct Backoff {
    ended_at: Instant,
    interval: Duration,
}

impl Backoff {
    /// Calls `release` if the interval has passed. If that frees little, the memory is in use, and the interval doubles.
    fn attempt(&mut self, core: &Node, release: impl FnOnce()) {
        if self.ended_at.elapsed() < self.interval {
            return;
        }
        let overhead = || os::anonymous_and_file_bytes().0.saturating_sub(core.memory().0);
        let before = overhead();
        release();
        let has_helped = before > overhead() + KEPT_BYTES / 4;
        self.interval = if has_helped { *INTERVAL.start() } else { (self.interval * 2).min(*INTERVAL.end()) };
        self.ended_at = Instant::now();
    }
}

/// Moves all large collections to this thread's part of the heap, where the blocks of each are adjacent.
fn defragment(core: &Node) {
    core.process().set_defragmenting(true);

    // The samples were allocated between the blocks, and would pin the same pages.
    free_elsewhere(core.relocate_samples());

    for pass in 0..Relocation::PASSES {
        let mut relocation = Relocation::new(pass);
        let mut has_more = true;
        while has_more {
            has_more = core.engine().relocate_step(&mut relocation);
            if relocation.retired.len() >= RETIRED_MAX || !has_more {
                free_elsewhere(std::mem::take(&mut relocation.retired));
            }
        }
        os::trim_heap();
    }

    core.process().set_defragmenting(false);
}

/// Frees memory on another thread, if one can be started. glibc would hand blocks that this thread frees straight back to it.
fn free_elsewhere(blocks: impl Send + 'static) {
    _ = std::thread::Builder::new().spawn(move || drop(blocks)).map(|thread| thread.join());
}
