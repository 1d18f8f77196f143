//! Chooses the ports of local nodes.
//!
//! A context finds its cluster by the control API ports, and nodes find each other by the peer ports. A new node
//! therefore never takes these from a stopped node of another local cluster, whose commands it would receive.

use super::record::{LocalCluster, names};
use dcache_app::error::{CliError, Result};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The variable that replaces both default first ports.
pub const FIRST_PORT_VARIABLE: &str = "DCACHE_LOCAL_PORT";

/// The first gateway port to try by default.
const GATEWAY_PORT: u16 = 6379;

/// The first cluster port to try by default.
const CLUSTER_PORT: u16 = 7400;

/// The distance between the cluster ports of two nodes.
const CLUSTER_STEP: usize = 10;

/// The ports of one node. The control API and peer ports follow the cluster port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ports {
    pub gateway: u16,
    pub cluster: u16,
    pub control: u16,
    pub peers: u16,
}

impl Ports {
    pub fn all(self) -> [u16; 4] {
        [self.gateway, self.cluster, self.control, self.peers]
    }

    pub fn are_free(self) -> bool {
        self.in_use().is_empty()
    }

    /// Returns the ports that another process listens on.
    pub fn in_use(self) -> Vec<u16> {
        self.all().into_iter().filter(|&port| !is_free(port)).collect()
    }
}

/// A source of unused ports, lowest first.
pub struct PortAllocator {
    first_gateway: u16,
    first_cluster: u16,
    taken: BTreeSet<u16>,
    is_free: fn(u16) -> bool,
}

impl PortAllocator {
    /// Creates an allocator that skips `taken` and the ports by which this user's local clusters are reached.
    pub fn new(mut taken: BTreeSet<u16>) -> Result<PortAllocator> {
        for name in names() {
            // A damaged record is reported by the commands that act on its cluster.
            let Ok(Some(cluster)) = LocalCluster::load(&name) else { continue };
            for node in &cluster.nodes {
                taken.extend([node.ports.cluster, node.ports.control, node.ports.peers]);
            }
        }

        let first = configured_first_port()?;
        Ok(PortAllocator {
            first_gateway: first.unwrap_or(GATEWAY_PORT),
            first_cluster: first.unwrap_or(CLUSTER_PORT),
            taken,
            is_free,
        })
    }

    /// Returns the ports for one more node.
    pub fn allocate(&mut self) -> Result<Ports> {
        let cluster = (self.first_cluster..=u16::MAX - 2)
            .step_by(CLUSTER_STEP)
            .find(|&base| (base..=base + 2).all(|port| self.is_available(port)))
            .ok_or_else(|| exhausted(self.first_cluster))?;
        self.taken.extend(cluster..=cluster + 2);

        let gateway = self.allocate_gateway()?;
        Ok(Ports { gateway, cluster, control: cluster + 1, peers: cluster + 2 })
    }

    /// Returns a port for one more gateway.
    pub fn allocate_gateway(&mut self) -> Result<u16> {
        let gateway = (self.first_gateway..=u16::MAX)
            .find(|&port| self.is_available(port))
            .ok_or_else(|| exhausted(self.first_gateway))?;

        self.taken.insert(gateway);
        Ok(gateway)
    }

    fn is_available(&self, port: u16) -> bool {
        !self.taken.contains(&port) && (self.is_free)(port)
    }
}

/// Returns the gateway port that the user expects a new cluster to have, unless they have chosen other ports.
pub fn expected_gateway() -> Option<u16> {
    matches!(configured_first_port(), Ok(None)).then_some(GATEWAY_PORT)
}

pub fn local_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn is_free(port: u16) -> bool {
    dcache_node::is_address_free(([127, 0, 0, 1], port).into())
}

fn exhausted(first: u16) -> CliError {
    CliError::failed(format!("not enough ports are free from {first} upwards"))
        .hint(format!("set {FIRST_PORT_VARIABLE} to a lower port"))
}

fn configured_first_port() -> Result<Option<u16>> {
    let value = std::env::var_os(FIRST_PORT_VARIABLE).unwrap_or_default();
    let text = value.to_string_lossy();
    if text.is_empty() {
        return Ok(None);
    }

    match text.trim().parse() {
        Ok(port @ 1024..) => Ok(Some(port)),
        _ => Err(CliError::usage(format!("{FIRST_PORT_VARIABLE} must be a port from 1024 to 65535, not {text:?}"))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn allocator(is_free: fn(u16) -> bool) -> PortAllocator {
        PortAllocator { first_gateway: GATEWAY_PORT, first_cluster: CLUSTER_PORT, taken: BTreeSet::new(), is_free }
    }

    #[test]
    fn port_selection_skips_ports_in_use() {
        let mut ports = allocator(|port| port != 7411 && port != 6380);
        let chosen = [(); 3].map(|()| ports.allocate().unwrap());

        assert_eq!(chosen.map(|ports| ports.cluster), [7400, 7420, 7430]);
        assert_eq!(chosen.map(|ports| ports.gateway), [6379, 6381, 6382]);
        assert_eq!((chosen[0].control, chosen[0].peers), (7401, 7402));
        assert!(allocator(|_| false).allocate().is_err());
    }
}
