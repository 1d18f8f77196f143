//! The order in which blocked clients are served.
//!
//! A key's owner numbers its waiters as they arrive, which needs no agreement between clocks. When the key moves, the
//! waiters register again in any order. Their tokens therefore contain the time at which they blocked, and the new owner
//! sorts those that blocked before the move by their tokens:
//!
//! ```text
//! token: 0 1 │ entry time in milliseconds (46 bits) │ counter (16 bits)
//! ```

use super::Requester;
use dcache_protocol::NodeId;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The lowest token.
const FIRST_TOKEN: u64 = 1 << 62;
const COUNTER_BITS: u32 = 16;

/// A waiter's position in the queues of one node. Lower positions are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Arrival {
    token: u64,
    /// The node that issued the token, which makes the position unique.
    issuer: NodeId,
}

impl Arrival {
    pub const FIRST: Arrival = Arrival { token: 0, issuer: NodeId(0) };
    /// The position of a client that is not waiting yet.
    pub const LAST: Arrival = Arrival { token: u64::MAX, issuer: NodeId(u64::MAX) };

    pub fn new(token: u64, issuer: NodeId) -> Arrival {
        Arrival { token, issuer }
    }
}

/// The source of one node's tokens.
#[derive(Debug)]
pub(super) struct Arrivals {
    next: AtomicU64,
    /// The next token at the time of the last change of the view.
    changed_at: AtomicU64,
}

impl Default for Arrivals {
    fn default() -> Arrivals {
        Arrivals { next: AtomicU64::new(FIRST_TOKEN), changed_at: AtomicU64::new(FIRST_TOKEN) }
    }
}

impl Arrivals {
    /// Returns a token above all earlier ones.
    pub fn issue(&self, now_ms: u64) -> u64 {
        self.next.fetch_max(FIRST_TOKEN | now_ms << COUNTER_BITS, Relaxed);
        self.next.fetch_add(1, Relaxed)
    }

    /// Returns a position after those of all current waiters, and before or at those of later ones.
    pub fn end(&self) -> Arrival {
        Arrival { token: self.next.load(Relaxed), ..Arrival::FIRST }
    }

    /// Notes that keys may have moved to this node.
    pub fn view_changed(&self, now_ms: u64) {
        self.changed_at.store(self.issue(now_ms), Relaxed);
    }

    /// Returns the position of a requester that blocked before the last change of the view, or `None` for a newer one.
    pub fn restored(&self, requester: Requester) -> Option<Arrival> {
        let earlier = FIRST_TOKEN..self.changed_at.load(Relaxed);
        earlier.contains(&requester.token).then(|| Arrival::new(requester.token, requester.node))
    }
}
