//! The jobs that hold their locks and wait for a script thread, and the number of threads to keep awake.

use super::THREADS_MAX;
use crate::job::Job;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Each method that returns `bool` returns whether to wake a thread, which then already counts as awake.
#[derive(Debug)]
pub(crate) struct ScriptQueue {
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    ready: VecDeque<Arc<Job>>,
    awake: usize,
    /// Target number of threads that are awake, besides those that run long jobs or wait for other nodes.
    target: usize,
    stuck: usize,
    blocked: usize,
}

impl ScriptQueue {
    pub fn new(threads: usize) -> ScriptQueue {
        ScriptQueue {
            is_used: AtomicBool::new(false),
            state: Mutex::new(State { target: threads.max(1), ..State::default() }),
        }
    }

    /// Returns whether a job has ever been queued.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Relaxed)
    }

    pub fn push(&self, job: Arc<Job>) -> bool {
        self.is_used.store(true, Relaxed);
        self.change(|state| state.ready.push_back(job))
    }

    /// Returns the next job. On `None`, the calling thread no longer counts as awake and must sleep.
    pub fn take(&self) -> Option<Arc<Job>> {
        let mut state = self.state.lock();
        let job = state.ready.pop_front();
        state.awake -= usize::from(job.is_none() && state.awake > 0);
        job
    }

    /// Sets the number of threads occupied by long jobs.
    pub fn set_stuck(&self, stuck: usize) -> bool {
        self.change(|state| state.stuck = stuck)
    }

    /// Records that the calling thread starts or stops waiting.
    pub fn set_blocked(&self, is_blocked: bool) -> bool {
        self.change(|state| if is_blocked { state.blocked += 1 } else { state.blocked -= 1 })
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> bool {
        let mut state = self.state.lock();
        change(&mut state);
        let wakes =
            !state.ready.is_empty() && state.awake < (state.target + state.stuck + state.blocked).min(THREADS_MAX);
        state.awake += usize::from(wakes);
        wakes
    }
}
