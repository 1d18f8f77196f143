//! Ends a node's open rounds before it leaves its cluster and writes its final files.
//!
//! ```text
//!  refuse new claims ─► open rounds finish ─► the rest is made to abort ─► give up
//!                       up to 2 s             up to 1 s
//! ```
//!
//! The node must keep serving its partitions and its peer links meanwhile: an outcome arrives over a link, and only a
//! primary can apply it. Single-key commands continue, and so do the rounds that the node coordinates without owning a
//! key. If a strong round is still open at the end, the final files undo it (`replication/saving.rs`).

use super::Node;
use std::time::Duration;

/// Time for which open rounds may run on.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Additional time in which the remaining participants can learn their outcome.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// Refuses all further requests that need locks on this node, and ends those in progress. Call it every few
    /// milliseconds until it returns `true`, which it does at the latest 3 s after the first call.
    pub fn end_rounds(&self) -> bool {
        let now = self.now();
        let waited = now.saturating_sub(self.locks.close(now));
        if waited >= FINISH_TIMEOUT {
            self.rounds.promise_all();
            self.scripts.stop_all();
        }

        // A participant logs its end before it releases its locks, so the locks are checked first.
        let has_ended = !self.has_locks() && self.replication.are_rounds_settled();
        has_ended || waited >= FINISH_TIMEOUT + ABORT_TIMEOUT
    }
}
