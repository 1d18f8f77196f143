//! Drives one round whose calls are known in advance: lock, run, commit and end.
//!
//! A lone request and the runs of pipelines both use it. They differ in what they do with the replies and after an abort.

use super::coordinator::{Part, Round};
use super::plan::Plan;
use super::retry::Retries;
use super::tasks::RoundContext;
use dcache_protocol::PartitionId;
use dcache_protocol::peer::DataHeader;
use dcache_replication::commit::Cut;
use dcache_replication::commit::message::{Locking, Timing};
use dcache_state::locks::Holder;

pub(super) struct Attempt {
    pub round: Round,
    pub header: DataHeader,
    pub plan: Plan,
    pub mode: (Locking, Timing),
    /// The slots to queue for before any call runs, so that a TTL that is set on one node does not run out while the
    /// round waits on the next. Empty once they are held, or if the calls take their own locks.
    pub locks: Vec<Part>,
}

impl Attempt {
    /// Opens a round that defers its calls until the commit.
    pub fn new(cx: &RoundContext<'_>, header: DataHeader, plan: Plan, locking: Locking, retries: &Retries) -> Attempt {
        let holder = if locking == Locking::Ordered { Holder::Round } else { Holder::Brief };
        let round = Round::new(cx, holder, retries.probe_timeout(cx));

        Attempt { round, header, plan, mode: (locking, Timing::Deferred), locks: Vec::new() }
    }

    /// Makes the calls run at once, with undo data.
    pub fn make_tentative(&mut self, cx: &RoundContext<'_>, anchor: Option<PartitionId>, writes: bool) {
        debug_assert!(self.mode.0 != Locking::Prefix, "tentative calls cannot be cut");

        self.mode.1 = Timing::Tentative;
        match anchor {
            Some(partition) => self.round.anchor_in(cx, partition),
            None if writes => self.round.log_undo(cx),
            None => {}
        }
    }

    pub fn is_tentative(&self) -> bool {
        self.mode.1 == Timing::Tentative
    }

    /// Queues for [`Attempt::locks`]. Returns whether it has got them, once, when the wait ends.
    pub fn poll_locks(&mut self, cx: &RoundContext<'_>) -> Option<bool> {
        if self.locks.is_empty() || !self.round.poll_prepare(cx, self.header, self.mode, &mut self.locks) {
            return None;
        }

        self.locks.clear();
        self.mode.0 = Locking::Try;

        let has_locks = self.round.abort_cause.is_none();
        if !has_locks {
            self.round.finish(cx, Cut::ABORT);
        }
        Some(has_locks)
    }

    /// Sends the calls. Returns `true` once every node has replied, and the caller must then finish the round.
    pub fn poll_calls(&mut self, cx: &RoundContext<'_>) -> bool {
        let is_due = self.round.is_open() && self.locks.is_empty();
        is_due && self.round.poll_prepare(cx, self.header, self.mode, &mut self.plan.parts)
    }

    /// Makes the parts hold the replies to the calls, once the round has ended.
    pub fn collect_replies(&mut self, cx: &RoundContext<'_>) {
        if !self.is_tentative() {
            self.round.take_deferred(cx, &mut self.plan.parts);
        }
    }
}
