//! Distributes the latest [`View`] to the threads that use it.

use super::View;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The latest view, plus a cached reference for each worker, so that loading the view never writes to a shared cache
/// line.
#[derive(Debug)]
pub struct Published {
    newest: RwLock<Arc<View>>,
    /// Number of times the view has been replaced. Written after `newest`.
    number: AtomicU64,
    workers: Box<[WorkerView]>,
}

/// One worker's cached view. LOCK: the worker holds it for one batch of requests and must not lock it again during that
/// batch.
#[derive(Debug)]
#[repr(align(128))]
struct WorkerView(Mutex<CachedView>);

/// A view, and the number of replacements that it includes at the least.
#[derive(Debug)]
pub struct CachedView {
    number: u64,
    /// The view.
    pub view: Arc<View>,
}

impl Published {
    /// Publishes a first view to `workers` workers.
    pub fn new(view: View, workers: usize) -> Published {
        let view = Arc::new(view);
        let held = || WorkerView(Mutex::new(CachedView { number: 0, view: Arc::clone(&view) }));
        Published {
            workers: (0..workers.max(1)).map(|_| held()).collect(),
            newest: RwLock::new(view),
            number: AtomicU64::new(0),
        }
    }

    /// Publishes a new view. Workers pick it up with their next batch.
    pub fn replace(&self, view: Arc<View>) {
        *self.newest.write() = view;
        self.number.fetch_add(1, Release);
    }

    /// Returns the newest view.
    pub fn newest(&self) -> Arc<View> {
        Arc::clone(&self.newest.read())
    }

    /// Locks the worker's cached view, refreshing it if necessary. An out-of-range `worker` maps to the last worker.
    pub fn of_worker(&self, worker: usize) -> MappedMutexGuard<'_, Arc<View>> {
        let mut held = self.workers[worker.min(self.workers.len() - 1)].0.lock();
        self.refresh(&mut held);
        MutexGuard::map(held, |held| &mut held.view)
    }

    /// Waits until every worker has ended the batch that it may have started with an earlier view.
    pub fn await_workers(&self) {
        for worker in 0..self.workers.len() {
            drop(self.of_worker(worker));
        }
    }

    /// Returns a reference that one thread can keep, and pass to [`Published::refresh`] before each use.
    pub fn cached(&self) -> CachedView {
        let number = self.number.load(Acquire);
        CachedView { number, view: self.newest() }
    }

    /// Updates `cached` if a newer view has been published.
    #[inline]
    pub fn refresh(&self, cached: &mut CachedView) {
        if cached.number != self.number.load(Acquire) {
            *cached = self.cached();
        }
    }
}
