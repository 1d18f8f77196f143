//! `XREADGROUP` on streams of several nodes, which must consume from all of them or from none.
//!
//! Entries are consumed only in a round, which this node coordinates. If the round finds none and the client may block,
//! each owner is sent a *probe*, which registers the waiter but changes nothing. A blocked client retries with probes
//! too, so an idle consumer takes no locks.
//!
//! ```text
//! round ─ empty ─► probe each owner ─ all empty ─► the client blocks
//!   ▲                │     ▲                              │
//!   └── has entries ─┘     └──────────── woken ───────────┘
//! ```

use super::{BlockingAttempt, Mode, NextAttempt, reads_streams};
use crate::gateway::{Origin, PendingReply, ReplyPlan};
use crate::job::{EncodedRequest, Job, JobState};
use crate::node::Node;
use crate::transaction::{with_args, with_request};
use dcache_commands::Command;
use dcache_keyspace::internal::XPROBE;
use dcache_keyspace::stream::read::has_block_option;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::View;
use std::time::Duration;

/// Returns whether the command is `XREADGROUP`.
pub(crate) fn is_probed(command: &Command) -> bool {
    reads_streams(command) && command.is_write()
}

/// Returns the probe for an encoded `XREADGROUP` request.
pub(crate) fn probe_of(request: &[u8]) -> Vec<u8> {
    let mut probe = Vec::new();
    with_args(request, |args| {
        let argv: Vec<&[u8]> = std::iter::once(XPROBE.as_bytes()).chain(args.iter().skip(1)).collect();
        encode_request(&argv, &mut probe);
    });
    probe
}

impl BlockingAttempt {
    /// Returns the pending reply that runs the whole request as a round.
    pub(super) fn start_round(self, node: &Node, view: &View, origin: Origin) -> Result<NextAttempt, WireError> {
        debug_assert!(self.found.is_empty(), "only the round consumes entries");

        let request = EncodedRequest::new(origin.header().context, self.request.clone());
        let job = with_request(&self.request, |command, args| Job::of(node, view, request, command, args));
        let job = job.ok_or(WireError::Syntax)?;

        let plan = ReplyPlan::Blocking(Box::new(BlockingAttempt { job: Some(job), ..self }));
        Ok(NextAttempt::Forward(PendingReply::new(origin, plan).with_barrier(Duration::ZERO)))
    }

    /// Resumes with the result of the round.
    pub(super) fn settle_round(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        result: JobState,
        out: &mut ReplyBuffer,
    ) -> Result<NextAttempt, WireError> {
        debug_assert_eq!(self.mode, Mode::Round);

        let may_block = self.blocked.is_some() && with_args(&self.request, has_block_option) == Some(true);
        match result {
            JobState::Finished(reply) if may_block && !self.has_found(origin, &reply.bytes) => {
                match self.plan(view, origin, true) {
                    Ok(()) => self.resume(node, view, origin, out),
                    Err(why) => self.not_now(node, origin, why),
                }
            }
            JobState::Finished(reply) => {
                out.extend_from_slice(&reply.bytes);
                out.commit_waits.extend(reply.commit_waits);
                Ok(NextAttempt::Done)
            }
            // Entries may have been consumed, as when the reply of a single owner is lost.
            JobState::Refused(WireError::NotConfirmed { .. }) if may_block => {
                if let Some(blocked) = &self.blocked {
                    blocked.hang_up();
                }
                Ok(NextAttempt::Done)
            }
            JobState::Refused(error) if is_transient(&error) => self.not_now(node, origin, error),
            JobState::Refused(error) => Err(error),
            JobState::Waiting | JobState::Pipelined(_) | JobState::OutOfOrder => {
                self.not_now(node, origin, WireError::NotServing)
            }
        }
    }
}

/// Returns whether a round that failed with `error` has had no effect, and may succeed later.
fn is_transient(error: &WireError) -> bool {
    use WireError::{ClusterDown, NoLease, NotServing, TryAgain};
    matches!(error, NotServing | NoLease | ClusterDown { .. } | TryAgain { .. })
}
