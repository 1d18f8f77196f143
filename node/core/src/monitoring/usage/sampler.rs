//! A random sample of clients' requests: the last minute's.
//!
//! A worker counts down to the next request that it samples. The gaps are random, of a mean that follows the node's load, so that about
//! [`A_SECOND`] are sampled whatever its clients do: what this costs has a ceiling. Each request has the same chance as those around it, so
//! the next gap may be chosen anew at any time.

use crate::command::Command;
use dcache_keyspace::SplitMix;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Requests that a node samples a second.
const A_SECOND: u32 = 500;

/// How far back they are kept.
pub const WINDOW: Duration = Duration::from_secs(60);

/// Requests that a worker keeps, whatever happens.
const KEPT_MAX: usize = A_SECOND as usize * WINDOW.as_secs() as usize * 2;

/// The mean gap changes by at most so much a second: one quiet second says little.
const STEP_MAX: u32 = 8;

/// What a request found, as far as its reply tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupResult {
    Hit,
    Miss,
    Error,
    /// It read no value, or its reply is a mere number.
    Unknown,
}

#[derive(Clone, Debug)]
pub struct SampledRequest {
    pub at: Duration,
    /// How many requests it stands for, itself included.
    pub weight: u32,
    /// Its first one.
    pub key: Option<SampledKey>,
    /// What the client calls itself, or its address.
    pub client: Box<str>,
    pub bytes_in: u32,
    pub bytes_out: u32,
    pub found: LookupResult,
}

#[derive(Clone, Debug)]
pub struct SampledKey {
    pub name: Box<str>,
    pub namespace: Box<str>,
    pub partition: u16,
}

/// A node's sample, by worker.
#[derive(Debug)]
pub struct Sampler(Box<[WorkerSampler]>);

/// Aligned so that two workers never share a cache line.
#[derive(Debug)]
#[repr(align(128))]
pub struct WorkerSampler {
    /// Requests until the next one is sampled.
    left: AtomicU32,
    /// The mean of gaps, and so the weight.
    mean: AtomicU32,
    /// Sampled since the mean was last looked at.
    sampled: AtomicU32,
    random: SplitMix,
    kept: Mutex<VecDeque<Arc<SampledRequest>>>,
}

impl Sampler {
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

    #[inline]
    pub fn worker(&self, worker: usize) -> &WorkerSampler {
        &self.0[worker.min(self.0.len() - 1)]
    }

    /// Has gaps follow the load. Once a second.
    pub fn follow_load(&self) {
        let requests =
            |worker: &WorkerSampler| u64::from(worker.mean.load(Relaxed)) * u64::from(worker.sampled.swap(0, Relaxed));
        let all: u64 = self.0.iter().map(requests).sum();
        let fitting = u32::try_from(all / u64::from(A_SECOND)).unwrap_or(u32::MAX);
        self.0.iter().for_each(|worker| worker.follow(fitting));
    }

    pub fn since(&self, from: Duration) -> Vec<Arc<SampledRequest>> {
        let mut sample = Vec::new();
        for worker in &self.0 {
            sample.extend(worker.kept.lock().iter().filter(|request| request.at >= from).cloned());
        }
        sample
    }
}

impl WorkerSampler {
    /// A request has passed: its weight, if it is sampled. Only the worker itself may call this.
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
        // A second is long where many requests begin at once.
        if sampled.is_multiple_of(A_SECOND * 2) {
            self.mean.store(mean.saturating_mul(2), Relaxed);
        }
        self.choose_gap();
        mean
    }

    /// Geometrically distributed, as if a die were thrown for each request.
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

    pub fn keep(&self, request: SampledRequest) {
        let mut kept = self.kept.lock();
        while kept.front().is_some_and(|first| first.at + WINDOW < request.at) || kept.len() >= KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(Arc::new(request));
    }
}

impl SampledRequest {
    pub fn on_reply(self, command: &Command, reply: &[u8]) -> SampledRequest {
        let found = match reply {
            [b'-', ..] => LookupResult::Error,
            _ if !command.is_read() || self.key.is_none() => LookupResult::Unknown,
            // As memcached's clients are answered.
            [b'V', b'A', ..] | [b'H', b'D', ..] => LookupResult::Hit,
            [b'E', b'N', ..] => LookupResult::Miss,
            [b'$' | b'*', b'-', ..] | [b'_', ..] | [b'*' | b'%' | b'~', b'0', ..] => LookupResult::Miss,
            [b'$' | b'*' | b'%' | b'~' | b',' | b'=', ..] => LookupResult::Hit,
            _ => LookupResult::Unknown,
        };
        SampledRequest { bytes_out: u32::try_from(reply.len()).unwrap_or(u32::MAX), found, ..self }
    }
}
