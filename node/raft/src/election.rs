//! Election timer with pre-vote: a node starts an election only if the leader has been silent and a majority would vote
//! for it.
//!
//! An election starts a new term, which forces the leader to step down. A voter that was stalled or partitioned and
//! lacks entries would depose one leader after another without being able to win. The node therefore first asks the
//! other voters, which changes no state. A voter agrees if it
//! has not had contact with a leader either and has no entries that this node lacks. See D. Ongaro, "Consensus:
//! bridging theory and practice", 2014, section 9.6.
//!
//! The silence that starts an election scales with the failure timeout only while there is a leader to wait for. After
//! a start, during an election, and if the leader is shutting down, the default applies, so a raised failure timeout
//! does not slow down restarts. openraft's own timer is disabled, because its timeout cannot change. Leases do not
//! depend on either value: see `vote_lease.rs`.
//!
//! Leadership is never transferred, because a successor must wait for the vote lease. A leader that has announced its
//! shutdown is replaced as soon as the voters may vote again, so that the other nodes can renew their leases before
//! they expire.

use super::jitter::between;
use super::network::{self, LogMessage};
use super::vote_lease::VoteLease;
use super::{ELECTION, HEARTBEAT, LeaderContact, LogId, Raft, RaftId, Transport, Vote, quorum_silence};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::{FailureTimeout, NodeId, NodeRecord, NodeState, Share};
use dcache_timers as timers;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Poll interval once the leader has been silent for [`CALM_FOR`].
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Poll interval while the leader is in contact. Timer alignment adds up to 512 ms.
const STABLE_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Time for which a leader counts as in contact after its last message. Two heartbeat intervals allow for late
/// heartbeats.
const CALM_FOR: Duration = HEARTBEAT.saturating_mul(2);

/// The amount by which the election timeout is shorter if the leader is shutting down.
const HEAD_START: Duration = ELECTION.0.saturating_sub(POLL_INTERVAL);

/// One voter's failure detector for the leader.
#[derive(Clone)]
pub(super) struct LeaderDetector {
    pub raft: Raft,
    pub me: NodeId,
    pub last_contact: Arc<Mutex<LeaderContact>>,
    pub committed: watch::Receiver<Arc<Metadata>>,
    pub failure_timeout: FailureTimeout,
}

impl LeaderDetector {
    /// Returns `true` if this node would vote for a candidate whose log ends at `last`.
    pub fn would_vote(&self, vote_lease: &VoteLease, last: Option<LogId>) -> bool {
        let stickiness = self.timeout().raft_leader_stickiness();
        let leads = quorum_silence(&self.raft.metrics().borrow_watched()).is_some_and(|silence| silence < stickiness);
        let known = self.raft.data_metrics();
        let known = known.borrow_watched();
        !leads && vote_lease.has_been_quiet(stickiness) && last >= known.last_log
    }

    /// Returns the cluster's failure timeout if the current leader is expected to stay, and the default otherwise.
    fn timeout(&self) -> FailureTimeout {
        let leader = self.raft.metrics().borrow_watched().current_leader.map(NodeId);
        let is_active =
            |leader: &NodeId| *leader == self.me || self.last_contact.lock().is_some_and(|(node, _)| node == *leader);
        // A drained node exits as soon as its removal commits, possibly before the followers learn of the commit.
        let stays =
            |node: &NodeRecord| node.state == NodeState::Up && !node.is_stopping && node.share != Share::Drained;
        match leader.filter(is_active) {
            Some(leader) if self.committed.borrow().nodes.get(&leader).is_some_and(stays) => self.failure_timeout,
            _ => FailureTimeout::DEFAULT,
        }
    }

    /// Returns `true` if the current leader has announced its shutdown.
    fn is_leader_stopping(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader.map(NodeId);
        leader.is_some_and(|leader| self.committed.borrow().nodes.get(&leader).is_some_and(|node| node.is_stopping))
    }
}

pub(super) struct Election {
    pub detector: LeaderDetector,
    pub transport: Arc<dyn Transport>,
}

impl Election {
    /// Runs the election timer until the log stops. A node that has just started waits a full election timeout for a
    /// leader.
    pub async fn run(self) {
        let LeaderDetector { raft, me, last_contact, .. } = &self.detector;
        let mut since = Instant::now();
        let mut timeout = election_timeout();
        let mut known_vote = Vote::new(0, me.0);

        loop {
            let is_calm = last_contact.lock().is_some_and(|(_, at)| at.elapsed() < CALM_FOR)
                || raft.metrics().borrow_watched().state == ServerState::Leader;
            let due = match is_calm && !self.detector.is_leader_stopping() {
                true => timers::unhurried(Instant::now() + STABLE_POLL_INTERVAL),
                false => Instant::now() + POLL_INTERVAL,
            };
            sleep_until(due).await;
            if due.elapsed() >= ELECTION.0 {
                // The process was stalled, so messages from the leader may still be unread. Restart the timer.
                since = Instant::now();
            }

            let (state, vote, voters) = {
                let metrics = raft.metrics();
                let metrics = metrics.borrow_watched();
                if metrics.running_state.is_err() {
                    return;
                }
                (metrics.state, metrics.vote, metrics.membership_config.membership().get_joint_config().clone())
            };

            let is_voter = voters.iter().any(|config| config.contains(&me.0));
            if let Some((_, at)) = *last_contact.lock() {
                since = since.max(at);
            }
            // Restart the timer after a vote, to give the candidate as much time as a leader gets.
            let has_voted = std::mem::replace(&mut known_vote, vote) != vote;
            if state == ServerState::Leader || !is_voter || has_voted {
                since = Instant::now();
            }

            // Each election gets a new timeout. Otherwise a voter that drew a long one would lose every election and
            // keep it, and elections would slow down as such voters accumulate.
            let is_retry = timeout < ELECTION.1;
            if has_voted && !is_retry {
                timeout = election_timeout();
            }

            // The only voter has no leader to wait for.
            let is_alone = is_voter && state == ServerState::Follower && voters.iter().all(|config| config.len() == 1);
            let head_start = if !is_retry && self.detector.is_leader_stopping() { HEAD_START } else { Duration::ZERO };
            if since.elapsed() + head_start < self.detector.timeout().scale(timeout) && !is_alone {
                continue;
            }

            let would_win = self.would_win(&voters).await;
            // Another node may have been elected during the pre-vote. Do not depose it.
            let has_changed =
                raft.metrics().borrow_watched().vote != vote || last_contact.lock().is_some_and(|(_, at)| at > since);
            if would_win && !has_changed {
                // This fails only if the log has stopped, which the next iteration detects.
                let _ = raft.trigger().elect(false).await;
            }

            // Retry after a random delay, to break ties with other candidates.
            since = Instant::now();
            timeout = between(HEARTBEAT, ELECTION.1);
            if last_contact.lock().is_some_and(|(_, at)| at.elapsed() < ELECTION.0) {
                timeout = self::election_timeout();
            }
        }
    }

    async fn would_win(&self, voters: &[BTreeSet<RaftId>]) -> bool {
        let LeaderDetector { raft, me, failure_timeout, .. } = &self.detector;
        let last = raft.data_metrics().borrow_watched().last_log;
        let others: BTreeSet<RaftId> = voters.iter().flatten().copied().filter(|voter| *voter != me.0).collect();
        let mut calls: FuturesUnordered<_> = others
            .iter()
            .map(|voter| async move {
                let message = LogMessage::WouldVote { last };
                let would = network::call::<bool>(
                    &*self.transport,
                    NodeId(*voter),
                    message,
                    b"",
                    failure_timeout.raft_pre_vote(),
                )
                .await;
                would.unwrap_or(false).then_some(*voter)
            })
            .collect();

        let mut granted = BTreeSet::from([me.0]);
        let is_majority = |granted: &BTreeSet<RaftId>| {
            voters.iter().all(|config| config.intersection(granted).count() > config.len() / 2)
        };
        // Stop at a majority instead of waiting for stalled voters.
        while !is_majority(&granted) {
            match calls.next().await {
                Some(voter) => granted.extend(voter),
                None => return false,
            }
        }
        true
    }
}

/// Returns the time without a leader after which a voter starts a pre-vote. It is randomised so that voters do not all
/// start at once.
fn election_timeout() -> Duration {
    ELECTION.1 + between(ELECTION.0, ELECTION.1)
}
