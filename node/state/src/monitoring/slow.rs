//! Logs of slow and large requests, and recent latency spikes. Backs `SLOWLOG`, `COMMANDLOG` and `LATENCY`.
//!
//! There are four logs: requests that ran slowly, requests that were slow only because they waited, large requests, and
//! large replies. Each keeps its newest entries, with truncated arguments. A request is inspected only if it reaches a
//! threshold, and the thresholds are read once per batch. Requests that are timed together by a session are
//! each charged the average time. If the threshold is below a millisecond, each request is timed individually.
//!
//! One slow request can delay thousands of others. The delayed requests have their own log so that they do not push the
//! cause out of the slow log.

use crate::monitoring::stages::{Stages, micros};
use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Maximum number of arguments logged per request, and maximum bytes logged per argument.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;

/// Upper limit on the length of a log, regardless of the settings.
pub const LENGTH_MAX: u64 = 100_000;

/// Number of samples kept per latency event, as in Redis.
const SAMPLES_MAX: usize = 160;

/// If the threshold is below this value, every request is timed individually.
const EXACT_BELOW: Duration = Duration::from_millis(1);

/// One of the logs of unusual requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowLogKind {
    /// Requests that took long.
    Slow,
    /// Large requests.
    LargeRequest,
    /// Requests with large replies.
    LargeReply,
    /// Requests that were slow only because they waited. Uses the threshold and length of [`SlowLogKind::Slow`].
    Waited,
}

/// A request's duration or size, which is compared with a log's threshold to decide whether the request is logged.
#[derive(Clone, Copy, Debug)]
pub enum Measurement {
    /// The time of each stage, and the replica that acknowledged last if the reply waited for replicas.
    Took(Stages, Option<NodeId>),
    /// The size of the request.
    RequestBytes(usize),
    /// The size of the reply.
    ReplyBytes(usize),
}

impl SlowLogKind {
    /// The logs that `COMMANDLOG` exposes.
    pub const ALL: [SlowLogKind; 3] = [SlowLogKind::Slow, SlowLogKind::LargeRequest, SlowLogKind::LargeReply];

    /// Returns the log's name as used by `COMMANDLOG`.
    pub fn name(self) -> &'static str {
        match self {
            SlowLogKind::Slow => "slow",
            SlowLogKind::LargeRequest => "large-request",
            SlowLogKind::LargeReply => "large-reply",
            SlowLogKind::Waited => "waited",
        }
    }
}

/// A logged request.
#[derive(Clone, Debug)]
pub struct SlowEntry {
    /// A number that increases with each entry.
    pub id: u64,
    /// The time of the request, in Unix milliseconds.
    pub unix_ms: u64,
    /// The duration in microseconds or the size in bytes, depending on the log.
    pub value: u64,
    /// The timing breakdown, or `None` if the entry records a size.
    pub stages: Option<Stages>,
    /// The replica that the request waited for the longest.
    pub slowest_replica: Option<NodeId>,
    /// The request's arguments, shortened.
    pub args: Vec<Vec<u8>>,
    /// The client's address.
    pub remote: String,
    /// The client's name.
    pub name: String,
}

/// All slow logs and latency spike histories of a node.
#[derive(Debug)]
pub struct SlowLogs {
    logs: [OneLog; 4],
    latency_bound_ms: AtomicU64,
    latencies: Mutex<BTreeMap<&'static str, LatencySpikes>>,
}

#[derive(Debug)]
struct OneLog {
    /// The logging threshold, in microseconds or bytes. A negative value disables the log.
    bound: AtomicI64,
    length_max: AtomicU64,
    next_id: AtomicU64,
    entries: Mutex<VecDeque<SlowEntry>>,
}

/// The latency spikes of one event type, keeping the worst for each second.
#[derive(Clone, Debug, Default)]
pub struct LatencySpikes {
    /// Pairs of Unix time in seconds and latency in milliseconds, oldest first.
    pub samples: VecDeque<(u64, u64)>,
    /// The highest latency so far, in milliseconds.
    pub worst_ms: u64,
}

/// The thresholds at which a request is inspected for logging. Read once per batch.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The duration from which a request is recorded.
    pub took: Duration,
    /// The request size from which it is recorded.
    pub request_bytes: usize,
    /// The reply size from which it is recorded.
    pub reply_bytes: usize,
}

impl Bounds {
    /// Returns `true` if each request must be timed individually.
    pub fn are_exact(&self) -> bool {
        self.took < EXACT_BELOW
    }
}

impl Default for SlowLogs {
    fn default() -> SlowLogs {
        let log = |bound: i64| OneLog {
            bound: AtomicI64::new(bound),
            length_max: AtomicU64::new(128),
            next_id: AtomicU64::new(0),
            entries: Mutex::default(),
        };
        SlowLogs {
            logs: [log(10_000), log(1 << 20), log(1 << 20), log(0)],
            latency_bound_ms: AtomicU64::new(0),
            latencies: Mutex::default(),
        }
    }
}

impl SlowLogs {
    /// Returns the current thresholds.
    pub fn bounds(&self) -> Bounds {
        let bytes = |log: SlowLogKind| usize::try_from(self.bound(log)).unwrap_or(usize::MAX);
        let slow = u64::try_from(self.bound(SlowLogKind::Slow)).map_or(Duration::MAX, Duration::from_micros);
        let latency = match self.latency_bound_ms() {
            0 => Duration::MAX,
            bound => Duration::from_millis(bound),
        };
        Bounds {
            took: slow.min(latency),
            request_bytes: bytes(SlowLogKind::LargeRequest),
            reply_bytes: bytes(SlowLogKind::LargeReply),
        }
    }

    /// Returns the duration at or above which a forwarded request's timing is reported to the node that sent it.
    pub fn report_threshold(&self) -> Duration {
        self.bounds().took.min(EXACT_BELOW)
    }

    /// Returns the threshold of one log. A negative one turns the log off.
    pub fn bound(&self, log: SlowLogKind) -> i64 {
        self.logs[log as usize].bound.load(Relaxed)
    }

    fn is_over(&self, log: SlowLogKind, value: u64) -> bool {
        u64::try_from(self.bound(log)).is_ok_and(|bound| value >= bound)
    }

    /// Sets the threshold of one log.
    pub fn set_bound(&self, log: SlowLogKind, bound: i64) {
        self.logs[log as usize].bound.store(bound, Relaxed);
    }

    /// Returns the maximum number of entries.
    pub fn length_max(&self, log: SlowLogKind) -> u64 {
        self.logs[log as usize].length_max.load(Relaxed)
    }

    /// Sets the maximum number of entries, and removes those beyond it.
    pub fn set_length_max(&self, log: SlowLogKind, length: u64) {
        let length = length.min(LENGTH_MAX);
        self.logs[log as usize].length_max.store(length, Relaxed);
        self.logs[log as usize].entries.lock().truncate(length as usize);
        if log == SlowLogKind::Slow {
            self.logs[SlowLogKind::Waited as usize].entries.lock().truncate(length as usize);
        }
    }

    /// Returns the threshold of the latency monitor.
    pub fn latency_bound_ms(&self) -> u64 {
        self.latency_bound_ms.load(Relaxed)
    }

    /// Sets the threshold of the latency monitor.
    pub fn set_latency_bound_ms(&self, bound: u64) {
        self.latency_bound_ms.store(bound, Relaxed);
    }

    /// Logs a request if it reaches the threshold of its log. Returns `true` if the request was logged.
    pub fn note<'a>(
        &self,
        measured: Measurement,
        unix_ms: u64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        remote: &str,
        name: &str,
    ) -> bool {
        let (bounded_by, value, stages) = match measured {
            Measurement::Took(stages, _) => (SlowLogKind::Slow, micros(stages.total()), Some(stages)),
            Measurement::RequestBytes(bytes) => (SlowLogKind::LargeRequest, bytes as u64, None),
            Measurement::ReplyBytes(bytes) => (SlowLogKind::LargeReply, bytes as u64, None),
        };

        let length_max = self.length_max(bounded_by) as usize;
        if length_max == 0 || !self.is_over(bounded_by, value) {
            return false;
        }

        let has_only_waited = stages.is_some_and(|stages| !self.is_over(SlowLogKind::Slow, micros(stages.run)));
        let kind = if has_only_waited { SlowLogKind::Waited } else { bounded_by };
        let slowest_replica = if let Measurement::Took(_, slowest_replica) = measured { slowest_replica } else { None };

        let log = &self.logs[kind as usize];
        let id = log.next_id.fetch_add(1, Relaxed);
        let remote = remote.to_owned();
        let name = name.to_owned();

        let mut entries = log.entries.lock();
        entries.push_front(SlowEntry {
            id,
            unix_ms,
            value,
            stages,
            slowest_replica,
            args: truncate_args(args),
            remote,
            name,
        });
        entries.truncate(length_max);
        true
    }

    /// Returns up to `most` entries, newest first.
    pub fn entries(&self, log: SlowLogKind, most: usize) -> Vec<SlowEntry> {
        self.logs[log as usize].entries.lock().iter().take(most).cloned().collect()
    }

    /// Returns the number of entries in one log.
    pub fn len(&self, log: SlowLogKind) -> usize {
        self.logs[log as usize].entries.lock().len()
    }

    /// Removes all entries.
    pub fn clear(&self, log: SlowLogKind) {
        self.logs[log as usize].entries.lock().clear();
        if log == SlowLogKind::Slow {
            self.clear(SlowLogKind::Waited);
        }
    }

    /// Records a latency spike if `took` reaches `latency-monitor-threshold`.
    pub fn note_latency(&self, kind: &'static str, took: Duration, unix_seconds: u64) {
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let bound = self.latency_bound_ms();
        if bound == 0 || ms < bound {
            return;
        }
        let mut latencies = self.latencies.lock();
        let latency = latencies.entry(kind).or_default();
        latency.worst_ms = latency.worst_ms.max(ms);
        match latency.samples.back_mut() {
            Some((at, longest)) if *at == unix_seconds => *longest = ms.max(*longest),
            _ => latency.samples.push_back((unix_seconds, ms)),
        }
        if latency.samples.len() > SAMPLES_MAX {
            latency.samples.pop_front();
        }
    }

    /// Returns the spikes of each event, for `LATENCY`.
    pub fn latencies(&self) -> BTreeMap<&'static str, LatencySpikes> {
        self.latencies.lock().clone()
    }

    /// Clears the named latency events, or all of them if `kinds` is empty. Returns the number of events cleared.
    pub fn forget_latencies(&self, kinds: &[&[u8]]) -> usize {
        let mut latencies = self.latencies.lock();
        let before = latencies.len();
        let is_meant =
            |kind: &str| kinds.is_empty() || kinds.iter().any(|arg| arg.eq_ignore_ascii_case(kind.as_bytes()));
        latencies.retain(|kind, _| !is_meant(kind));
        before - latencies.len()
    }
}

/// Truncates a request's arguments for logging, with the same markers as Redis. Arguments that are already truncated
/// are left unchanged.
pub fn truncate_args<'a>(args: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let count = args.len();
    let shown = if count > ARGS_MAX { ARGS_MAX - 1 } else { count };
    let mut kept: Vec<Vec<u8>> = args.take(shown).map(truncate_arg).collect();
    if count > shown {
        kept.push(format!("... ({} more arguments)", count - shown).into_bytes());
    }
    kept
}

/// Returns the original length of an argument that may have been truncated.
pub fn length_of(kept: &[u8]) -> usize {
    let rest = kept.get(ARG_BYTES_MAX..).and_then(|rest| std::str::from_utf8(rest).ok());
    let more = rest.and_then(|rest| rest.strip_prefix("... (")?.strip_suffix(" more bytes)")?.parse::<usize>().ok());
    more.map_or(kept.len(), |more| ARG_BYTES_MAX + more)
}

fn truncate_arg(arg: &[u8]) -> Vec<u8> {
    if arg.len() <= ARG_BYTES_MAX || length_of(arg) != arg.len() {
        return arg.to_vec();
    }
    let mut kept = arg[..ARG_BYTES_MAX].to_vec();
    kept.extend(format!("... ({} more bytes)", arg.len() - ARG_BYTES_MAX).bytes());
    kept
}
