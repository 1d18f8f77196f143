//! Replicas that cannot hold all the keys that must not be evicted.
//!
//! A node that is out of memory normally notices in time, and [declines](Replica::decline) the data. Its replica is then
//! merely behind: it acknowledges nothing more, and the primary removes it from the in-sync set.
//!
//! A replica that turns out to lack such keys is *incomplete*. It must never replace a complete one:
//!
//! ```text
//! replica:  reports that it has no data ─► leaves the in-sync set ─► is cleared by a full sync
//! primary:  does not serve ─► switches over to a complete replica, or serves what it has once none is left
//! ```

use super::{Body, Message, RESEND_AFTER, Replica, ReplicaData, ReplicaOutput, broken};
use std::time::Duration;

impl Replica {
    /// Records that the store may lack keys that must not be evicted.
    pub fn note_incomplete(&mut self) {
        self.is_incomplete = true;
        self.note_lossy();
    }

    /// Returns whether the store may lack keys that must not be evicted.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Handles a message whose data this node has no memory for, in place of [`Replica::receive`].
    ///
    /// The message is not acknowledged. A learner also gives up its outdated store, because the deletions that would
    /// make room may come after the entries that do not fit.
    pub fn decline(&mut self, message: &Message, out: &mut Vec<ReplicaOutput>) {
        let configuration = &self.configuration;
        let is_current = (message.generation, message.term) == (configuration.generation, configuration.term);
        let is_learner = configuration.up_to_date().all(|member| *member != self.me);
        if !is_current || !is_learner || self.holds_nothing() {
            return;
        }

        match message.body {
            // The store is kept until the primary starts a sync, which proves that no commit depends on it.
            Body::Append { .. } => self.note_incomplete(),
            Body::Chunk { index: 0, attempt, .. } if attempt == self.attempt && self.awaits_sync => self.clear(out),
            _ => {}
        }
    }

    /// Returns whether this primary is incomplete, and another member may not be.
    pub(super) fn must_step_down(&self) -> bool {
        debug_assert!(self.is_lossy || !self.is_incomplete, "an incomplete primary must not serve");

        self.is_incomplete && self.configuration.in_sync.len() > 1 && !broken!(self, IncompleteReplacesOthers)
    }

    /// Repeats the request for a full sync, because an idle primary sends nothing that could be rejected.
    pub(super) fn report_if_incomplete(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let is_due = self.proposed_at.is_none_or(|at| now.saturating_sub(at) >= RESEND_AFTER);
        if self.is_incomplete && !self.is_diverged && is_due {
            self.proposed_at = Some(now);
            self.request_replacement(out);
        }
    }

    /// Reports to the primary that this replica has no usable data.
    pub(super) fn request_replacement(&mut self, out: &mut Vec<ReplicaOutput>) {
        let Some(primary) = self.configuration.primary else { return };
        if matches!(self.data, ReplicaData::Some { .. }) {
            self.clear(out);
        }

        let request = self.behind_of(None);
        out.push(ReplicaOutput::Send(primary, self.message(request)));
    }
}
