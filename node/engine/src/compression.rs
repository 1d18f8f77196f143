//! Compression of strings with trained zstd dictionaries. Callers and the journal see only the original bytes.
//!
//! ```text
//!   survey ─► train ─► publish ─► recompress          `job`, in steps, on a background thread
//!                         │
//!                         ▼
//!   write ─► dictionary of the key's group ─► frame ─► read     `stripe/frames.rs`, under the stripe lock
//! ```
//!
//! Dictionaries are trained on a sample of the stored values, and all values of a group are then recompressed. The ratio
//! therefore depends on a node's contents and not on their history, so a node that loads the same keys needs about the
//! same memory. `budget/admission.rs` keeps headroom for the difference.
//!
//! LOCK: the jobs' lock is taken before any stripe lock.

pub(crate) mod codec;
mod job;
mod survey;
mod trial;

pub use survey::CompressionEstimate;

use crate::{Engine, NAMESPACES, NamespaceCounters, NamespaceId};
use codec::{Dictionary, Usage};
use job::Job;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// A key prefix, and the dictionary for its values if they compress. The longest matching prefix applies.
pub(crate) type Rule = (Box<[u8]>, Option<Arc<Dictionary>>);

/// The engine's compression state outside the stripes.
#[derive(Debug)]
pub(crate) struct Compression {
    /// Whether any namespace is compressed.
    is_used: AtomicBool,
    is_forced: AtomicBool,
    cpu_clock: OnceLock<fn() -> Duration>,
    namespaces: Box<[NamespaceState]>,
    jobs: Mutex<BTreeMap<NamespaceId, Job>>,
    thread: Mutex<Option<std::thread::Thread>>,
}

#[derive(Debug, Default)]
struct NamespaceState {
    is_enabled: AtomicBool,
    /// The namespace's memory when its job last completed, in bytes.
    settled_bytes: AtomicU64,
    usage: OnceLock<Arc<Usage>>,
}

impl Compression {
    pub fn new() -> Compression {
        Compression {
            is_used: AtomicBool::new(false),
            is_forced: AtomicBool::new(false),
            cpu_clock: OnceLock::new(),
            namespaces: (0..NAMESPACES).map(|_| NamespaceState::default()).collect(),
            jobs: Mutex::default(),
            thread: Mutex::default(),
        }
    }

    pub fn is_enabled(&self, namespace: NamespaceId) -> bool {
        self.namespaces[namespace.index()].is_enabled.load(Relaxed)
    }

    pub fn settled_bytes(&self, namespace: NamespaceId) -> &AtomicU64 {
        &self.namespaces[namespace.index()].settled_bytes
    }

    fn usage(&self, namespace: NamespaceId) -> &Arc<Usage> {
        self.namespaces[namespace.index()].usage.get_or_init(|| Arc::new(Usage::new(self.cpu_clock.get().copied())))
    }

    /// Adds the dictionaries and the CPU time to the counters of the stripes.
    pub fn add_usage(&self, stats: &mut [NamespaceCounters]) {
        for (stats, state) in stats.iter_mut().zip(&self.namespaces) {
            if let Some(usage) = state.usage.get() {
                usage.add_to(stats);
            }
        }
    }
}

impl Engine {
    /// Sets the clock that returns the calling thread's CPU time. Without one, compression reports no CPU time.
    pub fn set_cpu_clock(&self, clock: fn() -> Duration) {
        self.compression.cpu_clock.get_or_init(|| clock);
    }

    /// Returns whether any namespace is compressed, and [`Engine::compress_step`] should be called regularly.
    #[inline]
    pub fn compresses(&self) -> bool {
        self.compression.is_used.load(Relaxed)
    }

    /// Runs one step of training or recompression for each namespace. Returns `false` if nothing was due.
    ///
    /// Training takes tens of milliseconds, and holds no stripe lock.
    pub fn compress_step(&self, now_ms: u64) -> bool {
        let enabled = (0..=u8::MAX).map(NamespaceId).filter(|id| self.compression.is_enabled(*id));
        enabled.filter(|id| self.compress_namespace(*id, now_ms, false)).count() > 0
    }

    /// Runs one step for a namespace. `is_urgent` lifts the rate limit, because a write is waiting for memory.
    pub(crate) fn compress_namespace(&self, namespace: NamespaceId, now_ms: u64, is_urgent: bool) -> bool {
        let mut jobs = self.compression.jobs.lock();
        let has_worked = jobs.get_mut(&namespace).is_some_and(|job| job.step(self, now_ms, is_urgent));
        parking_lot::MutexGuard::unlock_fair(jobs);
        has_worked
    }

    /// Frees the dictionaries that neither a rule nor a value uses. Returns whether any are left.
    pub fn release_dictionaries(&self) -> bool {
        self.stripes.iter().filter(|stripe| stripe.lock().frames.release_unused()).count() > 0
    }

    /// Has the calling thread unparked whenever the configuration changes.
    pub fn register_compression_thread(&self) {
        *self.compression.thread.lock() = Some(std::thread::current());
    }

    /// Compresses every later string of up to 64 KiB in all namespaces, even if that enlarges it. For tests.
    pub fn force_compression(&self) {
        let _configuring = self.configuring.lock();
        self.compression.is_forced.store(true, Relaxed);
        self.compression.jobs.lock().clear();

        let rules = [(Box::default(), Dictionary::forced().map(Arc::new))];
        for id in 0..=u8::MAX {
            self.publish_rules(NamespaceId(id), Some(&rules));
        }
    }

    /// Starts and stops the namespaces' jobs. Values that are already compressed stay so.
    pub(crate) fn configure_compression(&self, enabled: [bool; NAMESPACES]) {
        let compression = &self.compression;
        if compression.is_forced.load(Relaxed) {
            return;
        }

        for (id, is_enabled) in (0..=u8::MAX).map(NamespaceId).zip(enabled) {
            if compression.is_enabled(id) != is_enabled {
                let mut jobs = compression.jobs.lock();
                jobs.remove(&id);
                jobs.extend(is_enabled.then(|| (id, Job::new(id))));
                self.publish_rules(id, is_enabled.then_some(&[]));
                compression.settled_bytes(id).store(self.budget.bytes(id), Relaxed);
                compression.namespaces[id.index()].is_enabled.store(is_enabled, Relaxed);
            }
        }

        compression.is_used.store(enabled.contains(&true), Relaxed);
        if let Some(thread) = &*compression.thread.lock() {
            thread.unpark();
        }
    }

    fn publish_rules(&self, namespace: NamespaceId, rules: Option<&[Rule]>) {
        for stripe in &self.stripes {
            stripe.lock().frames.set_rules(namespace, rules);
        }
    }
}
