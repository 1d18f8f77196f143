//! Recent rates and latencies, derived from counters and histograms that are sampled once per second.
//!
//! Counter totals are kept in two rings: one sample per second for two minutes, and one per minute for a day. For each
//! command, the non-zero changes to its histogram buckets are kept for ten seconds. Results are differences between
//! samples, so a missed sample lengthens a window but never distorts it.
//!
//! [`InfoBase`] holds the baseline from which `INFO` counts.

use super::stats::CommandTotals;
use crate::monitoring::stats::{Latencies, Stats};
use dcache_protocol::control::Traffic;
use dcache_protocol::control::Window;
use dcache_protocol::history::HistorySample;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::time::Duration;

const SECONDS: usize = 120;
const MINUTES: usize = 1440;
const MINUTE: Duration = Duration::from_secs(60);

/// Sampling interval and sample count for per-partition request counts. Together they cover one minute.
const PARTITION_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const PARTITION_SAMPLES: usize = 6;

/// Length of the latency window, in one-second samples.
pub const LATENCY_SECONDS: usize = 10;

/// Counter totals since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CounterTotals {
    /// Requests received from clients.
    pub commands: u64,
    /// Sub-requests forwarded to other nodes.
    pub forwarded: u64,
    /// Requests served on behalf of other nodes.
    pub served_for_peers: u64,
    /// Error replies.
    pub errors: u64,
    /// Key lookups that found a value.
    pub hits: u64,
    /// Key lookups that found no value.
    pub misses: u64,
    /// Evicted entries.
    pub evictions: u64,
    /// Expired entries.
    pub expirations: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    /// Bytes sent to clients.
    pub bytes_out: u64,
}

#[derive(Clone, Copy, Debug)]
struct TotalsAt {
    at: Duration,
    totals: CounterTotals,
    p99_us: Option<f64>,
    memory_used_bytes: u64,
}

/// Ring buffers of recent samples, timestamped with the node's monotonic clock.
#[derive(Debug)]
pub struct History {
    seconds: VecDeque<TotalsAt>,
    minutes: VecDeque<TotalsAt>,
    latencies: Vec<LatencyRing>,
    forwarded_latencies: LatencyRing,
    /// Cumulative request counts per partition, sampled every [`PARTITION_SAMPLE_INTERVAL`].
    partitions: VecDeque<(Duration, Vec<u64>)>,
}

impl History {
    /// Creates a history whose first sample, at `started`, has all totals at zero.
    pub fn new(started: Duration, commands: usize) -> History {
        let first = TotalsAt { at: started, totals: CounterTotals::default(), p99_us: None, memory_used_bytes: 0 };
        History {
            seconds: VecDeque::from([first]),
            minutes: VecDeque::from([first]),
            latencies: (0..commands).map(|_| LatencyRing::default()).collect(),
            forwarded_latencies: LatencyRing::default(),
            partitions: VecDeque::from([(started, Vec::new())]),
        }
    }

    /// Records a sample. Called once per second.
    pub fn push(&mut self, now: Duration, totals: CounterTotals, memory_used_bytes: u64, stats: &Stats) {
        for (command, ring) in self.latencies.iter_mut().enumerate() {
            ring.push(stats.latencies(command));
        }
        self.forwarded_latencies.push(Some(stats.forwarded_latencies()));

        let latency = self.latencies_of_all().report();
        let sample =
            TotalsAt { at: now, totals, p99_us: (latency.count > 0).then_some(latency.p99_us), memory_used_bytes };
        // Allow half a second of slack. Otherwise a caller that is always 1 ms early would be sampled every 61 seconds.
        let minute_ago = (now + Duration::from_millis(500)).saturating_sub(MINUTE);
        if self.minutes.back().is_none_or(|last| last.at <= minute_ago) {
            push_bounded(&mut self.minutes, sample, MINUTES + 1);
        }
        push_bounded(&mut self.seconds, sample, SECONDS + 1);
        if self.partitions.back().is_none_or(|(at, _)| now.saturating_sub(*at) >= PARTITION_SAMPLE_INTERVAL) {
            if self.partitions.len() > PARTITION_SAMPLES {
                self.partitions.pop_front();
            }
            let mut ops = stats.partition_ops(usize::MAX);
            let used = ops.iter().rposition(|ops| *ops > 0).map_or(0, |last| last + 1);
            ops.truncate(used);
            ops.shrink_to_fit();
            self.partitions.push_back((now, ops));
        }
    }

    /// Returns each partition's requests per second over the last minute, or since startup if that is shorter. `ops`
    /// holds the cumulative counts at `now`.
    pub fn ops_a_second(&self, now: Duration, ops: &[u64]) -> Vec<u64> {
        let Some((at, before)) = self.partitions.front() else { return Vec::new() };
        let span = now.saturating_sub(*at).max(Duration::from_secs(1)).as_secs_f64();
        let since = |(number, ops): (usize, &u64)| ops.saturating_sub(before.get(number).copied().unwrap_or_default());
        ops.iter().enumerate().map(|each| (since(each) as f64 / span) as u64).collect()
    }

    /// Returns the rates over the 5 seconds, minute, hour and day that end at the newest sample. Windows longer than
    /// the uptime are omitted, except for the first.
    pub fn windows(&self) -> Vec<Window> {
        let Some(newest) = self.seconds.back() else { return Vec::new() };
        let span = |name, ring: &VecDeque<TotalsAt>, seconds| {
            let since = newest.at.checked_sub(Duration::from_secs(seconds))?;
            let before = ring.iter().rev().find(|sample| sample.at <= since)?;
            Some(window(name, before, newest))
        };
        let oldest = || self.seconds.front().map(|first| window("now", first, newest));
        let now = span("now", &self.seconds, 5).or_else(oldest);
        let longer = [
            span("1m", &self.seconds, 60),
            span("1h", &self.minutes, 60 * 60),
            span("24h", &self.minutes, 24 * 60 * 60),
        ];
        now.into_iter().chain(longer.into_iter().flatten()).collect()
    }

    /// Returns the samples of the last [`SECONDS`] seconds, oldest first.
    pub fn samples(&self, now: Duration) -> Vec<HistorySample> {
        let sample = |(before, sample): (&TotalsAt, &TotalsAt)| HistorySample {
            age_ms: now.saturating_sub(sample.at).as_millis() as u64,
            rates: window("1s", before, sample),
            p99_us: sample.p99_us,
            memory_used_bytes: sample.memory_used_bytes,
        };
        self.seconds.iter().zip(self.seconds.iter().skip(1)).map(sample).collect()
    }

    /// Returns the latencies of one command over the last [`LATENCY_SECONDS`] samples.
    pub fn latencies(&self, command: usize) -> Latencies {
        let mut sum = Latencies::default();
        self.latencies[command].add_to(&mut sum);
        sum
    }

    /// Returns the latencies of the requests served for other nodes over the last [`LATENCY_SECONDS`] samples.
    pub fn forwarded_latencies(&self) -> Latencies {
        let mut sum = Latencies::default();
        self.forwarded_latencies.add_to(&mut sum);
        sum
    }

    /// Returns the combined latencies of all commands over the last [`LATENCY_SECONDS`] samples.
    pub fn latencies_of_all(&self) -> Latencies {
        let mut sum = Latencies::default();
        for ring in &self.latencies {
            ring.add_to(&mut sum);
        }
        sum
    }
}

fn push_bounded(ring: &mut VecDeque<TotalsAt>, sample: TotalsAt, most: usize) {
    if ring.len() == most {
        ring.pop_front();
    }
    ring.push_back(sample);
}

fn window(name: &str, before: &TotalsAt, now: &TotalsAt) -> Window {
    let seconds = now.at.saturating_sub(before.at).as_secs_f64();
    let a = &before.totals;
    let b = &now.totals;
    let rate = |a: u64, b: u64| if seconds > 0.0 { b.saturating_sub(a) as f64 / seconds } else { 0.0 };

    Window {
        name: name.into(),
        seconds,
        ops_per_second: rate(a.commands, b.commands),
        // Clamp at zero, because a split request is forwarded more than once.
        served_per_second: Some(
            (rate(a.commands, b.commands) + rate(a.served_for_peers, b.served_for_peers)
                - rate(a.forwarded, b.forwarded))
            .max(0.0),
        ),
        hits_per_second: rate(a.hits, b.hits),
        misses_per_second: rate(a.misses, b.misses),
        errors_per_second: rate(a.errors, b.errors),
        evictions_per_second: rate(a.evictions, b.evictions),
        expirations_per_second: rate(a.expirations, b.expirations),
        bytes_in_per_second: rate(a.bytes_in, b.bytes_in),
        bytes_out_per_second: rate(a.bytes_out, b.bytes_out),
    }
}

/// Recent samples of one histogram, stored as differences so that an unused command needs no memory.
#[derive(Debug, Default)]
struct LatencyRing {
    newest: Option<Latencies>,
    differences: VecDeque<Vec<(u16, u64)>>,
}

impl LatencyRing {
    fn push(&mut self, totals: Option<Latencies>) {
        let Some(totals) = totals else { return };
        let before = self.newest.get_or_insert_default();
        let changed = totals.buckets.iter().zip(&before.buckets).enumerate().filter(|(_, (now, then))| now > then);
        let difference = changed.map(|(bucket, (now, then))| (bucket as u16, now - then)).collect();
        if self.differences.len() == LATENCY_SECONDS {
            self.differences.pop_front();
        }
        self.differences.push_back(difference);
        *before = totals;
    }

    fn add_to(&self, sum: &mut Latencies) {
        for &(bucket, count) in self.differences.iter().flatten() {
            sum.buckets[usize::from(bucket)] += count;
        }
    }
}

/// The totals at the last `CONFIG RESETSTAT`, which `INFO` subtracts. Reports and metrics are never reset.
#[derive(Debug, Default)]
pub struct InfoBase {
    /// The network traffic.
    pub traffic: Traffic,
    /// Number of accepted connections.
    pub connections: u64,
    /// Number of rejected connections.
    pub rejected: u64,
    /// The totals and latencies of each command.
    pub commands: BTreeMap<u16, (CommandTotals, Option<Latencies>)>,
    /// The number of replies with each error code.
    pub errors: BTreeMap<Box<str>, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::stats::CommandOutcome;

    fn at(second: u64) -> Duration {
        Duration::from_secs(1000 + second)
    }

    fn totals(commands: u64) -> CounterTotals {
        CounterTotals { commands, hits: commands / 2, ..CounterTotals::default() }
    }

    #[test]
    fn rates_are_differences_over_elapsed_time() {
        let stats = Stats::new(1, 1);
        let mut history = History::new(at(0), 1);
        assert_eq!(history.windows()[0].ops_per_second, 0.0, "an empty window must not divide by zero");
        for second in 1..=70 {
            // 10 commands per second for a minute, then 100 per second.
            let commands = if second <= 60 { second * 10 } else { 600 + (second - 60) * 100 };
            history.push(at(second), totals(commands), 0, &stats);
        }
        let windows = history.windows();
        let names: Vec<&str> = windows.iter().map(|w| w.name.as_str()).collect();
        assert_eq!(names, ["now", "1m"], "windows longer than the uptime are omitted");
        assert_eq!((windows[0].ops_per_second, windows[0].hits_per_second), (100.0, 50.0));
        assert_eq!((windows[1].seconds, windows[1].ops_per_second), (60.0, (50 * 10 + 10 * 100) as f64 / 60.0));
    }

    #[test]
    fn forwarded_requests_count_on_serving_node() {
        let stats = Stats::new(1, 1);
        let served = |totals: CounterTotals| {
            let mut history = History::new(at(0), 1);
            history.push(at(1), totals, 0, &stats);
            history.windows()[0].served_per_second
        };
        assert_eq!(served(CounterTotals { commands: 90, forwarded: 60, ..CounterTotals::default() }), Some(30.0));
        assert_eq!(served(CounterTotals { served_for_peers: 60, ..CounterTotals::default() }), Some(60.0));
        assert_eq!(served(CounterTotals { commands: 1, forwarded: 3, ..CounterTotals::default() }), Some(0.0));
    }

    #[test]
    fn missed_samples_lengthen_window_without_changing_rate() {
        let stats = Stats::new(1, 1);
        let mut history = History::new(at(0), 1);
        for second in [1, 2, 9, 10] {
            history.push(at(second), totals(second * 10), 0, &stats);
        }
        let now = &history.windows()[0];
        assert_eq!((now.seconds, now.ops_per_second), (8.0, 10.0));
    }

    #[test]
    fn full_day_fills_all_windows_in_bounded_memory() {
        let stats = Stats::new(1, 1);
        let mut history = History::new(at(0), 1);
        for second in 1..=(24 * 3600 + 200) {
            history.push(at(second), totals(second), 0, &stats);
        }
        let names: Vec<String> = history.windows().iter().map(|w| w.name.clone()).collect();
        assert_eq!(names, ["now", "1m", "1h", "24h"]);
        assert!(history.windows().iter().all(|w| (w.ops_per_second - 1.0).abs() < 1e-9));
        assert_eq!((history.seconds.len(), history.minutes.len()), (SECONDS + 1, MINUTES + 1));
    }

    #[test]
    fn latencies_expire_after_ten_samples() {
        let stats = Stats::new(1, 2);
        let mut history = History::new(at(0), 2);
        stats.worker(0).record(0, Duration::from_micros(100), CommandOutcome::Replied, 1);
        history.push(at(1), CounterTotals::default(), 0, &stats);
        stats.worker(0).record(0, Duration::from_micros(1), CommandOutcome::Replied, 1);
        for second in 2..=10 {
            history.push(at(second), CounterTotals::default(), 0, &stats);
        }
        assert_eq!(history.latencies(0).count(), 2);
        assert_eq!(history.latencies_of_all().count(), 2);
        history.push(at(11), CounterTotals::default(), 0, &stats);
        assert_eq!(history.latencies(0).count(), 1);
        assert!(history.latencies(0).report().max_us < 2.0);
        assert_eq!(history.latencies(1).count(), 0);
    }
}
