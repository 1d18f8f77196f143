//! Chooses the gateway for a Sentinel client.
//!
//! Clients ask several Sentinels, and reconnect whenever the answer changes. The choice is therefore a rendezvous hash
//! of the client's IP address, which is the same on every node and in every release. A change of one node moves only
//! the clients of that node. If the cluster has one partition, all clients get its primary, so that nothing is forwarded.

use dcache_cluster::failover::Configuration;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::ring::hash;
use dcache_protocol::settings::{SENTINEL_NAMES, SENTINEL_NAMES_DEFAULT};
use dcache_protocol::{Incarnation, NodeId, NodeRecord, NodeState, Share};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The cluster as Sentinel clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The master names under which the cluster is known.
    pub names: Vec<String>,
    pub run_id: String,
    /// The gateways that clients should use. Empty if this node cannot know them.
    pub gateways: Vec<Instance>,
    /// The Sentinel ports of the other nodes.
    pub sentinels: Vec<Instance>,
}

/// A port of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    pub node: NodeId,
    pub host: String,
    pub port: String,
    pub is_down: bool,
}

impl Instance {
    fn new(node: &NodeRecord, address: &str) -> Instance {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
        let is_down = node.state != NodeState::Up;
        Instance { node: node.id, host: host.trim_matches(['[', ']']).into(), port: port.into(), is_down }
    }
}

impl Topology {
    /// Describes the cluster. `is_current` is false if this node is cut off, so that its metadata may be outdated.
    pub fn of(
        metadata: &Metadata,
        me: NodeId,
        sentinels: &BTreeMap<Incarnation, Option<String>>,
        is_current: bool,
    ) -> Topology {
        let up = || metadata.nodes.values().filter(|node| is_current && node.state == NodeState::Up);
        let only_primary = metadata.table.get(0).filter(|_| metadata.partitions == 1).and_then(Configuration::holder);

        // A node that is about to leave is used only if there is no other.
        let reluctance = |node: &NodeRecord| {
            let is_resting = node.share == Share::Drained || node.maintenance_until_unix_ms > 0;
            (node.is_stopping, is_resting, only_primary != Some(node.id))
        };
        let best = up().map(reluctance).min();
        let gateways = up().filter(|node| Some(reluctance(node)) == best);
        let sentinel = |node: &NodeRecord| Some(Instance::new(node, sentinels.get(&node.incarnation)?.as_ref()?));
        let names = metadata.settings.get(SENTINEL_NAMES).unwrap_or(SENTINEL_NAMES_DEFAULT);
        Topology {
            names: names.split(',').map(String::from).collect(),
            run_id: me.redis_id(),
            gateways: gateways.map(|node| Instance::new(node, &node.addresses.gateway)).collect(),
            sentinels: metadata.nodes.values().filter(|node| node.id != me).filter_map(sentinel).collect(),
        }
    }

    pub fn gateway_for(&self, client: IpAddr) -> Option<&Instance> {
        let bits = match client.to_canonical() {
            IpAddr::V4(ip) => u128::from(ip.to_bits()),
            // `localhost` resolves to either loopback address.
            IpAddr::V6(ip) if ip.is_loopback() => u128::from(std::net::Ipv4Addr::LOCALHOST.to_bits()),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        let client = hash((bits >> 64) as u64, bits as u64);
        self.gateways.iter().max_by_key(|gateway| hash(gateway.node.0, client))
    }
}
