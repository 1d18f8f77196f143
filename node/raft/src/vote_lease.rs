//! Tracks the last time at which a majority may have confirmed a leader.
//!
//! A new leader needs this time to know when the leases granted by its predecessors expire. A voter needs it to avoid
//! electing another leader too soon.
//!
//! Any majority that confirmed an earlier leader shares at least one voter with the majority that elects a new one.
//! Each voter reports with its vote how long ago it last confirmed a leader. The most recent of these times is
//! therefore no earlier than any previous confirmation, or any node heartbeat that such a confirmation acknowledged.
//!
//! A voter refuses to vote for a while after it has confirmed a leader or restarted. This replaces openraft's rule,
//! which would last for the whole failure timeout, even after a restart or the leader's graceful shutdown.

use super::ELECTION;
use dcache_cluster::mutant::{Rule, is_broken};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;

/// The allowance for clock drift between two nodes, in parts per thousand, including a safety margin.
const DRIFT_PER_MILLE: u32 = 50;

/// One voter's record of leader confirmations.
#[derive(Debug, Default)]
pub struct VoteLease {
    /// Held for reading while handling an append from the leader, and for writing while voting or starting a
    /// confirmation.
    lock: RwLock<()>,
    known: Mutex<KnownVotes>,
}

#[derive(Debug, Default)]
struct KnownVotes {
    /// The last time this node confirmed a leader, including itself.
    confirmed_at: Option<Instant>,
    /// The term of the latest votes for this node, and the most recent time at which any of those voters confirmed a
    /// leader.
    votes: Option<(u64, Instant)>,
}

impl VoteLease {
    /// Creates the record. After a restart, it assumes that the voter confirmed a leader just now.
    pub fn new(is_restart: bool) -> VoteLease {
        let known = KnownVotes { confirmed_at: is_restart.then(Instant::now), votes: None };
        VoteLease { lock: RwLock::default(), known: Mutex::new(known) }
    }

    /// Records that this node, as leader, is about to confirm its leadership with a quorum.
    pub async fn begin_confirmation(&self) {
        let _alone = self.lock.write().await;
        self.note_confirmed();
    }

    /// Returns a guard to hold while handling an append from the leader. Call [`VoteLease::note_confirmed`] before
    /// dropping it.
    pub async fn leader_guard(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read().await
    }

    pub fn note_confirmed(&self) {
        self.known.lock().confirmed_at = Some(Instant::now());
    }

    /// Returns `true` if this voter has confirmed no leader for longer than `period`.
    pub fn has_been_quiet(&self, period: Duration) -> bool {
        self.known.lock().confirmed_at.is_none_or(|at| at.elapsed() > period)
    }

    /// Returns a guard to hold while voting, and the time since this node last confirmed a leader. Returns `None` if
    /// that confirmation is too recent to allow a vote.
    pub async fn vote(&self) -> Option<(RwLockWriteGuard<'_, ()>, Option<Duration>)> {
        let alone = self.lock.write().await;
        let quiet = self.known.lock().confirmed_at.map(|at| at.elapsed());
        quiet.is_none_or(|quiet| quiet > ELECTION.1).then_some((alone, quiet))
    }

    /// Records a vote for this node in `term`. `quiet` is the time since the voter last confirmed a leader, or `None`
    /// if it never has.
    pub fn note_vote(&self, term: u64, quiet: Option<Duration>) {
        let Some(quiet) = quiet.filter(|_| !is_broken(Rule::VotesCarryConfirmations)) else { return };
        let now = Instant::now();
        let at = now.checked_sub(quiet - quiet * DRIFT_PER_MILLE / 1000).unwrap_or(now);
        let mut known = self.known.lock();
        known.votes = match known.votes {
            Some((last, newest)) if last == term => Some((term, newest.max(at))),
            _ => Some((term, at)),
        };
    }

    /// Returns a lower bound on the time since a majority last confirmed a leader, or `None` if none ever was. Call
    /// this right after this node is elected in `term`.
    pub fn quiet(&self, term: u64) -> Option<Duration> {
        let known = self.known.lock();
        let of_others = known.votes.filter(|(of, _)| *of == term).map(|(_, at)| at);
        known.confirmed_at.max(of_others).map(|at| at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[tokio::test(start_paused = true)]
    async fn voter_refuses_votes_after_recent_confirmation() {
        for is_restart in [true, false] {
            let vote_lease = VoteLease::new(is_restart);
            if !is_restart {
                assert!(
                    vote_lease.vote().await.is_some_and(|(_, quiet)| quiet.is_none()),
                    "no leader was ever confirmed"
                );
                vote_lease.begin_confirmation().await;
            }
            assert!(vote_lease.vote().await.is_none());
            tokio::time::advance(ELECTION.1).await;
            assert!(vote_lease.vote().await.is_none());
            tokio::time::advance(ms(1)).await;
            let (turn, quiet) = vote_lease.vote().await.expect("the last confirmation is old enough");
            assert_eq!(quiet, Some(ELECTION.1 + ms(1)));
            let confirms = tokio::time::timeout(ms(1), vote_lease.begin_confirmation());
            assert!(confirms.await.is_err(), "a confirmation must not start during a vote");
            drop(turn);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_period_starts_at_latest_voter_confirmation() {
        let vote_lease = VoteLease::default();
        assert_eq!(vote_lease.quiet(7), None, "first election");
        vote_lease.note_confirmed();
        tokio::time::advance(ms(1000)).await;
        assert_eq!(vote_lease.quiet(7), Some(ms(1000)));
        vote_lease.note_vote(6, Some(ms(1)));
        vote_lease.note_vote(7, Some(ms(900)));
        vote_lease.note_vote(7, None);
        assert_eq!(vote_lease.quiet(7), Some(ms(855)), "allows for clock drift");
        vote_lease.note_vote(7, Some(ms(800)));
        vote_lease.note_vote(7, Some(ms(990)));
        assert_eq!(vote_lease.quiet(7), Some(ms(760)));
    }
}
