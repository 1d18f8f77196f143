//! The rounds of jobs on script threads: how they start, commit and restart.
//!
//! ```text
//! queue for the declared local slots ─► run on a thread ─► commit ─► reply
//!                                        ▲        │ conflict
//!     queue for every slot seen so far, ─┘        ▼
//!     on one node after the other ◄──────────── undo
//! ```
//!
//! A job occupies a thread only while it runs, and then never waits for another job. Jobs therefore cannot deadlock,
//! either on locks or on threads. The exception is a job without undo data, which waits until a timeout.

use super::in_round::Confinement;
use super::publish::Messages;
use super::{PEER_WAITS, Scripts};
use crate::job::{Job, JobState};
use crate::node::Node;
use crate::round::coordinator::{Part, Round};
use crate::round::plan::{Plan, all_owners};
use crate::round::retry::{AbortCause, Retries, check_still_awaited};
use crate::round::tasks::{RoundContext, Task};
use crate::strategy::{LARGE_BYTES, too_large_to_undo};
use crate::transaction::with_request;
use dcache_commands::{Routing, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::{PartitionId, SLOTS, Slot};
use dcache_replication::commit::Cut;
use dcache_replication::commit::message::{Locking, Timing};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::{Denial, Grant, Lock, OnConflict};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Number of conflicts after which a job takes every slot of the cluster, so that it cannot meet another.
const CONFLICTS_MAX: u32 = 12;

/// The knowledge that one attempt passes on to the next.
#[derive(Debug, Default)]
pub(super) struct History {
    retries: Retries,
    /// The undeclared slots that the job has used or asked for.
    pub slots: BTreeSet<u16>,
    /// A slot of the partition that anchors the job's rounds, if they need one.
    pub anchor: Option<Slot>,
    /// Whether the job runs with every slot.
    pub needs_all_slots: bool,
    /// Whether it also runs without undo data.
    pub is_exclusive: bool,
    /// Whether the job flushes a database on all nodes.
    pub needs_all_nodes: bool,
}

impl History {
    /// Fails if the job would stop at its flush, because a node is down. Its earlier writes could not be undone then.
    fn check_nodes(&self, cx: &RoundContext<'_>) -> Result<(), WireError> {
        if self.needs_all_nodes {
            all_owners(cx.view)?;
        }
        Ok(())
    }
}

/// One attempt to run a job.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(super) round: Round,
    /// The local slots that the attempt holds, in ascending order.
    pub(super) held: Vec<u16>,
    pub(super) timing: Timing,
    pub(super) history: History,
    pub(super) messages: Messages,
    /// Whether repeating the calls so far would complete them, whichever writes a failure has left.
    pub(super) is_idempotent: bool,
    pub(super) remote_calls: u64,
    /// The number of `SCAN` calls.
    pub(super) scans: u32,
    /// The epoch that every node had reached when an exclusive attempt took its slots.
    pub(super) epoch: Option<u64>,
    /// Set if the local participant belongs to a pipeline's round, which keeps the script's writes together.
    pub(super) confinement: Option<Confinement>,
}

impl Attempt {
    fn new(cx: &RoundContext<'_>, job: &Job, history: History, held: Vec<u16>, timing: Timing) -> Box<Attempt> {
        // The source of a blocking move is held for its client.
        let _passes = job.mover.get().map(|_| cx.node.locks.pass_turns(cx.thread));

        // Without undo data, an abort tears the request, so only a node that has failed may cause one.
        let probe_timeout = match history.is_exclusive {
            true => cx.node.failure_timeout().gateway_retry(),
            false => history.retries.probe_timeout(cx),
        };
        let round = Round::new(cx, job.holder(), probe_timeout);
        let timing = if history.is_exclusive { Timing::Irreversible } else { timing };
        let epoch = history.is_exclusive.then(|| cx.view.epoch_named());

        Box::new(Attempt {
            round,
            held,
            timing,
            history,
            messages: Messages::default(),
            is_idempotent: true,
            remote_calls: 0,
            scans: 0,
            epoch,
            confinement: None,
        })
    }

    /// Returns an attempt whose own round is never used, because its scripts borrow the participant of another.
    pub(super) fn for_step(cx: &RoundContext<'_>, job: &Job) -> Box<Attempt> {
        Attempt::new(cx, job, History::default(), Vec::new(), Timing::Tentative)
    }

    /// Starts the first attempt by asking for the job's declared local slots.
    pub(super) fn first(cx: &RoundContext<'_>, job: &Job, on_conflict: OnConflict) -> (Box<Attempt>, Grant) {
        let held: Vec<u16> = job.slots.iter().copied().filter(|slot| is_mine(cx, *slot)).collect();

        // Such a job meets no conflict after its first write, so it needs no undo data. A worker, which never queues, must
        // also be able to stop a loop.
        let is_pinned = job.request().context.database & PINNED != 0 && on_conflict == OnConflict::Queue;
        // The analysis of a script's source knows only the original names of commands.
        let is_analyzed = !cx.node.config.renames.has_new_names();
        let is_contained = job.script.as_ref().is_some_and(|script| (script.is_straight && is_analyzed) || is_pinned);

        let is_spread = held.len() < job.slots.len() || (cx.view.has_replicas() && spans_partitions(cx, &held));
        let clean = &cx.node.replication().clean;
        let has_clean =
            !clean.is_empty() && held.iter().filter_map(|slot| Slot::new(*slot)).any(|slot| clean.contains(slot));
        let may_be_refused = cx.view.may_refuse_writes() || job.request().bytes.len() > LARGE_BYTES || has_clean;
        let needs_undo = !is_contained || is_spread || job.strong.is_some() || may_be_refused;

        let history = History { anchor: job.strong, ..History::default() };
        let timing = if needs_undo { Timing::Tentative } else { Timing::Irreversible };
        let mut attempt = Attempt::new(cx, job, history, held, timing);

        let claim = &mut attempt.round.local.claim;
        let grant = match attempt.held[..] {
            [] => Grant::Granted,
            [slot] if on_conflict == OnConflict::Fail && claim.try_thin(slot) => Grant::Granted,
            [slot] => claim.acquire(&[Lock::on_slot(slot)], on_conflict),
            _ => claim.acquire(&attempt.held.iter().copied().map(Lock::on_slot).collect::<Vec<_>>(), on_conflict),
        };
        (attempt, grant)
    }

    /// Prepares to run, once the attempt holds its slots.
    pub(super) fn begin(&mut self, cx: &RoundContext<'_>) {
        cx.node.locks.await_announced(cx.thread);
        for slot in &self.held {
            self.round.local.touch(cx.node, cx.view, *slot);
        }

        // A write to a parked partition fails, and the earlier writes must then be undone.
        if self.held.len() > 1 && !self.history.is_exclusive && !self.round.local.is_served(cx.node) {
            self.timing = Timing::Tentative;
        }

        let local_anchor = self.history.anchor.filter(|slot| cx.view.is_mine(*slot));
        if let Some(slot) = local_anchor.filter(|_| self.round.deciders.is_none()) {
            self.round.anchor_in(cx, cx.view.partition_of(slot));
        }
    }

    /// Lets replication pass the attempt's writes, because it is about to wait or has become slow. Its undo data is
    /// logged instead. An attempt without undo data keeps its group.
    pub(super) fn release_group(&mut self, cx: &RoundContext<'_>) {
        let Some(partition) = self.round.local.grouped().filter(|_| self.timing == Timing::Tentative) else { return };

        match self.round.deciders {
            None => self.round.anchor_in(cx, partition),
            Some(_) => self.round.local.close_group(cx.node),
        }
    }

    /// Returns whether the job can still be restarted.
    pub(super) fn can_undo(&self, job: &Job) -> bool {
        self.timing == Timing::Tentative || !job.has_written()
    }

    /// Aborts an attempt that has had no effect.
    pub(super) fn discard(mut self: Box<Attempt>, cx: &RoundContext<'_>) {
        self.round.finish(cx, Cut::ABORT);
        self.round.poll_end(cx);
        self.round.detach(cx);
    }

    /// Commits the attempt, or restarts the job if it has an abort cause. Returns `true` if the job's result has been
    /// set, in which case the caller must wake it.
    pub(super) fn conclude(
        mut self: Box<Attempt>,
        cx: &RoundContext<'_>,
        job: &Arc<Job>,
        mut result: JobState,
    ) -> bool {
        if self.round.abort_cause.is_some() && !self.can_undo(job) && self.round.is_alone() {
            let reason = match self.round.abort_cause.take() {
                Some(AbortCause::Conflict) => "keys are held by other transactions: part of the script ran",
                _ => "Hash slot is changing hands: part of the script ran",
            };
            result = JobState::Refused(WireError::TryAgain { reason: reason.into() });
        }

        if self.round.abort_cause == Some(AbortCause::CannotUndo) && self.needs_undo_data(cx) {
            self.round.abort_cause = Some(AbortCause::Failed(too_large_to_undo()));
        }

        if self.remote_calls > 0 && self.round.abort_cause.is_none() {
            self.record_remote_calls(cx, job);
        }

        let is_alone = self.round.is_alone();
        // A parked partition serves eventual reads after a while, although its successor may have committed rounds.
        let is_spread = !is_alone || self.round.local.partitions() > 1;
        if is_spread && self.can_undo(job) && !self.round.local.is_served(cx.node) {
            self.round.abort_cause.get_or_insert(AbortCause::NotServing(cx.view.me));
        }

        if !is_alone && job.has_written() {
            self.round.local.stamped.extend(&self.held);
        }

        let mut ending = Ending { job: Arc::clone(job), attempt: Some(self), result };
        if is_alone && ending.advance(cx) {
            return job.reply.is_settled();
        }
        cx.spawn(ending);
        false
    }

    /// Returns whether a failure could leave a part of the job that its client cannot complete by repeating it.
    fn needs_undo_data(&self, cx: &RoundContext<'_>) -> bool {
        let is_spread = !self.round.is_alone() || spans_partitions(cx, &self.held);
        !self.is_idempotent && is_spread && self.round.anchor().is_some()
    }

    /// Adds the attempt's round trips to the stats, if the job is a single script.
    fn record_remote_calls(&self, cx: &RoundContext<'_>, job: &Job) {
        with_request(&job.request().bytes, |command, args| {
            if command.routing == Routing::Script {
                cx.node.scripts.remote_calls.record(keys_of(command, args), self.remote_calls, cx.now);
            }
        });
    }
}

fn partition_of(cx: &RoundContext<'_>, slot: u16) -> Option<PartitionId> {
    Slot::new(slot).map(|slot| cx.view.partition_of(slot))
}

/// Returns whether slots, in ascending order, are in several partitions.
fn spans_partitions(cx: &RoundContext<'_>, slots: &[u16]) -> bool {
    matches!(slots, [first, .., last] if partition_of(cx, *first) != partition_of(cx, *last))
}

/// Returns the anchor for a restarted job that takes slots on other nodes before it runs. Without one, the job would
/// have to restart again at its first remote call.
fn likely_anchor(cx: &RoundContext<'_>, slots: &[u16]) -> Option<Slot> {
    let view = cx.view;
    let is_local = slots.iter().all(|slot| is_mine(cx, *slot));
    if is_local || view.allows_minority_writes() {
        return None;
    }

    let slot = slots.iter().find(|slot| is_mine(cx, **slot)).or(slots.first())?;
    Slot::new(*slot).filter(|slot| view.is_replicated_slot(*slot))
}

fn is_mine(cx: &RoundContext<'_>, slot: u16) -> bool {
    Slot::new(slot).is_some_and(|slot| cx.view.is_mine(slot))
}

impl Node {
    /// Queues a job for its declared local slots, and then for a script thread.
    pub(crate) fn queue_for_thread(&self, thread: usize, job: &Arc<Job>) {
        let view = self.view();
        let cx = RoundContext::new(self, &view, thread);
        let (attempt, grant) = Attempt::first(&cx, job, OnConflict::Queue);
        let wait = attempt.round.local.claim.waiter();
        *job.attempt.lock() = Some(attempt);
        if grant == Grant::Granted {
            return self.scripts.run_soon(job);
        }

        let scripts = Arc::clone(&self.scripts);
        let job = Arc::clone(job);
        let is_of_peer = job.request().is_of_peer;
        let timeout = if is_of_peer { PEER_WAITS } else { self.failure_timeout().gateway_retry() };
        wait(cx.now + timeout, !is_of_peer, Arc::new(move || scripts.stop_waiting(&job)));
    }
}

impl Scripts {
    fn stop_waiting(&self, job: &Arc<Job>) {
        let grant = job.attempt.lock().as_ref().map(|attempt| attempt.round.local.claim.grant());
        let Some(Grant::Denied(denial)) = grant else { return self.run_soon(job) };

        job.leave_queue();
        drop(job.attempt.lock().take());

        let is_retried = denial == Denial::TimedOut && job.request().is_of_peer;
        job.complete(JobState::Refused(if is_retried { WireError::NotServing } else { denial.into() }));
    }
}

/// The task that commits or aborts an attempt that has run.
struct Ending {
    job: Arc<Job>,
    attempt: Option<Box<Attempt>>,
    result: JobState,
}

impl Ending {
    /// Returns `true` once the job has its result or has been restarted.
    fn advance(&mut self, cx: &RoundContext<'_>) -> bool {
        let job = &self.job;
        let Some(attempt) = &mut self.attempt else { return true };
        let can_undo = attempt.can_undo(job);
        let Attempt { round, messages, history, held, .. } = &mut **attempt;

        if round.is_open() {
            round.finish(cx, Cut::COMMIT);
        }

        // Both must happen before the locks are released, or later requests could overtake them.
        let ended = round.poll_outcome(cx).and_then(|cut| {
            match cut {
                Cut::ABORT => job.leave_queue(),
                _ => messages.publish(cx, &mut round.local.events),
            }
            round.poll_end(cx)
        });

        match ended {
            _ if round.is_committed() => {
                if let JobState::Finished(reply) = &mut self.result {
                    reply.commit_waits.append(&mut round.local.commit_waits);
                }
                messages.settle(job, std::mem::take(&mut self.result));
            }
            None if !round.is_overdue(cx) => return false,
            Some(Cut::ABORT) if !job.has_written() || (can_undo && round.doubt.is_none()) => {
                history.slots.extend(held.drain(..));
                restart(cx, job, std::mem::take(history), round.abort_cause.take().unwrap_or(AbortCause::Abandoned));
            }
            _ if can_undo => job.reply.settle(JobState::Refused(round.unconfirmed(cx))),
            _ if matches!(self.result, JobState::Refused(WireError::TryAgain { .. })) => {
                job.reply.settle(std::mem::take(&mut self.result));
            }
            _ => {
                job.reply.settle(JobState::Refused(WireError::NotConfirmed { reason: "part of the script ran".into() }))
            }
        }

        if let Some(attempt) = self.attempt.take() {
            attempt.round.detach(cx);
        }
        true
    }
}

impl Task for Ending {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let is_done = self.advance(cx);
        self.job.wake_if_settled();
        is_done
    }
}

/// Schedules another attempt, or sets the job's result.
fn restart(cx: &RoundContext<'_>, job: &Arc<Job>, mut history: History, abort_cause: AbortCause) {
    job.set_written(false);
    history.is_exclusive |= abort_cause == AbortCause::CannotUndo;

    let noted = match abort_cause {
        AbortCause::Changed => {
            return job.reply.settle(JobState::Finished(ReplyBuffer::null_array(job.request().context.version)));
        }
        // The gateway routes the request again.
        AbortCause::NotServing(node) if node == cx.view.me => Err(WireError::NotServing),
        abort_cause => history.retries.note(cx, abort_cause),
    };

    match noted {
        Ok(()) => cx.spawn(Restart { job: Arc::clone(job), history, begun: None }),
        Err(error) => job.reply.settle(JobState::Refused(error)),
    }
}

/// The task that takes all known slots of a job, in the order of their nodes, before the job runs again.
struct Restart {
    job: Arc<Job>,
    history: History,
    begun: Option<(Box<Attempt>, Vec<Part>)>,
}

impl Restart {
    fn begin(&mut self, cx: &RoundContext<'_>) -> Result<(), WireError> {
        let history = &mut self.history;
        let job = &self.job;
        if job.may_write {
            check_still_awaited(cx, job)?;
        }
        history.check_nodes(cx)?;

        let mut plan = Plan::default();

        let mut slots: Vec<u16> = history.slots.iter().chain(&job.slots).copied().collect();
        history.needs_all_slots |= history.is_exclusive || history.retries.conflicts >= CONFLICTS_MAX;
        if history.needs_all_slots {
            let is_served =
                |slot: &u16| Slot::new(*slot).is_some_and(|slot| crate::route::to_owner(cx.view, slot).is_ok());
            slots.extend((0..SLOTS).filter(is_served));
        }
        slots.sort();
        slots.dedup();

        let is_local = job.request().is_one_slot;
        for slot in slots.iter().filter(|slot| !is_local || is_mine(cx, **slot)).filter_map(|slot| Slot::new(*slot)) {
            plan.work_for(cx.view, slot)?.add_slot(slot.number());
        }

        if history.retries.may_start(cx, plan.parts.iter().map(|part| part.node))? {
            if history.anchor.is_none() && job.may_write && !history.is_exclusive && !is_local {
                history.anchor = likely_anchor(cx, &slots);
            }

            let held = slots.into_iter().filter(|slot| is_mine(cx, *slot)).collect();
            let mut attempt = Attempt::new(cx, job, std::mem::take(history), held, Timing::Tentative);
            if let Some(slot) = attempt.history.anchor {
                attempt.round.anchor_in(cx, cx.view.partition_of(slot));
            }
            self.begun = Some((attempt, plan.parts));
        }
        Ok(())
    }
}

impl Task for Restart {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        if self.begun.is_none()
            && self.history.retries.is_due(cx)
            && let Err(error) = self.begin(cx)
        {
            self.job.complete(JobState::Refused(error));
            return true;
        }

        let header = self.job.request().header(cx.view, false);
        let is_done = |(attempt, parts): &mut (Box<Attempt>, Vec<Part>)| {
            let header = DataHeader { epoch: attempt.epoch.unwrap_or(0), ..header };
            attempt.round.poll_prepare(cx, header, (Locking::Ordered, attempt.timing), parts)
        };
        let Some((mut attempt, _)) = self.begun.take_if(is_done) else { return false };

        if let Err(error) = attempt.history.check_nodes(cx) {
            attempt.round.abort_cause.get_or_insert(AbortCause::Failed(error));
        }

        if attempt.round.abort_cause.is_none() {
            *self.job.attempt.lock() = Some(attempt);
            cx.node.scripts.run_soon(&self.job);
        } else if attempt.conclude(cx, &self.job, JobState::Waiting) {
            self.job.wake();
        }
        true
    }
}
