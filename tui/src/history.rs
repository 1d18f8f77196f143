//! Recent metric samples, kept in one ring buffer per node and namespace, and one for the cluster.
//!
//! Rates are computed from monotonic counters. A counter reset after a restart, or a node that does not respond, leaves
//! a gap instead of a spike or a zero.

use dcache_protocol::control::{ClusterStatus, NodeReport};
use dcache_protocol::history::{ClusterHistory, HistorySample};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A sample is kept while it is among this many newest ones, or younger than this many seconds.
const SAMPLES: usize = 600;

/// The samples behind all charts.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub cluster: SampleRing,
    pub nodes: BTreeMap<String, SampleRing>,
    /// The samples of each namespace. Its errors are the writes rejected for lack of memory.
    pub namespaces: BTreeMap<String, SampleRing>,
    pub last_seen: BTreeMap<String, Duration>,
    /// The nodes that responded to the last poll.
    responding: Vec<String>,
}

impl History {
    /// Adds the samples of a poll. `earlier` holds those from before the first poll.
    pub fn record(&mut self, status: &ClusterStatus, earlier: Option<&ClusterHistory>, at: Duration) {
        let reports = || status.nodes.iter().filter_map(|node| Some((&node.name, node.report.as_ref()?)));
        let responding: Vec<String> = reports().map(|(name, _)| name.clone()).collect();
        if responding.is_empty() {
            return self.gap(at);
        }

        // Totals over different sets of nodes cannot be subtracted to get a rate.
        if std::mem::replace(&mut self.responding, responding) != self.responding {
            for ring in self.namespaces.values_mut().chain([&mut self.cluster]) {
                ring.last = None;
            }
        }
        for node in status.nodes.iter().filter(|node| node.report.is_none()) {
            self.nodes.entry(node.name.clone()).or_default().gap(at);
        }

        let mut cluster = Totals::default();
        let mut namespaces: BTreeMap<&String, Totals> = BTreeMap::new();
        for (name, report) in reports() {
            let counters = Counters::of(report);
            let limit = report.memory_limit_bytes;
            self.nodes.entry(name.clone()).or_default().push(at, counters, p99_us(report), memory_share(report));
            self.last_seen.insert(name.clone(), at);

            // The cluster total counts each client request once, on the node that received it.
            cluster.add(
                Counters { ops: report.traffic.commands, passed_on: 0, ..counters },
                report.memory_used_bytes,
                limit,
            );

            for stats in &report.namespaces {
                let counters = Counters {
                    uptime_ms: report.uptime_ms,
                    ops: stats.hits + stats.misses + stats.sets + stats.deletes,
                    passed_on: 0,
                    hits: stats.hits,
                    misses: stats.misses,
                    evictions: stats.evictions,
                    expirations: stats.expirations,
                    errors: stats.refused,
                    compression_us: stats.compression.map_or(0, |compression| compression.cpu_us()),
                };
                let limit = stats.memory_max_bytes.unwrap_or(limit).min(limit);
                namespaces.entry(&stats.name).or_default().add(counters, stats.memory_used_bytes, limit);
            }
        }

        let of_clients = reports().map(|(_, report)| &report.latency).filter(|latency| latency.count > 0);
        let worst_p99 = of_clients.map(|latency| latency.p99_us).reduce(f64::max);
        self.cluster.push(at, cluster.counters, worst_p99, fraction(cluster.used, cluster.limit));
        self.namespaces.retain(|name, _| namespaces.contains_key(name));
        for (name, totals) in namespaces {
            self.namespaces.entry(name.clone()).or_default().push(
                at,
                totals.counters,
                None,
                fraction(totals.used, totals.limit),
            );
        }

        let Some(earlier) = earlier else { return };
        let mut all = Vec::new();
        for (name, report) in reports() {
            let Some(samples) = earlier.nodes.get(name) else { continue };
            let ring = self.nodes.entry(name.clone()).or_default();
            ring.backfill(at, &[samples], report.memory_limit_bytes, |sample| {
                sample.rates.served_per_second.unwrap_or_default()
            });
            all.push(&samples[..]);
        }
        // A total that lacks a node's history would be too low.
        if all.len() == self.responding.len() {
            self.cluster.backfill(at, &all, cluster.limit, |sample| sample.rates.ops_per_second);
        }
    }

    /// Records a poll without a response.
    pub fn gap(&mut self, at: Duration) {
        for ring in self.nodes.values_mut().chain(self.namespaces.values_mut()).chain([&mut self.cluster]) {
            ring.gap(at);
        }
    }
}

/// Counters and memory, summed over nodes.
#[derive(Default)]
struct Totals {
    counters: Counters,
    used: u64,
    limit: u64,
}

impl Totals {
    fn add(&mut self, counters: Counters, used: u64, limit: u64) {
        *self = Totals { counters: self.counters.plus(counters), used: self.used + used, limit: self.limit + limit };
    }
}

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
    /// Cores that compression uses in a namespace.
    pub compression_cores: f64,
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
    pub compression_us: u64,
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
            compression_us: 0,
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
            compression_us: self.compression_us + other.compression_us,
        }
    }
}

/// A ring buffer of samples, oldest first.
#[derive(Clone, Debug, Default)]
pub struct SampleRing {
    /// Each sample with its time, in seconds since the dashboard was opened. It covers the time since the previous one.
    samples: VecDeque<(f64, Option<Sample>)>,
    last: Option<(Duration, Counters)>,
}

impl SampleRing {
    /// Adds a sample with the rates since the previous call. `p99_us` and `memory` are stored as given.
    pub fn push(&mut self, at: Duration, counters: Counters, p99_us: Option<f64>, memory: f64) {
        let sample = self.last.and_then(|(before, old)| rates(before, old, at, counters));
        self.keep(at, sample.map(|sample| Sample { p99_us, memory, ..sample }));
        self.last = Some((at, counters));
    }

    /// Records a gap for a poll without a response.
    fn gap(&mut self, at: Duration) {
        self.keep(at, None);
        self.last = None;
    }

    fn keep(&mut self, at: Duration, sample: Option<Sample>) {
        let at = at.as_secs_f64();
        while self.samples.len() > SAMPLES && self.samples[0].0 < at - SAMPLES as f64 {
            self.samples.pop_front();
        }
        self.samples.push_back((at, sample));
    }

    /// Replaces the samples with the sum of the nodes' own, for each second before `at`.
    fn backfill(&mut self, at: Duration, nodes: &[&[HistorySample]], limit: u64, ops: fn(&HistorySample) -> f64) {
        let oldest_ms = nodes.iter().filter_map(|samples| samples.first()).map(|sample| sample.age_ms).max();
        let Some(seconds) = oldest_ms.map(|ms| (ms / 1000).min(SAMPLES as u64)) else { return };

        let sample = |age: u64| {
            let nearest = nodes.iter().filter_map(|samples| samples.iter().rfind(|sample| sample.age_ms >= age * 1000));
            let samples: Vec<&HistorySample> = nearest.collect();
            let sum = |value: fn(&HistorySample) -> f64| samples.iter().copied().map(value).sum::<f64>();
            let hits = sum(|s| s.rates.hits_per_second);
            let misses = sum(|s| s.rates.misses_per_second);
            Sample {
                ops_per_second: sum(ops),
                hit_ratio: (hits + misses > 0.0).then(|| hits / (hits + misses)),
                p99_us: samples.iter().filter_map(|s| s.p99_us).reduce(f64::max),
                memory: fraction(samples.iter().map(|s| s.memory_used_bytes).sum(), limit),
                evictions_per_second: sum(|s| s.rates.evictions_per_second),
                expirations_per_second: sum(|s| s.rates.expirations_per_second),
                errors_per_second: sum(|s| s.rates.errors_per_second),
                compression_cores: 0.0,
            }
        };

        self.samples = (0..=seconds).rev().map(|age| (at.as_secs_f64() - age as f64, Some(sample(age)))).collect();
    }

    /// Divides the `span` before `end` into `count` steps, and returns the highest value of a metric in each.
    pub fn resample(
        &self,
        end: Duration,
        span: Duration,
        count: usize,
        metric: fn(&Sample) -> Option<f64>,
    ) -> Vec<Option<f64>> {
        let start = end.as_secs_f64() - span.as_secs_f64();
        let step = span.as_secs_f64() / count as f64;
        let mut values: Vec<Option<f64>> = vec![None; count];

        for ((from, _), (to, sample)) in self.samples.iter().zip(self.samples.iter().skip(1)) {
            let Some(value) = sample.as_ref().and_then(metric) else { continue };
            let first = ((from - start) / step) as usize;
            let end = ((to - start) / step).ceil() as usize;
            for slot in values.iter_mut().take(end).skip(first) {
                *slot = Some(slot.unwrap_or(value).max(value));
            }
        }
        values
    }

    pub fn latest(&self) -> Option<Sample> {
        self.samples.back()?.1
    }

    /// Returns the last `count` values of a metric, oldest first, with `None` for gaps.
    pub fn last(&self, count: usize, metric: impl Fn(&Sample) -> Option<f64>) -> Vec<Option<f64>> {
        let skip = self.samples.len().saturating_sub(count);
        self.samples.iter().skip(skip).map(|(_, sample)| sample.as_ref().and_then(&metric)).collect()
    }
}

/// Returns the node's p99 latency in microseconds, or `None` if it had no requests in the last 10 s.
pub fn p99_us(report: &NodeReport) -> Option<f64> {
    report.recent_latency().map(|latency| latency.p99_us)
}

/// Returns the node's memory usage as a fraction of its limit.
pub fn memory_share(report: &NodeReport) -> f64 {
    fraction(report.memory_used_bytes, report.memory_limit_bytes)
}

fn fraction(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

fn rates(before: Duration, old: Counters, at: Duration, new: Counters) -> Option<Sample> {
    let seconds = at.checked_sub(before)?.as_secs_f64();
    if seconds <= 0.0 || new.uptime_ms < old.uptime_ms {
        return None;
    }

    let rate = |new: u64, old: u64| new.checked_sub(old).map(|delta| delta as f64 / seconds);
    let hits = rate(new.hits, old.hits)?;
    let misses = rate(new.misses, old.misses)?;
    Some(Sample {
        // A multi-key request can be forwarded as several sub-requests, so the difference can be too low or even
        // negative.
        ops_per_second: (rate(new.ops, old.ops)? - rate(new.passed_on, old.passed_on)?).max(0.0),
        hit_ratio: (hits + misses > 0.0).then(|| hits / (hits + misses)),
        evictions_per_second: rate(new.evictions, old.evictions)?,
        expirations_per_second: rate(new.expirations, old.expirations)?,
        errors_per_second: rate(new.errors, old.errors)?,
        compression_cores: rate(new.compression_us, old.compression_us).unwrap_or_default() / 1e6,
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
        history.gap(Duration::from_secs(5));
        history.push(Duration::from_secs(6), counters(3010, 99), None, 0.5);
        let seen = history.last(10, |sample| Some(sample.ops_per_second));
        assert_eq!(seen, [None, Some(200.0), None, Some(10.0), None, None]);
        assert_eq!(history.last(2, |_| Some(1.0)), [None, None], "the newest samples are returned");
        let span = Duration::from_secs(6);
        assert_eq!(history.resample(span, span, 6, |sample| Some(sample.ops_per_second)), seen);
        assert_eq!(history.resample(span, span, 1, |sample| Some(sample.ops_per_second)), [Some(200.0)]);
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
