//! Recent metric samples, kept in one ring buffer per node and one for the cluster.
//!
//! Rates are computed from monotonic counters. A counter reset after a restart, or a node that does not respond, leaves
//! a gap instead of a spike or a zero.

use dcache_protocol::control::NodeReport;
use std::collections::VecDeque;
use std::time::Duration;

/// Number of samples to keep: ten minutes at one per second.
const SAMPLES: usize = 600;

/// The metrics from one poll.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sample {
    pub ops_per_second: f64,
    /// Hit ratio from 0 to 1, or `None` if there were no lookups.
    pub hit_ratio: Option<f64>,
    /// p99 latency in microseconds, or `None` if there were no requests in the last 10 s.
    pub p99_us: Option<f64>,
    /// Memory usage as a fraction of the limit.
    pub memory: f64,
    pub evictions_per_second: f64,
    pub expirations_per_second: f64,
    pub errors_per_second: f64,
}

/// The cumulative counters from which rates are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Counters {
    pub uptime_ms: u64,
    pub ops: u64,
    /// Number of sub-requests forwarded to other nodes, which is subtracted from `ops`.
    pub passed_on: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
    pub expirations: u64,
    pub errors: u64,
}

impl Counters {
    /// Extracts the counters from a node's report.
    ///
    /// A node's request rate counts the requests that it executes: those from its clients that it does not forward,
    /// plus those forwarded to it. The rates of all nodes therefore add up to what clients sent, and a node that only
    /// proxies shows zero.
    pub fn of(report: &NodeReport) -> Counters {
        let traffic = &report.traffic;
        Counters {
            uptime_ms: report.uptime_ms,
            ops: traffic.commands + traffic.served_for_peers,
            passed_on: traffic.forwarded,
            hits: traffic.hits,
            misses: traffic.misses,
            evictions: traffic.evictions,
            expirations: traffic.expirations,
            errors: traffic.errors,
        }
    }

    pub fn plus(self, other: Counters) -> Counters {
        Counters {
            uptime_ms: self.uptime_ms + other.uptime_ms,
            ops: self.ops + other.ops,
            passed_on: self.passed_on + other.passed_on,
            hits: self.hits + other.hits,
            misses: self.misses + other.misses,
            evictions: self.evictions + other.evictions,
            expirations: self.expirations + other.expirations,
            errors: self.errors + other.errors,
        }
    }
}

/// A ring buffer of samples, oldest first.
#[derive(Clone, Debug, Default)]
pub struct SampleRing {
    samples: VecDeque<Option<Sample>>,
    last: Option<(Duration, Counters)>,
}

impl SampleRing {
    /// Adds a sample with the rates since the previous call. `p99_us` and `memory` are stored as given.
    pub fn push(&mut self, at: Duration, counters: Counters, p99_us: Option<f64>, memory: f64) {
        let sample = self.last.and_then(|(before, old)| rates(before, old, at, counters));
        self.keep(sample.map(|sample| Sample { p99_us, memory, ..sample }));
        self.last = Some((at, counters));
    }

    /// Clears the previous counters, so that the next `push` only sets a new baseline. Used when the set of summed
    /// nodes changes.
    pub fn restart(&mut self) {
        self.last = None;
    }

    /// Records a gap for a poll without a response.
    pub fn gap(&mut self) {
        self.keep(None);
        self.last = None;
    }

    fn keep(&mut self, sample: Option<Sample>) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    pub fn latest(&self) -> Option<Sample> {
        self.samples.back().copied().flatten()
    }

    /// Returns the last `count` values of a metric, oldest first, with `None` for gaps.
    pub fn last(&self, count: usize, metric: impl Fn(&Sample) -> Option<f64>) -> Vec<Option<f64>> {
        let skip = self.samples.len().saturating_sub(count);
        self.samples.iter().skip(skip).map(|sample| sample.as_ref().and_then(&metric)).collect()
    }
}

fn rates(before: Duration, old: Counters, at: Duration, new: Counters) -> Option<Sample> {
    let seconds = at.checked_sub(before)?.as_secs_f64();
    if seconds <= 0.0 || new.uptime_ms < old.uptime_ms {
        return None;
    }
    let rate = |new: u64, old: u64| new.checked_sub(old).map(|delta| delta as f64 / seconds);
    let (hits, misses) = (rate(new.hits, old.hits)?, rate(new.misses, old.misses)?);
    Some(Sample {
        // A multi-key request can be forwarded as several sub-requests, so the difference can be too low or even
        // negative.
        ops_per_second: (rate(new.ops, old.ops)? - rate(new.passed_on, old.passed_on)?).max(0.0),
        hit_ratio: (hits + misses > 0.0).then(|| hits / (hits + misses)),
        evictions_per_second: rate(new.evictions, old.evictions)?,
        expirations_per_second: rate(new.expirations, old.expirations)?,
        errors_per_second: rate(new.errors, old.errors)?,
        ..Sample::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::Traffic;

    fn counters(uptime_ms: u64, ops: u64) -> Counters {
        Counters { uptime_ms, ops, ..Counters::default() }
    }

    #[test]
    fn rates_use_deltas_and_restart_leaves_gap() {
        let mut history = SampleRing::default();
        for (second, uptime, ops) in [(1, 1000, 100), (2, 2000, 300), (3, 10, 5), (4, 1010, 15)] {
            history.push(Duration::from_secs(second), counters(uptime, ops), None, 0.5);
        }
        history.gap();
        history.push(Duration::from_secs(6), counters(3010, 99), None, 0.5);
        let seen = history.last(10, |sample| Some(sample.ops_per_second));
        assert_eq!(seen, [None, Some(200.0), None, Some(10.0), None, None]);
        assert_eq!(history.last(2, |_| Some(1.0)), [None, None], "the newest samples are returned");
    }

    #[test]
    fn node_rates_sum_to_client_requests() {
        // All clients connect to the first node, which forwards two thirds of their requests.
        let traffic = [(900, 600, 0), (0, 0, 300), (0, 0, 300)];
        let rates = traffic.map(|(commands, forwarded, served_for_peers)| {
            let traffic = Traffic { commands, forwarded, served_for_peers, ..Traffic::default() };
            let mut history = SampleRing::default();
            history.push(Duration::from_secs(1), Counters::default(), None, 0.0);
            let counters = Counters::of(&NodeReport { uptime_ms: 1000, traffic, ..NodeReport::default() });
            history.push(Duration::from_secs(2), counters, None, 0.0);
            history.latest().map(|sample| sample.ops_per_second)
        });
        assert_eq!(rates, [Some(300.0); 3]);
    }
}
