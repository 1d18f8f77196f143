//! Tracks a client's outstanding requests and where they run. `session/order.rs` decides which requests may overtake
//! others.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Maximum number of later writes that are remembered. A read that is followed by more is not repeated.
const LATER_WRITES_MAX: usize = 256;

/// A destination that runs requests in the order in which they were sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderedTarget {
    /// One other node.
    Node(NodeId),
    /// The queue of scripts for one slot on this node.
    Slot(u16),
    /// All nodes. Used for invalidations, which take effect in the order in which they were issued.
    AllNodes,
    /// This node's notification queues, which deliver its messages in order.
    Subscribers,
    /// No single ordered destination: the requests run on several nodes, or on this node outside a slot queue.
    Several,
}

/// One client's outstanding requests.
#[derive(Debug, Default)]
pub struct RequestOrder {
    /// A copy of `requests.open` that can be read without the lock.
    open: AtomicUsize,
    requests: Mutex<OpenRequests>,
}

#[derive(Debug, Default)]
struct OpenRequests {
    open: usize,
    /// Number of outstanding requests that may write.
    writes: usize,
    /// The last writes that were sent while a read was outstanding, each with the hash of its key if it has only one.
    later_writes: VecDeque<Option<u64>>,
    /// Number of writes that have ever been added to `later_writes`.
    later_count: u64,
    /// The destination shared by all outstanding requests.
    place: Option<OrderedTarget>,
    /// Monotonic time at which the client's last script that could write completed.
    script_ended: Duration,
}

impl OpenRequests {
    fn note_later_write(&mut self, only_key: Option<u64>) {
        if self.later_writes.len() == LATER_WRITES_MAX {
            self.later_writes.pop_front();
        }

        self.later_writes.push_back(only_key);
        self.later_count += 1;
    }
}

/// A guard for an outstanding request. Dropping it marks the request as complete.
#[derive(Debug)]
pub struct InProgress {
    order: Arc<RequestOrder>,
    is_read: bool,
    /// The value of [`OpenRequests::later_count`] when this request began.
    later_count: u64,
    /// The destination of the requests that were outstanding when this one began, if there were any.
    pub behind: Option<OrderedTarget>,
}

impl InProgress {
    /// Marks the request as being retried, possibly on another node. Later requests can no longer queue behind it, and
    /// must wait for it to complete.
    pub fn leave_queue(&self) {
        self.order.leave_queue();
    }

    /// Returns whether the client has sent a request since this read that may write one of the keys with these hashes.
    #[cold]
    pub fn is_overtaken(&self, keys: &BTreeSet<u64>) -> bool {
        let requests = self.order.requests.lock();
        let count = (requests.later_count - self.later_count) as usize;
        let mut later = requests.later_writes.iter().rev().take(count);

        count > requests.later_writes.len() || later.any(|key| key.is_none_or(|key| keys.contains(&key)))
    }

    /// See [`RequestOrder::note_script`].
    pub fn note_script(&self, now: Duration) {
        self.order.note_script(now);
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
    /// Returns whether any ordered request is in progress.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.open.load(Relaxed) > 0
    }

    /// Records that the client ran a script, which may have written any key until `now`.
    pub fn note_script(&self, now: Duration) {
        self.requests.lock().script_ended = now;
    }

    /// See [`InProgress::leave_queue`].
    pub fn leave_queue(&self) {
        if let Some(place) = &mut self.requests.lock().place {
            *place = OrderedTarget::Several;
        }
    }

    /// Returns whether the outstanding requests are still queued in the order in which they were sent.
    pub fn is_in_order(&self) -> bool {
        self.requests.lock().place != Some(OrderedTarget::Several)
    }

    /// Registers a request. `only_key` is the hash of its key, if it is known to use no other.
    pub fn begin(self: &Arc<RequestOrder>, place: OrderedTarget, is_read: bool, only_key: Option<u64>) -> InProgress {
        let mut requests = self.requests.lock();
        if !is_read && requests.open > requests.writes {
            requests.note_later_write(only_key);
        }

        let behind = requests.place;
        requests.open += 1;
        requests.writes += usize::from(!is_read);
        requests.place = Some(requests.place.filter(|known| *known != place).map_or(place, |_| OrderedTarget::Several));
        self.open.store(requests.open, Relaxed);
        InProgress { order: Arc::clone(self), is_read, later_count: requests.later_count, behind }
    }

    /// Returns the time after which a replica must have caught up to have the writes of the client's scripts. Returns
    /// `None` while a write is outstanding, because no replica is then known to have all of the client's writes.
    pub fn written_until(&self) -> Option<Duration> {
        let requests = self.requests.lock();
        (requests.writes == 0).then_some(requests.script_ended)
    }

    /// Returns `true` if a request can be sent to the destination `place` now without violating the client's request
    /// order. That holds if nothing is outstanding, if all outstanding requests went to the same ordered destination,
    /// or if this request and all outstanding ones are reads.
    pub fn admits(&self, place: OrderedTarget, is_read: bool) -> bool {
        let requests = self.requests.lock();
        let is_in_order = place != OrderedTarget::Several && requests.place == Some(place);
        requests.open == 0 || is_in_order || is_read && requests.writes == 0
    }
}
