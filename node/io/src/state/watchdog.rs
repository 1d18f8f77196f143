//! The watchdog, which detects stalled threads.
//!
//! Each essential thread records its progress regularly. If one stalls, in an infinite loop or a call that never
//! returns, `/healthz` reports the node as unhealthy. The node also stops renewing its lease, so its partitions fail
//! over. Heartbeats alone would not reveal the stall, because they run on their own thread.

use crate::state::Shared;
use crate::sys::process;
use crate::sys::timers;
use dcache_protocol::FailureTimeout;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Interval at which [`keep`] records progress. Workers record it during maintenance instead, and the heartbeat thread
/// on each tick.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Longest pause that bulk requests excuse, so that a series of them cannot hide a hung worker.
const BULK_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A thread that the node cannot work without.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// The thread that accepts client connections.
    Acceptor,
    /// The control plane thread.
    Control,
    /// The thread that sends heartbeats.
    Heartbeat,
    /// The worker with this index.
    Worker(usize),
}

impl Thread {
    const BESIDE_WORKERS: [Thread; 3] = [Thread::Acceptor, Thread::Control, Thread::Heartbeat];

    fn place(self) -> usize {
        match self {
            Thread::Acceptor => 0,
            Thread::Control => 1,
            Thread::Heartbeat => 2,
            Thread::Worker(index) => Thread::BESIDE_WORKERS.len() + index,
        }
    }

    fn at(place: usize) -> Thread {
        let other = Thread::BESIDE_WORKERS.get(place).copied();
        other.unwrap_or_else(|| Thread::Worker(place - Thread::BESIDE_WORKERS.len()))
    }
}

impl std::fmt::Display for Thread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Thread::Acceptor => write!(f, "acceptor"),
            Thread::Control => write!(f, "control"),
            Thread::Heartbeat => write!(f, "heartbeat"),
            Thread::Worker(index) => write!(f, "worker-{index}"),
        }
    }
}

/// The time of each thread's last progress, in milliseconds on the monotonic clock.
#[derive(Debug)]
pub struct Watchdog {
    progress_ms: Vec<AtomicU64>,
    /// The time until which workers may pause for a bulk request. This covers all of them, because they may wait for
    /// the one that runs it.
    bulk_deadline_ms: Arc<AtomicU64>,
}

impl Watchdog {
    /// Creates a watchdog that treats every thread as having made progress at `now`.
    pub fn new(workers: usize, now: Duration, bulk_deadline_ms: Arc<AtomicU64>) -> Watchdog {
        let last_progress = || AtomicU64::new(now.as_millis() as u64);
        let progress_ms = (0..Thread::BESIDE_WORKERS.len() + workers).map(|_| last_progress()).collect();
        Watchdog { progress_ms, bulk_deadline_ms }
    }

    /// Records that `thread` made progress at `now`.
    pub fn record_progress(&self, thread: Thread, now: Duration) {
        self.progress_ms[thread.place()].store(now.as_millis() as u64, Relaxed);
    }

    /// Returns the pause of a worker that a bulk request explains at `now`, which is usually zero.
    pub fn excused_pause(&self, now: Duration) -> Duration {
        let deadline_ms = self.bulk_deadline_ms.load(Relaxed);
        if now < Duration::from_millis(deadline_ms) { BULK_PAUSE_MAX } else { Duration::ZERO }
    }

    fn pauses(&self, now: Duration) -> impl Iterator<Item = (Thread, Duration)> + '_ {
        let since =
            move |last_progress: &AtomicU64| now.saturating_sub(Duration::from_millis(last_progress.load(Relaxed)));
        let excused = self.excused_pause(now);
        self.progress_ms.iter().enumerate().map(move |(place, last_progress)| {
            match (Thread::at(place), since(last_progress)) {
                (thread @ Thread::Worker(_), pause) if pause <= excused => (thread, Duration::ZERO),
                other => other,
            }
        })
    }

    /// Returns `true` if the node may renew its lease. No thread may be stalled, because the node must serve clients
    /// and apply committed metadata.
    pub fn may_renew(&self, now: Duration, timeout: FailureTimeout) -> bool {
        self.pauses(now).all(|(thread, pause)| match thread {
            Thread::Worker(_) => pause <= timeout.worker_stall(),
            _ => pause <= timeout.thread_hang(),
        })
    }

    /// Returns the thread that has been stalled for the longest time, and that time. Returns `None` if no thread is
    /// past its hang timeout.
    pub fn longest_stall(&self, now: Duration, timeout: FailureTimeout) -> Option<(Thread, Duration)> {
        let is_stalled = |(thread, pause): &(Thread, Duration)| match thread {
            Thread::Worker(_) => *pause > timeout.worker_hang(),
            _ => *pause > timeout.thread_hang(),
        };
        self.pauses(now).filter(is_stalled).max_by_key(|(_, pause)| *pause)
    }
}

/// Records the progress of `thread` periodically until the process exits. Must run on that thread's runtime.
pub async fn keep(thread: Thread, shared: Arc<Shared>) {
    loop {
        shared.watchdog.record_progress(thread, process::monotonic());
        sleep_until(timers::unhurried(Instant::now() + PROGRESS_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_request_excuses_a_bounded_pause() {
        for (deadline_ms, now_ms, may_renew) in [(9000, 8000, true), (9000, 9001, false), (90_000, 30_001, false)] {
            let (watchdog, now) = (
                Watchdog::new(1, Duration::ZERO, Arc::new(AtomicU64::new(deadline_ms))),
                Duration::from_millis(now_ms),
            );
            Thread::BESIDE_WORKERS.into_iter().for_each(|thread| watchdog.record_progress(thread, now));
            assert_eq!(watchdog.may_renew(now, FailureTimeout::DEFAULT), may_renew, "{now_ms}");
        }
    }

    #[test]
    fn stalled_thread_stops_lease_then_fails_health() {
        let (ms, timeout) = (Duration::from_millis, FailureTimeout::DEFAULT);
        let watchdog = Watchdog::new(2, ms(0), Arc::default());
        let all = [Thread::Acceptor, Thread::Control, Thread::Heartbeat, Thread::Worker(0), Thread::Worker(1)];
        let record_progress =
            |but: Thread, now| all.iter().filter(|t| **t != but).for_each(|t| watchdog.record_progress(*t, now));
        assert!(watchdog.may_renew(ms(500), timeout) && !watchdog.may_renew(ms(501), timeout), "a worker's pause");
        record_progress(Thread::Worker(1), ms(2001));
        assert!(!watchdog.may_renew(ms(2001), timeout));
        assert_eq!(watchdog.longest_stall(ms(2000), timeout), None);
        assert_eq!(watchdog.longest_stall(ms(2001), timeout), Some((Thread::Worker(1), ms(2001))));
        watchdog.record_progress(Thread::Worker(1), ms(2001));
        assert!(watchdog.may_renew(ms(2001), timeout), "the worker has resumed");
        record_progress(Thread::Control, ms(7002));
        assert!(!watchdog.may_renew(ms(7002), timeout), "a stalled control thread cannot apply metadata");
        assert_eq!(watchdog.longest_stall(ms(7002), timeout), Some((Thread::Control, ms(5001))));
        assert!(watchdog.may_renew(ms(7002), FailureTimeout::MAX));
        assert_eq!(watchdog.longest_stall(ms(7002), FailureTimeout::MAX), None);
    }
}
