//! Cuts short the rounds of other coordinators when this node shuts down (`node/shutdown.rs`).

use super::Rounds;

impl Rounds {
    /// Promises not to commit any round that has a participant here. Its next step then aborts it; without one, the
    /// participant asks the deciders for the outcome.
    pub fn promise_all(&self) {
        for shared in self.ledger.0.read().values() {
            // The next call reaches a lane that is busy now.
            if let Some(mut lane) = shared.try_lock()
                && lane.held.is_some()
            {
                lane.ballot.promise();
            }
        }
    }
}
