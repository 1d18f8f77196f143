//! Tracks a client's outstanding requests and where they run. `session/order.rs` decides which requests may overtake
//! others.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A destination that runs requests in the order in which they were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderedTarget {
    Node(NodeId),
    /// The queue for one slot on this node.
    Slot(u16),
    /// All nodes. Used for invalidations, which take effect in the order in which they were issued.
    AllNodes,
    /// No single ordered destination: the requests run on several nodes, or on this node outside a slot queue.
    Several,
}

/// One client's outstanding requests.
#[derive(Debug, Default)]
pub(crate) struct RequestOrder {
    /// A copy of `requests.open` that can be read without the lock.
    open: AtomicUsize,
    requests: Mutex<OpenRequests>,
}

#[derive(Debug, Default)]
struct OpenRequests {
    open: usize,
    /// Number of outstanding requests that may write.
    writes: usize,
    /// The destination shared by all outstanding requests.
    place: Option<OrderedTarget>,
}

/// A guard for an outstanding request. Dropping it marks the request as complete.
#[derive(Debug)]
pub(crate) struct InProgress {
    order: Arc<RequestOrder>,
    is_read: bool,
}

impl InProgress {
    /// Marks the request as being retried, possibly on another node. Later requests can no longer queue behind it, and
    /// must wait for it to complete.
    pub fn leave_line(&self) {
        self.order.requests.lock().place = Some(OrderedTarget::Several);
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        let mut requests = self.order.requests.lock();
        requests.open -= 1;
        requests.writes -= usize::from(!self.is_read);
        if requests.open == 0 {
            requests.place = None;
        }
        self.order.open.store(requests.open, Relaxed);
    }
}

impl RequestOrder {
    #[inline]
    pub fn is_open(&self) -> bool {
        self.open.load(Relaxed) > 0
    }

    pub fn begin(self: &Arc<RequestOrder>, place: OrderedTarget, is_read: bool) -> InProgress {
        let mut requests = self.requests.lock();
        requests.open += 1;
        requests.writes += usize::from(!is_read);
        requests.place = Some(requests.place.filter(|known| *known != place).map_or(place, |_| OrderedTarget::Several));
        self.open.store(requests.open, Relaxed);
        drop(requests);
        InProgress { order: Arc::clone(self), is_read }
    }

    /// Returns `true` if a request can be sent to the destination `place` now without violating the client's request
    /// order. That holds if nothing is outstanding, if all outstanding requests went to the same ordered destination,
    /// or if this request and all outstanding ones are reads.
    pub fn admits(&self, place: OrderedTarget, is_read: bool) -> bool {
        let requests = self.requests.lock();
        let is_in_line = place != OrderedTarget::Several && requests.place == Some(place);
        requests.open == 0 || is_in_line || is_read && requests.writes == 0
    }
}
