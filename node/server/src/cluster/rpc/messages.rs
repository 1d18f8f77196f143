//! The requests and responses of control links.
//!
//! The control plane simulator (`tests/sim/tests/scale`) compiles this file to count bytes, so it must not import from
//! this crate.

use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::net::tls::handover::SealedKey;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::persist::snapshot::Listed;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::clock::ClockReading;
use dcache_protocol::compression::CompressionForecast;
use dcache_protocol::control::{ApiError, FailoverResult, NodeReport};
use dcache_protocol::history::HistorySample;
use dcache_protocol::log::{LogFilter, LogFilterChange, LogLine, LogQuery};
use dcache_protocol::misses::NodeMisses;
use dcache_protocol::namespace::{KeyMoves, NamespaceSpecs, Pinning};
use dcache_protocol::snapshot::{FileQuery, FileRange};
use dcache_protocol::tls::NodeCertificate;
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::{LargestKeys, SampledKeys, SampledUsage, SlowLogReason, SlowRequests, UsageBy};
use dcache_protocol::{Addresses, Epoch, FailureTimeout, Incarnation, NodeId, NodeRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An RPC request from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Call {
    /// A Raft message, which is opaque to this module.
    Raft {
        rpc: String,
    },
    /// Reports that the sender is alive, with its current record, and requests a lease.
    Heartbeat {
        cluster_id: NodeId,
        node: NodeRecord,
        /// The sender's clock reading. Older releases omit it.
        #[serde(default)]
        clock: Option<ClockReading>,
    },
    /// Asks the leader to propose a command.
    Propose {
        command: Command,
    },
    Identify,
    /// Sent by `cluster init` to make the receiver a member. The receiver opens its metadata log and waits for the
    /// first entry.
    Adopt {
        cluster_id: NodeId,
        cluster_name: String,
        known: BTreeMap<NodeId, Addresses>,
        drop_keys: bool,
        #[serde(default, rename = "failure_timeout_ms", skip_serializing_if = "FailureTimeout::is_default")]
        failure_timeout: FailureTimeout,
    },
    /// Asks the leader to add a new node to an existing cluster.
    Join {
        node: NodeRecord,
    },
    Report,
    Partitions,
    /// Asks the receiver to switch its partitions over to their replicas.
    HandOver,
    /// Asks the receiver to reload its TLS certificate files.
    Reload,
    /// Asks the receiver to restart gracefully. Ignored if it has already restarted, so that `process` is no longer its
    /// incarnation.
    Restart {
        process: Incarnation,
    },
    /// Asks the receiver to fail partitions back to the sender, which is their preferred primary and is in sync again.
    #[serde(rename = "giveBack")]
    Failback {
        to: Member,
    },
    /// Reports that the sender is making progress with a long command, which delays its replies.
    Busy {
        node: NodeId,
    },
    /// Requests the committed metadata if it is newer than `epoch`. Used mainly by members whose own log has stopped.
    Metadata {
        epoch: Epoch,
    },
    /// Requests the public key with which the cluster key should be encrypted for the receiver.
    Receiver,
    /// Delivers the cluster key, encrypted for the receiver.
    TakeKey {
        sealed: SealedKey,
    },
    /// Asks the receiver to issue itself a new certificate.
    Renew,
    /// Presents a join token's secret. Sent by a node without a certificate, to obtain what it needs to issue one.
    #[serde(rename = "enter")]
    Enroll {
        secret: String,
        node: NodeId,
    },
    /// Requests the receiver's sampled client traffic for the last minute.
    Usage {
        by: UsageBy,
    },
    LargestKeys {
        count: usize,
    },
    SampledKeys,
    SlowLog {
        which: SlowLogReason,
        count: usize,
    },
    /// Asks the receiver to count its keys by the effect of a change, once it has applied `epoch`.
    KeyMoves {
        epoch: Epoch,
        namespaces: NamespaceSpecs,
        pinning: Pinning,
    },
    /// Requests the causes of the receiver's cache misses.
    Misses,
    /// Requests the receiver's recent metrics.
    History,
    /// Requests the predicted effect of compression on the receiver's namespaces.
    CompressionForecasts,
    /// Requests the error replies that the receiver has sent to clients.
    Errors,
    /// Requests the client requests that the receiver has captured for trace `id`.
    Trace {
        id: u64,
        filter: TraceFilter,
    },
    /// Requests the receiver's most recent log lines.
    Log(LogQuery),
    /// Requests the receiver's log filter, after applying `change` if it is set.
    LogFilter {
        change: Option<LogFilterChange>,
    },
    /// Asks the leader for the increase in client p99 latency since the current operation started.
    Rise,
    /// Requests the list of partitions that the receiver has on disk.
    Stored,
    /// Asks the receiver to delete the persisted files that it cannot read.
    DiscardFiles,
    /// Checks that the receiver can write snapshot files to `dir`.
    #[serde(rename = "tryFolder")]
    ProbeDir {
        dir: String,
    },
    /// Lists the complete snapshots that the receiver finds in `dir`.
    ListSnapshots {
        dir: String,
    },
    /// Reads a part of a snapshot's file on the receiver's disk.
    ReadSnapshotFile(FileQuery),
}

/// The response to a [`Call`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    Snapshots {
        listed: Vec<Listed>,
    },
    SnapshotFile(FileRange),
    Raft {
        rpc: String,
    },
    Heartbeat {
        leader: Option<NodeId>,
        /// The addresses of the responder and the leader. If there is no leader, those of the voters and a few other
        /// nodes that have contacted the responder.
        known: BTreeMap<NodeId, Addresses>,
        /// Grants a lease that is measured from when the heartbeat was sent, and is valid once the sender has applied
        /// this epoch.
        lease: Option<Epoch>,
        #[serde(default)]
        clock: Option<ClockReading>,
    },
    Proposed {
        epoch: Epoch,
    },
    /// The command was committed but refused, so the metadata is unchanged.
    Refused {
        refusal: ChangeRefused,
    },
    /// The responder is not the leader. Retry on `leader`, if it is known.
    NotLeader {
        leader: Option<NodeId>,
    },
    Identity(PeerIdentity),
    Adopted,
    Joined {
        cluster_id: NodeId,
        cluster_name: String,
        known: BTreeMap<NodeId, Addresses>,
        #[serde(default, rename = "failure_timeout_ms", skip_serializing_if = "FailureTimeout::is_default")]
        failure_timeout: FailureTimeout,
    },
    Report(Box<NodeReport>),
    Partitions(PartitionColumns),
    Usage(SampledUsage),
    LargestKeys(LargestKeys),
    SampledKeys(SampledKeys),
    SlowLog(SlowRequests),
    KeyMoves(KeyMoves),
    Misses(NodeMisses),
    History(Vec<HistorySample>),
    CompressionForecasts(Vec<CompressionForecast>),
    Errors(ClientErrors),
    Traced(TracedRequests),
    Log(Vec<LogLine>),
    LogFilter(LogFilter),
    HandedOver(FailoverResult),
    Restarting,
    Reloading {
        has_files: bool,
    },
    /// The current leader, and the committed metadata if it is newer than the requested epoch.
    Metadata {
        leader: Option<NodeId>,
        metadata: Option<Box<Metadata>>,
    },
    Rise {
        p99_us: i64,
    },
    /// The directory is writable.
    CanWrite,
    /// The failback request was received. Switchovers complete asynchronously.
    #[serde(rename = "givingBack")]
    FailingBack,
    /// The responder will wait longer for the busy node.
    Waiting,
    /// The responder's public key, for encrypting the cluster key.
    Receiver {
        public: String,
    },
    /// The responder has stored the cluster key and has a certificate.
    HoldsKey,
    Renewed {
        certificate: NodeCertificate,
    },
    #[serde(rename = "entered")]
    Enrolled(Box<Enrollment>),
    FilesDiscarded,
    Stored {
        /// The incarnation of the responding process.
        incarnation: Incarnation,
        files: Vec<StoredPartition>,
    },
    Failed(ApiError),
}

/// One node's partition stats, as columns indexed by partition number. The values for other nodes' partitions are 0.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PartitionColumns {
    /// The incarnation of the responding process, or 0 if it was not reported.
    #[serde(default)]
    pub incarnation: Incarnation,
    pub ops: Vec<u64>,
    pub items: Vec<u64>,
    pub memory_bytes: Vec<u64>,
    #[serde(default)]
    pub uncopied_bytes: Vec<u64>,
    #[serde(default)]
    pub ops_a_second: Vec<u64>,
}

/// A node's description of itself, in response to [`Call::Identify`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerIdentity {
    pub node: NodeRecord,
    /// The cluster that the node belongs to, or `None` if it is standalone.
    pub cluster_id: Option<NodeId>,
    pub cluster_name: String,
    /// Whether the node has applied the entry that forms its cluster.
    pub formed: bool,
    /// The number of entries that the node holds. 0 in the response that opens a link.
    pub items: u64,
    /// The address of the node's Sentinel port, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<String>,
    /// The addresses of all known nodes. Empty in the response that opens a link.
    pub known: BTreeMap<NodeId, Addresses>,
}
