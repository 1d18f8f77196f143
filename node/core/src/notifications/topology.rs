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

use crate::view::{Owner, View, ViewNode};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{NodeId, SlotRange};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Release};

/// Number of pushes kept for slow clients. A client that misses more must refresh the topology itself.
const KEPT_MAX: usize = 16;

/// This node's most recent topology pushes.
#[derive(Debug, Default)]
pub(crate) struct TopologyPushes {
    /// Total number of pushes ever added. Written after `kept`.
    count: AtomicU64,
    kept: Mutex<VecDeque<Arc<[u8]>>>,
}

impl TopologyPushes {
    pub fn count(&self) -> u64 {
        self.count.load(Acquire)
    }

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
pub(crate) fn between(before: &View, next: &View) -> Option<Vec<u8>> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::listener_kind::ListenerKind;
    use crate::node::Node;
    use crate::tests::fixture::{self, Caller, Cluster, id};
    use dcache_cluster::metadata::Metadata;
    use dcache_protocol::{Epoch, NodeState};
    use std::sync::atomic::Ordering::Relaxed;

    const ON: &str = "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip";

    /// Returns metadata in which node 1 has `state`, its first partition has moved to node 0, and its other partitions
    /// to node 2.
    fn after_node_1(state: NodeState) -> Metadata {
        let mut metadata = fixture::metadata(3);
        metadata.epoch = Epoch(metadata.epoch.0 + 1);
        metadata.nodes.get_mut(&id(1)).expect("a node").state = state;
        let its = metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(1)));
        its.enumerate().for_each(|(n, partition)| *partition = fixture::held_by(if n == 0 { 0 } else { 2 }));
        metadata
    }

    fn read_pushes(client: &mut Caller<'_>, node: &Node) -> String {
        let mut out = Vec::new();
        if client.session.has_pushes(node) {
            client.session.write_pushes(node, &mut out);
        }
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn opted_in_client_gets_one_push_per_failover() {
        let cluster = Cluster::new(3);
        let node = cluster.nodes[0].clone();
        let mut client = cluster.client(0, ListenerKind::Cluster);
        let mut silent = cluster.client(0, ListenerKind::Cluster);
        client.run("HELLO 3");
        silent.run("HELLO 3");
        assert_eq!(client.run(ON), "+OK\r\n");
        assert_eq!(read_pushes(&mut client, &node), "");
        cluster.publish(&after_node_1(NodeState::Down));
        assert_eq!((client.woken.load(Relaxed), silent.woken.load(Relaxed)), (1, 0));
        let push = ">3\r\n$9\r\nSMIGRATED\r\n:6\r\n*2\r\n\
                    *3\r\n$13\r\n10.0.0.2:7400\r\n$13\r\n10.0.0.1:7400\r\n$9\r\n6144-7167\r\n\
                    *3\r\n$13\r\n10.0.0.2:7400\r\n$13\r\n10.0.0.3:7400\r\n$10\r\n7168-11263\r\n";
        assert_eq!(read_pushes(&mut client, &node), push);
        assert_eq!(read_pushes(&mut client, &node), "", "once");
        assert_eq!(read_pushes(&mut silent, &node), "");
        let mut late = cluster.client(0, ListenerKind::Cluster);
        late.run("HELLO 3");
        late.run(ON);
        assert_eq!(read_pushes(&mut late, &node), "", "a later client already sees the new topology");
        client.run("CLIENT MAINT_NOTIFICATIONS OFF");
        cluster.publish(&fixture::metadata(3));
        cluster.publish(&after_node_1(NodeState::Down));
        assert_eq!(read_pushes(&mut client, &node), "");
        assert_eq!(read_pushes(&mut late, &node), push);
    }

    #[test]
    fn switchover_from_live_node_sends_no_push() {
        let cluster = Cluster::new(3);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        client.run("HELLO 3");
        client.run(ON);
        cluster.publish(&after_node_1(NodeState::Up));
        assert_eq!(client.woken.load(Relaxed), 0);
        assert_eq!(read_pushes(&mut client, &cluster.nodes[0]), "");
    }

    #[test]
    fn pushes_require_resp3_on_cluster_port() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(client.run(ON), "-ERR CLIENT MAINT_NOTIFICATIONS needs RESP3: HELLO 3 first\r\n");
        client.run("HELLO 3");
        assert_eq!(client.run("CLIENT MAINT_NOTIFICATIONS perhaps"), "-ERR syntax error\r\n");
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("HELLO 3");
        assert_eq!(client.run(ON), "-ERR unknown subcommand 'MAINT_NOTIFICATIONS'. Try CLIENT HELP.\r\n");
    }

    #[test]
    fn slow_client_gets_only_recent_pushes() {
        let pushes = TopologyPushes::default();
        (0..20_u8).for_each(|n| pushes.add(vec![n]));
        let mut out = Vec::new();
        assert_eq!(pushes.after(18, &mut out), 20);
        assert_eq!(out, [18, 19]);
        out.clear();
        assert_eq!(pushes.after(0, &mut out), 20);
        assert_eq!(out, (4..20).collect::<Vec<u8>>());
    }
}
