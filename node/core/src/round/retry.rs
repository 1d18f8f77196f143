//! The reasons why an attempt fails, and the policy for the next one.

use super::tasks::RoundContext;
use super::{PROBE_TIMEOUT, RETRY_INTERVAL};
use crate::job::Job;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_replication::commit::message::{Response, Status};
use dcache_state::locks::Denial;
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

/// The reason why a round was aborted. Nothing has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AbortCause {
    Conflict,
    /// The node is not serving one of the keys at the moment.
    NotServing(NodeId),
    Unanswered(NodeId, ForwardError),
    /// A participant timed out waiting for this node.
    Abandoned,
    /// A watched key has changed.
    Changed,
    /// The request cannot run with undo data, or the units of a pipeline cannot run together.
    CannotUndo,
    /// The request fails with this error.
    Failed(WireError),
}

impl AbortCause {
    /// Returns whether a node may have failed while it ran the round's calls.
    pub fn may_be_crash(&self) -> bool {
        matches!(
            self,
            AbortCause::Abandoned | AbortCause::Unanswered(_, ForwardError::LinkLost | ForwardError::TimedOut)
        )
    }

    /// Returns the reason why a node did not accept a message, or `None` if it did.
    pub fn of(node: NodeId, result: &Result<Response, ForwardError>) -> Option<AbortCause> {
        let response = match result {
            Ok(response) => response,
            Err(error) => return Some(AbortCause::Unanswered(node, *error)),
        };
        Some(match response.status {
            Status::Ran(_) | Status::Ready(_) => return None,
            Status::Conflict => AbortCause::Conflict,
            Status::NotServing => AbortCause::NotServing(node),
            Status::Changed => AbortCause::Changed,
            Status::TooLarge => AbortCause::CannotUndo,
            Status::Failed => AbortCause::Failed(WireError::Other(String::from_utf8_lossy(&response.replies).into())),
            Status::Open | Status::Promised | Status::Decided(_) | Status::Ended(_) => AbortCause::Abandoned,
        })
    }
}

/// Returns the error for an aborted request that is not repeated, because it may have made a node fail.
pub(crate) fn not_repeated() -> WireError {
    let reason = "Hash slot not served: a node did not reply, and the request changed nothing";
    WireError::ClusterDown { reason: reason.into() }
}

/// Fails if another node has forwarded `job`, and its link has closed or this node may have been marked down since. The
/// client may then have given up on it, so another attempt could overtake the client's later writes.
pub(crate) fn check_still_awaited(cx: &RoundContext<'_>, job: &Job) -> Result<(), WireError> {
    let may_be_down = || cx.view.has_replicas() && !cx.node.has_lease(cx.now) && !cx.view.allows_minority_writes();
    let is_given_up = job.request().is_of_peer && (job.is_abandoned() || may_be_down());

    if is_given_up { Err(WireError::NotServing) } else { Ok(()) }
}

/// The history of a request's attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retries {
    /// Time of the first abort.
    since: Option<Duration>,
    pub conflicts: u32,
    timeouts: u32,
    not_before: Duration,
}

impl Retries {
    /// Returns how long the next attempt waits for a silent node. It doubles after each timeout, so that a slow cluster
    /// makes progress.
    pub fn probe_timeout(&self, cx: &RoundContext<'_>) -> Duration {
        cx.node.failure_timeout().scale(PROBE_TIMEOUT) * (1 << self.timeouts.min(6))
    }

    /// Records a failed attempt. Returns the error for the client if there will be no other.
    pub fn note(&mut self, cx: &RoundContext<'_>, abort_cause: AbortCause) -> Result<(), WireError> {
        match abort_cause {
            AbortCause::Conflict => self.conflicts += 1,
            AbortCause::Abandoned | AbortCause::Unanswered(_, ForwardError::TimedOut) => self.timeouts += 1,
            AbortCause::NotServing(_) | AbortCause::Unanswered(..) => self.not_before = cx.now + RETRY_INTERVAL,
            AbortCause::Changed | AbortCause::CannotUndo | AbortCause::Failed(_) => {}
        }
        self.check(cx, abort_cause)?;
        cx.node.stats().worker(cx.thread).round_retries.add(1);
        Ok(())
    }

    pub fn is_due(&self, cx: &RoundContext<'_>) -> bool {
        cx.now >= self.not_before
    }

    /// Returns whether an attempt on `nodes` may start, which it may not while one of them is silent.
    pub fn may_start(
        &mut self,
        cx: &RoundContext<'_>,
        mut nodes: impl Iterator<Item = NodeId>,
    ) -> Result<bool, WireError> {
        match nodes.find(|node| *node != cx.view.me && cx.node.rounds.pings.is_silent(cx, *node)) {
            Some(node) => self.check(cx, AbortCause::Unanswered(node, ForwardError::TimedOut)).map(|()| false),
            None => Ok(true),
        }
    }

    fn check(&mut self, cx: &RoundContext<'_>, abort_cause: AbortCause) -> Result<(), WireError> {
        let waited = cx.since(*self.since.get_or_insert(cx.now));
        let has_time = !cx.node.busy_nodes().has_timed_out(None, waited, cx.node.failure_timeout().gateway_retry());

        let explain = |node, error| crate::gateway::explain(cx.view, Some(node), error, false);
        Err(match abort_cause {
            AbortCause::Failed(error) => error,
            AbortCause::Unanswered(node, ForwardError::Overloaded) => explain(node, ForwardError::Overloaded),
            // Without replicas, no other node will take over.
            AbortCause::Unanswered(node, ForwardError::Unreachable) if !cx.view.has_replicas() => {
                explain(node, ForwardError::Unreachable)
            }
            _ if has_time => return Ok(()),
            _ if cx.view.has_replicas() && !cx.node.has_lease(cx.now) => {
                WireError::Other(WireError::NoLease.to_string())
            }
            AbortCause::NotServing(node) | AbortCause::Unanswered(node, ForwardError::NotOwner) => {
                explain(node, ForwardError::NotOwner)
            }
            AbortCause::Unanswered(node, _) => explain(node, ForwardError::Unreachable),
            _ => Denial::TimedOut.into(),
        })
    }
}
