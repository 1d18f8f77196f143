//! The simulated cluster's nodes and partitions: three zones, equal weights and one replica.

use dcache_cluster::failover::{Change, Member};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::placement::{Candidate, place, place_replicas};
use dcache_cluster::ring::hash;
use dcache_protocol::{Addresses, Incarnation, NodeId, NodeRecord, NodeState, PartitionId};
use serde_json::json;

pub const CLUSTER_ID: NodeId = NodeId(u64::MAX);

/// Returns the record of node `number`. Its fields have realistic lengths.
pub fn record(number: usize) -> NodeRecord {
    let at = |port: u16| format!("10.0.{}.{}:{port}", number / 100, 100 + number % 100);
    let (id, incarnation) = (NodeId(hash(1, number as u64)), Incarnation(hash(2, number as u64)));
    NodeRecord {
        zone: format!("zone-{}", number % 3),
        addresses: Addresses { gateway: at(6379), cluster: at(7400), control: at(7401), peers: at(7402) },
        memory_bytes: 16 << 30,
        ..NodeRecord::new(id, incarnation, format!("cache-{number:04}"))
    }
}

/// Places the partitions as `cluster init` does, and returns the command that forms the cluster.
pub fn form(nodes: usize, partitions: u16) -> Command {
    let nodes: Vec<NodeRecord> = (0..nodes).map(record).collect();
    let candidates: Vec<Candidate> =
        nodes.iter().map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
    let table = place_replicas(&place(partitions, &candidates, &[]), &candidates, 2, &[]);
    let peers: Vec<_> = nodes.iter().map(|node| json!({ "peers": node.addresses.peers })).collect();
    let spec = json!({ "name": "scale", "partitions": partitions, "nodes": peers });
    let spec = serde_json::from_value(spec).expect("the spec is valid");
    Command::Form {
        cluster_id: CLUSTER_ID,
        spec,
        nodes,
        table,
        namespaces: Vec::new(),
        pin_rules: Default::default(),
        users: Default::default(),
        authority: None,
    }
}

/// Returns the command that `primary` proposes once its live replicas have caught up, if there is anything to change.
pub fn sync_replicas(metadata: &Metadata, primary: &NodeRecord) -> Option<Command> {
    let member = |node: &NodeRecord| Member { node: node.id, incarnation: node.incarnation };
    let from = member(primary);
    let served = metadata.table.iter().zip(0..).filter(|(partition, _)| partition.primary == Some(from));
    let changes = served.filter_map(|(partition, number)| {
        let live = partition.replicas.iter().map(|id| &metadata.nodes[id]).filter(|node| node.state == NodeState::Up);
        let behind = live.map(member).find(|replica| !partition.in_sync.contains(replica));
        let change = behind.map(Change::Expand).or(partition.departed.first().map(|_| Change::ClearDeparted))?;
        Some((PartitionId(number), partition.version, change))
    });
    let changes: Vec<_> = changes.collect();
    (!changes.is_empty()).then_some(Command::Change { from, changes })
}
