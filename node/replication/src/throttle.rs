//! A token bucket that limits the rate at which this node sends moving partitions.
//!
//! The bucket fills at the rate configured for the operation. A chunk may be sent whenever the balance is positive and
//! may overdraw it, so the average rate holds regardless of chunk sizes.
//!
//! Replicas that are being rebuilt or are catching up are not throttled; only their queues limit them.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The bucket's capacity, expressed as the time taken to fill it.
const SAVED_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The rate in bytes per second, or 0 for no limit.
    rate: AtomicU64,
    bucket: Mutex<TokenBucket>,
}

#[derive(Debug, Default)]
struct TokenBucket {
    bytes: f64,
    filled_at: Duration,
}

impl Throttle {
    pub fn set_rate(&self, bytes_a_second: u64) {
        self.rate.store(bytes_a_second, Relaxed);
    }

    /// Returns `true` if a chunk may be sent now.
    pub fn is_open(&self, now: Duration) -> bool {
        let rate = self.rate.load(Relaxed) as f64;
        if rate == 0.0 {
            return true;
        }
        let mut bucket = self.bucket.lock();
        let passed = now.saturating_sub(bucket.filled_at);
        bucket.filled_at = now;
        bucket.bytes = (bucket.bytes + rate * passed.as_secs_f64()).min(rate * SAVED_MAX.as_secs_f64());
        bucket.bytes > 0.0
    }

    pub fn spend(&self, bytes: usize) {
        if self.rate.load(Relaxed) > 0 {
            self.bucket.lock().bytes -= bytes as f64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn average_throughput_matches_rate() {
        let throttle = Throttle::default();
        assert!(throttle.is_open(Duration::ZERO), "there is no limit until a rate is set");
        throttle.set_rate(1_000_000);
        for chunk in [1_000, 64_000, 300_000] {
            let throttle = Throttle::default();
            throttle.set_rate(1_000_000);
            let mut sent = 0;
            for ms in 0..10_000 {
                while throttle.is_open(Duration::from_millis(ms)) {
                    throttle.spend(chunk);
                    sent += chunk;
                }
            }
            assert!((9_900_000..=10_000_000 + chunk).contains(&sent), "{chunk}: {sent}");
        }
    }
}
