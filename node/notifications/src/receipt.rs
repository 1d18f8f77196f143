//! Receipts, with which a reply waits until other nodes have acknowledged a message or a subscription.
//!
//! The state of each awaited peer holds a reference to the receipt, and drops it when the wait for that peer is over. The
//! last reference reports the outcome.

use parking_lot::Mutex;
use std::sync::Arc;

/// The acknowledgements that one request waits for.
#[derive(Default)]
pub struct Receipt {
    /// LOCK: a leaf lock.
    state: Mutex<ReceiptState>,
}

/// The result of waiting for a [`Receipt`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    /// Number of clients that the other nodes have reached.
    pub count: usize,
    /// Whether a listener may have missed something without being disconnected.
    pub has_failed: bool,
}

/// A receipt that the reply to a client's request waits for.
#[derive(Debug)]
pub struct Awaited {
    /// The kind of request that waits.
    pub purpose: Purpose,
    /// The confirmations that it waits for.
    pub receipt: Arc<Receipt>,
}

/// The request that waits for a [`Receipt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A message whose reply counts the subscribers of all nodes.
    CountedMessage,
    /// A message whose reply counts only local subscribers.
    Message,
    /// A new subscription.
    Subscription,
    /// The start of client tracking.
    Tracking,
    /// Tracking with a redirect to a client of another node, which counts 1 if that client exists.
    Redirect,
}

#[derive(Default)]
struct ReceiptState {
    outcome: Outcome,
    on_end: Option<Box<dyn FnOnce(Outcome) + Send>>,
}

impl Receipt {
    /// Calls `on_end` once no peer is awaited any more. It can run on any thread and under the lock of the peers, so it
    /// may take only leaf locks.
    pub fn then(self: Arc<Receipt>, on_end: impl FnOnce(Outcome) + Send + 'static) {
        let previous = self.state.lock().on_end.replace(Box::new(on_end));
        debug_assert!(previous.is_none(), "a receipt has one recipient");
    }

    pub(super) fn add(&self, count: usize) {
        self.state.lock().outcome.count += count;
    }

    pub(super) fn fail(&self) {
        self.state.lock().outcome.has_failed = true;
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        if let Some(on_end) = state.on_end.take() {
            on_end(state.outcome);
        }
    }
}

impl std::fmt::Debug for Receipt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Receipt").finish_non_exhaustive()
    }
}
