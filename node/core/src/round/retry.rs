//! The reasons why an attempt fails, and the policy for the next one.

use super::tasks::Context;
use super::{PROBE_TIMEOUT, RETRY_INTERVAL};
use crate::commit::message::{Response, Status};
use crate::intent::Denial;
use crate::sub_request::ForwardError;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use std::time::Duration;

/// The reason why a round was aborted. Nothing has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Setback {
    Conflict,
    /// The node is not serving one of the keys at the moment.
    NotServing(NodeId),
    Unanswered(NodeId, ForwardError),
    /// A participant timed out waiting for this node.
    Abandoned,
    /// A watched key has changed.
    Changed,
    /// The request cannot run with undo data.
    CannotUndo,
    /// The request fails with this error.
    Failed(WireError),
}

impl Setback {
    /// Returns the reason why a node did not accept a message, or `None` if it did.
    pub fn of(node: NodeId, result: &Result<Response, ForwardError>) -> Option<Setback> {
        let response = match result {
            Ok(response) => response,
            Err(error) => return Some(Setback::Unanswered(node, *error)),
        };
        Some(match response.status {
            Status::Ran(_) | Status::Ready(_) => return None,
            Status::Conflict => Setback::Conflict,
            Status::NotServing => Setback::NotServing(node),
            Status::Changed => Setback::Changed,
            Status::TooLarge => Setback::CannotUndo,
            Status::Failed => Setback::Failed(WireError::Other(String::from_utf8_lossy(&response.replies).into())),
            Status::Open | Status::Promised | Status::Decided(_) | Status::Ended(_) => Setback::Abandoned,
        })
    }
}

/// The history of a request's attempts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retries {
    /// Time of the first setback.
    since: Option<Duration>,
    pub conflicts: u32,
    timeouts: u32,
    not_before: Duration,
}

impl Retries {
    /// Returns how long the next attempt waits for a silent node. It doubles after each timeout, so that a slow cluster
    /// makes progress.
    pub fn probe_timeout(&self, cx: &Context<'_>) -> Duration {
        cx.node.failure_timeout().scale(PROBE_TIMEOUT) * (1 << self.timeouts.min(6))
    }

    /// Records a failed attempt. Returns the error for the client if there will be no other.
    pub fn note(&mut self, cx: &Context<'_>, setback: Setback) -> Result<(), WireError> {
        match setback {
            Setback::Conflict => self.conflicts += 1,
            Setback::Abandoned | Setback::Unanswered(_, ForwardError::TimedOut) => self.timeouts += 1,
            Setback::NotServing(_) | Setback::Unanswered(..) => self.not_before = cx.now + RETRY_INTERVAL,
            Setback::Changed | Setback::CannotUndo | Setback::Failed(_) => {}
        }
        self.check(cx, setback)?;
        cx.node.stats().worker(cx.thread).round_retries.add(1);
        Ok(())
    }

    pub fn is_due(&self, cx: &Context<'_>) -> bool {
        cx.now >= self.not_before
    }

    /// Returns whether an attempt on `nodes` may start, which it may not while one of them is silent.
    pub fn may_start(&mut self, cx: &Context<'_>, mut nodes: impl Iterator<Item = NodeId>) -> Result<bool, WireError> {
        match nodes.find(|node| *node != cx.view.me && cx.node.rounds.pings.is_silent(cx, *node)) {
            Some(node) => self.check(cx, Setback::Unanswered(node, ForwardError::TimedOut)).map(|()| false),
            None => Ok(true),
        }
    }

    fn check(&mut self, cx: &Context<'_>, setback: Setback) -> Result<(), WireError> {
        let waited = cx.since(*self.since.get_or_insert(cx.now));
        let has_time = !cx.node.busy_nodes().has_timed_out(None, waited, cx.node.failure_timeout().gateway_retry());

        let explain = |node, error| crate::gateway::explain(cx.view, Some(node), error, false, false);
        Err(match setback {
            Setback::Failed(error) => error,
            Setback::Unanswered(node, ForwardError::Overloaded) => explain(node, ForwardError::Overloaded),
            // Without replicas, no other node will take over.
            Setback::Unanswered(node, ForwardError::Unreachable) if !cx.view.has_replicas() => {
                explain(node, ForwardError::Unreachable)
            }
            _ if has_time => return Ok(()),
            _ if cx.view.has_replicas() && !cx.node.has_lease(cx.now) => {
                WireError::Other(WireError::NoLease.to_string())
            }
            Setback::NotServing(node) | Setback::Unanswered(node, ForwardError::NotOwner) => {
                explain(node, ForwardError::NotOwner)
            }
            Setback::Unanswered(node, _) => explain(node, ForwardError::Unreachable),
            _ => Denial::TimedOut.into(),
        })
    }
}
