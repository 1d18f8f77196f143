//! One round for a sequence of runs: joins their calls, drives the round, and hands each run its replies.

use super::Run;
use super::queues::COMMIT_TIME_MAX;
use crate::round::attempt::Attempt;
use crate::round::coordinator::Part;
use crate::round::plan::{Plan, owner_of};
use crate::round::retry::{AbortCause, Retries};
use crate::round::tasks::{Confirmation, RemoteCall, RoundContext};
use crate::transaction::with_call;
use dcache_commands::Routing;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::{PartitionId, Slot};
use dcache_replication::commit::Cut;
use dcache_replication::commit::message::{Call, Locking, Response, Status, Timing};
use dcache_replication::commit::message::{
    append_shifted, calls_in, is_compound, take_bytes, unit_index, units_before,
};
use std::sync::Arc;
use std::time::Duration;

pub(super) struct JoinedRuns {
    /// The round for the calls of all runs, which have ascending indexes.
    pub attempt: Attempt,
    runs: usize,
    units: usize,
    is_strong: bool,
    /// Number of runs for all of whose slots the round has queued, if it takes slots first.
    queued_runs: Option<usize>,
    /// The outcome that the coordinator has asked for.
    cut: Cut,
    /// The wait for the log entries on which the local replies depend.
    confirmation: Option<Confirmation>,
    /// The message that measures the latency, and the time at which it was sent.
    probe: Option<(Arc<RemoteCall>, Duration)>,
}

impl JoinedRuns {
    /// Opens a round for runs of one class. Returns `None` if one of their nodes is silent.
    ///
    /// If a tentative round queues for its slots and `only_slot` is set, it merely tries to take the others.
    pub fn new(cx: &RoundContext<'_>, runs: &[Run], locking: Locking, only_slot: Option<Slot>) -> Option<JoinedRuns> {
        let first = runs.first()?;
        let mut retries = Retries::default();
        let nodes = runs.iter().flat_map(|run| &run.parts).map(|part| part.node);
        if retries.may_start(cx, nodes) != Ok(true) {
            return None;
        }

        let mut attempt = Attempt::new(cx, DataHeader::new(first.context), Plan::default(), locking, &retries);
        attempt.round.may_release_anchor = locking == Locking::Ordered;
        if first.needs.is_tentative {
            attempt.make_tentative(cx, anchor_of(cx, runs, only_slot), true);
        }

        let mut joined = JoinedRuns {
            attempt,
            runs: 0,
            units: 0,
            is_strong: first.needs.is_strong,
            queued_runs: None,
            cut: Cut::ABORT,
            confirmation: None,
            probe: None,
        };
        joined.extend(runs);

        if first.needs.is_tentative && locking == Locking::Ordered {
            joined.plan_locks(cx, only_slot);
        }
        Some(joined)
    }

    fn plan_locks(&mut self, cx: &RoundContext<'_>, only_slot: Option<Slot>) {
        if let Some(slot) = only_slot
            && let Ok(owner) = owner_of(cx.view, slot)
        {
            Part::work_of(&mut self.attempt.locks, owner).add_slot(slot.number());
            self.queued_runs = Some(0);
            cx.node.stats().worker(cx.thread).hot_slot_rounds.add(1);
        } else {
            self.attempt.locks = self.attempt.plan.locking_parts(cx.view);
            self.queued_runs = Some(self.runs);
        }
    }

    /// Adds the calls of those `runs` that follow the known ones. No call may have been sent yet.
    pub fn extend(&mut self, runs: &[Run]) {
        self.attempt.round.has_one_instant = runs.iter().any(|run| run.needs.has_compound);
        self.attempt.round.has_scripts |= runs.iter().any(|run| run.needs.has_script);

        let added = &runs[self.runs..];
        let bytes_for = |node| {
            let parts = added.iter().flat_map(|run| &run.parts);
            parts.filter(|part| part.node == node).map(|part| part.work.calls.len()).sum()
        };

        for run in added {
            let shift = unit_index(self.units, false) - unit_index(0, false);
            for part in &run.parts {
                let joined = Part::with_capacity(&mut self.attempt.plan.parts, part.node, || bytes_for(part.node));
                joined.split_keys += part.split_keys;
                append_shifted(&part.work.calls, shift, &mut joined.work.calls);
            }
            self.units += run.units;
        }

        self.runs = runs.len();
        self.attempt.round.may_commit_early = self.units == 1;
    }

    /// Returns whether the round has queued for some of its slots, but not for all.
    pub fn has_unqueued_keys(&self) -> bool {
        self.queued_runs.is_some_and(|queued| queued < self.runs)
    }

    /// Returns whether the round queues with its calls, and no node has granted it any keys yet.
    pub fn is_waiting_for_first_node(&self) -> bool {
        let has_result = self.attempt.plan.parts.iter().any(|part| part.result.is_some());
        self.attempt.round.is_open() && self.attempt.mode == (Locking::Ordered, Timing::Deferred) && !has_result
    }

    /// Measures the latency to one of the round's nodes, unless commits have shown it. Returns `false` while that is in
    /// progress.
    pub fn poll_latency(&mut self, cx: &RoundContext<'_>) -> bool {
        let queues = &cx.node.rounds.queues;
        let remote = self.attempt.plan.parts.iter().map(|part| part.node).find(|node| *node != cx.view.me);
        let Some(node) = remote.filter(|_| queues.commit_time().is_none()) else { return true };

        let (call, sent) = self.probe.get_or_insert_with(|| (self.attempt.round.probe(cx, node), cx.now));
        let waited = cx.since(*sent);
        match call.take() {
            Some(Ok(_)) => queues.note_commit(waited),
            Some(Err(_)) => {}
            None => return waited >= COMMIT_TIME_MAX,
        }
        true
    }

    /// Sends the calls, and asks for the outcome once every node has replied.
    pub fn poll_prepare(&mut self, cx: &RoundContext<'_>) {
        if !self.attempt.poll_calls(cx) {
            return;
        }

        let reserved = |part: &Part| match part.result {
            Some(Ok(Response { status: Status::Ready(cut), .. })) => cut.0,
            // The step carries the commit.
            None => Cut::COMMIT.0,
            Some(_) => calls_in(&part.work.calls).next().map_or(0, |call| call.index),
        };
        let cut = Cut(self.attempt.plan.parts.iter().map(reserved).min().unwrap_or(0));

        // A command that fails on one node must not take effect on the others. The session finds out which unit it is.
        if self.attempt.is_tentative()
            && self.attempt.round.abort_cause.is_none()
            && self.attempt.plan.parts.iter().any(has_compound_error)
        {
            self.attempt.round.abort_cause = Some(AbortCause::CannotUndo);
        }

        if units_before(cut) > 0 && self.attempt.round.abort_cause.is_none() {
            self.cut = cut;
        }
        self.attempt.round.finish(cx, self.cut);
    }

    /// Aborts the round and returns `true` if it is still waiting for keys.
    pub fn stop_waiting(&mut self, cx: &RoundContext<'_>) -> bool {
        let is_waiting = self.attempt.round.is_open() && self.attempt.mode.0 == Locking::Ordered;
        if is_waiting {
            self.attempt.locks.clear();
            self.attempt.round.finish(cx, Cut::ABORT);
        }
        is_waiting
    }

    /// Returns the number of leading units that have or may have run, or the reason why none has. The parts then hold
    /// only the replies that are final.
    pub fn poll_result(&mut self, cx: &RoundContext<'_>) -> Option<Result<usize, AbortCause>> {
        if self.attempt.round.is_open() {
            return None;
        }

        let ended = self.attempt.round.poll_end(cx);
        let is_final = self.attempt.is_tentative() && self.are_replies_final();
        match ended {
            None if !is_final && !self.attempt.round.is_overdue(cx) => return None,
            Some(Cut::ABORT) if self.attempt.round.doubt.is_none() => {
                return Some(Err(self.attempt.round.abort_cause.take().unwrap_or(AbortCause::Abandoned)));
            }
            _ => {}
        }

        let is_confirmed = self.poll_confirmation(cx)?;
        self.attempt.collect_replies(cx);

        let is_tentative = self.attempt.is_tentative();
        for part in &mut self.attempt.plan.parts {
            if (is_tentative && !is_final) || (part.node == cx.view.me && !is_confirmed) {
                part.result = None;
            }
        }

        // A tentative call may have survived on a node that has failed, even if the coordinator never asked to commit.
        let attempted = if is_tentative { self.units } else { units_before(self.cut).min(self.units) };
        Some(if attempted == 0 { Err(AbortCause::Abandoned) } else { Ok(attempted) })
    }

    /// Completes and removes the runs that start among the first `attempted` units. Returns their number.
    pub fn conclude(mut self: Box<JoinedRuns>, cx: &RoundContext<'_>, attempted: usize, runs: &mut Vec<Run>) -> usize {
        let mut started = 0;
        let mut units = 0;
        while units < attempted {
            units += runs[started].units;
            started += 1;
        }

        match &mut runs[..started] {
            [] => {}
            [only] => only.parts = std::mem::take(&mut self.attempt.plan.parts),
            several => self.distribute_replies(several),
        }

        let mut left = attempted;
        for run in runs.drain(..started) {
            let units = left.min(run.units);
            left -= units;

            let unconfirmed = run.needs.has_compound.then(|| self.attempt.round.unconfirmed(cx));
            run.complete(units, unconfirmed);
        }

        self.attempt.round.detach(cx);
        started
    }

    /// Returns whether the replies of tentative calls may be sent.
    ///
    /// Until a participant has ended, its changes depend on the deciders. A strong write must survive the loss of another
    /// unit's partition, and without an anchor, a failover would undo a write that `WAIT` has confirmed.
    fn are_replies_final(&self) -> bool {
        let needs_end = self.units > 1 && (self.is_strong || self.attempt.round.anchor().is_none());

        self.attempt.round.is_committed() && (!needs_end || self.attempt.round.has_ended_everywhere)
    }

    /// Returns whether the log entries on which the local replies depend were committed, once that is known.
    fn poll_confirmation(&mut self, cx: &RoundContext<'_>) -> Option<bool> {
        let waits = &mut self.attempt.round.local.commit_waits;
        if self.confirmation.is_none() && !waits.is_empty() {
            self.confirmation = Some(Confirmation::new(cx, std::mem::take(waits)));
        }

        self.confirmation.as_mut().map_or(Some(true), |confirmation| confirmation.poll(cx))
    }

    /// Copies each node's replies to the parts of the runs whose calls they answer.
    fn distribute_replies(&self, runs: &mut [Run]) {
        for joined in &self.attempt.plan.parts {
            let mut unread = joined.replies();

            for part in runs.iter_mut().flat_map(|run| &mut run.parts).filter(|part| part.node == joined.node) {
                let all = unread;
                for _ in calls_in(&part.work.calls) {
                    take_bytes(&mut unread);
                }

                let replies = all[..all.len() - unread.len()].to_vec();
                part.result = Some(Ok(Response { status: Status::Open, replies }));
            }
        }
    }
}

/// Returns an anchor if one of the runs needs it. An anchor releases its keys first, so a hot slot is best. Otherwise, a
/// local one saves the commit a round trip.
fn anchor_of(cx: &RoundContext<'_>, runs: &[Run], hot_slot: Option<Slot>) -> Option<PartitionId> {
    let mut anchors = runs.iter().filter_map(|run| run.needs.anchor).peekable();
    let first = *anchors.peek()?;

    let hot = hot_slot.filter(|slot| cx.view.metadata.of_slot(*slot).in_sync.len() > 1);
    let slot = hot.or_else(|| anchors.find(|slot| cx.view.is_mine(*slot))).unwrap_or(first);
    Some(cx.view.partition_of(slot))
}

/// Returns whether a command of a compound unit has failed. A script runs on one node, so its error is a reply like any other.
fn has_compound_error(part: &Part) -> bool {
    let mut replies = part.replies();
    let is_script = |call: Call<'_>| with_call(call.request, |command, _| command.routing) == Some(Routing::Script);

    calls_in(&part.work.calls).any(|call| {
        let has_failed = take_bytes(&mut replies).is_some_and(|reply| reply.starts_with(b"-"));
        has_failed && is_compound(call.index) && !is_script(call)
    })
}
