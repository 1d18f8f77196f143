//! Per-worker counters and latency histograms, summed when read.
//!
//! Each worker writes only its own [`WorkerStats`], using relaxed loads and stores. This avoids locked instructions and
//! cache lines shared between writers. Readers (`INFO`, reports, metrics) sum over the workers and may lag by a few
//! counts. A worker index must be used by only one thread at a time; otherwise counts are lost, but nothing else
//! breaks.
//!
//! ```text
//! command latency, log-linear, in units of 8 ns:   0 to 16 units: one bucket per unit
//!                                                  above that: 16 buckets per power of two, up to 68 s
//! a bucket's width is at most 1/16 of its value, so its midpoint is off by at most 3.2 %
//! ```
//!
//! Recent rates are in [`crate::monitoring::history`]. The engine keeps the key and memory stats.

use crate::monitoring::jobs::Jobs;
use crate::monitoring::lost_keys::LostKeyCounters;
use crate::monitoring::stages::Stages;
use dcache_protocol::error::error_kind;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum number of distinct error codes (`ERR`, `MOVED`, …) counted. Further codes are ignored, as in Redis's
/// `errorstats`.
const ERROR_CODES_MAX: usize = 128;

/// Maximum number of partitions in a cluster. The counters are allocated at this size so that they never need to grow.
const PARTITIONS_MAX: usize = dcache_protocol::SLOTS as usize;

/// A counter with a single writer.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. Only the worker that owns this counter may call this.
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Relaxed).wrapping_add(n), Relaxed);
    }

    /// Returns the current value.
    pub fn read(&self) -> u64 {
        self.0.load(Relaxed)
    }

    fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}

/// The outcome of a command, for counting purposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command ran and succeeded.
    Replied,
    /// The command ran and returned an error.
    Failed,
    /// The command was rejected before it ran, for example because its slot belongs to another node or is not served.
    Rejected,
}

/// The counters of all workers. Commands are identified by index; the caller keeps the table of names.
#[derive(Debug)]
pub struct Stats {
    /// Allocated on first use, so that sums skip the script threads that have never run.
    workers: Box<[OnceLock<WorkerStats>]>,
    commands: usize,
    /// Keys lost since the node started.
    pub lost_keys: Arc<LostKeyCounters>,
    /// The outcome of background jobs.
    pub jobs: Jobs,
}

/// One worker's counters. Aligned so that the hot counters of two workers never share a cache line.
#[derive(Debug)]
#[repr(align(128))]
pub struct WorkerStats {
    /// Bytes received from clients.
    pub bytes_in: Counter,
    /// Bytes sent to clients.
    pub bytes_out: Counter,
    /// Requests for an unknown command or with the wrong number of arguments.
    pub refused: Counter,
    /// Sub-requests forwarded to the nodes that own their keys.
    pub forwarded: Counter,
    /// Forwarded sub-requests that got no reply.
    pub forward_errors: Counter,
    /// Waits for other nodes, for forwarded requests and for the steps and commits of rounds.
    pub round_trips: Counter,
    /// Rounds that were aborted and started again.
    pub round_retries: Counter,
    /// Runs of pipelined requests that were committed in one round with those of other clients.
    pub shared_runs: Counter,
    /// Runs that joined the node's queue after a conflict.
    pub queued_runs: Counter,
    /// Runs that were tried again alone, because their round had to wait or was refused.
    pub separated_runs: Counter,
    /// Rounds of runs that queued only for the slot that all of them use.
    pub hot_slot_rounds: Counter,
    /// Queued rounds that gave up their place, so that later runs could join them.
    pub restarted_rounds: Counter,
    /// Rounds whose anchor on this node released its keys before the replicas had the commit record.
    pub released_anchors: Counter,
    /// Scripts that ran on this node as calls of a pipeline's round.
    pub scripts_in_rounds: Counter,
    /// Requests served on behalf of other nodes.
    pub served_for_peers: Counter,
    /// Reads served from a local replica instead of the primary.
    pub replica_reads: Counter,
    /// Keys that allow replica reads, but were read from a primary in another zone.
    pub cross_zone_reads: Counter,
    /// Reads that a replica in this node's zone refused.
    pub zone_reads_refused: Counter,
    /// Reads that a replica in this node's zone did not answer in time.
    pub zone_reads_unanswered: Counter,
    /// Nanoseconds that requests spent waiting in queues, for other nodes, and for replicas.
    waited: [Counter; 3],
    forwarded_latencies: Box<Histogram>,
    commands: Box<[CommandStats]>,
    partition_ops: Box<[Counter]>,
    errors: Mutex<BTreeMap<Box<str>, u64>>,
}

#[derive(Debug, Default)]
struct CommandStats {
    calls: Counter,
    failed: Counter,
    rejected: Counter,
    nanoseconds: Counter,
    /// Allocated on the first call, so that unused commands need no memory.
    histogram: OnceLock<Box<Histogram>>,
}

/// The totals for one command, summed over all workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandTotals {
    /// Requests that ran, including those that returned an error.
    pub calls: u64,
    /// Requests that ran and returned an error.
    pub failed: u64,
    /// Requests that were rejected before they ran.
    pub rejected: u64,
    /// Total latency of the requests that ran.
    pub nanoseconds: u64,
}

impl CommandTotals {
    /// Returns the number of requests received from clients, whether they ran or were rejected.
    pub fn received(&self) -> u64 {
        self.calls + self.rejected
    }

    /// Returns the number of requests that failed or were rejected.
    pub fn errors(&self) -> u64 {
        self.failed + self.rejected
    }

    /// Returns the increase since `base`.
    pub fn since(self, base: CommandTotals) -> CommandTotals {
        CommandTotals {
            calls: self.calls.saturating_sub(base.calls),
            failed: self.failed.saturating_sub(base.failed),
            rejected: self.rejected.saturating_sub(base.rejected),
            nanoseconds: self.nanoseconds.saturating_sub(base.nanoseconds),
        }
    }
}

/// Totals summed over all workers and commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerTotals {
    /// Requests received from clients, including rejected and unknown ones.
    pub commands: u64,
    /// Requests that got an error reply.
    pub errors: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    /// Bytes sent to clients.
    pub bytes_out: u64,
    /// Sub-requests forwarded to other nodes.
    pub forwarded: u64,
    /// Forwarded sub-requests that got no reply.
    pub forward_errors: u64,
    /// See [`WorkerStats::round_trips`].
    pub round_trips: u64,
    /// See [`WorkerStats::round_retries`].
    pub round_retries: u64,
    /// See [`WorkerStats::shared_runs`].
    pub shared_runs: u64,
    /// See [`WorkerStats::queued_runs`].
    pub queued_runs: u64,
    /// See [`WorkerStats::separated_runs`].
    pub separated_runs: u64,
    /// Requests served on behalf of other nodes.
    pub served_for_peers: u64,
    /// Reads served from a local replica instead of the primary.
    pub replica_reads: u64,
    /// See [`WorkerStats::cross_zone_reads`].
    pub cross_zone_reads: u64,
    /// See [`WorkerStats::zone_reads_refused`].
    pub zone_reads_refused: u64,
    /// See [`WorkerStats::zone_reads_unanswered`].
    pub zone_reads_unanswered: u64,
}

impl Stats {
    /// Creates zeroed counters for `workers` workers and `commands` distinct commands.
    pub fn new(workers: usize, commands: usize) -> Stats {
        let workers = (0..workers.max(1)).map(|_| OnceLock::new()).collect();
        Stats { workers, commands, lost_keys: Arc::default(), jobs: Jobs::default() }
    }

    /// Returns one worker's counters. An out-of-range `worker` maps to the last worker.
    pub fn worker(&self, worker: usize) -> &WorkerStats {
        self.workers[worker.min(self.workers.len() - 1)].get_or_init(|| WorkerStats::new(self.commands))
    }

    fn active(&self) -> impl Iterator<Item = &WorkerStats> {
        self.workers.iter().filter_map(OnceLock::get)
    }

    /// Sums the counters of all workers and commands.
    pub fn totals(&self) -> WorkerTotals {
        let mut totals = WorkerTotals::default();
        for worker in self.active() {
            let refused = worker.refused.read();
            totals.commands += refused;
            totals.errors += refused;
            for command in &worker.commands {
                let rejected = command.rejected.read();
                totals.commands += command.calls.read() + rejected;
                totals.errors += command.failed.read() + rejected;
            }
            totals.bytes_in += worker.bytes_in.read();
            totals.bytes_out += worker.bytes_out.read();
            totals.forwarded += worker.forwarded.read();
            totals.forward_errors += worker.forward_errors.read();
            totals.round_trips += worker.round_trips.read();
            totals.round_retries += worker.round_retries.read();
            totals.shared_runs += worker.shared_runs.read();
            totals.queued_runs += worker.queued_runs.read();
            totals.separated_runs += worker.separated_runs.read();
            totals.served_for_peers += worker.served_for_peers.read();
            totals.replica_reads += worker.replica_reads.read();
            totals.cross_zone_reads += worker.cross_zone_reads.read();
            totals.zone_reads_refused += worker.zone_reads_refused.read();
            totals.zone_reads_unanswered += worker.zone_reads_unanswered.read();
        }
        totals
    }

    /// Returns the totals for one command.
    pub fn command(&self, command: usize) -> CommandTotals {
        self.active().fold(CommandTotals::default(), |sum, worker| {
            let one = &worker.commands[command];
            CommandTotals {
                calls: sum.calls + one.calls.read(),
                failed: sum.failed + one.failed.read(),
                rejected: sum.rejected + one.rejected.read(),
                nanoseconds: sum.nanoseconds + one.nanoseconds.read(),
            }
        })
    }

    /// Returns the totals for every command, indexed by command id.
    pub fn commands(&self) -> Vec<CommandTotals> {
        (0..self.commands).map(|command| self.command(command)).collect()
    }

    /// Returns one command's latencies since the node started, or `None` if the command has never run.
    pub fn latencies(&self, command: usize) -> Option<Latencies> {
        let mut histograms = self.active().filter_map(|w| w.commands[command].histogram.get()).peekable();
        histograms.peek()?;
        Some(Latencies::sum(histograms.map(Box::as_ref)))
    }

    /// Returns the latencies of the requests served for other nodes since the node started.
    pub fn forwarded_latencies(&self) -> Latencies {
        Latencies::sum(self.active().map(|worker| &*worker.forwarded_latencies))
    }

    /// Returns the total time that all requests spent in each stage.
    pub fn stages(&self) -> Stages {
        let waited = |stage: usize| self.active().map(|worker| worker.waited[stage].read()).sum();
        let [queue, node, replication] = [0, 1, 2].map(waited).map(Duration::from_nanos);
        let all = Duration::from_nanos(self.commands().iter().map(|totals| totals.nanoseconds).sum());
        Stages { queue, run: all.saturating_sub(queue + node + replication), node, replication }
    }

    /// Returns the number of error replies by error code.
    pub fn errors(&self) -> BTreeMap<Box<str>, u64> {
        let mut sum: BTreeMap<Box<str>, u64> = BTreeMap::new();
        for worker in self.active() {
            for (code, count) in worker.errors.lock().iter() {
                *sum.entry(code.clone()).or_default() += count;
            }
        }
        sum
    }

    /// Returns the request counts of the first `partitions` partitions.
    pub fn partition_ops(&self, partitions: usize) -> Vec<u64> {
        let mut sums = vec![0; partitions.min(PARTITIONS_MAX)];
        for worker in self.active() {
            for (sum, count) in sums.iter_mut().zip(&worker.partition_ops) {
                *sum += count.read();
            }
        }
        sums
    }

    /// Resets the per-partition counts. Called when the number of partitions changes, which maps partition ids to
    /// different slots.
    pub fn reset_partition_ops(&self) {
        for worker in self.active() {
            for counter in &worker.partition_ops {
                counter.reset();
            }
        }
    }
}

impl WorkerStats {
    fn new(commands: usize) -> WorkerStats {
        WorkerStats {
            bytes_in: Counter::default(),
            bytes_out: Counter::default(),
            refused: Counter::default(),
            forwarded: Counter::default(),
            forward_errors: Counter::default(),
            round_trips: Counter::default(),
            round_retries: Counter::default(),
            shared_runs: Counter::default(),
            queued_runs: Counter::default(),
            separated_runs: Counter::default(),
            hot_slot_rounds: Counter::default(),
            restarted_rounds: Counter::default(),
            released_anchors: Counter::default(),
            scripts_in_rounds: Counter::default(),
            served_for_peers: Counter::default(),
            replica_reads: Counter::default(),
            cross_zone_reads: Counter::default(),
            zone_reads_refused: Counter::default(),
            zone_reads_unanswered: Counter::default(),
            waited: Default::default(),
            forwarded_latencies: Box::default(),
            commands: (0..commands).map(|_| CommandStats::default()).collect(),
            partition_ops: (0..PARTITIONS_MAX).map(|_| Counter::default()).collect(),
            errors: Mutex::default(),
        }
    }

    /// Counts `count` requests for one command that each ran for `took` without waiting.
    pub fn record(&self, command: usize, took: Duration, outcome: CommandOutcome, count: u64) {
        if self.count(command, outcome, count) {
            self.add_time(command, took, count);
        }
    }

    /// Counts requests for one command. Returns `true` if they ran, in which case the caller must report their latency
    /// with [`WorkerStats::time`] when their replies are released.
    pub fn count(&self, command: usize, outcome: CommandOutcome, count: u64) -> bool {
        let one = &self.commands[command];
        match outcome {
            CommandOutcome::Replied => one.calls.add(count),
            CommandOutcome::Failed => {
                one.calls.add(count);
                one.failed.add(count);
            }
            CommandOutcome::Rejected => one.rejected.add(count),
        }
        outcome != CommandOutcome::Rejected
    }

    /// Records the latency of `count` requests that have already been counted. Each spent the time in `stages`.
    pub fn time(&self, command: usize, stages: &Stages, count: u64) {
        self.add_time(command, stages.total(), count);
        for (counter, time) in self.waited.iter().zip([stages.queue, stages.node, stages.replication]) {
            counter.add((time.as_nanos() as u64).wrapping_mul(count));
        }
    }

    /// Records the latency of a request that was served for another node.
    #[inline]
    pub fn time_forwarded(&self, took: Duration) {
        self.forwarded_latencies.record(took.as_nanos() as u64, 1);
    }

    /// Marks `count` requests that were counted as successful as having failed.
    pub fn fail(&self, command: usize, count: u64) {
        self.commands[command].failed.add(count);
    }

    fn add_time(&self, command: usize, took: Duration, count: u64) {
        let one = &self.commands[command];
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        one.nanoseconds.add(nanoseconds.wrapping_mul(count));
        one.histogram.get_or_init(Box::default).record(nanoseconds, count);
    }

    /// Counts an error reply by its error code. `text` is the reply line, with or without the leading `-`.
    pub fn record_error(&self, text: &[u8]) {
        let code = error_kind(text);
        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(code.as_ref()) {
            *count += 1;
        } else if errors.len() < ERROR_CODES_MAX {
            errors.insert(code.into(), 1);
        }
    }

    /// Counts a request that this node served for a key in `partition`.
    pub fn record_partition(&self, partition: usize) {
        if let Some(counter) = self.partition_ops.get(partition) {
            counter.add(1);
        }
    }
}

const UNIT_SHIFT: u32 = 3;
const LINEAR: u64 = 16;
const OCTAVES: usize = 29;

/// Number of buckets in a latency histogram.
pub const BUCKETS: usize = LINEAR as usize * (OCTAVES + 1);

const UNITS_MAX: u64 = (1 << (OCTAVES + 4)) - 1;

#[derive(Debug)]
struct Histogram {
    buckets: [Counter; BUCKETS],
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { buckets: std::array::from_fn(|_| Counter::default()) }
    }
}

impl Histogram {
    fn record(&self, nanoseconds: u64, count: u64) {
        self.buckets[bucket_of(nanoseconds)].add(count);
    }
}

fn bucket_of(nanoseconds: u64) -> usize {
    let units = (nanoseconds >> UNIT_SHIFT).min(UNITS_MAX);
    if units < LINEAR {
        return units as usize;
    }
    let octave = units.ilog2() - 4;
    let position = (units >> octave) - LINEAR;
    (LINEAR * (u64::from(octave) + 1) + position) as usize
}

/// Returns a bucket's inclusive start and exclusive end, in nanoseconds.
fn bounds_of(bucket: usize) -> (u64, u64) {
    let bucket = bucket as u64;
    if bucket < LINEAR {
        return (bucket << UNIT_SHIFT, (bucket + 1) << UNIT_SHIFT);
    }
    let octave = bucket / LINEAR - 1;
    let first = (LINEAR + bucket % LINEAR) << octave;
    (first << UNIT_SHIFT, (first + (1 << octave)) << UNIT_SHIFT)
}

/// A latency histogram, either cumulative or for one time window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latencies {
    pub(crate) buckets: Vec<u64>,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies { buckets: vec![0; BUCKETS] }
    }
}

impl Latencies {
    fn sum<'a>(histograms: impl Iterator<Item = &'a Histogram>) -> Latencies {
        let mut sum = Latencies::default();
        for histogram in histograms {
            for (total, bucket) in sum.buckets.iter_mut().zip(&histogram.buckets) {
                *total += bucket.read();
            }
        }
        sum
    }

    /// Returns the number of requests in the histogram.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the latency at `quantile` (0 to 1) in microseconds, or 0 if the histogram is empty.
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        let count = self.count();
        if count == 0 {
            return 0.0;
        }
        let rank = ((quantile * count as f64).ceil() as u64).clamp(1, count);
        let mut seen = 0;
        for (bucket, n) in self.buckets.iter().enumerate() {
            seen += n;
            if seen >= rank {
                return middle_us(bucket);
            }
        }
        0.0
    }

    /// Subtracts an earlier snapshot of the same histogram.
    pub fn since(&self, before: &Latencies) -> Latencies {
        let difference = self.buckets.iter().zip(&before.buckets).map(|(now, then)| now.saturating_sub(*then));
        Latencies { buckets: difference.collect() }
    }

    /// Returns the number of requests at or below each of the ascending `bounds`, as in a Prometheus histogram.
    /// Accurate to one bucket width.
    pub fn cumulative(&self, bounds: &[Duration]) -> Vec<u64> {
        let mut counts = Vec::with_capacity(bounds.len());
        let mut bucket = 0;
        let mut seen = 0;
        for bound in bounds {
            let bound = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
            while bucket < BUCKETS && bounds_of(bucket).1 <= bound.saturating_add(1) {
                seen += self.buckets[bucket];
                bucket += 1;
            }
            counts.push(seen);
        }
        counts
    }

    /// Returns the count and standard percentiles for the control API.
    pub fn report(&self) -> dcache_protocol::control::Latency {
        dcache_protocol::control::Latency {
            count: self.count(),
            p50_us: self.quantile_us(0.5),
            p90_us: self.quantile_us(0.9),
            p99_us: self.quantile_us(0.99),
            p999_us: self.quantile_us(0.999),
            max_us: self.quantile_us(1.0),
        }
    }
}

fn middle_us(bucket: usize) -> f64 {
    let (first, end) = bounds_of(bucket);
    (first + end) as f64 / 2000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn buckets_are_contiguous() {
        let mut expected = 0;
        for bucket in 0..BUCKETS {
            let (first, end) = bounds_of(bucket);
            assert_eq!(first, expected);
            assert_eq!((bucket_of(first), bucket_of(end - 1)), (bucket, bucket));
            expected = end;
        }
        assert!(expected > 60_000_000_000, "the histogram covers one minute");
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    proptest! {
        #[test]
        fn bucket_midpoint_is_within_five_percent(nanoseconds in 128u64..60_000_000_000) {
            let middle = middle_us(bucket_of(nanoseconds)) * 1000.0;
            let error = (middle - nanoseconds as f64).abs() / nanoseconds as f64;
            prop_assert!(error <= 0.05, "{nanoseconds} ns shown as {middle}");
        }
    }

    #[test]
    fn quantiles_match_recorded_latencies() {
        let stats = Stats::new(2, 1);
        for us in 1..=1000u64 {
            stats.worker((us % 2) as usize).record(0, Duration::from_micros(us), CommandOutcome::Replied, 1);
        }
        let latencies = stats.latencies(0).expect("called");
        for (quantile, expected) in [(0.5, 500.0), (0.99, 990.0), (0.999, 999.0), (1.0, 1000.0), (0.001, 1.0)] {
            let shown = latencies.quantile_us(quantile);
            assert!((shown - expected).abs() / expected < 0.05, "p{quantile} is {shown}");
        }
        let bounds = [100, 500, 2000].map(Duration::from_micros);
        let cumulative = latencies.cumulative(&bounds);
        assert!((94..=100).contains(&cumulative[0]) && (470..=500).contains(&cumulative[1]) && cumulative[2] == 1000);
    }

    #[test]
    fn workers_are_summed_and_rejections_counted_separately() {
        let stats = Stats::new(2, 3);
        stats.worker(0).record(1, Duration::from_micros(5), CommandOutcome::Replied, 1);
        stats.worker(1).record(1, Duration::from_micros(7), CommandOutcome::Failed, 1);
        stats.worker(1).record(1, Duration::ZERO, CommandOutcome::Rejected, 1);
        stats.worker(1).refused.add(1);
        let totals = CommandTotals { calls: 2, failed: 1, rejected: 1, nanoseconds: 12_000 };
        assert_eq!(stats.command(1), totals);
        assert_eq!(stats.commands()[0], CommandTotals::default());
        assert_eq!((stats.totals().commands, stats.totals().errors), (4, 3));
        assert_eq!(stats.latencies(1).expect("called").count(), 2);
        assert!(stats.latencies(0).is_none());
    }

    #[test]
    fn distinct_error_codes_are_bounded() {
        let stats = Stats::new(1, 1);
        stats.worker(0).record_error(b"-MOVED 1 a:1\r\n");
        stats.worker(0).record_error(b"MOVED 2 b:1");
        for n in 0..1000 {
            stats.worker(0).record_error(format!("-X{n} y\r\n").as_bytes());
        }
        let errors = stats.errors();
        assert_eq!(errors.get("MOVED"), Some(&2));
        assert_eq!(errors.len(), ERROR_CODES_MAX);
    }

    #[test]
    fn partition_counts_reset() {
        let stats = Stats::new(2, 1);
        stats.worker(0).record_partition(3);
        stats.worker(1).record_partition(3);
        stats.worker(1).record_partition(usize::MAX);
        assert_eq!(stats.partition_ops(5), [0, 0, 0, 2, 0]);
        stats.reset_partition_ops();
        assert_eq!(stats.partition_ops(4), [0; 4]);
    }
}
