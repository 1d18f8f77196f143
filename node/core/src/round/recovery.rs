//! Finishes the rounds whose coordinator or former primary cannot, and forgets old outcomes.

use super::PROBE_AFTER;
use super::inquiry::Inquiry;
use super::serve::Lane;
use super::tasks::{RemoteCall, RoundContext, Task};
use crate::node::Node;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{PartitionId, SLOTS};
use dcache_replication::commit::message::{Message, Status};
use dcache_replication::commit::{Anchor, Cut, Deciders, RoundId, Vote};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_replication::round_records::CommitCleanup;
use dcache_replication::undo::Ending;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time between probes, so that a coordinator that has crashed is noticed soon even if it may be slow.
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Outcomes are kept for this long, and for as long as a partition was unavailable within that time.
const OUTCOME_RETENTION: Duration = Duration::from_secs(3600);

const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Recovery {
    /// The inherited rounds that have a task.
    inherited: BTreeSet<(PartitionId, RoundId)>,
    cleaned_at: Duration,
    commit_cleanup: Option<CommitCleanup>,
    /// The last time at which a partition was found unavailable.
    degraded_at: Duration,
}

impl Node {
    /// Starts a task for each inherited round, and for each participant whose coordinator has gone quiet.
    pub(super) fn recover_rounds(&self) {
        let now = self.now();
        let mut recovery = self.rounds.recovery.lock();

        self.adopt_inherited_rounds(&mut recovery);
        if self.has_locks() {
            self.watch_quiet_coordinators(now);
        }

        recovery.commit_cleanup = recovery.commit_cleanup.and_then(|pass| self.replication().forget_commits(pass, now));
        if now >= recovery.cleaned_at + CLEANUP_INTERVAL {
            self.forget_old_outcomes(&mut recovery, now);
        }
    }

    fn adopt_inherited_rounds(&self, recovery: &mut Recovery) {
        for (partition, id, anchor) in self.replication().inherited_rounds() {
            if recovery.inherited.insert((partition, id)) {
                self.rounds.spawn(0, Inherited { partition, id, anchor, inquiry: None });
            }
        }
    }

    fn watch_quiet_coordinators(&self, now: Duration) {
        let rounds = &self.rounds;
        for (lane_id, shared) in rounds.ledger.0.read().iter() {
            let Some(mut lane) = shared.try_lock().filter(|lane| now >= lane.heard + PROBE_AFTER) else { continue };
            if lane.held.as_mut().is_some_and(|held| !std::mem::replace(&mut held.is_watched, true)) {
                let id = RoundId { lane: *lane_id, seq: lane.ballot.seq };
                let probed_at = lane.heard;
                rounds.spawn(0, Watch { lane: Arc::clone(shared), id, probe: None, probed_at, inquiry: None });
            }
        }
    }

    fn forget_old_outcomes(&self, recovery: &mut Recovery, now: Duration) {
        let rounds = &self.rounds;
        let view = self.view();
        if view.slots_served() < SLOTS || view.nodes().iter().any(|node| node.is_waited_for) {
            recovery.degraded_at = now;
        }
        recovery.cleaned_at = now;

        let before = now.checked_sub(OUTCOME_RETENTION).filter(|at| *at > recovery.degraded_at).unwrap_or_default();
        rounds.ledger.0.write().retain(|_, shared| {
            let Some(mut lane) = shared.try_lock().filter(|_| Arc::strong_count(shared) == 1) else { return true };
            if now > lane.heard + self.failure_timeout().gateway_retry() {
                lane.unclaimed = None;
            }
            lane.held.is_some() || lane.heard >= before
        });

        rounds.lanes.lock().forget_before(before);
        rounds.relays.forget_before(now.saturating_sub(CLEANUP_INTERVAL));
        recovery.commit_cleanup.get_or_insert(CommitCleanup::new(before));
    }
}

/// Checks on the coordinator of a participant, and asks the deciders if it does not answer.
struct Watch {
    lane: Arc<Mutex<Lane>>,
    id: RoundId,
    probe: Option<Arc<RemoteCall>>,
    probed_at: Duration,
    inquiry: Option<Inquiry>,
}

impl Task for Watch {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let Some(mut lane) = self.lane.try_lock() else { return false };
        let Lane { ballot, held: Some(held), heard, .. } = &mut *lane else { return true };
        if ballot.seq != self.id.seq {
            return true;
        }

        let last_sign = self.probed_at.max(*heard);
        // The longer a round has run, the more a needless abort costs.
        let probe_timeout = held.probe_timeout + last_sign.saturating_sub(held.began) / 4;
        match self.probe.as_ref().map(|probe| probe.take()) {
            Some(Some(result)) => {
                self.probe = None;
                match result.map(|response| response.status) {
                    Ok(Status::Open) => {}
                    Ok(Status::Decided(cut)) => ballot.learn(cut),
                    _ => ballot.promise(),
                }
            }
            Some(None)
                if cx.node.busy_nodes().has_timed_out(Some(self.id.lane.node), cx.since(last_sign), probe_timeout) =>
            {
                ballot.promise()
            }
            None if cx.since(last_sign) >= (probe_timeout / 2).clamp(PROBE_AFTER, PROBE_INTERVAL_MAX) => {
                self.probe = Some(cx.send(self.id.lane.node, &Message::Probe(self.id)));
                self.probed_at = cx.now;
            }
            _ => {}
        }

        // A coordinator that has been marked down may still reply, but its view is too old to ever learn the outcome.
        if cx.view.process_of(self.id.lane.node).is_none() {
            ballot.promise();
        }

        if ballot.vote == Vote::Promised {
            if !held.is_ready || is_broken(Rule::ParticipantsAskDeciders) {
                lane.abandon_participant(cx);
                return true;
            }
            let inquiry = self.inquiry.get_or_insert_with(|| Inquiry::new(cx, self.id, &held.deciders));
            if let Some(cut) = inquiry.poll(cx, |_| false) {
                ballot.learn(cut);
            }
        }

        let mut replies = ReplyBuffer::default();
        let status = lane.end(cx, &mut replies);
        lane.unclaimed = lane.held.is_none().then_some((status, replies));
        lane.held.is_none()
    }
}

/// Ends a round that an earlier primary left open in a partition. Without an anchor, its changes there are undone.
struct Inherited {
    partition: PartitionId,
    id: RoundId,
    anchor: Option<Anchor>,
    inquiry: Option<Inquiry>,
}

impl Task for Inherited {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let outcome = self.anchor.map_or(Some(Cut::ABORT), |anchor| {
            self.inquiry.get_or_insert_with(|| Inquiry::new(cx, self.id, &Deciders::Anchor(anchor))).poll(cx, |_| false)
        });
        let ending = match outcome {
            None => return false,
            Some(Cut::ABORT) if !is_broken(Rule::InheritedRoundsAreUndone) => Ending::Abort,
            Some(_) => Ending::Commit,
        };
        debug_assert!(ending == Ending::Abort || self.anchor.is_some(), "only an anchor commits an inherited round");
        debug_assert!(ending == Ending::Abort || outcome != Some(Cut::ABORT), "an inherited round obeys its anchor");

        // If this fails, the round stays in the log, and the next node to serve the partition starts again.
        let _ = cx.node.replicator().end_inherited_round(cx.view, self.partition, self.id, ending);
        cx.node.rounds.recovery.lock().inherited.remove(&(self.partition, self.id));
        true
    }
}
