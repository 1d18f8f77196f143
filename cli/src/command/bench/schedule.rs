//! The fixed-rate request schedule of an open-loop benchmark.
//!
//! Send times are determined in advance, regardless of how the cluster responds. Requests are assigned to the threads
//! round-robin.

use std::time::Duration;

const SECOND_NS: u128 = 1_000_000_000;

#[derive(Clone, Copy, Debug)]
pub struct RequestSchedule {
    /// Requests per second across all threads.
    pub rate: u32,
    pub threads: u32,
    /// The index of this thread.
    pub thread: u32,
}

impl RequestSchedule {
    /// Returns the time at which this thread's request `number` is due, relative to the start of the run.
    pub fn due(&self, number: u64) -> Duration {
        let among_all = u128::from(number) * u128::from(self.threads) + u128::from(self.thread);
        Duration::from_nanos(u64::try_from(among_all * SECOND_NS / u128::from(self.rate)).unwrap_or(u64::MAX))
    }

    /// Returns the number of this thread's requests that are due before `time`.
    pub fn count_before(&self, time: Duration) -> u64 {
        let among_all = (time.as_nanos() * u128::from(self.rate)).div_ceil(SECOND_NS);
        let own = among_all.saturating_sub(u128::from(self.thread)).div_ceil(u128::from(self.threads));
        u64::try_from(own).unwrap_or(u64::MAX)
    }

    /// Returns the interval between two of this thread's requests.
    pub fn step(&self) -> Duration {
        Duration::from_secs(self.threads.into()) / self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_interleave_without_gaps() {
        let threads = [0, 1, 2].map(|thread| RequestSchedule { rate: 3_000, threads: 3, thread });
        let mut due: Vec<Duration> = (0..1_000).flat_map(|number| threads.map(|of| of.due(number))).collect();
        due.sort_unstable();
        let expected = (0..3_000u64).map(|number| Duration::from_nanos(number * 1_000_000 / 3));
        assert_eq!(due, expected.collect::<Vec<_>>());
        assert_eq!(threads.map(|of| of.count_before(Duration::from_secs(1))), [1_000; 3]);
        assert_eq!(threads[0].step(), Duration::from_millis(1));
    }

    #[test]
    fn count_before_agrees_with_due() {
        for (rate, threads) in [(1, 1), (7, 2), (999_983, 5), (10_000_000, 16)] {
            for thread in 0..threads {
                let schedule = RequestSchedule { rate, threads, thread };
                for number in [0, 1, 2, 1_000, 123_456] {
                    let due = schedule.due(number);
                    let counted = [due, due + Duration::from_nanos(1)].map(|time| schedule.count_before(time));
                    assert_eq!(counted, [number, number + 1], "{schedule:?}");
                }
            }
        }
    }

    #[test]
    fn schedule_does_not_drift_over_a_day() {
        let schedule = RequestSchedule { rate: 3, threads: 1, thread: 0 };
        assert_eq!(schedule.due(3 * 86_400), Duration::from_secs(86_400));
    }
}
