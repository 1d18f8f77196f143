//! Gives a composed command (`round/compose.rs`) access to the attempt in which it runs.

use super::execute::Execution;
use crate::node::room::KeyIn;
use crate::round::compose::Owners;
use crate::round::retry::AbortCause;
use crate::round::tasks::Confirmation;
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_state::sub_request::{ForwardError, SubRequest};

impl Owners for Execution<'_> {
    fn run_batch(&mut self, database: u16, requests: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, WireError> {
        self.run_all(database, requests)
    }

    fn call_nodes(&mut self, requests: &[SubRequest]) -> Result<Vec<Result<Vec<u8>, ForwardError>>, WireError> {
        self.carry(requests)
    }

    fn may_move_parts(&self) -> bool {
        let attempt = &*self.attempt;
        self.view.metadata.level >= ONE_SERVER && attempt.can_undo(self.job) && !attempt.history.is_exclusive
    }

    fn protect(&mut self, keys: [KeyIn<'_>; 2]) -> Result<(), WireError> {
        self.keep_undo_data();

        // A namespace with minority writes needs an anchor too, or a failover could keep half of a value.
        for key @ (database, name) in keys {
            if self.host.node.holders_of(self.view, key).count() > 1 {
                self.anchor_at(self.view.slot_in(database, name))?;
            }
        }
        Ok(())
    }

    fn await_replicas(&mut self) -> Result<(), WireError> {
        // The node then announces that it is busy, so a gateway that has forwarded the request keeps waiting.
        let node = &*self.host.node;
        if node.now() > self.job.submitted + node.failure_timeout().forward() / 4 {
            node.replication().transfers.note_part(node.now());
        }

        // The steps of other nodes have waited already.
        if self.attempt.round.anchor().is_none() || !self.attempt.round.local.has_changes() {
            return Ok(());
        }

        let mut confirmation = None;
        let is_confirmed = self.block_on(|attempt, cx| {
            let local = &mut attempt.round.local;
            if confirmation.is_none() && local.enlist(cx).is_err() {
                return Some(false);
            }
            confirmation.get_or_insert_with(|| Confirmation::new(cx, std::mem::take(&mut local.commit_waits))).poll(cx)
        })?;

        if is_confirmed { Ok(()) } else { Err(self.abort(AbortCause::Abandoned)) }
    }

    fn abort(&mut self, cause: AbortCause) -> WireError {
        self.attempt.round.abort_cause.get_or_insert(cause);
        WireError::NotServing
    }
}
