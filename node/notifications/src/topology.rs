//! Pushes that notify cluster-aware clients when the slots of a failed node have moved.
//!
//! A client normally learns of a move from `MOVED`, but a failed node cannot send that. The client must then refresh
//! the topology itself, which can be slow: node-redis waits 5 s after losing a node. Redis defines a push for this
//! case, which a client enables per connection with `CLIENT MAINT_NOTIFICATIONS ON`. Every live node sends it to its
//! RESP3 clients on the cluster port, after any pending replies:
//!
//! ```text
//! >3 SMIGRATED <epoch> *n ─► *3 <address of the failed node> <address of the new owner> <slots: 0-15,32-47>
//! ```
//!
//! The push is encoded once, when the view changes, and each session remembers the number of the last push that it
//! sent. A client receives the push from every node that it is connected to, and can deduplicate by epoch. No push is
//! sent when a live node gives up slots, because that node replies with `MOVED`.

use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{NodeId, SlotRange};
use dcache_state::view::{Owner, View, ViewNode};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Release};

/// Number of pushes kept for slow clients. A client that misses more must refresh the topology itself.
const KEPT_MAX: usize = 16;

/// This node's most recent topology pushes.
#[derive(Debug, Default)]
pub struct TopologyPushes {
    /// Total number of pushes ever added. Written after `kept`.
    count: AtomicU64,
    kept: Mutex<VecDeque<Arc<[u8]>>>,
}

impl TopologyPushes {
    /// Returns the number of pushes so far.
    pub fn count(&self) -> u64 {
        self.count.load(Acquire)
    }

    /// Adds an encoded push, and forgets the oldest if too many are kept.
    pub fn add(&self, push: Vec<u8>) {
        let mut kept = self.kept.lock();
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(push.into());
        self.count.fetch_add(1, Release);
    }

    /// Appends the retained pushes that follow the first `sent` to `out`, and returns the total number of pushes ever
    /// added.
    pub fn after(&self, sent: u64, out: &mut Vec<u8>) -> u64 {
        let kept = self.kept.lock();
        let count = self.count();
        let missed = usize::try_from(count - sent).unwrap_or(KEPT_MAX).min(kept.len());

        for push in kept.iter().skip(kept.len() - missed) {
            out.extend_from_slice(push);
        }
        count
    }
}

/// Returns the push for the change from `before` to `next`, if any slot of a node that is down has a new owner.
pub fn between(before: &View, next: &View) -> Option<Vec<u8>> {
    if next.nodes().iter().all(|node| node.is_up) {
        return None;
    }

    let mut moved: BTreeMap<(NodeId, NodeId), Vec<SlotRange>> = BTreeMap::new();
    for range in next.common_ranges(before) {
        let (Owner::Other(from) | Owner::Down(from)) = before.owner(range.first) else { continue };
        let to = match next.owner(range.first) {
            Owner::Me => next.me,
            Owner::Other(to) => to.id,
            Owner::Down(_) | Owner::Unassigned => continue,
        };
        if from.id != to && next.node(from.id).is_some_and(|from| !from.is_up) {
            moved.entry((from.id, to)).or_default().push(range);
        }
    }
    if moved.is_empty() {
        return None;
    }

    let address = |id| next.node(id).map(|ViewNode { host, port, .. }| format!("{host}:{port}")).unwrap_or_default();
    let mut push = Vec::new();
    let mut reply = Reply::new(&mut push, Version::Resp3);
    reply.push(3);
    reply.bulk(b"SMIGRATED");
    reply.integer(i64::try_from(next.epoch().0).unwrap_or(i64::MAX));
    reply.array(moved.len());

    for ((from, to), slots) in moved {
        let ranges: Vec<String> = SlotRange::join(slots).iter().map(ToString::to_string).collect();
        reply.array(3);
        reply.bulk(address(from));
        reply.bulk(address(to));
        reply.bulk(ranges.join(","));
    }

    Some(push)
}
