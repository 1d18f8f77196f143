//! The coordinator's side of one round.
//!
//! ```text
//! poll_prepare, once or more ─► commit or abort ─► poll_outcome ─► poll_end
//!  a step for each owner      ask the deciders                   every participant applies the outcome
//! ```
//!
//! The coordinator may abort until it has asked a decider to commit. From then on, it can only learn the outcome.

use super::PROBE_AFTER;
use super::event_order::EventOrder;
use super::inquiry::{Inquiry, holder_of};
use super::participant::Participant;
use super::retry::AbortCause;
use super::tasks::{Confirmation, RemoteCall, RoundContext, Task};
use crate::node::Node;
use dcache_notifications::interests::EVENT_TIMEOUT;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::{NodeId, PartitionId};
use dcache_replication::commit::clock::later_instant;
use dcache_replication::commit::message::{Locking, Message, Response, Status, Step, Timing, Work, calls_in};
use dcache_replication::commit::{Anchor, Cut, Deciders, LaneId, RoundId};
use dcache_replication::commit_wait::{CommitState, CommitWait};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::Holder;
use dcache_state::sub_request::ForwardError;
use std::sync::Arc;
use std::time::Duration;

/// The rate, in bytes per millisecond, at which a node is assumed to receive and run calls at the least.
const BYTES_PER_MS: usize = 16 << 10;

/// The lowest assumed rate for the keys of a split command. Locking and deleting a short key costs more than its bytes.
const KEYS_PER_MS: usize = 20;

/// The initial capacity of a part's calls, if their size is unknown.
const CALL_BYTES_RESERVED: usize = 1024;

/// One node's work in one round trip, and its result.
#[derive(Debug)]
pub(crate) struct Part {
    pub node: NodeId,
    pub work: Work<Vec<u8>>,
    /// Number of keys that split commands and `KEYS` are expected to use.
    pub split_keys: usize,
    sent: Option<(Arc<RemoteCall>, Duration)>,
    pub result: Option<Result<Response, ForwardError>>,
}

impl Part {
    /// Returns the part of `node`, adding it if necessary.
    #[inline]
    pub fn of(parts: &mut Vec<Part>, node: NodeId) -> &mut Part {
        Part::with_capacity(parts, node, || CALL_BYTES_RESERVED)
    }

    /// Like [`Part::of`], but a new part has room for `bytes` of calls.
    #[inline]
    pub fn with_capacity(parts: &mut Vec<Part>, node: NodeId, bytes: impl FnOnce() -> usize) -> &mut Part {
        match parts.iter().position(|part| part.node == node) {
            Some(index) => &mut parts[index],
            None => Part::add(parts, node, bytes()),
        }
    }

    #[inline(never)]
    fn add(parts: &mut Vec<Part>, node: NodeId, bytes: usize) -> &mut Part {
        let work = Work { calls: Vec::with_capacity(bytes), ..Work::default() };
        parts.push_mut(Part { node, work, split_keys: 0, sent: None, result: None })
    }

    /// Like [`Part::of`], but returns the part's work.
    #[inline]
    pub fn work_of(parts: &mut Vec<Part>, node: NodeId) -> &mut Work<Vec<u8>> {
        &mut Part::of(parts, node).work
    }

    pub fn abort_cause(&self) -> Option<AbortCause> {
        AbortCause::of(self.node, self.result.as_ref()?)
    }

    pub fn replies(&self) -> &[u8] {
        self.result.iter().flatten().next().map_or(&[], |response| &response.replies)
    }

    /// Returns the earliest instant that the node can serve, if the part has only taken locks.
    fn earliest_instant(&self) -> u64 {
        match &self.result {
            Some(Ok(Response { status: Status::Ready(_), replies })) => {
                replies[..].try_into().map_or(0, u64::from_le_bytes)
            }
            _ => 0,
        }
    }

    fn send(&mut self, cx: &RoundContext<'_>, call: Arc<RemoteCall>) {
        cx.node.stats().worker(cx.thread).forwarded.add(calls_in(&self.work.calls).count() as u64);
        self.sent = Some((call, cx.now));
    }

    fn collect(&mut self, cx: &RoundContext<'_>) {
        self.result = self.sent.as_ref().and_then(|(call, _)| call.take());
        if let Some(Err(_)) = self.result {
            cx.node.stats().worker(cx.thread).forward_errors.add(1);
        }
    }
}

/// Runs each part as a batch, outside any round, and at the instant `at_ms` if that is set. Returns `true` once all have a
/// result.
pub(super) fn poll_batches(cx: &RoundContext<'_>, header: DataHeader, at_ms: Option<u64>, parts: &mut [Part]) -> bool {
    if parts.iter().all(|part| part.sent.is_none()) {
        cx.count_round_trip();
    }
    for part in parts.iter_mut().filter(|part| part.result.is_none()) {
        if part.node == cx.view.me {
            let mut replies = ReplyBuffer::from(Vec::with_capacity(1024));
            let (status, _) = super::calls::run_batch(cx, header, &part.work.calls, at_ms, &mut replies);
            part.result = Some(Ok(Response { status, replies: replies.bytes }));
        } else if part.sent.is_none() {
            part.send(cx, cx.send_as(header, part.node, &Message::Batch(&part.work.calls, at_ms), Duration::ZERO));
        } else {
            part.collect(cx);
        }
    }
    parts.iter().all(|part| part.result.is_some())
}

/// Returns whether the keys of one batch may have changed while another was being read. They were sent at `began`.
pub(super) fn may_be_torn(cx: &RoundContext<'_>, began: Duration, parts: &[Part]) -> bool {
    // The margin covers a difference in the rates of the nodes' clocks.
    let took = cx.since(began).as_micros() * 17 / 16 + 2;

    parts.iter().any(|part| match part.result {
        Some(Ok(Response { status: Status::Ran(age), .. })) => u128::from(age) <= took,
        _ => false,
    })
}

/// Another node that may hold a participant.
#[derive(Debug)]
struct Remote {
    node: NodeId,
    /// The unanswered commit or finish message, and the last answer to either.
    call: Option<Arc<RemoteCall>>,
    answer: Option<Result<Response, ForwardError>>,
    is_told: bool,
}

impl Remote {
    fn knows_outcome(&self) -> bool {
        matches!(&self.answer, Some(Ok(response)) if response.status.outcome().is_some())
    }
}

#[derive(Debug)]
enum Stage {
    Open,
    /// The local participant's records are being replicated.
    Confirming(Box<Confirmation>),
    Deciding(Inquiry),
    Decided(Cut),
    /// The local participant has ended. In an anchored round, its end records are being replicated.
    Ending(Cut, Option<Box<Confirmation>>),
    Closed(Cut),
}

#[derive(Debug)]
pub(crate) struct Round {
    id: Option<RoundId>,
    pub deciders: Option<Deciders>,
    pub local: Participant,
    local_replies: Vec<u8>,
    remotes: Vec<Remote>,
    stage: Stage,
    probe_timeout: Duration,
    /// Whether the round has a pipeline's scripts, which may list keys when they run on their own after an abort.
    pub has_scripts: bool,
    /// Whether all calls see one instant. The independent commands of a pipeline need not.
    pub has_one_instant: bool,
    /// The earliest instant that all participants so far can serve.
    earliest_ms: u64,
    pub event_order: EventOrder,
    /// Whether a step has run its calls with undo data.
    is_tentative: bool,
    /// Whether the reply waits until every participant knows the outcome. Before that, an anchor without a replica can
    /// lose the commit record. Without an anchor, a participant's write log would discard its changes after a crash.
    awaits_all_participants: bool,
    /// Whether a step may carry the commit. The round then cannot be cut, or aborted if that step's node is silent.
    pub may_commit_early: bool,
    /// Whether the anchor may release its keys with the commit record. The round must have no messages to publish.
    pub may_release_anchor: bool,
    /// Whether the round is closed, and every participant has confirmed its end.
    pub has_ended_everywhere: bool,
    /// Additional time for the largest step so far.
    allowance: Duration,
    /// Time at which the round began or, later, was asked to commit.
    since: Duration,
    /// A node that may have kept changes of the round even if it was aborted.
    pub doubt: Option<NodeId>,
    /// The reason for an abort.
    pub abort_cause: Option<AbortCause>,
}

impl Round {
    pub fn new(cx: &RoundContext<'_>, holder: Holder, probe_timeout: Duration) -> Round {
        Round {
            id: None,
            deciders: None,
            local: Participant::new(cx, holder),
            local_replies: Vec::new(),
            remotes: Vec::new(),
            stage: Stage::Open,
            probe_timeout,
            has_scripts: false,
            has_one_instant: true,
            earliest_ms: 0,
            event_order: EventOrder::default(),
            is_tentative: false,
            awaits_all_participants: false,
            may_commit_early: true,
            may_release_anchor: false,
            has_ended_everywhere: false,
            allowance: Duration::ZERO,
            since: cx.now,
            doubt: None,
            abort_cause: None,
        }
    }

    fn id(&mut self, node: &Node) -> RoundId {
        *self.id.get_or_insert_with(|| {
            let (number, seq) = node.rounds.lanes.lock().open();
            let config = node.config();
            RoundId { lane: LaneId { number, node: config.id, incarnation: config.incarnation }, seq }
        })
    }

    pub fn anchor(&self) -> Option<Anchor> {
        self.deciders.as_ref()?.anchor()
    }

    /// Makes the log of `partition` decide the round. The round must have no deciders yet, and must use `partition`. It
    /// gets an abort cause if its earlier changes cannot be logged.
    pub fn anchor_in(&mut self, cx: &RoundContext<'_>, partition: PartitionId) {
        debug_assert!(self.is_open(), "only an open round takes an anchor");
        debug_assert!(self.deciders.is_none(), "a round chooses its deciders once");

        let config = &cx.view.metadata.table[partition.index()];
        let anchor = Anchor { partition, term: config.term };

        self.deciders = Some(Deciders::Anchor(anchor));
        self.awaits_all_participants = config.in_sync.len() < 2;
        self.log_undo(cx);
    }

    /// Logs the local participant's undo data, so that a new primary undoes its changes unless the round has committed.
    pub fn log_undo(&mut self, cx: &RoundContext<'_>) {
        let id = self.id(cx.node);
        if self.local.log_as(cx, id, self.anchor()).is_err() {
            self.abort_cause.get_or_insert(AbortCause::NotServing(cx.view.me));
        }
    }

    /// Fixes the round's instant, unless it has one, and returns it. `now_ms` is this node's time.
    #[inline]
    pub fn freeze_time(&mut self, now_ms: u64) -> u64 {
        self.local.freeze_time(later_instant(now_ms, self.earliest_ms))
    }

    /// Sends `node` a message that it answers at once, and that has no effect.
    pub fn probe(&mut self, cx: &RoundContext<'_>, node: NodeId) -> Arc<RemoteCall> {
        cx.send(node, &Message::Probe(self.id(cx.node)))
    }

    pub fn involves(&self, node: NodeId) -> bool {
        self.remotes.iter().any(|remote| remote.node == node)
    }

    /// Returns whether the round can commit without a message or a wait.
    pub fn is_alone(&self) -> bool {
        self.remotes.is_empty()
            && (self.anchor().is_none() || self.local.partitions() <= 1 || !self.local.has_changes())
    }

    pub fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Open)
    }

    /// Runs the prepare phase: sends a step to the node of each part. Returns `true` once all have a result, or once
    /// one has an abort cause, which becomes the round's. The abort causes of a pipeline's parts are left to the
    /// caller.
    pub fn poll_prepare(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        mode: (Locking, Timing),
        parts: &mut [Part],
    ) -> bool {
        debug_assert!(self.is_open(), "only an open round prepares");

        let (locking, timing) = mode;
        self.is_tentative |= timing == Timing::Tentative;

        let me = cx.view.me;
        if timing == Timing::Tentative {
            for part in parts.iter().filter(|part| part.sent.is_none() && part.result.is_none()) {
                self.event_order.add_calls(cx, part.node, &part.work.calls);
            }
        }
        parts.sort_by_key(|part| (locking != Locking::Ordered && part.node != me, part.node));

        let others = || parts.iter().map(|part| part.node).filter(|node| *node != me);
        // The only other node can reserve and commit in one step, because the local participant is ready by then.
        let commits = self.may_commit_early && mode == (Locking::Try, Timing::Deferred) && others().count() == 1;
        // Other deferred calls get their instant with the commit.
        if self.has_one_instant && locking == Locking::Try && (commits || timing != Timing::Deferred) {
            self.freeze_time(cx.node.time.entry_ms(cx.now));
        }

        if self.deciders.is_none() && others().next().is_some() {
            self.deciders = Some(Deciders::Nodes(others().collect()));
            self.awaits_all_participants = cx.view.metadata.has_write_log();
        }

        let mut is_done = true;
        let mut has_sent = false;
        for part in parts.iter_mut().filter(|part| part.result.is_none()) {
            let ms = part.work.calls.len() / BYTES_PER_MS + part.split_keys / KEYS_PER_MS;
            self.allowance = self.allowance.max(Duration::from_millis(ms as u64));

            if part.node == me {
                let Some(response) = self.prepare_local(cx, header, mode, part) else { return false };
                part.result = Some(Ok(response));
            } else if let Some((_, sent)) = part.sent {
                part.collect(cx);
                if part.result.is_none() && self.is_silent(cx, part.node, sent) {
                    part.result = Some(Err(ForwardError::TimedOut));
                }
            } else if let Some(deciders) = self.deciders.clone() {
                let step = Step {
                    id: self.id(cx.node),
                    deciders,
                    probe_timeout: self.probe_timeout + self.allowance,
                    locking,
                    timing,
                    is_first: !self.involves(part.node),
                    commits,
                    work: part.work.borrow(),
                    clock: self.local.frozen_clock(cx).filter(|_| self.has_one_instant && locking != Locking::Ordered),
                };
                let call = self.send_step(cx, header, part.node, step);
                part.send(cx, call);

                if !std::mem::replace(&mut has_sent, true) {
                    cx.count_round_trip();
                }
            }

            if timing == Timing::Deferred || part.work.calls.is_empty() {
                self.earliest_ms = self.earliest_ms.max(part.earliest_instant());
            }

            match part.abort_cause() {
                // The pipeline is cut before this node's calls, so its participant, if any, never runs.
                Some(_) if locking == Locking::Prefix => self.remotes.retain(|remote| remote.node != part.node),
                Some(abort_cause) => {
                    self.abort_cause = Some(abort_cause);
                    return true;
                }
                None if part.result.is_none() && locking == Locking::Ordered => return false,
                None => is_done &= part.result.is_some() || commits,
            }
        }
        is_done
    }

    /// Runs the local participant's step. Returns `None` while it waits for locks.
    fn prepare_local(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        mode: (Locking, Timing),
        part: &Part,
    ) -> Option<Response> {
        let mut replies = Vec::new();
        let Some(status) = self.local.step(cx, header, mode, part.work.borrow(), &mut replies) else {
            self.local.claim.wait(cx.now + cx.node.failure_timeout().gateway_retry(), true, cx.waker());
            return None;
        };

        Some(Response { status, replies })
    }

    /// Sends a step to `node`, and records the node as a participant if this is its first step.
    fn send_step(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        node: NodeId,
        step: Step<'_>,
    ) -> Arc<RemoteCall> {
        let Step { locking, is_first, commits, .. } = step;
        let may_wait = matches!(locking, Locking::Ordered | Locking::Overtake);
        let wait = if may_wait { cx.node.failure_timeout().gateway_retry() } else { Duration::ZERO };
        let call = cx.send_as(header, node, &Message::Step(step), wait + self.allowance);

        if is_first {
            let commit = commits.then(|| Arc::clone(&call));
            self.remotes.push(Remote { node, call: commit, answer: None, is_told: false });
        }
        call
    }

    fn is_silent(&mut self, cx: &RoundContext<'_>, node: NodeId, sent: Duration) -> bool {
        let Some(waited) = cx.since(sent).checked_sub(PROBE_AFTER) else { return false };
        // The longer a round has run, the more a needless abort costs.
        let probe_timeout = self.probe_timeout + self.allowance + sent.saturating_sub(self.since) / 4;
        let silence = cx.node.rounds.pings.silence(cx, node, self.id(cx.node)).min(waited);

        cx.node.busy_nodes().has_timed_out(Some(node), silence, probe_timeout)
    }

    /// Asks the deciders to commit the calls before `cut`, or aborts if the round has an abort cause.
    pub fn finish(&mut self, cx: &RoundContext<'_>, cut: Cut) {
        debug_assert!(self.is_open(), "a round finishes once");

        self.since = cx.now;
        let has_asked = self.remotes.iter().any(|remote| remote.call.is_some());
        let is_anchored = self.anchor().is_some() && !self.is_alone();

        let is_current = self.remotes.is_empty() || self.local.is_current(cx);
        let mut is_prepared =
            || is_current && self.local.is_intact(cx.node) && (!is_anchored || self.local.enlist(cx).is_ok());
        if self.abort_cause.is_none() && !has_asked && !is_prepared() {
            self.abort_cause = Some(AbortCause::NotServing(cx.view.me));
        }
        if self.abort_cause.is_some() || cut == Cut::ABORT {
            return self.decide(cx, Cut::ABORT);
        }

        if is_anchored {
            let waits = std::mem::take(&mut self.local.commit_waits);
            self.stage = Stage::Confirming(Box::new(Confirmation::new(cx, waits)));
            return;
        }

        self.ask_deciders(cx, cut, has_asked);
    }

    /// Starts the commit of a round without an anchor, or decides it at once if it has no remote participant.
    /// `has_asked` is set if a step has already carried the commit.
    fn ask_deciders(&mut self, cx: &RoundContext<'_>, cut: Cut, has_asked: bool) {
        let (Some(id), Some(deciders), false) = (self.id, &self.deciders, self.remotes.is_empty()) else {
            self.deciders = None;
            return self.decide(cx, cut);
        };

        let mut inquiry = Inquiry::new(cx, id, deciders);
        // A decider that is not asked cannot commit.
        inquiry.tally.waiting.retain(|node| self.involves(*node));

        if !has_asked {
            if self.has_one_instant {
                self.freeze_time(cx.node.time.entry_ms(cx.now));
            }

            let clock = self.local.frozen_clock(cx).filter(|_| self.has_one_instant);
            cx.count_round_trip();
            for remote in self.remotes.iter_mut().filter(|remote| inquiry.tally.waiting.contains(&remote.node)) {
                let commit = Message::Commit(id, None, cut, clock);
                remote.call = Some(cx.send_as(DataHeader::default(), remote.node, &commit, self.allowance));
            }
        }

        self.stage = Stage::Deciding(inquiry);
    }

    /// Starts the commit of an anchored round. `holder` is the anchor's primary.
    fn ask_anchor(&mut self, cx: &RoundContext<'_>, id: RoundId, anchor: Anchor, holder: NodeId) {
        let call = if !self.may_release_anchor {
            cx.send(holder, &Message::Commit(id, Some(anchor), Cut::COMMIT, None))
        } else if holder == cx.view.me {
            let call = cx.serve_now(&Message::Commit(id, Some(anchor), Cut::COMMIT, None));
            self.local.release_anchor(cx);
            call
        } else {
            cx.send(holder, &Message::CommitAndRelease(id, anchor))
        };
        cx.count_round_trip();

        let mut inquiry = Inquiry::new(cx, id, &Deciders::Anchor(anchor));
        inquiry.calls.push(call);
        self.stage = Stage::Deciding(inquiry);
    }

    fn decide(&mut self, cx: &RoundContext<'_>, cut: Cut) {
        debug_assert!(
            matches!(self.stage, Stage::Open | Stage::Confirming(_) | Stage::Deciding(_)),
            "a round has one outcome"
        );

        if let Some(id) = self.id {
            cx.node.rounds.lanes.lock().decide(id, cut);
        }
        if matches!(self.stage, Stage::Deciding(_)) {
            cx.node.rounds.queues.note_commit(cx.since(self.since));
        }
        self.stage = Stage::Decided(cut);
    }

    /// Returns the outcome once it is known.
    pub fn poll_outcome(&mut self, cx: &RoundContext<'_>) -> Option<Cut> {
        self.collect_answers();

        let anchor = self.anchor();
        let cut = match &mut self.stage {
            Stage::Open => return None,
            Stage::Confirming(confirmation) => {
                let holder = confirmation.poll(cx)?.then(|| holder_of(cx, anchor?)).flatten();
                if let (Some(holder), Some(id), Some(anchor)) = (holder, self.id, anchor) {
                    self.ask_anchor(cx, id, anchor, holder);
                    return None;
                }
                Cut::ABORT
            }
            Stage::Deciding(inquiry) => inquiry
                .poll(cx, |node| self.remotes.iter().any(|remote| remote.node == node && remote.call.is_some()))?,
            Stage::Decided(cut) | Stage::Ending(cut, _) | Stage::Closed(cut) => return Some(*cut),
        };

        self.decide(cx, cut);
        Some(cut)
    }

    fn collect_answers(&mut self) {
        let is_aborted = matches!(self.stage, Stage::Decided(Cut::ABORT) | Stage::Ending(Cut::ABORT, _));

        for remote in &mut self.remotes {
            let Some(answer) = remote.call.as_ref().and_then(|call| call.take()) else { continue };
            if is_aborted && remote.is_told {
                remote.call = None;
                continue;
            }

            let vote = match &answer {
                Ok(response) => Some(response.status.outcome().map_or(Status::Promised, Status::Decided)),
                Err(ForwardError::LinkLost | ForwardError::TimedOut) => None,
                Err(_) => Some(Status::Promised),
            };

            match (vote, &mut self.stage) {
                (Some(vote), Stage::Deciding(inquiry)) => inquiry.tally.record(remote.node, vote),
                (Some(Status::Promised | Status::Decided(Cut::ABORT)), _) => {}
                // The node may have committed before it was marked down.
                _ => self.doubt = Some(remote.node),
            }

            if vote == Some(Status::Promised) {
                self.abort_cause = AbortCause::of(remote.node, &answer);
            }
            remote.call = None;
            remote.answer = Some(answer);
        }
    }

    /// Applies the outcome everywhere. Returns it once there is nothing left to wait for.
    pub fn poll_end(&mut self, cx: &RoundContext<'_>) -> Option<Cut> {
        let cut = self.poll_outcome(cx)?;

        if cut != Cut::ABORT {
            self.poll_writers(cx, cut)?;
        }

        self.announce_outcome(cx, cut, None);
        self.end_local(cx, cut);
        self.poll_close(cx, cut)
    }

    /// Ends all writers but the last in the [`EventOrder`]. A silent one delays the others only briefly.
    fn poll_writers(&mut self, cx: &RoundContext<'_>, cut: Cut) -> Option<()> {
        while let Some(writer) = self.event_order.next() {
            let has_ended = if writer == cx.view.me {
                self.end_local(cx, cut);
                self.poll_local_events(cx)
            } else {
                self.announce_outcome(cx, cut, Some(writer));
                self.remotes.iter().all(|remote| remote.node != writer || remote.call.is_none())
            };

            if !has_ended && cx.since(self.since) < cx.node.failure_timeout().scale(EVENT_TIMEOUT) {
                return None;
            }
            self.event_order.advance();
        }
        Some(())
    }

    /// Returns whether the subscribers' nodes have the events of the local participant.
    fn poll_local_events(&self, cx: &RoundContext<'_>) -> bool {
        let replication = cx.node.replication();
        let is_pending =
            |wait: &&CommitWait| wait.is_for_events() && replication.commit_state(wait) != CommitState::Ready;
        let Some(wait) = self.local.commit_waits.iter().rfind(is_pending) else { return true };

        replication.wait_for(wait, cx.waker());
        false
    }

    /// Sends the outcome, once, to each remote participant that does not know it, or `only` to one.
    fn announce_outcome(&mut self, cx: &RoundContext<'_>, cut: Cut, only: Option<NodeId>) {
        // `KEYS` and `SCAN` take no locks, so the changes must be undone before the client can run either.
        let is_final = matches!(self.abort_cause, Some(AbortCause::Changed | AbortCause::Failed(_)));
        let awaits_undo = self.is_tentative && (is_final || self.has_scripts);
        let silent = match self.abort_cause {
            Some(AbortCause::Unanswered(node, _)) => Some(node),
            _ => None,
        };

        let is_due = |remote: &&mut Remote| {
            remote.call.is_none() && !remote.is_told && only.is_none_or(|node| node == remote.node)
        };
        for remote in self.remotes.iter_mut().filter(is_due) {
            remote.is_told = true;
            if let Some(id) = self.id.filter(|_| !remote.knows_outcome()) {
                // A node that misses this message asks for the outcome.
                let call = cx.send_as(DataHeader::default(), remote.node, &Message::Finish(id, cut), self.allowance);
                let is_awaited = cut != Cut::ABORT || (awaits_undo && Some(remote.node) != silent);
                remote.call = is_awaited.then_some(call);
            }
        }
    }

    /// Applies the outcome to the local participant. The round stays `Decided` if that must be retried.
    fn end_local(&mut self, cx: &RoundContext<'_>, cut: Cut) {
        if matches!(self.stage, Stage::Decided(_))
            && self.local.end(cx, cut, self.deciders.is_some(), &mut self.local_replies)
        {
            self.doubt = self.doubt.or(self.local.has_leaked(cx).then_some(cx.view.me));

            // The reply waits for the events, but not for the end records.
            let has_end_records = self.anchor().is_some() && cut != Cut::ABORT;
            let waits =
                has_end_records.then(|| self.local.commit_waits.extract_if(.., |wait| !wait.is_for_events()).collect());
            self.stage = Stage::Ending(cut, waits.map(|waits| Box::new(Confirmation::new(cx, waits))));
        }
    }

    /// Closes the round's lane once all participants have replied and the wait for the end records is over.
    fn poll_close(&mut self, cx: &RoundContext<'_>, cut: Cut) -> Option<Cut> {
        match &mut self.stage {
            Stage::Ending(_, confirmation) if self.remotes.iter().all(|remote| remote.call.is_none()) => {
                debug_assert!(self.local.claim.is_released(), "an ended participant holds no locks");

                let is_durable = confirmation.as_mut().map_or(Some(true), |confirmation| confirmation.poll(cx))?;

                let has_ended =
                    |remote: &Remote| matches!(remote.answer, Some(Ok(Response { status: Status::Ended(_), .. })));
                let is_over = is_durable && self.remotes.iter().all(has_ended) && self.local.has_ended_intact;
                self.has_ended_everywhere = is_over;

                if let Some(id) = self.id {
                    cx.node.rounds.lanes.lock().close(id, cut != Cut::ABORT && !is_over, cx.now);
                }

                self.stage = Stage::Closed(cut);
                Some(cut)
            }
            Stage::Closed(_) => Some(cut),
            _ => None,
        }
    }

    /// Returns whether the replies of tentative calls are final, so that the client need not wait for other nodes.
    pub fn is_committed(&self) -> bool {
        let has_ended = matches!(self.stage, Stage::Ending(Cut::COMMIT, _) | Stage::Closed(Cut::COMMIT));
        let is_durable = !self.awaits_all_participants || self.remotes.iter().all(Remote::knows_outcome);

        let has_published =
            !self.event_order.has_events || self.remotes.iter().all(|remote| remote.is_told && remote.call.is_none());

        // Without deciders, only the end record commits the round, and a former primary has not written it.
        has_ended && is_durable && has_published && (self.deciders.is_some() || self.local.has_ended_intact)
    }

    /// Returns whether the client has waited long enough for the outcome.
    pub fn is_overdue(&self, cx: &RoundContext<'_>) -> bool {
        cx.node.busy_nodes().has_timed_out(
            None,
            cx.since(self.since),
            cx.node.failure_timeout().gateway_retry() + self.allowance,
        )
    }

    /// Returns the error for a round whose outcome or replies are unknown.
    pub fn unconfirmed(&self, cx: &RoundContext<'_>) -> WireError {
        let is_silent =
            |remote: &&Remote| !matches!(remote.answer, Some(Ok(Response { status: Status::Ended(_), .. })));
        let node = self.remotes.iter().find(is_silent).map_or(cx.view.me, |remote| remote.node);
        let name = cx.view.node(node).map_or_else(|| node.to_string(), |node| node.name.clone());

        let reason = match self.anchor() {
            Some(_) => "the transaction runs completely or not at all".into(),
            None => {
                format!("node {name} did not reply, and its part of the transaction may be missing or be the only one")
            }
        };
        WireError::NotConfirmed { reason }
    }

    /// Replaces the result of each part with the replies to its deferred calls. A node that has not sent them has none.
    pub fn take_deferred(&mut self, cx: &RoundContext<'_>, parts: &mut [Part]) {
        for part in parts {
            part.result = match self.remotes.iter_mut().find(|remote| remote.node == part.node) {
                Some(remote) => remote.answer.take().inspect(|answer| {
                    remote.answer = Some(
                        answer.as_ref().map(|old| Response { replies: Vec::new(), ..*old }).map_err(|error| *error),
                    );
                }),
                None if part.node == cx.view.me => {
                    Some(Ok(Response { status: Status::Open, replies: std::mem::take(&mut self.local_replies) }))
                }
                None => None,
            };
        }
    }

    /// Lets the round end in the background, unless it already has.
    pub fn detach(self, cx: &RoundContext<'_>) {
        if !matches!(self.stage, Stage::Closed(_)) {
            cx.spawn(self);
        }
    }
}

impl Task for Round {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        self.poll_end(cx).is_some()
    }
}
