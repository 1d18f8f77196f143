//! The watchdog, which detects stalled threads.
//!
//! Each essential thread records its progress regularly. If one stalls, in an infinite loop or a call that never
//! returns, `/healthz` reports the node as unhealthy. The node also stops renewing its lease, so its partitions fail
//! over. Heartbeats alone would not reveal the stall, because they run on their own thread.
//!
//! A long command also keeps its thread from recording progress, along with the threads that wait for its locks. The
//! node is then *busy* rather than hung: as long as the command's thread keeps using the CPU, pauses of up to
//! [`BUSY_TIMEOUT`] are excused.

mod activity;

use crate::state::Shared;
use crate::sys::process;
use crate::sys::timers;
use activity::Activity;
use dcache_core::BUSY_TIMEOUT;
use dcache_core::script::THREADS_MAX;
use dcache_protocol::FailureTimeout;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Interval at which [`keep`] records progress. Workers record it during maintenance instead, and the heartbeat thread
/// on each tick.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Pause of a worker from which a computing thread makes the node busy. An idle worker pauses for less.
const BUSY_AFTER: Duration = Duration::from_millis(250);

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
    workers: Vec<Activity>,
    /// Each script thread's activity, and the start of its current script in milliseconds, or 0 if it has none.
    scripts: [(Activity, AtomicU64); THREADS_MAX],
    /// The time until which pauses are excused, in milliseconds.
    busy_until_ms: AtomicU64,
}

impl Watchdog {
    /// Creates a watchdog that treats every thread as having made progress at `now`.
    pub fn new(workers: usize, now: Duration) -> Watchdog {
        let last_progress = || AtomicU64::new(now.as_millis() as u64);

        Watchdog {
            progress_ms: (0..Thread::BESIDE_WORKERS.len() + workers).map(|_| last_progress()).collect(),
            workers: (0..workers).map(|_| Activity::default()).collect(),
            scripts: Default::default(),
            busy_until_ms: AtomicU64::new(0),
        }
    }

    /// Registers the calling thread as the worker with this index.
    pub fn attach_worker(&self, index: usize) {
        self.workers[index].attach();
    }

    /// Runs one script on the script thread with this index. Its commands can block the workers.
    pub fn watch_script<R>(&self, index: usize, script: impl FnOnce() -> R) -> R {
        let (activity, since_ms) = &self.scripts[index];
        activity.attach();

        since_ms.store(process::monotonic().as_millis() as u64, Relaxed);
        let result = script();
        since_ms.store(0, Relaxed);
        result
    }

    /// Records that `thread` made progress at `now`.
    pub fn record_progress(&self, thread: Thread, now: Duration) {
        self.progress_ms[thread.place()].store(now.as_millis() as u64, Relaxed);
    }

    /// Samples the threads that run commands, and returns whether the node is busy. Call this before each heartbeat.
    pub fn check_busy(&self, now: Duration, timeout: FailureTimeout) -> bool {
        let mut is_computing = false;
        let mut oldest_progress = now;
        for (index, activity) in self.workers.iter().enumerate() {
            let since = self.last_progress(Thread::Worker(index));
            is_computing |= activity.is_computing(since, now);
            oldest_progress = oldest_progress.min(since);
        }

        for (activity, since_ms) in &self.scripts {
            let since = Duration::from_millis(since_ms.load(Relaxed));
            // A script that started after a worker had paused is not the cause.
            if !since.is_zero() && since < oldest_progress + BUSY_AFTER {
                is_computing |= activity.is_computing(since, now);
            }
        }

        let is_busy = is_computing && (BUSY_AFTER..=BUSY_TIMEOUT).contains(&(now - oldest_progress));
        if is_busy {
            self.busy_until_ms.store((now + timeout.worker_stall()).as_millis() as u64, Relaxed);
        }
        is_busy
    }

    fn last_progress(&self, thread: Thread) -> Duration {
        Duration::from_millis(self.progress_ms[thread.place()].load(Relaxed))
    }

    /// Returns each thread's time since its last progress, unless that is excused.
    fn pauses(&self, now: Duration) -> impl Iterator<Item = (Thread, Duration)> + '_ {
        let is_busy = now < Duration::from_millis(self.busy_until_ms.load(Relaxed));

        let threads = (0..self.progress_ms.len()).map(Thread::at);
        let pauses = threads.map(move |thread| (thread, now.saturating_sub(self.last_progress(thread))));
        pauses.filter(move |(_, pause)| !is_busy || *pause > BUSY_TIMEOUT)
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
    fn computing_worker_is_excused_for_a_limited_time() {
        let ms = Duration::from_millis;
        let timeout = FailureTimeout::DEFAULT;
        let clock = crate::sys::os::ThreadClock::current().expect("the thread has a clock");
        let watchdog = Watchdog::new(2, ms(0));
        watchdog.attach_worker(0);

        let may_renew = |now_ms, cpu_ms| {
            let until = clock.read().map(|cpu| cpu + ms(cpu_ms));
            while clock.read() < until {}
            watchdog.check_busy(ms(now_ms), timeout);
            watchdog.may_renew(ms(now_ms), timeout)
        };

        assert!(may_renew(400, 0));
        assert!(may_renew(600, 5), "worker 1 may be waiting for worker 0");
        assert!(!may_renew(29_600, 0), "the worker has stopped computing");
        assert!(may_renew(29_900, 5));
        assert!(!may_renew(30_100, 5));
    }

    #[test]
    fn stalled_thread_stops_lease_then_fails_health() {
        let (ms, timeout) = (Duration::from_millis, FailureTimeout::DEFAULT);
        let watchdog = Watchdog::new(2, ms(0));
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
