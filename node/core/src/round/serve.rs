//! Serves the messages of other nodes' rounds, and keeps this node's participants in them.

use super::calls::run_batch;
use super::participant::Participant;
use super::tasks::RoundContext;
use crate::job::Job;
use dcache_protocol::peer::DataHeader;
use dcache_replication::commit::message::{Locking, Message, Status, Step, Timing, calls_in};
use dcache_replication::commit::{Anchor, Ballot, Cut, Deciders, LaneId, RoundId, Vote};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::Holder;
use parking_lot::{Mutex, RwLock};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The lanes that this node has seen. LOCK: a lane is locked before the engine, the partitions and the lock table.
#[derive(Default)]
pub(super) struct Ledger(pub RwLock<BTreeMap<LaneId, Arc<Mutex<Lane>>>>);

impl Ledger {
    fn lane(&self, id: LaneId) -> Arc<Mutex<Lane>> {
        let known = self.0.read().get(&id).cloned();
        known.unwrap_or_else(|| Arc::clone(self.0.write().entry(id).or_default()))
    }
}

/// This node's part in the last round of a lane.
#[derive(Default)]
pub(super) struct Lane {
    pub ballot: Ballot,
    pub held: Option<Box<RemoteParticipant>>,
    /// The response to the participant's end, if that happened before the coordinator asked for it.
    pub unclaimed: Option<(Status, ReplyBuffer)>,
    /// Time of the last message about the round.
    pub heard: Duration,
}

pub(super) struct RemoteParticipant {
    participant: Participant,
    pub deciders: Deciders,
    pub probe_timeout: Duration,
    pub began: Duration,
    had_lease: bool,
    /// Whether a step has succeeded, so that the coordinator may count on this participant.
    pub is_ready: bool,
    /// Whether a task is checking on the coordinator.
    pub is_watched: bool,
}

/// Handles a message and appends the response. If the message must wait for locks, appends nothing and returns a job
/// that repeats it.
pub(crate) fn serve(
    cx: &RoundContext<'_>,
    header: DataHeader,
    bytes: &[u8],
    out: &mut ReplyBuffer,
) -> Option<Arc<Job>> {
    let rounds = &cx.node.rounds;
    let in_lane = |id: RoundId, act: &mut dyn FnMut(&mut Lane) -> Status| {
        let lane = rounds.ledger.lane(id.lane);
        let mut lane = lane.lock();
        if lane.observe(cx, id.seq) { act(&mut lane) } else { Status::Decided(Cut::ABORT) }
    };
    let served = &cx.node.stats().worker(cx.thread).served_for_peers;
    let mut parked = None;

    let status = match Message::decode(bytes) {
        Some(Message::Batch(calls, at_ms)) => {
            let (status, count) = run_batch(cx, header, calls, at_ms, out);
            served.add(count);
            status
        }
        Some(Message::Step(step)) => in_lane(step.id, &mut |lane| {
            let status = lane.step(cx, header, &step, out);
            match (status, &lane.held) {
                (None, Some(held)) => {
                    let (job, wake) = Job::parked(header, bytes, cx.now);
                    held.participant.claim.wait(cx.now + cx.node.failure_timeout().gateway_retry(), false, wake);
                    parked = Some(job);
                }
                _ => served.add(calls_in(step.work.calls).count() as u64),
            }
            status.unwrap_or(Status::Open)
        }),
        Some(Message::Commit(id, None, cut, clock)) => in_lane(id, &mut |lane| {
            if let Some((held, clock)) = lane.held.as_mut().zip(clock) {
                held.participant.adopt_clock(cx, clock);
            }
            lane.commit(cx, cut, out)
        }),
        Some(Message::Commit(id, Some(anchor), ..)) => in_lane(id, &mut |lane| lane.record(cx, id, anchor, out)),
        Some(Message::CommitAndRelease(id, anchor)) => in_lane(id, &mut |lane| {
            let status = lane.record(cx, id, anchor, out);
            if let Some(held) = &mut lane.held {
                held.participant.release_anchor(cx);
            }
            status
        }),
        Some(Message::Finish(id, cut)) => in_lane(id, &mut |lane| {
            lane.ballot.learn(cut);
            lane.end(cx, out)
        }),
        Some(Message::Query(id, anchor)) => in_lane(id, &mut |lane| lane.query(cx, id, anchor, out)),
        Some(Message::Relay(id, anchor, decider)) => rounds.relays.query(cx, id, anchor, decider),
        Some(Message::Probe(id)) if id.lane.incarnation == cx.node.config().incarnation => {
            rounds.lanes.lock().status(id)
        }
        Some(Message::Probe(_)) | None => Status::NotServing,
    };

    if parked.is_none() {
        status.encode(out);
    }
    parked
}

impl Lane {
    /// Notes a message about round `seq`. Returns `false` if a later round has replaced that one.
    fn observe(&mut self, cx: &RoundContext<'_>, seq: u64) -> bool {
        match self.ballot.observe(seq) {
            Ordering::Less => return false,
            Ordering::Equal => {}
            Ordering::Greater => {
                self.unclaimed = None;
                self.abort_participant(cx);
            }
        }
        self.heard = cx.now;
        true
    }

    /// Aborts the participant without asking the deciders.
    pub fn abandon_participant(&mut self, cx: &RoundContext<'_>) {
        debug_assert_eq!(self.ballot.vote, Vote::Promised, "an abandoned participant accepts no more steps");
        debug_assert!(
            self.held.as_ref().is_none_or(|held| !held.is_ready),
            "only the deciders end a ready participant"
        );

        self.abort_participant(cx);
    }

    /// Aborts the participant. The round must be unable to commit it.
    fn abort_participant(&mut self, cx: &RoundContext<'_>) {
        if let Some(held) = self.held.take() {
            held.participant.abort(cx);
        }
    }

    fn step(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        step: &Step<'_>,
        out: &mut ReplyBuffer,
    ) -> Option<Status> {
        // A decider that is down in this node's view would count as having promised.
        let knows_deciders = match &step.deciders {
            Deciders::Nodes(nodes) => nodes.iter().all(|node| cx.view.process_of(*node).is_some()),
            Deciders::Anchor(_) => true,
        };

        let mut status = if self.ballot.vote == Vote::Open { Status::NotServing } else { Status::Promised };
        if self.ballot.vote == Vote::Open && knows_deciders && (step.is_first || self.held.is_some()) {
            let held = self.held.get_or_insert_with(|| RemoteParticipant::new(cx, step));
            held.probe_timeout = step.probe_timeout;
            if let Some(clock) = step.clock {
                held.participant.adopt_clock(cx, clock);
            }

            let start = out.len();
            status = held.participant.step(cx, header, (step.locking, step.timing), step.work, out)?;
            if matches!(status, Status::Ready(_))
                && step.deciders.anchor().is_some()
                && held.participant.enlist(cx).is_err()
            {
                status = Status::NotServing;
            }

            if let Status::Ready(cut) = status {
                held.is_ready = true;
                // Nothing depends on a slot until a later step uses it, so that step can wait for the replicas.
                if !step.work.only_takes_slots() {
                    out.commit_waits.append(&mut held.participant.commit_waits);
                }
                if !step.commits {
                    return Some(status);
                }

                // The replies of the deferred calls take the place of the earliest instant.
                out.truncate(start);
                return Some(self.commit(cx, cut, out));
            }
        }

        self.ballot.promise();
        self.abort_participant(cx);
        Some(status)
    }

    fn commit(&mut self, cx: &RoundContext<'_>, cut: Cut, out: &mut ReplyBuffer) -> Status {
        // Once its lease has expired, this node may have been marked down and counted as having promised.
        let may_commit = |held: &RemoteParticipant| {
            held.participant.is_intact(cx.node) && (!held.had_lease || cx.node.has_lease(cx.now))
        };
        let vote = self.ballot.vote;
        if self.held.as_deref().is_some_and(may_commit) {
            self.ballot.commit(cut)
        } else {
            self.ballot.promise()
        }
        debug_assert!(vote == Vote::Open || self.ballot.vote == vote, "a commit overrides no promise or outcome");

        self.end(cx, out)
    }

    /// Promises not to commit, and returns this node's vote or the outcome in the anchor's log.
    fn query(&mut self, cx: &RoundContext<'_>, id: RoundId, anchor: Option<Anchor>, out: &mut ReplyBuffer) -> Status {
        self.ballot.promise();
        let Some(anchor) = anchor else { return self.ballot.status() };

        let Ok((is_committed, waits)) = cx.node.replication().is_committed(anchor, id) else {
            return Status::NotServing;
        };
        out.commit_waits.extend(waits);
        Status::Decided(if is_committed { Cut::COMMIT } else { Cut::ABORT })
    }

    /// Writes the commit record of an anchored round. The participant ends once the record is known to be committed.
    fn record(&mut self, cx: &RoundContext<'_>, id: RoundId, anchor: Anchor, out: &mut ReplyBuffer) -> Status {
        let mut trial = self.ballot;
        trial.commit(Cut::COMMIT);
        if trial.vote != Vote::Decided(Cut::COMMIT) || (self.held.is_none() && id.lane.node != cx.view.me) {
            return Status::Decided(Cut::ABORT);
        }

        // The coordinator asks only once, so a round whose record is not written now has aborted.
        let Ok(waits) = cx.node.replication().log_commit(anchor, id) else { return Status::Decided(Cut::ABORT) };
        out.commit_waits.extend(waits);
        Status::Decided(Cut::COMMIT)
    }

    /// Ends the participant if the outcome is known, and appends the replies of its deferred calls.
    pub fn end(&mut self, cx: &RoundContext<'_>, out: &mut ReplyBuffer) -> Status {
        if let Some((status, replies)) = self.unclaimed.take() {
            out.append_reply(&replies);
            return status;
        }

        if let Vote::Decided(cut) = self.ballot.vote
            && let Some(held) = self.held.take_if(|held| held.participant.end(cx, cut, true, out))
        {
            debug_assert!(held.participant.claim.is_released(), "an ended participant holds no locks");

            out.commit_waits.extend(&held.participant.commit_waits);
            if held.participant.has_ended_intact {
                return Status::Ended(cut);
            }
        }
        self.ballot.status()
    }
}

impl RemoteParticipant {
    fn new(cx: &RoundContext<'_>, step: &Step<'_>) -> Box<RemoteParticipant> {
        let is_brief = matches!(step.locking, Locking::Try | Locking::Prefix);
        let mut participant = Participant::new(cx, if is_brief { Holder::Brief } else { Holder::Round });
        participant.is_remote = true;
        // The coordinator may retry after this node fails, so a new primary must be able to undo its changes.
        if step.timing == Timing::Tentative {
            let logged = participant.log_as(cx, step.id, step.deciders.anchor());
            debug_assert!(logged.is_ok(), "a new participant has nothing to log");
        }

        let deciders = step.deciders.clone();
        let probe_timeout = step.probe_timeout;
        let had_lease = cx.node.has_lease(cx.now);
        Box::new(RemoteParticipant {
            participant,
            deciders,
            probe_timeout,
            began: cx.now,
            had_lease,
            is_ready: false,
            is_watched: false,
        })
    }
}
