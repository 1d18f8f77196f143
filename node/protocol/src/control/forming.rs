//! Bodies of the control API by which a cluster is formed. The first is also the content of `cluster.yaml`.

use super::*;

/// `POST /v1/cluster/init`, and the content of `cluster.yaml`. Kind `Cluster` in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ClusterSpec {
    pub name: String,
    /// A power of two, 1 to 16384; fixed for the cluster's life.
    #[serde(default = "partitions_default")]
    pub partitions: u16,
    /// Further copies of each partition beside its primary's, as far as there are nodes for them; 0 to 4.
    #[serde(rename = "copies", default = "default_replicas")]
    pub replicas: u8,
    /// How long a node may be down before its copies are built on other nodes, in milliseconds; 1 s to 7 days.
    #[serde(default = "rebuild_after_default")]
    pub rebuild_after_ms: u64,
    /// The time a node may be unresponsive before it loses its partitions. Fixed for the cluster's life.
    #[serde(default, rename = "failure-timeout-ms", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
    /// Whether nodes that join get their share by themselves.
    #[serde(default, skip_serializing_if = "is_false")]
    pub auto_rebalance: bool,
    pub nodes: Vec<ClusterSpecNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<NamespaceSpec>,
}

fn is_false(is_so: &bool) -> bool {
    !is_so
}

/// Partitions of a cluster whose creator does not say.
pub fn partitions_default() -> u16 {
    1024
}

/// Further copies in a cluster whose creator does not say.
pub fn default_replicas() -> u8 {
    1
}

/// Five minutes: longer than a restart or a short maintenance takes.
pub fn rebuild_after_default() -> u64 {
    300_000
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ClusterSpecNode {
    /// The node's peers door, `host:port`.
    pub peers: String,
    /// Checked against the node's own name when given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Overrides the node's own weight when given, 1 to 10000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// Overrides the node's own zone when given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// Options of `POST /v1/cluster/init` beside the spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct InitRequest {
    pub spec: ClusterSpec,
    /// Check and plan only.
    #[serde(default)]
    pub dry_run: bool,
    /// Go on although a node already holds keys that its new slots will not cover.
    #[serde(default)]
    pub drop_keys: bool,
}

/// Answer of `POST /v1/cluster/init`. Kind `InitResult`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitResult {
    pub outcome: InitOutcome,
    pub cluster_id: String,
    /// Name and number of partitions each node gets, in the spec's order.
    pub plan: Vec<InitShare>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum InitOutcome {
    Formed,
    /// The cluster was formed with this spec before; nothing was done.
    AlreadyFormed,
    /// Dry run: this is what would be done.
    Planned,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitShare {
    pub node: String,
    pub zone: String,
    pub address: String,
    pub partitions: u16,
    /// Further copies of other nodes' partitions.
    #[serde(default)]
    pub backups: u16,
}
