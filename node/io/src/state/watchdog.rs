//! Whether the node's threads still turn. Each marks its turns; one that stands still, in an endless loop or in a call that does
//! not return, makes the node unfit: `/healthz` says so, and the node asks for no lease, so its partitions go to other nodes.
//! Heartbeats have a thread of their own, which would go on saying that all is well.

use crate::state::Shared;
use crate::sys::process;
use crate::sys::timers;
use dcache_protocol::FailureTimeout;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How often a thread marks its turns, but for workers, which do so with their upkeep, and the heartbeats' with its tick.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A thread without which the node is of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    Acceptor,
    Control,
    Heartbeat,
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

/// When each thread had its last turn, in milliseconds of the monotonic clock.
#[derive(Debug)]
pub struct Watchdog(Vec<AtomicU64>);

impl Watchdog {
    /// Threads count as turning from `now` on.
    pub fn new(workers: usize, now: Duration) -> Watchdog {
        let last_progress = || AtomicU64::new(now.as_millis() as u64);
        Watchdog((0..Thread::BESIDE_WORKERS.len() + workers).map(|_| last_progress()).collect())
    }

    pub fn record_progress(&self, thread: Thread, now: Duration) {
        self.0[thread.place()].store(now.as_millis() as u64, Relaxed);
    }

    fn pauses(&self, now: Duration) -> impl Iterator<Item = (Thread, Duration)> + '_ {
        let since =
            move |last_progress: &AtomicU64| now.saturating_sub(Duration::from_millis(last_progress.load(Relaxed)));
        self.0.iter().enumerate().map(move |(place, last_progress)| (Thread::at(place), since(last_progress)))
    }

    /// Whether the node may go on serving: it answers its clients and hears what is agreed.
    pub fn may_renew(&self, now: Duration, timeout: FailureTimeout) -> bool {
        self.pauses(now).all(|(thread, pause)| match thread {
            Thread::Worker(_) => pause <= timeout.worker_stall(),
            _ => pause <= timeout.thread_hang(),
        })
    }

    /// The thread that stands still longest, and for how long.
    pub fn longest_stall(&self, now: Duration, timeout: FailureTimeout) -> Option<(Thread, Duration)> {
        let is_stalled = |(thread, pause): &(Thread, Duration)| match thread {
            Thread::Worker(_) => *pause > timeout.worker_hang(),
            _ => *pause > timeout.thread_hang(),
        };
        self.pauses(now).filter(is_stalled).max_by_key(|(_, pause)| *pause)
    }
}

/// Marks the turns of the thread whose runtime runs this, until the process ends.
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
    fn a_thread_that_stands_still_costs_the_lease_and_then_the_health() {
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
        assert!(watchdog.may_renew(ms(2001), timeout), "it turns again");
        record_progress(Thread::Control, ms(7002));
        assert!(!watchdog.may_renew(ms(7002), timeout), "it would not hear of what is agreed");
        assert_eq!(watchdog.longest_stall(ms(7002), timeout), Some((Thread::Control, ms(5001))));
        assert!(watchdog.may_renew(ms(7002), FailureTimeout::MAX));
        assert_eq!(watchdog.longest_stall(ms(7002), FailureTimeout::MAX), None);
    }
}
