//! Rounds: requests that take effect at one instant on several nodes. `node/ROUNDS.md` describes the protocol.
//!
//! ```text
//! pipeline.rs   atomic.rs   script/attempt.rs    what to run, and when to retry
//!     └ attempt.rs ┘             │               lock, run, commit and end, if the calls are known
//!          └── coordinator.rs ───┘               prepare, collect the votes, decide
//!                    │ commit/message.rs
//!                 serve.rs ─ recovery.rs         a node's participants; ending them without the coordinator
//!              participant.rs                    locks, deferred calls and undo data
//! ```
//!
//! A round is driven by a task on a worker (`tasks.rs`), so it finishes even if its client disconnects.

pub(crate) mod atomic;
mod attempt;
mod calls;
pub(crate) mod compose;
pub(crate) mod coordinator;
mod event_order;
mod inquiry;
pub(crate) mod participant;
pub(crate) mod pipeline;
pub(crate) mod plan;
mod recovery;
mod relay;
pub(crate) mod retry;
mod samples;
mod scratch;
pub(crate) mod scripts;
pub(crate) mod serve;
mod shutdown;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;
mod transfer;

pub use tasks::RemoteCall;

use crate::node::Node;
use dcache_replication::commit::Lanes;
use parking_lot::Mutex;
use std::time::Duration;

/// Time after which a node that is being waited for is asked whether it is alive.
const PROBE_AFTER: Duration = Duration::from_millis(25);

/// Time for which such a question may go unanswered, at the default failure timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// Delay before a message or an attempt is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The state of all rounds on one node.
pub(crate) struct Rounds {
    executors: Box<[tasks::Executor]>,
    /// The lanes of the rounds that this node coordinates.
    lanes: Mutex<Lanes>,
    ledger: serve::Ledger,
    recovery: Mutex<recovery::Recovery>,
    pings: inquiry::Pings,
    relays: relay::Relays,
    queues: pipeline::Queues,
    hot_slot: pipeline::HotSlot,
    /// One reference for each read that holds large partial replies, and this one.
    large_reads: std::sync::Arc<()>,
}

impl std::fmt::Debug for Rounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rounds").field("lanes", &self.lanes).finish_non_exhaustive()
    }
}

impl Rounds {
    pub fn new(workers: usize) -> Rounds {
        let executors = (0..workers.max(1)).map(|_| tasks::Executor::default()).collect();

        Rounds {
            executors,
            lanes: Mutex::default(),
            ledger: serve::Ledger::default(),
            recovery: Mutex::default(),
            pings: inquiry::Pings::default(),
            relays: relay::Relays::default(),
            queues: pipeline::Queues::new(workers.max(1)),
            hot_slot: pipeline::HotSlot::default(),
            large_reads: Default::default(),
        }
    }
}

impl Node {
    /// Returns whether any request holds or awaits a lock on this node.
    pub fn has_locks(&self) -> bool {
        self.locks.are_used()
    }

    /// Lets a worker's rounds check their timeouts. [`Node::maintain`] includes this.
    pub fn maintain_rounds(&self, worker: usize) {
        if worker == 0 {
            self.recover_rounds();
        }
        if self.rounds.executor(worker).wake_all() || self.has_locks() {
            self.mark_active();
        }
    }
}
