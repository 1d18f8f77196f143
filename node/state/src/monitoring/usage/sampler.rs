//! A random sample of the client requests of the last minute.
//!
//! Each worker counts down to its next sampled request. The gaps are random, and their mean follows the node's load so
//! that about [`A_SECOND`] requests are sampled per second. This bounds the cost of sampling under any workload. Every
//! request has the same probability as its neighbours, so the current gap can be redrawn at any time.

use dcache_commands::Command;
use dcache_keyspace::SplitMix;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Target number of sampled requests per second for the node.
const A_SECOND: u32 = 500;

/// Time for which sampled requests are kept.
pub const WINDOW: Duration = Duration::from_secs(60);

/// Maximum number of sampled requests that a worker keeps.
const KEPT_MAX: usize = A_SECOND as usize * WINDOW.as_secs() as usize * 2;

/// Maximum factor by which the sampling probability can rise per second when load drops. Without this limit, one quiet
/// second would cause heavy oversampling when traffic resumes.
const STEP_MAX: u32 = 8;

/// The outcome of a request, as inferred from its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupResult {
    /// The read found a value.
    Hit,
    /// The read found no value.
    Miss,
    /// The request failed.
    Error,
    /// The request did not read a value, or its reply is only a number.
    Unknown,
}

/// A request in the sample.
#[derive(Clone, Debug)]
pub struct SampledRequest {
    /// Monotonic time at which the request was sampled.
    pub at: Duration,
    /// Number of requests that this one represents, including itself.
    pub weight: u32,
    /// The request's first key.
    pub key: Option<SampledKey>,
    /// The client's name, or its host if it has no name.
    pub client: Box<str>,
    /// Size of the request in bytes.
    pub bytes_in: u32,
    /// Size of the reply in bytes.
    pub bytes_out: u32,
    /// The outcome of the request.
    pub found: LookupResult,
}

/// The key of a sampled request.
#[derive(Clone, Debug)]
pub struct SampledKey {
    /// The key as printable text.
    pub name: Box<str>,
    /// The name of the key's namespace.
    pub namespace: Box<str>,
    /// The key's partition.
    pub partition: u16,
}

/// A node's request sampler, with separate state for each worker.
#[derive(Debug)]
pub struct Sampler(Box<[WorkerSampler]>);

/// One worker's sampler. Aligned so that two workers never share a cache line.
#[derive(Debug)]
#[repr(align(128))]
pub struct WorkerSampler {
    /// Number of requests to skip before the next sample.
    left: AtomicU32,
    /// The mean gap between samples, which is also each sample's weight.
    mean: AtomicU32,
    /// Number of requests sampled since the last [`Sampler::follow_load`].
    sampled: AtomicU32,
    random: SplitMix,
    kept: Mutex<VecDeque<Arc<SampledRequest>>>,
}

impl Sampler {
    /// Creates a sampler that samples every request until it has adapted to the load.
    pub fn new(workers: usize, seed: u64) -> Sampler {
        let worker = |number: u64| WorkerSampler {
            left: AtomicU32::new(0),
            mean: AtomicU32::new(1),
            sampled: AtomicU32::new(0),
            random: SplitMix::new(seed ^ number << 32),
            kept: Mutex::default(),
        };
        Sampler((0..workers.max(1) as u64).map(worker).collect())
    }

    /// Returns one worker's sampler. An out-of-range `worker` maps to the last worker.
    #[inline]
    pub fn worker(&self, worker: usize) -> &WorkerSampler {
        &self.0[worker.min(self.0.len() - 1)]
    }

    /// Adapts the mean gap to the current load. Called once per second.
    pub fn follow_load(&self) {
        let requests =
            |worker: &WorkerSampler| u64::from(worker.mean.load(Relaxed)) * u64::from(worker.sampled.swap(0, Relaxed));
        let all: u64 = self.0.iter().map(requests).sum();
        let fitting = u32::try_from(all / u64::from(A_SECOND)).unwrap_or(u32::MAX);

        for worker in &self.0 {
            worker.follow(fitting);
        }
    }

    /// Copies the sampled requests to memory that this thread allocates, and returns the originals.
    pub fn relocate(&self) -> Vec<Arc<SampledRequest>> {
        let mut originals = Vec::new();
        for worker in &self.0 {
            let count = worker.kept.lock().len();
            for first in (0..count).step_by(64).rev() {
                let mut kept = worker.kept.lock();
                let copy =
                    |request: &mut Arc<SampledRequest>| std::mem::replace(request, Arc::new((**request).clone()));
                originals.extend(kept.iter_mut().skip(first).take(64).map(copy));
                parking_lot::MutexGuard::unlock_fair(kept);
            }
        }
        originals
    }

    /// Returns all requests sampled at or after the monotonic time `from`.
    pub fn since(&self, from: Duration) -> Vec<Arc<SampledRequest>> {
        let mut sample = Vec::new();
        for worker in &self.0 {
            sample.extend(worker.kept.lock().iter().filter(|request| request.at >= from).cloned());
        }
        sample
    }
}

impl WorkerSampler {
    /// Counts a request, and returns its weight if it should be sampled. Only the owning worker may call this.
    #[inline]
    pub fn sample(&self) -> Option<u32> {
        let left = self.left.load(Relaxed);
        if left > 0 {
            self.left.store(left - 1, Relaxed);
            return None;
        }
        Some(self.take())
    }

    #[cold]
    fn take(&self) -> u32 {
        let mean = self.mean.load(Relaxed);
        let sampled = self.sampled.load(Relaxed) + 1;
        self.sampled.store(sampled, Relaxed);
        // Halve the sampling rate during a burst, instead of waiting up to a second for `follow_load`.
        if sampled.is_multiple_of(A_SECOND * 2) {
            self.mean.store(mean.saturating_mul(2), Relaxed);
        }
        self.choose_gap();
        mean
    }

    /// Draws the next gap from a geometric distribution, which is equivalent to sampling each request independently.
    fn choose_gap(&self) {
        let mean = f64::from(self.mean.load(Relaxed));
        let chance = (self.random.draw() >> 11) as f64 / (1u64 << 53) as f64;
        let gap = if mean > 1.0 { (1.0 - chance).ln() / (1.0 - 1.0 / mean).ln() } else { 0.0 };
        self.left.store(gap as u32, Relaxed);
    }

    fn follow(&self, fitting: u32) {
        let mean = self.mean.load(Relaxed);
        let fitting = fitting.max(mean / STEP_MAX).max(1);
        if fitting != mean {
            self.mean.store(fitting, Relaxed);
            self.choose_gap();
        }
    }

    /// Adds `request` to the sample, discarding requests that are too old or exceed the size limit.
    pub fn keep(&self, request: SampledRequest) {
        let mut kept = self.kept.lock();
        while kept.front().is_some_and(|first| first.at + WINDOW < request.at) || kept.len() >= KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(Arc::new(request));
    }
}

impl SampledRequest {
    /// Fills in the reply size and the outcome from `reply`.
    pub fn on_reply(self, command: &Command, reply: &[u8]) -> SampledRequest {
        let found = match reply {
            [b'-', ..] => LookupResult::Error,
            _ if !command.is_read() || self.key.is_none() => LookupResult::Unknown,
            // Replies in the memcached protocol.
            [b'V', b'A', ..] | [b'H', b'D', ..] => LookupResult::Hit,
            [b'E', b'N', ..] => LookupResult::Miss,
            [b'$' | b'*', b'-', ..] | [b'_', ..] | [b'*' | b'%' | b'~', b'0', ..] => LookupResult::Miss,
            [b'$' | b'*' | b'%' | b'~' | b',' | b'=', ..] => LookupResult::Hit,
            _ => LookupResult::Unknown,
        };
        SampledRequest { bytes_out: u32::try_from(reply.len()).unwrap_or(u32::MAX), found, ..self }
    }
}
