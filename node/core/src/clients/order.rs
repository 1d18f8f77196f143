//! A client's requests that are not answered yet, and where they run. Which request may overtake which: `session/order.rs`.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Where requests run in the order in which they are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderedTarget {
    Node(NodeId),
    /// This node, in line for one slot.
    Slot(u16),
    /// All nodes, where what is invalidated later comes later.
    AllNodes,
    /// Nowhere: on several nodes, or on this one without a line.
    Several,
}

/// One client's requests that are not answered yet.
#[derive(Debug, Default)]
pub(crate) struct RequestOrder {
    /// The same as in `requests`, to be looked at without its lock.
    open: AtomicUsize,
    requests: Mutex<OpenRequests>,
}

#[derive(Debug, Default)]
struct OpenRequests {
    open: usize,
    /// Those of them that may change something.
    writes: usize,
    /// The one place of all of them.
    place: Option<OrderedTarget>,
}

/// A request that is not answered yet. Dropped, it is.
#[derive(Debug)]
pub(crate) struct InProgress {
    order: Arc<RequestOrder>,
    is_read: bool,
}

impl InProgress {
    /// The request is asked again, perhaps elsewhere: what comes later is in line behind it no more, and waits until it is answered.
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

    /// Whether a request may go to `place` now.
    pub fn admits(&self, place: OrderedTarget, is_read: bool) -> bool {
        let requests = self.requests.lock();
        let is_in_line = place != OrderedTarget::Several && requests.place == Some(place);
        requests.open == 0 || is_in_line || is_read && requests.writes == 0
    }
}
