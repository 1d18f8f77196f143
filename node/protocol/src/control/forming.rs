//! Control API bodies for forming a cluster. [`ClusterSpec`] is also the format of `cluster.yaml`.

use super::*;
use crate::namespace::NamespaceDeclaration;

/// The specification of a new cluster, as sent to `POST /v1/cluster/init` and stored in `cluster.yaml` (kind
/// `Cluster`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ClusterSpec {
    /// The cluster's name.
    pub name: String,
    /// The initial number of partitions: a power of two from 1 to 16384. A rebalance can increase it.
    #[serde(default = "partitions_default")]
    pub partitions: u16,
    /// The number of replicas per partition, from 0 to 4, not counting the primary. Fewer are created if there are too
    /// few nodes.
    #[serde(rename = "copies", default = "default_replicas")]
    pub replicas: u8,
    /// Time a node may be down before its replicas are rebuilt on other nodes, in milliseconds. From 1 second to 7
    /// days.
    #[serde(default = "rebuild_after_default")]
    pub rebuild_after_ms: u64,
    /// The time a node may be unresponsive before it loses its partitions. Fixed for the cluster's life.
    #[serde(default, rename = "failure-timeout-ms", skip_serializing_if = "FailureTimeout::is_default")]
    pub failure_timeout: FailureTimeout,
    /// Whether partitions are automatically assigned to nodes that join.
    #[serde(default, skip_serializing_if = "is_false")]
    pub auto_rebalance: bool,
    /// The initial nodes.
    pub nodes: Vec<ClusterSpecNode>,
    /// Namespaces to create with the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<NamespaceDeclaration>,
}

fn is_false(is_so: &bool) -> bool {
    !is_so
}

/// Returns the number of partitions of a standalone node, and of a cluster whose request names none.
pub fn partitions_default() -> u16 {
    1024
}

/// Returns the recommended number of partitions for a cluster of `nodes`: 16 per node, and at least 64.
///
/// Each partition has its own replication log, so more partitions mean smaller batches and more CPU per write.
pub fn partitions_for(nodes: usize) -> u16 {
    let count = nodes.saturating_mul(16).clamp(64, usize::from(crate::SLOTS));
    count.next_power_of_two() as u16
}

/// Returns the default number of replicas per partition.
pub fn default_replicas() -> u8 {
    1
}

/// Returns the default for `rebuild-after`: five minutes, which outlasts a restart or brief maintenance.
pub fn rebuild_after_default() -> u64 {
    300_000
}

/// One of the initial nodes in a [`ClusterSpec`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ClusterSpecNode {
    /// The address of the node's peer port, as `host:port`.
    pub peers: String,
    /// The node's expected name. If set, it must match the node's actual name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// A weight from 1 to 10000 that overrides the node's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// A zone that overrides the node's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The body of `POST /v1/cluster/init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct InitRequest {
    /// The cluster to form.
    pub spec: ClusterSpec,
    /// Whether to validate and plan only, without forming the cluster.
    #[serde(default)]
    pub dry_run: bool,
    /// Whether to proceed even if a node already holds keys outside its new slots.
    #[serde(default)]
    pub drop_keys: bool,
}

/// The response to `POST /v1/cluster/init`. Kind `InitResult`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitResult {
    /// The outcome of the request.
    pub outcome: InitOutcome,
    /// The cluster's ID.
    pub cluster_id: String,
    /// The partitions assigned to each node, in the order of the spec.
    pub plan: Vec<InitShare>,
}

/// The outcome of `cluster init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum InitOutcome {
    /// The cluster was formed by this request.
    Formed,
    /// The cluster had already been formed with this spec, so nothing changed.
    AlreadyFormed,
    /// The request was a dry run and only produced a plan.
    Planned,
}

/// One node's assigned partitions in a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InitShare {
    /// The node's name.
    pub node: String,
    /// The node's availability zone.
    pub zone: String,
    /// The node's address.
    pub address: String,
    /// The number of partitions for which the node is primary.
    pub partitions: u16,
    /// The number of partitions for which the node holds a replica.
    #[serde(default)]
    pub backups: u16,
}
