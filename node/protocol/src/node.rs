//! A node's identity, addresses and state.
//!
//! Identity belongs to the data directory. The [`NodeId`] is generated randomly when the directory is created, is never
//! reused, and is also the node's Raft ID. [`Addresses`] are only hints and may change at every start. Runtime
//! statistics are in [`crate::control`].

use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// A node's identity: 64 random bits generated with its data directory. Formatted as 16 hex digits.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    /// Returns the node ID as the 40 hex digits that Redis clients expect, derived deterministically from its 64 bits.
    pub fn redis_id(self) -> String {
        let mix = |salt: u64| {
            let mut z = self.0 ^ salt.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
            z ^ (z >> 31)
        };
        format!("{:016x}{:016x}{:08x}", self.0, mix(1), mix(2) >> 32)
    }
}

/// A random number that identifies one run of a node's process. It changes at every restart.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

macro_rules! hex_u64 {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<$name, Self::Err> {
                u64::from_str_radix(text, 16).map($name)
            }
        }
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse()
                    .map_err(|e| serde::de::Error::custom(format!("invalid ID {text:?}: expected 16 hex digits: {e}")))
            }
        }
    };
}
hex_u64!(NodeId);
hex_u64!(Incarnation);

/// The addresses of a node's four ports, each as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// The gateway port, for Redis clients without cluster support.
    pub gateway: String,
    /// The cluster port, for cluster-aware Redis clients.
    pub cluster: String,
    /// The HTTP control API port.
    pub control: String,
    /// The peer port, for other nodes.
    pub peers: String,
}

/// A node's entry in the replicated metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecord {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name, which is unique in the cluster: at most 64 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// The node's availability zone. Empty if it has none.
    #[serde(default)]
    pub zone: String,
    /// The node's weight, from 1 to 10000 (default 100). Its number of virtual nodes, and so of slots, is proportional
    /// to it.
    pub weight: u32,
    /// The addresses of the node's ports.
    pub addresses: Addresses,
    /// The incarnation of the most recently registered process.
    pub incarnation: Incarnation,
    /// Whether the node is up or down.
    pub state: NodeState,
    /// The dcache version that the node runs.
    pub version: String,
    /// The highest protocol level that the node's build supports. See [`crate::level`].
    #[serde(default = "crate::level::level_first")]
    pub level: u16,
    /// The node's cache memory limit, in bytes.
    pub memory_bytes: u64,
    /// Whether partitions may be assigned to the node.
    #[serde(default)]
    pub share: Share,
    /// End of the node's maintenance window in Unix milliseconds, or 0 if it is not in maintenance. During maintenance
    /// the node is not made primary, and its replicas are not rebuilt elsewhere if it is down.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub maintenance_until_unix_ms: u64,
    /// Whether the process is shutting down. If so, it is not made primary for any more partitions.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_stopping: bool,
    /// Whether the zone was set by an operation, and overrides the zone that the node is configured with.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_zone_assigned: bool,
}

fn is_false(is_so: &bool) -> bool {
    !is_so
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl NodeRecord {
    /// The weight of a node that has none configured.
    pub const WEIGHT_DEFAULT: u32 = 100;

    /// Creates the record of a newly started node of this build, with default settings.
    pub fn new(id: NodeId, incarnation: Incarnation, name: impl Into<String>) -> NodeRecord {
        NodeRecord {
            id,
            name: name.into(),
            zone: String::new(),
            weight: NodeRecord::WEIGHT_DEFAULT,
            addresses: Addresses::default(),
            incarnation,
            state: NodeState::Up,
            version: crate::VERSION.into(),
            level: crate::LEVEL,
            memory_bytes: 0,
            share: Share::default(),
            maintenance_until_unix_ms: 0,
            is_stopping: false,
            is_zone_assigned: false,
        }
    }
}

/// A node's eligibility for partition assignments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Share {
    /// The node is assigned partitions in proportion to its weight.
    #[default]
    Full,
    /// The node has joined but has not been added yet. It holds no partitions and forwards requests.
    Joined,
    /// The node's partitions are moved to other nodes, and it is assigned no new ones.
    Drained,
}

/// A node's liveness, as recorded in the committed metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node is renewing its lease.
    Up,
    /// The node's lease expired. It serves no slots until it registers again.
    Down,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeState::Up => "up",
            NodeState::Down => "down",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_ids_are_distinct_and_forty_hex_digits() {
        let ids: std::collections::BTreeSet<String> = (0..1000).map(|n| NodeId(n).redis_id()).collect();
        assert_eq!(ids.len(), 1000);
        assert!(ids.iter().all(|id| id.len() == 40 && id.bytes().all(|b| b.is_ascii_hexdigit())));
    }

    #[test]
    fn node_id_round_trips_through_text() {
        let id = NodeId(0x00ab_cdef_0123_4567);
        assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
        assert_eq!(serde_json::from_str::<NodeId>("\"00abcdef01234567\"").expect("hex"), id);
    }
}
