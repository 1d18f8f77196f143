//! One round for a sequence of runs: joins their calls, drives the round, and hands each run its replies.

use super::Run;
use super::queues::COMMIT_TIME_MAX;
use crate::round::coordinator::{Part, Round};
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
use dcache_state::locks::Holder;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Attempt {
    round: Round,
    header: DataHeader,
    mode: (Locking, Timing),
    /// The calls of all runs, with ascending indexes.
    plan: Plan,
    runs: usize,
    units: usize,
    is_strong: bool,
    /// The slots to queue for before any call runs. Empty once they are held, or if the calls take their own locks.
    locks: Vec<Part>,
    /// Number of runs for all of whose slots the round has queued, if it takes slots first.
    queued_runs: Option<usize>,
    /// The outcome that the coordinator has asked for.
    cut: Cut,
    /// The wait for the log entries on which the local replies depend.
    confirmation: Option<Confirmation>,
    /// The message that measures the latency, and the time at which it was sent.
    probe: Option<(Arc<RemoteCall>, Duration)>,
}

impl Attempt {
    /// Opens a round for runs of one class. Returns `None` if one of their nodes is silent.
    ///
    /// If a tentative round queues for its slots and `only_slot` is set, it merely tries to take the others.
    pub fn new(cx: &RoundContext<'_>, runs: &[Run], locking: Locking, only_slot: Option<Slot>) -> Option<Attempt> {
        let first = runs.first()?;
        let mut retries = Retries::default();
        let nodes = runs.iter().flat_map(|run| &run.parts).map(|part| part.node);
        if retries.may_start(cx, nodes) != Ok(true) {
            return None;
        }

        let is_tentative = first.needs.is_tentative;
        debug_assert!(!is_tentative || locking != Locking::Prefix, "tentative calls cannot be cut");

        let holder = if locking == Locking::Ordered { Holder::Round } else { Holder::Brief };
        let mut round = Round::new(cx, holder, retries.probe_timeout(cx));
        round.may_release_anchor = locking == Locking::Ordered;
        match anchor_of(cx, runs, only_slot) {
            Some(partition) => round.anchor_in(cx, partition),
            None if is_tentative => round.log_undo(cx),
            None => {}
        }

        let mut attempt = Attempt {
            round,
            header: DataHeader::new(first.context),
            mode: (locking, if is_tentative { Timing::Tentative } else { Timing::Deferred }),
            plan: Plan::default(),
            runs: 0,
            units: 0,
            is_strong: first.needs.is_strong,
            locks: Vec::new(),
            queued_runs: None,
            cut: Cut::ABORT,
            confirmation: None,
            probe: None,
        };
        attempt.extend(runs);

        // A TTL that is set on one node must not run out while the round waits on the next.
        if is_tentative && locking == Locking::Ordered {
            attempt.plan_locks(cx, only_slot);
        }
        Some(attempt)
    }

    fn plan_locks(&mut self, cx: &RoundContext<'_>, only_slot: Option<Slot>) {
        if let Some(slot) = only_slot
            && let Ok(owner) = owner_of(cx.view, slot)
        {
            Part::work_of(&mut self.locks, owner).add_slot(slot.number());
            self.queued_runs = Some(0);
            cx.node.stats().worker(cx.thread).hot_slot_rounds.add(1);
        } else {
            self.locks = self.plan.locking_parts(cx.view);
            self.queued_runs = Some(self.runs);
        }
    }

    /// Adds the calls of those `runs` that follow the known ones. No call may have been sent yet.
    pub fn extend(&mut self, runs: &[Run]) {
        self.round.has_one_instant = runs.iter().any(|run| run.needs.has_compound);
        self.round.has_scripts |= runs.iter().any(|run| run.needs.has_script);

        let added = &runs[self.runs..];
        let bytes_for = |node| {
            let parts = added.iter().flat_map(|run| &run.parts);
            parts.filter(|part| part.node == node).map(|part| part.work.calls.len()).sum()
        };

        for run in added {
            let shift = unit_index(self.units, false) - unit_index(0, false);
            for part in &run.parts {
                let joined = Part::with_capacity(&mut self.plan.parts, part.node, || bytes_for(part.node));
                joined.split_keys += part.split_keys;
                append_shifted(&part.work.calls, shift, &mut joined.work.calls);
            }
            self.units += run.units;
        }

        self.runs = runs.len();
        self.round.may_commit_early = self.units == 1;
    }

    /// Returns whether the round has queued for some of its slots, but not for all.
    pub fn has_unqueued_keys(&self) -> bool {
        self.queued_runs.is_some_and(|queued| queued < self.runs)
    }

    /// Returns whether the round queues with its calls, and no node has granted it any keys yet.
    pub fn is_waiting_for_first_node(&self) -> bool {
        let has_result = self.plan.parts.iter().any(|part| part.result.is_some());
        self.round.is_open() && self.mode == (Locking::Ordered, Timing::Deferred) && !has_result
    }

    /// Measures the latency to one of the round's nodes, unless commits have shown it. Returns `false` while that is in
    /// progress.
    pub fn poll_latency(&mut self, cx: &RoundContext<'_>) -> bool {
        let queues = &cx.node.rounds.queues;
        let remote = self.plan.parts.iter().map(|part| part.node).find(|node| *node != cx.view.me);
        let Some(node) = remote.filter(|_| queues.commit_time().is_none()) else { return true };

        let (call, sent) = self.probe.get_or_insert_with(|| (self.round.probe(cx, node), cx.now));
        let waited = cx.since(*sent);
        match call.take() {
            Some(Ok(_)) => queues.note_commit(waited),
            Some(Err(_)) => {}
            None => return waited >= COMMIT_TIME_MAX,
        }
        true
    }

    /// Queues for the slots of a tentative round. Returns whether it has got them, once, when the wait ends.
    pub fn poll_locks(&mut self, cx: &RoundContext<'_>) -> Option<bool> {
        if self.locks.is_empty() || !self.round.poll_prepare(cx, self.header, self.mode, &mut self.locks) {
            return None;
        }

        self.locks.clear();
        self.mode.0 = Locking::Try;

        let has_locks = self.round.abort_cause.is_none();
        if !has_locks {
            self.round.finish(cx, Cut::ABORT);
        }
        Some(has_locks)
    }

    /// Sends the calls, and asks for the outcome once every node has replied.
    pub fn poll_prepare(&mut self, cx: &RoundContext<'_>) {
        let is_due = self.round.is_open() && self.locks.is_empty();
        if !is_due || !self.round.poll_prepare(cx, self.header, self.mode, &mut self.plan.parts) {
            return;
        }

        let reserved = |part: &Part| match part.result {
            Some(Ok(Response { status: Status::Ready(cut), .. })) => cut.0,
            // The step carries the commit.
            None => Cut::COMMIT.0,
            Some(_) => calls_in(&part.work.calls).next().map_or(0, |call| call.index),
        };
        let cut = Cut(self.plan.parts.iter().map(reserved).min().unwrap_or(0));

        // A command that fails on one node must not take effect on the others. The session finds out which unit it is.
        if self.is_tentative() && self.round.abort_cause.is_none() && self.plan.parts.iter().any(has_compound_error) {
            self.round.abort_cause = Some(AbortCause::CannotUndo);
        }

        if units_before(cut) > 0 && self.round.abort_cause.is_none() {
            self.cut = cut;
        }
        self.round.finish(cx, self.cut);
    }

    /// Aborts the round and returns `true` if it is still waiting for keys.
    pub fn stop_waiting(&mut self, cx: &RoundContext<'_>) -> bool {
        let is_waiting = self.round.is_open() && self.mode.0 == Locking::Ordered;
        if is_waiting {
            self.locks.clear();
            self.round.finish(cx, Cut::ABORT);
        }
        is_waiting
    }

    /// Returns the number of leading units that have or may have run, or the reason why none has. The parts then hold
    /// only the replies that are final.
    pub fn poll_result(&mut self, cx: &RoundContext<'_>) -> Option<Result<usize, AbortCause>> {
        if self.round.is_open() {
            return None;
        }

        let ended = self.round.poll_end(cx);
        let is_final = self.is_tentative() && self.are_replies_final();
        match ended {
            None if !is_final && !self.round.is_overdue(cx) => return None,
            Some(Cut::ABORT) if self.round.doubt.is_none() => {
                return Some(Err(self.round.abort_cause.take().unwrap_or(AbortCause::Abandoned)));
            }
            _ => {}
        }

        let is_confirmed = self.poll_confirmation(cx)?;
        if !self.is_tentative() {
            self.round.take_deferred(cx, &mut self.plan.parts);
        }

        let is_tentative = self.is_tentative();
        for part in &mut self.plan.parts {
            if (is_tentative && !is_final) || (part.node == cx.view.me && !is_confirmed) {
                part.result = None;
            }
        }

        // A tentative call may have survived on a node that has failed, even if the coordinator never asked to commit.
        let attempted = if is_tentative { self.units } else { units_before(self.cut).min(self.units) };
        Some(if attempted == 0 { Err(AbortCause::Abandoned) } else { Ok(attempted) })
    }

    /// Completes and removes the runs that start among the first `attempted` units. Returns their number.
    pub fn conclude(mut self: Box<Attempt>, cx: &RoundContext<'_>, attempted: usize, runs: &mut Vec<Run>) -> usize {
        let mut started = 0;
        let mut units = 0;
        while units < attempted {
            units += runs[started].units;
            started += 1;
        }

        match &mut runs[..started] {
            [] => {}
            [only] => only.parts = std::mem::take(&mut self.plan.parts),
            several => self.distribute_replies(several),
        }

        let mut left = attempted;
        for run in runs.drain(..started) {
            let units = left.min(run.units);
            left -= units;

            let unconfirmed = run.needs.has_compound.then(|| self.round.unconfirmed(cx));
            run.complete(units, unconfirmed);
        }

        self.round.detach(cx);
        started
    }

    pub fn is_tentative(&self) -> bool {
        self.mode.1 == Timing::Tentative
    }

    /// Returns whether the replies of tentative calls may be sent.
    ///
    /// Until a participant has ended, its changes depend on the deciders. A strong write must survive the loss of another
    /// unit's partition, and without an anchor, a failover would undo a write that `WAIT` has confirmed.
    fn are_replies_final(&self) -> bool {
        let needs_end = self.units > 1 && (self.is_strong || self.round.anchor().is_none());

        self.round.is_committed() && (!needs_end || self.round.has_ended_everywhere)
    }

    /// Returns whether the log entries on which the local replies depend were committed, once that is known.
    fn poll_confirmation(&mut self, cx: &RoundContext<'_>) -> Option<bool> {
        let waits = &mut self.round.local.commit_waits;
        if self.confirmation.is_none() && !waits.is_empty() {
            self.confirmation = Some(Confirmation::new(cx, std::mem::take(waits)));
        }

        self.confirmation.as_mut().map_or(Some(true), |confirmation| confirmation.poll(cx))
    }

    /// Copies each node's replies to the parts of the runs whose calls they answer.
    fn distribute_replies(&self, runs: &mut [Run]) {
        for joined in &self.plan.parts {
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
