//! Remembers the replicas that did not answer a zone read, so that later reads do not each wait for a hung node.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A set of nodes whose entries expire.
#[derive(Debug, Default)]
pub struct AvoidedNodes {
    /// LOCK: a leaf lock.
    until: Mutex<BTreeMap<NodeId, Duration>>,
    /// The latest time in `until`, in microseconds, so that reads in a healthy cluster take no lock.
    latest: AtomicU64,
}

impl AvoidedNodes {
    pub fn insert(&self, node: NodeId, now: Duration, time: Duration) {
        let mut until = self.until.lock();
        until.retain(|_, until| now < *until);
        until.insert(node, now + time);
        self.latest.fetch_max((now + time).as_micros() as u64, Relaxed);
    }

    pub fn contains(&self, node: NodeId, now: Duration) -> bool {
        now < Duration::from_micros(self.latest.load(Relaxed))
            && self.until.lock().get(&node).is_some_and(|until| now < *until)
    }
}
