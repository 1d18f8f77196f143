//! Runs the pipelined requests of many clients with one message per node.
//!
//! A *run* is a sequence of one client's *units*: commands, scripts, or transactions without `WATCH`. Writes for a single
//! node are sent as a batch. So are reads, whose replies stand unless their keys were written meanwhile. Any other run
//! needs a round to take effect in the order sent:
//!
//! ```text
//! shared   the runs that a worker has gathered in one turn try to lock all their keys
//!   │ conflict
//! queued   one round at a time waits for the keys of all runs in the node's queue
//!   │ a long wait, or a refusal at either stage
//! alone    each run gets a round of its own, which waits for nothing
//! ```
//!
//! The units that are left over return to their session (`session/pipeline.rs`). The first of them then runs as an
//! ordinary request, which waits for its own keys and gets its own errors.

mod hot_slot;
mod joined;
mod queues;

pub(super) use hot_slot::HotSlot;
pub(super) use queues::Queues;

use super::Rounds;
use super::coordinator::{Part, may_be_torn, poll_batches};
use super::retry::AbortCause;
use super::tasks::{RoundContext, Task};
use crate::job::{Job, JobState};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, RequestContext};
use dcache_protocol::{Epoch, Slot};
use dcache_replication::commit::message::Locking;
use dcache_state::sub_request::ForwardError;
use joined::JoinedRuns;
use queues::{Class, Place};
use std::sync::Arc;
use std::time::Duration;

/// Limits on a run, and on all runs in one round.
pub(crate) const UNITS_MAX: usize = 1024;
pub(crate) const BYTES_MAX: usize = 256 << 10;

/// Number of times that a queued round may give up its place. Runs arrive in two waves: those that met their conflict on
/// this node, and a round trip later those that met it on another.
const RESTARTS_MAX: u32 = 2;

/// The properties of a run that determine its round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Needs {
    /// Whether a unit is a transaction, a script or a command with several keys.
    pub has_compound: bool,
    /// Whether a unit is a script, whose calls its owner must check against the client's permissions.
    pub has_script: bool,
    pub is_strong: bool,
    /// Whether the calls must run with undo data, for a script or because a refusal or a failover could tear a unit.
    pub is_tentative: bool,
    /// A slot of the partition that decides a tentative round, if it must stay whole through a failover.
    pub anchor: Option<Slot>,
    /// Whether a short request may create a huge string, so that the size of later replies cannot be foreseen.
    pub may_grow: bool,
    /// The node's [`HotSlot`], if a compound unit uses it.
    pub hot_slot: Option<Slot>,
}

/// Consecutive units of one client.
#[derive(Debug)]
pub(crate) struct Run {
    /// The job that receives the [`PipelineReplies`].
    pub job: Arc<Job>,
    pub context: RequestContext,
    /// Each node's calls, with the indexes that they have if the run comes first in its round.
    pub parts: Vec<Part>,
    pub units: usize,
    pub needs: Needs,
    /// The epoch of the view with which the run was planned.
    pub epoch: Epoch,
}

/// The results of a run.
#[derive(Debug, Default)]
pub(crate) struct PipelineReplies {
    /// Each node's replies to its leading calls.
    pub parts: Vec<Part>,
    /// The number of leading units that may have run even if they have no reply. Later ones have not.
    pub attempted: usize,
    /// The error for such a unit, if the loss of one node's reply does not explain it.
    pub unconfirmed: Option<WireError>,
}

impl Needs {
    /// Returns whether a run of reads must see its keys at one instant, which also keeps the reads in order.
    pub fn is_snapshot(&self) -> bool {
        self.has_compound || self.is_strong
    }
}

impl Run {
    fn complete(self, attempted: usize, unconfirmed: Option<WireError>) {
        self.job.complete(JobState::Pipelined(PipelineReplies { parts: self.parts, attempted, unconfirmed }));
    }

    /// Returns the run to its session. None of it has taken effect.
    fn decline(self) {
        self.job.complete(JobState::Pipelined(PipelineReplies::default()));
    }
}

impl Rounds {
    /// Sends a run's calls as batches, outside any round.
    pub fn send_batches(&self, worker: usize, run: Run) {
        self.spawn(worker, Batches { run: Some(run), began: None });
    }

    /// Adds a run to the next round of the calling worker.
    pub fn gather(&self, cx: &RoundContext<'_>, run: Run) {
        let expects_conflict = run.needs.is_tentative && run.needs.hot_slot.is_some();
        join(cx, if expects_conflict { Place::Node } else { Place::Worker(cx.thread) }, run);
    }

    /// Returns the slot for which the runs of many clients have recently waited.
    #[inline]
    pub fn hot_slot(&self, now: impl FnOnce() -> Duration) -> Option<Slot> {
        self.hot_slot.get(now)
    }
}

/// Adds a run to a queue, and starts that queue's task if it has none.
fn join(cx: &RoundContext<'_>, place: Place, run: Run) {
    let class = Class::of(&run);
    if cx.node.rounds.queues.push(place, class, run) {
        cx.spawn(Pipeline::serving(place, class));
    }
}

/// The task for a run that needs no round.
struct Batches {
    run: Option<Run>,
    began: Option<Duration>,
}

impl Task for Batches {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let began = *self.began.get_or_insert(cx.now);
        let is_done = |run: &mut Run| poll_batches(cx, DataHeader::new(run.context), None, &mut run.parts);
        let Some(run) = self.run.take_if(is_done) else { return false };

        if run.needs.is_snapshot() && may_be_torn(cx, began, &run.parts) {
            run.decline();
            return true;
        }

        let is_lost = |part: &Part| matches!(part.result, Some(Err(ForwardError::LinkLost | ForwardError::TimedOut)));
        let attempted = if run.parts.iter().any(is_lost) { run.units } else { 0 };
        run.complete(attempted, None);
        true
    }
}

/// The task for one round of runs.
struct Pipeline {
    stage: Stage,
    /// The queue that starts no other round until this task passes it on.
    queue: Option<(Place, Class)>,
    runs: Vec<Run>,
    joined: Option<Box<JoinedRuns>>,
    /// Time at which a queued round's attempt began, until it has reached its time limit.
    began: Option<Duration>,
    /// Whether runs have joined the round after it had queued for its keys. They do so in one attempt only.
    has_late_runs: bool,
    /// Whether the current attempt has been aborted so that late runs can join.
    is_restarting: bool,
    restarts: u32,
    /// Whether an attempt has met a conflict on a slot for which it had not queued.
    is_repeated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Shared,
    Queued,
    Alone,
}

impl Pipeline {
    fn new(stage: Stage, queue: Option<(Place, Class)>, runs: Vec<Run>) -> Pipeline {
        Pipeline {
            stage,
            queue,
            runs,
            joined: None,
            began: None,
            has_late_runs: false,
            is_restarting: false,
            restarts: 0,
            is_repeated: false,
        }
    }

    fn alone(run: Run) -> Pipeline {
        Pipeline::new(Stage::Alone, None, vec![run])
    }

    fn serving(place: Place, class: Class) -> Pipeline {
        let stage = if place == Place::Node { Stage::Queued } else { Stage::Shared };
        Pipeline::new(stage, Some((place, class)), Vec::new())
    }

    /// Moves as many waiting runs into the round as it has room for. The first `known` runs are part of its attempt.
    fn take_waiting(&mut self, cx: &RoundContext<'_>, known: usize) {
        if let Some((place, class)) = self.queue {
            cx.node.rounds.queues.take(place, class, &mut self.runs);
        }

        // The keys may have other owners or another consistency by now.
        for run in self.runs.extract_if(known.., |run| run.epoch != cx.view.epoch()) {
            run.decline();
        }
    }

    /// Lets the queue start its next round.
    fn pass_on_queue(&mut self, cx: &RoundContext<'_>) {
        if let Some((place, class)) = self.queue.take()
            && !cx.node.rounds.queues.close_if_empty(place, class)
        {
            cx.spawn(Pipeline::serving(place, class));
        }
    }

    /// Starts the round. Returns `None` if it has no runs, or needs a node that is silent.
    fn begin(&mut self, cx: &RoundContext<'_>) -> Option<Box<JoinedRuns>> {
        self.take_waiting(cx, 0);

        let first = self.runs.first()?;
        let locking = match self.stage {
            Stage::Queued => Locking::Ordered,
            Stage::Alone if !first.needs.has_compound => Locking::Prefix,
            Stage::Shared | Stage::Alone => Locking::Try,
        };

        match self.stage {
            Stage::Queued => self.began = Some(cx.now),
            Stage::Shared | Stage::Alone => self.pass_on_queue(cx),
        }

        let only_slot = hot_slot::shared_by(&self.runs).filter(|_| !self.is_repeated);
        JoinedRuns::new(cx, &self.runs, locking, only_slot).map(Box::new)
    }

    /// Returns the number of leading units that have or may have run, or the reason why none has.
    fn advance(&mut self, cx: &RoundContext<'_>, joined: &mut JoinedRuns) -> Option<Result<usize, AbortCause>> {
        if joined.attempt.poll_locks(cx) == Some(true) && !self.has_late_runs {
            // The contended keys are held now, so the runs that have arrived meanwhile need not wait for another round.
            let known = self.runs.len();
            self.take_waiting(cx, known);
            self.has_late_runs = self.runs.len() > known;
            joined.extend(&self.runs);
        }

        if self.should_restart(cx, joined) {
            self.restarts += 1;
            self.is_restarting = joined.stop_waiting(cx);
            cx.node.stats().worker(cx.thread).restarted_rounds.add(1);
        }

        joined.poll_prepare(cx);
        self.limit_waiting(cx, joined);
        joined.poll_result(cx)
    }

    /// Returns whether a queued round should give up its place, because as many runs have arrived behind it. Otherwise,
    /// the first client to return from a round would get the next one to itself, and the others would wait for both.
    fn should_restart(&self, cx: &RoundContext<'_>, joined: &JoinedRuns) -> bool {
        let Some((place, class)) = self.queue else { return false };

        self.restarts < RESTARTS_MAX
            && joined.is_waiting_for_first_node()
            && cx.node.rounds.queues.has_batch(place, class, &self.runs)
    }

    /// Ends a queued round's wait for its keys, and starts the node's next round, once the wait has taken too long.
    fn limit_waiting(&mut self, cx: &RoundContext<'_>, joined: &mut JoinedRuns) {
        let queues = &cx.node.rounds.queues;
        let is_late = || self.began.is_some_and(|began| cx.since(began) >= queues.lock_timeout());
        if self.is_restarting || !is_late() {
            return;
        }

        // The timeout depends on the latency, which a node does not know before its first commit.
        if !joined.poll_latency(cx) || !is_late() {
            return;
        }

        self.began = None;
        self.pass_on_queue(cx);
        if joined.stop_waiting(cx) {
            queues.note_timeout();
        }
    }

    /// Completes the runs that an attempt has started. Returns the reason if it has started none.
    fn conclude(
        &mut self,
        cx: &RoundContext<'_>,
        joined: Box<JoinedRuns>,
        result: Result<usize, AbortCause>,
    ) -> Option<AbortCause> {
        if self.stage == Stage::Queued && joined.attempt.is_tentative() {
            cx.node.rounds.hot_slot.observe(cx.view, &self.runs, cx.now);
        }

        let stats = cx.node.stats().worker(cx.thread);
        let started = joined.conclude(cx, *result.as_ref().unwrap_or(&0), &mut self.runs);

        stats.round_retries.add(u64::from(result.is_err()));
        if started > 1 {
            stats.shared_runs.add(started as u64);
        }
        if started > 0 && self.stage == Stage::Queued {
            cx.node.rounds.queues.note_success();
        }
        result.err()
    }

    /// Finds another round for the runs that this one has not started.
    fn retry(&mut self, cx: &RoundContext<'_>, abort_cause: Option<&AbortCause>) {
        let stats = cx.node.stats().worker(cx.thread);
        let runs = std::mem::take(&mut self.runs);
        let is_conflict = abort_cause == Some(&AbortCause::Conflict);
        // A run that had its round to itself can only do better with a prefix.
        let was_alone = runs.len() == 1 && abort_cause.is_some();

        for run in runs {
            if self.stage == Stage::Shared && is_conflict {
                stats.queued_runs.add(1);
                join(cx, Place::Node, run);
            } else if self.stage == Stage::Alone || (was_alone && run.needs.has_compound) {
                run.decline();
            } else {
                stats.separated_runs.add(1);
                cx.spawn(Pipeline::alone(run));
            }
        }
    }
}

impl Task for Pipeline {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let abort_cause = loop {
            let Some(mut joined) = self.joined.take().or_else(|| self.begin(cx)) else {
                break Some(AbortCause::Abandoned);
            };
            let Some(result) = self.advance(cx, &mut joined) else {
                self.joined = Some(joined);
                return false;
            };

            // The next attempt queues for all keys, including those of late runs.
            self.is_repeated = result == Err(AbortCause::Conflict) && joined.has_unqueued_keys();
            let abort_cause = self.conclude(cx, joined, result);
            if !self.is_repeated && !std::mem::take(&mut self.is_restarting) {
                break abort_cause;
            }
        };

        self.retry(cx, abort_cause.as_ref());
        self.pass_on_queue(cx);
        true
    }
}
