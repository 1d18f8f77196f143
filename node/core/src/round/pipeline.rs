//! Runs consecutive single-key requests of one client with one message per node.
//!
//! Reads, and writes for a single node, are sent as batches. Writes for several nodes must take effect in the order
//! sent, so they form a round: each owner reserves as many of its requests as it can without waiting, and the round
//! commits those before the first one that was not reserved. `session/pipeline.rs` runs the rest.

use super::coordinator::{Part, Round, poll_batches};
use super::retry::Retries;
use super::tasks::{RoundContext, Task};
use crate::commit::Cut;
use crate::commit::message::{Locking, Response, Status, Timing, calls_in};
use crate::intent::Holder;
use crate::job::{Job, JobState};
use crate::sub_request::ForwardError;
use dcache_protocol::peer::DataHeader;
use std::sync::Arc;

/// The results of pipelined requests.
#[derive(Debug)]
pub(crate) struct PipelineReplies {
    /// Each node's calls, and the replies to the leading ones.
    pub parts: Vec<Part>,
    /// A call without a reply may have run if it is before this cut, and has not run otherwise.
    pub attempted: Cut,
}

/// The task for some pipelined requests.
pub(crate) struct Pipeline {
    job: Arc<Job>,
    header: DataHeader,
    parts: Vec<Part>,
    needs_round: bool,
    round: Option<Box<Round>>,
    cut: Cut,
}

impl Pipeline {
    pub fn new(job: Arc<Job>, header: DataHeader, parts: Vec<Part>, needs_round: bool) -> Pipeline {
        Pipeline { job, header, parts, needs_round, round: None, cut: Cut::ABORT }
    }

    /// Returns [`PipelineReplies::attempted`] once the replies are in the parts.
    fn advance(&mut self, cx: &RoundContext<'_>) -> Option<Cut> {
        if !self.needs_round {
            poll_batches(cx, self.header, &mut self.parts).then_some(())?;
            let is_lost =
                |part: &Part| matches!(part.result, Some(Err(ForwardError::LinkLost | ForwardError::TimedOut)));
            return Some(if self.parts.iter().any(is_lost) { Cut::COMMIT } else { Cut::ABORT });
        }

        let mut first = Retries::default();
        if self.round.is_none() && first.may_start(cx, self.parts.iter().map(|part| part.node)) != Ok(true) {
            return Some(Cut::ABORT);
        }
        let round = self
            .round
            .get_or_insert_with(|| Box::new(Round::new(cx.node, Holder::Brief, cx.now, first.probe_timeout(cx))));

        if round.is_open() {
            round.poll_prepare(cx, self.header, (Locking::Prefix, Timing::Deferred), &mut self.parts).then_some(())?;
            let reserved = |part: &Part| match part.result {
                Some(Ok(Response { status: Status::Ready(cut), .. })) => cut.0,
                _ => calls_in(&part.work.calls).next().map_or(0, |call| call.index),
            };
            self.cut = Cut(self.parts.iter().map(reserved).min().unwrap_or(0));
            round.finish(cx, self.cut);
        }

        let attempted = match round.poll_end(cx) {
            None if !round.is_overdue(cx) => return None,
            Some(Cut::ABORT) if round.doubt.is_none() => Cut::ABORT,
            _ => self.cut,
        };
        round.take_deferred(cx, &mut self.parts);
        self.round.take()?.detach(cx);
        Some(attempted)
    }
}

impl Task for Pipeline {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let Some(attempted) = self.advance(cx) else { return false };
        self.job.complete(JobState::Pipelined(PipelineReplies { parts: std::mem::take(&mut self.parts), attempted }));
        true
    }
}
