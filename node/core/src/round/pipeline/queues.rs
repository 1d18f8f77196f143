//! The runs that wait for a round, and the time for which a queued round may wait for its keys.

use super::{BYTES_MAX, Run, UNITS_MAX};
use dcache_protocol::peer::RequestContext;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

/// Bounds on the time for which a queued round waits.
const LOCK_TIMEOUT_MIN: Duration = Duration::from_millis(25);
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// The further wait in multiples of a commit's duration. The rounds of several other nodes can be ahead, and each holds
/// its keys for several round trips.
const LOCK_TIMEOUT_COMMITS: u32 = 24;

/// Number of times that the wait can double.
const DOUBLINGS_MAX: u32 = 4;

/// The longest commit that counts in full towards the average.
pub(super) const COMMIT_TIME_MAX: Duration = Duration::from_millis(100);

/// The properties that runs must have in common to share a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Class {
    context: RequestContext,
    // These keep a run from waiting for replicas, or from needing undo data, because of another client.
    is_strong: bool,
    is_tentative: bool,
    is_anchored: bool,
}

/// The owner of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// A worker gathers the runs of its connections until it next polls its rounds.
    Worker(usize),
    /// The runs that have met a conflict wait for the node's previous round of their class.
    Node,
}

/// One queue for each class that has a task. LOCK: a leaf lock.
type ByClass = Mutex<Vec<(Class, VecDeque<Run>)>>;

/// All queues of one node.
pub(in crate::round) struct Queues {
    gathered: Box<[ByClass]>,
    conflicting: ByClass,
    /// A moving average of the time that commits take, in microseconds. It stands for the network's latency.
    commit_micros: AtomicU64,
    /// Number of times that the wait is doubled.
    doublings: AtomicU32,
}

impl Class {
    pub fn of(run: &Run) -> Class {
        Class {
            context: run.context,
            is_strong: run.needs.is_strong,
            is_tentative: run.needs.is_tentative,
            is_anchored: run.needs.anchor.is_some(),
        }
    }
}

impl Queues {
    pub fn new(workers: usize) -> Queues {
        Queues {
            gathered: (0..workers).map(|_| ByClass::default()).collect(),
            conflicting: ByClass::default(),
            commit_micros: AtomicU64::new(0),
            doublings: AtomicU32::new(0),
        }
    }

    /// Appends a run. Returns `true` if its queue is new, in which case the caller must start a task for it.
    pub(super) fn push(&self, place: Place, class: Class, run: Run) -> bool {
        let mut queues = self.at(place).lock();
        if let Some((_, queue)) = queues.iter_mut().find(|(other, _)| *other == class) {
            queue.push_back(run);
            return false;
        }

        queues.push((class, VecDeque::from([run])));
        true
    }

    /// Moves runs from the front of a queue to `runs`, for as long as all fit in one round.
    pub(super) fn take(&self, place: Place, class: Class, runs: &mut Vec<Run>) {
        let mut units: usize = runs.iter().map(|run| run.units).sum();
        let mut bytes: usize = runs.iter().map(bytes_of).sum();

        let mut queues = self.at(place).lock();
        let Some((_, queue)) = queues.iter_mut().find(|(other, _)| *other == class) else { return };

        while let Some(next) = queue.front() {
            units += next.units;
            bytes += bytes_of(next);

            let is_full = runs.last().is_some_and(|last| last.needs.may_grow || units > UNITS_MAX || bytes > BYTES_MAX);
            if is_full {
                break;
            }
            runs.extend(queue.pop_front());
        }
    }

    /// Returns whether at least as many runs wait as there are in `runs`, and would fit in their round.
    pub(super) fn has_batch(&self, place: Place, class: Class, runs: &[Run]) -> bool {
        let queues = self.at(place).lock();
        let Some((_, queue)) = queues.iter().find(|(other, _)| *other == class) else { return false };

        let joined = || runs.iter().chain(queue.iter().take(runs.len()));

        queue.len() >= runs.len()
            && joined().all(|run| !run.needs.may_grow)
            && joined().map(|run| run.units).sum::<usize>() <= UNITS_MAX
            && joined().map(bytes_of).sum::<usize>() <= BYTES_MAX
    }

    /// Removes a queue and returns `true` if it is empty. Otherwise the caller must start another task for it.
    pub(super) fn close_if_empty(&self, place: Place, class: Class) -> bool {
        let mut queues = self.at(place).lock();
        let empty = queues.iter().position(|(other, queue)| *other == class && queue.is_empty());

        empty.map(|at| queues.swap_remove(at)).is_some()
    }

    /// Returns the time for which a queued round may wait for its keys.
    pub(super) fn lock_timeout(&self) -> Duration {
        let commit = self.commit_time().unwrap_or_default();
        let usual = LOCK_TIMEOUT_MIN + commit * LOCK_TIMEOUT_COMMITS;

        (usual * (1 << self.doublings.load(Relaxed))).min(LOCK_TIMEOUT_MAX)
    }

    /// Returns the usual duration of a commit, or `None` if there has been none.
    pub(super) fn commit_time(&self) -> Option<Duration> {
        let micros = self.commit_micros.load(Relaxed);
        (micros > 0).then(|| Duration::from_micros(micros))
    }

    /// Records the duration of a commit. Updates that race may be lost.
    pub fn note_commit(&self, took: Duration) {
        let micros = (took.min(COMMIT_TIME_MAX).as_micros() as u64).max(1);
        let average = self.commit_micros.load(Relaxed);

        self.commit_micros.store(if average == 0 { micros } else { (3 * average + micros) / 4 }, Relaxed);
    }

    /// Doubles the wait. The requests of a round that has timed out queue for their keys one by one, so the next round
    /// must outlast them, or they would never share a round again.
    pub(super) fn note_timeout(&self) {
        self.doublings.store((self.doublings.load(Relaxed) + 1).min(DOUBLINGS_MAX), Relaxed);
    }

    /// Halves the wait again, because a queued round has got its keys.
    pub(super) fn note_success(&self) {
        self.doublings.store(self.doublings.load(Relaxed).saturating_sub(1), Relaxed);
    }

    fn at(&self, place: Place) -> &ByClass {
        match place {
            Place::Worker(worker) => &self.gathered[worker % self.gathered.len()],
            Place::Node => &self.conflicting,
        }
    }
}

fn bytes_of(run: &Run) -> usize {
    run.parts.iter().map(|part| part.work.calls.len()).sum()
}
