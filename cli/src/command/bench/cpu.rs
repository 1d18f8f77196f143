//! CPU usage of the calling thread, which shows whether the cluster or the load generator was the bottleneck.

use dcache_app::os;
use std::time::{Duration, Instant};

/// A sample of the calling thread's CPU times.
#[derive(Clone, Copy, Debug)]
pub struct CpuReading {
    at: Instant,
    ran: Duration,
    /// Time spent waiting for a CPU, if the system reports it.
    delayed: Option<Duration>,
}

/// The fractions of an interval, from 0 to 1, that a thread spent running and waiting for a CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuLoad {
    pub ran: f64,
    pub delayed: Option<f64>,
}

impl CpuLoad {
    pub fn total(self) -> f64 {
        self.ran + self.delayed.unwrap_or(0.0)
    }
}

impl CpuReading {
    pub fn read() -> CpuReading {
        let (ran, delayed) = os::thread_times();
        CpuReading { at: Instant::now(), ran, delayed }
    }

    pub fn load_since(self, earlier: CpuReading) -> CpuLoad {
        let time = (self.at - earlier.at).as_secs_f64();
        let share = |now: Duration, before: Duration| match time > 0.0 {
            true => (now.saturating_sub(before).as_secs_f64() / time).min(1.0),
            false => 0.0,
        };
        let delayed = self.delayed.zip(earlier.delayed).map(|(now, before)| share(now, before));
        CpuLoad { ran: share(self.ran, earlier.ran), delayed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_relative_to_elapsed_time() {
        let at = Instant::now();
        let reading = |passed, ran, delayed| {
            let [passed, ran, delayed] = [passed, ran, delayed].map(Duration::from_secs);
            CpuReading { at: at + passed, ran, delayed: Some(delayed) }
        };
        let earlier = reading(0, 5, 1);
        assert_eq!(reading(4, 6, 3).load_since(earlier), CpuLoad { ran: 0.25, delayed: Some(0.5) });
        assert_eq!(reading(4, 20, 1).load_since(earlier), CpuLoad { ran: 1.0, delayed: Some(0.0) });
        assert_eq!(earlier.load_since(earlier).total(), 0.0);
        let unreported = CpuReading { delayed: None, ..reading(4, 6, 3) };
        assert_eq!(unreported.load_since(earlier), CpuLoad { ran: 0.25, delayed: None });
    }

    #[test]
    fn cpu_time_advances_with_work() {
        let (before, mut number) = (os::thread_cpu_time(), 0u64);
        while os::thread_cpu_time() == before {
            number = std::hint::black_box(number + 1);
        }
        assert!(CpuReading::read().ran > Duration::ZERO);
    }
}
