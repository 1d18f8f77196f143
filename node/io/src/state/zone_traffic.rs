//! Counts the bytes on data and replication links, by the zones at their ends.
//!
//! Links count per peer. The counts are attributed to zones when they are read, so a total never decreases when a node
//! changes its zone or leaves. Replies are counted by their receiver, because the node that serves an unencrypted data
//! link does not know which node opened it.

use dcache_core::Node;
use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The traffic on the links that this node has opened.
#[derive(Default)]
pub struct ZoneTraffic {
    peers: Mutex<BTreeMap<NodeId, Arc<PeerBytes>>>,
    /// LOCK: taken before `peers`.
    totals: Mutex<BTreeMap<Flow, u64>>,
}

/// One kind of traffic in one direction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The sender's zone.
    pub from: String,
    /// The receiver's zone.
    pub to: String,
    /// `request`, `reply` or `replication`.
    pub kind: &'static str,
}

/// The bytes exchanged with one peer since the totals were last read.
#[derive(Default)]
pub(crate) struct PeerBytes {
    pub requests: AtomicU64,
    pub replies: AtomicU64,
    pub replication: AtomicU64,
}

impl ZoneTraffic {
    /// Returns the bytes of each flow since the node started.
    pub fn totals(&self, core: &Node) -> BTreeMap<Flow, u64> {
        let view = core.view();
        let mut totals = self.totals.lock();
        let here = view.zone_of(view.me).unwrap_or_default();

        self.peers.lock().retain(|peer, bytes| {
            let Some(there) = view.zone_of(*peer) else { return Arc::strong_count(bytes) > 1 };
            for (from, to, kind, count) in [
                (here, there, "request", &bytes.requests),
                (there, here, "reply", &bytes.replies),
                (here, there, "replication", &bytes.replication),
            ] {
                *totals.entry(Flow { from: from.into(), to: to.into(), kind }).or_default() += count.swap(0, Relaxed);
            }
            true
        });
        totals.clone()
    }

    pub(crate) fn of(&self, peer: NodeId) -> Arc<PeerBytes> {
        self.peers.lock().entry(peer).or_default().clone()
    }
}
