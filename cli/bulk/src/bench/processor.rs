//! How busy the calling thread is: whether a measurement found the limits of the cluster or those of the program that measures.

use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

/// A reading of the calling thread.
#[derive(Clone, Copy, Debug)]
pub struct Processor {
    at: Instant,
    ran: Duration,
    /// It had work, and others had the processor.
    delayed: Duration,
}

/// Shares of a stretch of time, each from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessorLoad {
    pub ran: f64,
    pub delayed: f64,
}

impl ProcessorLoad {
    pub fn total(self) -> f64 {
        self.ran + self.delayed
    }
}

impl Processor {
    pub fn read() -> Processor {
        let (ran, delayed) = scheduled().unwrap_or_else(|| (ran(), Duration::ZERO));
        Processor { at: Instant::now(), ran, delayed }
    }

    pub fn load_since(self, earlier: Processor) -> ProcessorLoad {
        let time = (self.at - earlier.at).as_secs_f64();
        let share = |now: Duration, before: Duration| match time > 0.0 {
            true => (now.saturating_sub(before).as_secs_f64() / time).min(1.0),
            false => 0.0,
        };
        ProcessorLoad { ran: share(self.ran, earlier.ran), delayed: share(self.delayed, earlier.delayed) }
    }
}

/// Time in which the thread ran, and in which it stood in line for a processor. Only Linux has this file.
fn scheduled() -> Option<(Duration, Duration)> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let mut times = text.split_whitespace().map_while(|ns| ns.parse().ok()).map(Duration::from_nanos);
    Some((times.next()?, times.next()?))
}

fn ran() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_of_the_time_between_two_readings() {
        let at = Instant::now();
        let reading = |passed, ran, delayed| {
            let [passed, ran, delayed] = [passed, ran, delayed].map(Duration::from_secs);
            Processor { at: at + passed, ran, delayed }
        };
        let earlier = reading(0, 5, 1);
        assert_eq!(reading(4, 6, 3).load_since(earlier), ProcessorLoad { ran: 0.25, delayed: 0.5 });
        assert_eq!(reading(4, 20, 1).load_since(earlier), ProcessorLoad { ran: 1.0, delayed: 0.0 });
        assert_eq!(earlier.load_since(earlier).total(), 0.0);
    }

    #[test]
    fn work_is_noticed() {
        let (before, mut number) = (ran(), 0u64);
        while ran() == before {
            number = std::hint::black_box(number + 1);
        }
        assert!(Processor::read().ran > Duration::ZERO);
    }
}
