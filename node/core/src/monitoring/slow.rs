//! Requests that stood out: those that ran long, only waited long, were large, or had a large reply; and the longest of late, by kind.
//!
//! Behind `SLOWLOG`, `COMMANDLOG` and `LATENCY`. Each log keeps the newest few, with the beginnings of their arguments. A request is
//! looked at only once it passed a bound, and the bounds are read once a batch. Requests that are timed together
//! ([`crate::session`]) count with what each took on average, unless the bound is below a millisecond: then each is timed by itself.
//!
//! Where one request runs long, thousands may wait for it. These have a log of their own, so that they push nothing out of the other.

use crate::monitoring::stages::{Stages, micros};
use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Arguments kept of a request, and bytes of each.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;

/// A log is never longer, whatever is asked for.
pub(crate) const LENGTH_MAX: u64 = 100_000;

/// Samples kept of one kind of latency, as in Redis.
const SAMPLES_MAX: usize = 160;

/// Below this bound every request is timed by itself.
const EXACT_BELOW: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SlowLogKind {
    Slow,
    LargeRequest,
    LargeReply,
    /// Its bound and its length are those of [`SlowLogKind::Slow`].
    Waited,
}

/// What a request stood out by.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Measurement {
    Took(Stages),
    /// And the copy that was waited for last.
    Replicated(Stages, Option<NodeId>),
    RequestBytes(usize),
    ReplyBytes(usize),
}

impl SlowLogKind {
    /// Those of `COMMANDLOG`.
    pub const ALL: [SlowLogKind; 3] = [SlowLogKind::Slow, SlowLogKind::LargeRequest, SlowLogKind::LargeReply];

    /// As `COMMANDLOG` names it.
    pub fn name(self) -> &'static str {
        match self {
            SlowLogKind::Slow => "slow",
            SlowLogKind::LargeRequest => "large-request",
            SlowLogKind::LargeReply => "large-reply",
            SlowLogKind::Waited => "waited",
        }
    }
}

/// One request that stood out.
#[derive(Clone, Debug)]
pub(crate) struct SlowEntry {
    pub id: u64,
    pub unix_ms: u64,
    /// Microseconds, or bytes.
    pub value: u64,
    /// None: it is about bytes.
    pub stages: Option<Stages>,
    pub slowest_replica: Option<NodeId>,
    pub args: Vec<Vec<u8>>,
    pub remote: String,
    pub name: String,
}

/// All logs, and the latencies.
#[derive(Debug)]
pub(crate) struct SlowLogs {
    logs: [OneLog; 4],
    latency_bound_ms: AtomicU64,
    latencies: Mutex<BTreeMap<&'static str, LatencySpikes>>,
}

#[derive(Debug)]
struct OneLog {
    /// Microseconds or bytes from which on a request is kept; negative: none is.
    bound: AtomicI64,
    length_max: AtomicU64,
    next_id: AtomicU64,
    entries: Mutex<VecDeque<SlowEntry>>,
}

/// The longest of one kind, one sample a second.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatencySpikes {
    /// Unix seconds and milliseconds, oldest first.
    pub samples: VecDeque<(u64, u64)>,
    pub worst_ms: u64,
}

/// Beyond which a request stands out; read once a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub took: Duration,
    pub request_bytes: usize,
    pub reply_bytes: usize,
}

impl Bounds {
    /// Whether requests must not be timed together.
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

    /// From when on another node is told how long its request took here.
    pub fn report_threshold(&self) -> Duration {
        self.bounds().took.min(EXACT_BELOW)
    }

    pub fn bound(&self, log: SlowLogKind) -> i64 {
        self.logs[log as usize].bound.load(Relaxed)
    }

    fn is_over(&self, log: SlowLogKind, value: u64) -> bool {
        u64::try_from(self.bound(log)).is_ok_and(|bound| value >= bound)
    }

    pub fn set_bound(&self, log: SlowLogKind, bound: i64) {
        self.logs[log as usize].bound.store(bound, Relaxed);
    }

    pub fn length_max(&self, log: SlowLogKind) -> u64 {
        self.logs[log as usize].length_max.load(Relaxed)
    }

    pub fn set_length_max(&self, log: SlowLogKind, length: u64) {
        let length = length.min(LENGTH_MAX);
        self.logs[log as usize].length_max.store(length, Relaxed);
        self.logs[log as usize].entries.lock().truncate(length as usize);
        if log == SlowLogKind::Slow {
            self.logs[SlowLogKind::Waited as usize].entries.lock().truncate(length as usize);
        }
    }

    pub fn latency_bound_ms(&self) -> u64 {
        self.latency_bound_ms.load(Relaxed)
    }

    pub fn set_latency_bound_ms(&self, bound: u64) {
        self.latency_bound_ms.store(bound, Relaxed);
    }

    /// Keeps a request if it passes the bound of its log; whether it does.
    pub fn note<'a>(
        &self,
        measured: Measurement,
        unix_ms: u64,
        args: impl ExactSizeIterator<Item = &'a [u8]>,
        remote: &str,
        name: &str,
    ) -> bool {
        let (bounded_by, value, stages) = match measured {
            Measurement::Took(stages) | Measurement::Replicated(stages, _) => {
                (SlowLogKind::Slow, micros(stages.total()), Some(stages))
            }
            Measurement::RequestBytes(bytes) => (SlowLogKind::LargeRequest, bytes as u64, None),
            Measurement::ReplyBytes(bytes) => (SlowLogKind::LargeReply, bytes as u64, None),
        };
        let length_max = self.length_max(bounded_by) as usize;
        if length_max == 0 || !self.is_over(bounded_by, value) {
            return false;
        }
        let has_only_waited = stages.is_some_and(|stages| !self.is_over(SlowLogKind::Slow, micros(stages.run)));
        let kind = if has_only_waited { SlowLogKind::Waited } else { bounded_by };
        let slowest_replica =
            if let Measurement::Replicated(_, slowest_replica) = measured { slowest_replica } else { None };
        let log = &self.logs[kind as usize];
        let id = log.next_id.fetch_add(1, Relaxed);
        let (remote, name) = (remote.to_owned(), name.to_owned());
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

    /// The newest first.
    pub fn entries(&self, log: SlowLogKind, most: usize) -> Vec<SlowEntry> {
        self.logs[log as usize].entries.lock().iter().take(most).cloned().collect()
    }

    pub fn len(&self, log: SlowLogKind) -> usize {
        self.logs[log as usize].entries.lock().len()
    }

    pub fn clear(&self, log: SlowLogKind) {
        self.logs[log as usize].entries.lock().clear();
        if log == SlowLogKind::Slow {
            self.clear(SlowLogKind::Waited);
        }
    }

    /// Notes how long something took, if that is long.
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

    pub fn latencies(&self) -> BTreeMap<&'static str, LatencySpikes> {
        self.latencies.lock().clone()
    }

    /// Forgets some kinds, or all; how many there were.
    pub fn forget_latencies(&self, kinds: &[&[u8]]) -> usize {
        let mut latencies = self.latencies.lock();
        let before = latencies.len();
        let is_meant =
            |kind: &str| kinds.is_empty() || kinds.iter().any(|arg| arg.eq_ignore_ascii_case(kind.as_bytes()));
        latencies.retain(|kind, _| !is_meant(kind));
        before - latencies.len()
    }
}

/// What is kept of a request's arguments, in Redis's words. Of what was kept so, all is kept.
pub(crate) fn truncate_args<'a>(args: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let count = args.len();
    let shown = if count > ARGS_MAX { ARGS_MAX - 1 } else { count };
    let mut kept: Vec<Vec<u8>> = args.take(shown).map(truncate_arg).collect();
    if count > shown {
        kept.push(format!("... ({} more arguments)", count - shown).into_bytes());
    }
    kept
}

/// How many bytes an argument had, of which the beginning is kept.
pub(crate) fn length_of(kept: &[u8]) -> usize {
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
