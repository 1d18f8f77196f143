//! Errors of writes that are not atomic across nodes: flushes, `INVALIDATE KEY` and memcached's `gat`.
//!
//! Most errors promise that the request was not applied. That is untrue once one node has run its part of such a write,
//! so any later error gets a suffix, whether it comes from this node or from another.

use super::{Origin, PendingReply, ReplyPlan};
use dcache_replication::reply_buffer::ReplyBuffer;

const SUFFIX: &[u8] = b"; the command may have run on other nodes\r\n";

/// The end of every error that already reports a partial run.
const REPORTED: &[u8] = b" other nodes";

impl PendingReply {
    /// Records whether a part of this write may have run.
    pub(super) fn note_partial_run(&mut self) {
        debug_assert!(self.origin.command.is_write(), "a read has no effect to report");

        self.origin.is_partial |= self.plan.may_have_run_in_part();
    }
}

impl ReplyPlan {
    fn may_have_run_in_part(&self) -> bool {
        match self {
            // A retry can run one fragment and then fail on the next, so the replies do not decide this.
            ReplyPlan::Split { fragments, .. } => fragments.len() > 1,
            ReplyPlan::InOrder(responses) => responses.is_split(),
            ReplyPlan::Invalidate(rounds) => rounds.deletion().is_some_and(ReplyPlan::may_have_run_in_part),
            _ => false,
        }
    }
}

impl Origin {
    /// Appends the suffix to the reply at `out[start..]` if it is an error. A longer memcached response that starts with
    /// an error already has a result for each key.
    #[cold]
    pub(super) fn report_partial_run(&self, out: &mut ReplyBuffer, start: usize) {
        debug_assert!(self.is_partial, "any other request keeps its error");

        let reply = out[start..].trim_ascii_end();
        let is_error = reply.starts_with(self.error_prefix()) && !reply.contains(&b'\n');
        if is_error && !reply.ends_with(REPORTED) {
            let end = start + reply.len();
            out.truncate(end);
            out.extend_from_slice(SUFFIX);
        }
    }
}
