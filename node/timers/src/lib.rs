//! Timer alignment for periodic tasks.
//!
//! The CPU cost of an idle node depends on how often its threads wake up, so the deadlines of one thread are aligned to
//! expire together, at multiples of 64 ms since the runtime started. tokio keeps timers that are more than 64 ms away
//! in 64 ms slots. An unaligned timer therefore wakes the thread twice: once for its slot and once for its deadline.
//!
//! On a thread that has not called [`begin`], deadlines are not aligned.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

use std::cell::Cell;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

const SLOT: Duration = Duration::from_millis(64);

/// Alignment for deadlines that are not urgent: 512 ms.
const COARSE_INTERVAL: Duration = SLOT.saturating_mul(8);

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// A single-threaded tokio runtime that aligns the deadlines of its tasks.
pub struct Runtime {
    tokio: tokio::runtime::Runtime,
    began: Instant,
}

impl Runtime {
    /// Builds the runtime, with I/O and timers enabled.
    pub fn new() -> io::Result<Runtime> {
        let began = Instant::now();
        Ok(Runtime { tokio: tokio::runtime::Builder::new_current_thread().enable_all().build()?, began })
    }

    /// Returns a handle for spawning tasks onto this runtime.
    pub fn handle(&self) -> &tokio::runtime::Handle {
        self.tokio.handle()
    }

    /// Runs `task` to completion on the current thread.
    pub fn block_on<T>(&self, task: impl Future<Output = T>) -> T {
        begin(self.began);
        self.tokio.block_on(task)
    }
}

/// Aligns this thread's deadlines to a runtime that started at `began`.
pub fn begin(began: Instant) {
    BEGAN.set(Some(began));
}

/// Rounds `then + time` up to an aligned deadline, ignoring fractions of a millisecond. It is at most 64 ms late.
pub fn after(then: Instant, time: Duration) -> Instant {
    let Some(began) = BEGAN.get() else { return then + time };
    let due = then.saturating_duration_since(began) + time;
    let slots = due.as_millis().div_ceil(SLOT.as_millis());
    began + SLOT * u32::try_from(slots).unwrap_or(u32::MAX)
}

/// Delays the deadline `then` by up to 512 ms, so that the thread's non-urgent timers expire together.
pub fn unhurried(then: Instant) -> Instant {
    let Some(began) = BEGAN.get() else { return then };
    let times = then.saturating_duration_since(began).as_millis().div_ceil(COARSE_INTERVAL.as_millis());
    began + COARSE_INTERVAL * u32::try_from(times).unwrap_or(u32::MAX)
}

/// Returns the last aligned deadline at or before `then`, or `then` itself if that would be more than `early` too soon.
pub fn before(then: Instant, early: Duration) -> Instant {
    let Some(began) = BEGAN.get() else { return then };
    let slots = then.saturating_duration_since(began).as_millis() / SLOT.as_millis();
    let shared = began + SLOT * u32::try_from(slots).unwrap_or(u32::MAX);
    if shared + early >= then { shared } else { then }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_aligned_within_their_tolerance() {
        let now = Instant::now();
        begin(now);
        let ends = |since: u64, time: u64| {
            let (since, time) = (Duration::from_millis(since), Duration::from_millis(time));
            after(now + since, time).duration_since(now).as_millis()
        };
        assert_eq!([ends(0, 64), ends(0, 65), ends(10, 180), ends(63, 100)], [64, 128, 192, 192]);
        assert_eq!(ends(0, 0), 0);
        let late = |ms: u64| unhurried(now + Duration::from_millis(ms)).duration_since(now).as_millis();
        assert_eq!([late(0), late(1), late(512), late(600)], [0, 512, 512, 1024]);
        let early = |ms: u64| before(now + Duration::from_millis(ms), Duration::from_millis(10)) - now;
        assert_eq!([early(200), early(202), early(203)].map(|time| time.as_millis()), [192, 192, 203]);
    }
}
