//! Distinguishes a thread that is computing from one that is blocked, by its CPU clock.

use crate::sys::os::ThreadClock;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::time::Duration;

/// A thread is computing if it uses at least one part in this many of a CPU. The share is small because the machine may
/// be overloaded, but larger than that of a thread that only polls for a lock.
const CPU_SHARE_DIVISOR: u32 = 100;

/// Minimum interval between two samples that are compared.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(40);

/// The CPU use of one thread that runs commands.
#[derive(Debug, Default)]
pub(super) struct Activity {
    clock: OnceLock<Option<ThreadClock>>,
    previous: Mutex<Option<Sample>>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The start of the thread's current piece of work.
    since: Duration,
    at: Duration,
    cpu: Duration,
}

impl Activity {
    /// Starts to observe the calling thread.
    pub fn attach(&self) {
        self.clock.get_or_init(ThreadClock::current);
    }

    /// Returns whether the thread has been computing since the previous call, on the work that it began at `since`.
    pub fn is_computing(&self, since: Duration, now: Duration) -> bool {
        if now < since + SAMPLE_INTERVAL {
            return false;
        }

        let cpu = self.clock.get().and_then(|clock| clock.as_ref()?.read());
        cpu.is_some_and(|cpu| self.compare(Sample { since, at: now, cpu }))
    }

    fn compare(&self, sample: Sample) -> bool {
        let mut previous = self.previous.lock();
        if previous.is_some_and(|previous| sample.at < previous.at + SAMPLE_INTERVAL) {
            return false;
        }

        let Some(previous) = previous.replace(sample).filter(|previous| previous.since == sample.since) else {
            return false;
        };
        sample.cpu.saturating_sub(previous.cpu) >= (sample.at - previous.at) / CPU_SHARE_DIVISOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cpu_time_within_one_pause_counts() {
        let activity = Activity::default();
        let ms = Duration::from_millis;
        let sample = |since, at, cpu| activity.compare(Sample { since: ms(since), at: ms(at), cpu: ms(cpu) });

        assert!(!sample(0, 200, 100), "the first sample has nothing to compare with");
        assert!(sample(0, 400, 110));
        assert!(!sample(0, 600, 111), "the thread is blocked");
        assert!(!sample(700, 800, 300), "the thread has finished other work meanwhile");
    }
}
